//! The description of a VM that a backup stores beside the disks.
//!
//! These types are part of the repository's format: fields may be added, but not changed.

use api::backups::VmBackupDisk;
use api::ids::{ProjectId, VmId};
use api::names::Ref;
use api::units::{Mib, Millis};
use api::users::Secret;
use api::vms::{BootSpec, DEVICES_MAX, DISKS_MAX, DiskSpec, VmCreate};
use api::volumes::SIZE_MAX;
use serde::{Deserialize, Serialize};

use crate::state::State;
use crate::templates::config;
use crate::vms::VmRecord;

/// The end of the year 9999.
const TIME_MAX: Millis = Millis(253_402_300_799_999);
const INSTANCE_ID_LEN_MAX: usize = 64;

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
    /// The settings without [`Seeds`]. Networks, security groups and images are given by name.
    pub config: VmCreate,
    /// The volume of each disk in `config`.
    pub disks: Vec<VmBackupDisk>,
    /// The cloud-init instance ID, without which the guest would run its first boot again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_id: Option<String>,
    /// Whether the VM had PCI devices or shared folders, which a backup omits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub had_host_devices: bool,
}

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
}

impl Contents {
    /// Whether the catalog can hold these contents. A restore validates the settings themselves.
    pub fn is_well_formed(&self) -> bool {
        let is_plain = |id: &String| {
            id.len() <= INSTANCE_ID_LEN_MAX
                && id
                    .bytes()
                    .all(|it| it.is_ascii_alphanumeric() || it == b'-')
        };
        self.taken_at <= TIME_MAX
            && self.disks.len() == self.config.disks.len()
            && self.disks.len() <= DISKS_MAX
            && self.config.nics.len() <= DEVICES_MAX
            && (self.disks.iter()).all(|disk| (Mib(1)..=SIZE_MAX).contains(&disk.size))
            && self.instance_id.iter().all(is_plain)
    }
}

impl State {
    /// Describes a VM for a backup. `None` if one of its volumes does not exist.
    pub fn backup_contents(&self, vm: &VmRecord, taken_at: Millis) -> Option<(Contents, Seeds)> {
        let mut config = settings(vm);
        self.replace_ids_by_names(&mut config);
        let disks = vm.disks.iter().map(|disk| {
            let volume = self.volume(disk.volume)?;
            Some(VmBackupDisk {
                volume: volume.id,
                name: volume.name.clone(),
                size: volume.size,
                pool: volume.pool.filter(|_| self.level() >= crate::space::LEVEL),
                encrypted: self.is_encrypted(volume.id),
            })
        });
        let contents = Contents {
            vm: vm.id,
            project: self.vms.project(vm.id.0),
            taken_at,
            quiesced: false,
            config,
            disks: disks.collect::<Option<_>>()?,
            instance_id: vm.cloud_init_status().map(|it| it.instance_id),
            had_host_devices: !vm.passthrough.is_empty() || !vm.folders.is_empty(),
        };
        let cloud_init = vm.cloud_init.as_ref().map(|it| &it.config);
        let seeds = Seeds {
            ssh_keys: cloud_init.map(|it| it.ssh_keys.clone()).unwrap_or_default(),
            user_data: cloud_init.and_then(|it| it.user_data.clone()),
            ovf_environment: vm.ovf_environment.clone(),
        };
        Some((contents, seeds))
    }

    /// IDs mean nothing to another cluster.
    fn replace_ids_by_names(&self, config: &mut VmCreate) {
        for nic in &mut config.nics {
            if let Some(network) = self.network_ref(&nic.network) {
                nic.network = Ref::Name(network.name.clone());
            }
            for group in nic.security.iter_mut().flat_map(|it| &mut it.groups) {
                if let Some(found) = self.security_groups().find(group) {
                    *group = Ref::Name(crate::table::Record::name(found).clone());
                }
            }
        }
        let boot = match &mut config.boot {
            BootSpec::Kernel { kernel, initrd, .. } => [Some(kernel), initrd.as_mut()],
            BootSpec::Firmware { .. } => [None, None],
        };
        let discs = config.cdroms.iter_mut().map(|cdrom| cdrom.image.as_mut());
        for image in boot.into_iter().chain(discs).flatten() {
            if let Some(found) = self.image_ref(image) {
                *image = Ref::Name(found.name.clone());
            }
        }
    }
}

/// A VM's settings with its disks and identity, but without [`Seeds`] and ties to one host.
pub(super) fn settings(vm: &VmRecord) -> VmCreate {
    let mut config = config::of_vm(vm);
    config.uuid = Some(vm.uuid());
    for (spec, nic) in config.nics.iter_mut().zip(&vm.nics) {
        spec.mac = Some(nic.mac.clone());
        spec.security = Some(nic.security.to_spec());
    }
    let disks = vm.disks.iter().map(|disk| DiskSpec {
        volume: Ref::Id(disk.volume.0),
        read_only: disk.read_only,
        limits: disk.limits,
        bus: Some(disk.bus),
        scsi_address: disk.scsi_address,
        queues: disk.queues,
        on_error: disk.on_error,
        physical_sector_size: disk.physical_sector_size,
    });
    config.disks = disks.collect();
    config.cloud_init = vm.cloud_init_record().map(|record| {
        let mut cloud_init = Box::new(record.config.clone());
        cloud_init.ssh_keys.clear();
        cloud_init.user_data = None;
        cloud_init
    });
    config
}
