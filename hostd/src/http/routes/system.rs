//! This host itself.

use std::sync::LazyLock;

use api::endpoints::List;
use api::system::{Health, LogLine, NetworkSettings, PowerAction, PowerRequest};
use api::units::Mib;
use api::{ApiError, ErrorCode, FaultCode};

use crate::http::call::{Call, Reply};
use crate::http::error::internal;
use crate::metrics::{self, VmCounters};

pub(super) async fn health_get(call: Call) -> Result<Reply, ApiError> {
    let context = &call.context;
    // It serves, and commands can be decided.
    let ready = context.installed().is_none_or(|it| it.cluster.is_ready());
    Reply::json(
        &Health {
            mode: context.api_mode(),
            version: context.version.clone(),
            ready,
        },
        None,
    )
}

pub(super) async fn openapi_get(_: Call) -> Result<Reply, ApiError> {
    // Anybody may ask for it: it is made once.
    static DOCUMENT: LazyLock<String> = LazyLock::new(api::openapi::text);
    Ok(Reply::Text {
        content_type: "application/json",
        body: DOCUMENT.clone(),
    })
}

pub(super) async fn metrics_get(call: Call) -> Result<Reply, ApiError> {
    let (context, services) = (&call.context, call.services()?);
    let (vms, _) = call.look(|state| {
        let mine = state.live_vms().filter(|vm| vm.host == services.host);
        mine.map(|vm| (vm.id, state.qualified_name(vm)))
            .collect::<Vec<_>>()
    })?;
    // Each has a second to answer; all are asked at once.
    let counted = vms.into_iter().map(|(id, vm)| async move {
        let counters = services.vms.counters(id).await;
        VmCounters { vm, counters }
    });
    let counted = futures_util::future::join_all(counted).await;
    let is_leader = services.cluster.leader() == Some(services.host);
    context.metrics.leads(is_leader);
    let (text, _) = call.look(|state| context.metrics.text(state, &counted))?;
    let failed = |error: &dyn std::fmt::Display| internal("could not encode the metrics", error);
    let text = text.map_err(|error| failed(&error))?;
    let usage = services.monitor.metrics().await;
    let body = usage.map_err(|error| failed(&error))? + &text;
    Ok(Reply::Text {
        content_type: metrics::CONTENT_TYPE,
        body,
    })
}

pub(super) async fn system_get(call: Call) -> Result<Reply, ApiError> {
    let context = &call.context;
    let mut system = context.system.system().await?;
    system.mode = context.api_mode();
    system.version = context.version.clone();
    if let Some(services) = context.installed() {
        let cluster = &services.cluster;
        system.host = Some(services.host);
        system.fingerprint = Some(services.tls.fingerprint().to_string());
        (system.conditions).extend(services.joining.status().condition);
        system.conditions.extend(services.options.clock().condition);
        system.conditions.extend(cluster.log_loss_conditions());
        let leader = cluster.leader();
        (system.memory_promised, system.revision) = cluster.read(|state| {
            let host = state.host(services.host);
            system.vms = state.vms_counted();
            system.hosts = state.hosts().count() as u32;
            system.leader = leader.and_then(|id| Some(state.host(id)?.name.clone()));
            // It may have been renamed since it started.
            if let Some(host) = host {
                system.hostname = Some(host.name.clone());
                system.witness = host.witness;
            }
            (
                host.map_or(Mib(0), |host| state.memory_promised(host)),
                state.revision(),
            )
        });
    }
    if system.witness {
        (system.conditions).retain(|it| it.code != FaultCode::NoVirtualization);
    }
    Reply::json(&system, system.revision)
}

pub(super) async fn system_power(call: Call) -> Result<Reply, ApiError> {
    let request = call.body()?;
    go_down(&call, request).await
}

/// This host, by whichever path it was asked for.
pub(super) async fn go_down(call: &Call, request: PowerRequest) -> Result<Reply, ApiError> {
    let what = match request.action {
        PowerAction::Reboot => "reboot",
        PowerAction::PowerOff => "power_off",
    };
    permit_power(call).await?;
    call.note(what, "ok").await?;
    begin_power(call, request.action).await?;
    Ok(Reply::Empty { revision: None })
}

/// Refuses to reboot or power off this host unless that is safe or forced. The refusal names every
/// danger, because one `force` accepts them all.
pub(super) async fn permit_power(call: &Call) -> Result<(), ApiError> {
    let Some(services) = call.context.installed() else {
        return Ok(());
    };
    let (cluster, host) = (&services.cluster, services.host);
    if call.query("force") == Some(1) {
        return super::replicated::permit_stop(call, Some(host), true).await;
    }
    let mut dangers = Vec::new();
    if super::hosts::holds_quorum(services).await {
        let danger = "without this host the cluster has no quorum: nothing could be changed, and \
                      protected VMs would pause";
        dangers.push(danger.to_owned());
    }
    dangers.extend(cluster.read(|state| state.pending_writes(host)));
    // A permission must not be recorded for a host that stays.
    let pool = match dangers.is_empty() {
        true => super::replicated::permit_stop(call, Some(host), true).await,
        false => services.replicator.check_stop(host).await,
    };
    match pool {
        Err(error) if error.code == ErrorCode::UnsafeToStop => dangers.push(error.message),
        other => other?,
    }
    if dangers.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorCode::UnsafeToStop,
        dangers.join("; "),
        "wait until all hosts and pools are healthy and in service, or use `lqx cluster shutdown`; \
         `--force` continues, and cuts the power of guests that neither shut down nor suspend",
    ))
}

/// Begins to stop the guests. Only a forced request goes on to cut their power.
pub(super) async fn begin_power(call: &Call, action: PowerAction) -> Result<(), ApiError> {
    match call.query("force") {
        Some(1) => call.context.system.power(action).await,
        _ => call.context.system.power_safely(action).await,
    }
}

pub(super) async fn system_network_get(call: Call) -> Result<Reply, ApiError> {
    Reply::json(&call.context.system.network_get().await?, None)
}

pub(super) async fn system_network_set(call: Call) -> Result<Reply, ApiError> {
    let settings: NetworkSettings = call.body()?;
    let applied = super::host_network::set_at_once(&call, settings).await?;
    Reply::json(&applied, None)
}

pub(super) async fn system_logs(call: Call) -> Result<Reply, ApiError> {
    let items = call.context.system.logs(call.query("since"));
    let revision = (call.context.installed()).map_or(0, |it| it.cluster.revision());
    Reply::json(&List::<LogLine> { items, revision }, None)
}
