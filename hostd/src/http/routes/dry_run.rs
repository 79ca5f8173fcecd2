//! Dry runs: each request goes through its own handler, whose command is applied to a copy of the state.

use std::sync::mpsc;

use api::ApiError;
use api::costs::{self, Cost, DryRun, PlannedRefusal, PlannedRequest};
use hostd_state::rules::access::Resource;
use hostd_state::{Command, Feature, Meta, State};
use tokio::time::Instant;

use super::Route;
use crate::auth::policy;
use crate::http::admission::Admission;
use crate::http::call::{Call, Reply};
use crate::http::error::bad_request;
use crate::http::transient;

pub(super) async fn dry_run(call: Call) -> Result<Reply, ApiError> {
    let DryRun { requests } = call.body()?;
    let (routes, mut refusals) = (super::routes(), Vec::new());
    let (mut positions, mut commands) = (Vec::new(), Vec::new());
    for (request, planned) in (0..).zip(requests) {
        let is_supported = costs::operations().any(|it| it == planned.operation);
        let route =
            (routes.iter()).find(|it| is_supported && it.endpoint.name == planned.operation);
        let route = route.ok_or_else(|| {
            let names = Vec::from_iter(costs::operations()).join(", ");
            bad_request(format!("a dry run supports only these operations: {names}"))
        })?;
        match command_of(&call, route, planned).await {
            Ok(None) => {}
            Ok(Some(command)) => {
                positions.push(request);
                commands.push(command);
            }
            Err(error) => refusals.push(PlannedRefusal { request, error }),
        }
    }
    let trial = move |state: State, _: &Meta| {
        let (mut effects, results) = state.cost(&commands);
        for effect in &mut effects {
            effect.needs_consent &= state.has(Feature::Consent);
        }
        Ok((effects, results))
    };
    let (result, revision) = Box::pin(transient::settled(&call, Instant::now(), trial)).await?;
    let (effects, results) = result?;
    for (request, result) in positions.into_iter().zip(results) {
        let error = result.err().map(ApiError::from);
        refusals.extend(error.map(|error| PlannedRefusal { request, error }));
    }
    refusals.sort_by_key(|it| it.request);
    Reply::json(&Cost { effects, refusals }, revision)
}

/// Admits a request like a real one, and returns the command that its handler proposes.
async fn command_of(
    call: &Call,
    route: &Route,
    planned: PlannedRequest,
) -> Result<Option<(Meta, Command)>, ApiError> {
    let (endpoint, mut parameters) = (route.endpoint, planned.parameters);
    let path = endpoint
        .path_params()
        .map(|name| match parameters.remove(name) {
            Some(value) => Ok((name.to_owned(), value)),
            None => Err(bad_request(format!("the parameter `{name}` is missing"))),
        });
    let mut path = path.collect::<Result<Vec<_>, _>>()?;
    let pairs = Vec::from_iter(
        parameters
            .iter()
            .map(|(name, value)| format!("{name}={value}")),
    );
    let query = crate::http::dispatch::query(endpoint, &pairs.join("&"))?;
    let admission = call.context.read(|state| {
        let rights = call.admission.rights.clone();
        policy::authorize_endpoint(state, (&call.caller, &rights), endpoint, Resource::Anywhere)?;
        Admission::new(state, rights, endpoint, &call.headers, &mut path)
    })?;
    let (sender, commands) = mpsc::channel();
    let inner = Call {
        path,
        query,
        json: planned.body.into(),
        dry_run: Some(sender),
        ..call.inner(endpoint, admission)?
    };
    let reply = (route.handler)(inner).await;
    match commands.try_recv() {
        Ok(command) => Ok(Some(command)),
        Err(_) => reply.map(|_| None),
    }
}
