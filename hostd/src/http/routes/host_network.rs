//! A host's network settings. These requests are forwarded to the host that the path names.

use std::time::Duration;

use api::host_network::{CONFIRM_SECONDS, HostNetwork, HostNetworkSet};
use api::system::NetworkSettings;
use api::verification::{VerificationCheck, VerificationReport, VerificationResult};
use api::{ApiError, ErrorCode};
use futures_util::future::join_all;

use crate::cluster::FailoverSuspension;
use crate::host::network_change::{self, resume_failover_later};
use crate::host::{ntp, storage_interface};
use crate::http::call::{Call, Reply};
use crate::http::context::Services;
use crate::http::error::not_found;
use crate::network::connectivity::Probe;
use crate::network::host::report;

/// This host's name. A request for an unknown host is not forwarded, and must not apply here.
fn this_host(call: &Call) -> Result<String, ApiError> {
    let reference = call.reference("host")?;
    let here = call.context.host()?;
    let (name, _) = call.look(|state| {
        let host = state.host_ref(&reference)?;
        (host.id == here).then(|| host.name.to_string())
    })?;
    name.ok_or_else(|| not_found("host", &reference))
}

async fn status(call: &Call) -> Result<HostNetwork, ApiError> {
    let system = &call.context.system;
    match system.management() {
        Some(management) => management.status().await,
        None => Ok(HostNetwork {
            settings: system.network_get().await?,
            ..HostNetwork::default()
        }),
    }
}

/// Checks settings against the host's NICs and the guest networks.
async fn check(call: &Call, mut settings: NetworkSettings) -> Result<NetworkSettings, ApiError> {
    if let Some(management) = call.context.system.management() {
        settings = management.check(settings).await?;
    }
    if let Some(Services { cluster, .. }) = call.context.installed() {
        let now = status(call).await?;
        cluster.read(|state| storage_interface::check(state, &now.settings, &settings))?;
        let (old, new) = (report(&now, &now.settings), report(&now, &settings));
        cluster.read(|state| state.check_host_network(&old, &new))?;
    }
    Ok(settings)
}

/// Suspends this host's failover before it applies `settings`, which revert after `trial_seconds`.
async fn suspend_failover(
    call: &Call,
    settings: &NetworkSettings,
    trial_seconds: u32,
) -> Result<Option<FailoverSuspension>, ApiError> {
    let context = &call.context;
    let Some(Services { cluster, .. }) = context.installed() else {
        return Ok(None);
    };
    let old = context.system.network_get().await?;
    network_change::suspend_failover(cluster, (&old, settings), trial_seconds).await
}

/// Saves and applies settings without a trial, for `PUT /system/network`.
pub(super) async fn set_at_once(
    call: &Call,
    settings: NetworkSettings,
) -> Result<NetworkSettings, ApiError> {
    let settings = check(call, settings).await?;
    let prepared = async {
        call.note("network", "ok").await?;
        suspend_failover(call, &settings, 0).await
    };
    let suspension = match prepared.await {
        // The console must be able to repair a network that has cost the host its quorum.
        Err(error)
            if matches!(call.from, crate::auth::Origin::Local { .. })
                && error.code != ErrorCode::NotReady =>
        {
            tracing::warn!(
                error = error.message,
                "changing the network without an audit record or without suspending failover"
            );
            None
        }
        prepared => prepared?,
    };
    let applied = call.context.system.network_set(settings).await;
    resume_failover_later(suspension, call.context.system.clone());
    applied
}

async fn save(call: &Call, settings: NetworkSettings) -> Result<(), ApiError> {
    let context = &call.context;
    let (cluster, host) = (context.cluster()?, context.host()?);
    context.system.network_set(settings).await?;
    // The next request may create a network on a new uplink.
    if let Some(management) = context.system.management()
        && let Err(error) = crate::host::network::report(management, cluster, host).await
    {
        tracing::warn!(
            error = error.message,
            "could not report the new network settings; retrying"
        );
    }
    Ok(())
}

pub(super) async fn host_network_get(call: Call) -> Result<Reply, ApiError> {
    this_host(&call)?;
    Reply::json(&status(&call).await?, None)
}

pub(super) async fn system_network_status(call: Call) -> Result<Reply, ApiError> {
    Reply::json(&status(&call).await?, None)
}

pub(super) async fn host_network_test(call: Call) -> Result<Reply, ApiError> {
    this_host(&call)?;
    let (context, services) = (&call.context, call.services()?);
    let mut targets = Vec::new();
    // A simulated host has no network of its own.
    if let Some(network) = context.system.management().map(|it| it.state()) {
        let mut add = |probe, server: String, port, peer| targets.push((probe, server, port, peer));
        if let Some(gateway) = network.gateway {
            add(Probe::Ping, gateway.to_string(), 0, None);
        }
        for server in network.dns {
            add(Probe::Dns, server.to_string(), 53, None);
        }
        for server in ntp::servers(&services.options) {
            add(Probe::Ntp, server, 123, None);
        }
        services.cluster.read(|state| {
            for host in state.hosts().filter(|it| it.id != services.host) {
                if let Some(at) = host.peer.as_ref().map(|it| it.address) {
                    let name = Some(host.name.clone());
                    add(Probe::Connect, at.ip().to_string(), at.port(), name);
                }
            }
        });
    }
    let checks = targets
        .into_iter()
        .map(|(probe, server, port, peer)| async move {
            let (result, detail) = match probe.run(&server, port).await {
                Ok(()) => (VerificationResult::Passed, "answers".to_owned()),
                Err(error) => (VerificationResult::Failed, error.to_string()),
            };
            VerificationCheck {
                check: probe.name().to_owned(),
                host: None,
                peer,
                object: Some(server),
                result,
                detail,
                measurements: Default::default(),
            }
        });
    let mut report = VerificationReport::default();
    for check in join_all(checks).await {
        report.count(check.result);
        report.checks.push(check);
    }
    report.completed = true;
    Reply::json(&report, None)
}

pub(super) async fn host_network_set(call: Call) -> Result<Reply, ApiError> {
    let request: HostNetworkSet = call.body()?;
    let name = this_host(&call)?;
    let seconds = request.confirm_within_seconds.unwrap_or(CONFIRM_SECONDS);
    if !matches!(seconds, 0 | 10..=3600) {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            format!("invalid confirmation time of {seconds} s"),
            "use 10 to 3600, or 0 for a change that never reverts",
        ));
    }
    let settings = check(&call, request.settings).await?;
    call.note(&name, "ok").await?;
    let suspension = suspend_failover(&call, &settings, seconds).await?;
    let applied = match call.context.system.management().filter(|_| seconds > 0) {
        Some(management) => management.try_settings(settings, Duration::from_secs(seconds.into())),
        None => save(&call, settings).await,
    };
    resume_failover_later(suspension, call.context.system.clone());
    applied?;
    Reply::json(&status(&call).await?, None)
}

pub(super) async fn host_network_confirm(call: Call) -> Result<Reply, ApiError> {
    let name = this_host(&call)?;
    let management = call.context.system.management();
    let confirmable = || management.map(|it| it.confirmable()).transpose();
    confirmable()?;
    // Committing the audit record proves that the host still reaches its cluster. The change may
    // revert meanwhile, hence the second check.
    call.note(&name, "ok").await?;
    if let Some(settings) = confirmable()? {
        save(&call, settings).await?;
    }
    Reply::json(&status(&call).await?, None)
}
