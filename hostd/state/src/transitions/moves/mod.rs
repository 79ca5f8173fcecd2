//! Moves a volume between a host's local storage and shared pools.
//!
//! ```text
//!   request ─► Copying ──synchronized──► Committed ──old copy removed──► done
//!               │  ▲ another attempt
//!               └──┴────failed, cancelled──► Aborted ──new copy removed──► done
//! ```
//! The volume's pool changes in the log entry that commits the move. Until then the old copy holds
//! every write, and from [`MoveReport::Synchronized`] on the new copy does too.
//!
//! A report can be applied long after it was sent. The host therefore disturbs a copy only after it
//! has seen a new attempt or the abort in the state, both of which void the earlier reports.

mod keys;
mod layers;
pub mod mark;
mod queue;

use api::FaultCode;
use api::folders::VolumeKind;
use api::ids::{HostId, PoolId, TaskId, VolumeId};
use api::pools::Fencing;
use api::tasks::TaskKind;
use api::units::Percent;
use api::vms::VmPhase;
use api::volumes::{VolumeMove, VolumePhase};
use serde::{Deserialize, Serialize};

use crate::records::encryption::KeyOwner;
use crate::records::space::Storage;
use crate::records::volumes::moves::{Attempt, Move, MoveStage, VmFilesLocation};
use crate::records::{
    Fault, Feature, HostRecord, Outcome, Reason, Refused, State, VmRecord, VolumeRecord,
};
use crate::rules::conflicts::{Activity, Operation};
use crate::rules::volumes::Target;
use crate::rules::{self, legacy};
use crate::transitions::pools::luns::{self, LunChoice};
use crate::transitions::pools::{self};
use crate::transitions::{Step, volumes};

/// The copy starts over when the VM or the daemon restarts, but not forever.
const ATTEMPTS_MAX: u32 = 5;

/// What a host reports about a move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum MoveReport {
    /// The host wants to start the attempt with this number.
    Starting(u32),
    /// The copy has progressed.
    Progress(Percent),
    /// The copy of this attempt is complete and durable, and receives every further write.
    Synchronized(u32),
    /// Likewise, and the running VM's firmware state is copied and stays closed.
    SynchronizedWithFirmware(u32),
    /// The volume cannot be copied.
    Failed(Fault),
    /// The copy that is not the volume has been removed.
    CleanedUp,
}

/// Refuses to delete a pool that a move or a migration needs, or in which a move has left the
/// files of a VM outside the trash.
pub(crate) fn check_pool_unused(state: &State, pool: PoolId) -> Result<(), Refused> {
    let arrives = |it: &Move| it.stage == MoveStage::Copying && it.to == Some(pool);
    let mut arriving = state
        .volumes()
        .filter(|it| it.moving.as_ref().is_some_and(arrives));
    arriving.try_for_each(|it| state.permits(Operation::ReleasePool, it))?;
    let mut migrating = state.migrating_vms();
    if let Some(vm) = migrating.find(|vm| vm.migrations.active.and_then(|it| it.pool) == Some(pool))
    {
        return Err(Refused::in_use(
            format!("VM `{}` is migrating to the pool", vm.name),
            "wait for the migration, or cancel it",
        ));
    }
    (state.vms()).try_for_each(|vm| state.no_stray_state(vm, |it| it.pool() == Some(pool)))?;
    match state
        .live_vms()
        .find(|vm| state.home_pool(vm) == Some(pool))
    {
        None => Ok(()),
        Some(vm) => Err(Refused::in_use(
            format!(
                "the pool holds the UEFI variables and TPM state of VM `{}`",
                vm.name
            ),
            match state.has(Feature::LiveFirmware) {
                true => "move the VM's first disk, or evacuate the pool",
                false => "stop the VM and move its first disk, or evacuate the pool",
            },
        )),
    }
}

/// Checks that a volume can move, and returns its VM.
fn movable<'s>(state: &'s State, volume: &VolumeRecord) -> Result<Option<&'s VmRecord>, Refused> {
    let is = |what: &str| format!("volume `{}` is {what}", volume.name);
    let first = [Activity::Move, Activity::MoveCleanup, Activity::Unchecked];
    state.permits_during(Operation::MoveVolume, volume, &first)?;
    state.permits_during(Operation::MoveVolume, volume, Activity::NOT_READY)?;
    if volume.kind == VolumeKind::Folder {
        return Err(Refused::invalid(
            is("a shared folder, which must be on local storage"),
            "copy its files from within a guest",
        ));
    }
    if !state.has(Feature::Flattening) {
        legacy::check_flat(volume)?;
    }
    state.permits(Operation::MoveVolume, volume)?;
    let mut users = state.usage.volumes.get(&volume.id).into_iter().flatten();
    let vm = users.next().and_then(|vm| state.vm(*vm));
    if users.next().is_some() {
        return Err(Refused::in_use(
            is("attached to several VMs"),
            "detach the volume from all VMs but one",
        ));
    }
    if let Some(vm) = vm {
        state.permits(Operation::MoveVolume, vm)?;
        let moving = state.usage.moving.get(&vm.id).into_iter().flatten();
        moving
            .filter_map(|id| state.volume(*id))
            .filter(|_| vm.moving_volume.is_none())
            .try_for_each(|it| state.permits(Operation::MoveSibling, it))?;
    }
    Ok(vm)
}

/// Whether the VM is suspended, and all hosts can move its saved memory with its other files.
fn moves_suspended(state: &State, vm: &VmRecord) -> bool {
    vm.phase == VmPhase::Suspended && state.has(Feature::Flattening)
}

pub(crate) fn has_files_open(vm: &VmRecord) -> bool {
    vm.is_up() && (vm.tpm || vm.uses_uefi())
}

/// Requests a move.
pub(crate) fn begin(
    step: &mut Step<'_>,
    id: VolumeId,
    task: TaskId,
    spec: &VolumeMove,
) -> Result<Outcome, Refused> {
    let mut volume = volumes::get(step, id)?;
    let state = &*step.state;
    let vm = movable(state, &volume)?;
    let to = spec.pool.as_ref().map(|pool| pools::open(state, pool));
    let (from, to) = (volume.pool, to.transpose()?.map(|pool| pool.id));
    let pool_host = to
        .and_then(|id| state.pool(id)?.kind.host())
        .filter(|_| state.is_shared(&volume));
    let own_host = pool_host.unwrap_or(volume.host);
    // A deleted VM lets go of a volume that its host could not move like a detached one.
    let is_kept = state.deleted_user(id).is_some() && !state.is_trashed(id.0);
    let is_released = is_kept
        && vm.is_some_and(|vm| {
            let is_up = state.host(vm.host).is_some_and(HostRecord::is_up);
            vm.host != own_host && (to.is_none() || pool_host.is_some() || !is_up)
        });
    if is_released {
        state.check_release(&volume)?;
    }
    let vm = vm.filter(|_| !is_released);
    let first_of = vm.filter(|vm| vm.disks.first().is_some_and(|disk| disk.volume == id));
    let home = first_of
        .map(|vm| state.home_pool(vm))
        .filter(|home| *home != state.state_pool(to));
    if let Some(vm) = first_of {
        state.no_stray_state(vm, |it| it == Storage::of(state.state_pool(to), vm.host))?;
    }
    let key = keys::requested(state, &volume, to, spec)?;
    let target = Target { pool: to, key };
    if !target.copies(&volume) {
        let Some(vm) = vm.filter(|_| home.is_some()) else {
            let (what, hint) = match spec.encrypted {
                None => ("already stored there", "choose another pool"),
                Some(true) => ("already encrypted", "to replace its key, use `--rekey`"),
                Some(false) => ("not encrypted", "to move it, choose another pool"),
            };
            return Err(Refused::invalid(
                format!("volume `{}` is {what}", volume.name),
                hint,
            ));
        };
        if has_files_open(vm) && !state.has(Feature::LiveFirmware) {
            state.files_in_place(vm)?;
        }
    }
    if !state.has(Feature::Flattening) && state.has_snapshots(&volume) {
        rules::volumes::keeps_layers(state, &volume, target)?;
    }
    let bound = luns::bind(
        state,
        to.filter(|_| from != to),
        id,
        LunChoice::Exactly(volume.size),
    )?;
    let host = vm.map_or(own_host, |vm| vm.host);
    if !state.host(host).is_some_and(HostRecord::is_up) {
        return Err(Refused::not_ready(
            format!("the host of volume `{}` is unreachable", volume.name),
            "wait until the host is online",
        ));
    }
    let mut pools = [from, to, home.flatten()]
        .into_iter()
        .filter_map(|pool| state.pool(pool?));
    pools.try_for_each(|pool| pool.ready_on(state, host))?;
    let need = target
        .copies(&volume)
        .then(|| (to, layers::need(state, &volume, target)));
    state.check_space(host, need)?;
    state.no_other_copy(id, Storage::of(to, host))?;
    if !spec.drop_snapshots {
        let merge = || state.check_release(&volume).err().filter(|_| is_kept);
        layers::keeps_snapshots(state, &volume, target).map_err(|it| merge().unwrap_or(it))?;
    }
    layers::may_drop_snapshots(step, &volume, target)?;
    let (vm_id, vm, since) = (vm.map(|vm| vm.id), vm.cloned(), step.at);
    step.task_begin(task, TaskKind::VolumeMove, id.0)?;
    if let Some((pool, _)) = bound {
        step.put_pool(pool);
    }
    if is_released {
        super::trash::kept::let_go(step, id);
    }
    volume.task = Some(task);
    volume.moving = Some(Move {
        task,
        host,
        from,
        to,
        vm: vm_id,
        vm_files: home.map(|pool| VmFilesLocation { pool, since }),
        stage: MoveStage::Copying,
        attempt: Attempt::default(),
    });
    step.put_volume(volume);
    if let Some(mut vm) = vm {
        vm.moving_volume.get_or_insert(id);
        step.put_vm(vm);
    }
    keys::begin(step, id, vm_id, key);
    Ok(Outcome::task(id.0, task))
}

/// Cancels a move that is not committed yet.
pub(crate) fn cancel(step: &mut Step<'_>, id: VolumeId) -> Result<Outcome, Refused> {
    let volume = volumes::get(step, id)?;
    if volume.moving.as_ref().map(|it| it.stage) != Some(MoveStage::Copying) {
        return Err(Refused::wrong_phase(
            format!("volume `{}` has no move that can be cancelled", volume.name),
            "to undo a completed move, move the volume back",
        ));
    }
    let task = volume.moving.as_ref().map(|it| it.task);
    if let Some(task) = task.filter(|_| step.state.has(Feature::ExclusiveTasks)) {
        step.task_cancelling(task, true);
    }
    conclude(step, id, &cancellation(step.state));
    Ok(Outcome::object(id.0))
}

pub(crate) fn cancellation(state: &State) -> Fault {
    Fault {
        reason: Reason::Cancelled.stored(state),
        ..interrupted("the move was cancelled")
    }
}

fn interrupted(cause: &str) -> Fault {
    Fault::new(
        FaultCode::WrongPhase,
        cause,
        "the volume stays where it was; repeat the move if needed",
    )
}

/// Applies a report. Reports about an earlier move, attempt or stage are ignored.
pub(crate) fn observed(
    step: &mut Step<'_>,
    id: VolumeId,
    task: TaskId,
    report: &MoveReport,
) -> Result<Outcome, Refused> {
    let mut volume = volumes::get(step, id)?;
    let Some(moving) = volume.moving.as_mut().filter(|it| it.task == task) else {
        return Ok(Outcome::object(id.0));
    };
    let vm = moving.vm.and_then(|vm| step.state.vm(vm)).cloned();
    let generation = vm.as_ref().map(|vm| vm.generation);
    let (phase, attempt) = (vm.as_ref().map(|vm| vm.phase), moving.attempt);
    let left = vm.as_ref().is_some_and(|vm| {
        // A live attempt began before the memory was saved, and does not copy it.
        let copies_memory = moves_suspended(step.state, vm) && !attempt.live;
        vm.host != moving.host || (vm.state_on_disk().is_some() && !copies_memory)
    });
    match report {
        MoveReport::CleanedUp if moving.stage != MoveStage::Copying => forget(step, id),
        _ if moving.stage != MoveStage::Copying => {}
        MoveReport::Failed(fault) => conclude(step, id, fault),
        _ if left || volume.phase != VolumePhase::Ready => {
            conclude(
                step,
                id,
                &interrupted("the volume failed, or its VM left the host"),
            );
        }
        _ if keys::is_forbidden(step.state, id, moving.to) => {
            let cause = "the destination or the volume's project now requires encryption";
            conclude(step, id, &interrupted(cause));
        }
        MoveReport::Progress(percent) => step.task_progress(task, *percent),
        MoveReport::Starting(_) if step.state.is_move_queued(id) => {}
        MoveReport::Starting(number) if *number == attempt.number + 1 => {
            if *number > ATTEMPTS_MAX {
                conclude(
                    step,
                    id,
                    &interrupted("the VM or its host restarted too often during the move"),
                );
            } else if !matches!(phase, Some(VmPhase::Starting | VmPhase::Stopping)) {
                let is_open = vm.as_ref().is_some_and(has_files_open);
                moving.attempt = Attempt {
                    number: *number,
                    generation,
                    live: vm.as_ref().is_some_and(VmRecord::is_up),
                    copies_vm_files: moving.vm_files.is_some() && !is_open,
                    closes_firmware: moving.vm_files.is_some()
                        && is_open
                        && step.state.has(Feature::LiveFirmware),
                };
                step.put_volume(volume);
            }
        }
        MoveReport::Synchronized(number @ 1..)
        | MoveReport::SynchronizedWithFirmware(number @ 1..)
            if (*number, generation) == (attempt.number, attempt.generation) =>
        {
            moving.stage = MoveStage::Committed;
            moving.attempt.copies_vm_files |= attempt.closes_firmware
                && matches!(report, MoveReport::SynchronizedWithFirmware(_));
            let moving = moving.clone();
            commit(step, volume, vm, &moving);
        }
        MoveReport::Starting(_)
        | MoveReport::Synchronized(_)
        | MoveReport::SynchronizedWithFirmware(_)
        | MoveReport::CleanedUp => {}
    }
    Ok(Outcome::object(id.0))
}

fn commit(step: &mut Step<'_>, mut volume: VolumeRecord, mut vm: Option<VmRecord>, moving: &Move) {
    layers::commit(step.state, &mut volume, vm.as_mut(), moving.to);
    let id = volume.id;
    keys::commit(step, id, moving);
    if let Some(mut pool) = moving.from.and_then(|it| step.state.pool(it)).cloned()
        && step.state.has(Feature::PoolChecks)
    {
        pool.vacated_at = Some(step.at);
        step.put_pool(pool);
    }
    (volume.pool, volume.host) = (moving.to, moving.host);
    step.put_volume(volume);
    step.touch_pool(moving.from);
    step.touch_pool(moving.to);
    let Some(mut vm) = vm else { return };
    if vm.disks.first().is_some_and(|disk| disk.volume == id) {
        let left = moving.vm_files.filter(|_| !moving.attempt.copies_vm_files);
        // A stored location may be the only sign that the VM has files.
        let stored = (vm.files_location).filter(|_| step.state.has(Feature::FilesLocation));
        let pool = step.state.state_pool(moving.to);
        vm.files_location = left.or(stored.map(|it| VmFilesLocation { pool, ..it }));
    }
    // No other host can start a VM with a local disk. A running VM never gains a lease.
    vm.leased &= moving.to.is_some();
    if step.state.pool_properties(moving.to).fencing != Fencing::FileLocks {
        vm.leased &= step.state.roams(&vm).is_ok() && step.state.can_fence(&vm);
    }
    step.put_relocated_vm(vm);
}

/// Ends the task and frees the VM. A move that is not committed is aborted with `fault`.
fn conclude(step: &mut Step<'_>, id: VolumeId, fault: &Fault) {
    let Some(mut volume) = step.state.volume(id).cloned() else {
        return;
    };
    let Some(moving) = &mut volume.moving else {
        return;
    };
    if moving.stage == MoveStage::Committed {
        let drops = (moving.vm).filter(|it| step.state.usage.snapshot_cleanup.contains(it));
        step.task_settles(moving.task, Vec::from_iter(drops.map(|it| it.0)));
    } else {
        moving.stage = MoveStage::Aborted;
        match step.state.task(moving.task).is_some_and(|it| it.cancelling) {
            true => step.task_settles(moving.task, vec![id.0]),
            false => step.task_failed(moving.task, fault.error()),
        }
    }
    let vm = moving.vm.and_then(|vm| step.state.vm(vm)).cloned();
    volume.task = None;
    step.put_volume(volume);
    if let Some(mut vm) = vm.filter(|vm| vm.moving_volume == Some(id)) {
        vm.moving_volume = queue::next(step.state, vm.id);
        step.put_vm(vm);
    }
}

/// Ends a move, whether or not the second copy has been removed.
fn forget(step: &mut Step<'_>, id: VolumeId) {
    conclude(
        step,
        id,
        &interrupted("the host was removed, or the cluster was recovered"),
    );
    step.forget_key_of(KeyOwner::MoveTarget(id));
    if let Some(mut volume) = step.state.volume(id).cloned() {
        volume.moving = None;
        step.put_volume(volume);
    }
}

fn select(state: &State, wanted: impl Fn(&Move) -> bool) -> Vec<VolumeId> {
    let volumes = state
        .volumes()
        .filter(|it| it.moving.as_ref().is_some_and(&wanted));
    volumes.map(|volume| volume.id).collect()
}

/// Ends the tasks of an unreachable host, which cleans up when it returns.
pub(crate) fn host_unreachable(step: &mut Step<'_>, host: HostId) {
    for id in select(step.state, |it| it.host == host) {
        conclude(step, id, &interrupted("the host became unreachable"));
    }
}

/// Drops a host's moves and keeps both copies. Used when the host is removed, and after a cluster
/// recovery, when the state may be too old to say which copy is the volume.
pub(crate) fn abandon(step: &mut Step<'_>, host: HostId) {
    for id in select(step.state, |it| it.host == host) {
        forget(step, id);
    }
}
