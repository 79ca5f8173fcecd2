//! Networks: bridges, addresses and DHCP on this host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::FaultCode;
use api::ids::{HostId, NetworkId};
use api::networks::{NetworkKind, NetworkPhase};
use hostd_state::records::networks::HostNetworkReport;
use hostd_state::records::networks::NetworkRecord;
use hostd_state::rules::networks::Subnet;
use hostd_state::{Command, Fault, Report, State};
use hostd_sys::lock;
use tracing::{info, warn};

use super::settled::Settled;
use super::{Agreed, HostBackends, IDLE, Reconciler, RoundError};
use crate::network::{Guest, Links, NetworkPlan, PlanKind, PortSpec};
use crate::vms::BackendTypes;
use crate::vms::fault;
use crate::vms::plan::{parse_mac, planned_nic};

/// A network that could not be made is tried again: a cable, a driver, an address may come.
const RETRY: Duration = Duration::from_secs(5);

/// Wanted networks and the kernel's links.
#[derive(Debug)]
pub struct NetworkLoop<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
    pub(super) settled: Settled<(Vec<WantedNetwork>, Vec<PortSpec>, Option<HostNetworkReport>)>,
    /// The networks, without their guests, at the last check of all links and ports.
    pub(super) checked: Settled<(Vec<WantedNetwork>, Option<HostNetworkReport>)>,
    /// The network of each port after the last round. Empty if that round failed.
    pub(super) connected: Mutex<BTreeMap<String, NetworkId>>,
}

/// A network, as far as it matters here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WantedNetwork {
    /// Its phase on this host.
    pub phase: NetworkPhase,
    /// Why it is not well here, as it was told.
    pub told: Option<String>,
    /// What it shall be.
    pub plan: Result<NetworkPlan, (NetworkId, Fault)>,
}

/// What there is to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Make or repair it; report if that is news.
    Ensure(NetworkPlan, NetworkPhase, Option<String>),
    /// It can not be made; say so.
    Report(NetworkId, Fault),
    /// Remove it and say so.
    Remove(NetworkId),
    /// Remove what is left of one that nobody wants.
    Sweep(NetworkId),
}

/// A network's DHCP clients on a host, oldest VM first. Reservations without a NIC are included,
/// so no other guest gets their addresses.
pub fn guests(state: &State, network: &NetworkRecord, host: HostId) -> Vec<Guest> {
    let reservations = network.services.reservations.iter();
    let mut reserved: BTreeMap<_, _> = reservations
        .filter_map(|it| Some((parse_mac(&it.mac)?, it.address)))
        .collect();
    let mut guests = Vec::new();
    for vm in state.vms().filter(|vm| vm.host == host) {
        let nics = vm.nics.iter().filter(|nic| nic.network == network.id);
        guests.extend(nics.filter_map(|nic| {
            let mac = parse_mac(&nic.mac)?;
            Some(Guest {
                mac,
                name: vm.name.hostname(),
                reserved: reserved.remove(&mac).or(state.assigned_address(&nic.mac)),
            })
        }));
    }
    guests.extend(reserved.into_iter().map(|(mac, address)| Guest {
        mac,
        name: String::new(),
        reserved: Some(address),
    }));
    guests
}

/// The ports of a host's VMs.
pub fn ports(state: &State, host: HostId) -> Vec<PortSpec> {
    let nics = state
        .vms()
        .filter(|vm| vm.host == host)
        .flat_map(|vm| &vm.nics);
    nics.filter_map(|nic| planned_nic(nic).ok())
        .map(|nic| PortSpec {
            network: nic.network,
            name: nic.tap,
            mac: nic.mac,
        })
        .collect()
}

/// The networks this host shall have.
pub fn wanted(state: &State, host: HostId) -> Vec<WantedNetwork> {
    let plan = |record: &NetworkRecord| {
        let network = record.id;
        let kind = match &record.kind {
            NetworkKind::Uplink { uplink } => PlanKind::Uplink {
                nic: uplink.clone(),
            },
            NetworkKind::Isolated { subnet, dhcp } => PlanKind::Isolated {
                subnet: Subnet::parse(subnet).map_err(|refused| {
                    (
                        network,
                        fault(
                            FaultCode::Invalid,
                            refused.to_string(),
                            "create another network",
                        ),
                    )
                })?,
                dhcp: *dhcp,
            },
        };
        Ok(NetworkPlan {
            network,
            kind,
            guests: guests(state, record, host),
            options: record.options.clone(),
            forwards: record.services.forwards.clone(),
            vpn: record.services.vpn.clone().filter(|it| it.vpn.host == host),
        })
    };
    let told = |network: &NetworkRecord| {
        let condition = network.missing.get(&host)?.as_ref()?;
        Some(condition.cause.clone())
    };
    state
        .networks()
        .map(|network| WantedNetwork {
            phase: network.phase_on(host),
            told: told(network),
            plan: plan(network),
        })
        .collect()
}

/// From what is wanted and what there is to what is to be done.
pub fn plan(want: &[WantedNetwork], have: &[NetworkId]) -> Vec<Step> {
    let known: BTreeSet<NetworkId> = want.iter().map(WantedNetwork::id).collect();
    let unwanted = have
        .iter()
        .filter(|network| !known.contains(network))
        .map(|network| Step::Sweep(*network));
    let wanted = want
        .iter()
        .filter_map(|want| match (want.phase, &want.plan) {
            (NetworkPhase::Deleting, _) => Some(Step::Remove(want.id())),
            (NetworkPhase::Creating | NetworkPhase::Ready | NetworkPhase::Failed, Ok(plan)) => {
                Some(Step::Ensure(plan.clone(), want.phase, want.told.clone()))
            }
            (NetworkPhase::Creating | NetworkPhase::Ready, Err((network, fault))) => {
                Some(Step::Report(*network, fault.clone()))
            }
            (NetworkPhase::Failed, Err(_)) => None,
        });
    // First what is in the way of others: an uplink that is given up and taken by another network.
    let (removals, rest): (Vec<Step>, Vec<Step>) = unwanted
        .chain(wanted)
        .partition(|step| matches!(step, Step::Sweep(_) | Step::Remove(_)));
    removals.into_iter().chain(rest).collect()
}

impl WantedNetwork {
    fn id(&self) -> NetworkId {
        match &self.plan {
            Ok(plan) => plan.network,
            Err((network, _)) => *network,
        }
    }
}

/// What to report of an attempt, if it is news.
fn news(phase: NetworkPhase, told: Option<&str>, outcome: Result<(), Fault>) -> Option<Report> {
    match (outcome, phase) {
        (Ok(()), NetworkPhase::Ready) => None,
        (Ok(()), _) => Some(Report::Ready),
        (Err(fault), NetworkPhase::Failed) if told == Some(&fault.cause) => None,
        (Err(fault), _) => Some(Report::Failed(fault)),
    }
}

impl<A: Agreed, B: BackendTypes> Reconciler for NetworkLoop<A, B> {
    const NAME: &'static str = "networks";

    async fn round(&self) -> Result<Duration, RoundError> {
        let input = self.agreed.read(|state| {
            let uplinks = state.host_network(self.host).cloned();
            (wanted(state, self.host), ports(state, self.host), uplinks)
        });
        if let Some(pause) = self.settled.remaining(&input) {
            return Ok(pause);
        }
        let (want, _, uplinks) = input;
        let connected = std::mem::take(&mut *lock(&self.connected));
        let mut networks = (want.clone(), uplinks.clone());
        for plan in networks.0.iter_mut().flat_map(|it| &mut it.plan) {
            plan.guests.clear();
        }
        let next_check = self.checked.remaining(&networks);
        let have = match next_check {
            Some(_) => Vec::new(),
            None => self.backends.links.list().await?,
        };
        let mut again = IDLE;
        let host = Some(self.host);
        let observed = |network, report| Command::NetworkObserved {
            network,
            host,
            report,
        };
        for step in plan(&want, &have) {
            match step {
                // Only the guests have changed, and an uplink network serves them no DHCP.
                Step::Ensure(it, ..)
                    if next_check.is_some() && matches!(it.kind, PlanKind::Uplink { .. }) => {}
                Step::Ensure(wanted, phase, told) => {
                    let network = wanted.network;
                    let outcome = self.backends.links.ensure(wanted).await;
                    if let Err(fault) = &outcome {
                        again = RETRY;
                        warn!(%network, cause = fault.cause, "could not create a network");
                    }
                    if let Some(report) = news(phase, told.as_deref(), outcome) {
                        self.agreed.report(observed(network, report)).await?;
                    }
                }
                Step::Report(network, fault) => {
                    let report = Report::Failed(fault);
                    self.agreed.report(observed(network, report)).await?;
                }
                Step::Remove(network) => {
                    self.backends.links.remove(network).await?;
                    self.agreed
                        .report(Command::NetworkRemoved { network, host })
                        .await?;
                }
                Step::Sweep(network) => {
                    info!(%network, "removing an orphaned network");
                    self.backends.links.remove(network).await?;
                }
            }
        }
        let ports = self.agreed.read(|state| ports(state, self.host));
        let mut due = ports.clone();
        due.retain(|it| next_check.is_none() || connected.get(&it.name) != Some(&it.network));
        self.backends.links.update_ports(due).await?;
        if again == IDLE && want.iter().all(|it| it.phase == NetworkPhase::Ready) {
            again = next_check.unwrap_or(IDLE);
            lock(&self.connected).extend(ports.iter().map(|it| (it.name.clone(), it.network)));
            if next_check.is_none() {
                self.checked.record(networks);
            }
            self.settled.record_for((want, ports, uplinks), again);
        }
        Ok(again)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(phase: NetworkPhase) -> WantedNetwork {
        let kind = PlanKind::Uplink {
            nic: "eth0".to_owned(),
        };
        WantedNetwork {
            phase,
            told: None,
            plan: Ok(NetworkPlan {
                network: NetworkId::mint(),
                kind,
                guests: Vec::new(),
                options: api::networks::NetworkOptions::default(),
                forwards: Vec::new(),
                vpn: None,
            }),
        }
    }

    #[test]
    fn what_is_given_up_goes_before_what_is_made() {
        let (kept, leaving, stray) = (
            network(NetworkPhase::Ready),
            network(NetworkPhase::Deleting),
            NetworkId::mint(),
        );
        let steps = plan(&[kept.clone(), leaving.clone()], &[stray]);
        let expected = [
            Step::Sweep(stray),
            Step::Remove(leaving.id()),
            Step::Ensure(kept.plan.unwrap(), NetworkPhase::Ready, None),
        ];
        assert_eq!(steps, expected);
    }

    #[test]
    fn only_news_is_reported() {
        let cable = || fault(FaultCode::NetworkError, "no cable", "plug it in");
        assert_eq!(
            news(NetworkPhase::Creating, None, Ok(())),
            Some(Report::Ready)
        );
        assert_eq!(news(NetworkPhase::Ready, None, Ok(())), None);
        assert_eq!(
            news(NetworkPhase::Failed, Some("no cable"), Ok(())),
            Some(Report::Ready)
        );
        assert_eq!(
            news(NetworkPhase::Failed, Some("no cable"), Err(cable())),
            None
        );
        assert_eq!(
            news(NetworkPhase::Ready, None, Err(cable())),
            Some(Report::Failed(cable()))
        );
    }
}
