//! What the gate, the copier and their owner share. Nobody does I/O while holding the lock.

use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::CopyId;
use super::bits::{Bits, Geometry};
use crate::disk::handle::locked;
use crate::event_loop::Wake;

/// How far a copy is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The disk's ID.
    pub disk: String,
    /// The copy's ID.
    pub copy_id: CopyId,
    /// The source's size.
    pub disk_bytes: u64,
    /// How much has been copied or overwritten.
    pub present_bytes: u64,
    /// Every block is present and durable, so the source and the map are no longer needed.
    pub is_complete: bool,
    /// A source's socket is attached and has not been closed.
    pub has_source: bool,
    /// The copy waits for space in the volume's pool.
    pub is_full: bool,
    /// The error of the volume, or else of the source, that holds the copy up.
    pub error: Option<String>,
}

pub(super) struct State {
    pub(super) bits: Bits,
    /// Disjoint ranges of blocks that the guest or the copier is overwriting.
    pub(super) claims: Vec<Range<u64>>,
    /// The blocks that guest requests wait for, and since when, oldest first.
    pub(super) wanted: Vec<(Range<u64>, Instant)>,
    /// The number of guest flushes so far.
    pub(super) flushes_requested: u64,
    /// How many of them are done.
    pub(super) flushes_done: u64,
    /// A socket that the copier has not taken yet.
    pub(super) new_source: Option<OwnedFd>,
    pub(super) has_source: bool,
    pub(super) source_error: Option<String>,
    pub(super) disk_error: Option<io::Error>,
    /// A flush has failed, so blocks that count as present may have been lost.
    pub(super) is_broken: bool,
    pub(super) is_stopped: bool,
    pub(super) is_complete: bool,
}

impl State {
    /// Ends a claim. Its blocks become present if they were written.
    pub(super) fn release(&mut self, blocks: Range<u64>, is_written: bool) {
        self.claims.retain(|it| *it != blocks);
        if is_written {
            self.bits.set(blocks);
        }
    }
}

pub(super) struct Shared {
    pub(super) name: String,
    pub(super) id: CopyId,
    pub(super) geometry: Geometry,
    /// Wakes the copier.
    pub(super) wake: Wake,
    state: Mutex<State>,
}

/// Controls a copy from any thread, without waiting for I/O. Clones refer to the same copy.
#[derive(Clone)]
pub struct CopyHandle(pub(super) Arc<Shared>);

impl std::fmt::Debug for CopyHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("CopyHandle").field(&self.0.name).finish()
    }
}

impl CopyHandle {
    pub(super) fn new(name: &str, id: CopyId, bits: Bits) -> io::Result<Self> {
        Ok(Self(Arc::new(Shared {
            name: name.to_owned(),
            id,
            geometry: bits.geometry,
            wake: Wake::new()?,
            state: Mutex::new(State {
                is_complete: bits.is_complete(),
                bits,
                claims: Vec::new(),
                wanted: Vec::new(),
                flushes_requested: 0,
                flushes_done: 0,
                new_source: None,
                has_source: false,
                source_error: None,
                disk_error: None,
                is_broken: false,
                is_stopped: false,
            }),
        })))
    }

    pub(in crate::disk) fn is_complete(&self) -> bool {
        self.state().is_complete
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.0.state)
    }

    /// Makes a stream socket the source, in place of any earlier one. A complete copy closes it.
    pub fn attach(&self, socket: OwnedFd) {
        let mut state = self.state();
        if !state.is_complete {
            (state.new_source, state.has_source) = (Some(socket), true);
            self.0.wake.ring();
        }
    }

    /// Asks the copier to save its progress and return.
    pub fn stop(&self) {
        self.state().is_stopped = true;
        self.0.wake.ring();
    }

    /// The copy's progress at this moment.
    pub fn progress(&self) -> Progress {
        let state = self.state();
        let disk_error = state.disk_error.as_ref();
        Progress {
            disk: self.0.name.clone(),
            copy_id: self.0.id,
            disk_bytes: self.0.geometry.disk_bytes,
            present_bytes: state.bits.present_bytes(),
            is_complete: state.is_complete,
            has_source: state.has_source,
            is_full: disk_error.is_some_and(crate::disk::is_full),
            error: (disk_error.map(ToString::to_string)).or_else(|| state.source_error.clone()),
        }
    }
}
