//! What only some drivers can do. A driver returns each capability that it has from the matching
//! method of [`PoolDriver`](super::PoolDriver), whose rules for blocking and durability apply.

use std::fs::File;
use std::path::PathBuf;

use api::ids::{ImageId, VolumeId};

use super::{Object, Result, Snapshot};
use crate::{Attachment, Overlay};

/// For [`api::pools::SnapshotMethod::Chain`]: qcow2 overlays above a volume's layer 0.
///
/// A layer is a file or a block device. The replicated state records which layer backs which.
pub trait Chains {
    /// Lists the complete overlays of all volumes.
    fn list_layers(&self) -> Result<Vec<Overlay>>;
    /// Creates an empty overlay on layer `on`, or keeps the existing one. Flushes that layer,
    /// unless a `running` VM has it open.
    fn create_layer(&self, overlay: Overlay, on: u32, size_bytes: u64, running: bool)
    -> Result<()>;
    /// Opens and locks an overlay, as [`super::PoolDriver::attach`] does layer 0.
    fn attach_layer(&self, overlay: Overlay, read_only: bool) -> Result<File>;
    /// Opens the layers of a volume, head first, on the destination of a live migration. The
    /// source keeps its access.
    fn attach_incoming(
        &self,
        volume: VolumeId,
        chain: &[u32],
        read_only: bool,
    ) -> Result<Attachment>;
    /// Opens the base image of a linked clone for reading.
    fn attach_base(&self, volume: VolumeId, image: ImageId) -> Result<File>;
    /// Opens a layer for writing without a lock, for the VM process that holds the lock.
    fn attach_merge_target(&self, volume: VolumeId, number: u32) -> Result<File>;
    /// Writes an overlay's data to the layer below it. The overlay stays, and reads as before.
    fn merge_layer(&self, overlay: Overlay, into: u32, size_bytes: u64) -> Result<()>;
    /// Deletes an overlay if it exists, unless a process has it open.
    fn delete_layer(&self, overlay: Overlay) -> Result<()>;
}

/// For [`api::pools::SnapshotMethod::Native`]: snapshots that the storage engine keeps.
pub trait NativeSnapshots {
    /// Creates a snapshot, or keeps the existing one.
    fn take_snapshot(&self, snapshot: Snapshot) -> Result<()>;
    /// Reverts a volume that is not attached. A volume that has grown since keeps its size, and
    /// reads as zeroes beyond the end of the snapshot.
    fn revert_to_snapshot(&self, snapshot: Snapshot) -> Result<()>;
    /// Deletes a snapshot if it exists. The volume may be attached meanwhile.
    fn remove_snapshot(&self, snapshot: Snapshot) -> Result<()>;
}

/// For [`api::pools::VmStateHome::StateVolume`]: a file system for the state of each VM.
pub trait StateVolumes {
    /// Mounts a state volume exclusively, creating or growing it if necessary.
    fn mount_state_volume(&self, state: Object, size_bytes: u64) -> Result<PathBuf>;
}
