//! Renames and reconfigures objects that hosts below level 4 cannot change.

use api::ids::{ImageId, JoinTokenId, NetworkId, PoolId, TaskId, VmId, VolumeId};
use api::images::{ImagePhase, ImageUpdate};
use api::names::Name;
use api::networks::NetworkUpdate;
use api::pools::PoolUpdate;
use api::projects::ObjectKind;
use api::risks::RiskUpdate;
use api::snapshots::{SnapshotCreate, SnapshotRevert, SnapshotUpdate};
use api::tasks::TaskKind;
use api::units::{Mib, Millis};
use api::users::Secret;
use api::volumes::{VolumePhase, VolumeUpdate};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::vms::apply::pending::{self, PendingChange};
use crate::records::hosts::JoinTokenRecord;
use crate::records::{Feature, Outcome, Refused, State};
use crate::rules::conflicts::Operation;
use crate::rules::hosts;
use crate::transitions::vms::{self, snapshot_labels};
use crate::transitions::{Step, images, joining, networks, pools, volumes};

/// A change to an object's name or settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The variants' descriptions cover their fields.
#[allow(clippy::large_enum_variant)] // Edits are rare and short-lived.
pub enum Edit {
    /// Renames or reconfigures a network.
    Network {
        id: NetworkId,
        update: NetworkUpdate,
    },
    /// Renames or reconfigures a pool.
    Pool { id: PoolId, update: PoolUpdate },
    /// Renames an image.
    Image { id: ImageId, update: ImageUpdate },
    /// Renames or describes a snapshot.
    Snapshot {
        vm: VmId,
        name: Name,
        update: SnapshotUpdate,
    },
    /// Takes a snapshot that has a description.
    SnapshotTake {
        vm: VmId,
        task: TaskId,
        spec: SnapshotCreate,
    },
    /// Reverts to a snapshot for a caller who may configure the VM.
    SnapshotRevert {
        vm: VmId,
        task: TaskId,
        name: Name,
        spec: SnapshotRevert,
    },
    /// Brings a VM to a desired configuration.
    VmApply(Box<vms::apply::Request>),
    /// Stores or discards changes for a VM's next start.
    VmPending { vm: VmId, change: PendingChange },
    /// Sets or removes a VM's guestinfo.
    Guestinfo {
        vm: VmId,
        update: api::guestinfo::GuestinfoUpdate,
    },
    /// Dismisses risks of a VM, or reports them again.
    Risks { vm: VmId, update: RiskUpdate },
    /// Creates a join token that admits witnesses.
    WitnessToken {
        id: JoinTokenId,
        hash: Secret,
        uses: u32,
        expires_at: Millis,
    },
}

impl Edit {
    /// The ID of the object that changes.
    pub fn subject(&self) -> Uuid {
        match self {
            Self::Network { id, .. } => id.0,
            Self::Pool { id, .. } => id.0,
            Self::Image { id, .. } => id.0,
            Self::WitnessToken { id, .. } => id.0,
            Self::VmApply(request) => request.vm.0,
            Self::Risks { vm, .. } => vm.0,
            Self::VmPending { vm, .. } | Self::Guestinfo { vm, .. } => vm.0,
            Self::Snapshot { vm, .. }
            | Self::SnapshotTake { vm, .. }
            | Self::SnapshotRevert { vm, .. } => vm.0,
        }
    }
}

impl State {
    /// The revision to store in a record that has none below level 4.
    pub(crate) fn settings_revision(&self) -> u64 {
        match self.has(Feature::Edits) {
            true => self.revision,
            false => 0,
        }
    }
}

pub(crate) fn apply(step: &mut Step<'_>, edit: &Edit) -> Result<Outcome, Refused> {
    match edit {
        Edit::Network { id, update } => networks::update::apply(step, *id, update)?,
        Edit::Pool { id, update } => pools::update::apply(step, *id, update)?,
        Edit::Image { id, update } => image(step, *id, update)?,
        Edit::Snapshot { vm, name, update } => snapshot_labels::update(step, *vm, name, update)?,
        Edit::WitnessToken {
            id,
            hash,
            uses,
            expires_at,
        } => {
            hosts::check_witness_limit(step.state)?;
            let token = JoinTokenRecord {
                witness: true,
                ..JoinTokenRecord::new(*id, hash, *uses, step.at, *expires_at)
            };
            return joining::token_create(step, token);
        }
        Edit::Guestinfo { vm, update } => vms::guestinfo::update(step, *vm, update)?,
        Edit::Risks { vm, update } => risks(step, *vm, update)?,
        Edit::VmApply(request) => return vms::apply::apply(step, request),
        Edit::VmPending { vm, change } => {
            step.all_or_nothing(|step| pending::change(step, *vm, change))?
        }
        Edit::SnapshotRevert {
            vm,
            task,
            name,
            spec,
        } => {
            let act = crate::records::vms::snapshots::SnapshotAct::Revert;
            return vms::snapshots::request(
                step,
                *vm,
                *task,
                act,
                name,
                (false, false),
                Some(*spec),
            );
        }
        Edit::SnapshotTake { vm, task, spec } => {
            return snapshot_labels::take(step, *vm, *task, spec, None);
        }
    }
    Ok(Outcome::object(edit.subject()))
}

/// Refuses a name that another object has in the same project, or among the shared objects.
pub(crate) fn check_name(
    state: &State,
    kind: ObjectKind,
    id: Uuid,
    name: &Name,
) -> Result<(), Refused> {
    let object = state.object(kind, id);
    let object = object.ok_or_else(|| Refused::not_found(kind.noun(), id))?;
    let shared = (state.shared_object_named(kind, name)).filter(|_| object.shared);
    let namesakes = [state.object_named(kind, object.project, name), shared];
    match namesakes.into_iter().flatten().any(|other| other != id) {
        true => Err(Refused::exists(kind.noun(), name)),
        false => Ok(()),
    }
}

pub(crate) fn being_deleted(noun: &str, name: &Name) -> Refused {
    Refused::wrong_phase(
        format!("{noun} `{name}` is being deleted"),
        "wait for the task to finish",
    )
}

fn image(step: &mut Step<'_>, id: ImageId, update: &ImageUpdate) -> Result<(), Refused> {
    let mut image = images::get(step, id)?;
    Refused::if_changed("image", &image.name, update.revision, image.revision)?;
    if image.phase == ImagePhase::Deleting {
        return Err(being_deleted("image", &image.name));
    }
    if let Some(name) = &update.name {
        check_name(step.state, ObjectKind::Image, id.0, name)?;
        image.name = name.clone();
        step.put_image(image);
    }
    Ok(())
}

fn risks(step: &mut Step<'_>, id: VmId, update: &RiskUpdate) -> Result<(), Refused> {
    let mut vm = vms::life::get(step, id)?;
    step.state.permits(Operation::ChangeLive, &vm)?;
    if update.dismiss.iter().any(|it| update.restore.contains(it)) {
        let message = "the request both dismisses and restores a risk";
        return Err(Refused::invalid(message, "name each risk in one list only"));
    }
    vm.dismissed_risks.retain(|it| !update.restore.contains(it));
    for kind in &update.dismiss {
        if !vm.dismissed_risks.contains(kind) {
            vm.dismissed_risks.push(*kind);
        }
    }
    if step.state.vm(id) != Some(&vm) {
        step.put_vm(vm);
    }
    Ok(())
}

/// Renames, grows or accepts a volume. Without growth, the task succeeds at once.
pub(crate) fn volume(
    step: &mut Step<'_>,
    id: VolumeId,
    task: TaskId,
    update: &VolumeUpdate,
) -> Result<Outcome, Refused> {
    if !step.state.has(Feature::Edits) {
        return volumes::grow(step, id, task, update);
    }
    let old = volumes::get(step, id)?;
    Refused::if_changed("volume", &old.name, update.revision, old.revision)?;
    if old.phase == VolumePhase::Deleting {
        return Err(being_deleted("volume", &old.name));
    }
    if let Some(name) = &update.name {
        check_name(step.state, ObjectKind::Volume, id.0, name)?;
    }
    let mut accepted = old.clone();
    if update.accept_incomplete {
        volumes::held::accept(step.state, &mut accepted, task)?;
    }
    let outcome = match old.task.filter(|_| old.growing_to == Some(update.size)) {
        Some(growth) => Outcome::task(id.0, growth),
        None if update.size == Mib(0) || update.size == old.size => {
            // A request with only a size asks for growth, even if there is nothing to do.
            let kind = match update.name {
                Some(_) => TaskKind::VolumeUpdate,
                None if update.accept_incomplete => TaskKind::VolumeUpdate,
                None => TaskKind::VolumeGrow,
            };
            step.task_begin(task, kind, id.0)?;
            step.task_succeeded(task);
            if accepted != old {
                step.put_volume(accepted);
            }
            Outcome::task(id.0, task)
        }
        None => volumes::grow(step, id, task, update)?,
    };
    if let Some(name) = &update.name {
        let mut volume = volumes::get(step, id)?;
        volume.name = name.clone();
        step.put_volume(volume);
    }
    Ok(outcome)
}
