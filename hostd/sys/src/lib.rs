//! Operating-system helpers that the other `hostd` crates share: the process sandbox, block
//! devices, mounts, durable writes and engine daemons. This crate knows nothing of pools,
//! networks or Raft.

pub mod archive;
pub mod background;
pub mod blocks;
pub mod durable;
pub mod engines;
pub mod filesystems;
pub mod heap;
pub mod jail;
pub mod loops;
pub mod memory;
pub mod passthrough;
pub mod process;
pub mod report;
mod roots;
pub mod san;
pub mod service;
pub mod sightings;
pub mod swap;
pub mod tasks;
pub mod timers;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use durable::write_durably;
pub use report::fault;
pub use roots::{Roots, device, text};

/// The body of an upload. An error means that the client disconnected.
pub type Upload = futures_util::stream::BoxStream<'static, std::io::Result<bytes::Bytes>>;

/// Locks a mutex, even if an earlier holder has panicked.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
