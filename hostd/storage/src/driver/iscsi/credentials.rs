//! Writes CHAP credentials to the node record, and applies changed ones.
//!
//! A session reconnects with the credentials of its first login, even across a restart of
//! `iscsid`. Only a new session can have others, and logging out removes the session's devices.

use std::fs;

use api::pools::Iscsi;
use api::users::Secret;

use super::portals::{FAST_PINGS, record_path};
use super::units::Locks;
use super::{NOT_FOUND, Target, node};
use crate::driver::Result;
use crate::driver::program::allow;

impl Target {
    /// The settings with the current credentials and further portals.
    pub(super) fn current_settings(&self) -> Iscsi {
        let current = self.owner.iscsi_settings();
        current.unwrap_or_else(|| self.settings.clone())
    }

    /// Logs out of the sessions that have no LUN in use, and whose settings or portal the pool no
    /// longer has.
    pub(super) fn end_outdated_sessions(&self) -> Result<()> {
        // A volume is being attached; the next probe tries again.
        let Ok(mut logging_out) = self.logging_out.try_write() else {
            return Ok(());
        };
        let (settings, obsolete) = (self.current_settings(), self.obsolete_portals());
        let is_multipath = self.is_multipath();
        for session in self.established_sessions() {
            let Some(address) = session.address() else {
                continue;
            };
            let target = session.target();
            if *logging_out != Some(address) {
                let differs = |record: String| {
                    is_outdated(&record, &settings) || (is_multipath && !has_fast_pings(&record))
                };
                let record = fs::read_to_string(record_path(&target, address)?);
                // A datastore's maps outlast a session, so a lost one can get the new settings.
                let is_replaceable =
                    self.is_datastore && !session.is_logged_in() && !self.is_shared(&target);
                // Without a lease, `iscsid` may be stopped.
                if !(record.is_ok_and(differs) || obsolete.contains(&address))
                    || logging_out.is_some()
                    || !self.owner.has_lease()
                    || (!is_replaceable && session.is_in_use(&Locks::read()?))
                {
                    continue;
                }
                tracing::info!(target, %address, "ending a session with outdated settings");
            }
            *logging_out = Some(address);
            allow(NOT_FOUND, node(&target, &format!("-p {address} --logout")))?;
            *logging_out = None;
        }
        *logging_out = None;
        Ok(())
    }
}

fn has_fast_pings(record: &str) -> bool {
    FAST_PINGS
        .lines()
        .all(|line| record.lines().any(|it| it == line))
}

/// The credentials by their names in a node record. Those of the target are "incoming".
fn credentials(settings: &Iscsi) -> [(&'static str, Option<&str>); 4] {
    fn text(secret: &Secret) -> &str {
        &secret.0
    }
    [
        ("username", settings.user.as_deref()),
        ("password", settings.secret.as_ref().map(text)),
        ("username_in", settings.mutual_user.as_deref()),
        ("password_in", settings.mutual_secret.as_ref().map(text)),
    ]
}

/// The lines that add the credentials to a node record.
pub(super) fn record_lines(settings: &Iscsi) -> String {
    let method = ("authmethod", settings.user.as_ref().and(Some("CHAP")));
    let values = [method].into_iter().chain(credentials(settings));
    values
        .filter_map(|(name, value)| Some(format!("node.session.auth.{name} = {}\n", value?)))
        .collect()
}

/// Whether a node record of open-iscsi has other credentials than `settings`.
fn is_outdated(record: &str, settings: &Iscsi) -> bool {
    credentials(settings).into_iter().any(|(name, wanted)| {
        let prefix = format!("node.session.auth.{name} = ");
        let mut lines = record.lines().rev();
        lines.find_map(|it| it.strip_prefix(&prefix)) != wanted
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_record_is_outdated_if_either_credential_differs() {
        let settings = |user: Option<&str>, secret: Option<&str>| -> Iscsi {
            let it = json!({"portal": "san", "target": "iqn", "user": user, "secret": secret});
            serde_json::from_value(it).unwrap()
        };
        let plain = "node.session.auth.authmethod = None\nnode.session.auth.password_length = 0\n";
        let chap =
            format!("{plain}node.session.auth.username = lqx\nnode.session.auth.password = a=b\n");
        let cases = [
            (settings(None, None), [false, true]),
            (settings(Some("lqx"), Some("a=b")), [true, false]),
            (settings(Some("lqx"), Some("new")), [true, true]),
            (settings(Some("new"), Some("a=b")), [true, true]),
        ];
        for (settings, expected) in cases {
            let found = [plain, chap.as_str()].map(|it| is_outdated(it, &settings));
            assert_eq!(found, expected, "{:?}", settings.user);
        }
    }

    #[test]
    fn a_record_is_outdated_if_mutual_chap_has_changed() {
        let settings = |user: Option<&str>, secret: Option<&str>| -> Iscsi {
            let mut it = json!({"portal": "san", "target": "iqn", "user": "lqx", "secret": "a"});
            it["mutual_user"] = json!(user);
            it["mutual_secret"] = json!(secret);
            serde_json::from_value(it).unwrap()
        };
        let all = [
            settings(None, None),
            settings(Some("nas"), Some("b")),
            settings(Some("nas"), Some("c")),
            settings(Some("new"), Some("b")),
        ];
        assert!(record_lines(&all[1]).ends_with("node.session.auth.password_in = b\n"));
        for written in &all {
            for wanted in &all {
                assert_eq!(
                    is_outdated(&record_lines(written), wanted),
                    written != wanted
                );
            }
        }
    }
}
