//! DHCP reservations, port forwards and VPNs.

use std::net::SocketAddr;

use api::names::Name;
use api::network_services::{PortForward, Reservation, Vpn, VpnClientCreate, VpnClientCreated};
use api::{ApiError, ErrorCode};
use hostd_state::Command;
use hostd_state::records::networks::NetworkRecord;
use hostd_state::transitions::networks::services::{ServiceChange, VpnKeys};

use crate::http::call::{Call, Reply, gone_meanwhile};
use crate::http::error::{bad_request, internal, not_found};
use crate::network::wireguard;

fn network(call: &Call) -> Result<NetworkRecord, ApiError> {
    let reference = call.reference("network")?;
    let (network, _) = call.look(|state| state.network_ref(&reference).cloned())?;
    network.ok_or_else(|| not_found("network", &reference))
}

fn vpn(call: &Call) -> Result<Vpn, ApiError> {
    let NetworkRecord { name, services, .. } = network(call)?;
    services.vpn.map(|record| record.vpn).ok_or_else(|| {
        ApiError::new(
            ErrorCode::NotFound,
            format!("network `{name}` has no VPN"),
            "enable the VPN with `lqx network vpn enable`",
        )
    })
}

fn name(call: &Call, parameter: &str) -> Result<Name, ApiError> {
    call.param(parameter)
        .parse()
        .map_err(|error| bad_request(format!("invalid {parameter} name: {error}")))
}

fn keys() -> Result<VpnKeys, ApiError> {
    wireguard::generate_keys().map_err(|error| internal("could not generate a key", &error))
}

/// Commits a change and returns the revision.
async fn commit(call: &Call, change: ServiceChange) -> Result<u64, ApiError> {
    let NetworkRecord { id, name, .. } = network(call)?;
    let command = Command::NetworkServiceChange {
        network: id,
        change,
    };
    Ok(call.propose(name.as_str(), command).await?.0)
}

async fn delete(call: &Call, change: ServiceChange) -> Result<Reply, ApiError> {
    let revision = Some(commit(call, change).await?);
    Ok(Reply::Empty { revision })
}

pub(super) async fn network_reservation_list(call: Call) -> Result<Reply, ApiError> {
    let services = network(&call)?.services;
    call.list(|_| services.reservations)
}

pub(super) async fn network_reservation_create(call: Call) -> Result<Reply, ApiError> {
    let mut reservation: Reservation = call.body()?;
    reservation.mac.make_ascii_lowercase();
    let revision = commit(&call, ServiceChange::AddReservation(reservation.clone())).await?;
    Reply::json(&reservation, revision)
}

fn reservation(call: &Call) -> Result<Reservation, ApiError> {
    let mac = call.param("mac");
    let mut all = network(call)?.services.reservations.into_iter();
    all.find(|it| it.mac.eq_ignore_ascii_case(mac))
        .ok_or_else(|| not_found("reservation", mac.escape_debug()))
}

pub(super) async fn network_reservation_get(call: Call) -> Result<Reply, ApiError> {
    Reply::json(&reservation(&call)?, call.context.cluster()?.revision())
}

pub(super) async fn network_reservation_update(call: Call) -> Result<Reply, ApiError> {
    let (mac, update) = (call.param("mac").to_owned(), call.body()?);
    let revision = commit(&call, ServiceChange::UpdateReservation { mac, update }).await?;
    Reply::json(&reservation(&call)?, revision)
}

pub(super) async fn network_reservation_delete(call: Call) -> Result<Reply, ApiError> {
    let mac = call.param("mac").to_owned();
    delete(&call, ServiceChange::RemoveReservation(mac)).await
}

pub(super) async fn network_forward_list(call: Call) -> Result<Reply, ApiError> {
    let services = network(&call)?.services;
    call.list(|_| services.forwards)
}

pub(super) async fn network_forward_create(call: Call) -> Result<Reply, ApiError> {
    let forward: PortForward = call.body()?;
    let revision = commit(&call, ServiceChange::AddForward(forward.clone())).await?;
    Reply::json(&forward, revision)
}

fn forward(call: &Call) -> Result<PortForward, ApiError> {
    let name = name(call, "forward")?;
    let mut all = network(call)?.services.forwards.into_iter();
    all.find(|it| it.name == name)
        .ok_or_else(|| not_found("port forward", &name))
}

pub(super) async fn network_forward_get(call: Call) -> Result<Reply, ApiError> {
    Reply::json(&forward(&call)?, call.context.cluster()?.revision())
}

pub(super) async fn network_forward_update(call: Call) -> Result<Reply, ApiError> {
    let (name, update) = (name(&call, "forward")?, call.body()?);
    let revision = commit(&call, ServiceChange::UpdateForward { name, update }).await?;
    Reply::json(&forward(&call)?, revision)
}

pub(super) async fn network_forward_delete(call: Call) -> Result<Reply, ApiError> {
    delete(&call, ServiceChange::RemoveForward(name(&call, "forward")?)).await
}

pub(super) async fn network_vpn_get(call: Call) -> Result<Reply, ApiError> {
    Reply::json(&vpn(&call)?, call.context.cluster()?.revision())
}

pub(super) async fn network_vpn_set(call: Call) -> Result<Reply, ApiError> {
    let default_host = call.context.host()?;
    let change = ServiceChange::SetVpn {
        spec: call.body()?,
        default_host,
        keys: keys()?,
    };
    let revision = commit(&call, change).await?;
    Reply::json(&vpn(&call)?, revision)
}

pub(super) async fn network_vpn_delete(call: Call) -> Result<Reply, ApiError> {
    delete(&call, ServiceChange::RemoveVpn).await
}

fn endpoint(call: &Call, vpn: &Vpn) -> Result<String, ApiError> {
    let (address, _) =
        call.look(|state| Some(state.host(vpn.host)?.peer.as_ref()?.address.ip()))?;
    let default = address.map(|address| SocketAddr::new(address, vpn.port).to_string());
    vpn.endpoint.clone().or(default).ok_or_else(|| {
        ApiError::new(
            ErrorCode::NotReady,
            "the VPN's host has no known address",
            "set the VPN's endpoint or host",
        )
    })
}

pub(super) async fn network_vpn_client_create(call: Call) -> Result<Reply, ApiError> {
    let VpnClientCreate { name, public_key } = call.body()?;
    let endpoint = endpoint(&call, &vpn(&call)?)?;
    let (public_key, private_key) = match public_key {
        Some(key) => (key, None),
        None => keys().map(|keys| (keys.public, Some(keys.private)))?,
    };
    wireguard::parse_key(&public_key).map_err(|error| {
        ApiError::new(
            ErrorCode::Invalid,
            error.to_string(),
            "use the output of `wg pubkey`",
        )
    })?;
    let revision = commit(
        &call,
        ServiceChange::AddVpnClient {
            name,
            public_key: public_key.clone(),
        },
    )
    .await?;
    let vpn = vpn(&call)?;
    // A repeated idempotent request generates a key that was never committed.
    let client = vpn
        .clients
        .iter()
        .find(|it| it.public_key == public_key)
        .cloned()
        .ok_or_else(|| {
            ApiError::new(
                ErrorCode::Exists,
                "the client's private key was already issued",
                "remove the client and add it again",
            )
        })?;
    let guests = network(&call)?
        .subnet()
        .ok_or_else(|| gone_meanwhile("network"))?;
    let configuration =
        wireguard::client_configuration(&vpn, &client, private_key.as_ref(), &endpoint, guests);
    Reply::json(
        &VpnClientCreated {
            client,
            configuration,
        },
        revision,
    )
}

pub(super) async fn network_vpn_client_list(call: Call) -> Result<Reply, ApiError> {
    let clients = vpn(&call)?.clients;
    call.list(|_| clients)
}

pub(super) async fn network_vpn_client_get(call: Call) -> Result<Reply, ApiError> {
    let name = name(&call, "client")?;
    let client = vpn(&call)?.clients.into_iter().find(|it| it.name == name);
    let client = client.ok_or_else(|| not_found("VPN client", &name))?;
    Reply::json(&client, call.context.cluster()?.revision())
}

pub(super) async fn network_vpn_client_delete(call: Call) -> Result<Reply, ApiError> {
    delete(
        &call,
        ServiceChange::RemoveVpnClient(name(&call, "client")?),
    )
    .await
}
