//! Where the missing blocks of a volume come from.

use std::ops::Range;
use std::sync::Arc;

use api::FaultCode;
use api::ids::VmId;
use futures_util::future::BoxFuture;
use hostd_state::Fault;
use hostd_state::jobs::imports::PassOrder;
use hostd_state::records::imports::PassCheckpoint;
use hostd_state::records::volumes::on_demand::BackupDisk;
use hostd_state::records::volumes::on_demand::OnDemand;

use crate::storage::remote::Batch;
use crate::vms::fault;

/// Why a source could not be read. The fault becomes the volume's condition.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The source is dropped, and opened again after a pause.
    #[error("{}", .0.cause)]
    Temporary(Fault),
    /// Only the requested range is unreadable. The source stays open, and is asked again later.
    #[error("{}", .0.cause)]
    Damaged(Fault),
    /// The copy is halted until it is resumed in the replicated state.
    #[error("{}", .0.cause)]
    Permanent(Fault),
}

/// Who waits for a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// The guest. No bandwidth limit applies.
    Demand,
    /// The background copy.
    Background,
}

/// An open disk at its source. Several calls run at once, and any of them may be dropped.
pub trait BlockSource: Send + Sync {
    /// The size of the disk. The volume may be larger: its remainder reads as zeroes, and is never
    /// requested here.
    fn size_bytes(&self) -> u64;

    /// Reads exactly `length` bytes, which is at most a few MiB.
    fn read(
        &self,
        offset: u64,
        length: usize,
        urgency: Urgency,
    ) -> BoxFuture<'_, Result<Vec<u8>, SourceError>>;

    /// How many of the `length` bytes from `offset` on are known to be zero without reading them,
    /// counted up to the first byte that may not be. 0 is always a correct answer.
    fn zeroes_at(&self, offset: u64, length: u64) -> BoxFuture<'_, Result<u64, SourceError>>;

    /// Checks that the source has not changed. Awaited after the last block, before the copy is
    /// reported as complete.
    fn verify(&self) -> BoxFuture<'_, Result<(), SourceError>>;

    /// Whether to keep using this source after a temporary error, instead of opening it again.
    fn is_reusable(&self) -> bool {
        false
    }
}

/// Why an attempt at a pass has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PassError {
    /// The pass is opened again after a pause.
    #[error("{}", .0.cause)]
    Temporary(Fault),
    /// The source refuses to open a file, usually because its VM runs.
    #[error("{}", .0.cause)]
    Locked(Fault),
    /// The copy is halted if further attempts fail in the same way.
    #[error("{}", .0.cause)]
    Permanent(Fault),
}

impl PassError {
    pub(super) fn fault(&self) -> &Fault {
        let (Self::Temporary(it) | Self::Locked(it) | Self::Permanent(it)) = self;
        it
    }
}

/// One disk's part of a pass, to be opened at its source.
#[derive(Debug, Clone)]
pub struct PassRequest {
    /// The VM that the import has created.
    pub vm: VmId,
    /// What to read.
    pub order: PassOrder,
    /// What is durable already.
    pub checkpoint: PassCheckpoint,
    /// The files of a first pass are locked, so the disk has to be exported.
    pub is_locked: bool,
}

impl PassRequest {
    /// Where a reader with this [`PassReader::layout`] begins.
    pub fn cursor(&self, layout: u64) -> u64 {
        match self.checkpoint.layout == layout {
            true => self.checkpoint.copied_bytes,
            false => 0,
        }
    }
}

/// An open pass. Dropping it releases everything that it holds on the source.
pub trait PassReader: Send + Sync {
    /// Identifies the transport and the files for which the cursors are valid.
    fn layout(&self) -> u64;

    /// The cursor at the end.
    fn total_bytes(&self) -> u64;

    /// The bytes downloaded to locate the data. It grows before the batches that depend on them.
    fn scanned_bytes(&self) -> u64;

    /// The next batch, or `None` at the end. Cancel safe.
    fn next_batch(&mut self) -> BoxFuture<'_, Result<Option<Batch>, PassError>>;

    /// Checks cheaply that the files are unchanged. Awaited every few seconds.
    fn check(&self) -> BoxFuture<'_, Result<(), PassError>>;

    /// Checks that the batches were the content of the pass. Awaited after the last one.
    fn verify(&self) -> BoxFuture<'_, Result<(), PassError>>;
}

/// Where two disks may differ. The shorter one counts as padded with zeroes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Difference {
    /// Only in these byte ranges, which may overlap.
    Ranges(Vec<Range<u64>>),
    /// Anywhere, for this lasting reason.
    Unknown(String),
}

/// Opens the sources of on-demand copies.
pub trait Sources: Send + Sync {
    /// Opens `copy.origin`. Called on the host of `copy.vm`.
    fn open<'a>(
        &'a self,
        copy: &'a OnDemand,
    ) -> BoxFuture<'a, Result<Arc<dyn BlockSource>, SourceError>>;

    /// Compares the disks of two backups without reading their data. An error is temporary.
    fn compare(
        &self,
        _base: BackupDisk,
        _new: BackupDisk,
    ) -> BoxFuture<'_, Result<Difference, Fault>> {
        let cause = "the source cannot compare backups".to_owned();
        Box::pin(async move { Ok(Difference::Unknown(cause)) })
    }

    /// Opens a pass at [`PassRequest::cursor`]. Only imports have passes.
    fn open_pass<'a>(
        &'a self,
        _request: &'a PassRequest,
    ) -> BoxFuture<'a, Result<Box<dyn PassReader>, PassError>> {
        let fault = fault(
            FaultCode::Internal,
            "the source has no passes",
            "roll the import back",
        );
        Box::pin(async move { Err(PassError::Permanent(fault)) })
    }
}
