//! History, capacity, alerts and syslog.

use api::ids::HostId;
use api::syslog::{SyslogFraming, SyslogSettings};
use api::{ApiError, ErrorCode, FaultCode};
use hostd_state::Command;
use uuid::Uuid;

use crate::http::call::{Call, Reply};
use crate::http::error::not_found;
use crate::monitoring::history::SECONDS_MAX;
use crate::monitoring::{Monitor, syslog};

pub(super) async fn host_history(call: Call) -> Result<Reply, ApiError> {
    let reference = call.reference("host")?;
    let (host, _) = call.look(|state| state.host_ref(&reference).map(|host| host.id))?;
    let host = host.ok_or_else(|| not_found("host", &reference))?;
    history(&call, host.0, Some(host)).await
}

pub(super) async fn vm_history(call: Call) -> Result<Reply, ApiError> {
    let reference = call.reference("vm")?;
    let (vm, _) = call.look(|state| state.vm_ref(&reference).map(|vm| vm.id.0))?;
    history(&call, vm.ok_or_else(|| not_found("vm", &reference))?, None).await
}

async fn history(call: &Call, object: Uuid, only: Option<HostId>) -> Result<Reply, ApiError> {
    let seconds = seconds(call, 3600)?;
    Reply::json(&monitor(call)?.history(object, seconds, only).await, None)
}

/// The length of the requested period.
pub(super) fn seconds(call: &Call, default: u64) -> Result<u64, ApiError> {
    let seconds = call.query("seconds").unwrap_or(default);
    if !(1..=SECONDS_MAX).contains(&seconds) {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            format!("`seconds={seconds}` is out of range"),
            format!("use a value from 1 to {SECONDS_MAX}"),
        ));
    }
    Ok(seconds)
}

pub(super) async fn host_logs(call: Call) -> Result<Reply, ApiError> {
    super::hosts::here(&call)?;
    super::system::system_logs(call).await
}

pub(super) async fn host_health_get(call: Call) -> Result<Reply, ApiError> {
    super::hosts::here(&call)?;
    let mut report = monitor(&call)?.health.report();
    // The conditions are samples, but clients wait for these two.
    (report.conditions)
        .retain(|it| ![FaultCode::StoppingGuests, FaultCode::PowerAbandoned].contains(&it.code));
    report.conditions.extend(call.context.system.power_status());
    Reply::json(&report, None)
}

pub(super) async fn host_sensors_get(call: Call) -> Result<Reply, ApiError> {
    super::hosts::here(&call)?;
    Reply::json(&*hostd_sys::lock(&monitor(&call)?.health.sensors), None)
}

pub(super) async fn capacity_list(call: Call) -> Result<Reply, ApiError> {
    let survey = monitor(&call)?.survey().await;
    call.list(|_| survey.capacity)
}

pub(super) async fn alert_list(call: Call) -> Result<Reply, ApiError> {
    let alerts = monitor(&call)?.alerts().await;
    call.list(|_| alerts)
}

pub(super) async fn syslog_get(call: Call) -> Result<Reply, ApiError> {
    let (_, revision) = call.look(|_| ())?;
    Reply::json(&monitor(&call)?.syslog_status().await, revision)
}

pub(super) async fn syslog_set(call: Call) -> Result<Reply, ApiError> {
    let mut settings: SyslogSettings = call.body()?;
    // An omitted framing is unchanged. The default is not stored.
    let (stored, _) = call.look(|state| state.syslog().settings.clone())?;
    let kept = stored
        .filter(|it| it.server == settings.server)
        .and_then(|it| it.framing);
    settings.framing = settings
        .framing
        .or(kept)
        .filter(|it| *it != SyslogFraming::default());
    syslog::Destination::parse(&settings).map_err(|error| {
        let hint = "correct the syslog settings";
        ApiError::new(ErrorCode::Invalid, error.to_string(), hint)
    })?;
    let command = Command::SyslogSet {
        settings: Some(settings.clone()),
    };
    let (revision, _) = call.propose(&settings.server, command).await?;
    Reply::json(&settings.for_reply(), revision)
}

pub(super) async fn syslog_delete(call: Call) -> Result<Reply, ApiError> {
    let command = Command::SyslogSet { settings: None };
    let (revision, _) = call.propose("syslog", command).await?;
    Ok(Reply::Empty {
        revision: Some(revision),
    })
}

pub(super) fn monitor(call: &Call) -> Result<&Monitor, ApiError> {
    Ok(&call.services()?.monitor)
}
