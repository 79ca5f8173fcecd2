//! What an image that a stranger made holds: looked into, or written out as a raw volume. Overlays, which VM processes write, are read here too.
//!
//! ```text
//! daemon: Converter ── the image, the volume, a pipe ──► `hostd convert`, jailed: work()
//!              ◄────────────── Said, a line each ────────┘
//! ```
//! [`work`] is what is done wherever it is done; [`crate::convert_process`] has it done by a process that can
//! do nothing else.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use api::FaultCode;
use api::appliances::Appliance;
use api::ids::ImageId;
use api::images::{ImageFormat, ImageKind};
use api::units::Percent;
use hostd_state::records::volumes::ImagePart;
use hostd_state::{Command, Fault, Report};
use hostd_sys::fault;
use hostd_sys::report::chain;
use serde::{Deserialize, Serialize};
use vmm::disk::content::{
    Content, ImageFile, ImageFormat as Packed, OpenImageError, Parts, ReadImageError, Stretch,
};
use vmm::disk::qcow2::merge::{Merge, MergeError};
use vmm::disk::qcow2::{Format, OpenQcow2Error};

use super::Progress;
use super::ova::{self, OvaError};
use super::unpack::{self, Scratch, Unpacker};

/// A block of this size that holds only zeroes is left as a hole.
const BLOCK_BYTES: usize = 4096;
/// So many bytes of the disk are passed between two words of progress, at most.
const TELL_BYTES: u64 = 16 << 20;

/// Which reader a format needs; `None`: its bytes are the disk's.
pub fn packed(format: ImageFormat) -> Option<Packed> {
    match format {
        ImageFormat::Raw => None,
        ImageFormat::Qcow2 => Some(Packed::Qcow2),
        ImageFormat::Vmdk => Some(Packed::Vmdk),
        ImageFormat::Vhdx => Some(Packed::Vhdx),
        ImageFormat::Vhd => Some(Packed::Vhd),
        ImageFormat::Vdi => Some(Packed::Vdi),
        ImageFormat::Auto | ImageFormat::Archive => Some(Packed::Auto),
    }
}

/// What has to be looked for in an image when its bytes are there; `None`: nothing.
pub fn examination(kind: ImageKind, format: ImageFormat) -> Option<Job> {
    match kind {
        ImageKind::Ova => Some(Job::Appliance),
        _ => packed(format).map(|format| Job::Examine { format }),
    }
}

/// What was found in an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Found {
    /// A disk of so many bytes.
    Disk(u64),
    /// A disk whose format was detected.
    Detected {
        /// The format.
        format: ImageFormat,
        /// The disk's size.
        virtual_bytes: u64,
    },
    /// A VM.
    Appliance(Box<Appliance>),
}

impl Found {
    /// How the cluster is told that an image is ready.
    pub fn ready(this: Option<Self>, image: ImageId) -> Command {
        let virtual_bytes = match this {
            Some(Self::Appliance(appliance)) => {
                let appliance = *appliance;
                return Command::ImageExamined { image, appliance };
            }
            Some(Self::Detected {
                format,
                virtual_bytes,
            }) => {
                return Command::ImageDetected {
                    image,
                    format,
                    virtual_bytes,
                };
            }
            Some(Self::Disk(bytes)) => Some(bytes),
            None => None,
        };
        Command::ImageObserved {
            image,
            report: Report::Ready,
            virtual_bytes,
        }
    }
}

/// What is to be done with an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Job {
    /// Look whether it can be used, and how large its disk is.
    Examine {
        /// How it is read.
        format: Packed,
    },
    /// Look what VM an OVA holds, and whether it is whole.
    Appliance,
    /// Write its disk to a file that reads as zeroes.
    Convert {
        /// The disk or ISO image in an OVA. `format` is then ignored.
        part: Option<ImagePart>,
        /// How it is read.
        format: Packed,
        /// That file's length.
        size_bytes: u64,
    },
    /// Write a batch of the allocation map of the image, an overlay, to a file.
    Map {
        /// The disk offset at which the batch begins.
        offset: u64,
    },
    /// Write what the image, an overlay, holds to the file that it lies on.
    Merge {
        /// Whether that is an image too, and not raw.
        packed: bool,
        /// The size of the disk.
        size_bytes: u64,
    },
    /// Like [`Self::Convert`], but the output is a pipe that takes [`crate::stream`] frames.
    Stream {
        /// The disk in an OVA. `format` is then ignored.
        part: Option<ImagePart>,
        /// How the image is read.
        format: Packed,
        /// The size of the volume.
        size_bytes: u64,
    },
    /// Answer the requests of [`crate::remote`]. The image is a socket.
    Parse,
}

/// Why nothing came of it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConvertError {
    /// The magic number is missing.
    #[error("the file is not a {format} image")]
    Not {
        /// What they were said to be.
        format: Packed,
    },
    /// No archive of a VM.
    #[error("the file is not an OVA")]
    NotOva,
    /// An overlay.
    #[error("the image has a backing file; only standalone images are supported")]
    BackingFile,
    /// Something that is left out on purpose.
    #[error("{cause}")]
    Unsupported {
        /// What it uses.
        cause: String,
    },
    /// It contradicts itself.
    #[error("{cause}")]
    Damaged {
        /// Where.
        cause: String,
    },
    /// Its disk is larger than the volume.
    #[error(
        "the image's disk ({}) is larger than the volume ({})",
        api::units::Bytes(*image),
        api::units::Bytes(*volume)
    )]
    Larger {
        /// The disk inside.
        image: u64,
        /// The volume.
        volume: u64,
    },
    /// No space.
    #[error("there is no space left for the volume")]
    Full,
    /// The job has to be repeated with a [`Scratch`] file.
    #[error("the image is compressed, and there is no scratch file to unpack it")]
    NeedsScratch,
    /// No space for the scratch file.
    #[error("there is not enough free space on the host to unpack the image")]
    ScratchFull,
    /// This host.
    #[error("{cause}")]
    Host {
        /// What it said.
        cause: String,
    },
}

impl ConvertError {
    /// Whether the image is to blame, so that trying again is no use.
    pub fn is_the_images(&self) -> bool {
        match self {
            Self::Not { .. }
            | Self::NotOva
            | Self::BackingFile
            | Self::Unsupported { .. }
            | Self::Damaged { .. } => true,
            Self::Larger { .. }
            | Self::Full
            | Self::NeedsScratch
            | Self::ScratchFull
            | Self::Host { .. } => false,
        }
    }

    /// The image contradicts itself.
    pub fn damaged(cause: impl Into<String>) -> Self {
        let cause = cause.into();
        Self::Damaged { cause }
    }

    /// The image uses a feature that is not supported.
    pub fn unsupported(cause: impl Into<String>) -> Self {
        let cause = cause.into();
        Self::Unsupported { cause }
    }

    /// Names the file in an archive that this error is about.
    pub(super) fn in_file(self, name: &str) -> Self {
        let cause = format!("`{}`: {self}", unpack::plain(name));
        match self {
            Self::Damaged { .. } => Self::Damaged { cause },
            _ if self.is_the_images() => Self::Unsupported { cause },
            other => other,
        }
    }

    pub(super) fn host(step: &str, error: impl Into<io::Error>) -> Self {
        let error = error.into();
        Self::Host {
            cause: format!("could not {step}: {error}"),
        }
    }
}

impl From<OpenImageError> for ConvertError {
    fn from(error: OpenImageError) -> Self {
        let cause = chain(&error);
        match error {
            OpenImageError::Qcow2(error) => error.into(),
            OpenImageError::Not { format } => Self::Not { format },
            OpenImageError::Unsupported { .. }
            | OpenImageError::Difference
            | OpenImageError::Elsewhere
            | OpenImageError::NotClosed => Self::Unsupported { cause },
            OpenImageError::Invalid { .. } => Self::Damaged { cause },
            OpenImageError::File(_) | OpenImageError::Read(_) => Self::Host { cause },
        }
    }
}

impl From<OvaError> for ConvertError {
    fn from(error: OvaError) -> Self {
        let cause = chain(&error);
        match error {
            OvaError::NotOva => Self::NotOva,
            OvaError::Unpack(error) => error,
            OvaError::Unsupported { .. } => Self::Unsupported { cause },
            OvaError::Damaged { .. } | OvaError::Manifest { .. } | OvaError::Absent { .. } => {
                Self::Damaged { cause }
            }
            OvaError::Disk { source, .. } => match Self::from(source) {
                Self::Host { .. } => Self::Host { cause },
                Self::Damaged { .. } => Self::Damaged { cause },
                _ => Self::Unsupported { cause },
            },
            OvaError::Read(_) | OvaError::Deaf(_) => Self::Host { cause },
        }
    }
}

impl From<OpenQcow2Error> for ConvertError {
    fn from(error: OpenQcow2Error) -> Self {
        let cause = chain(&error);
        match error {
            OpenQcow2Error::NotQcow2 => Self::Not {
                format: Packed::Qcow2,
            },
            OpenQcow2Error::BackingMissing { .. } => Self::BackingFile,
            OpenQcow2Error::Version { .. }
            | OpenQcow2Error::Unsupported { .. }
            | OpenQcow2Error::UnknownFeatures { .. } => Self::Unsupported { cause },
            OpenQcow2Error::Invalid { .. } | OpenQcow2Error::Dirty | OpenQcow2Error::Corrupt => {
                Self::Damaged { cause }
            }
            OpenQcow2Error::Volume(_)
            | OpenQcow2Error::Read(_)
            | OpenQcow2Error::BackingUnexpected { .. }
            | OpenQcow2Error::Loop
            | OpenQcow2Error::ChainTooLong { .. } => Self::Host { cause },
        }
    }
}

impl From<MergeError> for ConvertError {
    fn from(error: MergeError) -> Self {
        let cause = chain(&error);
        match error {
            MergeError::File(error) if error.kind() == io::ErrorKind::StorageFull => Self::Full,
            MergeError::Larger { top, below } => Self::Larger {
                image: top,
                volume: below,
            },
            // These are files of ours, which nobody can upload anew.
            MergeError::Open(_) | MergeError::Corrupt { .. } | MergeError::File(_) => {
                Self::Host { cause }
            }
        }
    }
}

impl From<ReadImageError> for ConvertError {
    fn from(error: ReadImageError) -> Self {
        let cause = chain(&error);
        match error {
            ReadImageError::Corrupt { .. } => Self::Damaged { cause },
            ReadImageError::Read(_) => Self::Host { cause },
        }
    }
}

impl From<ConvertError> for Fault {
    fn from(error: ConvertError) -> Self {
        let (code, next) = match &error {
            error if error.is_the_images() => (
                FaultCode::ImageUnusable,
                "convert the image to a standalone single file or to raw, then upload it again",
            ),
            ConvertError::Larger { .. } => (
                FaultCode::ImageTooLarge,
                "create the volume at least as large as the image's disk",
            ),
            ConvertError::Full | ConvertError::ScratchFull => (
                FaultCode::NoSpace,
                "delete volumes or images that are not needed, then try again",
            ),
            _ => (
                FaultCode::ConversionFailed,
                "check the host's disk and log, then try again",
            ),
        };
        fault(code, error.to_string(), next)
    }
}

/// Looks into images.
pub trait Converter: std::fmt::Debug + Send + Sync {
    /// Does a job; `volume` is there when it is to convert. Blocks.
    ///
    /// # Errors
    /// The image cannot be used, does not fit, or this host cannot.
    fn run(
        &self,
        job: Job,
        image: &File,
        volume: Option<&File>,
        progress: Option<&Progress>,
    ) -> Result<Found, ConvertError>;

    /// Starts [`Job::Parse`] on `socket`, and blocks until it is ready. To end the job, close the
    /// socket's peer and drop the result.
    ///
    /// # Errors
    /// The job could not be started.
    fn start_parser(&self, _socket: File) -> Result<Box<dyn Send + Sync>, ConvertError> {
        Err(ConvertError::host(
            "start the VMDK parser",
            io::ErrorKind::Unsupported,
        ))
    }

    /// Writes the disk inside to `volume`, which has its length and reads as zeroes. Does not make it durable. Blocks.
    ///
    /// # Errors
    /// It cannot be used, does not fit, or this host cannot.
    fn convert(
        &self,
        image: &File,
        format: Packed,
        part: Option<ImagePart>,
        volume: &File,
        progress: &Progress,
    ) -> Result<(), ConvertError> {
        let metadata = volume.metadata();
        let size_bytes = metadata
            .map_err(|error| ConvertError::host("inspect the volume", error))?
            .len();
        let job = Job::Convert {
            part,
            format,
            size_bytes,
        };
        self.run(job, image, Some(volume), Some(progress)).map(drop)
    }
}

/// What is said of a job while it is done.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Said {
    /// It is under way.
    Progress(Percent),
    /// It is done, and this is what there was.
    Done(Found),
    /// It failed.
    Failed(ConvertError),
}

/// Does a job. `lock_in` is called when all descriptors are known and nothing of the image has been looked at. What is
/// said in between goes to `say`; when nobody listens any more, it ends.
///
/// # Errors
/// See there.
pub fn work(
    job: Job,
    image: OwnedFd,
    volume: Option<&File>,
    lock_in: impl FnOnce() -> Result<(), ConvertError>,
    say: impl FnMut(Said) -> io::Result<()>,
) -> Result<Found, ConvertError> {
    work_with_scratch(job, image, volume, None, lock_in, say)
}

/// Like [`work`], and unpacks compressed data into `scratch`.
///
/// # Errors
/// The image cannot be used, does not fit, or needs a scratch file and has none.
pub fn work_with_scratch(
    job: Job,
    image: OwnedFd,
    volume: Option<&File>,
    scratch: Option<Scratch>,
    lock_in: impl FnOnce() -> Result<(), ConvertError>,
    mut say: impl FnMut(Said) -> io::Result<()>,
) -> Result<Found, ConvertError> {
    if job == Job::Parse {
        lock_in()?;
        let ready = say(Said::Progress(Percent(0)));
        let served = ready.and_then(|()| crate::remote::serve(image.into()));
        served.map_err(|error| ConvertError::host("answer the daemon", error))?;
        return Ok(Found::Disk(0));
    }
    if let (Job::Map { offset }, Some(out)) = (job, volume) {
        return crate::export::overlay::write_batch(image, offset, out, lock_in);
    }
    if let (Job::Merge { packed, size_bytes }, Some(volume)) = (job, volume) {
        let format = if packed { Format::Qcow2 } else { Format::Raw };
        let volume = volume.try_clone();
        let volume = volume.map_err(|error| ConvertError::host("open the volume", error))?;
        let merge = Merge::new(image, volume.into(), format)?;
        lock_in()?;
        merge.run(&mut progress(&mut say))?;
        return Ok(Found::Disk(size_bytes));
    }
    let file = ImageFile::new(image)?.parts();
    lock_in()?;
    // The total is unknown while unpacking, so this only shows that the process is alive.
    let mut heartbeat = || say(Said::Progress(Percent(0)));
    let mut unpacker = Unpacker::new(&file, scratch, &mut heartbeat);
    match (job, volume) {
        (Job::Appliance, _) => {
            let appliance = ova::describe(&file, &mut unpacker)?;
            Ok(Found::Appliance(Box::new(appliance)))
        }
        (Job::Examine { format }, _) => examine(&file, format, &mut unpacker),
        (
            Job::Convert {
                part,
                format,
                size_bytes,
            }
            | Job::Stream {
                part,
                format,
                size_bytes,
            },
            Some(volume),
        ) => {
            let mut reader = match part {
                Some(part) => ova::open_part(&file, part.start, &mut unpacker)?,
                None => unpack::open_disk(&file, format, &mut unpacker)?.content,
            };
            let write = |at: u64, bytes: &[u8]| match job {
                Job::Stream { .. } => crate::stream::send(volume, at, bytes),
                _ => write_sparse(volume, at, bytes),
            };
            write_disk(reader.as_mut(), &write, size_bytes, &mut say)
        }
        (
            Job::Convert { .. }
            | Job::Stream { .. }
            | Job::Map { .. }
            | Job::Merge { .. }
            | Job::Parse,
            _,
        ) => Err(ConvertError::Host {
            cause: "the job has no output file".to_owned(),
        }),
    }
}

fn examine(
    file: &Parts,
    format: Packed,
    unpacker: &mut Unpacker<'_>,
) -> Result<Found, ConvertError> {
    let disk = unpack::open_disk(file, format, unpacker)?;
    let virtual_bytes = unpack::usable_size(disk.content.as_ref())?;
    Ok(match format {
        Packed::Auto => Found::Detected {
            format: disk.format,
            virtual_bytes,
        },
        _ => Found::Disk(virtual_bytes),
    })
}

fn write_disk(
    reader: &mut dyn Content,
    write: &dyn Fn(u64, &[u8]) -> io::Result<()>,
    size_bytes: u64,
    say: &mut dyn FnMut(Said) -> io::Result<()>,
) -> Result<Found, ConvertError> {
    let image = reader.size();
    if image > size_bytes {
        return Err(ConvertError::Larger {
            image,
            volume: size_bytes,
        });
    }
    let mut tell = progress(say);
    let mut at = 0;
    while let Some(stretch) = reader.at(at)? {
        at += match stretch {
            Stretch::Zeroes(len) => len,
            Stretch::Bytes(bytes) => {
                write(at, bytes).map_err(not_written)?;
                bytes.len() as u64
            }
        };
        tell(at, image).map_err(|error| ConvertError::host("report progress", error))?;
    }
    Ok(Found::Disk(image))
}

/// Tells now and then how far something is.
fn progress(say: &mut dyn FnMut(Said) -> io::Result<()>) -> impl FnMut(u64, u64) -> io::Result<()> {
    let mut told = 0;
    move |done, all| {
        if done.saturating_sub(told) < TELL_BYTES {
            return Ok(());
        }
        told = done;
        let percent = u128::from(done) * 100 / u128::from(all.max(1));
        say(Said::Progress(Percent(
            u8::try_from(percent).unwrap_or(100),
        )))
    }
}

fn not_written(error: io::Error) -> ConvertError {
    match error.kind() {
        io::ErrorKind::StorageFull => ConvertError::Full,
        _ => ConvertError::host("write to the volume", error),
    }
}

/// Writes all but the blocks of zeroes.
pub fn write_sparse(volume: &File, at: u64, bytes: &[u8]) -> io::Result<()> {
    data_runs(bytes).try_for_each(|(offset, run)| volume.write_all_at(run, at + offset))
}

/// The runs of blocks that are not all zeroes, with their offsets in `bytes`.
pub fn data_runs(bytes: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    let mut end = 0;
    std::iter::from_fn(move || {
        let skip = |from: usize, zero: bool| {
            let blocks = bytes[from..].chunks(BLOCK_BYTES);
            let alike = blocks.take_while(|block| (**block == ZEROES[..block.len()]) == zero);
            from + alike.map(<[u8]>::len).sum::<usize>()
        };
        let start = skip(end, true);
        end = skip(start, false);
        (start < end).then(|| (start as u64, &bytes[start..end]))
    })
}
