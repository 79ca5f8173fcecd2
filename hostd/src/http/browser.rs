//! The session cookie, and the checks that apply only to requests from browsers.

use std::time::Duration;

use api::endpoints::{self, BodyKind, Info, REVISION};
use api::users::Secret;
use api::{ApiError, ErrorCode};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::response::IntoResponse;

use super::call::Reply;

/// The prefix keeps sibling domains and plain HTTP from setting the cookie.
const COOKIE: &str = "__Host-lqx-session";
const FLOW_COOKIE: &str = "__Host-lqx-sign-in";

/// The session token in the cookie. An `Authorization: Bearer` header takes precedence.
pub(super) fn session(headers: &HeaderMap) -> Option<Secret> {
    cookie(headers, COOKIE)
}

/// The OIDC sign-in that this browser has started.
pub(super) fn flow(headers: &HeaderMap) -> Option<Secret> {
    cookie(headers, FLOW_COOKIE)
}

fn cookie(headers: &HeaderMap, wanted: &str) -> Option<Secret> {
    // HTTP/2 may split cookies across several headers.
    let values = headers.get_all(header::COOKIE).into_iter();
    values
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b';'))
        .find_map(|pair| {
            let (name, value) = str::from_utf8(pair).ok()?.trim().split_once('=')?;
            (name == wanted).then(|| Secret(value.to_owned()))
        })
}

/// A reply that sets the cookie. A zero `lifetime` deletes the cookie.
pub(super) fn with_cookie(
    body: impl IntoResponse,
    revision: u64,
    token: &str,
    lifetime: Duration,
) -> Reply {
    let cookie = set_cookie(COOKIE, token, lifetime);
    Reply::Raw(
        (
            [("set-cookie", cookie), (REVISION, revision.to_string())],
            body,
        )
            .into_response(),
    )
}

/// A reply that binds an OIDC sign-in to this browser.
pub(super) fn with_flow_cookie(
    body: impl IntoResponse,
    flow: &Secret,
    lifetime: Duration,
) -> Reply {
    let cookie = set_cookie(FLOW_COOKIE, &flow.0, lifetime);
    Reply::Raw(([("set-cookie", cookie)], body).into_response())
}

fn set_cookie(name: &str, value: &str, lifetime: Duration) -> String {
    let seconds = lifetime.as_secs();
    format!("{name}={value}; Max-Age={seconds}; Path=/; Secure; HttpOnly; SameSite=Strict")
}

/// Rejects a write or WebSocket that another origin started. `SameSite` alone would admit other
/// ports and sibling domains, where a guest may be serving pages.
pub(super) fn check_origin(endpoint: &Info, parts: &Parts) -> Result<(), ApiError> {
    let text = |name| parts.headers.get(name)?.to_str().ok();
    let sets_cookie = [
        endpoints::session_cookie_create.info.name,
        endpoints::oidc_start.info.name,
        endpoints::oidc_finish.info.name,
    ];
    let signs_in =
        sets_cookie.contains(&endpoint.name) && parts.headers.contains_key(header::ORIGIN);
    let has_effect = endpoint.writes() || endpoint.reply == BodyKind::WebSocket;
    let is_checked = signs_in || (has_effect && session(&parts.headers).is_some());
    let own = parts
        .uri
        .authority()
        .map(|authority| authority.as_str())
        .or_else(|| text(header::HOST));
    let origin = text(header::ORIGIN).and_then(|origin| origin.strip_prefix("https://"));
    if !is_checked
        || origin
            .zip(own)
            .is_some_and(|(origin, own)| origin.eq_ignore_ascii_case(own))
    {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorCode::Forbidden,
        "the request's `Origin` header does not match this host",
        "use a bearer token; a reverse proxy must preserve the `Host` header",
    ))
}
