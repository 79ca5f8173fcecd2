//! Where the missing blocks of a volume come from.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use hostd_state::Fault;
use hostd_state::volumes::on_demand::OnDemand;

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
}

/// Opens the sources of on-demand copies.
pub trait Sources: Send + Sync {
    /// Opens `copy.origin`. Called on the host of `copy.vm`.
    fn open<'a>(
        &'a self,
        copy: &'a OnDemand,
    ) -> BoxFuture<'a, Result<Arc<dyn BlockSource>, SourceError>>;
}
