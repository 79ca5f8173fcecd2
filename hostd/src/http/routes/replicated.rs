//! The replicated pool, and the permission that its hosts need to stop.

use api::ApiError;
use api::ids::{HostId, PoolDiskId, PoolId, TaskId};
use api::names::Name;
use api::pools::Replicated;
use api::pools::replicated::{DiskChoice, PoolDisksChange, PoolRecover, ReplicationPlanRequest};
use hostd_state::records::pools::replicated::CephKeys;
use hostd_state::transitions::pools::replicated::plan::{self, Offers, Selection};
use hostd_state::transitions::pools::replicated::{ReplicationChange, recovery};

use crate::http::call::{Call, Reply};
use crate::http::error::internal;
use crate::replicated::{StopRequest, command};

fn new_keys() -> Result<CephKeys, ApiError> {
    crate::storage::replicated::new_keys().map_err(|it| internal("could not create keys", &it))
}

/// Looks up disks on their hosts.
async fn select(call: &Call, disks: Vec<DiskChoice>) -> Result<Selection, ApiError> {
    // Removing a disk must work while that disk hangs.
    let offers = match disks.is_empty() {
        true => Offers::new(),
        false => call.services()?.replicator.offers().await?,
    };
    let request = ReplicationPlanRequest {
        disks,
        ..ReplicationPlanRequest::default()
    };
    Ok(call
        .look(|state| plan::select(state, &offers, &request))?
        .0?)
}

async fn accept(
    call: &Call,
    (pool, name): (PoolId, &str),
    change: ReplicationChange,
) -> Result<Reply, ApiError> {
    call.accept("pool", name, command(pool, change), |state, id| {
        state.pool(PoolId(id)).map(|pool| state.pool_view(pool))
    })
    .await
}

/// The part of `pool_create` for a replicated pool.
pub(super) async fn create_pool(
    call: Call,
    name: Name,
    settings: Replicated,
) -> Result<Reply, ApiError> {
    let selection = select(&call, settings.disks.clone()).await?;
    let change = ReplicationChange::Create {
        task: TaskId::mint(),
        name: name.clone(),
        settings: selection.settings(&settings),
        keys: new_keys()?,
        network: selection.network,
        disks: selection.new_disks(PoolDiskId::mint),
        addresses: selection.addresses,
        voters: call.services()?.replicator.voters().into_iter().collect(),
    };
    accept(&call, (PoolId::mint(), name.as_str()), change).await
}

pub(super) async fn pool_plan(call: Call) -> Result<Reply, ApiError> {
    let request: ReplicationPlanRequest = call.body()?;
    let offers = call.services()?.replicator.offers().await?;
    let (plan, revision) = call.look(|state| plan::preview(state, &offers, &request))?;
    Reply::json(&plan?, revision)
}

pub(super) async fn pool_disks_change(call: Call) -> Result<Reply, ApiError> {
    let request: PoolDisksChange = call.body()?;
    let (id, name) = call.target("pool", |state, reference| {
        state.pool_ref(reference).map(|pool| pool.id.0)
    })?;
    let (host, _) = call.look(|state| state.pool(PoolId(id))?.kind.host())?;
    if host.is_some() || request.replace.is_some() {
        return super::pools::change_lvm_disks(&call, (PoolId(id), &name), request).await;
    }
    let PoolDisksChange {
        add, remove, keep, ..
    } = request;
    let selection = select(&call, add).await?;
    let change = ReplicationChange::Disks {
        task: TaskId::mint(),
        add: selection.new_disks(PoolDiskId::mint),
        remove,
        keep,
        addresses: selection.addresses,
    };
    accept(&call, (PoolId(id), &name), change).await
}

pub(super) async fn pool_recover(call: Call) -> Result<Reply, ApiError> {
    let request: PoolRecover = call.body()?;
    let offers = call.services()?.replicator.offers().await?;
    let fresh = (TaskId::mint(), new_keys()?);
    let (prepared, _) = call.look(|state| recovery::prepare(state, &offers, &request, fresh))?;
    let (pool, recovery) = prepared?;
    // An update waits for the cluster's own pool, so that one must stay recoverable.
    let (allowed, _) = call.look(|state| match state.pool(pool) {
        Some(_) => Ok(()),
        None => state.can_adopt_pool(),
    })?;
    allowed?;
    let change = ReplicationChange::Recover(recovery);
    accept(&call, (pool, request.name.as_str()), change).await
}

/// Refuses to take a host out of service while the replicated pool needs it, unless the request
/// is forced.
pub(super) async fn permit_stop(
    call: &Call,
    host: Option<HostId>,
    is_power_action: bool,
) -> Result<(), ApiError> {
    let Some(host) = host else {
        return Ok(());
    };
    let request = StopRequest {
        host,
        is_power_action,
        force: call.query("force") == Some(1),
    };
    call.services()?.replicator.permit_stop(request).await
}
