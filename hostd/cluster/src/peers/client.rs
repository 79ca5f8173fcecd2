//! Requests to other hosts: calls over two HTTP/2 connections to each, one for short bodies and one
//! for long ones, and everything else over HTTP/1.1 connections that are kept.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api::ids::HostId;
use axum::body::Body;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use hostd_state::records::hosts::Peer;
use hostd_sys::tasks::spawn;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::{Request, Response, StatusCode, header};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::Peers;
use super::trust::{H2, HTTP1, client_config};
use crate::ciphers::Cipher;

/// Longest a connection may take to come up.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// A connection for calls on which nothing is acknowledged for so long is given up: a new one is cheap.
const CALLS_SILENT_MAX: Duration = Duration::from_secs(3);
/// One that streams may carry an image of many gigabytes.
const STREAM_SILENT_MAX: Duration = Duration::from_secs(30);
/// Idle HTTP/1.1 connections kept to each host.
const IDLE_MAX: usize = 16;
/// Longest reply to a call.
const REPLY_LEN_MAX: usize = 16 << 20;

/// A call with a longer body uses the second connection, so that heartbeats and lease requests do
/// not wait behind it in the socket's buffer or for HTTP/2's flow-control window.
pub(crate) const SHORT_CALL_LEN_MAX: usize = 8 << 10;
/// The second connection can be idle for days. Pings find out that the other host has rebooted,
/// before a proposal is lost on it.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// A ping may wait behind a long body on a slow link.
const PING_TIMEOUT: Duration = Duration::from_secs(60);

/// Why another host has not answered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// It is no member, or has not said yet where it is reached.
    #[error("host {0} is not a known member of this cluster")]
    Unknown(HostId),
    /// It is not reached. The request was not sent.
    #[error("host {host} is unreachable: {why}")]
    Unreachable {
        /// Which.
        host: HostId,
        /// Why.
        why: String,
    },
    /// The connection broke before the answer came: the request may have been carried out.
    #[error("the connection to host {host} failed: {why}")]
    Broken {
        /// Which.
        host: HostId,
        /// Why.
        why: String,
    },
    /// It answered a call with an error.
    #[error("host {host} responded with {status}")]
    Refused {
        /// Which.
        host: HostId,
        /// What.
        status: StatusCode,
    },
}

/// The connections to all hosts.
#[derive(Default)]
pub(super) struct Lines(Mutex<BTreeMap<HostId, Arc<Line>>>);

/// The connections to one host, as long as it has this key and this address.
pub(super) struct Line {
    host: HostId,
    peer: Peer,
    short_calls: Mutex<Option<Dialled>>,
    long_calls: Mutex<Option<Dialled>>,
    idle: Mutex<Vec<http1::SendRequest<Body>>>,
}

/// The size of a call's body, which selects its connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Size {
    Short,
    Long,
}

/// A connection that comes up, or is up: whoever waits for it waits for the same one, and it comes up even if nobody
/// waits any more.
type Dialled = Shared<BoxFuture<'static, Result<http2::SendRequest<Full<Bytes>>, PeerError>>>;

impl Peers {
    /// Sends a request to a host. Bodies stream in both directions, and upgrades work.
    pub async fn send(
        &self,
        host: HostId,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, PeerError> {
        let line = self.line(host)?;
        let headers = request.headers_mut();
        if !headers.contains_key(header::HOST) {
            let named = header::HeaderValue::from_str(&host.to_string());
            headers.insert(header::HOST, named.map_err(|e| line.unreachable(&e))?);
        }
        loop {
            let kept = line.take_idle();
            let fresh = kept.is_none();
            let mut sender = match kept {
                Some(sender) => sender,
                None => {
                    self.dial_http1(&line, STREAM_SILENT_MAX, Cipher::Fastest)
                        .await?
                }
            };
            match sender.try_send_request(request).await {
                Ok(reply) => {
                    line.keep_idle(sender);
                    return Ok(reply);
                }
                Err(mut error) => match error.take_message() {
                    // A kept connection may be closed by the other end just as we use it.
                    Some(unsent) if !fresh => request = unsent,
                    Some(_) => return Err(line.unreachable(error.error())),
                    None => return Err(line.broken(error.error())),
                },
            }
        }
    }

    /// A call between daemons: `POST` with everything in memory. Dropped, it is cancelled, and the connection
    /// stays.
    pub(crate) async fn call(
        &self,
        host: HostId,
        path: &str,
        body: Bytes,
    ) -> Result<Bytes, PeerError> {
        let line = self.line(host)?;
        #[cfg(test)]
        if let Some(wire) = &self.shared.wire {
            return wire(host, path.to_owned(), body).await;
        }
        let size = match body.len() <= SHORT_CALL_LEN_MAX {
            true => Size::Short,
            false => Size::Long,
        };
        let request = Request::post(format!("https://{host}{path}")).body(Full::new(body));
        let request = request.map_err(|error| line.unreachable(&error))?;
        let mut sender = self.dialled(&line, size).await?;
        let reply = match sender.try_send_request(request).await {
            Ok(reply) => reply,
            Err(mut error) => {
                return Err(match error.take_message() {
                    Some(_) => line.unreachable(error.error()),
                    None => line.broken(error.error()),
                });
            }
        };
        let status = reply.status();
        let body = Limited::new(reply.into_body(), REPLY_LEN_MAX);
        let bytes = body.collect().await.map_err(|error| line.broken(&error))?;
        match status.is_success() {
            true => Ok(bytes.to_bytes()),
            false => Err(PeerError::Refused { host, status }),
        }
    }

    /// Whether a host of any cluster proves at its address that it has its key. Sends no request.
    /// In TLS 1.3, the server's proof arrives before it can reject this host (RFC 8446 §2).
    pub async fn answers(&self, host: HostId, peer: Peer) -> bool {
        let line = Line::new(host, peer);
        let dialled = self.dial(&line, H2, CONNECT_WITHIN, Cipher::Fastest).await;
        dialled.is_ok()
    }

    /// The connections to a host. Another key or address means other connections; to who was removed there are none.
    pub(super) fn line(&self, host: HostId) -> Result<Arc<Line>, PeerError> {
        let peer = self.shared.directory.peer(host);
        let lines = &self.shared.lines.0;
        let mut lines = lines.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(peer) = peer else {
            lines.remove(&host);
            self.shared.stranger.notify_one();
            return Err(PeerError::Unknown(host));
        };
        let line = match lines.get(&host) {
            Some(line) if line.peer == peer => line.clone(),
            _ => {
                let line = Arc::new(Line::new(host, peer));
                lines.insert(host, line.clone());
                line
            }
        };
        match self.is_cut() {
            true => Err(line.unreachable(&"simulated link failure")),
            false => Ok(line),
        }
    }

    /// The connection for calls of this size, dialled if there is none.
    fn dialled(&self, line: &Arc<Line>, size: Size) -> Dialled {
        let calls = match size {
            Size::Short => &line.short_calls,
            Size::Long => &line.long_calls,
        };
        let mut calls = calls.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(dialled) = &*calls {
            let usable = match dialled.peek() {
                None => true,
                Some(Ok(sender)) => !sender.is_closed(),
                Some(Err(_)) => false,
            };
            if usable {
                return dialled.clone();
            }
        }
        let (peers, its) = (self.clone(), line.clone());
        // A task of its own: whoever asked may give up sooner than the connection is up.
        let dialling = spawn(async move { peers.dial_http2(&its, size).await });
        let its = line.clone();
        let dialled = async move {
            match dialling.await {
                Ok(dialled) => dialled,
                Err(error) => Err(its.unreachable(&error)),
            }
        };
        let dialled = dialled.boxed().shared();
        *calls = Some(dialled.clone());
        dialled
    }

    async fn dial_http2(
        &self,
        line: &Line,
        size: Size,
    ) -> Result<http2::SendRequest<Full<Bytes>>, PeerError> {
        let stream = self
            .dial(line, H2, CALLS_SILENT_MAX, Cipher::Fastest)
            .await?;
        let mut builder = http2::Builder::new(TokioExecutor::new());
        if size == Size::Long {
            builder
                .timer(TokioTimer::new())
                .keep_alive_interval(PING_INTERVAL)
                .keep_alive_timeout(PING_TIMEOUT)
                .keep_alive_while_idle(true);
        }
        let (sender, connection) = builder
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| line.unreachable(&error))?;
        // Ends by itself when the sender is dropped or the other end hangs up.
        spawn(async move {
            let _ = connection.await;
        });
        Ok(sender)
    }

    pub(super) async fn dial_http1(
        &self,
        line: &Line,
        silent_max: Duration,
        cipher: Cipher,
    ) -> Result<http1::SendRequest<Body>, PeerError> {
        let stream = self.dial(line, HTTP1, silent_max, cipher).await?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|error| line.unreachable(&error))?;
        spawn(async move {
            let _ = connection.with_upgrades().await;
        });
        Ok(sender)
    }

    /// A connection to the host that proves it has the key.
    async fn dial(
        &self,
        line: &Line,
        protocol: &[u8],
        silent_max: Duration,
        cipher: Cipher,
    ) -> Result<TlsStream<TcpStream>, PeerError> {
        let config = client_config(
            &self.shared.identity,
            line.peer.key.clone(),
            protocol,
            cipher,
        )
        .map_err(|error| line.unreachable(&error))?;
        let address = line.peer.address;
        let dialling = async {
            let tcp = TcpStream::connect(address).await?;
            tcp.set_nodelay(true)?;
            let silent_max = u32::try_from(silent_max.as_millis()).unwrap_or(u32::MAX);
            rustix::net::sockopt::set_tcp_user_timeout(&tcp, silent_max)?;
            // The name is not looked at: the key is the identity.
            let name = ServerName::IpAddress(address.ip().into());
            TlsConnector::from(config).connect(name, tcp).await
        };
        match tokio::time::timeout(CONNECT_WITHIN, dialling).await {
            Ok(dialled) => dialled.map_err(|error| line.unreachable(&error)),
            Err(_) => Err(line.unreachable(&format!("no connection within {CONNECT_WITHIN:?}"))),
        }
    }
}

/// The APIs of the other hosts.
pub trait OtherHosts: std::fmt::Debug + Send + Sync {
    /// Has a host answer a request. Bodies stream in both directions, and upgrades work. An error says why there is no answer.
    fn send(
        &self,
        host: HostId,
        request: Request<Body>,
    ) -> BoxFuture<'_, Result<Response<Incoming>, String>>;
}

impl OtherHosts for Peers {
    fn send(
        &self,
        host: HostId,
        request: Request<Body>,
    ) -> BoxFuture<'_, Result<Response<Incoming>, String>> {
        let sending = Peers::send(self, host, request);
        Box::pin(async { sending.await.map_err(|error| error.to_string()) })
    }
}

impl Line {
    /// The same host and key at another IP address.
    pub(super) fn at(&self, address: std::net::IpAddr) -> Self {
        let mut peer = self.peer.clone();
        peer.address.set_ip(address);
        Self::new(self.host, peer)
    }

    fn new(host: HostId, peer: Peer) -> Self {
        Self {
            host,
            peer,
            short_calls: Mutex::default(),
            long_calls: Mutex::default(),
            idle: Mutex::default(),
        }
    }

    pub(super) fn unreachable(&self, why: &dyn Display) -> PeerError {
        PeerError::Unreachable {
            host: self.host,
            why: why.to_string(),
        }
    }

    pub(super) fn broken(&self, why: &dyn Display) -> PeerError {
        PeerError::Broken {
            host: self.host,
            why: why.to_string(),
        }
    }

    /// One that has finished what it was last asked.
    fn take_idle(&self) -> Option<http1::SendRequest<Body>> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        idle.retain(|sender| !sender.is_closed());
        let ready = idle.iter().position(http1::SendRequest::is_ready)?;
        Some(idle.swap_remove(ready))
    }

    fn keep_idle(&self, sender: http1::SendRequest<Body>) {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.len() < IDLE_MAX {
            idle.push(sender);
        }
    }
}
