//! Serves the API over TLS, and over a Unix socket for the local console.

use std::sync::Arc;

use api::client::Client;
pub use hostd_cluster::listener::Limits;
use hostd_cluster::listener::Server;
use rustls::ServerConnection;
use tokio::net::{TcpListener, UnixListener};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::context::Context;
use super::routes;
use super::tls::{TlsError, TlsIdentity};
use crate::auth::{Caller, Origin};

/// What to serve on.
pub struct ServerConfig {
    /// For the world.
    pub tls_listener: Option<TcpListener>,
    /// Who we are there.
    pub tls: Option<TlsIdentity>,
    /// For the local console.
    pub unix_listener: Option<UnixListener>,
    /// What handlers share.
    pub context: Arc<Context>,
    /// What strangers may use up.
    pub limits: Limits,
    /// Ends the server: no new connections, requests under way are finished, streams end.
    pub shutdown: CancellationToken,
}

/// A client for a job that acts for `caller`. It needs no secret, and each of its requests is
/// authorized with the caller's current rights and audited like any other.
pub(crate) fn client_as(
    context: &Arc<Context>,
    caller: Caller,
    from: Origin,
    shutdown: CancellationToken,
) -> Client {
    let router = routes::router(context.clone(), shutdown.clone()).layer(axum::Extension(caller));
    let server = Server::new(router, Limits::default(), context.metrics.clone(), shutdown);
    Client::in_process(move || server.connect(from))
}

/// Serves until shutdown, then until everything under way is done.
pub async fn serve(config: ServerConfig) -> Result<(), TlsError> {
    let ServerConfig {
        tls_listener,
        tls,
        unix_listener,
        context,
        limits,
        shutdown,
    } = config;
    if context.setup_done() {
        // Made anew at each start, before it is known whether anybody still needs it.
        context.auth.setup_token.spend();
    }
    let router = routes::router(context.clone(), shutdown.clone());
    let server = Server::new(router, limits, context.metrics.clone(), shutdown);
    if let (Some(listener), Some(tls)) = (tls_listener, tls) {
        let acceptor = TlsAcceptor::from(tls.server_config()?);
        let who = |address, _: &ServerConnection| Some(Origin::Address(address));
        server.accept_tls(listener, acceptor, Arc::new(who));
    }
    if let Some(listener) = unix_listener {
        server.accept_local(listener);
    }
    server.finished().await;
    Ok(())
}
