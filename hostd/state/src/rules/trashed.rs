//! What the objects in the trash need of each other, and why an expired one stays.

use api::ids::{BackupId, ImageId, VmId, VolumeId};
use api::images::ImagePhase;
use api::projects::ObjectKind;
use api::trash::TrashEntry;
use api::units::Millis;
use api::vms::VmPhase;
use api::volumes::VolumePhase;
use uuid::Uuid;

use crate::records::access::ObjectId;
use crate::records::vms::snapshots::written;
use crate::records::volumes::on_demand::Origin;
use crate::records::{Reason, Refused, State, VmRecord, VolumeRecord, usage};
use crate::rules::conflicts::Operation;

impl VolumeRecord {
    /// The backup from which blocks of this volume are still to be copied.
    pub(crate) fn needed_backup(&self) -> Option<BackupId> {
        let is_alive = matches!(self.phase, VolumePhase::Creating | VolumePhase::Ready);
        match self.on_demand.as_ref().filter(|_| is_alive)?.origin {
            Origin::Backup { backup, .. } => Some(backup),
            Origin::Import { .. } => None,
        }
    }

    /// The image that must exist for this volume. A pool has its own copy of a clone's base.
    fn needed_image(&self) -> Option<ImageId> {
        let base = self.linked_to().filter(|_| self.pool.is_none());
        base.or(self
            .from_image
            .filter(|_| self.phase == VolumePhase::Creating))
    }
}

impl State {
    /// An entry as the API shows it. `None` for an object that was deleted with another.
    pub fn trash_view(&self, id: Uuid) -> Option<TrashEntry> {
        let entry = self.trash_entry(id).filter(|it| it.with.is_none())?;
        let object = self.object(entry.kind, id)?;
        let parts = self.trash_entries().filter(|it| it.1.with == Some(id));
        let parts = Vec::from_iter(parts.map(|it| it.0));
        let volumes = parts.iter().filter_map(|it| self.volume(VolumeId(*it)));
        let hold = self.trash_hold(id, entry.expiry.steady.max(self.steady_time()));
        let failure = (entry.failure.as_ref()).map(|it| format!("the last purge failed: {it}"));
        Some(TrashEntry {
            id,
            kind: entry.kind,
            name: object.name.clone(),
            project: object.project,
            deleted_at: entry.deleted_at,
            deleted_by: (entry.deleted_by).and_then(|it| Some(self.user(it)?.name.clone())),
            expires_at: entry.expiry.date,
            held: hold.or(failure),
            volumes: volumes.map(|it| it.name.clone()).collect(),
            size_bytes: (parts.iter().chain([&id]))
                .map(|it| self.trash_bytes(*it))
                .sum(),
        })
    }

    /// The entries that a restore brings back, beginning with its own.
    pub fn trash_restores(&self, id: Uuid) -> Vec<ObjectId> {
        let object = |id| {
            let kind = self.trash_entry(id)?.kind;
            Some(ObjectId { kind, id })
        };
        Vec::from_iter(self.trashed_needs(id).into_iter().filter_map(object))
    }

    /// An object, and the hidden objects that it needs directly or indirectly.
    pub(crate) fn trashed_needs(&self, id: Uuid) -> Vec<Uuid> {
        let (mut all, mut done) = (vec![id], 0);
        while let Some(&id) = all.get(done) {
            done += 1;
            for other in self.needs(id) {
                if self.is_trashed(other) && !all.contains(&other) {
                    all.push(other);
                }
            }
        }
        all
    }

    fn needs(&self, id: Uuid) -> Vec<Uuid> {
        let mut all = Vec::new();
        if let Some((vm, former)) = self.vm(VmId(id)).zip(self.former_vm(VmId(id))) {
            let disks = former.disks.iter().map(|it| (it.volume, !it.read_only));
            let links = disks.chain(former.folders.iter().map(|it| (it.volume, false)));
            let free = links.filter(|(it, writes)| self.can_return(vm, *it, *writes).is_ok());
            all.extend(vm.volumes().chain(free.map(|it| it.0)).map(|it| it.0));
            all.extend(usage::images(vm).map(|it| it.0));
        }
        let volume = self.volume(VolumeId(id));
        all.extend(volume.and_then(|it| it.needed_backup()).map(|it| it.0));
        let base = volume.and_then(|it| it.needed_image());
        let template = self.templates.all.get(id).into_iter();
        let images = template.flat_map(|it| it.images()).chain(base);
        all.extend(images.map(|it| it.0));
        all
    }

    /// Whether a VM gets a volume back that it had before its deletion. The error is a predicate.
    pub(crate) fn can_return(
        &self,
        vm: &VmRecord,
        id: VolumeId,
        writes: bool,
    ) -> Result<(), &'static str> {
        if vm.volumes().any(|it| it == id) {
            return Ok(());
        }
        let is_kept = !self.is_purging(id.0) && !self.is_being_deleted(id.0);
        let volume = self.volume(id).filter(|_| is_kept).ok_or("was purged")?;
        let is_rival = |other: &VmRecord| {
            let mut own = other.and_planned().flat_map(VmRecord::own_volumes);
            !self.vms.is_trashed(other.id.0) && (writes || own.any(|it| it == id))
        };
        if self.volumes.project(id.0) != self.vms.project(vm.id.0) {
            Err("is in another project")
        } else if self.vms_with_volume(id).any(is_rival) {
            Err("is attached to another VM")
        } else if !self.is_shared(volume) && volume.host != vm.host {
            Err("is on another host")
        } else if self.permits(Operation::Attach, volume).is_err() {
            Err("is being moved or restored")
        } else {
            (self.check_release(volume)).map_err(|_| "is in the snapshots of another deleted VM")
        }
    }

    /// Refuses while a deleted VM cannot let go of a volume that it has kept.
    pub(crate) fn check_release(&self, volume: &VolumeRecord) -> Result<(), Refused> {
        let Some(vm) = self.deleted_user(volume.id) else {
            return Ok(());
        };
        let (name, is_included) = (&volume.name, vm.snapshots.include(volume.id));
        let is_moving = volume.moving.is_some() || vm.migrations.active.is_some();
        if is_moving || (is_included && vm.phase == VmPhase::Deleting) {
            let message = format!("volume `{name}` is still being moved or merged");
            return Err(Reason::Preparing.refusal(self, message));
        }
        if !is_included {
            return Ok(());
        }
        let message = format!(
            "the snapshots of VM `{}` in the trash include volume `{name}`",
            vm.name
        );
        Err(Refused {
            trashed_vm: Some(vm.id),
            ..Reason::TrashedSnapshots.refusal(self, message)
        })
    }

    /// The VMs, templates and volumes that need an image, in the trash or not.
    pub(crate) fn image_users(&self, id: ImageId) -> Vec<Uuid> {
        if self.image(id).is_none() {
            return Vec::new();
        }
        let vms = self.usage.images.get(&id).into_iter().flatten();
        let templates = self.templates().filter(|it| it.images().any(|it| it == id));
        let volumes = self.volumes().filter(|it| it.needed_image() == Some(id));
        (vms.map(|it| it.0))
            .chain(templates.map(|it| it.id.0))
            .chain(volumes.map(|it| it.id.0))
            .collect()
    }

    /// The volumes that are being copied from a backup, in the trash or not.
    pub(crate) fn copies_of_backup(&self, id: BackupId) -> impl Iterator<Item = &VolumeRecord> {
        (self.volumes()).filter(move |it| it.needed_backup() == Some(id))
    }

    /// Whether the final deletion of an object has begun.
    pub(crate) fn is_being_deleted(&self, id: Uuid) -> bool {
        (self.vm(VmId(id))).is_some_and(|it| it.phase == VmPhase::Deleting)
            || (self.volume(VolumeId(id))).is_some_and(|it| it.phase == VolumePhase::Deleting)
            || (self.image(ImageId(id))).is_some_and(|it| it.phase == ImagePhase::Deleting)
            || (self.backup(BackupId(id))).is_some_and(|it| self.is_deleting(it.id))
    }

    /// Refuses an object that is in the trash.
    pub(crate) fn check_not_trashed(&self, id: Uuid) -> Result<(), Refused> {
        let mut kinds = ObjectKind::ALL.iter().filter(|_| self.is_trashed(id));
        let Some((kind, object)) = kinds.find_map(|it| Some((it, self.object(*it, id)?))) else {
            return Ok(());
        };
        let Some(entry) = self.trash_entry(id) else {
            return Err(Refused::not_found(kind.noun(), object.name));
        };
        let listed = entry.with.unwrap_or(id);
        Err(Refused::new(
            api::ErrorCode::NotFound,
            format!("{} `{}` is in the trash", kind.noun(), object.name),
            format!("restore it with `lqx trash restore {listed}`"),
        ))
    }

    /// Why an entry does not expire at the steady time `at`, although its period is over.
    pub(crate) fn trash_hold(&self, id: Uuid, at: Millis) -> Option<String> {
        let entry = self.trash_entry(id)?;
        if self.awaits_confirmation() {
            return Some("the restore of the cluster is not confirmed yet".to_owned());
        }
        let vm = self.vm(VmId(id));
        let own = vm.into_iter().flat_map(VmRecord::own_volumes);
        let mut own = own.chain([VolumeId(id)]).filter_map(|it| self.volume(it));
        // The cluster from before a recovery may have restored and used the volume.
        if let Some(volume) = own.find(|it| {
            it.revision > entry.revision
                && (it.is_unseen() || it.has_failed_with(api::FaultCode::VolumeChanged))
        }) {
            let name = &volume.name;
            return Some(format!(
                "volume `{name}` may have changed since its deletion"
            ));
        }
        if let Some(vm) = vm {
            return self.vm_hold(vm, at);
        }
        if (self.backup(BackupId(id))).is_some_and(|it| it.is_protected()) {
            return Some("the backup is protected in its repository".to_owned());
        }
        if let Some(vm) = (self.retainer(VolumeId(id))).filter(|it| !self.is_trashed(it.id.0)) {
            return (vm.not_in_snapshots(VolumeId(id)).err()).map(|it| it.message);
        }
        let mut users = self.image_users(ImageId(id));
        users.extend(self.deleted_user(VolumeId(id)).map(|it| it.id.0));
        if entry.kind == ObjectKind::Backup {
            users.extend(self.copies_of_backup(BackupId(id)).map(|it| it.id.0));
        }
        users.into_iter().find_map(|user| {
            let user = self.trash_entry(user)?.with.unwrap_or(user);
            let other = self.trash_entry(user)?;
            let stays = other.expiry.steady > at || self.trash_hold(user, at).is_some();
            let noun = other.kind.noun();
            // A shared image must not reveal the names of other projects.
            let name = self.object(other.kind, user).map(|it| it.name);
            stays.then(
                || match name.filter(|_| self.project_of(user) == self.project_of(id)) {
                    Some(name) => format!("{noun} `{name}` in the trash needs it"),
                    None => format!("another project's {noun} in the trash needs it"),
                },
            )
        })
    }

    fn vm_hold(&self, vm: &VmRecord, at: Millis) -> Option<String> {
        let outlasting = |id: VolumeId| {
            let outlasts = match self.trash_entry(id.0) {
                Some(it) => it.with != Some(vm.id.0) && it.expiry.steady > at,
                None => !self.is_trashed(id.0) && !self.is_being_deleted(id.0),
            };
            let is_own = self.volumes.project(id.0) == self.vms.project(vm.id.0);
            let volume = self.volume(id).filter(|_| outlasts)?;
            Some(match is_own {
                true => format!("volume `{}`", volume.name),
                false => "a volume in another project".to_owned(),
            })
        };
        let mut sealed = written(self.former_vm(vm.id)?).filter(|_| vm.tpm);
        if let Some(volume) = sealed.find_map(outlasting) {
            return Some(format!("its TPM may be needed to unlock {volume}"));
        }
        // Purging them together needs no merge.
        let is_doomed = |it: &VolumeId| self.is_trashed(it.0) && vm.snapshots.include(*it);
        let volume = written(vm).filter(is_doomed).find_map(outlasting)?;
        Some(format!(
            "its snapshots include {volume}, which expires later"
        ))
    }
}
