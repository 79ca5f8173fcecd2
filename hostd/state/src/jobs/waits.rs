//! Explains what a running task, or a VM in a transitional phase, waits for.
//!
//! Most waits follow from the state, and are derived when somebody asks. A task stores only those
//! that its host reports, and those whose beginning nothing else records.

use api::FaultCode;
use api::condition::Condition;
use api::ids::{HostId, ImageId, ImportPlanId, NetworkId, PoolId, VmId, VolumeId};
use api::tasks::{Task, TaskKind, TaskPhase};
use api::units::Millis;
use api::vms::VmPhase;

use crate::jobs::backups::jobs::Delay;
use crate::records::backups::{Job, Work as BackupWork};
use crate::records::presence::Missing;
use crate::records::tasks::Work;
use crate::records::vms::StopMode;
use crate::records::vms::changes::PlugHow;
use crate::records::{Fault, Problem, Refused, State, VmRecord, VolumeRecord};
use crate::rules::backups::evacuation_condition;
use crate::rules::conflicts::Operation;
use crate::rules::sites::has_result;
use crate::rules::vms::evacuation;
use crate::transitions::tasks::kind_of;

const CONTINUES: &str = "the task continues automatically";

impl State {
    /// A task as the API shows it.
    pub fn task_view(&self, task: &Task) -> Task {
        let mut view = task.clone();
        view.kind = kind_of(task);
        view.title.get_or_insert_with(|| task.kind.title());
        view.paused =
            (self.running_update()).is_some_and(|(_, it)| it.task == task.id && it.paused);
        view.waiting = self.task_wait(task).map(Box::new);
        if let TaskPhase::Failed { error } = &mut view.phase {
            (view.cancelled, error.remedy) = (error.is_cancellation(), error.remedy());
        }
        view
    }

    /// What a VM that is starting, stopping, suspending or being deleted waits for.
    pub fn vm_wait(&self, vm: &VmRecord) -> Option<Condition> {
        let began = vm.changing_since?;
        let own = || match vm.phase {
            VmPhase::Starting => (self.vm_condition(vm))
                .or_else(|| conflict(self.ready_for(Operation::Launch, vm), began)),
            VmPhase::Stopping if vm.stop != Some(StopMode::Kill) => Some(waits(
                FaultCode::WaitsForGuest,
                "the guest has not shut down yet",
                match vm.stop {
                    Some(StopMode::Request { .. }) => {
                        "wait, or cut the power with `lqx vm power-off`"
                    }
                    _ => "the VM is powered off at the timeout, or by `lqx vm power-off`",
                },
                began,
            )),
            VmPhase::Deleting if vm.snapshots.work.is_none() && !vm.snapshots.taken.is_empty() => {
                let merges = self.ready_for(Operation::MergeSnapshots, vm);
                conflict(merges.and_then(|()| self.can_merge_all(vm)), began)
            }
            _ => None,
        };
        let reported = || (vm.tasks.iter()).find_map(|it| stored(self.task(*it)?));
        (self.host_wait(vm.host).or_else(own))
            .or_else(|| self.disks_wait(vm))
            .or_else(reported)
    }

    fn task_wait(&self, task: &Task) -> Option<Condition> {
        if task.phase != TaskPhase::Running {
            return None;
        }
        let job = self.jobs.get(&task.id);
        let of_job = job.and_then(|it| self.job_wait(task, &it.work));
        let children = job.into_iter().flat_map(|it| &it.children.running);
        let mut children = children.filter_map(|id| self.task(*id));
        let derived = match self.backup_job(task.id) {
            Some(job) => self.backup_wait(task, job),
            None => of_job.or_else(|| self.object_wait(task)),
        };
        let mut wait = (derived.or_else(|| stored(task)))
            .or_else(|| children.find_map(|it| self.task_wait(it)))?;
        // A problem can be older than the task that meets it.
        wait.since = wait.since.max(task.created_at);
        Some(wait)
    }

    fn job_wait(&self, task: &Task, work: &Work) -> Option<Condition> {
        match work {
            Work::HostEvacuation(_) => {
                let host = self.host(HostId(task.object))?;
                let mode = host.maintenance.as_ref()?;
                if evacuation::left(self, host.id).any(|it| it.migrations.active.is_some()) {
                    return None;
                }
                let (vm, mut wait) = match evacuation::left(self, host.id).next() {
                    Some(vm) => (vm, evacuation::why(self, vm, host.id, mode)),
                    None => (self.vms().filter(|it| it.host == host.id))
                        .find_map(|vm| Some((vm, evacuation_condition(self, vm, mode.since)?)))?,
                };
                wait.cause = format!("VM `{}`: {}", vm.name, wait.cause);
                Some(wait)
            }
            Work::Recovery => {
                let run = self.recovery_runs().find(|it| it.report.task == task.id)?;
                let mut open = run.report.vms.iter().filter(|it| !has_result(it));
                open.find_map(|vm| {
                    let cause = format!("VM `{}`: {}", vm.name, vm.message.as_ref()?);
                    Some(waits(
                        FaultCode::WaitsForVm,
                        cause,
                        CONTINUES,
                        vm.phase_since,
                    ))
                })
            }
            Work::Import(indexes) => {
                let plan = self.import_plan(ImportPlanId(task.object))?;
                let entries = indexes.iter().filter_map(|it| plan.entries.get(*it));
                let mut open =
                    entries.filter(|it| super::imports::job::kind(it) == Some(task.kind));
                open.find_map(|entry| {
                    let mut wait = entry.condition.clone()?;
                    wait.cause = format!("VM `{}`: {}", entry.name, wait.cause);
                    Some(wait)
                })
            }
            Work::Settling(objects) => objects.iter().find_map(|id| match self.vm(VmId(*id)) {
                Some(vm) => (self.vm_wait(vm))
                    .or_else(|| stored(self.task(vm.snapshots.work.as_ref()?.task)?)),
                None => self.volume_wait(self.volume(VolumeId(*id))?, task),
            }),
            Work::Purge(objects) => objects.iter().find_map(|id| {
                let volume = || Some(self.volume(VolumeId(*id))?.host);
                let host = self.vm(VmId(*id)).map(|it| it.host).or_else(volume)?;
                self.host_wait(host).filter(|_| self.is_purging(*id))
            }),
            Work::Verification | Work::NewVm(_) | Work::ClusterUpdate => None,
        }
    }

    fn backup_wait(&self, task: &Task, job: &Job) -> Option<Condition> {
        if job.started || self.host_wait(job.host).is_some() {
            return self.host_wait(job.host);
        }
        let cause = match self.delay_of(job)? {
            Delay::Vm(refused) => return conflict(Err(refused), task.created_at),
            Delay::Volumes => {
                let volumes = match &job.work {
                    BackupWork::RestoreDisk(plan) => std::slice::from_ref(&plan.volume),
                    _ => &job.restore()?.volumes,
                };
                return (volumes.iter()).find_map(|it| self.volume_wait(self.volume(*it)?, task));
            }
            Delay::Queue => "the host already runs as many backup tasks as it may".to_owned(),
            Delay::Job(other) => {
                let (id, title) = (other.task, other.subject().0.title());
                format!("task {id} ({title}) goes first")
            }
            Delay::TargetMove => "the backup target's location is being changed".to_owned(),
            Delay::Copy => "an instant restore still reads from the backup target".to_owned(),
            Delay::Reader => "a user is reading files from a backup on the target".to_owned(),
            Delay::Replication => "a recovery point is being transferred".to_owned(),
        };
        Some(waits(FaultCode::Queued, cause, CONTINUES, task.created_at))
    }

    fn object_wait(&self, task: &Task) -> Option<Condition> {
        let id = task.object;
        if let Some(vm) = self.vm(VmId(id)) {
            let is_removal =
                (vm.plugs.iter()).any(|it| it.task == task.id && it.how == PlugHow::Remove);
            let release = is_removal.then(|| {
                let cause = "the guest has not released the device yet";
                waits(FaultCode::WaitsForGuest, cause, CONTINUES, task.created_at)
            });
            return (self.vm_wait(vm).or_else(|| self.host_wait(vm.host)))
                .or_else(|| self.disks_wait(vm))
                .or(release);
        } else if let Some(volume) = self.volume(VolumeId(id)) {
            return self.volume_wait(volume, task);
        } else if let Some(image) = self.image(ImageId(id)) {
            return self
                .host_wait(image.host)
                .or_else(|| image.condition.clone());
        }
        match task.kind {
            TaskKind::TemplateCreate => {
                let template = self.templates().find(|it| it.id.0 == id)?;
                let capture = template.capture.as_ref()?;
                let mut volumes = capture.volumes.iter().filter_map(|it| self.volume(*it));
                (self.host_wait(capture.host))
                    .or_else(|| volumes.find_map(|it| self.volume_wait(it, task)))
            }
            TaskKind::NetworkCreate => self.hosts_wait(&self.network(NetworkId(id))?.missing),
            TaskKind::PoolCreate => self.hosts_wait(&self.pool(PoolId(id))?.missing),
            TaskKind::PoolDelete | TaskKind::PoolDisksChange | TaskKind::PoolRecover => {
                self.host_wait(self.pool(PoolId(id))?.kind.host()?)
            }
            _ => None,
        }
    }

    fn volume_wait(&self, volume: &VolumeRecord, task: &Task) -> Option<Condition> {
        let host = volume.moving.as_ref().map_or(volume.host, |it| it.host);
        let to = volume.moving.as_ref().and_then(|it| it.to);
        let queued = self.is_move_queued(volume.id).then(|| {
            let cause = "another volume of the VM is being moved";
            waits(FaultCode::Queued, cause, CONTINUES, task.created_at)
        });
        (self.host_wait(host))
            .or_else(|| self.pool_wait(volume.pool, host))
            .or_else(|| self.pool_wait(to, host))
            .or_else(|| self.creation_key_condition(volume))
            .or_else(|| self.move_awaits_key(volume))
            .or(queued)
    }

    fn disks_wait(&self, vm: &VmRecord) -> Option<Condition> {
        let mut volumes = vm.disks.iter().filter_map(|it| self.volume(it.volume));
        volumes.find_map(|it| self.pool_wait(it.pool, vm.host))
    }

    fn pool_wait(&self, pool: Option<PoolId>, host: HostId) -> Option<Condition> {
        let pool = self.pool(pool?)?;
        let mut wait = pool.missing.get(&host)?.clone()?;
        wait.cause = format!("pool `{}`: {}", pool.name, wait.cause);
        Some(wait)
    }

    fn hosts_wait(&self, missing: &Missing) -> Option<Condition> {
        missing.keys().find_map(|it| self.host_wait(*it))
    }

    fn host_wait(&self, host: HostId) -> Option<Condition> {
        let host = self.host(host)?;
        let since = host.silent_since?;
        let cause = format!("host `{}` is unreachable", host.name);
        let next = "restore the host, or remove it from the cluster";
        Some(waits(FaultCode::HostUnreachable, cause, next, since))
    }
}

/// What the cluster update waits for.
pub(super) fn of_update(state: &State) -> Option<Fault> {
    let (_, run) = state.running_update()?;
    if run.paused {
        let next = "resume or cancel the update";
        return Some(Fault::new(FaultCode::Paused, "the update is paused", next));
    }
    let host = run.current()?;
    let cause = format!("host `{}`: {}", host.name, host.note.as_ref()?);
    Some(Fault::new(FaultCode::WaitsForHost, cause, CONTINUES))
}

fn stored(task: &Task) -> Option<Condition> {
    task.waiting.as_deref().cloned()
}

fn conflict(verdict: Result<(), Refused>, since: Millis) -> Option<Condition> {
    Some(
        verdict
            .err()?
            .condition(FaultCode::WaitsForOperation, since),
    )
}

fn waits(code: FaultCode, cause: impl Into<String>, next: &str, since: Millis) -> Condition {
    Fault::new(code, cause, next).condition(since)
}
