//! Gives an existing VM the definition from a backup, recovery point or snapshot.

use api::vms::{NIC_SETTINGS, NicSpec, Setting, VM_SETTINGS, VmCreate};

use crate::records::{Refused, VmRecord};
use crate::rules::vms::{firmware, pci_slots, sectors, spec};
use crate::transitions::templates::config;
use crate::transitions::{Step, vms};

/// Where a definition comes from. It selects a column of the table of settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    Snapshot,
    /// For a restore in place, and for a standby.
    Backup,
    /// For a failover or failback.
    Failover,
}

impl Source {
    /// Whether the definition's value replaces the VM's own.
    pub(crate) fn replaces(self, setting: &Setting) -> bool {
        let transfer = match self {
            Self::Snapshot => setting.revert,
            Self::Backup => setting.restore,
            Self::Failover => setting.failover,
        };
        transfer.replaces()
    }

    /// Gives the NICs that `vm` still has those of its added settings that are not to be replaced.
    pub(crate) fn keep_nic_settings(self, config: &mut VmCreate, vm: &VmRecord) {
        for nic in &mut config.nics {
            if let Some(own) = vm.nics.iter().find(|it| Some(&it.mac) == nic.mac.as_ref()) {
                macro_rules! keep {
                    ($name:ident) => {
                        if !self.replaces(Setting::of(NIC_SETTINGS, stringify!($name))) {
                            nic.$name = NicSpec::from(own).$name;
                        }
                    };
                }
                api::nic_table!(added keep);
            }
        }
    }
}

/// `current` with the settings of `definition` that replace its own, validated like a new VM.
pub(crate) fn adopt(
    step: &Step<'_>,
    current: &VmRecord,
    definition: &VmCreate,
    source: Source,
    macs: &[String],
) -> Result<VmRecord, Refused> {
    let host = step.state.host(current.host);
    let host = host.ok_or_else(|| Refused::not_found("host", current.host))?;
    let mut config = definition.clone();
    (config.uuid, config.backing) = (None, current.backing.clone());
    let new = vms::spec::record(step, current.id, host, &config, macs)?;
    let mut vm = current.clone();
    copy(&mut vm, new, source);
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

/// Copies settings without validating them.
pub(super) fn copy(vm: &mut VmRecord, new: VmRecord, source: Source) {
    macro_rules! copy {
        ($name:ident, $columns:tt) => {
            if source.replaces(Setting::of(VM_SETTINGS, stringify!($name))) {
                vm.$name = new.$name;
            }
        };
    }
    api::vm_table!(all copy);
    (vm.cpu_features, vm.next_machine) = (new.cpu_features, None);
}

/// A VM's settings with its disks and identity, but without secrets and ties to one host.
pub(crate) fn settings(vm: &VmRecord) -> VmCreate {
    let mut config = config::of_vm(vm);
    config.uuid = Some(vm.uuid());
    config.nics = vm.nics.iter().map(Into::into).collect();
    config.disks = vm.disks.iter().map(Into::into).collect();
    config.cloud_init = vm.cloud_init_record().map(|record| {
        let mut cloud_init = Box::new(record.config.clone());
        cloud_init.ssh_keys.clear();
        cloud_init.user_data = None;
        cloud_init
    });
    config
}
