//! What all handlers share: the cluster, this machine's backends, and what proves callers.

use std::sync::Arc;

use api::ids::HostId;
use api::system::Mode;
use api::units::Millis;
use api::{ApiError, ErrorCode};
use hostd_state::State;
use hostd_sys::background::Loops;

use super::tls::TlsIdentity;
use crate::auth::Auth;
use crate::balancing::Balancer;
use crate::cluster::Cluster;
use crate::host::InstallerApi;
use crate::host::SystemApi;
use crate::host::options::Options;
use crate::imports::Imports;
use crate::joining::Joining;
use crate::metrics::Metrics;
use crate::monitoring::Monitor;
use crate::protection::backup_exports::BackupExports;
use crate::protection::exports::Exports;
use crate::protection::points_in_time::PointsInTime;
use crate::protection::sites::SiteServer;
use crate::replicated::Replicator;
use hostd_cluster::peers::OtherHosts;
use hostd_storage::ImageStore;
use hostd_vms::VmProcesses;

/// Shared by all handlers.
pub struct Context {
    /// Installing or serving.
    pub mode: Mode,
    /// Our version.
    pub version: String,
    /// This host; none while installing.
    pub host: Option<HostId>,
    /// Agreed state; none while installing.
    pub cluster: Option<Cluster>,
    /// What proves callers.
    pub auth: Auth,
    /// This machine.
    pub system: Arc<dyn SystemApi>,
    /// The services of an installed host.
    pub services: Services,
    /// The installer; only while installing.
    pub installer: Option<Arc<dyn InstallerApi>>,
    /// VM processes.
    pub vms: Arc<dyn VmProcesses>,
    /// Images' bytes.
    pub images: Arc<dyn ImageStore>,
    /// The other hosts; none while installing.
    pub others: Option<Arc<dyn OtherHosts>>,
    /// How this host joins a cluster; none while installing.
    pub joining: Option<Joining>,
    /// For its fingerprint.
    pub tls: Option<TlsIdentity>,
    /// Counters.
    pub metrics: Metrics,
}

/// The services that run beside the API. An installed host has all of them, the installer none.
#[derive(Clone, Default)]
pub struct Services {
    /// The host's options and clock status.
    pub options: Option<Options>,
    /// The host's CPU policy.
    pub performance: Option<Arc<crate::host::performance::Performance>>,
    /// The load balancer.
    pub balancer: Option<Arc<Balancer>>,
    /// The performance monitor.
    pub monitor: Option<Arc<Monitor>>,
    /// The NBD exports for other backup products.
    pub backup_exports: Option<Arc<BackupExports>>,
    /// The VMs in which users browse backups.
    pub file_readers: Option<Arc<crate::protection::readers::FileReaders>>,
    /// The exports of VMs and volumes.
    pub exports: Option<Arc<Exports>>,
    /// The points in time of this host's VMs.
    pub points_in_time: Option<Arc<PointsInTime>>,
    /// This host's part in the replicated pool.
    pub replicator: Option<Arc<Replicator>>,
    /// The system image of a cluster update.
    pub updates: Option<Arc<crate::cluster_update::UpdateStore>>,
    /// The access to vCenter servers and ESXi hosts.
    pub imports: Option<Arc<Imports>>,
    /// The repositories of paired sites.
    pub sites: Option<Arc<SiteServer>>,
    /// The pools, as this host reaches them.
    pub volumes: Option<crate::storage::pools::HostVolumes>,
    /// The cluster keys.
    pub keys: Option<Arc<crate::keys::Keys>>,
    /// The status of the background loops and their workers.
    pub loops: Loops,
}

impl Context {
    /// The cluster, where there is one.
    pub fn cluster(&self) -> Result<&Cluster, ApiError> {
        self.cluster.as_ref().ok_or_else(not_installed)
    }

    /// This host, where it has an identity.
    pub fn host(&self) -> Result<HostId, ApiError> {
        self.host.ok_or_else(not_installed)
    }

    /// Reads the replicated state, which is empty in the installer.
    pub(super) fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        match &self.cluster {
            Some(cluster) => cluster.read(look),
            None => look(&State::default()),
        }
    }

    /// The cluster's time, or the installer's own.
    pub(super) fn now(&self) -> Millis {
        self.cluster.as_ref().map_or_else(Millis::now, Cluster::now)
    }

    /// An administrator exists.
    pub fn setup_done(&self) -> bool {
        self.cluster
            .as_ref()
            .is_some_and(|cluster| cluster.read(|state| state.setup_done()))
    }
}

/// The machine runs the installer.
pub(super) fn not_installed() -> ApiError {
    ApiError::new(
        ErrorCode::NotInstalled,
        "this machine was booted from installation media and is not installed yet",
        "install it from its console or with a seed file",
    )
}
