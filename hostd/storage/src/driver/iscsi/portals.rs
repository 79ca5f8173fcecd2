//! Keeps one session to each portal of a target, and reports their states.
//!
//! Each login has its own thread, so that an unreachable portal delays no other. Once a session
//! exists, `iscsid` reconnects it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use api::pools::{Iscsi, PathState, PoolPath};
use hostd_sys::engines;

use super::units::Session;
use super::{Target, credentials, discovery, initiator_name, node, offer};
use crate::driver::program::write_private;
use crate::driver::{DriverError, Result, entries, file_name, multipath, resolve};
use crate::error::at;
use crate::locked;

const DISCOVERY_INTERVAL: Duration = Duration::from_secs(300);
/// Between logins to a portal that is only advertised. Others are tried at every probe.
const ADVERTISED_RETRY: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);
/// Detects a silent path within 4 s instead of 10 s. Only a new session can have these settings.
pub(super) const FAST_PINGS: &str =
    "node.conn[0].timeo.noop_out_interval = 1\nnode.conn[0].timeo.noop_out_timeout = 3\n";

/// The attempts to log in to one portal.
#[derive(Default)]
struct Login {
    address: Option<SocketAddr>,
    started: Option<Instant>,
    is_running: bool,
    /// The last attempt's error, until a probe returns it.
    error: Option<DriverError>,
    /// The text of that error, until an attempt succeeds.
    cause: Option<String>,
}

#[derive(Default)]
pub(super) struct Portals {
    /// By the portal's name in the settings, or its advertised address.
    logins: BTreeMap<String, Login>,
    advertised: BTreeSet<SocketAddr>,
    discovered_at: Option<Instant>,
}

impl Portals {
    /// All portals, each with whether the pool's settings name it.
    fn wanted(&self, named: &[String]) -> Vec<(String, bool)> {
        let advertised = self.advertised.iter().map(ToString::to_string);
        let advertised = advertised.filter(|it| !named.contains(it));
        let named = named.iter().map(|it| (it.clone(), true));
        named.chain(advertised.map(|it| (it, false))).collect()
    }

    fn address(&self, portal: &str) -> Option<SocketAddr> {
        self.logins.get(portal)?.address
    }

    fn is_logging_in(&self, address: Option<SocketAddr>) -> bool {
        let mut logins = self.logins.values();
        logins.any(|it| it.is_running && it.address == address)
    }

    /// One path for each session, and for each portal that has none.
    fn describe(
        &self,
        named: &[String],
        mut sessions: BTreeMap<SocketAddr, Option<&str>>,
    ) -> Vec<PoolPath> {
        let path = |portal, state, cause: Option<&str>| PoolPath {
            portal,
            state,
            cause: cause.map(str::to_owned),
        };
        let of_session = |portal, problem: Option<&str>| match problem {
            None => path(portal, PathState::Active, None),
            Some(_) => path(portal, PathState::Failed, problem),
        };
        let (mut paths, mut seen) = (Vec::new(), BTreeSet::<SocketAddr>::new());
        for (portal, is_named) in self.wanted(named) {
            let address = self.address(&portal).or_else(|| portal.parse().ok());
            if address.is_some_and(|it| !seen.insert(it)) {
                continue;
            }
            // Only one of the names of a portal has made the attempt.
            let mut logins = self.logins.iter();
            let cause = logins.find_map(|(name, login)| {
                let is_same = *name == portal || (address.is_some() && login.address == address);
                login.cause.as_deref().filter(|_| is_same)
            });
            paths.push(match (address.and_then(|it| sessions.remove(&it)), cause) {
                (Some(problem), _) => of_session(portal, problem),
                (None, None) => path(portal, PathState::Connecting, None),
                (None, Some(_)) if is_named => path(portal, PathState::Failed, cause),
                (None, Some(_)) => path(portal, PathState::Unused, cause),
            });
        }
        let others = sessions.into_iter();
        paths.extend(others.map(|(address, problem)| of_session(address.to_string(), problem)));
        paths
    }
}

impl Target {
    fn named_portals(&self) -> Vec<String> {
        let settings = self.current_settings();
        settings.ports().map(|it| it.0.to_owned()).collect()
    }

    /// Whether LUNs are attached through maps. That does not depend on which portals respond, so a
    /// VM that starts during an outage gains the other paths later.
    pub(super) fn is_multipath(&self) -> bool {
        let is_advertised = !locked(&self.portals).advertised.is_empty();
        self.is_datastore
            || is_advertised
            || self.named_portals().len() > 1
            || self.sessions().len() > 1
    }

    /// The sessions without those that the kernel shows during their first login.
    pub(super) fn established_sessions(&self) -> Vec<Session> {
        let portals = locked(&self.portals);
        let mut sessions = self.sessions();
        sessions.retain(|it| it.is_logged_in() || !portals.is_logging_in(it.address()));
        sessions
    }

    /// Starts the logins that are due. Waits for them only while no session works.
    pub(super) fn log_in(&self) -> Result<()> {
        let (named, sessions) = (self.named_portals(), self.established_sessions());
        let is_multipath = self.is_multipath();
        if is_multipath {
            multipath::load_modules()?;
        }
        if is_multipath || sessions.is_empty() {
            self.start_logins(&named, &sessions)?;
        }
        loop {
            let mut portals = locked(&self.portals);
            let live = self.live_sessions().unwrap_or_default();
            // A login ends after the first scan.
            if live.iter().any(|it| !portals.is_logging_in(it.address())) {
                return Ok(());
            }
            if !portals.logins.values().any(|it| it.is_running) {
                let errors = portals.logins.values_mut().filter_map(|it| it.error.take());
                // A refusal says more than silence.
                let error = errors.min_by_key(|it| matches!(it, DriverError::Unreachable(_)));
                return Err(error.unwrap_or_else(|| self.unreachable()));
            }
            drop(portals);
            std::thread::sleep(POLL);
        }
    }

    fn start_logins(&self, named: &[String], sessions: &[Session]) -> Result<()> {
        let mut portals = locked(&self.portals);
        let wanted = portals.wanted(named);
        let is_wanted = |portal: &String| wanted.iter().any(|it| it.0 == *portal);
        portals
            .logins
            .retain(|portal, login| login.is_running || is_wanted(portal));
        for (portal, is_named) in wanted {
            let login = portals.logins.entry(portal.clone()).or_default();
            let mut addresses = sessions.iter().filter_map(Session::address);
            if addresses.any(|it| Some(it) == login.address) {
                (login.error, login.cause) = (None, None);
                continue;
            }
            let is_recent = login
                .started
                .is_some_and(|it| it.elapsed() < ADVERTISED_RETRY);
            if login.is_running || (!is_named && is_recent && login.cause.is_some()) {
                continue;
            }
            let Some(target) = self.this.upgrade() else {
                break;
            };
            let thread = std::thread::Builder::new().name("iscsi-login".to_owned());
            thread.spawn(move || target.run_login(&portal))?;
            (login.is_running, login.started) = (true, Some(Instant::now()));
            (login.address, login.error) = (None, None);
        }
        Ok(())
    }

    fn run_login(&self, portal: &str) {
        let result = resolve(portal, 3260).and_then(|address| {
            let mut portals = locked(&self.portals);
            // A name and an address can be the same portal.
            let is_taken = portals.is_logging_in(Some(address));
            portals.logins.entry(portal.to_owned()).or_default().address = Some(address);
            drop(portals);
            let sessions = self.sessions();
            if is_taken || sessions.iter().any(|it| it.address() == Some(address)) {
                return Ok(());
            }
            self.log_in_to(portal, address)
        });
        let mut portals = locked(&self.portals);
        let login = portals.logins.entry(portal.to_owned()).or_default();
        login.is_running = false;
        login.error = result.err();
        let cause = login.error.as_ref().map(ToString::to_string);
        if cause.is_some() && cause != login.cause {
            tracing::info!(portal, cause, "could not log in to an iSCSI portal");
        }
        login.cause = cause;
    }

    pub(super) fn wait_for_logins(&self) {
        let is_busy = || {
            let portals = locked(&self.portals);
            portals.logins.values().any(|it| it.is_running)
        };
        while is_busy() {
            std::thread::sleep(POLL);
        }
    }

    /// `iscsiadm` accepts a secret only on its command line, so the record is edited directly.
    ///
    /// A login reads all records, and fails if one disappears meanwhile. So a record is replaced
    /// in one step, from a draft in another folder.
    fn write_record(&self, target: &str, address: SocketAddr, settings: &Iscsi) -> Result<()> {
        static WRITING: Mutex<()> = Mutex::new(());
        let _writing = locked(&WRITING);
        if !record_path(target, address)?.exists() {
            node(target, &format!("-p {address} -o new"))?;
        }
        let path = record_path(target, address)?;
        let old = fs::read_to_string(&path).map_err(at("read", &path))?;
        let draft = engines::root()?.join("var/lib/iscsi/draft");
        write_private(&draft, &record(&old, settings, self.is_multipath()))?;
        Ok(fs::rename(&draft, &path).map_err(at("replace", &path))?)
    }

    fn log_in_to(&self, portal: &str, address: SocketAddr) -> Result<()> {
        let settings = self.current_settings();
        let named = settings.ports().find(|it| it.0 == portal);
        let target = named.map_or(settings.target.as_str(), |it| it.1);
        self.write_record(target, address, &settings)?;
        let is_mutual = settings.mutual_user.is_some();
        let result = node(target, &format!("-p {address} --login")).map(drop);
        result.map_err(|error| self.login_error(error, (portal, target), address, is_mutual))
    }

    fn login_error(
        &self,
        error: DriverError,
        (portal, target): (&str, &str),
        address: SocketAddr,
        is_mutual: bool,
    ) -> DriverError {
        let DriverError::Program { status, .. } = error else {
            return error;
        };
        let rejected =
            "the iSCSI target rejected the CHAP credentials or this host's initiator name";
        let unknown = || {
            DriverError::Unusable(format!(
                "portal {portal} has no target `{target}` that accepts this host"
            ))
        };
        match status {
            24 if is_mutual => {
                DriverError::Denied(format!("{rejected}, or it has no account for mutual CHAP"))
            }
            24 => DriverError::Denied(rejected.to_owned()),
            19 if is_mutual => match offer::is_offered(address, &initiator_name(self.host), target)
            {
                Ok(true) => DriverError::Denied(
                    "the iSCSI target failed to authenticate itself by mutual CHAP".to_owned(),
                ),
                Ok(false) => unknown(),
                Err(_) => silent(portal),
            },
            19 => unknown(),
            4 | 5 | 8 | 11 => silent(portal),
            _ => error,
        }
    }

    pub(super) fn unreachable(&self) -> DriverError {
        match self.is_multipath_by_name() {
            true => DriverError::Unreachable("no portal of the iSCSI target is responding".into()),
            false => silent(&self.settings.portal),
        }
    }

    /// Unlike [`Self::is_multipath`], this may be called while the portals are locked.
    fn is_multipath_by_name(&self) -> bool {
        self.named_portals().len() > 1 || self.sessions().len() > 1
    }

    /// Asks the target for its portals if that is due, and returns whether they have changed.
    pub(super) fn discover(&self) -> bool {
        let last = locked(&self.portals).discovered_at;
        if last.is_some_and(|it| it.elapsed() < DISCOVERY_INTERVAL) {
            return false;
        }
        let live = self.live_sessions().unwrap_or_default();
        let mut of_first = live.iter().filter(|it| it.target() == self.settings.target);
        let Some(address) = of_first.find_map(Session::address) else {
            return false;
        };
        let found = discovery::portals(address, &self.current_settings());
        let mut portals = locked(&self.portals);
        portals.discovered_at = Some(Instant::now());
        match found {
            Ok(found) => std::mem::replace(&mut portals.advertised, found) != portals.advertised,
            Err(error) => {
                if last.is_none() {
                    tracing::warn!(%address, %error, "could not ask a target for its portals");
                }
                false
            }
        }
    }

    /// The sessions to portals that are neither named nor advertised, while another one works.
    pub(super) fn obsolete_portals(&self) -> Vec<SocketAddr> {
        let (named, sessions) = (self.named_portals(), self.sessions());
        let settings = self.current_settings();
        let portals = locked(&self.portals);
        let wanted = portals.wanted(&named).into_iter();
        let wanted: Option<Vec<_>> = wanted.map(|it| portals.address(&it.0)).collect();
        let Some(wanted) = wanted.filter(|_| portals.discovered_at.is_some()) else {
            return Vec::new();
        };
        let (kept, obsolete): (Vec<_>, Vec<_>) = sessions.into_iter().partition(|session| {
            let target = session.target();
            settings.ports().any(|it| it.1 == target)
                && session.address().is_some_and(|it| wanted.contains(&it))
        });
        match kept.iter().any(Session::is_logged_in) {
            true => obsolete.iter().filter_map(Session::address).collect(),
            false => Vec::new(),
        }
    }

    /// `failed` are the sysfs directories of the paths that maps cannot use.
    pub(super) fn describe_paths(&self, failed: &[PathBuf]) -> Vec<PoolPath> {
        let problem = |session: &Session| {
            if !session.is_logged_in() {
                return Some("the connection is lost");
            }
            let has_failed = failed.iter().any(|it| session.contains(it));
            has_failed.then_some("the portal is connected, but a LUN cannot be used through it")
        };
        let (named, sessions) = (self.named_portals(), self.established_sessions());
        let states = sessions
            .iter()
            .filter_map(|it| Some((it.address()?, problem(it))));
        locked(&self.portals).describe(&named, states.collect())
    }
}

/// The file in which open-iscsi keeps the settings of a login.
pub(super) fn record_path(target: &str, address: SocketAddr) -> Result<PathBuf> {
    let nodes = engines::root()?.join("var/lib/iscsi/nodes");
    let records = nodes.join(target);
    // A record with a portal group is a folder, whose name ends with the group.
    let name = format!("{},{}", address.ip(), address.port());
    let is_group = |it: &PathBuf| file_name(it).starts_with(&format!("{name},"));
    let mut in_group = entries(records.clone()).filter(is_group).flat_map(entries);
    Ok(in_group
        .next()
        .unwrap_or_else(|| records.join(name.as_str())))
}

/// A node record with the pool's settings. Whatever it omits has open-iscsi's default.
fn record(old: &str, settings: &Iscsi, is_multipath: bool) -> String {
    let ours = [
        "node.session.auth.",
        "node.session.cmds_max",
        "node.session.queue_depth",
        "node.session.initial_login_retry_max",
        "node.session.timeo.replacement_timeout",
        "node.conn[0].timeo.login_timeout",
        "node.conn[0].timeo.noop_out_",
    ];
    let mut lines: Vec<_> = old.lines().collect();
    lines.retain(|line| !ours.iter().any(|it| line.starts_with(*it)));
    let mut record = lines.join("\n");
    record += "\nnode.session.initial_login_retry_max = 1\nnode.conn[0].timeo.login_timeout = 10\n";
    // During an outage, requests wait for the target instead of failing.
    record += "node.session.timeo.replacement_timeout = -1\n";
    // All VMs of a shared LUN use one queue. The defaults are 128 per session and 32 per LUN.
    record += "node.session.cmds_max = 512\nnode.session.queue_depth = 128\n";
    if is_multipath {
        record += FAST_PINGS;
    }
    record += &credentials::record_lines(settings);
    record
}

fn silent(portal: &str) -> DriverError {
    DriverError::Unreachable(format!("the iSCSI portal {portal} is not responding"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewriting_a_record_leaves_nothing_of_the_earlier_settings() {
        let mut it = serde_json::json!({"portal": "san", "target": "iqn"});
        let plain: Iscsi = serde_json::from_value(it.clone()).unwrap();
        (it["user"], it["secret"]) = ("lqx".into(), "old".into());
        let chap: Iscsi = serde_json::from_value(it).unwrap();
        let new = "node.name = iqn\nnode.conn[0].timeo.noop_out_timeout = 5\n";
        let first = record(new, &chap, true);
        assert!(first.starts_with("node.name = iqn\n") && first.contains(FAST_PINGS));
        assert!(first.contains("cmds_max = 512\nnode.session.queue_depth = 128\n"));
        assert!(first.ends_with("node.session.auth.password = old\n"));
        assert_eq!(record(&first, &plain, false), record(new, &plain, false));
    }

    #[test]
    fn only_named_portals_and_lost_sessions_count_as_failed() {
        let address = |last: u8| SocketAddr::from(([192, 0, 2, last], 3260));
        let mut portals = Portals {
            advertised: [1, 4, 5].map(address).into(),
            ..Portals::default()
        };
        for (portal, last, cause) in [
            ("a", 1, None),
            ("b", 2, Some("silent")),
            ("192.0.2.4:3260", 4, Some("silent")),
        ] {
            let login = Login {
                address: Some(address(last)),
                cause: cause.map(str::to_owned),
                ..Login::default()
            };
            portals.logins.insert(portal.to_owned(), login);
        }
        let sessions = [(address(1), None), (address(5), Some("lost"))];
        let paths = portals.describe(&["a", "b", "c"].map(str::to_owned), sessions.into());
        let found = Vec::from_iter(paths.iter().map(|it| (it.portal.as_str(), it.state)));
        let expected = [
            ("a", PathState::Active),
            ("b", PathState::Failed),
            ("c", PathState::Connecting),
            ("192.0.2.4:3260", PathState::Unused),
            ("192.0.2.5:3260", PathState::Failed),
        ];
        assert_eq!(found, expected);
    }
}
