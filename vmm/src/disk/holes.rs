//! Remembers where a raw file has holes, so that backups and moves seek once per extent.
//!
//! `SEEK_DATA` is a round trip on NFS, and on ZFS it waits for the whole pool to commit if the file
//! was written recently. The answers stay valid because all writes pass through [`HoleMap::note`].

use std::io;

use super::bitmap::{BLOCK_BYTES, DirtyBitmap};
use super::raw::RawFile;
use super::{Allocation, DiskOp, IoVec};

/// After a shorter discard, reading the zeroes is cheaper than seeking again.
const FORGET_FROM: u64 = 1 << 20;

/// Takes no memory until it is first asked.
#[derive(Debug, Default)]
pub(super) struct HoleMap(Option<Known>);

/// A block is in at most one of the bitmaps. In neither, it has not been examined.
#[derive(Debug)]
struct Known {
    holes: DirtyBitmap,
    data: DirtyBitmap,
}

impl HoleMap {
    /// Records a request before it is submitted.
    pub(super) fn note(&mut self, op: DiskOp, buffers: &[IoVec]) {
        let Some(known) = &mut self.0 else { return };
        let Some(range) = op.modified_range(buffers) else {
            return;
        };
        if let DiskOp::Write { .. } = op {
            known.holes.clear(range.clone());
            known.data.mark(range);
        } else if range.end - range.start >= FORGET_FROM {
            known.data.clear(range);
        }
    }

    /// See [`super::DiskBackend::allocation`]. A block with any data counts as data.
    pub(super) fn allocation(
        &mut self,
        file: &RawFile,
        offset: u64,
        len: u64,
    ) -> io::Result<(Allocation, u64)> {
        let size = file.size();
        let known = self.0.get_or_insert_with(|| Known {
            holes: DirtyBitmap::new(size),
            data: DirtyBitmap::new(size),
        });
        let range = offset..size.min(offset.saturating_add(len));
        while !range.is_empty() {
            if let Some(end) = known.data.run_end(range.clone()) {
                return Ok((Allocation::Data, end - offset));
            }
            if let Some(end) = known.holes.run_end(range.clone()) {
                return Ok((Allocation::Hole, end - offset));
            }
            known.examine(file, offset - offset % BLOCK_BYTES)?;
        }
        Ok((Allocation::Data, len))
    }
}

impl Known {
    /// Records the extent that begins with the block at `start`.
    fn examine(&mut self, file: &RawFile, start: u64) -> io::Result<()> {
        let (allocation, len) = file.allocation(start, file.size() - start)?;
        let end = start + len;
        let whole_end = match end < file.size() {
            true => end - end % BLOCK_BYTES,
            false => end,
        };
        if allocation == Allocation::Hole && whole_end > start {
            self.data.clear(start..whole_end);
            self.holes.mark(start..whole_end);
        } else {
            self.holes.clear(start..end);
            self.data.mark(start..end);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::disk::extents::Extent;
    use crate::disk::extents::{discard, write};
    use crate::disk::handle::Disks;
    use crate::disk::mirror::Tracker;
    use crate::disk::mirror_tests::{LAYOUTS, SIZE, Volume, content};
    use crate::disk::raw::SEEKS;
    use crate::disk::{Access, Allocation};
    use crate::lease::Lease;

    fn catch_up(tracker: &mut Tracker, copy: &mut [u8]) {
        while tracker.bytes_left() > 0 {
            for extent in tracker.read_next().unwrap() {
                match extent {
                    Extent::Data { offset, bytes } => {
                        copy[offset as usize..][..bytes.len()].copy_from_slice(bytes);
                    }
                    Extent::Zeroes { offset, len } => {
                        copy[offset as usize..][..len as usize].fill(0);
                    }
                }
            }
        }
    }

    #[test]
    fn a_mirror_seeks_once_per_extent_and_not_for_later_writes() {
        let (volume, disks) = (Volume::new(LAYOUTS[0]), Disks::default());
        let chain = volume.chain(Access::ReadWrite);
        let mut guest = disks.open("d", chain, 0, None, &Lease::default()).unwrap();
        write(&mut *guest, 1 << 20, &vec![1; 3 << 20]).unwrap();
        let mut tracker = disks.get("d").unwrap().track().unwrap();
        let mut copy = vec![0; SIZE as usize];
        catch_up(&mut tracker, &mut copy);
        assert_eq!(SEEKS.get(), 3, "a hole, the data and a hole");
        for offset in (0..SIZE).step_by(200 << 10) {
            write(&mut *guest, offset, &[2; 512]).unwrap();
            catch_up(&mut tracker, &mut copy);
        }
        assert_eq!(SEEKS.get(), 3);
        assert!(copy == content(&mut *guest));
    }

    #[test]
    fn a_large_discard_becomes_a_hole_again() {
        let volume = Volume::new(LAYOUTS[0]);
        let mut disk = volume.chain(Access::ReadWrite).open(0).unwrap();
        assert_eq!(disk.allocation(0, SIZE).unwrap(), (Allocation::Hole, SIZE));
        write(&mut *disk, 0, &vec![1; 3 << 20]).unwrap();
        assert_eq!(
            disk.allocation(0, SIZE).unwrap(),
            (Allocation::Data, 3 << 20)
        );
        discard(&mut *disk, 4096, 3 << 20).unwrap();
        assert_eq!(
            disk.allocation(0, SIZE).unwrap(),
            (Allocation::Data, 64 << 10)
        );
        let rest = SIZE - (64 << 10);
        assert_eq!(
            disk.allocation(64 << 10, rest).unwrap(),
            (Allocation::Hole, rest)
        );
    }
}
