//! Copies the files of a volume into one sparse raw image, for a template.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use api::ids::ImageId;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use sha2::{Digest, Sha256};
pub use vmm::disk::qcow2::Format;

use crate::convert::{Converter, Job, write_sparse};
use crate::error::{StorageError, at};
use crate::file::copy::copy;
use crate::file::unfinished::{new_file, publish, unfinished};
use crate::images::image_path;
use crate::{Progress, progress::report};

const BUFFER_BYTES: u64 = 1 << 20;

/// A disk whose files are open and do not change.
#[derive(Debug)]
pub struct OpenDisk {
    /// The files, each on top of the next. Only the last can be raw.
    pub layers: Vec<(File, Format)>,
    /// The size of the disk.
    pub size_bytes: u64,
    /// The ranges that may hold data, if the disk is one block volume whose pool knows them.
    pub allocated: Option<Vec<Range<u64>>>,
}

/// Durably writes the image to `folder` within `left` bytes, and returns its SHA-256. An image that
/// exists already is kept, because volumes may depend on it.
pub(crate) fn capture(
    folder: &Path,
    image: ImageId,
    disk: &OpenDisk,
    left: u64,
    converter: &dyn Converter,
    progress: &Progress,
) -> Result<String, StorageError> {
    let path = image_path(folder, image);
    if !path.exists() {
        let wanted = allocated_bytes(disk).map_err(at("inspect the source of", &path))?;
        if wanted > left {
            return Err(StorageError::Full { wanted, left });
        }
        let temporary = unfinished(folder, &image.to_string());
        let file = new_file(&temporary)?;
        flatten(disk, &file, &temporary, converter, progress)
            .and_then(|()| publish(file, &temporary, &path, folder))
            .inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    }
    let mut digest = Sha256::new();
    let file = File::open(&path).map_err(at("open", &path))?;
    let mut file = io::BufReader::with_capacity(BUFFER_BYTES as usize, file);
    io::copy(&mut file, &mut digest).map_err(at("read", &path))?;
    Ok(hex::encode(digest.finalize()))
}

/// An upper bound of the space that the image takes.
fn allocated_bytes(disk: &OpenDisk) -> io::Result<u64> {
    if let Some(ranges) = &disk.allocated {
        return Ok(ranges.iter().map(|it| it.end - it.start).sum());
    }
    let mut bytes = 0_u64;
    for (layer, _) in &disk.layers {
        let metadata = layer.metadata()?;
        bytes = bytes.saturating_add(match metadata.is_file() {
            true => metadata.blocks() * 512,
            false => disk.size_bytes,
        });
    }
    Ok(bytes.min(disk.size_bytes))
}

fn flatten(
    disk: &OpenDisk,
    file: &File,
    path: &Path,
    converter: &dyn Converter,
    progress: &Progress,
) -> Result<(), StorageError> {
    let size_bytes = disk.size_bytes;
    file.set_len(size_bytes).map_err(at("size", path))?;
    for (layer, format) in disk.layers.iter().rev() {
        match format {
            Format::Raw if disk.allocated.is_some() => {
                for range in disk.allocated.iter().flatten().cloned() {
                    copy_range(layer, file, range, size_bytes, &|it| report(progress, it))
                        .map_err(at("fill", path))?;
                }
            }
            Format::Raw if disk.layers.len() > 1 => {
                copy_base(layer, file, size_bytes, progress).map_err(at("fill", path))?;
            }
            Format::Raw => copy_raw(layer, file, size_bytes, progress).map_err(at("fill", path))?,
            // A VM process wrote this file, so only the sandboxed converter parses it.
            Format::Qcow2 => {
                let job = Job::Merge {
                    packed: false,
                    size_bytes,
                };
                let merged = converter.run(job, layer, Some(file), None);
                merged.map_err(StorageError::Convert)?;
            }
        }
        // Sharing blocks with the source can change the length.
        file.set_len(size_bytes).map_err(at("size", path))?;
    }
    file.sync_all().map_err(at("sync", path))
}

/// Like [`copy_raw`], for the layer below an image. It may be smaller than the disk, or empty.
pub(crate) fn copy_base(
    source: &File,
    target: &File,
    size_bytes: u64,
    progress: &Progress,
) -> io::Result<()> {
    match seek(source, SeekFrom::End(0))? {
        0 => Ok(()),
        len => copy_raw(source, target, len.min(size_bytes), progress),
    }
}

/// Copies a file or a block device to a target that reads as zeroes.
pub(crate) fn copy_raw(
    source: &File,
    target: &File,
    size: u64,
    progress: &Progress,
) -> io::Result<()> {
    let metadata = source.metadata()?;
    if metadata.is_file() {
        return copy(source, target, metadata.len().min(size), progress);
    }
    copy_range(source, target, 0..size, size, &|it| report(progress, it))
}

/// Copies everything but zeroes in `range` of a volume of `size` bytes, and reports percentages.
pub(crate) fn copy_range(
    source: &File,
    target: &File,
    range: Range<u64>,
    size: u64,
    advanced: &dyn Fn(u64) -> io::Result<()>,
) -> io::Result<()> {
    let (mut offset, end) = (range.start, range.end.min(size));
    let (mut data_end, mut chunk) = (0, Vec::new());
    while offset < end {
        // Seeking is slow on some NFS servers, so it happens once per extent.
        if offset >= data_end {
            (offset, data_end) = match seek(source, SeekFrom::Data(offset)) {
                Ok(data) => (data.min(end), seek(source, SeekFrom::Hole(data))?),
                Err(Errno::NXIO) => break,
                // Block devices do not report holes.
                Err(Errno::INVAL) => (offset, size),
                Err(errno) => return Err(errno.into()),
            };
        }
        chunk.resize(BUFFER_BYTES.min(end - offset) as usize, 0);
        source.read_exact_at(&mut chunk, offset)?;
        write_sparse(target, offset, &chunk)?;
        offset += chunk.len() as u64;
        advanced(offset * 100 / size)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::overlays::tests::{Pool, SIZE};
    use crate::fixtures::OpenConverter;

    #[tokio::test]
    async fn an_image_has_what_the_guest_reads_and_stays_sparse() {
        for pool in [Pool::new().await, Pool::linked().await] {
            let (files, overlay) = (&pool.host, pool.overlay(1));
            pool.write(&[0], 4000, 4);
            files.create_overlay(overlay, 0, SIZE, false).await.unwrap();
            pool.write(&[1, 0], 1000, 2);
            let expected = pool.read_all(&[1, 0]);
            let first = files.open(pool.volume, true).await.unwrap();
            let mut layers = vec![(
                files.open_overlay(overlay, true).await.unwrap(),
                Format::Qcow2,
            )];
            match pool.linked {
                None => layers.push((first, Format::Raw)),
                Some(base) => {
                    let base = files.open_base_of(pool.volume, base).await.unwrap();
                    layers.extend([(first, Format::Qcow2), (base, Format::Raw)]);
                }
            }
            let disk = OpenDisk {
                layers,
                size_bytes: SIZE,
                allocated: None,
            };
            let (folder, image) = (tempfile::tempdir().unwrap(), ImageId::mint());
            let progress = Progress::new(api::units::Percent(0));
            let run = |left| capture(folder.path(), image, &disk, left, &OpenConverter, &progress);

            assert!(matches!(run(0), Err(StorageError::Full { .. })));
            assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
            let sha256 = run(SIZE).unwrap();
            let path = image_path(folder.path(), image);
            assert!(fs::read(&path).unwrap() == expected);
            assert_eq!(sha256, hex::encode(Sha256::digest(&expected)));
            assert!(fs::metadata(&path).unwrap().blocks() * 512 < SIZE / 2);
            // A repetition after a restart needs no space.
            assert_eq!(run(0).unwrap(), sha256);
        }
    }
}
