//! The snapshots in a stored definition, which are untrusted when they return.

use api::ids::VolumeId;
use api::names::Name;
use api::snapshots::SNAPSHOTS_MAX;
use api::units::Millis;
use api::vms::RTC_OFFSET_MAX_SECONDS;

use super::{SnapshotRecord, Snapshots, written};
use crate::backups::contents::TIME_MAX;
use crate::state::State;
use crate::vms::{VmRecord, snapshot_labels, spec};

impl Snapshots {
    /// Without anything that would make a host create, revert or delete a snapshot.
    pub(crate) fn without_intents(&self) -> Self {
        let mut plain = self.clone();
        (plain.work, plain.discard, plain.reverts) = (None, false, 0);
        for snapshot in &mut plain.taken {
            (snapshot.temporary, snapshot.dropped) = (false, false);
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
    pub(crate) fn are_valid(&self, state: &State, vm: &VmRecord) -> bool {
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
                && written(vm).filter(|id| it.includes(*id)).count() == it.disks.len()
                && snapshot_labels::check_description(&it.description).is_ok()
                && reverted.rtc_offset_seconds.saturating_abs() <= RTC_OFFSET_MAX_SECONDS
                && spec::check_memory(state, reverted.memory).is_ok()
                && spec::check_vcpus(state, reverted.vcpus).is_ok()
                && spec::check_growth(state, &reverted).is_ok()
        };
        self.taken.len() <= SNAPSHOTS_MAX
            && is_among(&self.current, &self.taken)
            && self.taken.iter().enumerate().all(is_valid)
    }
}
