//! Images that a host downloads from a URL, and uploads that have stopped.
//!
//! Both are in the phase `Uploading`. A download's size and SHA-256 are unknown until its host has
//! verified the file. A new image replaces a failed or interrupted image of the same name.

use api::ids::{HostId, ImageId, TaskId};
use api::image_transfers::{Checksum, ImagePull, NfsPath};
use api::images::{ImageCreate, ImagePhase};
use api::names::Name;
use api::pools::PoolKind;
use api::tasks::TaskKind;

use crate::records::images::Download;
use crate::records::{Fault, Feature, ImageRecord, Outcome, Refused, State};
use crate::transitions::{Step, images, pools};

impl State {
    /// Whether a VM or volume needs the image, so that it cannot be deleted.
    pub fn is_image_used(&self, id: ImageId) -> bool {
        let image = self.image(id);
        image.is_some_and(|image| images::check_unused(self, image).is_err())
    }
}

/// Creates an image that its host downloads. `source_url` is the URL without secrets.
pub(crate) fn pull(
    step: &mut Step<'_>,
    (id, task): (ImageId, TaskId),
    near: HostId,
    spec: &ImagePull,
    source_url: &str,
) -> Result<Outcome, Refused> {
    let nfs = NfsPath::of_url(&spec.url.0);
    let checksum = match spec.checksum.parse::<Checksum>() {
        Ok(checksum) => checksum.to_string(),
        Err(_) if nfs.is_some() && spec.checksum.is_empty() => String::new(),
        Err(error) => {
            return Err(Refused::invalid(
                error.to_string(),
                "copy the digest from the publisher's SHA256SUMS or SHA512SUMS file",
            ));
        }
    };
    if let Some(path) = nfs {
        check_nfs(step.state, path)?;
    }
    let create = ImageCreate {
        name: spec.name.clone(),
        kind: spec.kind,
        format: spec.format,
        size_bytes: 0,
        sha256: String::new(),
        host: spec.host.clone(),
    };
    let image = ImageRecord {
        source_url: Some(source_url.to_owned()),
        download: Some(Download {
            url: spec.url.clone(),
            checksum,
            ca_certificate: spec.ca_certificate.clone(),
        }),
        ..images::new_record(step, id, near, &create)?
    };
    insert(step, image, task, TaskKind::ImagePull)
}

fn check_nfs(state: &State, path: NfsPath) -> Result<(), Refused> {
    if !state.has(Feature::NfsImages) {
        return Err(Refused::not_ready(
            "some hosts cannot copy images from NFS exports yet",
            "update and reboot the older hosts",
        ));
    }
    if path.file.is_empty() || path.file.len() > 255 || path.file.contains(char::is_control) {
        return Err(Refused::invalid(
            "the URL does not end in a valid file name",
            "use a URL such as `nfs://nas.example.org/srv/vms/web/web.vmx`",
        ));
    }
    let (server, export) = (path.server, path.folder);
    pools::check(&PoolKind::Nfs { server, export })
}

/// Records the size and SHA-256 of a download that matches its checksum.
pub(crate) fn downloaded(
    step: &mut Step<'_>,
    id: ImageId,
    size_bytes: u64,
    sha256: &str,
) -> Result<Outcome, Refused> {
    let mut image = images::get(step, id)?;
    if image.download.is_none() {
        return Err(Refused::wrong_phase(
            format!("image `{}` is not being downloaded", image.name),
            "no action is needed",
        ));
    }
    image.sha256 = images::check_content(size_bytes, sha256)?;
    image.size_bytes = size_bytes;
    step.put_image(image);
    Ok(Outcome::object(id.0))
}

/// Records why an upload stopped. The next progress report clears the condition.
pub(crate) fn interrupted(
    step: &mut Step<'_>,
    id: ImageId,
    fault: &Fault,
) -> Result<Outcome, Refused> {
    let mut image = images::get(step, id)?;
    if image.phase == ImagePhase::Uploading && image.download.is_none() {
        image.condition = Some(fault.condition(step.at));
        step.put_image(image);
    }
    Ok(Outcome::object(id.0))
}

/// Refuses an ID or name that is taken, unless the name belongs to a replaceable image.
pub(crate) fn check_fresh(step: &Step<'_>, id: ImageId, name: &Name) -> Result<(), Refused> {
    let retired = replaceable(step, name).map(|old| old.name);
    let name = retired.as_ref().unwrap_or(name);
    Step::fresh(&step.state.images, "image", id.0, name)
}

/// Starts the task of a new image, and deletes the image that it replaces.
pub(crate) fn insert(
    step: &mut Step<'_>,
    mut image: ImageRecord,
    task: TaskId,
    kind: TaskKind,
) -> Result<Outcome, Refused> {
    let id = image.id;
    step.task_begin(task, kind, id.0)?;
    if let Some(old) = replaceable(step, &image.name) {
        images::begin_deletion(step, old, None);
    }
    image.task = Some(task);
    step.put_image(image);
    Ok(Outcome::task(id.0, task))
}

/// The unused remains of a failed transfer with this name, renamed so that the name is free while
/// its host removes the files.
fn replaceable(step: &Step<'_>, name: &Name) -> Option<ImageRecord> {
    let old = step.state.images.named(name)?;
    let has_failed = match old.phase {
        ImagePhase::Uploading => old.condition.is_some(),
        ImagePhase::Failed => true,
        ImagePhase::Ready | ImagePhase::Deleting => false,
    };
    // An image that one host has lost may be intact on another.
    let is_unused = old.copies.is_empty() && !step.state.is_image_used(old.id);
    let name = format!("failed-{}", old.id.0.simple()).parse().ok()?;
    (step.state.has(Feature::ImportRetry) && has_failed && is_unused).then(|| ImageRecord {
        name,
        ..old.clone()
    })
}
