//! Keeps enough memory free to restart the VMs of lost hosts: N+1 by default.
//!
//! It is asked for when a user starts a VM. What comes up by itself may use the reserve: that is what it is for. Only memory is counted; whether
//! the other hosts have the pools and the processor too is told by [`State::host_loss`].

use std::collections::BTreeSet;

use api::failover::{OnHostLoss, Reserve};
use api::ids::{HostId, VmId};

use crate::records::memory::{self, Charge};
use crate::records::{Feature, Gather, HostRecord, Order, Refused, State, VmRecord};
use crate::rules::placement;
use crate::rules::vms::failover;

/// The most hosts for whose loss at once memory can be kept free.
pub const HOSTS_MAX: u32 = 4;
/// For so many it is kept unasked.
const HOSTS: u32 = 1;
/// Fewer than these could not agree on anything once the others are lost.
pub(crate) const LEFT_MIN: usize = 2;

/// A host that can have VMs.
#[derive(Debug, Clone)]
pub(crate) struct Room {
    pub(crate) host: HostId,
    /// MiB that are not promised yet.
    pub(crate) free: Charge,
    /// MiB that would be left if all its VMs ran: of RAM, and of RAM plus the tier.
    pub(crate) spare: [i128; 2],
    /// MiB that its VMs need elsewhere when it is lost.
    needs: Charge,
}

impl Room {
    pub(crate) fn take(&mut self, needs: Charge) {
        self.free = self.free - needs;
        self.spare[0] -= i128::from(needs.ram);
        self.spare[1] -= i128::from(needs.total);
    }
}

impl State {
    /// For the loss of so many hosts at once memory is kept free.
    pub fn reserved_hosts(&self) -> u32 {
        self.reserved_hosts.unwrap_or(HOSTS)
    }

    /// The same, and why it is not met now.
    pub fn reserve_view(&self) -> Reserve {
        let shortage = || check(self, None).err().map(|refused| refused.message);
        Reserve {
            hosts: self.reserved_hosts(),
            missing: lacks_members(self).or_else(shortage),
        }
    }
}

/// Why the cluster could not survive the configured failures even if all of its hosts were up. The
/// default reserve counts only once a VM would use HA, which none does on a single host.
fn lacks_members(state: &State) -> Option<String> {
    let (wanted, hosts) = (
        state.reserved_hosts() as usize,
        state.compute_hosts().count(),
    );
    let expects_ha = |vm: &VmRecord| {
        vm.is_up() && vm.on_host_loss == OnHostLoss::Restart && state.roams(vm).is_ok()
    };
    let is_wanted = || state.reserved_hosts.is_some() || (hosts > 1 && state.vms().any(expects_ha));
    if wanted == 0 || can_survive(state, hosts, wanted) || !is_wanted() {
        return None;
    }
    let effect = match covered(state, hosts) {
        0 => "no VM fails over".to_owned(),
        _ if !state.has(Feature::PartialReserve) => "no memory is reserved".to_owned(),
        1 => "it covers 1 host failure".to_owned(),
        lost => format!("it covers {lost} host failures"),
    };
    Some(format!(
        "the failover reserve needs {} hosts, one of which may be a witness, but the cluster has {}: {effect}",
        wanted + LEFT_MIN,
        state.hosts().count()
    ))
}

/// How many of the configured failures `serving` hosts can survive.
fn covered(state: &State, serving: usize) -> usize {
    let mut all = (1..=state.reserved_hosts() as usize).rev();
    all.find(|lost| can_survive(state, serving, *lost))
        .unwrap_or(0)
}

/// Once this VM runs too, all VMs of lost hosts would still find room.
pub(crate) fn keeps(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    check(state, Some(vm)).map_err(|refused| Refused {
        message: format!(
            "VM `{}` would use the failover reserve: {}",
            vm.name, refused.message
        ),
        ..refused
    })
}

/// Checks that moving a running VM to `host` keeps the reserve, if the reserve is intact now.
pub(crate) fn survives_move(state: &State, vm: &VmRecord, host: HostId) -> Result<(), Refused> {
    match check(state, Some(&VmRecord { host, ..vm.clone() })) {
        Err(refused) if check(state, None).is_ok() => Err(Refused::exhausted(
            format!(
                "the migration would use the failover reserve: {}",
                refused.message
            ),
            "choose another host, stop a VM or lower the failover reserve",
        )),
        _ => Ok(()),
    }
}

/// Checks that a change keeps the reserve, if the reserve was intact before.
pub(crate) fn survives(before: &State, after: &State) -> Result<(), Refused> {
    match check(after, None) {
        // The cause is omitted because it can name another project's VM.
        Err(_) if check(before, None).is_ok() => Err(Refused::exhausted(
            "the change would use the failover reserve",
            "stop a VM, add a host or lower the failover reserve",
        )),
        _ => Ok(()),
    }
}

fn check(state: &State, coming: Option<&VmRecord>) -> Result<(), Refused> {
    let lost = state.reserved_hosts() as usize;
    if !state.has(Feature::HaReserve) || lost == 0 || is_roomy(state, lost, coming) {
        return Ok(());
    }
    let mut rooms = rooms(state);
    let (wanted, lost) = (lost, covered(state, rooms.len()));
    if lost == 0 || (lost < wanted && !state.has(Feature::PartialReserve)) {
        return Ok(());
    }
    let leased = coming.filter(|vm| failover::takes_lease(state, vm));
    if let Some(vm) = coming
        && let Some(room) = rooms.iter_mut().find(|room| room.host == vm.host)
    {
        room.free = room.free - needed(state, vm);
        if leased.is_some() {
            room.needs = room.needs + needed(state, vm);
        }
    }
    // A VM that migrates releases its memory on the source.
    if let Some(vm) = coming.and_then(|vm| {
        state
            .vm(vm.id)
            .filter(|now| now.is_up() && now.host != vm.host)
    }) && let Some(room) = rooms.iter_mut().find(|room| room.host == vm.host)
    {
        room.free = room.free + needed(state, vm);
        if vm.leased {
            room.needs = room.needs - needed(state, vm);
        }
    }
    // The worst come first: what is lost with a host is its own room, and that for its VMs on others.
    rooms.order_by_key(|room| std::cmp::Reverse(((room.free + room.needs).total, room.host)));
    fit_each(state, &rooms, lost, leased)?;
    // With tiers, other hosts can be the worst to lose for RAM.
    if lost > 1 && state.hosts().any(|host| host.memory_tier.is_some()) {
        rooms.order_by_key(|room| std::cmp::Reverse((room.free + room.needs).ram));
        fit_each(state, &rooms, lost, leased)?;
    }
    Ok(())
}

/// Tries the loss of each host together with the first `lost - 1` of the others.
fn fit_each(
    state: &State,
    rooms: &[Room],
    lost: usize,
    leased: Option<&VmRecord>,
) -> Result<(), Refused> {
    (0..rooms.len()).try_for_each(|one| {
        let mut rooms = rooms.to_vec();
        let one = rooms.remove(one);
        let others = rooms.split_off(lost - 1);
        let lost = [rooms, vec![one]].concat();
        fit(state, &lost, others, leased)
    })
}

/// Whether the loss of `lost` of `serving` hosts leaves one to run VMs, and enough members to agree.
/// A witness counts while it is down, so that the reserve is intact when it returns.
pub(crate) fn can_survive(state: &State, serving: usize, lost: usize) -> bool {
    serving > lost && serving + state.witness_count() >= lost + LEFT_MIN
}

/// Whichever hosts are lost, another one has room for all of their VMs: nobody needs to be tried.
fn is_roomy(state: &State, lost: usize, coming: Option<&VmRecord>) -> bool {
    let coming = coming.map_or(0, |vm| vm.memory_charge().0);
    let needs = state.usage.leased.values().map(|its| its.with_overhead());
    let most = needs.max().unwrap_or(0).saturating_add(coming);
    let enough = most.saturating_mul(lost as u64).saturating_add(coming);
    let has_enough = |host: &&HostRecord| {
        let serves = host.inventory.kvm && placement::serves(host).is_ok();
        serves && placement::free(state, host).0 >= enough
    };
    state.hosts().filter(has_enough).take(lost + 1).count() > lost
}

pub(crate) fn needed(state: &State, vm: &VmRecord) -> Charge {
    state.guest_charge(vm, vm.memory) + Charge::resident(memory::VM_OVERHEAD)
}

pub(crate) fn rooms(state: &State) -> Vec<Room> {
    let serving = state.hosts().filter(|host| {
        let serves = placement::serves(host).is_ok();
        serves && host.inventory.kvm
    });
    let room = |host: &HostRecord| Room {
        host: host.id,
        free: placement::room(state, host),
        spare: placement::spare(state, host),
        needs: state
            .usage
            .leased
            .get(&host.id)
            .copied()
            .unwrap_or_default()
            .charge(),
    };
    serving.map(room).collect()
}

/// All VMs of these hosts would find room on the others, if they came there one by one as after a loss.
fn fit(
    state: &State,
    lost: &[Room],
    mut others: Vec<Room>,
    coming: Option<&VmRecord>,
) -> Result<(), Refused> {
    let needs = lost
        .iter()
        .fold(Charge::default(), |sum, room| sum + room.needs);
    if others.iter().any(|room| needs.fits(room.free)) {
        return Ok(());
    }
    let gone: BTreeSet<HostId> = lost.iter().map(|room| room.host).gather();
    let leased = state.vms().filter(|vm| vm.leased && vm.is_up());
    let leased = leased.filter(|vm| coming.is_none_or(|coming| coming.id != vm.id));
    let vms = leased.chain(coming).filter(|vm| gone.contains(&vm.host));
    let vms: Vec<VmId> = vms.map(|vm| vm.id).collect();
    // Hosts with tiers can tie and still differ, so ties are broken as placement breaks them.
    if state.hosts().any(|host| host.memory_tier.is_some()) {
        others.order_by_key(|room| std::cmp::Reverse(room.host));
    }
    for vm in failover::in_restart_order(state, vms) {
        let Some(vm) = state.vm(vm) else { continue };
        let needs = needed(state, vm);
        let fitting = others.iter_mut().filter(|room| needs.fits(room.free));
        let Some(room) = fitting.max_by_key(|room| room.spare[0].min(room.spare[1])) else {
            return Err(no_room(state, vm, coming, &gone));
        };
        room.take(needs);
    }
    Ok(())
}

fn no_room(
    state: &State,
    vm: &VmRecord,
    coming: Option<&VmRecord>,
    gone: &BTreeSet<HostId>,
) -> Refused {
    let project = |vm: &VmRecord| state.vms.project(vm.id.0);
    let which = match coming.is_some_and(|coming| project(coming) != project(vm)) {
        true => "another project's VM".to_owned(),
        false => format!("VM `{}`", vm.name),
    };
    let names = gone.iter().filter_map(|host| state.host(*host));
    let names: Vec<String> = names.map(|host| format!("`{}`", host.name)).collect();
    Refused::exhausted(
        format!(
            "{which} would not fit on the remaining hosts after a failure of {}",
            names.join(" and ")
        ),
        "stop another VM, add a host, or start the VM from the reserve (`from_reserve`)",
    )
}
