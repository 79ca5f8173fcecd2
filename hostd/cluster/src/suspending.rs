//! Lets a host keep its protected VMs running through a planned outage of its network or daemon.
//!
//! While a suspension is committed, the state machine rejects `HostLost` for that host, and the
//! host renews its VMs' leases without the leader. `docs/decisions/leases.md` has the proof.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api::ids::HostId;
use hostd_state::transitions::hosts::suspensions::SuspensionChange;
use hostd_state::{Command, Meta, State};
use tokio::sync::Notify;
use tokio::time::Instant;
use uuid::Uuid;

use super::granting::with_drift;
use super::{Cluster, ProposeError, outside};

/// How often [`FailoverSuspension::end`] reads the clock of the leases.
const POLL: Duration = Duration::from_millis(100);
/// How often [`Cluster::end_inherited_suspensions`] checks the VM processes.
const RECHECK: Duration = Duration::from_secs(1);

/// Until when this host may renew its own leases. Clones share it; a daemon restart loses it.
#[derive(Debug, Clone)]
pub(super) struct SelfRenewal {
    host: HostId,
    lease_ms: u64,
    /// By suspension, on the clock of the leases.
    limits_ms: Arc<Mutex<BTreeMap<Uuid, u64>>>,
    advance: Arc<Advance>,
    /// The suspensions that this daemon has requested.
    requested: Arc<Mutex<BTreeSet<Uuid>>>,
}

/// A deadline that the VMs get at once, because no daemon may be running to renew their leases.
#[derive(Debug, Default)]
struct Advance {
    until_ms: AtomicU64,
    changed: Notify,
}

impl SelfRenewal {
    pub(super) fn new(host: HostId, lease: Duration) -> Self {
        Self {
            host,
            lease_ms: u64::try_from(lease.as_millis()).unwrap_or(u64::MAX),
            limits_ms: Arc::default(),
            advance: Arc::default(),
            requested: Arc::default(),
        }
    }

    /// Waits for [`Cluster::advance_leases`], and returns the VMs' new deadline.
    pub(super) async fn advanced_ms(&self) -> u64 {
        self.advance.changed.notified().await;
        self.advance.until_ms.load(Ordering::SeqCst)
    }

    fn limits_ms(&self) -> MutexGuard<'_, BTreeMap<Uuid, u64>> {
        self.limits_ms
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn requested(&self) -> MutexGuard<'_, BTreeSet<Uuid>> {
        self.requested
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// A suspension that an earlier daemon of this host has begun.
    fn inherited(&self, state: &State) -> Option<Uuid> {
        let mut all = state.failover_suspensions().iter();
        let found = all.find(|(id, it)| it.host == self.host && !self.requested().contains(*id));
        found.map(|(id, _)| *id)
    }

    /// The deadline that this host may give its VMs now, if its failover is suspended.
    pub(super) fn deadline_ms(&self) -> Option<u64> {
        // The clock is read first: a stall must not extend a lease beyond what `end` waits for.
        let now_ms = outside::up_ms();
        let mut limits_ms = self.limits_ms();
        limits_ms.retain(|_, limit_ms| *limit_ms > now_ms);
        let limit_ms = *limits_ms.values().max()?;
        Some(limit_ms.min(now_ms.saturating_add(self.lease_ms)))
    }
}

/// A committed suspension of this host's failover. If dropped, it lasts for its full duration.
#[derive(Debug)]
pub struct FailoverSuspension {
    cluster: Cluster,
    id: Uuid,
}

impl Cluster {
    /// Suspends this host's failover for `seconds`, during which its protected VMs run without
    /// quorum. `id` must be new.
    pub async fn suspend_failover(
        &self,
        id: Uuid,
        seconds: u32,
    ) -> Result<FailoverSuspension, ProposeError> {
        let limit_ms = self.begin_suspension(id, seconds).await?;
        self.self_renewal.limits_ms().insert(id, limit_ms);
        Ok(FailoverSuspension {
            cluster: self.clone(),
            id,
        })
    }

    /// Like [`Self::suspend_failover`], but the VMs get the whole time at once, so they also run
    /// without a daemon. Only a later daemon can [end it early](Self::end_inherited_suspensions).
    pub async fn advance_leases(&self, id: Uuid, seconds: u32) -> Result<(), ProposeError> {
        let limit_ms = self.begin_suspension(id, seconds).await?;
        let advance = &self.self_renewal.advance;
        advance.until_ms.fetch_max(limit_ms, Ordering::SeqCst);
        advance.changed.notify_one();
        Ok(())
    }

    /// Ends the suspensions of this host's earlier daemons, or waits until they expire.
    /// `has_adopted_leases` must be true while a process may run under a deadline from such a daemon.
    pub async fn end_inherited_suspensions(&self, has_adopted_leases: impl Fn() -> bool) {
        while let Some(id) = self.read(|state| self.self_renewal.inherited(state)) {
            if !has_adopted_leases() {
                match self.change_suspension(SuspensionChange::End { id }).await {
                    Ok(()) => {
                        tracing::info!(%id, "ended the previous daemon's failover suspension")
                    }
                    Err(error) => tracing::warn!(%error, "could not resume failover"),
                }
            }
            tokio::time::sleep(RECHECK).await;
        }
    }

    /// Commits a suspension, and returns the latest deadline that it permits.
    async fn begin_suspension(&self, id: Uuid, seconds: u32) -> Result<u64, ProposeError> {
        // Counted from before the request, so that the limit precedes every leader's.
        let limit_ms = outside::up_ms().saturating_add(u64::from(seconds) * 1000);
        let host = self.self_renewal.host;
        self.self_renewal.requested().insert(id);
        self.change_suspension(SuspensionChange::Begin { id, host, seconds })
            .await?;
        // This host's state now includes every `HostLost` that precedes the suspension.
        Ok(limit_ms)
    }

    async fn change_suspension(&self, change: SuspensionChange) -> Result<(), ProposeError> {
        let command = Command::FailoverSuspension { change };
        self.propose(Meta::host(outside::now()), command).await?;
        Ok(())
    }
}

impl FailoverSuspension {
    /// Resumes failover early, which takes one lease duration. After an error, the leader ends the
    /// suspension when it expires.
    pub async fn end(self) -> Result<(), ProposeError> {
        let Self { cluster, id } = self;
        cluster.self_renewal.limits_ms().remove(&id);
        let expired_ms = outside::up_ms().saturating_add(cluster.self_renewal.lease_ms);
        while outside::up_ms() <= expired_ms {
            tokio::time::sleep(POLL).await;
        }
        cluster
            .change_suspension(SuspensionChange::End { id })
            .await
    }
}

/// When this host first saw each suspension. Followers keep it too, so that a change of leader
/// does not prolong a suspension.
#[derive(Debug, Default)]
pub(super) struct Expiry {
    seen: BTreeMap<Uuid, Instant>,
}

impl Expiry {
    /// Notes new suspensions, and returns those under which no lease can be valid any more.
    pub(super) fn expired(&mut self, state: &State) -> Vec<Uuid> {
        let suspensions = state.failover_suspensions();
        self.seen.retain(|id, _| suspensions.contains_key(id));
        let mut expired = Vec::new();
        for (id, suspension) in suspensions {
            let seen = self.seen.entry(*id).or_insert_with(Instant::now);
            if seen.elapsed() > with_drift(Duration::from_secs(suspension.seconds.into())) {
                expired.push(*id);
            }
        }
        expired
    }
}
