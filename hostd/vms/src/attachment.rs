//! Converts between the disks of a VM plan and those that pools attach.

use hostd_storage::{Attachment, DiskLayers};

use crate::OpenedDisk;
use crate::plan::PlannedDisk;

impl PlannedDisk {
    /// The layers to attach.
    pub fn layers(&self) -> DiskLayers<'_> {
        DiskLayers {
            volume: self.volume,
            chain: &self.files,
            linked: self.linked.map(|linked| linked.image),
        }
    }
}

impl From<Attachment> for OpenedDisk {
    fn from(Attachment { head, backing, key }: Attachment) -> Self {
        Self {
            volume: head,
            below: backing,
            key,
        }
    }
}
