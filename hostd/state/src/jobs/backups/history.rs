//! What has changed since a backup was written, kept apart from the catalog so that it still
//! applies when a scan imports the backup again.

use api::ids::{BackupTargetId, NetworkId, ProjectId, VmId};
use api::names::Ref;
use api::projects::ObjectKind;

use super::{FoundBackup, free_name, references};
use crate::records::backups::{BackupRecord, Remembered};
use crate::records::sites::ReplicaRecord;
use crate::records::table::Owned;
use crate::records::{Feature, State};
use crate::transitions::Step;
use crate::transitions::backups::{change, trim};

/// Moves the backups that the catalog had before their VM existed.
pub(crate) fn move_to_project(step: &mut Step<'_>, vm: VmId, project: ProjectId) {
    let entries = &step.state.backups.catalog;
    let strays = (entries.iter()).filter(|it| it.vm == vm && entries.project(it.id.0) != project);
    let strays: Vec<BackupRecord> = strays.cloned().collect();
    step.within(project, |step| {
        let entries = &mut step.state.backups.catalog;
        for mut entry in strays {
            if entries.is_trashed(entry.id.0) {
                entries.transfer(entry.id.0, project);
                continue;
            }
            entries.remove(entry.id.0);
            if entries.named(&entry.name).is_some() {
                entry.name = free_name(&entry.name, "moved", &*entries);
            }
            entries.put(entry);
        }
    });
}

/// Remembers the former ID of a VM that stays at this site after its replication has ended.
pub(crate) fn replication_ended(step: &mut Step<'_>, replica: &ReplicaRecord) {
    let state = &mut *step.state;
    if replica.is_owner() && !replica.is_home() && state.has(Feature::FormerIds) {
        let moved = &mut state.backups.moved_vms;
        (moved.entry(replica.vm)).or_insert((replica.key, replica.role_since));
        moved.retain(|id, _| state.vms.get(id.0).is_some());
        link_moved(step);
    }
}

/// Gives each VM that has moved here the imported backups from its former site.
///
/// That site chose the ID, so the ID must not be one of this cluster's, and the SMBIOS UUID must
/// match too. A backup from after the move is of the copy that stayed behind.
pub(super) fn link_moved(step: &mut Step<'_>) {
    for (id, (former, moved_at)) in step.state.backups.moved_vms.clone() {
        let state = &*step.state;
        let is_foreign = state.vm(former).is_none() && !state.may_return(former.0);
        let Some(vm) = state.live_vm(id).filter(|_| is_foreign) else {
            continue;
        };
        let own = state.live_backups().filter(|it| {
            (it.vm == former && it.created_at <= moved_at)
                && state.site_of_target(it.target).is_none()
                && (it.stored.as_ref()).is_some_and(|stored| {
                    stored.stats.is_none() && stored.contents.config.uuid == Some(vm.uuid())
                })
        });
        let (own, project) = (Vec::from_iter(own.map(|it| it.id)), state.vms.project(id.0));
        for backup in &own {
            change(step, *backup, |it| it.vm = id);
        }
        if !own.is_empty() {
            move_to_project(step, id, project);
        }
    }
}

/// Records what the repository does not know about the backups of a target that is being removed.
pub(super) fn detached(step: &mut Step<'_>, target: BackupTargetId) {
    let (state, revision, mut entries) = (&*step.state, step.revision, Vec::new());
    for backup in state.backups().filter(|it| it.target == target) {
        let Some(stored) = backup
            .stored
            .as_ref()
            .filter(|_| state.has(Feature::BackupInventory))
        else {
            continue;
        };
        let (contents, project) = (&stored.contents, state.backups.catalog.project(backup.id.0));
        let mut networks = backup.renamed_networks.clone();
        for nic in &contents.config.nics {
            if let (Ref::Name(name), None) = (&nic.network, &contents.references)
                && !networks.iter().any(|it| it.0 == *name)
                && let Some(id) =
                    references::find(state, ObjectKind::Network, project, &nic.network)
            {
                networks.push((name.clone(), NetworkId(id)));
            }
        }
        if project != contents.project || !networks.is_empty() {
            entries.push((
                backup.id.0,
                Remembered {
                    revision,
                    project,
                    networks,
                },
            ));
        }
    }
    step.state.backups.history.extend(entries);
    trim(step.state);
}

/// The project that a scan puts a backup into.
pub(super) fn project(state: &State, found: &FoundBackup) -> ProjectId {
    let (vm, history) = (found.contents.vm.0, &state.backups.history);
    let entries = [history.get(&vm), history.get(&found.backup.0)];
    let last = entries.into_iter().flatten().max_by_key(|it| it.revision);
    let project = (last.map(|it| it.project)).or_else(|| state.project_of(vm));
    let project = state.project(project.unwrap_or(found.contents.project));
    project
        .map(|it| it.id)
        .or_else(|| state.project_of(vm))
        .unwrap_or_default()
}
