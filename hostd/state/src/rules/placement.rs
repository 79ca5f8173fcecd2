//! Chooses a host for a new object, and admits a VM's memory on a host.
//!
//! Each host is asked in its turn whether what is wanted could be there, by the same judgement that a host named by the
//! user gets. Of those that can, the one with the most memory to spare has it, or the one with the least that is enough; before that counts whether one of its NUMA nodes is large enough. Hosts that are lost again and again are left out.
//!
//! A guest may touch all its memory at any time, so guarantees must fit in RAM, and full sizes in
//! RAM plus the memory tier. vCPUs may be overcommitted, the host's scheduler shares them.

use std::cmp::Reverse;

use api::hosts::NumaNode;
use api::ids::{HostId, ImageId};
use api::names::Ref;
use api::placement::Placement;
use api::units::Mib;

use crate::records::memory::{Charge, VM_OVERHEAD, memory_charge};
use crate::records::{Feature, HostRecord, Problem, Refused, State, VmRecord};
use crate::rules::affinity::Burden;
use crate::rules::hosts;

/// The least memory kept for the host itself: image in RAM, daemon, kernel, page cache.
pub const HOST_RESERVE: Mib = Mib(512);
/// Most hosts whose reasons a refusal tells.
const REASONS_MAX: usize = 8;

impl VmRecord {
    /// The host memory that the VM takes when it starts: its guest's, and that of its process.
    pub fn memory_charge(&self) -> Mib {
        memory_charge(self.memory, 1)
    }
}

/// What becomes of something new on its host: the one that was `asked` for, or the best that fits. `fits` says what speaks against it;
/// among equals `near` decides, the host that took the request.
pub(crate) fn place<T>(
    state: &State,
    asked: Option<&Ref>,
    near: HostId,
    fits: impl Fn(&HostRecord) -> Result<(Burden, T), Refused>,
) -> Result<T, Refused> {
    let fits = |host: &HostRecord| serves(host).and_then(|()| fits(host));
    if let Some(asked) = asked {
        let host = state.host_ref(asked);
        let host = host.ok_or_else(|| Refused::not_found("host", asked))?;
        return fits(host).map(|(_, fitting)| fitting);
    }
    if state.host(near).is_none() {
        return Err(Refused::not_found("host", near));
    }
    // Where all are unsteady, or the others do not serve, there is no choice.
    let serves_well = |host| serves(host).and_then(|()| hosts::is_steady(host)).is_ok();
    let has_choice = state.hosts().any(serves_well);
    let mut best = None;
    let mut refusals = Vec::new();
    for host in state.compute_hosts() {
        let steady = match has_choice {
            true => hosts::is_steady(host),
            false => Ok(()),
        };
        match fits(host).and_then(|fitting| steady.map(|()| fitting)) {
            Err(refusal) => refusals.push((host, refusal)),
            Ok((burden, fitting)) => {
                let close = (host.id == near, Reverse(host.id));
                let spare =
                    to_spare(state, host) - i128::from(burden.memory.0) - incoming(state, host.id);
                let room = match state.placement {
                    Placement::Pack if spare >= 0 => (true, -spare),
                    _ => (false, spare),
                };
                let room = (has_node_for(host, burden), room);
                let rank = (burden.rank(room), close);
                if best.as_ref().is_none_or(|(other, _)| rank > *other) {
                    best = Some((rank, fitting));
                }
            }
        }
    }
    let is_transient =
        state.has(Feature::SettledTasks) && refusals.iter().any(|it| it.1.is_transient());
    match best {
        Some((_, fitting)) => Ok(fitting),
        None if is_transient => Err(nowhere(&refusals).awaiting_host(state)),
        None => Err(nowhere(&refusals)),
    }
}

/// The memory of the VMs that are migrating to the host.
fn incoming(state: &State, host: HostId) -> i128 {
    let vms = state.usage.migrating.iter().filter_map(|it| state.vm(*it));
    vms.filter(|it| it.migrations.destination() == Some(host))
        .filter(|_| state.has(Feature::ParallelEvacuation))
        .map(|it| i128::from(it.guest_charge().total))
        .sum()
}

/// What comes need not be divided among NUMA nodes of the host.
fn has_node_for(host: &HostRecord, burden: Burden) -> bool {
    let mut nodes = host.numa.iter();
    let enough = |node: &NumaNode| {
        node.cpus >= u32::from(burden.vcpus) && node.memory >= memory_charge(burden.memory, 1)
    };
    host.numa.is_empty() || nodes.any(enough)
}

/// One reason if it is the same everywhere, else each host's own.
fn nowhere(refusals: &[(&HostRecord, Refused)]) -> Refused {
    let Some((_, first)) = refusals.first() else {
        return Refused::not_found("host", "any");
    };
    if refusals.iter().all(|(_, refusal)| refusal == first) {
        return first.clone();
    }
    // The daemon removes this obstacle, and repeats the request.
    if let Some((_, refusal)) = refusals.iter().find(|it| it.1.trashed_vm.is_some()) {
        return refusal.clone();
    }
    let told = refusals.iter().take(REASONS_MAX);
    let told = told.map(|(host, refusal)| format!("`{}`: {}", host.name, refusal.message));
    let mut told = told.collect::<Vec<_>>().join("; ");
    let more = refusals.len().saturating_sub(REASONS_MAX);
    if more > 0 {
        told = format!("{told}; and {more} more");
    }
    Refused::exhausted(
        format!("no suitable host: {told}"),
        "make all required resources available on one host, or request less",
    )
}

/// The leader hears of the host, and nobody is about to work on it.
pub(crate) fn serves(host: &HostRecord) -> Result<(), Refused> {
    host.check_not_witness()?;
    if host.is_up() {
        return hosts::check_not_in_maintenance(host);
    }
    Err(Refused::not_ready(
        format!("host `{}` is unreachable", host.name),
        "wait until the host is online, or choose another host",
    ))
}

/// The memory that `host` keeps for itself. Page tables and KVM's bookkeeping grow with guest
/// memory, and NIC queues with the CPU count; [`HOST_RESERVE`] covers 16 GiB and 16 CPUs. The daemons
/// of a replicated pool are included.
pub(crate) fn host_reserve(state: &State, host: &HostRecord) -> u64 {
    if !state.has(Feature::MemoryLimits) {
        return HOST_RESERVE.0;
    }
    let for_memory = host.inventory.memory.0.saturating_sub(16 << 10) / 50;
    let for_cpus = u64::from(host.inventory.cpus.saturating_sub(16)) * 4;
    HOST_RESERVE.0 + for_memory + for_cpus + state.replication_memory(host.id).0
}

/// Refuses a requested memory size that the VMM cannot run. Hosts below level 3 accept up to 4 TiB.
pub(crate) fn check_guest_memory(state: &State, requested: Option<Mib>) -> Result<(), Refused> {
    let most = state.maximums().memory;
    match requested {
        Some(memory) if memory > most && state.has(Feature::MemoryLimits) => Err(Refused::invalid(
            format!("a VM can have at most {most} of memory, not {memory}"),
            "choose a smaller amount",
        )),
        _ => Ok(()),
    }
}

/// The host could run a VM of this memory if nothing else ran there.
pub(crate) fn able(state: &State, host: &HostRecord, memory: Mib) -> Result<(), Refused> {
    if !host.inventory.kvm {
        return Err(Refused::invalid(
            format!("host `{}` has no KVM", host.name),
            "enable virtualization (VT-x or AMD-V) in the host's firmware",
        ));
    }
    let most = host.inventory.memory.0;
    let mut most = Mib(most.saturating_sub(host_reserve(state, host) + VM_OVERHEAD.0));
    if state.has(Feature::MemoryLimits) {
        most = most.min(state.maximums().memory);
    }
    if memory <= most {
        return Ok(());
    }
    Err(Refused::exhausted(
        format!(
            "host `{}` can provide at most {most} to a VM, not {memory}",
            host.name
        ),
        "reduce the VM's memory",
    ))
}

/// What would be left if all VMs of the host ran; less than nothing if they could not.
pub(crate) fn to_spare(state: &State, host: &HostRecord) -> i128 {
    let [ram, total] = spare(state, host);
    ram.min(total)
}

/// The same for RAM, and for RAM plus the tier.
pub(crate) fn spare(state: &State, host: &HostRecord) -> [i128; 2] {
    let placed = state.placed(host.id).charge();
    let ram = i128::from(host.inventory.memory.0) - i128::from(state.replication_memory(host.id).0);
    let total = ram + i128::from(host.tier_size().0);
    [
        ram - i128::from(placed.ram),
        total - i128::from(placed.total),
    ]
}

/// Checks that the host has room for another VM whose memory is all guaranteed.
pub fn admit(state: &State, host: HostId, memory: Mib) -> Result<(), Refused> {
    admit_guest(state, host, Charge::resident(memory))
}

/// Checks that the host has room for another guest and its process.
pub(crate) fn admit_guest(state: &State, host: HostId, guest: Charge) -> Result<(), Refused> {
    let host = state
        .host(host)
        .ok_or_else(|| Refused::not_found("host", host))?;
    let memory = Mib(guest.total);
    let wanted = memory_charge(memory, 1).0;
    let free = Mib(room(state, host).total);
    if wanted <= free.0 {
        return admit_guarantee(state, host, memory_charge(Mib(guest.ram), 1));
    }
    Err(Refused::exhausted(
        format!(
            "host `{}` has {free} left for guests, but {} is required ({memory} plus {VM_OVERHEAD} of overhead)",
            host.name,
            Mib(wanted)
        ),
        "stop another VM, or reduce this VM's memory",
    ))
}

/// The host has this much memory more for a VM that is up.
pub(crate) fn admit_more(state: &State, host: HostId, growth: Charge) -> Result<(), Refused> {
    let host = state
        .host(host)
        .ok_or_else(|| Refused::not_found("host", host))?;
    let (more, free) = (Mib(growth.total), Mib(room(state, host).total));
    if more <= free {
        return admit_guarantee(state, host, Mib(growth.ram));
    }
    Err(Refused::exhausted(
        format!(
            "host `{}` has {free} left for guests, but {more} more is required",
            host.name
        ),
        "stop another VM, or reduce this VM's memory",
    ))
}

fn admit_guarantee(state: &State, host: &HostRecord, wanted: Mib) -> Result<(), Refused> {
    let free = Mib(room(state, host).ram);
    if wanted <= free {
        return Ok(());
    }
    Err(Refused::exhausted(
        format!(
            "host `{}` has {free} of RAM left for memory guarantees, but {wanted} is required",
            host.name
        ),
        "stop another VM, or lower a memory guarantee",
    ))
}

/// The most memory that a host has left for another VM, of those where one could go.
pub(crate) fn most_free(state: &State) -> Mib {
    let hosts = state.hosts().filter(|host| serves(host).is_ok());
    let free = hosts.map(|host| Mib(room(state, host).total));
    free.max().unwrap_or(Mib(0))
}

/// The memory that a host can still guarantee.
pub fn free(state: &State, host: &HostRecord) -> Mib {
    let room = room(state, host);
    Mib(room.ram.min(room.total))
}

/// What a host has left for more VMs.
pub(crate) fn room(state: &State, host: &HostRecord) -> Charge {
    capacity(state, host) - taken(state, host) - Charge::resident(state.reader_memory(host.id))
}

/// What an empty host has for VMs.
pub(crate) fn capacity(state: &State, host: &HostRecord) -> Charge {
    let ram = (host.inventory.memory.0).saturating_sub(host_reserve(state, host));
    Charge {
        ram,
        total: ram.saturating_add(host.tier_size().0),
    }
}

/// What a host's running and incoming VMs take.
pub(crate) fn taken(state: &State, host: &HostRecord) -> Charge {
    let promised = state.usage.promised.get(&host.id);
    promised.copied().unwrap_or_default().charge()
}

/// How many of these a host would have to fetch.
pub(crate) fn missing_images(
    state: &State,
    host: HostId,
    images: impl IntoIterator<Item = ImageId>,
) -> usize {
    let records = images.into_iter().filter_map(|id| state.image(id));
    let absent = records.filter(|image| image.phase_on(host).is_none());
    absent.count()
}
