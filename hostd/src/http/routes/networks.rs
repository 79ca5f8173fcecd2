//! Networks.

use api::ApiError;
use api::ids::{NetworkId, TaskId};
use api::networks::{Network, NetworkCreate};
use api::projects::ObjectKind;
use hostd_state::records::networks::NetworkRecord;
use hostd_state::transitions::edits::Edit;
use hostd_state::{Command, State};

use crate::http::call::{Call, Reply};

/// A shared network counts only the NICs of the VMs that the caller can view.
fn view(call: &Call, state: &State, network: &NetworkRecord) -> Network {
    let mut view = state.network_view(network);
    if let Some(vms) = call.granted_vms(state).filter(|_| view.shared) {
        let nics = vms.flat_map(|vm| &vm.nics);
        let count = nics.filter(|nic| nic.network == network.id).count();
        view.nics = u32::try_from(count).unwrap_or(u32::MAX);
    }
    view
}

pub(super) async fn network_list(call: Call) -> Result<Reply, ApiError> {
    call.list_owned(ObjectKind::Network, |state, is_listed| {
        let listed = state.networks().filter(|it| is_listed(it.id.0));
        listed.map(|it| view(&call, state, it)).collect()
    })
}

pub(super) async fn network_get(call: Call) -> Result<Reply, ApiError> {
    call.show("network", |state, reference| {
        Some(view(&call, state, state.network_ref(reference)?))
    })
}

pub(super) async fn network_create(call: Call) -> Result<Reply, ApiError> {
    let spec: NetworkCreate = call.body()?;
    let name = spec.name.to_string();
    let command = Command::NetworkCreate {
        network: NetworkId::mint(),
        task: TaskId::mint(),
        spec,
    };
    call.accept("network", &name, command, |state, id| {
        state.network(NetworkId(id)).map(|n| state.network_view(n))
    })
    .await
}

pub(super) async fn network_update(call: Call) -> Result<Reply, ApiError> {
    let update = call.body()?;
    let (id, object) = call.target("network", |state, it| Some(state.network_ref(it)?.id.0))?;
    let id = NetworkId(id);
    let revision = call.edit(&object, Edit::Network { id, update }).await?;
    let now = call.now("network", |state| {
        Some(view(&call, state, state.network(id)?))
    })?;
    Reply::json(&now, revision)
}

pub(super) async fn network_delete(call: Call) -> Result<Reply, ApiError> {
    call.remove(
        "network",
        |state, reference| state.network_ref(reference).map(|n| n.id.0),
        |id, task| Command::NetworkDelete {
            network: NetworkId(id),
            task,
        },
    )
    .await
}
