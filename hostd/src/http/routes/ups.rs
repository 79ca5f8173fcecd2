//! The UPS devices that the cluster watches.

use api::names::Ref;
use api::ups::{Ups, UpsSpec};
use api::{ApiError, ErrorCode};
use hostd_state::Command;
use hostd_state::jobs::shutdown::ups::UpsChange;
use hostd_sys::report;

use super::monitoring::monitor;
use crate::http::call::{Call, Reply};
use crate::http::error::not_found;
use crate::monitoring::ups::Supply;

pub(super) async fn ups_get(call: Call) -> Result<Reply, ApiError> {
    let (_, revision) = call.look(|_| ())?;
    Reply::json(&monitor(&call)?.ups_overview(), revision)
}

pub(super) async fn ups_add(call: Call) -> Result<Reply, ApiError> {
    let spec: UpsSpec = call.body()?;
    let (monitor, name) = (monitor(&call)?, spec.name.clone());
    let ups = monitor.try_ups(&spec).await.map_err(|error| {
        let message = format!("could not read UPS `{name}`: {}", report::chain(&error));
        ApiError::new(ErrorCode::Invalid, message, error.hint())
    })?;
    check_harmless(&call, |devices| devices.push(ups))?;
    let change = UpsChange::Add { spec };
    call.propose(name.as_str(), Command::Ups { change }).await?;
    monitor.read_ups().await;
    ups_get(call).await
}

pub(super) async fn ups_remove(call: Call) -> Result<Reply, ApiError> {
    let text = call.param("ups");
    let Ref::Name(name) = call.reference("ups")? else {
        return Err(not_found("UPS", text));
    };
    check_harmless(&call, |devices| devices.retain(|it| it.name != name))?;
    let change = UpsChange::Remove { name };
    call.commit(text, Command::Ups { change }).await
}

pub(super) async fn ups_policy_set(call: Call) -> Result<Reply, ApiError> {
    let policy = call.body()?;
    let change = UpsChange::Policy { policy };
    call.propose("cluster", Command::Ups { change }).await?;
    ups_get(call).await
}

/// Refuses a change of the list that would by itself begin a shutdown.
fn check_harmless(call: &Call, change: impl FnOnce(&mut Vec<Ups>)) -> Result<(), ApiError> {
    let mut overview = monitor(call)?.ups_overview();
    let is_failing = |it: &[Ups]| matches!(Supply::of(it, overview.policy), Supply::Failing { .. });
    let was_failing = overview.shutting_down || is_failing(&overview.devices);
    change(&mut overview.devices);
    if was_failing || !is_failing(&overview.devices) {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorCode::WrongPhase,
        "every watched UPS would be running out, so this change would shut the cluster down",
        "add a UPS with mains power first and remove it last, or run `lqx cluster shutdown`",
    ))
}
