//! Volumes, images and the files of VMs, in every kind of pool.
//!
//! - [`pools`] finds the pool of a volume or a VM, and moves data between pools and hosts.
//! - [`driver`] has the interface of a pool, and the storage engines that implement it.
//! - [`replicated`] runs the Ceph daemons of a replicated pool.
//! - [`mod@file`] keeps volumes in a folder, on the data partition or on an NFS server.
//! - `vm_state` keeps UEFI variables, TPM state, saved memory and change logs.
//! - [`images`] receives and stores images. `hostd-convert` reads their formats.
//!
//! `hostd-fake` has the other implementation of [`Volumes`] and [`Images`].

use std::fs::File;
use std::future::Future;
use std::path::PathBuf;

use api::FaultCode;
use api::folders::VolumeKind;
use api::ids::{HostId, ImageId, VmId, VolumeId};
use api::images::ImageFormat;
use hostd_state::Fault;
use hostd_state::records::encryption::KeyOwner;
use hostd_state::records::volumes::ImagePart;
use hostd_state::transitions::volumes::refresh::CopyKey;
use hostd_sys::lock as locked;
use vmm::crypt::Key;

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
pub use file::overlays::{Overlay, Overlays};
pub use file::{claims, counter, lost_locks, nfs, overlays, shared};
#[cfg(any(test, feature = "fixtures"))]
pub use hostd_convert::fixtures;
pub use hostd_convert::{
    Progress, convert, convert_child, convert_process, ova, progress, remote, space, unpack, vmx,
};
pub use images::capture;
pub use images::image_store::{ImageSource, ImageStore, IntoImageSource, NotReceived, Promise};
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

/// The volumes that a host can reach. [`pools::HostVolumes`] passes each call to the
/// [driver](driver::PoolDriver) of the volume's pool.
pub trait Volumes: Overlays {
    /// All volumes that are there, complete.
    fn list(&self) -> impl Future<Output = Result<Vec<Stored<VolumeId>>, Fault>> + Send;

    /// Makes a volume, durably. One that is there already is fine.
    fn create(
        &self,
        plan: VolumePlan,
        progress: Progress,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Makes a volume that is a full copy, durably. One that is there already is fine.
    fn copy(
        &self,
        plan: CopyPlan,
        progress: Progress,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Makes a volume at least this long, durably; what is new reads as zeroes. VMs may have it open. A linked clone has its
    /// size from its VM's process.
    fn grow(
        &self,
        volume: VolumeId,
        size_bytes: u64,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Removes a volume with all its files, durably. Absent is fine.
    fn remove(&self, volume: VolumeId) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Opens a volume's first file for a VM. Locked for as long as the file, or any copy of the descriptor, is open anywhere: one
    /// writer or many readers.
    fn open(
        &self,
        volume: VolumeId,
        read_only: bool,
    ) -> impl Future<Output = Result<File, Fault>> + Send;

    /// The data key of an object. Only `Ok(None)` means that it is not encrypted. Does not block.
    fn key(&self, owner: KeyOwner) -> Result<Option<Key>, Fault>;

    /// Opens and locks all layers of a disk, in any kind of pool.
    fn attach_disk(
        &self,
        disk: DiskLayers<'_>,
        read_only: bool,
    ) -> impl Future<Output = Result<Attachment, Fault>> + Send {
        attachment::open(self, disk, read_only)
    }

    /// Whether the volume's pool has [`driver::DeviceLayers`], so that layer 0 is a qcow2 image and
    /// every attachment ends in a base. Does not block.
    fn has_device_layers(&self, _volume: VolumeId) -> bool {
        false
    }

    /// Makes room in layer `into` before a running VM merges `overlay` into it.
    fn prepare_merge(
        &self,
        _overlay: Overlay,
        _into: u32,
    ) -> impl Future<Output = Result<(), Fault>> + Send {
        std::future::ready(Ok(()))
    }

    /// Prepares a scan of a volume, if it is in a block pool and is not being moved.
    fn allocation_scan(&self, _volume: VolumeId) -> Option<allocation::AllocationScan> {
        None
    }

    /// Where what is in a folder's volume is on this host, for any number of VMs. It stays there until the volume is removed.
    fn folder(&self, volume: VolumeId) -> impl Future<Output = Result<PathBuf, Fault>> + Send;

    /// Opens what the linked clones of an image read of it. It stays as long as anybody has it open.
    fn open_base(&self, image: ImageId) -> impl Future<Output = Result<File, Fault>> + Send;

    /// Like [`Self::open_base`], in the pool of the linked clone `volume`.
    fn open_base_of(
        &self,
        _volume: VolumeId,
        image: ImageId,
    ) -> impl Future<Output = Result<File, Fault>> + Send {
        self.open_base(image)
    }

    /// Removes a local base, durably, when the last linked clone is gone. Absent is fine.
    fn remove_base(&self, image: ImageId) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Opens UEFI firmware for a VM, with its own variables, which are made as the firmware's maker has them when there
    /// are none: one set with Secure Boot, another one without it. They are locked as a volume is.
    fn firmware(
        &self,
        vm: VmId,
        secure_boot: bool,
    ) -> impl Future<Output = Result<FirmwareFiles, Fault>> + Send;

    /// Gives a VM the variables that another one has, or had at the snapshot of this number, durably. If it has some they stay.
    fn copy_firmware(
        &self,
        of: VmId,
        snapshot: Option<u32>,
        to: VmId,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Durably replaces the UEFI variables and TPM state of a stopped VM. `None` removes a file.
    fn write_firmware(
        &self,
        _vm: VmId,
        _secure_boot: bool,
        _state: point_in_time::FirmwareState,
    ) -> impl Future<Output = Result<(), Fault>> + Send {
        let cause = "this storage backend cannot restore UEFI variables or TPM state";
        let fault = hostd_sys::fault(FaultCode::NotImplemented, cause, "use another backend");
        std::future::ready(Err(fault))
    }

    /// Rewrites the key label beside a VM's files after a rotation. If the label holds another key
    /// than the replicated state, it stays and is returned.
    fn refresh_vm_key(
        &self,
        _vm: VmId,
    ) -> impl Future<Output = Result<Option<hostd_state::records::encryption::KeyLabel>, Fault>> + Send
    {
        std::future::ready(Ok(None))
    }

    /// Where the change logs of stopped VMs are kept. Without a store, none survives a stop.
    fn checkpoints(&self) -> Option<checkpoints::CheckpointStore> {
        None
    }

    /// Opens and locks the presence map of a VM's incomplete volume. `None` if there is no map.
    fn presence_map(
        &self,
        _vm: VmId,
        _volume: VolumeId,
    ) -> impl Future<Output = Result<Option<File>, Fault>> + Send {
        std::future::ready(Ok(None))
    }

    /// Like [`Self::presence_map`], for a copy that may be a refresh.
    fn presence_map_of(
        &self,
        vm: VmId,
        copy: CopyKey,
    ) -> impl Future<Output = Result<Option<File>, Fault>> + Send {
        async move {
            match copy.refresh {
                Some(_) => Ok(None),
                None => self.presence_map(vm, copy.volume).await,
            }
        }
    }

    /// Removes a VM's variables and presence maps, durably. Absent is fine.
    fn remove_firmware(&self, vm: VmId) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Opens what a VM's TPM keeps; the first time it is empty. Locked as a volume is.
    fn tpm(&self, vm: VmId) -> impl Future<Output = Result<TpmState, Fault>> + Send;

    /// Removes that, durably. Absent is fine.
    fn remove_tpm(&self, vm: VmId) -> impl Future<Output = Result<(), Fault>> + Send;

    /// A file for the state of a VM's process, by its generation. Locked as a volume is.
    fn create_state(
        &self,
        vm: VmId,
        generation: u64,
    ) -> impl Future<Output = Result<File, Fault>> + Send;

    /// Opens such a state to go on from; none if a process has gone on from it already.
    fn open_state(
        &self,
        vm: VmId,
        generation: u64,
    ) -> impl Future<Output = Result<Option<File>, Fault>> + Send;

    /// All states that are there, whole or not.
    fn states(&self) -> impl Future<Output = Result<Vec<(VmId, u64)>, Fault>> + Send;

    /// Removes a state, durably. Absent is fine.
    fn remove_state(
        &self,
        vm: VmId,
        generation: u64,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Tells whoever has a VM's files open that this generation of it is to be started, durably.
    fn claim(&self, vm: VmId, generation: u64) -> impl Future<Output = Result<(), Fault>> + Send;

    /// What was told so, in all shared pools that answer now.
    fn claims(&self) -> impl Future<Output = Result<Vec<(VmId, u64)>, Fault>> + Send;

    /// Removes what was told of a VM, durably. Absent is fine.
    fn remove_claims(&self, vm: VmId) -> impl Future<Output = Result<(), Fault>> + Send;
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
