//! Creates a VM and updates its configuration.

use std::collections::BTreeSet;

use api::ErrorCode;
use api::hosts::CpuWord;
use api::ids::{HostId, VmId};
use api::images::{ImageKind, ImagePhase};
use api::projects::ObjectKind;
use api::units::Millis;
use api::vms::{
    Boot, BootDevice, CdromSpec, CpuModel, Firmware, VmCreate, VmIntent, VmPhase, VmUpdate,
};
use uuid::Uuid;

use super::{life, nic_settings, order, seeds, snapshots};
use crate::records::{Feature, HostRecord, ImageRecord, Outcome, Refused, State, VmRecord, usage};
use crate::rules::affinity::Burden;
use crate::rules::conflicts::Operation;
use crate::rules::vms::spec::{
    boot, cdroms, check_growth, check_memory, check_slots, check_vcpus, cpu, disks, disks_of,
    image, nics, nics_of,
};
use crate::rules::vms::{firmware, hardware, live_update, maximums, pci_slots};
use crate::rules::{self, backing, cpu, folders, passthrough, placement, resource_pools};
use crate::transitions::{Step, volumes};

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
        let copies = placement::missing_images(step.state, host.id, usage::images(&vm));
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
    let mut vm = api::vm_table!(VmRecord {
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
        changing_since: None,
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
        ovf_environment: rules::vms::spec::ovf_environment(spec.ovf_environment.as_ref())?,
        template: None,
        turn: None,
        agent: None,
        last_crash: None,
        dropped_frames: None,
        tools: Default::default(),
        dismissed_risks: Vec::new(),
        frozen_since: None,
        leased: false,
        failover: None,
        leaving: None,
        migrations: Default::default(),
        left_on: None,
        awaits_fence: false,
        awaits_site: false,
        applying: None,
        pending_values: Vec::new(),
        pending: None,
        ..spec
    });
    cpu::check_nesting(step.state, &vm, host)?;
    maximums::check_address_width(step.state, &vm, host)?;
    seeds::configure(step, &mut vm, spec.cloud_init.as_deref())?;
    hardware::assign_addresses(&mut vm)?;
    hardware::check_slot_numbers(step.state, &vm)?;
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
        let mut new = disks(
            step.state,
            vm.host,
            id,
            vm.os,
            &disks_of(step.state, &vm, specs),
        )?;
        hardware::inherit_addresses(&mut new, &vm.disks);
        volumes::on_demand::keep_disks(step.state, &vm, &new)?;
        let old = std::mem::replace(&mut vm.disks, new);
        if update.boot.is_none() {
            firmware::renumber_boot_disks(step.state, &mut vm, &old);
        }
        hardware::assign_addresses(&mut vm)?;
        snapshots::keep_disks(step.state, &vm)?;
    }
    if let Some(specs) = &update.nics {
        let new = nics(
            step.state,
            (id, vm.os),
            &nics_of(step.state, &vm, specs),
            macs,
        )?;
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
    api::vm_table!(apply(update, vm));
    hardware::check_slot_numbers(step.state, &vm)?;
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
        vm.ovf_environment = rules::vms::spec::ovf_environment(Some(environment))?;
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
        cpu::check_nesting(step.state, &vm, vm.host)?;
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
        Some(cdrom) => {
            let old = std::mem::replace(&mut cdrom.image, disc);
            vm.change_pending_medium(drive.into(), old, disc);
        }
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

/// Guests that take themselves for the same machine would harm each other.
fn uuid(state: &State, asked: Option<Uuid>) -> Result<Option<Uuid>, Refused> {
    let Some(uuid) = asked else { return Ok(None) };
    if uuid.is_nil() || uuid.is_max() {
        return Err(Refused::invalid(
            format!("{uuid} is not a valid SMBIOS UUID"),
            "omit `uuid` to generate one",
        ));
    }
    match state.live_vms().find(|other| other.uuid() == uuid) {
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
