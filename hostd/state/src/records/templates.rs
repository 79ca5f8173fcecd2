//! Templates, and the captures that are creating them.

use std::collections::BTreeSet;

use api::condition::Condition;
use api::ids::{HostId, ImageId, TaskId, TemplateId, VmId, VolumeId};
use api::names::{Name, Ref};
use api::tasks::TaskKind;
use api::templates::TemplateDisk;
use api::units::Millis;
use api::users::Secret;
use api::vms::{BootSpec, VmCreate};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::table::Record;
use crate::records::{State, Table};

/// The templates of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Tables {
    pub(crate) all: Table<TemplateRecord>,
    /// Images of deleted templates that volumes still need.
    pub(crate) retired: BTreeSet<ImageId>,
}

/// A template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemplateRecord {
    /// Unique ID.
    pub id: TemplateId,
    /// The name, and the settings of deployed VMs without their disks. References are IDs.
    pub config: VmCreate,
    /// Disks, in guest order.
    pub disks: Vec<TemplateDisk>,
    /// Whether the images were made for this template.
    pub owns_images: bool,
    /// The UEFI variables that deployed VMs start with.
    pub variables: Option<PackedVariables>,
    /// The copy in progress.
    pub capture: Option<Capture>,
    /// The reason the copy failed.
    pub condition: Option<Condition>,
    /// Creation time.
    pub created_at: Millis,
    /// The revision of the last change.
    pub revision: u64,
}

/// A UEFI variable store. It holds the boot entries, without which many guests do not boot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct PackedVariables {
    /// Whether this is the store for Secure Boot.
    pub secure_boot: bool,
    /// The store, compressed with deflate and encoded in base64.
    pub data: Secret,
}

/// The copying of a VM's disks to the images of a template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capture {
    /// The source VM or its temporary clone, which stays stopped meanwhile.
    pub vm: VmId,
    /// The host that copies, and then stores the images.
    pub host: HostId,
    /// The source of each disk.
    pub volumes: Vec<VolumeId>,
    /// The task that tracks the copy.
    pub task: TaskId,
}

impl Capture {
    /// The ID of the temporary clone that stands in for a running VM.
    pub(crate) fn clone_id(&self) -> VmId {
        VmId(derived_id(self.task.0, 1))
    }
}

/// Another fresh ID for each `number`.
pub(crate) fn derived_id(fresh: Uuid, number: u8) -> Uuid {
    Uuid::from_u128(fresh.as_u128() ^ (u128::from(number) << 64))
}

impl Record for TemplateRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.config.name
    }
}

impl TemplateRecord {
    /// The images of the disks, the CD-ROM drives and direct kernel boot.
    pub(crate) fn images(&self) -> impl Iterator<Item = ImageId> {
        let boot = match &self.config.boot {
            BootSpec::Kernel { kernel, initrd, .. } => [Some(kernel), initrd.as_ref()],
            BootSpec::Firmware { .. } => [None, None],
        };
        let discs = self.config.cdroms.iter().map(|cdrom| cdrom.image.as_ref());
        let others = boot.into_iter().chain(discs).filter_map(|it| match it? {
            Ref::Id(id) => Some(ImageId(*id)),
            Ref::Name(_) => None,
        });
        self.disks.iter().map(|disk| disk.image).chain(others)
    }
}

impl State {
    /// Whether the VM exists only until a template has copied it.
    pub(crate) fn is_template_clone(&self, vm: VmId) -> bool {
        (self.templates().flat_map(|it| &it.capture)).any(|it| it.clone_id() == vm)
    }

    /// Whether the capture has to wait until its temporary clone is complete.
    pub fn awaits_clone(&self, capture: &Capture) -> bool {
        (self.job_of(TaskKind::VmClone, capture.clone_id().0)).is_some()
    }

    /// A template by ID or name.
    pub fn template_ref(&self, reference: &Ref) -> Option<&TemplateRecord> {
        self.templates.all.find(reference)
    }

    /// All templates.
    pub fn templates(&self) -> impl Iterator<Item = &TemplateRecord> {
        self.templates.all.iter()
    }
}
