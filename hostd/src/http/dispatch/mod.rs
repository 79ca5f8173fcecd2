//! Takes a request through the checks that all endpoints share, and runs its handler.
//!
//! [`process`] lists the stages in order. The order decides which error a request gets, and what an
//! unauthorized caller can learn.

mod authentication;
mod authorization;
mod limits;
mod parameters;
mod response;

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use api::ApiError;
use api::endpoints::{BodyKind, Info, STALE};
use api::ids::RequestId;
use axum::body::Body;
use axum::http::{HeaderName, Request};
use axum::response::Response;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hostd_state::Feature;
use hostd_sys::tasks::spawn;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

pub(super) use self::authentication::{bearer, credential, origin};
pub(super) use self::limits::read_body;
pub(super) use self::parameters::query;
pub(super) use self::response::{add_common_headers, refuse, typed_response};
use super::call::{Call, Reply};
use super::context::Context;
use super::error::internal;
use super::forwarding::{self, ForwardedRequest};
use super::listing::Filter;
use super::revocation::until_revoked;
use super::{floor, retries};
use crate::auth::Origin;

/// An endpoint's handler.
type Handler = Arc<dyn Fn(Call) -> BoxFuture<'static, Result<Reply, ApiError>> + Send + Sync>;

/// The state of an endpoint's route.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) context: Arc<Context>,
    pub(super) shutdown: CancellationToken,
    pub(super) endpoint: &'static Info,
    pub(super) handler: Handler,
}

/// Answers one request, also if its handler panics.
pub(super) async fn answer(target: Target, request: Request<Body>) -> Response {
    let (started, context, endpoint) = (Instant::now(), &target.context, target.endpoint);
    let connection = origin(request.extensions());
    let forwarded = ForwardedRequest::parse(connection, request.headers());
    // A forwarded request keeps the ID and the origin that it had on the first host.
    let (id, from) = match &forwarded {
        Ok(Some(forwarded)) => (forwarded.request, forwarded.from),
        _ => (RequestId::mint(), connection),
    };
    let span = tracing::info_span!("request", id = %id, endpoint = endpoint.name, %from);
    let processing = async { process(&target, id, from, forwarded?, request).await };
    let panicked = || internal("the request could not be completed", &"a handler panicked");
    let mut response = async {
        match AssertUnwindSafe(processing).catch_unwind().await {
            Ok(Ok(reply)) => response::respond(endpoint, id, reply),
            Ok(Err(error)) => refuse(id, error),
            Err(_) => refuse(id, panicked()),
        }
    }
    .instrument(span)
    .await;
    // The lease outlasts an election, so an election alone does not mark replies as stale.
    if let Some(services) = context.installed()
        && !services.cluster.is_ready()
        && *services.cluster.lease().borrow() <= vmm::lease::now_ms()
    {
        let name = HeaderName::from_static(STALE);
        response.headers_mut().insert(name, 1.into());
    }
    let status = response.status().as_u16();
    (context.metrics).request(endpoint.name, status, started.elapsed());
    response
}

async fn process(
    target: &Target,
    id: RequestId,
    from: Origin,
    forwarded: Option<ForwardedRequest>,
    request: Request<Body>,
) -> Result<Reply, ApiError> {
    let (context, endpoint, forwarded) = (&target.context, target.endpoint, forwarded.as_ref());
    let (mut parts, mut body) = request.into_parts();
    context.check_mode(endpoint)?;
    let caller = authentication::authenticate(target, from, forwarded, &parts).await?;

    // Errors in the query and the path are reported only to an authorized caller.
    let query = query(endpoint, parts.uri.query().unwrap_or_default());
    let numbers = query.as_deref().unwrap_or_default();
    parameters::await_revisions(context, &caller, forwarded, numbers).await?;
    let mut path = parameters::path(&mut parts).await;
    let names = path.as_deref_mut().unwrap_or_default();
    if let Some(reply) = retries::replay(target, &caller, &parts, names, &mut body).await? {
        return Ok(reply);
    }
    let (admission, path) =
        authorization::authorize(target, id, from, &caller, &parts, path).await?;
    let query = query?;
    floor::admit(context, endpoint).await?;

    if let Some(host) = forwarding::remote_host(context, endpoint, &path) {
        if forwarded.is_some() {
            return Err(forwarding::moved());
        }
        let request = ForwardedRequest {
            request: id,
            caller,
            from,
            revision: context.cluster()?.revision(),
        };
        return forwarding::forward(target, host, &request, parts, body).await;
    }

    let (json, upload) = read_body(endpoint, &parts.headers, body).await?;
    limits::admit_write(target, &caller, from, &json).await?;
    let idempotency = retries::idempotency(endpoint, &parts, &json)?;
    let upgrade = parameters::upgrade(endpoint, &mut parts).await?;
    let accepts_token = context.read(|state| state.has(Feature::TokenParents));
    let mut call = Call {
        acting_token: caller.token().filter(|_| accepts_token),
        context: context.clone(),
        endpoint,
        caller,
        admission,
        from,
        request: id,
        shutdown: target.shutdown.clone(),
        path,
        query,
        filter: Filter::parse(&parts.uri)?,
        headers: parts.headers,
        idempotency,
        json,
        stream: Mutex::new(None),
        upgrade,
        dry_run: None,
    };
    call.stream = Mutex::new(upload.map(|upload| until_revoked(upload, call.revoked())));
    run(&target.handler, call).await
}

/// Runs the handler. A download ends when the caller loses access.
async fn run(handler: &Handler, call: Call) -> Result<Reply, ApiError> {
    let revoked = (call.endpoint.reply == BodyKind::Octets).then(|| call.revoked());
    let reply = if call.endpoint.writes() {
        // A write completes even if the client disconnects, or an upload could lack its record.
        let result = spawn(handler(call).in_current_span()).await;
        result.map_err(|error| internal("the request could not be completed", &error))??
    } else {
        handler(call).await?
    };
    Ok(match (reply, revoked) {
        (Reply::Raw(reply), Some(revoked)) => {
            Reply::Raw(reply.map(|body| until_revoked(body, revoked)))
        }
        (reply, _) => reply,
    })
}
