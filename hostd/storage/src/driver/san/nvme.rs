//! Keeps one NVMe/TCP controller for each portal of a subsystem.
//!
//! The kernel reconnects the controllers, and chooses among them by their ANA states. A namespace
//! is therefore a single path of its map. When no controller works, the namespace fails its
//! requests after a few seconds, and they wait in the map, where the fencing rules apply.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use api::ids::HostId;
use api::pools::{NvmeTcp, PathState, PoolPath};
use hostd_sys::{engines, text};
use rustix::io::Errno;

use super::Membership;
use crate::driver::{DriverError, Result, entries, file_name, multipath, resolve};
use crate::locked;

const DEFAULT_PORT: u16 = 4420;
const LOGIN_LIMIT: Duration = Duration::from_secs(18);
const POLL: Duration = Duration::from_millis(50);
/// Detects a silent path within 5 s, and reconnects for ever.
const TIMEOUTS: &str = "keep_alive_tmo=3,reconnect_delay=2,ctrl_loss_tmo=-1,fast_io_fail_tmo=3";

/// The pools and scans that are connected. Those of the same subsystem share its controllers.
static USERS: Mutex<Vec<Weak<Subsystem>>> = Mutex::new(Vec::new());

/// The attempts to connect to one portal.
#[derive(Default)]
struct Login {
    address: Option<SocketAddr>,
    is_running: bool,
    /// Why the last attempt failed, and whether the target has refused it.
    failure: Option<(String, bool)>,
}

pub(super) struct Subsystem {
    this: Weak<Self>,
    host: HostId,
    settings: NvmeTcp,
    membership: Option<Arc<dyn Membership>>,
    /// By the portal's name in the settings.
    logins: Mutex<BTreeMap<String, Login>>,
}

fn is_live(controller: &Path) -> bool {
    text(controller.join("state")) == "live"
}

/// Reads a controller's `address`, such as `traddr=192.0.2.7,trsvcid=4420,src_addr=192.0.2.1`.
fn parse_address(line: &str) -> Option<SocketAddr> {
    let field = |name: &str| line.split(',').find_map(|it| it.strip_prefix(name));
    let (ip, port) = (field("traddr=")?, field("trsvcid=")?);
    Some(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?))
}

fn address(controller: &Path) -> Option<SocketAddr> {
    parse_address(&text(controller.join("address")))
}

/// The request to `/dev/nvme-fabrics`. A separator in the name would add options.
fn options(host: HostId, subsystem: &str, address: SocketAddr) -> Result<String> {
    let is_allowed = |c: char| c.is_ascii_graphic() && c != ',';
    if subsystem.is_empty() || subsystem.len() > 223 || !subsystem.chars().all(is_allowed) {
        let cause = "the name of the NVMe subsystem is not a valid NQN".to_owned();
        return Err(DriverError::Unusable(cause));
    }
    let (ip, port, id) = (address.ip(), address.port(), host.0);
    Ok(format!(
        "transport=tcp,traddr={ip},trsvcid={port},nqn={subsystem},hostid={id},\
         hostnqn={},{TIMEOUTS}",
        host_name(host)
    ))
}

fn host_name(host: HostId) -> String {
    format!("nqn.2014-08.org.nvmexpress:uuid:{}", host.0)
}

impl Subsystem {
    pub(super) fn new(
        host: HostId,
        settings: NvmeTcp,
        membership: Option<Arc<dyn Membership>>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            host,
            settings,
            membership,
            logins: Mutex::default(),
        })
    }

    fn portals(&self) -> Vec<String> {
        let current = self.membership.as_ref();
        let current = current.and_then(|it| it.settings()?.nvme_tcp);
        current.map_or_else(|| self.settings.portals.clone(), |it| it.portals)
    }

    fn is_ours(&self, device: &Path) -> bool {
        text(device.join("subsysnqn")) == self.settings.subsystem
    }

    fn controllers(&self) -> Vec<PathBuf> {
        let all = entries("/sys/class/nvme");
        all.filter(|it| self.is_ours(it) && text(it.join("transport")) == "tcp")
            .collect()
    }

    fn has_live_controller(&self) -> bool {
        self.controllers().iter().any(|it| is_live(it))
    }

    fn all_namespaces(&self) -> Vec<PathBuf> {
        let blocks = entries("/sys/block").filter(|it| file_name(it).starts_with("nvme"));
        blocks
            .filter(|it| text(it.join("hidden")) != "1" && self.is_ours(&it.join("device")))
            .collect()
    }

    /// The sysfs directories of the namespaces, while a controller works.
    pub(super) fn namespaces(&self) -> Vec<PathBuf> {
        match self.has_live_controller() {
            true => self.all_namespaces(),
            false => Vec::new(),
        }
    }

    fn is_logging_in(&self) -> bool {
        locked(&self.logins).values().any(|it| it.is_running)
    }

    /// Starts the logins that are due. Waits for them only while no controller works.
    pub(super) fn connect(&self) -> Result<()> {
        multipath::load_modules()?;
        engines::load_modules(&["nvme-tcp"])?;
        let mut users = locked(&USERS);
        users.retain(|it| it.strong_count() > 0 && !it.ptr_eq(&self.this));
        users.push(self.this.clone());
        drop(users);
        self.start_logins()?;
        let started = Instant::now();
        while self.is_logging_in() && !self.has_live_controller() && started.elapsed() < LOGIN_LIMIT
        {
            std::thread::sleep(POLL);
        }
        if self.has_live_controller() {
            return Ok(());
        }
        let logins = locked(&self.logins);
        let failures = logins.values().filter_map(|it| it.failure.clone());
        // A refusal says more than silence.
        Err(match failures.max_by_key(|it| it.1) {
            Some((cause, true)) => DriverError::Denied(cause),
            Some((cause, false)) => DriverError::Unreachable(cause),
            None => {
                DriverError::Unreachable("no portal of the NVMe subsystem is responding".into())
            }
        })
    }

    pub(super) fn finish_logins(&self) {
        let started = Instant::now();
        while self.is_logging_in() && started.elapsed() < LOGIN_LIMIT / 2 {
            std::thread::sleep(POLL);
        }
    }

    fn start_logins(&self) -> Result<()> {
        let (portals, controllers) = (self.portals(), self.controllers());
        let connected: Vec<_> = controllers.iter().filter_map(|it| address(it)).collect();
        let mut logins = locked(&self.logins);
        logins.retain(|portal, login| login.is_running || portals.contains(portal));
        for portal in portals {
            let login = logins.entry(portal.clone()).or_default();
            if login.is_running || login.address.is_some_and(|it| connected.contains(&it)) {
                continue;
            }
            let Some(this) = self.this.upgrade() else {
                break;
            };
            let thread = std::thread::Builder::new().name("nvme-login".to_owned());
            thread.spawn(move || this.run_login(&portal))?;
            login.is_running = true;
        }
        Ok(())
    }

    fn run_login(&self, portal: &str) {
        let address = resolve(portal, DEFAULT_PORT);
        let known = address.as_ref().ok().copied();
        let error = address.and_then(|it| self.log_in(portal, it)).err();
        let failure = error.map(|it| (it.to_string(), !matches!(it, DriverError::Unreachable(_))));
        let mut logins = locked(&self.logins);
        let login = logins.entry(portal.to_owned()).or_default();
        if let Some((cause, _)) = failure.as_ref().filter(|_| failure != login.failure) {
            tracing::info!(portal, cause, "could not connect to an NVMe portal");
        }
        (login.address, login.is_running, login.failure) = (known, false, failure);
    }

    fn log_in(&self, portal: &str, address: SocketAddr) -> Result<()> {
        let subsystem = &self.settings.subsystem;
        let request = options(self.host, subsystem, address)?;
        let mut fabrics = File::options().write(true).open("/dev/nvme-fabrics")?;
        let Err(error) = fabrics.write_all(request.as_bytes()) else {
            return Ok(());
        };
        match Errno::from_io_error(&error) {
            Some(Errno::ALREADY) => Ok(()),
            Some(Errno::IO | Errno::ACCESS | Errno::NOKEY | Errno::KEYREJECTED) => {
                Err(DriverError::Denied(format!(
                    "the NVMe portal {portal} has no subsystem `{subsystem}` that accepts the host \
                     `{}` without authentication",
                    host_name(self.host)
                )))
            }
            _ => Err(DriverError::Unreachable(format!(
                "the NVMe portal {portal} is not responding: {error}"
            ))),
        }
    }

    /// Looks for new and resized namespaces. The kernel does that in the background.
    pub(super) fn rescan(&self) {
        for controller in self.controllers().iter().filter(|it| is_live(it)) {
            if let Err(error) = fs::write(controller.join("rescan_controller"), "1") {
                tracing::warn!(%error, "could not rescan an NVMe controller");
            }
        }
        std::thread::sleep(Duration::from_millis(500));
    }

    /// One path for each portal. `has_failed` if a map cannot use its namespace.
    pub(super) fn describe(&self, has_failed: bool) -> Vec<PoolPath> {
        let (portals, controllers) = (self.portals(), self.controllers());
        let logins = locked(&self.logins);
        let path = |portal: String| {
            let login = logins.get(&portal);
            let wanted = login.and_then(|it| it.address);
            let mut controllers = controllers.iter();
            let controller = controllers.find(|it| wanted.is_some() && address(it) == wanted);
            let cause = match controller {
                Some(it) if !is_live(it) => Some("the connection is lost".to_owned()),
                Some(_) => has_failed.then(|| "a namespace cannot be used".to_owned()),
                None => login.and_then(|it| it.failure.clone()).map(|it| it.0),
            };
            let state = match (&cause, controller) {
                (Some(_), _) => PathState::Failed,
                (None, Some(_)) => PathState::Active,
                (None, None) => PathState::Connecting,
            };
            PoolPath {
                portal,
                state,
                cause,
            }
        };
        portals.into_iter().map(path).collect()
    }

    /// Deletes the controllers, unless another pool or scan uses the subsystem.
    pub(super) fn disconnect(&self) -> Result<()> {
        self.finish_logins();
        let mut users = locked(&USERS);
        users.retain(|it| !it.ptr_eq(&self.this));
        let mut others = users.iter().filter_map(Weak::upgrade);
        let is_held = |it: &PathBuf| entries(it.join("holders")).next().is_some();
        if others.any(|it| it.settings.subsystem == self.settings.subsystem)
            || self.all_namespaces().iter().any(is_held)
        {
            return Ok(());
        }
        for controller in self.controllers() {
            match fs::write(controller.join("delete_controller"), "1") {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
                _ => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_names_the_portal_as_the_controller_will() {
        let host = "01234567-89ab-7def-8123-456789abcdef".parse().unwrap();
        for portal in ["192.0.2.7:4420", "[2001:db8::7]:4421"] {
            let portal = portal.parse().unwrap();
            let request = options(host, "nqn.2025-01.org.example:a", portal).unwrap();
            assert_eq!(parse_address(&request), Some(portal));
            for name in ["", "nqn.a,tls", "nqn.a\ntls"] {
                assert!(options(host, name, portal).is_err(), "{name}");
            }
        }
    }
}
