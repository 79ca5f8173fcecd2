//! Restores one disk of a backup to a new volume.
//!
//! The volume stays in the phase `Creating` until its job has filled it, and is deleted if the job
//! fails.

use api::backups::{BackupDiskRestore, VmBackupDisk};
use api::ids::{BackupId, HostId, TaskId, VolumeId};
use api::names::Ref;
use api::pools::PoolPhase;
use api::volumes::{VolumeCreate, VolumePhase};
use serde::{Deserialize, Serialize};

use crate::jobs::backups::{catalog, free_name, jobs, reports};
use crate::records::backups::{DiskRestore, Job, Work};
use crate::records::{Fault, Outcome, Refused, Report, State, VolumeRecord};
use crate::rules::placement;
use crate::transitions::{Step, volumes};

/// The fresh IDs of a request that makes a volume of a backup's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct BackupDiskIds {
    /// The request's task.
    pub task: TaskId,
    /// The new volume.
    pub volume: VolumeId,
    /// The task that allocates the volume.
    pub volume_task: TaskId,
}

/// A disk of a readable backup.
pub(super) fn disk_of(state: &State, id: BackupId, index: u32) -> Result<VmBackupDisk, Refused> {
    let (backup, stored) = catalog::readable(state, id)?;
    let disks = &stored.contents.disks;
    disks.get(index as usize).cloned().ok_or_else(|| {
        Refused::invalid(
            format!("backup `{}` has no disk {index}", backup.name),
            format!("the backup has {} disks, numbered from 0", disks.len()),
        )
    })
}

pub(super) fn check_destination(pool: Option<&Ref>, local: bool) -> Result<(), Refused> {
    match local && pool.is_some() {
        false => Ok(()),
        true => Err(Refused::invalid(
            "`pool` and `local` cannot be combined",
            "specify one of them",
        )),
    }
}

pub(crate) fn request(
    step: &mut Step<'_>,
    backup: BackupId,
    ids: BackupDiskIds,
    near: HostId,
    request: &BackupDiskRestore,
) -> Result<Outcome, Refused> {
    let state = &*step.state;
    check_destination(request.pool.as_ref(), request.local)?;
    let disk = disk_of(state, backup, request.disk)?;
    let target = catalog::readable(state, backup)?.0.target;
    // By default the volume goes where the original is, so that the same VM can attach it.
    let original = state.volume(disk.volume);
    let pool = original.map_or(disk.pool, |it| it.pool);
    let pool = pool.and_then(|id| state.pool(id));
    let pool = pool.filter(|it| it.phase == PoolPhase::Ready && !request.local);
    let pool = (request.pool.clone()).or(pool.map(|it| Ref::Id(it.id.0)));
    let host = original.and_then(|it| state.host(it.host));
    let host = host.filter(|it| pool.is_none() && placement::serves(it).is_ok());
    let name =
        (request.name.clone()).unwrap_or_else(|| free_name(&disk.name, "restored", &state.volumes));
    let spec = VolumeCreate {
        host: (request.host.clone()).or(host.map(|it| Ref::Id(it.id.0))),
        pool,
        encrypted: state.restores_encrypted(&disk)?,
        ..VolumeCreate::empty(name, disk.size)
    };
    let work = Work::RestoreDisk(DiskRestore {
        backup,
        disk: request.disk,
        volume: ids.volume,
        is_allocated: false,
    });
    step.atomically(|step| {
        volumes::create(step, ids.volume, ids.volume_task, near, &spec)?;
        let host = volumes::get(step, ids.volume)?.host;
        jobs::submit(step, Job::new(ids.task, host, target, work)).map(drop)
    })?;
    Ok(Outcome::task(ids.volume.0, ids.task))
}

/// Handles a report on a volume that a job is to fill. Returns false for any other volume.
pub(super) fn volume_observed(step: &mut Step<'_>, volume: &VolumeRecord, report: &Report) -> bool {
    let Some((job, plan)) = step.state.disk_restore_to(volume.id) else {
        return false;
    };
    let (mut job, mut plan) = (job.clone(), *plan);
    match report {
        Report::Ready => {
            plan.is_allocated = true;
            job.work = Work::RestoreDisk(plan);
            step.state.backups.jobs.insert(job.task, job);
            let mut volume = volume.clone();
            if let Some(task) = volume.task.take() {
                step.task_succeeded(task);
            }
            step.put_volume(volume);
        }
        Report::Failed(fault) => reports::fail(step, &job, fault),
        Report::Progress(_) => {}
    }
    true
}

pub(crate) fn finish(step: &mut Step<'_>, plan: &DiskRestore) -> Result<(), Refused> {
    let mut volume = volumes::get(step, plan.volume)?;
    if volume.phase != VolumePhase::Creating {
        return Err(Refused::wrong_phase(
            format!("volume `{}` failed during the restore", volume.name),
            "check the pool, then repeat the restore",
        ));
    }
    volume.phase = VolumePhase::Ready;
    step.put_volume(volume);
    Ok(())
}

/// Deletes a volume that no VM has, and frees its name for another attempt.
pub(crate) fn roll_back(step: &mut Step<'_>, id: VolumeId, fault: &Fault) {
    let Some(mut volume) = step.state.volume(id).cloned() else {
        return;
    };
    if volume.phase == VolumePhase::Deleting {
        return;
    }
    if let Some(task) = volume.task.take() {
        step.task_failed(task, fault.error());
    }
    volume.name = step.within(step.state.volumes.project(id.0), |step| {
        free_name(&volume.name, "incomplete", &step.state.volumes)
    });
    (volume.phase, volume.on_demand) = (VolumePhase::Deleting, None);
    step.put_volume(volume);
}

/// Deletes a temporary volume once no VM has it and nothing works on it. Returns whether the
/// volume is gone or being deleted.
pub(crate) fn discard(step: &mut Step<'_>, id: VolumeId) -> bool {
    if (step.state.volume(id)).is_none_or(|it| it.phase == VolumePhase::Deleting) {
        return true;
    }
    let Some(mut volume) = super::unused(step.state, id) else {
        return false;
    };
    (volume.phase, volume.on_demand) = (VolumePhase::Deleting, None);
    volume.condition = None;
    step.put_volume(volume);
    true
}
