//! Volumes, images and the files of VMs, in every kind of pool.
//!
//! - [`pools`] finds the pool of a volume or a VM, and moves data between pools and hosts.
//! - [`driver`] has the interface of a pool, and the storage engines that implement it.
//! - [`replicated`] runs the Ceph daemons of a replicated pool.
//! - [`mod@file`] keeps volumes in a folder, on the data partition or on an NFS server.
//! - `vm_state` keeps UEFI variables, TPM state, saved memory and change logs.
//! - [`images`] receives and stores images. `hostd-convert` reads their formats.
//!
//! The daemon uses one [`pools::HostVolumes`]. Tests replace only what is below it, through
//! [`mounts::Mounts`]: the mounts, and the drivers of block pools.

use std::fs::File;
use std::future::Future;

use api::FaultCode;
use api::folders::VolumeKind;
use api::ids::{HostId, ImageId, VolumeId};
use api::images::ImageFormat;
use hostd_state::Fault;
use hostd_state::records::volumes::ImagePart;
use hostd_sys::lock as locked;

pub mod allocation;
mod attachment;
pub mod driver;
pub mod error;
pub mod export;
pub mod file;
pub mod images;
pub mod keyring;
pub mod mounts;
pub mod point_in_time;
pub mod pools;
pub mod replicated;
pub mod tier_disk;
mod vm_state;
pub mod writer;

pub use attachment::{Attachment, DiskLayers};
use convert::{Found, Job};
pub use file::overlays::Overlay;
pub use file::{claims, counter, lost_locks, nfs, overlays, shared};
#[cfg(any(test, feature = "fixtures"))]
pub use hostd_convert::fixtures;
pub use hostd_convert::{
    Progress, convert, convert_child, convert_process, ova, progress, remote, space, unpack, vmx,
};
pub use images::capture;
pub use images::image_store::{ImageSource, IntoImageSource, NotReceived, Promise};
pub use pools::{moves, transfer};
pub use vm_state::tpm::TpmState;
pub use vm_state::{checkpoints, firmware, suspended, tpm};

/// It passes by itself: a server that is away, or a lock that it still keeps for a host that was lost.
pub fn passes(fault: &Fault) -> bool {
    fault.code == FaultCode::PoolAway
        || fault.code == FaultCode::VolumeLocked
        || fault.code == FaultCode::KeyUnavailable
}

/// A volume that shall be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumePlan {
    /// Which.
    pub volume: VolumeId,
    /// Its size.
    pub size_bytes: u64,
    /// The image it is filled from.
    pub from: Option<Source>,
    /// What it is to hold.
    pub kind: VolumeKind,
}

impl VolumePlan {
    /// An empty disk.
    pub fn empty(volume: VolumeId, size_bytes: u64) -> Self {
        Self {
            volume,
            size_bytes,
            from: None,
            kind: VolumeKind::Disk,
        }
    }
}

/// An image that fills a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Source {
    /// Which.
    pub image: ImageId,
    /// How its bytes are understood.
    pub format: ImageFormat,
    /// Which part of it, if not all.
    pub part: Option<ImagePart>,
    /// For a volume that holds only what differs from it: how large the image's disk is.
    pub linked: Option<u64>,
}

/// A volume that shall hold what another one does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyPlan {
    /// Which.
    pub volume: VolumeId,
    /// The size of the copy. A snapshot from before the other volume grew is smaller.
    pub size_bytes: u64,
    /// The other one.
    pub of: VolumeId,
    /// Those of its files that have what is copied, by number: each lies on the next.
    pub files: Vec<u32>,
    /// The image whose disk lies below them, if the other one is a linked clone.
    pub linked: Option<ImageId>,
    /// The first of them may be written to as soon as nobody has it locked.
    pub is_head: bool,
}

/// A volume or an image that is there, complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stored<Id> {
    /// Which.
    pub id: Id,
    /// Its length.
    pub size_bytes: u64,
}

/// UEFI firmware, opened for a VM.
#[derive(Debug)]
pub struct FirmwareFiles {
    /// The code, the same for all.
    pub code: File,
    /// The VM's variables.
    pub variables: File,
    /// The key of the variables, if they are encrypted.
    pub key: Option<vmm::crypt::Key>,
}

/// The images on this host, once they are verified.
pub trait Images: Send + Sync + 'static {
    /// All images that are there, complete.
    fn list(&self) -> impl Future<Output = Result<Vec<Stored<ImageId>>, Fault>> + Send;

    /// Removes an image, durably, its upload included. Absent is fine.
    fn remove(&self, image: ImageId) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Durably stores a disk as a raw image, and returns its SHA-256 in hexadecimal. Idempotent.
    fn capture(
        &self,
        _image: ImageId,
        _disk: capture::OpenDisk,
        _progress: Progress,
    ) -> impl Future<Output = Result<String, Fault>> + Send {
        let cause = "this image store cannot copy disks";
        std::future::ready(Err(hostd_sys::fault(
            FaultCode::TemplateFailed,
            cause,
            "use another store",
        )))
    }

    /// Opens an image for reading.
    fn open(&self, image: ImageId) -> impl Future<Output = Result<File, Fault>> + Send;

    /// Fetches an image from another host that has it. It is there, durably, when this returns; otherwise nothing is left of it.
    fn copy(
        &self,
        image: ImageId,
        from: HostId,
        promise: Promise,
        progress: Progress,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Creates an ISO image from a part of an OVA on this host. The image is durable when this
    /// returns; after an error nothing is left of it.
    fn extract(
        &self,
        _image: ImageId,
        _ova: ImageId,
        _part: ImagePart,
        _promise: Promise,
    ) -> impl Future<Output = Result<(), Fault>> + Send {
        let cause = "this image store cannot extract files from an OVA";
        let fault = hostd_sys::fault(
            FaultCode::NotImplemented,
            cause,
            "upload the ISO image separately",
        );
        std::future::ready(Err(fault))
    }

    /// What is inside an image whose bytes do not say it all.
    fn examine(
        &self,
        image: ImageId,
        job: Job,
    ) -> impl Future<Output = Result<Found, Fault>> + Send;
}
