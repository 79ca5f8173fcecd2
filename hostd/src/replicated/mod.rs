//! This host's part in the replicated pool: it runs its disks, coordinates the pool while it is the
//! leader, and answers the questions that requests depend on.
//!
//! `hostd_state::transitions::pools::replicated` makes the decisions, and `storage::replicated` drives Ceph.

mod disks;
mod leader;
mod lost_hosts;
mod stops;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::hosts::Voting;
use api::ids::{HostId, PoolId};
use api::units::Millis;
use api::{ApiError, ErrorCode};
use axum::routing::get;
use axum::{Json, Router, extract};
use futures_util::future::join_all;
use hostd_state::transitions::pools::replicated::ReplicationChange;
use hostd_state::transitions::pools::replicated::plan::{Offer, Offers};
use hostd_state::{Command, Meta};
use hostd_sys::background::{self, Loops};
use tokio::sync::{oneshot, watch};

pub use self::stops::StopRequest;
use crate::balancing::fetch;
use crate::cluster::{Cluster, ProposeError};
use crate::host::{Roots, SystemApi};
use crate::loops::Driver;
use crate::loops::table::{self, Place};
use crate::network::address::ManagementState;
use crate::peers::OtherHosts;
use crate::storage::driver::dm_crypt::DiskKeys;
use crate::storage::replicated::Engine;

const OFFER_PATH: &str = "/replicated/offer";
/// A host reads from each of its disks, which may have to spin up.
const OFFER_TIMEOUT: Duration = Duration::from_secs(25);

/// Runs the replicated pool on one host.
pub struct Replicator {
    pub(crate) cluster: Cluster,
    pub(crate) host: HostId,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) system: Arc<dyn SystemApi>,
    pub(crate) others: Arc<dyn OtherHosts>,
    pub(crate) management: watch::Receiver<ManagementState>,
    pub(crate) roots: Roots,
    /// The state partition.
    pub(crate) state: PathBuf,
}

/// The command that makes a change to a pool.
pub fn command(pool: PoolId, change: ReplicationChange) -> Command {
    let change = Box::new(change);
    Command::Replication { pool, change }
}

/// Runs `work` on a thread that the daemon does not wait for when it exits, because a broken disk
/// can block the thread indefinitely. `None` if the thread could not start or has panicked.
async fn on_thread<R: Send + 'static>(work: impl FnOnce() -> R + Send + 'static) -> Option<R> {
    let (sender, result) = oneshot::channel();
    let runtime = tokio::runtime::Handle::current();
    let log = tracing::dispatcher::get_default(Clone::clone);
    let thread = std::thread::Builder::new().name("replicated".to_owned());
    let run = move || {
        // The runtime reaps the daemons that `work` starts.
        let _runtime = runtime.enter();
        let _ = sender.send(tracing::dispatcher::with_default(&log, work));
    };
    thread.spawn(run).ok()?;
    result.await.ok()
}

impl Replicator {
    /// The routes for other hosts. Serve them only to authenticated members.
    pub fn service(self: &Arc<Self>) -> Router {
        type This = extract::State<Arc<Replicator>>;
        let offer = |this: This| async move { Json(this.offer().await) };
        Router::new()
            .route(OFFER_PATH, get(offer))
            .with_state(self.clone())
    }

    /// Runs until the future is dropped. Ceph's daemons keep running afterwards.
    pub async fn run(self: Arc<Self>) {
        let mut driver = Driver::new(
            Place::ComputeHosts,
            &self.cluster,
            self.host,
            Loops::current(),
        );
        self.start_loops(&mut driver);
        driver.propagate_panics().await;
    }

    pub(crate) fn start_loops(self: &Arc<Self>, driver: &mut Driver) {
        driver.start(&table::REPLICATED_DISKS, self.clone(), Self::run_disks);
        driver.start(&table::REPLICATED_POOL, self.clone(), Self::lead);
        driver.start(&table::LOST_DISKS, self.clone(), Self::mark_lost_hosts);
        driver.start(
            &table::LOST_MONITORS,
            self.clone(),
            Self::leave_lost_monitors,
        );
        driver.start(
            &table::DISK_CONTRIBUTION,
            self.clone(),
            Self::contribute_disks,
        );
    }

    /// The hosts that vote.
    pub fn voters(&self) -> BTreeSet<HostId> {
        let voting = self.cluster.voting().into_iter();
        let voters = voting.filter(|(_, role)| *role != Voting::Learns);
        voters.map(|(host, _)| host).collect()
    }

    /// Asks every reachable host for its disks and addresses.
    pub async fn offers(&self) -> Result<Offers, ApiError> {
        let hosts: Vec<_> = self.cluster.read(|state| {
            let up = state.compute_hosts().filter(|host| host.is_up());
            up.map(|host| (host.id, host.name.clone())).collect()
        });
        let replies = hosts.iter().map(|(host, _)| self.offer_of(*host));
        let replies = join_all(replies).await;
        let mut offers = Offers::new();
        for ((host, name), reply) in hosts.into_iter().zip(replies) {
            let offer = reply.map_err(|cause| {
                ApiError::new(
                    ErrorCode::NotReady,
                    format!("host `{name}` did not list its disks: {cause}"),
                    "check that the host is online and runs this version, and that its disks respond",
                )
            })?;
            offers.insert(host, offer);
        }
        Ok(offers)
    }

    async fn offer_of(&self, host: HostId) -> Result<Offer, String> {
        let offer: Option<Offer> = match host == self.host {
            true => self.offer().await,
            false => fetch(&*self.others, host, OFFER_PATH, 2 * OFFER_TIMEOUT)
                .await
                .map_err(|error| error.to_string())?,
        };
        offer.ok_or_else(|| "a disk does not respond".to_owned())
    }

    async fn offer(&self) -> Option<Offer> {
        let (system, engine) = (self.system.clone(), self.engine.clone());
        let search = on_thread(move || (system.disks(), engine.found_disks()));
        let (disks, found) = tokio::time::timeout(OFFER_TIMEOUT, search).await.ok()??;
        Some(Offer {
            disks,
            found,
            encrypts: DiskKeys::in_folder(&self.state).encrypts(),
            ..self.addresses().await
        })
    }

    /// An offer without disks.
    async fn addresses(&self) -> Offer {
        let settings = self.system.network_get().await.unwrap_or_default();
        let interface = settings.interfaces.iter().find(|it| it.storage);
        let storage = interface.and_then(|it| it.addresses.first()?.split('/').next());
        let management = self.management.borrow().address;
        Offer {
            management: management.map(|net| IpAddr::V4(net.address)),
            storage: storage.and_then(|address| address.parse().ok()),
            ..Offer::default()
        }
    }

    async fn propose(&self, pool: PoolId, change: ReplicationChange) -> Result<(), ProposeError> {
        let meta = Meta::host(Millis::now());
        let proposal = self.cluster.propose(meta, command(pool, change));
        proposal.await.map(drop)
    }

    /// Proposes an observation. If that fails, the next round observes again.
    async fn report(&self, pool: PoolId, change: ReplicationChange) {
        if let Err(error) = self.propose(pool, change).await {
            background::failed(&error);
            tracing::debug!(%error, "could not report on the replicated pool");
        }
    }
}
