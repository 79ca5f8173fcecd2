//! What a VM or volume can be doing, how the state shows it, and the error that it causes.

use api::ErrorCode;
use api::ids::VmId;
use api::sites::ReplicaRole;
use api::vms::VmPhase;
use api::volumes::VolumePhase;

use super::Rule;
use crate::records::table::Record;
use crate::records::vms::StopMode;
use crate::records::vms::snapshots::written;
use crate::records::volumes::moves::MoveStage;
use crate::records::{Reason, Refused, State, VmRecord, VolumeRecord};

pub(super) const WAIT: &str = "wait for the task to finish";
pub(super) const CHECK: &str = "wait for the volume's task, or check its condition";
pub(super) const START: &str = "start the VM first";
const STOP: &str = "stop the VM first";

macro_rules! activities {
    ($($name:ident: $code:ident, $message:literal, $hint:expr;)*) => {
        /// A phase of a VM or volume, or work in progress on it.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Activity {
            $(#[doc = $message] $name,)*
        }

        impl Activity {
            /// Every activity.
            pub const ALL: &[Self] = &[$(Self::$name),*];
            const ERRORS: &[(ErrorCode, &str, &str)] = &[$((ErrorCode::$code, $message, $hint)),*];
        }
    };
}

// Tasks and conditions store these texts, so all hosts of one cluster level must agree on them.
activities! {
    Stopped: WrongPhase, "VM `{}` is stopped", START;
    Failed: WrongPhase, "VM `{}` is failed", START;
    Starting: WrongPhase, "VM `{}` is starting", STOP;
    Running: WrongPhase, "VM `{}` is running", STOP;
    Paused: WrongPhase, "VM `{}` is paused", STOP;
    Stopping: WrongPhase, "VM `{}` is stopping", STOP;
    Suspending: WrongPhase, "VM `{}` is being suspended", WAIT;
    Suspended: WrongPhase, "VM `{}` is suspended",
        "resume the VM first, or power it off to discard its saved state";
    Deleting: WrongPhase, "VM `{}` is being deleted", STOP;
    Trashed: NotFound, "VM `{}` is in the trash", "restore it with `lqx trash restore`";
    ShuttingDown: WrongPhase, "VM `{}` is already stopping", "wait, or power off the VM";
    PoweringOff: WrongPhase, "VM `{}` is already being powered off", WAIT;
    Reconfiguration: WrongPhase, "VM `{}` is being reconfigured", WAIT;
    HotPlug: WrongPhase, "VM `{}` has a hot-plug operation in progress", WAIT;
    HostMove: WrongPhase, "VM `{}` is being moved to another host",
        "wait for the move to finish, or cancel it";
    Migration: WrongPhase, "VM `{}` is being live-migrated",
        "wait for the migration to finish, or cancel it";
    DiskMove: WrongPhase, "a volume of VM `{}` is being moved", "wait for the move, or cancel it";
    SnapshotTask: WrongPhase, "VM `{}` has an operation in progress on snapshot `{}`", WAIT;
    HardwareRevert: NotReady, "VM `{}` is being reverted to a snapshot",
        "wait for the snapshot task to finish";
    HasSnapshots: InUse, "VM `{}` has snapshots", "delete the VM's snapshots first";
    Capture: WrongPhase, "VM `{}` is being copied to template `{}`", WAIT;
    Cloning: WrongPhase, "VM `{}` is being cloned: volume `{}` is being copied to `{}`",
        "wait for the copy to finish";
    Backup: WrongPhase, "VM `{}` is being backed up", "wait for the backup, or cancel it";
    BackupJob: WrongPhase, "VM `{}` is being backed up",
        "wait for the backup to finish, or cancel the backup";
    Restore: WrongPhase, "VM `{}` is being restored from a backup",
        "wait for the task to finish, or cancel the task";
    IncompleteDisk: WrongPhase, "volume `{}` is still being copied from its source",
        "try again when the copy has finished";

    HandingOver: WrongPhase, "VM `{}` is being failed over to site `{}`",
        "wait for the failover to finish, or cancel it at that site";
    FailedOver: WrongPhase, "VM `{}` was failed over to site `{}`",
        Reason::FailedOver.hint();
    BecomingStandby: WrongPhase, "VM `{}` is becoming a standby for site `{}`",
        Reason::BecomingStandby.hint();
    Standby: WrongPhase, "VM `{}` is a standby for site `{}`",
        Reason::Standby.hint();

    Creation: WrongPhase, "volume `{}` is still being created", WAIT;
    Failure: WrongPhase, "volume `{}` has failed", CHECK;
    Deletion: WrongPhase, "volume `{}` is being deleted", WAIT;
    Resize: WrongPhase, "volume `{}` is being resized", WAIT;
    Task: WrongPhase, "volume `{}` has a running task", WAIT;
    CloneSource: WrongPhase, "volume `{}` is being cloned", "wait for the clone";
    Move: WrongPhase, "volume `{}` is being moved", "wait for the move, or cancel it";
    MoveCleanup: WrongPhase, "volume `{}` still has a second copy from its last move",
        "wait until the copy is removed; its host and both pools must be reachable";
    RestoreTarget: InUse, "volume `{}` is being restored from a backup", WAIT;
    Incomplete: WrongPhase, "volume `{}` is still being copied from its source",
        "try again when the copy has finished";
    Unchecked: NotReady, "volume `{}` has not been checked since a recovery",
        "try again shortly; if this persists, check the pool's condition";
}

impl Activity {
    /// The error about the objects with these names, in the rule's wording if it has its own.
    pub fn refusal(self, rule: Option<&Rule>, names: &[&str]) -> Refused {
        let (code, message, hint) = Self::ERRORS[self as usize];
        let (code, template) = rule.and_then(|it| it.error).unwrap_or((code, message));
        let parts = template.split("{}").zip([""].iter().chain(names));
        let message: String = parts.flat_map(|(text, name)| [*name, text]).collect();
        Refused::new(code, message, rule.and_then(|it| it.hint).unwrap_or(hint))
    }

    /// The reason that goes with the activity's own hint.
    pub(super) fn reason(self) -> Option<Reason> {
        Some(match self {
            Self::FailedOver => Reason::FailedOver,
            Self::BecomingStandby => Reason::BecomingStandby,
            Self::Standby => Reason::Standby,
            Self::Unchecked => Reason::Preparing,
            _ => return None,
        })
    }
}

/// A VM, a volume, or the ID of a replica, whose VM may not exist yet.
pub trait Object {
    /// The names for the activity's error message, if the object has that activity.
    fn detect<'a>(&'a self, state: &'a State, activity: Activity) -> Option<Vec<&'a str>>;
}

impl Object for VmRecord {
    fn detect<'a>(&'a self, state: &'a State, activity: Activity) -> Option<Vec<&'a str>> {
        let (id, name, phase) = (self.id, self.name.as_str(), self.phase);
        let snapshots = &self.snapshots;
        let is_active = match activity {
            Activity::Stopped => phase == VmPhase::Stopped,
            Activity::Failed => phase == VmPhase::Failed,
            Activity::Starting => phase == VmPhase::Starting,
            Activity::Running => phase == VmPhase::Running,
            Activity::Paused => phase == VmPhase::Paused,
            Activity::Stopping => phase == VmPhase::Stopping,
            Activity::Suspending => phase == VmPhase::Suspending,
            Activity::Suspended => phase == VmPhase::Suspended,
            Activity::Deleting => phase == VmPhase::Deleting,
            Activity::Trashed => state.vms.is_trashed(id.0),
            Activity::ShuttingDown => phase == VmPhase::Stopping && !self.restart_after_stop,
            Activity::PoweringOff => phase == VmPhase::Stopping && self.stop? == StopMode::Kill,
            Activity::Reconfiguration => self.applying.is_some(),
            Activity::HotPlug => !self.plugs.is_empty(),
            Activity::HostMove => self.migrations.active?.cold,
            Activity::Migration => !self.migrations.active?.cold,
            Activity::DiskMove => self.moving_volume.is_some(),
            Activity::HardwareRevert => {
                snapshots.planned().is_some() || !snapshots.reverting_to()?.is(self)
            }
            Activity::HasSnapshots => !snapshots.taken.is_empty(),
            Activity::Backup => state.is_backing_up(id),
            Activity::BackupJob => state.backup_jobs().any(|it| it.backs_up() == Some(id)),
            Activity::Restore => state.is_restoring(id),
            Activity::SnapshotTask => {
                return Some(vec![name, snapshots.work.as_ref()?.name.as_str()]);
            }
            Activity::IncompleteDisk => {
                return Some(vec![state.incomplete_volumes(self).next()?.0.name.as_str()]);
            }
            Activity::Capture => {
                let mut all = state.templates();
                let template = all.find(|it| it.capture.as_ref().is_some_and(|it| it.vm == id))?;
                return Some(vec![name, template.name().as_str()]);
            }
            Activity::Cloning => {
                return written(self).find_map(|id| {
                    let volume = state.volume(id)?;
                    let (head, mut copies) = (volume.files.head(), state.copies(id));
                    let copy = copies.find(|it| it.original.is_some_and(|it| it.file == head))?;
                    Some(vec![name, volume.name.as_str(), copy.name.as_str()])
                });
            }
            _ => return self.id.detect(state, activity),
        };
        is_active.then(|| vec![name])
    }
}

impl Object for VmId {
    fn detect<'a>(&'a self, state: &'a State, activity: Activity) -> Option<Vec<&'a str>> {
        let replica = state.replica(*self)?;
        let current = match replica.role {
            ReplicaRole::Source | ReplicaRole::Recovered => return None,
            ReplicaRole::HandingOver => Activity::HandingOver,
            ReplicaRole::FailedOver => Activity::FailedOver,
            ReplicaRole::Saving => Activity::BecomingStandby,
            ReplicaRole::Standby => Activity::Standby,
        };
        let site = state.site(replica.site)?.name.as_str();
        (activity == current).then(|| vec![state.replica_name(replica).as_str(), site])
    }
}

impl Object for VolumeRecord {
    fn detect<'a>(&'a self, state: &'a State, activity: Activity) -> Option<Vec<&'a str>> {
        let is_active = match activity {
            Activity::Creation => self.phase == VolumePhase::Creating,
            Activity::Failure => self.phase == VolumePhase::Failed,
            Activity::Deletion => self.phase == VolumePhase::Deleting,
            Activity::Resize => self.growing_to.is_some(),
            Activity::Task => self.task.is_some(),
            Activity::CloneSource => state.copies(self.id).next().is_some(),
            Activity::Move => self.moving.as_ref()?.stage == MoveStage::Copying,
            Activity::MoveCleanup => self.moving.as_ref()?.stage != MoveStage::Copying,
            Activity::RestoreTarget => state.is_restore_target(self.id),
            Activity::Incomplete => self.on_demand.is_some(),
            Activity::Unchecked => self.is_unseen(),
            _ => false,
        };
        is_active.then(|| vec![self.name.as_str()])
    }
}
