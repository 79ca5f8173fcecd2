//! Builds and validates the description of a VM that a backup stores beside the disks.
//!
//! These types are part of the repository's format: fields may be added, but not changed.

use api::backups::VmBackupDisk;
use api::folders::{FOLDERS_MAX, TAG_LEN_MAX};
use api::units::{Mib, Millis};
use api::users::Secret;
use api::vms::{DEVICES_MAX, DISKS_MAX};
use api::volumes::SIZE_MAX;
use serde::{Deserialize, Serialize};

use crate::jobs::sites::substitutions;
use crate::records::backups::contents::TIME_MAX;
use crate::records::backups::contents::is_instance_id;
use crate::records::backups::{Contents, References};
use crate::records::{Feature, State, VmRecord};
pub(crate) use crate::transitions::vms::adoption::settings;

/// The large and secret parts of a VM's settings, which the catalog omits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default)]
pub struct Seeds {
    /// cloud-init's SSH keys.
    pub ssh_keys: Vec<String>,
    /// cloud-init's user data.
    pub user_data: Option<Secret>,
    /// The OVF environment.
    pub ovf_environment: Option<Secret>,
    /// The guestinfo. Absent below level 7, so that a failback from an older site keeps the VM's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guestinfo: Option<std::collections::BTreeMap<String, Secret>>,
}

impl Contents {
    /// Whether the catalog can hold these contents. A restore validates the settings themselves.
    pub fn is_well_formed(&self) -> bool {
        self.taken_at <= TIME_MAX
            && self.disks.len() == self.config.disks.len()
            && self.disks.len() <= DISKS_MAX
            && self.config.nics.len() <= DEVICES_MAX
            && (self.disks.iter()).all(|disk| (Mib(1)..=SIZE_MAX).contains(&disk.size))
            && self.folders.len() <= FOLDERS_MAX
            && (self.folders.iter())
                .all(|it| (Mib(1)..=SIZE_MAX).contains(&it.size) && it.tag.len() <= TAG_LEN_MAX)
            && self.assignments().len() <= DEVICES_MAX
            && self.instance_id.iter().all(|id| is_instance_id(id))
            && self.nic_names.is_well_formed()
            && self
                .references
                .iter()
                .all(|it| it.disks.len() == self.disks.len())
    }
}

impl State {
    pub(super) fn backup_disk(&self, volume: &crate::records::VolumeRecord) -> VmBackupDisk {
        VmBackupDisk {
            volume: volume.id,
            name: volume.name.clone(),
            size: volume.size,
            pool: volume.pool.filter(|_| self.has(Feature::BackupUpkeep)),
            encrypted: self.is_encrypted(volume.id),
        }
    }

    /// Describes a VM for a backup. `None` if one of its volumes does not exist.
    pub fn backup_contents(&self, vm: &VmRecord, taken_at: Millis) -> Option<(Contents, Seeds)> {
        let mut config = settings(vm);
        let references = References::capture(self, vm, &mut config)?;
        let disks = (vm.disks.iter()).map(|it| Some(self.backup_disk(self.volume(it.volume)?)));
        let mut contents = Contents {
            vm: vm.id,
            project: self.vms.project(vm.id.0),
            taken_at,
            quiesced: false,
            config,
            disks: disks.collect::<Option<_>>()?,
            instance_id: vm.cloud_init_status().map(|it| it.instance_id),
            nic_names: vm.nic_names(),
            had_host_devices: !vm.passthrough.is_empty() || !vm.folders.is_empty(),
            had_passthrough: false,
            folders: Vec::new(),
            freeze_failed: false,
            references: Some(Box::new(references)),
        };
        let substituted =
            (self.replica(vm.id)).and_then(|it| substitutions::unchanged(it, &contents));
        contents.references.as_mut()?.substituted = substituted;
        let cloud_init = vm.cloud_init.as_ref().map(|it| &it.config);
        let seeds = Seeds {
            ssh_keys: cloud_init.map(|it| it.ssh_keys.clone()).unwrap_or_default(),
            user_data: cloud_init.and_then(|it| it.user_data.clone()),
            ovf_environment: vm.ovf_environment.clone(),
            guestinfo: (self.has(Feature::VmwareTools)).then(|| vm.tools.guestinfo.clone()),
        };
        Some((contents.for_level(self.level()), seeds))
    }
}
