//! The description of a VM in a backup, and the objects that it refers to.

use std::collections::BTreeMap;

use api::backing::CpuList;
use api::backups::VmBackupDisk;
use api::ids::{ProjectId, VmId, VolumeId};
use api::names::{Name, Ref};
use api::projects::ObjectKind;
use api::units::{Mib, Millis};
use api::vms::VmCreate;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::Feature;
use crate::records::vms::seeds::NicNames;

/// The end of the year 9999.
pub(crate) const TIME_MAX: Millis = Millis(253_402_300_799_999);

/// What a backup holds. Contents that were read from a repository are untrusted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Contents {
    /// The VM.
    pub vm: VmId,
    /// The VM's project, for a scan that finds the backup after the VM was deleted.
    #[serde(default, skip_serializing_if = "ProjectId::is_default")]
    pub project: ProjectId,
    /// The point in time.
    pub taken_at: Millis,
    /// Whether the guest's file systems were frozen.
    pub quiesced: bool,
    /// The settings without [`Seeds`](crate::jobs::backups::Seeds). Networks, security groups and
    /// images are given by name.
    pub config: VmCreate,
    /// The volume of each disk in `config`.
    pub disks: Vec<VmBackupDisk>,
    /// The cloud-init instance ID, without which the guest would run its first boot again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_id: Option<String>,
    /// The names of the NICs under that instance ID.
    #[serde(default, skip_serializing_if = "NicNames::is_empty")]
    pub nic_names: NicNames,
    /// Whether the VM had PCI devices or shared folders. Version 0.6.0 restores neither.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub had_host_devices: bool,
    /// Whether the VM had PCI devices. Set only together with `folders`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub had_passthrough: bool,
    /// The shared folders. Absent in recovery points, and below level 8.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<StoredFolder>,
    /// Whether a guest agent that can freeze file systems was asked to, and failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub freeze_failed: bool,
    /// Absent in backups from before version 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub references: Option<Box<References>>,
}

impl Contents {
    /// Removes what some hosts of a cluster at `level` could not store.
    pub fn for_level(mut self, level: u32) -> Self {
        self.references
            .take_if(|_| level < Feature::Adoption.level());
        if let Some(references) = &mut self.references {
            (references.level).take_if(|_| level < Feature::NewerSettings.level());
        }
        if level < Feature::NicNames.level() {
            self.nic_names = NicNames::default();
        }
        if level < Feature::CompleteBackups.level() {
            self.folders.clear();
            (self.had_passthrough, self.freeze_failed) = (false, false);
        }
        self.config = self
            .config
            .for_level(level.max(Feature::MachineTypes.level()));
        self
    }

    /// The guest's names for all its NICs, which a VM with its instance ID keeps.
    pub(crate) fn guest_nic_names(&self, level: u32) -> NicNames {
        if self.instance_id.is_none() || level < Feature::NicNames.level() {
            return NicNames::default();
        }
        let macs = self.config.nics.iter().filter_map(|nic| nic.mac.as_deref());
        self.nic_names.of(&Vec::from_iter(macs))
    }

    /// The highest level whose settings the source could have had.
    pub(crate) fn level(&self) -> u32 {
        match &self.references {
            Some(references) => references.level.unwrap_or(Feature::Adoption.level()),
            None => Feature::Adoption.level() - 1,
        }
    }

    /// The identity of a disk. Unknown in a recovery point from 0.4.0.
    pub(crate) fn lineage(&self, disk: usize) -> Option<VolumeId> {
        match &self.references {
            Some(references) => Some(references.disks.get(disk)?.lineage),
            None => Some(self.disks.get(disk)?.volume).filter(|it| !it.0.is_nil()),
        }
    }

    /// The name of a disk's pool, if it was in one and the backup records it.
    pub(crate) fn pool_name(&self, disk: usize) -> Option<&Name> {
        self.references.as_ref()?.disks.get(disk)?.pool.as_ref()
    }

    /// The names of the NICs' security groups, without repetitions.
    pub(crate) fn security_groups(&self) -> Vec<Name> {
        let mut names = Vec::new();
        let settings = self.config.nics.iter().flat_map(|it| &it.security);
        for group in settings.flat_map(|it| &it.groups) {
            if let Ref::Name(name) = group
                && !names.contains(name)
            {
                names.push(name.clone());
            }
        }
        names
    }
}

/// A shared folder in a backup. Part of the repository's format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct StoredFolder {
    /// The name of the volume.
    pub name: Name,
    /// The size of the volume that a restore creates.
    pub size: Mib,
    /// The mount tag.
    pub tag: String,
    /// Whether the VM could only read the folder.
    pub read_only: bool,
}

/// The identities behind the names in a backup. Part of the repository's format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct References {
    /// The name of the VM's project.
    pub project: Name,
    /// One entry for each disk.
    pub disks: Vec<DiskOrigin>,
    /// The networks, security groups and images, once for each use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub objects: Vec<(ObjectKind, Reference)>,
    /// The addresses that networks had assigned to the NICs, by MAC address.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(test, schema(value_type = BTreeMap<String, String>))]
    pub addresses: BTreeMap<String, std::net::Ipv4Addr>,
    /// The resource pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resource_pool: Option<Reference>,
    /// The start dependencies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub start_after: Vec<Reference>,
    /// The host CPUs to which the VM was pinned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpus: Option<CpuList>,
    /// The settings that still have the values which the last failover substituted. Absent if no
    /// failover has recorded them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub substituted: Option<Vec<String>>,
    /// The settings of higher levels are absent because the VM could not have them, or lost them
    /// in a failover. Absent below level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<u32>,
}

impl References {
    /// Removes another site's IDs, which must not select objects of this cluster. `local_vm` finds
    /// a replicated VM by its key.
    pub(crate) fn localize(&mut self, local_vm: &dyn Fn(VmId) -> Option<VmId>) {
        self.objects.clear();
        for object in self.start_after.iter_mut().chain(&mut self.resource_pool) {
            object.id = object.key.and_then(local_vm).map_or(Uuid::nil(), |it| it.0);
        }
    }
}

/// The identity and location of a disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct DiskOrigin {
    /// See [`crate::records::VolumeRecord::lineage`]. Never look it up as a volume.
    pub lineage: VolumeId,
    /// The name of the pool. Absent for local storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Name>,
}

/// An object at the time of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Reference {
    /// The ID.
    pub id: Uuid,
    /// The name.
    pub name: Name,
    /// For a replicated VM, its key at both sites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<VmId>,
}

/// Whether an untrusted cloud-init instance ID can be written to a seed.
pub(crate) fn is_instance_id(id: &str) -> bool {
    id.len() <= 64 && (id.bytes()).all(|it| it.is_ascii_alphanumeric() || it == b'-')
}
