//! Keeps commands away from the objects in the trash, and final deletions from callers without the
//! right to destroy.

use api::projects::ObjectKind;
use uuid::Uuid;

use crate::apply::Command;
use crate::apply::command::Subject;
use crate::apply::command::storage::StorageChange;
use crate::jobs::backups::BackupChange;
use crate::jobs::trash::TrashChange;
use crate::records::{Refused, State};
use crate::transitions::Step;
use crate::transitions::projects::ProjectChange;
use crate::transitions::templates::TemplateChange;

/// Runs before every command. Hosts still report on the objects in the trash.
pub(super) fn check(step: &Step<'_>, command: &Command, is_request: bool) -> Result<(), Refused> {
    let state = &*step.state;
    if state.trashed_count() > 0 {
        let named = named(state, command, is_request);
        (named.into_iter()).try_for_each(|it| state.check_not_trashed(it))?;
    }
    let purged = purged(command).and_then(|(kind, id)| Some((kind, state.object(kind, id)?.name)));
    purged.map_or(Ok(()), |(kind, name)| {
        step.may_destroy(format_args!("purging {} `{name}`", kind.noun()))
    })
}

/// The objects that must not be in the trash.
fn named(state: &State, command: &Command, is_request: bool) -> Vec<Uuid> {
    let (is_request, source) = match command {
        Command::Trash { change } => (matches!(**change, TrashChange::Delete { .. }), None),
        Command::TaskCancel { .. } => (false, None),
        Command::VmImport { image, .. } => (is_request, Some(image.0)),
        Command::Template {
            template,
            change: TemplateChange::Deploy { .. },
        } => (is_request, Some(template.0)),
        Command::Project {
            change: ProjectChange::Share { object, .. },
        } => (is_request, Some(object.id)),
        Command::Backup { change } => match &**change {
            BackupChange::Update { backup, .. } | BackupChange::ReaderOpen { backup, .. } => {
                (is_request, Some(backup.0))
            }
            BackupChange::Cancel { .. } => (false, None),
            _ => (is_request, None),
        },
        _ => (is_request, None),
    };
    let subjects = command
        .subjects(state)
        .into_iter()
        .filter_map(|it| match it {
            Subject::Changes(vm) | Subject::Transfers(vm) | Subject::Runs(vm) => Some(vm.0),
            Subject::Scope(id) | Subject::Touches(id) => is_request.then_some(id),
        });
    subjects.chain(source).collect()
}

/// The object that a command deletes without the trash.
pub(super) fn purged(command: &Command) -> Option<(ObjectKind, Uuid)> {
    match command {
        Command::VmDelete { vm, .. }
        | Command::Storage {
            change: StorageChange::DeleteVm { vm, .. },
        } => Some((ObjectKind::Vm, vm.0)),
        Command::VolumeDelete { volume, .. } => Some((ObjectKind::Volume, volume.0)),
        Command::ImageDelete { image, .. } => Some((ObjectKind::Image, image.0)),
        Command::Template {
            template,
            change: TemplateChange::Delete,
        } => Some((ObjectKind::Template, template.0)),
        Command::Backup { change } => match &**change {
            BackupChange::Delete { backup, .. } => Some((ObjectKind::Backup, backup.0)),
            _ => None,
        },
        _ => None,
    }
}
