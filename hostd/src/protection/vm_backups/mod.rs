//! Runs this host's backup jobs and, on the leader, the backup schedules.
//!
//! The state machine decides which job may start; see [`hostd_state::jobs::backups`]. Each job opens the
//! repository in a `session`, and does its blocking work on threads of its own, so a lost target
//! blocks nothing else. The cluster configuration backup is [`crate::protection::configuration_backup`].

mod scheduler;

mod limits;
pub(super) mod session;

mod firmware;
mod folders;
pub(super) mod manifest;

mod configuration;
mod create;
mod inventory;
mod maintenance;
pub(super) mod restore;
mod source;

pub mod readers;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::ids::{HostId, TaskId};
use api::units::{Millis, Percent};
use api::{ApiError, FaultCode};
use hostd_backup::{Progress, Wait};
use hostd_state::jobs::backups::{BackupChange, JobReport, JobResult};
use hostd_state::records::backups::{Job, Work};
use hostd_state::{Command, Fault, Meta};
use hostd_sys::background;
use hostd_sys::fault;
use tokio::time::sleep;
use tracing::{debug, info, warn};

pub(crate) use self::source::BackupSources;
use crate::cluster::tls::TlsIdentity;
use crate::cluster::{Cluster, ProposeError};
use crate::loops::{Driver, Pacer, table};
use crate::outbound::download::Loopback;
use crate::peers::OtherHosts;
use crate::protection::points_in_time::PointsInTime;
use crate::protection::sites;
use crate::storage::mounts::Mounts;
use crate::storage::pools::HostVolumes;
use crate::workers::Workers;

/// The pause before a report or a transient failure is retried.
pub(super) const RETRY: Duration = Duration::from_secs(1);
/// Each progress report is a log entry.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// What a host needs to run backup jobs.
pub(crate) struct Backups {
    pub(crate) cluster: Cluster,
    pub(crate) host: HostId,
    pub(crate) volumes: HostVolumes,
    pub(crate) points_in_time: Arc<PointsInTime>,
    pub(crate) mounts: Arc<dyn Mounts>,
    /// The data partition, below which NFS targets are mounted.
    pub(crate) data: PathBuf,
    pub(crate) data_reserve_percent: u64,
    pub(crate) loopback: Loopback,
    pub(crate) limits: limits::Limits,
    pub(crate) others: Arc<dyn OtherHosts>,
    pub(crate) tls: TlsIdentity,
    pub(crate) sites: sites::KnownSites,
}

/// Stops a job's threads when the job's future is dropped.
pub(super) struct CancelOnDrop(pub(super) Arc<Progress>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl Backups {
    /// The local state must be current, as it is after the host's registration.
    pub(crate) fn start_loops(self: &Arc<Self>, driver: &mut Driver) {
        self.unmount_leftovers();
        driver.start(&table::BACKUPS, self.clone(), Self::run_jobs);
        driver.start(&table::BACKUP_INVENTORY, self.clone(), Self::run_inventory);
        driver.start(&table::SITE_REPLICATION, self.clone(), Self::run_sites);
        driver.start(&table::BACKUP_SCHEDULES, self.clone(), scheduler::run);
    }

    async fn run_jobs(self: Arc<Self>, mut pacer: Pacer) {
        let mut workers = Workers::<TaskId>::new();
        pacer.follow(self.cluster.watch());
        loop {
            pacer.next().await;
            let (started, next) = self.cluster.read(|state| {
                self.limits.update(state);
                let own = state.backup_jobs().filter(|job| job.host == self.host);
                let started = own.filter(|job| job.started).map(|job| job.task);
                let next = state.next_backup_job(self.host).cloned();
                (started.collect::<Vec<_>>(), next)
            });
            workers.abort_unless(|task| started.contains(task));
            workers.reap();
            for task in started {
                workers.spawn(task, self.clone().recover(task));
            }
            if let Some(job) = next {
                let task = job.task;
                if let Err(error) = self.propose(task, JobReport::Started(self.host)).await {
                    background::failed(&error);
                    pacer.hold(RETRY);
                } else {
                    workers.spawn(task, self.clone().supervise(job));
                    pacer.pause(Duration::ZERO);
                }
            }
        }
    }

    /// Ends a job that was started by an earlier daemon, or whose future has panicked.
    async fn recover(self: Arc<Self>, task: TaskId) {
        let result = match self.committed_restore(task) {
            Some(plan) => self.write_firmware(&plan).await,
            None => Err(fault(
                FaultCode::Unavailable,
                "the task was interrupted because the host's daemon restarted",
                "repeat the request; existing backups are not affected",
            )),
        };
        self.conclude(task, result).await;
    }

    async fn supervise(self: Arc<Self>, job: Job) {
        info!(task = %job.task, target = %job.target, "backup task started");
        let guard = CancelOnDrop(Arc::default());
        let result = tokio::select! {
            result = self.perform(&job, guard.0.clone()) => result,
            never = self.report_progress(&job, &guard.0) => match never {},
        };
        drop(guard);
        self.conclude(job.task, result).await;
    }

    async fn perform(&self, job: &Job, progress: Arc<Progress>) -> Result<JobResult, Fault> {
        (self.cluster).read(|state| state.check_site_version(job.target))?;
        let session = self.open_session(job, progress).await?;
        let site = (self.cluster).read(|state| Some(state.site_of_target(job.target)?.inbound));
        let is_inbound = site == Some(job.target);
        // Retention must not count a backup that is gone.
        if site.is_none() && self.needs_inventory(job, &session).await? {
            self.take_inventory(job.target, &session, BTreeSet::new())
                .await?;
        }
        match &job.work {
            // Only points that were offered and checked enter the catalog.
            Work::Scan { .. } if site.is_some() => {
                (session.run(|it, progress| it.extend_object_locks(true, progress))).await?;
                Ok(JobResult::Scanned {
                    repository: session.repository_id(),
                    missing: Vec::new(),
                    ignored: 0,
                })
            }
            Work::Scan { .. } => self.scan(job, &session).await,
            Work::Backup {
                backup,
                vm,
                full,
                quiesce,
            } => {
                let request = create::Request {
                    task: job.task,
                    backup: *backup,
                    vm: *vm,
                    target: job.target,
                    full: *full,
                    quiesce: *quiesce,
                };
                match self.back_up(request, &session).await {
                    Err(full) if full.code == FaultCode::Exhausted && site.is_some() => {
                        Err(Fault {
                            next: "free space, or raise the quota at the receiving site".to_owned(),
                            ..full
                        })
                    }
                    result => result,
                }
            }
            Work::Verify { backup, .. } => self.verify(*backup, &session).await,
            Work::Restore(plan) => self.restore(job.task, plan, session).await,
            Work::RestoreDisk(plan) => self.restore_disk(plan, &session).await,
            Work::Delete { backups } => self.delete(job.target, backups, &session).await,
            Work::Configuration => self.save_configuration(&session).await,
            Work::Prune if is_inbound => self.prune_inbound(job.target, &session).await,
            Work::Prune => maintenance::prune(&session).await,
        }
    }

    async fn report_progress(&self, job: &Job, progress: &Progress) -> Infallible {
        // A restore learns its total one disk at a time.
        let disks_bytes = self.cluster.read(|state| {
            let stored = state.backup(job.restore()?.backup)?.stored.as_ref()?;
            let sizes = stored.contents.disks.iter();
            Some(sizes.filter_map(|disk| disk.size.bytes()).sum())
        });
        let mut reported = 0;
        loop {
            sleep(PROGRESS_INTERVAL).await;
            let total = progress.total_bytes().max(disks_bytes.unwrap_or(0)).max(1);
            let percent =
                (u128::from(progress.done_bytes()) * 100 / u128::from(total)).min(99) as u8;
            let report = JobReport::Progress(Percent(percent));
            // The job continues without quorum.
            if percent > reported && self.propose(job.task, report).await.is_ok() {
                reported = percent;
            }
            let why = progress.wait().map(wait_fault);
            crate::reconcile::report_wait(&self.cluster, Some(job.task), why).await;
        }
    }

    async fn conclude(&self, task: TaskId, result: Result<JobResult, Fault>) {
        let report = match result {
            Ok(result) => {
                info!(%task, "backup task succeeded");
                let next = TaskId::mint();
                JobReport::Succeeded { result, next }
            }
            Err(fault) => {
                background::failed(&fault.cause);
                warn!(%task, cause = fault.cause, "backup task failed");
                JobReport::Failed(fault)
            }
        };
        self.report(task, report).await;
    }

    /// Retries until the cluster has applied or refused the report.
    async fn report(&self, task: TaskId, report: JobReport) {
        while let Err(error) = self.propose(task, report.clone()).await {
            debug!(%task, %error, "a backup report was not applied");
            if matches!(error, ProposeError::Refused(_)) {
                return;
            }
            sleep(RETRY).await;
        }
    }

    async fn propose(&self, task: TaskId, report: JobReport) -> Result<(), ProposeError> {
        propose(&self.cluster, BackupChange::Report { task, report }).await
    }
}

async fn propose(cluster: &Cluster, change: BackupChange) -> Result<(), ProposeError> {
    let command = Command::Backup {
        change: Box::new(change),
    };
    let meta = Meta::host(Millis::now());
    cluster.propose(meta, command).await.map(drop)
}

fn wait_fault(wait: Wait) -> Fault {
    match wait {
        Wait::Lock(holder) => fault(
            FaultCode::RepositoryLocked,
            format!("the backup repository is locked by {holder}"),
            "the task continues when the lock is released; the lock of a lost host ends when that \
             host has rebooted, or after 30 minutes",
        ),
        Wait::Server(cause) => fault(
            FaultCode::TargetUnreachable,
            format!("requests to the backup target fail: {cause:.400}"),
            "check the backup server and the network; the host keeps trying",
        ),
        other => fault(
            FaultCode::Deferred,
            format!("{other:?}"),
            "the host keeps trying",
        ),
    }
}

pub(super) fn refusal(error: impl Into<ApiError>) -> Fault {
    let error = error.into();
    fault(error.code.into(), error.message, &error.hint)
}

/// The fault of a job whose objects were removed while it ran.
pub(super) fn superseded() -> Fault {
    fault(
        FaultCode::WrongPhase,
        "the VM or backup changed during the task",
        "repeat the request",
    )
}
