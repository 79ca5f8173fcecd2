//! Resource pools and their VMs.

use api::ApiError;
use api::ids::{ResourcePoolId, VmId};
use api::names::Ref;
use api::resource_pools::{ResourcePool, ResourcePoolSpec, VmResourcePoolSet};
use hostd_state::transitions::resource_pools::ResourcePoolChange;
use hostd_state::{Command, State};

use crate::http::call::{Call, Reply, object_of};

const NOUN: &str = "resource_pool";

fn view(state: &State, pool: &Ref) -> Option<ResourcePool> {
    Some(state.resource_pool_view(state.resource_pools().find(pool)?))
}

fn target(call: &Call) -> Result<(ResourcePoolId, String), ApiError> {
    let (id, name) = call.target(NOUN, |state, pool| {
        Some(state.resource_pools().find(pool)?.id.0)
    })?;
    Ok((ResourcePoolId(id), name))
}

async fn write(call: &Call, name: &str, change: ResourcePoolChange) -> Result<Reply, ApiError> {
    let (revision, outcome) = call.propose(name, Command::ResourcePool { change }).await?;
    let id = Ref::Id(object_of(&outcome)?);
    Reply::json(&call.now("resource pool", |it| view(it, &id))?, revision)
}

pub(super) async fn resource_pool_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| {
        let pools = state.resource_pools().iter();
        pools.map(|pool| state.resource_pool_view(pool)).collect()
    })
}

pub(super) async fn resource_pool_get(call: Call) -> Result<Reply, ApiError> {
    call.show(NOUN, view)
}

pub(super) async fn resource_pool_create(call: Call) -> Result<Reply, ApiError> {
    let spec: ResourcePoolSpec = call.body()?;
    let (id, name) = (ResourcePoolId::mint(), spec.name.to_string());
    write(&call, &name, ResourcePoolChange::Create { id, spec }).await
}

pub(super) async fn resource_pool_update(call: Call) -> Result<Reply, ApiError> {
    let spec = call.body()?;
    let (id, name) = target(&call)?;
    write(&call, &name, ResourcePoolChange::Update { id, spec }).await
}

pub(super) async fn resource_pool_delete(call: Call) -> Result<Reply, ApiError> {
    let (id, name) = target(&call)?;
    let change = ResourcePoolChange::Delete { id };
    let (revision, _) = call
        .propose(&name, Command::ResourcePool { change })
        .await?;
    Ok(Reply::Empty {
        revision: Some(revision),
    })
}

pub(super) async fn vm_resource_pool_set(call: Call) -> Result<Reply, ApiError> {
    let request: VmResourcePoolSet = call.body()?;
    let (id, name) = call.target("vm", |state, vm| Some(state.vm_ref(vm)?.id.0))?;
    let change = ResourcePoolChange::Assign {
        vm: VmId(id),
        pool: request.resource_pool,
    };
    let (revision, _) = call
        .propose(&name, Command::ResourcePool { change })
        .await?;
    let vm = call.now("VM", |state| Some(state.vm_view(state.vm(VmId(id))?)))?;
    Reply::json(&vm, revision)
}
