//! Turns the ISO images in an OVA into images of their own, which the VM's host extracts.

use std::collections::BTreeMap;

use api::ErrorCode;
use api::appliances::Appliance;
use api::ids::{HostId, ImageId, TaskId};
use api::images::{ImageFormat, ImageKind, ImagePhase};
use api::names::Name;
use api::vms::Cdrom;

use crate::records::images::Bundled;
use crate::records::volumes::ImagePart;
use crate::records::{ImageRecord, Refused};
use crate::transitions::Step;

/// The VM's drives, and the images to create for them. An image with the same content is reused.
pub(super) fn drives(
    step: &Step<'_>,
    host: HostId,
    (ova, appliance): (ImageId, &Appliance),
    vm: &Name,
    minted: &[(ImageId, TaskId)],
) -> Result<(Vec<Cdrom>, Vec<ImageRecord>), Refused> {
    let (mut drives, mut created) = (Vec::new(), Vec::<ImageRecord>::new());
    for (number, drive) in appliance.cdroms.iter().enumerate() {
        let Some(iso) = &drive.iso else {
            drives.push(Cdrom { image: None });
            continue;
        };
        let is_same = |image: &&ImageRecord| {
            let is_available = match image.phase {
                ImagePhase::Ready => image.reaches(step.state, host).is_ok(),
                ImagePhase::Uploading => image.bundled.is_some() && image.host == host,
                ImagePhase::Failed | ImagePhase::Deleting => false,
            };
            let is_usable = is_available && step.state.images.in_scope(image.id.0);
            image.kind == ImageKind::Iso && image.sha256 == iso.sha256 && is_usable
        };
        let existing = step.state.live_images().chain(&created).find(is_same);
        if let Some(image) = existing.map(|image| image.id) {
            drives.push(Cdrom { image: Some(image) });
            continue;
        }
        let ids = minted.get(number);
        let (id, task) = *ids
            .filter(|(id, _)| created.iter().all(|it| it.id != *id))
            .ok_or_else(|| {
                let message = "no IDs were generated for the ISO images";
                Refused::new(ErrorCode::Internal, message, "report this as a bug")
            })?;
        let name = free_name(step, vm, number)?;
        Step::fresh(&step.state.images, "image", id.0, &name)?;
        drives.push(Cdrom { image: Some(id) });
        let part = ImagePart {
            start: iso.start,
            length: iso.length,
        };
        created.push(ImageRecord {
            id,
            name,
            kind: ImageKind::Iso,
            format: ImageFormat::Raw,
            host,
            copies: BTreeMap::new(),
            source_url: None,
            download: None,
            size_bytes: iso.size_bytes,
            virtual_bytes: None,
            sha256: iso.sha256.clone(),
            phase: ImagePhase::Uploading,
            condition: None,
            task: Some(task),
            created_at: step.at,
            revision: 0,
            appliance: None,
            bundled: Some(Bundled { ova, part }),
        });
    }
    Ok((drives, created))
}

/// `NAME-cd0`, or `NAME-cd0-2` and so on if that name is taken, for example by a failed import.
fn free_name(step: &Step<'_>, vm: &Name, drive: usize) -> Result<Name, Refused> {
    let first = std::iter::once(format!("{vm}-cd{drive}"));
    let names = first.chain((2..100).map(|count| format!("{vm}-cd{drive}-{count}")));
    let mut names = names.filter_map(|name| name.parse::<Name>().ok());
    let free = names.find(|name| step.state.images.named(name).is_none());
    free.ok_or_else(|| {
        let message = format!("no image name can be derived from `{vm}`");
        Refused::invalid(message, "choose a shorter or different name")
    })
}
