//! Chooses the buses, NIC models and slot numbers of an imported VM.

use api::appliances::{Appliance, ApplianceDisk, ApplianceNic, LsiModel, VmImport};
use api::vms::{DiskBus, MachineType, NicModel, Os, SLOT_NUMBERS, ScsiAddress};

use crate::records::{Feature, State, VmRecord};

/// The bus from which the guest can boot without new drivers. `vm` has its boot order.
pub(super) fn bus(state: &State, vm: &VmRecord, index: usize, disk: &ApplianceDisk) -> DiskBus {
    let needs_uefi_driver = vm.uses_uefi() && vm.boot_disk() == index;
    if disk.pvscsi.is_some() && (!needs_uefi_driver || state.uefi_boots_from_pvscsi()) {
        return DiskBus::Pvscsi;
    }
    let can_boot = !needs_uefi_driver || vm.machine_type() >= MachineType::Q35Lqx4;
    if let Some(bus) = lsi_bus(disk).filter(|_| can_boot && state.has(Feature::LsiControllers)) {
        return bus;
    }
    match disk.controller.map(|it| it.bus()) {
        Some(DiskBus::Virtio | DiskBus::Scsi) if vm.os.is_legacy() => DiskBus::Sata,
        Some(bus) => bus,
        None => vm.os.disk_bus(),
    }
}

/// The bus of the disk's controller on the source, if that is from LSI Logic.
pub(super) fn lsi_bus(disk: &ApplianceDisk) -> Option<DiskBus> {
    Some(match disk.details.lsi? {
        LsiModel::Sas => DiskBus::LsiSas,
        _ => DiskBus::Lsi,
    })
}

/// The disk's address on the source, if it can have that address on `bus`. Otherwise it gets a free
/// one later. `vm` has the disks before this one.
pub(super) fn address(
    vm: &VmRecord,
    source: &Appliance,
    disk: &ApplianceDisk,
    bus: DiskBus,
) -> Option<ScsiAddress> {
    let fits = |it: &ScsiAddress| bus.targets().is_none_or(|targets| it.target < targets);
    if disk.details.lsi.is_none() || !bus.has_addresses() {
        return disk.pvscsi.filter(|it| !bus.is_lsi() || fits(it));
    }
    let address = ScsiAddress {
        controller: disk.details.controller,
        target: disk.details.unit,
    };
    let taken = vm.disks.iter().map(|it| it.scsi_address);
    let mut taken = taken.chain(source.disks.iter().map(|it| it.pvscsi));
    (address.is_valid() && fits(&address) && !taken.any(|it| it == Some(address)))
        .then_some(address)
}

/// The model for which the guest most likely has a driver. `None` selects the OS default.
pub(super) fn nic_model(state: &State, nic: &ApplianceNic, os: Os) -> Option<NicModel> {
    let source = nic.model.as_ref()?.to_ascii_lowercase();
    let has_vmxnet3 = state.has(Feature::MachineTypes);
    if has_vmxnet3 && source.contains("vmxnet3") {
        return Some(NicModel::Vmxnet3);
    }
    if state.has(Feature::LsiControllers) && source.ends_with("e1000") {
        return Some(NicModel::E1000);
    }
    // Guests with VMXNET 1 or 2 predate virtio 1.0. Hosts below that level do not consider this.
    let has_virtio = source.contains("vmxnet") && matches!(os, Os::Linux | Os::Bsd) && !has_vmxnet3;
    let had_virtio = source.contains("virtio") && !os.is_legacy();
    Some(match has_virtio || had_virtio {
        true => NicModel::Virtio,
        false => NicModel::E1000e,
    })
}

/// Keeps the slot numbers of the SCSI controllers and the imported NICs. Of devices with the
/// same number, only the first gets it.
pub(super) fn keep_slot_numbers(vm: &mut VmRecord, import: &VmImport, appliance: &Appliance) {
    let nics = appliance.nics.iter();
    let nics = nics.filter(|nic| import.network_of(nic).is_some());
    let nics = (0..).zip(nics);
    let nics = nics.filter_map(|(index, nic)| Some((format!("nic{index}"), nic.slot_number?)));
    let controllers = appliance.disks.iter().filter_map(|disk| {
        let name = format!("pvscsi{}", disk.pvscsi?.controller);
        Some((name, disk.controller_slot_number?))
    });
    let lsi = appliance
        .disks
        .iter()
        .zip(&vm.disks)
        .filter_map(|(old, new)| {
            Some((new.controller()?.to_string(), old.details.lsi_slot_number?))
        });
    let lsi: Vec<_> = lsi.collect();
    for (name, number) in nics.chain(controllers).chain(lsi) {
        if SLOT_NUMBERS.contains(&number) && !vm.slot_numbers.values().any(|it| *it == number) {
            vm.slot_numbers.insert(name, number);
        }
    }
}
