//! Volumes, and where their initial content comes from.

pub mod moves;
pub mod on_demand;

use std::collections::BTreeSet;

use api::FaultCode;
use api::condition::Condition;
use api::folders::VolumeKind;
use api::ids::{HostId, ImageId, PoolId, TaskId, VmId, VolumeId};
use api::names::Name;
use api::units::{Mib, Millis};
use api::volumes::{Cloning, VolumePhase};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::moves::Move;
use self::on_demand::{Content, OnDemand};
use crate::records::files::Files;
use crate::records::table::Record;
use crate::records::{Fault, Feature, Gather, State, VmRecord};

/// A part of an image that is an image itself: a disk in an OVA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImagePart {
    /// Where it begins, bytes.
    pub start: u64,
    /// How long it is, bytes.
    pub length: u64,
}

/// What a volume is to be a full copy of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Original {
    /// The volume.
    pub volume: VolumeId,
    /// The file of it that has what is copied, together with those that it lies on.
    pub file: u32,
    /// What comes with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variables: Option<Variables>,
    /// The file belongs to a temporary snapshot of a running VM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub live: bool,
}

/// UEFI variables that one VM gets of another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Variables {
    /// The VM that has them.
    pub of: VmId,
    /// As they were at this snapshot of it, by its number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<u32>,
    /// The VM that gets them.
    pub to: VmId,
}

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    /// Its id.
    pub id: VolumeId,
    /// Its name.
    pub name: Name,
    /// The host that holds it; of one in a shared pool, the host that looks after it: that of its VM while one is up.
    pub host: HostId,
    /// The shared pool that it is in; else it is on a disk of its host's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<PoolId>,
    /// Its size.
    pub size: Mib,
    /// The size it is to have, while it grows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub growing_to: Option<Mib>,
    /// The move to another pool, until its second copy has been removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<Move>,
    /// The image it is filled from.
    pub from_image: Option<ImageId>,
    /// Its phase.
    pub phase: VolumePhase,
    /// Why it is not well.
    pub condition: Option<Condition>,
    /// The task that waits for it.
    pub task: Option<TaskId>,
    /// When it was created.
    pub created_at: Millis,
    /// The revision of its last change.
    pub revision: u64,
    /// What it holds.
    #[serde(default, skip_serializing_if = "VolumeKind::is_disk")]
    pub kind: VolumeKind,
    /// Which part of that image, if not all of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part: Option<ImagePart>,
    /// What it has of that image.
    #[serde(default, skip_serializing_if = "Cloning::is_full")]
    pub cloning: Cloning,
    /// It was requested as a linked clone, but a move or its encryption made it a full copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub flattened: bool,
    /// The files it consists of.
    #[serde(default, skip_serializing_if = "Files::is_new")]
    pub files: Files,
    /// Only while it is being made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<Original>,
    /// Set while blocks of the volume are still to be copied from a source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_demand: Option<OnDemand>,
    /// The backup that the volume is known to hold.
    #[serde(default, skip_serializing_if = "Content::is_empty")]
    pub content: Content,
    /// The VM for which the volume was created. Unknown below level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_for: Option<VmId>,
    /// The identity of the disk through restores and at other sites, if it is not the volume's ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lineage: Option<VolumeId>,
}

impl VolumeRecord {
    /// The record of a disk of one layer that was found in storage. `hold` makes it failed.
    pub(crate) fn recovered(
        id: VolumeId,
        name: Name,
        (host, pool): (HostId, Option<PoolId>),
        size: Mib,
        hold: Option<Fault>,
        at: Millis,
    ) -> Self {
        Self {
            id,
            name,
            host,
            pool,
            size,
            growing_to: None,
            on_demand: None,
            content: Default::default(),
            lineage: None,
            created_for: None,
            flattened: false,
            moving: None,
            from_image: None,
            phase: match hold {
                Some(_) => VolumePhase::Failed,
                None => VolumePhase::Ready,
            },
            condition: hold.map(|it| it.condition(at)),
            task: None,
            created_at: at,
            revision: 0,
            kind: VolumeKind::default(),
            part: None,
            cloning: Cloning::Full,
            files: Files::default(),
            original: None,
        }
    }

    /// The image without which it is nothing.
    pub fn linked_to(&self) -> Option<ImageId> {
        self.from_image.filter(|_| self.cloning == Cloning::Linked)
    }

    /// It was on a disk that is lost. Another host has what there is to say of it.
    pub(crate) fn lost(self, heir: HostId, since: Millis) -> Self {
        Self {
            host: heir,
            pool: None,
            growing_to: None,
            on_demand: None,
            from_image: None,
            part: None,
            cloning: Cloning::Full,
            phase: VolumePhase::Failed,
            condition: Some(Condition {
                code: FaultCode::VolumeLost,
                cause: "the volume was stored on a host that was removed".to_owned(),
                since,
                next: "delete the VM's snapshots, detach the disk, then delete the volume"
                    .to_owned(),
                reason: None,
            }),
            task: None,
            original: None,
            ..self
        }
    }

    /// Whether its files may be others than the state knows: nobody uses it before its host has looked at them.
    pub fn is_unseen(&self) -> bool {
        let condition = self.condition.as_ref();
        condition.is_some_and(|condition| condition.code == FaultCode::VolumeUnseen)
    }

    /// The size it has, or is about to have.
    pub fn wanted_size(&self) -> Mib {
        self.growing_to.unwrap_or(self.size)
    }
}

impl State {
    /// The value of `created_for` for a new volume of this VM.
    pub(crate) fn volume_owner(&self, vm: VmId) -> Option<VmId> {
        (self.has(Feature::VolumeOwners)).then_some(vm)
    }

    /// The hosts that need a local base of this image: those that have a linked clone of it on
    /// local storage, and those that such a clone is migrating to.
    pub fn hosts_with_base(&self, image: ImageId) -> BTreeSet<HostId> {
        let needs_base = |it: &VolumeRecord| {
            it.linked_to() == Some(image) && it.pool.is_none() && it.phase != VolumePhase::Deleting
        };
        let destinations = self.vms().filter_map(|vm| {
            let to = vm.migrations.receiver()?;
            let mut volumes = vm.volumes().filter_map(|id| self.volume(id));
            volumes.any(needs_base).then_some(to)
        });
        let owners = self.volumes().filter(|it| needs_base(it)).map(|it| it.host);
        owners.chain(destinations).gather()
    }

    /// Whether the files of one of a VM's volumes are still to be looked at.
    pub fn awaits_volume(&self, vm: &VmRecord) -> bool {
        let mut volumes = vm.volumes().filter_map(|id| self.volume(id));
        let is_needed = |id| vm.snapshots.work.is_some() || self.retainer(id).is_none();
        volumes.any(|it| it.is_unseen() && is_needed(it.id))
    }
}

impl Record for VolumeRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}
