//! Writes an image to a new block device.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use hostd_convert::stream;
use vmm::crypt::Key;
use vmm::disk::qcow2::Format;

use crate::convert::{Job, packed};
use crate::driver::DriverError;
use crate::error::{StorageError, at};
use crate::file::FileVolumes;
use crate::writer::{VolumeWriter, read_layers};
use crate::{Progress, Source, driver};

/// `store` has the image, and `device` reads as zeroes.
pub(crate) fn write_image(
    store: &FileVolumes,
    from: Source,
    device: &File,
    size_bytes: u64,
    progress: &Progress,
) -> driver::Result<()> {
    let path = store.image_path(from.image);
    let image = File::open(&path).map_err(at("open", &path))?;
    let Some(format) = packed(from.format) else {
        return Ok(crate::file::copy::copy(
            &image,
            device,
            image.metadata()?.len(),
            progress,
        )?);
    };
    let job = Job::Convert {
        part: from.part,
        format,
        size_bytes,
    };
    store
        .converter
        .run(job, &image, Some(device), Some(progress))
        .map_err(StorageError::Convert)?;
    Ok(())
}

/// Like [`write_image`], for a volume that the sandboxed converter cannot write to. `image_key`
/// decrypts the image, which is then raw.
pub(crate) fn stream_image(
    store: &FileVolumes,
    from: Source,
    image_key: Option<Key>,
    writer: &mut VolumeWriter<'_>,
    size_bytes: u64,
    progress: &Progress,
) -> driver::Result<()> {
    let (path, converter) = (store.image_path(from.image), &store.converter);
    let file = File::open(&path).map_err(at("open", &path))?;
    let Some(format) = packed(from.format).filter(|_| image_key.is_none()) else {
        let (image, volume) = (file.metadata()?.len(), size_bytes);
        if image > volume {
            return Err(StorageError::ImageLarger { image, volume }.into());
        }
        let mut disk = read_layers(vec![(file, Format::Raw)], image, converter, image_key)?;
        return writer.copy(&mut disk, &|percent| {
            crate::progress::report(progress, percent)
        });
    };
    let job = Job::Stream {
        part: from.part,
        format,
        size_bytes,
    };
    let (frames, output) = io::pipe()?;
    let output = File::from(OwnedFd::from(output));
    std::thread::scope(|scope| -> driver::Result<()> {
        let convert = move || converter.run(job, &file, Some(&output), Some(progress));
        let converting = std::thread::Builder::new().spawn_scoped(scope, convert)?;
        let written = write_frames(frames, writer, size_bytes);
        let converted = converting.join().map_err(|_| StorageError::Worker)?;
        match (written, converted) {
            // The converter has died within a frame.
            (Err(DriverError::Io(cut)), Err(error))
                if cut.kind() == io::ErrorKind::UnexpectedEof =>
            {
                Err(StorageError::Convert(error).into())
            }
            (Err(error), _) => Err(error),
            (Ok(()), Err(error)) => Err(StorageError::Convert(error).into()),
            (Ok(()), Ok(_)) => Ok(()),
        }
    })
}

/// Closes the pipe when it returns, which ends the converter after an error.
fn write_frames(
    mut frames: io::PipeReader,
    writer: &mut VolumeWriter<'_>,
    size_bytes: u64,
) -> driver::Result<()> {
    let mut data = Vec::new();
    while let Some(offset) = stream::receive(&mut frames, &mut data)? {
        let (image, volume) = (offset.saturating_add(data.len() as u64), size_bytes);
        if image > volume {
            return Err(StorageError::ImageLarger { image, volume }.into());
        }
        writer.write(offset, &data)?;
    }
    Ok(())
}
