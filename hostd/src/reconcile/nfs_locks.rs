//! Revokes the NFS locks of a failed host whose VMs wait on this one.

use std::time::Duration;

use api::ids::{HostId, PoolId};
use futures_util::future::join_all;
use hostd_state::State;
use hostd_state::records::pools::nfs_locks::NfsLocks;
use hostd_state::transitions::pools::nfs_locks::LockChange;
use hostd_sys::report::chain;
use hostd_sys::sightings::Sightings;
use tokio::time::Instant;
use tracing::{info, warn};
use uuid::Uuid;

use super::{Agreed, IDLE, Reconciler, RoundError};
use crate::storage::nfs::revocation::{RequestError, identify, mounted_client, revoke};

/// The pause before each attempt. A host that still reaches the pool answers a claim within it.
const CLAIM_WAIT: Duration = Duration::from_secs(4);
/// An attempt sends requests for this long, counted from before its commit.
const SEND_LIMIT: Duration = Duration::from_secs(10);
/// Any host ends an attempt that it has seen for this long.
const HOLD_LIMIT: Duration = Duration::from_secs(30);
/// The only refusal that is retried: a request of the failed host is still running.
const NFS4ERR_DELAY: u32 = 10008;

pub(super) struct LockReconciler<A> {
    agreed: A,
    host: HostId,
    attempts: Sightings<(PoolId, Uuid)>,
}

impl<A: Agreed> Reconciler for LockReconciler<A> {
    const NAME: &'static str = "NFS locks";

    async fn round(&self) -> Result<Duration, RoundError> {
        let pools = (self.agreed).read(|state| Vec::from_iter(state.pools().map(|it| it.id)));
        let rounds = join_all(pools.into_iter().map(|pool| self.reconcile(pool))).await;
        rounds.into_iter().try_for_each(|it| it).map(|()| IDLE)
    }
}

impl<A: Agreed> LockReconciler<A> {
    pub(super) fn new(agreed: A, host: HostId) -> Self {
        Self {
            agreed,
            host,
            attempts: Sightings::default(),
        }
    }

    fn locks(&self, pool: PoolId) -> Option<Box<NfsLocks>> {
        self.agreed.read(|it| it.pool(pool)?.nfs_locks.clone())
    }

    async fn report(&self, pool: PoolId, change: LockChange) -> Result<(), RoundError> {
        Ok(self.agreed.report(change.command(pool)).await?)
    }

    async fn reconcile(&self, pool: PoolId) -> Result<(), RoundError> {
        let Some(locks) = self.locks(pool) else {
            return Ok(());
        };
        (self.attempts).retain(|it| it.0 != pool || locks.attempts.values().any(|id| *id == it.1));
        for (&host, &id) in &locks.attempts {
            if self.attempts.age((pool, id)) > HOLD_LIMIT {
                let done = false;
                (self.report(pool, LockChange::End { host, id, done })).await?;
            }
        }
        let host = self.host;
        if locks.status.enabled
            && let Some(client) = mounted_client(host, pool)
            && locks.clients.get(&host) != Some(&client)
        {
            (self.report(pool, LockChange::Mounted { host, client })).await?;
        }
        for &lost in locks.clients.keys() {
            let revoker = |state: &State| state.lock_revoker(state.pool(pool)?, lost);
            if !locks.attempts.contains_key(&lost) && self.agreed.read(revoker) == Some(host) {
                tokio::time::sleep(CLAIM_WAIT).await;
                self.attempt(pool, lost).await?;
            }
        }
        Ok(())
    }

    async fn attempt(&self, pool: PoolId, host: HostId) -> Result<(), RoundError> {
        let (id, deadline) = (Uuid::new_v4(), Instant::now() + SEND_LIMIT);
        self.report(pool, LockChange::Begin { host, id }).await?;
        let begun = (self.locks(pool)).filter(|it| it.attempts.get(&host) == Some(&id));
        let begun = begun.and_then(|mut it| Some((it.clients.remove(&host)?, it.status.server)));
        let Some((client, verified)) = begun else {
            return Ok(());
        };
        let result = match identify(&client, deadline).await {
            Ok(server) if server == verified => revoke(&client, deadline).await,
            Ok(server) => {
                let problem = Some("the kind of server has changed since the check".to_owned());
                (self.report(pool, LockChange::Checked { server, problem })).await?;
                Ok(false)
            }
            Err(error) => Err(error),
        };
        match &result {
            Ok(true) => info!(%pool, %host, "revoked the NFS locks of a failed host"),
            Ok(false) => warn!(%pool, %host, "the NFS server has changed or forgotten the host"),
            Err(error) => warn!(%pool, %host, error = chain(error), "could not revoke NFS locks"),
        }
        let done = match result {
            Err(RequestError::NoReply(_)) => return Ok(()),
            Err(RequestError::Status(status)) => status != NFS4ERR_DELAY,
            Ok(_) => true,
        };
        self.report(pool, LockChange::End { host, id, done }).await
    }
}
