//! What is said once for the whole cluster.

use std::net::Ipv4Addr;

use api::ApiError;
use api::failover::ReserveSet;
use api::joining::AuthorityRenewed;
use api::placement::{ClusterAddress, ClusterAddressSet, PlacementSet};
use api::system::ClusterName;
use hostd_state::{Command, State};

use crate::http::call::{Call, Reply};
use crate::http::error::internal;
use crate::http::tls;

pub(super) async fn reserve_get(call: Call) -> Result<Reply, ApiError> {
    let (reserve, revision) = call.look(State::reserve_view)?;
    Reply::json(&reserve, revision)
}

pub(super) async fn reserve_set(call: Call) -> Result<Reply, ApiError> {
    let ReserveSet { hosts } = call.body()?;
    let (revision, _) = call
        .propose("reserve", Command::ReserveSet { hosts })
        .await?;
    let (reserve, _) = call.look(State::reserve_view)?;
    Reply::json(&reserve, revision)
}

pub(super) async fn placement_get(call: Call) -> Result<Reply, ApiError> {
    let (placement, revision) = call.look(State::placement)?;
    Reply::json(&PlacementSet { placement }, revision)
}

pub(super) async fn placement_set(call: Call) -> Result<Reply, ApiError> {
    let set: PlacementSet = call.body()?;
    let placement = set.placement;
    let command = Command::PlacementSet { placement };
    let (revision, _) = call.propose("placement", command).await?;
    Reply::json(&set, revision)
}

pub(super) async fn cluster_name_get(call: Call) -> Result<Reply, ApiError> {
    let (name, revision) = call.look(State::cluster_name)?;
    let mut reply = ClusterName::default();
    reply.name = name;
    Reply::json(&reply, revision)
}

pub(super) async fn cluster_name_set(call: Call) -> Result<Reply, ApiError> {
    let ClusterName { name, .. } = call.body()?;
    call.propose("name", Command::ClusterNameSet { name })
        .await?;
    cluster_name_get(call).await
}

pub(super) async fn address_get(call: Call) -> Result<Reply, ApiError> {
    let (address, revision) = call.look(State::address)?;
    Reply::json(&address_view(&call, address)?, revision)
}

pub(super) async fn address_set(call: Call) -> Result<Reply, ApiError> {
    let ClusterAddressSet { address } = call.body()?;
    let command = Command::AddressSet { address };
    let (revision, _) = call.propose("address", command).await?;
    Reply::json(&address_view(&call, address)?, revision)
}

pub(super) async fn authority_renew(call: Call) -> Result<Reply, ApiError> {
    let tls = &call.services()?.tls;
    let failed = |error| internal("could not rotate the certificate authority", &error);
    let renewed = tls::renewed().map_err(failed)?;
    let fingerprint = renewed.fingerprint.clone();
    let command = Command::AuthorityRenew { renewed };
    let (revision, _) = call.propose("authority", command).await?;
    // The others follow by themselves; whoever asked is served by this host from now on as told.
    if let Some(renewed) = call
        .context
        .cluster()?
        .read(|state| state.authority().cloned())
    {
        tls.adopt(&renewed.authority).map_err(failed)?;
    }
    Reply::json(&AuthorityRenewed { fingerprint }, revision)
}

fn address_view(call: &Call, address: Option<Ipv4Addr>) -> Result<ClusterAddress, ApiError> {
    let leader = call.context.cluster()?.leader();
    Ok(ClusterAddress {
        address,
        host: leader.filter(|_| address.is_some()),
    })
}
