//! Pools that are subdirectories of one directory. Nothing is mounted, and no server is contacted.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use api::FaultCode;
use api::ids::HostId;
use api::pools::PoolKind;
use hostd_state::Fault;
use hostd_storage::driver::{Ownership, PoolDriver};
use hostd_storage::file::definitions::DefinitionFiles;
use hostd_storage::mounts::Mounts;
use hostd_storage::shared::{PoolError, PoolPlan};
use tokio::runtime::Handle;

use crate::DriverControl;
use crate::block_pools::SimulatedPool;

/// Keeps each pool in a subdirectory that is named after its ID. An NFS pool uses the one that is
/// named after its server instead, if that exists.
#[derive(Debug, Clone)]
pub struct FakeMounts {
    exports: PathBuf,
    /// Controls the drivers of all block pools.
    pub drivers: DriverControl,
}

impl FakeMounts {
    /// Hosts that have the same `exports` directory share their pools.
    pub fn new(exports: PathBuf) -> Self {
        let drivers = DriverControl::default();
        Self { exports, drivers }
    }
}

fn link(export: &Path, target: &Path) -> Result<(), PoolError> {
    fs::create_dir_all(export)
        .and_then(|()| fs::remove_dir(target))
        .and_then(|()| std::os::unix::fs::symlink(export, target))
        .map_err(PoolError::ReadOnly)
}

impl Mounts for FakeMounts {
    fn mount(&self, _: HostId, plan: &PoolPlan, target: &Path) -> Result<(), PoolError> {
        if target.is_symlink() {
            return Ok(());
        }
        if let PoolKind::Nfs { server, .. } = &plan.kind
            && self.exports.join(server).is_dir()
        {
            return link(&self.exports.join(server), target);
        }
        link(&self.exports.join(plan.pool.to_string()), target)
    }

    /// The repository of `SERVER:/a/b` is in `backups/a/b`, for any server.
    fn mount_backup_target(
        &self,
        _: HostId,
        _: &str,
        export: &str,
        target: &Path,
    ) -> Result<(), PoolError> {
        let export = export.trim_start_matches('/');
        link(&self.exports.join("backups").join(export), target)
    }

    fn unmount(&self, target: &Path) -> io::Result<()> {
        match target.is_symlink() {
            true => fs::remove_file(target),
            false => Ok(()),
        }
    }

    /// A paused clock waits only for the blocking work of its own runtime.
    fn runtime(&self) -> Option<Handle> {
        Handle::try_current().ok()
    }

    fn driver(
        &self,
        _: HostId,
        plan: &PoolPlan,
        owner: Arc<dyn Ownership>,
    ) -> Option<Arc<dyn PoolDriver>> {
        let directory = self.exports.join(plan.pool.to_string());
        Some(Arc::new(SimulatedPool {
            definitions: DefinitionFiles(directory.clone()),
            directory,
            kind: plan.kind.clone(),
            owner,
            control: self.drivers.clone(),
        }))
    }

    fn check_folder_support(&self) -> Result<(), Fault> {
        Err(Fault::new(
            FaultCode::SimulatedHost,
            "a simulated host cannot mount folder volumes",
            "use `make run` to try shared folders",
        ))
    }
}
