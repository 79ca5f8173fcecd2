//! What has changed since a backup was written, kept apart from the catalog so that it still
//! applies when a scan imports the backup again.

use api::ids::{BackupTargetId, NetworkId, ProjectId, VmId};
use api::names::Ref;
use api::projects::ObjectKind;

use super::{FoundBackup, free_name, references};
use crate::records::backups::{BackupRecord, Remembered};
use crate::records::table::Owned;
use crate::records::{Feature, State};
use crate::transitions::Step;
use crate::transitions::backups::trim;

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
