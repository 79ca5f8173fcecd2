//! Whether a host can take VMs: witnesses, maintenance, flapping and suspended failover.
//!
//! A join token makes a host a witness. It stays in the `missing` list of every pool and network,
//! so nothing is ever ready on it, but its absence does not count.

use api::FaultCode;
use api::condition::Condition;
use api::hosts::{self as shown, StayingVm};
use api::ids::HostId;

use crate::records::{Fault, HostRecord, Refused, State};
use crate::rules::backups;
use crate::rules::vms::evacuation;
use crate::rules::vms::failover::HOSTS_MIN;

/// One witness, and its replacement. With three, the witnesses could be all the voters.
pub const WITNESSES_MAX: usize = 2;
/// Lost so often within [`WINDOW`](crate::transitions::unsteady::WINDOW) a host is unsteady.
pub const LOSSES_MAX: usize = 3;

impl HostRecord {
    /// Checks that the host may have VMs, storage and networks.
    ///
    /// # Errors
    /// It is a witness.
    pub fn check_not_witness(&self) -> Result<(), Refused> {
        if !self.witness {
            return Ok(());
        }
        Err(Refused::invalid(
            format!(
                "host `{}` is a witness and has no VMs, storage or networks",
                self.name
            ),
            "choose another host",
        ))
    }

    /// It was lost too often, and has not been up for long since.
    pub fn is_unsteady(&self) -> bool {
        self.lost_at.len() >= LOSSES_MAX
    }
}

impl State {
    /// Whether the cluster has enough hosts to protect VMs.
    pub fn has_failover(&self) -> bool {
        self.hosts.len() >= HOSTS_MIN && self.compute_hosts().nth(1).is_some()
    }

    /// Whether this member is a witness.
    pub fn is_witness(&self, host: HostId) -> bool {
        self.host(host).is_some_and(|host| host.witness)
    }

    /// The number of witnesses.
    pub fn witness_count(&self) -> usize {
        self.hosts().filter(|host| host.witness).count()
    }

    /// The host that does work which falls to `host`: that host itself, or for a witness the first
    /// compute host that is up, if there is one.
    pub fn delegate_of(&self, host: HostId) -> HostId {
        if !self.is_witness(host) {
            return host;
        }
        let delegate = self.compute_hosts().find(|it| it.is_up());
        delegate.map_or(host, |it| it.id)
    }
}

/// The condition of a host whose failover is suspended.
pub(crate) fn suspension_condition(state: &State, host: &HostRecord) -> Option<Condition> {
    let own = state.failover_suspensions.values();
    let last = own
        .filter(|it| it.host == host.id)
        .max_by_key(|it| it.since.0.saturating_add(u64::from(it.seconds) * 1000))?;
    // Leaders wait a tenth longer, to allow for clock drift.
    let minutes = (last.seconds + last.seconds / 10).div_ceil(60);
    let (code, status) = match host.silent_since {
        Some(_) => (
            FaultCode::HostSilent,
            "is unreachable after a network change or live update",
        ),
        None => (
            FaultCode::FailoverSuspended,
            "has had a network change or live update",
        ),
    };
    Some(Condition {
        code,
        cause: format!(
            "host `{}` {status}, and its failover is suspended",
            host.name
        ),
        since: host.silent_since.unwrap_or(last.since),
        next: format!(
            "its protected VMs stay on it; failover resumes automatically, within about {minutes} \
             minutes of the change"
        ),
        reason: None,
    })
}

/// Checks that the cluster can take another witness.
pub(crate) fn check_witness_limit(state: &State) -> Result<(), Refused> {
    if state.witness_count() < WITNESSES_MAX {
        return Ok(());
    }
    Err(Refused::exhausted(
        format!("the cluster already has {WITNESSES_MAX} witnesses"),
        "remove a witness first; a cluster needs only one",
    ))
}

/// Nobody is about to work on the host.
pub(crate) fn check_not_in_maintenance(host: &HostRecord) -> Result<(), Refused> {
    if host.maintenance.is_none() {
        return Ok(());
    }
    Err(Refused::not_ready(
        format!("host `{}` is in maintenance mode", host.name),
        "choose another host, or exit maintenance mode",
    ))
}

/// How far a host's maintenance is, as the API shows it.
pub(crate) fn maintenance_view(state: &State, host: &HostRecord) -> Option<shown::Maintenance> {
    let maintenance = host.maintenance.as_ref()?;
    let staying = evacuation::left(state, host.id).map(|vm| StayingVm {
        vm: vm.id,
        name: vm.name.clone(),
        condition: evacuation::why(state, vm, host.id, maintenance),
    });
    // A stopped VM does not move, but powering the host off would fail its backup.
    let stopped = state.vms().filter(|vm| vm.host == host.id && !vm.is_up());
    let in_backup = stopped.filter_map(|vm| {
        Some(StayingVm {
            vm: vm.id,
            name: vm.name.clone(),
            condition: backups::evacuation_condition(state, vm, maintenance.since)?,
        })
    });
    Some(shown::Maintenance {
        since: maintenance.since,
        staying: staying.chain(in_backup).collect(),
    })
}

/// The host may get something that nobody has asked to be there.
pub(crate) fn is_steady(host: &HostRecord) -> Result<(), Refused> {
    if !host.is_unsteady() {
        return Ok(());
    }
    Err(Refused::not_ready(
        format!("host `{}` is flapping", host.name),
        "specify the host explicitly to use it anyway",
    ))
}

/// What is wrong with a host that is up.
pub(crate) fn flapping_condition(host: &HostRecord) -> Option<Condition> {
    let last = host.lost_at.last().filter(|_| host.is_unsteady())?;
    let fault = Fault::new(
        FaultCode::HostUnsteady,
        format!(
            "host `{}` became unreachable {LOSSES_MAX} times within an hour",
            host.name
        ),
        "automatic placement skips the host until it has been online for 30 minutes; to clear this after a repair, turn maintenance mode off, even if it is not on",
    );
    Some(fault.condition(*last))
}
