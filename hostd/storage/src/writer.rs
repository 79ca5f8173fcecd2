//! Writes the initial contents of a volume, whether its layer 0 is raw or an image on a device.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hostd_convert::export::{Disk, ExportError, Layer};
use hostd_sys::report::chain;
use vmm::crypt::{CryptFile, Key};
use vmm::disk::qcow2::{self, Format};

use crate::convert::{Converter, data_runs};
use crate::driver::{DeviceLayers, DriverError, Extend, MIB, Result};

/// How long an extension is retried while the pool or its metadata is unavailable.
const EXTENSION_TIMEOUT: Duration = Duration::from_secs(60);
const EXTENSION_RETRY: Duration = Duration::from_secs(1);
/// The unit of encryption.
const SECTOR: usize = 512;

/// Extends a full device, given the size of the disk and the length of the device.
type Grow<'a> = Box<dyn Fn(u64, u64) -> Result<()> + Send + 'a>;

/// A volume that reads as zeroes, and that no VM has written to. Its methods block.
pub struct VolumeWriter<'a> {
    file: File,
    image: Option<(qcow2::Writer, Grow<'a>)>,
    /// Without a key, bytes are stored as they are given.
    key: Option<Key>,
}

/// The length to which a full device is extended.
pub(crate) fn next_length(layers: &dyn DeviceLayers, size: u64, length: u64) -> u64 {
    let wanted = layers.wanted_length(size, length, length);
    wanted.unwrap_or(length + MIB)
}

impl<'a> VolumeWriter<'a> {
    pub(crate) fn raw(file: File, key: Option<Key>) -> Self {
        Self {
            file,
            image: None,
            key,
        }
    }

    pub(crate) fn image(file: File, grow: Grow<'a>, key: Option<Key>) -> Result<Self> {
        let image = qcow2::Writer::open(file.try_clone()?.into());
        let image = image.map_err(|error| io::Error::other(chain(&error)))?;
        let image = Some((image, grow));
        Ok(Self { file, image, key })
    }

    /// For the arguments of a [`crate::driver::FillImage`]. `step` is the least extension.
    pub(crate) fn filling(
        file: &File,
        extend: Extend<'a>,
        step: u64,
        key: Option<Key>,
    ) -> Result<Self> {
        let grow = move |_: u64, length: u64| extend(length + step.max(length / 8)).map(drop);
        Self::image(file.try_clone()?, Box::new(grow), key)
    }

    /// Writes any range of the disk, encrypted if the writer has a key.
    ///
    /// # Errors
    /// The pool is full or has failed.
    pub fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<()> {
        let Some((image, grow)) = &mut self.image else {
            let file = CryptFile::new(&self.file, self.key.clone());
            return Ok(file.write_all_at(bytes, offset)?);
        };
        let sectors;
        let (offset, bytes) = match &self.key {
            Some(key) => {
                sectors = encrypted_sectors(image, key, offset, bytes)?;
                (offset - offset % SECTOR as u64, sectors.as_slice())
            }
            None => (offset, bytes),
        };
        let started = Instant::now();
        loop {
            let full = match image.write(offset, bytes) {
                Err(error) if error.kind() == io::ErrorKind::StorageFull => error,
                written => return Ok(written?),
            };
            let before = image.device_bytes();
            match grow(image.size(), before) {
                // A pool that is full gives what it has left, which may be enough.
                _ if image.device_bytes() > before => {}
                Err(DriverError::Unreachable(_)) if started.elapsed() < EXTENSION_TIMEOUT => {
                    std::thread::sleep(EXTENSION_RETRY);
                }
                Err(error) => return Err(error),
                Ok(()) => return Err(full.into()),
            }
        }
    }

    /// Makes the writes durable. Without this call, an image loses them.
    ///
    /// # Errors
    /// The pool has failed.
    pub fn finish(mut self) -> io::Result<()> {
        if let Some((image, _)) = &mut self.image {
            image.flush()?;
        }
        self.file.sync_all()
    }

    /// Copies all but the zeroes of a disk. An error of `report`, which takes a percentage, ends it.
    pub(crate) fn copy(
        &mut self,
        disk: &mut Disk,
        report: &dyn Fn(u64) -> io::Result<()>,
    ) -> Result<()> {
        let unreadable = |error: ExportError| io::Error::other(chain(&error));
        let (size, mut offset, mut chunk) = (disk.size(), 0, Vec::new());
        while offset < size {
            let (has_data, end) = disk.allocation(offset).map_err(unreadable)?;
            if !has_data {
                offset = end;
                continue;
            }
            chunk.resize(MIB.min(size - offset) as usize, 0);
            disk.read(offset, &mut chunk).map_err(unreadable)?;
            for (start, run) in data_runs(&chunk) {
                self.write(offset + start, run)?;
            }
            offset += chunk.len() as u64;
            report(offset * 100 / size)?;
        }
        Ok(())
    }
}

/// The ciphertext of the sectors that a write touches. Partial sectors keep their other bytes.
fn encrypted_sectors(
    image: &qcow2::Writer,
    key: &Key,
    offset: u64,
    bytes: &[u8],
) -> io::Result<Vec<u8>> {
    let skip = offset as usize % SECTOR;
    let (start, end) = (offset - skip as u64, skip + bytes.len());
    let mut sectors = vec![0_u8; end.next_multiple_of(SECTOR)];
    for edge in [skip, end] {
        if !edge.is_multiple_of(SECTOR) {
            let at = edge - edge % SECTOR;
            let (sector, position) = (&mut sectors[at..][..SECTOR], start + at as u64);
            image.read(position, sector)?;
            key.decrypt(position, sector)?;
        }
    }
    sectors[skip..end].copy_from_slice(bytes);
    key.encrypt(start, &mut sectors)?;
    Ok(sectors)
}

/// Reads layers, listed from the top down, as one disk. Only `converter` parses their tables.
pub(crate) fn read_layers(
    layers: Vec<(File, Format)>,
    size_bytes: u64,
    converter: &Arc<dyn Converter>,
    key: Option<Key>,
) -> io::Result<Disk> {
    // A base may be smaller than the disk, but a raw volume must be whole.
    let least = if layers.len() > 1 { 0 } else { size_bytes };
    let layer = |(file, format): (File, Format)| {
        Layer::new(file, (format == Format::Qcow2).then(|| converter.clone()))
    };
    Disk::new(
        size_bytes,
        layers.into_iter().map(layer).collect(),
        least,
        key,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attachment::empty_base;
    use crate::fixtures::OpenConverter;

    /// Copies a raw disk to an image whose device can grow to `limit`, and reads it back.
    fn copied(content: &[u8], limit: u64) -> Result<Vec<u8>> {
        let converter: Arc<dyn Converter> = Arc::new(OpenConverter);
        let size = content.len() as u64;
        let [source, device] = [(); 2].map(|()| tempfile::tempfile().unwrap());
        source.write_all_at(content, 0)?;
        qcow2::create(&device, size, None)?;
        // The unused part of a device holds the data of deleted volumes.
        let extend = |length: u64| -> Result<u64> {
            let old = device.metadata()?.len();
            device.write_all_at(&vec![0xee; (length.min(limit) - old) as usize], old)?;
            match length > limit {
                true => Err(DriverError::Full("full".to_owned())),
                false => Ok(length),
            }
        };
        let mut disk = read_layers(vec![(source, Format::Raw)], size, &converter, None)?;
        let mut writer = VolumeWriter::filling(&device, &extend, MIB, None)?;
        writer.copy(&mut disk, &|_| Ok(()))?;
        writer.finish()?;
        let layers = vec![
            (device.try_clone()?, Format::Qcow2),
            (empty_base()?, Format::Raw),
        ];
        let mut found = vec![9; content.len()];
        read_layers(layers, size, &converter, None)?
            .read(0, &mut found)
            .unwrap();
        Ok(found)
    }

    #[test]
    fn unaligned_writes_are_encrypted_in_raw_volumes_and_images() {
        const SIZE: u64 = 256 << 10;
        let converter: Arc<dyn Converter> = Arc::new(OpenConverter);
        let key = Some(Key::generate().unwrap());
        for format in [Format::Raw, Format::Qcow2] {
            let file = tempfile::tempfile().unwrap();
            let copy = || file.try_clone().unwrap();
            if format == Format::Qcow2 {
                qcow2::create(&file, SIZE, None).unwrap();
            }
            file.set_len(2 * MIB).unwrap();
            let mut writer = match format {
                Format::Raw => VolumeWriter::raw(copy(), key.clone()),
                Format::Qcow2 => {
                    VolumeWriter::image(copy(), Box::new(|_, _| Ok(())), key.clone()).unwrap()
                }
            };
            let mut expected = vec![0_u8; SIZE as usize];
            for range in [700_usize..70_000, 3..700, 70_010..70_020, 1024..2048, 9..9] {
                expected[range.clone()].fill(7);
                writer.write(range.start as u64, &expected[range]).unwrap();
            }
            writer.finish().unwrap();
            let read = |key: Option<Key>| {
                let layers = vec![(copy(), format), (empty_base().unwrap(), Format::Raw)];
                let mut disk = read_layers(layers, SIZE, &converter, key).unwrap();
                let mut found = vec![9_u8; SIZE as usize];
                disk.read(0, &mut found[..777]).unwrap();
                disk.read(777, &mut found[777..]).unwrap();
                found
            };
            assert!(read(key.clone()) == expected, "{format:?}");
            assert!(
                !read(None).windows(8).any(|it| it == [7_u8; 8]),
                "{format:?}"
            );
        }
    }

    #[test]
    fn an_image_is_extended_while_it_is_filled_and_shows_no_old_data() {
        let mut content = vec![0; 16 << 20];
        content[5000] = 1;
        content[8 << 20..11 << 20].fill(2);
        // The last extension gets only a part of what it asks for.
        assert!(copied(&content, 4 * MIB).unwrap() == content);
        assert!(matches!(
            copied(&content, 2 * MIB),
            Err(DriverError::Full(_))
        ));
    }
}
