//! What keeps a pool from being deleted, and the move that takes each part out.
//!
//! The trash moves like everything else.
//!
//! Templates need no move: their images are stored on hosts. A pool holds only the base of their
//! linked clones, which is removed with the last clone.

use api::ErrorCode;
use api::ids::{PoolId, TaskId, VmId, VolumeId};
use api::names::Ref;
use api::volumes::{VolumeMove, VolumePhase};
use uuid::Uuid;

use crate::records::volumes::moves::Move;
use crate::records::{Feature, Refused, State, VmRecord, VolumeRecord};
use crate::rules::conflicts::{Object, Operation};
use crate::rules::survey::UNKNOWN_DATA;
use crate::transitions::{Step, moves};

pub(crate) struct Content {
    pub(crate) object: Uuid,
    pub(crate) description: String,
    pub(crate) route: Result<Route, Obstacle>,
}

/// A volume move. VM state follows a move of the VM's first disk to the pool that it is in.
#[derive(Clone, Copy)]
pub(crate) struct Route {
    pub(crate) volume: VolumeId,
    to: Option<PoolId>,
}

pub(crate) enum Obstacle {
    /// Ends when another operation does, or when a host or pool returns.
    Delay(Refused),
    /// Needs an administrator.
    Blocker(Refused),
}

impl Route {
    pub(crate) fn begin(
        self,
        step: &mut Step<'_>,
        task: TaskId,
        drop_snapshots: bool,
    ) -> Result<(), Obstacle> {
        let spec = VolumeMove {
            pool: self.to.map(|pool| Ref::Id(pool.0)),
            drop_snapshots,
            ..Default::default()
        };
        // The evacuation's request was checked, and the present command may be anybody's.
        let no_destroy = std::mem::take(&mut step.restrictions.no_destroy);
        let begun = moves::begin(step, self.volume, task, &spec);
        step.restrictions.no_destroy = no_destroy;
        begun.map(drop).map_err(|why| match why.code {
            ErrorCode::NotReady | ErrorCode::WrongPhase => Obstacle::Delay(why),
            _ => Obstacle::Blocker(why),
        })
    }
}

/// The volumes that are in the pool, or whose move has a copy there.
pub(crate) fn volumes(state: &State, pool: PoolId, to: PoolId) -> Vec<Content> {
    let content = |volume| of_volume(state, pool, to, volume);
    state.volumes().filter_map(content).collect()
}

/// The VM state that moves with none of the [`volumes`], the pools that depend on the pool, and
/// the volumes that a survey has found.
pub(crate) fn others(state: &State, pool: PoolId) -> Vec<Content> {
    let mut contents: Vec<_> = state
        .vms()
        .filter_map(|vm| of_vm(state, pool, vm))
        .collect();
    for other in state.pools() {
        if other.id != pool && state.state_pool(Some(other.id)) == Some(pool) {
            contents.push(Content {
                object: other.id.0,
                description: format!("the VM state of pool `{}`", other.name),
                route: blocked(
                    "the state pool of an iSCSI pool cannot change",
                    "evacuate and delete the iSCSI pool",
                ),
            });
        }
    }
    contents.extend(
        (state.unknown_volumes_in(pool).into_iter()).map(|(id, found)| Content {
            object: id.0,
            description: format!("the unknown volume `{found}`"),
            route: blocked("the cluster does not use this data", UNKNOWN_DATA),
        }),
    );
    contents
}

/// The VM state that would stay in the pool even if `volume`, the VM's first disk, could move.
pub(crate) fn open_vm_state(state: &State, pool: PoolId, volume: VolumeId) -> Option<Content> {
    let vm = vm_of(state, volume)?;
    let follows = vm.disks.first()?.volume == volume && state.home_pool(vm) == Some(pool);
    (follows && moves::has_files_open(vm) && !state.has(Feature::LiveFirmware)).then(|| Content {
        object: vm.id.0,
        description: format!("the state of VM `{}`", vm.name),
        route: blocked(
            "UEFI variables and TPM state cannot move while the VM runs",
            "stop or suspend the VM",
        ),
    })
}

/// The entry of a volume in [`volumes`], or of a VM in [`others`].
pub(super) fn find(state: &State, pool: PoolId, to: PoolId, object: Uuid) -> Option<Content> {
    match state.volume(VolumeId(object)) {
        Some(volume) => of_volume(state, pool, to, volume),
        None => of_vm(state, pool, state.vm(VmId(object))?),
    }
}

fn of_volume(state: &State, pool: PoolId, to: PoolId, volume: &VolumeRecord) -> Option<Content> {
    occupies(volume, pool).then(|| Content {
        object: volume.id.0,
        description: format!("volume `{}`{}", volume.name, state.trash_label(volume.id.0)),
        route: route(state, volume, Some(to)),
    })
}

fn of_vm(state: &State, pool: PoolId, vm: &VmRecord) -> Option<Content> {
    if state.home_pool(vm) != Some(pool) {
        return None;
    }
    let route = match vm.disks.first().and_then(|disk| state.volume(disk.volume)) {
        Some(first) if occupies(first, pool) => return None,
        Some(first) if state.state_pool(first.pool) == Some(pool) => blocked(
            "the pool of the VM's first disk keeps its VM state here",
            "move that disk to another pool",
        ),
        Some(first) => route(state, first, first.pool),
        None if state.is_trashed(vm.id.0) => blocked(
            "the VM has no disk",
            "restore the VM and attach a disk, or purge the VM",
        ),
        None => blocked("the VM has no disk", "attach a disk, or delete the VM"),
    };
    Some(Content {
        object: vm.id.0,
        description: format!(
            "the state of VM `{}`{}",
            vm.name,
            state.trash_label(vm.id.0)
        ),
        route,
    })
}

fn occupies(volume: &VolumeRecord, pool: PoolId) -> bool {
    let has_copy = |it: &Move| {
        [it.from, it.to, it.vm_files.and_then(|files| files.pool)].contains(&Some(pool))
    };
    volume.pool == Some(pool) || volume.moving.as_ref().is_some_and(has_copy)
}

fn vm_of(state: &State, volume: VolumeId) -> Option<&VmRecord> {
    state.vm(*state.usage.volumes.get(&volume)?.first()?)
}

/// Finds the obstacles that a move does not check, or that its error code makes look temporary.
fn route(state: &State, volume: &VolumeRecord, to: Option<PoolId>) -> Result<Route, Obstacle> {
    let wait_for = |object: &dyn Object| state.ready_for(Operation::Evacuate, object);
    wait_for(volume).map_err(Obstacle::Delay)?;
    if volume.phase == VolumePhase::Failed {
        return blocked("the volume has failed", "check its condition, or delete it");
    }
    let vm = vm_of(state, volume.id);
    let bound_to = (!state.is_shared(volume)).then_some(volume.host);
    let host = vm.map(|vm| vm.host).or(bound_to);
    let owner = to.and_then(|id| state.pool(id)?.kind.host());
    if host.zip(owner).is_some_and(|(host, owner)| host != owner) {
        return blocked(
            "the destination is on another host",
            "migrate the VM to that host, or choose a shared pool",
        );
    }
    if let Some(vm) = vm {
        wait_for(vm).map_err(Obstacle::Delay)?;
        (state.ready_for(Operation::MoveVolume, vm)).map_err(Obstacle::Delay)?;
    }
    let volume = volume.id;
    Ok(Route { volume, to })
}

fn blocked(message: &str, hint: &str) -> Result<Route, Obstacle> {
    Err(Obstacle::Blocker(Refused::invalid(message, hint)))
}
