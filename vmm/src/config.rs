//! What to build, as asked: the JSON document a supervisor hands to a VM process together with open descriptors.
//!
//! Descriptors are plain numbers here, valid in the process that calls [`crate::run`]; each is taken over exactly once.
//! Nothing is checked beyond the shape: that is [`crate::machine`]'s work.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::arch::x86_64::cpu_model::FeatureWord;
use crate::control::DeviceKind;

/// The smallest guest that is accepted, in MiB.
pub const MEMORY_MIN_MIB: u64 = 16;
/// The largest guest that is accepted, in MiB (1 TiB).
pub const MEMORY_MAX_MIB: u64 = 1 << 20;
/// The most vCPUs of one guest: xAPIC identifiers are eight bits wide and 255 is the broadcast.
pub const VCPUS_MAX: u8 = 128;
/// The most NUMA nodes of one guest.
pub const NUMA_NODES_MAX: u8 = 8;
/// The most root ports of one machine.
pub const HOTPLUG_PORTS_MAX: u8 = 8;
/// The longest kernel command line, terminator included (`COMMAND_LINE_SIZE` of x86 Linux).
pub const CMDLINE_MAX: usize = 2048;

/// One virtual machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VmmConfig {
    /// The name for messages and thread names.
    pub name: String,
    /// Guest RAM in MiB.
    pub memory_mib: u64,
    /// Number of virtual processors.
    pub vcpus: u8,
    /// What runs first.
    pub boot: Boot,
    /// Disks.
    #[serde(default)]
    pub disks: Vec<DiskConfig>,
    /// Network interfaces.
    #[serde(default)]
    pub nics: Vec<NicConfig>,
    /// Whether the guest gets a virtio entropy source.
    #[serde(default)]
    pub rng: bool,
    /// `/dev/kvm`, opened read-write.
    pub kvm_fd: i32,
    /// A listening unix stream socket that speaks [`crate::control`].
    pub control_fd: i32,
    /// A listening unix stream socket; each connection is a view of COM1.
    pub serial_fd: i32,
    /// A regular file for what the guest prints last, see [`crate::devices::serial::kept`]. Without it that ends with the machine.
    #[serde(default)]
    pub output_fd: Option<i32>,
    /// A regular file, rewritten with one JSON [`crate::control::Status`] (and blanks) at every change, so that a daemon that was
    /// away learns how the machine ended.
    pub status_fd: i32,
    /// Who the machine is, in the order in which a UUID is written; all zero says that it has none.
    #[serde(default)]
    pub uuid: [u8; 16],
    /// Stays as long as the guest goes on from the state it was last in.
    #[serde(default)]
    pub generation_id: Option<[u8; 16]>,
    /// A listening unix stream socket; each connection is an RFB client of the display. Without it there is no display.
    #[serde(default)]
    pub display_fd: Option<i32>,
    /// The display is a virtio graphics card ([`crate::devices::virtio::gpu`]) and not a framebuffer that needs no driver of its own
    /// ([`crate::devices::display`]).
    #[serde(default)]
    pub gpu: bool,
    /// What firmware tries first. What is not named comes behind it: disks, CD-ROMs, network interfaces.
    #[serde(default)]
    pub boot_order: Vec<BootDevice>,
    /// What the guest's processors can.
    #[serde(default)]
    pub cpu: CpuModel,
    /// CD-ROM drives.
    #[serde(default)]
    pub cdroms: Vec<CdromConfig>,
    /// Root ports, each with a free slot for a device that comes while the machine runs.
    #[serde(default)]
    pub hotplug_ports: u8,
    /// Whether the guest finds Hyper-V's interface instead of KVM's own.
    #[serde(default)]
    pub hyperv: bool,
    /// Named ports of a virtio console.
    #[serde(default)]
    pub ports: Vec<PortConfig>,
    /// Whether the guest can give memory back.
    #[serde(default)]
    pub balloon: bool,
    /// What a panic of the guest's kernel does; the guest cannot tell of one if absent.
    #[serde(default)]
    pub on_panic: Option<OnPanic>,
    /// Its TPM, if it has one.
    #[serde(default)]
    pub tpm: Option<TpmConfig>,
    /// How much RAM it can get while it runs, in MiB, with what it has from the beginning; 0 if no more than that.
    #[serde(default)]
    pub memory_max_mib: u64,
    /// How many virtual processors it can get while it runs, with those from the beginning; 0 if none come and go.
    #[serde(default)]
    pub vcpus_max: u8,
    /// Among how many NUMA nodes RAM and processors are divided; 0 or 1 if there are none.
    #[serde(default)]
    pub numa_nodes: u8,
    /// Whether there is a watchdog, which ends the machine when its guest does not.
    #[serde(default)]
    pub watchdog: bool,
    /// What [`crate::control::Operation::Save`] has written of this machine, open for reading and writing: it goes on from there
    /// and does not boot. The file is void from then on.
    #[serde(default)]
    pub saved_fd: Option<i32>,
    /// `/dev/userfaultfd`, by which its memory is read while it runs. Without it all of it is read before.
    #[serde(default)]
    pub userfault_fd: Option<i32>,
    /// A listening unix stream socket; each connection becomes one with a port of the guest. See [`crate::devices::virtio::vsock`].
    #[serde(default)]
    pub vsock_fd: Option<i32>,
    /// Until when it may go on by itself, by [`crate::lease::now_ms`]; then it stands until [`crate::control::Operation::ExtendLease`].
    /// Without it there is no such end.
    #[serde(default)]
    pub lease_until_ms: Option<u64>,
    /// Another process in which the machine runs: it goes on from there and does not boot. See [`crate::save::succession`].
    #[serde(default)]
    pub predecessor: Option<PredecessorConfig>,
    /// Devices of the host's that the guest has for itself.
    #[serde(default)]
    pub passthrough: Option<PassthroughConfig>,
    /// Where on the host it lies: one place for all of it, or one for each of its NUMA nodes. Anywhere if empty.
    #[serde(default)]
    pub places: Vec<PlaceConfig>,
    /// Folders of the host's that the guest can mount.
    #[serde(default)]
    pub folders: Vec<FolderConfig>,
    /// If RAM consists of huge pages: how large they are. All are taken at the beginning, and there is no machine if the host has not as many. If
    /// absent, it gets pages of 2 MiB as they are to be had.
    #[serde(default)]
    pub huge_pages: Option<HugePages>,
    /// An empty regular file for the guest's memory if that ends by a panic, its watchdog or a triple fault ([`crate::save::dump`]). Once the status
    /// file says that it has ended, this is whole or empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dump_fd: Option<i32>,
    /// The change logs of disks that nothing has written to since the logs were closed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub checkpoints: crate::disk::checkpoints::SavedLogs,
    /// An empty file that receives [`crate::disk::checkpoints::ClosedLogs`] as JSON when a VM with
    /// checkpoints stops cleanly or is saved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoints_fd: Option<i32>,
    /// Receive the machine by live migration instead of booting it. Its disks and UEFI variables
    /// are opened without their locks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incoming: Option<crate::migration::IncomingConfig>,
    /// The slots of devices on the root bus, by [`crate::machine::SlotDevice::key`]. The slot of a
    /// root port puts the device into that port. Other devices take the free slots from 1 upward,
    /// and entries for absent devices are ignored.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pci_slots: BTreeMap<String, u8>,
}

/// A folder of the host's as a file system. See [`crate::devices::virtio::fs`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FolderConfig {
    /// The name by which the guest mounts it, of 1 to 36 bytes.
    pub tag: String,
    /// A unix stream socket with virtiofsd at the other end, to which nobody has spoken. It is to end when that closes.
    pub fd: i32,
}

/// How large huge pages are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HugePages {
    /// 2 MiB.
    Mib2,
    /// 1 GiB.
    Gib1,
}

impl HugePages {
    /// The size of one, in bytes.
    pub fn bytes(self) -> u64 {
        match self {
            Self::Mib2 => 2 << 20,
            Self::Gib1 => 1 << 30,
        }
    }
}

/// A part of the host.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlaceConfig {
    /// The logical CPUs that vCPUs run on, by number below 1024.
    pub cpus: Vec<u16>,
    /// The NUMA nodes that memory comes from as long as they have some, by number below 1024; any if empty.
    #[serde(default)]
    pub nodes: Vec<u16>,
}

/// PCI devices behind Linux' VFIO, as [`crate::devices::vfio::open`] gives them. A machine that has some has neither a balloon nor memory that comes and
/// goes, and cannot be saved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PassthroughConfig {
    /// The container of their groups, which nothing is mapped in yet.
    pub container_fd: i32,
    /// The devices.
    pub devices: Vec<PassedConfig>,
}

/// One of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PassedConfig {
    /// Its name, unique among them.
    pub id: String,
    /// Its descriptor.
    pub fd: i32,
}

/// A process that has a machine, and what of it is not in the configuration of one that boots. [`crate::inventory`] makes it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PredecessorConfig {
    /// A unix stream socket whose other end [`crate::control::Operation::HandOver`] is given.
    pub socket_fd: i32,
    /// The files that its memories are: RAM, then the display's.
    pub memory_fds: Vec<i32>,
    /// What [`crate::control::Operation::HandOver`] is to be told: it is refused once the machine is made of something else.
    pub revision: u64,
    /// What came while the machine ran: its port's slot, its kind and its name.
    pub plugged: Vec<(u8, DeviceKind, String)>,
    /// The numbers of the overlays that were put on disks.
    pub overlays: BTreeMap<String, u32>,
}

/// A TPM process (swtpm, for TPM 2.0, not started up) by the two unix stream sockets it was given. It is to end when they close.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TpmConfig {
    /// Its control channel.
    pub control_fd: i32,
    /// Its data channel.
    pub data_fd: i32,
}

/// What a panic of the guest's kernel does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OnPanic {
    /// It is told, and the machine runs on.
    Tell,
    /// It ends the machine.
    End,
}

/// A port that programs in the guest find by its name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PortConfig {
    /// What the guest calls it: Linux has it below `/dev/virtio-ports`.
    pub name: String,
    /// A listening unix stream socket; one connection at a time is the other end of the port.
    pub fd: i32,
}

/// Which features of the processor the guest is shown.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum CpuModel {
    /// All that KVM supports on this host. Such a guest may find less on another host.
    #[default]
    #[serde(rename = "host")]
    Host,
    /// Level 2 of the x86-64 psABI: SSE4.2, POPCNT.
    #[serde(rename = "x86-64-v2")]
    V2,
    /// Level 3: AVX2, BMI2, FMA.
    #[serde(rename = "x86-64-v3")]
    V3,
    /// Level 4: AVX-512.
    #[serde(rename = "x86-64-v4")]
    V4,
    /// These features, which several hosts have in common.
    #[serde(rename = "baseline")]
    Baseline(Vec<FeatureWord>),
    /// Another model, limited to what the hosts that the guest may migrate to have in common.
    #[serde(rename = "limited")]
    Limited {
        /// Selects the feature bits.
        model: Box<CpuModel>,
        /// The widest physical address to show.
        physical_bits: u8,
        /// The baseline of `IA32_ARCH_CAPABILITIES`.
        arch_capabilities: u64,
    },
}

/// How the guest starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Boot {
    /// A Linux kernel (bzImage, or ELF with a PVH note) is put into RAM and entered directly.
    Kernel {
        /// The kernel file.
        kernel_fd: i32,
        /// The initial RAM disk, if there is one.
        #[serde(default)]
        initrd_fd: Option<i32>,
        /// The kernel command line.
        cmdline: String,
    },
    /// UEFI firmware made for QEMU's Q35 machine (OVMF) starts at the reset vector and finds what to boot by itself.
    Firmware {
        /// The firmware's code, up to the last byte below 4 GiB; opened read-only and copied.
        code_fd: i32,
        /// The store of its variables, a volume of the machine, opened read-write. It fills the flash from the next
        /// power of two above the code's size, and may be longer.
        vars_fd: i32,
    },
    /// SeaBIOS, built for QEMU, starts at the reset vector. Both files are copied.
    Bios {
        /// The BIOS image, which ends at 4 GiB.
        bios_fd: i32,
        /// The video BIOS for QEMU's standard VGA.
        vga_fd: i32,
    },
}

/// A device that firmware can boot from, by its place in the configuration's list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BootDevice {
    /// `disks[n]`.
    Disk(usize),
    /// `nics[n]`.
    Nic(usize),
    /// `cdroms[n]`.
    Cdrom(usize),
}

/// A CD-ROM drive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CdromConfig {
    /// The disc in it, a file opened for reading; none if it is empty.
    #[serde(default)]
    pub fd: Option<i32>,
}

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

/// What need not be said is not: a process of an older build may be told of a device that comes, and refuses words that it does not know.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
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
        if self.model == NicModel::E1000e && !is_plain {
            return Some("e1000e supports only one queue and no vhost-net");
        }
        (self.mtu < MTU_MIN).then_some("the MTU is below 68")
    }
}

/// The document is not a machine description.
#[derive(Debug, thiserror::Error)]
#[error("the VM configuration is not valid")]
pub struct ConfigParseError(#[from] serde_json::Error);

impl DiskConfig {
    /// All numbers of descriptors in it: its volume's, then those of what lies below.
    pub fn fds_mut(&mut self) -> impl Iterator<Item = &mut i32> {
        let below = self.backing.iter_mut().map(|below| &mut below.fd);
        std::iter::once(&mut self.fd).chain(below)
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
        }
    }
}

impl VmmConfig {
    /// The least machine: one vCPU, no device. `fds` are KVM, control socket, serial socket and status file.
    pub fn least(boot: Boot, fds: [i32; 4]) -> Self {
        let [kvm_fd, control_fd, serial_fd, status_fd] = fds;
        Self {
            name: "least".to_owned(),
            memory_mib: MEMORY_MIN_MIB,
            vcpus: 1,
            boot,
            disks: vec![],
            nics: vec![],
            rng: false,
            kvm_fd,
            control_fd,
            serial_fd,
            output_fd: None,
            status_fd,
            uuid: [0; 16],
            generation_id: None,
            display_fd: None,
            gpu: false,
            boot_order: vec![],
            cpu: CpuModel::Host,
            cdroms: vec![],
            hotplug_ports: 0,
            hyperv: false,
            ports: vec![],
            balloon: false,
            on_panic: None,
            tpm: None,
            memory_max_mib: 0,
            vcpus_max: 0,
            numa_nodes: 0,
            watchdog: false,
            saved_fd: None,
            userfault_fd: None,
            vsock_fd: None,
            lease_until_ms: None,
            predecessor: None,
            passthrough: None,
            places: vec![],
            folders: vec![],
            huge_pages: None,
            dump_fd: None,
            checkpoints: Default::default(),
            checkpoints_fd: None,
            incoming: None,
            pci_slots: BTreeMap::new(),
        }
    }

    /// All numbers of descriptors in it.
    pub fn fds_mut(&mut self) -> Vec<&mut i32> {
        let mut fds = vec![
            &mut self.kvm_fd,
            &mut self.control_fd,
            &mut self.serial_fd,
            &mut self.status_fd,
        ];
        match &mut self.boot {
            Boot::Kernel {
                kernel_fd,
                initrd_fd,
                ..
            } => {
                fds.push(kernel_fd);
                fds.extend(initrd_fd);
            }
            Boot::Firmware { code_fd, vars_fd } => fds.extend([code_fd, vars_fd]),
            Boot::Bios { bios_fd, vga_fd } => fds.extend([bios_fd, vga_fd]),
        }
        fds.extend(self.disks.iter_mut().flat_map(DiskConfig::fds_mut));
        fds.extend(self.nics.iter_mut().flat_map(NicConfig::fds_mut));
        fds.extend(self.cdroms.iter_mut().filter_map(|it| it.fd.as_mut()));
        fds.extend(&mut self.display_fd);
        fds.extend(&mut self.output_fd);
        fds.extend(&mut self.dump_fd);
        fds.extend(&mut self.checkpoints_fd);
        fds.extend(&mut self.saved_fd);
        fds.extend(&mut self.userfault_fd);
        fds.extend(&mut self.vsock_fd);
        fds.extend(self.incoming.iter_mut().flat_map(|it| &mut it.socket_fds));
        fds.extend(self.ports.iter_mut().map(|port| &mut port.fd));
        fds.extend(self.folders.iter_mut().map(|folder| &mut folder.fd));
        if let Some(tpm) = &mut self.tpm {
            fds.extend([&mut tpm.control_fd, &mut tpm.data_fd]);
        }
        if let Some(passthrough) = &mut self.passthrough {
            fds.push(&mut passthrough.container_fd);
            fds.extend(passthrough.devices.iter_mut().map(|device| &mut device.fd));
        }
        if let Some(predecessor) = &mut self.predecessor {
            fds.push(&mut predecessor.socket_fd);
            fds.extend(&mut predecessor.memory_fds);
        }
        fds
    }

    /// Whether it does not boot.
    pub fn goes_on(&self) -> bool {
        self.saved_fd.is_some() || self.predecessor.is_some() || self.incoming.is_some()
    }

    /// Reads the JSON form; unknown fields are refused.
    pub fn from_json(bytes: &[u8]) -> Result<Self, ConfigParseError> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> VmmConfig {
        let boot = Boot::Kernel {
            kernel_fd: 10,
            initrd_fd: Some(11),
            cmdline: "console=ttyS0".into(),
        };
        VmmConfig {
            name: "web".into(),
            memory_mib: 256,
            vcpus: 2,
            disks: vec![DiskConfig {
                serial: "r1".into(),
                limits: RateLimits {
                    bytes_per_second: Some(1 << 20),
                    bytes_burst: Some(1 << 22),
                    ..RateLimits::default()
                },
                ..DiskConfig::raw("root", 12)
            }],
            nics: vec![NicConfig {
                transmit_limits: RateLimits {
                    operations_per_second: Some(1000),
                    ..RateLimits::default()
                },
                ..NicConfig::over("lan", vec![13], [2, 0, 0, 0, 0, 1])
            }],
            rng: true,
            ..VmmConfig::least(boot, [3, 4, 5, 6])
        }
    }

    #[test]
    fn a_config_survives_the_trip_through_json() {
        let json = serde_json::to_vec(&example()).unwrap();
        assert_eq!(VmmConfig::from_json(&json).unwrap(), example());
    }

    #[test]
    fn firmware_is_another_way_to_boot() {
        let mut value = serde_json::to_value(example()).unwrap();
        value["boot"] = serde_json::json!({"firmware": {"code_fd": 20, "vars_fd": 21}});
        let config = VmmConfig::from_json(value.to_string().as_bytes()).unwrap();
        assert_eq!(
            config.boot,
            Boot::Firmware {
                code_fd: 20,
                vars_fd: 21
            }
        );
    }

    #[test]
    fn a_device_without_limits_needs_no_word_about_them() {
        let mut value = serde_json::to_value(example()).unwrap();
        value["disks"][0].as_object_mut().unwrap().remove("limits");
        value["nics"][0]
            .as_object_mut()
            .unwrap()
            .remove("transmit_limits");
        let config = VmmConfig::from_json(value.to_string().as_bytes()).unwrap();
        assert_eq!(config.disks[0].limits, RateLimits::default());
        assert_eq!(config.nics[0].transmit_limits, RateLimits::default());
    }

    #[test]
    fn unknown_fields_are_refused_at_every_level() {
        let mut value = serde_json::to_value(example()).unwrap();
        value["disks"][0]["cache"] = "unsafe".into();
        assert!(VmmConfig::from_json(value.to_string().as_bytes()).is_err());
        let mut value = serde_json::to_value(example()).unwrap();
        value["disks"][0]["limits"]["iops"] = 1.into();
        assert!(VmmConfig::from_json(value.to_string().as_bytes()).is_err());
        let mut value = serde_json::to_value(example()).unwrap();
        value["boot"]["kernel"]["path"] = "/boot".into();
        assert!(VmmConfig::from_json(value.to_string().as_bytes()).is_err());
        let mut value = serde_json::to_value(example()).unwrap();
        value["serial"] = 1.into();
        assert!(VmmConfig::from_json(value.to_string().as_bytes()).is_err());
    }
}
