//! VM backups, their targets and their schedules.

use std::cmp::Reverse;
use std::time::Duration;

use api::ApiError;
use api::access::Action;
use api::backup_schedules::{
    BackupAgeLimit, BackupSchedule, BackupScheduleRun, BackupScheduleSpec,
};
use api::backup_targets::{BackupTarget, BackupTargetCreate, BackupTargetUpdate};
use api::backups::{
    BackupDiskAttach, VmBackup, VmBackupCreate, VmRestore, VmRestoreMapped, VmRestorePreview,
    VmRestoreStarted,
};
use api::ids::{BackupId, BackupScheduleId, BackupTargetId, TaskId, VmId, VolumeId};
use api::names::Ref;
use api::projects::ObjectKind;
use api::vms::{DEVICES_MAX, VmUpdate};
use api::volumes::Volume;
use hostd_state::jobs::backups::{BackupChange, BackupDiskIds, RestoreIds};
use hostd_state::rules::access::Resource;
use hostd_state::{Command, Refused, State};
use uuid::Uuid;

use super::vms::{self, random_macs};
use crate::auth::policy::authorize;
use crate::http::call::{Call, Reply, object_of, task_of};
use crate::http::error::not_found;

/// How long a change of protection waits to reach the repository.
const PROTECTION_WAIT: Duration = Duration::from_secs(10);

pub(super) fn command(change: BackupChange) -> Command {
    Command::Backup {
        change: Box::new(change),
    }
}

async fn delete(call: Call, object: &str, change: BackupChange) -> Result<Reply, ApiError> {
    let (revision, _) = call.propose(object, command(change)).await?;
    Ok(Reply::Empty {
        revision: Some(revision),
    })
}

fn target_view(state: &State, id: Uuid) -> Option<BackupTarget> {
    Some(state.backup_target_view(state.backup_target(BackupTargetId(id))?))
}

fn target_of(call: &Call) -> Result<(BackupTargetId, String), ApiError> {
    let (id, object) = call.target("target", |state, reference| {
        state.backup_target_ref(reference).map(|it| it.id.0)
    })?;
    Ok((BackupTargetId(id), object))
}

pub(super) async fn backup_target_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| {
        let targets = state.listed_backup_targets();
        targets.map(|it| state.backup_target_view(it)).collect()
    })
}

pub(super) async fn backup_target_get(call: Call) -> Result<Reply, ApiError> {
    call.show("target", |state, reference| {
        Some(state.backup_target_view(state.backup_target_ref(reference)?))
    })
}

pub(super) async fn backup_target_create(call: Call) -> Result<Reply, ApiError> {
    let spec: Box<BackupTargetCreate> = call.body()?;
    let name = spec.name.to_string();
    let change = BackupChange::TargetCreate {
        target: BackupTargetId::mint(),
        task: TaskId::mint(),
        host: call.context.host()?,
        spec,
    };
    (call.accept("target", &name, command(change), target_view)).await
}

pub(super) async fn backup_target_update(call: Call) -> Result<Reply, ApiError> {
    let update = call.body()?;
    update_target(call, update).await
}

pub(super) async fn backup_target_rescan(call: Call) -> Result<Reply, ApiError> {
    update_target(call, Box::default()).await
}

async fn update_target(call: Call, update: Box<BackupTargetUpdate>) -> Result<Reply, ApiError> {
    let (target, object) = target_of(&call)?;
    let change = BackupChange::TargetUpdate {
        target,
        task: TaskId::mint(),
        host: call.context.host()?,
        update,
    };
    (call.accept("target", &object, command(change), target_view)).await
}

pub(super) async fn backup_target_prune(call: Call) -> Result<Reply, ApiError> {
    let (target, object) = target_of(&call)?;
    let change = BackupChange::TargetPrune {
        target,
        task: TaskId::mint(),
        host: call.context.host()?,
    };
    (call.accept("target", &object, command(change), target_view)).await
}

pub(super) async fn backup_target_delete(call: Call) -> Result<Reply, ApiError> {
    let (target, object) = target_of(&call)?;
    delete(call, &object, BackupChange::TargetDelete { target }).await
}

fn may_manage(call: &Call, state: &State, resource: Resource) -> Result<(), ApiError> {
    authorize(
        state,
        &call.admission.rights,
        Action::BackupManage,
        resource,
    )
}

fn backup_view(state: &State, id: Uuid) -> Option<VmBackup> {
    Some(state.backup_view(state.backup(BackupId(id))?))
}

fn backup_of(call: &Call) -> Result<(BackupId, String), ApiError> {
    let (id, object) = call.target("backup", |state, reference| {
        state.backup_ref(reference).map(|it| it.id.0)
    })?;
    Ok((BackupId(id), object))
}

pub(super) async fn vm_backup_list(call: Call) -> Result<Reply, ApiError> {
    call.list_owned(ObjectKind::Backup, |state, is_listed| {
        let listed = state.listed_backups().filter(|it| is_listed(it.id.0));
        let mut backups: Vec<_> = listed.map(|it| state.backup_view(it)).collect();
        backups.sort_by_key(|backup| Reverse((backup.created_at, backup.id)));
        backups
    })
}

pub(super) async fn vm_backup_get(call: Call) -> Result<Reply, ApiError> {
    call.show("backup", |state, reference| {
        Some(state.backup_view(state.backup_ref(reference)?))
    })
}

pub(super) async fn vm_backup_create(mut call: Call) -> Result<Reply, ApiError> {
    let mut spec: VmBackupCreate = call.body()?;
    let object = format!("{} to {}", spec.vm, spec.target);
    let (vm, project) = call.context.read(|state| {
        let vm = call.admission.find(state, ObjectKind::Vm, &spec.vm)?;
        let vm = vm.ok_or_else(|| not_found("VM", &spec.vm))?;
        let project = state.project_of(vm).unwrap_or_default();
        may_manage(&call, state, Resource::Project(project)).map(|()| (vm, project))
    })?;
    (spec.vm, call.admission.project) = (Ref::Id(vm), project);
    let change = BackupChange::Create {
        backup: BackupId::mint(),
        task: TaskId::mint(),
        spec,
    };
    (call.accept("backup", &object, command(change), backup_view)).await
}

pub(super) async fn vm_backup_update(call: Call) -> Result<Reply, ApiError> {
    let (backup, object) = backup_of(&call)?;
    let update = call.body()?;
    let change = BackupChange::Update { backup, update };
    let (revision, _) = call.propose(&object, command(change)).await?;
    let cluster = call.context.cluster()?;
    let mut changes = cluster.watch_resources();
    let is_pending =
        |state: &State| (state.backup(backup)).is_some_and(|it| state.is_protection_pending(it));
    let stored = async { while cluster.read(is_pending) && changes.changed().await.is_ok() {} };
    // After a timeout, the reply has `protection_pending`.
    tokio::time::timeout(PROTECTION_WAIT, stored).await.ok();
    let view = call.now("backup", |state| backup_view(state, backup.0))?;
    Reply::json(&view, revision)
}

pub(super) async fn vm_backup_verify(call: Call) -> Result<Reply, ApiError> {
    let (backup, object) = backup_of(&call)?;
    let change = BackupChange::Verify {
        backup,
        task: TaskId::mint(),
        host: call.context.host()?,
    };
    (call.accept("backup", &object, command(change), backup_view)).await
}

pub(super) async fn vm_backup_restore(call: Call) -> Result<Reply, ApiError> {
    let request = VmRestoreMapped::from(call.body::<VmRestore>()?);
    restore(call, request).await
}

pub(super) async fn vm_backup_restore_mapped(call: Call) -> Result<Reply, ApiError> {
    let request = call.body()?;
    restore(call, request).await
}

pub(super) async fn vm_backup_restore_preview(call: Call) -> Result<Reply, ApiError> {
    let mut request: VmRestoreMapped = call.body()?;
    let command = restore_command(&call, backup_of(&call)?.0, &mut request)?;
    let (state, revision) = call.look(State::clone)?;
    let mut preview = VmRestorePreview::default();
    preview.warnings = try_restore(&call, state, &command, &request.restore)?;
    Reply::json(&preview, revision)
}

/// The right to restore covers only the settings that the backup has.
fn authorize_choices(
    call: &Call,
    backup: BackupId,
    request: &VmRestoreMapped,
) -> Result<(), ApiError> {
    let spec = &request.restore;
    if spec.settings == VmUpdate::default()
        && spec.networks.is_empty()
        && request.security_groups.is_empty()
    {
        return Ok(());
    }
    call.context.read(|state| {
        let original = state.backup(backup).filter(|_| spec.in_place);
        // A new VM belongs to the backup's project.
        let resource = match original.and_then(|it| state.vm(it.vm)) {
            Some(vm) => Resource::Object(ObjectKind::Vm, vm.id.0),
            None => Resource::Object(ObjectKind::Backup, backup.0),
        };
        authorize(state, &call.admission.rights, Action::VmConfigure, resource)
    })
}

/// Also completes `request` with its defaults.
fn restore_command(
    call: &Call,
    backup: BackupId,
    request: &mut VmRestoreMapped,
) -> Result<Command, ApiError> {
    authorize_choices(call, backup, request)?;
    let (former, _) = call.look(|state| state.restore_defaults(backup, &mut request.restore))?;
    if request.restore.in_place {
        request.restore.undo = super::snapshots::undo_choice(call, request.restore.undo)?;
    }
    super::time_zones::resolve_update(&mut request.restore.settings)?;
    // The state machine refuses a backup that has no contents.
    let has_folders = request.restore.settings.folders.is_none();
    let (count, _) = call.look(|state| {
        let contents = &state.backup(backup)?.stored.as_ref()?.contents;
        Some(
            contents.disks.len()
                + if has_folders {
                    contents.folders.len()
                } else {
                    0
                },
        )
    })?;
    let volumes = (0..count.unwrap_or(0)).map(|_| (VolumeId::mint(), TaskId::mint()));
    Ok(command(BackupChange::Restore {
        backup,
        ids: RestoreIds {
            task: TaskId::mint(),
            vm: former.unwrap_or_else(VmId::mint),
            volumes: volumes.collect(),
            macs: random_macs(DEVICES_MAX)?,
        },
        host: call.context.host()?,
        spec: Box::new(request.restore.clone()),
        security_groups: request.security_groups.clone(),
    }))
}

/// Applies a restore to a copy of the state, and returns its warnings.
fn try_restore(
    call: &Call,
    mut state: State,
    command: &Command,
    request: &VmRestore,
) -> Result<Vec<String>, Refused> {
    let meta = call.meta();
    state.understood(&meta, command)?;
    let task = state
        .apply(state.revision() + 1, &meta, command)?
        .outcome
        .task;
    let warnings =
        task.and_then(|it| state.queued_restore_warnings(it, request, meta.restrictions));
    Ok(warnings.unwrap_or_default())
}

async fn restore(call: Call, mut request: VmRestoreMapped) -> Result<Reply, ApiError> {
    let (backup, object) = backup_of(&call)?;
    let command = restore_command(&call, backup, &mut request)?;
    let spec = &request.restore;
    let object = match &spec.name {
        Some(name) => format!("{object} as {name}"),
        None => format!("{object} in place"),
    };
    // A quick restore can have ended before its job could be read.
    let tried = try_restore(&call, call.look(State::clone)?.0, &command, spec);
    let (revision, outcome) = call.propose(&object, command).await?;
    let (task, caller) = (task_of(&outcome)?, call.admission.restrictions);
    let warnings = match tried {
        Ok(warnings) => warnings,
        // The request was a repetition, or had to wait.
        Err(_) => (call
            .look(|it| it.queued_restore_warnings(task, spec, caller))?
            .0)
            .unwrap_or_default(),
    };
    let started = VmRestoreStarted {
        vm: vms::now(&call, VmId(object_of(&outcome)?))?,
        task,
        warnings,
        revision,
    };
    Reply::json(&started, revision)
}

fn disk_ids() -> BackupDiskIds {
    BackupDiskIds {
        task: TaskId::mint(),
        volume: VolumeId::mint(),
        volume_task: TaskId::mint(),
    }
}

fn volume_view(state: &State, id: Uuid) -> Option<Volume> {
    Some(state.volume_view(state.volume(VolumeId(id))?))
}

pub(super) async fn vm_backup_restore_disk(call: Call) -> Result<Reply, ApiError> {
    let spec = call.body()?;
    let (backup, object) = backup_of(&call)?;
    let change = BackupChange::RestoreDisk {
        backup,
        ids: disk_ids(),
        host: call.context.host()?,
        spec,
    };
    (call.accept("volume", &object, command(change), volume_view)).await
}

pub(super) async fn vm_backup_attach_disk(call: Call) -> Result<Reply, ApiError> {
    let mut spec: Box<BackupDiskAttach> = call.body()?;
    let (backup, object) = backup_of(&call)?;
    let object = format!("{object} to {}", spec.vm);
    let vm = call.context.read(|state| {
        let vm = call.admission.find(state, ObjectKind::Vm, &spec.vm)?;
        let vm = vm.ok_or_else(|| not_found("VM", &spec.vm))?;
        let (rights, resource) = (&call.admission.rights, Resource::Object(ObjectKind::Vm, vm));
        authorize(state, rights, Action::VmConfigure, resource).map(|()| vm)
    })?;
    spec.vm = Ref::Id(vm);
    let ids = disk_ids();
    let change = BackupChange::AttachDisk { backup, ids, spec };
    (call.accept("volume", &object, command(change), volume_view)).await
}

pub(super) async fn vm_backup_delete(call: Call) -> Result<Reply, ApiError> {
    let host = call.context.host()?;
    super::trash::delete(call, ObjectKind::Backup, |id, task| {
        let backup = BackupId(id);
        command(BackupChange::Delete { backup, task, host })
    })
    .await
}

fn schedule_view(state: &State, id: Uuid) -> Option<BackupSchedule> {
    Some(state.backup_schedule_view(state.backup_schedule(BackupScheduleId(id))?))
}

fn schedule_of(call: &Call) -> Result<(BackupScheduleId, String), ApiError> {
    let (id, object) = call.target("schedule", |state, reference| {
        state.backup_schedule_ref(reference).map(|it| it.id.0)
    })?;
    Ok((BackupScheduleId(id), object))
}

pub(super) async fn backup_schedule_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| {
        let schedules = state.backup_schedules();
        schedules.map(|it| state.backup_schedule_view(it)).collect()
    })
}

pub(super) async fn backup_schedule_get(call: Call) -> Result<Reply, ApiError> {
    call.show("schedule", |state, reference| {
        Some(state.backup_schedule_view(state.backup_schedule_ref(reference)?))
    })
}

pub(super) async fn backup_schedule_create(call: Call) -> Result<Reply, ApiError> {
    let mut spec: BackupScheduleSpec = call.body()?;
    let scope = spec.scope.take();
    let zone = super::time_zones::rules(spec.time_zone.as_deref())?;
    let (schedule, object) = (BackupScheduleId::mint(), spec.name.to_string());
    save_schedule(
        call,
        &object,
        BackupChange::ScheduleCreate {
            schedule,
            spec,
            scope,
            zone,
        },
    )
    .await
}

pub(super) async fn backup_schedule_update(call: Call) -> Result<Reply, ApiError> {
    let (schedule, object) = schedule_of(&call)?;
    let mut spec: BackupScheduleSpec = call.body()?;
    let scope = spec.scope.take();
    let zone = super::time_zones::rules(spec.time_zone.as_deref())?;
    save_schedule(
        call,
        &object,
        BackupChange::ScheduleUpdate {
            schedule,
            spec,
            scope,
            zone,
        },
    )
    .await
}

pub(super) async fn backup_schedule_age_limit_set(call: Call) -> Result<Reply, ApiError> {
    let BackupAgeLimit { days, .. } = call.body()?;
    let (schedule, object) = schedule_of(&call)?;
    let change = BackupChange::ScheduleAgeLimit { schedule, days };
    save_schedule(call, &object, change).await
}

async fn save_schedule(call: Call, object: &str, change: BackupChange) -> Result<Reply, ApiError> {
    let (revision, outcome) = call.propose(object, command(change)).await?;
    let id = object_of(&outcome)?;
    let view = call.now("schedule", |state| schedule_view(state, id))?;
    Reply::json(&view, revision)
}

pub(super) async fn backup_schedule_run(call: Call) -> Result<Reply, ApiError> {
    let (schedule, object) = schedule_of(&call)?;
    let (vms, _) =
        call.look(|state| Some(state.scheduled_vms(state.backup_schedule(schedule)?).len()))?;
    let vms = vms.ok_or_else(|| not_found("schedule", &object))?;
    let ids = Vec::from_iter((0..vms).map(|_| (BackupId::mint(), TaskId::mint())));
    let change = BackupChange::ScheduleRun {
        schedule,
        due: None,
        ids: ids.clone(),
        zone: None,
    };
    let (revision, _) = call.propose(&object, command(change)).await?;
    let run = call.now("schedule", |state| {
        let backups = ids.iter().filter_map(|(id, _)| backup_view(state, id.0));
        Some(BackupScheduleRun {
            schedule: schedule_view(state, schedule.0)?,
            backups: backups.collect(),
            revision,
        })
    })?;
    Reply::json(&run, revision)
}

pub(super) async fn backup_schedule_delete(call: Call) -> Result<Reply, ApiError> {
    let (schedule, object) = schedule_of(&call)?;
    delete(call, &object, BackupChange::ScheduleDelete { schedule }).await
}
