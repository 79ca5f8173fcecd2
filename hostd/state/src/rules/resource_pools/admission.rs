//! Admission control for resource pools.
//!
//! Limits hold for every start. Reservations constrain only what users request: an automatic
//! restart prefers a host that keeps them, but is never refused for their sake.

use api::ids::ResourcePoolId;
use api::units::Mib;

use super::plan::VM_CPU_MIN;
use crate::records::memory::Charge;
use crate::records::resource_pools::{Forecast, Resource, ResourcePoolRecord};
use crate::records::{HostRecord, Order, Refused, State, VmRecord};
use crate::rules::{placement, reserve};

/// The reservable millicores of each CPU. The rest is left to the host itself.
const RESERVABLE_PER_CPU: u64 = 900;

/// Whether a request must leave the failover reserve untouched in addition to the reservations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failover {
    Keep,
    Use,
}

/// Checks that the pools of `vm` stay within their limits if the VM runs.
pub(crate) fn check_limits(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    let before = Forecast::of(state);
    let after = before.clone().with(vm, vm.host);
    for pool in state.pool_path(vm.resource_pool) {
        let (old, new) = (before.total(pool.id), after.total(pool.id));
        if new.memory > old.memory || new.vms > old.vms {
            within_limits(&after, pool)?;
        }
    }
    Ok(())
}

fn within_limits(usage: &Forecast<'_>, pool: &ResourcePoolRecord) -> Result<(), Refused> {
    let (name, load) = (&pool.name, usage.total(pool.id));
    if let Some(limit) = pool.memory.limit {
        let needed = Mib(load.memory + usage.unused_memory(Some(pool.id)));
        if needed > limit {
            return Err(Refused::exhausted(
                format!(
                    "resource pool `{name}` would need {needed} for its running VMs and nested reservations, but its memory limit is {limit}"
                ),
                "stop or shrink a VM in the resource pool, or raise the limit",
            ));
        }
    }
    match pool.cpu.limit_millicores {
        Some(limit) if load.vms * VM_CPU_MIN > limit => Err(Refused::exhausted(
            format!(
                "the CPU limit of resource pool `{name}` is {limit} millicores, but {} running VMs need at least {VM_CPU_MIN} each",
                load.vms
            ),
            "stop a VM in the resource pool, or raise the limit",
        )),
        _ => Ok(()),
    }
}

/// Checks that all reservations can still be honoured if `vm` runs on its host.
pub(crate) fn check_reservations(
    state: &State,
    vm: &VmRecord,
    failover: Failover,
) -> Result<(), Refused> {
    if !state.usage.resource_pools.has_reservations() {
        return Ok(());
    }
    if let Some(host) = state.host(vm.host) {
        check_host(state, vm, host)?;
    }
    let before = Forecast::of(state);
    let unused = before.clone().with(vm, vm.host).unused_memory(None);
    let running = state.vm(vm.id).filter(|old| old.is_up());
    let held = running.map(VmRecord::guest_charge).unwrap_or_default();
    let wanted = state.guest_charge(vm, vm.memory_promised());
    let available = available_memory(state, failover) + held;
    for (wanted, held, available) in [
        (wanted.total, held.total, available.total),
        (wanted.ram, held.ram, available.ram),
    ] {
        // A VM within its pool's reservation takes nothing from others.
        if unused > 0 && wanted + unused > available.max(held + before.unused_memory(None)) {
            return Err(Refused::exhausted(
                format!(
                    "VM `{}` needs {}, but only {} is not reserved for resource pools or failover",
                    vm.name,
                    Mib(wanted),
                    Mib(available.saturating_sub(unused))
                ),
                "stop another VM, lower a memory reservation, or add a host",
            ));
        }
    }
    Ok(())
}

/// Checks that `host` can supply the CPU reservations of its VMs if `vm` runs there.
pub(crate) fn check_host(state: &State, vm: &VmRecord, host: &HostRecord) -> Result<(), Refused> {
    if vm.resource_pool.is_none() || !state.usage.resource_pools.has_reservations() {
        return Ok(());
    }
    let incoming = state
        .migrating_vms()
        .filter(|other| other.id != vm.id && other.migrations.destination() == Some(host.id));
    let before = incoming.fold(Forecast::of(state), |usage, vm| usage.with(vm, host.id));
    let reserved = |usage: &Forecast<'_>| -> u64 {
        let pools = usage.reserving(None);
        pools
            .map(|pool| usage.reserved_on(pool, host.id, Resource::Cpu))
            .sum()
    };
    let needed = reserved(&before.clone().with(vm, host.id));
    let reservable = capacity(state, host, Resource::Cpu);
    if needed <= reservable || needed <= reserved(&before) {
        return Ok(());
    }
    Err(Refused::exhausted(
        format!(
            "with VM `{}`, the CPU reservations on host `{}` would be {needed} millicores, but the host can reserve only {reservable}",
            vm.name, host.name
        ),
        "run the VM on another host, or lower a CPU reservation",
    ))
}

/// Checks the tree in `after`, where the pool `changed` is new or differs from `before`.
///
/// A cluster that has lost hosts may be overcommitted. Changes that reserve no more still pass.
pub(crate) fn check_tree(
    before: &State,
    after: &State,
    changed: ResourcePoolId,
) -> Result<(), Refused> {
    let (old, new) = (Forecast::of(before), Forecast::of(after));
    let reserved = |usage: &Forecast<'_>, parent, resource: Resource| -> u64 {
        let pools = usage.reserving(parent);
        pools.map(|pool| resource.reservation(pool)).sum()
    };
    for resource in Resource::ALL {
        let name = resource.name();
        for pool in after.pool_path(Some(changed)) {
            let nested = reserved(&new, Some(pool.id), resource);
            if nested > resource.reservation(pool) {
                return Err(Refused::exhausted(
                    format!(
                        "the pools in `{}` would reserve {}, but its own {name} reservation is {}",
                        pool.name,
                        resource.format(nested),
                        resource.format(resource.reservation(pool))
                    ),
                    "raise the parent's reservation, or lower those of its nested pools",
                ));
            }
        }
        let total = reserved(&new, None, resource);
        let all: u64 = capacities(after, resource).iter().sum();
        let reservable = all - failover_capacity(after, capacities(after, resource));
        if total > reservable && total > reserved(&old, None, resource) {
            return Err(Refused::exhausted(
                format!(
                    "the {name} reservations would total {}, but the cluster can reserve only {} outside its failover reserve",
                    resource.format(total),
                    resource.format(reservable)
                ),
                "lower a reservation or the failover reserve, or add a host",
            ));
        }
    }
    for pool in after.pool_path(Some(changed)) {
        within_limits(&new, pool)?;
    }
    let (unused, available) = (
        new.unused_memory(None),
        available_memory(after, Failover::Keep),
    );
    let available = available.ram.min(available.total);
    let ram = |state: &State| available_memory(state, Failover::Use).ram;
    if unused > available && (unused > old.unused_memory(None) || ram(after) < ram(before)) {
        return Err(Refused::exhausted(
            format!(
                "the memory reservations would need {} of free memory, but running VMs and the failover reserve leave only {}",
                Mib(unused),
                Mib(available)
            ),
            "stop VMs outside the resource pool, or reserve less",
        ));
    }
    Ok(())
}

fn serving(state: &State) -> impl Iterator<Item = &HostRecord> {
    let hosts = state.hosts();
    hosts.filter(|host| host.inventory.kvm && placement::serves(host).is_ok())
}

/// What an empty host can reserve.
pub(super) fn capacity(state: &State, host: &HostRecord, resource: Resource) -> u64 {
    match resource {
        Resource::Cpu => u64::from(host.inventory.cpus) * RESERVABLE_PER_CPU,
        Resource::Memory => {
            let own = placement::host_reserve(state, host);
            host.inventory.memory.0.saturating_sub(own)
        }
    }
}

fn capacities(state: &State, resource: Resource) -> Vec<u64> {
    serving(state)
        .map(|host| capacity(state, host, resource))
        .collect()
}

/// The capacity of the largest hosts whose failure the cluster is configured to survive.
fn failover_capacity(state: &State, mut hosts: Vec<u64>) -> u64 {
    let lost = state.reserved_hosts() as usize;
    if !reserve::can_survive(state, hosts.len(), lost) {
        return 0;
    }
    hosts.order();
    hosts.iter().rev().take(lost).sum()
}

/// The cluster's free memory in MiB, including unused reservations.
fn available_memory(state: &State, failover: Failover) -> Charge {
    let rooms = serving(state).map(|host| placement::room(state, host));
    let free = rooms.fold(Charge::default(), |sum, room| sum + room);
    if failover == Failover::Use {
        return free;
    }
    let totals = serving(state).map(|host| placement::capacity(state, host).total);
    free - Charge {
        ram: failover_capacity(state, capacities(state, Resource::Memory)),
        total: failover_capacity(state, totals.collect()),
    }
}
