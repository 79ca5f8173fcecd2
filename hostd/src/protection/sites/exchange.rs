//! Reads another site's status each second, and commits it when the state machine needs it.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::FaultCode;
use api::ids::{SiteId, VmId};
use api::sites::ReplicaRole;
use bytes::Bytes;
use hostd_state::jobs::sites::SiteChange;
use hostd_state::records::sites::{SiteAccess, SiteStatus};
use hostd_state::records::{Problem, Reason};
use hostd_sys::timers;
use hostd_sys::{background, fault};
use hyper::header::{ETAG, HeaderValue};
use hyper::{Method, StatusCode};
use tracing::{info, warn};

use super::client::{Call, SiteClient, printable};
use super::{Backups, INTERVAL, STATUS_PATH};
use crate::outbound::download::Policy;

const STATUS_BYTES_MAX: usize = 1 << 20;
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(200);
/// An unchanged status is committed this often, to record the contact.
const CONTACT_INTERVAL: Duration = Duration::from_secs(60);
/// A site is unreachable after this many failures in a row.
const FAILURES_MAX: u64 = 3;

struct StatusReader {
    client: SiteClient,
    /// The last status, with its entity tag.
    cached: Option<(HeaderValue, SiteStatus)>,
}

/// The last status that this host committed.
struct Committed {
    status: SiteStatus,
    /// The same status has another effect once the local replicas have changed.
    replicas: Vec<(VmId, ReplicaRole)>,
    asked_revision: u64,
    at: Instant,
}

impl Backups {
    /// Returns when the site's addresses or fingerprint change.
    pub(super) async fn follow_site(self: Arc<Self>, site: SiteId) {
        let Some(peer) = self.peer_of(site) else {
            return;
        };
        let mut reader = StatusReader::new(&peer);
        let (mut committed, mut failures, mut reported) = (None, 0, String::new());
        while self.peer_of(site).as_ref() == Some(&peer) {
            // Read before the request, so that only an answer from after an outage ends its hold.
            let (asked_revision, policy) =
                (self.cluster).read(|state| (state.revision(), Policy::of(state, self.loopback)));
            match reader.read(policy).await {
                Ok(status) => {
                    if failures > 0 {
                        info!(%site, failures, "a site is reachable again");
                    }
                    (failures, reported) = (0, String::new());
                    committed = self
                        .commit_status(site, asked_revision, status, committed)
                        .await;
                }
                Err(error) => {
                    failures += 1;
                    let cause = format!("could not read the other site's status: {error}");
                    background::failed(&cause);
                    // A pause and its end replace the condition.
                    let is_recorded = self.cluster.read(|state| {
                        let condition = state.site(site).and_then(|it| it.condition.as_ref());
                        condition.and_then(Problem::reason) == Some(Reason::SiteUnreachable)
                    });
                    if cause != reported || !is_recorded {
                        warn!(%site, failures, %error, "could not read a site's status");
                        if failures >= FAILURES_MAX && self.commit_outage(site, &cause).await {
                            reported = cause;
                        }
                    }
                }
            }
            background::next_pass(INTERVAL).await;
        }
    }

    /// Waits until this cluster knows the roles that the other site has now, so that a request can
    /// directly follow one that was made there. Without an answer, the last known roles apply.
    ///
    /// Only the leader commits a status, because two readers could commit theirs out of order.
    pub(crate) async fn catch_up_with(&self, site: SiteId) {
        let (is_paused, policy) = self.cluster.read(|state| {
            let is_paused = state.site(site).is_some_and(|it| it.is_paused);
            (is_paused, Policy::of(state, self.loopback))
        });
        let Some(peer) = self.peer_of(site).filter(|_| !is_paused) else {
            return;
        };
        let mut reader = StatusReader::new(&peer);
        let waiting = async {
            while let Ok(status) = reader.read(policy.clone()).await
                && !self.cluster.read(|state| state.knows_roles(site, &status))
            {
                tokio::time::sleep(CATCH_UP_INTERVAL).await;
            }
        };
        if tokio::time::timeout(2 * STATUS_TIMEOUT, waiting)
            .await
            .is_err()
        {
            warn!(%site, "a request uses a site's last known status");
        }
    }

    /// Whether a site returns its status now. A site that is known to be down is not asked again.
    pub(crate) async fn answers(&self, site: SiteId) -> bool {
        let (is_down, policy) = self.cluster.read(|state| {
            let is_down = state
                .site(site)
                .is_none_or(|it| it.is_paused || it.condition.is_some());
            (is_down, Policy::of(state, self.loopback))
        });
        let Some(peer) = self.peer_of(site).filter(|_| !is_down) else {
            return false;
        };
        let mut reader = StatusReader::new(&peer);
        let status = tokio::time::timeout(STATUS_TIMEOUT, reader.read(policy)).await;
        matches!(status, Ok(Ok(_)))
    }

    fn peer_of(&self, site: SiteId) -> Option<SiteAccess> {
        self.cluster.read(|state| state.site(site)?.peer.clone())
    }

    async fn commit_status(
        &self,
        site: SiteId,
        asked_revision: u64,
        status: SiteStatus,
        last: Option<Committed>,
    ) -> Option<Committed> {
        let (replicas, is_awaited, stored_revision) = self.cluster.read(|state| {
            let own = state.replicas().filter(|it| it.site == site);
            let replicas: Vec<_> = own.map(|it| (it.vm, it.role)).collect();
            Some((
                replicas,
                state.awaits_site_status(site),
                state.site(site)?.asked_revision,
            ))
        })?;
        let is_current = last.as_ref().is_some_and(|last| {
            last.status == status
                && last.replicas == replicas
                && last.asked_revision == stored_revision
                && last.at.elapsed() < timers::period(CONTACT_INTERVAL)
        });
        if is_current && !is_awaited {
            return last;
        }
        let change = SiteChange::Status {
            site,
            asked_revision,
            status: status.clone(),
        };
        if let Err(error) = self.change_site(change).await {
            background::failed(&error);
            warn!(%site, %error, "could not record a site's status");
            return None;
        }
        Some(Committed {
            status,
            replicas,
            asked_revision,
            at: Instant::now(),
        })
    }

    async fn commit_outage(&self, site: SiteId, cause: &str) -> bool {
        let fault = fault(
            FaultCode::Unavailable,
            cause,
            Reason::SiteUnreachable.hint(),
        );
        let result = self
            .change_site(SiteChange::Unreachable { site, fault })
            .await;
        if let Err(error) = &result {
            warn!(%site, %error, "could not record that a site is unreachable");
        }
        result.is_ok()
    }
}

impl StatusReader {
    fn new(peer: &SiteAccess) -> Self {
        let client = SiteClient::new(&peer.addresses, &peer.fingerprint, &peer.token);
        Self {
            client,
            cached: None,
        }
    }

    async fn read(&mut self, policy: Policy) -> io::Result<SiteStatus> {
        let call = Call {
            method: Method::GET,
            path: STATUS_PATH,
            if_none_match: self.cached.as_ref().map(|(tag, _)| tag.clone()),
            body: Bytes::new(),
            reply_bytes_max: STATUS_BYTES_MAX,
            timeout: STATUS_TIMEOUT,
            policy,
        };
        let response = self.client.send(&call).await?;
        if response.status() == StatusCode::NOT_MODIFIED
            && let Some((_, status)) = &self.cached
        {
            return Ok(status.clone());
        }
        let status: SiteStatus = api::json::from_slice(response.body())
            .map_err(|error| io::Error::other(printable(&format!("invalid JSON: {error}"))))?;
        if !status.is_well_formed() {
            return Err(io::Error::other("it is inconsistent or exceeds a limit"));
        }
        self.cached = (response.headers().get(ETAG)).map(|tag| (tag.clone(), status.clone()));
        Ok(status)
    }
}
