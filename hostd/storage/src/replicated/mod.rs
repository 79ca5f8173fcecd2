//! Runs Ceph on this host's disks for the replicated pool. The RBD driver is its client.
//!
//! - `disk` and `monitor` run the daemons of one disk, which `daemon` supervises.
//! - `coordinator` runs on the leader: `status` reads Ceph's state, and `configure` decides what to
//!   change. `balancer` evens out the disks, with the moves that `spread` chooses.
//! - [`platform`] has what needs real hardware: partitions, mounts and cgroups.
//!
//! The calls here block, and propose nothing: the caller reports their results.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use api::FaultCode;
use api::ids::{HostId, PoolDiskId};
use hostd_state::Fault;
use hostd_state::records::pools::replicated::{Desired, DiskRecord};
use hostd_state::transitions::pools::replicated::ReplicationChange;
use hostd_state::transitions::pools::replicated::recovery::FoundDisk;

use crate::driver::{DriverError, program};

mod balancer;
#[cfg(test)]
mod compat;
mod config;
mod configure;
mod coordinator;
mod daemon;
mod disk;
pub mod encryption;
pub mod label;
mod lost;
mod memory;
mod monitor;
mod partitions;
pub mod platform;
mod session;
mod spread;
mod status;

pub use config::new_keys;
use platform::Platform;

/// Formatting an OSD or a monitor takes seconds, unless the disk hangs.
const PROGRAM_LIMIT: Duration = Duration::from_secs(300);

/// The storage engine of a replicated pool, on one host.
pub trait Engine: Debug + Send + Sync {
    /// The disks that carry the label of any replicated pool.
    fn found_disks(&self) -> Vec<FoundDisk>;

    /// Formats, runs or erases a disk, as its phase requires. Calls for one disk must not overlap.
    /// `is_on_trial` means that this version of the system may still be rolled back automatically.
    fn run_disk(
        &self,
        desired: &Desired,
        disk: &DiskRecord,
        is_on_trial: bool,
    ) -> Result<(), DiskError>;

    /// The disks that this host has begun to run.
    fn open_disks(&self) -> Vec<PoolDiskId>;

    /// Stops a disk's daemons and unmounts it, without changing its data.
    fn release_disk(&self, disk: PoolDiskId) -> Result<(), DiskError>;

    /// Configures the engine to match `desired`, and returns what the cluster has to learn. Only
    /// the leader calls this.
    fn coordinate(
        &self,
        desired: &Desired,
        voters: &BTreeSet<HostId>,
    ) -> Result<Vec<ReplicationChange>, EngineError>;

    /// Lets I/O continue without those of `suspects` that the storage network does not reach either,
    /// and returns them. A host that is still running rejoins by itself.
    fn mark_down(&self, _: &Desired, _suspects: &[HostId]) -> Result<Vec<HostId>, EngineError> {
        Ok(Vec::new())
    }

    /// Frees what [`Self::coordinate`] keeps between calls.
    fn stop_coordinating(&self);

    /// Whether the pool stays available if all of `hosts` stop now.
    fn can_stop(&self, desired: &Desired, hosts: &BTreeSet<HostId>) -> Result<bool, EngineError>;
}

/// Why a call to Ceph failed. The call can be repeated.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The monitors have no quorum, cannot be reached, or do not know the key yet.
    #[error("the pool's monitors do not answer: {0}")]
    Unreachable(String),
    /// Ceph refused a command.
    #[error("Ceph refused `{command}` with status {status}: {message}")]
    Refused {
        /// The command's name.
        command: String,
        /// An errno.
        status: i32,
        /// Ceph's explanation.
        message: String,
    },
    /// A program failed.
    #[error(transparent)]
    Program(#[from] DriverError),
    /// Ceph's reply is not what this version expects.
    #[error("unexpected reply from Ceph: {0}")]
    Reply(#[from] serde_json::Error),
    /// A system call failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Why a disk is not as desired.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The disk waits for something else, such as the monitors' quorum.
    #[error("{0}")]
    Waiting(String),
    /// The disk itself does not work.
    #[error("{}", .0.cause)]
    Failed(Fault),
}

impl DiskError {
    /// The disk is broken for this reason.
    pub fn failed(cause: impl ToString) -> Self {
        let hint = "check the disk and the host's log; replace it with `lqx pool replace-disk`";
        Self::Failed(hostd_sys::fault(
            FaultCode::DiskFailed,
            cause.to_string(),
            hint,
        ))
    }

    /// The host does not have the disk.
    pub fn missing() -> Self {
        let hint = "reconnect the disk, or replace it with `lqx pool replace-disk`";
        Self::Failed(hostd_sys::fault(
            FaultCode::DiskMissing,
            "the disk is missing",
            hint,
        ))
    }
}

impl From<io::Error> for DiskError {
    fn from(error: io::Error) -> Self {
        Self::failed(error)
    }
}

impl From<EngineError> for DiskError {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::Program(_) | EngineError::Io(_) => Self::failed(error),
            _ => Self::Waiting(error.to_string()),
        }
    }
}

/// Ceph's daemons, run from the engines file system.
#[derive(Debug)]
pub struct CephEngine {
    platform: Box<dyn Platform>,
    release: OnceLock<u32>,
    /// Held while the configuration files are written.
    files: Mutex<()>,
    starts: daemon::Starts,
    coordinator: Mutex<coordinator::Memory>,
}

impl CephEngine {
    /// An engine that has not touched anything yet.
    pub fn new(platform: Box<dyn Platform>) -> Self {
        Self {
            platform,
            release: OnceLock::new(),
            files: Mutex::default(),
            starts: daemon::Starts::default(),
            coordinator: Mutex::default(),
        }
    }

    /// Runs one of Ceph's programs to its end. Arguments must not contain secrets.
    fn run(&self, name: &'static str, arguments: &[&str]) -> Result<String, EngineError> {
        let command = program::bound(self.platform.command(name)?);
        Ok(program::execute(command, name, arguments, PROGRAM_LIMIT)?.0)
    }

    /// The major version of Ceph in this image.
    fn ceph_release(&self) -> Result<u32, EngineError> {
        if let Some(release) = self.release.get() {
            return Ok(*release);
        }
        // For example, `ceph version 18.2.7 (6b0e98…) reef (stable)`.
        let text = self.run("ceph-mon", &["--version"])?;
        let major = text.split([' ', '.']).nth(2).and_then(|it| it.parse().ok());
        let major = major.ok_or_else(|| io::Error::other(format!("unknown version `{text}`")))?;
        Ok(*self.release.get_or_init(|| major))
    }
}

impl Engine for CephEngine {
    fn found_disks(&self) -> Vec<FoundDisk> {
        self.platform.found_disks()
    }

    fn run_disk(
        &self,
        desired: &Desired,
        disk: &DiskRecord,
        is_on_trial: bool,
    ) -> Result<(), DiskError> {
        self.converge_disk(desired, disk, is_on_trial)
    }

    fn open_disks(&self) -> Vec<PoolDiskId> {
        let folders = std::fs::read_dir(self.platform.run_dir().join(disk::FOLDERS));
        let folders = folders.into_iter().flatten().flatten();
        folders
            .filter_map(|it| it.file_name().to_str()?.parse().ok())
            .collect()
    }

    fn release_disk(&self, disk: PoolDiskId) -> Result<(), DiskError> {
        self.close_disk(disk)
    }

    fn coordinate(
        &self,
        desired: &Desired,
        voters: &BTreeSet<HostId>,
    ) -> Result<Vec<ReplicationChange>, EngineError> {
        self.coordinate_once(desired, voters)
    }

    fn mark_down(
        &self,
        desired: &Desired,
        suspects: &[HostId],
    ) -> Result<Vec<HostId>, EngineError> {
        self.mark_lost(desired, suspects)
    }

    fn stop_coordinating(&self) {
        if let Ok(mut memory) = self.coordinator.try_lock() {
            *memory = coordinator::Memory::default();
        }
    }

    fn can_stop(&self, desired: &Desired, hosts: &BTreeSet<HostId>) -> Result<bool, EngineError> {
        self.ask_to_stop(desired, hosts)
    }
}
