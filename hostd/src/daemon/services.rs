//! The second stage of the daemon's start: storage, and the services that use it.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use api::ids::{HostId, PoolId, VmId, VolumeId};

use super::{Backends, DaemonConfig, Node};
use crate::balancing::Balancer;
use crate::cluster::Cluster;
use crate::cluster_update::UpdateStore;
use crate::host::options::Options;
use crate::host::performance::Performance;
use crate::http::Services;
use crate::imports::Imports;
use crate::keys::Keys;
use crate::monitoring::{Health, Monitor};
use crate::protection::exports::Exports;
use crate::protection::points_in_time::PointsInTime;
use crate::protection::readers::FileReaders;
use crate::protection::sites::SiteServer;
use crate::protection::vm_backups::Backups;
use crate::replicated::Replicator;
use crate::storage::file::FileVolumes;
use crate::storage::images::FileImages;
use crate::storage::pools::{HostVolumes, Places};
use crate::storage::remote;
use crate::storage::shared::Place;
use crate::vms::Launcher;

impl Services {
    /// Opens the host's storage and creates its services. Starts no loops.
    pub fn open<N>(
        config: &DaemonConfig,
        backends: &Backends<impl Launcher + Clone, N>,
        node: &Node,
        performance: Performance,
    ) -> Result<Self> {
        let (cluster, host, converter) = (&node.cluster, node.host, &backends.converter);
        let (others, system) = (&node.others, &backends.system);
        let (state, roots, loopback) = (&config.state, &config.roots, config.loopback_downloads);
        let is_sealed = crate::boot::encryption::is_open();
        let keys = Keys::open(cluster.clone(), host, others.clone(), state, is_sealed);
        let volumes = open_volumes(config, backends, node)?.with_keyring(keys.keyring());
        let points_in_time = PointsInTime::new(
            cluster.clone(),
            host,
            volumes.clone(),
            converter.clone(),
            backends.launcher.clone(),
            node.is_new_cluster,
        )
        .context("opening the VMs' checkpoints")?;
        let images = FileImages::open_store(&config.data).context("opening the images")?;
        let images = images.with_converter(converter.clone());
        let backups = Arc::new(Backups {
            cluster: cluster.clone(),
            host,
            volumes: volumes.clone(),
            points_in_time: points_in_time.clone(),
            mounts: backends.mounts.clone(),
            data: config.data.clone(),
            data_reserve_percent: system.data_reserve_percent(),
            loopback,
            limits: Default::default(),
            others: others.clone(),
            tls: node.tls.clone(),
            sites: Default::default(),
        });
        let file_readers = FileReaders::new(backups.clone(), system.clone(), node.metrics.clone());
        let reader = remote::Reader::new(converter.clone(), config.data.join("volumes"));
        let options = Options::open(state)?;
        Ok(Self {
            host,
            cluster: cluster.clone(),
            others: others.clone(),
            joining: node.joining.clone(),
            tls: node.tls.clone(),
            loops: node.loops.clone(),
            vms: backends.processes.clone(),
            images: images.with_others(others.clone()),
            performance: Arc::new(performance),
            balancer: Balancer::new(cluster.clone(), host, others.clone(), roots.clone()),
            monitor: Monitor::open(
                cluster.clone(),
                host,
                others.clone(),
                config.data.clone(),
                Health::new(roots.clone(), state.clone()),
                options.clone(),
                node.loops.clone(),
            ),
            replicator: Arc::new(Replicator {
                cluster: cluster.clone(),
                host,
                engine: backends.mounts.replication_engine(),
                system: system.clone(),
                others: others.clone(),
                management: config.address.clone(),
                roots: roots.clone(),
                state: state.clone(),
            }),
            updates: Arc::new(UpdateStore {
                cluster: cluster.clone(),
                host,
                system: system.clone(),
                others: others.clone(),
                directory: config.data.join("cluster-update"),
                writing: Default::default(),
            }),
            imports: Imports::new(cluster.clone(), host, loopback, reader),
            exports: Exports::new(
                cluster.clone(),
                host,
                volumes.clone(),
                converter.clone(),
                config.shutdown.clone(),
            ),
            backup_exports: Arc::default(),
            file_readers: Arc::new(file_readers),
            sites: SiteServer {
                backups: backups.clone(),
            },
            backups,
            points_in_time,
            volumes,
            keys,
            options,
        })
    }
}

fn open_volumes<L, N>(
    config: &DaemonConfig,
    backends: &Backends<L, N>,
    node: &Node,
) -> Result<HostVolumes> {
    let local = FileVolumes::open_pool(&config.data).context("opening the volumes")?;
    let local = local.with_converter(backends.converter.clone());
    let (cluster, host, data) = (node.cluster.clone(), node.host, config.data.clone());
    let places = Arc::new(ReplicatedPlaces { cluster, host });
    Ok(HostVolumes::new(local, Place { data, host }, places).with_mounts(backends.mounts.clone()))
}

/// Locates volumes and VMs in this host's copy of the replicated state.
struct ReplicatedPlaces {
    cluster: Cluster,
    host: HostId,
}

impl Places for ReplicatedPlaces {
    fn of_volume(&self, volume: VolumeId) -> Option<PoolId> {
        self.cluster.read(|state| state.volume(volume)?.pool)
    }

    fn of_vm(&self, vm: VmId) -> Option<PoolId> {
        self.cluster.read(|state| state.home_pool(state.vm(vm)?))
    }

    fn read(&self, reader: &mut dyn FnMut(&hostd_state::State)) {
        self.cluster.read(reader);
    }

    fn has_lease(&self) -> bool {
        vmm::lease::now_ms() < *self.cluster.lease().borrow()
    }

    fn is_here(&self, vm: VmId) -> bool {
        self.cluster
            .read(|state| state.vm(vm).is_some_and(|vm| vm.host == self.host))
    }
}
