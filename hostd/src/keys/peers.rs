//! Passes secrets between compute hosts, over the mutual TLS of the peer port.

use std::sync::Arc;
use std::time::Duration;

use api::ids::HostId;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use axum::routing::get;
use axum::{Extension, Router, extract};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hostd_state::State;
use tokio::time::timeout;

use super::store::{credential_name, key_name};
use super::{Catalog, Keys};
use crate::cluster::origin;

const PATH: &str = "/encryption/secrets";
const TIMEOUT: Duration = Duration::from_secs(5);
/// The API's limit for a client key.
const SECRET_BYTES_MAX: usize = 64 << 10;

impl Keys {
    /// The route for other hosts.
    pub(crate) fn service(self: &Arc<Self>) -> Router {
        Router::new()
            .route(&format!("{PATH}/{{name}}"), get(secret))
            .with_state(self.clone())
    }

    /// Asks the other compute hosts for a secret, and returns the first acceptable reply.
    pub(super) async fn ask_peers<T>(
        &self,
        name: &str,
        accept: impl Fn(&[u8]) -> Option<T>,
    ) -> Option<T> {
        let hosts: Vec<HostId> = self.cluster.read(|state| {
            let hosts = state.compute_hosts().filter(|it| it.is_up());
            hosts
                .map(|it| it.id)
                .filter(|it| *it != self.host)
                .collect()
        });
        let mut replies = FuturesUnordered::new();
        for host in hosts {
            replies.push(timeout(TIMEOUT, self.ask(host, name)));
        }
        while let Some(reply) = replies.next().await {
            if let Ok(Some(bytes)) = reply
                && let Some(found) = accept(&bytes)
            {
                return Some(found);
            }
        }
        None
    }

    async fn ask(&self, host: HostId, name: &str) -> Option<Bytes> {
        let request = Request::get(format!("{PATH}/{name}"));
        let request = request.body(Body::empty()).ok()?;
        let reply = self.others.send(host, request).await.ok()?;
        if !reply.status().is_success() {
            return None;
        }
        let body = Body::new(reply.into_body());
        to_bytes(body, SECRET_BYTES_MAX).await.ok()
    }
}

/// Keys on the key server are withheld, so that the server decides who gets them.
async fn secret(
    extract::State(keys): extract::State<Arc<Keys>>,
    Extension(from): Extension<origin::Origin>,
    extract::Path(name): extract::Path<String>,
) -> Result<Vec<u8>, StatusCode> {
    let is_allowed = |state: &State| {
        let mut hosts = state.compute_hosts();
        hosts.any(|it| from == origin::Origin::Peer(it.id))
    };
    if !keys.cluster.read(is_allowed) {
        return Err(StatusCode::FORBIDDEN);
    }
    let catalog = keys.cluster.read(Catalog::of);
    if catalog.server.as_ref().map(credential_name).as_ref() == Some(&name) {
        let stored = keys.store.read(name).await;
        return Ok(stored.map_err(|_| StatusCode::NOT_FOUND)?.to_vec());
    }
    let record = catalog.keys.iter().find(|it| key_name(&it.id) == name);
    let record = record.filter(|it| catalog.location(it).is_none());
    let key = record.and_then(|it| keys.keyring.get(&it.id));
    Ok(key.ok_or(StatusCode::NOT_FOUND)?.expose().to_vec())
}
