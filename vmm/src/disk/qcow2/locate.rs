//! Finds the data of a request from cached tables alone, for a disk's other I/O threads.
//!
//! No cluster is locked. A cluster is mapped only after its data is written, and only discarding
//! or zeroing frees it again, which [`crate::disk::lanes`] keeps apart from located requests.

use std::sync::atomic::Ordering;

use super::image::{Image, Mapping};
use super::layer::Layer;
use crate::disk::lanes::Location;
use crate::disk::{DiskOp, IoVec};

impl Image {
    /// See [`crate::disk::DiskBackend::locate`].
    pub(super) fn locate(&self, op: DiskOp, buffers: &[IoVec]) -> Option<Location> {
        let (offset, is_read) = match op {
            DiskOp::Read { offset } => (offset, true),
            DiskOp::Write { offset } if self.check_writable().is_ok() => (offset, false),
            _ => return None,
        };
        let len: u64 = buffers.iter().map(|it| it.len() as u64).sum();
        let end = offset.checked_add(len).filter(|end| *end <= self.size())?;
        // Writing a smaller cluster can rewrite its neighbours in a 4096-byte sector.
        if self.cluster_size() < 4096 {
            return None;
        }
        match self.cached_run(offset, len)? {
            Mapping::Data { at, own } if own || is_read => {
                self.storage
                    .locate(at + offset % self.cluster_size(), len, buffers)
            }
            Mapping::Below if is_read && end <= self.backing_limit.load(Ordering::Relaxed) => {
                match self.below.as_ref()?.get() {
                    Layer::Image(image) => image.locate(op, buffers),
                    Layer::Raw(storage) => storage.locate(offset, len, buffers),
                    Layer::Disk(_) | Layer::Later(_) | Layer::Withheld => None,
                }
            }
            _ => None,
        }
    }

    /// The mapping of a range's first cluster, if all other clusters continue it.
    fn cached_run(&self, offset: u64, len: u64) -> Option<Mapping> {
        let first = self.cached_mapping(offset)?.ok()?;
        let mut expected = first;
        for number in self.clusters_of(offset, len).skip(1) {
            if let Mapping::Data { at, .. } = &mut expected {
                *at += self.cluster_size();
            }
            if self.cached_mapping(number << self.header.cluster_bits)? != Ok(expected) {
                return None;
            }
        }
        Some(first)
    }
}
