//! A VM's disks and firmware state at one moment, as backups and NBD exports read them.

use std::ops::Range;
use std::str::FromStr;
use std::sync::Arc;
use std::{fmt, io};

use api::ids::VolumeId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;
use vmm::disk::checkpoints::CheckpointId;

use crate::allocation::Check;

/// Names a point in time, so that a later one can report what has changed since.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Checkpoint(pub Uuid);

impl Checkpoint {
    /// A new, unique checkpoint.
    pub fn mint() -> Self {
        Self(Uuid::new_v4())
    }
}

impl fmt::Display for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Checkpoint {
    type Err = uuid::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Uuid::parse_str(text).map(Self)
    }
}

/// What a VM keeps beside its disks. The contents are secret.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct FirmwareState {
    /// The UEFI variable store, if the VM boots with UEFI and has been started.
    pub uefi_variables: Option<Vec<u8>>,
    /// The permanent state of the virtual TPM, if the VM has one and has been started.
    pub tpm_state: Option<Vec<u8>>,
}

impl fmt::Debug for FirmwareState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FirmwareState").finish_non_exhaustive()
    }
}

/// Reads the disks of a point in time, by position. [`FrozenDisk`] describes the methods.
pub trait DiskReader: fmt::Debug + Send + Sync {
    /// See [`PointInTime::check`].
    fn check(&self) -> io::Result<()>;
    /// Reads a range within the disk.
    fn read_at(&self, disk: usize, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
    /// The ranges that may hold data.
    fn allocated(&self, disk: usize) -> io::Result<Vec<Range<u64>>>;
    /// See [`FrozenDisk::scan_allocated`].
    fn scan_allocated(&self, disk: usize, _check: Check<'_>) -> io::Result<Vec<Range<u64>>> {
        self.allocated(disk)
    }
    /// See [`FrozenDisk::read_unconfirmed`].
    fn read_unconfirmed(&self, disk: usize, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read_at(disk, offset, buffer)
    }
    /// See [`FrozenDisk::confirm_reads`].
    fn confirm_reads(&self, _disk: usize) -> io::Result<()> {
        Ok(())
    }
    /// See [`FrozenDisk::release`].
    fn release(&self, _disk: usize, _range: Range<u64>) -> io::Result<()> {
        Ok(())
    }
    /// The ranges that may have changed.
    fn changed_since(&self, disk: usize, since: Checkpoint) -> io::Result<Option<Vec<Range<u64>>>>;
}

/// An open point in time. It is released when this value and all its disks are dropped.
#[derive(Debug)]
pub struct PointInTime {
    /// The name of this moment.
    pub checkpoint: Checkpoint,
    /// Whether the guest agent had frozen the file systems.
    pub quiesced: bool,
    /// Whether a guest agent that can freeze them was asked to, and failed.
    pub freeze_failed: bool,
    /// All disks, in the VM's order.
    pub disks: Vec<FrozenDisk>,
    /// UEFI variables and TPM state.
    pub firmware: FirmwareState,
    reader: Arc<dyn DiskReader>,
}

impl PointInTime {
    /// A point in time of `volumes` with their sizes, which `reader` reads.
    pub fn new(
        checkpoint: Checkpoint,
        quiesced: bool,
        firmware: FirmwareState,
        volumes: impl IntoIterator<Item = (VolumeId, u64)>,
        reader: Arc<dyn DiskReader>,
    ) -> Self {
        let disk = |(index, (volume, size))| FrozenDisk {
            reader: Arc::clone(&reader),
            index,
            volume,
            size,
            confirmed: None,
        };
        Self {
            checkpoint,
            quiesced,
            freeze_failed: false,
            disks: volumes.into_iter().enumerate().map(disk).collect(),
            firmware,
            reader,
        }
    }

    /// Fails once the point in time is known to have failed. Never blocks. Some failures, such as
    /// a full scratch file, are known only after the next read.
    pub fn check(&self) -> io::Result<()> {
        self.reader.check()
    }
}

/// One disk of a point in time. Its methods block, and a result that is `Ok` is correct.
#[derive(Debug, Clone)]
pub struct FrozenDisk {
    reader: Arc<dyn DiskReader>,
    index: usize,
    volume: VolumeId,
    size: u64,
    confirmed: Option<Vec<CheckpointId>>,
}

impl FrozenDisk {
    /// Limits [`Self::changed_since`] to the checkpoints that the storage has confirmed.
    pub fn confirm_only(&mut self, checkpoints: Vec<CheckpointId>) {
        self.confirmed = Some(checkpoints);
    }

    /// The disk's volume.
    pub fn volume(&self) -> VolumeId {
        self.volume
    }

    /// The size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Fills `buffer` with the bytes from `offset` on, which must be within the disk.
    pub fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.check_range(offset, buffer)?;
        self.reader.read_at(self.index, offset, buffer)
    }

    /// Like [`Self::read_at`], but the bytes are known to be correct only after a later call of
    /// [`Self::confirm_reads`] has succeeded. That can save a round trip to the cluster.
    pub fn read_unconfirmed(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.check_range(offset, buffer)?;
        self.reader.read_unconfirmed(self.index, offset, buffer)
    }

    /// Fails unless all reads so far were correct.
    pub fn confirm_reads(&self) -> io::Result<()> {
        self.reader.confirm_reads(self.index)
    }

    /// Says that `range` will not be read, so that a running guest can change it without a copy.
    /// The disk's allocation cannot be asked for afterwards.
    pub fn release(&self, range: Range<u64>) -> io::Result<()> {
        self.reader.release(self.index, range)
    }

    fn check_range(&self, offset: u64, buffer: &[u8]) -> io::Result<()> {
        if offset > self.size || buffer.len() as u64 > self.size - offset {
            let message = "the read extends past the end of the disk";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        Ok(())
    }

    /// Like [`Self::allocated`], but also asks a block pool, which can take minutes.
    pub fn scan_allocated(&self, check: Check<'_>) -> io::Result<Vec<Range<u64>>> {
        self.reader.scan_allocated(self.index, check)
    }

    /// The sorted, disjoint ranges that may hold data. Everything else reads as zeroes.
    pub fn allocated(&self) -> io::Result<Vec<Range<u64>>> {
        self.reader.allocated(self.index)
    }

    /// The sorted, disjoint ranges that may differ from `checkpoint`, including what a resize has
    /// added. `None` if the checkpoint is unknown, so that everything must be read.
    pub fn changed_since(&self, checkpoint: Checkpoint) -> io::Result<Option<Vec<Range<u64>>>> {
        if (self.confirmed.as_ref()).is_some_and(|it| !it.contains(checkpoint.0.as_bytes())) {
            return Ok(None);
        }
        self.reader.changed_since(self.index, checkpoint)
    }
}
