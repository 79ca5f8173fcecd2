//! Attaches, detaches and limits a VM's devices, and resizes its memory and vCPUs.
//!
//! A stopped VM simply has them or not from then on. While it runs, its host makes it true and reports; until then the
//! change waits in its record. What is added is the VM's from the beginning, what is taken away until it is gone:
//!
//! ```text
//!   add:     record has it ──► waits ──► plugged ──► task succeeded       not plugged ──► record has it not, task failed
//!   remove:  record has it ──► waits ──► gone ──► record has it not       the guest keeps it ──► as it was, task failed
//!   limit:   record has it ──► waits ──► told ──► task succeeded          not told ──► from its next start on, task failed
//!   memory, vCPUs: record has it ──► waits ──► the guest has it           the guest does not ──► record as before, task failed
//!   the VM's process ends: nothing is left to wait for; the next one is started with what the record has
//! ```

use api::ErrorCode;
use api::ids::{TaskId, VmId, VolumeId};
use api::limits::NicLimits;
use api::names::Ref;
use api::networks::NetworkPhase;
use api::tasks::TaskKind;
use api::units::Mib;
use api::vms::{Boot, BootDevice, DEVICES_MAX, Disk, DiskSpec, Nic, NicSpec, NicUpdate, VmPhase};
use api::volumes::VolumePhase;

use super::{life, nic_settings, seeds};
use crate::records::vms::changes::{Plug, PlugDevice, PlugHow, VmChange};
use crate::records::{Fault, Feature, Outcome, Reason, Refused, State, VmRecord};
use crate::rules::conflicts::Operation;
use crate::rules::vms::{hardware, pci_slots, spec};
use crate::rules::{networks, passthrough, placement, resource_pools};
use crate::transitions::Step;
use crate::transitions::networks::uplinks;

impl PlugDevice {
    /// Whether two changes would be of one thing.
    fn is_that(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Memory { .. }, Self::Memory { .. }) => true,
            (Self::Vcpus { .. }, Self::Vcpus { .. }) => true,
            (one, other) => one == other,
        }
    }
}

impl PlugHow {
    fn takes_away(self) -> bool {
        matches!(self, Self::Remove | Self::TearOff)
    }
}

/// A [`change`] that a user has requested. The ACPI tables are written at boot, so a NIC that was
/// hot-added with an index would change its name at the next one.
pub(crate) fn request(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
    asked: &VmChange,
) -> Result<Outcome, Refused> {
    if let VmChange::AddNic { spec, .. } = asked
        && spec.acpi_index.is_some_and(|index| index != 0)
    {
        (step.state).permits(Operation::Update, &life::get(step, id)?)?;
    }
    change(step, id, task, asked)
}

/// One device more or less.
pub(crate) fn change(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
    change: &VmChange,
) -> Result<Outcome, Refused> {
    let mut vm = life::get(step, id)?;
    let operation = match change {
        VmChange::UpdateNic { to, .. } if to.limits.is_none() => Operation::ChangeLink,
        _ => Operation::Plug,
    };
    step.state.permits(operation, &vm)?;
    let mut undo = None;
    let (kind, device, how) = match change {
        VmChange::AddDisk(spec) => {
            let volume = add_disk(step, &mut vm, spec)?;
            (TaskKind::VmDiskAdd, PlugDevice::Disk(volume), PlugHow::Add)
        }
        VmChange::AddNic { spec, mac } => {
            let mac = add_nic(step, &mut vm, spec, mac)?;
            (TaskKind::VmNicAdd, PlugDevice::Nic(mac), PlugHow::Add)
        }
        VmChange::RemoveDisk { volume, force } => {
            let device = PlugDevice::Disk(disk_on(step, &mut vm, volume)?.volume);
            (TaskKind::VmDiskRemove, device, removal(*force))
        }
        VmChange::RemoveNic { mac, force } => {
            let device = PlugDevice::Nic(nic_with(&mut vm, mac)?.mac.clone());
            (TaskKind::VmNicRemove, device, removal(*force))
        }
        VmChange::AddPci(address) => {
            passthrough::add(step.state, &mut vm, address)?;
            let device = PlugDevice::Pci(address.clone());
            (TaskKind::VmPciAdd, device, PlugHow::Add)
        }
        VmChange::RemovePci { address, force } => {
            passthrough::can_go(step.state, &vm, address)?;
            let device = PlugDevice::Pci(address.clone());
            (TaskKind::VmPciRemove, device, removal(*force))
        }
        VmChange::LimitDisk { volume, limits } => {
            spec::check_limits(&format!("volume `{volume}`"), limits)?;
            let disk = disk_on(step, &mut vm, volume)?;
            disk.limits = *limits;
            let device = PlugDevice::Disk(disk.volume);
            (TaskKind::VmDiskUpdate, device, PlugHow::Limit)
        }
        VmChange::LimitNic { mac, limits } => {
            let nic = limit_nic(&mut vm, mac, limits)?;
            let device = PlugDevice::Nic(nic.mac.clone());
            (TaskKind::VmNicUpdate, device, PlugHow::Limit)
        }
        VmChange::UpdateNic { mac, to } => {
            let is_stopped = step.state.permits(Operation::Update, &vm);
            let nic = match &to.limits {
                Some(limits) => limit_nic(&mut vm, mac, limits)?,
                None => nic_with(&mut vm, mac)?,
            };
            let mut old = NicUpdate::from(&*nic);
            // A NIC that may have been connected despite a failure must not be shown as isolated.
            (old.disconnected).take_if(|_| to.disconnected == Some(false));
            let name = (old.acpi_index.take(), old.acpi_label.take());
            undo = Some(Box::new(old));
            api::nic_table!(apply(to, nic));
            if name != (Some(nic.acpi_index), Some(nic.acpi_label.clone())) {
                is_stopped?;
            }
            let device = PlugDevice::Nic(nic.mac.clone());
            crate::rules::vms::identity::check(&vm)?;
            (TaskKind::VmNicUpdate, device, PlugHow::Limit)
        }
        VmChange::MoveNic { mac, network } => {
            let running_on = runs(&vm).then_some(vm.host);
            let nic = nic_with(&mut vm, mac)?;
            nic.network = uplinks::destination(step.state, nic.network, network, running_on)?;
            let device = PlugDevice::Nic(nic.mac.clone());
            networks::check_capacity(step.state, vm.id, vm.nics.iter())?;
            seeds::check_changed_nics(step.state, &vm)?;
            (TaskKind::VmNicUpdate, device, PlugHow::Limit)
        }
        VmChange::SetBus { volume, to } => {
            let before = step.state.permits(Operation::Update, &vm);
            let before = before.map_err(|refused| (refused, vm.disks.clone()));
            let set = disk_on(step, &mut vm, volume).map(|disk| disk.volume);
            let set =
                set.and_then(|id| hardware::set_bus(step.state, &mut vm, id, to).map(|()| id));
            if let Err((refused, disks)) = before {
                let is_unchanged = set.is_ok() && disks == vm.disks;
                return unchanged(
                    step,
                    id,
                    task,
                    TaskKind::VmDiskUpdate,
                    is_unchanged,
                    refused,
                );
            }
            let volume = set?;
            (
                TaskKind::VmDiskUpdate,
                PlugDevice::Disk(volume),
                PlugHow::Limit,
            )
        }
        VmChange::SetModel { mac, to } => {
            if let Err(refused) = step.state.permits(Operation::Update, &vm) {
                let is_unchanged = nic_with(&mut vm, mac).is_ok_and(|nic| {
                    nic.model == to.model && to.queues.is_none_or(|it| Some(it) == nic.queues)
                });
                return unchanged(step, id, task, TaskKind::VmNicUpdate, is_unchanged, refused);
            }
            let nic = nic_with(&mut vm, mac)?;
            hardware::set_model(nic, to)?;
            let device = PlugDevice::Nic(nic.mac.clone());
            (TaskKind::VmNicUpdate, device, PlugHow::Limit)
        }
        VmChange::Memory(memory) => {
            let device = PlugDevice::Memory { from: vm.memory };
            waits_for_none(&vm, &device)?;
            set_memory(step, &mut vm, *memory)?;
            (TaskKind::VmMemorySet, device, PlugHow::Limit)
        }
        VmChange::Vcpus(vcpus) => {
            let device = PlugDevice::Vcpus { from: vm.vcpus };
            waits_for_none(&vm, &device)?;
            set_vcpus(step, &mut vm, *vcpus)?;
            (TaskKind::VmVcpusSet, device, PlugHow::Limit)
        }
    };
    match &device {
        PlugDevice::Disk(volume) if how.takes_away() => {
            step.state.permits(Operation::Detach, &vm)?;
            step.state.may_detach(&vm, *volume)?;
            if !step.state.has(Feature::WholeSnapshots) {
                vm.not_in_snapshots(*volume)?;
            }
        }
        _ if how == PlugHow::Add => spec::check_slots(step.state, &vm)?,
        _ => {}
    }
    waits_for_none(&vm, &device)?;
    let changes = match device {
        PlugDevice::Disk(_) | PlugDevice::Nic(_) | PlugDevice::Pci(_) => true,
        PlugDevice::Memory { from } => from != vm.memory || vm.memory_held.is_some(),
        PlugDevice::Vcpus { from } => from != vm.vcpus,
    };
    step.task_begin(task, kind, id.0)?;
    if runs(&vm) && changes {
        vm.tasks.push(task);
        vm.plugs.push(Plug {
            task,
            device,
            how,
            undo,
        });
    } else {
        if how.takes_away() {
            take_away(step.state, &mut vm, &device);
        }
        step.task_succeeded(task);
    }
    pci_slots::maintain(step.state, &mut vm);
    step.put_vm(vm);
    Ok(Outcome::task(id.0, task))
}

/// Accepts a change that needs a stopped VM only if it changes nothing.
fn unchanged(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
    kind: TaskKind,
    is_unchanged: bool,
    refused: Refused,
) -> Result<Outcome, Refused> {
    if !is_unchanged {
        return Err(refused);
    }
    step.task_begin(task, kind, id.0)?;
    step.task_succeeded(task);
    Ok(Outcome::task(id.0, task))
}

/// No other change of it is under way.
fn waits_for_none(vm: &VmRecord, device: &PlugDevice) -> Result<(), Refused> {
    if !vm.plugs.iter().any(|plug| plug.device.is_that(device)) {
        return Ok(());
    }
    let what = match device {
        PlugDevice::Disk(_) | PlugDevice::Nic(_) | PlugDevice::Pci(_) => "that device",
        PlugDevice::Memory { .. } => "the memory",
        PlugDevice::Vcpus { .. } => "the vCPUs",
    };
    Err(Refused::wrong_phase(
        format!(
            "another change to {what} of VM `{}` is in progress",
            vm.name
        ),
        "wait for the task to finish",
    ))
}

/// Of one that runs: within what its process was started for, and no more than its host has.
fn set_memory(step: &Step<'_>, vm: &mut VmRecord, memory: Mib) -> Result<(), Refused> {
    spec::check_memory(step.state, memory)?;
    placement::check_guest_memory(step.state, Some(memory))?;
    if runs(vm) {
        let most = vm.memory_max.unwrap_or(vm.memory);
        let least = vm.memory_least.unwrap_or(vm.memory);
        if !(least..=most).contains(&memory) {
            return Err(Refused::invalid(
                format!(
                    "VM `{}` can have {least} to {most} of memory while it runs, not {memory}",
                    vm.name
                ),
                "stop the VM first; `memory_max` sets the hot-add limit",
            ));
        }
        let more = step.state.guest_charge(vm, memory) - vm.guest_charge();
        placement::admit_more(step.state, vm.host, more)?;
    }
    vm.memory = memory;
    resource_pools::admit_change(step.state, vm)?;
    spec::check_growth(step.state, vm)?;
    spec::check_slots(step.state, vm)
}

/// Of one that runs: no more than its process was started for.
fn set_vcpus(step: &Step<'_>, vm: &mut VmRecord, vcpus: u8) -> Result<(), Refused> {
    spec::check_vcpus(step.state, vcpus)?;
    if runs(vm) {
        let can_go = vm.vcpus_max.is_some() && step.state.has(Feature::VcpuHotRemove);
        let least = if can_go { 1 } else { vm.vcpus };
        let most = vm.vcpus_max.unwrap_or(vm.vcpus);
        if !(least..=most).contains(&vcpus) {
            return Err(Refused::invalid(
                format!(
                    "VM `{}` can have {least} to {most} vCPUs while it runs, not {vcpus}",
                    vm.name
                ),
                "stop the VM first; `vcpus_max` sets the hot-add limit",
            ));
        }
    }
    vm.vcpus = vcpus;
    resource_pools::admit_change(step.state, vm)?;
    spec::check_growth(step.state, vm)
}

pub(super) fn disk_on<'a>(
    step: &Step<'_>,
    vm: &'a mut VmRecord,
    volume: &Ref,
) -> Result<&'a mut Disk, Refused> {
    let what = format!("disk of VM `{}` on volume", vm.name);
    let found = step.state.volume_ref(volume).map(|volume| volume.id);
    let mut disks = vm.disks.iter_mut();
    disks
        .find(|disk| Some(disk.volume) == found)
        .ok_or_else(|| Refused::not_found(&what, volume))
}

pub(super) fn nic_with<'a>(vm: &'a mut VmRecord, mac: &str) -> Result<&'a mut Nic, Refused> {
    let what = format!("NIC of VM `{}` with address", vm.name);
    let mac = mac.to_ascii_lowercase();
    let mut nics = vm.nics.iter_mut();
    nics.find(|nic| nic.mac == mac)
        .ok_or_else(|| Refused::not_found(&what, mac))
}

fn limit_nic<'a>(
    vm: &'a mut VmRecord,
    mac: &str,
    limits: &NicLimits,
) -> Result<&'a mut Nic, Refused> {
    spec::check_limits(&format!("NIC {mac}, receive"), &limits.receive)?;
    spec::check_limits(&format!("NIC {mac}, transmit"), &limits.transmit)?;
    let nic = nic_with(vm, mac)?;
    nic.limits = *limits;
    Ok(nic)
}

fn removal(force: bool) -> PlugHow {
    match force {
        true => PlugHow::TearOff,
        false => PlugHow::Remove,
    }
}

fn runs(vm: &VmRecord) -> bool {
    matches!(vm.phase, VmPhase::Running | VmPhase::Paused)
}

fn room(what: &str, count: usize, most: usize) -> Result<(), Refused> {
    if count < most {
        return Ok(());
    }
    Err(Refused::invalid(
        format!("a VM can have at most {most} {what}"),
        "detach a device first",
    ))
}

fn add_disk(step: &Step<'_>, vm: &mut VmRecord, spec: &DiskSpec) -> Result<VolumeId, Refused> {
    room("disks", vm.disks.len(), step.state.maximums().disks)?;
    let disks = spec::disks(
        step.state,
        vm.host,
        vm.id,
        vm.os,
        std::slice::from_ref(spec),
    )?;
    for disk in &disks {
        if vm.disks.iter().any(|has| has.volume == disk.volume) {
            return Err(Refused::in_use(
                format!(
                    "VM `{}` already has volume `{}` attached",
                    vm.name, spec.volume
                ),
                "choose another volume",
            ));
        }
        let ready = step.state.volume(disk.volume);
        ready.map_or(Ok(()), |it| step.state.permits(Operation::AddDisk, it))?;
        if runs(vm) && ready.is_none_or(|volume| volume.phase != VolumePhase::Ready) {
            return Err(Refused::not_ready(
                format!("volume `{}` is still being created", spec.volume),
                "wait for the task to finish",
            ));
        }
    }
    let volume = disks.first().map(|disk| disk.volume);
    vm.disks.extend(disks);
    hardware::assign_addresses(vm)?;
    if runs(vm) {
        if spec.scsi_address.is_none() {
            hardware::avoid_vacated_target(vm, vm.disks.len() - 1, &[]);
        }
        hardware::check_hot_added_target(vm)?;
        hardware::forget_slot_number_of_new_controller(vm);
    }
    volume.ok_or_else(|| Refused::not_found("volume", &spec.volume))
}

fn add_nic(
    step: &Step<'_>,
    vm: &mut VmRecord,
    spec: &NicSpec,
    mac: &str,
) -> Result<String, Refused> {
    room("NICs", vm.nics.len(), DEVICES_MAX)?;
    let macs = [mac.to_owned()];
    let nics = spec::nics(
        step.state,
        (vm.id, vm.os),
        std::slice::from_ref(spec),
        &macs,
    )?;
    networks::check_capacity(step.state, vm.id, vm.nics.iter().chain(&nics))?;
    for nic in &nics {
        if vm.nics.iter().any(|has| has.mac == nic.mac) {
            return Err(Refused::new(
                ErrorCode::Exists,
                format!("MAC address {} is already in use", nic.mac),
                "choose another address, or omit `mac` to generate one",
            ));
        }
        let network = step.state.network(nic.network);
        if runs(vm)
            && network.is_none_or(|network| network.phase_on(vm.host) != NetworkPhase::Ready)
        {
            let message = format!("network `{}` is not ready", spec.network);
            return Err(match network.map(|it| it.phase_on(vm.host)) {
                Some(NetworkPhase::Creating) => Reason::Preparing.refusal(step.state, message),
                _ => Refused::not_ready(message, "check the network's condition"),
            });
        }
    }
    let mac = nics.first().map(|nic| nic.mac.clone());
    vm.nics.extend(nics);
    mac.ok_or_else(|| Refused::not_found("network", &spec.network))
}

/// What has become of a change, on its host.
pub(crate) fn plugged(
    step: &mut Step<'_>,
    id: VmId,
    generation: u64,
    task: TaskId,
    fault: Option<&Fault>,
) -> Result<Outcome, Refused> {
    let mut vm = life::get(step, id)?;
    let waits = vm.plugs.iter().position(|plug| plug.task == task);
    // Late: its process has ended meanwhile, which has settled it.
    let Some(at) = waits.filter(|_| vm.generation == generation) else {
        return Ok(Outcome::object(id.0));
    };
    let plug = vm.plugs.remove(at);
    vm.tasks.retain(|other| *other != task);
    let goes = match plug.how {
        PlugHow::Add => fault.is_some(),
        PlugHow::Remove | PlugHow::TearOff => fault.is_none(),
        PlugHow::Limit => false,
    };
    if goes {
        if let PlugDevice::Disk(volume) = plug.device
            && plug.how.takes_away()
        {
            hardware::vacate_target(step.state, &mut vm, volume);
        }
        take_away(step.state, &mut vm, &plug.device);
    }
    // A NIC that still passes frames must not be shown as disconnected.
    if let (PlugDevice::Nic(mac), Some(undo), Some(_)) = (&plug.device, &plug.undo, fault)
        && let Ok(nic) = nic_with(&mut vm, mac)
    {
        api::nic_table!(apply(undo, nic));
    }
    match plug.device {
        PlugDevice::Memory { from } if fault.is_some() => {
            // Its guest may have come some of the way, and not go back.
            let most = vm.memory_promised().max(from);
            vm.memory = from;
            vm.memory_held = (most > from).then_some(most);
        }
        PlugDevice::Memory { .. } => vm.memory_held = None,
        PlugDevice::Vcpus { from } if fault.is_some() => vm.vcpus = from,
        PlugDevice::Vcpus { .. }
        | PlugDevice::Disk(_)
        | PlugDevice::Nic(_)
        | PlugDevice::Pci(_) => {}
    }
    match fault {
        None => step.task_succeeded(task),
        Some(fault) => step.task_failed(task, fault.error()),
    }
    pci_slots::maintain(step.state, &mut vm);
    step.put_vm(vm);
    Ok(Outcome::object(id.0))
}

/// Its process is gone, and with it all that was plugged in: the next one is started with what the record has then.
pub(crate) fn settle(step: &mut Step<'_>, vm: &mut VmRecord) {
    vm.memory_held = None;
    for plug in std::mem::take(&mut vm.plugs) {
        if plug.how.takes_away() {
            take_away(step.state, vm, &plug.device);
        }
        vm.tasks.retain(|task| *task != plug.task);
        step.task_succeeded(plug.task);
    }
}

/// Out of the record, and of the boot order, which counts devices.
pub(crate) fn take_away(state: &State, vm: &mut VmRecord, device: &PlugDevice) {
    let (at, is_disk) = match device {
        PlugDevice::Disk(volume) => {
            let at = vm.disks.iter().position(|disk| disk.volume == *volume);
            at.map(|at| vm.disks.remove(at));
            (at, true)
        }
        PlugDevice::Nic(mac) => {
            let at = vm.nics.iter().position(|nic| nic.mac == *mac);
            if let Some(at) = at {
                nic_settings::remove(state, vm, at);
            }
            (at, false)
        }
        PlugDevice::Pci(address) => {
            vm.passthrough.retain(|other| other != address);
            (None, false)
        }
        // Of which there is more or less, and always some.
        PlugDevice::Memory { .. } | PlugDevice::Vcpus { .. } => (None, false),
    };
    let (Some(at), Boot::Firmware { order, .. }) =
        (at.and_then(|at| u8::try_from(at).ok()), &mut vm.boot)
    else {
        return;
    };
    let place = |device: &BootDevice| match *device {
        BootDevice::Disk(place) if is_disk => Some(place),
        BootDevice::Nic(place) if !is_disk => Some(place),
        BootDevice::Disk(_) | BootDevice::Nic(_) | BootDevice::Cdrom(_) => None,
    };
    order.retain(|device| place(device) != Some(at));
    for device in order {
        if place(device).is_some_and(|place| place > at)
            && let BootDevice::Disk(place) | BootDevice::Nic(place) = device
        {
            *place -= 1;
        }
    }
}
