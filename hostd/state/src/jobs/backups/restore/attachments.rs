//! Attaches a disk of a backup to a VM, read-only.
//!
//! ```text
//!   request ─► the volume is allocated ─► added to the VM ─► detached ─► the volume is deleted
//! ```
//! The volume is copied on demand. Nothing but the copy writes to it, so it can be detached and
//! deleted at any time. Making it writable turns it into an ordinary volume.

use api::backups::BackupDiskAttach;
use api::ids::{BackupId, TaskId, VmId, VolumeId};
use api::names::Ref;
use api::tasks::{TaskKind, TaskPhase};
use api::vms::DiskSpec;
use api::volumes::{VolumeCreate, VolumePhase};

use super::disks;
use crate::jobs::backups::{BackupDiskIds, catalog, free_name};
use crate::records::backups::Work;
use crate::records::backups::jobs::{Attachment, Stage};
use crate::records::vms::changes::VmChange;
use crate::records::volumes::on_demand::{OnDemand, Origin};
use crate::records::{Fault, Feature, Outcome, Refused, State, VolumeRecord};
use crate::rules::conflicts::Operation;
use crate::transitions::vms::plug;
use crate::transitions::{Step, volumes};

pub(crate) fn request(
    step: &mut Step<'_>,
    backup: BackupId,
    ids: BackupDiskIds,
    request: &BackupDiskAttach,
) -> Result<Outcome, Refused> {
    let state = &*step.state;
    disks::check_destination(request.pool.as_ref(), request.local)?;
    let disk = disks::disk_of(state, backup, request.disk)?;
    let vm = state.vms.find_anywhere(&request.vm);
    let vm = vm.ok_or_else(|| Refused::not_found("VM", &request.vm))?;
    if state.vms.project(vm.id.0) != state.backups.catalog.project(backup.0) {
        return Err(Refused::invalid(
            format!("VM `{}` and the backup are in different projects", vm.name),
            "choose a VM in the backup's project",
        ));
    }
    state.permits(Operation::AttachBackup, vm)?;
    let is_own =
        state.has(Feature::SafeCopies) && state.backup(backup).is_some_and(|it| it.vm == vm.id);
    if is_own && !vm.is_up() {
        return Err(Refused::wrong_phase(
            format!(
                "VM `{}` would boot with two copies of its own disk",
                vm.name
            ),
            "start the VM first, or attach the disk to another VM",
        ));
    }
    // The guest would be paused until the prune has released the repository.
    let target = catalog::readable(state, backup)?.0.target;
    let mut jobs = state.backup_jobs();
    if let Some(job) = jobs.find(|it| it.target == target && it.started && it.work == Work::Prune) {
        return Err(Refused::in_use(
            format!("the backup's target is being pruned by task {}", job.task),
            "wait for the task to finish, or cancel the task",
        ));
    }
    drop(jobs);
    let first = vm.disks.first().and_then(|it| state.volume(it.volume));
    let pool = first.and_then(|it| it.pool).filter(|_| !request.local);
    let name =
        (request.name.clone()).unwrap_or_else(|| free_name(&disk.name, "backup", &state.volumes));
    let spec = VolumeCreate {
        host: Some(Ref::Id(vm.host.0)),
        pool: (request.pool.clone()).or(pool.map(|it| Ref::Id(it.0))),
        encrypted: state.restores_encrypted(&disk)?,
        ..VolumeCreate::empty(name, disk.size)
    };
    let (vm, host, disk) = (vm.id, vm.host, request.disk);
    step.atomically(|step| {
        volumes::create(step, ids.volume, ids.volume_task, host, &spec)?;
        let mut volume = volumes::get(step, ids.volume)?;
        volume.on_demand = Some(OnDemand::new(vm, Origin::Backup { backup, disk }));
        step.put_volume(volume);
        step.task_begin(ids.task, TaskKind::BackupRestore, ids.volume.0)
    })?;
    let attachment = Attachment {
        is_own,
        vm,
        bus: request.bus,
        task: ids.task,
        stage: Stage::Allocating,
    };
    (step.state.backups.attachments).insert(ids.volume, attachment);
    Ok(Outcome::task(ids.volume.0, ids.task))
}

/// Runs after every command.
pub(crate) fn proceed(step: &mut Step<'_>) {
    for (id, mut attachment) in step.state.backups.attachments.clone() {
        if attachment.stage == Stage::Allocating {
            if (step.state.volume(id)).is_some_and(|it| it.phase == VolumePhase::Creating) {
                continue;
            }
            // The attachment's own reservation must not refuse the disk.
            step.state.backups.attachments.remove(&id);
            match add(step, id, &attachment) {
                Ok(task) => {
                    step.task_adopt(task, attachment.task);
                    attachment.stage = Stage::Adding(task);
                }
                Err(fault) => {
                    step.task_failed(attachment.task, fault.error());
                    disks::roll_back(step, id, &fault);
                    continue;
                }
            }
        }
        if let Stage::Adding(task) = attachment.stage {
            match step.state.task(task).map(|it| it.phase.clone()) {
                Some(TaskPhase::Running) => {}
                Some(TaskPhase::Failed { error }) => {
                    step.task_failed(attachment.task, error);
                    attachment.stage = Stage::Attached;
                }
                Some(TaskPhase::Succeeded) | None => {
                    step.task_succeeded(attachment.task);
                    attachment.stage = Stage::Attached;
                }
            }
        }
        let is_over = attachment.stage == Stage::Attached
            && (is_writable(step.state, id)
                || (!is_in_snapshot(step.state, id, attachment.vm) && disks::discard(step, id)));
        match is_over {
            true => step.state.backups.attachments.remove(&id),
            false => step.state.backups.attachments.insert(id, attachment),
        };
    }
}

fn add(step: &mut Step<'_>, id: VolumeId, attachment: &Attachment) -> Result<TaskId, Fault> {
    if let Some(problem) = step.state.volume(id).and_then(|it| it.condition.as_ref()) {
        return Err(Fault::new(
            problem.code.clone(),
            problem.cause.clone(),
            problem.next.clone(),
        ));
    }
    let change = VmChange::AddDisk(DiskSpec {
        read_only: true,
        bus: attachment.bus,
        ..DiskSpec::new(Ref::Id(id.0))
    });
    let (vm, task) = (attachment.vm, step.derived_task(attachment.vm));
    let project = step.state.volumes.project(id.0);
    let added = match step.state.vm(vm).is_some() && step.state.vms.project(vm.0) == project {
        true => step.within(project, |step| plug::change(step, vm, task, &change)),
        false => Err(Refused::not_found("VM", vm)),
    };
    added.map(|_| task).map_err(Fault::from)
}

/// Whether a revert to one of the VM's memory snapshots needs the volume.
fn is_in_snapshot(state: &State, id: VolumeId, vm: VmId) -> bool {
    let vm = state
        .vm(vm)
        .filter(|_| state.has(Feature::SnapshotAttachments));
    let snapshots = vm.iter().flat_map(|it| &it.snapshots.taken);
    let settings = snapshots.filter_map(|it| it.settings.as_ref().filter(|_| it.machine.is_some()));
    let mut disks = settings.flat_map(|it| &it.config.disks);
    disks.any(|it| it.volume == Ref::Id(id.0))
        && state
            .volume(id)
            .is_some_and(|it| it.phase == VolumePhase::Ready)
}

fn is_writable(state: &State, id: VolumeId) -> bool {
    let users = state.usage.volumes.get(&id).into_iter().flatten();
    let mut disks = users
        .filter_map(|vm| state.vm(*vm))
        .flat_map(|vm| &vm.disks);
    disks.any(|disk| disk.volume == id && !disk.read_only)
}

/// After a recovery, the former cluster may have made any of the volumes writable, so they stay.
pub(crate) fn abandon(step: &mut Step<'_>, fault: &Fault) {
    for (id, attachment) in std::mem::take(&mut step.state.backups.attachments) {
        step.task_failed(attachment.task, fault.error());
        if let Some(volume) = step.state.volume(id).cloned()
            && attachment.stage == Stage::Allocating
        {
            let volume = VolumeRecord {
                on_demand: None,
                ..volume
            };
            volumes::fail(step, volume, fault);
        }
    }
}
