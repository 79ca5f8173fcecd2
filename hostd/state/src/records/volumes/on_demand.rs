//! The source and progress of a volume that is usable while its content is being copied.

use api::condition::Condition;
use api::ids::{BackupId, ImportPlanId, VmId};
use api::units::{Mib, Millis};
use api::volumes::VolumeCopy;
use serde::{Deserialize, Serialize};

use crate::records::{State, VmRecord, VolumeRecord};

/// Where the missing blocks of a volume come from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// A disk of a VM that an import plan copies.
    Import {
        /// The plan. Its entry is the one that created [`OnDemand::vm`].
        plan: ImportPlanId,
        /// The index of the disk among those of the source VM.
        disk: u32,
    },
    /// A disk of a backup.
    Backup {
        /// The backup.
        backup: BackupId,
        /// The index of the disk in the backup.
        disk: u32,
    },
}

/// An incomplete copy, identified by a [`CopyKey`](crate::transitions::volumes::refresh::CopyKey).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OnDemand {
    /// The VM that has the volume and its presence map.
    pub vm: VmId,
    /// The source.
    pub origin: Origin,
    /// The presence map has been created. Nothing writes to the volume before.
    pub has_map: bool,
    /// As last reported.
    pub progress: CopyProgress,
    /// Why the copy does not advance.
    pub problem: Option<Condition>,
    /// The problem is permanent: the source is not read until the copy is resumed.
    pub is_halted: bool,
    /// Set if the copy replaces the content of an existing volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refresh: Option<Refresh>,
}

impl OnDemand {
    /// For a new, empty volume of `vm`.
    pub fn new(vm: VmId, origin: Origin) -> Self {
        Self {
            vm,
            origin,
            has_map: false,
            progress: CopyProgress::default(),
            problem: None,
            is_halted: false,
            refresh: None,
        }
    }
}

/// How far a copy is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct CopyProgress {
    /// The part of the volume's size that no longer depends on the source.
    pub present_bytes: u64,
    /// How fast `present_bytes` has grown since the previous report.
    pub bytes_per_second: u64,
}

/// One disk of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupDisk {
    /// The backup.
    pub backup: BackupId,
    /// The index of the disk in the backup.
    pub disk: u32,
}

/// Identifies a refresh among those of its volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct RefreshId {
    /// The revision of the command that began it.
    pub revision: u64,
    /// The time of that command, because a recovered cluster repeats revisions.
    pub at: Millis,
}

/// The part of an on-demand copy that makes it a refresh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refresh {
    /// The ID.
    pub id: RefreshId,
    /// What the volume holds until the map is created. Without a base, everything is copied.
    pub base: Option<Base>,
    /// The volume's storage may be smaller than its recorded size until the map is created.
    pub must_grow: bool,
}

/// The known content of a volume at the start of a refresh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Base {
    /// The volume equals this disk, followed by zeroes.
    pub disk: BackupDisk,
    /// Nothing is known beyond this size.
    pub size: Mib,
    /// Nothing is known about the blocks that are absent in the map of this refresh.
    pub unfinished: Option<RefreshId>,
}

/// How a volume relates to backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// What the volume equals once its copy is complete, and up to which size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) target: Option<(BackupDisk, Mib)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) full_copy_cause: Option<String>,
}

impl Content {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl VolumeRecord {
    pub(crate) fn copy_view(&self) -> Option<VolumeCopy> {
        self.on_demand.as_ref().map(|copy| VolumeCopy {
            copied_bytes: copy.progress.present_bytes,
            bytes_per_second: copy.progress.bytes_per_second,
            halted: copy.is_halted,
        })
    }

    /// Why the latest refresh had to copy everything although it had a base.
    pub fn full_copy_cause(&self) -> Option<&str> {
        self.content.full_copy_cause.as_deref()
    }
}

impl State {
    /// The volumes of a VM that have missing blocks.
    pub fn incomplete_volumes<'a>(
        &'a self,
        vm: &'a VmRecord,
    ) -> impl Iterator<Item = (&'a VolumeRecord, &'a OnDemand)> {
        let volumes = vm.disks.iter().filter_map(|disk| self.volume(disk.volume));
        volumes.filter_map(|volume| Some((volume, volume.on_demand.as_ref()?)))
    }
}
