//! Converts a handler's reply or error to an HTTP response.

use api::endpoints::{BodyKind, Info, REQUEST_ID, REVISION};
use api::ids::RequestId;
use api::{ApiError, ErrorCode};
use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::Response;

use crate::http::call::Reply;
use crate::http::error::status;

pub(super) fn respond(endpoint: &Info, id: RequestId, reply: Reply) -> Response {
    let (mut response, revision) = match reply {
        Reply::Forwarded(response) => return response,
        Reply::Raw(response) => (response, None),
        Reply::Json { body, revision } => {
            (typed_response("application/json", body.into()), revision)
        }
        Reply::Empty { revision } => (Response::new(Body::empty()), revision),
        Reply::Text { content_type, body } => (typed_response(content_type, body.into()), None),
    };
    if let Some(revision) = revision {
        let name = HeaderName::from_static(REVISION);
        response.headers_mut().insert(name, revision.into());
    }
    if endpoint.reply != BodyKind::WebSocket {
        *response.status_mut() = StatusCode::from_u16(endpoint.status).unwrap_or(StatusCode::OK);
    }
    add_common_headers(&mut response, id);
    response
}

/// The response for an error.
pub(in crate::http) fn refuse(id: RequestId, mut error: ApiError) -> Response {
    let status = status(error.code);
    tracing::debug!(code = ?error.code, message = error.message, "refused");
    error.request_id = Some(id.to_string());
    error.remedy = hostd_state::records::Problem::remedy(&error);
    if error.code == ErrorCode::RateLimited {
        error.retry_after_seconds.get_or_insert(1);
    }
    let body = serde_json::to_vec(&error).unwrap_or_default();
    let mut response = typed_response("application/json", body.into());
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
    add_common_headers(&mut response, id);
    response
}

pub(in crate::http) fn typed_response(content_type: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Adds the request ID and the security headers.
pub(in crate::http) fn add_common_headers(response: &mut Response, id: RequestId) {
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
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_throttled_caller_is_told_when_to_retry() {
        let throttle = crate::auth::throttle::Throttle::new(1, Duration::from_secs(60));
        let attempt = || throttle.attempt([192, 0, 2, 1].into(), "ann");
        attempt().unwrap();
        let response = refuse(RequestId::mint(), attempt().unwrap_err());
        let seconds = response.headers()[header::RETRY_AFTER].to_str().unwrap();
        assert!((1..=61).contains(&seconds.parse::<u64>().unwrap()));
    }
}
