//! An overlay written down into the file that it lies on, which then holds all that both did.
//!
//! What the overlay reads as is the same at any moment: where it has something of its own, what is below does not show. So this may
//! be cut off anywhere and be done anew. The file below is changed, though: nobody else may need what it held.
//!
//! What lies further down is not needed and not given: both files have clusters of one size, and whole ones are written. Should it be
//! asked for in spite of that, the merge fails and nothing is made up.
//!
//! The sizes may differ. A smaller image grows to the overlay's size; a raw file must be as large.

use std::io;
use std::os::fd::OwnedFd;

use super::buffers::Aligned;
use super::image::{Image, ImageError, read_header};
use super::layer::{Context, Layer};
use super::pieces::Pieces;
use super::storage::{SECTOR, Storage};
use super::transfer::Extent;
use super::{Format, OpenQcow2Error, buffered};
use crate::disk::content::PIECE_BYTES;
use crate::disk::extents::is_zero;
use crate::disk::raw::RawFile;
use crate::disk::{Access, DiskOp};

/// Zeroes are looked for in pieces of this size.
const SPARSE_BYTES: usize = 64 << 10;

/// An overlay was not merged.
#[derive(Debug, thiserror::Error)]
pub enum MergeError {
    /// One of the files cannot be used.
    #[error(transparent)]
    Open(#[from] OpenQcow2Error),
    /// One of them contradicts itself.
    #[error("an image is corrupt: {what}")]
    Corrupt {
        /// How.
        what: &'static str,
    },
    /// The overlay's disk is larger than the file below can hold.
    #[error("the overlay has {top} bytes, but its backing file has {below}")]
    Larger {
        /// The overlay's disk.
        top: u64,
        /// What is below it.
        below: u64,
    },
    /// One of them could not be read or written.
    #[error("could not read or write a volume")]
    File(#[from] io::Error),
}

impl From<ImageError> for MergeError {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::Host(error) | ImageError::Metadata(error) => Self::File(error),
            ImageError::Corrupt(what) => Self::Corrupt { what },
            ImageError::Full => Self::File(io::ErrorKind::StorageFull.into()),
            ImageError::Unsupported | ImageError::Stopped => {
                Self::File(io::ErrorKind::Unsupported.into())
            }
        }
    }
}

/// An overlay and the file that it lies on.
pub struct Merge {
    top: RawFile,
    into: RawFile,
    format: Format,
}

impl Merge {
    /// Takes the files, of which the second is of `format` and open for writing. Nothing of them is read yet.
    ///
    /// # Errors
    /// One of them is no volume.
    pub fn new(top: OwnedFd, into: OwnedFd, format: Format) -> Result<Self, MergeError> {
        let volume = |fd, access| RawFile::new(fd, access).map_err(OpenQcow2Error::Volume);
        Ok(Self {
            top: volume(top, Access::ReadOnly)?,
            into: buffered(volume(into, Access::ReadWrite)?)?,
            format,
        })
    }

    /// Does it, durably. `told` hears now and then how many bytes of how many are passed, and can end it.
    ///
    /// # Errors
    /// Some of it may be written: the overlay is still needed, and reads as before.
    pub fn run(self, told: &mut dyn FnMut(u64, u64) -> io::Result<()>) -> Result<(), MergeError> {
        let storage = Storage::for_reading(self.top);
        let top = Image::open(storage, Access::ReadOnly, Some(Layer::Withheld), 0)?;
        let size = top.size();
        let into = Target::open(Storage::for_writing(self.into), self.format, size)?;
        let mut buffer = Aligned::zeroed(PIECE_BYTES);
        let mut at = 0;
        while at < size {
            let unmapped = top.unmapped(at);
            if unmapped > 0 {
                at += unmapped;
                continue;
            }
            // The target's calls block too, so one future can use both files.
            at += top.block_on(into.copy(&top, at, buffer.bytes()))?;
            told(at, size)?;
        }
        Ok(top.block_on(into.flush())?)
    }
}

/// Durably unmaps every cluster of an overlay whose backing file already has the same content.
/// The clusters stay allocated until the file is removed.
pub(in crate::disk) fn empty(overlay: &OwnedFd) -> io::Result<()> {
    let file = RawFile::new(overlay.try_clone()?, Access::ReadWrite).map_err(io::Error::other)?;
    let context = Context::for_disk();
    let storage = Storage::for_disk(file, Access::ReadWrite, &context);
    let header = read_header(&storage, Access::ReadWrite).map_err(io::Error::other)?;
    let len = (header.l1_entries * 8).next_multiple_of(SECTOR);
    context.block_on(storage.write_zeroes(header.l1_offset, len))?;
    context.block_on(storage.sync())
}

/// The file that is written to.
enum Target {
    Raw(Box<Storage>),
    Image(Box<Image>),
}

impl Target {
    fn open(file: Storage, format: Format, size: u64) -> Result<Self, MergeError> {
        let below = file.end();
        match format {
            Format::Raw if below < size => Err(MergeError::Larger { top: size, below }),
            Format::Raw => Ok(Self::Raw(Box::new(file))),
            Format::Qcow2 => {
                let image = Image::open(file, Access::ReadWrite, Some(Layer::Withheld), 1)?;
                image.block_on(image.grow(size.max(image.size())))?;
                Ok(Self::Image(Box::new(image)))
            }
        }
    }

    /// Copies the extent of `top` at `at`, and returns its length.
    async fn copy(&self, top: &Image, at: u64, buffer: &mut [u8]) -> Result<u64, ImageError> {
        let (extent, len) = top.extent(at, PIECE_BYTES.min(top.size() - at)).await?;
        match extent {
            Extent::Below => {}
            Extent::Zero => self.zero(at, len).await?,
            Extent::At(_) | Extent::Compressed { .. } => {
                let bytes = &mut buffer[..len as usize];
                top.read(at, Pieces::of(bytes)).await?;
                self.write(at, bytes).await?;
            }
        }
        Ok(len)
    }

    /// In a raw file, zeroes take no space afterwards.
    async fn write(&self, mut offset: u64, bytes: &mut [u8]) -> Result<(), ImageError> {
        let file = match self {
            Self::Raw(file) => file,
            Self::Image(image) => {
                return image
                    .perform(DiskOp::Write { offset }, Pieces::of(bytes))
                    .await;
            }
        };
        for piece in bytes.chunks_mut(SPARSE_BYTES) {
            let len = piece.len() as u64;
            match is_zero(piece) {
                true => self.zero(offset, len).await?,
                false => file.write(offset, Pieces::of(piece)).await?,
            }
            offset += len;
        }
        Ok(())
    }

    async fn zero(&self, offset: u64, len: u64) -> Result<(), ImageError> {
        match self {
            Self::Raw(file) => {
                if file.punch(offset, len).await.is_err() {
                    file.write_zeroes(offset, len).await?;
                }
                Ok(())
            }
            Self::Image(image) => {
                let unmap = true;
                let op = DiskOp::WriteZeroes { offset, len, unmap };
                image.perform(op, Pieces::of(&mut [])).await
            }
        }
    }

    async fn flush(&self) -> Result<(), ImageError> {
        match self {
            Self::Raw(file) => Ok(file.sync().await?),
            Self::Image(image) => image.perform(DiskOp::Flush, Pieces::of(&mut [])).await,
        }
    }
}

#[cfg(test)]
#[allow(unsafe_code)] // UNSAFETY: a disk is given addresses; see `DiskBackend::submit`.
mod tests {
    use super::*;
    use crate::disk::qcow2::{Below, create, open};
    use crate::disk::{DiskBackend, IoVec};
    use std::fs::File;
    use std::path::{Path, PathBuf};
    use std::process::Command;

    const SIZE: u64 = 8 << 20;

    struct Chain {
        folder: tempfile::TempDir,
        files: Vec<(PathBuf, Format)>,
    }

    impl Chain {
        /// A raw volume, or an image over a shorter raw one, whose first and third quarter are full of ones.
        fn new(format: Format) -> Self {
            let folder = tempfile::tempdir().unwrap();
            let base = folder.path().join("base");
            let mut bytes = vec![0; SIZE as usize];
            bytes[..SIZE as usize / 4].fill(1);
            bytes[SIZE as usize / 2..][..SIZE as usize / 4].fill(1);
            std::fs::write(&base, bytes).unwrap();
            let mut chain = Self {
                folder,
                files: vec![(base, Format::Raw)],
            };
            if format == Format::Qcow2 {
                chain.push();
            }
            chain
        }

        fn push(&mut self) {
            let path = self.folder.path().join(self.files.len().to_string());
            let (below, format) = self.files.last().unwrap();
            let name = below.file_name().unwrap().to_str().unwrap();
            let file = File::create(&path).unwrap();
            let format = *format;
            create(&file, SIZE, Some(Below { name, format })).unwrap();
            self.files.push((path, Format::Qcow2));
        }

        fn disk(&self) -> Box<dyn DiskBackend> {
            let file = |path: &Path, write| {
                let mut options = File::options();
                options.read(true).write(write).open(path).unwrap().into()
            };
            let mut files = self.files.iter().rev();
            let (top, _) = files.next().unwrap();
            let below = files.map(|(path, format)| (file(path, false), *format));
            open(file(top, true), Access::ReadWrite, below.collect()).unwrap()
        }

        fn write(&self, at: u64, byte: u8, len: usize) {
            let mut bytes = vec![byte; len];
            let buffers = [IoVec::new(bytes.as_mut_ptr(), len)];
            let op = match byte {
                0 => DiskOp::WriteZeroes {
                    offset: at,
                    len: len as u64,
                    unmap: true,
                },
                _ => DiskOp::Write { offset: at },
            };
            carry_out(&mut *self.disk(), op, &buffers);
        }

        fn read(&self) -> Vec<u8> {
            let mut bytes = vec![9; SIZE as usize];
            let buffers = [IoVec::new(bytes.as_mut_ptr(), bytes.len())];
            carry_out(&mut *self.disk(), DiskOp::Read { offset: 0 }, &buffers);
            bytes
        }

        fn merge(
            &self,
            told: &mut dyn FnMut(u64, u64) -> io::Result<()>,
        ) -> Result<(), MergeError> {
            let [.., (into, format), (top, _)] = &self.files[..] else {
                panic!("nothing to merge");
            };
            let into = File::options().read(true).write(true).open(into).unwrap();
            let top = File::open(top).unwrap();
            Merge::new(top.into(), into.into(), *format)?.run(told)
        }
    }

    fn carry_out(disk: &mut dyn DiskBackend, op: DiskOp, buffers: &[IoVec]) {
        // SAFETY: the buffers are borrowed until the request has ended.
        unsafe { disk.submit(1, op, buffers) }.unwrap();
        disk.commit().unwrap();
        let mut done = None;
        while done.is_none() {
            disk.wait().unwrap();
            disk.complete(&mut |_, result| done = Some(result));
        }
        done.unwrap().unwrap();
        crate::disk::flush(disk).unwrap();
    }

    #[test]
    fn what_is_below_reads_as_the_overlay_did_also_after_a_cut() {
        for format in [Format::Raw, Format::Qcow2] {
            let mut chain = Chain::new(format);
            if format == Format::Qcow2 {
                chain.write(5 << 20, 4, 1 << 20);
            }
            chain.push();
            chain.write(1 << 20, 2, 70_000);
            chain.write((4 << 20) + 512, 0, 300_000);
            chain.write((5 << 20) + 512, 3, 1024);
            let all = chain.read();
            assert_eq!(all[1 << 20..][..3], [2; 3]);

            // Cut off at each word, the overlay reads as before.
            for cut in 0..3 {
                let mut words = 0;
                let stopped = chain.merge(&mut |_, _| {
                    words += 1;
                    match words > cut {
                        true => Err(io::ErrorKind::BrokenPipe.into()),
                        false => Ok(()),
                    }
                });
                assert!(matches!(stopped, Err(MergeError::File(_))), "{stopped:?}");
                assert!(chain.read() == all, "{format:?}, cut at {cut}");
            }
            let mut passed = 0;
            let mut tell = |at, size| {
                passed = at;
                assert_eq!(size, SIZE);
                Ok(())
            };
            chain.merge(&mut tell).unwrap();
            assert!(passed > 5 << 20);
            assert!(chain.read() == all);

            let (top, _) = chain.files.pop().unwrap();
            std::fs::remove_file(top).unwrap();
            let (path, _) = chain.files.last().unwrap();
            if format == Format::Raw {
                assert!(std::fs::read(path).unwrap() == all);
                continue;
            }
            assert!(chain.read() == all);
            match Command::new("qemu-img").arg("check").arg(path).output() {
                Ok(output) => assert!(output.status.success(), "{output:?}"),
                Err(error) => eprintln!("SKIP: qemu-img does not run: {error}"),
            }
        }
    }

    #[test]
    fn an_overlay_that_does_not_fit_is_not_written_anywhere() {
        let mut chain = Chain::new(Format::Raw);
        chain.push();
        chain.write(0, 7, 512);
        let base = File::options().write(true).open(&chain.files[0].0).unwrap();
        base.set_len(1 << 20).unwrap();
        let refused = chain.merge(&mut |_, _| Ok(())).unwrap_err();
        assert!(matches!(refused, MergeError::Larger { .. }), "{refused}");
        assert_eq!(std::fs::read(&chain.files[0].0).unwrap()[..2], [1, 1]);
    }
}
