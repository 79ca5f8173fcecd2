//! Takes, reverts to and deletes the snapshots of a VM.
//!
//! ```text
//!   take ───► work ──its host has made a new file over each disk's──► a snapshot more; the disks' files before belong to it
//!   revert ─► work ──new files over the snapshot's───────────────────► the disks are what they were; what was written since is gone
//!   delete ─► work ──its files have taken in what lies on them───────► a snapshot less
//!                  └─ it could not: nothing has changed; a snapshot whose deletion was begun can only be deleted, though
//! ```
//! One thing at a time. The VM is down meanwhile, or runs while one is taken or deleted; one that is started waits. Until its host reports, nothing of
//! the record has changed, and all that it does may be done twice: a power cut at any point is mended by doing it again. A VM that runs may
//! have gone on in the new files by then. They are its disks as soon as it is reported, and nothing that failed was ever written to.

pub(crate) mod automatic;
pub(crate) mod differences;
pub(crate) mod hardware;
pub(crate) mod undo;

use api::FaultCode;
use api::ids::{TaskId, VmId, VolumeId};
use api::names::Name;
use api::pools::PoolFeature;
use api::snapshots::{SNAPSHOTS_MAX, SnapshotRevert, SnapshotState};
use api::tasks::TaskKind;
use api::vms::VmPhase;

use super::adoption::{self, Source};
use super::{clone, life};
use crate::records::files::DEPTH_MAX;
use crate::records::vms::machine::{Machine, Platform};
use crate::records::vms::snapshots::{
    FrozenDisk, SnapshotAct, SnapshotRecord, SnapshotWork, written,
};
use crate::records::{
    Fault, Feature, Order, Outcome, Refused, Report, State, VmRecord, VolumeRecord,
};
use crate::rules::conflicts::{Activity, Operation};
use crate::rules::{self, can, passthrough};
use crate::transitions::{Step, intents, survey};

/// One is to be taken, gone back to, or deleted.
pub(crate) fn ask(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
    act: SnapshotAct,
    name: &Name,
    memory: bool,
    skip_freeze: bool,
) -> Result<Outcome, Refused> {
    request(step, id, task, act, name, (memory, skip_freeze), None)
}

/// With `restore`, a revert may change the VM's devices. The exception is `discard_memory` or `undo`
/// without any value of `hardware`, which the daemon logs for a caller who may not configure the VM.
pub(crate) fn request(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
    act: SnapshotAct,
    name: &Name,
    (memory, skip_freeze): (bool, bool),
    restore: Option<SnapshotRevert>,
) -> Result<Outcome, Refused> {
    let mut vm = life::get(step, id)?;
    undo::not_expiring(step.state, &vm)?;
    let operation = match act {
        SnapshotAct::Take => Operation::Snapshot,
        SnapshotAct::Revert => Operation::Revert,
        SnapshotAct::Delete => Operation::DeleteSnapshot,
    };
    match act {
        // A memory snapshot suspends the VM first.
        SnapshotAct::Take if memory => can::save(step.state, &vm)?,
        SnapshotAct::Take => can::snapshot(step.state, &vm)?,
        SnapshotAct::Revert | SnapshotAct::Delete => step.state.permits(operation, &vm)?,
    }
    for volume in vm.own_volumes().filter_map(|id| step.state.volume(id)) {
        step.state
            .permits_during(operation, volume, &[Activity::Unchecked])?;
    }
    let known = vm.snapshots.named(name);
    // Record the stored spelling, not the one in the request.
    let name = &known.map_or(name, |known| &known.name).clone();
    if let Some(snapshot) = known.filter(|_| act != SnapshotAct::Take) {
        rules::vms::snapshots::reaches_retained(step.state, &vm, snapshot)?;
    }
    let (mut planned, mut keeping) = (None, undo::Plan::default());
    let number = match (act, known) {
        (SnapshotAct::Take, Some(_)) => return Err(Refused::exists("snapshot", name)),
        (SnapshotAct::Take, None) => {
            takes(step.state, &vm)?;
            next_number(step.state, &vm, written(&vm))
        }
        (SnapshotAct::Revert | SnapshotAct::Delete, None) => {
            return Err(Refused::not_found("snapshot", name));
        }
        (SnapshotAct::Revert, Some(snapshot)) => {
            planned = plan_revert(step, &vm, snapshot, restore)?;
            let asked = restore.and_then(|it| it.undo);
            keeping = undo::plan(step, &vm, undo::Before::Revert(snapshot), asked)?;
            snapshot.number
        }
        (SnapshotAct::Delete, Some(snapshot)) => {
            undo::may_drop(step, snapshot)?;
            if step.state.has(Feature::WholeSnapshots)
                && !snapshot.hidden
                && has_branches(step.state, snapshot)
            {
                return hide(step, vm, task, name);
            }
            deletes(step.state, snapshot)?;
            snapshot.number
        }
    };
    let kind = match act {
        SnapshotAct::Take => TaskKind::VmSnapshotTake,
        SnapshotAct::Revert => TaskKind::VmSnapshotRevert,
        SnapshotAct::Delete => TaskKind::VmSnapshotDelete,
    };
    step.task_begin(task, kind, id.0)?;
    vm.tasks.push(task);
    vm.snapshots.last =
        (keeping.take.as_ref()).map_or(vm.snapshots.last.max(number), |it| it.number);
    for snapshot in &mut vm.snapshots.taken {
        snapshot.deleting |= act == SnapshotAct::Delete && snapshot.name == *name;
    }
    if act == SnapshotAct::Revert {
        life::power_off(&mut vm);
    }
    let ran = vm.is_up();
    let of_memory = |it: &SnapshotRecord| it.state == SnapshotState::Memory;
    let state = match act {
        SnapshotAct::Take if memory => Some(vm.generation),
        SnapshotAct::Take => vm.on_disk,
        SnapshotAct::Revert if restore.is_some_and(|it| it.discard_memory) => None,
        // One that was never given, so that it is nobody's.
        SnapshotAct::Revert if vm.snapshots.named(name).is_some_and(of_memory) => {
            Some(vm.generation + 1)
        }
        SnapshotAct::Revert | SnapshotAct::Delete => None,
    };
    if memory && act == SnapshotAct::Take {
        vm.phase = VmPhase::Suspending;
    }
    vm.snapshots.work = Some(SnapshotWork {
        ran,
        state,
        skip_freeze,
        planned,
        first: keeping.take.map(Box::new),
        undo: keeping.undo,
        ..SnapshotWork::new(task, act, name.clone(), number)
    });
    step.put_vm(vm);
    Ok(Outcome::task(id.0, task))
}

/// Validates a revert, and returns the VM that results if its devices change.
fn plan_revert(
    step: &Step<'_>,
    vm: &VmRecord,
    snapshot: &SnapshotRecord,
    restore: Option<SnapshotRevert>,
) -> Result<Option<Box<VmRecord>>, Refused> {
    is_whole(snapshot)?;
    let configures =
        |it: &SnapshotRevert| it.hardware.is_some() || (!it.discard_memory && it.undo.is_none());
    let planned = match restore.filter(configures) {
        Some(spec) => hardware::for_revert(step, vm, snapshot, spec)?,
        None => None,
    };
    let target = planned.as_deref().unwrap_or(vm);
    is_of(step.state, target, snapshot)?;
    not_growing(step.state, Operation::Revert, snapshot)?;
    // The snapshot's UEFI variables and TPM state may be in the other location.
    step.state.no_stray_state(vm, |_| true)?;
    if vm.is_up() || vm.phase == VmPhase::Suspended {
        rules::vms::snapshots::check_revert(step.state, vm, snapshot)?;
    }
    if snapshot.state == SnapshotState::Memory {
        passthrough::can_be_saved(vm)?;
    }
    if let Some(machine) = &snapshot.machine {
        machine.fits(target, &snapshot.name)?;
        let mut planned = target.clone();
        machine.put_back(step.state, &mut planned);
        step.restrictions.check_vm(step.state, Some(vm), &planned)?;
    }
    Ok(planned)
}

/// An adopted volume may have native snapshots, whose numbers its record reserves.
fn next_number(state: &State, vm: &VmRecord, volumes: impl Iterator<Item = VolumeId>) -> u32 {
    let native = (volumes.filter_map(|id| state.volume(id)))
        .filter(|it| state.has(Feature::Survey) && !state.pool_properties(it.pool).has_chains());
    native.fold(vm.snapshots.last.saturating_add(1), |most, it| {
        most.max(it.files.next())
    })
}

/// Refuses unless the VM can have one more ordinary snapshot.
fn takes(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    if vm.snapshots.ordinary().count() >= SNAPSHOTS_MAX {
        return Err(Refused::exhausted(
            format!(
                "VM `{}` has reached the limit of {SNAPSHOTS_MAX} snapshots",
                vm.name
            ),
            "delete a snapshot that is no longer needed",
        ));
    }
    written(vm).try_for_each(|id| can_include(state, vm, id))
}

/// Refuses unless the volume is ready, and can have one more snapshot.
fn can_include(state: &State, vm: &VmRecord, id: VolumeId) -> Result<(), Refused> {
    let volume = state.volume(id);
    let volume = volume.ok_or_else(|| Refused::not_found("volume", id))?;
    state.permits(Operation::Snapshot, volume)?;
    state.pool_supports(volume.pool, PoolFeature::Snapshots)?;
    if volume.files.chain(volume.files.head()).len() < DEPTH_MAX {
        return Ok(());
    }
    let hint = "delete a snapshot in the chain";
    Err(Refused::exhausted(
        format!(
            "volume `{}` has reached the limit of {} snapshots in a chain",
            volume.name,
            DEPTH_MAX - 1
        ),
        (vm.undo_point_of(id)).map_or(hint.to_owned(), |it| {
            format!("{hint}; if deleted ones remain, {}", vm.how_to_pass(it))
        }),
    ))
}

pub(crate) fn is_whole(snapshot: &SnapshotRecord) -> Result<(), Refused> {
    if snapshot.deleting || snapshot.hidden {
        return Err(Refused::wrong_phase(
            format!("snapshot `{}` is partially deleted", snapshot.name),
            "finish deleting the snapshot, and choose another snapshot",
        ));
    }
    if snapshot.temporary {
        return Err(Refused::wrong_phase(
            format!(
                "snapshot `{}` exists only until a clone is complete",
                snapshot.name
            ),
            "choose another snapshot",
        ));
    }
    Ok(())
}

/// Refuses unless the VM writes to exactly the snapshot's disks.
pub(crate) fn is_of(
    state: &State,
    vm: &VmRecord,
    snapshot: &SnapshotRecord,
) -> Result<(), Refused> {
    let mut had: Vec<VolumeId> = snapshot.disks.iter().map(|disk| disk.volume).collect();
    had.retain(|it| snapshot.attaches(*it));
    let mut has: Vec<VolumeId> = written(vm).collect();
    had.order();
    has.order();
    if had == has {
        return Ok(());
    }
    let hint = match state.has(Feature::WholeSnapshots) {
        true => "a revert that attaches or detaches disks requires the `vm_configure` action",
        false => {
            "detach the disks added since then, after deleting any snapshots that include them"
        }
    };
    Err(Refused::wrong_phase(
        format!(
            "VM `{}` has different disks than when snapshot `{}` was taken",
            vm.name, snapshot.name
        ),
        hint,
    ))
}

/// Refuses while a disk of the snapshot is being resized.
fn not_growing(state: &State, row: Operation, snapshot: &SnapshotRecord) -> Result<(), Refused> {
    let mut volumes = (snapshot.disks.iter()).filter_map(|disk| state.volume(disk.volume));
    volumes.try_for_each(|it| state.permits_during(row, it, &[Activity::Resize]))
}

fn has_branches(state: &State, snapshot: &SnapshotRecord) -> bool {
    let children = |disk: &FrozenDisk| Some(state.volume(disk.volume)?.files.over(disk.file).len());
    snapshot.disks.iter().any(|it| children(it) > Some(1))
}

/// Schedules the merge of hidden snapshots without branches, and returns whether there are any.
fn drop_freed(state: &State, vm: &mut VmRecord) -> bool {
    for snapshot in &mut vm.snapshots.taken {
        snapshot.dropped |= snapshot.hidden && !has_branches(state, snapshot);
    }
    vm.snapshots.taken.iter().any(|it| it.hidden && it.dropped)
}

/// Deletes a snapshot whose layers cannot be merged yet. [`automatic`] merges them later.
fn hide(
    step: &mut Step<'_>,
    mut vm: VmRecord,
    task: TaskId,
    name: &Name,
) -> Result<Outcome, Refused> {
    let (id, new) = (vm.id.0, format!("deleted-{task}").parse::<Name>());
    let new = new.ok().filter(|it| vm.snapshots.named(it).is_none());
    let new = new.ok_or_else(|| Refused::exists("task", task))?;
    step.task_begin(task, TaskKind::VmSnapshotDelete, id)?;
    conceal(&mut vm, name, new);
    step.put_vm(vm);
    step.task_succeeded(task);
    Ok(Outcome::task(id, task))
}

fn conceal(vm: &mut VmRecord, name: &Name, new: Name) {
    vm.snapshots.unlink(name);
    if let Some(snapshot) = vm.snapshots.taken.iter_mut().find(|it| it.name == *name) {
        (snapshot.name, snapshot.hidden, snapshot.settings) = (new, true, None);
        snapshot.lifetime = Default::default();
    }
}

/// Whether a request to delete a snapshot that is not hidden would be accepted.
pub(crate) fn can_delete(
    state: &State,
    vm: &VmRecord,
    snapshot: &SnapshotRecord,
) -> Result<(), Refused> {
    state.permits(Operation::DeleteSnapshot, vm)?;
    for volume in vm.own_volumes().filter_map(|id| state.volume(id)) {
        state.permits_during(Operation::DeleteSnapshot, volume, &[Activity::Unchecked])?;
    }
    rules::vms::snapshots::reaches_retained(state, vm, snapshot)?;
    match has_branches(state, snapshot) {
        true => Ok(()),
        false => deletes(state, snapshot),
    }
}

/// At most one other state rests on it, and nobody is copying what needs it.
fn deletes(state: &State, snapshot: &SnapshotRecord) -> Result<(), Refused> {
    not_growing(state, Operation::DeleteSnapshot, snapshot)?;
    for disk in &snapshot.disks {
        let Some(volume) = state.volume(disk.volume) else {
            continue;
        };
        let reads = |copy: &&VolumeRecord| {
            let chain = copy.original.map(|it| volume.files.chain(it.file));
            chain.is_some_and(|chain| chain.contains(&disk.file))
        };
        if let Some(copy) = state.copies(volume.id).find(reads) {
            return Err(Refused::in_use(
                format!(
                    "volume `{}` is being copied to `{}`, which needs snapshot `{}`",
                    volume.name, copy.name, snapshot.name
                ),
                "wait for the copy to finish",
            ));
        }
        if volume.files.over(disk.file).len() > 1 {
            return Err(Refused::in_use(
                format!(
                    "several branches of the snapshot tree depend on snapshot `{}`",
                    snapshot.name
                ),
                match snapshot.hidden {
                    true => "delete the unknown layers among the findings of the storage survey",
                    false => "delete its descendants until only one branch remains",
                },
            ));
        }
    }
    Ok(())
}

/// What has become of it on the VM's host.
pub(crate) fn observed(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
    report: &Report,
    held: bool,
) -> Result<Outcome, Refused> {
    let mut vm = life::get(step, id)?;
    let void = Ok(Outcome::object(id.0));
    let waits = (vm.snapshots.work.take()).filter(|work| work.stage().task == task);
    // Told twice.
    let Some(work) = waits else {
        return void;
    };
    if work.first.is_some() {
        undo::observed(step, vm, work, report);
        return void;
    }
    match report {
        Report::Progress(progress) => {
            step.task_progress(task, *progress);
            return void;
        }
        Report::Ready => {
            match work.act {
                SnapshotAct::Take => taken(step, &mut vm, &work, held),
                SnapshotAct::Revert => {
                    reverted(step, &mut vm, &work);
                    undo::completed(step, &mut vm, work.undo.as_ref());
                }
                SnapshotAct::Delete => deleted(step, &mut vm, &work),
            }
            let has_hidden = vm.snapshots.taken.iter().any(|it| it.hidden);
            if work.act == SnapshotAct::Delete && has_hidden && vm.snapshots.merging_for.is_none() {
                vm.snapshots.merging_for = Some(task);
                step.put_vm(vm);
                return void;
            }
            let restarts = work.ran && !vm.is_up();
            let merges = work.act == SnapshotAct::Revert && drop_freed(step.state, &mut vm);
            step.task_settles(task, Vec::from_iter((restarts || merges).then_some(id.0)));
        }
        Report::Failed(fault) => {
            // In a pool that differs from the state, the next number may belong to unknown data.
            let differs =
                fault.code == FaultCode::VolumeChanged && step.state.has(Feature::Intents);
            if work.act != SnapshotAct::Delete && !differs {
                // Of the files that were to come some may be there.
                let mut volumes = Vec::from_iter(written(work.planned.as_deref().unwrap_or(&vm)));
                volumes.extend(
                    vm.snapshots
                        .named(&work.name)
                        .iter()
                        .flat_map(|it| &it.detached),
                );
                each(step, volumes, |volume| volume.files.skip());
            }
            if work.act == SnapshotAct::Revert && step.state.has(Feature::PoolSnapshots) {
                // An earlier attempt may have reverted block volumes, whose records do not show it.
                vm.snapshots.reverts = vm.snapshots.reverts.saturating_add(1);
            }
            step.task_failed(task, fault.error());
            automatic::end_merges(step, &mut vm, Some(fault.error()));
            clone::live::snapshot_failed(step, &vm, &work, fault);
            if vm.phase == VmPhase::Deleting {
                automatic::abort_removal(step, &mut vm, &fault.error());
            }
        }
    }
    vm.tasks.retain(|other| *other != task);
    let starts_again = match work.act {
        // The VM was suspended only for the snapshot, whether or not that was taken.
        SnapshotAct::Take => vm.phase == VmPhase::Suspended,
        // After a failed revert, somebody has to look at the disks first.
        SnapshotAct::Revert => *report == Report::Ready && !vm.is_up() && !vm.may_run_elsewhere(),
        SnapshotAct::Delete => false,
    };
    if work.ran && starts_again {
        match can::go_on(step.state, Operation::Continue, &vm) {
            Ok(()) => life::launch(step.state, &mut vm),
            Err(refused) => {
                let fault = Fault::new(
                    refused.code.into(),
                    format!(
                        "the VM could not resume after the snapshot: {}",
                        refused.message
                    ),
                    refused.hint,
                );
                vm.condition = Some(fault.condition(step.at));
            }
        }
    }
    step.put_vm(vm);
    void
}

pub(crate) fn firmware_kept(step: &mut Step<'_>, task: TaskId, files: u8) -> Option<()> {
    let is_its = |it: &SnapshotWork| it.stage().task == task;
    let is_owner = |it: &&VmRecord| it.snapshots.work.as_ref().is_some_and(is_its);
    let mut vm = step.state.vms().find(is_owner)?.clone();
    let work = vm.snapshots.work.as_mut()?;
    match &mut work.first {
        Some(first) => first.firmware_files = files,
        None => work.firmware_files = files,
    }
    step.put_vm(vm);
    Some(())
}

/// Changes the files of those volumes that consist of files.
fn each(step: &mut Step<'_>, volumes: Vec<VolumeId>, change: impl Fn(&mut VolumeRecord)) {
    for id in volumes {
        if let Some(mut volume) = step.state.volume(id).cloned()
            && step.state.pool_properties(volume.pool).has_chains()
        {
            change(&mut volume);
            intents::put_layers(step, volume);
        }
    }
}

fn taken(step: &mut Step<'_>, vm: &mut VmRecord, work: &SnapshotWork, held: bool) {
    let volumes = work.volumes_to_take(vm);
    let frozen = volumes.iter().filter_map(|id| step.state.volume(*id));
    let disks = frozen.map(|volume| FrozenDisk {
        volume: volume.id,
        file: match step.state.pool_properties(volume.pool).has_chains() {
            true => volume.files.head(),
            false => work.number,
        },
    });
    let snapshot = SnapshotRecord {
        name: work.name.clone(),
        number: work.number,
        parent: vm.snapshots.current.replace(work.name.clone()),
        taken_at: step.at,
        state: match (work.ran, held) {
            _ if work.state.is_some() => SnapshotState::Memory,
            (false, _) => SnapshotState::Off,
            (true, false) => SnapshotState::CrashConsistent,
            (true, true) => SnapshotState::FilesystemConsistent,
        },
        disks: disks.collect(),
        former_overlays: Vec::new(),
        machine: work.state.and_then(|_| Machine::of(step.state, vm)),
        platform: Platform::of(vm),
        settings: (step.state.has(Feature::WholeSnapshots)).then(|| hardware::of(vm)),
        hidden: false,
        deleting: false,
        dropped: false,
        temporary: work.temporary,
        firmware_files: work.firmware_files,
        description: work.description.clone(),
        lifetime: work.lifetime,
        undo: work.is_undo_point,
        detached: work.detached.clone(),
    };
    vm.snapshots.taken.push(snapshot);
    each(step, volumes, |volume| {
        volume.files.go_on_from(volume.files.head());
    });
}

fn reverted(step: &mut Step<'_>, vm: &mut VmRecord, work: &SnapshotWork) {
    survey::remember_overlays(step.state, vm);
    let disks = vm.snapshots.named(&work.name);
    for disk in disks.map_or_else(Vec::new, |snapshot| snapshot.disks.clone()) {
        each(step, vec![disk.volume], |volume| {
            volume.files.go_on_from(disk.file);
        });
    }
    if let Some(planned) = work.planned.clone() {
        if vm.snapshots.named(&work.name).is_some_and(|it| it.undo) {
            undo::return_names(step, vm, &planned);
        }
        adoption::copy(vm, *planned, Source::Snapshot);
    }
    if let Some(platform) = vm.snapshots.named(&work.name).map(|it| it.platform) {
        platform.put_back(vm);
    }
    let machine = vm.snapshots.named(&work.name);
    if let Some(machine) = machine.and_then(|it| it.machine.clone()) {
        machine.put_back(step.state, vm);
    }
    vm.snapshots.current = Some(work.name.clone());
    vm.snapshots.reverts = vm.snapshots.reverts.saturating_add(1);
    let Some(generation) = work.state else {
        return;
    };
    // It goes on from there when it is started, which may have been asked for meanwhile.
    match vm.phase {
        VmPhase::Starting => vm.generation = generation + 1,
        VmPhase::Stopped | VmPhase::Failed => {
            vm.generation = generation;
            vm.phase = VmPhase::Suspended;
        }
        // Stopped again before it came up: what it would have gone on from is of no use.
        VmPhase::Running
        | VmPhase::Paused
        | VmPhase::Stopping
        | VmPhase::Suspending
        | VmPhase::Suspended
        | VmPhase::Deleting => return,
    }
    vm.on_disk = Some(generation);
    vm.condition = None;
}

fn deleted(step: &mut Step<'_>, vm: &mut VmRecord, work: &SnapshotWork) {
    let snapshots = &mut vm.snapshots;
    snapshots.unlink(&work.name);
    let at = snapshots.taken.iter().position(|it| it.name == work.name);
    let Some(gone) = at.map(|at| snapshots.taken.remove(at)) else {
        return;
    };
    for FrozenDisk { volume, file } in gone.disks {
        let Some(mut record) = step.state.volume(volume).cloned() else {
            continue;
        };
        let merged = record.files.give_up(file);
        intents::put_layers(step, record);
        let others = snapshots.taken.iter_mut().flat_map(|it| &mut it.disks);
        for disk in others.filter(|disk| disk.volume == volume) {
            if Some(disk.file) == merged {
                disk.file = file;
            }
        }
    }
}

/// A volume that a snapshot includes is writable while it is attached.
pub(crate) fn keep_disks(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    let is_allowed = |id: VolumeId| match vm.disks.iter().find(|it| it.volume == id) {
        Some(disk) => !disk.read_only,
        None => state.has(Feature::WholeSnapshots),
    };
    let mut disks = vm.snapshots.taken.iter().flat_map(|it| &it.disks);
    let lost = disks.find(|it| !is_allowed(it.volume));
    lost.map_or(Ok(()), |it| vm.not_in_snapshots(it.volume))
}
