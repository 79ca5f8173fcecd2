//! What a disk image holds, read from front to back without a guest: what a raw volume is filled with.
//!
//! One reader per format, each a [`Content`]: [`qcow2`], [`vmdk`], [`vhdx`], [`vhd`] and [`vdi`]. None of them opens a
//! file: the caller supplies the files of a VMDK, and other delta disks are refused. Their memory is bounded, whatever the
//! image says, and so is their work: each call moves on by at least a byte.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use serde::{Deserialize, Serialize};

use super::Access;
pub use super::parts::Parts;
use super::qcow2::{self, OpenQcow2Error};
use super::raw::{OpenRawError, RawFile};
pub use super::vmdk::parser as vmdk_parser;
pub use super::vmdk::sample::{DeltaFormat, EsxiDisk};
pub use super::vmdk::{
    VmdkChain, VmdkChainError, VmdkDescriptor, VmdkExtent, VmdkFiles, VmdkLink, VmdkRange,
};

/// Most that a reader hands out at once.
pub(super) const PIECE_BYTES: u64 = 1 << 20;
/// Largest disk: every offset, and a little beyond, fits where it is calculated with.
pub(super) const DISK_MAX: u64 = 1 << 56;

/// How an image's bytes are understood.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageFormat {
    /// QEMU's.
    Qcow2,
    /// VMware's, in one file: `monolithicSparse` and `streamOptimized`.
    Vmdk,
    /// Hyper-V's.
    Vhdx,
    /// Hyper-V's and Azure's, older.
    Vhd,
    /// VirtualBox's.
    Vdi,
    /// To be detected by the caller, which then opens the image as one of the other formats.
    Auto,
}

impl std::fmt::Display for ImageFormat {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "VMDK",
            Self::Vhdx => "VHDX",
            Self::Vhd => "VHD",
            Self::Vdi => "VDI",
            Self::Auto => "disk",
        })
    }
}

/// An image cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum OpenImageError {
    /// The descriptor is no file of blocks.
    #[error(transparent)]
    File(#[from] OpenRawError),
    /// Its file.
    #[error("could not read the image")]
    Read(#[from] io::Error),
    /// The magic number is missing.
    #[error("the file is not a {format} image")]
    Not {
        /// What they were said to be.
        format: ImageFormat,
    },
    /// Something that was left out on purpose.
    #[error("the image uses {what}, which is not supported")]
    Unsupported {
        /// What it is.
        what: &'static str,
    },
    /// It contradicts itself.
    #[error("the image is invalid: {what}")]
    Invalid {
        /// Where.
        what: &'static str,
    },
    /// It holds the differences to another image.
    #[error("the image is a delta disk that requires a parent image")]
    Difference,
    /// It says where the disk is, and has nothing of it.
    #[error("the image is only a descriptor; the disk data is in other files")]
    Elsewhere,
    /// What its last user changed is not where it belongs yet.
    #[error("the image was not closed properly and its log has not been replayed")]
    NotClosed,
    /// Of qcow2 images.
    #[error(transparent)]
    Qcow2(#[from] OpenQcow2Error),
}

/// An image's content could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadImageError {
    /// Its file.
    #[error("could not read the image")]
    Read(#[from] io::Error),
    /// It contradicts itself.
    #[error("the image is damaged: {what}")]
    Corrupt {
        /// How.
        what: &'static str,
    },
}

impl From<ReadImageError> for OpenImageError {
    fn from(error: ReadImageError) -> Self {
        match error {
            ReadImageError::Read(error) => Self::Read(error),
            ReadImageError::Corrupt { what } => Self::Invalid { what },
        }
    }
}

/// A piece of the disk.
#[derive(Debug, PartialEq, Eq)]
pub enum Stretch<'a> {
    /// So many bytes that read as zeroes, at least one.
    Zeroes(u64),
    /// Bytes, at least one.
    Bytes(&'a [u8]),
}

/// A complete image, open for reading.
pub trait Content: Send {
    /// The disk's size in bytes.
    fn size(&self) -> u64;

    /// The logical sector size that the disk was partitioned for.
    fn sector_bytes(&self) -> u64 {
        512
    }

    /// What the disk holds from `offset` on; `None` at its end.
    fn at(&mut self, offset: u64) -> Result<Option<Stretch<'_>>, ReadImageError>;
}

/// The descriptor of an image. Nothing of its content has been looked at yet: between this and [`Self::open`] is the
/// time to lock oneself in.
pub struct ImageFile(RawFile);

impl ImageFile {
    /// Examines the descriptor.
    pub fn new(fd: OwnedFd) -> Result<Self, OpenImageError> {
        let file = RawFile::new(fd, Access::ReadOnly)?;
        Ok(Self(qcow2::buffered(file)?))
    }

    /// Reads the header and tables. An image that needs another file is refused.
    pub fn open(self, format: ImageFormat) -> Result<Box<dyn Content>, OpenImageError> {
        let file = self.parts();
        file.open(format, 0, file.length())
    }

    /// The file as one that has images in it.
    pub fn parts(self) -> Parts {
        Parts::new(self.0)
    }
}

/// Random access to the bytes of an image.
pub trait Medium: Send + Sync {
    /// In bytes.
    fn length(&self) -> u64;

    /// Fills `into`, or fails with `UnexpectedEof`.
    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()>;

    /// How many bytes from `at`, which is below the length, are known to be zeroes.
    fn hole(&self, _at: u64) -> u64 {
        0
    }
}

impl Medium for RawFile {
    fn length(&self) -> u64 {
        self.size()
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.file().read_exact_at(into, at)
    }
}

impl dyn Medium + '_ {
    /// Fills `into` from a place that the image named.
    pub(super) fn read_named(&self, at: u64, into: &mut [u8]) -> Result<(), ReadImageError> {
        let end = at.checked_add(into.len() as u64);
        if end.is_none_or(|end| end > self.length()) {
            return Err(ReadImageError::Corrupt {
                what: "an offset points past the end of the file",
            });
        }
        Ok(self.read(at, into)?)
    }
}

impl Medium for Vec<u8> {
    fn length(&self) -> u64 {
        self.len() as u64
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        let from = usize::try_from(at).ok().and_then(|at| self.get(at..));
        let from = from.and_then(|from| from.get(..into.len()));
        into.copy_from_slice(from.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use std::path::Path;
    use std::process::Command;

    /// The whole disk, and how much of it was told to be zeroes.
    pub(in crate::disk) fn all(content: &mut dyn Content) -> (Vec<u8>, u64) {
        let (mut bytes, mut zeroes) = (Vec::new(), 0);
        while let Some(stretch) = content.at(bytes.len() as u64).unwrap() {
            match stretch {
                Stretch::Zeroes(len) => {
                    zeroes += len;
                    bytes.resize(bytes.len() + len as usize, 0);
                }
                Stretch::Bytes(more) => bytes.extend_from_slice(more),
            }
        }
        assert_eq!(bytes.len() as u64, content.size());
        (bytes, zeroes)
    }

    /// Noise, a hole, repetition, a hole, and an end that is no whole block of any format.
    pub(in crate::disk) fn disk() -> Vec<u8> {
        let mut disk = vec![0; (9 << 20) + 512];
        let mut noise = 1_u32;
        for byte in &mut disk[..3 << 20] {
            noise = noise.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            *byte = (noise >> 24) as u8;
        }
        disk[5 << 20..6 << 20].fill(7);
        disk[9 << 20..].fill(9);
        disk
    }

    /// Has `qemu-img` make an image of [`disk`], with these options. `None`, with the reason printed, where it is absent.
    pub(in crate::disk) fn made_by_qemu(folder: &Path, options: &str) -> Option<std::fs::File> {
        let (raw, image) = (folder.join("raw"), folder.join("image"));
        std::fs::write(&raw, disk()).unwrap();
        let mut convert = Command::new("qemu-img");
        convert.args(["convert", "-f", "raw"]);
        convert.args(options.split_whitespace());
        match convert.arg(raw).arg(&image).output() {
            Ok(done) => assert!(done.status.success(), "{options}: {done:?}"),
            Err(error) => {
                println!("SKIP: qemu-img does not run: {error}");
                return None;
            }
        }
        Some(std::fs::File::open(image).unwrap())
    }

    /// A stranger's hand, led by these bytes.
    pub(in crate::disk) struct Hand<'a>(pub(in crate::disk) &'a [u8]);

    impl Hand<'_> {
        pub(in crate::disk) fn byte(&mut self) -> u8 {
            let (byte, rest) = self.0.split_first().unwrap_or((&0, &[]));
            self.0 = rest;
            *byte
        }

        /// A disk of so many bytes, with this and that in it.
        pub(in crate::disk) fn disk(&mut self, len: usize) -> Vec<u8> {
            let mut disk = vec![0; len];
            for _ in 0..self.byte() % 8 {
                let at = usize::from(self.byte()) * (len / 256);
                let end = (at + 3000).min(len);
                disk[at..end].fill(self.byte());
            }
            disk
        }

        /// Changes a few bytes, mostly of the structures that begin at `places`.
        pub(in crate::disk) fn reach_into(&mut self, image: &mut [u8], places: &[usize]) {
            for _ in 0..self.byte() % 6 {
                let place = places[usize::from(self.byte()) % places.len()];
                let at = match self.byte() % 4 {
                    0 => {
                        (usize::from(self.byte()) << 16 | usize::from(self.byte()) << 4)
                            % image.len()
                    }
                    1 => place + 4 * (usize::from(self.byte()) % 24),
                    _ => place + usize::from(self.byte()) % 96,
                };
                let at = at.min(image.len() - 8);
                match self.byte() % 4 {
                    0 => image[at] = self.byte(),
                    1 => image[at..at + 8].fill(self.byte()),
                    2 => image[at..at + 4].copy_from_slice(&[0, 0, 0, self.byte()]),
                    _ => image[at] ^= 1 << (self.byte() % 8),
                }
            }
        }
    }

    /// Reads to the end or the first error, as a conversion does. Says how many bytes came.
    pub(in crate::disk) fn read_through(content: &mut dyn Content) -> u64 {
        let size = content.size();
        let mut done = 0;
        for _ in 0..2000 {
            let len = match content.at(done) {
                Ok(Some(Stretch::Zeroes(len))) => len,
                Ok(Some(Stretch::Bytes(bytes))) => bytes.len() as u64,
                Ok(None) => {
                    assert_eq!(done, size);
                    break;
                }
                Err(_) => break,
            };
            done += len;
            assert!(
                len > 0 && done <= size,
                "{len} bytes up to {done} of {size}"
            );
        }
        done
    }
}
