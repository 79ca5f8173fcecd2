//! Shared pools.

use std::time::Duration;

use api::ids::{PoolDiskId, PoolId, TaskId, VolumeId};
use api::pools::evacuation::PoolEvacuate;
use api::pools::replicated::{DiskChoice, PoolDisksChange};
use api::pools::{
    LockRevocationSet, LunImport, LunScan, LunScanResult, PoolCreate, PoolKind, PoolUpdate,
};
use api::{ApiError, ErrorCode};
use hostd_state::jobs::pool_evacuation::EvacuationChange;
use hostd_state::records::pools::{AddedDisk, DiskChange};
use hostd_state::transitions::edits::Edit;
use hostd_state::transitions::pools::datastore::{DatastoreChange, scan_settings};
use hostd_state::transitions::pools::lvm::LvmChange;
use hostd_state::transitions::pools::nfs_locks::LockChange;
use hostd_state::transitions::pools::replicated::ReplicationChange;
use hostd_state::{Command, State};
use hostd_sys::report::chain;

use crate::http::call::{Call, Reply};
use crate::http::error::{internal, not_found};
use crate::storage::nfs::revocation::{self, RequestError};

const SCAN_LIMIT: Duration = Duration::from_secs(28);
const LOCK_CHECK_LIMIT: Duration = Duration::from_secs(20);

pub(super) async fn pool_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| state.pools().map(|p| state.pool_view(p)).collect())
}

pub(super) async fn pool_get(call: Call) -> Result<Reply, ApiError> {
    call.show("pool", |state, reference| {
        state.pool_ref(reference).map(|p| state.pool_view(p))
    })
}

pub(super) async fn pool_create(call: Call) -> Result<Reply, ApiError> {
    let spec = call.body()?;
    create(call, PoolId::mint(), spec).await
}

pub(super) async fn pool_attach(call: Call) -> Result<Reply, ApiError> {
    let request: api::stored_vms::PoolAttach = call.body()?;
    if !matches!(
        request.pool.kind,
        PoolKind::Nfs { .. } | PoolKind::CephRbd(_)
    ) {
        let message = "only an NFS or Ceph pool is attached by its former ID";
        let hint = "use `--attach` for a shared LUN, or `lqx pool recover` for a replicated pool";
        return Err(ApiError::new(ErrorCode::Invalid, message, hint));
    }
    call.look(|state| state.can_adopt_pool())?.0?;
    create(call, request.id, request.pool).await
}

async fn create(call: Call, pool: PoolId, spec: PoolCreate) -> Result<Reply, ApiError> {
    if let PoolKind::Replicated(settings) = spec.kind {
        return super::replicated::create_pool(call, spec.name, settings).await;
    }
    crate::inputs::pools::check(&spec.kind)?;
    if matches!(&spec.kind, PoolKind::SharedLun(it) if it.attach) {
        call.look(|state| state.can_adopt_pool())?.0?;
    }
    let name = spec.name.to_string();
    let command = Command::PoolCreate {
        pool,
        task: TaskId::mint(),
        spec,
    };
    call.accept("pool", &name, command, |state, id| {
        state.pool(PoolId(id)).map(|p| state.pool_view(p))
    })
    .await
}

pub(super) async fn pool_update(call: Call) -> Result<Reply, ApiError> {
    let update: PoolUpdate = call.body()?;
    if let Some(kind) = &update.kind {
        crate::inputs::pools::check(kind)?;
    }
    let (id, name) = call.target("pool", |state, reference| {
        state.pool_ref(reference).map(|p| p.id.0)
    })?;
    let pool = PoolId(id);
    let revision = call.edit(&name, Edit::Pool { id: pool, update }).await?;
    let now = call.now("pool", |state| state.pool(pool).map(|p| state.pool_view(p)))?;
    Reply::json(&now, revision)
}

/// The part of `pool_disks_change` for an LVM pool.
pub(super) async fn change_lvm_disks(
    call: &Call,
    (pool, name): (PoolId, &str),
    request: PoolDisksChange,
) -> Result<Reply, ApiError> {
    if !request.remove.is_empty() || !request.keep.is_empty() {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            "`remove` and `keep` apply only to replicated pools, and `replace` only to LVM mirrors",
            "an LVM pool cannot shrink; create another pool and move the volumes",
        ));
    }
    let added = |DiskChoice { host, disk, erase }| AddedDisk {
        id: PoolDiskId::mint(),
        host,
        disk,
        erase,
    };
    let change = LvmChange::Disks(DiskChange {
        task: TaskId::mint(),
        add: request.add.into_iter().map(added).collect(),
        replace: request.replace,
    });
    call.accept("pool", name, change.command(pool), |state, id| {
        state.pool(PoolId(id)).map(|p| state.pool_view(p))
    })
    .await
}

pub(super) async fn pool_evacuate(call: Call) -> Result<Reply, ApiError> {
    let spec: PoolEvacuate = call.body()?;
    let (id, name) = call.target("pool", |state, reference| {
        state.pool_ref(reference).map(|p| p.id.0)
    })?;
    let task = TaskId::mint();
    let command = EvacuationChange::Start { task, spec }.command(PoolId(id));
    call.accept("pool", &name, command, |state, id| {
        state.pool(PoolId(id)).map(|p| state.pool_view(p))
    })
    .await
}

pub(super) async fn pool_evacuate_cancel(call: Call) -> Result<Reply, ApiError> {
    let (id, name) = call.target("pool", |state, reference| {
        state.pool_ref(reference).map(|p| p.id.0)
    })?;
    let pool = PoolId(id);
    let command = EvacuationChange::Cancel.command(pool);
    let (revision, _) = call.propose(&name, command).await?;
    let now = call.now("pool", |state| state.pool(pool).map(|p| state.pool_view(p)))?;
    Reply::json(&now, revision)
}

pub(super) async fn pool_evacuation_plan(call: Call) -> Result<Reply, ApiError> {
    let spec: PoolEvacuate = call.body()?;
    let reference = call.reference("pool")?;
    let (state, revision) = call.look(State::clone)?;
    let pool = state.pool_ref(&reference).map(|pool| pool.id);
    let pool = pool.ok_or_else(|| not_found("pool", &reference))?;
    let simulate = move || state.into_pool_evacuation_plan(pool, &spec);
    let plan = hostd_sys::tasks::spawn_blocking(simulate).await;
    let plan = plan.map_err(|error| internal("the evacuation could not be planned", &error))?;
    Reply::json(&plan?, revision)
}

pub(super) async fn pool_lock_revocation_set(call: Call) -> Result<Reply, ApiError> {
    let spec: LockRevocationSet = call.body()?;
    let (id, name) = call.target("pool", |state, it| Some(state.pool_ref(it)?.id.0))?;
    let (pool, enabled, confirmed) = (PoolId(id), spec.enabled, spec.confirm_unknown_server);
    let audited = format!("{name} enabled={enabled} confirm_unknown_server={confirmed}");
    let command = LockChange::Set(spec).command(pool);
    let (revision, _) = call.propose(&audited, command).await?;
    let now = call.now("pool", |state| state.pool(pool).map(|p| state.pool_view(p)))?;
    Reply::json(&now, revision)
}

pub(super) async fn host_lock_revocation_check(call: Call) -> Result<Reply, ApiError> {
    super::hosts::here(&call)?;
    let (id, name) = call.target("pool", |state, it| Some(state.pool_ref(it)?.id.0))?;
    let pool = PoolId(id);
    let kind = call.now("pool", |state| Some(state.pool(pool)?.kind.clone()))?;
    let client = revocation::mounted_client(call.context.host()?, pool);
    let (PoolKind::Nfs { export, .. }, Some(client)) = (kind, client) else {
        let message = "the host has not mounted the pool over NFS";
        let hint = "check the pool's type and condition";
        return Err(ApiError::new(ErrorCode::WrongPhase, message, hint));
    };
    let failed = |error: RequestError| {
        let hint = "check the server; after a restart, wait for the end of its grace period";
        ApiError::new(ErrorCode::NotReady, chain(&error), hint)
    };
    let deadline = tokio::time::Instant::now() + LOCK_CHECK_LIMIT;
    let server = revocation::identify(&client, deadline).await;
    let server = server.map_err(failed)?;
    let problem = revocation::check(&client, &export, deadline).await;
    let problem = problem.map_err(failed)?.map(str::to_owned);
    let command = LockChange::Checked { server, problem }.command(pool);
    let (revision, _) = call.propose(&name, command).await?;
    let locks = call.now("pool", |state| state.pool(pool)?.nfs_locks.clone())?;
    Reply::json(&locks.status, revision)
}

pub(super) async fn pool_delete(call: Call) -> Result<Reply, ApiError> {
    let force = call.query("force") == Some(1);
    let reference = call.reference("pool")?;
    let (is_datastore, _) = call.look(|state| {
        let pool = state.pool_ref(&reference);
        pool.is_some_and(|it| it.datastore.is_some())
    })?;
    call.remove(
        "pool",
        |state, reference| state.pool_ref(reference).map(|p| p.id.0),
        |id, task| match (PoolId(id), force) {
            (pool, true) if is_datastore => DatastoreChange::Detach { task }.command(pool),
            (pool, true) => crate::replicated::command(pool, ReplicationChange::Abandon { task }),
            (pool, false) => Command::PoolDelete { pool, task },
        },
    )
    .await
}

pub(super) async fn pool_lun_import(call: Call) -> Result<Reply, ApiError> {
    let spec: LunImport = call.body()?;
    let (id, _) = call.target("pool", |state, reference| {
        state.pool_ref(reference).map(|p| p.id.0)
    })?;
    let name = spec.name.to_string();
    let command = Command::PoolLunImport {
        pool: PoolId(id),
        volume: VolumeId::mint(),
        task: TaskId::mint(),
        host: call.context.host()?,
        spec,
    };
    call.accept("volume", &name, command, |state, id| {
        state.volume(VolumeId(id)).map(|v| state.volume_view(v))
    })
    .await
}

pub(super) async fn host_lun_scan(call: Call) -> Result<Reply, ApiError> {
    let scan: LunScan = call.body()?;
    super::hosts::here(&call)?;
    let settings = call.look(|state| scan_settings(state, &scan))?.0?;
    let (system, host) = (call.context.system.clone(), call.context.host()?);
    let scanning = hostd_sys::tasks::spawn_blocking(move || system.luns(host, &settings));
    let Ok(scanned) = tokio::time::timeout(SCAN_LIMIT, scanning).await else {
        return Err(ApiError::new(
            ErrorCode::NotReady,
            "the storage did not respond in time",
            "check the portals and the storage network",
        ));
    };
    let mut luns = scanned.map_err(|error| internal("could not list the LUNs", &error))??;
    luns.sort_by(|one, other| one.wwid.cmp(&other.wwid));
    let ((), revision) = call.look(|state| {
        for lun in &mut luns {
            lun.pool = state.pool_of_lun(&lun.wwid).map(|pool| pool.id);
        }
    })?;
    Reply::json(&LunScanResult { luns }, revision)
}

pub(super) async fn host_disk_list(call: Call) -> Result<Reply, ApiError> {
    super::hosts::here(&call)?;
    let system = call.context.system.clone();
    let disks = hostd_sys::tasks::spawn_blocking(move || system.disks()).await;
    let disks = disks.map_err(|error| internal("could not list the disks", &error))?;
    call.list(|_| disks)
}
