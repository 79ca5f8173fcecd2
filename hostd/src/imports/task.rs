//! Repeats the work on one source VM until it has a result, and decides which problems end it.

use std::sync::Arc;
use std::time::Duration;

use api::FaultCode;
use api::ids::{ImportPlanId, ImportSourceId};
use api::import_plans::{ImportMethod, SHUTDOWN_TIMEOUT_DEFAULT};
use futures_util::future::BoxFuture;
use hostd_state::jobs::imports::{ImportChange, ImportReport};
use hostd_state::records::imports::{Entry, Work};
use hostd_state::{Fault, State};
use hostd_sys::timers;
use hostd_sys::{background, fault};
use hostd_vsphere::{Client, PowerState, Vm, VmState};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::faults::{Problem, Remedy};
use super::lineage::{self, Lineage};
use super::power::Shutdown;
use super::search::{self, Search, Wanted};
use super::{Imports, Session, identity};
use crate::cluster::ProposeError;

/// The first and the longest pause after a temporary problem.
pub(super) const RETRY_MIN: Duration = Duration::from_millis(250);
pub(super) const RETRY_MAX: Duration = Duration::from_secs(10);
/// How long a task tries to create a snapshot, or to open the disks of a stopped source.
const RETRY_WINDOW: Duration = Duration::from_secs(120);
/// A cutover without progress for this long is aborted.
pub(super) const STALL: Duration = Duration::from_secs(600);
const REPORT_PAUSE: Duration = Duration::from_secs(1);

/// Work that the state asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Job {
    pub(super) plan: ImportPlanId,
    index: usize,
    attempt: u32,
    work: Work,
}

/// A job in progress.
pub(super) struct Task {
    pub(super) imports: Arc<Imports>,
    job: Job,
    pub(super) source: ImportSourceId,
    /// As it was at the last [`Task::refresh`].
    pub(super) entry: Entry,
    pub(super) method: ImportMethod,
    pub(super) requires_snapshot: bool,
    pub(super) shutdown: Shutdown,
    /// Whether the server may have received this task's request for a shutdown or a snapshot.
    pub(super) has_requested: bool,
    search: Search,
    retrying_since: Option<Instant>,
    /// The problem that the task has last reported.
    shown: Option<Fault>,
}

pub(super) fn jobs(state: &State) -> Vec<Job> {
    let jobs = state.import_plans().flat_map(|plan| {
        let entries = plan.entries.iter().enumerate();
        entries.filter_map(move |(index, entry)| {
            Some(Job {
                plan: plan.id,
                index,
                attempt: entry.attempt,
                work: entry.work(state, plan)?,
            })
        })
    });
    jobs.collect()
}

pub(super) fn stalled(why: &str) -> Fault {
    let minutes = STALL.as_secs() / 60;
    let cause = format!("the cutover made no progress for {minutes} minutes: {why}");
    let next = "correct the cause, then repeat the cutover";
    fault(FaultCode::CutoverStalled, cause, next)
}

impl Task {
    pub(super) fn new(imports: &Arc<Imports>, job: Job) -> Option<Self> {
        imports.cluster.read(|state| {
            let plan = state.import_plan(job.plan)?;
            let entry = plan.entries.get(job.index)?;
            let seconds = plan.spec.shutdown_timeout_seconds;
            let timeout = Duration::from_secs(seconds.unwrap_or(SHUTDOWN_TIMEOUT_DEFAULT).into());
            let timeout = plan.spec.shut_down_sources.then_some(timeout);
            Some(Self {
                imports: imports.clone(),
                job,
                source: plan.source,
                entry: entry.clone(),
                method: entry.method(plan),
                requires_snapshot: plan.spec.require_snapshot == Some(true),
                shutdown: Shutdown::new(timeout, entry),
                has_requested: false,
                search: Search::default(),
                retrying_since: None,
                shown: None,
            })
        })
    }

    pub(super) async fn run(mut self) {
        let (mut pause, began) = (RETRY_MIN, Instant::now());
        let report = loop {
            let problem = match self.attempt().await {
                Ok(report) => break report,
                Err(problem) => problem,
            };
            if self.is_fatal(&problem) {
                break ImportReport::Failed(problem.fault);
            }
            if self.can_stall() && began.elapsed() >= STALL {
                break ImportReport::Failed(stalled(&problem.fault.cause));
            }
            if self.shown.as_ref() != Some(&problem.fault) {
                background::failed(&problem);
                warn!(%problem, "the import is waiting for its source");
            }
            // Without quorum, the next attempt reports it.
            if self.is_wanted() {
                let _ = self.show(problem.fault).await;
            }
            timers::pause(pause).await;
            pause = (pause * 2).min(RETRY_MAX);
            self.refresh();
        };
        if let ImportReport::Failed(fault)
        | ImportReport::Aborted(fault)
        | ImportReport::NoSnapshot(fault) = &report
        {
            background::failed(&fault.cause);
            warn!(cause = fault.cause, "a step of the import failed");
        }
        while let Err(error) = self.report(report.clone()).await {
            warn!(%error, "could not record the state of an import");
            sleep(REPORT_PAUSE).await;
            // A confirmation must be recent, so the next task repeats its checks.
            if matches!(error, ProposeError::Refused(_)) || report == ImportReport::Confirmed {
                return;
            }
        }
    }

    fn attempt(&mut self) -> BoxFuture<'_, Result<ImportReport, Problem>> {
        match self.job.work {
            Work::InspectSource => Box::pin(self.inspect_source()),
            Work::StopSource {
                may_shut_down,
                may_power_off,
                ..
            } => Box::pin(self.stop_source(may_shut_down, may_power_off)),
            Work::TakeSnapshot { is_final } => Box::pin(self.take_snapshot(is_final)),
            Work::MonitorSource { is_final: false } => Box::pin(self.monitor_source()),
            Work::MonitorSource { is_final: true } | Work::WatchSource => {
                Box::pin(self.watch_source())
            }
            Work::ConfirmSource => Box::pin(self.confirm_source()),
            Work::StartSource => Box::pin(self.start_source()),
        }
    }

    fn is_fatal(&self, problem: &Problem) -> bool {
        match self.job.work {
            Work::InspectSource | Work::StopSource { .. } | Work::StartSource => {
                problem.remedy != Remedy::Wait
            }
            // A failure would discard a warm copy, or halt the copy of a running guest.
            Work::TakeSnapshot { .. }
            | Work::MonitorSource { .. }
            | Work::WatchSource
            | Work::ConfirmSource => problem.ends_copy(),
        }
    }

    /// Whether waiting prolongs a warm cutover's downtime, or moves it to an unplanned time.
    fn can_stall(&self) -> bool {
        let is_cutover = match self.job.work {
            Work::StopSource { .. } => !self.shutdown.has_begun(),
            Work::TakeSnapshot { is_final } => is_final,
            work => work == Work::ConfirmSource,
        };
        is_cutover && self.method == ImportMethod::Warm
    }

    /// Whether the retry window is open. The first call opens it.
    pub(super) fn may_retry(&mut self) -> bool {
        let since = self.retrying_since.get_or_insert_with(Instant::now);
        since.elapsed() < RETRY_WINDOW
    }

    /// Reads the entry again, unless it belongs to a later job.
    pub(super) fn refresh(&mut self) {
        let entry = self.imports.cluster.read(|state| {
            let plan = state.import_plan(self.job.plan)?;
            plan.entries.get(self.job.index).cloned()
        });
        if let Some(entry) = entry.filter(|it| it.attempt == self.job.attempt) {
            self.entry = entry;
        }
    }

    pub(super) fn session(&self) -> Result<Session, Problem> {
        self.imports.session(self.source)
    }

    /// Reads the source VM, and reports if it has moved in the inventory.
    pub(super) async fn locate(&mut self, session: &Session) -> Result<Vm, Problem> {
        let has_copy = self.entry.vm.is_some();
        // An export has no readable descriptors, and a rollback starts even a changed source.
        let compares = self.method != ImportMethod::Export && self.job.work != Work::StartSource;
        let wanted = Wanted {
            vm: &self.entry.source,
            has_copy,
            snapshots: &self.entry.snapshots,
            identity: self.entry.identity.as_ref().filter(|_| compares),
        };
        let found = Box::pin(self.search.find(session, &wanted)).await;
        let vm = match has_copy {
            true => found.map_err(Problem::unless_missing)?,
            false => found?,
        };
        if search::follow(&mut self.entry.source, &vm) {
            info!(id = ?vm.id, "the source VM has moved in the inventory");
            let moved = ImportReport::Moved {
                id: vm.id.clone(),
                datacenter: vm.datacenter.clone(),
                instance_uuid: self.entry.source.instance_uuid,
            };
            self.report(moved).await?;
        }
        Ok(vm)
    }

    pub(super) async fn lineage(&self, client: &Client) -> Result<Lineage, Problem> {
        lineage::resolve(client, &self.entry.source, &self.entry.snapshots).await
    }

    /// Fails unless the source VM is known to be off. A power-on does not invalidate a warm copy.
    pub(super) fn is_still_off(&self, state: &VmState) -> Result<(), Problem> {
        if self.method == ImportMethod::Warm && state.connected && state.power != PowerState::Off {
            let cause = "the source VM was powered on during the cutover";
            let next = "repeat the cutover, and keep the source VM off";
            return Err(Problem::permanent(FaultCode::SourceRunning, cause, next));
        }
        identity::is_still_off(state)
    }

    /// Precedes each change to the source. A deposed leader may have missed a rollback or a retry.
    pub(super) async fn confirm_wanted(&self) -> Result<(), Problem> {
        self.imports.cluster.linearizable().await?;
        if !self.is_wanted() {
            // The same change makes the runner drop this task.
            let cause = "the import has changed";
            return Err(Problem::temporary(
                FaultCode::Unavailable,
                cause,
                "wait a moment",
            ));
        }
        Ok(())
    }

    fn is_wanted(&self) -> bool {
        let cluster = &self.imports.cluster;
        cluster.coordinator() == Some(self.imports.host) && cluster.read(jobs).contains(&self.job)
    }

    /// Shows what the import is waiting for.
    pub(super) async fn show(&mut self, fault: Fault) -> Result<(), ProposeError> {
        let problem = Some(fault);
        if self.shown != problem {
            let report = ImportReport::Waiting {
                problem: problem.clone(),
            };
            self.report(report).await?;
            self.shown = problem;
        }
        Ok(())
    }

    pub(super) async fn report(&self, report: ImportReport) -> Result<(), ProposeError> {
        let change = ImportChange::Report {
            plan: self.job.plan,
            entry: self.job.index as u32,
            attempt: self.job.attempt,
            host: self.imports.host,
            report: report.bounded(),
        };
        self.imports.propose(change).await
    }
}
