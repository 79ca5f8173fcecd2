//! Security groups, routers and floating IPs.

use std::net::Ipv4Addr;

use api::ApiError;
use api::ids::{RouterId, SecurityGroupId, VmId};
use api::names::Ref;
use api::projects::ObjectKind;
use api::routers::{FloatingIp, FloatingIpCreate, FloatingIpUpdate, Router, RouterSpec};
use api::security_groups::{SecurityGroup, SecurityGroupSpec};
use hostd_state::transitions::sdn::SdnChange;
use hostd_state::{Command, State};
use serde::Serialize;

use crate::http::call::{Call, Reply, object_of};
use crate::http::error::{bad_request, not_found};

/// Commits a change and responds with the changed object.
async fn write<T: Serialize>(
    call: &Call,
    object: &str,
    change: SdnChange,
    view: impl FnOnce(&State, &Ref) -> Option<T>,
) -> Result<Reply, ApiError> {
    let (revision, outcome) = call.propose(object, Command::Sdn { change }).await?;
    let id = Ref::Id(object_of(&outcome)?);
    Reply::json(&call.now("object", |state| view(state, &id))?, revision)
}

async fn delete(call: &Call, object: &str, change: SdnChange) -> Result<Reply, ApiError> {
    let (revision, _) = call.propose(object, Command::Sdn { change }).await?;
    Ok(Reply::Empty {
        revision: Some(revision),
    })
}

fn group(state: &State, reference: &Ref) -> Option<SecurityGroup> {
    Some(state.security_group_view(state.security_groups().find(reference)?))
}

fn target_group(call: &Call) -> Result<(SecurityGroupId, String), ApiError> {
    let (id, name) = call.target("group", |state, name| {
        Some(state.security_groups().find(name)?.id.0)
    })?;
    Ok((SecurityGroupId(id), name))
}

pub(super) async fn security_group_list(call: Call) -> Result<Reply, ApiError> {
    call.list_owned(ObjectKind::SecurityGroup, |state, is_listed| {
        let listed = state
            .security_groups()
            .iter()
            .filter(|it| is_listed(it.id.0));
        listed.map(|it| state.security_group_view(it)).collect()
    })
}

pub(super) async fn security_group_get(call: Call) -> Result<Reply, ApiError> {
    call.show("group", group)
}

pub(super) async fn security_group_create(call: Call) -> Result<Reply, ApiError> {
    let mut spec: SecurityGroupSpec = call.body()?;
    spec.rules = crate::inputs::spelling::rules(&spec.rules);
    call.check_limits(&spec)?;
    let (id, name) = (SecurityGroupId::mint(), spec.name.to_string());
    write(&call, &name, SdnChange::GroupCreate { id, spec }, group).await
}

pub(super) async fn security_group_update(call: Call) -> Result<Reply, ApiError> {
    let mut spec: SecurityGroupSpec = call.body()?;
    spec.rules = crate::inputs::spelling::rules(&spec.rules);
    call.check_limits(&spec)?;
    let (id, name) = target_group(&call)?;
    write(&call, &name, SdnChange::GroupUpdate { id, spec }, group).await
}

pub(super) async fn security_group_delete(call: Call) -> Result<Reply, ApiError> {
    let (id, name) = target_group(&call)?;
    delete(&call, &name, SdnChange::GroupDelete { id }).await
}

pub(super) async fn vm_nic_security_set(call: Call) -> Result<Reply, ApiError> {
    let spec = call.body()?;
    let (id, name) = call.target("vm", |state, name| Some(state.vm_ref(name)?.id.0))?;
    let mac = call.param("mac").to_ascii_lowercase();
    let change = SdnChange::NicSecurity {
        vm: VmId(id),
        mac: mac.clone(),
        spec,
    };
    write(&call, &name, change, |state, vm| {
        let nic = state.vm_ref(vm)?.nics.iter().find(|nic| nic.mac == mac)?;
        Some(nic.security.clone())
    })
    .await
}

pub(super) async fn overlay_get(call: Call) -> Result<Reply, ApiError> {
    let (status, revision) = call.look(State::overlay_status)?;
    Reply::json(&status, revision)
}

fn router(state: &State, reference: &Ref) -> Option<Router> {
    Some(state.router_view(state.routers().find(reference)?))
}

fn target_router(call: &Call) -> Result<(RouterId, String), ApiError> {
    let (id, name) = call.target("router", |state, name| {
        Some(state.routers().find(name)?.id.0)
    })?;
    Ok((RouterId(id), name))
}

pub(super) async fn router_list(call: Call) -> Result<Reply, ApiError> {
    call.list_owned(ObjectKind::Router, |state, is_listed| {
        let listed = state.routers().iter().filter(|it| is_listed(it.id.0));
        listed.map(|it| state.router_view(it)).collect()
    })
}

pub(super) async fn router_get(call: Call) -> Result<Reply, ApiError> {
    call.show("router", router)
}

pub(super) async fn router_create(call: Call) -> Result<Reply, ApiError> {
    let spec: RouterSpec = call.body()?;
    let (id, name) = (RouterId::mint(), spec.name.to_string());
    write(&call, &name, SdnChange::RouterCreate { id, spec }, router).await
}

pub(super) async fn router_update(call: Call) -> Result<Reply, ApiError> {
    let spec = call.body()?;
    let (id, name) = target_router(&call)?;
    write(&call, &name, SdnChange::RouterUpdate { id, spec }, router).await
}

pub(super) async fn router_delete(call: Call) -> Result<Reply, ApiError> {
    let (id, name) = target_router(&call)?;
    delete(&call, &name, SdnChange::RouterDelete { id }).await
}

fn floating(state: &State, address: Ipv4Addr) -> Option<FloatingIp> {
    state.floating_ips().get(&address).cloned()
}

fn target_address(call: &Call) -> Result<Ipv4Addr, ApiError> {
    let text = call.param("address");
    text.parse()
        .map_err(|_| bad_request("a floating IP must be an IPv4 address"))
}

async fn write_floating(
    call: &Call,
    address: Ipv4Addr,
    change: SdnChange,
) -> Result<Reply, ApiError> {
    let (revision, _) = call
        .propose(&address.to_string(), Command::Sdn { change })
        .await?;
    Reply::json(
        &call.now("floating IP", |state| floating(state, address))?,
        revision,
    )
}

pub(super) async fn floating_ip_list(call: Call) -> Result<Reply, ApiError> {
    call.list_owned(ObjectKind::Router, |state, is_listed| {
        let listed = state
            .floating_ips()
            .values()
            .filter(|it| is_listed(it.router.0));
        listed.cloned().collect()
    })
}

pub(super) async fn floating_ip_get(call: Call) -> Result<Reply, ApiError> {
    let address = target_address(&call)?;
    let (found, revision) = call.look(|state| floating(state, address))?;
    Reply::json(
        &found.ok_or_else(|| not_found("floating IP", address))?,
        revision,
    )
}

pub(super) async fn floating_ip_create(call: Call) -> Result<Reply, ApiError> {
    let spec: FloatingIpCreate = call.body()?;
    write_floating(&call, spec.address, SdnChange::FloatingIpCreate { spec }).await
}

pub(super) async fn floating_ip_update(call: Call) -> Result<Reply, ApiError> {
    let FloatingIpUpdate { mac, revision } = call.body()?;
    let address = target_address(&call)?;
    write_floating(
        &call,
        address,
        SdnChange::FloatingIpAssign {
            address,
            mac,
            revision,
        },
    )
    .await
}

pub(super) async fn floating_ip_delete(call: Call) -> Result<Reply, ApiError> {
    let address = target_address(&call)?;
    delete(
        &call,
        &address.to_string(),
        SdnChange::FloatingIpDelete { address },
    )
    .await
}
