//! This host itself.

use std::sync::LazyLock;

use api::endpoints::List;
use api::system::{Health, LogLine, Mode, NetworkSettings, PowerAction, PowerRequest};
use api::units::Mib;
use api::{ApiError, ErrorCode, FaultCode};

use crate::http::call::{Call, Reply};
use crate::http::error::internal;
use crate::metrics::{self, VmCounters};

pub(super) async fn health_get(call: Call) -> Result<Reply, ApiError> {
    let context = &call.context;
    // It serves, and commands can be decided.
    let ready = match (&context.cluster, context.mode) {
        (_, Mode::Install) => true,
        (Some(cluster), Mode::Run) => cluster.is_ready(),
        (None, Mode::Run) => false,
    };
    Reply::json(
        &Health {
            mode: context.mode,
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
    let context = &call.context;
    let (vms, _) = call.look(|state| {
        let mine = state.live_vms().filter(|vm| Some(vm.host) == context.host);
        mine.map(|vm| (vm.id, state.qualified_name(vm)))
            .collect::<Vec<_>>()
    })?;
    // Each has a second to answer; all are asked at once.
    let counted = vms.into_iter().map(|(id, vm)| async move {
        let counters = context.vms.counters(id).await;
        VmCounters { vm, counters }
    });
    let counted = futures_util::future::join_all(counted).await;
    let leader = context.cluster()?.leader();
    context
        .metrics
        .leads(leader.is_some() && leader == context.host);
    let (text, _) = call.look(|state| context.metrics.text(state, &counted))?;
    let mut body = text.map_err(|e| internal("could not encode the metrics", &e))?;
    if let Some(monitor) = context.services.monitor.as_ref() {
        let usage = monitor.metrics().await;
        body.insert_str(
            0,
            &usage.map_err(|e| internal("could not encode the metrics", &e))?,
        );
    }
    Ok(Reply::Text {
        content_type: metrics::CONTENT_TYPE,
        body,
    })
}

pub(super) async fn system_get(call: Call) -> Result<Reply, ApiError> {
    let context = &call.context;
    let mut system = context.system.system().await?;
    system.mode = context.mode;
    system.version = context.version.clone();
    system.host = context.host;
    system.fingerprint = context
        .tls
        .as_ref()
        .map(|tls| tls.fingerprint().to_string());
    // The console shows it.
    let joining = context.joining.as_ref();
    let joining = joining.and_then(|joining| joining.status().condition);
    system.conditions.extend(joining);
    let options = context.services.options.as_ref();
    system
        .conditions
        .extend(options.and_then(|options| options.clock().condition));
    if let Some(cluster) = &context.cluster {
        system.conditions.extend(cluster.log_loss_conditions());
        let leader = cluster.leader();
        (system.memory_promised, system.revision) = cluster.read(|state| {
            let host = context.host.and_then(|host| state.host(host));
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
    let context = &call.context;
    let (Some(cluster), Some(host)) = (&context.cluster, context.host) else {
        return Ok(());
    };
    if call.query("force") == Some(1) {
        return super::replicated::permit_stop(call, Some(host), true).await;
    }
    let mut dangers = Vec::new();
    if super::hosts::holds_quorum(call, cluster, host).await {
        let danger = "without this host the cluster has no quorum: nothing could be changed, and \
                      protected VMs would pause";
        dangers.push(danger.to_owned());
    }
    dangers.extend(cluster.read(|state| state.pending_writes(host)));
    // A permission must not be recorded for a host that stays.
    let pool = match &context.services.replicator {
        Some(replicator) if !dangers.is_empty() => replicator.check_stop(host).await,
        _ => super::replicated::permit_stop(call, Some(host), true).await,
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
    let revision = call
        .context
        .cluster
        .as_ref()
        .map_or(0, |cluster| cluster.revision());
    Reply::json(&List::<LogLine> { items, revision }, None)
}
