//! Records the intents to delete stored data, and revises them after a recovery.
//!
//! A volume, a VM or a snapshot carries its intent in its own record. A layer or a saved memory has
//! no record, so the entry that makes it obsolete lists it here until its host has removed it. Data
//! that returns afterwards, for example with a restored export, is unknown and stays.

use api::ApiError;
use api::ids::HostId;
use api::pools::PoolKind;
use api::vms::VmPhase;
use api::volumes::VolumePhase;

use crate::records::files::DEPTH_MAX;
use crate::records::intents::Obsolete;
use crate::records::vms::snapshots::{SnapshotAct, SnapshotWork};
use crate::records::{Outcome, Refused, State, VmRecord, VolumeRecord};
use crate::transitions::Step;
use crate::transitions::vms::snapshots::automatic;

impl State {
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

/// Whether a survey finds a volume in shared storage without its record. An iSCSI LUN has no ID.
pub(crate) fn is_listed(state: &State, volume: &VolumeRecord) -> bool {
    let pool = volume.pool.and_then(|id| state.pool(id));
    state.is_shared(volume) && !pool.is_some_and(|it| matches!(it.kind, PoolKind::Iscsi(_)))
}

/// Revokes the deletions on shared storage that return with a recovered state. The former cluster
/// may have given them up, and used the data again.
pub(crate) fn cluster_recovered(step: &mut Step<'_>) {
    let intents = &mut *step.state.intents;
    // A generation can save its memory again, but a layer's number is given once.
    intents.retain(&|it| matches!(it, Obsolete::Layer { .. }));
    intents.inherited.append(&mut intents.due);

    let state = &*step.state;
    let is_deleted = |it: &&VmRecord| it.phase == VmPhase::Deleting && state.outlives_its_host(it);
    let vms: Vec<_> = state.vms().filter(is_deleted).cloned().collect();
    // The deletion of a recovered LUN erases nothing.
    let is_erased = |it: &&VolumeRecord| it.phase == VolumePhase::Deleting && is_listed(state, it);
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
    let has_only_chains = vm
        .own_volumes()
        .filter_map(|id| state.volume(id))
        .all(|it| state.pool_properties(it.pool).has_chains());
    (vm.snapshots.taken.iter_mut()).for_each(|it| it.dropped = false);
    automatic::end_merges(step, vm, Some(revoked()));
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
