//! The table of conflicts, from which `docs/operating/conflicts.md` is generated.
//!
//! Hosts of one cluster level must decide alike. To change a released cell, put a rule with
//! `since` in front of its row, or end the old rule with `before`.

use api::ErrorCode::{self, InUse, NotReady, WrongPhase};

use super::Activity::{self, *};
use super::activities::{CHECK, START, WAIT};
use super::{Rule, Verdict};
use crate::records::Feature::{
    self, ExclusiveTasks, Flattening, LiveStorage, PoolSnapshots, WholeSnapshots,
};

macro_rules! operations {
    ($($name:ident $title:literal: $($rule:expr),+;)*) => {
        /// A row of the table.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Operation {
            $(#[doc = $title] $name,)*
        }

        impl Operation {
            /// Every operation, with its title in the manual.
            pub const ALL: &[(Self, &str)] = &[$((Self::$name, $title)),*];

            pub(super) fn rules(self) -> &'static [Rule] {
                const ROWS: &[&[Rule]] = &[$(&[$($rule),+]),*];
                ROWS[self as usize]
            }
        }
    };
}

operations! {
    Change "Any request that changes, copies or deletes a VM": REPLICA;
    Run "Any request that runs a VM": REPLICA, FAILED_OVER;
    Start "Start or resume a VM":
        REVERTING, SUSPENDING, STARTED, RELOCATING, COPYING, UNCHECKED;
    Boot "Any start, including automatic starts":
        TRASHED, REVERTING, SUSPENDING, STARTED, REPLICA, FAILED_OVER, RESTORING;
    Continue "Resume a VM after a snapshot or revert": COPYING, UNCHECKED;
    Launch "Launch the process of a starting VM": COPYING.waits();
    Stop "Shut down a VM":
        DISMISSED, ALREADY_OFF, OFF, ASLEEP, refuse(&[ShuttingDown], "It is already in progress");
    Kill "Power off a VM":
        DISMISSED, ALREADY_OFF, OFF, refuse(&[PoweringOff], "It is already in progress");
    Reboot "Reboot a VM": OFF, ASLEEP, NOT_UP;
    Suspend "Suspend a VM, or take a memory snapshot": OFF, ASLEEP, NOT_UP, PLUGGING, BUSY, FILLING;
    Delete "Delete a VM": ON, UNSAVED, BUSY, COPYING, SNAPSHOTS.before(LiveStorage);
    DeleteDisks "Delete a VM with its volumes or snapshots":
        MOVING, WORKING.error(WrongPhase, "volume `{}` is being created, resized or cloned");
    Transfer "Move a VM or volume to another project": RESTORING, RECONFIGURING, RESTORE_TARGET;

    Update "Change hardware that cannot be hot-plugged": ON, SAVED, BUSY, OVERWRITING;
    Apply "Apply a configuration":
        RECONFIGURING, refuse(&[HotPlug], "A further hot-plug or restart depends on its result");
    Plug "Add, change or remove a device": SAVED, CHANGING, BUSY, OVERWRITING;
    ChangeLink "Connect or disconnect a NIC": SUSPENDING, CHANGING, BUSY;
    ChangeLive "Change cloud-init or NIC security settings": REVERTING.since(WholeSnapshots);
    ChangeMedium "Change a CD": SAVED, BUSY;
    Attach "Attach a volume": MOVING, RESTORE_TARGET;
    Share "Attach a volume to a VM other than its own": INCOMPLETE;
    AddDisk "Add a disk to an existing VM": UNCHECKED;
    Detach "Detach or replace disks": COPYING;
    Reorder "Remove, reorder or write-protect disks": FILLING;

    Snapshot "Take a snapshot":
        TRASHED, FILLING, COPYING, SUSPENDING, CHANGING, BUSY, PLUGGING, UNCHECKED, NOT_READY;
    Revert "Revert to a snapshot":
        ON.before(LiveStorage), SAVED.before(LiveStorage),
        SUSPENDING, CHANGING, BUSY, PLUGGING, COPYING, UNCHECKED, RESIZING;
    DeleteSnapshot "Delete a snapshot":
        AT_REST,
        ON.before(PoolSnapshots), SAVED, CHANGING, BUSY, PLUGGING, CAPTURING, UNCHECKED, RESIZING,
        RESTORING.since(WholeSnapshots);
    MergeSnapshots "Merge the snapshots of a deleted VM": BUSY.waits();
    CloneVm "Any clone": RESTORING, NOT_READY, UNCHECKED;
    CloneCurrent "Clone a VM's current disks":
        FILLING,
        proceed(&[Running, Paused], "The clone takes a snapshot first").since(LiveStorage),
        proceed(&[Suspended], "The disks do not change").since(LiveStorage),
        ON.hint(USE_SNAPSHOT), SAVED.hint(USE_SNAPSHOT), BUSY;
    CloneSnapshot "Clone a snapshot": BUSY;
    Template "Create a template from a VM":
        proceed(&[Running, Paused], "The VM is cloned first").since(Feature::AnyPowerState),
        AT_REST, CHANGING.since(Feature::AnyPowerState),
        ON, SAVED, BUSY, CAPTURING, RESTORING, FILLING, NOT_READY, UNCHECKED;
    TemplateRekeyed "Create a template from a volume whose key is changing": MOVING;
    Export "Export a VM or volume":
        ON.error(WrongPhase, "VM `{}` is not stopped").hint(EXPORT_CLONE),
        UNSAVED.error(WrongPhase, "VM `{}` is not stopped").hint(EXPORT_CLONE),
        BUSY, UNCHECKED, MOVING, INCOMPLETE, NOT_READY;

    Migrate "Live-migrate a VM":
        refuse(&[Stopped, Failed, Starting, Stopping, Suspending, Suspended, Deleting], OFF.reason)
            .error(WrongPhase, "VM `{}` is not running")
            .hint("start the VM first, or use `lqx vm move` for a stopped VM"),
        PLUGGING, BUSY, FILLING, COPYING;
    ChangeHost "Move a stopped or suspended VM": ON, SUSPENDING, BUSY, COPYING, FILLING;
    MigrateDisks "Take volumes along to another host":
        refuse(&[Creation, Failure, Deletion, Task, CloneSource], WORKING.reason)
            .error(NotReady, "volume `{}` is busy or has failed").hint(CHECK),
        MOVING, UNCHECKED;
    MoveVolume "Move or encrypt a volume":
        MOVING, UNCHECKED,
        NOT_READY.error(WrongPhase, "volume `{}` is not ready")
            .hint("wait for its task, or check its condition"),
        refuse(&[CloneSource], WORKING.reason),
        refuse(&[DiskMove], "A VM moves one volume at a time").waits().since(Feature::MoveQueue),
        SAVED.before(Flattening), SUSPENDING, CHANGING, BUSY, FILLING, CAPTURING, PLUGGING;
    MoveSibling "Move another volume after a VM's move was interrupted": MOVING;
    Evacuate "Evacuate a volume from its pool":
        MOVING.waits(), RESTORE_TARGET.waits(), RESTORING.waits(),
        refuse(&[Backup], "The backup reads the disks").waits();
    Grow "Resize a volume":
        refuse(&[Creation, Failure, Deletion], NOT_READY.reason)
            .error(WrongPhase, "volume `{}` is not ready").hint(CHECK),
        UNCHECKED, RESIZING, MOVING, INCOMPLETE, SAVED, BUSY, COPYING;
    DeleteVolume "Delete a volume": refuse(&[Creation, Deletion], WORKING.reason), RESIZING, MOVING;
    ReleasePool "Delete a move's destination pool, or survey a pool": MOVING;
    DetachPool "Detach a datastore":
        MOVING,
        refuse(&[Creation, Deletion, Task, CloneSource], WORKING.reason)
            .error(WrongPhase, "volume `{}` is being created, resized, cloned or deleted")
            .hint(WAIT);

    BackUp "Back up a VM":
        refuse(&[Deleting], "The VM is about to disappear").hint("choose another VM"),
        RESTORING, FILLING, CHANGING.waits(), SUSPENDING.waits(), BUSY.waits(), PLUGGING.waits(),
        refuse(&[Creation, Resize], NOT_READY.reason).waits();
    RestoreInPlace "Restore a backup in place":
        ON, SAVED, BUSY, COPYING, FILLING,
        SNAPSHOTS.error(InUse, "VM `{}` has snapshots of its current disks")
            .hint("delete the snapshots first, or restore the backup as a new VM")
            .before(WholeSnapshots);
    BeginRestore "Request a restore in place": refuse(&[BackupJob], "The backup reads the disks");
    AttachBackup "Attach a disk of a backup": SAVED, CHANGING, BUSY, RESTORING;
    Replicate "Send a recovery point": TRASHED.waits(), RESTORING.waits(), FILLING.waits();
    Refresh "Update a standby": ON, SAVED, BUSY, COPYING, UNCHECKED, MOVING, RESIZING;
    Register "Register a VM from a pool": ON, SAVED, BUSY, COPYING, FILLING, UNCHECKED;
    EndCopy "Accept a volume of a rolled-back import": UNCHECKED;
    SelectState "Select other UEFI variables or TPM state":
        ON, SAVED, BUSY, COPYING, FILLING,
        refuse(&[HasSnapshots], "The snapshots are stored with the current state")
            .error(WrongPhase, "VM `{}` has snapshots").hint("delete the snapshots first");
    Adopt "Adopt a copy that a survey found":
        ON, SAVED, BUSY, COPYING, MOVING, INCOMPLETE,
        WORKING.error(WrongPhase, "volume `{}` has a running task");
    DeleteLayer "Delete a layer that a survey found": NOT_READY, MOVING, BUSY;
}

const OFF: Rule = refuse(&[Stopped, Failed, Deleting], "It needs a running guest").hint(START);
const TRASHED: Rule = refuse(&[Trashed], "The VM must be restored first");
const DISMISSED: Rule =
    proceed(&[Failed], "The VM is marked as stopped").since(Feature::PowerRequests);
const ALREADY_OFF: Rule = refuse(&[Stopped], OFF.reason)
    .hint("no action is needed")
    .since(Feature::PowerRequests);
const ASLEEP: Rule = refuse(SAVED.activities, OFF.reason);
const UNSAVED: Rule = refuse(SAVED.activities, "Work in the guest's memory would be lost");
const NOT_UP: Rule = refuse(&[Starting, Stopping], OFF.reason).hint("wait until the VM is running");
const ON: Rule = refuse(
    &[Starting, Running, Paused, Stopping, Deleting],
    "The guest may be using its devices and writing to its disks",
);
const STARTED: Rule =
    refuse(ON.activities, "The VM is not off").hint("wait until the VM has stopped, then start it");
const CHANGING: Rule = refuse(
    &[Starting, Stopping, Deleting],
    "The power state is changing",
)
.hint("wait until the VM is running or stopped");
const SUSPENDING: Rule = refuse(&[Suspending], "The memory is still being saved");
const SAVED: Rule = refuse(
    &[Suspending, Suspended],
    "Saved memory needs unchanged hardware and disks. Resume or power off the VM",
);
const AT_REST: Rule =
    proceed(&[Suspended], "The disks keep their contents").since(Feature::AnyPowerState);
const BUSY: Rule = refuse(
    &[Reconfiguration, HostMove, Migration, DiskMove, SnapshotTask],
    "That task is changing the VM's host, devices or disk files",
);
const RECONFIGURING: Rule = refuse(&[Reconfiguration], BUSY.reason);
const RELOCATING: Rule = refuse(&[DiskMove, HostMove], "The copy would miss new writes");
const REVERTING: Rule = refuse(&[HardwareRevert], "The devices are about to change");
const PLUGGING: Rule = refuse(&[HotPlug], REVERTING.reason);
const COPYING: Rule = refuse(&[Capture, Restore, Cloning], "A copy is using the disks");
const CAPTURING: Rule = refuse(&[Capture], COPYING.reason);
const RESTORING: Rule = refuse(&[Restore], "The restore replaces the disks");
const OVERWRITING: Rule =
    refuse(&[Restore], "The restore would undo the change").since(ExclusiveTasks);
const FILLING: Rule = refuse(
    &[IncompleteDisk],
    "Some blocks have not arrived from the backup or import source yet",
);
const SNAPSHOTS: Rule = refuse(&[HasSnapshots], "The snapshots depend on the current files");
const REPLICA: Rule = refuse(
    &[HandingOver, BecomingStandby, Standby],
    "The VM must match its recovery point",
);
const FAILED_OVER: Rule = refuse(&[FailedOver], "The VM would run at both sites");

const NOT_READY: Rule = refuse(
    Activity::NOT_READY,
    "The volume is unreadable, or its size is changing",
)
.error(NotReady, "volume `{}` is not ready")
.hint(CHECK);
const WORKING: Rule = refuse(
    &[Task, CloneSource],
    "A task is reading or writing the volume",
)
.hint(WAIT);
const RESIZING: Rule = refuse(&[Resize], "The size is about to change");
const MOVING: Rule = refuse(
    &[Move, MoveCleanup],
    "The move must first settle which copy is the volume",
);
const RESTORE_TARGET: Rule = refuse(&[RestoreTarget], "A failed restore deletes the volume");
const INCOMPLETE: Rule = refuse(&[Incomplete], FILLING.reason);
const UNCHECKED: Rule = refuse(&[Unchecked], "Acting on outdated records could lose data");

const USE_SNAPSHOT: &str = "clone from a snapshot, or stop the VM first";
const EXPORT_CLONE: &str = "shut down the VM, or clone it from a snapshot and export the clone";

impl Activity {
    pub(crate) const PHASES: &[Self] = &[
        Stopped, Failed, Starting, Running, Paused, Stopping, Suspending, Suspended, Deleting,
    ];
    pub(crate) const NOT_READY: &[Self] = &[Creation, Failure, Deletion, Resize];
}

const fn refuse(activities: &'static [Activity], reason: &'static str) -> Rule {
    Rule {
        activities,
        verdict: Verdict::Refused,
        reason,
        since: None,
        before: None,
        error: None,
        hint: None,
    }
}

const fn proceed(activities: &'static [Activity], reason: &'static str) -> Rule {
    let mut rule = refuse(activities, reason);
    rule.verdict = Verdict::Proceeds;
    rule
}

impl Rule {
    const fn waits(mut self) -> Self {
        self.verdict = Verdict::Waits;
        self
    }

    const fn since(mut self, feature: Feature) -> Self {
        self.since = Some(feature);
        self
    }

    const fn before(mut self, feature: Feature) -> Self {
        self.before = Some(feature);
        self
    }

    const fn error(mut self, code: ErrorCode, message: &'static str) -> Self {
        self.error = Some((code, message));
        self
    }

    const fn hint(mut self, hint: &'static str) -> Self {
        self.hint = Some(hint);
        self
    }
}
