//! Reading, renaming and describing snapshots.

use api::ApiError;
use api::ids::VmId;
use api::names::Name;
use api::snapshots::{Snapshot, SnapshotUpdate};
use hostd_state::edits::Edit;

use super::vms::{snapshot_name, target};
use crate::http::call::{Call, Reply, gone_meanwhile};
use crate::http::error::not_found;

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
