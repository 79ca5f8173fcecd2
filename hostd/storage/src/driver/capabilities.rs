//! What only some drivers can do. A driver returns each capability that it has from the matching
//! method of [`PoolDriver`](super::PoolDriver), whose rules for blocking and durability apply.

use std::fs::File;
use std::path::PathBuf;

use api::ids::{ImageId, VolumeId};
use vmm::disk::qcow2::Format;

use super::{Object, Result, Snapshot};
use crate::Overlay;

/// For [`api::pools::SnapshotMethod::Chain`]: qcow2 overlays above a volume's layer 0.
///
/// A layer is a file or a block device. The replicated state records which layer backs which.
pub trait Chains {
    /// Lists the complete overlays of all volumes.
    fn list_layers(&self) -> Result<Vec<Overlay>>;
    /// Opens any layer for reading without a lock. `None` if it does not exist.
    fn inspect_layer(&self, volume: VolumeId, number: u32) -> Result<Option<(File, Format)>>;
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
    ) -> Result<(File, Vec<File>)>;
    /// Opens the base image of a linked clone for reading.
    fn attach_base(&self, volume: VolumeId, image: ImageId) -> Result<File>;
    /// Opens a layer for writing without a lock, for the VM process that holds the lock.
    fn attach_merge_target(&self, volume: VolumeId, number: u32) -> Result<File>;
    /// Writes an overlay's data to the layer below it. The overlay stays, and reads as before.
    fn merge_layer(&self, overlay: Overlay, into: u32, size_bytes: u64) -> Result<()>;
    /// Deletes an overlay if it exists, unless a process has it open.
    fn delete_layer(&self, overlay: Overlay) -> Result<()>;
    /// The capability of a pool whose layers are block devices. Does not block.
    fn device_layers(&self) -> Option<&dyn DeviceLayers> {
        None
    }
}

/// Makes the device of a new layer at least this long, and returns its length.
pub type Extend<'a> = &'a (dyn Fn(u64) -> Result<u64> + Sync);
/// Writes the initial contents to an empty qcow2 image on a device, which it extends as needed.
pub type FillImage<'a> = &'a dyn Fn(&File, Extend<'_>) -> Result<()>;

/// Chains whose layers are block devices, which are extended ahead of their writer.
///
/// Layer 0 is a qcow2 image too. Its header names a backing file only in a linked clone, whose raw
/// base may be longer than the image and then ends in zeroes. Beyond what an image has written, its
/// device holds the data of deleted volumes, so a layer must never be copied out byte by byte.
///
/// [`super::PoolDriver::grow`] changes no image: the VM's process does, as for a linked clone.
/// Unlike other calls, those that take an existing volume may run while another call for it does.
pub trait DeviceLayers {
    /// Like [`super::PoolDriver::create`], but `fill` receives layer 0 as an empty image of
    /// `size_bytes` without a backing file. The file is locked, and is synced afterwards.
    fn create_image(&self, volume: VolumeId, size_bytes: u64, fill: FillImage<'_>) -> Result<()>;
    /// Opens a layer for reading without a lock. A running VM keeps the lock of its former head.
    fn attach_frozen(&self, volume: VolumeId, number: u32) -> Result<File>;
    /// The volume, number and present length of the layer whose device on this host has the number
    /// `device`. Does not block.
    fn layer_at(&self, device: u64) -> Option<(VolumeId, u32, u64)>;
    /// Makes a layer at least `length` bytes long, also for the processes of this host that have it
    /// open, and returns its length. If another host has extended the layer, only this host's device
    /// changes. Fails with [`super::DriverError::Full`] after taking what space the pool had left.
    fn extend_layer(&self, volume: VolumeId, number: u32, length: u64) -> Result<u64>;
    /// The length that a writable layer should have now, for a disk of `size_bytes` whose image
    /// uses `used_bytes` of `device_bytes`. `None` if the device is long enough. Does not block.
    fn wanted_length(&self, size_bytes: u64, used_bytes: u64, device_bytes: u64) -> Option<u64>;
    /// Lets this host's devices of a volume follow the extensions that other hosts have made. The
    /// destination of a live migration calls this before it reads the images' tables.
    fn refresh_layers(&self, volume: VolumeId) -> Result<()>;
    /// Extends layer `into` so that it can take what `overlay` holds now, and a step more.
    /// [`Chains::merge_layer`] does that by itself.
    fn prepare_merge(&self, overlay: Overlay, into: u32) -> Result<()>;
    /// Records the name, size and chain that the replicated state has for a volume, so that another
    /// cluster can recover it. Call it after any of them has changed. It starts no process if the
    /// record is current. Deleting a layer records the chain too, and so does every probe.
    fn record_volume(&self, volume: VolumeId) -> Result<()>;
}

/// For [`api::pools::SnapshotMethod::Native`]: snapshots that the storage engine keeps.
pub trait NativeSnapshots {
    /// Creates a snapshot, or keeps the existing one.
    fn take_snapshot(&self, snapshot: Snapshot) -> Result<()>;
    /// Whether the snapshot exists.
    fn has_snapshot(&self, snapshot: Snapshot) -> Result<bool>;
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
