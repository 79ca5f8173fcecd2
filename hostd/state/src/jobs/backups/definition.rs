//! The definition that a VM keeps beside its disks, from which any cluster can register it.
//!
//! A stored format: fields may be added, but not changed. It holds no secret and nothing that
//! changes while the VM only runs. Whatever is read from a pool is untrusted.

use api::backups::VmBackupDisk;
use api::ids::{HostId, PoolId, VmId, VolumeId};
use api::names::Ref;
use api::stored_vms::StoredVm;
use api::units::Millis;
use api::volumes::VolumePhase;
use serde::{Deserialize, Serialize};

use crate::records::backups::Contents;
use crate::records::encryption::alternate_id;
use crate::records::files::Files;
use crate::records::state::LEAP;
use crate::records::vms::snapshots::{Snapshots, written};
use crate::records::{State, VmRecord};
use crate::transitions::step;

/// A VM as a backup describes it, with its snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    /// How often the VM was recovered or registered.
    pub recoveries: u16,
    /// The cluster's revision at the write. After `recoveries`, it orders two definitions of a VM.
    pub revision: u64,
    /// The settings and disks.
    pub contents: Contents,
    pub(crate) snapshots: Snapshots,
    /// The detached volumes that snapshots include, each with its lineage.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) retained: Vec<(VmBackupDisk, Option<VolumeId>)>,
    /// The layers of each of [`Self::volumes`].
    layers: Vec<Files>,
    /// The disks that were created for the VM.
    pub(crate) own_disks: Vec<VolumeId>,
    /// The name of the pool with the UEFI variables and TPM state.
    pub(crate) home: Option<api::names::Name>,
    /// The epoch of the state volume.
    pub(crate) state_epoch: u32,
    /// Whether the VM had SSH keys, user data, an answer file, an OVF environment or guestinfo.
    pub(crate) had_seeds: bool,
    /// Whether the VM is in the trash. The settings are those from before its deletion.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) trashed: bool,
}

/// Why a stored definition cannot be used. No message quotes the definition.
#[derive(Debug, thiserror::Error)]
pub enum Unreadable {
    /// The pool has failed, or the definition is too large.
    #[error("{0}")]
    Storage(#[from] std::io::Error),
    /// It does not parse.
    #[error("it is damaged, or from a later version")]
    Syntax,
    /// A setting is outside the API's limits.
    #[error("{0}")]
    Limit(String),
    /// Its parts do not fit together.
    #[error("it contradicts itself, or does not describe that volume")]
    Inconsistent,
}

impl Definition {
    /// Parses the definition that a pool has stored with the volume `stored`.
    pub fn parse(json: &[u8], stored: VolumeId) -> Result<Self, Unreadable> {
        let it: Self = api::json::from_slice(json).map_err(|_| Unreadable::Syntax)?;
        let earlier = it.snapshots.taken.iter().flat_map(|it| &it.settings);
        for config in earlier.map(|it| &it.config).chain([&it.contents.config]) {
            let config = step::to_value(config).map_err(|_| Unreadable::Syntax)?;
            api::openapi::check_limits(&api::endpoints::vm_create.info, &config)
                .map_err(|error| Unreadable::Limit(error.message))?;
        }
        let mut disks = it.contents.disks.iter();
        let is_consistent = it.contents.is_well_formed()
            && it.contents.references.is_some()
            && it.layers.len() == it.volumes().count()
            && (it.retained.iter()).all(|(disk, _)| it.snapshots.include(disk.volume))
            && it.volumes().all(|disk| disk.volume.0 != it.contents.vm.0)
            && disks.any(|disk| [stored, alternate_id(stored)].contains(&disk.volume));
        is_consistent.then_some(it).ok_or(Unreadable::Inconsistent)
    }

    /// The attached volumes, and then the retained ones.
    pub(crate) fn volumes(&self) -> impl Iterator<Item = &VmBackupDisk> {
        (self.contents.disks.iter()).chain(self.retained.iter().map(|it| &it.0))
    }

    /// A disk's layers. Invalid ones count as none, so that no snapshot matches them.
    pub(crate) fn layers_of(&self, volume: VolumeId) -> Files {
        let mut disks = self.volumes().zip(&self.layers);
        let layers = disks.find(|it| it.0.volume == volume);
        layers.and_then(|it| it.1.validated()).unwrap_or_default()
    }

    /// Whether both have the same VM, settings and snapshots. A restore alone changes none of them.
    pub fn agrees_with(&self, other: &Self) -> bool {
        (self.contents.vm, &self.contents.config) == (other.contents.vm, &other.contents.config)
            && self.snapshots.view() == other.snapshots.view()
    }
}

fn recoveries(generation: u64) -> u16 {
    u16::try_from(generation / LEAP).unwrap_or(u16::MAX)
}

impl State {
    /// The places where a host has to remove the definition of a deleted VM, each with that VM and
    /// its number of recoveries.
    pub fn deleted_definitions(&self, host: HostId) -> Vec<((PoolId, VolumeId), (VmId, u16))> {
        let due = self.left_by.iter().filter_map(|(id, (vm, generation))| {
            let volume = self.volume(*id).filter(|it| it.host == host)?;
            // A VM that uses the volume replaces the definition, and a recovery may need it.
            let is_left = self.vms_with_volume(*id).next().is_none()
                && self.vm(*vm).is_none_or(|it| it.generation > *generation);
            let is_settled = volume.phase == VolumePhase::Ready && !self.awaits_confirmation();
            let place = (volume.pool?, self.stored_id(*id));
            (is_left && is_settled).then_some((place, (*vm, recoveries(*generation))))
        });
        due.collect()
    }

    /// Whether all of a VM's disks are complete and known to be as the state describes them.
    pub fn has_settled_disks(&self, vm: &VmRecord) -> bool {
        let mut volumes = vm.disks.iter().filter_map(|it| self.volume(it.volume));
        volumes.all(|it| it.phase == VolumePhase::Ready && !it.is_unseen())
            && self.has_complete_disks(vm).is_ok()
    }

    /// A VM's definition, with revision 0. `None` while the VM is being purged.
    pub fn definition(&self, vm: &VmRecord) -> Option<Definition> {
        match self.vms.is_trashed(vm.id.0) {
            true => self.trashed_definition(vm),
            false => self.definition_of_record(vm),
        }
    }

    /// Puts back the links that the deletion has moved from the record into the entry.
    fn trashed_definition(&self, vm: &VmRecord) -> Option<Definition> {
        let entry = self.trash_entry(vm.id.0)?;
        let links = entry.links.as_deref()?;
        let former = links.former.clone();
        let has_its_disks = written(&former).eq(written(vm))
            && (former.disks.iter()).all(|it| self.volume(it.volume).is_some());
        let mut whole = VmRecord {
            nics: former.nics,
            cloud_init: former.cloud_init,
            affinity: former.affinity,
            start_after: former.start_after,
            resource_pool: former.resource_pool,
            autostart: former.autostart,
            ..vm.clone()
        };
        if has_its_disks {
            (whole.boot, whole.disks) = (former.boot, former.disks);
            (whole.pci_slots, whole.slot_numbers) = (former.pci_slots, former.slot_numbers);
        }
        let mut definition = self.definition_of_record(&whole)?;
        for nic in &mut definition.contents.config.nics {
            let groups = nic.security.iter_mut().flat_map(|it| &mut it.groups);
            for used in groups.chain([&mut nic.network]) {
                // An ID remains only if the object has been deleted since.
                if let Ref::Id(id) = *used
                    && let Some(name) = entry.names.get(&id)
                {
                    *used = Ref::Name(name.clone());
                }
            }
        }
        definition.contents.references.as_mut()?.addresses = links.addresses.clone();
        Some(definition)
    }

    fn definition_of_record(&self, vm: &VmRecord) -> Option<Definition> {
        let (contents, mut seeds) = self.backup_contents(vm, Millis(0))?;
        seeds.guestinfo.take_if(|it| it.is_empty());
        let volumes = || vm.volumes().filter_map(|id| self.volume(id));
        let retained = volumes().skip(vm.disks.len());
        let own = volumes().filter(|it| it.created_for == Some(vm.id));
        let home = self.home_pool(vm).and_then(|id| self.pool(id));
        Some(Definition {
            recoveries: recoveries(vm.generation),
            revision: 0,
            contents,
            snapshots: vm.snapshots.without_intents(),
            retained: Vec::from_iter(retained.map(|it| (self.backup_disk(it), it.lineage))),
            layers: volumes().map(|it| it.files.clone()).collect(),
            own_disks: own.map(|it| it.id).collect(),
            home: home.map(|it| it.name.clone()),
            state_epoch: u32::try_from(vm.migrations.state_epoch).unwrap_or(u32::MAX),
            had_seeds: seeds != super::Seeds::default() || vm.windows().is_some(),
            trashed: self.vms.is_trashed(vm.id.0),
        })
    }

    /// Describes a stored definition, unless there is nothing to register.
    pub fn stored_vm(&self, stored: &Definition) -> Option<StoredVm> {
        let Contents { vm, config, .. } = &stored.contents;
        if let Some(vm) = self.vm(*vm) {
            self.live_vm(vm.id)?;
            let (restore, own) = (self.unconfirmed_restore.as_ref()?, self.definition(vm)?);
            // A restored pool can bring back a definition that is older than the configuration.
            // Its revision says nothing if it is from a cluster that had the VM before this one.
            let restores = self.revision().saturating_sub(restore.revision) / LEAP;
            let is_older = u64::from(stored.recoveries) + restores < u64::from(own.recoveries)
                || (stored.recoveries < own.recoveries && stored.revision < restore.revision);
            if is_older || own.agrees_with(stored) {
                return None;
            }
        }
        let project = stored.contents.references.as_ref()?.project.clone();
        let mut view = StoredVm::new(*vm, config.name.clone(), project, config.memory);
        // A forged definition must not disguise a volume of this cluster.
        for disk in stored.volumes() {
            let name = self.volume(disk.volume).map_or(&disk.name, |it| &it.name);
            view.disks.push(name.clone());
        }
        view.snapshots = Vec::from_iter(stored.snapshots.view().into_iter().map(|it| it.name));
        view.networks = Vec::from_iter(config.nics.iter().map(|it| it.network.to_string()));
        view.trashed = stored.trashed;
        view.registered = self.vm(*vm).is_some();
        Some(view)
    }
}
