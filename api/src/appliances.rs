//! What is in an OVA, and how a VM is made of it.
//!
//! An image of kind `ova` is uploaded like any other; once it is ready, `appliance` says what it holds.
//! `POST /images/{image}/import` makes a VM of that, stopped, and a volume for each of its disks.

mod details;
pub mod files;
mod properties;
pub mod vmware;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::details::{LsiModel, PortGroupPolicy, SourceDetails, SourceDiskDetails};
pub use self::properties::ApplianceProperty;
use crate::names::{Name, Ref};
use crate::schema::ToSchema;
use crate::units::Mib;
use crate::users::Secret;
use crate::vms::{
    BootDevice, DEVICES_MAX, DiskBus, MachineType, NicModel, Os, ScsiAddress, Vm, is_default,
};

/// The warning for an imported Windows VM with nested virtualization.
pub const SLOW_VBS: &str = "if Windows uses virtualization-based security with memory integrity, \
    expect it to be much slower than on vSphere; measure the VM before you rely on it";

/// Most disks and NICs: a VM's.
pub const DISKS_MAX: usize = crate::vms::DISKS_MAX;
/// Most NICs.
pub const NICS_MAX: usize = DEVICES_MAX;
/// Most warnings.
pub const WARNINGS_MAX: usize = 32;
/// Longest text that a stranger wrote, in characters.
pub const TEXT_MAX: usize = 200;
/// Most VMs in an OVA, and most deployment configurations.
pub const CHOICES_MAX: usize = 32;
/// Largest [`Appliance`] as JSON, in bytes. Every host keeps it in memory.
pub const APPLIANCE_BYTES_MAX: usize = 512 << 10;

/// Firmware that the VM used on the source platform.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ApplianceFirmware {
    /// UEFI.
    Efi,
    /// Legacy BIOS, or unspecified.
    #[default]
    Bios,
}

/// Disk controller on the source platform.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ApplianceController {
    /// IDE.
    Ide,
    /// SATA (AHCI).
    Sata,
    /// LSI Logic, BusLogic, VMware Paravirtual or another SCSI controller.
    Scsi,
    /// NVMe.
    Nvme,
    /// virtio-blk.
    Virtio,
    /// virtio-scsi.
    VirtioScsi,
}

impl ApplianceController {
    /// The bus from which the guest can boot without new drivers.
    pub fn bus(self) -> DiskBus {
        match self {
            Self::Ide | Self::Sata | Self::Scsi => DiskBus::Sata,
            Self::Nvme => DiskBus::Nvme,
            Self::Virtio => DiskBus::Virtio,
            Self::VirtioScsi => DiskBus::Scsi,
        }
    }
}

/// A disk in an OVA.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ApplianceDisk {
    /// Offset in the archive, in bytes.
    pub start: u64,
    /// Length in the archive, in bytes. 0 for an empty disk, which has no file.
    pub length: u64,
    /// Virtual disk size in bytes.
    pub virtual_bytes: u64,
    /// Controller on the source platform, if the descriptor specifies it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub controller: Option<ApplianceController>,
    /// Controller and unit number, if the controller is VMware Paravirtual.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pvscsi: Option<ScsiAddress>,
    /// Physical slot number of that controller, if the descriptor specifies it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub controller_slot_number: Option<u16>,
    /// Identity and address.
    #[serde(default, skip_serializing_if = "is_default")]
    pub details: SourceDiskDetails,
}

/// A CD-ROM drive in an OVA.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ApplianceCdrom {
    /// The bundled disc. Absent for an empty drive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iso: Option<ApplianceIso>,
}

/// An ISO image in an OVA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ApplianceIso {
    /// Offset in the archive, in bytes.
    pub start: u64,
    /// Length in the archive, in bytes.
    pub length: u64,
    /// Size of the unpacked image, in bytes.
    pub size_bytes: u64,
    /// SHA-256 of the unpacked image, in hexadecimal.
    pub sha256: String,
}

/// A NIC in an OVA.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ApplianceNic {
    /// Network name on the source platform.
    pub network: String,
    /// MAC address on the source platform.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
    /// Adapter type on the source platform, such as `VmxNet3` or `E1000`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// Physical slot number, if the descriptor specifies it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot_number: Option<u16>,
    /// The N in VMware's `ethernetN`, if the source specifies it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number: Option<u8>,
    /// Whether a file describes the NIC as not connected at power-on.
    #[serde(default, skip_serializing_if = "is_default")]
    pub disconnected: bool,
}

/// A deployment configuration: one of several sizes of an appliance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ApplianceConfiguration {
    /// ID, for `configuration` in an import request.
    pub id: String,
    /// Label for forms.
    pub label: String,
    /// Description for forms.
    pub description: String,
    /// Whether an import uses this configuration by default.
    pub default: bool,
    /// Number of vCPUs.
    pub vcpus: u8,
    /// Memory in MiB.
    pub memory: Mib,
    /// Disks, in order.
    pub disks: Vec<ApplianceDisk>,
    /// NICs, in order.
    pub nics: Vec<ApplianceNic>,
    /// CD-ROM drives, in order.
    pub cdroms: Vec<ApplianceCdrom>,
    /// Devices to boot from first.
    pub boot_order: Vec<BootDevice>,
    /// Whether the VM has a TPM.
    pub tpm: bool,
    /// The memory reservation as a percentage of the memory. Absent without a reservation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_guarantee_percent: Option<u8>,
    /// Property defaults that differ from those of the default configuration, by key.
    pub defaults: BTreeMap<String, String>,
    /// Number of vCPUs in each socket, if the descriptor specifies it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cores_per_socket: Option<u8>,
}

/// An exported VM in its default configuration, as described by the OVF descriptor of an OVA.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Appliance {
    /// VM name on the source platform.
    pub name: String,
    /// Number of vCPUs.
    pub vcpus: u8,
    /// Memory in MiB.
    pub memory: Mib,
    /// Firmware type.
    pub firmware: ApplianceFirmware,
    /// Guest operating system, if the descriptor identifies it.
    #[serde(default)]
    pub os: Os,
    /// Disks, in order.
    pub disks: Vec<ApplianceDisk>,
    /// NICs, in order.
    pub nics: Vec<ApplianceNic>,
    /// Settings that an import drops or changes.
    pub warnings: Vec<String>,
    /// CD-ROM drives, in order.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cdroms: Vec<ApplianceCdrom>,
    /// Devices to boot from first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub boot_order: Vec<BootDevice>,
    /// Whether Secure Boot is enabled.
    #[serde(default, skip_serializing_if = "is_default")]
    pub secure_boot: bool,
    /// Whether the VM has a TPM.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tpm: bool,
    /// SMBIOS UUID on the source platform.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<Uuid>,
    /// The descriptor's annotation, which becomes the VM's notes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub notes: String,
    /// OVF properties.
    #[serde(default, skip_serializing_if = "is_default")]
    pub properties: Vec<ApplianceProperty>,
    /// Deployment configurations, including the default.
    #[serde(default, skip_serializing_if = "is_default")]
    pub configurations: Vec<ApplianceConfiguration>,
    /// The other VMs of a vApp or of an export of several VMs.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schema(no_recursion)]
    pub other_vms: Vec<Appliance>,
    /// Size of the archive after decompression, in bytes. Absent if it is not compressed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unpacked_bytes: Option<u64>,
    /// Whether the VM has a SATA controller, so that its guest probably loads that driver at boot.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_sata_controller: bool,
    /// Whether nested virtualization or virtualization-based security is enabled.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nested_virtualization: bool,
    /// The memory reservation as a percentage of the memory. Absent without a reservation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_guarantee_percent: Option<u8>,
    /// Whether the VM has VMware's virtual hardware, whose disks have 512-byte physical sectors.
    #[serde(default, skip_serializing_if = "is_default")]
    pub from_vmware: bool,
    /// Identity and inventory.
    #[serde(default, skip_serializing_if = "is_default")]
    pub details: SourceDetails,
}

/// An import request names no VM or configuration of the OVA.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SelectError {
    /// `source_vm` is missing or unknown. Holds the valid names.
    #[error("choose one of the OVA's VMs: {}", .0.join(", "))]
    Vm(Vec<String>),
    /// `configuration` is unknown. Holds the valid IDs.
    #[error("the OVA has no such deployment configuration; it has: [{}]", .0.join(", "))]
    Configuration(Vec<String>),
}

impl Appliance {
    /// This VM and the others in the same OVA.
    pub fn vms(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.other_vms)
    }

    /// The VM and configuration that a request selects.
    ///
    /// # Errors
    /// The request names neither the VM nor the configuration correctly.
    pub fn select(&self, request: &VmImport) -> Result<Self, SelectError> {
        let vm = match &request.source_vm {
            Some(name) => self.vms().find(|vm| vm.name == *name),
            None => self.other_vms.is_empty().then_some(self),
        };
        let names = || self.vms().map(|vm| vm.name.clone()).collect();
        let mut vm = vm.ok_or_else(|| SelectError::Vm(names()))?.clone();
        if let Some(id) = &request.configuration {
            let ids = || vm.configurations.iter().map(|it| it.id.clone()).collect();
            let found = vm.configurations.iter().find(|it| it.id == *id).cloned();
            let configuration = found.ok_or_else(|| SelectError::Configuration(ids()))?;
            vm.configure(configuration);
        }
        Ok(vm)
    }

    /// Replaces the hardware and property defaults with those of a configuration.
    pub fn configure(&mut self, mut configuration: ApplianceConfiguration) {
        self.vcpus = configuration.vcpus;
        self.details.cores_per_socket = configuration.cores_per_socket;
        self.memory = configuration.memory;
        self.memory_guarantee_percent = configuration.memory_guarantee_percent;
        self.disks = configuration.disks;
        self.nics = configuration.nics;
        self.cdroms = configuration.cdroms;
        self.boot_order = configuration.boot_order;
        self.tpm = configuration.tpm;
        for property in &mut self.properties {
            if let Some(default) = configuration.defaults.remove(&property.key) {
                property.default = default;
            }
        }
    }

    /// This appliance without the defaults of password properties and the values of guestinfo.
    #[must_use]
    pub fn redacted(mut self) -> Self {
        (self.details.guestinfo.values_mut()).for_each(|value| value.0.clear());
        for property in self.properties.iter_mut().filter(|it| it.password) {
            property.default.clear();
            for configuration in &mut self.configurations {
                configuration.defaults.remove(&property.key);
            }
        }
        self.other_vms = self.other_vms.into_iter().map(Self::redacted).collect();
        self
    }
}

/// The `reason` of the error for an import of Windows without a time zone.
pub const TIME_ZONE_REQUIRED: &str = "time_zone_required";

/// Request to import a VM from an OVA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmImport {
    /// Name of the new VM. Volumes are named `NAME-disk0`, `NAME-disk1` and so on.
    pub name: Name,
    /// Mapping from network names in the OVA to cluster networks.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub networks: BTreeMap<String, Ref>,
    /// Network for NICs that `networks` does not map. If omitted, those NICs are dropped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<Ref>,
    /// Memory in MiB. Default: the value in the OVA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Mib>,
    /// Number of vCPUs. Default: the value in the OVA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u8>,
    /// Bus of all disks. Default: the source's bus, but SATA for IDE and BusLogic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bus: Option<DiskBus>,
    /// Guest operating system. Default: the value in the OVA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub os: Option<Os>,
    /// Target host. Default: automatic placement.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Ref>,
    /// Pool for the volumes. Default: the only shared pool, or local storage if there is none. With
    /// several shared pools, `pool` or `local` is required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Ref>,
    /// Use the local storage of the VM's host, even if the cluster has a shared pool.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub local: bool,
    /// Name of the VM in the OVA. Required if the OVA has several VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_vm: Option<String>,
    /// ID of a deployment configuration. Default: the OVA's default configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub configuration: Option<String>,
    /// Values of OVF properties, by key. The guest reads them from `ovf-env.xml` on a CD.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub properties: BTreeMap<String, Secret>,
    /// Firmware type. Default: the value in the OVA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub firmware: Option<ApplianceFirmware>,
    /// Model of all NICs. Default: the source's model if it is VMXNET3 or virtio, otherwise e1000e.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nic_model: Option<NicModel>,
    /// Generate new MAC addresses and a new SMBIOS UUID. By default those in the OVA are kept
    /// unless another VM has them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub new_identity: bool,
    /// Machine type. Default: the latest that all hosts support.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<MachineType>,
    /// Whether the VM has a USB tablet. Default: true from machine type `q35-lqx-2` on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usb_tablet: Option<bool>,
    /// Sets `rtc_offset_seconds` to the present offset of a time zone, such as `Europe/Berlin` or
    /// `+01:00`. A Windows guest requires this or `rtc_offset_seconds`, and applies daylight saving
    /// time itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Offset of the real-time clock from UTC, in seconds. Default: 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtc_offset_seconds: Option<i64>,
    /// Whether the NICs get anti-spoofing. It stops DHCP servers, router advertisements and other
    /// source MAC addresses, which VRRP, CARP and bonds use. Default: false. Required if a
    /// network is shared with other projects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anti_spoofing: Option<bool>,
    /// Leave `vmware_tools` off and import no guestinfo. By default, the setting is turned on if
    /// the source has VMware Tools or guestinfo, and all hosts support it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_vmware_tools: bool,
}

/// The result that an import would have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmImportPreview {
    /// The VM. IDs and generated MAC addresses will differ in a real import.
    pub vm: Vm,
    /// Size of each disk in MiB, in order.
    pub disk_sizes: Vec<Mib>,
    /// Settings that would be dropped or changed.
    pub warnings: Vec<String>,
    /// The entries of `warnings` that a value for a property would resolve, by the property's key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub property_warnings: BTreeMap<String, String>,
}

impl VmImport {
    /// A request with all defaults.
    pub fn new(name: Name) -> Self {
        Self {
            name,
            networks: BTreeMap::new(),
            network: None,
            memory: None,
            vcpus: None,
            bus: None,
            os: None,
            host: None,
            pool: None,
            local: false,
            source_vm: None,
            configuration: None,
            properties: BTreeMap::new(),
            firmware: None,
            nic_model: None,
            new_identity: false,
            machine: None,
            usb_tablet: None,
            time_zone: None,
            rtc_offset_seconds: None,
            anti_spoofing: None,
            no_vmware_tools: false,
        }
    }

    /// The network that a NIC gets. Without one, the NIC is dropped.
    pub fn network_of(&self, nic: &ApplianceNic) -> Option<&Ref> {
        self.networks.get(&nic.network).or(self.network.as_ref())
    }
}
