//! Registers this host with the cluster, and then runs the loops that do its share of the work.

use std::sync::Arc;

use hostd_sys::background::{Loops, track};
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::registration::Registration;
use super::{Backends, DaemonConfig, HostIdentity};
use crate::cluster::Cluster;
use crate::host::Roots;
use crate::http::Services;
use crate::imports::Imports;
use crate::loops::Driver;
use crate::loops::table::{self, Place};
use crate::on_demand::Copies;
use crate::peers::Peers;
use crate::protection::readers::FileReaders;
use crate::reconcile::image_transfers::ImageTransfers;
use crate::reconcile::memory_tier::TierReconciler;
use crate::reconcile::{self, definitions, resource_pools};
use crate::vms::{HostBackends, Launcher, MigratingBackends};

pub(super) struct Member {
    tier: TierReconciler,
    peers: Peers,
    registration: Registration,
    transfers: ImageTransfers,
    services: Arc<Services>,
    roots: Roots,
}

impl Member {
    pub(super) fn new<L, N>(
        config: &DaemonConfig,
        backends: &Backends<L, N>,
        identity: &HostIdentity,
        services: Arc<Services>,
    ) -> Self {
        let (cluster, host) = (&services.cluster, services.host);
        Self {
            tier: TierReconciler::new(cluster, host, &config.roots, backends.system.memory_tier()),
            peers: identity.peers.clone(),
            registration: Registration::new(
                config,
                &identity.settings,
                &services.tls,
                &identity.peers,
                cluster,
                backends.system.boot(),
            ),
            transfers: ImageTransfers {
                upload_idle_max: config.upload_idle_max,
                cluster: cluster.clone(),
                host,
                store: services.images.clone(),
                loopback: config.loopback_downloads,
                mounts: backends.mounts.clone(),
                data: config.data.clone(),
            },
            roots: config.roots.clone(),
            services,
        }
    }

    /// Runs until `stop`. No loop starts before the registration is committed, which needs quorum:
    /// an outdated state could make the host stop VMs that are wanted. Below the floor, only the
    /// host's reports and the replicated pool run: the other hosts need both to take their updates.
    pub(super) async fn run<B: MigratingBackends>(
        self,
        backends: HostBackends<B>,
        copies: Copies<Cluster, B::Launcher>,
        stop: CancellationToken,
    ) {
        let registration = Arc::new(self.registration);
        let is_complete = tokio::select! {
            () = stop.cancelled() => return,
            is_complete = track("registration", registration.register()) => is_complete,
        };
        info!("host registered with the cluster");
        let services = &self.services;
        let (cluster, host) = (&services.cluster, services.host);
        let mut members = Driver::new(Place::Members, cluster, host, Loops::current());
        let mut driver = Driver::new(Place::ComputeHosts, cluster, host, Loops::current());
        members.start(&table::HOST_REPORTS, registration.clone(), async |it, _| {
            it.keep_reporting().await;
        });
        if cluster.read(|state| state.is_witness(host)) {
            info!("this host is a witness and runs no VMs, storage or networks");
        } else {
            let prepare = async {
                services.replicator.start_loops(&mut driver);
                if !is_complete {
                    registration.await_floor().await;
                }
                self.tier.restore().await;
            };
            tokio::select! {
                () = stop.cancelled() => return,
                () = prepare => {}
            }
            let parts = (
                cluster.clone(),
                host,
                self.roots,
                backends.launcher.changed(),
            );
            reconcile::start_all(&mut driver, cluster, &self.peers, backends);
            definitions::start(&mut driver, cluster.clone(), host, services.volumes.clone());
            driver.start(&table::RESOURCE_POOLS, parts, resource_pools::enforce);
            driver.start(&table::IMAGE_TRANSFERS, self.transfers, ImageTransfers::run);
            driver.start(&table::IMPORTS, services.imports.clone(), Imports::run);
            driver.start(&table::ON_DEMAND_COPIES, copies, Copies::repeat);
            Arc::new(self.tier).start_loops(&mut driver);
            services.keys.start_loops(&mut driver);
            services.backups.start_loops(&mut driver);
            driver.start(
                &table::FILE_READERS,
                services.file_readers.clone(),
                FileReaders::run,
            );
        }
        stop.cancelled().await;
        tokio::join!(driver.shutdown(), members.shutdown());
    }
}
