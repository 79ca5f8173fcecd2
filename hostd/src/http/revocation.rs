//! Ends consoles, event streams, downloads and uploads when the caller loses access to them.

use std::io;
use std::task::Poll;
use std::time::Duration;

use api::access::Action;
use api::endpoints::Rule;
use axum::body::Body;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use hostd_state::State;
use hostd_state::rules::access::{Resource, Rights};
use hostd_sys::timers;

use super::call::Call;
use crate::auth::policy::{authorize, rights};

/// How often a token's expiry is checked while the state does not change.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// Completes when the caller has lost access.
pub(super) type Revoked = BoxFuture<'static, ()>;

impl Call {
    /// Completes when the endpoint's rule no longer admits the caller.
    pub(super) fn revoked(&self) -> Revoked {
        match self.endpoint.rule() {
            Rule::Requires(action, _) => self.loses(action, self.admission.resource),
            Rule::Public | Rule::Authenticated => std::future::pending().boxed(),
        }
    }

    /// Completes when the caller may no longer perform the action on the resource.
    pub(super) fn loses(&self, action: Action, resource: Resource) -> Revoked {
        self.until(move |state, rights| authorize(state, rights, action, resource).is_err())
    }

    /// Completes when `ends` holds for the caller's current rights, checked at every revision.
    pub(super) fn until(&self, ends: impl Fn(&State, &Rights) -> bool + Send + 'static) -> Revoked {
        let cluster = self.context.installed().map(|it| it.cluster.clone());
        let caller = self.caller.clone();
        // A request that another host has forwarded carries no secret.
        let secret = self
            .presented_hash()
            .or_else(|| (self.context).read(|state| Some(caller.token_in(state)?.hash.clone())));
        Box::pin(async move {
            let Some(cluster) = cluster else {
                return std::future::pending().await;
            };
            // A secret that a rotation has replaced holds no rights.
            let rights = |state: &State| match (caller.token_in(state), &secret) {
                (Some(token), Some(hash))
                    if token
                        .secret_expiry(&hash.0)
                        .is_none_or(|at| at <= cluster.now()) =>
                {
                    Rights::default()
                }
                _ => rights(state, &caller, cluster.now()),
            };
            let mut revisions = cluster.watch();
            loop {
                revisions.borrow_and_update();
                if cluster.read(|state| ends(state, &rights(state))) {
                    return;
                }
                let changed = tokio::time::timeout(
                    timers::period(EXPIRY_CHECK_INTERVAL),
                    revisions.changed(),
                );
                if let Ok(Err(_)) = changed.await {
                    return;
                }
            }
        })
    }
}

/// Fails a body upon revocation, so that the receiver cannot mistake it for complete.
pub(super) fn until_revoked(body: Body, revoked: Revoked) -> Body {
    let (mut chunks, mut revoked) = (body.into_data_stream(), Some(revoked));
    Body::from_stream(stream::poll_fn(move |context| {
        let Some(pending) = &mut revoked else {
            return Poll::Ready(None);
        };
        if pending.poll_unpin(context).is_pending() {
            return chunks.poll_next_unpin(context);
        }
        revoked = None;
        let error = io::Error::new(io::ErrorKind::PermissionDenied, "access was revoked");
        Poll::Ready(Some(Err(axum::Error::new(error))))
    }))
}
