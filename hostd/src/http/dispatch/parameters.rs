//! Parses a request's query, path and upgrade headers, and waits for the revisions that it needs.

use std::time::Duration;

use api::endpoints::{AT_LEAST, BodyKind, Info};
use api::{ApiError, ErrorCode};
use axum::extract::ws::WebSocketUpgrade;
use axum::extract::{FromRequestParts, RawPathParams};
use axum::http::request::Parts;

use crate::auth::Caller;
use crate::http::context::Context;
use crate::http::error::bad_request;
use crate::http::forwarding::ForwardedRequest;

/// How long a request waits for this host to apply a revision.
const REVISION_TIMEOUT: Duration = Duration::from_secs(10);
/// A longer `{mac}` in a path matches no NIC, and is cut because commands quote it.
const MAC_CHARS_MAX: usize = 40;

/// The names and values of the parameters in a path.
pub(super) type PathParams = Vec<(String, String)>;

/// Returns the numeric query parameters. Refuses a parameter that the endpoint does not declare.
pub(in crate::http) fn query(
    endpoint: &Info,
    text: &str,
) -> Result<Vec<(&'static str, u64)>, ApiError> {
    let mut found: Vec<(&'static str, u64)> = Vec::new();
    for pair in text.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        if endpoint.text_params().any(|known| known.name == name) {
            continue;
        }
        let Some(known) = endpoint.numeric_params().find(|known| known.name == name) else {
            return Err(bad_request(format!(
                "unknown query parameter `{}`",
                printable(name)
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
                printable(value)
            ))
        })?;
        found.push((known.name, number));
    }
    Ok(found)
}

pub(super) async fn path(parts: &mut Parts) -> Result<PathParams, ApiError> {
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

/// The WebSocket handshake, if the endpoint needs one.
pub(super) async fn upgrade(
    endpoint: &Info,
    parts: &mut Parts,
) -> Result<Option<WebSocketUpgrade>, ApiError> {
    if endpoint.reply != BodyKind::WebSocket {
        return Ok(None);
    }
    let upgrade = WebSocketUpgrade::from_request_parts(parts, &()).await;
    upgrade.map(Some).map_err(|error| {
        bad_request(format!(
            "this endpoint requires a WebSocket connection: {error}"
        ))
    })
}

/// Waits for the forwarding host's revision, and then for `?at_least=`. Must precede authorization,
/// which needs the grants and the objects of those revisions.
pub(super) async fn await_revisions(
    context: &Context,
    caller: &Caller,
    forwarded: Option<&ForwardedRequest>,
    query: &[(&'static str, u64)],
) -> Result<(), ApiError> {
    let requested = query.iter().find(|it| it.0 == AT_LEAST.name);
    let requested = requested.filter(|_| *caller != Caller::Nobody);
    let revisions = [forwarded.map(|it| it.revision), requested.map(|it| it.1)];
    for revision in revisions.into_iter().flatten() {
        let cluster = context.cluster()?;
        if !cluster.at_least(revision, REVISION_TIMEOUT).await {
            return Err(ApiError::new(
                ErrorCode::Unavailable,
                format!("this host has not applied revision {revision} yet"),
                "retry shortly, or omit `at_least`",
            ));
        }
    }
    Ok(())
}

/// Shortens and filters the caller's text for an error message.
fn printable(text: &str) -> String {
    let visible = text.chars().filter(char::is_ascii_graphic);
    visible.take(40).collect()
}

#[cfg(test)]
mod tests {
    use api::endpoints as table;

    use super::*;

    #[test]
    fn only_declared_query_parameters_are_accepted() {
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
}
