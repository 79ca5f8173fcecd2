//! Shared pools: mounted on this host, and looked after.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::Duration;

use api::FaultCode;
use api::ids::{HostId, PoolId, TaskId, VmId};
use api::pools::{Medium, PoolKind, PoolPhase, PoolStatus};
use api::tasks::TaskPhase;
use futures_util::future::join_all;
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::jobs::survey::SurveyChange;
use hostd_state::records::pools::PoolRecord;
use hostd_state::transitions::pools::lvm::{DiskProgress, LvmChange};
use hostd_state::{Command, Fault, Feature, Report, State};
use tokio::time::Instant;
use tracing::{error, info, warn};

use super::settled::Settled;
use super::{Agreed, HostBackends, IDLE, Reconciler, RoundError};
use crate::storage::counter::CounterPlan;
use crate::storage::passes;
use crate::storage::shared::PoolPlan;
use crate::vms::BackendTypes;
use crate::vms::Launcher;

/// How often a pool is looked at: nobody tells that a server is away, or back.
const LOOK: Duration = Duration::from_secs(5);

/// For so long VMs stand that could run where their pool is reached: a cable may only have been moved.
const PATIENCE: Duration = Duration::from_secs(60);
/// And for so long if no host reached it meanwhile: when their server is back, some find it minutes later than others.
const PATIENCE_AFTER_ALL: Duration = Duration::from_secs(600);
/// How long the probes of a new replicated pool may fail before its creation does.
const CREATION_RETRIES: Duration = Duration::from_secs(120);
/// The same for a pool on a SAN, whose wrong address should be reported soon.
const SAN_CREATION_RETRIES: Duration = Duration::from_secs(15);

/// Wanted pools and what is mounted.
#[derive(Debug)]
pub struct PoolLoop<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
    pub(super) alone: Alone,
    /// When the probes of a new pool began to fail.
    pub(super) failing: Mutex<BTreeMap<PoolId, Instant>>,
    /// The healthy file pools at their last probe, and whether each excludes old releases.
    pub(super) settled: Settled<Vec<(WantedPool, bool)>>,
}

/// A pool, as far as it matters here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WantedPool {
    /// Its phase on this host.
    pub phase: PoolPhase,
    /// Why it is not well here, as it was told.
    pub told: Option<String>,
    /// Other hosts reach it.
    pub elsewhere: bool,
    /// VMs here that need it could run on one of those.
    pub sorely_missed: bool,
    /// What it shall be.
    pub plan: PoolPlan,
}

/// From when on this host is taken to have lost pools that others have.
pub(super) type Alone = Mutex<BTreeMap<PoolId, Instant>>;

/// What there is to do.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::large_enum_variant)] // A round plans only a few steps.
pub enum Step {
    /// Mount it or see how it is; report if that is news.
    Ensure(WantedPool),
    /// Give it up, and say so if somebody waits for that.
    GiveUp(PoolId, bool),
}

/// The pools this host shall have.
pub fn wanted(state: &State, host: HostId) -> Vec<WantedPool> {
    let told = |pool: &PoolRecord| {
        let condition = pool.missing.get(&host)?.as_ref()?;
        Some(condition.cause.clone())
    };
    let pools = state.pools();
    pools
        .map(|pool| WantedPool {
            phase: pool.phase_on(host),
            told: told(pool),
            elsewhere: state
                .hosts()
                .any(|other| other.is_up() && pool.phase_on(other.id) == PoolPhase::Ready),
            sorely_missed: !state.stuck_on(host, pool.id).is_empty(),
            plan: PoolPlan {
                pool: pool.id,
                kind: pool.kind.clone(),
                founded: pool.founded,
            },
        })
        .collect()
}

/// From what is wanted and what there is to what is to be done.
pub fn plan(want: &[WantedPool], have: &[PoolId]) -> Vec<Step> {
    let known = |pool: &PoolId| want.iter().any(|want| want.plan.pool == *pool);
    let unknown = have.iter().filter(|pool| !known(pool));
    let unknown = unknown.map(|pool| Step::GiveUp(*pool, false));
    let wanted = want.iter().map(|want| match want.phase {
        PoolPhase::Deleting => Step::GiveUp(want.plan.pool, true),
        PoolPhase::Creating | PoolPhase::Ready | PoolPhase::Failed => Step::Ensure(want.clone()),
    });
    unknown.chain(wanted).collect()
}

/// What to report of a look, if it is news.
fn news(want: &WantedPool, outcome: Result<(), Fault>) -> Option<Report> {
    match (outcome, want.phase) {
        (Ok(()), PoolPhase::Ready) => None,
        (Ok(()), _) => Some(Report::Ready),
        (Err(fault), PoolPhase::Failed) if want.told.as_ref() == Some(&fault.cause) => None,
        (Err(fault), _) => Some(Report::Failed(fault)),
    }
}

/// Whether to probe again instead of reporting a failure, which would fail the pool's creation.
/// A busy host can miss the new daemons of a replicated pool, and a link to a SAN can stall.
fn is_retried(
    failing: &Mutex<BTreeMap<PoolId, Instant>>,
    want: &WantedPool,
    fault: &Fault,
    now: Instant,
) -> bool {
    let patience = match want.plan.kind {
        _ if want.phase != PoolPhase::Creating => return false,
        PoolKind::Replicated(_) => CREATION_RETRIES,
        PoolKind::SharedLun(_) | PoolKind::Iscsi(_) if passes(fault) => SAN_CREATION_RETRIES,
        _ => return false,
    };
    let mut failing = failing.lock().unwrap_or_else(PoisonError::into_inner);
    now < *failing.entry(want.plan.pool).or_insert(now) + patience
}

/// Whether a change in the measurements is worth a log entry.
fn differs(old: &PoolStatus, new: &PoolStatus) -> bool {
    old.used_percent() != new.used_percent()
        || old.array_free_percent() != new.array_free_percent()
        || old.total_bytes.abs_diff(new.total_bytes) > old.total_bytes / 100
        || (old.metadata_percent, &old.warning, &old.luns)
            != (new.metadata_percent, &new.warning, &new.luns)
}

/// Whether the state lacks this progress of a change of disks.
fn is_unreported(state: &State, task: TaskId, progress: &DiskProgress) -> bool {
    let running = state.task(task).filter(|it| it.phase == TaskPhase::Running);
    running.is_some_and(|task| match progress {
        DiskProgress::Running(percent) => *percent > task.progress,
        _ => true,
    })
}

/// Whether this host has been without a pool for long that others reach.
fn lost_for_long(alone: &Alone, want: &WantedPool, is_here: bool, now: Instant) -> bool {
    let mut alone = alone.lock().unwrap_or_else(PoisonError::into_inner);
    let pool = want.plan.pool;
    if is_here {
        alone.remove(&pool);
    } else if !want.elsewhere {
        alone.insert(pool, now + PATIENCE_AFTER_ALL);
    } else {
        return now >= *alone.entry(pool).or_insert(now + PATIENCE);
    }
    false
}

/// Fails over the VMs of a lost pool, except the `working` ones. A shared-LUN pool moves all or
/// none, because its fence would kill the remaining VMs.
fn evacuation(state: &State, pool: PoolId, host: HostId, working: &[VmId]) -> Option<Command> {
    let mut vms = state.stuck_on(host, pool);
    vms.retain(|vm| !working.contains(vm));
    let fences_host = state.pool(pool)?.datastore.is_some();
    if vms.is_empty() {
        None
    } else if working.is_empty() || fences_host {
        Some(Command::PoolLost { pool, host })
    } else {
        Some(Command::PoolLostFor { pool, host, vms })
    }
}

impl<A: Agreed, B: BackendTypes> PoolLoop<A, B> {
    async fn report_former_id(&self, pool: PoolId) -> Result<(), RoundError> {
        let former_id = self.backends.volumes.former_id(pool);
        let differs = |state: &State| {
            state.has(Feature::FormerPools)
                && state.pool(pool).is_some_and(|it| it.former_id != former_id)
        };
        if self.agreed.read(differs) {
            let change = StorageChange::FormerId { pool, former_id };
            self.agreed.report(Command::Storage { change }).await?;
        }
        Ok(())
    }

    async fn perform(&self, step: Step) -> Result<(), RoundError> {
        let host = self.host;
        match step {
            Step::Ensure(want) => {
                let pool = want.plan.pool;
                let outcome = self.backends.volumes.ensure_pool(want.plan.clone()).await;
                if outcome.as_ref().is_err_and(|fault| {
                    fault.code == FaultCode::PoolConnecting
                        || is_retried(&self.failing, &want, fault, Instant::now())
                }) {
                    return Ok(());
                }
                // Read first, so that the end of a change does not precede its measurements.
                let disk_progress = self.backends.volumes.disk_progress(pool);
                if let Some(status) = self.backends.volumes.take_status(pool) {
                    let known = self.agreed.read(|state| state.pool(pool)?.status.clone());
                    if known.is_none_or(|known| differs(&known, &status)) {
                        self.agreed
                            .report(Command::PoolMeasured { pool, status })
                            .await?;
                    }
                }
                if let Some((task, progress)) = disk_progress
                    && self
                        .agreed
                        .read(|state| is_unreported(state, task, &progress))
                {
                    let change = LvmChange::Observed { task, progress };
                    self.agreed.report(change.command(pool)).await?;
                }
                if let Some(paths) = self.backends.volumes.paths(pool)
                    && self.agreed.read(|state| state.lacks_paths(pool, &paths))
                {
                    let change = StorageChange::Paths { pool, paths };
                    self.agreed.report(Command::Storage { change }).await?;
                }
                let lost = lost_for_long(&self.alone, &want, outcome.is_ok(), Instant::now());
                let (volumes, launcher) = (&self.backends.volumes, &self.backends.launcher);
                // Also before the pool counts as lost, so that the checks have a result by then.
                let mut working = volumes.vms_with_io(pool, &|vm| launcher.inspect(vm).pid);
                // Reads also succeed where writes lack a reservation or an extension.
                let all = LazyLock::new(|| launcher.list());
                working.retain(|vm| all.iter().any(|it| it.vm == *vm && it.disk_wait.is_none()));
                if lost
                    && want.sorely_missed
                    && let Some(command) =
                        self.agreed.read(|it| evacuation(it, pool, host, &working))
                {
                    warn!(%pool, "evacuating VMs: their pool is reachable from other hosts but not from this host");
                    self.agreed.report(command).await?;
                }
                let is_available = outcome.is_ok();
                if let Some(report) = news(&want, outcome) {
                    self.report_former_id(pool).await?;
                    match &report {
                        Report::Failed(fault) => {
                            warn!(%pool, code = fault.code.as_str(), cause = fault.cause, "pool unavailable");
                        }
                        _ => info!(%pool, "pool available"),
                    }
                    let observed = Command::PoolObserved { pool, host, report };
                    self.agreed.report(observed).await?;
                }
                if is_available {
                    self.check_writes(pool).await?;
                }
            }
            Step::GiveUp(pool, _) if self.agreed.read(|it| it.delays_deletion(pool.0)) => {}
            Step::GiveUp(pool, asked) => {
                match self.backends.volumes.disconnect_pool(pool).await {
                    Err(fault) if passes(&fault) => return Ok(()),
                    result => result?,
                }
                // The last host of a shared-LUN pool may take a while.
                let is_known = |state: &State| {
                    let record = state.pool(pool);
                    record
                        .is_some_and(|it| it.datastore.is_some() && it.missing.contains_key(&host))
                };
                if self.agreed.read(is_known) {
                    return Ok(());
                }
                info!(%pool, "pool removed from this host");
                if asked {
                    let removed = Command::PoolRemoved { pool, host };
                    self.agreed.report(removed).await?;
                }
            }
        }
        Ok(())
    }

    /// Reports an NFS export that has lost writes of this host.
    async fn check_writes(&self, pool: PoolId) -> Result<(), RoundError> {
        let Some((epoch, vms)) = self.agreed.read(|it| it.write_check(pool, self.host)) else {
            return Ok(());
        };
        // After a reboot, the state can still list VMs that no longer run here.
        let advances = (self.backends.launcher.list().iter()).any(|it| vms.contains(&it.vm));
        let plan = CounterPlan { epoch, advances };
        if self.backends.volumes.lost_writes(pool, plan) == Some(epoch) {
            error!(%pool, "the NFS export has lost writes that its server had confirmed");
            let change = SurveyChange::LostWrites { pool, epoch };
            self.agreed.report(change.command()).await?;
        }
        Ok(())
    }
}

impl<A: Agreed, B: BackendTypes> Reconciler for PoolLoop<A, B> {
    const NAME: &'static str = "pools";

    async fn round(&self) -> Result<Duration, RoundError> {
        let (mut want, waiting) = self.agreed.read(|state| {
            let pool = state.replicated_pool().map(|(pool, _)| pool);
            let waiting = pool.filter(|pool| pool.waits_for_daemons(self.host));
            (wanted(state, self.host), waiting.map(|pool| pool.id))
        });
        let mut have = self.backends.volumes.pools();
        want.retain(|it| Some(it.plan.pool) != waiting);
        have.retain(|pool| Some(*pool) != waiting);
        let mut steps = plan(&want, &have);
        let mut again = if steps.is_empty() { IDLE } else { LOOK };
        // Block pools time their own probes.
        let is_quiet = |it: &WantedPool| {
            it.phase == PoolPhase::Ready && it.plan.kind.properties().medium == Medium::Files
        };
        let quiet = Vec::from_iter(want.into_iter().filter(is_quiet).map(|it| {
            let excludes = (self.agreed).read(|state| state.excludes_old_releases(it.plan.pool));
            (it, excludes)
        }));
        if let Some(pause) = self.settled.remaining(&quiet) {
            steps.retain(|it| !matches!(it, Step::Ensure(pool) if is_quiet(pool)));
            again = again.min(pause);
        } else {
            self.settled.record_for(quiet, again);
        }
        // Side by side: one server that is away does not hold up another one.
        let steps = steps.into_iter().map(|step| self.perform(step));
        join_all(steps)
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
        Ok(again)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vms::fault;

    fn pool(phase: PoolPhase) -> WantedPool {
        let kind = PoolKind::Nfs {
            server: "nas".into(),
            export: "/vms".into(),
        };
        WantedPool {
            phase,
            told: None,
            elsewhere: true,
            sorely_missed: false,
            plan: PoolPlan {
                pool: PoolId::mint(),
                kind,
                founded: true,
            },
        }
    }

    #[test]
    fn what_is_not_wanted_is_given_up_and_only_who_waits_is_told() {
        let (kept, leaving, stray) = (
            pool(PoolPhase::Ready),
            pool(PoolPhase::Deleting),
            PoolId::mint(),
        );
        let steps = plan(&[kept.clone(), leaving.clone()], &[stray, kept.plan.pool]);
        let expected = [
            Step::GiveUp(stray, false),
            Step::Ensure(kept),
            Step::GiveUp(leaving.plan.pool, true),
        ];
        assert_eq!(steps, expected);
    }

    #[test]
    fn a_pool_is_lost_after_a_minute_or_later_if_no_host_had_it_meanwhile() {
        let (alone, begin) = (Alone::default(), Instant::now());
        let pool = pool(PoolPhase::Failed);
        let nowhere = WantedPool {
            elsewhere: false,
            ..pool.clone()
        };
        let lost = |seconds, pool: &WantedPool, is_here| {
            let now = begin + Duration::from_secs(seconds);
            lost_for_long(&alone, pool, is_here, now)
        };
        assert!(!lost(0, &pool, false) && !lost(59, &pool, false));
        assert!(lost(60, &pool, false) && !lost(61, &pool, true));
        assert!(!lost(70, &pool, false) && !lost(80, &nowhere, false));
        assert!(!lost(300, &nowhere, false) && !lost(301, &pool, false));
        assert!(!lost(899, &pool, false) && lost(900, &pool, false));
    }

    #[test]
    fn a_new_replicated_or_san_pool_is_probed_again_for_a_limited_time() {
        let (failing, begin) = (Mutex::default(), Instant::now());
        let away = Fault::new(FaultCode::PoolAway, "no working path", "");
        let retried = |seconds, pool: &WantedPool| {
            is_retried(&failing, pool, &away, begin + Duration::from_secs(seconds))
        };
        let replicated = |phase| {
            let mut want = pool(phase);
            want.plan.kind = PoolKind::Replicated(Default::default());
            want
        };
        assert!(!retried(0, &pool(PoolPhase::Creating)));
        assert!(!retried(0, &replicated(PoolPhase::Ready)));
        let first = replicated(PoolPhase::Creating);
        assert!(retried(10, &first) && retried(129, &first) && !retried(130, &first));
        let mut san = pool(PoolPhase::Creating);
        san.plan.pool = PoolId::mint();
        san.plan.kind = PoolKind::SharedLun(Default::default());
        assert!(retried(0, &san) && retried(14, &san) && !retried(15, &san));
        let refused = Fault::new(FaultCode::Invalid, "the LUN holds data", "");
        assert!(!is_retried(&Mutex::default(), &san, &refused, begin));
        assert!(retried(200, &replicated(PoolPhase::Creating)));
    }

    #[test]
    fn only_news_is_reported() {
        let away = || fault(FaultCode::PoolAway, "no answer", "wait");
        assert_eq!(news(&pool(PoolPhase::Ready), Ok(())), None);
        assert_eq!(news(&pool(PoolPhase::Failed), Ok(())), Some(Report::Ready));
        let mut failed = pool(PoolPhase::Failed);
        assert_eq!(news(&failed, Err(away())), Some(Report::Failed(away())));
        failed.told = Some("no answer".into());
        assert_eq!(news(&failed, Err(away())), None);
    }
}
