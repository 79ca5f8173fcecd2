//! Why storage did not do something, and what the API says of it.

use std::io;
use std::path::{Path, PathBuf};

use api::FaultCode;
use api::units::Bytes;
use hostd_state::Fault;
use hostd_sys::fault;
use hostd_sys::report::chain;

use crate::convert::ConvertError;

/// Why something was not done.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The file system.
    #[error("could not {step} `{path}`")]
    Io {
        /// What was tried.
        step: &'static str,
        /// On which file.
        path: PathBuf,
        /// What the kernel said.
        source: io::Error,
    },
    /// No space, before or while writing.
    #[error("{} is required, but the storage has only {} available", Bytes(*wanted), Bytes(*left))]
    Full {
        /// What was wanted.
        wanted: u64,
        /// What may be given.
        left: u64,
    },
    /// The image is larger than the volume.
    #[error("the image ({}) is larger than the volume ({})", Bytes(*image), Bytes(*volume))]
    ImageLarger {
        /// The image's length.
        image: u64,
        /// The volume's size.
        volume: u64,
    },
    /// The image is of another format than raw and could not be read.
    #[error(transparent)]
    Convert(ConvertError),
    /// Somebody has it open in a way that excludes this one.
    #[error("`{path}` is in use by another VM process")]
    Busy {
        /// The file.
        path: PathBuf,
    },
    /// The same, of a file on a server: another host may have it, or may have had it when it was lost.
    #[error("`{path}` is still locked on its server")]
    Locked {
        /// The file.
        path: PathBuf,
    },
    /// The image carries none.
    #[error("this host has no UEFI firmware for VMs (`{path}`)")]
    NoFirmware {
        /// Where it would be.
        path: PathBuf,
    },
    /// The worker thread ended early.
    #[error("the storage worker stopped")]
    Worker,
}

impl From<StorageError> for Fault {
    fn from(error: StorageError) -> Self {
        let error = match error {
            StorageError::Convert(error) => return error.into(),
            other => other,
        };
        let (code, next) = match &error {
            StorageError::Full { .. } => (
                FaultCode::NoSpace,
                "delete volumes, snapshots or images, or raise the overcommit limit; then try again",
            ),
            StorageError::ImageLarger { .. } => (
                FaultCode::ImageTooLarge,
                "create the volume at least as large as the image",
            ),
            StorageError::Busy { .. } => (FaultCode::VolumeInUse, "wait for that process to exit"),
            StorageError::Locked { .. } => (
                FaultCode::VolumeLocked,
                "the lock is released when its process exits or, after a host failure, when the NFS lease expires",
            ),
            StorageError::NoFirmware { .. } => (
                FaultCode::NoFirmware,
                "boot the VM from a kernel, or install an image with firmware on the host",
            ),
            StorageError::Io { .. } | StorageError::Convert(_) | StorageError::Worker => {
                (FaultCode::StorageError, "check the host's disk and log")
            }
        };
        fault(code, chain(&error), next)
    }
}

pub(super) fn at<E: Into<io::Error>>(
    step: &'static str,
    path: &Path,
) -> impl FnOnce(E) -> StorageError {
    move |error| StorageError::Io {
        step,
        path: path.to_owned(),
        source: error.into(),
    }
}
