//! Gives an existing VM the definition from a backup, recovery point or snapshot.

use api::names::Ref;
use api::vms::{DiskSpec, VmCreate};

use crate::records::{Refused, VmRecord};
use crate::rules::vms::{firmware, pci_slots, sectors, spec};
use crate::transitions::templates::config;
use crate::transitions::{Step, vms};

/// The classes of settings that a VM adopts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Parts {
    /// What the guest can see. For a restore in place, and for a standby.
    Hardware,
    /// Also how the cluster treats the VM. For a failover or failback.
    HardwareAndPolicy,
}

/// `current` with those `parts` of `definition`, validated like a new VM.
pub(crate) fn adopt(
    step: &Step<'_>,
    current: &VmRecord,
    definition: &VmCreate,
    parts: Parts,
    macs: &[String],
) -> Result<VmRecord, Refused> {
    let host = step.state.host(current.host);
    let host = host.ok_or_else(|| Refused::not_found("host", current.host))?;
    let config = VmCreate {
        uuid: None,
        backing: current.backing.clone(),
        ..definition.clone()
    };
    let new = vms::spec::record(step, current.id, host, &config, macs)?;
    let mut vm = current.clone();
    copy(&mut vm, new, parts);
    // A running VM was admitted with these.
    if vm.is_up() {
        vm.memory_guarantee_percent = current.memory_guarantee_percent;
        vm.resource_pool = current.resource_pool;
    }
    sectors::restored(&mut vm.disks, &config.disks);
    spec::check_growth(step.state, &vm)?;
    firmware::check(&vm)?;
    spec::check_slots(step.state, &vm)?;
    pci_slots::adopt(step.state, &mut vm, &config.pci_slots);
    Ok(vm)
}

// A new field of `VmCreate` does not compile until it has a class.
macro_rules! classes {
    (hardware: $($hardware:ident)+; policy: $($policy:ident)+; $($class:ident: $($kept:ident)+;)+) => {
        const _: fn(VmCreate) = |VmCreate { $($hardware: _,)+ $($policy: _,)+ $($($kept: _,)+)+ }| ();
        pub(super) const HARDWARE_FIELDS: &[&str] = &[$(stringify!($hardware)),+];

        /// Copies settings without validating them.
        pub(super) fn copy(vm: &mut VmRecord, new: VmRecord, parts: Parts) {
            $(vm.$hardware = new.$hardware;)+
            (vm.cpu_features, vm.next_machine) = (new.cpu_features, None);
            if parts == Parts::HardwareAndPolicy {
                $(vm.$policy = new.$policy;)+
            }
        }
    };
}
classes! {
    hardware: memory memory_max vcpus vcpus_max numa_nodes cpu nested_virtualization os boot
        firmware enroll_2023_certificates tpm disks nics cdroms display graphics
        watchdog vsock machine usb_tablet hotplug_slots rtc_offset_seconds slot_numbers
        pci_slots cloud_init ovf_environment;
    policy: tags notes autostart on_crash on_panic on_hang on_host_loss restart_priority
        dump_on_crash migration_downtime_ms memory_guarantee_percent affinity resource_pool
        start_after io_threads;
    identity: name uuid;
    host_bound: host backing passthrough folders;
    not_stored: time_zone;
}

/// A VM's settings with its disks and identity, but without secrets and ties to one host.
pub(crate) fn settings(vm: &VmRecord) -> VmCreate {
    let mut config = config::of_vm(vm);
    config.uuid = Some(vm.uuid());
    for (spec, nic) in config.nics.iter_mut().zip(&vm.nics) {
        spec.mac = Some(nic.mac.clone());
        spec.security = Some(nic.security.to_spec());
    }
    let disks = vm.disks.iter().map(|disk| DiskSpec {
        volume: Ref::Id(disk.volume.0),
        read_only: disk.read_only,
        limits: disk.limits,
        bus: Some(disk.bus),
        scsi_address: disk.scsi_address,
        queues: disk.queues,
        on_error: disk.on_error,
        physical_sector_size: disk.physical_sector_size,
    });
    config.disks = disks.collect();
    config.cloud_init = vm.cloud_init_record().map(|record| {
        let mut cloud_init = Box::new(record.config.clone());
        cloud_init.ssh_keys.clear();
        cloud_init.user_data = None;
        cloud_init
    });
    config
}
