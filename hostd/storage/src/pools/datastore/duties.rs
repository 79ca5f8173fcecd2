//! Runs the calls of [`Datastore`] that the replicated state asks of this host, each on a thread.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::ids::HostId;
use api::pools::PoolPhase;
use hostd_state::records::pools::PoolRecord;
use hostd_state::records::pools::datastore::{DatastoreRecord, Stage};
use hostd_state::transitions::pools::datastore::DatastoreChange;
use hostd_state::{Command, Fault, Report, State};
use hostd_sys::tasks::spawn;
use tracing::{info, warn};

use super::Member;
use crate::driver::shared_lun::cluster::{Cluster, Datastore, SetUp, Standing};
use crate::driver::{self, DriverError, Result};
use crate::locked;
use crate::pools::block_pool::{BlockPool, on_thread};

/// The pause before a failed call or a report is repeated.
pub(super) const RETRY: Duration = Duration::from_secs(1);
/// The same for calls that start `lvm`.
const SLOW_RETRY: Duration = Duration::from_secs(10);
/// One host fences at once. The others try too if it has not succeeded by then.
const FENCE_BACKUP: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Duty {
    Check {
        number: u64,
        luns: Vec<String>,
        erase: Option<Vec<String>>,
    },
    SetUp {
        key: u64,
        how: SetUp,
    },
    AddLuns {
        number: u64,
        luns: Vec<String>,
    },
    Fence {
        key: u64,
        of: HostId,
    },
    Leave {
        key: u64,
    },
}

struct Job {
    duty: Duty,
    is_running: bool,
    /// When the next attempt, or the next report, is due.
    due: Instant,
    /// Reported until the duty has left the state.
    outcome: Option<Command>,
}

#[derive(Default)]
pub(super) struct Jobs(Mutex<Vec<Job>>);

impl Jobs {
    pub(super) fn are_running(&self) -> bool {
        locked(&self.0).iter().any(|job| job.is_running)
    }
}

/// What `duties` needs to know besides the state.
#[derive(Debug, Clone, Copy)]
struct Local {
    host: HostId,
    standing: Standing,
    has_probed: bool,
}

/// This host's duties, each with the delay before its first attempt.
fn duties(
    state: &State,
    pool: &PoolRecord,
    store: &DatastoreRecord,
    local: Local,
) -> Vec<(Duty, Duration)> {
    let host = local.host;
    let leave = store.to_leave(host).map(|it| Duty::Leave { key: it.key });
    let at_once = leave.into_iter().chain(change(state, pool, store, local));
    let mut duties: Vec<_> = at_once.map(|duty| (duty, Duration::ZERO)).collect();
    let is_admitted = matches!(local.standing, Standing::Admitted(_));
    if is_admitted && local.has_probed && store.reservations {
        let is_able = |it: &&HostId| {
            state.host(**it).is_some_and(|it| it.is_up()) && pool.phase_on(**it) == PoolPhase::Ready
        };
        let delay = match store.members.keys().find(is_able) {
            Some(first) if *first != host => FENCE_BACKUP,
            _ => Duration::ZERO,
        };
        for revocation in store.unfenced().filter(|it| it.can_be_fenced) {
            let (key, of) = (revocation.key, revocation.host);
            duties.push((Duty::Fence { key, of }, delay));
        }
    }
    duties
}

/// This host's part in creating the pool or adding LUNs.
fn change(state: &State, pool: &PoolRecord, store: &DatastoreRecord, local: Local) -> Option<Duty> {
    let settings = pool.shared_lun()?;
    if pool.phase == PoolPhase::Deleting || store.to_leave(local.host).is_some() {
        return None;
    }
    if let Some(number) = store.check() {
        let (luns, erase) = match &store.addition {
            Some(addition) => (&addition.luns, Some(&addition.erase)),
            None => (
                &settings.luns,
                (!settings.attach).then_some(&settings.erase),
            ),
        };
        return (!store.checked.contains(&local.host)).then(|| Duty::Check {
            number,
            luns: luns.clone(),
            erase: erase.cloned(),
        });
    }
    let Standing::Admitted(key) = local.standing else {
        return None;
    };
    let how = match store.stage {
        Stage::Reclaiming => SetUp::Reclaim,
        Stage::SettingUp if settings.attach => SetUp::Attach {
            take_over: settings.take_over,
        },
        Stage::SettingUp => SetUp::Create,
        Stage::Checking | Stage::Serving => {
            let is_due = local.has_probed && store.coordinator(state) == Some(local.host);
            let addition = store.addition.as_ref().filter(|_| is_due)?;
            return Some(Duty::AddLuns {
                number: addition.number,
                luns: addition.luns.clone(),
            });
        }
    };
    Some(Duty::SetUp { key, how })
}

/// Starts the duties that are due, and returns the outcomes that the state lacks.
pub(super) fn step(pool: &Arc<BlockPool>, member: &Arc<Member>) -> Vec<Command> {
    let local = Local {
        host: member.host,
        standing: member.standing(),
        has_probed: !pool.is_connecting(),
    };
    let wanted = member.look(|state, pool, store| duties(state, pool, store, local));
    let (wanted, now) = (wanted.unwrap_or_default(), Instant::now());
    let mut jobs = locked(&member.jobs.0);
    jobs.retain(|job| job.is_running || wanted.iter().any(|(duty, _)| *duty == job.duty));
    for (duty, delay) in wanted {
        if !jobs.iter().any(|job| job.duty == duty) {
            jobs.push(Job {
                duty,
                is_running: false,
                due: now + delay,
                outcome: None,
            });
        }
    }
    let mut outcomes = Vec::new();
    for job in jobs.iter_mut().filter(|it| !it.is_running && it.due <= now) {
        job.due = now + RETRY;
        match &job.outcome {
            Some(outcome) => outcomes.push(outcome.clone()),
            None => {
                job.is_running = true;
                spawn(run(pool.clone(), member.clone(), job.duty.clone()));
            }
        }
    }
    outcomes
}

async fn run(pool: Arc<BlockPool>, member: Arc<Member>, duty: Duty) {
    let (its_member, its_duty) = (member.clone(), duty.clone());
    let outcome = on_thread(move || {
        let datastore = driver::required(pool.driver.datastore(), "shared LUNs")?;
        perform(&pool, datastore, &its_member, &its_duty)
    });
    let (outcome, pause) = match outcome.await {
        Ok(command) => (Some(command), Duration::ZERO),
        Err(fault) => {
            let (pool, cause) = (member.pool, &fault.cause);
            warn!(%pool, ?duty, cause, "a datastore operation failed; retrying");
            match duty {
                Duty::Fence { .. } | Duty::Leave { .. } => (None, RETRY),
                Duty::SetUp { .. } => {
                    *locked(&member.reclaim_fault) = Some(fault);
                    (None, SLOW_RETRY)
                }
                Duty::Check { .. } | Duty::AddLuns { .. } => (None, SLOW_RETRY),
            }
        }
    };
    if let Some(job) = locked(&member.jobs.0).iter_mut().find(|it| it.duty == duty) {
        (job.is_running, job.due, job.outcome) = (false, Instant::now() + pause, outcome);
    }
    member.lock.wake_reconciler();
}

/// Returns the report, also of a final failure. After an error, the duty is repeated.
fn perform(
    block: &BlockPool,
    datastore: &dyn Datastore,
    member: &Member,
    duty: &Duty,
) -> Result<Command> {
    let (pool, host) = (member.pool, member.host);
    let failure = |error: DriverError| {
        warn!(%pool, ?duty, %error, "a datastore operation failed");
        Fault::from(error)
    };
    let not_created = |error| {
        let report = Report::Failed(failure(error));
        Ok(Command::PoolObserved { pool, host, report })
    };
    let not_added = |addition: u64, error| {
        let mut fault = failure(error);
        let name = member.look(|state, _, _| Some(state.host(host)?.name.to_string()));
        if let Some(name) = name.flatten() {
            fault.cause = format!("host `{name}`: {}", fault.cause);
        }
        let fault = Some(fault);
        Ok(DatastoreChange::Added { addition, fault }.command(pool))
    };
    let change = match duty {
        Duty::Check {
            number,
            luns,
            erase,
        } => match datastore.check(luns, erase.as_deref()) {
            Ok(reservations) => DatastoreChange::Checked {
                host,
                check: *number,
                reservations,
            },
            Err(error) if *number == 0 => return not_created(error),
            Err(error) => return not_added(*number, error),
        },
        Duty::SetUp { key, how } => match datastore.set_up(*how) {
            Ok(volumes) => DatastoreChange::SetUp { key: *key, volumes },
            Err(error @ DriverError::Fenced) => return Err(error),
            Err(error) if *how == SetUp::Reclaim => return Err(error),
            Err(error) => return not_created(error),
        },
        Duty::AddLuns { number, luns } => match datastore.add_luns(luns) {
            Ok(()) => DatastoreChange::Added {
                addition: *number,
                fault: None,
            },
            Err(error @ DriverError::Unusable(_)) => return not_added(*number, error),
            Err(error) => return Err(error),
        },
        Duty::Fence { key, .. } => {
            datastore.fence(*key)?;
            DatastoreChange::Fenced { key: *key }
        }
        Duty::Leave { key } => {
            // A call that began before the fence must not continue after the readmission.
            let was_idle = block.suspend();
            datastore.leave()?;
            if !was_idle {
                let cause = "an operation from before the fence is still running";
                return Err(DriverError::Unreachable(cause.to_owned()));
            }
            DatastoreChange::Left { key: *key }
        }
    };
    info!(%pool, ?duty, "a datastore operation succeeded");
    Ok(change.command(pool))
}
