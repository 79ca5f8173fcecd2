//! How running backups and restores restrict VMs, quotas and evacuations.

use std::borrow::Cow;

use api::FaultCode;
use api::condition::Condition;
use api::ids::VolumeId;
use api::units::Millis;
use api::vms::{Boot, BootDevice};
use api::volumes::VolumePhase;

use crate::records::backups::{Job, StoredFolder};
use crate::records::{Fault, Feature, Refused, State, VmRecord, VolumeRecord};
use crate::rules::conflicts::Operation;
use crate::rules::folders;

/// How long an evacuation waits for backups, from the start of maintenance mode.
pub(crate) const WAIT_MINUTES: u64 = 30;

impl State {
    /// The storage that each project gets back when its restores end: a restore deletes its new
    /// volumes if it fails, and with `delete_replaced` the old ones if it succeeds.
    pub(crate) fn released_by_restores(&self) -> impl Iterator<Item = (api::ids::ProjectId, u64)> {
        let replacing =
            (self.restores()).filter(|it| it.delete_replaced && self.has(Feature::BackupUpkeep));
        replacing.map(|plan| {
            let project = self.vms.project(plan.vm.0);
            let is_disposable = |volume: &&VolumeRecord| {
                let mut users = self.usage.volumes.get(&volume.id).into_iter().flatten();
                is_idle(self, volume)
                    && self.vm(plan.vm).is_none_or(|it| match plan.uses_trash {
                        true => !it.has_ordinary_snapshot_of(volume.id),
                        false => !it.snapshots.include(volume.id),
                    })
                    && users.all(|vm| *vm == plan.vm)
                    && self.volumes.project(volume.id.0) == project
            };
            let new = plan.volumes.iter().filter_map(|id| self.volume(*id));
            let new = new.filter(|it| it.phase != VolumePhase::Deleting);
            let old = (plan.replaces.iter().flatten()).filter_map(|id| self.volume(*id));
            let new: u64 = new.map(|it| it.size.0).sum();
            let old: u64 = old.filter(is_disposable).map(|it| it.size.0).sum();
            (project, old.min(new))
        })
    }

    /// The VM as a backup sees it. An attached disk of a backup is temporary and already stored.
    pub fn without_attached_backups<'a>(&self, vm: &'a VmRecord) -> Cow<'a, VmRecord> {
        let mut own = Cow::Borrowed(vm);
        for (index, disk) in vm.disks.iter().enumerate().rev() {
            let is_attached = disk.read_only && self.backups.attachments.contains_key(&disk.volume);
            if !is_attached || !self.has(Feature::CompleteBackups) {
                continue;
            }
            let own = own.to_mut();
            own.disks.remove(index);
            if let Boot::Firmware { order, .. } = &mut own.boot {
                order.retain(|it| !matches!(it, BootDevice::Disk(at) if usize::from(*at) == index));
                for device in order {
                    if let BootDevice::Disk(at) = device {
                        *at -= u8::from(usize::from(*at) > index);
                    }
                }
            }
        }
        own
    }

    /// The shared folders that a backup of the VM stores, with their volumes.
    ///
    /// # Errors
    /// One of them is not ready.
    pub fn folders_to_back_up(
        &self,
        vm: &VmRecord,
    ) -> Result<Vec<(VolumeId, StoredFolder)>, Refused> {
        if !self.has(Feature::CompleteBackups) {
            return Ok(Vec::new());
        }
        folders::are_ready(self, vm)?;
        let all = vm.folders.iter().filter_map(|folder| {
            let volume = self.volume(folder.volume)?;
            let stored = StoredFolder {
                name: volume.name.clone(),
                size: volume.wanted_size(),
                tag: folder.tag.clone(),
                read_only: folder.read_only,
            };
            Some((volume.id, stored))
        });
        Ok(all.collect())
    }

    /// Like [`Self::has_complete_disks`], but ignores attached disks of backups.
    pub(crate) fn has_complete_own_disks(&self, vm: &VmRecord) -> Result<(), Refused> {
        let volumes = self.incomplete_volumes(vm).map(|(volume, _)| volume);
        let mut own = volumes.filter(|it| !self.backups.attachments.contains_key(&it.id));
        own.try_for_each(VolumeRecord::is_complete)
    }

    /// Refuses to detach a disk if that would lose a presence map that is still needed.
    pub(crate) fn may_detach(&self, vm: &VmRecord, volume: VolumeId) -> Result<(), Refused> {
        // The first disk determines where the maps of the others are.
        let holds_maps = matches!(&vm.disks[..], [first, _, ..] if first.volume == volume);
        match self.backups.attachments.contains_key(&volume) && !holds_maps {
            true => Ok(()),
            false => self.permits(Operation::Reorder, vm),
        }
    }
}

pub(crate) fn is_awaited(state: &State, job: &Job) -> bool {
    let mode = state.host(job.host).and_then(|it| it.maintenance.as_ref());
    state.has(Feature::BackupRequeue)
        && job.started
        && job.backs_up().is_some()
        && mode.is_some_and(|it| !it.backup_wait_ended)
}

/// The running backup of a VM, if the evacuation of the VM's host waits for that backup.
pub(crate) fn awaited<'s>(state: &'s State, vm: &VmRecord) -> Option<&'s Job> {
    let job = state.running_backup(vm.id)?;
    (job.host == vm.host && is_awaited(state, job)).then_some(job)
}

/// Describes the wait for a VM's backup, if there is one.
pub(crate) fn evacuation_condition(
    state: &State,
    vm: &VmRecord,
    since: Millis,
) -> Option<Condition> {
    let job = awaited(state, vm)?;
    let target = &state.backup_target(job.target)?.name;
    let fault = Fault {
        // With any other code, clients take the VM for unmovable and stop waiting.
        code: FaultCode::LeavingHost,
        cause: format!("the evacuation is waiting for the VM's backup to target `{target}`"),
        next: format!(
            "wait up to {WAIT_MINUTES} minutes from the start of maintenance mode, \
             or cancel task {}",
            job.task
        ),
        reason: None,
    };
    Some(fault.condition(since))
}

pub(crate) fn is_idle(state: &State, volume: &VolumeRecord) -> bool {
    matches!(volume.phase, VolumePhase::Ready | VolumePhase::Failed)
        && volume.task.is_none()
        && volume.moving.is_none()
        && state.copies(volume.id).next().is_none()
}
