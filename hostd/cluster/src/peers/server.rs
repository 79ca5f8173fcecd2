//! The port for other hosts: whoever has the key of a member comes in, and is asked anew with each request.

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use rustls::ServerConnection;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::Peers;
use super::identity::key_of;
use super::trust::server_config;
use crate::listener::Limits;
use crate::listener::Server;
use crate::metrics::Metrics;
use crate::origin::Origin;
use crate::tls::TlsError;

/// What to serve other hosts.
pub struct PeerServer {
    /// Where they come in, usually on port [`super::PORT`].
    pub listener: TcpListener,
    /// What they may ask for. Handlers find who asks in the extension [`Origin`].
    pub router: Router,
    /// What they may use up.
    pub limits: Limits,
    /// Counters.
    pub metrics: Metrics,
    /// Ends the server.
    pub shutdown: CancellationToken,
}

impl Peers {
    /// Serves other hosts until shutdown, then until everything under way is done.
    pub async fn serve(&self, server: PeerServer) -> Result<(), TlsError> {
        let PeerServer {
            listener,
            router,
            limits,
            metrics,
            shutdown,
        } = server;
        let peers = self.clone();
        let config = server_config(&self.shared.identity, move |key| peers.admits(key))?;
        let router = self.members_only(self.shared.tunnels.add_route(router));
        let server = Server::new(router, limits, metrics, shutdown.clone());
        let peers = self.clone();
        let who = move |_, connection: &ServerConnection| {
            let certificate = connection.peer_certificates()?.first()?;
            let host = peers.shared.directory.host(&key_of(certificate)?)?;
            Some(Origin::Peer(host))
        };
        server.accept_tls(
            listener,
            TlsAcceptor::from(config),
            std::sync::Arc::new(who),
        );
        server.finished().await;
        Ok(())
    }

    /// Whether whoever has this key may come in.
    pub(super) fn admits(&self, key: &str) -> bool {
        let known = self.shared.directory.host(key).is_some();
        if !known {
            self.shared.refused.inc();
            self.shared.stranger.notify_one();
            tracing::debug!(%key, "rejected a peer whose key does not belong to a cluster member");
        }
        known
    }

    pub(super) fn members_only(&self, router: Router) -> Router {
        router.layer(from_fn_with_state(self.clone(), still_member))
    }
}

/// A connection may be older than its host's removal.
async fn still_member(State(peers): State<Peers>, request: Request, next: Next) -> Response {
    let from = request.extensions().get::<Origin>();
    let member = match from {
        Some(Origin::Peer(host)) => peers.shared.directory.peer(*host).is_some(),
        _ => false,
    };
    match member && !peers.is_cut() {
        true => next.run(request).await,
        false => StatusCode::FORBIDDEN.into_response(),
    }
}
