//! Decides which updates a VM accepts while it runs, is suspended or is busy.

use api::vms::{Setting, SettingChange, VM_SETTINGS, VmPhase, VmSetting, VmUpdate};

use super::{hardware, spec};
use crate::records::vms::pending::fields;
use crate::records::{Feature, Refused, State, VmRecord};
use crate::rules::conflicts::Operation;
use crate::rules::{folders, legacy, resource_pools};

/// The part of an update to apply, or the reason why the VM must be stopped first.
pub(crate) fn admit(state: &State, vm: &VmRecord, update: &VmUpdate) -> Result<VmUpdate, Refused> {
    let Err(refused) = state.permits(Operation::Update, vm) else {
        return Ok(update.clone());
    };
    let mut update = update.clone();
    update.revision = None;
    let is_live = if state.has(Feature::Edits) {
        drop_unchanged(state, vm, &mut update);
        // A watchdog's action can change, but not whether there is one.
        let keeps_watchdog =
            (update.watchdog).is_some_and(|it| it.is_none() == vm.watchdog.is_none());
        let mut names = fields(&update).into_keys();
        names.all(|name| changes_at_any_time(&name) || (name == "watchdog" && keeps_watchdog))
    } else {
        legacy::changes_only_labels(state, &update)
    };
    match is_live && vm.phase != VmPhase::Deleting {
        true => Ok(update),
        false => Err(refused),
    }
}

/// Resets optional settings to their defaults.
pub(crate) fn clear(state: &State, vm: &mut VmRecord, all: &[VmSetting]) -> Result<(), Refused> {
    for setting in all {
        match setting {
            VmSetting::MemoryMax => vm.memory_max = None,
            VmSetting::VcpusMax => vm.vcpus_max = None,
            VmSetting::NumaNodes => vm.numa_nodes = None,
            VmSetting::ResourcePool => resource_pools::assign(state, vm, None)?,
            VmSetting::MigrationDowntimeMs => vm.migration_downtime_ms = None,
            VmSetting::UsbTablet => vm.usb_tablet = None,
            VmSetting::HotplugSlots => vm.hotplug_slots = None,
            VmSetting::IoThreads => vm.io_threads = None,
            VmSetting::CoresPerSocket => vm.cores_per_socket = None,
            VmSetting::MemoryGuaranteePercent => vm.memory_guarantee_percent = None,
        }
    }
    Ok(())
}

fn changes_at_any_time(name: &str) -> bool {
    Setting::find(VM_SETTINGS, name)
        .is_some_and(|it| matches!(it.change, SettingChange::Live | SettingChange::Deferred))
}

/// Removes the hardware settings that the VM already has. One that cannot be resolved stays.
fn drop_unchanged(state: &State, vm: &VmRecord, update: &mut VmUpdate) {
    api::vm_table!(drop_unchanged(update, vm));
    macro_rules! plain {
        ($($field:ident),+) => { $(update.$field.take_if(|new| *new == vm.$field);)+ };
    }
    plain!(
        memory,
        vcpus,
        display,
        graphics,
        cpu,
        os,
        tpm,
        backing,
        passthrough
    );
    (update.memory_max).take_if(|new| *new == vm.memory_max.unwrap_or(vm.memory));
    (update.vcpus_max).take_if(|new| Some(*new) == vm.vcpus_max);
    (update.numa_nodes).take_if(|new| Some(*new) == vm.numa_nodes.or(vm.mirrored));
    (update.usb_tablet).take_if(|new| *new == vm.has_usb_tablet());
    (update.boot).take_if(|new| spec::boot(state, vm.host, new).is_ok_and(|it| it == vm.boot));
    (update.cdroms)
        .take_if(|new| spec::cdroms(state, vm.host, new).is_ok_and(|it| it == vm.cdroms));
    (update.folders)
        .take_if(|new| folders::of(state, vm.host, new).is_ok_and(|it| it == vm.folders));
    update.disks.take_if(|new| {
        spec::disks(
            state,
            vm.host,
            vm.id,
            vm.os,
            &spec::disks_of(state, vm, new),
        )
        .is_ok_and(|mut disks| {
            hardware::inherit_addresses(&mut disks, &vm.disks);
            disks == vm.disks
        })
    });
    update.nics.take_if(|new| {
        let macs: Vec<_> = vm.nics.iter().map(|nic| nic.mac.clone()).collect();
        spec::nics(state, (vm.id, vm.os), &spec::nics_of(state, vm, new), &macs)
            .is_ok_and(|nics| nics == vm.nics)
    });
    update.pci_slots.take_if(|new| {
        let slots = vm.named_pci_slots();
        new.iter().all(|(name, slot)| slots.get(name) == Some(slot))
    });
    update
        .ovf_environment
        .take_if(|new| spec::ovf_environment(Some(&*new)).is_ok_and(|it| it == vm.ovf_environment));
    update.clear.retain(|setting| match setting {
        VmSetting::MemoryMax => vm.memory_max.is_some(),
        VmSetting::VcpusMax => vm.vcpus_max.is_some(),
        VmSetting::NumaNodes => vm.numa_nodes.is_some(),
        VmSetting::UsbTablet => vm.usb_tablet.is_some(),
        VmSetting::HotplugSlots => vm.hotplug_slots.is_some(),
        VmSetting::IoThreads => vm.io_threads.is_some(),
        VmSetting::CoresPerSocket => vm.cores_per_socket.is_some(),
        VmSetting::ResourcePool
        | VmSetting::MigrationDowntimeMs
        | VmSetting::MemoryGuaranteePercent => true,
    });
}
