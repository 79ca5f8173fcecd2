//! Frames that the guest receives ahead of those in its tap queue.
//!
//! They reached the source of a migration while the guest was paused. They go straight to the NIC
//! and never into a tap, so no switch sees them again.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

/// The backlog of one queue. Whoever adds frames bounds their number.
#[derive(Debug)]
pub struct Backlog {
    frames: Mutex<VecDeque<Vec<u8>>>,
    /// Spares the receive path the mutex. Written only under it.
    has_frames: AtomicBool,
    is_open: AtomicBool,
    event: EventFd,
}

impl Backlog {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            frames: Mutex::default(),
            has_frames: AtomicBool::new(false),
            is_open: AtomicBool::new(false),
            event: EventFd::new(EFD_NONBLOCK)?,
        })
    }

    /// Signals each change. Nobody reads it, so it needs an edge trigger.
    pub(crate) fn event(&self) -> &EventFd {
        &self.event
    }

    /// Says whether more frames may be added.
    pub(crate) fn set_open(&self, is_open: bool) {
        self.is_open.store(is_open, Ordering::SeqCst);
        self.signal();
    }

    pub(crate) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::SeqCst)
    }

    /// Whether it is empty and stays so. Until then vhost-net, which reads only the tap, must wait.
    pub(crate) fn is_settled(&self) -> bool {
        !self.is_open() && !self.has_frames.load(Ordering::SeqCst)
    }

    /// Adds a frame with its header.
    pub(crate) fn push(&self, frame: Vec<u8>) {
        self.change(|frames| frames.push_back(frame));
        self.signal();
    }

    /// Returns a frame that was received and not delivered. It is the next to be received.
    pub(crate) fn put_back(&self, frame: Vec<u8>) {
        self.change(|frames| frames.push_front(frame));
        self.signal();
    }

    /// Takes the next frame. Like a tap, discards the part that does not fit.
    pub(super) fn pop(&self, buffer: &mut [u8]) -> Option<usize> {
        if !self.has_frames.load(Ordering::SeqCst) {
            return None;
        }
        let frame = self.change(VecDeque::pop_front)?;
        let length = frame.len().min(buffer.len());
        buffer[..length].copy_from_slice(&frame[..length]);
        Some(length)
    }

    fn change<T>(&self, change: impl FnOnce(&mut VecDeque<Vec<u8>>) -> T) -> T {
        let mut frames = self.frames.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut frames);
        self.has_frames.store(!frames.is_empty(), Ordering::SeqCst);
        result
    }

    fn signal(&self) {
        // Fails only if the counter overflows.
        let _ = self.event.write(1);
    }
}
