//! Puts entries about other objects, such as volumes and backups, into the timelines of VMs.
//!
//! A link is recorded with its entry, so it outlasts the detachment of a volume and the deletion of
//! a backup. Links are not part of the API: a shared object concerns the VMs of several projects.

use std::collections::BTreeSet;

use api::ids::{BackupId, VmId, VolumeId};
use uuid::Uuid;

use crate::records::{Feature, Gather, State};
use crate::transitions::Step;

/// The number of links that are kept. The oldest make room.
const LINKS_MAX: usize = 20_000;

impl State {
    /// The revision and the subject's ID of each entry about another object that concerns a VM.
    pub fn entries_concerning(&self, vm: VmId) -> BTreeSet<(u64, Uuid)> {
        let links = self.history.links.iter().filter(|link| link.2 == vm);
        links.map(|link| (link.0, link.1)).gather()
    }

    /// The VM with this ID, the VMs that have this volume, or the VM of this backup.
    fn vms_behind(&self, object: Uuid) -> Vec<VmId> {
        let users = self.usage.volumes.get(&VolumeId(object));
        let mut vms: Vec<VmId> = users.into_iter().flatten().copied().collect();
        vms.extend(self.attachment_vm(VolumeId(object)));
        vms.extend(self.backup(BackupId(object)).map(|backup| backup.vm));
        vms.extend(self.vm(VmId(object)).map(|vm| vm.id));
        vms
    }
}

/// Links this command's entries about `subject` to the VMs behind it and behind `others`.
pub(super) fn add(step: &mut Step<'_>, subject: Uuid, others: &[Uuid]) {
    if !step.state.has(Feature::EventCauses) {
        return;
    }
    let objects = others.iter().copied().chain([subject]);
    let vms: Vec<VmId> = objects.flat_map(|id| step.state.vms_behind(id)).collect();
    let revision = step.revision;
    let links = &mut step.state.history.links;
    for vm in vms.into_iter().filter(|vm| vm.0 != subject) {
        links.insert((revision, subject, vm));
    }
    while links.len() > LINKS_MAX {
        links.pop_first();
    }
}
