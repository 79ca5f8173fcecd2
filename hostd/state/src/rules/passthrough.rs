//! Validates the PCI devices that are passed through to a VM.
//!
//! A device is its host's and its VM's, whether that runs or not. Devices that an IOMMU cannot tell apart go together.

use api::ErrorCode;
use api::ids::{HostId, VmId};
use api::pci::{PASSTHROUGH_MAX, PciAddress};
use api::projects::ObjectKind;

use crate::records::{HostRecord, Refused, State, VmRecord};
use crate::rules::memory_tier;

/// A VM can have these devices of a host.
///
/// # Errors
/// Why not: the host has no such device or keeps it, another VM has it, or others belong to it.
pub(crate) fn check(
    state: &State,
    vm: VmId,
    host: HostId,
    wanted: &[PciAddress],
) -> Result<(), Refused> {
    if wanted.is_empty() {
        return Ok(());
    }
    if wanted.len() > PASSTHROUGH_MAX {
        return Err(Refused::invalid(
            format!(
                "a VM can have at most {PASSTHROUGH_MAX} PCI devices, not {}",
                wanted.len()
            ),
            "specify fewer devices",
        ));
    }
    let found = state.host(host);
    let host = found.ok_or_else(|| Refused::not_found("host", host))?;
    for (at, address) in wanted.iter().enumerate() {
        if wanted[..at].contains(address) {
            return Err(Refused::invalid(
                format!("PCI device {address} is listed twice"),
                "list each device once",
            ));
        }
        let device = host.pci.iter().find(|device| device.address == *address);
        let device = device.ok_or_else(|| no_device(host, address))?;
        if let Some(why) = &device.kept {
            return Err(Refused::in_use(
                format!("host `{}` reserves PCI device {address}: {why}", host.name),
                "choose another device",
            ));
        }
        let of_group = host.pci.iter().filter(|other| other.group == device.group);
        let mut missing = of_group.filter(|other| !wanted.contains(&other.address));
        if let Some(other) = missing.next() {
            return Err(Refused::invalid(
                format!(
                    "on host `{}`, PCI devices {address} and {} are in the same IOMMU group",
                    host.name, other.address
                ),
                "assign both devices to the VM, or move one card to another slot",
            ));
        }
        let mut others = state.vms().filter(|other| other.id != vm);
        let has = |other: &&VmRecord| other.host == host.id && other.passthrough.contains(address);
        if let Some(other) = others.find(has) {
            return Err(Refused::in_use(
                format!(
                    "PCI device {address} is assigned to {}",
                    state.mention(ObjectKind::Vm, other.id.0)
                ),
                "detach the device from that VM first",
            ));
        }
    }
    Ok(())
}

/// Gives a VM one more.
///
/// # Errors
/// It cannot have it.
pub(crate) fn add(state: &State, vm: &mut VmRecord, address: &PciAddress) -> Result<(), Refused> {
    vm.passthrough.push(address.clone());
    check(state, vm.id, vm.host, &vm.passthrough)?;
    memory_tier::admit_change(state, vm)?;
    check_memory(vm)
}

/// A VM can do without one that it has.
///
/// # Errors
/// It does not have it, or has others that go with it.
pub(crate) fn can_go(state: &State, vm: &VmRecord, address: &PciAddress) -> Result<(), Refused> {
    if !vm.passthrough.contains(address) {
        return Err(Refused::new(
            ErrorCode::NotFound,
            format!("VM `{}` has no PCI device {address}", vm.name),
            "check the VM's list of PCI devices",
        ));
    }
    let devices = state.host(vm.host).map_or(&[][..], |host| &host.pci);
    let group = |address: &PciAddress| {
        let device = devices.iter().find(|device| device.address == *address);
        device.map(|device| device.group)
    };
    let goes_along = |other: &&PciAddress| {
        *other != address && group(other).is_some() && group(other) == group(address)
    };
    match vm.passthrough.iter().find(goes_along) {
        None => Ok(()),
        Some(other) => Err(Refused::invalid(
            format!("PCI devices {address} and {other} are in the same IOMMU group"),
            "stop the VM, and change its `passthrough`",
        )),
    }
}

fn no_device(host: &HostRecord, address: &PciAddress) -> Refused {
    let name = &host.name;
    let hint = match host.pci.is_empty() {
        true => "enable the IOMMU (VT-d or AMD-Vi) in the host's firmware",
        false => "check the host's list of PCI devices",
    };
    let told = format!("host `{name}` has no PCI device {address} available for passthrough");
    Refused::invalid(told, hint)
}

/// What does not go with devices of the host: they reach all of the guest's memory, where it is.
pub(crate) fn check_memory(vm: &VmRecord) -> Result<(), Refused> {
    let grows = vm.memory_max.is_some_and(|max| max > vm.memory);
    if vm.passthrough.is_empty() || !grows {
        return Ok(());
    }
    Err(Refused::invalid(
        format!(
            "VM `{}` uses PCI passthrough, which does not support memory hot-add",
            vm.name
        ),
        "set `memory_max` equal to `memory`, or detach the PCI devices",
    ))
}

/// The state of a VM can be written to disk.
///
/// # Errors
/// Nobody can say what a device of its host knows.
pub(crate) fn can_be_saved(vm: &VmRecord) -> Result<(), Refused> {
    let Some(device) = vm.passthrough.first() else {
        return Ok(());
    };
    Err(Refused::invalid(
        format!(
            "the state of VM `{}` cannot be saved: PCI device {device} is passed through",
            vm.name
        ),
        "stop the VM instead",
    ))
}
