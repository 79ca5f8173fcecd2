//! The management address: by DHCP or fixed, on a NIC or on the bridge that the NIC is a port of.
//!
//! ```text
//! Searching ── a NIC with a link ──► Asking ── lease ──► Up ── T1, T2 ──► renewed
//!     ▲  ▲                              │                │
//!     │  └──── nobody answers: next NIC ┘                ├── link lost: keep, ask again when it is back
//!     └─────────────── settings changed, expired ────────┘
//! ```
//! One task owns the address and is the only one that changes it. It looks at the links once a second: a cable that
//! is pulled, a NIC that became the port of a bridge. What it reached can be watched.
//!
//! A NIC that is a bridge's port cannot have the address itself; the address then goes to the bridge, lease and all.

pub(crate) mod announce;
mod changes;
mod dhcp;
mod health;
mod ipv6;
mod kernel;
mod options;
pub mod shared;
mod stored;
mod task;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::error::{ApiError, ErrorCode};
use api::system::{AddressMode, NetworkSettings};
use hostd_sys::tasks::spawn;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use self::changes::{Progress, Trial};
use self::ipv6::ManagementIpv6;
use self::kernel::{Kernel, KernelError};
use self::options::LeaseOptions;
use self::task::Task;
use crate::netlink::Netlink;
use crate::{failover, host};

/// How long [`Management::move_to`] waits for the address to be there.
const MOVE_WAIT: Duration = Duration::from_secs(20);

/// What the management address is just now.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ManagementState {
    /// How far it got.
    pub phase: Phase,
    /// The NIC that was chosen.
    pub nic: Option<String>,
    /// Where the address is: the NIC, or the bridge it is a port of.
    pub interface: Option<String>,
    /// The address.
    pub address: Option<Ipv4Net>,
    /// Default gateway.
    pub gateway: Option<Ipv4Addr>,
    /// Name servers.
    pub dns: Vec<Ipv4Addr>,
    /// The first label of the host name from DHCP, in lower case.
    pub hostname: Option<String>,
}

impl ManagementState {
    /// Where the API answers.
    pub fn url(&self) -> Option<String> {
        self.address.map(|net| format!("https://{}", net.address))
    }
}

/// How far the management address got.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Phase {
    /// There is no NIC, or none with a link.
    #[default]
    Searching,
    /// A DHCP server is asked.
    Asking,
    /// It is there.
    Up,
    /// It is not, for this reason; it is tried again.
    Failed(String),
}

/// An IPv4 address and the length of its prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ipv4Net {
    /// The address.
    pub address: Ipv4Addr,
    /// Bits of the network's part, 1 to 32.
    pub prefix: u8,
}

impl Ipv4Net {
    /// `192.0.2.7/24`.
    pub fn parse(text: &str) -> Option<Self> {
        let (address, prefix) = text.split_once('/')?;
        let address: Ipv4Addr = address.parse().ok()?;
        let prefix: u8 = prefix.parse().ok()?;
        (is_unicast(address) && (1..=32).contains(&prefix)).then_some(Self { address, prefix })
    }

    /// The other address is in the same network.
    pub fn contains(self, other: Ipv4Addr) -> bool {
        let mask = u32::MAX << (32 - u32::from(self.prefix.clamp(1, 32)));
        u32::from(self.address) & mask == u32::from(other) & mask
    }
}

impl std::fmt::Display for Ipv4Net {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

fn is_unicast(it: Ipv4Addr) -> bool {
    !(it.is_unspecified() || it.is_multicast() || it.is_broadcast() || it.is_loopback())
}

/// What an interface is to have.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Address {
    net: Ipv4Net,
    gateway: Option<Ipv4Addr>,
    dns: Vec<Ipv4Addr>,
    options: LeaseOptions,
}

/// Settings that make sense, or why they do not.
pub fn validate(settings: &NetworkSettings) -> Result<(), ApiError> {
    let invalid = |message: String, hint: &str| ApiError::new(ErrorCode::Invalid, message, hint);
    if let Some(nic) = &settings.nic {
        // IFNAMSIZ is 16 with its NUL; the kernel refuses '/', ':' and white space.
        let plain = |c: char| c.is_ascii_graphic() && c != '/' && c != ':';
        if nic.is_empty() || nic.len() > 15 || !nic.chars().all(plain) {
            return Err(invalid(
                format!("`{nic}` is not a valid NIC name"),
                "`GET /hosts` lists the NICs",
            ));
        }
    }
    for server in &settings.dns {
        if server.parse::<Ipv4Addr>().is_err() {
            let hint = "specify DNS servers by IPv4 address";
            return Err(invalid(format!("`{server}` is not an IPv4 address"), hint));
        }
    }
    fixed(settings)?;
    host::validate(settings)
}

/// The fixed address of these settings; `None` when they say DHCP.
fn fixed(settings: &NetworkSettings) -> Result<Option<Address>, ApiError> {
    let invalid = |message: String, hint: &str| ApiError::new(ErrorCode::Invalid, message, hint);
    let AddressMode::Static { address, gateway } = &settings.address else {
        return Ok(None);
    };
    let net = Ipv4Net::parse(address).ok_or_else(|| {
        invalid(
            format!("`{address}` is not an IPv4 address with prefix length"),
            "for example `192.0.2.7/24`",
        )
    })?;
    let gateway = match gateway {
        None => None,
        Some(text) => {
            let parsed: Option<Ipv4Addr> = text.parse().ok();
            let usable = parsed.filter(|g| net.contains(*g) && *g != net.address);
            Some(usable.ok_or_else(|| {
                invalid(
                    format!(
                        "the gateway `{text}` must be a different address in the subnet of {net}"
                    ),
                    "choose a gateway in the same subnet",
                )
            })?)
        }
    };
    let dns = settings.dns.iter().filter_map(|text| text.parse().ok());
    Ok(Some(Address {
        net,
        gateway,
        dns: dns.collect(),
        options: LeaseOptions::default(),
    }))
}

/// The handle on the task. Clones share it; it ends when the last is gone or [`Management::shutdown`] is called.
#[derive(Debug, Clone)]
pub struct Management {
    wanted: watch::Sender<Wanted>,
    state: watch::Receiver<ManagementState>,
    progress: watch::Receiver<Progress>,
    netlink: Netlink,
    /// Why a static route is missing.
    route_problem: watch::Sender<Option<String>>,
    /// Until then, links may still be coming up after a boot.
    links_due: Instant,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Wanted {
    settings: NetworkSettings,
    /// What is told to the DHCP server, so that people find the host in its list.
    hostname: Option<String>,
    /// Another value each time: the same settings again still mean "now".
    poke: u64,
    /// How often settings were saved. Saving also verifies the lease.
    saves: u64,
    /// Set while `settings` await confirmation.
    trial: Option<Trial>,
    /// Why the last change was reverted.
    reverted: Option<String>,
}

/// The address could not be moved.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the management address did not come up on {interface} within {} s: {state:?}", MOVE_WAIT.as_secs())]
pub struct MoveError {
    interface: String,
    state: Box<ManagementState>,
}

impl Management {
    /// Starts to bring the address up. Needs a tokio runtime and CAP_NET_ADMIN. `resolv_conf` gets the name servers;
    /// on the appliance that is `/run/resolv.conf`.
    pub fn start(
        settings: NetworkSettings,
        hostname: Option<String>,
        resolv_conf: PathBuf,
    ) -> Result<(Self, JoinHandle<()>), KernelError> {
        Self::start_with_state(settings, hostname, resolv_conf, None)
    }

    /// Like [`Self::start`]. With a state directory, NICs that appear later get stable names, an
    /// automatically chosen management NIC is preferred at the next boot, and the last DHCP lease is
    /// reused while no server answers.
    pub fn start_with_state(
        settings: NetworkSettings,
        hostname: Option<String>,
        resolv_conf: PathBuf,
        directory: Option<PathBuf>,
    ) -> Result<(Self, JoinHandle<()>), KernelError> {
        let kernel = Kernel::open()?;
        let netlink =
            Netlink::open().map_err(|error| KernelError::Open(std::io::Error::other(error)))?;
        let (reached, progress) = watch::channel(Progress::default());
        let wanted = watch::Sender::new(Wanted {
            settings,
            hostname,
            ..Wanted::default()
        });
        let (report, state) = watch::channel(ManagementState::default());
        let ipv6 = ManagementIpv6::open(resolv_conf.with_file_name("lqx/ipv6-interface"));
        let task = Task::new(
            kernel,
            report,
            reached.clone(),
            resolv_conf,
            directory.as_deref(),
        );
        let devices = changes::maintain_devices(
            netlink.clone(),
            wanted.subscribe(),
            state.clone(),
            reached,
            directory,
            ipv6,
        );
        let address = task.run(wanted.subscribe());
        let bonds = failover::watch(netlink.clone());
        let running = spawn(async {
            tokio::select! {
                _ = async { tokio::join!(devices, address) } => {}
                () = bonds => {}
            }
        });
        Ok((
            Self {
                wanted,
                state,
                progress,
                netlink,
                route_problem: watch::Sender::default(),
                links_due: Instant::now() + task::PREFERRED_WAIT,
            },
            running,
        ))
    }

    /// What is wanted.
    pub fn settings(&self) -> NetworkSettings {
        self.wanted.borrow().settings.clone()
    }

    /// What was reached, as it changes.
    pub fn watch(&self) -> watch::Receiver<ManagementState> {
        self.state.clone()
    }

    /// What was reached.
    pub fn state(&self) -> ManagementState {
        self.state.borrow().clone()
    }

    /// Other settings from now on. They are applied in the background.
    pub fn set(&self, settings: NetworkSettings) -> Result<(), ApiError> {
        validate(&settings)?;
        self.wanted.send_modify(|wanted| {
            wanted.settings = settings;
            (wanted.trial, wanted.reverted) = (None, None);
            wanted.saves += 1;
        });
        Ok(())
    }

    /// The URL of what this network has machines boot that have nothing of their own, by UEFI's HTTP boot. Waits for the address first.
    pub async fn published(&self) -> Option<String> {
        let mut state = self.state.clone();
        let up = state.wait_for(|state| state.phase == Phase::Up).await;
        let interface = up.ok()?.interface.clone()?;
        let asked = async {
            let links = Kernel::open()?.links().await?;
            let link = links.into_iter().find(|link| link.name == interface);
            let mac = link.map(|link| link.mac).unwrap_or_default();
            dhcp::published(&interface, &mac).await
        };
        asked.await.unwrap_or_else(|error| {
            tracing::warn!(error = %hostd_sys::report::chain(&error), "could not get boot options from DHCP");
            None
        })
    }

    /// The NIC is now a port of this bridge (or no longer, and this is the NIC): takes the address there, and
    /// returns when it is. An interface that has nothing to do with our NIC, or no address yet: nothing to wait for.
    pub async fn move_to(&self, interface: &str) -> Result<(), MoveError> {
        let now = self.state();
        let concerned = now
            .nic
            .as_deref()
            .is_some_and(|nic| carrier_of(nic) == interface);
        self.wanted.send_modify(|wanted| wanted.poke += 1);
        if now.address.is_none() || !concerned {
            return Ok(());
        }
        let mut state = self.state.clone();
        let there = state.wait_for(|state| {
            state.phase == Phase::Up && state.interface.as_deref() == Some(interface)
        });
        match timeout(MOVE_WAIT, there).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(MoveError {
                interface: interface.to_owned(),
                state: Box::new(self.state()),
            }),
        }
    }
}

/// Where the addresses of a NIC belong: on the bridge it is a port of, else on itself.
fn carrier_of(nic: &str) -> String {
    let link = std::fs::read_link(Path::new("/sys/class/net").join(nic).join("master"));
    let bridge = link
        .ok()
        .and_then(|path| Some(path.file_name()?.to_str()?.to_owned()));
    bridge.unwrap_or_else(|| nic.to_owned())
}

/// The resolver's options for several servers. By default, every lookup waits five seconds for a
/// first server that is down. More attempts leave a slow server enough time.
pub const FAILOVER_OPTIONS: &str = "options timeout:1 attempts:4\n";

fn update_file(path: &Path, text: &str) -> std::io::Result<()> {
    if std::fs::read_to_string(path).is_ok_and(|now| now == text) {
        return Ok(());
    }
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    hostd_sys::write_durably(path, text.as_bytes())
}

#[cfg(test)]
mod tests;
