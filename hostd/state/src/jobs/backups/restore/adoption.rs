//! Gives an existing VM the definition from a backup or a recovery point.

use api::vms::VmCreate;

use crate::records::{Refused, VmRecord};
use crate::rules::vms::{firmware, pci_slots, sectors, spec};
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
pub(super) fn adopt(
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
    // A new field of `VmCreate` does not compile until it has a class.
    macro_rules! classes {
        (hardware: $($hardware:ident)+; policy: $($policy:ident)+; $($class:ident: $($kept:ident)+;)+) => {
            let VmCreate { $($hardware: _,)+ $($policy: _,)+ $($($kept: _,)+)+ } = definition;
            $(vm.$hardware = new.$hardware;)+
            if parts == Parts::HardwareAndPolicy {
                $(vm.$policy = new.$policy;)+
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
    (vm.cpu_features, vm.next_machine) = (new.cpu_features, None);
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
