//! Validates a VM's configuration against limits and against the objects that it refers to.

use std::collections::BTreeSet;

use api::ErrorCode;
use api::cloud_init::OVF_ENVIRONMENT_LEN_MAX;
use api::folders::VolumeKind;
use api::ids::{HostId, VmId};
use api::images::{ImageKind, ImagePhase};
use api::limits::RateLimits;
use api::names::Ref;
use api::networks::NetworkPhase;
use api::units::Mib;
use api::users::Secret;
use api::vms::{
    Boot, BootSpec, CDROMS_MAX, CMDLINE_LEN_MAX, Cdrom, CdromSpec, CpuModel, DEVICES_MAX, Disk,
    DiskBus, DiskSpec, MEMORY_MAX, MEMORY_MIN, NUMA_NODES_MAX, Nic, NicModel, NicSpec, Os,
    QUEUES_MAX,
};
use api::volumes::VolumePhase;

use super::{pci_slots, sectors};
use crate::records::{Feature, ImageRecord, Refused, State, VmRecord};
use crate::rules::conflicts::Operation;
use crate::rules::{backing, folders, networks, passthrough, sites};

/// A NUMA node has at least that.
const NODE_MEMORY_MIN: Mib = Mib(16);
/// Entropy source, console, balloon, what tells of panics.
const SLOTS_OF_ALL: usize = 4;
/// Display, keyboard, pointer.
const SLOTS_OF_DISPLAY: usize = 3;

pub(crate) fn cdroms(
    state: &State,
    host: HostId,
    specs: &[CdromSpec],
) -> Result<Vec<Cdrom>, Refused> {
    if specs.len() > CDROMS_MAX {
        return Err(Refused::invalid(
            format!(
                "a VM can have at most {CDROMS_MAX} CD-ROM drives, not {}",
                specs.len()
            ),
            "specify fewer devices",
        ));
    }
    let cdrom = |spec: &CdromSpec| {
        let disc = spec.image.as_ref();
        let disc = disc.map(|reference| image(state, host, reference, ImageKind::Iso));
        let image = disc.transpose()?.map(|image| image.id);
        Ok(Cdrom { image })
    };
    specs.iter().map(cdrom).collect()
}

pub(crate) fn check_memory(state: &State, memory: Mib) -> Result<(), Refused> {
    let most = state.maximums().memory;
    if (MEMORY_MIN..=MEMORY_MAX).contains(&memory) {
        return Ok(());
    }
    Err(Refused::invalid(
        format!("a VM must have {MEMORY_MIN} to {most} of memory, not {memory}"),
        "choose another amount",
    ))
}

pub(crate) fn check_vcpus(state: &State, vcpus: u8) -> Result<(), Refused> {
    let most = state.maximums().vcpus;
    if (1..=most).contains(&vcpus) {
        return Ok(());
    }
    Err(Refused::invalid(
        format!("a VM must have 1 to {most} vCPUs, not {vcpus}"),
        "choose another number",
    ))
}

/// What it can have while it runs is at least what it has; each NUMA node has a vCPU and some memory.
pub(crate) fn check_growth(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    let most = state.maximums();
    passthrough::check_memory(vm)?;
    backing::check_memory(vm)?;
    if let Some(max) = vm.memory_max
        && !(vm.memory..=MEMORY_MAX).contains(&max)
    {
        return Err(Refused::invalid(
            format!(
                "VM `{}` has {} of memory, so `memory_max` cannot be {max}",
                vm.name, vm.memory
            ),
            format!("choose a `memory_max` between `memory` and {}", most.memory),
        ));
    }
    if let Some(max) = vm.vcpus_max
        && !(vm.vcpus..=most.vcpus).contains(&max)
    {
        return Err(Refused::invalid(
            format!(
                "VM `{}` has {} vCPUs, so `vcpus_max` cannot be {max}",
                vm.name, vm.vcpus
            ),
            format!("choose a `vcpus_max` between `vcpus` and {}", most.vcpus),
        ));
    }
    let nodes = vm.numa_nodes.unwrap_or(1);
    let has_vcpus = (1..=NUMA_NODES_MAX.min(vm.vcpus)).contains(&nodes);
    if !has_vcpus || u64::from(nodes) * NODE_MEMORY_MIN.0 > vm.memory.0 {
        return Err(Refused::invalid(
            format!("VM `{}` cannot have {nodes} NUMA nodes", vm.name),
            format!(
                "choose 1 to {NUMA_NODES_MAX} nodes, each with at least one vCPU and {NODE_MEMORY_MIN}"
            ),
        ));
    }
    if !vm.has_whole_sockets_on(nodes) {
        return Err(Refused::invalid(
            format!(
                "the sockets of VM `{}` cannot be divided evenly among {nodes} NUMA nodes",
                vm.name
            ),
            "make the vCPU limit a multiple of `cores_per_socket` times `numa_nodes`",
        ));
    }
    Ok(())
}

/// The model asked for, if the host offers it; else the one that most programs of today can use and most hosts offer.
pub(crate) fn cpu(
    state: &State,
    host: HostId,
    asked: Option<CpuModel>,
) -> Result<CpuModel, Refused> {
    let host = state.host(host);
    let offered: &[CpuModel] = host.map_or(&[], |host| &host.inventory.cpu_models);
    let Some(model) = asked else {
        let usual = [CpuModel::V3, CpuModel::V2];
        let usual = usual.into_iter().find(|model| offered.contains(model));
        return Ok(usual.unwrap_or(CpuModel::Host));
    };
    if model == CpuModel::Host || offered.contains(&model) {
        return Ok(model);
    }
    Err(Refused::invalid(
        format!("the host's CPU does not support {}", model.as_str()),
        "choose one of the `cpu_models` in the host's inventory",
    ))
}

pub(crate) fn boot(state: &State, host: HostId, spec: &BootSpec) -> Result<Boot, Refused> {
    let (kernel, initrd, cmdline) = match spec {
        BootSpec::Kernel {
            kernel,
            initrd,
            cmdline,
        } => (kernel, initrd, cmdline),
        BootSpec::Firmware { order, secure_boot } => {
            return Ok(Boot::Firmware {
                order: order.clone(),
                secure_boot: *secure_boot,
            });
        }
    };
    if cmdline.len() > CMDLINE_LEN_MAX {
        return Err(Refused::invalid(
            format!("the kernel's command line is longer than {CMDLINE_LEN_MAX} bytes"),
            "shorten the command line",
        ));
    }
    if cmdline.chars().any(char::is_control) {
        return Err(Refused::invalid(
            "the kernel's command line has a control character",
            "separate arguments with spaces",
        ));
    }
    let initrd = initrd.as_ref();
    Ok(Boot::Kernel {
        kernel: image(state, host, kernel, ImageKind::Kernel)?.id,
        initrd: initrd
            .map(|initrd| image(state, host, initrd, ImageKind::Initrd).map(|image| image.id))
            .transpose()?,
        cmdline: cmdline.clone(),
    })
}

/// The slots of a machine's PCI bus that devices of its record can have: what is there besides, and the ports for what comes
/// later, have the others.
pub fn slots(boot: &Boot) -> usize {
    match boot {
        Boot::Kernel { .. } => 28,
        Boot::Firmware { .. } => 26,
    }
}

/// How many slots its devices take when it is started. All CD-ROM drives are behind one controller.
pub fn slots_taken(vm: &VmRecord) -> usize {
    let display = if vm.display { SLOTS_OF_DISPLAY } else { 0 };
    let cdroms = usize::from(vm.cdroms.len() + vm.seed_cdroms() > 0);
    let memory = usize::from(vm.memory_max.is_some());
    let watchdog = usize::from(!vm.watchdog.is_none());
    let display = display + usize::from(vm.needs_usb_slot());
    let devices = disk_slots(vm) + vm.nics.len() + vm.passthrough.len() + vm.folders.len();
    let devices = devices + usize::from(vm.has_seed_disk());
    devices + SLOTS_OF_ALL + display + cdroms + memory + watchdog + usize::from(vm.vsock)
}

/// Disks with a SCSI address share the slot of their controller.
fn disk_slots(vm: &VmRecord) -> usize {
    let others = vm.disks.iter().filter(|disk| !disk.bus.has_addresses());
    others.count() + vm.scsi_controllers().count()
}

/// Refuses a VM whose devices do not fit on its PCI bus, or have invalid identities.
pub(crate) fn check_slots(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    check_drives(vm)?;
    super::identity::check(vm)?;
    let (taken, room) = (slots_taken(vm), slots(&vm.boot));
    if pci_slots::fits(state, vm) {
        return Ok(());
    }
    let besides = taken - disk_slots(vm) - vm.nics.len();
    let left = room.saturating_sub(besides);
    Err(Refused::invalid(
        format!(
            "VM `{}` has PCI slots for {left} disks and NICs in total, not {}",
            vm.name,
            taken - besides
        ),
        "remove some devices: a display uses three slots; the USB tablet, the CD-ROM controller, memory hot-add, the watchdog, vsock, each PCI device and each shared folder use one each",
    ))
}

/// An image of this kind on this host; it may still be uploading.
pub(crate) fn image<'s>(
    state: &'s State,
    host: HostId,
    reference: &Ref,
    kind: ImageKind,
) -> Result<&'s ImageRecord, Refused> {
    let image = state.image_ref(reference);
    let image = image.ok_or_else(|| Refused::not_found("image", reference))?;
    let name = &image.name;
    if image.kind != kind {
        let word = match kind {
            ImageKind::Kernel => "a kernel",
            ImageKind::Initrd => "an initrd",
            ImageKind::Disk => "a disk",
            ImageKind::Iso => "an ISO",
            ImageKind::Ova => "an OVA",
        };
        return Err(Refused::invalid(
            format!("image `{name}` is not {word}"),
            "choose an image of the right kind",
        ));
    }
    image.reaches(state, host)?;
    match image.phase {
        ImagePhase::Uploading | ImagePhase::Ready => Ok(image),
        ImagePhase::Failed => Err(Refused::not_ready(
            format!("image `{name}` has failed"),
            "delete the image and upload it again",
        )),
        ImagePhase::Deleting => Err(Refused::not_ready(
            format!("image `{name}` is being deleted"),
            "choose another image",
        )),
    }
}

pub(crate) fn disks(
    state: &State,
    host: HostId,
    vm: VmId,
    os: Os,
    specs: &[DiskSpec],
) -> Result<Vec<Disk>, Refused> {
    check_count("disks", specs.len(), state.maximums().disks)?;
    let mut seen = BTreeSet::new();
    let mut disks = Vec::with_capacity(specs.len());
    for spec in specs {
        let volume = state.volume_ref(&spec.volume);
        let volume = volume.ok_or_else(|| Refused::not_found("volume", &spec.volume))?;
        let name = &volume.name;
        if !seen.insert(volume.id) {
            return Err(Refused::invalid(
                format!("volume `{name}` is listed twice"),
                "give each disk its own volume",
            ));
        }
        folders::is_a(volume, VolumeKind::Disk)?;
        state.permits(Operation::Attach, volume)?;
        if volume.on_demand.as_ref().is_some_and(|it| it.vm != vm) {
            state.permits(Operation::Share, volume)?;
        }
        sites::check_attachment(state, vm, volume.id)?;
        if !state.is_shared(volume) && volume.host != host {
            return Err(Refused::invalid(
                format!("volume `{name}` is on another host"),
                "choose a volume on the VM's host or in a shared pool",
            ));
        }
        match volume.phase {
            VolumePhase::Creating | VolumePhase::Ready => {}
            VolumePhase::Failed => {
                return Err(Refused::not_ready(
                    format!("volume `{name}` has failed"),
                    volume.hint_unless_held(state, "delete the volume and create it again"),
                ));
            }
            VolumePhase::Deleting => {
                return Err(Refused::not_ready(
                    format!("volume `{name}` is being deleted"),
                    "choose another volume",
                ));
            }
        }
        check_limits(&format!("volume `{name}`"), &spec.limits)?;
        let addressed = spec.scsi_address.map(|_| DiskBus::Pvscsi);
        spec.check_settings()?;
        let mut disk = api::disk_table!(Disk {
            volume: volume.id,
            read_only: spec.read_only,
            limits: spec.limits,
            bus: spec.bus.or(addressed).unwrap_or(os.disk_bus()),
            scsi_address: spec.scsi_address,
            queues: spec.queues,
            on_error: spec.on_error,
            physical_sector_size: sectors::resolve(state, vm, volume.id, spec)?,
            ..
        });
        api::disk_table!(apply(spec, disk));
        check_queues(
            &format!("volume `{name}`"),
            disk.queues,
            disk.bus.has_queues(),
        )?;
        state.check_release(volume)?;
        if let Some(owner) = state
            .retainer(volume.id)
            .filter(|it| it.id != vm || disk.read_only)
        {
            owner.not_in_snapshots(volume.id)?;
        }
        if let Some(other) = rival(state, vm, &disk) {
            return Err(Refused::in_use(
                format!("volume `{name}` is attached to VM `{}`", other.name),
                "a volume can be attached read-write to one VM, or read-only to several",
            ));
        }
        disks.push(disk);
    }
    Ok(disks)
}

/// Completes an update's disks, so that a request never resets a setting that it does not know.
pub(crate) fn disks_of(state: &State, vm: &VmRecord, new: &[DiskSpec]) -> Vec<DiskSpec> {
    let mut all = new.to_vec();
    for disk in &mut all {
        let id = state.volume_ref(&disk.volume).map(|it| it.id);
        let own = vm.disks.iter().find(|it| Some(it.volume) == id);
        own.into_iter().for_each(|own| disk.inherit(own));
    }
    all
}

/// The same for its NICs. A NIC without a MAC address is a new one.
pub(crate) fn nics_of(state: &State, vm: &VmRecord, new: &[NicSpec]) -> Vec<NicSpec> {
    let mut all = new.to_vec();
    for nic in &mut all {
        let mac = nic.mac.as_deref().unwrap_or_default();
        let own = vm.nics.iter().find(|it| it.mac.eq_ignore_ascii_case(mac));
        own.into_iter().for_each(|own| nic.inherit(own));
        if nic.security.is_none() && state.has(Feature::KeptFirewalls) {
            nic.security = own.map(|it| it.security.to_spec());
        }
    }
    inherit_security(
        state,
        &mut all,
        &Vec::from_iter(vm.nics.iter().map(Into::into)),
    );
    all
}

/// Gives each NIC without security settings the security groups of the NIC that it replaces at its
/// position. Anti-spoofing is on, as for any new NIC.
pub(crate) fn inherit_security(state: &State, new: &mut [NicSpec], old: &[NicSpec]) {
    let kept = Vec::from_iter(
        new.iter()
            .filter_map(|it| it.mac.as_deref().map(str::to_lowercase)),
    );
    for (nic, old) in new.iter_mut().zip(old) {
        let is_replaced = old.mac.as_ref().is_none_or(|mac| !kept.contains(mac));
        let groups = old.security.iter().flat_map(|it| &it.groups);
        if nic.security.is_none() && is_replaced && state.has(Feature::KeptFirewalls) {
            for group in groups {
                nic.security
                    .get_or_insert_default()
                    .groups
                    .push(group.clone());
            }
        }
    }
}

/// Another VM that has the volume, and cannot have it together with this one.
fn rival<'s>(state: &'s State, vm: VmId, disk: &Disk) -> Option<&'s VmRecord> {
    let users = state.usage.volumes.get(&disk.volume)?;
    let others = users.iter().filter(|other| **other != vm);
    let mut others = others.filter_map(|other| state.live_vm(*other));
    others.find(|other| {
        let its = other.disks.iter().find(|its| its.volume == disk.volume);
        !disk.read_only || its.is_some_and(|its| !its.read_only)
    })
}

pub(super) fn check_queues(
    what: &str,
    queues: Option<u8>,
    has_queues: bool,
) -> Result<(), Refused> {
    match queues {
        Some(count) if !has_queues || !(1..=QUEUES_MAX).contains(&count) => Err(Refused::invalid(
            format!("{what} cannot have {count} queues"),
            format!(
                "virtio and VMXNET3 devices support 1 to {QUEUES_MAX} queues; omit `queues` for other devices"
            ),
        )),
        _ => Ok(()),
    }
}

pub(crate) fn nics(
    state: &State,
    (vm, os): (VmId, Os),
    specs: &[NicSpec],
    macs: &[String],
) -> Result<Vec<Nic>, Refused> {
    check_count("NICs", specs.len(), DEVICES_MAX)?;
    let mut seen = BTreeSet::new();
    let mut nics = Vec::with_capacity(specs.len());
    for (at, spec) in specs.iter().enumerate() {
        let network = state.network_ref(&spec.network);
        let network = network.ok_or_else(|| Refused::not_found("network", &spec.network))?;
        if network.phase == NetworkPhase::Deleting {
            return Err(Refused::not_ready(
                format!("network `{}` is being deleted", network.name),
                "choose another network",
            ));
        }
        let asked = spec.mac.as_ref().or_else(|| macs.get(at));
        let asked = asked.ok_or_else(|| {
            Refused::new(
                ErrorCode::Internal,
                format!("no MAC address was generated for NIC {at}"),
                "report this as a bug",
            )
        })?;
        let mac = mac(asked)?;
        let taken = state.usage.macs.get(&mac).is_some_and(|user| *user != vm);
        if taken || !seen.insert(mac.clone()) {
            return Err(Refused::new(
                ErrorCode::Exists,
                format!("MAC address {mac} is already in use"),
                "choose another address, or omit `mac` to generate one",
            ));
        }
        check_limits(&format!("NIC {at}, receive"), &spec.limits.receive)?;
        check_limits(&format!("NIC {at}, transmit"), &spec.limits.transmit)?;
        // Older hosts know of no other.
        let usual = match state.has(Feature::NicModels) {
            true => os.nic_model(),
            false => NicModel::Virtio,
        };
        let model = spec.model.unwrap_or(usual);
        check_queues(&format!("NIC {at}"), spec.queues, model.has_queues())?;
        spec.check_settings()?;
        let mut nic = api::nic_table!(Nic {
            security: networks::security(state, vm, &mac, spec.security.as_ref())?,
            network: network.id,
            mac,
            address: None,
            assigned_address: None,
            limits: spec.limits,
            model,
            queues: spec.queues,
            ..
        });
        api::nic_table!(apply(spec, nic));
        nics.push(nic);
    }
    networks::check_capacity(state, vm, nics.iter())?;
    Ok(nics)
}

pub(crate) fn check_limits(what: &str, limits: &RateLimits) -> Result<(), Refused> {
    limits.fault().map_or(Ok(()), |fault| {
        Err(Refused::invalid(
            format!("invalid limits for {what}: {fault}"),
            "omit a rate to leave it unlimited",
        ))
    })
}

/// A unicast MAC address, in lower case.
pub(crate) fn mac(text: &str) -> Result<String, Refused> {
    let bad = |why: &str| {
        Refused::invalid(
            format!("invalid MAC address `{}`: {why}", text.escape_debug()),
            "use a unicast address such as `52:54:00:12:34:56`",
        )
    };
    let parts: Vec<&str> = text.split(':').collect();
    let hex = |part: &&str| part.len() == 2 && part.bytes().all(|b| b.is_ascii_hexdigit());
    if parts.len() != 6 || !parts.iter().all(hex) {
        return Err(bad("expected six pairs of hexadecimal digits"));
    }
    let first = parts
        .first()
        .and_then(|part| u8::from_str_radix(part, 16).ok());
    if first.is_none_or(|byte| byte & 1 == 1) {
        return Err(bad("multicast addresses are not allowed"));
    }
    if parts.iter().all(|part| *part == "00") {
        return Err(bad("the address is all zeros"));
    }
    Ok(text.to_ascii_lowercase())
}

pub(crate) fn check_count(what: &str, count: usize, most: usize) -> Result<(), Refused> {
    if count <= most {
        return Ok(());
    }
    Err(Refused::invalid(
        format!("a VM can have at most {most} {what}, not {count}"),
        "specify fewer devices",
    ))
}

/// Validates an OVF environment. An empty string stands for none.
pub(crate) fn ovf_environment(text: Option<&Secret>) -> Result<Option<Secret>, Refused> {
    match text.map_or(0, |text| text.0.len()) {
        0 => Ok(None),
        1..=OVF_ENVIRONMENT_LEN_MAX => Ok(text.cloned()),
        length => Err(Refused::invalid(
            format!(
                "an OVF environment can be at most {OVF_ENVIRONMENT_LEN_MAX} bytes long, not {length}"
            ),
            "use fewer or shorter properties",
        )),
    }
}

/// Checks that the seed media have CD-ROM drives.
pub(crate) fn check_drives(vm: &VmRecord) -> Result<(), Refused> {
    let seeds = vm.seed_cdroms();
    if vm.cdroms.len() + seeds <= CDROMS_MAX {
        return Ok(());
    }
    Err(Refused::invalid(
        format!(
            "a VM can have at most {CDROMS_MAX} CD-ROM drives, and VM `{}` needs {seeds} for cloud-init, its answer file or its OVF environment",
            vm.name
        ),
        "remove a CD-ROM drive",
    ))
}
