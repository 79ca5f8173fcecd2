//! Applies changes to the host's networking, and reverts those that are not confirmed.
//!
//! An unconfirmed change exists only in memory, so a reboot or a daemon restart also reverts it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::host_network::{HostNetwork, NicStatus};
use api::system::{AddressMode, NetworkSettings};
use api::{ApiError, ErrorCode};
use hostd_sys::report::chain;
use hostd_sys::tasks::spawn;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use super::ipv6::ManagementIpv6;
use super::{Management, ManagementState, Phase, Wanted, validate};
use crate::bridge::BridgeError;
use crate::netlink::{Link, Netlink, NetlinkError, StaticRoute};
use crate::{exposure, host, lldp, names};

/// Picks up NICs that appear late, and retries failures.
const REPAIR_EVERY: Duration = Duration::from_secs(5);
/// Lets the response leave before the change can break its connection.
const REPLY_TIME: Duration = Duration::from_millis(500);
/// An earlier confirmation may have arrived through the old configuration.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// An unconfirmed change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Trial {
    previous: NetworkSettings,
    deadline: Instant,
}

/// How far settings have been applied.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The settings for which devices were last configured.
    pub(super) settings: Option<NetworkSettings>,
    /// Why some device could not be configured.
    problem: Option<String>,
    /// The settings for which the management address last came up, and when.
    pub(super) address: Option<(NetworkSettings, Instant)>,
    /// Whether the management address is that of an earlier lease, which no server has confirmed.
    pub(super) unconfirmed: bool,
    /// The management address, if another machine also answers for it.
    pub(super) duplicate: Option<std::net::Ipv4Addr>,
    /// The spare NIC that stays open for the answer of a DHCP server.
    pub(super) probed: Option<u32>,
    /// The links after the devices were last configured.
    pub(super) links: Vec<Link>,
    /// What LLDP announces, by link index.
    switch_ports: BTreeMap<u32, String>,
}

/// Keeps NIC names, uplinks, interfaces and the IPv6 address configured.
pub(super) async fn maintain_devices(
    netlink: Netlink,
    mut wanted: watch::Receiver<Wanted>,
    mut state: watch::Receiver<ManagementState>,
    progress: watch::Sender<Progress>,
    directory: Option<PathBuf>,
    mut ipv6: ManagementIpv6,
) {
    let mut lldp = lldp::Listener::default();
    loop {
        let settings = wanted.borrow_and_update().settings.clone();
        if progress
            .borrow()
            .settings
            .as_ref()
            .is_some_and(|it| *it != settings)
        {
            sleep(REPLY_TIME).await;
        }
        if let Some(directory) = &directory {
            names::assign(directory).await;
        }
        let interface = state.borrow_and_update().interface.clone();
        let devices = host::apply(&netlink, &settings).await;
        let devices = devices.and(limit_exposure(&netlink, &state, &progress).await);
        let devices = devices.and(observe_links(&netlink, &progress).await);
        let address = ipv6.apply(&netlink, &settings, interface).await;
        let problem = devices.and(address).err().map(|error| chain(&error));
        progress.send_modify(|progress| {
            progress.switch_ports = lldp.poll(&progress.links);
            if problem.is_some() && problem != progress.problem {
                warn!(problem, "the network settings are not fully applied");
            }
            (progress.settings, progress.problem) = (Some(settings), problem);
        });
        tokio::select! {
            changed = wanted.changed() => if changed.is_err() { return },
            Ok(()) = state.changed() => {}
            () = sleep(REPAIR_EVERY) => {}
        }
    }
}

async fn limit_exposure(
    netlink: &Netlink,
    state: &watch::Receiver<ManagementState>,
    progress: &watch::Sender<Progress>,
) -> Result<(), BridgeError> {
    let (links, mut addressed) = (
        netlink.host_links().await?,
        netlink.addressed_links().await?,
    );
    addressed.extend(progress.borrow().probed);
    // The borrow keeps the management address from choosing another link meanwhile.
    let state = state.borrow();
    exposure::apply(&links, &addressed, state.interface.as_deref()).map_err(BridgeError::Exposure)
}

/// Records the links. Spare NICs are set up, because only then do they detect a cable.
async fn observe_links(
    netlink: &Netlink,
    progress: &watch::Sender<Progress>,
) -> Result<(), BridgeError> {
    let links = netlink.host_links().await?;
    for nic in links.iter().filter(|it| !it.up && is_physical(it)) {
        if let Err(error) = netlink.ensure_up(nic).await {
            tracing::debug!(%error, "a spare NIC stays down");
        }
    }
    progress.send_modify(|it| it.links = links);
    Ok(())
}

fn sysfs(link: &Link, file: &str) -> PathBuf {
    Path::new(names::CLASS).join(&link.name).join(file)
}

fn is_physical(link: &Link) -> bool {
    sysfs(link, "device").exists()
}

impl Management {
    async fn links(&self) -> Result<Vec<Link>, ApiError> {
        self.netlink
            .host_links()
            .await
            .map_err(|error| ApiError::new(ErrorCode::Internal, chain(&error), "try again"))
    }

    /// Checks settings against this host's NICs. Settings that need a named management NIC and have
    /// none get the current NIC.
    pub async fn check(&self, mut settings: NetworkSettings) -> Result<NetworkSettings, ApiError> {
        if settings.nic.is_none() && host::needs_named_nic(&settings) {
            settings.nic = self.settings().nic.or(self.state().nic);
        }
        validate(&settings)?;
        // Interfaces must not overlap the subnet of the DHCP lease either.
        let current = self.settings();
        if settings.address == AddressMode::Dhcp
            && current.address == AddressMode::Dhcp
            && settings.vlan == current.vlan
            && let Some(leased) = self.state().address
        {
            let address = AddressMode::Static {
                address: leased.to_string(),
                gateway: None,
            };
            validate(&NetworkSettings {
                address,
                ..settings.clone()
            })?;
        }
        host::check_nics(&settings, &self.links().await?)?;
        Ok(settings)
    }

    /// Applies settings, and reverts them unless [`Self::set`] is called in time.
    pub fn try_settings(
        &self,
        settings: NetworkSettings,
        within: Duration,
    ) -> Result<(), ApiError> {
        validate(&settings)?;
        let deadline = Instant::now() + within;
        let started = self.wanted.send_if_modified(|wanted| {
            if wanted.trial.is_some() {
                return false;
            }
            let previous = std::mem::replace(&mut wanted.settings, settings);
            (wanted.trial, wanted.reverted) = (Some(Trial { previous, deadline }), None);
            true
        });
        if !started {
            return Err(ApiError::new(
                ErrorCode::WrongPhase,
                "another network change awaits confirmation",
                "confirm that change, or wait until it reverts",
            ));
        }
        let management = self.clone();
        spawn(async move {
            sleep_until(deadline).await;
            management.revert(deadline);
        });
        Ok(())
    }

    fn revert(&self, deadline: Instant) {
        let cause = self
            .obstacle(&self.settings())
            .unwrap_or_else(|| "no confirmation arrived".to_owned());
        self.wanted.send_if_modified(|wanted| {
            let Some(trial) = wanted.trial.take_if(|it| it.deadline == deadline) else {
                return false;
            };
            warn!(cause, "reverting the network change");
            wanted.settings = trial.previous;
            wanted.reverted = Some(format!("the last network change was reverted: {cause}"));
            true
        });
    }

    /// Why the settings are not in effect.
    fn obstacle(&self, settings: &NetworkSettings) -> Option<String> {
        let phase = self.state().phase;
        let progress = self.progress.borrow();
        let settled = progress
            .address
            .as_ref()
            .is_some_and(|(applied, since)| applied == settings && since.elapsed() >= SETTLE_TIME);
        progress.problem.clone().or(match phase {
            Phase::Up if settled => None,
            Phase::Up => Some("the change is still being applied".to_owned()),
            Phase::Searching => Some("the management NIC has no link".to_owned()),
            Phase::Asking => Some("no DHCP server has answered".to_owned()),
            Phase::Failed(cause) => Some(cause),
        })
    }

    /// The settings that a confirmation saves. Fails if they are not in effect or were reverted.
    pub fn confirmable(&self) -> Result<NetworkSettings, ApiError> {
        let wanted = self.wanted.borrow().clone();
        if let Some(cause) = wanted.reverted {
            return Err(ApiError::new(
                ErrorCode::WrongPhase,
                cause,
                "check the settings and the switch ports",
            ));
        }
        match wanted.trial.and_then(|_| self.obstacle(&wanted.settings)) {
            Some(cause) => Err(ApiError::new(
                ErrorCode::NotReady,
                cause,
                "try again shortly",
            )),
            None => Ok(wanted.settings),
        }
    }

    /// Why the settings are not fully applied, or why the last change was reverted.
    pub fn problem(&self) -> Option<String> {
        let problem = self.progress.borrow().problem.clone();
        let unconfirmed = self.progress.borrow().unconfirmed;
        let reused = "no DHCP server answers; the host uses the address of its last lease";
        problem
            .or_else(|| self.route_problem.borrow().clone())
            .or_else(|| self.wanted.borrow().reverted.clone())
            .or_else(|| unconfirmed.then(|| reused.to_owned()))
    }

    /// Replaces the static routes. Linux drops a route with the address that reaches its gateway,
    /// so call this again after the addresses have changed.
    pub async fn set_routes(&self, routes: &[StaticRoute]) -> Result<(), NetlinkError> {
        let result = self.netlink.set_routes(routes).await;
        (self.route_problem).send_replace(result.as_ref().err().map(ToString::to_string));
        result
    }

    /// The settings and the live status of the NICs.
    pub async fn status(&self) -> Result<HostNetwork, ApiError> {
        let mut links = self.links().await?;
        links.retain(is_physical);
        let switch_ports = self.progress.borrow().switch_ports.clone();
        let nic = |link: Link| NicStatus {
            mac: link.own_mac_text(),
            // An unknown speed reads as -1.
            speed_mbps: (hostd_sys::text(sysfs(&link, "speed")).parse().ok())
                .filter(|it| link.carrier && *it > 0),
            driver: (sysfs(&link, "device/driver").read_link().ok())
                .and_then(|it| Some(it.file_name()?.to_str()?.to_owned())),
            name: link.name,
            aliases: link.altnames,
            carrier: link.carrier,
            mtu: link.mtu,
            switch_port: switch_ports.get(&link.index).cloned(),
        };
        let wanted = self.wanted.borrow().clone();
        Ok(HostNetwork {
            settings: wanted.settings,
            nics: links.into_iter().map(nic).collect(),
            address: self.state().address.map(|it| it.to_string()),
            nic: self.state().nic,
            gateway: self.state().gateway.map(|it| it.to_string()),
            dns: self.state().dns.iter().map(ToString::to_string).collect(),
            reverts_in_seconds: wanted
                .trial
                .map(|it| (it.deadline - Instant::now()).as_secs()),
            problem: self.problem(),
        })
    }
}
