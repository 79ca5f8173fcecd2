//! A disk's plan and its configuration for the VMM.

use std::os::fd::RawFd;

use api::ids::{ImageId, VolumeId};
use api::limits::RateLimits;
use api::vms::{Disk, DiskBus, OnDiskError, ScsiAddress};
use hostd_state::State;
use vmm::config::{self, BackingConfig, DiskConfig, DiskFormat};

use super::limits;

/// A disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedDisk {
    /// Its volume.
    pub volume: VolumeId,
    /// Whether the disk is read-only.
    pub read_only: bool,
    /// Its rate limits.
    pub limits: RateLimits,
    /// Its bus.
    pub bus: DiskBus,
    /// The address, if the bus has addresses.
    pub scsi_address: Option<ScsiAddress>,
    /// The number of queues, if it is set.
    pub queues: Option<u8>,
    /// The response to an I/O error.
    pub on_error: OnDiskError,
    /// The physical sector size in bytes, if the disk has one stored.
    pub physical_sector_size: Option<u16>,
    /// Its vendor, product, serial number and WWN, as far as they are set.
    pub identity: config::DiskIdentity,
    /// The base of a linked clone.
    pub linked: Option<Linked>,
    /// The numbers of the volume's layers, from the active one down.
    pub files: Vec<u32>,
    /// The volume's size, if its head is an overlay, which may predate the last resize.
    pub overlay_bytes: Option<u64>,
}

/// The base of a linked clone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Linked {
    /// Its image.
    pub image: ImageId,
    /// The clone's size.
    pub size_bytes: u64,
}

/// Plans a disk.
pub fn planned_disk(disk: &Disk, state: &State) -> PlannedDisk {
    let record = state.volume(disk.volume);
    let files = record.map(|volume| volume.files.chain(volume.files.head()));
    let linked = record.and_then(|volume| {
        Some(Linked {
            image: volume.linked_to()?,
            size_bytes: volume.wanted_size().bytes()?,
        })
    });
    let overlaid = record.filter(|volume| volume.files.head() != 0);
    // Layer 0 is an image too, which only the VM's process can grow.
    let on_lun = record.filter(|it| it.pool.is_some_and(|pool| state.datastore(pool).is_some()));
    let size = on_lun.map(|volume| volume.wanted_size());
    let size = size.or(overlaid.map(|volume| volume.size));
    PlannedDisk {
        overlay_bytes: size.and_then(|size| size.bytes()),
        linked,
        files: files.unwrap_or_else(|| vec![0]),
        volume: disk.volume,
        read_only: disk.read_only,
        limits: disk.limits,
        bus: disk.bus,
        scsi_address: disk.address(),
        queues: disk.queues,
        on_error: disk.on_error,
        physical_sector_size: disk.physical_sector_size,
        identity: identity(disk),
    }
}

/// What a disk reports about itself. The state machine has checked the digits of its WWN.
fn identity(disk: &Disk) -> config::DiskIdentity {
    let start = 16usize.saturating_sub(disk.wwn.len() / 2);
    let wwn = u128::from_str_radix(&disk.wwn, 16).map(|it| it.to_be_bytes()[start..].to_vec());
    config::DiskIdentity {
        vendor: disk.vendor.clone(),
        product: disk.product.clone(),
        serial: disk.serial.clone(),
        wwn: wwn.unwrap_or_default(),
    }
}

impl PlannedDisk {
    /// The format follows from the layer, and is never probed: the guest controls the contents.
    fn format(file: u32, has_base: bool) -> DiskFormat {
        match (file, has_base) {
            (0, false) => DiskFormat::Raw,
            _ => DiskFormat::Qcow2,
        }
    }

    /// The VMM's configuration, with the descriptors of the active layer and its backing files.
    pub fn config(&self, fd: RawFd, below: &[RawFd]) -> DiskConfig {
        // A pool whose layer 0 is an image attaches an empty base below it.
        let has_base = self.linked.is_some() || below.len() >= self.files.len().max(1);
        let mut files = self.files.iter().map(|file| Self::format(*file, has_base));
        let format = files.next().unwrap_or(DiskFormat::Raw);
        let formats = files.chain(has_base.then_some(DiskFormat::Raw));
        let backing = below
            .iter()
            .zip(formats)
            .map(|(fd, format)| BackingConfig { fd: *fd, format });
        DiskConfig {
            id: disk_id(self.volume),
            fd,
            format,
            backing: backing.collect(),
            size_bytes: (self.linked.map(|linked| linked.size_bytes)).or(self.overlay_bytes),
            read_only: self.read_only,
            serial: disk_serial(self.volume),
            limits: limits(&self.limits),
            queues: self.queues,
            on_demand: None,
            key: None,
            identity: self.identity.clone(),
            physical_sector_size: self.physical_sector_size,
            scsi_address: self.scsi_address.map(|it| config::ScsiAddress {
                controller: it.controller,
                target: it.target,
            }),
            on_error: match self.on_error {
                OnDiskError::Report => config::OnDiskError::Report,
                OnDiskError::Pause => config::OnDiskError::Pause,
                OnDiskError::Ignore => config::OnDiskError::Ignore,
            },
            bus: match self.bus {
                DiskBus::Virtio => config::DiskBus::Virtio,
                DiskBus::Nvme => config::DiskBus::Nvme,
                DiskBus::Scsi => config::DiskBus::Scsi,
                DiskBus::Sata => config::DiskBus::Sata,
                DiskBus::Pvscsi => config::DiskBus::Pvscsi,
                DiskBus::LsiSas => config::DiskBus::LsiSas,
                DiskBus::Lsi => config::DiskBus::Lsi,
            },
        }
    }
}

/// A disk's ID in the VM's process.
pub fn disk_id(volume: VolumeId) -> String {
    volume.0.to_string()
}

/// The disk's serial number, of at most 20 bytes (virtio 1.3 §5.2.6). It is the random end of the
/// volume's ID, and so the same in every VM.
pub(super) fn disk_serial(volume: VolumeId) -> String {
    let hex = volume.0.simple().to_string();
    hex[hex.len() - 20..].to_owned()
}
