//! Moves VMs, volumes, images and templates to the trash.
//!
//! A deletion has the preconditions of the final one, except that users in the trash do not count.
//! `links` separates a VM from what is still alive, and `kept` hands its volumes to others.
//! [`crate::jobs::trash`] restores and purges.

pub(crate) mod kept;
pub(crate) mod links;

use std::collections::BTreeMap;

use api::FaultCode;
use api::events::{ChangeOp, Event, Noun};
use api::ids::{ImageId, TaskId, TemplateId, VmId, VolumeId};
use api::images::ImagePhase;
use api::names::Ref;
use api::projects::ObjectKind;
use api::tasks::TaskKind;
use uuid::Uuid;

use crate::records::access::ObjectId;
use crate::records::trash::Entry;
use crate::records::vms::snapshots::written;
use crate::records::{Fault, Outcome, Refused, Report, State, VmRecord};
use crate::rules::can;
use crate::rules::conflicts::Operation;
use crate::rules::volumes::check_volumes_idle;
use crate::transitions::projects::unshare_disks;
use crate::transitions::templates::TemplateChange;
use crate::transitions::vms::{life, removal};
use crate::transitions::{Step, clock, images, templates, volumes};

pub(crate) const HOUR_MS: u64 = 3_600_000;

/// Whether deletions bypass the trash.
pub(crate) fn is_off(state: &State) -> bool {
    let settings = state.trash_settings();
    !settings.available || settings.retention_hours == 0
}

pub(crate) fn delete_vm(
    step: &mut Step<'_>,
    id: VmId,
    with_volumes: bool,
    task: TaskId,
) -> Result<Outcome, Refused> {
    let vm = life::get(step, id)?;
    if is_off(step.state) || is_disposable(step.state, &vm, with_volumes) {
        return match with_volumes {
            true => removal::delete_with_volumes(step, id, task),
            false => removal::delete_alone(step, id, task),
        };
    }
    match with_volumes {
        true => can::delete_data(step.state, &vm).and(check_volumes_idle(step.state, &vm))?,
        false => removal::check_volumes_survive(step.state, &vm)?,
    }
    can::delete(step.state, &vm)?;
    let outcome = done(step, task, TaskKind::VmDelete, id.0)?;
    let volumes = Vec::from_iter(written(&vm).filter(|_| with_volumes));
    enter(step, ObjectKind::Vm, id.0, None);
    links::cut(step, vm);
    for volume in volumes {
        enter_volume(step, volume, Some(id.0));
    }
    Ok(outcome)
}

/// A temporary VM, unless a volume would go with it that was not created with it.
fn is_disposable(state: &State, vm: &VmRecord, with_volumes: bool) -> bool {
    let is_temporary = state.is_recovery_test_vm(vm.id)
        || state.boot_test_vms().any(|it| *it == vm.id)
        || state.is_template_clone(vm.id);
    let mut volumes = written(vm).filter_map(|it| state.volume(it));
    is_temporary && (!with_volumes || volumes.all(|it| it.created_at == vm.created_at))
}

pub(crate) fn delete_volume(
    step: &mut Step<'_>,
    id: VolumeId,
    task: TaskId,
) -> Result<Outcome, Refused> {
    if step.state.only_undo_points_keep(id) {
        (step.state).permits(Operation::DeleteVolume, &volumes::get(step, id)?)?;
        let outcome = done(step, task, TaskKind::VolumeDelete, id.0)?;
        enter_volume(step, id, None);
        return Ok(outcome);
    }
    let is_final = is_off(step.state) || step.state.backups.attachments.contains_key(&id);
    if is_final && step.state.deleted_user(id).is_none() {
        return volumes::delete(step, id, task);
    }
    volumes::check_deletable(step.state, &volumes::get(step, id)?)?;
    let outcome = done(step, task, TaskKind::VolumeDelete, id.0)?;
    enter_volume(step, id, None);
    Ok(outcome)
}

pub(crate) fn enter_volume(step: &mut Step<'_>, id: VolumeId, with: Option<Uuid>) {
    enter(step, ObjectKind::Volume, id.0, with);
    if let Some(base) = step.state.volume(id).and_then(|it| it.linked_to()) {
        hide_unused_disk(step, base);
    }
}

pub(crate) fn delete_image(
    step: &mut Step<'_>,
    id: ImageId,
    task: TaskId,
) -> Result<Outcome, Refused> {
    let (image, users) = (images::get(step, id)?, step.state.image_users(id));
    if users.is_empty() && (is_off(step.state) || image.phase != ImagePhase::Ready) {
        return images::delete(step, id, task);
    }
    images::check_unused_by(step.state, &image, &|it| !step.state.is_trashed(it))?;
    let outcome = done(step, task, TaskKind::ImageDelete, id.0)?;
    if image.phase == ImagePhase::Uploading {
        let cause = "the image was deleted before it was complete";
        let fault = Fault::new(FaultCode::WrongPhase, cause, "upload the image again");
        images::observed(step, id, &Report::Failed(fault), None)?;
    }
    enter(step, ObjectKind::Image, id.0, None);
    Ok(outcome)
}

pub(crate) fn delete_template(step: &mut Step<'_>, id: TemplateId) -> Result<Outcome, Refused> {
    let template = step.state.templates.all.get(id.0).cloned();
    let whole = template.filter(|it| it.capture.is_none() && it.condition.is_none());
    let Some(template) = whole.filter(|_| !is_off(step.state)) else {
        return templates::apply(step, id, &TemplateChange::Delete);
    };
    templates::check_deployed(step.state, &template, step.state.live_vms())?;
    let (kind, id) = (ObjectKind::Template, id.0);
    enter(step, kind, id, None);
    for nic in &template.config.nics {
        let groups = nic.security.iter().flat_map(|it| &it.groups);
        let used = groups.chain([&nic.network]).filter_map(|it| match it {
            Ref::Id(id) => Some(*id),
            Ref::Name(_) => None,
        });
        remember_names(step.state, id, used);
    }
    let own = || template.disks.iter().filter(|_| template.owns_images);
    own().for_each(|it| hide_unused_disk(step, it.image));
    if own().any(|it| !step.state.is_trashed(it.image.0)) {
        // A refusal means that another project's linked clones need the disks.
        let _ = step.atomically(|step| unshare_disks(step, ObjectId { kind, id }));
    }
    Ok(Outcome::object(id))
}

/// Lets an image that was made for a deleted template follow it, once only the trash needs it.
fn hide_unused_disk(step: &mut Step<'_>, id: ImageId) {
    let state = &*step.state;
    let owner = (state.templates())
        .find(|it| it.owns_images && it.disks.iter().any(|disk| disk.image == id))
        .map(|it| it.id.0);
    let is_orphan = match owner {
        Some(template) => state.trash_entry(template).is_some(),
        None => state.templates.retired.contains(&id),
    };
    if is_orphan
        && (state.live_images()).any(|it| it.id == id && it.phase != ImagePhase::Deleting)
        && state.live_volumes().all(|it| it.linked_to() != Some(id))
        && (state.image_users(id).iter()).all(|it| state.is_trashed(*it))
    {
        enter(step, ObjectKind::Image, id.0, owner);
    }
}

/// Records a task that has succeeded at once.
pub(crate) fn done(
    step: &mut Step<'_>,
    task: TaskId,
    kind: TaskKind,
    id: Uuid,
) -> Result<Outcome, Refused> {
    step.task_begin(task, kind, id)?;
    step.task_succeeded(task);
    Ok(Outcome::task(id, task))
}

/// Hides an object, and gives it an entry.
pub(crate) fn enter(step: &mut Step<'_>, kind: ObjectKind, id: Uuid, with: Option<Uuid>) {
    let hours = step.state.trash_settings().retention_hours;
    let entry = Entry {
        kind,
        deleted_at: step.at,
        deleted_by: step.by,
        expiry: clock::deadline(step, u64::from(hours) * HOUR_MS),
        with,
        hours,
        revision: step.revision,
        failure: None,
        names: BTreeMap::new(),
        links: None,
    };
    step.state.trash.entries.insert(id, entry);
    set_hidden(step, ObjectId { kind, id }, true);
    let with = with.and_then(|it| step.state.subject(it));
    let text = with.map(|it| format!("together with `{}`", it.name));
    step.note_trashed(id, &text.unwrap_or_default());
}

/// Writes no volume record, because a new revision would discard its changed-block tracking.
pub(crate) fn set_hidden(step: &mut Step<'_>, ObjectId { kind, id }: ObjectId, is_hidden: bool) {
    step.state.owned_mut(kind).set_trashed(id, is_hidden);
    if let Some(vm) = step.state.vms.share(id) {
        step.changed(Noun::Vm, id, ChangeOp::Put);
        step.touch_pool(step.state.home_pool(&vm));
        for volume in vm.volumes() {
            step.changed(Noun::Volume, volume.0, ChangeOp::Put);
        }
    } else if let Some(pool) = step.state.volume(VolumeId(id)).map(|it| it.pool) {
        step.changed(Noun::Volume, id, ChangeOp::Put);
        step.touch_pool(pool);
    } else if kind == ObjectKind::Image {
        step.changed(Noun::Image, id, ChangeOp::Put);
    }
}

fn remember_names(state: &mut State, entry: Uuid, used: impl Iterator<Item = Uuid>) {
    for id in used {
        let object = ObjectKind::ALL.iter().find_map(|it| state.object(*it, id));
        let name = object.map(|it| (id, it.name.clone()));
        if let Some(entry) = state.trash.entries.get_mut(&entry) {
            entry.names.extend(name);
        }
    }
}

/// Announces an object that has entered the trash as deleted, and nothing about it afterwards.
pub(crate) fn hide_changes(state: &State, changes: &mut Vec<Event>) {
    changes.retain_mut(|change| {
        let can_hide = matches!(change.noun, Noun::Vm | Noun::Volume | Noun::Image);
        if !can_hide || !state.is_trashed(change.id) {
            return true;
        }
        change.op = ChangeOp::Deleted;
        (state.trash_entry(change.id)).is_some_and(|it| it.revision == change.revision)
    });
}
