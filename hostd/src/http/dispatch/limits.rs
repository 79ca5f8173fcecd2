//! Limits the size and transfer time of a request body, and the rate of a caller's writes.

use std::time::Duration;

use api::endpoints::{BodyKind, Info, JSON_LEN_MAX};
use api::{ApiError, ErrorCode};
use axum::body::Body;
use axum::http::{HeaderMap, header};
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};

use super::Target;
use crate::auth::{Caller, Origin};
use crate::http::body::check_large;
use crate::http::error::bad_request;

/// How long a JSON body may take to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads a JSON body. The body of an upload is returned unread, as the second value.
pub(in crate::http) async fn read_body(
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
    let length = headers
        .get(header::CONTENT_LENGTH)
        .and_then(|v| v.to_str().ok()?.parse::<u64>().ok());
    if length.is_some_and(|length| length > limit as u64) {
        return Err(too_large());
    }
    let read = tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, limit).collect()).await;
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

/// Charges a write to the caller's budget. Runs on the host that executes the request, so that a
/// forwarded request counts once.
pub(super) async fn admit_write(
    target: &Target,
    caller: &Caller,
    from: Origin,
    json: &Bytes,
) -> Result<(), ApiError> {
    if !target.endpoint.writes() {
        return Ok(());
    }
    let budget = target.context.auth.writes.budget(caller, from);
    if target.endpoint.request == BodyKind::Octets {
        budget.admit_upload().await;
        return Ok(());
    }
    budget.admit(json.len()).await?;
    check_large(target.endpoint, json, &budget).await
}

fn is_json(headers: &HeaderMap) -> bool {
    let value = headers
        .get(header::CONTENT_TYPE)
        .and_then(|v| v.to_str().ok())
        .unwrap_or_default();
    let media_type = value.split(';').next().unwrap_or_default();
    media_type.trim().eq_ignore_ascii_case("application/json")
}
