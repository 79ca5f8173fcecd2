//! Reading, editing, reverting to and deleting snapshots.

use api::ApiError;
use api::access::Action;
use api::ids::{TaskId, VmId};
use api::names::Name;
use api::snapshots::{Snapshot, SnapshotExpiry, SnapshotRevert, SnapshotUpdate};
use hostd_state::jobs::schedules::ScheduleChange;
use hostd_state::records::Feature;
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::transitions::edits::Edit;
use hostd_state::{Command, Meta, State};
use tokio::time::Instant;

use super::vms::{act, authorize, snapshot_name, target};
use crate::http::call::{Call, Reply, gone_meanwhile};
use crate::http::error::not_found;
use crate::http::transient;

fn all(call: &Call, vm: VmId) -> Result<(Vec<Snapshot>, u64), ApiError> {
    let (found, revision) = call.look(|state| Some(state.vm(vm)?.snapshots.view()))?;
    Ok((found.ok_or_else(|| not_found("vm", vm))?, revision))
}

fn named(all: Vec<Snapshot>, name: &Name) -> Option<Snapshot> {
    all.into_iter().find(|snapshot| snapshot.name == *name)
}

pub(super) async fn vm_snapshot_list(call: Call) -> Result<Reply, ApiError> {
    let (items, revision) = all(&call, target(&call)?.0)?;
    call.page(items, revision, usize::MAX)
}

pub(super) async fn vm_snapshot_get(call: Call) -> Result<Reply, ApiError> {
    let name = snapshot_name(&call)?;
    let (items, revision) = all(&call, target(&call)?.0)?;
    let snapshot = named(items, &name).ok_or_else(|| not_found("snapshot", &name))?;
    Reply::json(&snapshot, revision)
}

pub(super) async fn vm_snapshot_update(call: Call) -> Result<Reply, ApiError> {
    let update: SnapshotUpdate = call.body()?;
    let (name, (vm, object)) = (snapshot_name(&call)?, target(&call)?);
    let new_name = update.name.clone().unwrap_or_else(|| name.clone());
    let revision = (call.edit(&object, Edit::Snapshot { vm, name, update })).await?;
    let snapshot = named(all(&call, vm)?.0, &new_name);
    Reply::json(
        &snapshot.ok_or_else(|| gone_meanwhile("snapshot"))?,
        revision,
    )
}

pub(super) async fn vm_snapshot_expiry_set(call: Call) -> Result<Reply, ApiError> {
    let SnapshotExpiry { seconds, .. } = call.body()?;
    let (name, (vm, object)) = (snapshot_name(&call)?, target(&call)?);
    let change = ScheduleChange::Expire { vm, name, seconds };
    call.propose(&object, change.into()).await?;
    vm_snapshot_get(call).await
}

pub(super) async fn vm_snapshot_delete(call: Call) -> Result<Reply, ApiError> {
    let name = snapshot_name(&call)?;
    act(call, |vm, _| command(vm, SnapshotAct::Delete, name)).await
}

pub(super) async fn vm_snapshot_revert(call: Call) -> Result<Reply, ApiError> {
    let command = revert(&call, SnapshotRevert::default())?;
    act(call, |_, _| command).await
}

pub(super) async fn vm_snapshot_restore(call: Call) -> Result<Reply, ApiError> {
    let command = revert(&call, call.body()?)?;
    act(call, |_, _| command).await
}

pub(super) async fn vm_snapshot_restore_preview(call: Call) -> Result<Reply, ApiError> {
    let (command, vm) = (revert(&call, call.body()?)?, target(&call)?.0);
    let trial = move |state: State, meta: &Meta| state.preview_revert(meta, vm, &command);
    let deadline = Instant::now() + transient::WAIT_MAX;
    let (preview, revision) = Box::pin(transient::settled(&call, deadline, trial)).await?;
    Reply::json(&preview?, revision)
}

/// A caller who may not configure the VM gets a revert that adds and removes no device.
fn revert(call: &Call, mut spec: SnapshotRevert) -> Result<Command, ApiError> {
    let (name, vm, task) = (snapshot_name(call)?, target(call)?.0, TaskId::mint());
    spec.undo = undo_choice(call, spec.undo)?;
    let allowed = authorize(call, Action::VmConfigure, call.admission.resource);
    match allowed {
        Ok(()) => spec.hardware = spec.hardware.or(Some(true)),
        Err(error) if spec.hardware == Some(true) || spec.security_groups => return Err(error),
        Err(_) if spec.discard_memory || spec.undo.is_some() => spec.hardware = None,
        Err(_) => return Ok(command(vm, SnapshotAct::Revert, name)),
    }
    let change = Box::new(Edit::SnapshotRevert {
        vm,
        task,
        name,
        spec,
    });
    Ok(Command::Edit { change })
}

/// The value of `undo` to log. Older hosts know no such field, and keep nothing anyway.
pub(super) fn undo_choice(call: &Call, asked: Option<bool>) -> Result<Option<bool>, ApiError> {
    Ok(match call.look(|state| state.has(Feature::UndoPoints))?.0 {
        true => asked.or(Some(true)),
        false => asked.filter(|keeps| *keeps),
    })
}

pub(super) fn command(vm: VmId, act: SnapshotAct, name: Name) -> Command {
    Command::VmSnapshot {
        vm,
        task: TaskId::mint(),
        act,
        name,
        memory: false,
        skip_freeze: false,
    }
}
