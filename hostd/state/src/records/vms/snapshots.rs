//! A VM's snapshots, and the snapshot operation in progress.

use api::ids::{TaskId, VolumeId};
use api::names::Name;
use api::snapshots::{Snapshot, SnapshotState};
use api::units::Millis;
use api::vms::VmPhase;
use serde::{Deserialize, Serialize};

use super::machine::{Machine, Platform};
use crate::records::VmRecord;
use crate::records::schedules::Lifetime;
use crate::records::vms::seeds::NicNames;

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
    /// A deletion that ends when the hidden snapshots that it has freed are merged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) merging_for: Option<TaskId>,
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

    /// The oldest snapshot that a user can still delete, apart from undo points that expire.
    pub fn oldest(&self) -> Option<&SnapshotRecord> {
        let kept = self.taken.iter().filter(|it| !it.hidden && !it.dropped);
        (kept.filter(|it| !it.is_expiring_undo_point())).min_by_key(|it| it.taken_at)
    }

    /// The undo points, oldest first.
    pub(crate) fn undo_points(&self) -> impl Iterator<Item = &SnapshotRecord> + Clone {
        self.taken.iter().filter(|it| it.is_undo_point())
    }

    /// The snapshots that users and schedules have taken, including hidden ones.
    pub(crate) fn ordinary(&self) -> impl Iterator<Item = &SnapshotRecord> {
        self.taken.iter().filter(|it| !it.undo)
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
            deleting: snapshot.deleting || snapshot.hidden,
            dropped: snapshot.dropped,
            description: snapshot.description.clone(),
            expires_at: snapshot.lifetime.expiry.map(|it| it.date),
            schedule: snapshot.lifetime.schedule,
            undo: snapshot.is_undo_point(),
        };
        // With no other snapshot left to delete, hidden ones would never be merged.
        let lists_all = self.taken.iter().all(|it| it.hidden);
        let listed = self.taken.iter().filter(|it| lists_all || !it.hidden);
        listed.map(view).collect()
    }

    /// Whether any snapshot includes the volume.
    pub fn include(&self, volume: VolumeId) -> bool {
        self.taken.iter().any(|it| it.includes(volume))
    }

    pub(crate) fn planned(&self) -> Option<&VmRecord> {
        self.work.as_ref()?.planned.as_deref()
    }

    /// Makes the children of a snapshot, and the current state, derive from its parent.
    pub(crate) fn unlink(&mut self, name: &Name) {
        let parent = self.named(name).and_then(|it| it.parent.clone());
        let links = self.taken.iter_mut().map(|it| &mut it.parent);
        for link in links.chain([&mut self.current]) {
            if link.as_ref() == Some(name) {
                link.clone_from(&parent);
            }
        }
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
    /// Absent in snapshots from before version 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) settings: Option<Box<Settings>>,
    /// The snapshot was deleted while several branches needed its layers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) hidden: bool,
    /// Its deletion was begun: it may be half gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleting: bool,
    /// The snapshot was taken for a clone, and is deleted when the clone's disks are copied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub temporary: bool,
    /// Its deletion has yet to start, after a disk has moved without it or a revert has freed it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dropped: bool,
    /// How many files of UEFI variables and TPM state the host has kept; 0 if that is unknown.
    #[serde(default, skip_serializing_if = "api::vms::is_default")]
    pub firmware_files: u8,
    /// Free-form text.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// What may delete the snapshot without a request.
    #[serde(default, skip_serializing_if = "api::vms::is_default")]
    pub lifetime: Lifetime,
    /// It was taken before a revert or a restore in place.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) undo: bool,
    /// Those of `disks` that were not attached. Only an undo point has any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) detached: Vec<VolumeId>,
}

impl SnapshotRecord {
    /// Whether it keeps the state that a revert or a restore in place has replaced.
    pub fn is_undo_point(&self) -> bool {
        self.undo && !self.hidden && !self.deleting
    }

    pub(crate) fn is_expiring_undo_point(&self) -> bool {
        self.is_undo_point() && self.lifetime.expiry.is_some()
    }

    /// Whether the volume is a disk of the VM after a revert.
    pub(crate) fn attaches(&self, volume: VolumeId) -> bool {
        self.includes(volume) && !self.detached.contains(&volume)
    }

    pub(crate) fn includes(&self, volume: VolumeId) -> bool {
        self.disks.iter().any(|disk| disk.volume == volume)
    }
}

/// A VM's settings at the time of a snapshot, without secrets. References are IDs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) config: api::vms::VmCreate,
    pub(crate) instance_id: Option<String>,
    #[serde(default, skip_serializing_if = "NicNames::is_empty")]
    pub(crate) nic_names: NicNames,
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
    /// The VM with the hardware that a revert gives it. Whatever it refers to is reserved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) planned: Option<Box<VmRecord>>,
    /// The snapshot to take is temporary.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub temporary: bool,
    /// See [`SnapshotRecord::firmware_files`].
    #[serde(default, skip_serializing_if = "api::vms::is_default")]
    pub firmware_files: u8,
    /// The description of a new snapshot.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// What may delete the snapshot without a request.
    #[serde(default, skip_serializing_if = "api::vms::is_default")]
    pub lifetime: Lifetime,
    /// The snapshot to take is an undo point.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_undo_point: bool,
    /// The detached volumes that the undo point includes, because the revert overwrites them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) detached: Vec<VolumeId>,
    /// The undo point that has to be taken before the revert. Its `task` only identifies the
    /// host's reports, so that a repeated one cannot be mistaken for the end of the revert.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) first: Option<Box<SnapshotWork>>,
    /// Absent unless the revert was to keep an undo point.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) undo: Option<Undo>,
}

impl SnapshotWork {
    pub(crate) fn new(task: TaskId, act: SnapshotAct, name: Name, number: u32) -> Self {
        Self {
            task,
            act,
            name,
            number,
            ran: false,
            state: None,
            skip_freeze: false,
            planned: None,
            temporary: false,
            firmware_files: 0,
            description: String::new(),
            lifetime: Lifetime::default(),
            is_undo_point: false,
            detached: Vec::new(),
            first: None,
            undo: None,
        }
    }

    /// The part that the host has to do now.
    pub fn stage(&self) -> &Self {
        self.first.as_deref().unwrap_or(self)
    }

    /// The volumes that a new snapshot of `vm` includes.
    pub fn volumes_to_take(&self, vm: &VmRecord) -> Vec<VolumeId> {
        written(vm).chain(self.detached.iter().copied()).collect()
    }
}

/// What a revert or a restore in place does with the state that it replaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Undo {
    Kept {
        /// The number of the undo point.
        point: u32,
        /// The number of an older one, which makes room when the operation has succeeded.
        evicts: Option<u32>,
        /// The lifetime of the point.
        hours: u32,
    },
    /// No undo point can be taken, for this reason.
    Impossible(String),
}

impl VmRecord {
    /// Whether the VM's deletion waits for its snapshots to be merged into its volumes.
    pub(crate) fn merges_before_removal(&self) -> bool {
        self.phase == VmPhase::Deleting
            && (!self.snapshots.discard || !self.retained().is_empty())
            && !self.snapshots.taken.is_empty()
    }

    pub(crate) fn has_snapshots_to_delete(&self) -> bool {
        self.merges_before_removal()
            || self.snapshots.merging_for.is_some()
            || self.snapshots.taken.iter().any(is_due)
    }

    /// The detached volumes that snapshots include. They stay with the VM.
    pub(crate) fn retained(&self) -> Vec<VolumeId> {
        let mut all = Vec::new();
        for disk in self.snapshots.taken.iter().flat_map(|it| &it.disks) {
            if !all.contains(&disk.volume) && self.disks.iter().all(|it| it.volume != disk.volume) {
                all.push(disk.volume);
            }
        }
        all
    }

    /// The volumes of the VM's disks, and then those that only its snapshots include.
    pub fn volumes(&self) -> impl Iterator<Item = VolumeId> + Clone {
        self.disks.iter().map(|it| it.volume).chain(self.retained())
    }

    /// The volumes that the guest or a snapshot operation may change.
    pub(crate) fn own_volumes(&self) -> impl Iterator<Item = VolumeId> {
        written(self).chain(self.retained())
    }

    /// This record, and the result of a revert in progress.
    pub(crate) fn and_planned(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.snapshots.planned())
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
