//! Translates a VM's record into the VMM's configuration. Nothing here has side effects.
//!
//! [`plan`] reads the replicated state. [`VmPlan::config`] adds the descriptors at the launch.

mod boot;
mod cpu;
mod disk;
mod nic;
mod platform;
mod vmm_config;

#[cfg(test)]
mod slots;
#[cfg(test)]
mod tests;

use api::backing::Backing;
use api::folders::Folder;
use api::graphics::Graphics;
use api::ids::{ImageId, VmId};
use api::pci::PciAddress;
use api::vms::OnPanic;
pub use hostd_network::MTU;
use hostd_state::records::vms::machine::Slots;
use hostd_state::{State, VmRecord};
use vmm::config;

pub use self::boot::{BootNumbers, PlannedBoot, UefiCode};
pub use self::disk::{Linked, PlannedDisk, disk_id, planned_disk};
pub(crate) use self::nic::tap_name;
pub(crate) use self::nic::withhold_default_mtu;
pub use self::nic::{PlannedNic, nic_id, parse_mac, planned_nic, planned_nic_on_network};
pub use self::platform::PlannedPlatform;
pub use self::vmm_config::{Descriptors, limits};

/// The checked settings of a VM that is about to start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmPlan {
    /// The VM.
    pub vm: VmId,
    /// The generation of this run.
    pub generation: u64,
    /// Its name.
    pub name: String,
    /// Guest RAM.
    pub memory_mib: u64,
    /// vCPUs.
    pub vcpus: u8,
    /// How it boots.
    pub boot: PlannedBoot,
    /// The command line of a kernel.
    pub cmdline: String,
    /// Disks, in guest order.
    pub disks: Vec<PlannedDisk>,
    /// NICs, in guest order.
    pub nics: Vec<PlannedNic>,
    /// The SMBIOS UUID.
    pub uuid: [u8; 16],
    /// Whether it has a display.
    pub display: bool,
    /// Whether the display is a virtio GPU.
    pub gpu: bool,
    /// The CPU model.
    pub cpu: config::CpuModel,
    /// The image in each CD-ROM drive.
    pub cdroms: Vec<Option<ImageId>>,
    /// The media that are generated at launch.
    pub seeds: Vec<crate::seeds::Seed>,
    /// The response to a panic of the guest's kernel.
    pub on_panic: config::OnPanic,
    /// Whether the guest sees Hyper-V's interface instead of KVM's.
    pub hyperv: bool,
    /// The hot-add limits and the optional devices.
    pub room: Headroom,
    /// The generation whose saved state it resumes.
    pub on_disk: Option<u64>,
    /// The number of reverts so far.
    pub reverts: u32,
    /// The end of its lease, if it runs under one.
    pub lease_until_ms: Option<u64>,
    /// The PCI devices that are passed through.
    pub passthrough: Vec<PciAddress>,
    /// Volumes that it shares as folders.
    pub folders: Vec<Folder>,
    /// CPU pinning and huge pages.
    pub backing: Backing,
    /// The PCI slots of its devices; empty if the VMM is to number them.
    pub pci_slots: Slots,
    /// The machine type and the settings that go with it.
    pub platform: PlannedPlatform,
}

/// A VM's hot-add limits, NUMA layout and optional devices. A number is 0 if it is not set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Headroom {
    /// The most RAM.
    pub memory_max_mib: u64,
    /// The most vCPUs.
    pub vcpus_max: u8,
    /// NUMA nodes.
    pub numa_nodes: u8,
    /// Whether it has a watchdog.
    pub watchdog: bool,
    /// Whether it has a TPM.
    pub tpm: bool,
    /// Whether it has a vsock device.
    pub vsock: bool,
    /// Whether a crash dumps the guest's memory.
    pub dump: bool,
}

/// An invalid record. The state machine stores none, so this is a second check.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// An invalid MAC address.
    #[error("`{0}` is not a MAC address")]
    Mac(String),
}

/// Plans the start of a VM.
pub fn plan(record: &VmRecord, state: &State) -> Result<VmPlan, PlanError> {
    let (boot, cmdline) = boot::plan(record, state);
    let disks = record.disks.iter().map(|disk| record.effective_disk(disk));
    let nics = record
        .nics
        .iter()
        .map(|nic| planned_nic_on_network(&record.effective_nic(nic), state));
    Ok(VmPlan {
        vm: record.id,
        generation: record.generation,
        name: record.name.as_str().to_owned(),
        memory_mib: record.memory.0,
        vcpus: record.vcpus,
        boot,
        cmdline,
        disks: disks.map(|disk| planned_disk(&disk, state)).collect(),
        nics: nics.collect::<Result<_, PlanError>>()?,
        uuid: record.uuid().into_bytes(),
        cdroms: media(record),
        seeds: crate::seeds::of(record),
        display: record.display,
        gpu: record.graphics == Graphics::Virtio,
        cpu: cpu::plan(record),
        on_panic: match record.on_panic {
            OnPanic::Stay => config::OnPanic::Tell,
            // The state machine decides whether the VM restarts.
            OnPanic::Restart | OnPanic::PowerOff => config::OnPanic::End,
        },
        hyperv: record.os.knows_hyperv(),
        room: Headroom {
            memory_max_mib: record.memory_max.map_or(0, |max| max.0),
            vcpus_max: record.vcpus_max.unwrap_or(0),
            numa_nodes: record.numa_nodes.or(record.mirrored).unwrap_or(0),
            watchdog: !record.watchdog.is_none(),
            tpm: record.tpm,
            vsock: record.vsock,
            dump: record.dump_on_crash && !state.encryption().vms.contains_key(&record.id),
        },
        on_disk: record.on_disk,
        reverts: record.snapshots.reverts,
        lease_until_ms: record.leased.then_some(0),
        passthrough: record.passthrough.clone(),
        folders: record.folders.clone(),
        backing: record.backing.clone(),
        pci_slots: record.pci_slots.clone(),
        platform: platform::plan(record),
    })
}

/// The image in each of a VM's CD-ROM drives.
pub fn media(record: &VmRecord) -> Vec<Option<ImageId>> {
    record.cdroms.iter().map(|cdrom| cdrom.image).collect()
}
