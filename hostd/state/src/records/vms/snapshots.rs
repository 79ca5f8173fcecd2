//! A VM's snapshots, and the snapshot operation in progress.

use api::ids::{TaskId, VolumeId};
use api::names::Name;
use api::snapshots::{Snapshot, SnapshotState};
use api::units::Millis;
use api::vms::VmPhase;
use serde::{Deserialize, Serialize};

use super::machine::{Machine, Platform};
use crate::records::VmRecord;

/// What is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum SnapshotAct {
    /// A new one.
    Take,
    /// The VM is to be as it was.
    Revert,
    /// It is not needed any more.
    Delete,
}

/// All that a VM has of snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Snapshots {
    /// In the order in which they were taken.
    pub taken: Vec<SnapshotRecord>,
    /// The one from which the VM has gone on.
    pub current: Option<Name>,
    /// What its host has to do.
    pub work: Option<SnapshotWork>,
    /// The last number that was given.
    pub(crate) last: u32,
    /// How often the VM's disks may have been put back into an older state.
    pub reverts: u32,
    /// The VM is being deleted together with its volumes, so its snapshots need no merge.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discard: bool,
}

impl Snapshots {
    /// Skips the numbers that a former cluster may have given after this state was stored. A storage
    /// engine would mistake its snapshot with such a number for the new one. The time varies the
    /// gap, because that cluster may itself have been restored from this state.
    pub(crate) fn skip_numbers(&mut self, now: Millis) {
        let gap = (1 << 20) + (now.0 % (1 << 22)) as u32;
        self.last = self.last.saturating_add(gap);
    }

    /// There was never one.
    pub fn is_new(&self) -> bool {
        *self == Self::default()
    }

    /// The one of this name.
    pub fn named(&self, name: &Name) -> Option<&SnapshotRecord> {
        self.taken.iter().find(|snapshot| snapshot.name == *name)
    }

    /// Records that a volume has moved without its snapshots. They are unusable from now on, and
    /// [`crate::transitions::vms::snapshots::automatic`] deletes their other disks and their
    /// memory.
    pub(crate) fn drop_with(&mut self, volume: VolumeId) {
        for snapshot in self.taken.iter_mut().filter(|it| it.includes(volume)) {
            snapshot.disks.retain(|disk| disk.volume != volume);
            (snapshot.deleting, snapshot.dropped) = (true, true);
        }
    }

    /// The machine that a revert in progress restores.
    pub(crate) fn reverting_to(&self) -> Option<&Machine> {
        let work = self.work.as_ref();
        let work = work.filter(|work| work.act == SnapshotAct::Revert)?;
        self.named(&work.name)?.machine.as_ref()
    }

    /// As the API shows them.
    pub fn view(&self) -> Vec<Snapshot> {
        let view = |snapshot: &SnapshotRecord| Snapshot {
            name: snapshot.name.clone(),
            parent: snapshot.parent.clone(),
            taken_at: snapshot.taken_at,
            state: snapshot.state,
            current: self.current.as_ref() == Some(&snapshot.name),
            deleting: snapshot.deleting,
            dropped: snapshot.dropped,
            description: snapshot.description.clone(),
        };
        self.taken.iter().map(view).collect()
    }
}

/// A snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRecord {
    /// Its name, unique within the VM.
    pub name: Name,
    /// What its host knows it by; no other one of the VM ever has it.
    pub number: u32,
    /// The one from which the VM had gone on.
    pub parent: Option<Name>,
    /// When it was there.
    pub taken_at: Millis,
    /// What its disks are good for.
    pub state: SnapshotState,
    /// What each disk was.
    pub disks: Vec<FrozenDisk>,
    /// Its latest overlays before reverts. They identify it in an earlier copy of a pool.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_overlays: Vec<FrozenDisk>,
    /// With memory: whose that is. None from before there was this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<Machine>,
    /// The machine type and clock offset at that time.
    #[serde(default, skip_serializing_if = "api::vms::is_default")]
    pub platform: Platform,
    /// Its deletion was begun: it may be half gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleting: bool,
    /// The snapshot was taken for a clone, and is deleted when the clone's disks are copied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub temporary: bool,
    /// One of its disks has moved without it, and the deletion of the rest has yet to start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dropped: bool,
    /// How many files of UEFI variables and TPM state the host has kept; 0 if that is unknown.
    #[serde(default, skip_serializing_if = "api::vms::is_default")]
    pub firmware_files: u8,
    /// Free-form text.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
}

impl SnapshotRecord {
    pub(crate) fn includes(&self, volume: VolumeId) -> bool {
        self.disks.iter().any(|disk| disk.volume == volume)
    }
}

/// What a disk was.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FrozenDisk {
    /// Its volume.
    pub volume: VolumeId,
    /// The volume's file that has it; in a block pool, the number of the snapshot.
    pub file: u32,
}

/// What a VM's host has to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotWork {
    /// Who waits for it.
    pub task: TaskId,
    /// What.
    pub act: SnapshotAct,
    /// Which snapshot.
    pub name: Name,
    /// What its host knows it by.
    pub number: u32,
    /// The VM ran when it was asked for.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ran: bool,
    /// The generation whose state is, or will be, on disk: taken with the snapshot, or given back by it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<u64>,
    /// The guest's file systems are not to be frozen.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skip_freeze: bool,
    /// The snapshot to take is temporary.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub temporary: bool,
    /// See [`SnapshotRecord::firmware_files`].
    #[serde(default, skip_serializing_if = "api::vms::is_default")]
    pub firmware_files: u8,
    /// The description of a new snapshot.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
}

impl VmRecord {
    /// Whether the VM's deletion waits for its snapshots to be merged into its volumes.
    pub(crate) fn merges_before_removal(&self) -> bool {
        self.phase == VmPhase::Deleting
            && !self.snapshots.discard
            && !self.snapshots.taken.is_empty()
    }

    pub(crate) fn has_snapshots_to_delete(&self) -> bool {
        self.merges_before_removal() || self.snapshots.taken.iter().any(is_due)
    }
}

/// The volumes that a VM writes to.
pub fn written(vm: &VmRecord) -> impl Iterator<Item = VolumeId> {
    let written = vm.disks.iter().filter(|disk| !disk.read_only);
    written.map(|disk| disk.volume)
}

/// A deletion that has failed is left to the user, who sees its task and can repeat it.
pub(crate) fn is_due(snapshot: &SnapshotRecord) -> bool {
    snapshot.dropped || (snapshot.temporary && !snapshot.deleting)
}
