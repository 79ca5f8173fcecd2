//! This host's options, stored in `/state/options.toml`.
//!
//! They are not in `host.toml`, because an older version refuses unknown keys there and could not
//! start after a rollback.

pub(crate) mod routing;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use api::host_options::{HostClock, HostOptions, NTP_SERVERS_MAX};
use api::{ApiError, ErrorCode};
use tokio::sync::watch;
use tracing::error;

use self::routing::Routing;
use crate::config::{ConfigError, write_durably};

/// The current options, and the clock status that results from them. Clones share both.
#[derive(Debug, Clone)]
pub struct Options {
    file: PathBuf,
    pub(super) values: watch::Sender<HostOptions>,
    pub(super) clock: watch::Sender<HostClock>,
    pub(crate) routing: Routing,
}

impl Options {
    /// Reads the options from the state directory.
    pub fn open(state: &Path) -> Result<Self, ConfigError> {
        let file = state.join("options.toml");
        let values = read(&file)?;
        switch_vhost_net(&values);
        Ok(Self {
            file,
            values: watch::Sender::new(values),
            routing: Routing::open(state)?,
            clock: watch::Sender::default(),
        })
    }

    /// The current options.
    pub fn get(&self) -> HostOptions {
        self.values.borrow().clone()
    }

    /// Stores and applies options that passed [`validate`]. An error changes nothing.
    pub fn set(&self, wanted: &HostOptions) -> Result<(), ConfigError> {
        let text = toml::to_string(wanted)?;
        let mut result = Ok(());
        // The channel's lock orders concurrent writers.
        self.values.send_if_modified(|values| {
            if let Err(error) = write_durably(&self.file, text.as_bytes()) {
                result = Err(ConfigError::Write(self.file.clone(), error));
                return false;
            }
            values.clone_from(wanted);
            switch_vhost_net(wanted);
            true
        });
        result
    }

    /// The latest time synchronization status.
    pub fn clock(&self) -> HostClock {
        HostClock {
            time: Some(api::units::Millis::now()),
            ..self.clock.borrow().clone()
        }
    }
}

fn read<T: serde::de::DeserializeOwned + Default>(file: &Path) -> Result<T, ConfigError> {
    match fs::read_to_string(file) {
        Ok(text) => toml::from_str(&text).map_err(|it| ConfigError::Parse(file.into(), it.into())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        Err(error) => Err(ConfigError::Read(file.into(), error)),
    }
}

/// Hides or restores the device node; without the node, a new VM processes its packets itself.
/// The module cannot be unloaded instead, because running VMs may be using it.
fn switch_vhost_net(options: &HostOptions) {
    let (visible, hidden) = ("/dev/vhost-net", "/dev/vhost-net.disabled");
    let (from, to) = match options.disable_vhost_net {
        true => (visible, hidden),
        false => (hidden, visible),
    };
    if super::is_appliance()
        && let Err(error) = fs::rename(from, to)
        && error.kind() != io::ErrorKind::NotFound
    {
        error!(%error, "could not rename {from} to {to}");
    }
}

/// Checks options from a client. Server names become part of chrony's configuration.
pub fn validate(options: &HostOptions) -> Result<(), ApiError> {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let is_name = |name: &str| {
        name.len() <= 253 && name.split('.').all(is_label) && name.contains(char::is_alphabetic)
    };
    let servers = &options.ntp_servers;
    let message = match servers
        .iter()
        .find(|server| server.parse::<IpAddr>().is_err() && !is_name(server))
    {
        Some(server) => format!("NTP server {server:?} is neither a DNS name nor an IP address"),
        None if servers.len() > NTP_SERVERS_MAX => {
            format!("a host can have at most {NTP_SERVERS_MAX} NTP servers")
        }
        None => return Ok(()),
    };
    Err(ApiError::new(
        ErrorCode::Invalid,
        message,
        "correct the list of NTP servers",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_servers(servers: &[&str]) -> HostOptions {
        HostOptions {
            ntp_servers: servers.iter().map(|&server| server.into()).collect(),
            ..HostOptions::default()
        }
    }

    #[tokio::test]
    async fn routing_is_saved_only_if_the_host_keeps_its_quorum() {
        let state = tempfile::tempdir().unwrap();
        let open = || Options::open(state.path()).unwrap().routing;
        let mut wanted = open().get().await;
        wanted.routes.push("10.5.0.0/16=192.0.2.1".into());
        for has_quorum in [false, true] {
            let result = open().set(&wanted, None, async { has_quorum }).await;
            assert_eq!(result.is_ok(), has_quorum);
            assert_eq!(open().get().await == wanted, has_quorum);
        }
    }

    #[test]
    fn only_names_and_addresses_are_servers() {
        validate(&with_servers(&[
            "0.ntp.example.org",
            "192.0.2.1",
            "2001:db8::1",
        ]))
        .unwrap();
        for server in [
            "",
            "a b",
            "a\nallow",
            "-x",
            "a..b",
            "192.0.2.300",
            "ntp:123",
        ] {
            validate(&with_servers(&[server])).unwrap_err();
        }
        validate(&with_servers(&["ntp"; 9])).unwrap_err();
    }

    #[test]
    fn options_survive_a_restart_and_a_failed_write_changes_nothing() {
        let state = tempfile::tempdir().unwrap();
        let wanted = with_servers(&["ntp"]);
        Options::open(state.path()).unwrap().set(&wanted).unwrap();
        let reopened = Options::open(state.path()).unwrap();
        drop(state);
        reopened.set(&HostOptions::default()).unwrap_err();
        assert_eq!(reopened.get(), wanted);
    }
}
