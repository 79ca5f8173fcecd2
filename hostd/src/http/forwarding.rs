//! Forwards a request to the host that serves it, at most once.
//!
//! The first host authenticates and authorizes the caller, and then relays the body, the response
//! and any WebSocket unread. The second host runs the handler and writes the audit record. The
//! endpoint's row says which host that is.

use std::io;
use std::time::Duration;

use api::endpoints::{BodyKind, Info, REQUEST_ID, ServedBy};
use api::ids::{HostId, RequestId};
use api::images::ImagePhase;
use api::names::Ref;
use api::{ApiError, ErrorCode};
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use hostd_sys::tasks::spawn;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::call::Reply;
use super::context::{Context, Services};
use super::dispatch::Target;
use super::error::{bad_request, internal};
use crate::auth::{Caller, Origin};

/// The header that carries a [`ForwardedRequest`] as JSON. Only hosts may send it.
const FORWARDED_HEADER: &str = "lqx-asked";
/// How long a response may take to begin, including a slow JSON body. Uploads have no limit.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(45);
/// The other host pings an idle stream every 20 seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(65);
/// The buffer size for relaying a stream.
const CHUNK_LEN: usize = 16 * 1024;

/// What the forwarding host has established about a request.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ForwardedRequest {
    pub(super) request: RequestId,
    pub(super) caller: Caller,
    pub(super) from: Origin,
    /// The forwarding host's revision, which the serving host must apply first.
    pub(super) revision: u64,
}

impl ForwardedRequest {
    /// Reads the header, if present. Refuses it unless the connection is from another host.
    pub(super) fn parse(from: Origin, headers: &HeaderMap) -> Result<Option<Self>, ApiError> {
        let Some(value) = headers.get(FORWARDED_HEADER) else {
            return Ok(None);
        };
        if !matches!(from, Origin::Peer(_)) {
            return Err(bad_request(format!(
                "`{FORWARDED_HEADER}` is reserved for requests between hosts"
            )));
        }
        serde_json::from_slice(value.as_bytes())
            .map(Some)
            .map_err(|e| bad_request(format!("invalid `{FORWARDED_HEADER}` header: {e}")))
    }
}

/// The host that must serve a request, or `None` if that is this host or the object does not exist.
pub(super) fn remote_host(
    context: &Context,
    endpoint: &Info,
    path: &[(String, String)],
) -> Option<HostId> {
    if endpoint.served_by == ServedBy::AnyHost {
        return None;
    }
    let named = |noun: &str| -> Option<Ref> {
        let (_, value) = path.iter().find(|(name, _)| name == noun)?;
        value.parse().ok()
    };
    let services = context.installed()?;
    let here = services.host;
    let host = services.cluster.read(|state| match endpoint.served_by {
        ServedBy::AnyHost => None,
        ServedBy::NamedHost => {
            let reference = named("host")?;
            let host = state.host_ref(&reference)?;
            // A locked host cannot give its key. Without quorum, the state still shows it as up.
            let is_stored = endpoint.name == api::endpoints::host_recovery_key.info.name
                && state.recovery_key(&reference).is_some();
            (!is_stored).then_some(host.id)
        }
        ServedBy::VmHost => state.vm_ref(&named("vm")?).map(|vm| vm.host),
        ServedBy::VolumeHost => state.volume_ref(&named("volume")?).map(|it| it.host),
        ServedBy::BackupHost => {
            let backup = state.backup_ref(&named("backup")?)?;
            Some(state.file_reader_host(backup.id, here))
        }
        ServedBy::ImageHost => state.image_ref(&named("image")?).map(|image| {
            let has_copy = image.phase_on(here) == Some(ImagePhase::Ready);
            if has_copy { here } else { image.host }
        }),
    })?;
    (host != here).then_some(host)
}

/// The error for a forwarded request whose object is on yet another host.
pub(super) fn moved() -> ApiError {
    ApiError::new(
        ErrorCode::Unavailable,
        "the resource has just moved to another host",
        "retry the request",
    )
}

/// Sends a request to `host` and returns its response unchanged, also if that is an error.
pub(super) async fn forward(
    target: &Target,
    host: HostId,
    forwarded: &ForwardedRequest,
    mut parts: Parts,
    body: Body,
) -> Result<Reply, ApiError> {
    let (services, endpoint) = (target.context.services()?, target.endpoint);
    let client = parts.extensions.remove::<OnUpgrade>();
    let request = outgoing_request(endpoint, forwarded, &parts, body)?;
    let sending = services.others.send(host, request);
    let response = match endpoint.request {
        BodyKind::Octets => sending.await,
        _ => match tokio::time::timeout(RESPONSE_TIMEOUT, sending).await {
            Ok(response) => response,
            Err(_) => Err(format!("no response within {RESPONSE_TIMEOUT:?}")),
        },
    };
    let mut response = response.map_err(|cause| unreachable_host(services, host, &cause))?;
    if !response.headers().contains_key(REQUEST_ID) {
        let cause = format!("{} without a request id", response.status());
        return Err(unreachable_host(services, host, &cause));
    }
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        remove_hop_by_hop_headers(response.headers_mut());
        return Ok(Reply::Forwarded(response.map(Body::new)));
    }
    let Some(client) = client else {
        return Err(internal(
            "could not upgrade the connection to a WebSocket",
            &"no upgrade",
        ));
    };
    let remote = hyper::upgrade::on(&mut response);
    let shutdown = target.shutdown.clone();
    spawn(async move {
        let relayed = async {
            let (client, remote) = tokio::try_join!(client, remote).map_err(io::Error::other)?;
            relay(client, remote).await
        };
        let ended = tokio::select! {
            () = shutdown.cancelled() => Ok(()),
            ended = relayed => ended,
        };
        if let Err(error) = ended {
            tracing::debug!(%host, %error, "a stream from another host ended");
        }
    });
    Ok(Reply::Forwarded(response.map(|_| Body::empty())))
}

/// Copies the request for the other host, without the caller's credentials.
fn outgoing_request(
    endpoint: &Info,
    forwarded: &ForwardedRequest,
    parts: &Parts,
    body: Body,
) -> Result<Request<Body>, ApiError> {
    let failed = |error: &dyn std::fmt::Display| internal("could not forward the request", error);
    let json = serde_json::to_string(forwarded).map_err(|e| failed(&e))?;
    let json = HeaderValue::from_bytes(json.as_bytes()).map_err(|e| failed(&e))?;
    let path = parts.uri.path_and_query().map_or("/", |it| it.as_str());
    let mut request = Request::new(body);
    *request.method_mut() = parts.method.clone();
    *request.uri_mut() = path.parse().map_err(|e| failed(&e))?;
    let headers = request.headers_mut();
    *headers = parts.headers.clone();
    if endpoint.reply != BodyKind::WebSocket {
        remove_hop_by_hop_headers(headers);
    }
    for name in [
        header::AUTHORIZATION,
        header::COOKIE,
        header::HOST,
        header::EXPECT,
    ] {
        headers.remove(name);
    }
    headers.insert(FORWARDED_HEADER, json);
    Ok(request)
}

/// A request that this host itself makes to another host, for the object `id`.
pub(super) fn internal_request(
    endpoint: &Info,
    id: impl std::fmt::Display,
) -> Result<Request<Body>, String> {
    let forwarded = ForwardedRequest {
        request: RequestId::mint(),
        caller: Caller::Console,
        from: Origin::Local { uid: 0 },
        revision: 0,
    };
    let json = serde_json::to_string(&forwarded).map_err(|error| error.to_string())?;
    let path = endpoint.full_path();
    let part = |part: &str| match part.starts_with('{') {
        true => id.to_string(),
        false => part.to_owned(),
    };
    let path = path.split('/').map(part).collect::<Vec<_>>().join("/");
    let request = Request::builder().method(endpoint.method.as_str());
    let request = request
        .uri(path)
        .header(FORWARDED_HEADER, json)
        .body(Body::empty());
    request.map_err(|error| error.to_string())
}

/// RFC 9110 §7.6.1.
fn remove_hop_by_hop_headers(headers: &mut HeaderMap) {
    for name in [
        "connection",
        "keep-alive",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    ] {
        headers.remove(name);
    }
}

fn unreachable_host(services: &Services, host: HostId, why: &str) -> ApiError {
    let name = (services.cluster).read(|state| state.host(host).map(|it| it.name.to_string()));
    let name = name.unwrap_or_else(|| host.to_string());
    tracing::warn!(host = name, why, "request forwarding failed");
    ApiError::new(
        ErrorCode::Unavailable,
        format!("the resource is on host `{name}`, which is unreachable"),
        "check the host's power and network; retry when `GET /api/v1/hosts` shows it as up",
    )
}

/// Copies bytes in both directions until one side closes or the other host stops responding.
async fn relay(client: Upgraded, host: Upgraded) -> io::Result<()> {
    let (mut from_client, mut to_client) = tokio::io::split(TokioIo::new(client));
    let (mut from_host, mut to_host) = tokio::io::split(TokioIo::new(host));
    let down = async {
        let mut chunk = vec![0; CHUNK_LEN];
        loop {
            let length = tokio::time::timeout(IDLE_TIMEOUT, from_host.read(&mut chunk)).await??;
            if length == 0 {
                return to_client.shutdown().await;
            }
            to_client.write_all(&chunk[..length]).await?;
            to_client.flush().await?;
        }
    };
    let up = tokio::io::copy(&mut from_client, &mut to_host);
    tokio::select! {
        ended = down => ended,
        ended = up => ended.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_may_send_the_forwarding_header() {
        let parse_from = |from| {
            let forwarded = ForwardedRequest {
                request: RequestId::mint(),
                caller: Caller::Console,
                from: Origin::Local { uid: 0 },
                revision: 7,
            };
            let mut headers = HeaderMap::new();
            headers.insert(
                FORWARDED_HEADER,
                serde_json::to_string(&forwarded).unwrap().parse().unwrap(),
            );
            ForwardedRequest::parse(from, &headers)
        };
        let host = parse_from(Origin::Peer(HostId::mint())).unwrap().unwrap();
        assert_eq!((host.caller, host.revision), (Caller::Console, 7));
        for other in [
            Origin::Address("192.0.2.1".parse().unwrap()),
            Origin::Local { uid: 0 },
        ] {
            assert_eq!(parse_from(other).unwrap_err().code, ErrorCode::BadRequest);
        }
        let nothing = ForwardedRequest::parse(Origin::Peer(HostId::mint()), &HeaderMap::new());
        assert!(nothing.unwrap().is_none());
    }
}
