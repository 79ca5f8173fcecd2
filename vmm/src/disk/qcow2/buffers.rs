//! Memory that suits direct I/O, and pools that bound how much of it a disk uses.

use std::sync::Mutex;

use super::range_lock::{Guard, RangeLock};
use crate::disk::handle::locked;

const PAGE: usize = 4096;
/// The memory of a pool, unless it then had fewer than two buffers.
const POOL_BYTES: u64 = 4 << 20;

/// Bytes that start at a page boundary.
#[derive(Default)]
pub(super) struct Aligned {
    memory: Vec<u8>,
    len: usize,
}

impl Aligned {
    pub(super) fn zeroed(len: u64) -> Self {
        let len = len as usize;
        let memory = vec![0; len + PAGE];
        Self { memory, len }
    }

    pub(super) fn bytes(&mut self) -> &mut [u8] {
        let start = self.memory.as_ptr().align_offset(PAGE);
        &mut self.memory[start..][..self.len]
    }
}

/// Buffers of one size, which are allocated when they are first needed.
pub(super) struct Pool {
    len: u64,
    slots: RangeLock,
    spare: Mutex<Vec<Aligned>>,
}

impl Pool {
    pub(super) fn new(len: u64) -> Self {
        Self {
            len,
            slots: RangeLock::default(),
            spare: Mutex::default(),
        }
    }

    /// Waits for a buffer, which holds whatever its last user left.
    pub(super) async fn take(&self) -> Pooled<'_> {
        let count = (POOL_BYTES / self.len).clamp(2, 64);
        let slot = self.slots.lock_any(count).await;
        let spare = locked(&self.spare).pop();
        Pooled {
            buffer: spare.unwrap_or_else(|| Aligned::zeroed(self.len)),
            pool: self,
            _slot: slot,
        }
    }
}

/// A buffer that returns to its pool when it is dropped.
pub(super) struct Pooled<'a> {
    buffer: Aligned,
    pool: &'a Pool,
    _slot: Guard<'a>,
}

impl Pooled<'_> {
    pub(super) fn bytes(&mut self) -> &mut [u8] {
        self.buffer.bytes()
    }
}

impl Drop for Pooled<'_> {
    fn drop(&mut self) {
        locked(&self.pool.spare).push(std::mem::take(&mut self.buffer));
    }
}
