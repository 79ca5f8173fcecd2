//! What the cluster's simulation has in place of TLS over TCP. Who is a member is asked on both ends as ever.

use std::sync::Arc;

use api::ids::HostId;
use axum::Router;
use axum::body::Body;
use axum::http::{Request, StatusCode};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use tower::ServiceExt as _;

use super::identity::Identity;
use super::{PeerError, Peers};
use crate::metrics::Metrics;
use crate::origin::Origin;

/// Carries a call to another host, and its answer back.
pub(crate) type Wire = Arc<
    dyn Fn(HostId, String, Bytes) -> BoxFuture<'static, Result<Bytes, PeerError>> + Send + Sync,
>;

impl Peers {
    /// Of a host that is known by this key, and calls over this wire.
    pub(crate) fn simulated(host: HostId, key: String, wire: Wire) -> Self {
        let mut peers = Self::with(Identity::named(key), host, &Metrics::default());
        let shared = Arc::get_mut(&mut peers.shared);
        shared.expect("nobody else has it yet").wire = Some(wire);
        peers
    }

    /// What this host serves, for [`Self::answer`].
    pub(crate) fn served(&self, router: Router) -> Router {
        self.members_only(router)
    }

    /// Answers a call of the host that has this key; `None` when it is not let in.
    pub(crate) async fn answer(
        &self,
        served: Router,
        key: &str,
        path: &str,
        body: Bytes,
    ) -> Option<Result<Bytes, StatusCode>> {
        if !self.admits(key) {
            return None;
        }
        let from = Origin::Peer(self.shared.directory.host(key)?);
        let request = Request::post(path).extension(from).body(Body::from(body));
        let Ok(reply) = served.oneshot(request.unwrap()).await;
        let status = reply.status();
        let bytes = reply.into_body().collect().await.unwrap().to_bytes();
        Some(match status.is_success() {
            true => Ok(bytes),
            false => Err(status),
        })
    }
}
