//! The way of one request: mode, caller, policy, parameters, body, handler, answer. The same for every endpoint.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::endpoints::{AT_LEAST, BodyKind, Info, JSON_LEN_MAX, REQUEST_ID, REVISION};
use api::ids::RequestId;
use api::system::Mode;
use api::units::Millis;
use api::users::Secret;
use api::{ApiError, ErrorCode};
use axum::body::Body;
use axum::extract::ws::WebSocketUpgrade;
use axum::extract::{FromRequestParts, RawPathParams};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hostd_state::rules::access::Resource;
use hostd_state::transitions::tokens::TokenChange;
use hostd_state::{Command, Feature, Meta};
use hostd_sys::tasks::spawn;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::admission::Admission;
use super::body::check_large;
use super::browser;
use super::call::{Call, Reply, note};
use super::context::{Context, not_installed};
use super::elsewhere::{self, Asked};
use super::error::{bad_request, internal, status};
use super::floor;
use super::listing::Filter;
use super::retries;
use super::revocation::until_revoked;
use crate::auth::write_limits::Budget;
use crate::auth::{Caller, From, audit, policy, token};

/// Longest a JSON body may take to arrive.
const BODY_WITHIN: Duration = Duration::from_secs(30);
/// Longest wait for `?at_least=`.
const AT_LEAST_WITHIN: Duration = Duration::from_secs(10);
/// How long a request waits for the end of a rotated token's previous secret to be committed.
const CONFIRM_WITHIN: Duration = Duration::from_secs(2);
/// A longer `{mac}` in a path matches no NIC, and is cut because commands quote it.
const MAC_CHARS_MAX: usize = 40;

/// What answers an endpoint.
pub(super) type Handler =
    Arc<dyn Fn(Call) -> BoxFuture<'static, Result<Reply, ApiError>> + Send + Sync>;

/// What an endpoint's route holds.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) context: Arc<Context>,
    pub(super) shutdown: CancellationToken,
    pub(super) endpoint: &'static Info,
    pub(super) handler: Handler,
}

/// Answers one request.
pub(super) async fn answer(target: Target, request: Request<Body>) -> Response {
    let began = Instant::now();
    let endpoint = target.endpoint;
    let connected = origin(request.extensions());
    let asked = elsewhere::asked(connected, request.headers());
    // What another host passed on is the same request, from where it came to that one.
    let (id, from) = match &asked {
        Ok(Some(asked)) => (asked.request, asked.from),
        _ => (RequestId::mint(), connected),
    };
    let span = tracing::info_span!("request", id = %id, endpoint = endpoint.name, %from);
    let context = target.context.clone();
    let admitted = async { admit_and_run(target, id, from, asked?, request).await };
    let work = AssertUnwindSafe(admitted).catch_unwind();
    let mut response = async {
        let done = match work.await {
            Ok(done) => done,
            Err(_) => Err(internal(
                "the request could not be completed",
                &"a handler panicked",
            )),
        };
        match done {
            Ok(reply) => respond(endpoint, id, reply),
            Err(error) => refuse(id, error),
        }
    }
    .instrument(span)
    .await;
    // The lease outlasts an election.
    if let Some(cluster) = &context.cluster
        && !cluster.is_ready()
        && *cluster.lease().borrow() <= vmm::lease::now_ms()
    {
        let name = HeaderName::from_static(api::endpoints::STALE);
        response.headers_mut().insert(name, 1.into());
    }
    context
        .metrics
        .request(endpoint.name, response.status().as_u16(), began.elapsed());
    response
}

/// Where a request comes from; the accept loop put it there.
pub(super) fn origin(extensions: &axum::http::Extensions) -> From {
    // Without it, nobody is trusted.
    extensions
        .get::<From>()
        .copied()
        .unwrap_or(From::Local { uid: u32::MAX })
}

async fn admit_and_run(
    target: Target,
    request_id: RequestId,
    from: From,
    asked: Option<Asked>,
    request: Request<Body>,
) -> Result<Reply, ApiError> {
    let Target {
        context,
        shutdown,
        endpoint,
        handler,
    } = target;
    let (mut parts, mut body) = request.into_parts();
    in_mode(&context, endpoint)?;
    if bearer(&parts.headers).is_none() {
        browser::check_origin(endpoint, &parts)?;
    }
    let caller = match (&asked, parts.extensions.get::<Caller>()) {
        (Some(asked), _) => asked.caller.clone(),
        // Only `server::client_as` sets the extension.
        (None, Some(caller)) => caller.clone(),
        (None, None) => identify(&context, from, &parts.headers),
    };
    confirm_rotation(&context, &caller, from, &parts.headers).await;
    // Before authorization: the forwarding host may have seen a grant that this host has not.
    if let Some(asked) = &asked {
        at_least(&context, asked.revision).await?;
    }
    let query = query(endpoint, parts.uri.query().unwrap_or_default());
    // Also before authorization, which looks up the object in the path.
    let wanted = (query.iter().flatten()).find(|(name, _)| *name == AT_LEAST.name);
    if let Some((_, revision)) = wanted.filter(|_| caller != Caller::Nobody) {
        at_least(&context, *revision).await?;
    }
    let mut path = path(&mut parts).await;
    if let Some(first) = retries::first_attempt(&context, endpoint, &caller, &parts.headers) {
        let (json, _) = take_body(endpoint, &parts.headers, body).await?;
        if first.is_repeated_by(retries::idempotency(endpoint, &parts, &json)?) {
            if let Some(reply) = first.deletion(endpoint) {
                return reply;
            }
            first.follow_rename(endpoint, path.as_deref_mut().unwrap_or_default());
        }
        body = json.into();
    }
    let admitted = context.read(|state| {
        let rights = policy::rights(state, &caller, context.now());
        policy::authorize_endpoint(state, (&caller, &rights), endpoint, Resource::Anywhere)?;
        let mut path = path?;
        let admission = Admission::new(state, rights, endpoint, &parts.headers, &mut path)?;
        Ok((admission, path))
    });
    let (admission, path) = match admitted {
        Ok(admitted) => admitted,
        Err(refusal) => {
            return Err(refused_by_policy(
                &context, endpoint, &caller, from, request_id, &parts, refusal,
            )
            .await);
        }
    };
    let query = query?;
    floor::admit(&context, endpoint).await?;
    match (elsewhere::host_of(&context, endpoint, &path), asked) {
        (None, _) => {}
        (Some(_), Some(_)) => return Err(elsewhere::moved()),
        (Some(host), None) => {
            let asked = Asked {
                request: request_id,
                caller,
                from,
                revision: context.cluster()?.revision(),
            };
            let answer =
                elsewhere::pass_on(&context, endpoint, host, &asked, parts, body, shutdown).await?;
            return Ok(Reply::Elsewhere(answer));
        }
    }
    let (json, stream) = take_body(endpoint, &parts.headers, body).await?;
    if endpoint.writes() {
        admit_write(endpoint, &json, context.auth.writes.budget(&caller, from)).await?;
    }
    let idempotency = retries::idempotency(endpoint, &parts, &json)?;
    let upgrade = match endpoint.reply {
        BodyKind::WebSocket => Some(upgrade(&mut parts).await?),
        _ => None,
    };
    let headers = parts.headers;
    let names_tokens = context.read(|state| state.has(Feature::TokenParents));
    let mut call = Call {
        acting_token: caller.token().filter(|_| names_tokens),
        context,
        endpoint,
        caller,
        admission,
        from,
        request: request_id,
        shutdown,
        path,
        query,
        filter: Filter::parse(&parts.uri)?,
        headers,
        idempotency,
        json,
        stream: Mutex::new(None),
        upgrade,
        dry_run: None,
    };
    call.stream = Mutex::new(stream.map(|upload| until_revoked(upload, call.revoked())));
    let download = (endpoint.reply == BodyKind::Octets).then(|| call.revoked());
    Ok(match (run(&handler, call).await?, download) {
        (Reply::Raw(reply), Some(revoked)) => {
            Reply::Raw(reply.map(|body| until_revoked(body, revoked)))
        }
        (reply, _) => reply,
    })
}

/// Runs on the host that executes the request, so a forwarded request counts once.
async fn admit_write(
    endpoint: &'static Info,
    json: &Bytes,
    budget: Budget,
) -> Result<(), ApiError> {
    if endpoint.request == BodyKind::Octets {
        budget.admit_upload().await;
        return Ok(());
    }
    budget.admit(json.len()).await?;
    check_large(endpoint, json, &budget).await
}

async fn run(handler: &Handler, call: Call) -> Result<Reply, ApiError> {
    if !call.endpoint.writes() {
        return handler(call).await;
    }
    // A write is finished even when its caller hangs up: half of one would leave an upload without its record.
    let span = tracing::Span::current();
    match spawn(handler(call).instrument(span)).await {
        Ok(done) => done,
        Err(error) => Err(internal("the request could not be completed", &error)),
    }
}

fn in_mode(context: &Context, endpoint: &Info) -> Result<(), ApiError> {
    if endpoint.modes.include(context.mode) {
        return Ok(());
    }
    Err(match context.mode {
        Mode::Install => not_installed(),
        Mode::Run => ApiError::new(
            ErrorCode::WrongMode,
            "this machine is already installed",
            "to reinstall, boot from the installation media",
        ),
    })
}

/// A token goes first, so that the console may act as somebody; without one the socket speaks for itself.
fn identify(context: &Context, from: From, headers: &HeaderMap) -> Caller {
    if let Some(secret) = credential(headers) {
        let found = context
            .cluster
            .as_ref()
            .and_then(|cluster| cluster.read(|state| token::caller(state, &secret, context.now())));
        return found.unwrap_or(Caller::Nobody);
    }
    if from.is_console() {
        Caller::Console
    } else {
        Caller::Nobody
    }
}

/// The secret that a request carries, as a bearer token or in a cookie.
pub(super) fn credential(headers: &HeaderMap) -> Option<Secret> {
    bearer(headers).or_else(|| browser::session(headers))
}

/// Ends a rotated token's previous secret when the new secret is first used. Without quorum the
/// request continues, and the next request tries again.
async fn confirm_rotation(context: &Context, caller: &Caller, from: From, headers: &HeaderMap) {
    let command = context.read(|state| {
        let own = caller
            .token_in(state)
            .filter(|it| it.previous().is_some())?;
        let hash = Some(token::hash(&credential(headers)?)).filter(|hash| *hash == own.hash)?;
        let (token, change) = (own.id, TokenChange::Confirm { hash });
        Some(Command::Token { token, change })
    });
    let (Some(command), Some(cluster)) = (command, &context.cluster) else {
        return;
    };
    let budget = context.auth.writes.budget(caller, from);
    let proposal = Box::pin(cluster.propose(Meta::host(Millis::now()), command));
    if !matches!(
        tokio::time::timeout(CONFIRM_WITHIN, budget.in_flight(0, proposal)).await,
        Ok(Ok(Ok(_)))
    ) {
        tracing::warn!("could not end the previous secret of a rotated token");
    }
}

pub(super) fn bearer(headers: &HeaderMap) -> Option<Secret> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, secret) = value.split_once(' ')?;
    scheme
        .eq_ignore_ascii_case("bearer")
        .then(|| Secret(secret.trim().to_owned()))
}

/// A known caller who asks for more than they may is recorded; unknown ones are not, they could fill the trail.
async fn refused_by_policy(
    context: &Context,
    endpoint: &'static Info,
    caller: &Caller,
    from: From,
    request: RequestId,
    parts: &Parts,
    refusal: ApiError,
) -> ApiError {
    let is_audited =
        endpoint.writes() || endpoint.permission().is_some() || audit::names_a_path(endpoint);
    if refusal.code == ErrorCode::Forbidden && is_audited {
        // The record is a write. A caller over the limit learns nothing that is not recorded.
        let budget = context.auth.writes.budget(caller, from);
        if let Err(limited) = budget.admit(0).await {
            return limited;
        }
        let record = audit::record(
            caller,
            from,
            endpoint,
            parts.uri.path(),
            request,
            "forbidden",
        );
        let record = context.read(|state| audit::with_token(record, state, caller));
        if let Err(error) = note(context, &budget, record).await {
            tracing::warn!(%error, "could not record a rejected request in the audit log");
        }
    }
    if refusal.code == ErrorCode::Unauthenticated
        && context.mode == Mode::Run
        && !context.setup_done()
    {
        return ApiError::new(
            ErrorCode::SetupRequired,
            "this machine has no administrator yet",
            "create one with POST /api/v1/setup and the setup token shown on the host's console",
        );
    }
    let cluster = context.cluster.as_ref();
    if refusal.code == ErrorCode::Unauthenticated
        && bearer(&parts.headers).is_some()
        && cluster.is_some_and(|it| it.read(hostd_state::State::awaits_confirmation))
    {
        let hint = "sign in with a password; the API tokens of a restored backup work again after \
                    `lqx cluster confirm-restore`";
        return ApiError::new(refusal.code, refusal.message, hint);
    }
    refusal
}

pub(super) fn query(endpoint: &Info, text: &str) -> Result<Vec<(&'static str, u64)>, ApiError> {
    let mut found: Vec<(&'static str, u64)> = Vec::new();
    for pair in text.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        if endpoint.text_params().any(|known| known.name == name) {
            continue;
        }
        let Some(known) = endpoint.numeric_params().find(|known| known.name == name) else {
            return Err(bad_request(format!(
                "unknown query parameter `{}`",
                shown(name)
            )));
        };
        if found.iter().any(|(name, _)| *name == known.name) {
            return Err(bad_request(format!(
                "duplicate query parameter `{}`",
                known.name
            )));
        }
        let number = value.parse().map_err(|_| {
            bad_request(format!(
                "`{}={}` is not a whole number",
                known.name,
                shown(value)
            ))
        })?;
        found.push((known.name, number));
    }
    Ok(found)
}

/// A text of the caller's, short and plain enough for a sentence.
fn shown(text: &str) -> String {
    text.chars()
        .filter(|c| c.is_ascii_graphic())
        .take(40)
        .collect()
}

async fn path(parts: &mut Parts) -> Result<Vec<(String, String)>, ApiError> {
    let params = RawPathParams::from_request_parts(parts, &())
        .await
        .map_err(|_| bad_request("invalid request path"))?;
    Ok(params
        .iter()
        .map(|(name, value)| {
            let value = match name {
                "mac" => api::spelling::mac(value)
                    .unwrap_or_else(|| value.chars().take(MAC_CHARS_MAX).collect()),
                _ => value.to_owned(),
            };
            (name.to_owned(), value)
        })
        .collect())
}

async fn take_body(
    endpoint: &Info,
    headers: &HeaderMap,
    body: Body,
) -> Result<(Bytes, Option<Body>), ApiError> {
    match endpoint.request {
        BodyKind::Octets => return Ok((Bytes::new(), Some(body))),
        BodyKind::Json if !is_json(headers) => {
            return Err(bad_request(
                "the body must be sent as `Content-Type: application/json`",
            ));
        }
        _ => {}
    }
    let limit = if endpoint.request == BodyKind::Json {
        JSON_LEN_MAX
    } else {
        0
    };
    let too_large = || {
        let message = match limit {
            0 => "this endpoint does not accept a request body".to_owned(),
            limit => format!("the request body exceeds the limit of {limit} bytes"),
        };
        ApiError::new(ErrorCode::TooLarge, message, "send a smaller request")
    };
    let promised = headers
        .get(header::CONTENT_LENGTH)
        .and_then(|v| v.to_str().ok()?.parse::<u64>().ok());
    if promised.is_some_and(|promised| promised > limit as u64) {
        return Err(too_large());
    }
    let read = tokio::time::timeout(BODY_WITHIN, Limited::new(body, limit).collect()).await;
    match read {
        Ok(Ok(collected)) => Ok((collected.to_bytes(), None)),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(too_large()),
        Ok(Err(_)) => Err(bad_request("the request body is incomplete")),
        Err(_) => Err(ApiError::new(
            ErrorCode::Timeout,
            "timed out waiting for the request body",
            "send the request again; nothing was changed",
        )),
    }
}

fn is_json(headers: &HeaderMap) -> bool {
    let value = headers
        .get(header::CONTENT_TYPE)
        .and_then(|v| v.to_str().ok())
        .unwrap_or_default();
    let essence = value.split(';').next().unwrap_or_default();
    essence.trim().eq_ignore_ascii_case("application/json")
}

async fn upgrade(parts: &mut Parts) -> Result<WebSocketUpgrade, ApiError> {
    WebSocketUpgrade::from_request_parts(parts, &())
        .await
        .map_err(|e| {
            bad_request(format!(
                "this endpoint requires a WebSocket connection: {e}"
            ))
        })
}

async fn at_least(context: &Context, revision: u64) -> Result<(), ApiError> {
    if context.cluster()?.at_least(revision, AT_LEAST_WITHIN).await {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorCode::Unavailable,
        format!("this host has not applied revision {revision} yet"),
        "retry shortly, or omit `at_least`",
    ))
}

fn respond(endpoint: &Info, id: RequestId, reply: Reply) -> Response {
    let mut response = match reply {
        Reply::Elsewhere(response) => return response,
        Reply::Raw(response) => response,
        Reply::Json { body, revision } => {
            let mut response = whole("application/json", body.into());
            set_revision(&mut response, revision);
            response
        }
        Reply::Empty { revision } => {
            let mut response = Response::new(Body::empty());
            set_revision(&mut response, revision);
            response
        }
        Reply::Text { content_type, body } => whole(content_type, body.into()),
    };
    if endpoint.reply != BodyKind::WebSocket {
        *response.status_mut() = StatusCode::from_u16(endpoint.status).unwrap_or(StatusCode::OK);
    }
    finish(&mut response, id);
    response
}

/// A refusal, with its request id.
pub(super) fn refuse(id: RequestId, mut error: ApiError) -> Response {
    let status = status(error.code);
    tracing::debug!(code = ?error.code, message = error.message, "refused");
    error.request_id = Some(id.to_string());
    error.remedy = hostd_state::records::Problem::remedy(&error);
    if error.code == ErrorCode::RateLimited {
        error.retry_after_seconds.get_or_insert(1);
    }
    let body = serde_json::to_vec(&error).unwrap_or_default();
    let mut response = whole("application/json", body.into());
    *response.status_mut() = status;
    if let Some(seconds) = error.retry_after_seconds {
        let headers = response.headers_mut();
        headers.insert(header::RETRY_AFTER, seconds.into());
    }
    if status == StatusCode::UNAUTHORIZED {
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    finish(&mut response, id);
    response
}

pub(super) fn whole(content_type: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn set_revision(response: &mut Response, revision: Option<u64>) {
    if let Some(revision) = revision {
        response
            .headers_mut()
            .insert(HeaderName::from_static(REVISION), revision.into());
    }
}

pub(super) fn finish(response: &mut Response, id: RequestId) {
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    // API responses can hold guest data, which a browser must not run or embed elsewhere.
    headers.insert(
        header::CONTENT_SECURITY_POLICY,
        HeaderValue::from_static("default-src 'none'; frame-ancestors 'none'"),
    );
    headers.insert(
        "cross-origin-resource-policy",
        HeaderValue::from_static("same-origin"),
    );
    if let Ok(value) = HeaderValue::from_str(&id.to_string()) {
        headers.insert(HeaderName::from_static(REQUEST_ID), value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::endpoints as table;

    #[test]
    fn only_the_rows_own_query_parameters_are_understood() {
        let task_get = &table::task_get.info;
        assert_eq!(
            query(task_get, "wait=5&at_least=7").unwrap(),
            [("wait", 5), ("at_least", 7)]
        );
        assert_eq!(query(task_get, "").unwrap(), []);
        for bad in [
            "wiat=5",
            "wait=x",
            "wait=-1",
            "wait",
            "wait=1&wait=2",
            "wait=1&x",
        ] {
            assert_eq!(
                query(task_get, bad).unwrap_err().code,
                ErrorCode::BadRequest,
                "{bad}"
            );
        }
        assert!(query(&table::vm_create.info, "at_least=7").is_err());
    }

    #[test]
    fn a_throttled_caller_is_told_when_to_retry() {
        let throttle = crate::auth::throttle::Throttle::new(1, Duration::from_secs(60));
        let attempt = || throttle.attempt([192, 0, 2, 1].into(), "ann");
        attempt().unwrap();
        let response = refuse(RequestId::mint(), attempt().unwrap_err());
        let seconds = response.headers()[header::RETRY_AFTER].to_str().unwrap();
        assert!((1..=61).contains(&seconds.parse::<u64>().unwrap()));
    }

    #[test]
    fn a_bearer_token_is_taken_whatever_the_case_of_its_scheme() {
        let with = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::AUTHORIZATION, value.parse().unwrap());
            bearer(&headers).map(|secret| secret.0)
        };
        assert_eq!(with("Bearer abc"), Some("abc".to_owned()));
        assert_eq!(with("bearer  abc "), Some("abc".to_owned()));
        assert_eq!(with("Basic abc"), None);
        assert_eq!(with("Bearer"), None);
    }
}
