//! Creates, copies and deletes images.
//!
//! ```text
//! create ─► Uploading ──ready──► Ready ──┐
//!               │                  │     │
//!               └──failed──► Failed◄┘    │     any of them ──delete──► Deleting ──removed──► gone
//! ```
//!
//! An image is uploaded to one host. Others that need it fetch a copy: it is wanted there as soon as a VM or a volume of
//! theirs is to have it, and stays until the image is deleted. What a VM needs that would be started elsewhere, were its host lost, is never
//! on that host alone: one more host fetches it ahead.

use std::collections::BTreeMap;

use api::appliances::Appliance;
use api::condition::Condition;
use api::events::{ChangeOp, Noun};
use api::ids::{HostId, ImageId, TaskId};
use api::images::{ImageCreate, ImageFormat, ImageKind, ImagePhase};
use api::names::{Name, Ref};
use api::projects::ObjectKind;
use api::tasks::TaskKind;
use api::units::Millis;
use api::vms::VmPhase;
use api::volumes::{SIZE_MAX, VolumePhase};
use api::{ApiError, ErrorCode, FaultCode};

use crate::records::images::{DISK_FAULTS, ImageCopy};
use crate::records::space::Storage;
use crate::records::{
    Feature, ImageRecord, Outcome, Reason, Refused, Report, State, VmRecord, VolumeRecord,
    encryption, usage,
};
use crate::rules::affinity::Burden;
use crate::rules::hosts::check_not_in_maintenance;
use crate::rules::{placement, vms};
use crate::transitions::vms::import;
use crate::transitions::{Step, hosts, image_transfers, image_waits};

impl ImageCopy {
    /// It is there, or comes as soon as the hosts reach each other.
    fn counts(&self) -> bool {
        match self {
            Self::Wanted | Self::Ready => true,
            Self::Failed(why) => !DISK_FAULTS.contains(&why.code),
        }
    }
}

impl ImageRecord {
    /// It would be lost with one host. Who is silent still has it: hosts that come and go cause no copies.
    fn is_alone(&self) -> bool {
        self.phase == ImagePhase::Ready && !self.copies.values().any(ImageCopy::counts)
    }
}

/// A record for bytes that will be uploaded.
pub(crate) fn create(
    step: &mut Step<'_>,
    id: ImageId,
    task: TaskId,
    near: HostId,
    spec: &ImageCreate,
) -> Result<Outcome, Refused> {
    let mut image = new_record(step, id, near, spec)?;
    image.sha256 = check_content(spec.size_bytes, &spec.sha256)?;
    image_transfers::insert(step, image, task, TaskKind::ImageUpload)
}

/// Places a new image and checks its name and format. Changes nothing.
pub(crate) fn new_record(
    step: &Step<'_>,
    id: ImageId,
    near: HostId,
    spec: &ImageCreate,
) -> Result<ImageRecord, Refused> {
    // An upload passes through the host that received the request, so that host is preferred.
    let asked = hosts::known(step, near)?;
    let here =
        (!asked.witness && check_not_in_maintenance(&asked).is_ok()).then_some(Ref::Id(near.0));
    let wish = spec.host.clone().or(here);
    let host = placement::place(step.state, wish.as_ref(), near, |host| {
        Ok((Burden::default(), host.id))
    })?;
    image_transfers::check_fresh(step, id, &spec.name)?;
    if spec.format != ImageFormat::Raw && spec.kind != ImageKind::Disk {
        return Err(Refused::invalid(
            "`format` applies only to disk images",
            "omit `format`, or upload the image as kind `disk`",
        ));
    }
    Ok(ImageRecord {
        id,
        name: spec.name.clone(),
        kind: spec.kind,
        format: spec.format,
        host,
        copies: BTreeMap::new(),
        source_url: None,
        download: None,
        size_bytes: spec.size_bytes,
        virtual_bytes: None,
        sha256: String::new(),
        phase: ImagePhase::Uploading,
        condition: None,
        task: None,
        created_at: step.at,
        revision: 0,
        appliance: None,
        bundled: None,
    })
}

/// Checks an image's size and SHA-256, and returns the latter in lower case.
pub(crate) fn check_content(size_bytes: u64, sha256: &str) -> Result<String, Refused> {
    let most = SIZE_MAX.bytes().unwrap_or(u64::MAX);
    if size_bytes == 0 || size_bytes > most {
        return Err(Refused::invalid(
            format!("the image size must be 1 to {most} bytes, not {size_bytes}"),
            "send the file's length in bytes",
        ));
    }
    if sha256.len() != 64 || !sha256.bytes().all(|b| b.is_ascii_hexdigit()) {
        return Err(Refused::invalid(
            "`sha256` is not a valid SHA-256 digest",
            "send 64 hexadecimal digits, for instance from `sha256sum`",
        ));
    }
    Ok(sha256.to_ascii_lowercase())
}

/// What became of the bytes. What cannot be true any more is void.
pub(crate) fn observed(
    step: &mut Step<'_>,
    id: ImageId,
    report: &Report,
    virtual_bytes: Option<u64>,
) -> Result<Outcome, Refused> {
    let mut image = get(step, id)?;
    match (image.phase, report) {
        (ImagePhase::Uploading, Report::Progress(progress)) => {
            if let Some(task) = image.task {
                step.task_progress(task, *progress);
            }
            if image.condition.take().is_some() {
                step.put_image(image);
            }
        }
        (ImagePhase::Uploading, Report::Ready) => {
            if image.kind == ImageKind::Ova {
                return Err(Refused::invalid(
                    format!(
                        "image `{}` is an OVA, but its contents were not reported",
                        image.name
                    ),
                    "inspect the image first",
                ));
            }
            if image.format != ImageFormat::Raw {
                if virtual_bytes.is_none() {
                    return Err(Refused::invalid(
                        format!(
                            "image `{}` is not raw, but its virtual size was not reported",
                            image.name
                        ),
                        "inspect the image first",
                    ));
                }
                image.virtual_bytes = virtual_bytes;
            }
            image.phase = ImagePhase::Ready;
            image.condition = None;
            if let Some(task) = image.task.take() {
                step.task_succeeded(task);
            }
            step.put_image(image);
            copy_all_ahead(step);
        }
        (ImagePhase::Uploading | ImagePhase::Ready, Report::Failed(fault)) => {
            if image.phase == ImagePhase::Uploading && image.bundled.is_some() {
                import::rollback::iso_failed(step, &image, fault);
            }
            image.phase = ImagePhase::Failed;
            image.condition = Some(fault.condition(step.at));
            if let Some(task) = image.task.take() {
                step.task_failed(task, fault.error());
            }
            step.put_image(image);
        }
        (ImagePhase::Ready, Report::Progress(_) | Report::Ready)
        | (ImagePhase::Failed | ImagePhase::Deleting, _) => {}
    }
    Ok(Outcome::object(id.0))
}

/// What became of a copy. One that is not wanted is none.
pub(crate) fn copied(
    step: &mut Step<'_>,
    id: ImageId,
    host: HostId,
    report: &Report,
) -> Result<Outcome, Refused> {
    let mut image = get(step, id)?;
    image_waits::reported(step, &image, host, report);
    let at = step.at;
    let copy = image.copies.get_mut(&host);
    if let Some(copy) = copy.filter(|_| image.phase != ImagePhase::Deleting) {
        let now = match (report, &copy) {
            (Report::Progress(_), _) => copy.clone(),
            (Report::Ready, _) => ImageCopy::Ready,
            (Report::Failed(fault), ImageCopy::Failed(why))
                if (&fault.code, &fault.cause) == (&why.code, &why.cause) =>
            {
                copy.clone()
            }
            (Report::Failed(fault), _) => ImageCopy::Failed(fault.condition(at)),
        };
        if *copy != now {
            let counts = now.counts();
            *copy = now;
            step.put_image(image);
            if !counts {
                copy_all_ahead(step);
            }
        }
    }
    Ok(Outcome::object(id.0))
}

/// Has a host fetch what it is to use and does not have.
pub(crate) fn want_on(
    step: &mut Step<'_>,
    host: HostId,
    images: impl IntoIterator<Item = ImageId>,
) {
    for id in images {
        let image = step.state.image(id);
        if let Some(image) = image.filter(|image| image.phase_on(host).is_none()) {
            let mut image = image.clone();
            image.copies.insert(host, ImageCopy::Wanted);
            step.put_image(image);
        }
    }
}

/// Why a host that has nothing but these images cannot be removed yet.
pub(crate) fn handover_refusal(state: &State, host: &Name, sole: &[&ImageRecord]) -> Refused {
    let names = Vec::from_iter(sole.iter().map(|it| format!("image `{}`", it.name)));
    let what = format!("only host `{host}` has {}", super::joining::listed(&names));
    let failure = sole
        .iter()
        .flat_map(|it| it.copies.values())
        .find_map(|copy| match copy {
            ImageCopy::Failed(why) => Some(why),
            _ => None,
        });
    if sole.iter().any(|it| it.phase != ImagePhase::Ready) {
        Refused::in_use(what, "wait for the incomplete images, or delete them")
    } else if let Some(why) = failure {
        Refused::in_use(format!("{what}; a copy failed: {}", why.cause), &why.next)
    } else if sole.iter().any(|it| it.copies.is_empty()) {
        Reason::SoleImages.refusal(state, what)
    } else {
        Reason::Preparing.refusal(
            state,
            format!("{what}; another host is still fetching a copy"),
        )
    }
}

/// Has another host fetch what only this VM's has of the images that it needs, if it would be started elsewhere without its own.
pub(crate) fn copy_ahead(step: &mut Step<'_>, vm: &VmRecord) {
    let alone = |id: &ImageId| step.state.image(*id).is_some_and(ImageRecord::is_alone);
    let alone: Vec<ImageId> = usage::images(vm).filter(alone).collect();
    if let Some(next) = understudy(step.state, vm, &alone) {
        want_on(step, next, alone);
    }
}

/// The same for all VMs: an image is ready, or there is another host to have one.
pub(crate) fn copy_all_ahead(step: &mut Step<'_>) {
    let alone = step.state.images().filter(|image| image.is_alone());
    for id in alone.map(|image| image.id).collect::<Vec<_>>() {
        let state = &step.state;
        let users = state.usage.images.get(&id).into_iter().flatten();
        let mut users = users.filter_map(|vm| state.vm(*vm));
        let next = users.find_map(|vm| understudy(state, vm, &[id]));
        if let Some(next) = next.or_else(|| second_host(state, id)) {
            want_on(step, next, [id]);
        }
    }
}

/// Whether a reachable host is fetching an image that only one host has.
pub(crate) fn awaits_second_copy(state: &State, id: ImageId) -> bool {
    let is_up = |host| state.host(host).is_some_and(|it| it.is_up());
    let image = state
        .image(id)
        .filter(|it| it.phase == ImagePhase::Ready && is_up(it.host));
    image.is_some_and(|image| {
        !image.copies.values().any(|it| *it == ImageCopy::Ready)
            && (image.copies.iter()).any(|(host, it)| *it == ImageCopy::Wanted && is_up(*host))
    })
}

/// The host that keeps the second copy of a template's image. No backup contains a template.
fn second_host(state: &State, id: ImageId) -> Option<HostId> {
    let image = state
        .image(id)
        .filter(|_| state.has(Feature::TemplateCopies))?;
    (state.templates()).find(|template| template.images().any(|it| it == id))?;
    let hosts = (state.compute_hosts())
        .filter(|host| placement::serves(host).is_ok() && image.phase_on(host.id).is_none());
    let free = |host: &HostId| {
        state
            .space(Storage::Local(*host))
            .map(|it| it.writable_bytes)
    };
    hosts.map(|host| host.id).max_by_key(free)
}

/// The host that is to have these images beside the VM's own: of those that could run it the one with the most memory to spare, which will
/// probably have the VM too.
fn understudy(state: &State, vm: &VmRecord, images: &[ImageId]) -> Option<HostId> {
    if images.is_empty() || vm.phase == VmPhase::Deleting || !vms::failover::takes_lease(state, vm)
    {
        return None;
    }
    let place = placement::place(state, None, vm.host, |host| {
        let mut images = images.iter().filter_map(|id| state.image(*id));
        if images.any(|image| image.phase_on(host.id).is_some()) {
            return Err(Refused::invalid(
                format!(
                    "host `{}` already stores the image or cannot store it",
                    host.name
                ),
                "choose another host",
            ));
        }
        state.suits(vm, host)?;
        let wishes = state.wishes_against(vm, host)?;
        Ok((Burden::of_vm(vm, wishes, 0), host.id))
    });
    place.ok()
}

/// A host is no longer one of the cluster: the next one that has a copy is the image's host from now on. What nobody has any
/// more has failed if somebody needs it, and is gone if not.
pub(crate) fn host_left(step: &mut Step<'_>, left: HostId) {
    let its = |image: &&ImageRecord| image.phase_on(left).is_some();
    let images: Vec<_> = step.state.images().filter(its).cloned().collect();
    for mut image in images {
        image.copies.remove(&left);
        let deleting = image.phase == ImagePhase::Deleting;
        if image.host == left {
            let mut copies = image.copies.iter();
            let ready = copies.find(|(_, copy)| **copy == ImageCopy::Ready);
            let next = ready.or(image.copies.first_key_value());
            let Some((next, ready)) = next.map(|(next, copy)| (*next, *copy == ImageCopy::Ready))
            else {
                vanish(step, &image);
                continue;
            };
            image.host = next;
            if !deleting {
                image.copies.remove(&next);
                (image.phase, image.condition) = match ready {
                    true => (ImagePhase::Ready, None),
                    false => (ImagePhase::Failed, Some(lost(step.at))),
                };
                if let Some(upload) = image.task.take() {
                    step.task_failed(upload, superseded("host"));
                }
            }
        }
        match deleting && image.copies.is_empty() {
            true => vanish(step, &image),
            false => step.put_image(image),
        }
    }
}

fn lost(since: Millis) -> Condition {
    Condition {
        code: FaultCode::ImageLost,
        cause: "the only host that stored the image was removed".to_owned(),
        since,
        next: "upload the image again under another name".to_owned(),
        reason: None,
    }
}

/// No host has it any more.
pub(crate) fn vanish(step: &mut Step<'_>, image: &ImageRecord) {
    match image.task {
        Some(task) if image.phase == ImagePhase::Deleting => step.task_succeeded(task),
        Some(task) => step.task_failed(task, superseded("host")),
        None => {}
    }
    step.state.images.remove(image.id.0);
    step.forget_key_of(encryption::KeyOwner::Image(image.id));
    step.changed(Noun::Image, image.id.0, ChangeOp::Deleted);
}

/// An OVA is whole, and this is what it holds. What cannot be true any more is void.
pub(crate) fn examined(
    step: &mut Step<'_>,
    id: ImageId,
    appliance: &Appliance,
) -> Result<Outcome, Refused> {
    let mut image = get(step, id)?;
    if image.kind != ImageKind::Ova {
        return Err(Refused::invalid(
            format!("image `{}` is not an OVA", image.name),
            "report the virtual disk size instead",
        ));
    }
    if image.phase == ImagePhase::Uploading {
        import::check(step.state, &image, appliance)?;
        image.appliance = Some(appliance.clone());
        image.phase = ImagePhase::Ready;
        image.condition = None;
        if let Some(task) = image.task.take() {
            step.task_succeeded(task);
        }
        step.put_image(image);
    }
    Ok(Outcome::object(id.0))
}

/// Wanted gone; not while a VM boots from it, a volume is being filled from it or one is a linked clone of it.
pub(crate) fn delete(step: &mut Step<'_>, id: ImageId, task: TaskId) -> Result<Outcome, Refused> {
    let image = get(step, id)?;
    if image.phase == ImagePhase::Deleting {
        return Err(Refused::wrong_phase(
            format!("image `{}` is being deleted", image.name),
            "wait for the task to finish",
        ));
    }
    check_unused(step.state, &image)?;
    step.task_begin(task, TaskKind::ImageDelete, id.0)?;
    begin_deletion(step, image, Some(task));
    Ok(Outcome::task(id.0, task))
}

/// Refuses while a VM or volume needs the image.
pub(crate) fn check_unused(state: &State, image: &ImageRecord) -> Result<(), Refused> {
    check_unused_by(state, image, &|it| !state.is_trashed(it))?;
    check_unused_by(state, image, &|it| state.is_trashed(it)).map_err(|refused| Refused {
        hint: "purge that first, or move the image to the trash".to_owned(),
        ..refused
    })
}

/// The same, if only the users that `counts` accepts matter.
pub(crate) fn check_unused_by(
    state: &State,
    image: &ImageRecord,
    counts: &dyn Fn(uuid::Uuid) -> bool,
) -> Result<(), Refused> {
    let (id, name) = (image.id, &image.name);
    let user = (state.usage.images.get(&id)).and_then(|vms| vms.iter().find(|it| counts(it.0)));
    if let Some(vm) = user.and_then(|vm| state.vm(*vm)) {
        return Err(Refused::in_use(
            format!(
                "image `{name}` is used by {}",
                state.mention(ObjectKind::Vm, vm.id.0)
            ),
            "remove the image from the VM's configuration, or delete the VM",
        ));
    }
    state.not_in_template(image, counts)?;
    let volumes = || state.volumes().filter(|it| counts(it.id.0));
    let filling = |v: &&VolumeRecord| v.phase == VolumePhase::Creating && v.from_image == Some(id);
    if let Some(volume) = volumes().find(filling) {
        return Err(Refused::in_use(
            format!(
                "{} is being created from image `{name}`",
                state.mention(ObjectKind::Volume, volume.id.0)
            ),
            "wait until the volume is ready",
        ));
    }
    let linked = |v: &&VolumeRecord| v.linked_to() == Some(id) && v.pool.is_none();
    if let Some(volume) = volumes().find(linked) {
        return Err(Refused::in_use(
            format!(
                "{} is a linked clone of image `{name}`",
                state.mention(ObjectKind::Volume, volume.id.0)
            ),
            "delete the image's linked clones first",
        ));
    }
    Ok(())
}

/// Makes every host remove its copy, and fails a running upload.
pub(crate) fn begin_deletion(step: &mut Step<'_>, mut image: ImageRecord, task: Option<TaskId>) {
    if let Some(upload) = std::mem::replace(&mut image.task, task) {
        step.task_failed(upload, superseded("image"));
    }
    image.phase = ImagePhase::Deleting;
    image.copies.insert(image.host, ImageCopy::Ready);
    step.put_image(image);
}

/// Its bytes are gone from a host; from the one that it was uploaded to in what was written when there was one.
pub(crate) fn removed(
    step: &mut Step<'_>,
    id: ImageId,
    host: Option<HostId>,
) -> Result<Outcome, Refused> {
    let mut image = get(step, id)?;
    if image.phase != ImagePhase::Deleting {
        return Err(not_wanted_gone("image", &image.name));
    }
    let changed = image.copies.remove(&host.unwrap_or(image.host)).is_some();
    if image.copies.is_empty() {
        vanish(step, &image);
    } else if changed {
        step.put_image(image);
    }
    Ok(Outcome::object(id.0))
}

pub(crate) fn get(step: &Step<'_>, id: ImageId) -> Result<ImageRecord, Refused> {
    let image = step.state.image(id).cloned();
    image.ok_or_else(|| Refused::not_found("image", id))
}

/// The error of a task whose object was deleted before it was done.
pub(crate) fn superseded(noun: &str) -> ApiError {
    ApiError::new(
        ErrorCode::WrongPhase,
        format!("the {noun} was deleted before the task finished"),
        "no action is needed",
    )
}

/// A host says that something is gone which nobody asked to delete.
pub(crate) fn not_wanted_gone(noun: &str, name: &Name) -> Refused {
    Refused::wrong_phase(
        format!("{noun} `{name}` is not being deleted"),
        "request the deletion first",
    )
}
