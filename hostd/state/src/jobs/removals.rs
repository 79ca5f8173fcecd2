//! Removes a project or a pool that holds nothing but trash, which is purged first.
//!
//! A host is removed without a task, so its request purges before it asks for the removal. The
//! removal of a backup target leaves its repository unchanged.

use api::ids::{PoolId, ProjectId, VmId, VolumeId};
use api::projects::ObjectKind;
use api::tasks::TaskKind;

use crate::jobs::trash;
use crate::records::pools::PendingRemoval;
use crate::records::{Outcome, PoolRecord, Refused, State};
use crate::rules::trash_space::Container;
use crate::transitions::pools::datastore::recovery;
use crate::transitions::projects::{self, ProjectChange};
use crate::transitions::{Step, everywhere, pools, vms, volumes};

/// Deletes a project at once. What is being purged keeps the project's ID, so that no other project
/// gets it if the purge fails. Shared images that stay in the trash go to the default project.
pub(crate) fn delete_project(step: &mut Step<'_>, id: ProjectId) -> Result<Outcome, Refused> {
    let delete = |step: &mut Step<'_>| projects::apply(step, &ProjectChange::Delete { id });
    let container = Container::Project(id);
    if step.state.hidden_in(container).is_empty() {
        return delete(step);
    }
    step.trial(|step| delete(step).map(drop))?;
    let what = format!("project `{}`", projects::get(step.state, id)?.name);
    step.may_remove(&what, container)?;
    step.atomically(|step| {
        purge(step, container)?;
        for object in step.state.hidden_in(container) {
            if object.kind == ObjectKind::Image && step.state.trash_entry(object.id).is_some() {
                (step.state.owned_mut(object.kind)).transfer(object.id, ProjectId::DEFAULT);
            }
        }
        delete(step).map(drop)
    })?;
    Ok(Outcome::object(id.0))
}

/// Deletes or detaches a pool. If it holds trash, the task first waits until that data is removed.
pub(crate) fn remove_pool(
    step: &mut Step<'_>,
    id: PoolId,
    removal: PendingRemoval,
) -> Result<Outcome, Refused> {
    let (pool, container): (PoolRecord, _) = (everywhere::get(step, id.0)?, Container::Pool(id));
    if step.state.hidden_in(container).is_empty() {
        return finish(step, &pool, removal);
    }
    pools::check_not_deleting(&pool)?;
    match removal.detach {
        true => recovery::check_detachable(step.state, &pool)?,
        false => pools::check_no_volumes(step.state, &pool)?,
    }
    pools::check_unneeded(step.state, &pool)?;
    step.may_remove(&format!("pool `{}`", pool.name), container)?;
    step.atomically(|step| {
        step.task_begin(removal.task, TaskKind::PoolDelete, id.0)?;
        purge(step, container)?;
        let mut pool: PoolRecord = everywhere::get(step, id.0)?;
        pool.removal = Some(removal);
        step.put_pool(pool);
        Ok(())
    })?;
    Ok(Outcome::task(id.0, removal.task))
}

/// Removes the pools whose trash is gone.
pub(crate) fn proceed(step: &mut Step<'_>) {
    for (id, removal) in pending(step.state) {
        if let Err(refused) = advance(step, id, removal) {
            fail(step, id, refused);
        }
    }
}

/// Ends the removals after a cluster recovery. The former cluster may have used the pools again.
pub(crate) fn abandon(step: &mut Step<'_>) {
    for (id, _) in pending(step.state) {
        let cause = "the cluster was recovered before the pool was deleted";
        fail(
            step,
            id,
            Refused::wrong_phase(cause, "delete the pool again"),
        );
    }
}

fn pending(state: &State) -> Vec<(PoolId, PendingRemoval)> {
    Vec::from_iter(state.pools().filter_map(|it| Some((it.id, it.removal?))))
}

fn purge(step: &mut Step<'_>, container: Container) -> Result<(), Refused> {
    let entries = step.state.trash_to_purge(container);
    trash::purge(step, &entries, None)?;
    step.count_purges(entries.len());
    Ok(())
}

fn advance(step: &mut Step<'_>, id: PoolId, removal: PendingRemoval) -> Result<(), Refused> {
    let (pool, container): (PoolRecord, _) = (everywhere::get(step, id.0)?, Container::Pool(id));
    let state = &*step.state;
    if !state.trash_to_purge(container).is_empty() {
        return Err(Refused::in_use(
            format!("the trash still has data in pool `{}`", pool.name),
            "check `lqx trash list` for a failed purge, then delete the pool again",
        ));
    }
    // Otherwise a pool whose server is gone could never be deleted. Its data stays on that server.
    let is_reached =
        (state.compute_hosts()).any(|host| host.is_up() && pool.ready_on(state, host.id).is_ok());
    if !is_reached {
        for object in step.state.hidden_in(container) {
            // Each is refused unless the object is of that kind, and only awaits this report.
            let _ = vms::observed::removed(step, VmId(object.id));
            let _ = volumes::removed(step, VolumeId(object.id));
        }
        trash::purging::proceed(step);
    }
    if step.state.hidden_in(container).is_empty() {
        let pool = everywhere::get(step, id.0)?;
        finish(step, &pool, removal)?;
    }
    Ok(())
}

fn finish(
    step: &mut Step<'_>,
    pool: &PoolRecord,
    PendingRemoval { task, detach }: PendingRemoval,
) -> Result<Outcome, Refused> {
    match detach {
        true => recovery::detach(step, pool, task),
        false => pools::delete(step, pool.id, task),
    }
}

fn fail(step: &mut Step<'_>, id: PoolId, why: Refused) {
    if let Some(mut pool) = step.state.pool(id).cloned()
        && let Some(removal) = pool.removal.take()
    {
        step.put_pool(pool);
        step.task_failed(removal.task, why.into());
    }
}
