//! What to build, as asked: the JSON document a supervisor hands to a VM process together with open descriptors.
//!
//! Descriptors are plain numbers here, valid in the process that calls [`crate::run`]; each is taken over exactly once.
//! Nothing is checked beyond the shape: that is [`crate::machine`]'s work.

mod devices;
mod tools;
pub(crate) mod wire_0_6;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::devices::*;
pub(crate) use self::tools::read_json;
pub use self::tools::{GuestInfo, ToolsConfig};
use crate::arch::x86_64::cpu_model::FeatureWord;
use crate::control::DeviceKind;
use crate::crypt::Key;

/// The smallest guest that is accepted, in MiB.
pub const MEMORY_MIN_MIB: u64 = 16;
/// The largest guest that is accepted, in MiB (4 TiB). One KVM memory slot holds less than 8 TiB.
pub const MEMORY_MAX_MIB: u64 = 4 << 20;
/// The most vCPUs of one guest: xAPIC identifiers are eight bits wide and 255 is the broadcast.
pub const VCPUS_MAX: u8 = 128;
/// The most NUMA nodes of one guest.
pub const NUMA_NODES_MAX: u8 = 8;
/// The most root ports of one machine.
pub const HOTPLUG_PORTS_MAX: u8 = 8;
/// How far the real-time clock can be from the host's in either direction: 100 years.
pub const RTC_OFFSET_MAX_SECONDS: i64 = 36_525 * 86_400;
/// The longest kernel command line, terminator included (`COMMAND_LINE_SIZE` of x86 Linux).
pub const CMDLINE_MAX: usize = 2048;
/// The longest SMBIOS string, ACPI label or text of a disk's identity, in bytes. A page of SCSI
/// vital product data then has a length of one byte.
pub const TEXT_MAX: usize = 128;

/// One virtual machine. Its JSON form can contain keys, and must not be stored or logged.
///
/// A new field, here or in a device, is omitted while it has its default, because the previous
/// release refuses unknown fields. Live upgrade and hot-add then carry it by themselves.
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
    /// Further root ports. They are functions of the first port's slot, so they change no address.
    #[serde(default, skip_serializing_if = "is_default")]
    pub extra_hotplug_ports: u8,
    /// The number of I/O threads of each virtio or SCSI disk, at most one per queue. 0 means 1.
    /// Neither the guest nor saved state depends on it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub io_threads: u8,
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
    /// and entries for absent devices are ignored. Add 32 for each PCI function above 0.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pci_slots: BTreeMap<String, u8>,
    /// The version of the virtual hardware.
    #[serde(default, skip_serializing_if = "is_default")]
    pub machine: MachineType,
    /// How far the real-time clock is ahead of the host's UTC at boot, in seconds. A VM that
    /// resumes from saved state keeps the offset that its guest set.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rtc_offset_seconds: i64,
    /// Whether there is a USB controller with a tablet. Requires a display.
    #[serde(default, skip_serializing_if = "is_default")]
    pub usb_tablet: bool,
    /// The physical slot numbers that the guest sees, by the keys of [`Self::pci_slots`]. They
    /// take effect at boot: a hot-plugged device has the number of its port until the next boot.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub slot_numbers: BTreeMap<String, u16>,
    /// The key of [`Self::saved_fd`]. Ignored if that file is not encrypted.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "crate::crypt::exposed"
    )]
    pub saved_key: Option<Key>,
    /// The key of the UEFI variable store, if it is encrypted.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "crate::crypt::exposed"
    )]
    pub variables_key: Option<Key>,
    /// Whether an MSR that KVM does not know reads as zero and discards writes. Otherwise the guest
    /// gets a general protection fault, as on a CPU without that register.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ignore_unknown_msrs: bool,
    /// The cores of each socket, which the vCPUs fill in order. 0 makes each NUMA node a socket.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cores_per_socket: u8,
    /// Whether SMBIOS holds the UUID's bytes in order, as on VMware, instead of little endian.
    #[serde(default, skip_serializing_if = "is_default")]
    pub vmware_uuid_order: bool,
    /// SMBIOS strings that replace the defaults, by their names in Linux's `/sys/class/dmi/id`, and
    /// `oem_string_1` to `oem_string_4`. An empty string is left out of the tables.
    #[serde(default, skip_serializing_if = "is_default")]
    pub smbios: BTreeMap<String, String>,
    /// The interface that VMware Tools use. Saved state requires the same presence or absence.
    #[serde(default, skip_serializing_if = "is_default")]
    pub vmware_tools: Option<ToolsConfig>,
    /// Whether the host's KVM has `enable_vmware_backdoor=1`. Machine types before `q35-lqx-4` then
    /// lose their performance counters too, through which guest processes could read host clocks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub vmware_backdoor: bool,
    /// If not 0, the descriptor of each writable disk is a socket to its source, and the disk is a
    /// virtio-blk device. The guest's writes stay in at most this many MiB of RAM.
    #[serde(default, skip_serializing_if = "is_default")]
    pub scratch_mib: u32,
}

/// A version of the virtual hardware. What a guest can see of a released type never changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub enum MachineType {
    /// The hardware of versions 0.1.0 and 0.2.0.
    #[default]
    #[serde(rename = "q35-lqx-1")]
    Q35Lqx1,
    /// Adds a real-time clock that the guest can set, and what Windows expects of a PC.
    #[serde(rename = "q35-lqx-2")]
    Q35Lqx2,
    /// Adds hot-removal of the disks and NICs on the root bus.
    #[serde(rename = "q35-lqx-3")]
    Q35Lqx3,
    /// Adds larger virtio-console queues.
    #[serde(rename = "q35-lqx-4")]
    Q35Lqx4,
    /// The same hardware as `q35-lqx-4`.
    #[serde(rename = "q35-lqx-5")]
    Q35Lqx5,
}

impl MachineType {
    /// The name in configurations and messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Q35Lqx1 => "q35-lqx-1",
            Self::Q35Lqx2 => "q35-lqx-2",
            Self::Q35Lqx3 => "q35-lqx-3",
            Self::Q35Lqx4 => "q35-lqx-4",
            Self::Q35Lqx5 => "q35-lqx-5",
        }
    }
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
    /// Another model with VMX or SVM, so that the guest can run a hypervisor.
    #[serde(rename = "nested")]
    Nested(Box<CpuModel>),
}

impl CpuModel {
    pub(crate) fn is_nested(&self) -> bool {
        match self {
            Self::Limited { model, .. } => model.is_nested(),
            _ => matches!(self, Self::Nested(_)),
        }
    }

    /// The address width and the `IA32_ARCH_CAPABILITIES` of a limited model.
    pub(crate) fn limits(&self) -> Option<(u8, u64)> {
        match self {
            Self::Nested(model) => model.limits(),
            Self::Limited {
                physical_bits,
                arch_capabilities,
                ..
            } => Some((*physical_bits, *arch_capabilities)),
            _ => None,
        }
    }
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

/// What need not be said is not: a process of an older build may be told of a device that comes, and refuses words that it does not know.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The document is not a machine description.
#[derive(Debug, thiserror::Error)]
#[error("the VM configuration is not valid")]
pub struct ConfigParseError(#[from] serde_json::Error);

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
            extra_hotplug_ports: 0,
            io_threads: 0,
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
            machine: MachineType::Q35Lqx1,
            rtc_offset_seconds: 0,
            usb_tablet: false,
            slot_numbers: BTreeMap::new(),
            saved_key: None,
            variables_key: None,
            ignore_unknown_msrs: false,
            cores_per_socket: 0,
            vmware_uuid_order: false,
            smbios: BTreeMap::new(),
            vmware_tools: None,
            vmware_backdoor: false,
            scratch_mib: 0,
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
        if let Some(tools) = &mut self.vmware_tools {
            fds.push(&mut tools.agent_fd);
            fds.extend(&mut tools.guestinfo_fd);
            fds.extend(&mut tools.writes_fd);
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
mod tests;
