//! A host's options, routing and clock. Requests are forwarded to the host that they name.

use api::ApiError;
use api::host_network::HostRouting;
use api::host_options::HostOptions;
use api::host_performance::CpuPolicy;
use hostd_sys::tasks::spawn_blocking;

use super::hosts::here;
use crate::host::options::{self, Options};
use crate::http::call::{Call, Reply};
use crate::http::error::internal;

fn store(call: &Call) -> Result<&Options, ApiError> {
    here(call)?;
    Ok(&call.services()?.options)
}

pub(super) async fn host_options_get(call: Call) -> Result<Reply, ApiError> {
    Reply::json(&store(&call)?.get(), None)
}

pub(super) async fn host_options_set(call: Call) -> Result<Reply, ApiError> {
    let wanted: HostOptions = call.body()?;
    options::validate(&wanted)?;
    let store = store(&call)?;
    call.note(&here(&call)?, "ok").await?;
    store
        .set(&wanted)
        .map_err(|error| internal("could not save the options", &error))?;
    Reply::json(&wanted, None)
}

pub(super) async fn host_clock_get(call: Call) -> Result<Reply, ApiError> {
    Reply::json(&store(&call)?.clock(), None)
}

pub(super) async fn host_routing_get(call: Call) -> Result<Reply, ApiError> {
    Reply::json(&store(&call)?.routing.get().await, None)
}

pub(super) async fn host_routing_set(call: Call) -> Result<Reply, ApiError> {
    let wanted: HostRouting = call.body()?;
    options::routing::parse(&wanted)?;
    let (store, cluster) = (store(&call)?, call.context.cluster()?);
    call.note(&here(&call)?, "ok").await?;
    let has_quorum = async { cluster.linearizable().await.is_ok() };
    let management = call.context.system.management();
    store.routing.set(&wanted, management, has_quorum).await?;
    Reply::json(&wanted, None)
}

pub(super) async fn host_performance_get(call: Call) -> Result<Reply, ApiError> {
    here(&call)?;
    performance(call, None).await
}

pub(super) async fn host_performance_set(call: Call) -> Result<Reply, ApiError> {
    let wanted: CpuPolicy = call.body()?;
    call.note(&here(&call)?, "ok").await?;
    performance(call, Some(wanted)).await
}

async fn performance(call: Call, wanted: Option<CpuPolicy>) -> Result<Reply, ApiError> {
    let host = call.services()?.performance.clone();
    let work = move || {
        let applied = wanted.map_or(Ok(()), |policy| host.set(policy));
        applied.map(|()| host.status())
    };
    let status = spawn_blocking(work)
        .await
        .map_err(|error| internal("could not access the CPU policy", &error))?
        .map_err(|error| internal("could not apply the CPU policy", &error))?;
    Reply::json(&status, None)
}
