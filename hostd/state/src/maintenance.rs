//! Hosts that an administrator is about to work on.
//!
//! Nothing new goes to such a host and no VM is started there, until that is over. What runs there is not stopped for it: it leaves, if it can
//! ([`leaving`]), or stays and says why.

pub(crate) mod job;

use std::collections::BTreeMap;

use api::condition::Condition;
use api::hosts::{self as shown, StayingVm};
use api::ids::{HostId, VmId};
use api::units::Millis;
use serde::{Deserialize, Serialize};

use crate::apply::{Outcome, Step};
use crate::backups;
use crate::hosts::{self, HostRecord};
use crate::images;
use crate::refused::Refused;
use crate::state::State;
use crate::vms::{leaving, observed};

/// That a host is in maintenance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maintenance {
    /// Since when.
    pub since: Millis,
    /// VMs that were to leave and could not, and why.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stay: BTreeMap<VmId, Condition>,
    /// The destination of each failed live migration, by VM.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failed_migrations: BTreeMap<VmId, Vec<HostId>>,
    /// The host has restarted meanwhile: VMs that start with it do so when this is over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarted: bool,
    /// The evacuation has waited for backups up to its limit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backup_wait_ended: bool,
}

/// Nobody is about to work on the host.
pub(crate) fn is_off(host: &HostRecord) -> Result<(), Refused> {
    if host.maintenance.is_none() {
        return Ok(());
    }
    Err(Refused::not_ready(
        format!("host `{}` is in maintenance mode", host.name),
        "choose another host, or exit maintenance mode",
    ))
}

/// Begins or ends a host's maintenance. Begun again, it has those VMs tried once more that could not leave. When it ends, and also if there was
/// none, it does not count any more how often the host was lost.
pub(crate) fn set(step: &mut Step<'_>, id: HostId, on: bool) -> Result<Outcome, Refused> {
    let host = hosts::known(step, id)?;
    let was = host.maintenance.clone();
    if on && was.is_none() && !host.witness {
        others_serve(step.state, &host)?;
    }
    let begun = || Maintenance {
        since: was.as_ref().map_or(step.at, |was| was.since),
        stay: BTreeMap::new(),
        failed_migrations: BTreeMap::new(),
        restarted: was.as_ref().is_some_and(|was| was.restarted),
        backup_wait_ended: was.as_ref().is_some_and(|was| was.backup_wait_ended),
    };
    let maintenance = on.then(begun);
    let lost_at = match on {
        true => host.lost_at.clone(),
        false => Vec::new(),
    };
    if maintenance != was || lost_at != host.lost_at {
        step.put_host(HostRecord {
            maintenance,
            lost_at,
            ..host
        });
        if !on {
            images::copy_all_ahead(step);
        }
    }
    if on {
        job::begin(step, id, was.is_some());
    }
    if !on && was.is_some_and(|was| was.restarted) {
        observed::autostart(step, id);
    }
    Ok(Outcome::object(id.0))
}

/// A host has restarted. Whether VMs that start with it are to wait, because it is in maintenance.
pub(crate) fn defers_autostart(step: &mut Step<'_>, id: HostId) -> bool {
    let Some(mut host) = step.state.host(id).cloned() else {
        return false;
    };
    let Some(maintenance) = &mut host.maintenance else {
        return false;
    };
    maintenance.restarted = true;
    step.put_host(host);
    true
}

/// There is another host that VMs can be started on.
fn others_serve(state: &State, host: &HostRecord) -> Result<(), Refused> {
    let serves = |other: &HostRecord| {
        let can = other.is_up() && other.inventory.kvm && other.maintenance.is_none();
        other.id != host.id && can
    };
    if state.compute_hosts().any(serves) {
        return Ok(());
    }
    Err(Refused::in_use(
        format!("host `{}` is the last host available to run VMs", host.name),
        "take another host out of maintenance mode, or wait until another host is online",
    ))
}

/// How far a host's maintenance is, as the API shows it.
pub(crate) fn view(state: &State, host: &HostRecord) -> Option<shown::Maintenance> {
    let maintenance = host.maintenance.as_ref()?;
    let staying = leaving::left(state, host.id).map(|vm| StayingVm {
        vm: vm.id,
        name: vm.name.clone(),
        condition: leaving::why(state, vm, host.id, maintenance),
    });
    // A stopped VM does not move, but powering the host off would fail its backup.
    let stopped = state.vms().filter(|vm| vm.host == host.id && !vm.is_up());
    let in_backup = stopped.filter_map(|vm| {
        Some(StayingVm {
            vm: vm.id,
            name: vm.name.clone(),
            condition: backups::evacuation::condition(state, vm, maintenance.since)?,
        })
    });
    Some(shown::Maintenance {
        since: maintenance.since,
        staying: staying.chain(in_backup).collect(),
    })
}
