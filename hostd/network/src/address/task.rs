//! The background task that chooses the management NIC, and applies and renews its IPv4 address.

mod cabling;
mod reuse;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::system::AddressMode;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use self::cabling::Cabling;
use super::changes::Progress;
use super::dhcp::{self, AskError, Lease};
use super::kernel::{Kernel, KernelError, Link, interface_of};
use super::stored::StoredLease;
use super::{
    Address, FAILOVER_OPTIONS, ManagementState, Phase, Wanted, announce, fixed, update_file,
};
use crate::host::{MANAGEMENT_DEVICE, needs_named_nic};
use crate::switch::uplink_claim;
use crate::{MTU, exposure};

/// The interval between link checks.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long the NIC of the last boot may take to get a link before other NICs are tried.
pub(super) const PREFERRED_WAIT: Duration = Duration::from_secs(15);
/// The pause after declining an address (RFC 2131 §3.1).
const DECLINE_WAIT: Duration = Duration::from_secs(10);

pub(super) struct Task {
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
    /// The NIC in that file. The installer has no file.
    remembered: Option<String>,
    stored: StoredLease,
    /// Whether the lease must be confirmed although no link has changed.
    must_verify: bool,
    /// How often the cables that can carry the address had come up at the last check.
    link_ups: u64,
    /// The links that were ever up together with the management NIC. They have their own cables,
    /// even if they return first after a switch reboot.
    cabled: BTreeSet<u32>,
    /// Whether a lease has changed the MTU.
    has_leased_mtu: bool,
}

/// Why [`Task::serve`] starts over.
enum Again {
    /// At once: links changed.
    Now,
    /// After a pause.
    Later(String),
}

impl Task {
    pub(super) fn new(
        kernel: Kernel,
        report: watch::Sender<ManagementState>,
        progress: watch::Sender<Progress>,
        resolv_conf: PathBuf,
        directory: Option<&Path>,
    ) -> Self {
        let last_nic = directory.map(|it| it.join("management-nic"));
        Self {
            kernel,
            report,
            resolv_conf,
            applied: None,
            lease: None,
            skip: 0,
            progress,
            remembered: last_nic
                .as_ref()
                .and_then(|it| std::fs::read_to_string(it).ok()),
            last_nic,
            must_verify: false,
            link_ups: 0,
            cabled: BTreeSet::new(),
            has_leased_mtu: false,
            stored: StoredLease(directory.map(|it| it.join("dhcp-lease"))),
        }
    }

    pub(super) async fn run(mut self, mut wanted: watch::Receiver<Wanted>) {
        loop {
            let now = wanted.borrow_and_update().clone();
            tokio::select! {
                changed = wanted.changed() => match changed {
                    // The address stays: guests and clients may use it, and the next daemon finds it.
                    Err(_) => return,
                    Ok(()) => {
                        self.must_verify |= self.lease.is_some() && wanted.borrow().saves != now.saves;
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
        self.progress.send_modify(|it| it.probed = None);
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
                self.apply_mtu(wanted, &nic, &on, None).await;
                self.apply(&on, address).await?;
                self.hold(wanted, &nic, &on, None).await
            }
            Ok(None) => self.lease_and_hold(wanted, &nic, &on).await,
        }
    }

    /// The recorded NIC, unless the settings name an interface.
    fn preferred_nic(&self, wanted: &Wanted) -> Option<String> {
        let is_automatic = wanted.settings.nic.is_none() && wanted.settings.vlan.is_none();
        self.remembered.clone().filter(|_| is_automatic)
    }

    /// Makes a NIC the first candidate, also at the next boot.
    fn remember(&mut self, nic: &Link) {
        (self.remembered, self.skip) = (Some(nic.name.clone()), 0);
        if let Some(file) = &self.last_nic
            && let Err(error) = update_file(file, &nic.name)
        {
            tracing::warn!(%error, "could not record the management NIC");
        }
    }

    /// The NIC, and the interface that is to have the address. Waits for a link.
    async fn choose(&mut self, wanted: &Wanted) -> Result<(Link, Link), KernelError> {
        let mut told = false;
        let name = match wanted.settings.vlan {
            Some(_) => Some(MANAGEMENT_DEVICE),
            None => wanted.settings.nic.as_deref(),
        };
        let preferred = self.preferred_nic(wanted);
        if preferred.is_some() && wanted.settings.address != AddressMode::Dhcp {
            self.skip = 0;
        }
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
                if self.lease.is_none() {
                    self.link_ups = cabling::link_ups(&nic, &links);
                }
                self.cabled.extend(cabling::up_beside(&nic, &links));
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
        self.apply_mtu(wanted, nic, on, lease.options.mtu).await;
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

    /// Applies or withdraws the MTU of a lease. Uplinks, VLANs and interfaces have their own.
    async fn apply_mtu(&mut self, wanted: &Wanted, nic: &Link, on: &Link, leased: Option<u16>) {
        if needs_named_nic(&wanted.settings) || leased.is_none() && !self.has_leased_mtu {
            return;
        }
        let mtu = leased.unwrap_or(MTU);
        if nic.index != on.index {
            // Guest networks on the NIC keep the default.
            self.kernel.set_mtu(nic, mtu.max(MTU)).await;
        }
        self.kernel.set_mtu(on, mtu).await;
        self.has_leased_mtu = leased.is_some();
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
                hostname: address.options.hostname,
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
        let mut cabling = Cabling::new(lease.is_some(), self.remembered.is_none());
        self.progress.send_modify(|progress| {
            progress.address = Some((wanted.settings.clone(), Instant::now()));
            progress.unconfirmed = lease.as_ref().is_some_and(|it| !it.confirmed);
        });
        // A static address keeps its first NIC until the gateway answers on another.
        if nic.is_physical
            && wanted.trial.is_none()
            && (lease.is_some() || wanted.settings.nic.is_some() || self.remembered.is_none())
        {
            self.remember(nic);
        }
        let mut lease = lease;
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
                        Ok(same) => {
                            self.progress.send_modify(|it| it.unconfirmed = true);
                            lease = Some(same);
                        }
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
            // A static address returns to its NIC when that NIC has a link again.
            let awaited = self.preferred_nic(wanted);
            let awaited = awaited.filter(|it| lease.is_none() && *it != nic.name);
            if links
                .iter()
                .any(|it| it.has_carrier && Some(&it.name) == awaited.as_ref())
            {
                return Ok(Again::Now);
            }
            let interface = interface_of(same, &links);
            if interface.index != on.index || interface.mac != on.mac || !interface.is_up {
                return Ok(Again::Now);
            }
            let before = std::mem::replace(&mut self.link_ups, cabling::link_ups(same, &links));
            if (std::mem::take(&mut self.must_verify) || before != self.link_ups)
                && let Some(held) = &mut lease
            {
                held.unconfirm();
                self.lease = Some((on.mac.clone(), held.clone()));
            }
            self.cabled.extend(cabling::up_beside(same, &links));
            if let Some(better) = cabling.check(self, wanted, same, &links).await {
                tracing::warn!(
                    nic = better.name,
                    "moving to the NIC that reaches the network"
                );
                self.remember(better);
                return Ok(Again::Now);
            }
        }
    }
}

pub(super) fn write_resolv_conf(path: &Path, address: &Address) -> std::io::Result<()> {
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
