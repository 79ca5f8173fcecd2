//! The settings of a template: taken from a VM or defaulted, then overridden and validated.

use api::ErrorCode;
use api::backing::Backing;
use api::ids::{HostId, VmId};
use api::names::Ref;
use api::templates::TemplateCreate;
use api::units::Mib;
use api::vms::{Boot, BootSpec, CdromSpec, Nic, NicSpec, Transfer, VmCreate, VmUpdate, is_default};

use crate::records::{Refused, State, VmRecord};
use crate::rules::affinity::Burden;
use crate::rules::placement;
use crate::transitions::Step;
use crate::transitions::vms::spec;

/// Enough for the cloud images of common distributions.
const DEFAULT_MEMORY: Mib = Mib(1024);

/// Whether a VM has a UEFI variable store, and if so whether it is the one for Secure Boot.
pub fn variable_store(vm: &VmRecord) -> Option<bool> {
    match vm.boot {
        Boot::Firmware { secure_boot, .. } => vm.uses_uefi().then_some(secure_boot),
        Boot::Kernel { .. } => None,
    }
}

/// The default settings of a template that is made from an image.
pub(super) fn for_image(state: &State, spec: &TemplateCreate) -> VmCreate {
    let boot = spec.settings.boot.clone().unwrap_or(BootSpec::Firmware {
        order: Vec::new(),
        secure_boot: false,
    });
    VmCreate {
        display: Some(matches!(boot, BootSpec::Firmware { .. })),
        machine: state.default_machine(),
        ..VmCreate::new(spec.name.clone(), DEFAULT_MEMORY, boot)
    }
}

/// The settings of a template that is made from a VM.
pub(super) fn for_vm(vm: &VmRecord) -> VmCreate {
    let mut config = of_vm(vm);
    config.omit(&|it| it.template == Transfer::Omit);
    config
}

/// A NIC for a copy of its VM, without the addresses that identify the original.
pub(crate) fn anonymous_nic(nic: &Nic) -> NicSpec {
    let mut definition = NicSpec::from(nic);
    definition.mac = None;
    (definition.security.iter_mut()).for_each(|it| it.addresses.clear());
    definition
}

/// A VM's settings without its disks, its identity, its secrets and what ties it to one host.
pub(crate) fn of_vm(vm: &VmRecord) -> VmCreate {
    let boot = match vm.boot.clone() {
        Boot::Kernel {
            kernel,
            initrd,
            cmdline,
        } => BootSpec::Kernel {
            kernel: Ref::Id(kernel.0),
            initrd: initrd.map(|initrd| Ref::Id(initrd.0)),
            cmdline,
        },
        Boot::Firmware { order, secure_boot } => BootSpec::Firmware { order, secure_boot },
    };
    let cdroms = vm.cdroms.iter().map(|cdrom| CdromSpec {
        image: cdrom.image.map(|image| Ref::Id(image.0)),
    });
    api::vm_table!(VmCreate {
        name: vm.name.clone(),
        memory: vm.memory,
        vcpus: vm.vcpus,
        boot,
        disks: Vec::new(),
        nics: vm.nics.iter().map(anonymous_nic).collect(),
        on_crash: vm.on_crash,
        autostart: vm.autostart,
        uuid: None,
        cdroms: cdroms.collect(),
        display: Some(vm.display),
        graphics: vm.graphics,
        cpu: Some(vm.cpu),
        os: vm.os,
        on_panic: vm.on_panic,
        memory_max: vm.memory_max,
        vcpus_max: vm.vcpus_max,
        numa_nodes: vm.numa_nodes,
        watchdog: vm.watchdog,
        tpm: Some(vm.tpm),
        machine: Some(vm.next_machine.unwrap_or(vm.machine_type())).filter(|it| !is_default(it)),
        time_zone: None,
        on_hang: vm.on_hang,
        on_host_loss: vm.on_host_loss,
        restart_priority: vm.restart_priority,
        start_after: Vec::new(),
        affinity: vm.affinity.clone(),
        backing: Backing {
            cpus: None,
            ..vm.backing.clone()
        },
        resource_pool: None,
        passthrough: Vec::new(),
        pci_slots: vm.named_pci_slots(),
        folders: Vec::new(),
        cloud_init: None,
        ovf_environment: None,
        host: None,
        ..vm
    })
}

/// Replaces each field of `config` that `settings` has.
pub(crate) fn overridden(config: &VmCreate, settings: &VmUpdate) -> Result<VmCreate, Refused> {
    if settings.name.is_some() || settings.disks.is_some() || settings.revision.is_some() {
        return Err(Refused::invalid(
            "`settings` cannot contain `name`, `disks` or `revision`",
            "attach further disks after deploying the VM",
        ));
    }
    if settings.pci_slots.is_some() {
        return Err(Refused::invalid(
            "`settings` cannot contain `pci_slots`",
            "update the VM before you start it",
        ));
    }
    let mut config = config.clone();
    if let Some(nics) = &settings.nics {
        for index in nics.len()..config.nics.len() {
            config.slot_numbers.remove(&format!("nic{index}"));
        }
    }
    config.patched(settings).map_err(|error| {
        let message = format!("could not apply the settings: {error}");
        Refused::new(ErrorCode::Internal, message, "report this as a bug")
    })
}

/// The settings of a VM that has no disks yet, which its boot order may name.
pub(crate) fn without_boot_order(config: &VmCreate) -> VmCreate {
    let mut config = config.clone();
    if let BootSpec::Firmware { order, .. } = &mut config.boot {
        order.clear();
    }
    config
}

/// Checks that some host can have such a VM, and replaces names by IDs.
pub(super) fn resolved(
    step: &Step<'_>,
    id: VmId,
    near: HostId,
    config: &VmCreate,
    macs: &[String],
) -> Result<VmCreate, Refused> {
    let identifies = |nic: &NicSpec| {
        nic.mac.is_some() || (nic.security.as_ref()).is_some_and(|it| !it.addresses.is_empty())
    };
    let unique = [
        (config.nics.iter().any(identifies), "MAC or IP addresses"),
        (!config.passthrough.is_empty(), "PCI devices"),
        (!config.folders.is_empty(), "shared folders"),
        (config.backing.cpus.is_some(), "CPU pinning"),
        (config.resource_pool.is_some(), "a resource pool"),
        (!config.start_after.is_empty(), "start dependencies"),
        (config.ovf_environment.is_some(), "an OVF environment"),
    ];
    if let Some((_, what)) = unique.into_iter().find(|(is_set, _)| *is_set) {
        return Err(Refused::invalid(
            format!("a template cannot have {what}"),
            "specify this setting when deploying a VM",
        ));
    }
    let diskless = without_boot_order(config);
    let vm = placement::place(step.state, None, near, |host| {
        Ok((
            Burden::default(),
            spec::record(step, id, host, &diskless, macs)?,
        ))
    })?;
    let mut resolved = of_vm(&vm);
    // The default model depends on the host of each VM.
    resolved.cpu = config.cpu;
    resolved.pci_slots.clone_from(&config.pci_slots);
    if matches!(config.boot, BootSpec::Firmware { .. }) {
        resolved.boot = config.boot.clone();
    }
    Ok(resolved)
}
