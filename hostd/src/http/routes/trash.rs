//! The trash, and the choice between it and a final deletion.

use std::cmp::Reverse;

use api::access::Action;
use api::endpoints::Removal;
use api::ids::{ImageId, TaskId, VmId, VolumeId};
use api::names::Ref;
use api::projects::ObjectKind;
use api::trash::{TrashEmptied, TrashEmpty, TrashRestore, TrashRestored};
use api::vms::DEVICES_MAX;
use api::{ApiError, ErrorCode};
use hostd_state::jobs::trash::TrashChange;
use hostd_state::records::access::ObjectId;
use hostd_state::rules::access::Resource;
use hostd_state::{Command, Feature, Outcome, State};
use uuid::Uuid;

use super::vms::random_macs;
use crate::auth::Origin;
use crate::auth::policy::authorize;
use crate::http::admission::Admission;
use crate::http::call::{Call, Reply, object_of, task_of};
use crate::http::error::not_found;

pub(super) async fn trash_list(call: Call) -> Result<Reply, ApiError> {
    let admission = &call.admission;
    call.list(|state| {
        let ids = state.trash_entries().map(|(id, _)| id);
        let listed = ids.filter(|id| {
            admission.trash_entry(state, *id).is_some()
                && (admission.selected).is_none_or(|it| state.project_of(*id) == Some(it))
        });
        let mut entries = Vec::from_iter(listed.filter_map(|id| state.trash_view(id)));
        for entry in &mut entries {
            // A grant on a VM does not show its volumes.
            if !admission.allows(state, Action::View, Resource::Project(entry.project)) {
                (entry.volumes, entry.held) = (Vec::new(), None);
            }
        }
        entries.sort_by_key(|it| Reverse((it.deleted_at, it.id)));
        entries
    })
}

pub(super) async fn trash_restore(mut call: Call) -> Result<Reply, ApiError> {
    let (reference, mut spec): (Ref, TrashRestore) = (call.reference("entry")?, call.body()?);
    if let Some((revision, outcome)) = call.first_outcome() {
        return restored(&call, revision, &outcome, Vec::new(), &[]);
    }
    let (entry, name) = call.context.read(|state| {
        let entry = only_entry(&call.admission, state, &reference)?;
        let name = state.object(entry.kind, entry.id).map(|it| it.name.clone());
        call.admission.enter(state, entry);
        Ok::<_, ApiError>((entry, name.map(|it| it.to_string()).unwrap_or_default()))
    })?;
    let (checked, _) = call.look(|state| {
        authorize_restore(&call, state, entry, &mut spec)?;
        let notes = state.trash_restore_notes(entry.id, &spec);
        Ok::<_, ApiError>((notes, state.trash_restores(entry.id)))
    })?;
    let (notes, objects) = audited(&call, &name, checked).await?;
    let change = TrashChange::Restore {
        id: entry.id,
        spec,
        macs: random_macs(DEVICES_MAX)?,
    };
    let (revision, outcome) = call.propose(&name, change.into()).await?;
    restored(&call, revision, &outcome, notes, &objects)
}

pub(super) async fn trash_empty(mut call: Call) -> Result<Reply, ApiError> {
    let TrashEmpty { entries: ids } = call.body()?;
    let (revision, outcome) = match call.first_outcome() {
        Some(first) => first,
        None => {
            let (checked, _) = call.look(|state| authorize_purge(&call, state, &ids))?;
            let entries = audited(&call, &format!("{} entries", ids.len()), checked).await?;
            let names = call.context.read(|state| {
                // The task belongs to the project of the first entry.
                if let Some(first) = entries.first() {
                    call.admission.enter(state, *first);
                }
                let objects = entries.iter().filter_map(|it| state.object(it.kind, it.id));
                Vec::from_iter(objects.map(|it| it.name.to_string())).join(", ")
            });
            if entries.len() > 1 {
                call.admission.resource = Resource::Anywhere;
            }
            let task = TaskId::mint();
            let change = TrashChange::Purge { ids, task };
            call.propose(&names, change.into()).await?
        }
    };
    let task = task_of(&outcome)?;
    Reply::json(&TrashEmptied { task }, revision)
}

pub(super) async fn trash_settings_get(call: Call) -> Result<Reply, ApiError> {
    let (settings, revision) = call.look(State::trash_settings)?;
    Reply::json(&settings, revision)
}

pub(super) async fn trash_settings_update(call: Call) -> Result<Reply, ApiError> {
    let change = TrashChange::Settings(call.body()?);
    let (revision, _) = call.propose("trash", change.into()).await?;
    Reply::json(&call.look(State::trash_settings)?.0, revision)
}

/// Deletes the object in the path. `purge` makes the command of its final deletion.
pub(super) async fn delete(
    mut call: Call,
    kind: ObjectKind,
    purge: impl FnOnce(Uuid, TaskId) -> Command,
) -> Result<Reply, ApiError> {
    let is_set = |name| call.query(name).is_some_and(|it| it != 0);
    let (purges, volumes) = (is_set("purge"), is_set("volumes"));
    // Admission has already replaced the name of an existing object with its ID.
    let (id, name) = call.target(&kind.noun().to_lowercase(), |_, _| None)?;
    let (object, task) = (ObjectId { kind, id }, TaskId::mint());
    // Only the verifier makes requests in a host's name.
    let is_cleanup = matches!(call.from, Origin::Peer(_))
        && call.look(|state| is_from_verification(state, id))?.0;
    call.admission.restrictions.no_destroy &= !is_cleanup;
    let (command, _) = call.look(|state| match purges || is_cleanup {
        true => purge(id, task),
        false => deletion(state, object, volumes, task, purge),
    })?;
    let (revision, outcome) = call.propose(&name, command).await?;
    if kind == ObjectKind::Template {
        let revision = Some(revision);
        return Ok(Reply::Empty { revision });
    }
    let removal = Removal {
        id,
        task: task_of(&outcome)?,
        revision,
        restorable_until: call
            .look(|state| state.trash_view(id))?
            .0
            .map(|it| it.expires_at),
    };
    Reply::json(&removal, revision)
}

/// The command of a plain deletion, which is final until all hosts know the trash.
pub(super) fn deletion(
    state: &State,
    object: ObjectId,
    volumes: bool,
    task: TaskId,
    purge: impl FnOnce(Uuid, TaskId) -> Command,
) -> Command {
    if !state.has(Feature::Trash) {
        return purge(object.id, task);
    }
    Command::from(TrashChange::Delete {
        object,
        volumes,
        task,
    })
}

/// Whether an object was created while the last verification ran. The verifier selects by name,
/// which alone would let an operator destroy any object by renaming it.
fn is_from_verification(state: &State, id: Uuid) -> bool {
    let created_at = (state.vm(VmId(id)).map(|it| it.created_at))
        .or_else(|| Some(state.volume(VolumeId(id))?.created_at))
        .or_else(|| Some(state.image(ImageId(id))?.created_at));
    (state.verification().zip(created_at)).is_some_and(|(run, at)| {
        run.view.started_at <= at && run.view.ended_at.is_none_or(|end| at <= end)
    })
}

fn only_entry(admission: &Admission, state: &State, reference: &Ref) -> Result<ObjectId, ApiError> {
    match admission.find_in_trash(state, reference)[..] {
        [] => Err(no_entry(reference)),
        [entry] => Ok(entry),
        _ => Err(ApiError::new(
            ErrorCode::Invalid,
            format!("several entries of the trash are named `{reference}`"),
            "use the ID that `lqx trash list` shows",
        )),
    }
}

fn no_entry(which: impl std::fmt::Display) -> ApiError {
    ApiError {
        hint: "`lqx trash list` shows what can be restored".to_owned(),
        ..not_found("trash entry", which)
    }
}

/// Requires the actions that delete all that would return, and replaces the network by its ID.
fn authorize_restore(
    call: &Call,
    state: &State,
    entry: ObjectId,
    spec: &mut TrashRestore,
) -> Result<(), ApiError> {
    let require = |action, it: ObjectId| {
        let resource = Resource::Object(it.kind, it.id);
        authorize(state, &call.admission.rights, action, resource)
    };
    for object in [entry].into_iter().chain(state.trash_restores(entry.id)) {
        let action = match object.kind {
            ObjectKind::Vm => Action::VmDelete,
            ObjectKind::Volume => Action::VolumeManage,
            ObjectKind::Backup => Action::BackupManage,
            _ => Action::ImageManage,
        };
        require(action, object).map_err(|mut error| {
            if object != entry {
                let noun = object.kind.noun();
                error.message = format!("restoring the {noun} that it needs requires `{action}`");
            }
            error
        })?;
    }
    if let Some(network) = &mut spec.network {
        require(Action::VmConfigure, entry)?;
        let found = call.admission.find(state, ObjectKind::Network, network)?;
        *network = Ref::Id(found.ok_or_else(|| not_found("network", &*network))?);
    }
    Ok(())
}

fn authorize_purge(call: &Call, state: &State, ids: &[Uuid]) -> Result<Vec<ObjectId>, ApiError> {
    let check = |id: &Uuid| {
        let entry = call.admission.trash_entry(state, *id);
        let entry = entry.ok_or_else(|| no_entry(id))?;
        let project = Resource::Project(state.project_of(*id).unwrap_or_default());
        authorize(state, &call.admission.rights, Action::Destroy, project).map(|()| entry)
    };
    ids.iter().map(check).collect()
}

/// Records a refusal for lack of rights, as admission does.
async fn audited<T>(call: &Call, object: &str, result: Result<T, ApiError>) -> Result<T, ApiError> {
    if matches!(&result, Err(error) if error.code == ErrorCode::Forbidden) {
        call.note(object, "forbidden").await?;
    }
    result
}

fn restored(
    call: &Call,
    revision: u64,
    outcome: &Outcome,
    notes: Vec<String>,
    objects: &[ObjectId],
) -> Result<Reply, ApiError> {
    let id = object_of(outcome)?;
    let view = call.now("object", |state| {
        let views = |kind| matches!(call.admission.find(state, kind, &Ref::Id(id)), Ok(Some(_)));
        let kind = ObjectKind::ALL.iter().copied().find(|kind| views(*kind))?;
        let name = state.object(kind, id)?.name.clone();
        let others = objects.iter().filter(|it| it.id != id).filter_map(|it| {
            let name = state.object(it.kind, it.id)?.name;
            Some(format!("{} `{name}`", it.kind.noun()))
        });
        Some(TrashRestored {
            id,
            kind,
            name,
            also_restored: others.collect(),
            notes,
        })
    })?;
    Reply::json(&view, revision)
}
