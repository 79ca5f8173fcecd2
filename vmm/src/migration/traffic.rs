//! Delivers the frames that reach the source after its guest has paused.
//!
//! ```text
//!   switch ─► source's tap ─► control stream ─► destination's backlog ─► NIC
//! ```
//! Switches send the guest's traffic to the source until they have seen the destination's
//! announcement. Only unicast frames are forwarded, because the others reach both hosts.

use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{io, iter};

use super::MigrationError;
use super::error::host;
use super::frame::{Kind, Stream, Transport};
use super::link::{Link, Socket};
use crate::devices::common::wait::{Trigger, Waiter};
use crate::metrics::{Counter, Registry};
use crate::net::frame::Header;
use crate::net::nics::Nics;
use crate::net::{Arrivals, FRAME_MAX, HEADER_LEN, NetBackend};

/// How long the destination accepts frames after the guest has resumed. It covers three
/// announcements.
pub const WINDOW: Duration = Duration::from_millis(300);
/// The most memory for frames on each side.
const BYTES_MAX: usize = 16 << 20;
/// What a frame costs besides its bytes.
const OVERHEAD_BYTES: usize = 64;
/// How long a source that is being stopped waits for the destination to close the stream, and how
/// long the stream may stall.
const PATIENCE: Duration = Duration::from_secs(1);
/// How often a waiting thread checks whether it should stop.
const CHECK_EVERY_MS: i32 = 10;
/// The most frames that are read from one queue before the next has its turn.
const BATCH: usize = 64;
/// The indexes of the NIC and of its queue precede each frame.
const PREFIX_BYTES: usize = 2;
const ETHERNET_HEADER_BYTES: usize = 14;
/// Beyond any protocol header that an offload refers to.
const OFFSET_MAX: u16 = 4096;
const STREAM: u64 = u64::MAX;

type Queues = Vec<Vec<Arc<dyn NetBackend>>>;

/// The source's side.
pub struct Forwarder {
    nics: Queues,
    /// Everything that was read, behind its prefix, in case the guest resumes here.
    taken: Vec<Vec<u8>>,
    bytes: usize,
    forwarded: Counter,
}

impl Forwarder {
    pub fn new(nics: &Nics, metrics: &Registry) -> Self {
        Self {
            nics: nics.all(),
            taken: Vec::new(),
            bytes: 0,
            forwarded: metrics.counter("migration.forwarded_frames_total"),
        }
    }

    pub fn has_nics(&self) -> bool {
        !self.nics.is_empty()
    }

    /// Forwards until the destination closes the stream, the limit is reached, or the migration
    /// `has_ended`. If it has ended because the process is `exiting`, forwarding continues briefly:
    /// the source is stopped at about the time at which the guest resumes.
    pub fn run(
        &mut self,
        control: &mut Stream<Socket>,
        has_ended: impl Fn() -> bool,
        exiting: &AtomicBool,
    ) -> Result<(), MigrationError> {
        control.transport.link = Link::new(PATIENCE);
        let failed = host("wait for frames");
        let mut waiter = Waiter::new().map_err(&failed)?;
        waiter
            .add(&control.transport.as_raw_fd(), STREAM, Trigger::Level)
            .map_err(&failed)?;
        for queue in self.nics.iter().flatten() {
            waiter
                .add(&Arrivals(&**queue), 0, Trigger::Edge)
                .map_err(&failed)?;
        }
        let (mut buffer, mut stopped_at) = (vec![0; PREFIX_BYTES + FRAME_MAX], None);
        while self.bytes < BYTES_MAX {
            let timeout_ms = match self.forward_batch(control, &mut buffer)? {
                true => 0,
                false => CHECK_EVERY_MS,
            };
            let mut ready = waiter.wait_for(timeout_ms).map_err(&failed)?;
            // The destination sends nothing more, unless it fails.
            if ready.any(|token| token == STREAM) {
                break;
            }
            if has_ended()
                && (!exiting.load(Ordering::Relaxed)
                    || stopped_at.get_or_insert_with(Instant::now).elapsed() > PATIENCE)
            {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether more frames may be waiting.
    fn forward_batch(
        &mut self,
        control: &mut Stream<impl Transport>,
        buffer: &mut [u8],
    ) -> Result<bool, MigrationError> {
        let mut has_more = false;
        for (nic, queues) in iter::zip(0..=u8::MAX, &self.nics) {
            for (index, queue) in iter::zip(0..=u8::MAX, queues) {
                buffer[..PREFIX_BYTES].copy_from_slice(&[nic, index]);
                let mut count = 0;
                while count < BATCH
                    && self.bytes < BYTES_MAX
                    && let Ok(length) = queue.receive(&mut buffer[PREFIX_BYTES..])
                {
                    count += 1;
                    let payload = &buffer[..PREFIX_BYTES + length];
                    self.bytes += payload.len() + OVERHEAD_BYTES;
                    self.taken.push(payload.to_vec());
                    if is_forwardable(&payload[PREFIX_BYTES..]) {
                        control.queue(Kind::Traffic, payload)?;
                        self.forwarded.count();
                    }
                }
                has_more |= count == BATCH;
            }
        }
        control.flush()?;
        Ok(has_more)
    }

    /// Gives the frames back to this process's NICs, because the guest resumes here.
    pub fn restore(&mut self) {
        for mut frame in self.taken.drain(..).rev() {
            let queue = &self.nics[usize::from(frame[0])][usize::from(frame[1])];
            if let Some(backlog) = queue.backlog() {
                backlog.put_back(frame.split_off(PREFIX_BYTES));
            }
        }
    }
}

/// Whether this is a unicast frame behind a header that a tap could have written.
fn is_forwardable(bytes: &[u8]) -> bool {
    let Some((header, frame)) = bytes.split_first_chunk::<HEADER_LEN>() else {
        return false;
    };
    let header = Header::parse(header);
    (HEADER_LEN + ETHERNET_HEADER_BYTES..=FRAME_MAX).contains(&bytes.len())
        && frame[0] & 1 == 0
        && header.checksum_start.max(header.checksum_offset) < OFFSET_MAX
        // A tap reports the length of a packet's linear part here.
        && header.header_len < u16::MAX - OFFSET_MAX
}

/// The destination's side. The backlogs stay open for as long as it exists.
pub struct Injector {
    nics: Queues,
    bytes: usize,
    injected: Counter,
}

impl Injector {
    pub fn new(nics: &Nics, metrics: &Registry) -> Self {
        let injector = Self {
            nics: nics.all(),
            bytes: 0,
            injected: metrics.counter("migration.injected_frames_total"),
        };
        injector.set_open(true);
        injector
    }

    /// Receives frames until the stream ends, the process is `exiting`, or [`WINDOW`] has passed
    /// since the guest `resumed`. After that the source's host no longer filters them.
    pub fn run(
        mut self,
        mut control: Stream<Socket>,
        resumed: &OnceLock<Instant>,
        exiting: &AtomicBool,
    ) -> Result<(), MigrationError> {
        control.transport.link = Link::new(PATIENCE);
        let failed = host("wait for forwarded frames");
        let mut waiter = Waiter::new().map_err(&failed)?;
        waiter
            .add(&control.transport.as_raw_fd(), STREAM, Trigger::Level)
            .map_err(&failed)?;
        let is_over = || {
            exiting.load(Ordering::Relaxed) || resumed.get().is_some_and(|at| at.elapsed() > WINDOW)
        };
        while !is_over() {
            let ready: io::Result<_> = waiter.wait_for(CHECK_EVERY_MS).map(Iterator::count);
            if ready.map_err(&failed)? > 0 {
                let (_, payload) = control.receive(&[Kind::Traffic])?;
                if !is_over() {
                    self.inject(payload)?;
                }
            }
        }
        Ok(())
    }

    /// Adds an untrusted frame to the backlog of its queue.
    fn inject(&mut self, payload: &[u8]) -> Result<(), MigrationError> {
        let invalid = || MigrationError::Damaged("invalid forwarded frame");
        let (&[nic, index], frame) = payload.split_first_chunk().ok_or_else(invalid)?;
        let queues = self.nics.get(usize::from(nic));
        let queue = queues.and_then(|queues| queues.get(usize::from(index)));
        let backlog = queue.and_then(|queue| queue.backlog());
        if self.bytes >= BYTES_MAX || !is_forwardable(frame) {
            return Err(invalid());
        }
        backlog.ok_or_else(invalid)?.push(frame.to_vec());
        self.bytes += payload.len() + OVERHEAD_BYTES;
        self.injected.count();
        Ok(())
    }

    fn set_open(&self, is_open: bool) {
        let backlogs = self.nics.iter().flatten().filter_map(|it| it.backlog());
        backlogs.for_each(|backlog| backlog.set_open(is_open));
    }
}

impl Drop for Injector {
    fn drop(&mut self) {
        self.set_open(false);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use proptest::prelude::*;

    use super::*;
    use crate::migration::frame::tests::replay;
    use crate::net::fake::FakeNet;

    fn nic() -> (Nics, Arc<dyn NetBackend>, UnixDatagram) {
        let ((queue, network), nics) = (FakeNet::pair(), Nics::default());
        let queue: Arc<dyn NetBackend> = Arc::new(queue);
        nics.register("lan", std::slice::from_ref(&queue));
        (nics, queue, network)
    }

    /// A frame whose bytes are all `number`; an odd number makes it a multicast.
    fn frame(number: u8) -> Vec<u8> {
        [&[0; HEADER_LEN][..], &[number; 60]].concat()
    }

    fn received(queue: &dyn NetBackend) -> Vec<u8> {
        let mut buffer = [0; 100];
        iter::from_fn(|| Some(buffer[queue.receive(&mut buffer).ok()? - 1])).collect()
    }

    #[test]
    fn unicast_frames_are_forwarded_and_an_abort_restores_all_in_order() {
        let ((from, source, network), (to, destination, _network)) = (nic(), nic());
        for number in [2, 3, 4] {
            network.send(&frame(number)).unwrap();
        }
        let (mut forwarder, mut link) = (Forwarder::new(&from, &Registry::default()), replay(&[]));
        forwarder.forward_batch(&mut link, &mut [0; 200]).unwrap();

        let mut injector = Injector::new(&to, &Registry::default());
        let mut link = replay(&link.transport.output);
        while let Ok((_, payload)) = link.receive(&[Kind::Traffic]) {
            injector.inject(payload).unwrap();
        }
        assert_eq!(received(&*destination), [2, 4]);
        assert!(!destination.backlog().unwrap().is_settled());
        drop(injector);
        assert!(destination.backlog().unwrap().is_settled());

        network.send(&frame(6)).unwrap();
        forwarder.restore();
        assert_eq!(received(&*source), [2, 3, 4, 6]);
    }

    #[test]
    fn a_source_cannot_fill_the_destinations_memory() {
        let (nics, _queue, _network) = nic();
        let mut injector = Injector::new(&nics, &Registry::default());
        let payload = vec![0; PREFIX_BYTES + FRAME_MAX];
        let accepted = (0..1000).take_while(|_| injector.inject(&payload).is_ok());
        assert_eq!(accepted.count(), 256);
    }

    proptest! {
        #[test]
        fn only_valid_frames_for_existing_queues_are_injected(
            payload in prop::collection::vec(prop_oneof![4 => Just(0), 1 => any::<u8>()], 0..40),
        ) {
            let (nics, queue, _network) = nic();
            let accepted = Injector::new(&nics, &Registry::default()).inject(&payload).is_ok();
            prop_assert_eq!(received(&*queue).len(), usize::from(accepted));
            prop_assert!(!accepted || payload.len() >= 28 && payload[..2] == [0, 0]);
        }
    }
}
