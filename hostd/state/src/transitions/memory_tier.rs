//! Creates and removes a host's memory tier.
//!
//! ```text
//!   set ─► Preparing ─► Ready ◄─► Failed ─set─► Preparing
//!   any phase ─remove─► Removing ─► gone
//! ```
//!
//! Only a ready tier counts for admission. It stays ready while its host reboots.

use api::FaultCode;
use api::ids::{HostId, PoolDiskId};
use api::memory_tier::{MemoryTierPhase, MemoryTierSet};
use api::units::Mib;
use api::vms::VmPhase;
use serde::{Deserialize, Serialize};

use crate::records::memory::TierRecord;
use crate::records::{Fault, HostRecord, Outcome, Refused, State, VmRecord};
use crate::rules::memory_tier::check_growth;
use crate::rules::reserve;
use crate::rules::vms::failover::in_restart_order;
use crate::transitions::{Step, hosts, pools, vms};

/// Bounds a reported size, so that sums cannot overflow.
const SIZE_MAX: Mib = Mib(1 << 40);

/// A change to a host's memory tier.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The variants' descriptions cover their fields.
pub enum TierChange {
    /// Adds a tier, or replaces a failed one.
    Set { id: PoolDiskId, spec: MemoryTierSet },
    /// Begins to remove the tier.
    Remove,
    /// The host reports on the tier with this ID.
    Observed { id: PoolDiskId, report: TierReport },
}

/// What a host has observed of its tier.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum TierReport {
    /// Swap is active.
    Ready {
        /// The guest memory that the tier can hold.
        size: Mib,
    },
    /// The disk cannot be used or released.
    Failed(Fault),
    /// The host has released the disk.
    Removed,
}

impl HostRecord {
    /// Refuses a pool's use of the tier's disk.
    pub(crate) fn check_not_tier(&self, disk: &str) -> Result<(), Refused> {
        match &self.memory_tier {
            Some(tier) if tier.disk == disk => Err(Refused::in_use(
                format!("disk `{disk}` is the memory tier of host `{}`", self.name),
                "choose another disk, or remove the memory tier",
            )),
            _ => Ok(()),
        }
    }
}

pub(crate) fn apply(
    step: &mut Step<'_>,
    host: HostId,
    change: &TierChange,
) -> Result<Outcome, Refused> {
    let host = hosts::known(step, host)?;
    let outcome = Outcome::object(host.id.0);
    let memory_tier = match change {
        TierChange::Set { id, spec } => Some(set(step.state, &host, *id, spec)?),
        TierChange::Remove => remove(step.state, &host)?,
        TierChange::Observed { id, report } => match host.memory_tier.clone() {
            Some(tier) if tier.id == *id => observed(step, tier, report),
            other => other,
        },
    };
    if memory_tier != host.memory_tier {
        step.put_host(HostRecord {
            memory_tier,
            ..host
        });
    }
    Ok(outcome)
}

/// The host checks the disk itself: whether it exists, is usable and is blank.
fn set(
    state: &State,
    host: &HostRecord,
    id: PoolDiskId,
    spec: &MemoryTierSet,
) -> Result<TierRecord, Refused> {
    host.check_not_witness()?;
    let name = &host.name;
    match &host.memory_tier {
        Some(tier) if tier.phase == MemoryTierPhase::Removing => {
            return Err(Refused::wrong_phase(
                format!("the memory tier of host `{name}` is being removed"),
                "wait until the host has released the disk",
            ));
        }
        Some(tier) if tier.phase == MemoryTierPhase::Failed => {}
        Some(tier) if tier.disk == spec.disk => return Ok(tier.clone()),
        Some(tier) => {
            return Err(Refused::in_use(
                format!(
                    "host `{name}` already has a memory tier on disk `{}`",
                    tier.disk
                ),
                "remove that tier first",
            ));
        }
        None => {}
    }
    pools::lvm::check_unclaimed(state, host.id, &spec.disk)?;
    Ok(TierRecord {
        id,
        disk: spec.disk.clone(),
        erase: spec.erase,
        phase: MemoryTierPhase::Preparing,
        size: Mib(0),
        condition: None,
    })
}

fn remove(state: &State, host: &HostRecord) -> Result<Option<TierRecord>, Refused> {
    let mut host = host.clone();
    let Some(tier) = &mut host.memory_tier else {
        return Ok(None);
    };
    (tier.phase, tier.erase, tier.condition) = (MemoryTierPhase::Removing, false, None);
    let mut after = state.clone();
    after.hosts.put(host.clone());
    if let Some(missing) = after.tier_shortfall(host.id) {
        return Err(Refused::exhausted(
            format!(
                "without its memory tier, host `{}` would lack {missing} for its running VMs",
                host.name
            ),
            "migrate or stop VMs first",
        ));
    }
    reserve::survives(state, &after)?;
    Ok(host.memory_tier)
}

fn observed(step: &Step<'_>, mut tier: TierRecord, report: &TierReport) -> Option<TierRecord> {
    let is_removing = tier.phase == MemoryTierPhase::Removing;
    match report {
        TierReport::Removed => return (!is_removing).then_some(tier),
        TierReport::Ready { .. } if is_removing => {}
        TierReport::Ready { size } => {
            tier.phase = MemoryTierPhase::Ready;
            tier.size = SIZE_MAX.min(*size);
            tier.condition = None;
        }
        TierReport::Failed(fault) => {
            if !is_removing {
                tier.phase = MemoryTierPhase::Failed;
            }
            let since = tier.condition.as_ref().map_or(step.at, |it| it.since);
            tier.condition = Some(fault.condition(since));
        }
    }
    tier.erase = false;
    Some(tier)
}

/// Fails the starts and restarts that relied on a tier that is gone, lowest priority first, so that
/// they cannot take the memory of running guests.
pub(crate) fn proceed(step: &mut Step<'_>) {
    let state = &*step.state;
    let is_short =
        |host: &HostRecord| host.memory_tier.is_some() && state.tier_shortfall(host.id).is_some();
    if !state.hosts().any(is_short) {
        return;
    }
    let is_starting = |vm: &&VmRecord| {
        vm.phase == VmPhase::Starting
            && vm.migrations.active.is_none()
            && vm.memory_tierable().0 > 0
    };
    let starting = state.vms().filter(is_starting).map(|vm| vm.id).collect();
    for id in in_restart_order(state, starting).into_iter().rev() {
        if let Some(mut vm) = step.state.vm(id).cloned()
            && let Some(missing) = step.state.tier_shortfall(vm.host)
        {
            let fault = Fault::new(
                FaultCode::Exhausted,
                format!("the VM's host lacks {missing} after the loss of its memory tier"),
                "replace the tier's disk or free up memory, then start the VM",
            );
            vms::observed::failed(step, &mut vm, &fault);
            step.put_vm(vm);
        }
    }
}

/// After a cluster recovery, the disk may hold other data than when the consent was given.
pub(crate) fn withdraw_consent(step: &mut Step<'_>, host: HostId) {
    if let Some(mut host) = step.state.host(host).cloned()
        && let Some(tier) = &mut host.memory_tier
    {
        tier.erase = false;
        step.put_host(host);
    }
}

/// Updates the VMs after a change to the resource pools. The caller rolls back after a refusal.
pub(crate) fn inherit_guarantee(step: &mut Step<'_>, before: &State) -> Result<(), Refused> {
    let state = &*step.state;
    let is_stale = |vm: &&VmRecord| vm.inherited_guarantee != state.inherited_guarantee(vm);
    let stale: Vec<VmRecord> = state.vms().filter(is_stale).cloned().collect();
    for vm in stale {
        step.put_vm(vm);
    }
    check_growth(before, step.state)
}
