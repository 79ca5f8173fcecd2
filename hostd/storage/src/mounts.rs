//! The storage operations that need mount privileges.

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::Arc;

use api::ids::HostId;
use api::pools::PoolKind;
use hostd_state::Fault;

use crate::driver::{self, Ownership, PoolDriver};
use crate::error::at;
use crate::file::nfs;
use crate::file::shared::{PoolError, PoolPlan};
use crate::replicated::platform::Appliance;
use crate::replicated::{CephEngine, Engine};

/// Mounts file systems. The methods may block.
pub trait Mounts: Debug + Send + Sync {
    /// Makes a shared pool available at the existing directory `target`.
    fn mount(&self, host: HostId, plan: &PoolPlan, target: &Path) -> Result<(), PoolError>;

    /// Mounts the NFS export of a backup target at the existing directory `target`.
    fn mount_backup_target(
        &self,
        _host: HostId,
        _server: &str,
        _export: &str,
        target: &Path,
    ) -> Result<(), PoolError> {
        Err(at("mount a backup target on", target)(io::ErrorKind::Unsupported).into())
    }

    /// Reverses [`Mounts::mount`]. Succeeds if nothing is mounted.
    fn unmount(&self, target: &Path) -> io::Result<()>;

    /// The runtime for calls to mounted pools, if they cannot hang. By default each pool has its own.
    fn runtime(&self) -> Option<tokio::runtime::Handle> {
        None
    }

    /// The driver of a block pool. Does not block.
    fn driver(
        &self,
        host: HostId,
        plan: &PoolPlan,
        owner: Arc<dyn Ownership>,
    ) -> Option<Arc<dyn PoolDriver>> {
        driver::for_pool(host, plan, owner)
    }

    /// The engine of a replicated pool. Called once, and does not block.
    fn replication_engine(&self) -> Arc<dyn Engine> {
        Arc::new(CephEngine::new(Box::new(Appliance)))
    }

    /// Fails if this host cannot mount folder volumes.
    fn check_folder_support(&self) -> Result<(), Fault> {
        Ok(())
    }
}

/// Mounts through the host's kernel.
#[derive(Debug, Clone, Copy)]
pub struct KernelMounts;

impl Mounts for KernelMounts {
    fn mount(&self, host: HostId, plan: &PoolPlan, target: &Path) -> Result<(), PoolError> {
        let PoolKind::Nfs { server, export } = &plan.kind else {
            return Err(at("mount a block pool on", target)(io::ErrorKind::Unsupported).into());
        };
        Ok(nfs::mount(host, server, export, target)?)
    }

    fn mount_backup_target(
        &self,
        host: HostId,
        server: &str,
        export: &str,
        target: &Path,
    ) -> Result<(), PoolError> {
        Ok(nfs::mount_backup_target(host, server, export, target)?)
    }

    fn unmount(&self, target: &Path) -> io::Result<()> {
        nfs::unmount(target)
    }
}
