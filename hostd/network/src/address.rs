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
mod ipv6;
mod kernel;
mod options;
mod reuse;
pub mod shared;
mod stored;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::error::{ApiError, ErrorCode};
use api::system::{AddressMode, NetworkSettings};
use hostd_sys::tasks::spawn;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::changes::{Progress, Trial};
use self::dhcp::{AskError, Lease};
use self::ipv6::ManagementIpv6;
use self::kernel::{Kernel, KernelError, Link};
use self::options::LeaseOptions;
use self::stored::StoredLease;
use crate::host::{self, MANAGEMENT_DEVICE};
use crate::netlink::Netlink;
use crate::switch::uplink_claim;
use crate::{exposure, failover};

/// Between two looks at the links.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long the NIC of the last boot may take to get a link before other NICs are tried.
const PREFERRED_WAIT: Duration = Duration::from_secs(15);
/// The pause after declining an address (RFC 2131 §3.1).
const DECLINE_WAIT: Duration = Duration::from_secs(10);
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
        let usable = !address.is_unspecified()
            && !address.is_multicast()
            && !address.is_broadcast()
            && !address.is_loopback();
        (usable && (1..=32).contains(&prefix)).then_some(Self { address, prefix })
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
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Wanted {
    settings: NetworkSettings,
    /// What is told to the DHCP server, so that people find the host in its list.
    hostname: Option<String>,
    /// Another value each time: the same settings again still mean "now".
    poke: u64,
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
        let task = Task {
            kernel,
            report,
            resolv_conf,
            applied: None,
            lease: None,
            skip: 0,
            progress: reached.clone(),
            last_nic: directory.as_ref().map(|it| it.join("management-nic")),
            stored: StoredLease(directory.as_ref().map(|it| it.join("dhcp-lease"))),
        };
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
            wanted.poke += 1;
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

struct Task {
    kernel: Kernel,
    report: watch::Sender<ManagementState>,
    resolv_conf: PathBuf,
    /// What we put where.
    applied: Option<(String, Address)>,
    /// With the MAC address it was leased to.
    lease: Option<(Vec<u8>, Lease)>,
    /// How many NICs to pass over: raised when nobody answers on one.
    skip: usize,
    progress: watch::Sender<Progress>,
    /// The file that names the automatically chosen NIC.
    last_nic: Option<PathBuf>,
    stored: StoredLease,
}

/// Why [`Task::serve`] starts over.
enum Again {
    /// At once: links changed.
    Now,
    /// After a pause.
    Later(String),
}

impl Task {
    async fn run(mut self, mut wanted: watch::Receiver<Wanted>) {
        loop {
            let now = wanted.borrow_and_update().clone();
            tokio::select! {
                changed = wanted.changed() => match changed {
                    // The address stays: guests and clients may use it, and the next daemon finds it.
                    Err(_) => return,
                    Ok(()) => {
                        let new = &wanted.borrow().settings;
                        if (&new.nic, new.vlan) != (&now.settings.nic, now.settings.vlan) {
                            self.lease = None;
                            self.skip = 0;
                        }
                    }
                },
                () = self.keep_serving(&now) => {}
            }
        }
    }

    /// Never returns; dropped when something else is wanted.
    async fn keep_serving(&mut self, wanted: &Wanted) {
        // The interface may be a bond or VLAN that these settings create.
        let is_current = |progress: &Progress| progress.settings.as_ref() == Some(&wanted.settings);
        drop(self.progress.subscribe().wait_for(is_current).await);
        loop {
            match self.serve(wanted).await {
                Ok(Again::Now) => {}
                Ok(Again::Later(why)) => self.failed(why).await,
                Err(error) => self.failed(hostd_sys::report::chain(&error)).await,
            }
        }
    }

    async fn failed(&mut self, why: String) {
        tracing::warn!(cause = why, "no management address; trying again");
        self.report
            .send_modify(|state| state.phase = Phase::Failed(why));
        sleep(LOOK_EVERY).await;
    }

    async fn serve(&mut self, wanted: &Wanted) -> Result<Again, KernelError> {
        let (nic, on) = self.choose(wanted).await?;
        // The record outlives the removal, which can fail or be cancelled.
        if let Some((old, address)) = self.applied.as_ref().filter(|(old, _)| *old != on.name) {
            self.kernel
                .remove(old, address.net, address.gateway)
                .await?;
            self.applied = None;
        }
        // A previous daemon may have stopped during a move or a trial.
        let record = self.resolv_conf.with_file_name("lqx/management-interface");
        self.kernel
            .clear_stale(&on, &hostd_sys::text(&record))
            .await?;
        if let Err(error) = update_file(&record, &on.name) {
            tracing::warn!(%error, "could not record the management interface");
        }
        self.report.send_modify(|state| {
            state.nic = Some(nic.name.clone());
            // Up only where the address is.
            if state.interface.as_deref() != Some(&on.name) {
                state.interface = Some(on.name.clone());
                state.phase = Phase::Asking;
            }
        });
        if let Err(error) = exposure::open(&on.name) {
            return Ok(Again::Later(error.to_string()));
        }
        match fixed(&wanted.settings) {
            Err(error) => Ok(Again::Later(error.message)),
            Ok(Some(address)) => {
                self.lease = None;
                if wanted.trial.is_none() {
                    self.stored.forget();
                }
                self.apply(&on, address).await?;
                self.hold(wanted, &nic, &on, None).await
            }
            Ok(None) => self.lease_and_hold(wanted, &nic, &on).await,
        }
    }

    /// The NIC, and the interface that is to have the address. Waits for a link.
    async fn choose(&mut self, wanted: &Wanted) -> Result<(Link, Link), KernelError> {
        let mut told = false;
        let name = match wanted.settings.vlan {
            Some(_) => Some(MANAGEMENT_DEVICE),
            None => wanted.settings.nic.as_deref(),
        };
        let last_nic = self.last_nic.as_ref().filter(|_| name.is_none());
        let preferred = last_nic.and_then(|file| std::fs::read_to_string(file).ok());
        let is_preferred = |nic: &Link| Some(&nic.name) == preferred.as_ref();
        let began = Instant::now();
        loop {
            let links = self.kernel.links().await?;
            // What this host asks of its own address goes over the loopback link, which the kernel leaves down.
            if let Some(loopback) = links.iter().find(|l| l.name == "lo" && !l.is_up) {
                self.kernel.set_up(loopback).await?;
            }
            let nics: Vec<&Link> = links
                .iter()
                .filter(|link| match name {
                    Some(name) => {
                        link.name == name
                            || link
                                .altnames
                                .iter()
                                .any(|it| it == name || *it == uplink_claim(name))
                    }
                    None => link.is_physical,
                })
                .collect();
            for nic in &nics {
                if !nic.is_up {
                    self.kernel.set_up(nic).await?;
                }
            }
            // A named bond member stands for its bond, even while its own cable is out.
            let has_link = |nic: &Link| {
                nic.has_carrier || name.is_some() && interface_of(nic, &links).has_carrier
            };
            let mut with_link: Vec<&&Link> = nics.iter().filter(|nic| has_link(nic)).collect();
            with_link.sort_by_key(|nic| !is_preferred(nic));
            let waits = self.skip == 0
                && began.elapsed() < PREFERRED_WAIT
                && nics.iter().any(|nic| is_preferred(nic) && !nic.has_carrier);
            if !with_link.is_empty() && !waits {
                let nic = (*with_link[self.skip % with_link.len()]).clone();
                let on = interface_of(&nic, &links).clone();
                if !on.is_up {
                    self.kernel.set_up(&on).await?;
                }
                return Ok((nic, on));
            }
            if !told {
                told = true;
                tracing::warn!(
                    nic = wanted.settings.nic,
                    nics = nics.len(),
                    "no NIC with a link"
                );
                self.report
                    .send_modify(|state| state.phase = Phase::Searching);
            }
            sleep(LOOK_EVERY / 4).await;
        }
    }

    async fn lease_and_hold(
        &mut self,
        wanted: &Wanted,
        nic: &Link,
        on: &Link,
    ) -> Result<Again, KernelError> {
        let kept = self
            .lease
            .clone()
            .filter(|(mac, lease)| *mac == on.mac && lease.expires > Instant::now());
        let lease = match (kept, self.stored.load(&on.mac, wanted.settings.vlan)) {
            (Some((_, lease)), _) => lease,
            (None, Some(last)) => {
                self.report.send_modify(|state| state.phase = Phase::Asking);
                match self.confirm(wanted, on, last).await? {
                    Ok(lease) => lease,
                    Err(cause) => {
                        self.skip += 1;
                        return Ok(Again::Later(cause));
                    }
                }
            }
            (None, None) => {
                self.report.send_modify(|state| state.phase = Phase::Asking);
                let before = self.kernel.addresses(on).await?;
                let before = before.first().map(|net| net.address);
                match dhcp::ask(&on.name, &on.mac, wanted.hostname.as_deref(), before).await {
                    Ok(lease) if self.declined(on, &lease).await => return Ok(Again::Now),
                    Ok(lease) => lease,
                    Err(AskError::Silence) => {
                        self.skip += 1;
                        return Ok(Again::Later(format!("no DHCP response on {}", on.name)));
                    }
                    Err(error) => return Ok(Again::Later(hostd_sys::report::chain(&error))),
                }
            }
        };
        if lease.confirmed {
            tracing::info!(interface = on.name, address = %lease.net, server = %lease.server, seconds = lease.seconds(), "leased");
            // A change that may revert must not replace the lease of the saved settings.
            if wanted.trial.is_none() {
                self.stored.save(&on.mac, wanted.settings.vlan, &lease);
            }
        } else {
            tracing::warn!(interface = on.name, address = %lease.net, "no DHCP server answers; using the last lease");
        }
        let mut dns = lease.dns.clone();
        let own: Vec<Ipv4Addr> = wanted
            .settings
            .dns
            .iter()
            .filter_map(|d| d.parse().ok())
            .collect();
        if !own.is_empty() {
            dns = own;
        }
        let address = Address {
            net: lease.net,
            gateway: lease.gateway,
            dns,
            options: lease.options.clone(),
        };
        self.lease = Some((on.mac.clone(), lease.clone()));
        // The server may correct a lease that the kernel rejects.
        let applied = self.apply(on, address).await;
        applied.inspect_err(|_| self.lease = None)?;
        self.hold(wanted, nic, on, Some(lease)).await
    }

    /// Declines a lease whose address another machine uses.
    async fn declined(&mut self, on: &Link, lease: &Lease) -> bool {
        let taken = announce::is_taken(on.index, &on.mac, lease.net.address).await;
        if let Err(error) = &taken {
            tracing::warn!(%error, "could not probe for an address conflict");
        }
        if !matches!(taken, Ok(true)) {
            return false;
        }
        if let Err(error) = dhcp::decline(&on.name, &on.mac, lease).await {
            tracing::warn!(%error, "could not decline the lease");
        }
        self.failed(format!(
            "another machine uses the leased address {}",
            lease.net
        ))
        .await;
        sleep(DECLINE_WAIT).await;
        true
    }

    async fn apply(&mut self, on: &Link, address: Address) -> Result<(), KernelError> {
        self.applied = Some((on.name.clone(), address.clone()));
        self.kernel.apply(on, address.net, address.gateway).await?;
        self.kernel
            .replace_routes(on, &address.options.routes)
            .await?;
        // Neighbours may know the address with the MAC address of another NIC.
        if let Err(error) = announce::announce(on.index, &on.mac, address.net.address) {
            tracing::debug!(%error, "could not send gratuitous ARP");
        }
        let ntp: String = address
            .options
            .ntp
            .iter()
            .map(|it| format!("{it}\n"))
            .collect();
        if let Err(error) = update_file(&self.resolv_conf.with_file_name("lqx/dhcp-ntp"), &ntp) {
            tracing::warn!(%error, "could not record the NTP servers");
        }
        if let Err(error) = write_resolv_conf(&self.resolv_conf, &address) {
            tracing::warn!(%error, file = %self.resolv_conf.display(), "could not write the DNS configuration");
        }
        let changed = self.report.send_if_modified(|state| {
            let new = ManagementState {
                phase: Phase::Up,
                address: Some(address.net),
                gateway: address.gateway,
                dns: address.dns,
                ..state.clone()
            };
            let changed = *state != new;
            *state = new;
            changed
        });
        if changed {
            tracing::info!(interface = on.name, address = %address.net, "the management address is up");
        }
        Ok(())
    }

    /// Keeps the address: renews in time, and starts over when links change.
    async fn hold(
        &mut self,
        wanted: &Wanted,
        nic: &Link,
        on: &Link,
        lease: Option<Lease>,
    ) -> Result<Again, KernelError> {
        self.progress.send_modify(|progress| {
            progress.address = Some((wanted.settings.clone(), Instant::now()));
            progress.unconfirmed = lease.as_ref().is_some_and(|it| !it.confirmed);
        });
        // Only a lease proves that a NIC is on the right network, so a static address keeps its first NIC.
        if let Some(file) = &self.last_nic
            && nic.is_physical
            && wanted.trial.is_none()
            && (lease.is_some() || wanted.settings.nic.is_some() || !file.exists())
            && let Err(error) = update_file(file, &nic.name)
        {
            tracing::warn!(%error, "could not record the management NIC");
        }
        let mut lease = lease;
        let mut had_link = true;
        let mut look = Instant::now() + LOOK_EVERY;
        loop {
            let renew = lease.as_ref().map_or(look, Lease::next_ask);
            sleep_until(look.min(renew)).await;
            if let Some(held) = &lease {
                let now = Instant::now();
                if now >= held.expires {
                    let last = self.stored.load(&on.mac, wanted.settings.vlan);
                    if let Some(last) = last.filter(|it| it.net == held.net) {
                        self.lease = Some((on.mac.clone(), last));
                        return Ok(Again::Now);
                    }
                    self.release(on, held).await?;
                    return Ok(Again::Later(format!(
                        "the DHCP lease for {} expired",
                        held.net
                    )));
                }
                if now >= held.next_ask() && !held.confirmed {
                    match self.confirm(wanted, on, held.clone()).await? {
                        Ok(new) if new.confirmed => {
                            self.lease = Some((on.mac.clone(), new));
                            return Ok(Again::Now);
                        }
                        Ok(same) => lease = Some(same),
                        Err(cause) => return Ok(Again::Later(cause)),
                    }
                } else if now >= held.next_ask() {
                    match dhcp::renew(&on.name, &on.mac, wanted.hostname.as_deref(), held).await {
                        Ok(new) if new.net == held.net && new.gateway == held.gateway => {
                            tracing::debug!(address = %new.net, seconds = new.seconds(), "lease renewed");
                            self.lease = Some((on.mac.clone(), new.clone()));
                            if (&new.dns, &new.options) != (&held.dns, &held.options) {
                                return Ok(Again::Now);
                            }
                            lease = Some(new);
                        }
                        // Another address, or refused: from the beginning, as RFC 2131 §4.4.5 says.
                        other @ (Ok(_) | Err(AskError::Refused)) => {
                            if other.is_err() && wanted.trial.is_none() {
                                self.stored.forget();
                            }
                            self.lease = None;
                            return Ok(Again::Now);
                        }
                        Err(error) => {
                            tracing::warn!(%error, "DHCP lease renewal failed; retrying");
                            if let Some(held) = &mut lease {
                                held.put_off();
                            }
                        }
                    }
                }
            }
            if Instant::now() < look {
                continue;
            }
            look = Instant::now() + LOOK_EVERY;
            let links = self.kernel.links().await?;
            let Some(same) = links
                .iter()
                .find(|link| link.name == nic.name && link.index == nic.index)
            else {
                self.lease = None;
                return Ok(Again::Now);
            };
            let interface = interface_of(same, &links);
            if interface.index != on.index || interface.mac != on.mac || !interface.is_up {
                return Ok(Again::Now);
            }
            if same.has_carrier && !had_link && lease.is_some() {
                // Perhaps another network: what we have is asked for again, and kept when nobody answers.
                if let Some(held) = &mut lease {
                    held.ask_now();
                }
            }
            if same.has_carrier != had_link {
                had_link = same.has_carrier;
                tracing::warn!(nic = nic.name, link = had_link, "link changed");
            }
        }
    }
}

/// The bridge that the NIC is a port of, else the NIC: an address on a port is deaf.
fn interface_of<'a>(nic: &'a Link, links: &'a [Link]) -> &'a Link {
    let bridge = nic.controller;
    let bridge = bridge.and_then(|index| links.iter().find(|link| link.index == index));
    bridge.map_or(nic, |bridge| interface_of(bridge, links))
}

/// The resolver's options for several servers. By default, every lookup waits five seconds for a
/// first server that is down. More attempts leave a slow server enough time.
pub const FAILOVER_OPTIONS: &str = "options timeout:1 attempts:4\n";

fn write_resolv_conf(path: &Path, address: &Address) -> std::io::Result<()> {
    let mut text: String = address
        .dns
        .iter()
        .map(|s| format!("nameserver {s}\n"))
        .collect();
    if address.dns.len() > 1 {
        text += FAILOVER_OPTIONS;
    }
    if !address.options.search.is_empty() {
        text += &format!("search {}\n", address.options.search.join(" "));
    }
    update_file(path, &text)
}

fn update_file(path: &Path, text: &str) -> std::io::Result<()> {
    if std::fs::read_to_string(path).is_ok_and(|now| now == text) {
        return Ok(());
    }
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    hostd_sys::write_durably(path, text.as_bytes())
}

#[cfg(test)]
mod tests;
