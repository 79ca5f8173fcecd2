//! Whether high availability covers a VM, and where and in which order VMs restart.

use std::collections::BTreeSet;

use api::failover::OnHostLoss;
use api::ids::{HostId, VmId};
use api::vms::VmPhase;

use crate::records::{Gather, HostRecord, Order, Refused, State, VmRecord};
use crate::rules::{can, placement};

/// With fewer hosts there is no majority once one is lost, and nobody could decide to start its VMs elsewhere.
pub(crate) const HOSTS_MIN: usize = 3;
/// The condition's code of a VM that found no other host.
pub(crate) const HOST_LOST: &str = "host_lost";
/// The code of a VM that ran without a lease on a host that was removed, and may still run there.
pub(crate) const HOST_REMOVED: &str = "host_removed";

impl VmRecord {
    /// Whether the VM may still run on a host that was removed. Only a user starts it.
    pub fn may_run_elsewhere(&self) -> bool {
        self.suffers_from(HOST_REMOVED)
    }

    /// Whether its condition is that its host is lost and no other one can have it.
    pub fn is_stranded(&self) -> bool {
        self.suffers_from(HOST_LOST)
    }

    pub(crate) fn suffers_from(&self, code: &str) -> bool {
        let condition = self.condition.as_ref();
        condition.is_some_and(|condition| condition.code == code)
    }
}

impl State {
    /// Why a VM would not restart on another host. For a VM that is not running, the answer
    /// concerns its next start.
    pub fn unprotected(&self, vm: &VmRecord) -> Option<String> {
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
        let copies = state.can_run_on(vm, host)?;
        let there = VmRecord {
            host: host.id,
            phase: VmPhase::Stopped,
            ..vm.clone()
        };
        can::start_in_time(state, &there)?;
        Ok((copies, host.id))
    })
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
