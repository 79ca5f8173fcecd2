//! Lists the VMs whose definitions a pool keeps, and registers them.

use std::cmp::Reverse;

use api::ids::{PoolId, VmId};
use api::stored_vms::{StoredVms, VmRegister, VmRegistered};
use api::vms::DEVICES_MAX;
use api::{ApiError, ErrorCode};
use hostd_state::jobs::backups::{Definition, Registration};
use hostd_state::{Command, Fault, Meta, State};
use tokio::time::Instant;

use crate::http::call::{Call, Reply};
use crate::http::error::not_found;
use crate::http::transient;
use crate::storage::pools::HostVolumes;

pub(super) async fn pool_vm_list(call: Call) -> Result<Reply, ApiError> {
    let mut list = StoredVms::default();
    let (pool, mut stored) = read(&call, &mut list.unreadable).await?;
    omit_outdated(&call, pool, &mut stored, &mut list.unreadable).await?;
    let (items, revision) =
        call.look(|state| stored.iter().filter_map(|it| state.stored_vm(it)).collect())?;
    list.items = items;
    list.items.dedup_by_key(|it| it.id);
    if list.items.is_empty() {
        match call.services()?.volumes.other_pools(pool).await {
            Ok(others) => list.other_pools = others,
            Err(fault) => (list.unreadable).push(format!("other clusters' pools: {}", fault.cause)),
        }
        call.look(|state| list.other_pools.retain(|it| state.pool(it.id).is_none()))?;
    }
    Reply::json(&list, revision)
}

pub(super) async fn pool_vm_register(call: Call) -> Result<Reply, ApiError> {
    let (id, mut request): (VmId, VmRegister) = (call.id("id")?, call.body()?);
    super::time_zones::resolve_update(&mut request.settings)?;
    let (pool, mut stored) = read(&call, &mut Vec::new()).await?;
    stored.retain(|it| it.contents.vm == id);
    let (listed, _) = call.look(|state| stored.iter().find(|it| state.stored_vm(it).is_some()))?;
    let definition = listed.or(stored.first()).cloned();
    let registration = Box::new(Registration {
        pool,
        host: call.context.host()?,
        definition: definition.ok_or_else(|| not_found("stored VM", id))?,
        request,
        macs: super::vms::random_macs(DEVICES_MAX)?,
    });
    let command = Command::VmRegister {
        registration: registration.clone(),
    };
    call.look(|it| it.understood(&call.meta(), &command))?.0?;
    let (is_dry, mut reply) = (registration.request.dry_run, VmRegistered::default());
    let name = registration.definition.contents.config.name.to_string();
    let deadline = Instant::now() + transient::WAIT_MAX;
    let trial = move |state: State, meta: &Meta| registration.preview(state, meta);
    let (tried, mut revision) = transient::settled(&call, deadline, trial).await?;
    match tried {
        // The cluster answers the repetition of a request that has succeeded.
        Err(refused) if refused.code == ErrorCode::Exists && !is_dry => {}
        result => {
            let state;
            (state, reply.warnings) = result?;
            if !is_dry {
                reclaim_snapshots(&call.services()?.volumes, &state, id).await?;
            }
        }
    }
    if !is_dry {
        revision = call.propose(&name, command).await?.0;
    }
    Reply::json(&reply, revision)
}

/// The definitions in the request's pool by VM, the newest first.
async fn read(
    call: &Call,
    errors: &mut Vec<String>,
) -> Result<(PoolId, Vec<Definition>), ApiError> {
    let reference = call.reference("pool")?;
    let (pool, _) = call.look(|state| Some(state.pool_ref(&reference)?.id))?;
    let pool = pool.ok_or_else(|| not_found("pool", &reference))?;
    let (found, mut all) = (
        call.services()?.volumes.definitions(pool, None).await,
        Vec::new(),
    );
    for (volume, definition) in found.map_err(unavailable)? {
        match definition {
            Ok(definition) => all.push(definition),
            Err(error) => errors.push(format!("the definition beside volume {volume}: {error}")),
        }
    }
    all.sort_unstable_by_key(|it| (it.contents.vm, Reverse((it.recoveries, it.revision))));
    Ok((pool, all))
}

/// A restored pool can bring back a definition that its VM has since stored in another pool.
async fn omit_outdated(
    call: &Call,
    pool: PoolId,
    stored: &mut Vec<Definition>,
    errors: &mut Vec<String>,
) -> Result<(), ApiError> {
    let (pools, _) = call.look(|state| Vec::from_iter(state.pools().cloned()))?;
    let order = |it: &Definition| (it.recoveries, it.revision);
    for other in pools.iter().filter(|it| it.id != pool) {
        // The outage of one pool must not hold up the recovery from another.
        let found = call.services()?.volumes.definitions(other.id, None).await;
        for new in found.iter().flat_map(|it| it.values().flatten()) {
            let (vm, count) = (new.contents.vm, stored.len());
            if call.look(|state| state.stored_vm(new).is_some())?.0 {
                stored.retain(|it| it.contents.vm != vm || order(it) >= order(new));
            }
            if stored.len() < count {
                errors.push(format!(
                    "the definition of VM {vm}: pool `{}` has a newer one",
                    other.name
                ));
            }
        }
    }
    Ok(())
}

async fn reclaim_snapshots(volumes: &HostVolumes, state: &State, vm: VmId) -> Result<(), ApiError> {
    let Some(vm) = state.vm(vm) else {
        return Ok(());
    };
    for volume in vm.volumes() {
        let numbers = vm.snapshots.frozen(volume);
        let pool = (state.volume(volume)).and_then(|it| state.pool(it.pool?));
        if let Some(pool) = pool.filter(|it| it.replication.is_some() && !numbers.is_empty()) {
            let place = (pool.id, state.stored_id(volume));
            (volumes.reclaim_snapshots(place, numbers).await).map_err(unavailable)?;
        }
    }
    Ok(())
}

fn unavailable(fault: Fault) -> ApiError {
    ApiError::new(ErrorCode::NotReady, fault.cause, fault.next)
}
