//! What the trash takes in each storage, and what a removal would lose of it.

use std::collections::BTreeSet;

use api::FaultCode;
use api::condition::Condition;
use api::ids::{BackupId, BackupTargetId, HostId, ImageId, PoolId, ProjectId, VmId, VolumeId};
use api::pools::Allocation;
use api::projects::ObjectKind;
use api::units::Bytes;
use uuid::Uuid;

use crate::records::access::ObjectId;
use crate::records::space::{Storage, bytes};
use crate::records::{Gather, State, VmRecord, VolumeRecord};

/// Something whose removal would lose a part of the trash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Container {
    /// A project, with all its objects.
    Project(ProjectId),
    /// A pool, with its volumes and the VMs that have data in it.
    Pool(PoolId),
    /// A host, with what its own disks hold. Images count apart, because they are copied first.
    Host(HostId),
    /// A backup target, with its backups.
    Target(BackupTargetId),
}

impl State {
    /// What purging one object frees, without the objects that were deleted with it.
    pub fn trash_bytes(&self, id: Uuid) -> u64 {
        match self.volume(VolumeId(id)) {
            Some(volume) => self.taken_bytes(volume),
            None => self.image(ImageId(id)).map_or(0, |it| it.size_bytes),
        }
    }

    /// What emptying the trash would free in a storage.
    pub fn trash_bytes_in(&self, storage: Storage) -> u64 {
        let images = (self.trash_entries()).filter_map(|(id, _)| self.image(ImageId(id)));
        let images = images.filter(|image| match storage {
            Storage::Local(host) => image.phase_on(host).is_some(),
            Storage::Pool(_) => false,
        });
        let volumes = self.trashed_volumes(storage).map(|it| self.taken_bytes(it));
        (volumes.chain(images.map(|it| it.size_bytes))).fold(0, u64::saturating_add)
    }

    /// Ends a message about a lack of space. Empty if the trash has nothing in the storage.
    ///
    /// It names no object, because the trash of all projects counts.
    pub fn trash_note(&self, storage: Storage) -> String {
        let (data, volumes) = (self.trash_bytes_in(storage), self.trashed_volumes(storage));
        let sizes = Vec::from_iter(volumes.map(|it| it.size.0));
        let provisioned = bytes(sizes.iter().sum());
        let freed = match self.pool_properties(storage.pool()).allocation {
            _ if data == 0 && sizes.is_empty() => return String::new(),
            Allocation::WholeLuns => {
                format!("{} of its LUNs ({})", sizes.len(), Bytes(provisioned))
            }
            _ if provisioned == data => Bytes(data).to_string(),
            _ => format!(
                "{} of data and {} of provisioned space",
                Bytes(data),
                Bytes(provisioned)
            ),
        };
        format!("; emptying the trash would free {freed}")
    }

    /// The same for each storage to which a volume or a VM writes.
    pub(crate) fn trash_note_for(&self, object: Uuid) -> String {
        let vm = self.vm(VmId(object));
        let own = vm.into_iter().flat_map(VmRecord::own_volumes);
        let volumes = (own.chain([VolumeId(object)])).filter_map(|id| self.volume(id));
        let storages = volumes.map(|it| match &it.moving {
            Some(moving) => Storage::of(moving.to, moving.host),
            None => it.storage(),
        });
        let storages: BTreeSet<Storage> =
            storages.chain(vm.map(|it| self.home_storage(it))).gather();
        let notes = storages.into_iter().filter_map(|storage| {
            let note = self.trash_note(storage);
            (!note.is_empty()).then(|| format!("{note} in {}", self.describe(storage)))
        });
        notes.collect()
    }

    /// Adds that note to the condition of a volume or a VM, if a host has reported a lack of space.
    pub(crate) fn with_trash_note(&self, object: Uuid, mut condition: Condition) -> Condition {
        if matches!(condition.code, FaultCode::NoSpace | FaultCode::NoRoom) {
            condition.cause += &self.trash_note_for(object);
        }
        condition
    }

    /// Like [`Self::trash_note`], for the backup catalog or for one target.
    pub fn trashed_backups_note(&self, target: Option<BackupTargetId>) -> String {
        let backups = (self.trash_entries()).filter_map(|(id, _)| self.backup(BackupId(id)));
        let count = backups.filter(|it| target.is_none_or(|id| it.target == id));
        match count.count() {
            0 => String::new(),
            count => format!("; emptying the trash would remove {count} of its backups"),
        }
    }

    /// The entries that are purged before a container is removed. A VM that outlives its host
    /// stays in the trash, without the parts that the host had. So does an image that the trash of
    /// another project needs.
    pub fn trash_to_purge(&self, container: Container) -> Vec<Uuid> {
        let survives =
            |vm: &VmRecord| matches!(container, Container::Host(_)) && self.outlives_its_host(vm);
        let mut objects = self.hidden_in(container);
        objects.retain(|it| {
            let is_foreign = |user: Uuid| self.project_of(user) != self.project_of(it.id);
            !self.vm(VmId(it.id)).is_some_and(survives)
                && !self.vms_with_volume(VolumeId(it.id)).any(survives)
                && !(self.image_users(ImageId(it.id)).into_iter())
                    .any(|user| is_foreign(user) && self.trash_entry(user).is_some())
        });
        self.entries_of(objects.iter().map(|it| it.id))
    }

    /// The listed entries to which some objects belong.
    pub(crate) fn entries_of(&self, objects: impl Iterator<Item = Uuid>) -> Vec<Uuid> {
        let entries = objects.filter_map(|id| Some(self.trash_entry(id)?.with.unwrap_or(id)));
        let entries: BTreeSet<Uuid> = entries.gather();
        entries.into_iter().collect()
    }

    /// The objects of a container that are in the trash or are being purged.
    pub(crate) fn hidden_in(&self, container: Container) -> Vec<ObjectId> {
        let mut all = Vec::new();
        let mut add = |kind, id: Uuid, is_stored_there: bool| {
            let is_inside = match container {
                Container::Project(project) => self.project_of(id) == Some(project),
                _ => is_stored_there,
            };
            all.extend(is_inside.then_some(ObjectId { kind, id }));
        };
        for vm in self.vms().filter(|it| self.vms.is_trashed(it.id.0)) {
            let has_data = match container {
                Container::Pool(pool) => self.has_data_in(vm, pool),
                Container::Host(host) => {
                    vm.host == host && (!self.outlives_its_host(vm) || self.has_local_firmware(vm))
                }
                Container::Project(_) | Container::Target(_) => false,
            };
            add(ObjectKind::Vm, vm.id.0, has_data);
        }
        for it in self.volumes().filter(|it| self.volumes.is_trashed(it.id.0)) {
            let is_there = it.pool.map(Container::Pool) == Some(container)
                || (container == Container::Host(it.host) && !self.is_shared(it));
            add(ObjectKind::Volume, it.id.0, is_there);
        }
        for it in self.images().filter(|it| self.is_trashed(it.id.0)) {
            add(ObjectKind::Image, it.id.0, false);
        }
        for it in self.templates().filter(|it| self.is_trashed(it.id.0)) {
            add(ObjectKind::Template, it.id.0, false);
        }
        for it in (self.backups()).filter(|it| self.backups.catalog.is_trashed(it.id.0)) {
            let is_there = container == Container::Target(it.target);
            add(ObjectKind::Backup, it.id.0, is_there);
        }
        all
    }

    /// Whether a VM has UEFI variables or TPM state, and keeps them on its host's own disk.
    pub(crate) fn has_local_firmware(&self, vm: &VmRecord) -> bool {
        (vm.tpm || vm.uses_uefi()) && self.home_pool(vm).is_none()
    }

    /// Follows the name of an object in a list that includes the trash.
    pub(crate) fn trash_label(&self, id: Uuid) -> &'static str {
        match self.is_trashed(id) {
            true => " (in the trash)",
            false => "",
        }
    }

    fn trashed_volumes(&self, storage: Storage) -> impl Iterator<Item = &VolumeRecord> {
        let volumes = (self.trash_entries()).filter_map(|(id, _)| self.volume(VolumeId(id)));
        volumes.filter(move |it| it.storages().any(|it| it == storage))
    }

    fn taken_bytes(&self, volume: &VolumeRecord) -> u64 {
        (self.used_bytes(volume.id)).unwrap_or(bytes(volume.size.0))
    }
}
