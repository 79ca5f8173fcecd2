//! Whether high availability covers a VM, and where and in which order VMs restart.

use std::collections::{BTreeMap, BTreeSet};

use api::FaultCode;
use api::failover::OnHostLoss;
use api::ids::{HostId, VmId};
use api::placement::Placement;
use api::vms::{VmIntent, VmPhase};

use crate::records::{Gather, HostRecord, Order, Refused, State, VmRecord, usage};
use crate::rules::affinity::Burden;
use crate::rules::{can, hosts, placement, reserve};

/// With fewer hosts there is no majority once one is lost, and nobody could decide to start its VMs elsewhere.
pub(crate) const HOSTS_MIN: usize = 3;

impl VmRecord {
    /// Whether the VM may still run on a host that was removed. Only a user starts it.
    pub fn may_run_elsewhere(&self) -> bool {
        self.suffers_from(FaultCode::HostRemoved)
    }

    /// Whether its condition is that its host is lost and no other one can have it.
    pub fn is_stranded(&self) -> bool {
        self.suffers_from(FaultCode::HostLost)
    }

    pub(crate) fn suffers_from(&self, code: FaultCode) -> bool {
        let condition = self.condition.as_ref();
        condition.is_some_and(|condition| condition.code == code)
    }
}

impl State {
    /// Why a VM would not restart on another host. For a VM that is not running, the answer
    /// concerns its next start.
    pub fn unprotected(&self, vm: &VmRecord) -> Option<String> {
        if let cause @ Some(_) = self.disqualified(vm) {
            return cause;
        }
        let lost = self.host(vm.host).filter(|_| vm.is_up())?;
        if self.is_failover_suspended(lost.id) {
            return Some(format!("failover is suspended for host `{}`", lost.name));
        }
        let voters = if self.hosts.len() < 5 { 3 } else { 5 };
        let others = self.hosts().filter(|it| it.id != lost.id && it.is_up());
        if 2 * others.count() < voters {
            return Some("the other hosts that are online would have no quorum".to_owned());
        }
        let mut cache = (self.usage.forecasts.0.lock()).unwrap_or_else(|it| it.into_inner());
        if cache.get(&lost.id).is_none_or(|it| it.0 != self.revision()) {
            cache.insert(lost.id, (self.revision(), forecast(self, lost.id)));
        }
        let cause = cache.get(&lost.id)?.1.get(&vm.id)?;
        Some(format!("no other host could run the VM: {cause}"))
    }

    /// The causes of [`Self::unprotected`] that do not depend on the other hosts' present state.
    pub fn disqualified(&self, vm: &VmRecord) -> Option<String> {
        if vm.on_host_loss != OnHostLoss::Restart {
            return Some("the VM is set to stay on its host if the host fails".to_owned());
        }
        let hosts = self.hosts.len();
        if hosts < HOSTS_MIN {
            return Some(format!(
                "failover needs at least {HOSTS_MIN} hosts, and the cluster has {hosts}; a witness counts"
            ));
        }
        if !self.has_failover() {
            return Some("failover needs two hosts that are not witnesses".to_owned());
        }
        if let Err(bound) = self.roams(vm) {
            return Some(format!("{}; {}", bound.message, bound.hint));
        }
        if !self.can_fence(vm) {
            return Some("a LUN of the VM does not support persistent reservations".to_owned());
        }
        let restart = "the VM did not qualify when it started; reboot or live-migrate it";
        (vm.is_up() && !vm.leased).then(|| restart.to_owned())
    }
}

/// Whether the generation of a VM that begins now runs under a lease.
pub(crate) fn takes_lease(state: &State, vm: &VmRecord) -> bool {
    vm.on_host_loss == OnHostLoss::Restart
        && state.has_failover()
        && state.roams(vm).is_ok()
        && state.can_fence(vm)
}

/// The host that can have it and has the most memory to spare.
pub(crate) fn refuge(state: &State, vm: &VmRecord, lost: HostId) -> Result<HostId, Refused> {
    placement::place(state, None, vm.host, |host| {
        if host.id == lost {
            return Err(Refused::not_ready(
                format!("host `{}` has failed", host.name),
                "wait until the host is online",
            ));
        }
        if !state.can_fence(vm) && !state.host(lost).is_some_and(HostRecord::is_up) {
            return Err(Refused::invalid(
                "a LUN of the VM does not support persistent reservations",
                "enable them on the target, or move the volume to another pool",
            ));
        }
        Ok((starts_on(state, vm, host)?, host.id))
    })
}

fn starts_on(state: &State, vm: &VmRecord, host: &HostRecord) -> Result<Burden, Refused> {
    let burden = state.can_run_on(vm, host)?;
    let there = VmRecord {
        host: host.id,
        phase: VmPhase::Stopped,
        ..vm.clone()
    };
    can::start_in_time(state, &there).map(|()| burden)
}

/// Unlike [`State::host_loss`], this copies no state, and tries hosts only until one accepts a VM.
fn forecast(state: &State, lost: HostId) -> usage::Stranded {
    let moves = |vm: &&VmRecord| vm.leased && vm.is_up() && vm.intent != VmIntent::Stopped;
    let vms = state.vms().filter(|vm| vm.host == lost).filter(moves);
    let vms = in_restart_order(state, vms.map(|vm| vm.id).collect());
    let mut rooms = reserve::rooms(state);
    rooms.retain(|it| it.host != lost);
    let (mut stranded, mut groups) = (BTreeMap::new(), BTreeMap::new());
    for vm in vms.into_iter().filter_map(|id| state.vm(id)) {
        let (needs, mut cause) = (reserve::needed(state, vm), "none has room".to_owned());
        let memory = i128::from(vm.memory.0);
        rooms.order_by_key(|it| match it.spare[0].min(it.spare[1]) - memory {
            spare @ 0.. if state.placement == Placement::Pack => (0, spare),
            spare => (1, -spare),
        });
        // A member of a strict affinity group has to follow the first one.
        let group = (vm.affinity.together.as_ref()).map(|it| (state.vms.project(vm.id.0), it));
        let bound = group.and_then(|it| groups.get(&it).copied().filter(|_| vm.affinity.strict));
        let mut open = rooms.iter_mut().filter(|it| needs.fits(it.free));
        let mut accepts = |host| survives_on(state, vm, host).map_err(|why| cause = why);
        match open.find(|it| bound.is_none_or(|to| to == it.host) && accepts(it.host).is_ok()) {
            Some(room) => {
                room.take(needs);
                groups.extend(group.map(|it| (it, room.host)));
            }
            None => drop(stranded.insert(vm.id, cause)),
        }
    }
    stranded
}

/// Checks that `host` could start the VM without the VM's present host.
fn survives_on(state: &State, vm: &VmRecord, host: HostId) -> Result<(), String> {
    let is_up = |it: HostId| it != vm.host && state.host(it).is_some_and(HostRecord::is_up);
    let mut images = usage::images(vm).filter_map(|id| state.image(id));
    if let Some(image) = images.find(|it| !it.holders().any(is_up)) {
        return Err(format!("only its own host has image `{}`", image.name));
    }
    let (host, mut vm) = (state.host(host).ok_or("unknown host")?, vm.clone());
    vm.waive_tools();
    // The members of its group that are on the lost host do not hold it there.
    let is_split = state.misplaced(&vm).is_some();
    vm.affinity.together.take_if(|_| !is_split);
    let checked = hosts::is_steady(host).and_then(|()| starts_on(state, &vm, host));
    (checked.and_then(|_| state.check_keys_on(&vm, host))).map_err(|it| it.message)
}

/// Like [`refuge`], for a failover: a host without VMware Tools is better than none.
pub(crate) fn rescue(state: &State, vm: &VmRecord, lost: HostId) -> Result<HostId, Refused> {
    let mut vm = vm.clone();
    vm.waive_tools();
    refuge(state, &vm, lost)
}

/// Those first that have the higher priority: there may not be room for all. Among equals they stay in the order in which they came. Before
/// each come those that it starts after, which must not lack the memory that it has.
pub fn in_restart_order(state: &State, mut vms: Vec<VmId>) -> Vec<VmId> {
    vms.order_by_key(|vm| state.vm(*vm).map(|vm| vm.restart_priority));
    let mut left: BTreeSet<VmId> = vms.iter().copied().gather();
    let mut sorted = Vec::new();
    for vm in vms {
        take(state, vm, &mut left, &mut sorted);
    }
    sorted
}

/// No deeper than [`START_ROWS_MAX`](api::failover::START_ROWS_MAX).
fn take(state: &State, id: VmId, left: &mut BTreeSet<VmId>, sorted: &mut Vec<VmId>) {
    if !left.remove(&id) {
        return;
    }
    for other in state.vm(id).iter().flat_map(|vm| &vm.start_after) {
        take(state, *other, left, sorted);
    }
    sorted.push(id);
}
