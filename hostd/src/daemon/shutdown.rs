//! This host's part in a cluster shutdown: releasing shared storage, and powering off.
//!
//! It runs apart from the reconcilers, because powering off must work without quorum.

use std::sync::Arc;
use std::time::Duration;

use api::ids::{HostId, PoolId};
use api::names::Name;
use api::system::PowerAction;
use api::units::Millis;
use futures_util::future::join_all;
use hostd_state::jobs::shutdown::ups::UpsChange;
use hostd_state::jobs::shutdown::{Duty, ShutdownChange};
use hostd_state::{Command, Meta};
use hostd_sys::background;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::power_failure::PowerFailure;
use crate::cluster::Cluster;
use crate::host::SystemApi;
use crate::loops::Pacer;
use crate::storage::pools::HostVolumes;

const RETRY: Duration = Duration::from_millis(500);
/// After this time, a host gives up on a pool that is unreachable or still in use.
const RELEASE_WITHIN: Duration = Duration::from_secs(60);
/// All hosts stay up this long after the decision, so that slow hosts and clients learn of it.
const GRACE: Duration = Duration::from_secs(3);
/// How long a host tries to bring its state up to date before it powers off.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(2);
/// How long the leader waits for the other hosts to go first.
const FOLLOWERS_WITHIN: Duration = Duration::from_secs(30);

pub(super) struct ShutdownAgent {
    pub(super) cluster: Cluster,
    pub(super) host: HostId,
    pub(super) boot_id: String,
    pub(super) volumes: HostVolumes,
    pub(super) system: Arc<dyn SystemApi>,
    pub(super) failure: Arc<PowerFailure>,
}

impl ShutdownAgent {
    /// Returns after requesting the power-off.
    pub(super) async fn run(self, mut pacer: Pacer) {
        pacer.follow(self.cluster.watch());
        loop {
            pacer.next().await;
            match self.duty() {
                Some(Duty::ReleaseStorage) => self.release_storage().await,
                Some(Duty::PowerOff) if self.await_turn().await => break,
                Some(Duty::PowerOff) => {}
                None if self.is_awaited() => self.report_staying_on().await,
                None => continue,
            }
            pacer.pause(Duration::ZERO);
        }
        let action = match self.cluster.read(|state| state.is_shutdown_unplanned()) {
            true => self.failure.last_action(),
            false => PowerAction::PowerOff,
        };
        info!(?action, "powering off for the cluster shutdown");
        if let Err(error) = self.system.power(action).await {
            background::failed(&error.message);
            warn!(error = %error.message, "could not power off the host");
        }
    }

    fn duty(&self) -> Option<Duty> {
        (self.cluster).read(|state| state.shutdown_duty(self.host, &self.boot_id))
    }

    /// Other hosts can be back before this one's turn, if power returns while they power off.
    fn is_awaited(&self) -> bool {
        let (host, boot_id) = (self.host, self.boot_id.as_str());
        !self.failure.is_alone()
            && self
                .cluster
                .read(|state| state.awaits_reboot(host, boot_id))
    }

    async fn report_staying_on(&self) {
        let (host, boot_id) = (self.host, self.boot_id.clone());
        let change = UpsChange::StayedOn { host, boot_id };
        let meta = Meta::host(Millis::now());
        if let Err(error) = self.cluster.propose(meta, Command::Ups { change }).await {
            background::failed(&error);
            sleep(RETRY).await;
        }
    }

    async fn release_storage(&self) {
        let pools: Vec<(PoolId, Name)> = self.cluster.read(|state| {
            let pools = state.pools().filter(|_| !state.is_witness(self.host));
            pools.map(|pool| (pool.id, pool.name.clone())).collect()
        });
        let releases = pools.into_iter().map(|(id, name)| self.release(id, name));
        let problems: Vec<String> = join_all(releases).await.into_iter().flatten().collect();
        let change = ShutdownChange::Released {
            host: self.host,
            boot_id: self.boot_id.clone(),
            warning: (!problems.is_empty()).then(|| problems.join("; ")),
        };
        let meta = Meta::host(Millis::now());
        if let Err(error) = self
            .cluster
            .propose(meta, Command::Shutdown { change })
            .await
        {
            background::failed(&error);
            warn!(%error, "could not report that shared storage is released; retrying");
            sleep(RETRY).await;
        }
    }

    /// Detaches all devices of a pool. Returns the problem if some remain.
    async fn release(&self, pool: PoolId, name: Name) -> Option<String> {
        let detaching = async {
            // After a cancellation, VMs attach their volumes again.
            while self.duty() == Some(Duty::ReleaseStorage) && !self.volumes.detach_idle(pool).await
            {
                sleep(RETRY).await;
            }
        };
        timeout(RELEASE_WITHIN, detaching).await.err()?;
        warn!(%pool, "could not detach all devices of a pool before powering off");
        Some(format!(
            "devices of pool `{name}` are still attached: the pool is unreachable or in use"
        ))
    }

    /// Waits until this host may go, and returns whether it still has to.
    async fn await_turn(&self) -> bool {
        let leads = self.cluster.leader() == Some(self.host);
        sleep(GRACE).await;
        // A host that is catching up may be looking at a shutdown that has ended. This fails
        // without quorum, which is expected once other hosts are off.
        let _ = timeout(CATCH_UP_WITHIN, self.cluster.linearizable()).await;
        if leads {
            let followers = async {
                while self.duty().is_some() && !self.cluster.answering().await.is_empty() {
                    sleep(RETRY).await;
                }
            };
            if timeout(FOLLOWERS_WITHIN, followers).await.is_err() {
                warn!("some hosts have not powered off yet");
            }
        }
        self.duty() == Some(Duty::PowerOff)
    }
}
