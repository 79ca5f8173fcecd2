//! Images and their copies on hosts.

use std::collections::BTreeMap;

use api::FaultCode;
use api::appliances::Appliance;
use api::condition::Condition;
use api::ids::{HostId, ImageId, TaskId};
use api::images::{ImageFormat, ImageKind, ImagePhase};
use api::names::Name;
use api::units::Millis;
use api::users::Secret;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::table::Record;
use crate::records::volumes::ImagePart;
use crate::records::{HostRecord, Refused, State, VmRecord, usage};

/// The codes of what is wrong with a host's own disk, not with the way there.
pub(crate) const DISK_FAULTS: [FaultCode; 2] = [FaultCode::NoSpace, FaultCode::StorageError];

/// An image on a host that it was not uploaded to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageCopy {
    /// To be fetched.
    Wanted,
    /// There.
    Ready,
    /// Could not be fetched yet; it is tried again.
    Failed(Condition),
}

/// An image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecord {
    /// Its id.
    pub id: ImageId,
    /// Its name.
    pub name: Name,
    /// What it is.
    pub kind: ImageKind,
    /// How its bytes are understood.
    #[serde(default)]
    pub format: ImageFormat,
    /// The host that it was uploaded to.
    pub host: HostId,
    /// The other hosts that have it, or are to have it. While it is being deleted: all hosts that still have it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub copies: BTreeMap<HostId, ImageCopy>,
    /// The URL that the image comes from, without credentials and query.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_url: Option<String>,
    /// What its host needs to download the image. Present only in the phase `Uploading`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub download: Option<Download>,
    /// Its promised length.
    pub size_bytes: u64,
    /// The size of the disk inside an image that is not raw; known once it is ready.
    #[serde(default)]
    pub virtual_bytes: Option<u64>,
    /// Its promised SHA-256, lower-case hexadecimal.
    pub sha256: String,
    /// Its phase.
    pub phase: ImagePhase,
    /// Why it is not well.
    pub condition: Option<Condition>,
    /// The task that waits for it.
    pub task: Option<TaskId>,
    /// When it was created.
    pub created_at: Millis,
    /// The revision of its last change.
    pub revision: u64,
    /// What an OVA holds; known once it is ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub appliance: Option<Appliance>,
    /// For an ISO image that came with an imported VM: its place in the OVA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bundled: Option<Bundled>,
}

impl ImageRecord {
    /// The size of the disk it holds, as far as that is known.
    pub fn disk_bytes(&self) -> u64 {
        self.virtual_bytes.unwrap_or(self.size_bytes)
    }

    /// Where it is in its life on a host; `None` where it is not wanted.
    pub fn phase_on(&self, host: HostId) -> Option<ImagePhase> {
        if host == self.host {
            return Some(self.phase);
        }
        let copy = self.copies.get(&host)?;
        Some(match (self.phase, copy) {
            (ImagePhase::Deleting, _) => ImagePhase::Deleting,
            (_, ImageCopy::Wanted | ImageCopy::Failed(_)) => ImagePhase::Uploading,
            (_, ImageCopy::Ready) => ImagePhase::Ready,
        })
    }

    /// The image's own host, and those with a complete copy.
    pub(crate) fn holders(&self) -> impl Iterator<Item = HostId> {
        let copies = self.copies.iter().filter(|it| *it.1 == ImageCopy::Ready);
        copies.map(|(host, _)| *host).chain([self.host])
    }

    /// It is on the host, or can be brought there.
    pub(crate) fn reaches(&self, state: &State, host: HostId) -> Result<(), Refused> {
        // A copy that is still to come has to come from somewhere.
        if host == self.host || self.copies.get(&host) == Some(&ImageCopy::Ready) {
            return Ok(());
        }
        if self.phase != ImagePhase::Ready {
            return Err(Refused::not_ready(
                format!("image `{}` is on another host and not ready", self.name),
                "wait until the image is ready, or upload it to this host",
            ));
        }
        let up = |host: HostId| state.host(host).is_some_and(HostRecord::is_up);
        if self.holders().any(up) {
            return Ok(());
        }
        Err(Refused::not_ready(
            format!("image `{}` is stored only on unreachable hosts", self.name),
            "wait until one of those hosts is online",
        ))
    }
}

impl Record for ImageRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

/// A download in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Download {
    /// The whole URL, which may hold credentials.
    pub url: Secret,
    /// A valid [`Checksum`](api::image_transfers::Checksum), or empty for a file on an NFS export.
    pub checksum: String,
    /// PEM certificates to trust instead of the public certificate authorities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_certificate: Option<String>,
}

/// Where an ISO image is extracted from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bundled {
    /// The OVA.
    pub ova: ImageId,
    /// The ISO image's place in the OVA.
    pub part: ImagePart,
}

impl State {
    /// Whether an image that a VM needs is still to be brought to its host.
    pub fn awaits_image(&self, vm: &VmRecord) -> bool {
        let mut images = usage::images(vm).filter_map(|id| self.image(id));
        images.any(|image| image.phase_on(vm.host) == Some(ImagePhase::Uploading))
    }
}
