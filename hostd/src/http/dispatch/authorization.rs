//! Checks the caller against the endpoint's access rule, and audits refusals.

use api::ids::RequestId;
use api::{ApiError, ErrorCode};
use axum::http::HeaderMap;
use axum::http::request::Parts;
use hostd_state::State;
use hostd_state::rules::access::Resource;

use super::parameters::PathParams;
use super::{Target, bearer};
use crate::auth::{Caller, Origin, audit, policy};
use crate::http::admission::Admission;
use crate::http::call::note;
use crate::http::context::Context;

/// Admits the caller to the endpoint and to the objects in `path`.
pub(super) async fn authorize(
    target: &Target,
    id: RequestId,
    from: Origin,
    caller: &Caller,
    parts: &Parts,
    path: Result<PathParams, ApiError>,
) -> Result<(Admission, PathParams), ApiError> {
    let (context, endpoint) = (&target.context, target.endpoint);
    let admitted = context.read(|state| {
        let rights = policy::rights(state, caller, context.now());
        policy::authorize_endpoint(state, (caller, &rights), endpoint, Resource::Anywhere)?;
        let mut path = path?;
        let admission = Admission::new(state, rights, endpoint, &parts.headers, &mut path)?;
        Ok::<_, ApiError>((admission, path))
    });
    let Err(refusal) = admitted else {
        return admitted;
    };
    // Unauthenticated callers are not audited, because they could fill the log.
    if refusal.code == ErrorCode::Unauthenticated {
        return Err(explain_unauthenticated(context, &parts.headers, refusal));
    }
    let is_audited =
        endpoint.writes() || endpoint.permission().is_some() || audit::names_a_path(endpoint);
    if refusal.code == ErrorCode::Forbidden && is_audited {
        // The record is a write. A caller over the limit learns nothing that is not recorded.
        let budget = context.auth.writes.budget(caller, from);
        budget.admit(0).await?;
        let record = audit::record(caller, from, endpoint, parts.uri.path(), id, "forbidden");
        let record = context.read(|state| audit::with_token(record, state, caller));
        if let Err(error) = note(context, &budget, record).await {
            tracing::warn!(%error, "could not record a rejected request in the audit log");
        }
    }
    Err(refusal)
}

/// Names the cause if the cluster's state is why no credential is accepted.
fn explain_unauthenticated(context: &Context, headers: &HeaderMap, refusal: ApiError) -> ApiError {
    let Some(services) = context.installed() else {
        return refusal;
    };
    if !context.setup_done() {
        return ApiError::new(
            ErrorCode::SetupRequired,
            "this machine has no administrator yet",
            "create one with POST /api/v1/setup and the setup token shown on the host's console",
        );
    }
    if bearer(headers).is_some() && services.cluster.read(State::awaits_confirmation) {
        let hint = "sign in with a password; the API tokens of a restored backup work again after \
                    `lqx cluster confirm-restore`";
        return ApiError::new(refusal.code, refusal.message, hint);
    }
    refusal
}
