//! Why a migration failed.

use std::io;
use std::time::Duration;

use super::{BANDWIDTH_MIN, STREAMS_MAX};
use crate::dirty::TrackError;
use crate::save::{RestoreError, SaveError};

/// Why a migration failed.
#[derive(Debug, thiserror::Error)]
pub enum MigrationError {
    /// Too few or too many sockets.
    #[error("a migration needs 1 to {STREAMS_MAX} streams")]
    StreamCount,
    /// The bandwidth limit is too low.
    #[error("the bandwidth limit must be at least {} KiB/s", BANDWIDTH_MIN >> 10)]
    Bandwidth,
    /// The supervisor cancelled the migration.
    #[error("the migration was aborted")]
    Aborted,
    /// The machine is in no state to be sent.
    #[error("the VM cannot migrate: {0}")]
    Blocked(String),
    /// A stream ended early.
    #[error("the migration stream was closed before the state was complete")]
    Closed,
    /// No stream moved.
    #[error("the migration stream stalled for {0:?}")]
    Stalled(Duration),
    /// A socket failed.
    #[error("the migration stream failed")]
    Socket(#[source] io::Error),
    /// A checksum or a bound does not hold.
    #[error("the migration stream is damaged: {0}")]
    Damaged(&'static str),
    /// A message cannot be parsed.
    #[error("invalid message in the migration stream")]
    Message(#[from] serde_json::Error),
    /// The device state cannot be encoded.
    #[error("could not encode the device state")]
    Encode(#[from] rmp_serde::encode::Error),
    /// The device state cannot be parsed.
    #[error("invalid device state in the migration stream")]
    Decode(#[from] rmp_serde::decode::Error),
    /// The two machines differ.
    #[error("the destination does not match the source: {0}")]
    Mismatch(String),
    /// The destination reported its own failure.
    #[error("the destination failed: {0}")]
    Destination(String),
    /// Throttling was not enough.
    #[error(
        "the migration does not converge: at full throttle, {bytes} bytes remain, which take \
         {predicted_ms} ms; raise the downtime target or the bandwidth limit"
    )]
    NotConverging {
        /// Bytes dirtied in the last round.
        bytes: u64,
        /// Their predicted transfer time.
        predicted_ms: u64,
    },
    /// A disk failed.
    #[error("could not {action} disk `{disk}`")]
    Disk {
        /// The failed step.
        action: &'static str,
        /// The disk's name.
        disk: String,
        /// The cause.
        source: io::Error,
    },
    /// Another host resource failed.
    #[error("could not {action}")]
    Host {
        /// The failed step.
        action: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// Dirty tracking failed.
    #[error(transparent)]
    Track(#[from] TrackError),
    /// The device state could not be captured.
    #[error(transparent)]
    Save(#[from] SaveError),
    /// The device state was rejected.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// A bug; the details are on standard error.
    #[error("a migration thread panicked")]
    Panicked,
}

pub(super) fn host(action: &'static str) -> impl Fn(io::Error) -> MigrationError {
    move |source| MigrationError::Host { action, source }
}
