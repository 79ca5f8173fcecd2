//! What a VM shall be: creation and update, checked against limits and against what else there is.

use std::collections::BTreeSet;

use api::ErrorCode;
use api::folders::VolumeKind;
use api::hosts::CpuWord;
use api::ids::{HostId, VmId};
use api::images::{ImageKind, ImagePhase};
use api::limits::RateLimits;
use api::names::Ref;
use api::networks::NetworkPhase;
use api::projects::ObjectKind;
use api::units::{Mib, Millis};
use api::vms::{
    Boot, BootDevice, BootSpec, CDROMS_MAX, CMDLINE_LEN_MAX, Cdrom, CdromSpec, CpuModel,
    DEVICES_MAX, Disk, DiskBus, DiskSpec, Firmware, MEMORY_MAX, MEMORY_MIN, NUMA_NODES_MAX, Nic,
    NicModel, NicSpec, Os, QUEUES_MAX, VmCreate, VmIntent, VmPhase, VmUpdate,
};
use api::volumes::VolumePhase;
use uuid::Uuid;

use crate::affinity::Burden;
use crate::apply::{Outcome, Step};
use crate::backing;
use crate::conflicts::Operation;
use crate::folders;
use crate::hosts::HostRecord;
use crate::images::{self, ImageRecord};
use crate::passthrough;
use crate::placement;
use crate::refused::Refused;
use crate::resource_pools;
use crate::state::{Feature, State};
use crate::usage;
use crate::vms::{
    VmRecord, firmware, hardware, life, live_update, nic_settings, order, pci_slots, sectors,
    seeds, snapshots,
};

/// A VM, stopped, on a host that can have it.
pub(crate) fn create(
    step: &mut Step<'_>,
    id: VmId,
    near: HostId,
    spec: &VmCreate,
    macs: &[String],
) -> Result<Outcome, Refused> {
    Step::fresh(&step.state.vms, "VM", id.0, &spec.name)?;
    if spec.host.is_none() && !spec.passthrough.is_empty() {
        return Err(Refused::invalid(
            "PCI passthrough requires a specific host",
            "specify `host`",
        ));
    }
    let mut vm = placement::place(step.state, spec.host.as_ref(), near, |host| {
        let vm = record(step, id, host, spec, macs)?;
        step.state.reaches_pools(&vm, host)?;
        let wishes = step.state.wishes_against(&vm, host)?;
        let copies = images::missing(step.state, host.id, usage::images(&vm));
        Ok((Burden::of_vm(&vm, wishes, copies), vm))
    })?;
    pci_slots::set(step.state, &mut vm, &spec.pci_slots)?;
    check_slots(step.state, &vm)?;
    pci_slots::maintain(step.state, &mut vm);
    step.put_vm(vm);
    Ok(Outcome::object(id.0))
}

/// The VM as it would be on this host.
pub(crate) fn record(
    step: &Step<'_>,
    id: VmId,
    host: &HostRecord,
    spec: &VmCreate,
    macs: &[String],
) -> Result<VmRecord, Refused> {
    spec.check_settings()?;
    check_memory(step.state, spec.memory)?;
    check_vcpus(step.state, spec.vcpus)?;
    placement::able(step.state, host, spec.memory)?;
    backing::check(host, &spec.backing)?;
    let host = host.id;
    passthrough::check(step.state, id, host, &spec.passthrough)?;
    let cpu = cpu(step.state, host, spec.cpu)?;
    // Windows uses a TPM 2.0 only with UEFI.
    let wants_tpm = spec.os.wants_tpm() && spec.firmware == Firmware::Uefi;
    let mut vm = api::vm_settings!(VmRecord {
        id,
        name: spec.name.clone(),
        memory: spec.memory,
        vcpus: spec.vcpus,
        machine: spec.machine.unwrap_or_default().as_str().to_owned(),
        next_machine: None,
        boot: boot(step.state, host, &spec.boot)?,
        disks: disks(step.state, host, id, spec.os, &spec.disks)?,
        nics: nics(step.state, (id, spec.os), &spec.nics, macs)?,
        on_crash: spec.on_crash,
        autostart: spec.autostart,
        display: spec.display.unwrap_or(false),
        graphics: spec.graphics,
        host,
        intent: VmIntent::Stopped,
        phase: VmPhase::Stopped,
        generation: 0,
        stop: None,
        restart_after_stop: false,
        moving_volume: None,
        files_location: None,
        crashes: 0,
        crashes_since: Millis(0),
        last_exit: None,
        condition: None,
        tasks: Vec::new(),
        created_at: step.at,
        revision: 0,
        uuid: uuid(step.state, spec.uuid)?,
        cdroms: cdroms(step.state, host, &spec.cdroms)?,
        cpu,
        cpu_features: cpu_features(step.state, cpu)?,
        cpu_profile: None,
        plugs: Vec::new(),
        vacated_targets: Vec::new(),
        os: spec.os,
        on_panic: spec.on_panic,
        memory_max: spec.memory_max,
        vcpus_max: spec.vcpus_max,
        numa_nodes: spec.numa_nodes,
        mirrored: None,
        homes: Default::default(),
        default_queues: None,
        memory_least: None,
        memory_held: None,
        inherited_guarantee: None,
        watchdog: spec.watchdog,
        on_disk: None,
        tpm: spec.tpm.unwrap_or(wants_tpm),
        snapshots: Default::default(),
        on_hang: spec.on_hang,
        on_host_loss: spec.on_host_loss,
        restart_priority: spec.restart_priority,
        start_after: order::named(step.state, id, &spec.start_after)?,
        affinity: spec.affinity.clone(),
        backing: spec.backing.clone(),
        resource_pool: resource_pools::choose(step.state, id, spec.resource_pool.as_ref())?,
        passthrough: spec.passthrough.clone(),
        pci_slots: Default::default(),
        folders: folders::of(step.state, host, &spec.folders)?,
        cloud_init: None,
        ovf_environment: seeds::ovf_environment(spec.ovf_environment.as_ref())?,
        template: None,
        turn: None,
        agent: None,
        leased: false,
        failover: None,
        leaving: None,
        migrations: Default::default(),
        left_on: None,
        awaits_fence: false,
        awaits_site: false,
        applying: None,
        ..spec
    });
    crate::cpu::check_nesting(step.state, &vm, host)?;
    super::maximums::check_address_width(step.state, &vm, host)?;
    seeds::configure(step, &mut vm, spec.cloud_init.as_deref())?;
    hardware::assign_addresses(&mut vm)?;
    hardware::check_slot_numbers(&vm)?;
    hardware::fit_default_tablet(step.state, &mut vm);
    check_growth(step.state, &vm)?;
    placement::check_guest_memory(step.state, vm.memory_max)?;
    check_order(&vm)?;
    firmware::check(&vm)?;
    check_slots(step.state, &vm)?;
    Ok(vm)
}

/// Changes a stopped VM; what is absent stays. How it comes up again may change at any time.
pub(crate) fn update(
    step: &mut Step<'_>,
    id: VmId,
    update: &VmUpdate,
    macs: &[String],
) -> Result<Outcome, Refused> {
    let mut vm = life::get(step, id)?;
    Refused::if_changed("VM", &vm.name, update.revision, vm.revision)?;
    let update = &live_update::admit(step.state, &vm, update)?;
    live_update::clear(step.state, &mut vm, &update.clear)?;
    if let Some(name) = &update.name {
        if *name != vm.name && step.state.vms.named(name).is_some() {
            return Err(Refused::exists("VM", name));
        }
        vm.name = name.clone();
    }
    if let Some(memory) = update.memory {
        check_memory(step.state, memory)?;
        vm.memory = memory;
    }
    if let Some(vcpus) = update.vcpus {
        check_vcpus(step.state, vcpus)?;
        vm.vcpus = vcpus;
    }
    if let Some(spec) = &update.boot {
        vm.boot = boot(step.state, vm.host, spec)?;
    }
    vm.os = update.os.unwrap_or(vm.os);
    if let Some(specs) = &update.disks {
        step.state.permits(Operation::Detach, &vm)?;
        let mut new = disks(step.state, vm.host, id, vm.os, specs)?;
        hardware::inherit_addresses(&mut new, &vm.disks);
        crate::volumes::on_demand::keep_disks(step.state, &vm, &new)?;
        let old = std::mem::replace(&mut vm.disks, new);
        if update.boot.is_none() {
            firmware::renumber_boot_disks(step.state, &mut vm, &old);
        }
        hardware::assign_addresses(&mut vm)?;
        snapshots::keep_disks(&vm)?;
    }
    if let Some(specs) = &update.nics {
        let new = nics(step.state, (id, vm.os), specs, macs)?;
        let old = std::mem::replace(&mut vm.nics, new);
        nic_settings::replaced(step.state, &mut vm, &old, update.boot.is_some());
        seeds::check_changed_nics(step.state, &vm)?;
    }
    if let Some(specs) = &update.cdroms {
        vm.cdroms = cdroms(step.state, vm.host, specs)?;
    }
    check_order(&vm)?;
    vm.on_crash = update.on_crash.unwrap_or(vm.on_crash);
    vm.autostart = update.autostart.unwrap_or(vm.autostart);
    vm.display = update.display.unwrap_or(vm.display);
    vm.graphics = update.graphics.unwrap_or(vm.graphics);
    vm.on_panic = update.on_panic.unwrap_or(vm.on_panic);
    vm.watchdog = update.watchdog.unwrap_or(vm.watchdog);
    vm.tpm = update.tpm.unwrap_or(vm.tpm);
    update.check_settings()?;
    api::vm_settings!(apply(update, vm));
    hardware::check_slot_numbers(&vm)?;
    if let Some(machine) = update.machine {
        hardware::set_machine(step.state, &mut vm, machine);
    }
    vm.on_hang = update.on_hang.unwrap_or(vm.on_hang);
    vm.on_host_loss = update.on_host_loss.unwrap_or(vm.on_host_loss);
    // Only a VM with a lease is restarted elsewhere.
    vm.leased &= !(vm.is_up() && update.on_host_loss == Some(api::failover::OnHostLoss::Stay));
    vm.restart_priority = update.restart_priority.unwrap_or(vm.restart_priority);
    if let Some(others) = &update.start_after {
        vm.start_after = order::named(step.state, id, others)?;
    }
    if let Some(affinity) = &update.affinity {
        vm.affinity.clone_from(affinity);
    }
    if let Some(backing) = &update.backing {
        let host = step.state.host(vm.host);
        let host = host.ok_or_else(|| Refused::not_found("host", vm.host))?;
        backing::check(host, backing)?;
        vm.backing.clone_from(backing);
    }
    if let Some(pool) = &update.resource_pool {
        resource_pools::assign(step.state, &mut vm, Some(pool))?;
    }
    if let Some(devices) = &update.passthrough {
        passthrough::check(step.state, id, vm.host, devices)?;
        vm.passthrough.clone_from(devices);
    }
    if let Some(specs) = &update.folders {
        vm.folders = folders::of(step.state, vm.host, specs)?;
    }
    if let Some(environment) = &update.ovf_environment {
        vm.ovf_environment = seeds::ovf_environment(Some(environment))?;
    }
    vm.memory_max = update.memory_max.or(vm.memory_max);
    vm.vcpus_max = update.vcpus_max.or(vm.vcpus_max);
    vm.numa_nodes = update.numa_nodes.or(vm.numa_nodes);
    check_growth(step.state, &vm)?;
    placement::check_guest_memory(step.state, update.memory.max(update.memory_max))?;
    if update.memory_guarantee_percent.is_some()
        || (update.clear).contains(&api::vms::VmSetting::MemoryGuaranteePercent)
    {
        resource_pools::admit_change(step.state, &vm)?;
    }
    if update.nested_virtualization.is_some() {
        crate::cpu::check_nesting(step.state, &vm, vm.host)?;
    }
    if update.cpu.is_some() {
        vm.cpu = cpu(step.state, vm.host, update.cpu)?;
        vm.cpu_features = cpu_features(step.state, vm.cpu)?;
    }
    firmware::check(&vm)?;
    check_slots(step.state, &vm)?;
    pci_slots::updated(step.state, &life::get(step, id)?, &mut vm);
    if let Some(slots) = &update.pci_slots {
        pci_slots::set(step.state, &mut vm, slots)?;
    }
    // Disks that could have shared a slot may now have their own.
    check_slots(step.state, &vm)?;
    pci_slots::maintain(step.state, &mut vm);
    step.put_vm(vm);
    Ok(Outcome::object(id.0))
}

/// Puts a disc into a drive, or takes out what is in it. What runs has to have it now, what is stopped when it starts.
pub(crate) fn medium(
    step: &mut Step<'_>,
    id: VmId,
    drive: u8,
    spec: &CdromSpec,
) -> Result<Outcome, Refused> {
    let mut vm = life::get(step, id)?;
    step.state.permits(Operation::ChangeMedium, &vm)?;
    let disc = spec.image.as_ref();
    let disc = disc.map(|reference| image(step.state, vm.host, reference, ImageKind::Iso));
    let disc = disc.transpose()?;
    // From this level on, the host inserts the disc once it has copied the image.
    let is_copied_first = |image: &ImageRecord| {
        step.state.has(Feature::ImageWaits) && image.phase == ImagePhase::Ready
    };
    if let Some(image) = disc.filter(|image| vm.is_up() && !is_copied_first(image)) {
        match image.phase_on(vm.host) {
            Some(ImagePhase::Ready) => {}
            Some(_) => {
                return Err(Refused::not_ready(
                    format!("image `{}` is still uploading", image.name),
                    "wait for the task to finish",
                ));
            }
            None => {
                return Err(Refused::not_ready(
                    format!("image `{}` is not on the VM's host", image.name),
                    "stop the VM and insert the image, which copies it to the host",
                ));
            }
        }
    }
    let disc = disc.map(|image| image.id);
    let count = vm.cdroms.len();
    match vm.cdroms.get_mut(usize::from(drive)) {
        Some(cdrom) => cdrom.image = disc,
        None => {
            return Err(Refused::invalid(
                format!(
                    "VM `{}` has no CD-ROM drive {drive} (number of drives: {count})",
                    vm.name
                ),
                "drives are numbered from 0; stop the VM to add or remove drives",
            ));
        }
    }
    step.put_vm(vm);
    Ok(Outcome::object(id.0))
}

pub(super) fn cdroms(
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

/// Guests that take themselves for the same machine would harm each other.
fn uuid(state: &State, asked: Option<Uuid>) -> Result<Option<Uuid>, Refused> {
    let Some(uuid) = asked else { return Ok(None) };
    if uuid.is_nil() || uuid.is_max() {
        return Err(Refused::invalid(
            format!("{uuid} is not a valid SMBIOS UUID"),
            "omit `uuid` to generate one",
        ));
    }
    match state.vms().find(|other| other.uuid() == uuid) {
        Some(other) => Err(Refused::new(
            ErrorCode::Exists,
            format!(
                "{} already has the UUID {uuid}",
                state.mention(ObjectKind::Vm, other.id.0)
            ),
            "omit `uuid` to generate one",
        )),
        None => Ok(asked),
    }
}

pub(super) fn check_memory(state: &State, memory: Mib) -> Result<(), Refused> {
    let most = state.maximums().memory;
    if (MEMORY_MIN..=MEMORY_MAX).contains(&memory) {
        return Ok(());
    }
    Err(Refused::invalid(
        format!("a VM must have {MEMORY_MIN} to {most} of memory, not {memory}"),
        "choose another amount",
    ))
}

pub(super) fn check_vcpus(state: &State, vcpus: u8) -> Result<(), Refused> {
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
    Ok(())
}

/// A NUMA node has at least that.
const NODE_MEMORY_MIN: Mib = Mib(16);

/// The model asked for, if the host offers it; else the one that most programs of today can use and most hosts offer.
pub(super) fn cpu(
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

/// What a VM of this model is shown, where the model alone does not say it: what all hosts have in common.
fn cpu_features(state: &State, model: CpuModel) -> Result<Vec<CpuWord>, Refused> {
    if model != CpuModel::Cluster {
        return Ok(Vec::new());
    }
    let mut hosts = state
        .compute_hosts()
        .map(|host| &host.inventory.cpu_features);
    let mut common = hosts.next().cloned().unwrap_or_default();
    for theirs in hosts {
        for word in &mut common {
            let same = |other: &&CpuWord| {
                (other.leaf, other.subleaf, other.register)
                    == (word.leaf, word.subleaf, word.register)
            };
            word.bits &= theirs.iter().find(same).map_or(0, |other| other.bits);
        }
    }
    common.retain(|word| word.bits != 0);
    if common.is_empty() {
        return Err(Refused::invalid(
            "the hosts have no CPU features in common",
            "choose another model",
        ));
    }
    Ok(common)
}

pub(super) fn boot(state: &State, host: HostId, spec: &BootSpec) -> Result<Boot, Refused> {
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

/// The boot order names each device once, and only those that there are.
pub(crate) fn check_order(vm: &VmRecord) -> Result<(), Refused> {
    let Boot::Firmware { order, .. } = &vm.boot else {
        return Ok(());
    };
    let mut seen = BTreeSet::new();
    for device in order {
        let (kind, index, count) = match *device {
            BootDevice::Disk(index) => ("disk", index, vm.disks.len()),
            BootDevice::Nic(index) => ("NIC", index, vm.nics.len()),
            BootDevice::Cdrom(index) => ("CD-ROM", index, vm.cdroms.len()),
        };
        if usize::from(index) >= count {
            return Err(Refused::invalid(
                format!("the boot order lists {kind} {index}, but the VM has {count}"),
                "devices are numbered from 0; update the boot order together with the devices",
            ));
        }
        if !seen.insert(*device) {
            return Err(Refused::invalid(
                format!("the boot order lists {kind} {index} twice"),
                "list each device once",
            ));
        }
    }
    Ok(())
}

/// The slots of a machine's PCI bus that devices of its record can have: what is there besides, and the ports for what comes
/// later, have the others.
pub fn slots(boot: &Boot) -> usize {
    match boot {
        Boot::Kernel { .. } => 28,
        Boot::Firmware { .. } => 26,
    }
}

/// Entropy source, console, balloon, what tells of panics.
const SLOTS_OF_ALL: usize = 4;
/// Display, keyboard, pointer.
const SLOTS_OF_DISPLAY: usize = 3;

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

/// PVSCSI disks share the slot of their controller.
fn disk_slots(vm: &VmRecord) -> usize {
    let others = vm.disks.iter().filter(|disk| disk.bus != DiskBus::Pvscsi);
    others.count() + vm.pvscsi_controllers().len()
}

/// Refuses a VM whose devices do not fit on its PCI bus.
pub(crate) fn check_slots(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    seeds::check_drives(vm)?;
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
fn image<'s>(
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
        crate::sites::guards::check_attachment(state, vm, volume.id)?;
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
                    "delete the volume and create it again",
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
        let disk = Disk {
            volume: volume.id,
            read_only: spec.read_only,
            limits: spec.limits,
            bus: spec.bus.or(addressed).unwrap_or(os.disk_bus()),
            scsi_address: spec.scsi_address,
            queues: spec.queues,
            on_error: spec.on_error,
            physical_sector_size: sectors::resolve(state, vm, volume.id, spec)?,
        };
        check_queues(
            &format!("volume `{name}`"),
            disk.queues,
            disk.bus.has_queues(),
        )?;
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

/// Another VM that has the volume, and cannot have it together with this one.
fn rival<'s>(state: &'s State, vm: VmId, disk: &Disk) -> Option<&'s VmRecord> {
    let users = state.usage.volumes.get(&disk.volume)?;
    let others = users.iter().filter(|other| **other != vm);
    let mut others = others.filter_map(|other| state.vm(*other));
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
        nics.push(Nic {
            security: crate::sdn::ports::security(state, vm, &mac, spec.security.as_ref())?,
            network: network.id,
            mac,
            address: None,
            assigned_address: None,
            limits: spec.limits,
            model,
            queues: spec.queues,
        });
    }
    crate::sdn::ports::check_capacity(state, vm, nics.iter())?;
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

fn check_count(what: &str, count: usize, most: usize) -> Result<(), Refused> {
    if count <= most {
        return Ok(());
    }
    Err(Refused::invalid(
        format!("a VM can have at most {most} {what}, not {count}"),
        "specify fewer devices",
    ))
}
