//! The commands of a shared-LUN pool, and the conclusions that follow every command.

use api::FaultCode;
use api::ids::{HostId, PoolId, TaskId};
use api::pools::{PoolKind, PoolPhase};
use api::units::Millis;
use serde::{Deserialize, Serialize};

use super::{Edited, RecoveredVolume, fencing, is_up, recovery};
use crate::records::pools::datastore::Stage;
use crate::records::{Fault, Outcome, PoolRecord, Refused, State};
use crate::transitions::pools::block;
use crate::transitions::{Step, everywhere, volumes};

/// A change to a shared-LUN pool. A report that is no longer current is ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum DatastoreChange {
    /// A host sees the LUNs of a check, and they may be used.
    Checked {
        /// The host.
        host: HostId,
        /// See [`crate::records::pools::datastore::DatastoreRecord::check`].
        check: u64,
        /// All these LUNs support persistent reservations.
        reservations: bool,
    },
    /// The datastore has been created, attached or reclaimed.
    SetUp {
        /// The key of the host that did it.
        key: u64,
        /// The volumes of an attached datastore.
        volumes: Vec<RecoveredVolume>,
    },
    /// An addition of LUNs has ended.
    Added {
        /// See [`crate::records::pools::datastore::Addition::number`].
        addition: u64,
        /// Why no LUN was added.
        fault: Option<Fault>,
    },
    /// A host asks for the metadata ownership.
    Request {
        /// The host.
        host: HostId,
    },
    /// The owner will start no further change in this tenure, and has none running.
    Release {
        /// The tenure.
        tenure: u64,
    },
    /// No LUN accepts writes with this key any more.
    Fenced {
        /// A revoked key.
        key: u64,
    },
    /// The host with this key has ended its VMs in the pool and dropped their queued writes.
    Left {
        /// A revoked key.
        key: u64,
    },
    /// Deletes the pool and forgets its volumes, which stay on the LUNs.
    Detach {
        /// A fresh ID.
        task: TaskId,
    },
}

pub(crate) fn apply(
    step: &mut Step<'_>,
    id: PoolId,
    change: &DatastoreChange,
) -> Result<Outcome, Refused> {
    let pool: PoolRecord = everywhere::get(step, id.0)?;
    let Some(mut edited) = Edited::of(&pool) else {
        return Err(Refused::invalid(
            format!("pool `{}` is not a shared-LUN pool", pool.name),
            "choose a shared-LUN pool",
        ));
    };
    let store = &mut edited.store;
    match change {
        DatastoreChange::Detach { task } => return recovery::detach(step, &pool, *task),
        DatastoreChange::SetUp { key, volumes } => {
            recovery::set_up(step, edited, *key, volumes);
            return Ok(Outcome::object(id.0));
        }
        DatastoreChange::Checked {
            host,
            check,
            reservations,
        } => {
            step.host_known(*host)?;
            if store.check() == Some(*check) {
                checked(&mut edited, *host, *reservations, step.at);
            }
        }
        DatastoreChange::Added { addition, fault } => {
            let current = store.addition.as_ref();
            if current
                .is_some_and(|it| it.number == *addition && (it.is_checked || fault.is_some()))
            {
                end_addition(&mut edited, fault.as_ref(), step.at);
            }
        }
        DatastoreChange::Request { host } => {
            if store.members.contains_key(host) && !store.waiting.contains(host) {
                store.waiting.push(*host);
            }
        }
        DatastoreChange::Release { tenure } => {
            store.owner = store.owner.filter(|_| store.tenure != *tenure);
        }
        DatastoreChange::Fenced { key } => {
            for revocation in store.revocations.iter_mut().filter(|it| it.key == *key) {
                revocation.is_fenced |= revocation.can_be_fenced;
            }
        }
        DatastoreChange::Left { key } => {
            for revocation in store.revocations.iter_mut().filter(|it| it.key == *key) {
                (revocation.has_left, revocation.can_be_fenced) = (true, true);
            }
        }
    }
    edited.put(step);
    Ok(Outcome::object(id.0))
}

fn checked(edited: &mut Edited, host: HostId, reservations: bool, at: Millis) {
    let store = &mut edited.store;
    store.checked.insert(host);
    if store.stage == Stage::Checking {
        store.reservations &= reservations;
    } else if store.reservations && !reservations {
        let fault = Fault::new(
            FaultCode::Invalid,
            "a new LUN does not support persistent reservations, on which the pool's \
                    failover relies",
            "enable them on the target, or use the LUN for another pool",
        );
        end_addition(edited, Some(&fault), at);
    }
}

pub(super) fn end_addition(edited: &mut Edited, fault: Option<&Fault>, at: Millis) {
    let Some(addition) = edited.store.addition.take() else {
        return;
    };
    edited.store.checked.clear();
    edited.store.add_failure = fault.map(|it| it.condition(at));
    if let PoolKind::SharedLun(settings) = &mut edited.pool.kind {
        settings.erase.clear();
        if fault.is_some() {
            settings.luns.retain(|lun| !addition.luns.contains(lun));
        }
    }
}

/// Draws the conclusions from a command. Costs nothing in a cluster without a shared-LUN pool.
pub(crate) fn proceed(step: &mut Step<'_>) {
    let mut had_unfenced = false;
    for mut edited in Edited::all(step.state) {
        had_unfenced |= fencing::settle(step.state, &mut edited.store);
        if edited.pool.phase == PoolPhase::Deleting {
            // A host that has disconnected can no longer hand the ownership over.
            let is_connected = |host: &HostId| !edited.pool.missing.contains_key(host);
            edited.store.owner = edited.store.owner.filter(is_connected);
            edited.store.waiting.retain(is_connected);
        } else if edited.store.stage == Stage::SettingUp && edited.store.members.is_empty() {
            let cause = "the host that was setting the datastore up has failed";
            fail_creation(step, edited, cause);
            continue;
        } else {
            end_check(step.state, &mut edited);
        }
        admit_hosts(step.state, &mut edited);
        let store = &mut edited.store;
        if let (None, Some(next)) = (store.owner, store.next_owner(step.state)) {
            store.waiting.retain(|host| *host != next);
            store.owner = Some(next);
            store.tenure += 1;
        }
        edited.put(step);
    }
    if had_unfenced {
        fencing::hold_vms(step);
        volumes::hand_over(step);
    }
}

/// Goes on once every host that is up has passed the running check.
fn end_check(state: &State, edited: &mut Edited) {
    let Edited { pool, store } = edited;
    let mut up = state.compute_hosts().filter(|host| host.is_up());
    if store.check().is_none() || !up.all(|host| store.checked.contains(&host.id)) {
        return;
    }
    let Some(first) = (store.checked.iter().copied()).find(|host| is_up(state, *host)) else {
        return;
    };
    store.checked.clear();
    if store.stage == Stage::Checking {
        store.stage = Stage::SettingUp;
        store.admit(pool.id, first);
    } else if let (Some(addition), PoolKind::SharedLun(settings)) =
        (&mut store.addition, &mut pool.kind)
    {
        addition.is_checked = true;
        settings.luns.extend(addition.luns.iter().cloned());
        settings.erase.clone_from(&addition.erase);
    }
}

fn admit_hosts(state: &State, edited: &mut Edited) {
    let Edited { pool, store } = edited;
    for host in state.compute_hosts().filter(|host| host.claim.is_none()) {
        let is_open = match store.stage {
            Stage::Checking | Stage::SettingUp => false,
            Stage::Reclaiming => store.members.is_empty() && host.is_up(),
            Stage::Serving => !store.members.contains_key(&host.id),
        };
        if is_open && store.to_leave(host.id).is_none() {
            store.admit(pool.id, host.id);
        }
    }
}

pub(super) fn fail_creation(step: &mut Step<'_>, mut edited: Edited, cause: &str) {
    let fault = Fault::new(
        FaultCode::NotReady,
        cause,
        "create the pool again; a LUN may now hold an empty datastore",
    );
    if let Some(task) = edited.pool.task.take() {
        step.task_failed(task, fault.error());
    }
    block::mark_abandoned(&mut edited.pool);
    edited.put(step);
}
