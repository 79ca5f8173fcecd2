//! A volume's chain of files, read as one flat disk.

use std::fs::File;
use std::io::{self, Seek};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use rustix::fs::{Advice, SeekFrom, fadvise, seek};
use rustix::io::Errno;
use vmm::crypt::Key;
use vmm::disk::qcow2::map::Location;

use super::ExportError;
use super::overlay::{Range, read_batch};
use crate::convert::Converter;

/// The unit in which zeroes are omitted: a qcow2 cluster and a VMDK grain.
pub(super) const BLOCK: u64 = 64 << 10;

/// The unit of encryption.
const SECTOR: usize = 512;

/// How many ranges of a raw file are remembered, in 8 MiB.
const RAW_RANGES_MAX: usize = 1 << 18;

/// A disk that is open for reading. Its files are locked against writers until it is dropped.
#[derive(Debug)]
pub struct Disk {
    size: u64,
    /// From the top down. Only the last is raw.
    layers: Vec<Layer>,
    key: Option<Key>,
}

/// One file of a [`Disk`].
#[derive(Debug)]
pub struct Layer {
    file: File,
    /// Maps an overlay; `None` for a raw file or block device.
    converter: Option<Arc<dyn Converter>>,
    /// Mapped ranges, in order: the latest batch of an overlay, or all of a raw file.
    ranges: Vec<Range>,
}

impl Disk {
    /// A disk of `size` bytes whose `layers` are each backed by the next. Reads decrypt with
    /// `key`; without one they return what is stored. Blocks.
    ///
    /// # Errors
    /// There is no layer, or the last one has fewer than `least` bytes.
    pub fn new(size: u64, layers: Vec<Layer>, least: u64, key: Option<Key>) -> io::Result<Self> {
        let disk = Self { size, layers, key };
        disk.check(least)?;
        Ok(disk)
    }

    fn check(&self, least: u64) -> io::Result<()> {
        let Some(mut file) = self.layers.last().map(|layer| &layer.file) else {
            return Err(io::ErrorKind::NotFound.into());
        };
        // Another host may have written to a shared block device since this host cached it.
        fadvise(file, 0, None, Advice::DontNeed)?;
        for layer in self.layers.iter().filter(|it| it.converter.is_some()) {
            if !layer.file.metadata()?.is_file() {
                fadvise(&layer.file, 0, None, Advice::DontNeed)?;
            }
        }
        match file.seek(io::SeekFrom::End(0))? {
            len if len < least => Err(io::Error::other(format!("only {len} bytes are stored"))),
            _ => Ok(()),
        }
    }

    /// The size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Extends a raw disk to all sectors that a guest sees. An iSCSI LUN can be larger than its
    /// volume's record, which counts whole MiB and does not follow growth on the target.
    ///
    /// # Errors
    /// The size of the file or device cannot be read.
    pub fn extend_to_device(&mut self) -> io::Result<()> {
        if let [layer] = self.layers.as_slice()
            && layer.converter.is_none()
        {
            let len = seek(&layer.file, SeekFrom::End(0))?;
            self.size = self.size.max(len - len % 512);
        }
        Ok(())
    }

    /// Declares that a disk of one raw layer has data only in these sorted, disjoint ranges. Has no
    /// effect on other disks.
    pub fn set_allocated(&mut self, allocated: &[std::ops::Range<u64>]) {
        if let [layer] = self.layers.as_mut_slice()
            && layer.converter.is_none()
        {
            let (mut ranges, mut at) = (Vec::new(), 0);
            let mut push = |end: u64, location: Location| {
                if at < end {
                    ranges.push(Range {
                        start: at,
                        end,
                        location,
                    });
                    at = end;
                }
            };
            for range in allocated {
                push(range.start, Location::Zero);
                push(range.end, Location::File(range.start));
            }
            push(u64::MAX, Location::Zero);
            layer.ranges = ranges;
        }
    }

    /// The file that a VM would write to.
    pub fn top(&self) -> &File {
        &self.layers[0].file
    }

    /// Whether the disk may hold data at `offset`, and the offset up to which that applies.
    pub fn allocation(&mut self, offset: u64) -> Result<(bool, u64), ExportError> {
        self.locate(offset).map(|(data, end)| (data.is_some(), end))
    }

    /// Calls `visit` with the number of each allocated block, and its content unless that is zero.
    pub(super) fn scan(
        &mut self,
        mut visit: impl FnMut(u64, Option<&[u8]>) -> Result<(), ExportError>,
    ) -> Result<(), ExportError> {
        let zeroes = vec![0; BLOCK as usize];
        let mut block = zeroes.clone();
        let mut offset = 0;
        while offset < self.size {
            let (data, end) = self.locate(offset)?;
            if data.is_none() {
                offset = end;
                continue;
            }
            let number = offset / BLOCK;
            self.read(number * BLOCK, &mut block)?;
            visit(number, (block != zeroes).then_some(&block))?;
            offset = (number + 1) * BLOCK;
        }
        Ok(())
    }

    /// Fills `buffer`. Bytes past the end of the disk are zero.
    pub fn read(&mut self, offset: u64, buffer: &mut [u8]) -> Result<(), ExportError> {
        let Some(key) = self.key.clone() else {
            return self.read_stored(offset, buffer);
        };
        let (skip, len) = (offset as usize % SECTOR, buffer.len());
        if skip == 0 && len.is_multiple_of(SECTOR) {
            self.read_stored(offset, buffer)?;
            return key.decrypt(offset, buffer).map_err(ExportError::Read);
        }
        let mut sectors = vec![0; (skip + len).next_multiple_of(SECTOR)];
        self.read(offset - skip as u64, &mut sectors)?;
        buffer.copy_from_slice(&sectors[skip..][..len]);
        Ok(())
    }

    fn read_stored(&mut self, mut offset: u64, buffer: &mut [u8]) -> Result<(), ExportError> {
        buffer.fill(0);
        let mut rest = buffer;
        while !rest.is_empty() && offset < self.size {
            let (data, end) = self.locate(offset)?;
            let len = (end - offset).min(rest.len() as u64);
            let (piece, tail) = rest.split_at_mut(len as usize);
            if let Some((depth, at)) = data {
                let layer = &self.layers[depth];
                layer.read(at, piece).map_err(ExportError::Read)?;
            }
            (offset, rest) = (offset + len, tail);
        }
        Ok(())
    }

    /// The layer and file offset of the byte at `offset`, or `None` for a zero; and the offset up
    /// to which the disk continues in that way.
    fn locate(&mut self, offset: u64) -> Result<(Option<(usize, u64)>, u64), ExportError> {
        let mut end = self.size;
        for (depth, layer) in self.layers.iter_mut().enumerate() {
            let range = layer.range(offset)?;
            end = end.min(range.end);
            match range.location {
                Location::Backing => {}
                Location::Zero => break,
                Location::File(at) => return Ok((Some((depth, at + (offset - range.start))), end)),
            }
        }
        Ok((None, end))
    }
}

impl Layer {
    /// A qcow2 overlay that `converter` maps, or without one a raw file or block device.
    pub fn new(file: File, converter: Option<Arc<dyn Converter>>) -> Self {
        Self {
            file,
            converter,
            ranges: Vec::new(),
        }
    }

    fn range(&mut self, offset: u64) -> Result<Range, ExportError> {
        let index = self.ranges.partition_point(|range| range.end <= offset);
        if let Some(range) = self.ranges.get(index).filter(|it| it.start <= offset) {
            return Ok(*range);
        }
        if let Some(converter) = &self.converter {
            let batch = read_batch(converter.as_ref(), &self.file, offset);
            self.ranges = batch.map_err(ExportError::Overlay)?;
            return Ok(self.ranges[0]);
        }
        // Seeking is slow on some NFS servers, and a backup reads in no particular order.
        let mut range = raw_range(&self.file, offset).map_err(ExportError::Read)?;
        if let Some(next) = self.ranges.get(index) {
            range.end = range.end.min(next.start);
        }
        match self.ranges.len() < RAW_RANGES_MAX {
            true => self.ranges.insert(index, range),
            false => self.ranges = vec![range],
        }
        Ok(range)
    }

    /// Reads into a zeroed buffer. An overlay's file may end within its last cluster.
    fn read(&self, mut at: u64, mut buffer: &mut [u8]) -> io::Result<()> {
        if self.converter.is_none() {
            return self.file.read_exact_at(buffer, at);
        }
        while !buffer.is_empty() {
            match self.file.read_at(buffer, at) {
                Ok(0) => break,
                Ok(len) => (at, buffer) = (at + len as u64, &mut buffer[len..]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

fn raw_range(file: &File, start: u64) -> io::Result<Range> {
    let (end, location) = match seek(file, SeekFrom::Data(start)) {
        Ok(data) if data > start => (data, Location::Zero),
        Ok(_) => (seek(file, SeekFrom::Hole(start))?, Location::File(start)),
        Err(Errno::NXIO) => (u64::MAX, Location::Zero),
        // Block devices do not report holes. The base of a linked clone may end before the disk.
        Err(Errno::INVAL) => match seek(file, SeekFrom::End(0))? {
            len if start < len => (len, Location::File(start)),
            _ => (u64::MAX, Location::Zero),
        },
        Err(errno) => return Err(errno.into()),
    };
    Ok(Range {
        start,
        end: end.max(start + 1),
        location,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_declared_ranges_are_read() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(b"abcdefgh", 0).unwrap();
        let mut disk = Disk::new(8, vec![Layer::new(file, None)], 0, None).unwrap();
        disk.set_allocated(&[0..1, 3..5, 7..100]);
        let mut found = [9; 10];
        disk.read(0, &mut found).unwrap();
        assert_eq!(&found, b"a\0\0de\0\0h\0\0");
        assert_eq!(disk.allocation(1).unwrap(), (false, 3));
        disk.set_allocated(&[]);
        assert_eq!(disk.allocation(0).unwrap(), (false, 8));
    }

    #[test]
    fn a_raw_file_is_asked_for_each_extent_once() {
        const MIB: u64 = 1 << 20;
        let file = tempfile::tempfile().unwrap();
        file.set_len(8 * MIB).unwrap();
        for start in [MIB, 4 * MIB] {
            file.write_all_at(&vec![1; 2 * MIB as usize], start)
                .unwrap();
        }
        let mut disk = Disk::new(8 * MIB, vec![Layer::new(file, None)], 0, None).unwrap();
        let read = |disk: &mut Disk, mib: u64| {
            let mut byte = [9];
            disk.read(mib * MIB, &mut byte).unwrap();
            byte[0]
        };
        let expected = [0, 1, 1, 0, 1, 1, 0, 0];
        assert_eq!(read(&mut disk, 5), 1);
        assert_eq!(
            [0, 1, 2, 3, 4, 5, 6, 7].map(|mib| read(&mut disk, mib)),
            expected
        );
        // Seeking moves the file's position, and reading does not.
        disk.top().rewind().unwrap();
        for mib in [5, 0, 7, 2, 4, 1, 6, 3] {
            assert_eq!(read(&mut disk, mib), expected[mib as usize]);
        }
        assert_eq!(disk.top().stream_position().unwrap(), 0);
    }
}
