//! The settings with which Ceph's programs and the kernel client connect.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use api::pools::CephRbd;

use crate::driver::{DriverError, Result, resolve_all};

/// The kernel client refuses a longer list.
const MONITORS_MAX: usize = 31;

/// A pool's settings, with the addresses of its monitors.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Connection {
    pub(super) settings: CephRbd,
    addresses: Vec<SocketAddr>,
}

impl Connection {
    /// Resolves the monitors. If that fails, the addresses that they had in `previous` remain in
    /// use: a DNS outage must not make a connected pool unavailable.
    pub(super) fn resolve(settings: CephRbd, previous: Option<&Self>) -> Result<Self> {
        let monitors = settings.monitors.iter();
        let found: BTreeSet<_> = monitors.flat_map(|it| resolve_all(it, 3300)).collect();
        let mut addresses: Vec<_> = found.into_iter().take(MONITORS_MAX).collect();
        if addresses.is_empty() {
            let previous = previous.filter(|it| it.settings.monitors == settings.monitors);
            let failed = || format!("could not resolve {}", settings.monitors.join(", "));
            let previous = previous.ok_or_else(|| DriverError::Unreachable(failed()))?;
            addresses.clone_from(&previous.addresses);
        }
        Ok(Self {
            settings,
            addresses,
        })
    }

    pub(super) fn key(&self) -> &str {
        self.settings.key.as_ref().map_or("", |key| &key.0)
    }

    /// The configuration file, which contains the key.
    pub(super) fn config(&self) -> String {
        let hosts: Vec<_> = self.addresses.iter().map(|it| format!("v2:{it}")).collect();
        let lines = [
            "[global]",
            &format!("mon_host = {}", hosts.join(",")),
            &format!("key = {}", self.key()),
            &format!("rbd_default_pool = {}", self.settings.pool),
            "keyring = /dev/null",
            "log_file = /dev/null",
            // An allocation scan needs librbd's errors, and the monitors may turn this default off.
            "log_to_stderr = true",
            "client_mount_timeout = 10",
            "rados_mon_op_timeout = 15",
            "rados_osd_op_timeout = 15",
            // No exclusive lock: a client that lost it could simply acquire it again.
            "rbd_default_features = layering,deep-flatten",
            "rbd_default_clone_format = 2",
            "rbd_move_parent_to_trash_on_remove = true",
            "",
        ];
        let mut config = lines.join("\n");
        if let Some(pool) = &self.settings.data_pool {
            config.push_str(&format!("rbd_default_data_pool = {pool}\n"));
        }
        if self.settings.encrypt == Some(true) {
            config.push_str("ms_client_mode = secure\nms_mon_client_mode = secure\n");
        }
        config
    }

    /// The arguments of `rbd` for a command whose words are separated by spaces.
    pub(super) fn arguments<'a>(&'a self, config: &'a str, line: &'a str) -> Vec<&'a str> {
        let mut arguments = vec!["-c", config, "--id", self.settings.user.as_str()];
        arguments.extend(line.split(' '));
        if let Some(namespace) = self.settings.namespace.as_deref() {
            arguments.extend(["--namespace", namespace]);
            // A clone does not inherit its parent's namespace.
            if line.starts_with("clone ") {
                arguments.extend(["--dest-namespace", namespace]);
            }
        }
        arguments
    }

    /// What the kernel needs to map an image, including the key.
    pub(super) fn map_request(&self, image: &str, snapshot: &str, flags: &str) -> String {
        let CephRbd { user, pool, .. } = &self.settings;
        let monitors: Vec<_> = self.addresses.iter().map(ToString::to_string).collect();
        let (monitors, key) = (monitors.join(","), self.key());
        let mode = match self.settings.encrypt == Some(true) {
            true => "secure",
            false => "prefer-crc",
        };
        let mut options = format!(
            "name={user},secret={key},{flags},noshare,ms_mode={mode},rxbounce,mount_timeout=20"
        );
        if let Some(namespace) = &self.settings.namespace {
            options.push_str(&format!(",_pool_ns={namespace}"));
        }
        format!("{monitors} {options} {pool} {image} {snapshot}")
    }
}

#[cfg(test)]
mod tests {
    use api::users::Secret;

    use super::*;

    fn settings(monitors: &[&str]) -> CephRbd {
        CephRbd {
            monitors: monitors.iter().map(ToString::to_string).collect(),
            pool: "vms".to_owned(),
            user: "lqx".to_owned(),
            key: Some(Secret("KEY".to_owned())),
            ..CephRbd::default()
        }
    }

    #[test]
    fn plain_settings_add_no_options() {
        let monitors = ["[2001:db8::1]:3301", "192.0.2.1", "192.0.2.1:3300"];
        let it = Connection::resolve(settings(&monitors), None).unwrap();
        assert_eq!(
            it.map_request("a", "-", "rw"),
            "192.0.2.1:3300,[2001:db8::1]:3301 name=lqx,secret=KEY,rw,noshare,\
             ms_mode=prefer-crc,rxbounce,mount_timeout=20 vms a -"
        );
        assert_eq!(it.arguments("f", "ls").join(" "), "-c f --id lqx ls");
        let config = it.config();
        assert!(config.contains("mon_host = v2:192.0.2.1:3300,v2:[2001:db8::1]:3301\n"));
        assert!(config.contains("\nlog_to_stderr = true\n"));
        assert!(!config.contains("secure") && !config.contains("data_pool"));
    }

    #[test]
    fn both_clients_get_the_layout_and_the_encryption() {
        let settings = CephRbd {
            namespace: Some("site".to_owned()),
            data_pool: Some("bulk".to_owned()),
            encrypt: Some(true),
            ..settings(&["192.0.2.1"])
        };
        let it = Connection::resolve(settings, None).unwrap();
        let request = it.map_request("a", "s1", "ro");
        assert!(request.contains(",ms_mode=secure,"));
        assert!(request.ends_with(",_pool_ns=site vms a s1"));
        assert!(it.config().ends_with(
            "\nrbd_default_data_pool = bulk\nms_client_mode = secure\nms_mon_client_mode = secure\n"
        ));
        assert_eq!(
            it.arguments("f", "clone a@s1 b").join(" "),
            "-c f --id lqx clone a@s1 b --namespace site --dest-namespace site"
        );
    }

    #[test]
    fn old_addresses_serve_only_for_the_same_monitors() {
        let addresses = vec!["192.0.2.1:3300".parse().unwrap()];
        let previous = |monitors: &[&str]| Connection {
            settings: settings(monitors),
            addresses: addresses.clone(),
        };
        // An empty list resolves to nothing without asking a name server.
        let rotated = CephRbd {
            key: Some(Secret("NEW".to_owned())),
            ..settings(&[])
        };
        let kept = Connection::resolve(rotated.clone(), Some(&previous(&[]))).unwrap();
        assert_eq!((kept.key(), &kept.addresses), ("NEW", &addresses));
        assert!(Connection::resolve(rotated, Some(&previous(&["other"]))).is_err());
    }
}
