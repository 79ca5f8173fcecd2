//! A typed client over the table of endpoints: the CLI, the console and the testbed use it.
//!
//! Start at [`Client`]. The table generates most of its methods, and `calls` has the others. `trust`
//! verifies the server, `connection` opens and keeps connections, `retry` repeats rate-limited
//! requests, `events` and `serial` are the two streams, and `download` is for replies that do not
//! fit in memory.

mod backup_files;
mod calls;
mod connection;
pub mod connector;
mod download;
mod events;
mod guests;
mod retry;
mod serial;
mod sign_in;
mod timeline;
mod tolerant;
mod trust;
mod untyped;

use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::{Request, Response, StatusCode, header};
use uuid::Uuid;

use crate::adapt::Unknown;
use crate::endpoints::{Body, Endpoint, Info, Json, ReplyBody, RequestBody};
use crate::error::ApiError;
use crate::names::Ref;
use crate::projects::PROJECT_HEADER;
use crate::users::Secret;

use connection::{Connections, Dial, ReplyStream, RequestStream};

pub use calls::UploadProgress;
pub use download::Download;
pub use events::Events;
pub use serial::{Serial, SerialReceiver, SerialSender};
pub use trust::{Fingerprint, FingerprintError, fetch_fingerprint};

/// Longest a connection may take to come up.
const CONNECT_WITHIN: Duration = Duration::from_secs(10);
/// Longest reply we take into memory.
const REPLY_LEN_MAX: usize = 64 << 20;

/// The result of encoding a request's body, if it has one.
type Encoded = Result<Option<Vec<u8>>, serde_json::Error>;
/// A request in progress. It is boxed so that all endpoints share one copy of the code.
pub(crate) type Exchange<'a> = BoxFuture<'a, Result<Bytes, ClientError>>;

/// Why a call did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The appliance refused, and says why.
    #[error("{error}")]
    Refused {
        /// The status.
        status: u16,
        /// The refusal.
        error: ApiError,
    },
    /// A task ended without what was asked.
    #[error("{0}")]
    TaskFailed(ApiError),
    /// No connection.
    #[error("could not connect to {to}")]
    Connect {
        /// Where to.
        to: String,
        /// Why.
        source: io::Error,
    },
    /// Somebody else answered, or the appliance was installed anew.
    #[error("the certificate of {to} is not the pinned one: expected {expected}, got {got}")]
    Fingerprint {
        /// Where to.
        to: String,
        /// What was pinned.
        expected: Fingerprint,
        /// What came.
        got: Fingerprint,
    },
    /// The connection broke in the middle of a call.
    #[error("the connection was lost")]
    Broken(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// It took too long; a write may have happened.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// What came is not what the table promises.
    #[error("unexpected response: {0}")]
    Protocol(String),
    /// What the caller gave cannot be sent.
    #[error("{0}")]
    Invalid(String),
}

impl ClientError {
    /// Whether a restarting daemon or a leader election can explain the error.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Connect { source, .. } => source.kind() != io::ErrorKind::PermissionDenied,
            Self::Broken(_) | Self::Timeout(_) => true,
            Self::Refused { status, .. } => matches!(status, 502..=504),
            _ => false,
        }
    }

    /// The refusal's code, where it is one.
    pub fn code(&self) -> Option<crate::ErrorCode> {
        match self {
            Self::Refused { error, .. } | Self::TaskFailed(error) => Some(error.code),
            _ => None,
        }
    }
}

/// A client of one appliance. Clones share their connections.
#[derive(Clone)]
pub struct Client {
    connections: Arc<Connections>,
    token: Option<Secret>,
    project: Option<Ref>,
    accepts_risk: bool,
    ask_for_consent: Option<fn(&ApiError) -> bool>,
    reply_within: Duration,
    report_unknown: fn(&[Unknown]),
    report_stale: fn(),
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Client")
            .field(&self.connections.to())
            .finish()
    }
}

impl Client {
    /// Over TLS 1.3 to `address` (`host`, `host:port` or `https://…`), which must prove the pinned certificate.
    pub fn https(address: &str, pinned: Fingerprint) -> Result<Self, ClientError> {
        Ok(Self::new(Dial::tls(address, pinned)?))
    }

    /// Over the local console's unix socket: administrator without a token, for uid 0.
    pub fn unix(path: impl Into<PathBuf>) -> Self {
        Self::new(Dial::Unix(path.into()))
    }

    /// A client of a server in this process. `connect` opens a connection to it.
    pub fn in_process(
        connect: impl Fn() -> tokio::io::DuplexStream + Send + Sync + 'static,
    ) -> Self {
        Self::new(Dial::InProcess(Box::new(connect)))
    }

    fn new(dial: Dial) -> Self {
        Self {
            connections: Arc::new(Connections::new(dial)),
            token: None,
            project: None,
            accepts_risk: false,
            ask_for_consent: None,
            reply_within: Duration::from_secs(75),
            report_unknown: |_| {},
            report_stale: || {},
        }
    }

    /// The same, with a bearer token.
    pub fn with_token(mut self, token: Secret) -> Self {
        self.token = Some(token);
        self
    }

    /// Selects the project in which requests create objects, resolve names and list.
    pub fn with_project(mut self, project: impl Into<Option<Ref>>) -> Self {
        self.project = project.into();
        self
    }

    /// Consents to requests that end a protection or endanger a guest.
    pub fn accepting_risk(mut self, accepts: bool) -> Self {
        self.accepts_risk = accepts;
        self
    }

    /// Whether every request carries that consent.
    pub fn accepts_risk(&self) -> bool {
        self.accepts_risk
    }

    /// Passes each refusal for missing consent to `ask`. If that agrees, the one request is repeated
    /// with consent.
    pub fn asking_for_consent(mut self, ask: Option<fn(&ApiError) -> bool>) -> Self {
        self.ask_for_consent = ask;
        self
    }

    /// Calls `report` for each successful reply of a host that has no quorum.
    pub fn on_stale(mut self, report: fn()) -> Self {
        self.report_stale = report;
        self
    }

    /// The selected project.
    pub fn project(&self) -> Option<&Ref> {
        self.project.as_ref()
    }

    /// The same, with another limit for the time a reply may take.
    pub fn with_reply_within(mut self, limit: Duration) -> Self {
        self.reply_within = limit;
        self
    }

    /// One call. Writes carry a fresh idempotency key, so that a retry over a new connection is harmless.
    pub async fn call<Q: RequestBody, R: ReplyBody>(
        &self,
        endpoint: &Endpoint<Q, R>,
        path: &[&(dyn Display + Sync)],
        query: &[(&str, u64)],
        body: &Q::Value,
    ) -> Result<R::Value, ClientError> {
        let info = &endpoint.info;
        let reply = self.exchange(info, path, query, Q::encode(body)).await?;
        self.decode(info, &reply, R::decode)
    }

    /// One call under an idempotency key of the caller's.
    pub async fn call_with_key<Q: RequestBody, R: ReplyBody>(
        &self,
        endpoint: &Endpoint<Q, R>,
        path: &[&(dyn Display + Sync)],
        query: &[(&str, u64)],
        body: &Q::Value,
        key: Option<&str>,
    ) -> Result<R::Value, ClientError> {
        let (info, key) = (&endpoint.info, key.map(str::to_owned));
        let reply = self.exchange_with_key(info, path, query, Q::encode(body), key);
        self.decode(info, &reply.await?, R::decode)
    }

    /// Sends a request and returns the body of a successful reply. Writes get a fresh key.
    pub(crate) fn exchange<'a>(
        &'a self,
        info: &'a Info,
        path: &[&(dyn Display + Sync)],
        query: &[(&str, u64)],
        body: Encoded,
    ) -> Exchange<'a> {
        let key = info.writes().then(|| Uuid::new_v4().to_string());
        self.exchange_with_key(info, path, query, body, key)
    }

    fn exchange_with_key<'a>(
        &'a self,
        info: &'a Info,
        path: &[&(dyn Display + Sync)],
        query: &[(&str, u64)],
        body: Encoded,
        key: Option<String>,
    ) -> Exchange<'a> {
        self.exchange_at(info, uri(info, path, query), body, key)
    }

    fn exchange_at<'a>(
        &'a self,
        info: &'a Info,
        uri: String,
        body: Encoded,
        key: Option<String>,
    ) -> Exchange<'a> {
        Box::pin(async move {
            let bytes = body
                .map_err(|e| ClientError::Invalid(e.to_string()))?
                .map(Bytes::from);
            let first = self.attempt(info, &uri, bytes.clone(), key.as_deref());
            match first.await {
                Err(ClientError::Refused { error, .. })
                    if error.reason.as_deref() == Some("risk_not_accepted")
                        && self.ask_for_consent.is_some_and(|ask| ask(&error)) =>
                {
                    let key = key.map(|key| format!("{key}-accepted"));
                    let consenting = self.clone().accepting_risk(true);
                    consenting.attempt(info, &uri, bytes, key.as_deref()).await
                }
                result => result,
            }
        })
    }

    fn attempt<'a>(
        &'a self,
        info: &'a Info,
        uri: &'a str,
        bytes: Option<Bytes>,
        key: Option<&'a str>,
    ) -> Exchange<'a> {
        Box::pin(self.limited(async move {
            let reply = self.send_with_retries(info, uri, bytes, key, true);
            self.receive(reply.await?).await
        }))
    }

    async fn limited<T>(
        &self,
        work: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        match tokio::time::timeout(self.reply_within, work).await {
            Ok(done) => done,
            Err(_) => Err(ClientError::Timeout(self.reply_within)),
        }
    }

    fn request(
        &self,
        info: &Info,
        uri: &str,
    ) -> Result<hyper::http::request::Builder, ClientError> {
        let mut request = Request::builder()
            .method(info.method.as_str())
            .uri(uri)
            .header(header::HOST, self.connections.host())
            .header(
                header::USER_AGENT,
                concat!("limiquantix/", env!("CARGO_PKG_VERSION")),
            );
        if let Some(authorization) = self.authorization()? {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        if let Some(project) = self.project_header() {
            request = request.header(PROJECT_HEADER, project);
        }
        if self.accepts_risk {
            request = request.header(crate::costs::ACCEPT_RISK_HEADER, "1");
        }
        Ok(request)
    }

    fn project_header(&self) -> Option<header::HeaderValue> {
        let mut text = String::new();
        push_escaped(&mut text, &self.project.as_ref()?.to_string());
        Some(text.parse().expect("percent-encoded text is a valid value"))
    }

    fn authorization(&self) -> Result<Option<header::HeaderValue>, ClientError> {
        let Some(token) = &self.token else {
            return Ok(None);
        };
        let mut value =
            header::HeaderValue::from_str(&format!("Bearer {}", token.0)).map_err(|_| {
                ClientError::Invalid("the token contains invalid characters".to_owned())
            })?;
        value.set_sensitive(true);
        Ok(Some(value))
    }

    /// Takes a reply whole, gives the connection back, and tells success from refusal.
    async fn receive(&self, reply: ReplyStream) -> Result<Bytes, ClientError> {
        let ReplyStream { reply, sender } = reply;
        if reply.status().is_success() && reply.headers().contains_key(crate::endpoints::STALE) {
            (self.report_stale)();
        }
        let (status, bytes) = collect(reply).await?;
        self.connections.give_back(sender);
        if status.is_success() {
            Ok(bytes)
        } else {
            Err(refused(status, &bytes))
        }
    }
}

async fn collect(
    reply: Response<hyper::body::Incoming>,
) -> Result<(StatusCode, Bytes), ClientError> {
    let status = reply.status();
    let body = http_body_util::Limited::new(reply.into_body(), REPLY_LEN_MAX);
    let bytes = body
        .collect()
        .await
        .map_err(ClientError::Broken)?
        .to_bytes();
    Ok((status, bytes))
}

fn refused(status: StatusCode, bytes: &[u8]) -> ClientError {
    type Reply = Json<ApiError>;
    match tolerant::decode(Reply::schema, bytes, Reply::decode, |_| {}) {
        Ok(error) => ClientError::Refused {
            status: status.as_u16(),
            error,
        },
        Err(_) => ClientError::Protocol(format!("{status} without an error body")),
    }
}

fn finish(
    request: hyper::http::request::Builder,
    body: RequestStream,
) -> Result<Request<RequestStream>, ClientError> {
    request
        .body(body)
        .map_err(|e| ClientError::Invalid(e.to_string()))
}

fn uri(info: &Info, path: &[&(dyn Display + Sync)], query: &[(&str, u64)]) -> String {
    let mut values = path.iter();
    let mut uri = String::new();
    for part in info.full_path().split('/').skip(1) {
        uri.push('/');
        match values.as_slice().first() {
            Some(value) if part.starts_with('{') => {
                push_escaped(&mut uri, &value.to_string());
                values.next();
            }
            _ => uri.push_str(part),
        }
    }
    for (at, (name, value)) in query.iter().enumerate() {
        uri.push(if at == 0 { '?' } else { '&' });
        uri.push_str(&format!("{name}={value}"));
    }
    uri
}

/// RFC 3986 §2.3: what is not unreserved is written as `%XX`.
fn push_escaped(uri: &mut String, text: &str) {
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~') {
            uri.push(char::from(byte));
        } else {
            uri.push_str(&format!("%{byte:02X}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints;

    #[test]
    fn a_path_is_filled_and_escaped() {
        let made = uri(&endpoints::vm_start.info, &[&"../x y"], &[]);
        assert_eq!(made, "/api/v1/vms/..%2Fx%20y/start");
        let made = uri(
            &endpoints::task_get.info,
            &[&"t"],
            &[("wait", 5), ("at_least", 7)],
        );
        assert_eq!(made, "/api/v1/tasks/t?wait=5&at_least=7");
        assert_eq!(uri(&endpoints::metrics_get.info, &[], &[]), "/metrics");
    }

    #[test]
    fn a_client_never_prints_its_token() {
        let client = Client::unix("/run/lqx/api.sock").with_token(Secret("hush".to_owned()));
        assert!(!format!("{client:?}").contains("hush"));
    }
}
