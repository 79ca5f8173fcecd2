//! The machine type, the clock, the USB tablet, the slot numbers and the home nodes of a VM.

use std::collections::BTreeMap;

use api::vms::MachineType;
use hostd_state::VmRecord;
use vmm::config;

/// The settings of a VM that belong to no disk or NIC.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PlannedPlatform {
    /// The machine type.
    pub machine: config::MachineType,
    /// The offset of the real-time clock from UTC.
    pub rtc_offset_seconds: i64,
    /// Whether the VM has a USB tablet.
    pub usb_tablet: bool,
    /// Physical slot numbers, by the VMM's keys.
    pub slot_numbers: BTreeMap<String, u16>,
    /// The number of hot-plug ports beyond the default.
    pub extra_hotplug_ports: u8,
    /// The most I/O threads of a disk; 0 for the default.
    pub io_threads: u8,
    /// The home NUMA nodes, as positions among the host's nodes that have memory.
    pub home_nodes: Vec<u8>,
    /// The memory that may be on the memory tier.
    pub tierable_mib: u64,
    /// Whether accesses to unknown model-specific registers succeed.
    pub ignore_unknown_msrs: bool,
    /// The cores of each socket; 0 for the default.
    pub cores_per_socket: u8,
    /// Whether SMBIOS holds the UUID in VMware's byte order.
    pub vmware_uuid_order: bool,
    /// The SMBIOS strings that are set, including the serial number.
    pub smbios: BTreeMap<String, String>,
    /// The guestinfo, if the VM runs with VMware Tools.
    pub tools: Option<hostd_state::records::vms::ToolsRecord>,
    /// Whether an older machine type has booted without performance counters.
    pub lacks_counters: bool,
}

pub(super) fn plan(record: &VmRecord) -> PlannedPlatform {
    let mut smbios = record.smbios.clone();
    if !record.serial.is_empty() {
        smbios.insert("product_serial".to_owned(), record.serial.clone());
    }
    PlannedPlatform {
        machine: match record.machine_type() {
            MachineType::Q35Lqx1 => config::MachineType::Q35Lqx1,
            MachineType::Q35Lqx2 => config::MachineType::Q35Lqx2,
            MachineType::Q35Lqx3 => config::MachineType::Q35Lqx3,
            MachineType::Q35Lqx4 => config::MachineType::Q35Lqx4,
            MachineType::Q35Lqx5 => config::MachineType::Q35Lqx5,
        },
        rtc_offset_seconds: record.rtc_offset_seconds,
        usb_tablet: record.has_usb_tablet(),
        slot_numbers: record.keyed_slot_numbers(),
        extra_hotplug_ports: record.extra_hotplug_ports(),
        io_threads: record.io_threads.unwrap_or(0),
        home_nodes: record.next_home_nodes().to_vec(),
        tierable_mib: record.memory_tierable().0,
        ignore_unknown_msrs: record.ignore_unknown_msrs,
        cores_per_socket: record.cores_per_socket.unwrap_or(0),
        vmware_uuid_order: record.vmware_uuid_order,
        smbios,
        tools: record.has_tools().then(|| record.tools.clone()),
        lacks_counters: record.tools.lacks_counters,
    }
}

// The VMM starts with every offset and memory size that the state can hold.
const _: () = assert!(api::vms::RTC_OFFSET_MAX_SECONDS <= config::RTC_OFFSET_MAX_SECONDS);
const _: () = assert!(api::vms::MEMORY_MAX.0 <= config::MEMORY_MAX_MIB);
