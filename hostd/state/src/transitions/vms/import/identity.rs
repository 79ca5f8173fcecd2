//! Gives an imported VM the identity that its guest has seen on the source.

use api::appliances::{Appliance, ApplianceController, ApplianceDisk, VmImport};
use api::vms::{Disk, DiskBus, SMBIOS_TEXT_MAX, vmware_serial};

use crate::records::VmRecord;

/// From this hardware version, VMware has SMBIOS 2.7, with which Linux reorders the UUID's bytes.
const SMBIOS_2_7_VERSION: u8 = 13;
/// The SMBIOS strings that all of VMware's VMs have. Those of the BIOS vary with the ESXi build.
const VMWARE_STRINGS: [(&str, &str); 12] = [
    ("sys_vendor", "VMware, Inc."),
    ("product_version", "None"),
    ("board_vendor", "Intel Corporation"),
    ("board_name", "440BX Desktop Reference Platform"),
    ("board_version", "None"),
    ("board_serial", "None"),
    ("chassis_vendor", "No Enclosure"),
    ("chassis_version", "N/A"),
    ("chassis_serial", "None"),
    ("chassis_asset_tag", "No Asset Tag"),
    (
        "oem_string_1",
        "[MS_VM_CERT/SHA1/27d66596a61c48dd3dc7216fd715126e33f59ae7]",
    ),
    ("oem_string_2", "Welcome to the Virtual Machine"),
];

/// Fills the identity settings of a VM that has its disks and slot numbers.
pub(super) fn keep(vm: &mut VmRecord, import: &VmImport, source: &Appliance) {
    let details = &source.details;
    // With more vCPUs, the source's cores per socket could exceed the sockets that a guest uses.
    let is_resized = import.vcpus.is_some_and(|it| it != source.vcpus);
    let divides = |cores: &u8| !is_resized && *cores > 0 && vm.vcpus.is_multiple_of(*cores);
    vm.cores_per_socket = details.cores_per_socket.filter(divides);
    let Some(version) = details.hardware_version else {
        return;
    };
    let product = match (vm.uses_uefi(), version) {
        (false, _) => "VMware Virtual Platform",
        (true, ..20) => "VMware7,1",
        (true, _) => "VMware20,1",
    };
    let asset_tag = (details.asset_tag.as_deref()).map(|tag| ("chassis_asset_tag", tag));
    let strings = VMWARE_STRINGS
        .into_iter()
        .chain([("product_name", product)]);
    for (key, text) in strings.chain(asset_tag) {
        vm.smbios.insert(key.to_owned(), smbios_text(text));
    }
    // Windows reorders the bytes with every version of SMBIOS.
    let has_new_smbios = version >= SMBIOS_2_7_VERSION && !details.old_smbios;
    vm.vmware_uuid_order = has_new_smbios || vm.os.knows_hyperv();
    // A VM with a new UUID is another machine, so it must not have the source's serial number.
    let is_same = !import.new_identity && vm.uuid == source.uuid;
    vm.serial = match details.serial.as_deref().filter(|_| is_same) {
        Some(serial) => smbios_text(serial),
        None => vmware_serial(vm.uuid()),
    };
    for (index, old) in source.disks.iter().enumerate().take(vm.disks.len()) {
        let (earlier, rest) = vm.disks.split_at_mut(index);
        describe_disk(&mut rest[0], old, details.disk_uuids);
        // Copies of a VMDK have the same UUID, and a guest would take them for one disk.
        let disk = &mut rest[0];
        if earlier.iter().any(|it| it.wwn == disk.wwn) {
            disk.wwn.clear();
        }
        if earlier.iter().any(|it| it.serial == disk.serial) {
            disk.serial.clear();
        }
    }
    name_nics(vm, import, source);
}

fn smbios_text(text: &str) -> String {
    let text = text.replace(char::is_control, "");
    text[..text.floor_char_boundary(SMBIOS_TEXT_MAX)].to_owned()
}

/// Sets what VMware shows of a disk, unless the disk moves to another kind of bus.
fn describe_disk(disk: &mut Disk, old: &ApplianceDisk, shows_uuid: bool) {
    match (old.controller, disk.bus) {
        (Some(ApplianceController::Sata), DiskBus::Sata) => {
            disk.product = "VMware Virtual SATA Hard Drive".to_owned();
            disk.serial = format!("{:02}000000000000000001", old.details.unit % 100);
        }
        (Some(ApplianceController::Nvme), DiskBus::Nvme) => {
            disk.product = "VMware Virtual NVMe Disk".to_owned();
        }
        (_, DiskBus::Sata | DiskBus::Nvme | DiskBus::Virtio) => {}
        (Some(ApplianceController::Scsi), _) => {
            (disk.vendor, disk.product) = ("VMware".to_owned(), "Virtual disk".to_owned());
            if let Some(uuid) = old.details.uuid.filter(|it| shows_uuid && !it.is_nil()) {
                disk.wwn = uuid.simple().to_string();
                disk.serial.clone_from(&disk.wwn);
            }
        }
        _ => {}
    }
}

/// Sets the ACPI label of each NIC, and the index from which RHEL 7.0 to 7.2 derive a name such as
/// `eno16777984`. The index consists of the NIC's number and its PCI address on VMware.
fn name_nics(vm: &mut VmRecord, import: &VmImport, source: &Appliance) {
    let imported = source
        .nics
        .iter()
        .filter(|it| import.network_of(it).is_some());
    let mut taken = Vec::new();
    for (new, old) in vm.nics.iter_mut().zip(imported) {
        let number = old.number.filter(|it| *it < u8::MAX && !taken.contains(it));
        let (Some(number), Some(slot)) = (number, old.slot_number) else {
            continue;
        };
        let slot = u32::from(slot);
        let (bus, device) = match (slot / 32, slot % 32) {
            // Behind the PCI bridge.
            (1, device) => (2, device),
            // Each of the four PCIe bridges has eight root ports, and each of those has a bus.
            (bridge @ 5..=8, port @ 0..8) => (3 + (bridge - 5) * 8 + port, 0),
            _ => continue,
        };
        new.acpi_index = (u32::from(number) + 1) << 24 | bus << 8 | device << 3;
        new.acpi_label = format!("Ethernet{number}");
        taken.push(number);
    }
}
