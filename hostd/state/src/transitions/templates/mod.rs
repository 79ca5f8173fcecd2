//! Templates: an immutable VM configuration, and one disk image per disk.
//!
//! ```text
//!   from an image ─────────────────────────────────────────────► Ready
//!   from a VM ─► Creating ──its host has copied the disks to images──► Ready
//!                   └────── it could not, or the VM left the host ───► Failed
//! ```
//! A template is not a VM and has no volumes, so nothing can start it or write to it. Linked clones
//! depend on the images, not on the template. Deleting a template therefore only *retires* the
//! images that were made for it: each is deleted once no volume needs it.

pub(crate) mod config;
mod deploy;
mod live;

use std::collections::BTreeMap;

use api::FaultCode;
use api::condition::Condition;
use api::ids::{HostId, ImageId, TaskId, TemplateId, VmId, VolumeId};
use api::images::{ImageFormat, ImageKind, ImagePhase};
use api::names::{NAME_LEN_MAX, Name, Ref};
use api::projects::ObjectKind;
use api::tasks::TaskKind;
use api::templates::{
    Template, TemplateCreate, TemplateDeploy, TemplateDisk, TemplatePhase, TemplateUpdate,
};
use api::units::{Mib, Percent};
use api::vms::NicSpec;
use api::volumes::{SIZE_MAX, VolumePhase};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::config::variable_store;
pub use self::deploy::DeployedIds;
use crate::records::access::ObjectId;
use crate::records::images::ImageCopy;
use crate::records::table::Record;
use crate::records::templates::{Capture, PackedVariables, TemplateRecord};
use crate::records::{
    Fault, Feature, HostRecord, ImageRecord, Outcome, Refused, State, Table, VmRecord,
};
use crate::rules::conflicts::Operation;
use crate::transitions::projects::unshare_disks;
use crate::transitions::{Step, images};

const HOST_LOST: &str = "the host of the source VM was lost while the disks were being copied";

/// A change to the templates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum TemplateChange {
    /// Creates the template.
    Create {
        /// Fresh ID.
        task: TaskId,
        /// The host that received the request.
        host: HostId,
        /// The request.
        spec: Box<TemplateCreate>,
        /// A fresh ID for each disk of the source VM.
        images: Vec<ImageId>,
        /// An unused MAC address per NIC, needed only to validate the settings.
        macs: Vec<String>,
    },
    /// The copy has advanced.
    Progress(Percent),
    /// The copy is complete and durable.
    Captured {
        /// The SHA-256 of each image, in hexadecimal.
        sha256: Vec<String>,
        /// The source VM's UEFI variables.
        variables: Option<PackedVariables>,
    },
    /// The copy has failed.
    Failed(Fault),
    /// Renames the template.
    Update(TemplateUpdate),
    /// Creates VMs and their volumes.
    Deploy {
        /// The host that received the request.
        host: HostId,
        /// The request.
        spec: Box<TemplateDeploy>,
        /// Fresh IDs for each VM.
        vms: Vec<DeployedIds>,
    },
    /// Deletes the template.
    Delete,
}

impl State {
    /// A template as the API shows it.
    pub fn template_view(&self, template: &TemplateRecord) -> Template {
        let condition = self.template_condition(template);
        let config = &template.config;
        let vms = self
            .live_vms()
            .filter(|vm| vm.template == Some(template.id));
        Template {
            id: template.id,
            name: config.name.clone(),
            project: self.templates.all.project(template.id.0),
            shared: self.templates.all.is_shared(template.id.0),
            phase: match (&condition, &template.capture) {
                (Some(_), _) => TemplatePhase::Failed,
                (None, Some(_)) => TemplatePhase::Creating,
                (None, None) => TemplatePhase::Ready,
            },
            condition,
            os: config.os,
            memory: config.memory,
            vcpus: config.vcpus,
            disks: template.disks.clone(),
            networks: config.nics.iter().map(|nic| nic.network.clone()).collect(),
            notes: config.notes.clone(),
            vms: u32::try_from(vms.count()).unwrap_or(u32::MAX),
            created_at: template.created_at,
            revision: template.revision,
        }
    }

    fn template_condition(&self, template: &TemplateRecord) -> Option<Condition> {
        if template.condition.is_some() || template.capture.is_some() {
            return template.condition.clone();
        }
        let is_ready = |id| (self.image(id)).is_some_and(|it| it.phase == ImagePhase::Ready);
        let lost = template.disks.iter().position(|it| !is_ready(it.image))?;
        Some(Condition {
            code: FaultCode::ImageLost,
            cause: format!("the image of the template's disk {lost} was lost"),
            since: template.created_at,
            next: "delete the template and create it again".to_owned(),
            reason: None,
        })
    }

    /// The VM and the UEFI variables that it must receive before `volume` becomes ready.
    pub fn initial_variables(&self, volume: VolumeId) -> Option<(VmId, &PackedVariables)> {
        let vm = self.vm(*self.usage.volumes.get(&volume)?.first()?)?;
        let variables = self.templates.all.get(vm.template?.0)?.variables.as_ref()?;
        let is_first_disk = vm.disks.first()?.volume == volume;
        let uses_store = variable_store(vm) == Some(variables.secure_boot);
        (is_first_disk && uses_store && vm.generation == 0).then_some((vm.id, variables))
    }

    /// Refuses to delete an image that a template needs.
    pub(crate) fn not_in_template(
        &self,
        image: &ImageRecord,
        counts: &dyn Fn(Uuid) -> bool,
    ) -> Result<(), Refused> {
        let uses = |it: &TemplateRecord| counts(it.id.0) && it.images().any(|id| id == image.id);
        self.no_template_uses("image", &image.name, &uses)
    }

    /// Refuses to delete a network or security group that a template needs.
    pub(crate) fn not_in_template_nic(
        &self,
        noun: &str,
        name: &Name,
        id: Uuid,
    ) -> Result<(), Refused> {
        if !self.has(Feature::TemplateParts) {
            return Ok(());
        }
        let id = Ref::Id(id);
        let refers = |nic: &NicSpec| {
            nic.network == id || nic.security.iter().any(|it| it.groups.contains(&id))
        };
        let uses = |it: &TemplateRecord| {
            !self.templates.all.is_trashed(it.id.0) && it.config.nics.iter().any(refers)
        };
        self.no_template_uses(noun, name, &uses)
    }

    fn no_template_uses(
        &self,
        noun: &str,
        name: &Name,
        uses: &dyn Fn(&TemplateRecord) -> bool,
    ) -> Result<(), Refused> {
        let user = self.templates().find(|it| uses(it));
        user.map_or(Ok(()), |template| {
            Err(Refused::in_use(
                format!(
                    "{noun} `{name}` is used by {}",
                    self.mention(ObjectKind::Template, template.id.0)
                ),
                "delete the template first",
            ))
        })
    }
}

pub(crate) fn apply(
    step: &mut Step<'_>,
    id: TemplateId,
    change: &TemplateChange,
) -> Result<Outcome, Refused> {
    let existing = step.state.templates.all.get(id.0).cloned();
    let existing = existing.ok_or_else(|| Refused::not_found("template", id));
    match change {
        TemplateChange::Create {
            task,
            host,
            spec,
            images,
            macs,
        } => {
            let mut template = create(step, (id, *task), *host, spec, images, macs)?;
            step.atomically(|step| {
                if let Some(capture) = &mut template.capture {
                    live::begin(step, capture, images, macs)?;
                }
                step.task_begin(*task, TaskKind::TemplateCreate, id.0)
            })?;
            let source = template.capture.as_ref().map(|it| it.vm);
            put(step, template);
            match source {
                Some(vm) => touch_vm(step, vm),
                None => {
                    let copies = replicate(step, id);
                    step.task_settles(*task, copies);
                }
            }
            return Ok(Outcome::task(id.0, *task));
        }
        TemplateChange::Progress(percent) => {
            if let Some(capture) = existing?.capture {
                step.task_progress(capture.task, *percent);
            }
        }
        TemplateChange::Captured { sha256, variables } => {
            captured(step, existing?, sha256, variables.clone())?;
        }
        TemplateChange::Failed(fault) => fail(step, existing?, fault),
        TemplateChange::Update(update) => rename(step, existing?, update)?,
        TemplateChange::Deploy { host, spec, vms } => {
            let template = existing?;
            step.atomically(|step| deploy::deploy(step, &template, *host, spec, vms))?;
        }
        TemplateChange::Delete => delete(step, existing?)?,
    }
    Ok(Outcome::object(id.0))
}

/// Runs after every command: fails copies that cannot finish, and deletes unused retired images.
pub(crate) fn proceed(step: &mut Step<'_>) {
    let state = &*step.state;
    let failure = |template: &TemplateRecord| {
        let it = template.capture.as_ref()?;
        let is_stranded = state.vm(it.vm).is_none_or(|vm| vm.host != it.host);
        let lost = is_stranded.then(|| fault(HOST_LOST.to_owned()));
        Some((live::failure(state, it).or(lost)?, template.clone()))
    };
    let failed: Vec<_> = state.templates().filter_map(failure).collect();
    let is_unused = |id: &&ImageId| {
        let mut volumes = state.volumes().filter(|it| it.from_image == Some(**id));
        !volumes.any(|it| it.linked_to().is_some() || it.phase == VolumePhase::Creating)
            && (state.image(**id))
                .is_none_or(|image| state.not_in_template(image, &|_| true).is_ok())
    };
    let unused: Vec<_> = state
        .templates
        .retired
        .iter()
        .filter(is_unused)
        .copied()
        .collect();
    for (fault, template) in failed {
        fail(step, template, &fault);
    }
    for id in unused {
        step.state.templates.retired.remove(&id);
        let image = step.state.image(id);
        if let Some(mut image) = image.filter(|it| it.phase != ImagePhase::Deleting).cloned() {
            image.phase = ImagePhase::Deleting;
            image.copies.insert(image.host, ImageCopy::Ready);
            step.put_image(image);
        }
    }
}

fn fault(cause: String) -> Fault {
    Fault::new(
        FaultCode::TemplateFailed,
        cause,
        "delete the template and create it again",
    )
}

fn put(step: &mut Step<'_>, mut template: TemplateRecord) {
    template.revision = step.revision;
    step.state.templates.all.put(template);
}

/// Announces a change to the actions that are available on the source VM.
fn touch_vm(step: &mut Step<'_>, id: VmId) {
    if let Some(vm) = step.state.vm(id).cloned() {
        step.put_vm(vm);
    }
}

fn create(
    step: &Step<'_>,
    (id, task): (TemplateId, TaskId),
    near: HostId,
    spec: &TemplateCreate,
    images: &[ImageId],
    macs: &[String],
) -> Result<TemplateRecord, Refused> {
    let state = &*step.state;
    Step::fresh(&state.templates.all, "template", id.0, &spec.name)?;
    let (source, mut disks, capture) = match (&spec.vm, &spec.image) {
        (Some(vm), None) => {
            let vm = state
                .vm_ref(vm)
                .ok_or_else(|| Refused::not_found("VM", vm))?;
            let capture = Capture {
                vm: vm.id,
                host: vm.host,
                volumes: vm.disks.iter().map(|disk| disk.volume).collect(),
                task,
            };
            (
                config::for_vm(vm),
                vm_disks(state, vm, images)?,
                Some(capture),
            )
        }
        (None, Some(image)) => {
            let disks = vec![image_disk(state, image)?];
            (config::for_image(state, spec), disks, None)
        }
        (Some(_), Some(_)) | (None, None) => {
            return Err(Refused::invalid(
                "a template needs exactly one source",
                "specify either `vm` or `image`",
            ));
        }
    };
    grow_first_disk(&mut disks, spec.disk_size)?;
    let mut config = config::overridden(&source, &spec.settings)?;
    config.name = spec.name.clone();
    Ok(TemplateRecord {
        id,
        config: config::resolved(step, VmId(id.0), near, &config, macs)?,
        disks,
        owns_images: capture.is_some(),
        variables: None,
        capture,
        condition: None,
        created_at: step.at,
        revision: 0,
    })
}

fn vm_disks(
    state: &State,
    vm: &VmRecord,
    images: &[ImageId],
) -> Result<Vec<TemplateDisk>, Refused> {
    state.permits(Operation::Template, vm)?;
    state.files_usable(vm)?;
    if !state.host(vm.host).is_some_and(HostRecord::is_up) {
        return Err(Refused::not_ready(
            format!("the host of VM `{}` is unreachable", vm.name),
            "wait until the host is online",
        ));
    }
    if images.len() < vm.disks.len() {
        return Err(Refused::wrong_phase(
            format!("a disk was attached to VM `{}` during the request", vm.name),
            "retry the request",
        ));
    }
    let mut disks = Vec::new();
    for (disk, image) in vm.disks.iter().zip(images) {
        let volume = state.volume(disk.volume);
        let volume = volume.ok_or_else(|| Refused::not_found("volume", disk.volume))?;
        state.permits(Operation::Template, volume)?;
        if state.encryption.rekeys.contains_key(&volume.id) {
            state.permits(Operation::TemplateRekeyed, volume)?;
        }
        disks.push(api::disk_table!(TemplateDisk {
            image: *image,
            size: volume.size,
            bus: Some(disk.bus),
            scsi_address: disk.scsi_address,
            read_only: disk.read_only,
            limits: disk.limits,
            queues: disk.queues,
            on_error: disk.on_error,
            physical_sector_size: disk.physical_sector_size,
            ..disk
        }));
    }
    Ok(disks)
}

fn image_disk(state: &State, reference: &Ref) -> Result<TemplateDisk, Refused> {
    let image = state.image_ref(reference);
    let image = image.ok_or_else(|| Refused::not_found("image", reference))?;
    if image.kind != ImageKind::Disk {
        return Err(Refused::invalid(
            format!("image `{}` is not a disk", image.name),
            "choose an image of kind `disk`; import an OVA as a VM first",
        ));
    }
    if image.phase != ImagePhase::Ready {
        return Err(Refused::not_ready(
            format!("image `{}` is not ready", image.name),
            "upload the image's content, or wait for the upload to finish",
        ));
    }
    Ok(api::disk_table!(TemplateDisk {
        image: image.id,
        size: Mib(image.disk_bytes().div_ceil(1 << 20)),
        bus: None,
        scsi_address: None,
        read_only: false,
        limits: Default::default(),
        queues: None,
        on_error: Default::default(),
        physical_sector_size: None,
        ..
    }))
}

fn grow_first_disk(disks: &mut [TemplateDisk], size: Option<Mib>) -> Result<(), Refused> {
    let Some(size) = size else { return Ok(()) };
    let disk = disks.first_mut().ok_or_else(|| {
        Refused::invalid("the template has no disk to resize", "omit the disk size")
    })?;
    if !(disk.size..=SIZE_MAX).contains(&size) {
        return Err(Refused::invalid(
            format!(
                "the disk size must be {} to {SIZE_MAX}, not {size}",
                disk.size
            ),
            "disks cannot shrink",
        ));
    }
    disk.size = size;
    Ok(())
}

/// Records the images. A repeated or late report changes nothing.
fn captured(
    step: &mut Step<'_>,
    mut template: TemplateRecord,
    sha256: &[String],
    variables: Option<PackedVariables>,
) -> Result<(), Refused> {
    let Some(capture) = template.capture.take() else {
        return Ok(());
    };
    let volumes = capture.volumes.iter();
    let sizes = volumes.filter_map(|id| step.state.volume(*id)?.size.bytes());
    let sizes: Vec<u64> = sizes.collect();
    if [sha256.len(), sizes.len()] != [template.disks.len(); 2] {
        return Err(Refused::invalid(
            "the report does not cover all disks of the template",
            "report this as a bug",
        ));
    }
    let contents = sha256.iter().zip(sizes);
    for (disk, (sha256, size_bytes)) in template.disks.iter().zip(contents) {
        let name = disk_name(template.name(), &step.state.images);
        step.put_image(ImageRecord {
            id: disk.image,
            name,
            kind: ImageKind::Disk,
            format: ImageFormat::Raw,
            source_url: None,
            download: None,
            host: capture.host,
            copies: BTreeMap::new(),
            size_bytes,
            virtual_bytes: None,
            sha256: sha256.clone(),
            phase: ImagePhase::Ready,
            condition: None,
            task: None,
            created_at: step.at,
            revision: 0,
            appliance: None,
            bundled: None,
        });
    }
    for (disk, volume) in template.disks.iter().zip(&capture.volumes) {
        step.assign_image_key(disk.image, *volume);
    }
    template.variables = variables;
    let id = template.id;
    put(step, template);
    let mut awaited = live::discard(step, &capture);
    awaited.extend(replicate(step, id));
    step.task_settles(capture.task, awaited);
    touch_vm(step, capture.vm);
    Ok(())
}

/// Has a second host fetch the template's images, and returns those that lack a second copy.
fn replicate(step: &mut Step<'_>, id: TemplateId) -> Vec<Uuid> {
    if !step.state.has(Feature::TemplateCopies) {
        return Vec::new();
    }
    super::images::copy_all_ahead(step);
    let images = step
        .state
        .templates
        .all
        .get(id.0)
        .into_iter()
        .flat_map(|it| it.images());
    let awaited = images.filter(|it| super::images::awaits_second_copy(step.state, *it));
    awaited.map(|it| it.0).collect()
}

/// `OWNER-disk0`, or the next free number.
pub(crate) fn disk_name<R: Record>(owner: &Name, taken: &Table<R>) -> Name {
    let mut names = (0..=taken.len()).filter_map(|number| {
        let suffix = format!("-disk{number}");
        let stem = owner.as_str().chars().take(NAME_LEN_MAX - suffix.len());
        (stem.collect::<String>() + &suffix).parse().ok()
    });
    let free = names.find(|name| taken.named(name).is_none());
    free.expect("there are more valid candidates than records")
}

fn fail(step: &mut Step<'_>, mut template: TemplateRecord, fault: &Fault) {
    if let Some(capture) = template.capture.take() {
        template.condition = Some(fault.condition(step.at));
        put(step, template.clone());
        step.task_failed(capture.task, fault.error());
        let is_kept = live::discard(step, &capture).is_empty();
        let kept = step.state.vm(capture.clone_id()).filter(|_| is_kept);
        if let (Some(vm), Some(condition)) = (kept, &mut template.condition)
            && step.state.has(Feature::NamedLosses)
        {
            condition.next += &format!(
                "; the temporary VM `{}` was kept because it may have been used, so delete it too",
                vm.name
            );
            put(step, template);
        }
        touch_vm(step, capture.vm);
    }
}

fn rename(
    step: &mut Step<'_>,
    mut template: TemplateRecord,
    update: &TemplateUpdate,
) -> Result<(), Refused> {
    Refused::if_changed(
        "template",
        &template.config.name,
        update.revision,
        template.revision,
    )?;
    if let Some(name) = &update.name {
        let state = &*step.state;
        // Other projects find a shared template by its name alone.
        let has_shared_namesake = state.templates.all.is_shared(template.id.0)
            && state
                .shared_object_named(ObjectKind::Template, name)
                .is_some();
        let is_taken = has_shared_namesake || state.templates.all.named(name).is_some();
        if name != template.name() && is_taken {
            return Err(Refused::exists("template", name));
        }
        template.config.name = name.clone();
        put(step, template);
    }
    Ok(())
}

/// Refuses while one of these VMs may not have received the template's UEFI variables yet.
pub(crate) fn check_deployed<'a>(
    state: &State,
    template: &TemplateRecord,
    mut vms: impl Iterator<Item = &'a VmRecord>,
) -> Result<(), Refused> {
    let is_unfinished = |vm: &&VmRecord| {
        let first = vm.disks.first().and_then(|disk| state.volume(disk.volume));
        vm.template == Some(template.id)
            && first.is_some_and(|volume| volume.phase == VolumePhase::Creating)
    };
    if let Some(vm) = vms.find(is_unfinished) {
        return Err(Refused::in_use(
            format!(
                "{} is still being deployed from template `{}`",
                state.mention(ObjectKind::Vm, vm.id.0),
                template.name()
            ),
            "wait for the task to finish",
        ));
    }
    Ok(())
}

fn delete(step: &mut Step<'_>, template: TemplateRecord) -> Result<(), Refused> {
    let state = &*step.state;
    let capture = template.capture.as_ref();
    let is_up = |host| state.host(host).is_some_and(HostRecord::is_up);
    // A temporary clone cannot be discarded while its disks are being copied.
    if capture.is_some_and(|it| is_up(it.host) || state.awaits_clone(it)) {
        return Err(Refused::wrong_phase(
            format!("template `{}` is still being created", template.name()),
            "wait for the task to finish",
        ));
    }
    check_deployed(state, &template, state.vms())?;
    // The disks outlive the template. They stay shared only for another project's linked clones.
    let (kind, id) = (ObjectKind::Template, template.id.0);
    let _ = step.atomically(|step| unshare_disks(step, ObjectId { kind, id }));
    step.state.templates.all.remove(template.id.0);
    if let Some(capture) = &template.capture {
        step.task_failed(capture.task, images::superseded("template"));
        live::discard(step, capture);
        touch_vm(step, capture.vm);
    }
    if template.owns_images {
        let images = template.disks.iter().map(|disk| disk.image);
        step.state.templates.retired.extend(images);
    }
    Ok(())
}
