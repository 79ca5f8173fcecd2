//! Opens volumes for [`hostd_convert::export`], which writes the formats.

#[cfg(test)]
mod tests;

use std::fs::File;
use std::io;
use std::sync::Arc;

use api::FaultCode;
use api::ids::{ImageId, VolumeId};
use api::units::Percent;
use hostd_convert::export::{self as formats, Layer};
pub use hostd_convert::export::{ExportError, Machine, Prepared};
use hostd_state::Fault;
use hostd_sys::fault;
use hostd_sys::tasks::spawn_blocking;

use crate::allocation::{AllocationScan, Check};
use crate::convert::Converter;
use crate::pools::HostVolumes;
use crate::pools::layout::size_to_copy;
use crate::{Attachment, DiskLayers};

/// A volume that is open for reading. Its files are locked against writers until it is dropped.
#[derive(Debug)]
pub struct Disk(formats::Disk, Option<AllocationScan>);

impl Disk {
    /// Opens the `files` of a volume, each backed by the next, and the base of a linked clone. The
    /// disk is larger than `size` if the volume is.
    ///
    /// # Errors
    /// The pool is unavailable, or a process has a file open for writing.
    pub async fn open(
        volumes: &HostVolumes,
        converter: &Arc<dyn Converter>,
        (volume, size): (VolumeId, u64),
        files: &[u32],
        linked: Option<ImageId>,
    ) -> Result<Self, Fault> {
        let disk = DiskLayers {
            volume,
            chain: files,
            linked,
        };
        let Attachment { head, backing, key } = volumes.attach_disk(disk, true).await?;
        let (overlays, converter) = (backing.len(), converter.clone());
        // A base image may be smaller than its clone, but a volume's own file must be whole.
        let has_base = linked.is_some() || overlays >= files.len().max(1);
        let least = if has_base { 0 } else { size };
        let scan = volumes.allocation_scan(volume);
        let unreadable = |error: io::Error| {
            let cause = format!("could not read the volume: {error}");
            fault(FaultCode::StorageError, cause, "check the volume's storage")
        };
        spawn_blocking(move || -> Result<Self, Fault> {
            let size = match overlays {
                0 => size,
                _ => size_to_copy(volume, &head, size)?,
            };
            let layers = [head].into_iter().chain(backing).enumerate();
            let layers = layers.map(|(depth, file)| {
                Layer::new(file, (depth < overlays).then(|| converter.clone()))
            });
            let mut disk =
                formats::Disk::new(size, layers.collect(), least, key).map_err(unreadable)?;
            disk.extend_to_device().map_err(unreadable)?;
            Ok(Self(disk, scan))
        })
        .await
        .unwrap_or_else(|error| Err(unreadable(io::Error::other(error))))
    }

    /// The size in bytes.
    pub fn size(&self) -> u64 {
        self.0.size()
    }

    /// The file that a VM would write to.
    pub fn top(&self) -> &File {
        self.0.top()
    }

    /// See [`formats::Disk::allocation`].
    pub fn allocation(&mut self, offset: u64) -> Result<(bool, u64), ExportError> {
        self.0.allocation(offset)
    }

    /// Fills `buffer`. Bytes past the end of the disk are zero.
    pub fn read(&mut self, offset: u64, buffer: &mut [u8]) -> Result<(), ExportError> {
        self.0.read(offset, buffer)
    }

    /// The disk, with the allocation map of its pool if there is one. Blocks.
    fn scanned(self, check: Check<'_>) -> io::Result<formats::Disk> {
        let Self(mut disk, scan) = self;
        if let Some(scan) = scan
            && let Some(allocated) = scan.run(check)?
        {
            disk.set_allocated(&allocated);
        }
        Ok(disk)
    }
}

/// What to write.
#[derive(Debug)]
pub enum Job {
    /// Every byte of a volume.
    Raw(Disk),
    /// A standalone qcow2 image of a volume.
    Qcow2(Disk),
    /// An OVA of a machine and its volumes.
    Ova(Machine, Vec<Disk>),
}

impl Job {
    /// See [`formats::Job::prepare`].
    pub fn prepare(
        self,
        progress: &mut dyn FnMut(Percent) -> io::Result<()>,
    ) -> Result<Prepared, ExportError> {
        let mut scanned = |disk: Disk| disk.scanned(&mut || progress(Percent(0)));
        let job = match self {
            Self::Raw(disk) => formats::Job::Raw(scanned(disk)?),
            Self::Qcow2(disk) => formats::Job::Qcow2(scanned(disk)?),
            Self::Ova(machine, disks) => {
                let disks: io::Result<Vec<_>> = disks.into_iter().map(scanned).collect();
                formats::Job::Ova(machine, disks?)
            }
        };
        job.prepare(progress)
    }
}
