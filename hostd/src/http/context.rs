//! The state that API handlers share, with one type for each mode of the daemon.

use std::sync::Arc;

use api::endpoints::Info;
use api::ids::HostId;
use api::system::Mode;
use api::units::Millis;
use api::{ApiError, ErrorCode};
use hostd_state::State;
use hostd_sys::background::Loops;
use hostd_vms::VmProcesses;

use super::tls::TlsIdentity;
use crate::auth::Auth;
use crate::balancing::Balancer;
use crate::cluster::Cluster;
use crate::cluster_update::UpdateStore;
use crate::host::options::Options;
use crate::host::performance::Performance;
use crate::host::{InstallerApi, SystemApi};
use crate::imports::Imports;
use crate::joining::Joining;
use crate::keys::Keys;
use crate::metrics::Metrics;
use crate::monitoring::Monitor;
use crate::peers::OtherHosts;
use crate::protection::backup_exports::BackupExports;
use crate::protection::exports::Exports;
use crate::protection::points_in_time::PointsInTime;
use crate::protection::readers::FileReaders;
use crate::protection::sites::SiteServer;
use crate::protection::vm_backups::Backups;
use crate::replicated::Replicator;
use crate::storage::images::FileImages;
use crate::storage::pools::HostVolumes;

/// The state shared by all handlers.
pub struct Context {
    /// The daemon's mode, with the services that only this mode has.
    pub mode: DaemonMode,
    /// The daemon's version.
    pub version: String,
    /// Authenticates and throttles callers.
    pub auth: Auth,
    /// The machine's power, updates, network settings and log.
    pub system: Arc<dyn SystemApi>,
    /// The Prometheus metrics.
    pub metrics: Metrics,
}

/// The modes in which the daemon serves the API.
pub enum DaemonMode {
    /// The machine has booted from installation media.
    Installer(Arc<dyn InstallerApi>),
    /// The machine is an installed host.
    Installed(Arc<Services>),
}

/// The services of an installed host. [`Services::open`] creates them.
pub struct Services {
    /// This host's ID.
    pub host: HostId,
    /// This host's Raft node.
    pub cluster: Cluster,
    /// The client for the other hosts.
    pub others: Arc<dyn OtherHosts>,
    /// This host's request to join another cluster.
    pub joining: Joining,
    /// The storage pools, as this host accesses them.
    pub volumes: HostVolumes,
    /// This host's image files.
    pub images: FileImages,
    /// The load balancer.
    pub balancer: Arc<Balancer>,
    /// The points in time of this host's VMs.
    pub points_in_time: Arc<PointsInTime>,
    /// The VMs in which users browse backups.
    pub file_readers: Arc<FileReaders>,
    pub(crate) tls: TlsIdentity,
    pub(crate) vms: Arc<dyn VmProcesses>,
    pub(crate) options: Options,
    pub(crate) performance: Arc<Performance>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) keys: Arc<Keys>,
    pub(crate) replicator: Arc<Replicator>,
    pub(crate) updates: Arc<UpdateStore>,
    pub(crate) imports: Arc<Imports>,
    pub(crate) exports: Arc<Exports>,
    pub(crate) backups: Arc<Backups>,
    pub(crate) backup_exports: Arc<BackupExports>,
    pub(crate) sites: SiteServer,
    pub(crate) loops: Loops,
}

impl Context {
    /// The host's services. Fails with `not_installed` in the installer.
    pub fn services(&self) -> Result<&Services, ApiError> {
        self.installed().ok_or_else(|| self.wrong_mode())
    }

    /// This host's Raft node. Fails like [`Self::services`].
    pub fn cluster(&self) -> Result<&Cluster, ApiError> {
        Ok(&self.services()?.cluster)
    }

    /// This host's ID. Fails like [`Self::services`].
    pub fn host(&self) -> Result<HostId, ApiError> {
        Ok(self.services()?.host)
    }

    /// The host's services, for code that also runs in the installer.
    pub(super) fn installed(&self) -> Option<&Services> {
        match &self.mode {
            DaemonMode::Installer(_) => None,
            DaemonMode::Installed(services) => Some(services),
        }
    }

    /// The installer. Fails with `wrong_mode` on an installed host.
    pub(super) fn installer(&self) -> Result<&dyn InstallerApi, ApiError> {
        match &self.mode {
            DaemonMode::Installer(installer) => Ok(installer.as_ref()),
            DaemonMode::Installed(_) => Err(self.wrong_mode()),
        }
    }

    pub(super) fn api_mode(&self) -> Mode {
        self.installed().map_or(Mode::Install, |_| Mode::Run)
    }

    /// Refuses an endpoint that is not available in this mode.
    pub(super) fn check_mode(&self, endpoint: &Info) -> Result<(), ApiError> {
        let is_available = endpoint.modes.include(self.api_mode());
        is_available.then_some(()).ok_or_else(|| self.wrong_mode())
    }

    /// Reads the replicated state, which is empty in the installer.
    pub(super) fn read<T>(&self, query: impl FnOnce(&State) -> T) -> T {
        match self.installed() {
            Some(services) => services.cluster.read(query),
            None => query(&State::default()),
        }
    }

    /// The cluster's time, or the machine's in the installer.
    pub(super) fn now(&self) -> Millis {
        (self.installed()).map_or_else(Millis::now, |it| it.cluster.now())
    }

    /// Whether an administrator exists.
    pub(super) fn setup_done(&self) -> bool {
        self.read(State::setup_done)
    }

    fn wrong_mode(&self) -> ApiError {
        match self.mode {
            DaemonMode::Installer(_) => ApiError::new(
                ErrorCode::NotInstalled,
                "this machine was booted from installation media and is not installed yet",
                "install it from its console or with a seed file",
            ),
            DaemonMode::Installed(_) => ApiError::new(
                ErrorCode::WrongMode,
                "this machine is already installed",
                "to reinstall, boot from the installation media",
            ),
        }
    }
}
