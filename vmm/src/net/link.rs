//! The link state of a NIC, and the gate that enforces it on each tap queue.
//!
//! The gate is the same for all models. A model only reports the state to its driver, in
//! [`crate::pci::PciFunction::follow_link`], and keeps vhost-net away from a link that is down.

use std::io;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::backlog::Backlog;
use super::frame::announcement;
use super::vhost::Vhost;
use super::{NetBackend, Offloads, Settings, send_bytes};
use crate::disk::IoVec;

/// The most frames that are discarded from a tap queue at once. It holds 1,000 by default.
const DISCARD_MAX: usize = 4096;

/// Whether a NIC is connected, which it is by default. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct Link {
    is_down: Arc<AtomicBool>,
}

impl Link {
    pub(crate) fn new(is_down: bool) -> Self {
        let is_down = Arc::new(is_down.into());
        Self { is_down }
    }

    /// Whether the NIC is disconnected.
    pub fn is_down(&self) -> bool {
        self.is_down.load(Ordering::SeqCst)
    }

    /// Makes a tap queue pass frames only while this link is up.
    pub(crate) fn gate(&self, queue: Arc<dyn NetBackend>) -> Arc<dyn NetBackend> {
        let link = self.clone();
        Arc::new(Gate { queue, link })
    }

    /// Closes the gates. A frame that has already passed one may still be on its way.
    pub(crate) fn disconnect(&self) {
        self.is_down.store(true, Ordering::SeqCst);
    }

    /// Opens the gates of `queues`, and tells the switches where `mac` is.
    pub(crate) fn connect(&self, queues: &[Arc<dyn NetBackend>], mac: [u8; 6]) {
        // A NIC without an active driver has left its frames in the tap. Reading through a closed
        // gate discards them.
        for queue in queues {
            let _ = queue.receive(&mut []);
        }
        self.is_down.store(false, Ordering::SeqCst);
        if let Some(queue) = queues.first() {
            // If this frame is lost, the switches learn the address from the guest's next one.
            send_bytes(&**queue, &announcement(mac));
        }
    }
}

struct Gate {
    queue: Arc<dyn NetBackend>,
    link: Link,
}

impl Gate {
    /// Discards the waiting frames, unless the link comes up meanwhile.
    fn discard(&self) {
        // A tap drops the part of a frame that does not fit.
        let mut buffer = [0; 64];
        if let Some(backlog) = self.queue.backlog() {
            while self.link.is_down() && backlog.pop(&mut buffer).is_some() {}
        }
        for _ in 0..DISCARD_MAX {
            if !self.link.is_down() || self.queue.receive(&mut buffer).is_err() {
                break;
            }
        }
    }
}

impl NetBackend for Gate {
    fn receive(&self, frame: &mut [u8]) -> io::Result<usize> {
        if self.link.is_down() {
            self.discard();
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.queue.receive(frame)
    }

    unsafe fn send(&self, frame: &[IoVec]) -> io::Result<usize> {
        if self.link.is_down() {
            return Err(io::ErrorKind::NetworkDown.into());
        }
        // SAFETY: the caller guarantees that the buffers are mapped and readable during this call.
        unsafe { self.queue.send(frame) }
    }

    fn set_offloads(&self, offloads: Offloads) -> io::Result<()> {
        self.queue.set_offloads(offloads)
    }

    fn set_attached(&self, attached: bool) -> io::Result<()> {
        self.queue.set_attached(attached)
    }

    fn descriptor(&self) -> RawFd {
        self.queue.descriptor()
    }

    fn vhost(&self) -> Option<&Vhost> {
        self.queue.vhost()
    }

    fn backlog(&self) -> Option<&Backlog> {
        self.queue.backlog()
    }

    fn settings(&self) -> Settings {
        self.queue.settings()
    }

    fn prepare(&self, expected: Settings) -> io::Result<()> {
        self.queue.prepare(expected)
    }

    fn link(&self) -> Link {
        self.link.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::fake::FakeNet;

    const MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];

    #[test]
    fn no_frame_passes_a_link_that_is_down_or_waits_for_it_to_come_up() {
        let ((tap, network), link) = (FakeNet::pair(), Link::default());
        let queues = [link.gate(Arc::new(tap))];
        let (queue, mut buffer) = (&*queues[0], [0; 100]);
        link.disconnect();
        assert!(!send_bytes(queue, &[1; 72]));
        network.send(&[2; 72]).unwrap();
        assert!(queue.receive(&mut buffer).is_err());

        // Nobody reads these frames while the link is down.
        network.send(&[3; 72]).unwrap();
        (0..=DISCARD_MAX).for_each(|_| queue.backlog().unwrap().push(vec![4; 72]));
        link.connect(&queues, MAC);
        assert!(queue.receive(&mut buffer).is_err());
        assert_eq!(network.recv(&mut buffer).unwrap(), 72);
        assert_eq!(buffer[..72], announcement(MAC));

        network.send(&[5; 60]).unwrap();
        assert_eq!(queue.receive(&mut buffer).unwrap(), 60);
    }
}
