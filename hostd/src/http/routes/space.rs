//! Overcommit limits of pools and local storage, and the location of a VM's firmware state.

use api::ApiError;
use api::ids::{HostId, PoolId, VmId};
use api::space::OvercommitSet;
use hostd_state::Command;
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::records::space::Storage;

use crate::http::call::{Call, Reply};

pub(super) async fn pool_overcommit_set(call: Call) -> Result<Reply, ApiError> {
    let (id, name) = call.target("pool", |state, reference| {
        state.pool_ref(reference).map(|pool| pool.id.0)
    })?;
    set(&call, Storage::Pool(PoolId(id)), &name).await
}

pub(super) async fn host_overcommit_set(call: Call) -> Result<Reply, ApiError> {
    let (id, name) = call.target("host", |state, reference| {
        state.host_ref(reference).map(|host| host.id.0)
    })?;
    set(&call, Storage::Local(HostId(id)), &name).await
}

pub(super) async fn vm_firmware_state_set(call: Call) -> Result<Reply, ApiError> {
    let spec = call.body()?;
    let (id, name) = call.target("vm", |state, reference| {
        state.vm_ref(reference).map(|vm| vm.id.0)
    })?;
    let change = StorageChange::SelectState { vm: VmId(id), spec };
    call.commit(&name, Command::Storage { change }).await
}

async fn set(call: &Call, storage: Storage, name: &str) -> Result<Reply, ApiError> {
    let OvercommitSet { percent } = call.body()?;
    let change = StorageChange::Overcommit { storage, percent };
    call.commit(name, Command::Storage { change }).await
}
