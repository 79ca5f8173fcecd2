//! Tracks the creation and deletion of networks and shared pools on every host.
//!
//! Every host speaks for itself. Such a thing is ready once all hosts that are up have it, failed as long as one of them
//! cannot, gone when none of them has it any more; a silent host clears up when it comes back.

use api::condition::Condition;
use api::events::{ChangeOp, Noun};
use api::ids::{HostId, TaskId};
use uuid::Uuid;

use crate::records::presence::{Missing, Presence};
use crate::records::table::Record;
use crate::records::{HostRecord, Outcome, Refused, Report, State, Table};
use crate::transitions::images::{not_wanted_gone, superseded};
use crate::transitions::tasks::settling::is_being_read;
use crate::transitions::{Step, tasks};

/// A record of something that every host is to have.
pub(crate) trait Everywhere: Record + Clone + PartialEq {
    /// In changes.
    const NOUN: Noun;
    /// In sentences.
    const WORD: &'static str;

    fn table(state: &State) -> &Table<Self>;
    fn table_mut(state: &mut State) -> &mut Table<Self>;
    fn put(self, step: &mut Step<'_>);

    fn missing(&self) -> &Missing;
    fn missing_mut(&mut self) -> &mut Missing;
    /// The task that waits for it.
    fn task_mut(&mut self) -> &mut Option<TaskId>;
    fn is_deleting(&self) -> bool;
    fn set_deleting(&mut self);
    /// Removes what other tables record about an object that has been deleted.
    fn forget(&self, _state: &mut State) {}
    /// How it is now, and why it is not well.
    fn set_presence(&mut self, presence: Presence, why: Option<Condition>);
}

/// What follows from what the hosts have said of something that is not wanted gone.
pub(crate) fn judged(state: &State, missing: &Missing) -> (Presence, Option<Condition>) {
    let mut presence = Presence::There;
    for host in counted(state) {
        match missing.get(&host.id) {
            None => {}
            Some(None) => presence = Presence::Coming,
            Some(Some(why)) => {
                let mut why = why.clone();
                if state.hosts.len() > 1 {
                    why.cause = format!("host `{}`: {}", host.name, why.cause);
                }
                return (Presence::Failed, Some(why));
            }
        }
    }
    (presence, None)
}

/// The hosts whose word counts: those that are up, except witnesses.
fn counted(state: &State) -> impl Iterator<Item = &HostRecord> {
    // There is always one that is up, or nobody could decide anything; a state without one is still to make sense.
    let any = state.compute_hosts().any(HostRecord::is_up);
    state
        .compute_hosts()
        .filter(move |host| !any || host.is_up())
}

/// What became of it on a host. What cannot be true any more is void.
pub(crate) fn observed<R: Everywhere>(
    step: &mut Step<'_>,
    id: Uuid,
    host: HostId,
    report: &Report,
) -> Result<Outcome, Refused> {
    let mut record: R = get(step, id)?;
    step.host_known(host)?;
    if record.is_deleting() {
        return Ok(Outcome::object(id));
    }
    match report {
        Report::Progress(progress) => {
            if let Some(task) = *record.task_mut() {
                step.task_progress(task, *progress);
            }
        }
        Report::Ready => {
            record.missing_mut().remove(&host);
            settle(step, record);
        }
        Report::Failed(fault) => {
            let why = fault.condition(step.at);
            let told = record.missing().get(&host).and_then(Option::as_ref);
            let known =
                told.is_some_and(|told| (&told.code, &told.cause) == (&why.code, &why.cause));
            if !known {
                record.missing_mut().insert(host, Some(why));
                settle(step, record);
            }
        }
    }
    Ok(Outcome::object(id))
}

/// Writes it as it now is: its phase follows from what the hosts have said. A task that waits for that ends, and when it is
/// wanted gone and gone everywhere, so does the record.
fn settle<R: Everywhere>(step: &mut Step<'_>, mut record: R) {
    if record.is_deleting() {
        let gone = counted(step.state).all(|host| record.missing().contains_key(&host.id));
        if gone {
            if let Some(task) = *record.task_mut() {
                step.task_succeeded(task);
            }
            R::table_mut(step.state).remove(record.id());
            record.forget(step.state);
            step.changed(R::NOUN, record.id(), ChangeOp::Deleted);
            return;
        }
    } else {
        let (presence, why) = judged(step.state, record.missing());
        record.set_presence(presence, why.clone());
        let waits = record.task_mut();
        match (presence, why) {
            (Presence::Coming, _) => {}
            (_, None) => {
                if let Some(task) = waits.take() {
                    let pool = Some(record.id()).filter(|it| is_being_read(step.state, *it));
                    step.task_settles(task, Vec::from_iter(pool));
                }
            }
            (_, Some(why)) => {
                let error = tasks::error_of(&why);
                if let Some(task) = waits.take() {
                    step.task_failed(task, error);
                }
            }
        }
    }
    if R::table(step.state).get(record.id()) != Some(&record) {
        record.put(step);
    }
}

/// Which hosts there are, or which of them are up, has changed.
pub(crate) fn hosts_changed<R: Everywhere>(step: &mut Step<'_>) {
    each::<R>(step, |_| ());
}

/// A host that has nothing yet.
pub(crate) fn host_came<R: Everywhere>(step: &mut Step<'_>, host: HostId) {
    each::<R>(step, |missing| {
        missing.insert(host, None);
    });
}

/// A host is no longer one of the cluster.
pub(crate) fn host_left<R: Everywhere>(step: &mut Step<'_>, host: HostId) {
    each::<R>(step, |missing| {
        missing.remove(&host);
    });
}

fn each<R: Everywhere>(step: &mut Step<'_>, change: impl Fn(&mut Missing)) {
    let records: Vec<R> = R::table(step.state).iter().cloned().collect();
    for mut record in records {
        change(record.missing_mut());
        settle(step, record);
    }
}

/// Has every host give it up, under this task.
pub(crate) fn give_up<R: Everywhere>(step: &mut Step<'_>, mut record: R, task: TaskId) {
    if let Some(creation) = record.task_mut().replace(task) {
        step.task_failed(creation, superseded(R::WORD));
    }
    record.set_deleting();
    // Also a host that could not make it may have a part of it.
    record.missing_mut().clear();
    record.put(step);
}

/// A host has given it up.
pub(crate) fn removed<R: Everywhere>(
    step: &mut Step<'_>,
    id: Uuid,
    host: HostId,
) -> Result<Outcome, Refused> {
    let mut record: R = get(step, id)?;
    if !record.is_deleting() {
        return Err(not_wanted_gone(R::WORD, record.name()));
    }
    step.host_known(host)?;
    record.missing_mut().insert(host, None);
    settle(step, record);
    Ok(Outcome::object(id))
}

pub(crate) fn get<R: Everywhere>(step: &Step<'_>, id: Uuid) -> Result<R, Refused> {
    let record = R::table(step.state).get(id).cloned();
    record.ok_or_else(|| Refused::not_found(R::WORD, id))
}
