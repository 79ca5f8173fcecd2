//! Named byte streams between two hosts, each on its own mutual-TLS connection.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api::ids::HostId;
use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc;

use super::streams::Offer;
use super::{PeerError, Peers};
use crate::ciphers::Cipher;
use crate::origin::Origin;

/// A tunnel fails when sent data stays unacknowledged for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The most tunnels that wait to be accepted under one name.
const BACKLOG: usize = 16;

/// A full-duplex stream to another host. Writes are buffered until flushed.
pub type Tunnel = TokioIo<Upgraded>;

/// How a tunnel is opened.
#[derive(Debug, Clone, Copy, Default)]
pub struct TunnelOptions {
    /// Another address of the host than the one it registered.
    pub address: Option<IpAddr>,
    /// What this host can do for a migration.
    pub offer: Option<Offer>,
    /// The preferred cipher.
    pub cipher: Cipher,
}

/// A tunnel that waits to be accepted, and the other host's offer.
type Pending = (OnUpgrade, Option<Offer>);
type Senders = BTreeMap<(HostId, String), (mpsc::Sender<Pending>, Option<Offer>)>;

/// The listeners, by the host that may connect and the tunnel's name.
#[derive(Default, Clone)]
pub(super) struct Listeners(Arc<Mutex<Senders>>);

/// Accepts tunnels in the order in which they were opened, until dropped.
#[derive(Debug)]
pub struct TunnelListener(mpsc::Receiver<Pending>);

impl TunnelListener {
    /// Waits for the next tunnel.
    pub async fn accept(&mut self) -> io::Result<Tunnel> {
        Ok(self.accept_with_offer().await?.0)
    }

    /// Like [`Self::accept`], and returns the other host's offer.
    pub async fn accept_with_offer(&mut self) -> io::Result<(Tunnel, Option<Offer>)> {
        let (upgrade, offer) = self.0.recv().await.ok_or(io::ErrorKind::NotConnected)?;
        let upgraded = upgrade.await.map_err(io::Error::other)?;
        Ok((TokioIo::new(upgraded), offer))
    }
}

impl Peers {
    /// Lets one host open tunnels under `name`.
    pub fn listen_for_tunnels(&self, from: HostId, name: &str) -> TunnelListener {
        self.listen_with_offer(from, name, None)
    }

    /// Like [`Self::listen_for_tunnels`], and answers each with this host's offer.
    pub fn listen_with_offer(
        &self,
        from: HostId,
        name: &str,
        offer: Option<Offer>,
    ) -> TunnelListener {
        let (sender, receiver) = mpsc::channel(BACKLOG);
        let mut listeners = self.shared.tunnels.lock();
        listeners.retain(|_, (sender, _)| !sender.is_closed());
        listeners.insert((from, name.to_owned()), (sender, offer));
        TunnelListener(receiver)
    }

    /// Opens a tunnel, optionally through another address of the host. Fails with
    /// [`PeerError::Refused`] if the host does not listen for it.
    pub async fn open_tunnel_at(
        &self,
        host: HostId,
        address: Option<IpAddr>,
        name: &str,
    ) -> Result<Tunnel, PeerError> {
        let options = TunnelOptions {
            address,
            ..TunnelOptions::default()
        };
        Ok(self.open_tunnel_with(host, name, options).await?.0)
    }

    /// Like [`Self::open_tunnel_at`], and returns the other host's offer.
    pub async fn open_tunnel_with(
        &self,
        host: HostId,
        name: &str,
        options: TunnelOptions,
    ) -> Result<(Tunnel, Option<Offer>), PeerError> {
        let mut line = self.line(host)?;
        if let Some(address) = options.address {
            line = line.at(address).into();
        }
        let mut request = Request::get(format!("/tunnel/{name}"))
            .header(header::HOST, host.to_string())
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, "lqx-tunnel")
            .body(Body::empty())
            .map_err(|error| line.unreachable(&error))?;
        if let Some(offer) = options.offer {
            offer.write_to(request.headers_mut());
        }
        let mut sender = self
            .dial_http1(&line, STALL_TIMEOUT, options.cipher)
            .await?;
        let reply = sender.send_request(request).await;
        let reply = reply.map_err(|error| line.broken(&error))?;
        let status = reply.status();
        if status != StatusCode::SWITCHING_PROTOCOLS {
            return Err(PeerError::Refused { host, status });
        }
        let offer = Offer::read_from(reply.headers());
        let upgraded = hyper::upgrade::on(reply).await;
        upgraded
            .map(|upgraded| (TokioIo::new(upgraded), offer))
            .map_err(|error| line.broken(&error))
    }
}

impl Listeners {
    fn lock(&self) -> MutexGuard<'_, Senders> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add_route(&self, router: Router) -> Router {
        router.route("/tunnel/{name}", get(connect).with_state(self.clone()))
    }
}

async fn connect(
    State(listeners): State<Listeners>,
    Path(name): Path<String>,
    request: Request,
) -> Response {
    let Some(&Origin::Peer(host)) = request.extensions().get::<Origin>() else {
        return StatusCode::FORBIDDEN.into_response();
    };
    let offer = Offer::read_from(request.headers());
    let upgrade = hyper::upgrade::on(request);
    match listeners.lock().get(&(host, name)) {
        Some((listener, own)) if listener.try_send((upgrade, offer)).is_ok() => {
            let mut reply = StatusCode::SWITCHING_PROTOCOLS.into_response();
            if let Some(own) = own {
                own.write_to(reply.headers_mut());
            }
            reply
        }
        _ => StatusCode::NOT_FOUND.into_response(),
    }
}
