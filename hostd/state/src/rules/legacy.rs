//! Rules that apply only while a cluster lacks a [`Feature`].
//!
//! Older hosts decide this way, and their logs must replay identically. Do not correct these rules.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use api::ids::VolumeId;
use api::import_sources::ImportSourceVm;
use api::vms::{Nic, VmCreate, VmUpdate};

use crate::records::vms::pending::fields;
use crate::records::{Feature, Gather, HostRecord, Refused, State, VmRecord, VolumeRecord};
use crate::rules::networks::overlay_subnet;

impl State {
    /// The description of a source VM without what some hosts do not know yet.
    pub fn known_part(&self, mut vm: ImportSourceVm) -> ImportSourceVm {
        if !self.has(Feature::SourceDetails) {
            vm.details = Default::default();
            for disk in &mut vm.disks {
                disk.details = Default::default();
            }
            for nic in &mut vm.nics {
                nic.number = None;
            }
        }
        if !self.has(Feature::MemoryTiers) {
            vm.memory_guarantee_percent = None;
        }
        vm.nested_virtualization &= self.has(Feature::Nesting);
        if !self.has(Feature::WarmImports) {
            (vm.network_ids, vm.infrastructure, vm.needs_export) = (Vec::new(), None, false);
            for disk in &mut vm.disks {
                (disk.independent, disk.native_4k) = (false, false);
            }
        }
        vm
    }
}

/// The refusal without [`Feature::PoolSnapshots`].
pub(crate) fn shared_linked_clone() -> Refused {
    Refused::invalid(
        "a linked clone must be on local storage with its image, not in a shared pool",
        "omit `clone` to create a full copy, or omit `pool`",
    )
}

/// The refusal without [`Feature::LiveStorage`].
pub(crate) fn resize_with_snapshots(volume: &VolumeRecord) -> Refused {
    let name = &volume.name;
    Refused::in_use(
        format!("volume `{name}` has snapshots and cannot be resized"),
        "delete the VM's snapshots first",
    )
}

/// Level 1 keeps no record of a host's losses.
pub(crate) fn forget_losses(host: &mut HostRecord) {
    host.up_since = None;
    host.restarted = false;
    host.lost_at.clear();
}

/// Whether a VM is still stranded and an older version wrote its previous condition.
pub(crate) fn is_reworded(before: &VmRecord, after: &VmRecord) -> bool {
    let conditions = before.condition.as_ref().zip(after.condition.as_ref());
    before.is_stranded()
        && after.is_stranded()
        && conditions.is_some_and(|(old, new)| old.next != new.next)
}

/// Below level 5, a volume that a move would have to flatten cannot move.
pub(crate) fn check_flat(volume: &VolumeRecord) -> Result<(), Refused> {
    let what = if volume.linked_to().is_some() {
        "a linked clone, which must stay with its base image"
    } else if !volume.files.inherited().is_empty() {
        "a recovered volume that consists of several layers"
    } else {
        return Ok(());
    };
    Err(Refused::invalid(
        format!("volume `{}` is {what}", volume.name),
        "clone its VM to get a full copy, and move that copy",
    ))
}

/// Below level 6, a standby's volumes are paired with the disks of a point by position.
pub(crate) fn pair_by_position(vm: &VmRecord, disks: usize) -> Vec<Option<VolumeId>> {
    Vec::from_iter((0..disks).map(|it| Some(vm.disks.get(it)?.volume)))
}

/// What hosts below level 6 take from the point, and only in a first failover.
pub(crate) fn adopt_policies(vm: &mut VmRecord, config: &VmCreate) {
    vm.tags.clone_from(&config.tags);
    vm.notes.clone_from(&config.notes);
    vm.autostart = config.autostart;
    vm.on_crash = config.on_crash;
    vm.on_panic = config.on_panic;
    vm.on_hang = config.on_hang;
    vm.on_host_loss = config.on_host_loss;
    vm.restart_priority = config.restart_priority;
    vm.dump_on_crash = config.dump_on_crash;
    vm.migration_downtime_ms = config.migration_downtime_ms;
    // A running VM was admitted with its present guarantee.
    if !vm.is_up() {
        vm.memory_guarantee_percent = config.memory_guarantee_percent;
    }
}

/// Below level 6, the cluster assigns addresses only on overlay networks.
pub(crate) fn assign_addresses(state: &mut State, new: &[Nic]) {
    for nic in new {
        if !state.sdn.addresses.contains_key(&nic.mac)
            && let Some(address) = free_address(state, nic)
        {
            state
                .sdn
                .addresses
                .insert(nic.mac.clone(), (nic.network, address));
        }
    }
}

/// Prefers an address that the NIC declares, then the lowest address that no NIC declares.
fn free_address(state: &State, nic: &Nic) -> Option<Ipv4Addr> {
    let subnet = overlay_subnet(state, nic.network)?;
    let range = subnet.gateway().to_bits() + 1..subnet.broadcast().to_bits();
    let assigned: BTreeSet<u32> = (state.sdn.addresses.values())
        .filter(|(network, _)| *network == nic.network)
        .map(|(_, address)| address.to_bits())
        .gather();
    let neighbors = state
        .vms()
        .flat_map(|vm| &vm.nics)
        .filter(|other| other.network == nic.network);
    let avoided: BTreeSet<u32> = neighbors.flat_map(declared).gather();
    declared(nic)
        .filter(|address| range.contains(address))
        .chain(range.clone().filter(|address| !avoided.contains(address)))
        .chain(range.clone())
        .find(|address| !assigned.contains(address))
        .map(Ipv4Addr::from)
}

fn declared(nic: &Nic) -> impl Iterator<Item = u32> {
    let addresses = nic.security.addresses.iter();
    addresses.filter_map(|text| {
        text.strip_suffix("/32")?
            .parse()
            .ok()
            .map(Ipv4Addr::to_bits)
    })
}

/// Whether an update has only fields that hosts below level 4 change in any power state.
pub(crate) fn changes_only_labels(state: &State, update: &VmUpdate) -> bool {
    const LABELS: &str = "migration_downtime_ms notes tags memory_guarantee_percent on_hang \
        machine restart_priority start_after affinity resource_pool";
    let is_label = |name: &String| {
        LABELS.split(' ').any(|it| it == name) || (name == "name" && state.has(Feature::LiveRename))
    };
    let names = fields(update);
    update.clear.is_empty() && !names.is_empty() && names.keys().all(is_label)
}
