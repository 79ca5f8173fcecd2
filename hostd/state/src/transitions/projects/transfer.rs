//! Moves objects between projects and shares them. The caller rolls back after a refusal.

use std::collections::BTreeSet;

use api::ids::{ImageId, NetworkId, ProjectId, VmId, VolumeId};
use api::projects::ObjectKind;
use api::tasks::Task;

use super::get;
use crate::records::access::ObjectId;
use crate::records::{Feature, Gather, Refused, State};
use crate::rules;
use crate::rules::conflicts::Operation;
use crate::rules::projects::ownership::used_by;
use crate::rules::projects::{OwnedObject, check_references};
use crate::transitions::{Step, backups, resource_pools};

pub(crate) fn move_objects(
    step: &mut Step<'_>,
    to: ProjectId,
    objects: &[ObjectId],
) -> Result<(), Refused> {
    get(step.state, to)?;
    let before = step.state.clone();
    let mut all: BTreeSet<ObjectId> = objects.iter().copied().gather();
    all.extend(objects.iter().flat_map(|object| parts(&before, *object)));
    for object in all {
        let found = find(&before, object)?;
        if found.project == to {
            continue;
        }
        // A restore attaches its volumes only when it ends.
        if let Some(vm) = before.vm(VmId(object.id)) {
            before.permits(Operation::Transfer, vm)?;
        }
        if let Some(volume) = before.volume(VolumeId(object.id)) {
            before.permits(Operation::Transfer, volume)?;
            before.check_release(volume)?;
            crate::transitions::trash::kept::let_go(step, volume.id);
            if before.requires_encryption(None, to) {
                before.check_encrypted(volume, "the project")?;
            }
        }
        let table = step.state.owned_mut(object.kind);
        if table.id_named(to, found.name).is_some() && !before.is_trashed(object.id) {
            return Err(Refused::exists(object.kind.noun(), found.name));
        }
        table.transfer(object.id, to);
        backups::project_changed(step, object, to);
        // The previous project's administrators issued these grants.
        step.state.access.forget_scope(object.id);
        for task in before.tasks().filter(|task| task.object == object.id) {
            step.task_put(Task {
                project: to,
                ..task.clone()
            });
        }
        touch(step, object);
    }
    resource_pools::projects::follow(step)?;
    check_references(step.state)?;
    rules::projects::check_quota(&before, step.state, to)
}

/// The objects that move together with `object`.
fn parts(state: &State, object: ObjectId) -> Vec<ObjectId> {
    match object.kind {
        ObjectKind::Vm => {
            let used = state.vm(VmId(object.id)).into_iter().flat_map(used_by);
            let backups = state.backups().filter(|it| it.vm.0 == object.id);
            let backups = backups.map(|backup| ObjectId {
                kind: ObjectKind::Backup,
                id: backup.id.0,
            });
            let volumes = used.filter(|it| it.kind == ObjectKind::Volume);
            volumes.chain(backups).collect()
        }
        ObjectKind::Template => {
            let template = state.templates.all.get(object.id);
            let owner = template.filter(|it| it.owns_images);
            let disks = owner.into_iter().flat_map(|it| &it.disks);
            let stored = disks.filter_map(|disk| state.image(disk.image));
            stored.map(|it| image(it.id)).collect()
        }
        _ => Vec::new(),
    }
}

/// Sharing a template also shares its images, because deployed VMs read them.
pub(crate) fn share(step: &mut Step<'_>, object: ObjectId, shared: bool) -> Result<(), Refused> {
    let (kind, name) = (object.kind, find(step.state, object)?.name.clone());
    let noun = kind.noun();
    if !matches!(
        kind,
        ObjectKind::Image | ObjectKind::Network | ObjectKind::Template
    ) {
        return Err(Refused::invalid(
            format!("a {noun} cannot be shared"),
            "only images, templates and networks can be shared",
        ));
    }
    let namesake = step.state.shared_object_named(kind, &name);
    if shared && namesake.is_some_and(|other| other != object.id) {
        return Err(Refused::exists(&format!("shared {noun}"), &name));
    }
    let template = step.state.templates.all.get(object.id).cloned();
    if let Some(template) = template.filter(|_| shared && kind == ObjectKind::Template) {
        if template.capture.is_some() {
            return Err(Refused::not_ready(
                format!("template `{name}` is still being created"),
                "wait for the task to finish",
            ));
        }
        for id in template.images() {
            share(step, image(id), true)?;
        }
    }
    step.state.owned_mut(kind).set_shared(object.id, shared);
    touch(step, object);
    if !shared {
        unshare_disks(step, object)?;
    }
    check_references(step.state)
}

/// Unshares the images that were made for a template, unless another shared template has them.
pub(crate) fn unshare_disks(step: &mut Step<'_>, template: ObjectId) -> Result<(), Refused> {
    for disk in parts(step.state, template) {
        let state = &*step.state;
        let is_offered = (state.live_templates())
            .filter(|it| it.id.0 != template.id && state.templates.all.is_shared(it.id.0))
            .any(|it| it.images().any(|id| id.0 == disk.id));
        if state.has(Feature::TemplateParts) && state.images.is_shared(disk.id) && !is_offered {
            share(step, disk, false).map_err(|refused| Refused {
                hint: "first replace the other projects' linked clones with full clones".to_owned(),
                ..refused
            })?;
        }
    }
    Ok(())
}

fn image(id: ImageId) -> ObjectId {
    ObjectId {
        kind: ObjectKind::Image,
        id: id.0,
    }
}

fn find(state: &State, object: ObjectId) -> Result<OwnedObject<'_>, Refused> {
    let found = state.object(object.kind, object.id);
    found.ok_or_else(|| Refused::not_found(object.kind.noun(), object.id))
}

/// Announces the change of an object's view, for the kinds that have events.
fn touch(step: &mut Step<'_>, ObjectId { kind, id }: ObjectId) -> Option<()> {
    match kind {
        ObjectKind::Vm => step.put_vm(step.state.vm(VmId(id))?.clone()),
        ObjectKind::Volume => step.put_volume(step.state.volume(VolumeId(id))?.clone()),
        ObjectKind::Image => step.put_image(step.state.image(ImageId(id))?.clone()),
        ObjectKind::Network => step.put_network(step.state.network(NetworkId(id))?.clone()),
        _ => {}
    }
    Some(())
}
