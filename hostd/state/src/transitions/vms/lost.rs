//! Fails over the VMs of a lost host.
//!
//! A VM that may runs under a lease, from its start on: `docs/decisions/leases.md`. Whoever says that a host is lost knows that all of them
//! are over. Whoever removes a host that does not answer knows nothing of the kind: its VMs have other hosts from then on, and
//! wait there until that is said.

use std::collections::BTreeSet;

use api::FaultCode;
use api::condition::Condition;
use api::failover::{Failover, OnHostLoss};
use api::ids::{HostId, PoolId, VmId};
use api::names::Name;
use api::pools::PoolPhase;
use api::vms::{VmExit, VmIntent, VmPhase};

use super::{life, observed, order, plug};
use crate::records::state::LEAP;
use crate::records::{Fault, Feature, Gather, HostRecord, Outcome, Refused, State, VmRecord};
use crate::rules::vms::failover::{self, rescue};
use crate::rules::{legacy, placement};
use crate::transitions::pools::datastore::fencing;
use crate::transitions::{Step, intents};

impl VmRecord {
    /// It has found no place, and is started as soon as there is one.
    fn seeks_a_host(&self) -> bool {
        self.is_stranded() && !self.is_up() && self.on_host_loss == OnHostLoss::Restart
    }
}

impl State {
    /// The VMs that are up on a host that does not reach a pool of theirs, and could run on another one that does.
    pub fn stuck_on(&self, host: HostId, pool: PoolId) -> Vec<VmId> {
        let lacks = self
            .pool(pool)
            .is_some_and(|pool| pool.phase_on(host) == PoolPhase::Failed);
        if !lacks || !self.has(Feature::PoolFailover) || self.is_failover_suspended(host) {
            return Vec::new();
        }
        let stuck =
            |vm: &&VmRecord| vm.host == host && vm.leased && vm.is_up() && self.uses(vm, pool);
        let could_go = |vm: &&VmRecord| self.can_fence(vm) && rescue(self, vm, host).is_ok();
        let stuck = self.vms().filter(stuck).filter(could_go);
        stuck.map(|vm| vm.id).collect()
    }

    /// The VMs that have another host, which waits for this one to let go of them.
    pub fn to_let_go(&self, host: HostId) -> impl Iterator<Item = &VmRecord> {
        let left = move |vm: &&VmRecord| {
            let waits = || !vm.seeks_a_host() || rescue(self, vm, host).is_ok();
            vm.left_on == Some(host) && waits()
        };
        self.vms().filter(left)
    }

    /// Where VMs are up that run under a lease, or may be, though the host was removed.
    /// Also the hosts that a shared-LUN pool fences when their lease has ended.
    pub fn hosts_with_leases(&self) -> BTreeSet<HostId> {
        let leased = self.vms().filter(|vm| vm.leased && vm.is_up());
        let left = self.vms().filter_map(|vm| vm.left_on);
        let hosts = leased.map(|vm| vm.host).chain(left);
        hosts.chain(self.hosts_to_fence()).gather()
    }
}

/// A host has left for good. Where nobody could be started elsewhere any more, nobody need stand still for that.
pub(crate) fn host_left(step: &mut Step<'_>) {
    if step.state.has_failover() {
        return;
    }
    let leased = step.state.vms().filter(|vm| vm.leased);
    for mut vm in leased.cloned().collect::<Vec<_>>() {
        vm.leased = false;
        step.put_vm(vm);
    }
}

/// All leases of a host's VMs are over, says who led in that term: what was up there and wanted up is started elsewhere. It is void if it was
/// not written in that very term, since another leader may have granted others.
pub(crate) fn host_lost(step: &mut Step<'_>, host: HostId, term: u64) -> Result<Outcome, Refused> {
    let left = step.state.vms().filter(|vm| vm.left_on == Some(host));
    let left: Vec<VmId> = left.map(|vm| vm.id).collect();
    let known = step.state.host(host);
    if known.is_none() && left.is_empty() && !step.state.hosts_to_fence().contains(&host) {
        return Err(Refused::not_found("host", host));
    }
    if step.term != term {
        return Err(Refused::wrong_phase(
            "the host failure was reported by a former leader",
            "the new leader detects host failures automatically",
        ));
    }
    if step.state.is_failover_suspended(host) {
        return Err(Refused::wrong_phase(
            "the host's failover is suspended, so its VMs may still be running",
            "failover resumes automatically when the suspension ends",
        ));
    }
    for id in failover::in_restart_order(step.state, left) {
        let vm = life::get(step, id)?;
        leave(step, vm);
    }
    let Some(name) = step.state.host(host).map(|host| host.name.clone()) else {
        fencing::host_lost(step, host, &[]);
        return Ok(Outcome::object(host.0));
    };
    let leased = |vm: &&VmRecord| vm.host == host && vm.leased && vm.is_up();
    let leased: Vec<VmId> = step.state.vms().filter(leased).map(|vm| vm.id).collect();
    let mut taken = Vec::new();
    for id in failover::in_restart_order(step.state, leased) {
        let before = life::get(step, id)?;
        let mut vm = before.clone();
        if vm.intent == VmIntent::Stopped {
            observed::ended(step, &mut vm, &VmExit::HostDown);
        } else {
            match rescue(step.state, &vm, host) {
                Ok(refuge) => go_to(step, &mut vm, host, refuge),
                Err(refused) => {
                    let next = "the VM restarts when a suitable host is available, or resumes when its host returns";
                    strand(step, &mut vm, &name, &refused, next);
                }
            }
        }
        if vm.host != host || vm.phase != before.phase {
            taken.push(id);
        }
        if !step.state.has(Feature::Rewording) && legacy::is_reworded(&before, &vm) {
            // Older hosts see no change here, and revisions must match on all hosts.
            step.state.vms.put(vm);
        } else if vm != before {
            step.put_vm(vm);
        }
    }
    fencing::host_lost(step, host, &taken);
    Ok(Outcome::object(host.0))
}

/// A VM surely does not run any more on the host that was removed. If it waited for that alone it may start; if it had found no place
/// either, it is looked for one again.
fn leave(step: &mut Step<'_>, before: VmRecord) {
    let mut vm = before.clone();
    let from = vm.left_on.take();
    let seeks = vm.seeks_a_host();
    if vm.phase == VmPhase::Starting {
        vm.condition = None;
    } else if let Some(from) = from.filter(|_| seeks) {
        match rescue(step.state, &vm, from) {
            Ok(refuge) => go_to(step, &mut vm, from, refuge),
            // Nothing has come of it: it is tried again.
            Err(_) => return,
        }
    }
    step.put_vm(vm);
}

/// A host was removed that did not answer, and all on its own disks was given up. The VMs that are left of it have another one from now on:
/// the heir, unless one can have it that suits better.
///
/// Those that ran there may still do so, if it is only cut off. Those with a lease wait for its end. Those without are not started by
/// anybody but a user, who can go and look.
pub(crate) fn host_removed(step: &mut Step<'_>, gone: &HostRecord, heir: HostId) {
    let left = step.state.vms().filter(|vm| vm.host == gone.id);
    let left = left.map(|vm| vm.id).collect();
    for id in failover::in_restart_order(step.state, left) {
        let Some(mut vm) = step.state.vm(id).cloned() else {
            continue;
        };
        vm.host = heir;
        // They have gone with their host.
        vm.passthrough.clear();
        vm.folders.clear();
        if vm.is_up() {
            was_up(step, &mut vm, gone);
        } else {
            let place = placement::place(step.state, None, heir, |host| {
                Ok((step.state.can_run_on(&vm, host)?, host.id))
            });
            vm.host = place.unwrap_or(heir);
        }
        step.put_vm(vm);
    }
}

fn was_up(step: &mut Step<'_>, vm: &mut VmRecord, gone: &HostRecord) {
    // Wherever it was going.
    vm.leaving = None;
    if !vm.leased && vm.left_on.is_none() {
        return stay_down(step, vm, &removed(gone));
    }
    // If it waited there for the end of another lease, it never ran there.
    vm.left_on.get_or_insert(gone.id);
    if vm.intent == VmIntent::Stopped {
        return observed::ended(step, vm, &VmExit::HostDown);
    }
    match rescue(step.state, vm, gone.id) {
        Ok(refuge) => {
            go_to(step, vm, gone.id, refuge);
            let lease = Fault::new(
                FaultCode::LeaseNotOver,
                format!(
                    "host `{}` was removed and may run the VM until its lease expires",
                    gone.name
                ),
                "the VM starts within seconds of the lease expiring",
            );
            vm.condition = Some(lease.condition(step.at));
        }
        Err(refused) => {
            stay_down(step, vm, &removed(gone));
            let next = "the VM restarts when a suitable host is available";
            strand(step, vm, &gone.name, &refused, next);
        }
    }
}

/// Nobody can say whether it still runs somewhere: nobody but a user starts it.
fn stay_down(step: &mut Step<'_>, vm: &mut VmRecord, why: &Fault) {
    if vm.intent == VmIntent::Stopped {
        observed::ended(step, vm, &VmExit::HostDown);
    } else {
        plug::settle(step, vm);
        observed::not_suspended_by_its_end(step, vm);
        vm.last_exit = Some(VmExit::HostDown);
        observed::failed(step, vm, why);
    }
    vm.condition = Some(why.condition(step.at));
}

/// A new cluster begins with what an old one had agreed on, and this host alone. It knows of its own processes, and of VMs that need something of
/// its own disk. Any other VM may have been started elsewhere since, and may still run there.
pub(crate) fn doubt(step: &mut Step<'_>, founder: HostId) {
    let known = |vm: &VmRecord| {
        let here = vm.host == founder && vm.left_on.is_none();
        // The old cluster may have switched over, and its guest written to the shared disks since.
        let may_have_moved = vm.migrations.receiver().is_some() && step.state.outlives_its_host(vm);
        here && !may_have_moved && (vm.is_up() || step.state.roams(vm).is_err())
    };
    let doubtful = |vm: &&VmRecord| vm.phase != VmPhase::Deleting && !known(vm);
    let doubtful: Vec<_> = step.state.vms().filter(doubtful).cloned().collect();
    let why = Fault::new(
        FaultCode::HostRemoved,
        "the cluster was recovered, and a former host may still be running the VM",
        "make sure that the former hosts are powered off, then start the VM",
    );
    for mut vm in doubtful {
        vm.left_on = None;
        vm.leaving = None;
        if vm.is_up() {
            stay_down(step, &mut vm, &why);
        }
        vm.condition = Some(why.condition(step.at));
        // No state, claim or report of the old cluster is taken for one of this.
        vm.generation = vm.generation.saturating_add(LEAP);
        intents::revoke_snapshot_work(step, &mut vm);
        step.put_vm(vm);
    }
}

/// Why a VM is down that nobody but a user starts.
fn removed(gone: &HostRecord) -> Fault {
    Fault::new(
        FaultCode::HostRemoved,
        format!(
            "host `{}` was removed and may still be running the VM if it is only isolated",
            gone.name
        ),
        "make sure that the host is powered off, then start the VM",
    )
}

fn go_to(step: &mut Step<'_>, vm: &mut VmRecord, from: HostId, refuge: HostId) {
    plug::settle(step, vm);
    observed::not_suspended_by_its_end(step, vm);
    vm.last_exit = Some(VmExit::HostDown);
    vm.failover = Some(Failover {
        from,
        pool: None,
        at: step.at,
        up_at: None,
    });
    vm.host = refuge;
    order::launch(step, vm);
}

/// A host has been without a pool for long that others reach: its VMs that need it have one of those from now on, and start there once this
/// one has let go of them.
pub(crate) fn pool_lost(
    step: &mut Step<'_>,
    pool: PoolId,
    host: HostId,
    only: Option<&[VmId]>,
) -> Result<Outcome, Refused> {
    let from = step.state.host(host).map(|host| host.name.clone());
    let from = from.ok_or_else(|| Refused::not_found("host", host))?;
    let mut taken = Vec::new();
    let mut stuck = step.state.stuck_on(host, pool);
    stuck.retain(|vm| only.is_none_or(|only| only.contains(vm)));
    for id in failover::in_restart_order(step.state, stuck) {
        let mut vm = life::get(step, id)?;
        let name = step.state.pool(pool).map(|pool| pool.name.clone());
        // Those before it may have taken the last room.
        let (Ok(refuge), Some(name)) = (rescue(step.state, &vm, host), name) else {
            continue;
        };
        taken.push(id);
        vm.leaving = None;
        // If it waited here for another host, it never ran here.
        vm.left_on.get_or_insert(host);
        if vm.intent == VmIntent::Stopped {
            vm.host = refuge;
            observed::ended(step, &mut vm, &VmExit::HostDown);
        } else {
            go_to(step, &mut vm, host, refuge);
            let fault = Fault::new(
                FaultCode::PoolLost,
                format!("host `{from}` lost access to pool `{name}`"),
                "the VM starts on its new host within seconds of being confirmed stopped on the old host",
            );
            vm.condition = Some(fault.condition(step.at));
            if let Some(failover) = &mut vm.failover {
                failover.pool = Some(name);
            }
        }
        step.put_vm(vm);
    }
    fencing::pool_lost(step, pool, host, &taken);
    Ok(Outcome::object(pool.0))
}

/// A VM does surely not run any more where it was taken from, says that host.
pub(crate) fn let_go(step: &mut Step<'_>, vm: VmId, host: HostId) -> Result<Outcome, Refused> {
    let vm = life::get(step, vm)?;
    let outcome = Outcome::object(vm.id.0);
    if vm.left_on == Some(host) {
        fencing::let_go(step, host, vm.id);
        leave(step, vm);
    }
    Ok(outcome)
}

/// It found no place.
fn strand(step: &Step<'_>, vm: &mut VmRecord, lost: &Name, refused: &Refused, next: &str) {
    let cause = format!(
        "host `{lost}` has failed, and no other host can run the VM: {}",
        refused.message
    );
    let since = vm.condition.as_ref().filter(|_| vm.is_stranded());
    vm.condition = Some(Condition {
        code: FaultCode::HostLost,
        cause,
        since: since.map_or(step.at, |condition| condition.since),
        next: next.to_owned(),
        reason: None,
    });
}
