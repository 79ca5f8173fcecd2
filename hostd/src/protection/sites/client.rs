//! Sends pairing and status requests to another site. The connection is kept, because a TLS
//! handshake each second would cost more traffic than an idle VM's replication.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::client::Fingerprint;
use api::client::connector::{self, Connector};
use api::users::Secret;
use axum::body::{Body, to_bytes};
use bytes::Bytes;
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use url::Url;

use crate::outbound::client::ClientError;
use crate::outbound::download::Policy;
use crate::report::chain;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A large status shares the link with the transfers.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
const MESSAGE_CHARS_MAX: usize = 200;
const CAUSES_MAX: usize = 3;

pub(super) struct SiteClient {
    /// The address that answered last is first.
    addresses: Vec<String>,
    fingerprint: String,
    token: Secret,
    /// To the first address.
    connection: Option<Connection>,
}

pub(super) struct Call {
    pub(super) method: Method,
    pub(super) path: &'static str,
    pub(super) if_none_match: Option<HeaderValue>,
    pub(super) body: Bytes,
    pub(super) reply_bytes_max: usize,
    /// For the response's head.
    pub(super) timeout: Duration,
    pub(super) policy: Policy,
}

struct Connection {
    address: String,
    http: connector::Connection<Body>,
}

impl SiteClient {
    pub(super) fn new(addresses: &[String], fingerprint: &str, token: &Secret) -> Self {
        Self {
            addresses: addresses.to_vec(),
            fingerprint: fingerprint.to_owned(),
            token: token.clone(),
            connection: None,
        }
    }

    /// Tries each address until one answers with 200 or 304.
    pub(super) async fn send(&mut self, call: &Call) -> io::Result<Response<Bytes>> {
        // The other site may have closed it. A lasting failure is reported below.
        if let Some(connection) = self.connection.take()
            && let Ok(response) = self.exchange(connection, call).await
        {
            return Ok(response);
        }
        let tls = TlsConnector::from(pinned_tls(&self.fingerprint)?);
        let mut causes = Vec::new();
        for (index, address) in self.addresses.clone().into_iter().enumerate() {
            let result = match connect(&address, &tls, &call.policy).await {
                Ok(connection) => self.exchange(connection, call).await,
                Err(error) => Err(error),
            };
            match result {
                Ok(response) => {
                    self.addresses.rotate_left(index);
                    return Ok(response);
                }
                Err(error) => causes.push(format!("{address}: {}", chain(&error))),
            }
        }
        causes.truncate(CAUSES_MAX);
        Err(io::Error::other(causes.join("; ")))
    }

    async fn exchange(
        &mut self,
        mut connection: Connection,
        call: &Call,
    ) -> io::Result<Response<Bytes>> {
        let mut request = Request::builder()
            .method(call.method.clone())
            .uri(call.path)
            .header(header::HOST, connection.address.as_str())
            .header(header::AUTHORIZATION, format!("Bearer {}", self.token.0));
        if let Some(tag) = &call.if_none_match {
            request = request.header(header::IF_NONE_MATCH, tag.clone());
        }
        let request = (request.body(Body::from(call.body.clone()))).map_err(io::Error::other)?;
        let response = timeout(call.timeout, connection.http.send(request)).await?;
        let (head, body) = response.map_err(io::Error::other)?.into_parts();
        let reading = to_bytes(Body::new(body), call.reply_bytes_max);
        let body = (timeout(BODY_TIMEOUT, reading).await?).map_err(io::Error::other)?;
        if !matches!(head.status, StatusCode::OK | StatusCode::NOT_MODIFIED) {
            let error: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
            let message = printable(error["message"].as_str().unwrap_or_default());
            return Err(io::Error::other(format!("{} ({message})", head.status)));
        }
        self.connection = Some(connection);
        Ok(Response::from_parts(head, body))
    }
}

pub(super) fn pinned_tls(fingerprint: &str) -> io::Result<Arc<rustls::ClientConfig>> {
    let fingerprint = (fingerprint.parse::<Fingerprint>()).map_err(io::Error::other)?;
    fingerprint.pinned_tls().map_err(io::Error::other)
}

/// Makes another site's text safe for logs and terminals.
pub(super) fn printable(text: &str) -> String {
    let plain = text.chars().filter(|it| matches!(*it, ' '..='~'));
    plain.take(MESSAGE_CHARS_MAX).collect()
}

async fn connect(address: &str, tls: &TlsConnector, policy: &Policy) -> io::Result<Connection> {
    let url = Url::parse(&format!("https://{address}")).map_err(io::Error::other)?;
    let port = url.port_or_known_default().unwrap_or_default();
    let connector = Connector::new(url.host_str().unwrap_or_default(), port, CONNECT_TIMEOUT);
    connector.server_name()?;
    let tcp = connector.tcp(|address| policy.check_here(address)).await;
    let tcp = tcp.map_err(ClientError::from).map_err(io::Error::other)?;
    tcp.set_nodelay(true)?;
    let stream = connector.secure(tls, tcp).await.map_err(explain_tls)?;
    let http = connector::Connection::new(stream).await;
    Ok(Connection {
        address: address.to_owned(),
        http: http.map_err(io::Error::other)?,
    })
}

fn explain_tls(error: io::Error) -> io::Error {
    let cause = (error.get_ref()).and_then(|it| it.downcast_ref::<rustls::Error>());
    if matches!(cause, Some(rustls::Error::InvalidCertificate(_))) {
        return io::Error::other(
            "the certificate does not match the site's fingerprint or has expired",
        );
    }
    error
}
