//! What a NIC's frames travel over.
//!
//! [`NetBackend`] is one queue of it: whole frames in, whole frames out, each with the virtio header in front. [`tap`] is
//! the one that reaches a network. Queues, features and guests are the network device's. [`vhost`] is who can carry frames without us.

#![allow(unsafe_code)] // UNSAFETY: frames are sent from guest memory by address.

use std::io;
use std::os::fd::{AsRawFd, RawFd};

use serde::{Deserialize, Serialize};

use self::backlog::Backlog;
use self::link::Link;
use self::vhost::Vhost;
use crate::disk::IoVec;

pub mod backlog;
pub mod frame;
pub mod link;
pub mod nics;
pub mod tap;
pub mod vhost;

#[cfg(test)]
pub(crate) mod fake;

/// Length of the header in front of each frame, with `num_buffers` (virtio 1.3 §5.1.6).
pub const HEADER_LEN: usize = 12;
/// The longest frame with its header: what fits into an IP packet that was not segmented, an Ethernet header and a VLAN
/// tag.
pub const FRAME_MAX: usize = HEADER_LEN + 65_535 + 14 + 4;

/// What the receiver of frames can finish by itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offloads {
    /// Frames may come without a checksum.
    pub checksum: bool,
    /// TCP over IPv4 may come in segments longer than the MTU.
    pub tcp4: bool,
    /// TCP over IPv6 may.
    pub tcp6: bool,
    /// These segments may carry congestion notifications.
    pub ecn: bool,
}

/// What a NIC has set on one queue; `None` for what it has not.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Settings {
    /// See [`NetBackend::set_offloads`].
    pub offloads: Option<Offloads>,
    /// See [`NetBackend::set_attached`].
    pub attached: Option<bool>,
}

/// One queue of a network connection. All calls are system calls that never block.
pub trait NetBackend: Send + Sync {
    /// Takes the next frame, header first; `WouldBlock` if there is none.
    fn receive(&self, frame: &mut [u8]) -> io::Result<usize>;

    /// Sends one frame, header first.
    ///
    /// # Safety
    /// What the buffers point to is mapped and readable during the call.
    unsafe fn send(&self, frame: &[IoVec]) -> io::Result<usize>;

    /// Says what the guest can do with received frames.
    fn set_offloads(&self, offloads: Offloads) -> io::Result<()>;

    /// Whether this queue takes part; meaningful for connections of several queues.
    fn set_attached(&self, attached: bool) -> io::Result<()>;

    /// Becomes readable when a frame arrives.
    fn descriptor(&self) -> RawFd;

    /// Who can carry its frames past this process, if somebody can.
    fn vhost(&self) -> Option<&Vhost> {
        None
    }

    /// The frames that [`Self::receive`] returns first. [`Self::descriptor`] does not signal them.
    fn backlog(&self) -> Option<&Backlog> {
        None
    }

    /// The latest settings.
    fn settings(&self) -> Settings {
        Settings::default()
    }

    /// Applies the settings that the NIC is expected to make next, which then take no time.
    fn prepare(&self, _expected: Settings) -> io::Result<()> {
        Ok(())
    }

    /// The link state of the queue's NIC. A queue without a [gate](link) is always connected.
    fn link(&self) -> Link {
        Link::default()
    }
}

/// Sends a header and a frame from one buffer. Returns whether the host took them.
pub fn send_bytes(backend: &dyn NetBackend, bytes: &[u8]) -> bool {
    let buffer = IoVec::new(bytes.as_ptr().cast_mut(), bytes.len());
    // SAFETY: the buffer is all of `bytes`, which outlive the call, and is only read.
    unsafe { backend.send(&[buffer]) }.is_ok()
}

/// A backend's descriptor, for a [`crate::devices::common::wait::Waiter`].
pub struct Arrivals<'a>(pub &'a dyn NetBackend);

impl AsRawFd for Arrivals<'_> {
    fn as_raw_fd(&self) -> RawFd {
        self.0.descriptor()
    }
}
