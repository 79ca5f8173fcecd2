//! Validates snapshots from an untrusted definition, and computes the space that a revert takes.

use std::collections::BTreeSet;

use api::ids::{PoolId, VolumeId};
use api::names::Name;
use api::snapshots::{DESCRIPTION_LEN_MAX, SNAPSHOTS_MAX, SnapshotState, UNDO_POINTS_MAX};
use api::units::{Mib, Millis};
use api::vms::RTC_OFFSET_MAX_SECONDS;
use api::volumes::VolumePhase;

use super::spec;
use crate::records::backups::calendar::utc_text;
use crate::records::backups::contents::{TIME_MAX, is_instance_id};
use crate::records::vms::snapshots::{SnapshotAct, SnapshotRecord, Snapshots};
use crate::records::{Feature, Gather, Refused, State, VmRecord};
use crate::rules::space::Need;

/// A host creates no overlay on storage that has less than this available.
const OVERLAY_SPACE_MIN: Mib = Mib(16);
/// The allowance for the state of a VM's devices.
const DEVICE_STATE: Mib = Mib(64);
/// Each hidden undo point joins at least two branches, so there are fewer than other snapshots.
const RECORDS_MAX: usize = 2 * (SNAPSHOTS_MAX + UNDO_POINTS_MAX + 1);

impl Snapshots {
    /// Without anything that would make a host create, revert or delete a snapshot.
    pub(crate) fn without_intents(&self) -> Self {
        let mut plain = self.clone();
        (plain.work, plain.discard, plain.reverts) = (None, false, 0);
        plain.merging_for = None;
        for snapshot in &mut plain.taken {
            (snapshot.temporary, snapshot.dropped) = (false, false);
            // Another cluster has another steady time, and lacks the schedule.
            snapshot.lifetime = Default::default();
        }
        plain
    }

    /// The layers, or native snapshots, that these snapshots have in a volume.
    pub fn frozen(&self, volume: VolumeId) -> Vec<u32> {
        let disks = self.taken.iter().flat_map(|it| &it.disks);
        Vec::from_iter(disks.filter(|it| it.volume == volume).map(|it| it.file))
    }

    /// Skips the numbers that the writer of `stored` may have given.
    pub(crate) fn continue_after(&mut self, stored: &Self, now: Millis) {
        self.last = self.last.max(stored.last.min(u32::MAX / 2));
        self.skip_numbers(now);
    }

    /// Whether `vm` could have taken these snapshots. The caller checks their layers.
    pub(crate) fn are_valid(&self, state: &State, vm: &VmRecord, own: &[VolumeId]) -> bool {
        let is_among = |name: &Option<Name>, all: &[SnapshotRecord]| {
            (name.iter()).all(|name| all.iter().any(|it| it.name == *name))
        };
        let is_valid = |(index, it): (usize, &SnapshotRecord)| {
            let (earlier, mut reverted) = (&self.taken[..index], vm.clone());
            it.platform.put_back(&mut reverted);
            if let Some(machine) = &it.machine {
                machine.put_back(state, &mut reverted);
            }
            (earlier.iter()).all(|old| old.name != it.name && old.number < it.number)
                && (1..=self.last.min(u32::MAX / 2)).contains(&it.number)
                && is_among(&it.parent, earlier)
                && it.taken_at <= TIME_MAX
                && own.iter().filter(|id| it.includes(**id)).count() == it.disks.len()
                && (it.settings.iter().flat_map(|it| &it.instance_id)).all(|id| is_instance_id(id))
                && it.settings.iter().all(|it| it.nic_names.is_well_formed())
                && check_description(&it.description).is_ok()
                && reverted.rtc_offset_seconds.saturating_abs() <= RTC_OFFSET_MAX_SECONDS
                && spec::check_memory(state, reverted.memory).is_ok()
                && spec::check_vcpus(state, reverted.vcpus).is_ok()
                && spec::check_growth(state, &reverted).is_ok()
        };
        self.ordinary().count() <= SNAPSHOTS_MAX
            && self.taken.len() <= RECORDS_MAX
            && is_among(&self.current, &self.taken)
            && self.taken.iter().enumerate().all(is_valid)
    }
}

impl SnapshotRecord {
    /// Begins the hint for an operation that this undo point blocks.
    pub(crate) fn expiry_hint(&self) -> String {
        let date = (self.lifetime.expiry).map(|it| format!(" at {}", utc_text(it.date)));
        let (name, date) = (&self.name, date.unwrap_or_default());
        format!("wait until undo point `{name}` expires{date}")
    }
}

impl VmRecord {
    /// Refuses if a snapshot includes the volume.
    pub(crate) fn not_in_snapshots(&self, volume: VolumeId) -> Result<(), Refused> {
        if let Some(point) = self.undo_point_of(volume) {
            let (name, vm) = (&point.name, &self.name);
            let message = format!("undo point `{name}` of VM `{vm}` includes that disk");
            let mut hint = self.how_to_pass(point);
            if self.has_ordinary_snapshot_of(volume) {
                hint += "; also delete the VM's snapshots that include the disk";
            }
            return Err(Refused::in_use(message, hint));
        }
        let found = self.snapshots.taken.iter().find(|it| it.includes(volume));
        match found.map(|it| &it.name) {
            None => Ok(()),
            Some(name) => Err(Refused::in_use(
                format!("snapshot `{name}` of VM `{}` includes that disk", self.name),
                "delete the VM's snapshots first",
            )),
        }
    }

    pub(crate) fn has_ordinary_snapshot_of(&self, volume: VolumeId) -> bool {
        (self.snapshots.ordinary()).any(|it| !it.hidden && it.includes(volume))
    }

    /// The oldest undo point that includes the volume.
    pub(crate) fn undo_point_of(&self, volume: VolumeId) -> Option<&SnapshotRecord> {
        self.snapshots.undo_points().find(|it| it.includes(volume))
    }

    /// The hint for an operation that an undo point blocks.
    pub(crate) fn how_to_pass(&self, point: &SnapshotRecord) -> String {
        format!(
            "{}, or delete it with `lqx vm snapshot delete {} {}`, which requires the `destroy` \
             action",
            point.expiry_hint(),
            self.name,
            point.name
        )
    }

    /// What a fully allocated state volume provides for each saved state of the VM or of its
    /// snapshots, including the file system's share.
    pub fn saved_state_allocation(&self) -> Mib {
        let machines = (self.snapshots.taken.iter()).filter_map(|it| it.machine.as_ref());
        let memory = machines
            .map(|it| it.memory_max.unwrap_or(it.memory).0)
            .fold(self.memory_max.unwrap_or(self.memory).0, u64::max);
        Mib(memory + memory / 8 + DEVICE_STATE.0)
    }
}

impl State {
    /// Whether a detached volume stays with a live VM only for its undo points. Such a volume can
    /// be in the trash, from which a revert restores it.
    pub(crate) fn only_undo_points_keep(&self, id: VolumeId) -> bool {
        self.retainer(id).is_some_and(|vm| {
            let work = vm.snapshots.work.as_ref();
            !self.is_trashed(vm.id.0)
                && work.is_none_or(|it| it.act != SnapshotAct::Revert)
                && vm.undo_point_of(id).is_some()
                && !vm.has_ordinary_snapshot_of(id)
        })
    }
}

/// A VM can run on a host that does not reach the pools of its detached volumes.
pub(crate) fn reaches_retained(
    state: &State,
    vm: &VmRecord,
    snapshot: &SnapshotRecord,
) -> Result<(), Refused> {
    let volumes = vm.retained().into_iter().filter_map(|id| state.volume(id));
    volumes
        .filter(|it| snapshot.includes(it.id) && it.phase == VolumePhase::Ready)
        .filter_map(|it| state.pool(it.pool?))
        .try_for_each(|pool| pool.ready_on(state, vm.host))
}

/// A revert discards the VM's running state first, so it must not then fail for lack of space.
pub(crate) fn check_revert(
    state: &State,
    vm: &VmRecord,
    snapshot: &SnapshotRecord,
) -> Result<(), Refused> {
    let included = || vm.own_volumes().filter(|id| snapshot.includes(*id));
    let volumes = || included().filter_map(|id| state.volume(id));
    let pools: BTreeSet<_> = volumes()
        .map(|volume| volume.pool)
        .filter(|pool| state.pool_properties(*pool).has_chains())
        .gather();
    let overlay = Need::volume(OVERLAY_SPACE_MIN);
    let mut needs: Vec<_> = pools.into_iter().map(|pool| (pool, overlay)).collect();
    if state.has(Feature::ThinSpace) {
        for volume in volumes().filter(|it| is_shared_lun(state, it.pool)) {
            needs.push((volume.pool, Need::data(first_allocation(volume.size))));
        }
        if snapshot.state == SnapshotState::Memory {
            needs.push((state.home_pool(vm), saved_memory(state, vm, snapshot)));
        }
    }
    state.check_space(vm.host, needs)
}

fn is_shared_lun(state: &State, pool: Option<PoolId>) -> bool {
    pool.is_some_and(|pool| state.datastore(pool).is_some())
}

/// The most that a shared-LUN pool allocates for a new overlay of a volume of this size.
fn first_allocation(size: Mib) -> Mib {
    Mib(size.0.div_ceil(8).clamp(8, 1024).next_multiple_of(4))
}

/// An upper bound: only the host knows how much of the saved memory is zeroes.
fn saved_memory(state: &State, vm: &VmRecord, snapshot: &SnapshotRecord) -> Need {
    let memory = snapshot.machine.as_ref().map_or(vm.memory, |it| it.memory);
    let size = Mib(memory.0 + DEVICE_STATE.0);
    if is_shared_lun(state, state.home_pool(vm)) {
        Need::data(vm.saved_state_allocation())
    } else if state.has_state_volume(vm) {
        Need::data(size)
    } else {
        // A file must also leave the space that is reserved for volumes.
        Need::filled(size, size.bytes())
    }
}

/// Descriptions are printed to terminals.
pub(crate) fn check_description(text: &str) -> Result<(), Refused> {
    let mut characters = text.lines().flat_map(str::chars);
    if text.len() <= DESCRIPTION_LEN_MAX && !characters.any(|c| c.is_control() && c != '\t') {
        return Ok(());
    }
    Err(Refused::invalid(
        format!("a description must be plain text of at most {DESCRIPTION_LEN_MAX} bytes"),
        "shorten the description and remove control characters",
    ))
}
