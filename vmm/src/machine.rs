//! The machine as planned: a checked [`VmmConfig`], with addresses and slots assigned. Pure; nothing is opened here.

mod chipset;
mod ram;
mod scsi;
mod slot_numbers;
mod slots;
mod topology;

use std::collections::BTreeSet;

pub use self::ram::NodePlan;
use self::ram::{plan_hotplug, plan_nodes};
use crate::arch::x86_64::layout;
use crate::config::{
    Boot, CMDLINE_MAX, DiskConfig, HOTPLUG_PORTS_MAX, HugePages, MEMORY_MAX_MIB, MEMORY_MIN_MIB,
    MachineType, NUMA_NODES_MAX, NicConfig, PortConfig, RTC_OFFSET_MAX_SECONDS, ScsiController,
    TEXT_MAX, VCPUS_MAX, VmmConfig,
};
use crate::control::DeviceKind;
use crate::devices::virtio::console::{PORT_NAME_MAX, PORTS_MAX};
use crate::devices::virtio::fs::TAG_MAX;
use crate::pci::root_port::Configured;

/// Slots of the root bus that can hold a device; slot 0 is the host bridge.
pub const SLOTS_MAX: usize = 31;
/// The slot of the bridge to the ISA bus, which only a machine with firmware has.
pub const ISA_SLOT: u8 = 31;
/// Root ports take the slots below this one, downward.
const PORTS_BELOW: u8 = ISA_SLOT;

/// What is in a slot; the number is the index in the configuration's list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotDevice {
    /// `disks[n]`.
    Disk(usize),
    /// `nics[n]`.
    Nic(usize),
    /// The entropy source.
    Rng,
    /// The display.
    Display,
    /// The display, as a graphics card.
    Gpu,
    /// Its keyboard, for who has a driver for it.
    Keyboard,
    /// Its pointer.
    Tablet,
    /// The USB controller with its tablet.
    Usb,
    /// The controller of all `cdroms`.
    Cdroms,
    /// The console with all `ports`.
    Console,
    /// The balloon.
    Balloon,
    /// What tells of panics.
    Pvpanic,
    /// Memory that comes and goes.
    Memory,
    /// The watchdog.
    Watchdog,
    /// Connections to the host.
    Vsock,
    /// `folders[n]`.
    Folder(usize),
    /// `passthrough.devices[n]`.
    Passthrough(usize),
    /// The PVSCSI controller with this number. Its disks have no slots of their own.
    Pvscsi(u8),
    /// An LSI controller, whose disks have no slots either.
    Lsi(ScsiController),
}

/// A device on the root bus.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotPlan {
    /// Device number, 1 to 31, plus 32 for each function above 0.
    pub slot: u8,
    /// What it is.
    pub device: SlotDevice,
    /// Where its first BAR is before the guest moves it.
    pub bar_address: u64,
}

/// A run of guest RAM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RamRange {
    /// First guest physical address.
    pub start: u64,
    /// Bytes.
    pub size: u64,
}

/// A checked, laid out machine.
#[derive(Debug, Clone)]
pub struct MachinePlan {
    /// What was asked.
    pub config: VmmConfig,
    /// RAM, one or two ranges, ascending.
    pub ram: Vec<RamRange>,
    /// Where the 64-bit PCI window begins.
    pub mmio64: u64,
    /// The devices, ascending by slot.
    pub slots: Vec<SlotPlan>,
    /// The root ports, ascending by number.
    pub ports: Vec<PortPlan>,
    /// Where RAM can come and go, above all other RAM.
    pub hotplug: Option<RamRange>,
    /// The processors and memory of each NUMA node; none if the guest is not told of any.
    pub nodes: Vec<NodePlan>,
    /// What is in the ports already.
    pub plugged: Vec<PluggedPlan>,
}

/// A root port, for what comes while the machine runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortPlan {
    /// Device number on the root bus.
    pub slot: u8,
    /// The number guests know its slot by, from 1 on.
    pub number: u8,
    /// What firmware does not configure.
    pub configured: Option<Configured>,
}

/// A device that is in a root port when the machine is built.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PluggedPlan {
    /// The port's slot.
    pub slot: u8,
    /// The device.
    pub device: PluggedDevice,
}

/// A device that a root port can hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PluggedDevice {
    /// Which.
    Disk(DiskConfig),
    /// Which.
    Nic(NicConfig),
    /// `passthrough.devices[n]`.
    Passthrough(usize),
    /// The PVSCSI controller with this number.
    Pvscsi(u8),
    /// An LSI controller.
    Lsi(ScsiController),
}

/// Why a configuration is not a machine.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The guest has too little or too much RAM.
    #[error("memory is {mib} MiB; it must be between {MEMORY_MIN_MIB} and {MEMORY_MAX_MIB} MiB")]
    Memory {
        /// As asked.
        mib: u64,
    },
    /// The number of vCPUs is out of range.
    #[error("{vcpus} vCPUs; there must be between 1 and {VCPUS_MAX}")]
    Vcpus {
        /// As asked.
        vcpus: u8,
    },
    /// More memory can come than there can be, or less than there is.
    #[error(
        "maximum memory is {mib} MiB; it must be between the initial size and {MEMORY_MAX_MIB} MiB"
    )]
    MemoryMax {
        /// As asked.
        mib: u64,
    },
    /// More vCPUs can come than there can be, or less than there are.
    #[error("the vCPU maximum is {vcpus}; it must be between the initial count and {VCPUS_MAX}")]
    VcpusMax {
        /// As asked.
        vcpus: u8,
    },
    /// More NUMA nodes than processors or memory to divide, or than there can be.
    #[error(
        "{nodes} NUMA nodes; the maximum is {NUMA_NODES_MAX}, and each needs a vCPU and 16 MiB"
    )]
    Nodes {
        /// As asked.
        nodes: u8,
    },
    /// Not one place of the host for each NUMA node, or one that is none.
    #[error("{places} host placements for {nodes} NUMA nodes, or a CPU or node number above 1023")]
    Places {
        /// As asked.
        places: usize,
        /// What they are for.
        nodes: u8,
    },
    /// Huge pages are whole ones, and stay.
    #[error(
        "huge page memory requires whole pages, at least one per node, and no memory hot-add or balloon"
    )]
    HugePages,
    /// The real-time clock is too far from the host's.
    #[error("the clock offset is {seconds} seconds; it must be within 100 years")]
    RtcOffset {
        /// The configured offset.
        seconds: i64,
    },
    /// The command line does not fit or holds a NUL.
    #[error("the kernel command line is longer than {} bytes or contains a NUL", CMDLINE_MAX - 1)]
    Cmdline,
    /// More devices than slots.
    #[error("{devices} devices; the root bus supports at most {room}")]
    Slots {
        /// As asked.
        devices: usize,
        /// As many as fit.
        room: usize,
    },
    /// A configured slot does not exist, is taken, or is a port that cannot hold the device.
    #[error("PCI slot {slot} is not available for device `{device}`")]
    SlotUnavailable {
        /// The device's key.
        device: String,
        /// The configured slot.
        slot: u8,
    },
    /// A physical slot number is zero or belongs to another device.
    #[error("slot number {number} of device `{device}` is zero or already in use")]
    SlotNumber {
        /// The device's key.
        device: String,
        /// The configured number.
        number: u16,
    },
    /// More root ports than a machine can have.
    #[error("{ports} hot-plug ports; the maximum is {HOTPLUG_PORTS_MAX}")]
    Ports {
        /// As asked.
        ports: u8,
    },
    /// A disk's queue count, serial number or identity is invalid.
    #[error("disk `{id}`: {what}")]
    Disk {
        /// The disk's ID.
        id: String,
        /// The reason.
        what: &'static str,
    },
    /// A disk's SCSI address is missing, invalid or in use.
    #[error("disk `{id}`: {what}")]
    ScsiAddress {
        /// The disk's ID.
        id: String,
        /// What is wrong.
        what: &'static str,
    },
    /// A device's rate limits make no sense.
    #[error("invalid limits for `{id}`: {what}")]
    Limits {
        /// Which device.
        id: String,
        /// What is wrong.
        what: &'static str,
    },
    /// A NIC has no queue, a group address or an MTU below IPv4's minimum.
    #[error("NIC `{id}`: {what}")]
    Nic {
        /// Which.
        id: String,
        /// What is wrong.
        what: &'static str,
    },
    /// An SMBIOS string is invalid.
    #[error("the SMBIOS string `{key}` is too long or contains a NUL")]
    Smbios {
        /// The string's name.
        key: String,
    },
    /// Too many named ports, or names too long.
    #[error(
        "at most {PORTS_MAX} named ports are allowed, with names of 1 to {PORT_NAME_MAX} bytes"
    )]
    NamedPorts,
    /// A folder has no name, one that is too long, or that of another.
    #[error("shared folder tags must be unique and 1 to {TAG_MAX} bytes long")]
    Folders,
    /// A device of the host's reaches all of the guest's memory, which has to stay where it is.
    #[error("PCI passthrough cannot be combined with a balloon, memory hot-plug or saved state")]
    Pinned,
    /// The tablet gets its input from the display's clients.
    #[error("a USB tablet requires a display")]
    UsbTablet,
    /// Two parts of the configuration name the same descriptor.
    #[error("descriptor {fd} is used twice")]
    FdTwice {
        /// Which.
        fd: i32,
    },
}

impl MachinePlan {
    /// Checks `config` and lays the machine out.
    pub fn new(mut config: VmmConfig) -> Result<Self, PlanError> {
        if !(MEMORY_MIN_MIB..=MEMORY_MAX_MIB).contains(&config.memory_mib) {
            return Err(PlanError::Memory {
                mib: config.memory_mib,
            });
        }
        if config.vcpus == 0 || config.vcpus > VCPUS_MAX {
            return Err(PlanError::Vcpus {
                vcpus: config.vcpus,
            });
        }
        let (memory_max, vcpus_max) = (config.memory_max_mib, config.vcpus_max);
        if memory_max != 0 && !(config.memory_mib..=MEMORY_MAX_MIB).contains(&memory_max) {
            return Err(PlanError::MemoryMax { mib: memory_max });
        }
        if vcpus_max != 0 && !(config.vcpus..=VCPUS_MAX).contains(&vcpus_max) {
            return Err(PlanError::VcpusMax { vcpus: vcpus_max });
        }
        let nodes = config.numa_nodes;
        let memory_enough = u64::from(nodes) * MEMORY_MIN_MIB <= config.memory_mib;
        if nodes > NUMA_NODES_MAX || nodes > config.vcpus || !memory_enough {
            return Err(PlanError::Nodes { nodes });
        }
        let places = &config.places;
        let numbers = places
            .iter()
            .flat_map(|place| place.cpus.iter().chain(&place.nodes));
        let are_places = places.is_empty() || places.len() == usize::from(nodes.max(1));
        let have_cpus = places.iter().all(|place| !place.cpus.is_empty());
        if !are_places || !have_cpus || numbers.into_iter().any(|number| *number > PLACE_MAX) {
            let places = places.len();
            return Err(PlanError::Places { places, nodes });
        }
        let stays = !config.balloon && memory_max <= config.memory_mib;
        let page = config.huge_pages.map_or(HUGE_PAGE, HugePages::bytes);
        let fits = (config.memory_mib << 20).is_multiple_of(page)
            && u64::from(nodes.max(1)) * page <= config.memory_mib << 20;
        if config.huge_pages.is_some() && !(stays && fits) {
            return Err(PlanError::HugePages);
        }
        let seconds = config.rtc_offset_seconds;
        if !(-RTC_OFFSET_MAX_SECONDS..=RTC_OFFSET_MAX_SECONDS).contains(&seconds) {
            return Err(PlanError::RtcOffset { seconds });
        }
        if let Boot::Kernel { cmdline, .. } = &config.boot
            && (cmdline.len() >= CMDLINE_MAX || cmdline.contains('\0'))
        {
            return Err(PlanError::Cmdline);
        }
        for (key, text) in &config.smbios {
            if text.len() > TEXT_MAX || text.contains('\0') {
                return Err(PlanError::Smbios { key: key.clone() });
            }
        }
        for disk in &config.disks {
            if let Some(what) = disk.fault() {
                let id = disk.id.clone();
                return Err(PlanError::Disk { id, what });
            }
        }
        let limits = config.disks.iter().map(|disk| (&disk.id, &disk.limits));
        let nics = config.nics.iter();
        let limits = limits.chain(nics.flat_map(|nic| {
            [&nic.receive_limits, &nic.transmit_limits].map(|limits| (&nic.id, limits))
        }));
        for (id, limits) in limits {
            if let Some(what) = limits.fault() {
                let id = id.clone();
                return Err(PlanError::Limits { id, what });
            }
        }
        for nic in &config.nics {
            if let Some(what) = nic.fault() {
                let id = nic.id.clone();
                return Err(PlanError::Nic { id, what });
            }
        }
        let name_fits = |port: &PortConfig| (1..=PORT_NAME_MAX).contains(&port.name.len());
        if config.ports.len() > PORTS_MAX || !config.ports.iter().all(name_fits) {
            return Err(PlanError::NamedPorts);
        }
        let tags: BTreeSet<_> = config.folders.iter().map(|folder| &folder.tag).collect();
        let tag_fits = |tag: &&String| (1..=TAG_MAX).contains(&tag.len());
        if tags.len() != config.folders.len() || !tags.iter().all(tag_fits) {
            return Err(PlanError::Folders);
        }
        let moves = config.balloon || memory_max > config.memory_mib || config.goes_on();
        if config.passthrough.is_some() && moves {
            return Err(PlanError::Pinned);
        }
        if config.usb_tablet && config.display_fd.is_none() {
            return Err(PlanError::UsbTablet);
        }
        check_fds(&config)?;
        slot_numbers::check(&config)?;
        scsi::check(&config)?;
        let (slots, plugged) = slots::plan(&config)?;
        scsi::record_slots(&mut config, &slots);
        let ports = plan_ports(&config);

        let bytes = config.memory_mib << 20;
        let low = match config.boot {
            Boot::Kernel { .. } => bytes.min(layout::MMIO32),
            _ if bytes <= layout::FIRMWARE_ECAM_MIN => bytes,
            Boot::Firmware { .. } | Boot::Bios { .. } => layout::FIRMWARE_LOW_RAM,
        };
        let mut ram = vec![RamRange {
            start: 0,
            size: low,
        }];
        let mut top = layout::RAM_ABOVE_4G;
        if bytes > low {
            ram.push(RamRange {
                start: layout::RAM_ABOVE_4G,
                size: bytes - low,
            });
            top += bytes - low;
        }
        let hotplug = plan_hotplug(&config, top);
        if let Some(hotplug) = hotplug {
            top = hotplug.start + hotplug.size;
        }
        let nodes = plan_nodes(config.numa_nodes, &ram, page);
        Ok(Self {
            config,
            ram,
            mmio64: top.next_multiple_of(layout::MMIO64_ALIGN),
            slots,
            ports,
            hotplug,
            nodes,
            plugged,
        })
    }

    /// The same for a machine that was saved with these disks and NICs in its ports, by the slots.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn going_on(
        mut config: VmmConfig,
        plugged: &[(u8, DeviceKind, String)],
    ) -> Result<Self, PlanError> {
        for (slot, kind, id) in plugged {
            let is_controller = *kind == DeviceKind::Pci && ScsiController::of_key(id).is_some();
            let key = if is_controller {
                id.clone()
            } else {
                kind.key(id)
            };
            // A missing device is reported when the state is restored.
            config.pci_slots.insert(key, *slot);
        }
        Self::new(config)
    }

    /// How many vCPUs there can be.
    pub fn vcpus_max(&self) -> u8 {
        self.config.vcpus_max.max(self.config.vcpus)
    }

    /// Whether vCPUs can come and go while the machine runs.
    pub fn vcpus_come(&self) -> bool {
        self.config.vcpus_max > 1
    }

    /// The logical CPUs of the host that a vCPU, counted from 0, runs on; any if none.
    pub fn cpus_of(&self, vcpu: u8) -> &[u16] {
        let place = self.config.places.get(usize::from(self.node_of(vcpu)));
        place.map_or(&[], |place| &place.cpus)
    }

    /// What of RAM comes from which NUMA nodes of the host.
    pub fn ram_places(&self) -> impl Iterator<Item = (&[RamRange], &[u16])> {
        let nodes = self.nodes.iter().map(|node| node.ram.as_slice());
        let all = self.nodes.is_empty().then_some(self.ram.as_slice());
        let places = self.config.places.iter();
        let places = places.map(|place| place.nodes.as_slice());
        all.into_iter().chain(nodes).zip(places)
    }

    /// The highest bus of a machine whose ports are configured.
    pub fn last_bus(&self) -> u8 {
        let buses = self.ports.iter().filter_map(|port| port.configured);
        buses.map(|configured| configured.bus).max().unwrap_or(0)
    }

    /// Whether there is a keyboard controller with keyboard and mouse: where there is a display.
    pub fn has_keyboard(&self) -> bool {
        self.config.display_fd.is_some()
    }

    /// Whether the root bus decodes I/O BARs. Root ports never do.
    pub fn has_io_window(&self) -> bool {
        self.config.machine >= MachineType::Q35Lqx2 || self.has_conventional_device()
    }

    /// Whether CPUID and SMBIOS name VMware. Tools on Windows work with Hyper-V's leaves.
    pub(crate) fn shows_vmware(&self) -> bool {
        self.config.vmware_tools.is_some() && !self.config.hyperv
    }

    /// Whether the ACPI tables keep BARs away from the ports of VMware's backdoor.
    pub(crate) fn reserves_backdoor(&self) -> bool {
        self.config.machine >= MachineType::Q35Lqx4
    }

    /// Whether the guest keeps the performance counters that KVM always offers on AMD.
    pub(crate) fn has_pmu(&self) -> bool {
        let has_backdoor = self.config.vmware_backdoor || self.config.vmware_tools.is_some();
        self.config.machine < MachineType::Q35Lqx4 && !has_backdoor
    }

    /// Bytes of RAM above 4 GiB.
    pub fn high_ram(&self) -> u64 {
        self.ram.get(1).map_or(0, |range| range.size)
    }

    /// End of RAM below 4 GiB.
    pub fn low_ram_end(&self) -> u64 {
        self.ram.first().map_or(0, |range| range.size)
    }

    /// The address above everything the machine decodes.
    pub fn address_end(&self) -> u64 {
        self.mmio64 + layout::MMIO64_SIZE
    }
}

const HUGE_PAGE: u64 = 2 << 20;
/// The highest number of a CPU or NUMA node of the host that can be told.
pub const PLACE_MAX: u16 = 1023;

fn plan_ports(config: &VmmConfig) -> Vec<PortPlan> {
    let port = |(number, slot): (u8, u8)| {
        let configured = Configured {
            bus: number,
            window: layout::MMIO32 + u64::from(slot) * layout::SLOT_WINDOW,
        };
        PortPlan {
            slot,
            number,
            configured: matches!(config.boot, Boot::Kernel { .. }).then_some(configured),
        }
    };
    (1..).zip(slots::of_ports(config)).map(port).collect()
}

/// Each descriptor is taken over once, so each number may appear once.
pub(crate) fn check_fds(config: &VmmConfig) -> Result<(), PlanError> {
    let mut fds: Vec<i32> = config.clone().fds_mut().into_iter().map(|fd| *fd).collect();
    fds.sort_unstable();
    match fds.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(PlanError::FdTwice { fd: pair[0] }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
