//! Hosts.

use std::collections::BTreeMap;

use api::ApiError;
use api::affinity::ZoneSet;
use api::hosts::{Host, HostRename, MaintenanceSet, Voting};
use api::ids::HostId;
use api::units::Millis;
use hostd_state::records::hosts::HostRecord;
use hostd_state::{Command, State};
use hostd_sys::tasks::spawn_blocking;
use tokio::sync::watch;

use super::images::counted;
use super::system::go_down;
use crate::host::receiving::UPDATE_LEN_MAX;
use crate::http::call::{Call, Reply};
use crate::http::context::Services;
use crate::http::error::{internal, not_found};
use crate::http::forwarding::moved;

/// A host as the API shows it, with its part in agreement.
pub(super) fn view(call: &Call) -> Result<impl Fn(&State, &HostRecord) -> Host, ApiError> {
    let voting = call.context.cluster()?.voting();
    Ok(move |state: &State, host: &HostRecord| Host {
        voting: voting.get(&host.id).copied(),
        ..state.host_view(host)
    })
}

pub(super) async fn host_list(call: Call) -> Result<Reply, ApiError> {
    let view = view(&call)?;
    call.list(|state| {
        let members = state.hosts().map(|h| view(state, h));
        let waiting = state.applicants().map(|a| state.applicant_view(a));
        members.chain(waiting).collect()
    })
}

pub(super) async fn host_get(call: Call) -> Result<Reply, ApiError> {
    let view = view(&call)?;
    call.show("host", |state, reference| {
        let member = state.host_ref(reference).map(|h| view(state, h));
        let waits = || state.applicant_ref(reference);
        member.or_else(|| waits().map(|a| state.applicant_view(a)))
    })
}

pub(super) async fn host_maintenance_set(call: Call) -> Result<Reply, ApiError> {
    let MaintenanceSet { on } = call.body()?;
    let reference = call.reference("host")?;
    let (entering, _) = call.look(|state| {
        let host = state.host_ref(&reference)?;
        (on && host.maintenance.is_none()).then_some(host.id)
    })?;
    super::replicated::permit_stop(&call, entering, false).await?;
    change(call, |host| Command::HostMaintenance { host, on }).await
}

pub(super) async fn host_rename(call: Call) -> Result<Reply, ApiError> {
    let HostRename { name } = call.body()?;
    change(call, |host| Command::HostRename { host, name }).await
}

pub(super) async fn host_zone_set(call: Call) -> Result<Reply, ApiError> {
    let ZoneSet { zone } = call.body()?;
    change(call, |host| Command::HostZoneSet { host, zone }).await
}

/// Has something agreed on about a host, and shows the host then.
pub(super) async fn change(
    call: Call,
    command: impl FnOnce(HostId) -> Command,
) -> Result<Reply, ApiError> {
    let (id, object) = call.target("host", |state, reference| {
        state.host_ref(reference).map(|host| host.id.0)
    })?;
    let host = HostId(id);
    let (revision, _) = call.propose(&object, command(host)).await?;
    let view = view(&call)?;
    let now = call.now("host", |state| {
        state.host(host).map(|host| view(state, host))
    })?;
    Reply::json(&now, revision)
}

pub(super) async fn host_update(mut call: Call) -> Result<Reply, ApiError> {
    let host = here(&call)?;
    let (told, _) = watch::channel(0);
    let file = counted(&mut call, told, UPDATE_LEN_MAX)?;
    let written = call.context.system.update(file).await;
    let outcome = match &written {
        Ok(_) => "ok".to_owned(),
        Err(error) => hostd_state::records::refused::code_name(error.code),
    };
    call.note(&host, &outcome).await?;
    Reply::json(&written?, None)
}

pub(super) async fn host_power(call: Call) -> Result<Reply, ApiError> {
    let request = call.body()?;
    here(&call)?;
    go_down(&call, request).await
}

pub(super) async fn host_loss_get(call: Call) -> Result<Reply, ApiError> {
    let reference = call.reference("host")?;
    let (state, revision) = call.look(State::clone)?;
    let voting = call.context.cluster()?.voting();
    let missing = not_found("host", &reference);
    let play = move || {
        let host = state.host_ref(&reference)?.id;
        let decides = decides_without(&state, host, &voting);
        state.host_loss(host, decides, Millis::now())
    };
    // It takes as long as the state is large.
    let loss = spawn_blocking(play).await;
    let loss = loss.map_err(|error| internal("could not simulate the host failure", &error))?;
    Reply::json(&loss.ok_or(missing)?, revision)
}

/// Whether the other hosts would lose their quorum without this one.
pub(super) async fn holds_quorum(services: &Services) -> bool {
    let (cluster, host) = (&services.cluster, services.host);
    let staying = crate::http::going_down::staying(services).await;
    let voters = cluster.voting().into_iter();
    let voters = Vec::from_iter(voters.filter(|it| it.1 != Voting::Learns).map(|it| it.0));
    let left = voters
        .iter()
        .filter(|it| **it != host && staying.contains(it));
    !staying.is_empty() && 2 * left.count() <= voters.len()
}

/// Those that vote and are up are a majority without this one.
fn decides_without(state: &State, lost: HostId, voting: &BTreeMap<HostId, Voting>) -> bool {
    let voters = voting.iter().filter(|(_, it)| **it != Voting::Learns);
    let is_up = |host: &HostId| state.host(*host).is_some_and(HostRecord::is_up);
    let left = voters
        .clone()
        .filter(|(host, _)| **host != lost && is_up(host));
    2 * left.count() > voters.count()
}

/// Who is on another host was sent there: what is left is this one, or none at all.
pub(super) fn here(call: &Call) -> Result<String, ApiError> {
    let reference = call.reference("host")?;
    let (host, _) = call.look(|state| state.host_ref(&reference).map(|host| host.id))?;
    match host {
        Some(host) if host == call.context.host()? => Ok(reference.to_string()),
        Some(_) => Err(moved()),
        None => Err(not_found("host", &reference)),
    }
}
