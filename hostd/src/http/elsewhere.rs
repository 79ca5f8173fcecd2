//! Any host answers everything: a request about what lives on another host is passed on to it, once.
//!
//! ```text
//!  client ──► this host: who is it, may they, where is it ──► its host: the handler, the record in the audit trail
//!         ◄──────────────── reply, upload, upgrade: through, unread ────────────────────────────────┘
//! ```
//! What has been found out about who asks travels in the header [`ASKED`], which only hosts may send.
//! An endpoint's row says which host serves it.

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
use axum::response::Response;
use hostd_sys::tasks::spawn;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::sync::CancellationToken;

use super::context::Context;
use super::error::{bad_request, internal};
use crate::auth::{Caller, From};

/// Request header between hosts: an [`Asked`] as JSON.
pub const ASKED: &str = "lqx-asked";
/// Longest time until a reply begins, a JSON body that comes slowly included. An upload takes as long as it takes.
const ANSWER_WITHIN: Duration = Duration::from_secs(45);
/// The other host gives a sign of life on a quiet stream every 20 seconds.
const SILENCE_MAX: Duration = Duration::from_secs(65);
/// Bytes of a stream taken at once.
const CHUNK_LEN: usize = 16 * 1024;

/// A request on its way to its host, as the host that was asked knows it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Asked {
    /// Its id, everywhere.
    pub(super) request: RequestId,
    /// Who asks.
    pub(super) caller: Caller,
    /// From where.
    pub(super) from: From,
    /// What was agreed when it was passed on: its host must have seen that too.
    pub(super) revision: u64,
}

/// What another host says about who asks. From anybody else it is a forgery.
pub(super) fn asked(from: From, headers: &HeaderMap) -> Result<Option<Asked>, ApiError> {
    let Some(value) = headers.get(ASKED) else {
        return Ok(None);
    };
    if !matches!(from, From::Peer(_)) {
        return Err(bad_request(format!(
            "`{ASKED}` is reserved for requests between hosts"
        )));
    }
    serde_json::from_slice(value.as_bytes())
        .map(Some)
        .map_err(|e| bad_request(format!("invalid `{ASKED}` header: {e}")))
}

/// The other host that a request has to be answered on; `None` if that is this one, or what it is about does not exist.
pub(super) fn host_of(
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
    let cluster = context.cluster.as_ref()?;
    let host = cluster.read(|state| match endpoint.served_by {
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
            Some(state.file_reader_host(backup.id, context.host?))
        }
        ServedBy::ImageHost => state.image_ref(&named("image")?).map(|image| {
            let here = context.host;
            // A copy is as good.
            let copy = here.filter(|here| image.phase_on(*here) == Some(ImagePhase::Ready));
            copy.unwrap_or(image.host)
        }),
    })?;
    (Some(host) != context.host).then_some(host)
}

/// A request was passed on to this host, and what it is about is on yet another one.
pub(super) fn moved() -> ApiError {
    ApiError::new(
        ErrorCode::Unavailable,
        "the resource has just moved to another host",
        "retry the request",
    )
}

/// Has another host answer. The reply is that host's own, refusals included.
pub(super) async fn pass_on(
    context: &Context,
    endpoint: &Info,
    host: HostId,
    asked: &Asked,
    mut parts: Parts,
    body: Body,
    shutdown: CancellationToken,
) -> Result<Response, ApiError> {
    let client = parts.extensions.remove::<OnUpgrade>();
    let request = onward(endpoint, asked, &parts, body)?;
    let others = context.others.as_ref();
    let others = others.ok_or_else(|| silent(context, host, "this host has no peers"))?;
    let answering = others.send(host, request);
    let answer = match endpoint.request {
        BodyKind::Octets => answering.await,
        _ => match tokio::time::timeout(ANSWER_WITHIN, answering).await {
            Ok(answer) => answer,
            Err(_) => Err(format!("no response within {ANSWER_WITHIN:?}")),
        },
    };
    let mut answer = answer.map_err(|why| silent(context, host, &why))?;
    if !answer.headers().contains_key(REQUEST_ID) {
        let why = format!("{} without a request id", answer.status());
        return Err(silent(context, host, &why));
    }
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        hop_ends(answer.headers_mut());
        return Ok(answer.map(Body::new));
    }
    let Some(client) = client else {
        return Err(internal(
            "could not upgrade the connection to a WebSocket",
            &"no upgrade",
        ));
    };
    let theirs = hyper::upgrade::on(&mut answer);
    spawn(async move {
        let joined = async {
            let (client, theirs) = tokio::try_join!(client, theirs).map_err(io::Error::other)?;
            join(client, theirs).await
        };
        let ended = tokio::select! {
            () = shutdown.cancelled() => Ok(()),
            ended = joined => ended,
        };
        if let Err(error) = ended {
            tracing::debug!(%host, %error, "a stream from another host ended");
        }
    });
    Ok(answer.map(|_| Body::empty()))
}

/// The request as the other host gets it: what proved the caller to us stays here.
fn onward(
    endpoint: &Info,
    asked: &Asked,
    parts: &Parts,
    body: Body,
) -> Result<Request<Body>, ApiError> {
    let broken = |error: &dyn std::fmt::Display| internal("could not forward the request", error);
    let told = serde_json::to_string(asked).map_err(|e| broken(&e))?;
    let told = HeaderValue::from_bytes(told.as_bytes()).map_err(|e| broken(&e))?;
    let path = parts
        .uri
        .path_and_query()
        .map_or("/", |whole| whole.as_str());
    let mut request = Request::new(body);
    *request.method_mut() = parts.method.clone();
    *request.uri_mut() = path.parse().map_err(|e| broken(&e))?;
    let headers = request.headers_mut();
    *headers = parts.headers.clone();
    if endpoint.reply != BodyKind::WebSocket {
        hop_ends(headers);
    }
    for name in [
        header::AUTHORIZATION,
        header::COOKIE,
        header::HOST,
        header::EXPECT,
    ] {
        headers.remove(name);
    }
    headers.insert(ASKED, told);
    Ok(request)
}

/// A request of this host's own for what another one has, about the object `id`.
pub(crate) fn asked_by_host(
    endpoint: &Info,
    id: impl std::fmt::Display,
) -> Result<Request<Body>, String> {
    let asked = Asked {
        request: RequestId::mint(),
        caller: Caller::Console,
        from: From::Local { uid: 0 },
        revision: 0,
    };
    let told = serde_json::to_string(&asked).map_err(|error| error.to_string())?;
    let path = endpoint.full_path();
    let part = |part: &str| match part.starts_with('{') {
        true => id.to_string(),
        false => part.to_owned(),
    };
    let path = path.split('/').map(part).collect::<Vec<_>>().join("/");
    let request = Request::builder().method(endpoint.method.as_str());
    let request = request.uri(path).header(ASKED, told).body(Body::empty());
    request.map_err(|error| error.to_string())
}

/// Takes out what is about one connection only (RFC 9110 §7.6.1).
fn hop_ends(headers: &mut HeaderMap) {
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

fn silent(context: &Context, host: HostId, why: &str) -> ApiError {
    let name = context.cluster.as_ref().and_then(|cluster| {
        cluster.read(|state| state.host(host).map(|record| record.name.to_string()))
    });
    let name = name.unwrap_or_else(|| host.to_string());
    tracing::warn!(host = name, why, "request forwarding failed");
    ApiError::new(
        ErrorCode::Unavailable,
        format!("the resource is on host `{name}`, which is unreachable"),
        "check the host's power and network; retry when `GET /api/v1/hosts` shows it as up",
    )
}

/// Carries bytes both ways until one end closes, or the other host is silent.
async fn join(client: Upgraded, host: Upgraded) -> io::Result<()> {
    let (mut typed, mut screen) = tokio::io::split(TokioIo::new(client));
    let (mut shown, mut keyboard) = tokio::io::split(TokioIo::new(host));
    let down = async {
        let mut chunk = vec![0; CHUNK_LEN];
        loop {
            let length = tokio::time::timeout(SILENCE_MAX, shown.read(&mut chunk)).await??;
            if length == 0 {
                return screen.shutdown().await;
            }
            screen.write_all(&chunk[..length]).await?;
            screen.flush().await?;
        }
    };
    let up = tokio::io::copy(&mut typed, &mut keyboard);
    tokio::select! {
        ended = down => ended,
        ended = up => ended.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_is_believed_who_asks() {
        let asked_by = |from| {
            let told = Asked {
                request: RequestId::mint(),
                caller: Caller::Console,
                from: From::Local { uid: 0 },
                revision: 7,
            };
            let mut headers = HeaderMap::new();
            headers.insert(
                ASKED,
                serde_json::to_string(&told).unwrap().parse().unwrap(),
            );
            asked(from, &headers)
        };
        let host = asked_by(From::Peer(HostId::mint())).unwrap().unwrap();
        assert_eq!((host.caller, host.revision), (Caller::Console, 7));
        for other in [
            From::Address("192.0.2.1".parse().unwrap()),
            From::Local { uid: 0 },
        ] {
            assert_eq!(asked_by(other).unwrap_err().code, ErrorCode::BadRequest);
        }
        let nothing = asked(From::Peer(HostId::mint()), &HeaderMap::new());
        assert!(nothing.unwrap().is_none());
    }
}
