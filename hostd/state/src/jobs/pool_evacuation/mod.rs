//! Empties a pool with ordinary [volume moves](moves), one at a time.
//!
//! Every step follows from the state, so an evacuation continues after any restart. It waits while
//! an obstacle is temporary, and fails when all that remains needs an administrator. `contents`
//! lists what has to move, and `plan` is the dry run.

pub(crate) mod contents;

use std::collections::BTreeMap;

use api::events::Noun;
use api::ids::{PoolId, TaskId, VmId};
use api::pools::PoolPhase;
use api::pools::evacuation::{PoolEvacuate, PoolEvacuation};
use api::tasks::{TaskKind, TaskPhase};
use api::units::Percent;
use api::{ApiError, FaultCode};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::contents::{Content, Obstacle};
use crate::records::pools::Evacuation;
use crate::records::{Fault, Feature, Outcome, PoolRecord, Problem, Reason, Refused, State};
use crate::transitions::images::superseded;
use crate::transitions::{Step, everywhere, moves, pools};

/// After this many failed moves, a volume stays until the next evacuation.
const ATTEMPTS: u32 = 3;
/// The most obstacles that the error of the task names.
const NAMED_MAX: usize = 10;
/// A waiting evacuation checks the whole pool once in this many revisions, because some obstacles,
/// such as a backup, end without a change to the volume or its VM.
const SCAN_INTERVAL: u64 = 64;

/// A request about the evacuation of a pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum EvacuationChange {
    /// Starts an evacuation, or returns the task of an identical one.
    Start {
        /// A fresh ID.
        task: TaskId,
        /// The request.
        spec: PoolEvacuate,
    },
    /// Cancels the evacuation and its current move.
    Cancel,
}

pub(crate) fn apply(
    step: &mut Step<'_>,
    id: PoolId,
    change: &EvacuationChange,
) -> Result<Outcome, Refused> {
    let pool: PoolRecord = everywhere::get(step, id.0)?;
    match change {
        EvacuationChange::Start { task, spec } => start(step, pool, *task, spec),
        EvacuationChange::Cancel => cancel(step, &pool),
    }
}

/// Advances all evacuations. Runs after commands, any of which may have removed an obstacle.
pub(crate) fn proceed(step: &mut Step<'_>) {
    for (id, mut evacuation) in running(step.state) {
        if let Some(result) = advance(step, id, &mut evacuation) {
            end(step, id, result);
        } else if let Some(pool) = step.state.pool(id)
            && pool.evacuation.as_deref() != Some(&evacuation)
        {
            let mut pool = pool.clone();
            pool.evacuation = Some(Box::new(evacuation));
            step.put_pool(pool);
        }
    }
}

/// Ends all evacuations after a cluster recovery. The former cluster may have completed moves that
/// this state does not know, and repeating one would overwrite the newer copy.
pub(crate) fn abandon(step: &mut Step<'_>) {
    for (id, _) in running(step.state) {
        let error = Refused::wrong_phase(
            "the cluster was recovered during the evacuation",
            "check which pool has the current copy of each volume before you evacuate again",
        );
        end(step, id, Err(error.into()));
    }
}

fn start(
    step: &mut Step<'_>,
    mut pool: PoolRecord,
    task: TaskId,
    spec: &PoolEvacuate,
) -> Result<Outcome, Refused> {
    let id = pool.id;
    let to = destination(step.state, id, spec)?;
    if let Some(Evacuation { status, .. }) = pool.evacuation.as_deref() {
        if (status.to, status.drop_snapshots) == (to, spec.drop_snapshots) {
            return Ok(Outcome::task(id.0, status.task));
        }
        return Err(Refused::wrong_phase(
            format!(
                "pool `{}` is being evacuated with other settings",
                pool.name
            ),
            "wait for that evacuation, or cancel it",
        ));
    }
    if spec.drop_snapshots && step.state.has(Feature::UndoPoints) {
        step.may_destroy("an evacuation that drops snapshots and undo points")?;
    }
    step.task_begin(task, TaskKind::PoolEvacuate, id.0)?;
    pool.evacuation = Some(Box::new(Evacuation {
        status: PoolEvacuation {
            task,
            to,
            drop_snapshots: spec.drop_snapshots,
            activity: String::new(),
        },
        by: step.by,
        current: None,
        awaited: None,
        moved: 0,
        failures: BTreeMap::new(),
    }));
    step.put_pool(pool);
    Ok(Outcome::task(id.0, task))
}

pub(crate) fn destination(
    state: &State,
    from: PoolId,
    spec: &PoolEvacuate,
) -> Result<PoolId, Refused> {
    let to = pools::open(state, &spec.to)?;
    let problem = if to.id == from {
        "is the pool to evacuate"
    } else if to.evacuation.is_some() {
        "is being evacuated"
    } else if state.state_pool(Some(to.id)) == Some(from) {
        "keeps its VM state in the pool to evacuate"
    } else {
        return Ok(to.id);
    };
    Err(Refused::invalid(
        format!("pool `{}` {problem}", to.name),
        "choose another destination",
    ))
}

fn cancel(step: &mut Step<'_>, pool: &PoolRecord) -> Result<Outcome, Refused> {
    let Some(evacuation) = &pool.evacuation else {
        return Err(Refused::wrong_phase(
            format!("pool `{}` is not being evacuated", pool.name),
            "check the pool's tasks",
        ));
    };
    if let Some((volume, _)) = evacuation.current {
        // A committed move cannot be cancelled, and finishes by itself.
        let _ = moves::cancel(step, volume);
    }
    let error = Reason::EvacuationCancelled.refusal(step.state, "the evacuation was cancelled");
    end(step, pool.id, Err(error.into()));
    Ok(Outcome::object(pool.id.0))
}

fn running(state: &State) -> Vec<(PoolId, Evacuation)> {
    let of = |pool: &PoolRecord| Some((pool.id, pool.evacuation.as_deref()?.clone()));
    state.pools().filter_map(of).collect()
}

/// Returns the result of the evacuation once it is over.
fn advance(
    step: &mut Step<'_>,
    pool: PoolId,
    evacuation: &mut Evacuation,
) -> Option<Result<(), ApiError>> {
    if step.state.pool(pool)?.phase == PoolPhase::Deleting {
        return Some(Err(superseded("pool")));
    }
    if let Some((volume, task)) = evacuation.current {
        match step.state.task(task).map(|it| &it.phase) {
            Some(TaskPhase::Running) => return None,
            Some(TaskPhase::Failed { error }) => {
                let count = match error.is_cancellation() {
                    true => ATTEMPTS,
                    false => evacuation.failures.get(&volume).map_or(1, |it| it.0 + 1),
                };
                evacuation.failures.insert(volume, (count, error.clone()));
            }
            Some(TaskPhase::Succeeded) | None => evacuation.moved += 1,
        }
        evacuation.current = None;
    }
    if step.state.is_shutting_down() {
        return None;
    }
    let by = std::mem::replace(&mut step.by, evacuation.by);
    let result = match retry_changed(step, pool, evacuation) {
        true => None,
        false => start_next(step, pool, evacuation),
    };
    step.by = by;
    result
}

/// Retries the awaited object and those that the command has changed, at a cost that does not
/// depend on the size of the pool. Returns false if the whole pool has to be checked.
fn retry_changed(step: &mut Step<'_>, pool: PoolId, evacuation: &mut Evacuation) -> bool {
    let Some(awaited) = evacuation.awaited else {
        return false;
    };
    let mut objects = vec![awaited];
    for change in &step.changes {
        if matches!(change.noun, Noun::Host | Noun::Pool) {
            return false;
        }
        objects.push(change.id);
        if let Some(vm) = step.state.vm(VmId(change.id)) {
            objects.extend(vm.disks.iter().map(|disk| disk.volume.0));
        }
    }
    for object in objects {
        let content = contents::find(step.state, pool, evacuation.status.to, object);
        match content.map(|it| start_move(step, evacuation, it)) {
            Some(Ok(())) => return true,
            _ if object != awaited => {}
            Some(Err(Obstacle::Delay(why))) => wait_for(step, evacuation, object, &why),
            Some(Err(Obstacle::Blocker(_))) | None => return false,
        }
    }
    !step.revision.is_multiple_of(SCAN_INTERVAL)
}

fn wait_for(step: &mut Step<'_>, evacuation: &mut Evacuation, object: Uuid, why: &Refused) {
    let next = "the evacuation continues automatically";
    let wait = Fault::new(FaultCode::WaitsForOperation, &why.message, next);
    step.task_waits(evacuation.status.task, Some(&wait));
    evacuation.awaited = Some(object);
    evacuation.status.activity = format!("waiting because {why}");
}

fn start_move(
    step: &mut Step<'_>,
    evacuation: &mut Evacuation,
    content: Content,
) -> Result<(), Obstacle> {
    let route = content.route?;
    if let Some((ATTEMPTS.., error)) = evacuation.failures.get(&route.volume) {
        return Err(Obstacle::Blocker(error.clone().into()));
    }
    let task = step.derived_task(VmId(route.volume.0));
    route.begin(step, task, evacuation.status.drop_snapshots)?;
    step.task_adopt(task, evacuation.status.task);
    evacuation.current = Some((route.volume, task));
    step.task_waits(evacuation.status.task, None);
    evacuation.awaited = None;
    evacuation.status.activity = format!("moving {}", content.description);
    Ok(())
}

fn start_next(
    step: &mut Step<'_>,
    pool: PoolId,
    evacuation: &mut Evacuation,
) -> Option<Result<(), ApiError>> {
    let status = &evacuation.status;
    let mut remaining = contents::volumes(step.state, pool, status.to);
    remaining.extend(contents::others(step.state, pool));
    let total = evacuation.moved + remaining.len() as u64;
    let percent = evacuation.moved * 100 / total.max(1);
    step.task_progress(status.task, Percent(percent as u8));

    let (mut delay, mut blockers) = (None, Vec::new());
    for content in remaining {
        let (object, what) = (content.object, content.description.clone());
        match start_move(step, evacuation, content) {
            Ok(()) => return None,
            Err(Obstacle::Delay(why)) => delay = delay.or(Some((object, why))),
            Err(Obstacle::Blocker(why)) => blockers.push(format!("{what}: {why} ({})", why.hint)),
        }
    }
    if let Some((object, why)) = delay {
        wait_for(step, evacuation, object, &why);
        return None;
    }
    if blockers.is_empty() {
        return Some(moves::check_pool_unused(step.state, pool).map_err(ApiError::from));
    }
    if blockers.len() > NAMED_MAX {
        let more = blockers.len() - NAMED_MAX;
        blockers.truncate(NAMED_MAX);
        blockers.push(format!("and {more} more"));
    }
    let failed = evacuation.failures.values().find(|it| it.0 >= ATTEMPTS);
    let message = format!("could not move {}", blockers.join("; "));
    let mut error = ApiError::from(Reason::EvacuationIncomplete.refusal(step.state, message));
    if let Some((_, cause)) = failed {
        // The failed move supplies the codes, but neither its cancellation nor its advice.
        let own = cause
            .reason
            .clone()
            .filter(|it| Reason::named(it).is_none());
        error.remedy = error.reason.as_ref().and_then(|_| error.remedy());
        (error.code, error.reason) = (cause.code, own.or(error.reason));
    }
    Some(Err(error))
}

fn end(step: &mut Step<'_>, id: PoolId, result: Result<(), ApiError>) {
    if let Some(mut pool) = step.state.pool(id).cloned()
        && let Some(evacuation) = pool.evacuation.take()
    {
        step.put_pool(pool);
        match result {
            Ok(()) => step.task_succeeded(evacuation.status.task),
            Err(error) => step.task_failed(evacuation.status.task, error),
        }
    }
}
