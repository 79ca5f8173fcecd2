//! The configuration of disks and NICs, at boot and for hot-plug.

use serde::{Deserialize, Serialize};

use super::{TEXT_MAX, is_default};
use crate::crypt::Key;
use crate::disk::on_demand::CopyId;

/// How the bytes of a volume are to be understood. Never guessed from them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskFormat {
    /// Offset on the disk is offset in the file.
    #[default]
    Raw,
    /// A qcow2 image.
    Qcow2,
}

/// An image below another one, open for reading.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackingConfig {
    /// The file.
    pub fd: i32,
    /// Its format.
    #[serde(default)]
    pub format: DiskFormat,
}

/// How much a device may do; what is absent is not limited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RateLimits {
    /// On average; a disk's reads and writes together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
    /// At once, after a rest; what one second gives if absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_burst: Option<u64>,
    /// On average: requests to a disk, frames of a NIC. A segment that is cut later is one frame.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operations_per_second: Option<u64>,
    /// At once, after a rest; what one second gives if absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operations_burst: Option<u64>,
}

impl RateLimits {
    /// What is wrong with them, if anything is.
    pub fn fault(&self) -> Option<&'static str> {
        let numbers = [
            self.bytes_per_second,
            self.bytes_burst,
            self.operations_per_second,
            self.operations_burst,
        ];
        if numbers.contains(&Some(0)) {
            return Some("a limit must be greater than 0");
        }
        let lonely = |rate: Option<u64>, burst: Option<u64>| rate.is_none() && burst.is_some();
        if lonely(self.bytes_per_second, self.bytes_burst)
            || lonely(self.operations_per_second, self.operations_burst)
        {
            return Some("a burst requires a rate");
        }
        None
    }
}

/// What a disk is to the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskBus {
    /// A virtio block device.
    #[default]
    Virtio,
    /// A namespace behind an NVM Express controller of its own, for a guest that has no virtio driver.
    Nvme,
    /// The only disk of a virtio SCSI host.
    Scsi,
    /// The only disk of an AHCI controller.
    Sata,
    /// A target of a VMware paravirtual SCSI controller, at [`DiskConfig::scsi_address`].
    Pvscsi,
    /// A target of an LSI Logic SAS controller, at [`DiskConfig::scsi_address`].
    LsiSas,
    /// A target of an LSI Logic Parallel controller, at [`DiskConfig::scsi_address`].
    Lsi,
}

/// Where a PVSCSI or LSI disk is attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScsiAddress {
    /// The controller, below [`Self::CONTROLLERS`]. Each bus has its own controllers.
    pub controller: u8,
    /// The target, below [`Self::TARGETS`] on PVSCSI and below 16 on LSI.
    pub target: u8,
}

impl ScsiAddress {
    /// The maximum number of a VM's controllers on each bus.
    pub const CONTROLLERS: u8 = 4;
    /// The number of targets of a PVSCSI controller.
    pub const TARGETS: u8 = 64;
}

/// A controller that several disks share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScsiController {
    /// [`DiskBus::Pvscsi`], [`DiskBus::LsiSas`] or [`DiskBus::Lsi`].
    pub bus: DiskBus,
    /// The controller in the addresses of its disks.
    pub number: u8,
}

/// A disk as the guest sees it, over an open file or block device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskConfig {
    /// Name in metrics and messages.
    pub id: String,
    /// The volume, opened read-write, or read-only for a read-only disk.
    pub fd: i32,
    /// What the volume holds.
    #[serde(default)]
    pub format: DiskFormat,
    /// What lies below a qcow2 image, each below the one before it. The names in the images are not followed.
    #[serde(default)]
    pub backing: Vec<BackingConfig>,
    /// Whether the guest may write.
    #[serde(default)]
    pub read_only: bool,
    /// Serial number the guest reads, at most 20 bytes.
    #[serde(default)]
    pub serial: String,
    /// How much the guest may ask of it.
    #[serde(default)]
    pub limits: RateLimits,
    /// How the guest reaches it.
    #[serde(default)]
    pub bus: DiskBus,
    /// The size it is to have at least: a qcow2 image is made so large, a raw volume has to be.
    #[serde(default)]
    pub size_bytes: Option<u64>,
    /// Queues for requests, 1 to [`DISK_QUEUES_MAX`]; one if absent. An NVMe drive has as many as its driver makes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u8>,
    /// What becomes of a request that the host could not carry out.
    #[serde(default, skip_serializing_if = "is_default")]
    pub on_error: OnDiskError,
    /// The address of a disk on PVSCSI or LSI.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scsi_address: Option<ScsiAddress>,
    /// Set while the volume is being copied on demand. The volume must then be open read-write,
    /// even if the guest may only read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_demand: Option<OnDemandConfig>,
    /// Physical sector size that the guest sees, in bytes: 512 or 4096. Default: that of the
    /// storage, up to 4096.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub physical_sector_size: Option<u16>,
    /// The key of the volume and all its backing files, if they are encrypted.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "crate::crypt::exposed"
    )]
    pub key: Option<Key>,
    /// What the disk reports about itself.
    #[serde(default, skip_serializing_if = "is_default")]
    pub identity: DiskIdentity,
}

/// What a disk reports instead of its defaults, for which empty fields stand. The texts are
/// printable ASCII, and each bus shows as much as it has room for.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DiskIdentity {
    /// The vendor, which only SCSI has.
    pub vendor: String,
    /// The product name or model.
    pub product: String,
    /// The serial number.
    pub serial: String,
    /// The World Wide Name, of 8 or 16 bytes.
    pub wwn: Vec<u8>,
}

/// A disk's on-demand copy; see [`crate::disk::on_demand`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OnDemandConfig {
    /// The presence map, open read-write.
    pub map_fd: i32,
    /// The ID that the map must have.
    pub copy_id: CopyId,
}

/// What becomes of a request that the host could not carry out; see [`crate::disk::patient`] for those that it is not about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OnDiskError {
    /// The guest is told.
    #[default]
    Report,
    /// The machine stands, and it is tried again until it succeeds.
    Pause,
    /// The guest is told that it was done: it reads zeroes, and what it wrote is lost.
    Ignore,
}

/// What a NIC is to the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NicModel {
    /// A virtio network device.
    #[default]
    Virtio,
    /// Intel's 82574L, for a guest that has no virtio driver.
    E1000e,
    /// VMware's VMXNET3, with one tap queue per queue pair and without vhost-net.
    Vmxnet3,
    /// Intel's 82545EM as VMware has it. It needs an interrupt pin.
    E1000,
}

/// A network interface over a tap.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NicConfig {
    /// Name in metrics and messages.
    pub id: String,
    /// Tap queues, one per queue pair, opened with `IFF_VNET_HDR`.
    pub tap_fds: Vec<i32>,
    /// Hardware address the guest sees.
    pub mac: [u8; 6],
    /// Largest frame payload in bytes.
    pub mtu: u16,
    /// For each tap queue, `/dev/vhost-net` as opened for this process: the host's kernel carries frames by it whenever it can. This process
    /// does if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vhost_fds: Vec<i32>,
    /// How much it receives; directions are the guest's.
    #[serde(default)]
    pub receive_limits: RateLimits,
    /// How much it sends.
    #[serde(default)]
    pub transmit_limits: RateLimits,
    /// How the guest reaches it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub model: NicModel,
    /// Whether the NIC's link is down, as if its cable were unplugged. It overrides saved state.
    #[serde(default, skip_serializing_if = "is_default")]
    pub disconnected: bool,
    /// The NIC's index as an onboard device in the ACPI tables, which are written at boot. 0 for none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub acpi_index: u32,
    /// The label that goes with the index.
    #[serde(default, skip_serializing_if = "is_default")]
    pub acpi_label: String,
}

/// A virtio-blk serial number is 20 bytes (virtio 1.3 §5.2.6.2).
pub const DISK_SERIAL_MAX: usize = 20;
/// Each has an interrupt of its own, of which a machine has only so many.
pub const DISK_QUEUES_MAX: u8 = 16;
/// The smallest MTU IPv4 allows (RFC 791).
pub const MTU_MIN: u16 = 68;

impl DiskConfig {
    /// What is wrong with it besides its limits, if anything is.
    pub fn fault(&self) -> Option<&'static str> {
        if !(1..=DISK_QUEUES_MAX).contains(&self.queues.unwrap_or(1)) {
            return Some("the queue count must be 1 to 16");
        }
        let it = &self.identity;
        if !(is_plain_text(&it.vendor) && is_plain_text(&it.product) && is_plain_text(&it.serial)) {
            return Some("a text of the identity is too long or is not printable ASCII");
        }
        if !matches!(it.wwn.len(), 0 | 8 | 16) {
            return Some("a WWN has 8 or 16 bytes");
        }
        let long = self.serial.len() > DISK_SERIAL_MAX;
        long.then_some("the serial number is longer than 20 bytes")
    }
}

impl NicConfig {
    /// What is wrong with it besides its limits, if anything is.
    pub fn fault(&self) -> Option<&'static str> {
        if self.tap_fds.is_empty() {
            return Some("no tap device was provided");
        }
        if self.mac[0] & 1 != 0 {
            return Some("the MAC address is a multicast address");
        }
        if !(self.vhost_fds.is_empty() || self.vhost_fds.len() == self.tap_fds.len()) {
            return Some("vhost-net must be used for all tap queues or for none");
        }
        let is_plain = self.tap_fds.len() == 1 && self.vhost_fds.is_empty();
        if matches!(self.model, NicModel::E1000e | NicModel::E1000) && !is_plain {
            return Some("e1000e and e1000 support only one queue and no vhost-net");
        }
        if self.model == NicModel::Vmxnet3 && !self.vhost_fds.is_empty() {
            return Some("VMXNET3 does not support vhost-net");
        }
        if !is_plain_text(&self.acpi_label) {
            return Some("the ACPI label is too long or is not printable ASCII");
        }
        (self.mtu < MTU_MIN).then_some("the MTU is below 68")
    }
}

fn is_plain_text(text: &str) -> bool {
    text.len() <= TEXT_MAX && text.bytes().all(|byte| matches!(byte, b' '..=b'~'))
}

impl DiskConfig {
    /// All numbers of descriptors in it: its volume's, then those of what lies below, then its presence map's.
    pub fn fds_mut(&mut self) -> impl Iterator<Item = &mut i32> {
        let below = self.backing.iter_mut().map(|below| &mut below.fd);
        let map = self.on_demand.iter_mut().map(|copy| &mut copy.map_fd);
        std::iter::once(&mut self.fd).chain(below).chain(map)
    }

    /// A raw volume the guest may write, without limits or a serial number.
    pub fn raw(id: &str, fd: i32) -> Self {
        Self {
            id: id.to_owned(),
            fd,
            format: DiskFormat::Raw,
            backing: vec![],
            read_only: false,
            serial: String::new(),
            limits: RateLimits::default(),
            bus: DiskBus::Virtio,
            size_bytes: None,
            queues: None,
            on_error: OnDiskError::Report,
            scsi_address: None,
            on_demand: None,
            physical_sector_size: None,
            key: None,
            identity: DiskIdentity::default(),
        }
    }
}

impl NicConfig {
    /// All numbers of descriptors in it: its taps', then those of vhost-net.
    pub fn fds_mut(&mut self) -> impl Iterator<Item = &mut i32> {
        self.tap_fds.iter_mut().chain(&mut self.vhost_fds)
    }

    /// Over these queues of a tap, with frames as on any Ethernet and without limits.
    pub fn over(id: &str, tap_fds: Vec<i32>, mac: [u8; 6]) -> Self {
        Self {
            id: id.to_owned(),
            tap_fds,
            vhost_fds: vec![],
            mac,
            mtu: 1500,
            receive_limits: RateLimits::default(),
            transmit_limits: RateLimits::default(),
            model: NicModel::Virtio,
            disconnected: false,
            acpi_index: 0,
            acpi_label: String::new(),
        }
    }
}
