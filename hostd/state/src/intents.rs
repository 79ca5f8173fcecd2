//! The recorded intents to delete stored data, and what a recovery does with them.
//!
//! A volume, a VM or a snapshot carries its intent in its own record. A layer or a saved memory has
//! no record, so the entry that makes it obsolete lists it here until its host has removed it. Data
//! that returns afterwards, for example with a restored export, is unknown and stays.

use std::collections::BTreeSet;

use api::ApiError;
use api::ids::{HostId, VmId, VolumeId};
use api::pools::PoolKind;
use api::vms::VmPhase;
use api::volumes::VolumePhase;
use serde::{Deserialize, Serialize};

use crate::apply::{Outcome, Step};
use crate::files::DEPTH_MAX;
use crate::refused::Refused;
use crate::state::{Feature, State};
use crate::vms::VmRecord;
use crate::vms::snapshots::{SnapshotAct, SnapshotWork, automatic, written};
use crate::volumes::VolumeRecord;

/// The fault code of a volume whose pool does not match the state.
pub const VOLUME_CHANGED: &str = "volume_changed";

/// Stored data that is no longer needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Obsolete {
    /// An overlay that was merged, reverted or never used.
    Layer {
        /// Its volume.
        volume: VolumeId,
        /// Its number.
        number: u32,
    },
    /// Saved memory that was resumed or discarded.
    Memory {
        /// Its VM.
        vm: VmId,
        /// The generation that saved it.
        generation: u64,
    },
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Intents {
    due: BTreeSet<Obsolete>,
    /// Recorded before a recovery, and due once that is confirmed.
    inherited: BTreeSet<Obsolete>,
}

impl Intents {
    fn retain(&mut self, keeps: &dyn Fn(&Obsolete) -> bool) {
        self.due.retain(keeps);
        self.inherited.retain(keeps);
    }

    /// Drops the intents of a VM or volume whose record goes. Its ID may be adopted again.
    pub(crate) fn forget(&mut self, owner: uuid::Uuid) {
        self.retain(&|it| match it {
            Obsolete::Layer { volume, .. } => volume.0 != owner,
            Obsolete::Memory { vm, .. } => vm.0 != owner,
        });
    }
}

impl State {
    /// Everything with a recorded intent.
    pub fn obsolete(&self) -> impl Iterator<Item = Obsolete> {
        self.intents.due.union(&self.intents.inherited).copied()
    }

    /// Whether `host` may remove this data now.
    pub fn may_remove(&self, host: HostId, data: Obsolete) -> bool {
        let is_unused = match data {
            Obsolete::Layer { volume, number } => self.volume(volume).is_some_and(|it| {
                let is_checked = it.phase == VolumePhase::Ready && !it.is_unseen();
                it.host == host && is_checked && it.files.is_over(number)
            }),
            Obsolete::Memory { vm, generation } => self.vm(vm).is_some_and(|it| {
                let is_needed = saved_memory(it).contains(&Some(generation));
                it.host == host && generation < it.generation && !is_needed
            }),
        };
        let is_due = self.intents.due.contains(&data) || !self.awaits_confirmation();
        is_unused && is_due && self.awaits_removal(data)
    }

    /// Whether data that is no longer in use is to be removed, now or later.
    pub fn awaits_removal(&self, data: Obsolete) -> bool {
        let Intents { due, inherited } = &self.intents;
        !self.has(Feature::Intents) || due.contains(&data) || inherited.contains(&data)
    }

    /// Whether a layer belongs to its volume, awaits removal, or is being created for a snapshot.
    pub fn knows_layer(&self, record: &VolumeRecord, number: u32) -> bool {
        let volume = record.id;
        if number < record.files.next() {
            return !record.files.is_over(number)
                || self.awaits_removal(Obsolete::Layer { volume, number });
        }
        let users = self.usage.volumes.get(&volume).into_iter().flatten();
        let mut work = users.filter_map(|vm| self.vm(*vm)?.snapshots.work.as_ref());
        number == record.files.next() && work.any(|it| it.act != SnapshotAct::Delete)
    }

    /// Records an intent.
    pub(crate) fn discard(&mut self, data: Obsolete) {
        if self.has(Feature::Intents) {
            self.intents.due.insert(data);
        }
    }
}

/// The generations whose saved memory a VM has, or is about to have.
pub(crate) fn saved_memory(vm: &VmRecord) -> [Option<u64>; 2] {
    let work = vm.snapshots.work.as_ref();
    [vm.state_on_disk(), work.and_then(|it| it.state)]
}

/// Discards the saved memory that a VM gives up, unless a former host may have written it since.
pub(crate) fn vm_changed(state: &mut State, old: Option<&VmRecord>, new: &VmRecord) {
    for generation in old.into_iter().flat_map(saved_memory).flatten() {
        if !saved_memory(new).contains(&Some(generation)) && !new.may_run_elsewhere() {
            let vm = new.id;
            state.discard(Obsolete::Memory { vm, generation });
        }
    }
}

/// Stores a volume after a snapshot operation, and discards the layers that this has retired. The
/// layers of a failed volume were not merged, so they stay.
pub(crate) fn put_layers(step: &mut Step<'_>, new: VolumeRecord) {
    let volume = new.id;
    if let Some(old) = step.state.volume(volume).map(|it| it.files.clone())
        && (new.phase != VolumePhase::Failed || new.is_held())
    {
        let numbers = old.all().chain([old.next()]);
        for number in numbers.filter(|it| new.files.is_over(*it)) {
            step.state.discard(Obsolete::Layer { volume, number });
        }
    }
    step.put_volume(new);
}

/// Uses up the intents that a host has carried out.
pub(crate) fn removed(step: &mut Step<'_>, data: &[Obsolete]) -> Outcome {
    step.state.intents.retain(&|it| !data.contains(it));
    Outcome::default()
}

/// Records the latest retired layers, which their hosts may not have removed yet.
pub(crate) fn level_reached(state: &mut State) {
    let mut retired = Vec::new();
    for it in state.volumes().filter(|_| !state.awaits_confirmation()) {
        let (volume, numbers) = (it.id, (1..it.files.next()).rev());
        let numbers = numbers.filter(|n| it.files.is_over(*n)).take(DEPTH_MAX);
        retired.extend(numbers.map(|number| Obsolete::Layer { volume, number }));
    }
    state.intents.due.extend(retired);
}

fn revoked() -> ApiError {
    let hint = "check the disks, and repeat the request if necessary";
    Refused::wrong_phase("the cluster was recovered during the task", hint).into()
}

/// Revokes the deletions on shared storage that return with a recovered state. The former cluster
/// may have given them up, and used the data again.
pub(crate) fn cluster_recovered(step: &mut Step<'_>) {
    let intents = &mut step.state.intents;
    // A generation can save its memory again, but a layer's number is given once.
    intents.retain(&|it| matches!(it, Obsolete::Layer { .. }));
    intents.inherited.append(&mut intents.due);

    let state = &*step.state;
    let is_deleted = |it: &&VmRecord| it.phase == VmPhase::Deleting && state.outlives_its_host(it);
    let vms: Vec<_> = state.vms().filter(is_deleted).cloned().collect();
    // The deletion of a recovered LUN erases nothing.
    let is_erased = |it: &&VolumeRecord| {
        let pool = it.pool.and_then(|id| state.pool(id));
        let is_lun = pool.is_some_and(|it| matches!(it.kind, PoolKind::Iscsi(_)));
        it.phase == VolumePhase::Deleting && state.is_shared(it) && !is_lun
    };
    let volumes: Vec<_> = state.volumes().filter(is_erased).cloned().collect();
    for mut vm in vms {
        (vm.snapshots.work, vm.snapshots.discard) = (None, false);
        automatic::abort_removal(step, &mut vm, &revoked());
        step.put_vm(vm);
    }
    // Whatever is left of such a volume is unknown data.
    for volume in volumes {
        if let Some(task) = volume.task {
            step.task_failed(task, revoked());
        }
        step.remove_volume(&volume);
    }
}

/// Ends a snapshot operation that would overwrite newer data if the former cluster has completed it
/// and run the VM since. The user repeats a deletion, unless its snapshot is temporary.
pub(crate) fn revoke_snapshot_work(step: &mut Step<'_>, vm: &mut VmRecord) {
    let state = &*step.state;
    let has_only_chains = written(vm)
        .filter_map(|id| state.volume(id))
        .all(|it| state.pool_properties(it.pool).has_chains());
    (vm.snapshots.taken.iter_mut()).for_each(|it| it.dropped = false);
    let mut temporary = vm.snapshots.taken.iter().filter(|it| it.temporary);
    let overwrites = |work: &mut SnapshotWork| match work.act {
        SnapshotAct::Revert => true,
        SnapshotAct::Take => !work.temporary && (work.state.is_some() || !has_only_chains),
        SnapshotAct::Delete => !temporary.any(|it| it.number == work.number),
    };
    if let Some(work) = vm.snapshots.work.take_if(overwrites) {
        vm.tasks.retain(|task| *task != work.task);
        step.task_failed(work.task, revoked());
    }
    // The numbers also name firmware state and memory. Block pools skip them for the other VMs.
    if has_only_chains {
        vm.snapshots.skip_numbers(step.at);
    }
}
