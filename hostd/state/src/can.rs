//! What may be done with a VM now, and if not why: asked by `apply`, and shown by the API beside each VM.

use api::images::ImagePhase;
use api::networks::NetworkPhase;
use api::pools::PoolFeature;
use api::vms::{Can, VmPhase};
use api::volumes::VolumePhase;

use crate::folders;
use crate::maintenance;
use crate::passthrough;
use crate::placement;
use crate::refused::{Refused, TRANSIENT};
use crate::resource_pools::admission::{self, Failover};
use crate::sites::guards;
use crate::state::{Feature, State};
use crate::usage;
use crate::vms::migration::cold;
use crate::vms::{StopMode, VmRecord, removal};
use crate::volumes::VolumeRecord;

/// All actions with their reasons.
pub fn all(state: &State, vm: &VmRecord) -> Vec<Can> {
    let may_run = || guards::check_start(state, vm.id);
    let may_change = || guards::check_change(state, vm.id);
    let judged = [
        ("start", start(state, vm)),
        ("stop", stop(vm)),
        ("suspend", may_run().and(save(state, vm))),
        ("kill", kill(vm)),
        ("reboot", may_run().and(reboot(vm))),
        ("update", may_change().and(update(vm))),
        ("move", change_host(state, vm)),
        ("snapshot", may_change().and(snapshot(state, vm))),
        ("clone", may_change().and(clone(state, vm))),
        ("delete", may_change().and(delete(state, vm))),
        ("migrate", state.can_migrate(vm)),
    ];
    let can = |(action, judged): (&str, Result<(), Refused>)| Can {
        action: action.to_owned(),
        why_not: judged.err().map(|refused| refused.message),
    };
    judged.into_iter().map(can).collect()
}

/// It is down, its host is not in maintenance and has the memory, and what it needs is ready.
pub fn start(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    state.not_shutting_down()?;
    // It has its place already, and only waits for others.
    if vm.awaits_its_turn() {
        return Ok(());
    }
    startable(vm)?;
    vm.no_volume_move()?;
    cold::not_moving(vm)?;
    if let Some(Err(refused)) = state.host(vm.host).map(maintenance::is_off) {
        let hint = match state.roams(vm) {
            Ok(()) => "move the VM to another host first, or exit maintenance mode",
            Err(_) => "exit maintenance mode first: the VM depends on resources of that host",
        };
        return Err(Refused {
            hint: hint.to_owned(),
            ..refused
        });
    }
    go_on(state, vm)?;
    admission::check_reservations(state, vm, Failover::Use)
}

/// The same of one that only stood for a while: its host may be in maintenance.
pub(crate) fn go_on(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    start_in_time(state, vm)?;
    state.unread(vm)?;
    let mut volumes = vm.disks.iter().filter_map(|disk| state.volume(disk.volume));
    volumes.try_for_each(VolumeRecord::seen)?;
    let coming = usage::images(vm).filter_map(|id| state.image(id));
    let mut coming = coming.filter(|image| image.phase_on(vm.host) == Some(ImagePhase::Uploading));
    if state.has(Feature::ImageWaits) {
        return coming.try_for_each(|image| image.reaches(state, vm.host));
    }
    coming.next().map_or(Ok(()), |image| {
        Err(Refused::transient(format!(
            "image `{}` is still being copied to the VM's host",
            image.name
        )))
    })
}

/// The same of one that nobody waits for: it may have to wait until its images are copied to its host, its volumes' files looked at, and
/// what is being copied of it is done.
pub(crate) fn start_in_time(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    startable(vm)?;
    guards::check_start(state, vm.id)?;
    state.not_restoring(vm)?;
    state.import_allows_start(vm)?;
    has_resources(state, vm)
}

/// Checks the images, volumes, networks, devices and memory that the VM needs on its host.
pub(crate) fn has_resources(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    for id in usage::images(vm) {
        let image = state.image(id);
        let image = image.ok_or_else(|| Refused::not_found("image", id))?;
        let (what, hint) = match image.phase_on(vm.host).unwrap_or(image.phase) {
            ImagePhase::Ready => continue,
            ImagePhase::Uploading if vm.host != image.host => continue,
            ImagePhase::Uploading => ("still uploading", "wait for the task to finish"),
            ImagePhase::Failed => ("failed", "configure the VM with another image"),
            ImagePhase::Deleting => ("being deleted", "configure the VM with another image"),
        };
        return Err(Refused::not_ready(
            format!("image `{}` is {what}", image.name),
            hint,
        ));
    }
    for disk in &vm.disks {
        let volume = state.volume(disk.volume);
        let volume = volume.ok_or_else(|| Refused::not_found("volume", disk.volume))?;
        let (what, hint) = match volume.phase {
            VolumePhase::Ready => continue,
            VolumePhase::Creating => ("still being created", "wait for the task to finish"),
            VolumePhase::Failed => ("failed", "detach or replace the disk"),
            VolumePhase::Deleting => ("being deleted", "detach the disk"),
        };
        return Err(Refused::not_ready(
            format!("volume `{}` is {what}", volume.name),
            hint,
        ));
    }
    for nic in &vm.nics {
        let network = state.network(nic.network);
        let network = network.ok_or_else(|| Refused::not_found("network", nic.network))?;
        let (what, hint) = match network.phase_on(vm.host) {
            NetworkPhase::Ready => continue,
            NetworkPhase::Creating if state.has(Feature::ImageWaits) => {
                ("still being created", TRANSIENT)
            }
            NetworkPhase::Creating => ("still being created", "wait for the task to finish"),
            NetworkPhase::Failed => ("failed", "check the network's condition"),
            NetworkPhase::Deleting => ("being deleted", "detach the NIC"),
        };
        return Err(Refused::not_ready(
            format!("network `{}` is {what}", network.name),
            hint,
        ));
    }
    crate::cpu::check_nesting(state, vm, vm.host)?;
    crate::vms::maximums::check_address_width(state, vm, vm.host)?;
    folders::are_ready(state, vm)?;
    passthrough::check(state, vm.id, vm.host, &vm.passthrough)?;
    if let Some(host) = state.host(vm.host) {
        state.wishes_against(vm, host)?;
    }
    admission::check_limits(state, vm)?;
    placement::admit_guest(state, vm.host, state.guest_charge(vm, vm.memory))
}

fn startable(vm: &VmRecord) -> Result<(), Refused> {
    vm.snapshots.leave_machine(vm)?;
    match vm.phase {
        VmPhase::Suspended => Ok(()),
        _ => down(vm, "wait until the VM has stopped, then start it"),
    }
}

/// It is up, and not on its way down for good.
pub fn stop(vm: &VmRecord) -> Result<(), Refused> {
    match vm.phase {
        VmPhase::Starting | VmPhase::Running | VmPhase::Paused => Ok(()),
        VmPhase::Stopping if vm.restart_after_stop => Ok(()),
        VmPhase::Stopping => Err(Refused::wrong_phase(
            format!("VM `{}` is already stopping", vm.name),
            "wait, or power off the VM",
        )),
        VmPhase::Suspending | VmPhase::Suspended => on_disk(vm),
        VmPhase::Stopped | VmPhase::Failed | VmPhase::Deleting => Err(not_up(vm)),
    }
}

/// It runs, and nothing is about to come to it or go.
pub fn suspend(vm: &VmRecord) -> Result<(), Refused> {
    match vm.phase {
        VmPhase::Running | VmPhase::Paused => {
            passthrough::can_be_saved(vm)?;
            no_plugs(vm)?;
            idle(vm)
        }
        VmPhase::Starting | VmPhase::Stopping => Err(Refused::wrong_phase(
            format!("VM `{}` is {}", vm.name, word(vm.phase)),
            "wait until the VM is running",
        )),
        VmPhase::Suspending | VmPhase::Suspended => on_disk(vm),
        VmPhase::Stopped | VmPhase::Failed | VmPhase::Deleting => Err(not_up(vm)),
    }
}

/// The VM can be suspended, and its disks are complete: a saved state has no on-demand copy.
pub(crate) fn save(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    suspend(vm)?;
    state.has_complete_disks(vm)
}

pub(crate) fn no_plugs(vm: &VmRecord) -> Result<(), Refused> {
    if vm.plugs.is_empty() {
        return Ok(());
    }
    Err(Refused::wrong_phase(
        format!("VM `{}` has a hot-plug operation in progress", vm.name),
        "wait for the task to finish",
    ))
}

/// It is up, and not being killed; or its state is on disk.
pub fn kill(vm: &VmRecord) -> Result<(), Refused> {
    match vm.phase {
        VmPhase::Starting
        | VmPhase::Running
        | VmPhase::Paused
        | VmPhase::Suspending
        | VmPhase::Suspended => Ok(()),
        VmPhase::Stopping if vm.stop == Some(StopMode::Kill) => Err(Refused::wrong_phase(
            format!("VM `{}` is already being powered off", vm.name),
            "wait for the task to finish",
        )),
        VmPhase::Stopping => Ok(()),
        VmPhase::Stopped | VmPhase::Failed | VmPhase::Deleting => Err(not_up(vm)),
    }
}

/// It runs.
pub fn reboot(vm: &VmRecord) -> Result<(), Refused> {
    match vm.phase {
        VmPhase::Running | VmPhase::Paused => Ok(()),
        VmPhase::Starting | VmPhase::Stopping => Err(Refused::wrong_phase(
            format!("VM `{}` is {}", vm.name, word(vm.phase)),
            "wait until the VM is running",
        )),
        VmPhase::Suspending | VmPhase::Suspended => on_disk(vm),
        VmPhase::Stopped | VmPhase::Failed | VmPhase::Deleting => Err(not_up(vm)),
    }
}

/// What it is made of may change: its state on disk, if it has one, is of what it was.
pub fn change(vm: &VmRecord) -> Result<(), Refused> {
    match vm.phase {
        VmPhase::Suspending | VmPhase::Suspended => on_disk(vm),
        VmPhase::Stopped
        | VmPhase::Starting
        | VmPhase::Running
        | VmPhase::Paused
        | VmPhase::Stopping
        | VmPhase::Failed
        | VmPhase::Deleting => idle(vm),
    }
}

/// It is down.
pub fn update(vm: &VmRecord) -> Result<(), Refused> {
    down(vm, "stop the VM first")?;
    idle(vm)
}

/// It is down, suspended or runs, and nothing is about to come to it or go.
pub fn snapshot(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    for volume in crate::vms::snapshots::written(vm).filter_map(|id| state.volume(id)) {
        state.pool_supports(volume.pool, PoolFeature::Snapshots)?;
    }
    state.has_complete_disks(vm)?;
    state.unread(vm)?;
    match vm.phase {
        VmPhase::Suspended => idle(vm),
        VmPhase::Stopped
        | VmPhase::Starting
        | VmPhase::Running
        | VmPhase::Paused
        | VmPhase::Stopping
        | VmPhase::Suspending
        | VmPhase::Failed
        | VmPhase::Deleting => {
            plug(vm)?;
            no_plugs(vm)
        }
    }
}

/// The VM is stopped, or from level 3 on running, and has no other operation in progress.
pub fn delete_snapshot(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    if !state.has(Feature::PoolSnapshots) {
        return update(vm);
    }
    plug(vm)?;
    no_plugs(vm)
}

/// The VM is stopped, or from level 4 on running or suspended, and has no operation in progress.
pub fn revert(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    match vm.phase {
        _ if !state.has(Feature::LiveStorage) => update(vm),
        VmPhase::Suspended => idle(vm),
        _ => plug(vm).and_then(|()| no_plugs(vm)),
    }
}

/// The VM's current disks can be cloned: directly, or from level 4 on through a snapshot.
pub fn clone(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    state.has_complete_disks(vm)?;
    let is_live = state.has(Feature::LiveStorage);
    match vm.phase {
        VmPhase::Stopped | VmPhase::Failed => idle(vm),
        VmPhase::Suspended if is_live => idle(vm),
        VmPhase::Running | VmPhase::Paused if is_live => snapshot(state, vm),
        VmPhase::Starting
        | VmPhase::Running
        | VmPhase::Paused
        | VmPhase::Stopping
        | VmPhase::Suspending
        | VmPhase::Suspended
        | VmPhase::Deleting => Err(Refused::wrong_phase(
            format!("VM `{}` is {}", vm.name, word(vm.phase)),
            "clone from a snapshot, or stop the VM first",
        )),
    }
}

/// Nothing is being done about its snapshots, and so about its disks.
pub(crate) fn idle(vm: &VmRecord) -> Result<(), Refused> {
    vm.not_applying()?;
    cold::not_moving(vm)?;
    if vm.migrations.active.is_some() {
        return Err(Refused::wrong_phase(
            format!("VM `{}` is being live-migrated", vm.name),
            "wait for the migration to finish, or cancel it",
        ));
    }
    vm.no_volume_move()?;
    match &vm.snapshots.work {
        None => Ok(()),
        Some(work) => Err(Refused::wrong_phase(
            format!(
                "VM `{}` has an operation in progress on snapshot `{}`",
                vm.name, work.name
            ),
            "wait for the task to finish",
        )),
    }
}

/// It is down, or runs, so that it can be told.
pub fn plug(vm: &VmRecord) -> Result<(), Refused> {
    match vm.phase {
        VmPhase::Stopped | VmPhase::Failed | VmPhase::Running | VmPhase::Paused => idle(vm),
        VmPhase::Suspending | VmPhase::Suspended => on_disk(vm),
        VmPhase::Starting | VmPhase::Stopping | VmPhase::Deleting => Err(Refused::wrong_phase(
            format!("VM `{}` is {}", vm.name, word(vm.phase)),
            "wait until the VM is running or stopped",
        )),
    }
}

/// The VM has no process, and what it has on its host's own disk can be copied.
pub fn change_host(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    if vm.phase != VmPhase::Suspended {
        down(vm, "stop the VM first")?;
    }
    idle(vm)?;
    state.unread(vm)?;
    // The VM's host writes to incomplete volumes even while the VM is stopped.
    state.has_complete_disks(vm)?;
    match state.roams(vm) {
        Err(_) if state.has(Feature::LiveStorage) => cold::can_copy(state, vm),
        roams => roams,
    }
}

/// The VM is stopped, and its snapshots can be deleted with it.
pub fn delete(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    down(vm, "stop the VM first")?;
    idle(vm)?;
    state.unread(vm)?;
    if vm.snapshots.taken.is_empty() {
        return Ok(());
    }
    if state.has(Feature::LiveStorage) {
        return removal::check_volumes_idle(state, vm);
    }
    Err(Refused::in_use(
        format!("VM `{}` has snapshots", vm.name),
        "delete the VM's snapshots first",
    ))
}

fn down(vm: &VmRecord, hint: &str) -> Result<(), Refused> {
    match vm.phase {
        VmPhase::Stopped | VmPhase::Failed => Ok(()),
        VmPhase::Suspending | VmPhase::Suspended => on_disk(vm),
        VmPhase::Starting
        | VmPhase::Running
        | VmPhase::Paused
        | VmPhase::Stopping
        | VmPhase::Deleting => Err(Refused::wrong_phase(
            format!("VM `{}` is {}", vm.name, word(vm.phase)),
            hint,
        )),
    }
}

fn on_disk(vm: &VmRecord) -> Result<(), Refused> {
    let hint = match vm.phase {
        VmPhase::Suspending => "wait for the task to finish",
        _ => "resume the VM first, or power it off to discard its saved state",
    };
    Err(Refused::wrong_phase(
        format!("VM `{}` is {}", vm.name, word(vm.phase)),
        hint,
    ))
}

fn not_up(vm: &VmRecord) -> Refused {
    Refused::wrong_phase(
        format!("VM `{}` is {}", vm.name, word(vm.phase)),
        "start the VM first",
    )
}

fn word(phase: VmPhase) -> &'static str {
    match phase {
        VmPhase::Stopped => "stopped",
        VmPhase::Starting => "starting",
        VmPhase::Running => "running",
        VmPhase::Paused => "paused",
        VmPhase::Stopping => "stopping",
        VmPhase::Suspending => "being suspended",
        VmPhase::Suspended => "suspended",
        VmPhase::Failed => "failed",
        VmPhase::Deleting => "being deleted",
    }
}
