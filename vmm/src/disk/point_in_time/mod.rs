//! A point in time of a running VM's disks, which another process reads over a socket.
//!
//! ```text
//!   guest write ─► `copier` ─► old blocks to the scratch file (`preserved`) ─► disk
//!   `client` ─► `wire` ─► `server` ─► scratch file, or else the disk
//! ```
//! The guest never waits for the reader. Any error, a full scratch file included, fails the point
//! in time and not the guest's request. The point in time ends when the socket closes.

mod client;
mod copier;
mod preserved;
mod server;
#[cfg(test)]
mod tests;
mod wire;

use serde::{Deserialize, Serialize};

pub use self::client::Client;
pub(super) use self::copier::Copier;
pub(super) use self::preserved::Preserved;
pub use self::server::Server;
use super::checkpoints::NewCheckpoint;

/// The arguments of [`crate::control::Operation::PointInTime`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PointInTimeConfig {
    /// The IDs of the disks. The reader addresses them by their position here.
    pub disks: Vec<String>,
    /// The checkpoint that each disk gets.
    pub checkpoint: NewCheckpoint,
    /// The most bytes that are written to the scratch file.
    pub scratch_bytes: u64,
}
