//! Turns the untrusted settings in a backup into those of a VM in this cluster.

use api::backups::VmRestore;
use api::ids::{NetworkId, ProjectId};
use api::names::{Name, Ref};
use api::projects::ObjectKind;
use api::vms::{VmCreate, VmUpdate};

use crate::apply::Step;
use crate::backups::Contents;
use crate::refused::Refused;
use crate::state::State;
use crate::templates::config;
use crate::vms::{VmRecord, firmware, nic_settings, pci_slots, sectors, spec};

impl State {
    /// The parts of a backed-up VM that a restore does not bring back.
    pub fn restore_warnings(&self, project: ProjectId, contents: &Contents) -> Vec<String> {
        let discs = (contents.config.cdroms.iter()).filter_map(|cdrom| cdrom.image.as_ref());
        let missing = discs.filter(|image| match image {
            Ref::Id(_) => self.image_ref(image).is_none(),
            Ref::Name(name) => (self.object_named(ObjectKind::Image, project, name))
                .or_else(|| self.shared_object_named(ObjectKind::Image, name))
                .is_none(),
        });
        let missing =
            missing.map(|image| format!("image `{image}` does not exist; its drive is empty"));
        let devices = "PCI devices and shared folders are not part of a backup".to_owned();
        missing
            .chain(contents.had_host_devices.then_some(devices))
            .collect()
    }
}

/// The backup's settings, adapted as the request says. The caller replaces the disks' volumes.
pub(super) fn for_request(
    state: &State,
    contents: &Contents,
    renamed: &[(Name, NetworkId)],
    request: &VmRestore,
) -> Result<VmCreate, Refused> {
    check_request(request)?;
    let mut config = contents.config.clone();
    // A forged backup must not reach devices, volumes or other VMs of this cluster.
    config.host = None;
    config.resource_pool = None;
    config.passthrough.clear();
    config.folders.clear();
    config.start_after.clear();
    config.backing.cpus = None;
    for cdrom in &mut config.cdroms {
        cdrom.image.take_if(|it| state.image_ref(it).is_none());
    }
    if let Some(name) = &request.name {
        config.name = name.clone();
    }
    nic_settings::restored(state, &mut config, request.settings.nics.as_deref());
    if !request.in_place && !request.keep_identity {
        forget_identity(&mut config);
    }
    if request.settings.nics.is_none() {
        map_networks(state, &mut config, renamed, request)?;
    }
    config::overridden(&config, &request.settings)
}

fn check_request(request: &VmRestore) -> Result<(), Refused> {
    let settings = request.settings.clone();
    let hardware = VmUpdate {
        memory: settings.memory,
        vcpus: settings.vcpus,
        cpu: settings.cpu,
        nested_virtualization: settings.nested_virtualization,
        boot: settings.boot,
        nics: settings.nics,
        cdroms: settings.cdroms,
        ..VmUpdate::default()
    };
    let problem = match (request.in_place, &request.name) {
        (true, Some(_)) | (false, None) => "specify either `name` or `in_place`",
        (true, None) if request.host.is_some() => "a restore in place cannot change the host",
        (true, None) if hardware != request.settings => {
            "a restore in place can override only memory, vCPUs, CPU model, nested virtualization, \
             boot, NICs and CD-ROMs"
        }
        (false, Some(_)) if request.delete_replaced => "`delete_replaced` requires `in_place`",
        _ if request.instant && request.delete_replaced => {
            "an instant restore cannot delete the replaced volumes, because it ends before the \
             backup has been read"
        }
        _ if request.settings.nics.is_some() && !request.networks.is_empty() => {
            "specify either `networks` or `settings.nics`"
        }
        _ if request.host.is_none() && request.settings.passthrough.is_some() => {
            "PCI passthrough requires a specific host"
        }
        _ => return Ok(()),
    };
    Err(Refused::invalid(problem, "change the request"))
}

fn forget_identity(config: &mut VmCreate) {
    config.uuid = None;
    for nic in &mut config.nics {
        nic.mac = None;
        if let Some(security) = &mut nic.security {
            security.addresses.clear();
        }
    }
    if let Some(cloud_init) = &mut config.cloud_init {
        cloud_init.hostname = None;
        cloud_init.interfaces.clear();
    }
}

fn map_networks(
    state: &State,
    config: &mut VmCreate,
    renamed: &[(Name, NetworkId)],
    request: &VmRestore,
) -> Result<(), Refused> {
    let names = |source: &str, network: &Ref| source.parse().as_ref() == Ok(network);
    for source in request.networks.keys() {
        if !config.nics.iter().any(|nic| names(source, &nic.network)) {
            return Err(Refused::invalid(
                format!("the backup has no network `{}`", source.escape_debug()),
                "map one of the backup's `networks`",
            ));
        }
    }
    for nic in &mut config.nics {
        let mut mappings = request.networks.iter();
        let mapped = mappings.find(|(source, _)| names(source, &nic.network));
        let original = (renamed.iter())
            .find(|(name, _)| names(name.as_str(), &nic.network))
            .map(|(_, id)| Ref::Id(id.0))
            .filter(|network| state.network_ref(network).is_some());
        match mapped.map(|(_, network)| network.clone()).or(original) {
            Some(network) => nic.network = network,
            None if state.network_ref(&nic.network).is_some() => {}
            None => {
                return Err(Refused::invalid(
                    format!("the backup's network `{}` does not exist", nic.network),
                    "map the network to an existing one, or restore without NICs",
                ));
            }
        }
    }
    Ok(())
}

/// `vm` with the virtual hardware of `config`, validated like a new VM. The name, placement,
/// policies, tags and everything else that the guest cannot see stay as they are.
pub(super) fn with_hardware(
    step: &Step<'_>,
    vm: &VmRecord,
    config: &VmCreate,
    macs: &[String],
) -> Result<VmRecord, Refused> {
    let host = step.state.host(vm.host);
    let host = host.ok_or_else(|| Refused::not_found("host", vm.host))?;
    let config = VmCreate {
        uuid: None,
        backing: vm.backing.clone(),
        ..config.clone()
    };
    let new = spec::record(step, vm.id, host, &config, macs)?;
    let mut vm = VmRecord {
        memory: new.memory,
        memory_max: new.memory_max,
        vcpus: new.vcpus,
        vcpus_max: new.vcpus_max,
        numa_nodes: new.numa_nodes,
        cpu: new.cpu,
        cpu_features: new.cpu_features,
        nested_virtualization: new.nested_virtualization,
        os: new.os,
        boot: new.boot,
        firmware: new.firmware,
        enroll_2023_certificates: new.enroll_2023_certificates,
        tpm: new.tpm,
        disks: new.disks,
        nics: new.nics,
        cdroms: new.cdroms,
        display: new.display,
        graphics: new.graphics,
        watchdog: new.watchdog,
        vsock: new.vsock,
        machine: new.machine,
        next_machine: None,
        usb_tablet: new.usb_tablet,
        hotplug_slots: new.hotplug_slots,
        rtc_offset_seconds: new.rtc_offset_seconds,
        slot_numbers: new.slot_numbers,
        pci_slots: new.pci_slots,
        cloud_init: new.cloud_init,
        ovf_environment: new.ovf_environment,
        ..vm.clone()
    };
    sectors::restored(&mut vm.disks, &config.disks);
    spec::check_growth(step.state, &vm)?;
    firmware::check(&vm)?;
    spec::check_slots(step.state, &vm)?;
    pci_slots::adopt(step.state, &mut vm, &config.pci_slots);
    Ok(vm)
}
