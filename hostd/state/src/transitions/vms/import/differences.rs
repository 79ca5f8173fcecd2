//! What an import keeps of a VM and what it changes, whether the source is a file or a vCenter.
//!
//! This compares the source's description with the new VM. The settings that the description lacks
//! are classified where they are read.

use api::appliances::{
    Appliance, ApplianceController, ApplianceDisk, ApplianceFirmware, SLOW_VBS, VmImport,
};
use api::vms::{BootDevice, Disk, DiskBus, NicModel, Os};

use super::devices;
use crate::records::{Feature, State, VmRecord};

const ANTI_SPOOFING: &str = "anti-spoofing is on, so the guest cannot serve DHCP, send router \
    advertisements or use other MAC addresses, as VRRP, CARP, bonds and nested VMs do; if it needs \
    to, import it with anti-spoofing off";
const NEEDS_UPDATE: &str = "because not all hosts are updated";

/// The two lists of a dry run.
#[derive(Debug, Default)]
pub struct Differences {
    /// What the guest finds as it was.
    pub kept: Vec<String>,
    /// What the guest will notice, apart from what the request has asked for.
    pub changed: Vec<String>,
}

/// A source, the request to import it, and the result.
#[derive(Clone, Copy)]
struct Import<'a> {
    state: &'a State,
    request: &'a VmImport,
    source: &'a Appliance,
    vm: &'a VmRecord,
}

impl Differences {
    /// Compares a source with the VM that `request` has made of it.
    pub fn of(state: &State, request: &VmImport, source: &Appliance, vm: &VmRecord) -> Self {
        let import = Import {
            state,
            request,
            source,
            vm,
        };
        let mut all = Self::default();
        all.platform(import);
        all.identity(import);
        all.inventory(import);
        for (number, (old, new)) in source.disks.iter().zip(&vm.disks).enumerate() {
            all.bus(import, number, old, new);
        }
        all.disk_identities(import);
        all.nics(import);
        super::tools::compare(&mut all, request, source, vm);
        all
    }

    pub(crate) fn add(&mut self, is_kept: bool, text: impl Into<String>) {
        match is_kept {
            true => self.kept.push(text.into()),
            false => self.changed.push(text.into()),
        }
    }

    /// Adds the changes whose conditions hold.
    pub(crate) fn remark(&mut self, cases: &[(bool, &str)]) {
        let remarks = cases.iter().filter(|case| case.0);
        self.changed.extend(remarks.map(|case| case.1.to_owned()));
    }

    fn platform(
        &mut self,
        Import {
            request,
            source,
            vm,
            ..
        }: Import<'_>,
    ) {
        self.add(
            true,
            format!("{} vCPUs and {} of memory", vm.vcpus, vm.memory),
        );
        if let Some(percent) = vm.memory_guarantee_percent {
            self.add(
                true,
                format!("the memory reservation, as a guarantee of {percent}%"),
            );
        }
        let is_bios = !vm.uses_uefi();
        self.add(
            true,
            match (is_bios, source.secure_boot) {
                (true, _) => "BIOS firmware",
                (false, true) => "UEFI firmware with Secure Boot",
                (false, false) => "UEFI firmware",
            },
        );
        if source.nested_virtualization {
            let text = match vm.nested_virtualization {
                true => "nested virtualization",
                false => "nested virtualization is turned off, because no host offers it",
            };
            self.add(vm.nested_virtualization, text);
        }
        let wants_bios = request.firmware.unwrap_or(source.firmware) == ApplianceFirmware::Bios;
        let from_network = |device: &BootDevice| matches!(device, BootDevice::Nic(_));
        self.remark(&[
            (
                wants_bios && !is_bios,
                "the VM uses UEFI instead of BIOS, which needs all hosts to be updated",
            ),
            (
                is_bios && source.secure_boot,
                "Secure Boot is disabled, because it requires UEFI",
            ),
            (
                is_bios && source.boot_order.iter().any(from_network),
                "network boot is removed from the boot order, because it requires UEFI",
            ),
            (
                !is_bios && vm.machine_type() >= api::vms::MachineType::Q35Lqx4,
                "UEFI boot entries and keys are not imported; the firmware starts the default \
                 loader, or else shim, systemd-boot, GRUB or the Windows Boot Manager",
            ),
            (
                !is_bios && vm.machine_type() < api::vms::MachineType::Q35Lqx4,
                "UEFI boot entries and keys are not imported, so the guest boots only if it has \
                 the default loader, EFI/BOOT/BOOTX64.EFI",
            ),
            (
                source.tpm,
                "the TPM is new; keys sealed to the old TPM, such as BitLocker's, need recovery",
            ),
            (
                request.rtc_offset_seconds.is_none() && request.time_zone.is_none() && vm.os.knows_hyperv(),
                "the clock is on UTC, but Windows expects local time; set the VM's time zone before \
                 you start it",
            ),
            (
                request.rtc_offset_seconds.is_none() && vm.os == Os::Generic,
                "the clock is on UTC; if the guest expects local time, set the VM's time zone",
            ),
            (vm.os.knows_hyperv() && vm.nested_virtualization, SLOW_VBS),
        ]);
    }

    fn identity(
        &mut self,
        Import {
            request,
            source,
            vm,
            ..
        }: Import<'_>,
    ) {
        let details = &source.details;
        match source.uuid.filter(|_| !request.new_identity) {
            Some(uuid) if vm.uuid != Some(uuid) => {
                self.add(
                    false,
                    format!("SMBIOS UUID {uuid} is replaced, because it is in use"),
                );
            }
            Some(uuid) if vm.vmware_uuid_order => {
                let read = api::vms::swapped_uuid(uuid);
                self.add(
                    true,
                    format!("SMBIOS UUID {uuid}, which the guest reads as {read}"),
                );
            }
            Some(uuid) if details.hardware_version >= Some(13) && !details.old_smbios => {
                let text = format!(
                    "the guest reads the first three fields of SMBIOS UUID {uuid} in another byte \
                     order, so cloud-init may repeat its first boot"
                );
                self.add(false, text);
            }
            Some(uuid) => self.add(true, format!("SMBIOS UUID {uuid}")),
            None => {}
        }
        if let Some(cores) = vm.cores_per_socket {
            let sockets = vm.vcpus / cores;
            self.add(
                true,
                format!("sockets: {sockets}; cores per socket: {cores}"),
            );
        } else if let Some(cores) = details.cores_per_socket.filter(|it| *it < vm.vcpus) {
            let text = format!(
                "the guest sees other sockets and cores than {cores} per socket, which a licence \
                 may depend on"
            );
            self.add(false, text);
        }
        if details.hardware_version.is_none() {
            return;
        }
        let has_strings = !vm.smbios.is_empty();
        if has_strings {
            self.add(true, "the SMBIOS vendor, product and asset tag");
        }
        let is_same = has_strings && source.uuid.is_some() && vm.uuid == source.uuid;
        if is_same {
            self.add(true, format!("serial number `{}`", vm.serial));
        }
        self.remark(&[
            (
                !has_strings,
                "the SMBIOS serial number, vendor and product change, which a licence may depend on",
            ),
            (
                has_strings && !is_same && !request.new_identity,
                "the guest sees a new UUID and serial number, which a licence may depend on",
            ),
            (
                has_strings && vm.vmware_tools,
                "the guest sees another BIOS vendor and version",
            ),
            (
                has_strings && !vm.vmware_tools,
                "the guest sees another BIOS vendor and version, and no longer detects VMware's \
                 hypervisor",
            ),
            (
                !vm.os.knows_hyperv(),
                "names that follow PCI addresses change, such as enp11s0 and those in \
                 /dev/disk/by-path",
            ),
            (
                vm.os == Os::Linux && vm.nics.iter().any(|nic| nic.acpi_index == 0),
                "a NIC with a name such as eno16777984 is renamed",
            ),
        ]);
    }

    fn inventory(
        &mut self,
        Import {
            state, source, vm, ..
        }: Import<'_>,
    ) {
        let details = &source.details;
        let mut all = Vec::new();
        if !details.tags.is_empty() {
            all.push(format!("the tags `{}`", details.tags.join("`, `")));
        }
        let groups = [
            ("anti-", &details.affinity.apart),
            ("", &details.affinity.together),
        ];
        for (prefix, group) in groups {
            all.extend(
                group
                    .iter()
                    .map(|it| format!("the {prefix}affinity group `{it}`")),
            );
        }
        if !details.restart_priority.is_normal() {
            let priority = format!("{:?}", details.restart_priority).to_lowercase();
            all.push(format!("the restart priority `{priority}`"));
        }
        for text in all {
            match state.has(Feature::SourceDetails) {
                true => self.add(true, text),
                false => self.add(
                    false,
                    format!("`{}` does not get {text}, {NEEDS_UPDATE}", vm.name),
                ),
            }
        }
    }

    fn bus(&mut self, import: Import<'_>, number: usize, old: &ApplianceDisk, new: &Disk) {
        if let Some(bus) = devices::lsi_bus(old) {
            if import.vm.os.knows_hyperv() && import.vm.boot_disk() == number {
                let text = "booting Windows is untested on both the LSI Logic controller and SATA; \
                    if it fails on one, try the other";
                self.add(false, text);
            }
            if let Some(address) = new.address().filter(|_| new.bus == bus) {
                let details = old.details;
                let is_same =
                    (address.controller, address.target) == (details.controller, details.unit);
                let verb = if is_same { "stays at" } else { "moves to" };
                return self.add(
                    is_same,
                    format!("disk {number} {verb} SCSI {address} on LSI Logic"),
                );
            }
        }
        let from = match (old.controller, new.bus) {
            (_, DiskBus::Pvscsi) if old.pvscsi.is_some() => {
                return self.add(true, format!("disk {number} stays on PVSCSI"));
            }
            (_, DiskBus::Sata) if old.pvscsi.is_some() => "PVSCSI",
            (Some(ApplianceController::Ide), DiskBus::Sata) => "IDE",
            (Some(ApplianceController::Scsi), DiskBus::Sata) => "SCSI",
            (Some(ApplianceController::Virtio), DiskBus::Sata) => "virtio",
            (Some(ApplianceController::VirtioScsi), DiskBus::Sata) => "virtio-scsi",
            _ => return,
        };
        let mut text = format!("disk {number} moves from {from} to SATA");
        if old.pvscsi.is_some() && import.request.bus.is_none() {
            text += &format!(", {NEEDS_UPDATE}");
        }
        if old.details.lsi.is_some() && import.request.bus.is_none() {
            text +=
                ", because LSI Logic needs updated hosts and, with UEFI, machine type q35-lqx-4";
        }
        if import.vm.boot_disk() == number && !import.source.has_sata_controller {
            text += "; the guest boots only if it loads its AHCI driver, so unless the source VM \
                     has a SATA controller, add one and boot it once";
        }
        self.add(false, text);
    }

    fn disk_identities(&mut self, Import { source, vm, .. }: Import<'_>) {
        if source.details.hardware_version.is_none() {
            return;
        }
        for (number, (old, new)) in source.disks.iter().zip(&vm.disks).enumerate() {
            let (is_kept, text) = match (new.product.is_empty(), new.bus) {
                (true, _) => (
                    false,
                    "gets another vendor, serial number and WWN, so its names in /dev/disk/by-id \
                     change, and VMware Tools no longer raises its timeout"
                        .to_owned(),
                ),
                (_, DiskBus::Sata) if !new.serial.is_empty() => (
                    false,
                    "keeps its model and serial number, but loses its WWN and the `wwn-` name in \
                     /dev/disk/by-id"
                        .to_owned(),
                ),
                (_, DiskBus::Sata | DiskBus::Nvme) => (
                    false,
                    "gets another serial number and WWN, so its names in /dev/disk/by-id change"
                        .to_owned(),
                ),
                _ if !new.wwn.is_empty() => (true, format!("keeps its WWN {}", new.wwn)),
                _ if !source.details.disk_uuids => (true, "keeps its vendor and model".to_owned()),
                _ => {
                    let why = match old.details.uuid {
                        Some(_) => "another disk has the same",
                        None => "the source does not have its UUID",
                    };
                    let text = format!(
                        "loses its WWN, because {why}, so its names in /dev/disk/by-id change; \
                         the disk's setting `wwn` restores them"
                    );
                    (false, text)
                }
            };
            self.add(is_kept, format!("disk {number} {text}"));
        }
    }

    fn nics(
        &mut self,
        Import {
            request,
            source,
            vm,
            ..
        }: Import<'_>,
    ) {
        let is_numbered = |index| vm.slot_numbers.contains_key(&format!("nic{index}"));
        self.remark(&[
            (
                vm.nics.iter().any(|nic| nic.security.anti_spoofing),
                ANTI_SPOOFING,
            ),
            (
                vm.nics.len() > 1 && !(0..vm.nics.len()).all(is_numbered),
                "not all NICs have a slot number, so the guest may find them in another order; \
                 compare their MAC addresses before you rely on interface names",
            ),
        ]);
        let mut imported = vm.nics.iter();
        for (number, old) in source.nics.iter().enumerate() {
            let mut add = |is_kept, text: &str| self.add(is_kept, format!("NIC {number}{text}"));
            let Some(new) = request.network_of(old).and_then(|_| imported.next()) else {
                let network = &old.network;
                let text =
                    format!(" on network `{network}` is dropped; map that network to keep it");
                add(false, &text);
                continue;
            };
            match (old.disconnected, new.disconnected) {
                (true, true) => add(
                    false,
                    " stays disconnected, and has no link until you connect it",
                ),
                (true, false) => add(false, &format!(" becomes connected, {NEEDS_UPDATE}")),
                (false, _) => {}
            }
            match &old.mac {
                _ if request.new_identity => {}
                Some(mac) if mac.eq_ignore_ascii_case(&new.mac) => {
                    add(true, &format!(": MAC address {}", new.mac));
                }
                Some(mac) => {
                    add(
                        false,
                        &format!(": MAC address {mac} is replaced, because it is in use"),
                    );
                }
                None => add(
                    false,
                    ": the source has no MAC address, so the guest sees a new one",
                ),
            }
            let model = format!("{:?}", new.model).to_lowercase();
            match old.model.as_ref().filter(|_| request.nic_model.is_none()) {
                Some(old) if old.to_ascii_lowercase().contains(&model) => {
                    add(true, &format!(": model {model}"));
                }
                Some(old) => {
                    let effect = match vm.os.knows_hyperv() {
                        true => "Windows keeps a static address with the old adapter and uses DHCP",
                        false => "the guest needs that driver, and may rename the interface",
                    };
                    add(false, &format!(": model {old} becomes {model}; {effect}"));
                }
                None => {}
            }
            if vm.os == Os::Linux && new.model == NicModel::Vmxnet3 && old.slot_number.is_none() {
                let text = " has no slot number on the source, so Linux may rename it; to keep a \
                    name such as ens192, give the NIC that slot number";
                add(false, text);
            }
        }
    }
}
