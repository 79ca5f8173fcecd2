//! Sends pairing and status requests to another site. The connection is kept, because a TLS
//! handshake each second would cost more traffic than an idle VM's replication.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::client::Fingerprint;
use api::users::Secret;
use axum::body::{Body, to_bytes};
use bytes::Bytes;
use hostd_sys::tasks::spawn;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;
use url::Url;

use crate::outbound::client::{Addresses, Client};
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
    sender: SendRequest<Body>,
    _driver: AbortOnDropHandle<hyper::Result<()>>,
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
        let sending = async {
            connection.sender.ready().await?;
            connection.sender.send_request(request).await
        };
        let response = timeout(call.timeout, sending).await?;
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
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let client = Client {
        host,
        port: url.port_or_known_default().unwrap_or_default(),
        tls: Some(tls),
        addresses: Addresses::AllowedBy(policy),
        connect_timeout: CONNECT_TIMEOUT,
        idle_timeout: CONNECT_TIMEOUT,
    };
    let tcp = client.connect().await.map_err(io::Error::other)?;
    tcp.set_nodelay(true)?;
    let stream = (timeout(CONNECT_TIMEOUT, tls.connect(name, tcp)).await?).map_err(explain_tls)?;
    let (sender, driver) = (handshake(TokioIo::new(stream)).await).map_err(io::Error::other)?;
    Ok(Connection {
        address: address.to_owned(),
        sender,
        _driver: AbortOnDropHandle::new(spawn(driver)),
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
