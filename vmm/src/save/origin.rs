//! Where a machine that does not boot goes on from: a file, or another process.

use std::fs::File;
use std::io::{self, BufReader, Seek};
use std::os::fd::OwnedFd;

use super::encrypted::Records;
use super::format::{Cover, FormatError, make_void};
use super::loading::Loading;
use super::moment::Moment;
use super::succession::{KeptError, Predecessor};
use super::{Parts, RestoreError, Saved};
use crate::crypt::Key;

const READ_BYTES: usize = 256 << 10;

/// A machine in a file, but for its memory, which is read later.
pub struct SavedFile {
    saved: Box<Saved>,
    file: File,
    /// `/dev/userfaultfd`: with it memory is read as it is needed.
    faults: Option<OwnedFd>,
}

/// One of them, as the machine begins to be built.
pub enum Origin {
    /// A file in which it was saved.
    File(SavedFile),
    /// A process in which it runs.
    Process(Predecessor),
}

/// What it was, and does not change any more.
pub enum Past {
    /// In a file.
    File(SavedFile),
    /// Told by the process that has it.
    Process(Box<Saved>, Predecessor),
}

/// The right to go on. Whoever has used it is the only one who does.
pub enum Claim {
    /// To a file that is not void.
    File(File),
    /// To another process's machine, which has stood since then.
    Process(Predecessor, Option<Moment>),
}

/// Somebody else goes on, or may.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    /// The file may be void or not.
    #[error("could not invalidate the saved state")]
    File(#[from] io::Error),
    /// The other process does.
    #[error(transparent)]
    Kept(#[from] KeptError),
}

impl SavedFile {
    /// Reads the description of the machine from a file that is open for reading and writing, and
    /// may be encrypted.
    ///
    /// # Errors
    /// It is no saved machine, or none that this program can go on from.
    pub fn open(
        mut file: File,
        key: Option<&Key>,
        faults: Option<OwnedFd>,
    ) -> Result<Self, RestoreError> {
        let saved = Box::new(match Cover::open(&mut file)? {
            true => read_encrypted(&mut file, key.ok_or(FormatError::NoKey)?)?,
            false => Saved::read(BufReader::with_capacity(READ_BYTES, &file))?,
        });
        Ok(Self {
            saved,
            file,
            faults,
        })
    }

    /// The machine.
    pub fn saved(&self) -> &Saved {
        &self.saved
    }
}

/// Reads the records at the file's position.
fn read_encrypted(file: &mut File, key: &Key) -> Result<Saved, RestoreError> {
    let offset = file.stream_position().map_err(FormatError::Read)?;
    let records = BufReader::with_capacity(READ_BYTES, Records::new(file, key, offset));
    let mut saved = match Saved::read(records) {
        Err(RestoreError::Format(FormatError::Other)) => return Err(FormatError::WrongKey.into()),
        read => read?,
    };
    for image in &mut saved.images {
        image.key = Some(key.clone());
    }
    Ok(saved)
}

impl Origin {
    /// Waits until the machine stands, if it does not yet.
    ///
    /// # Errors
    /// Nothing that makes sense was said of it.
    pub fn stand(self) -> Result<Past, RestoreError> {
        match self {
            Self::File(saved) => Ok(Past::File(saved)),
            Self::Process(mut process) => {
                process.ready().map_err(FormatError::Read)?;
                // All of it at once: the other process may die, and its memory is here.
                let saved = Box::new(Saved::read(&mut process)?);
                Ok(Past::Process(saved, process))
            }
        }
    }
}

impl Past {
    /// Has a machine that was just built become what this was, and says how many vCPUs are there. Its memory may still be on its way.
    ///
    /// # Errors
    /// It cannot, and is not to be run.
    pub fn restore(self, parts: &Parts) -> Result<(usize, Claim, Option<Loading>), RestoreError> {
        match self {
            Self::File(SavedFile {
                mut saved,
                file,
                faults,
            }) => {
                parts.check(&saved)?;
                let loading = parts.load(std::mem::take(&mut saved.images), &file, faults)?;
                let (there, _) = parts.restore(&saved)?;
                Ok((there, Claim::File(file), loading))
            }
            Self::Process(saved, process) => {
                parts.check(&saved)?;
                let (there, stands) = parts.restore(&saved)?;
                Ok((there, Claim::Process(process, stands), None))
            }
        }
    }
}

impl Claim {
    /// Uses it: since when the guest has stood, if it is to notice nothing.
    ///
    /// # Errors
    /// The machine is not to go on here.
    pub fn make(self) -> Result<Option<Moment>, ClaimError> {
        match self {
            Self::File(file) => {
                make_void(&file)?;
                Ok(None)
            }
            Self::Process(process, stands_since) => {
                process.take()?;
                Ok(stands_since)
            }
        }
    }
}
