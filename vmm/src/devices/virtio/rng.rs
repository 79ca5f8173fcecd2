//! The entropy device (virtio 1.3 §5.4), which fills buffers with random bytes.

use std::io;
use std::sync::Arc;

use rustix::rand::{GetRandomFlags, getrandom};

use super::device::{ActivateError, Activation, ActiveQueue, DeviceKind, VirtioDevice, feature};
use super::event_loop::{self, Next, QueueHandler};
use super::queues::Queues;
use super::worker::{ServeError, Worker};
use crate::devices::common::fault::FaultLog;
use crate::devices::common::wait::Waiter;
use crate::metrics::Counter;
use crate::save::part::{Part, Persist, RestorePartError, SavePartError};
use crate::seccomp::ThreadKind;

const QUEUE_SIZES: [u16; 1] = [64];
const BATCH: usize = 64;
/// The most bytes for one request. A longer buffer is filled partly, as the used length reports.
const REQUEST_MAX: u64 = 4096;

#[derive(Debug)]
struct RngCounters {
    bytes: Counter,
    faults: FaultLog,
}

impl RngCounters {
    fn list(&self) -> Vec<(&'static str, Counter)> {
        vec![
            ("entropy_bytes_total", self.bytes.clone()),
            ("guest_errors_total", self.faults.total().clone()),
        ]
    }
}

/// The entropy device.
#[derive(Debug)]
pub struct Rng {
    worker: Worker,
    counters: Arc<RngCounters>,
}

impl Rng {
    /// Creates an idle device.
    pub fn new() -> io::Result<Self> {
        let counters = Arc::new(RngCounters {
            bytes: Counter::default(),
            faults: FaultLog::new("rng"),
        });
        let worker = RngWorker {
            counters: counters.clone(),
        };
        Ok(Self {
            worker: event_loop::spawn(ThreadKind::Worker, "rng", worker)?,
            counters,
        })
    }
}

impl VirtioDevice for Rng {
    fn kind(&self) -> DeviceKind {
        DeviceKind::Rng
    }

    fn features(&self) -> u64 {
        feature::COMMON
    }

    fn queue_sizes(&self) -> &[u16] {
        &QUEUE_SIZES
    }

    fn config_read(&self, _offset: u64, _data: &mut [u8]) {}

    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError> {
        if activation.queues.is_empty() {
            return Err(ActivateError::QueueMissing { index: 0 });
        }
        self.worker.start(activation)
    }

    fn stop(&mut self) -> Vec<ActiveQueue> {
        self.worker.stop()
    }

    fn part(&mut self) -> Option<&mut dyn Part> {
        Some(self)
    }

    fn counters(&self) -> Vec<(&'static str, Counter)> {
        self.counters.list()
    }
}

/// The device has no state of its own.
impl Persist for Rng {
    type State = ();

    fn save(&mut self) -> Result<(), SavePartError> {
        Ok(())
    }

    fn restore(&mut self, (): ()) -> Result<(), RestorePartError> {
        Ok(())
    }
}

struct RngWorker {
    counters: Arc<RngCounters>,
}

impl QueueHandler for RngWorker {
    fn faults(&self) -> &FaultLog {
        &self.counters.faults
    }

    fn process(&mut self, queues: &mut Queues, _: &Waiter) -> Result<Next, ServeError> {
        queues.drain(0, BATCH, |request| {
            let mut entropy = [0; REQUEST_MAX as usize];
            let wanted = request.buffers.writable.len().min(REQUEST_MAX) as usize;
            // The result is short only after a signal, or before the host's pool is ready.
            let got = getrandom(&mut entropy[..wanted], GetRandomFlags::empty()).unwrap_or(0);
            self.counters.bytes.add(got as u64);
            Ok(request.reply(&entropy[..got]))
        })?;
        Ok(Next::Wait)
    }
}

#[cfg(test)]
mod tests {
    use super::super::harness::{DriverRing, NEXT, WRITE, activation, counter, memory};
    use super::*;
    use std::time::{Duration, Instant};

    fn until(mut condition: impl FnMut() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while !condition() {
            assert!(Instant::now() < deadline, "timed out");
            std::thread::yield_now();
        }
    }

    #[test]
    fn buffers_are_filled_and_queues_come_back_where_they_stopped() {
        let mem = memory();
        let mut ring = DriverRing::new(mem.clone(), 8);
        ring.descriptor(0, 0x8000, 64, NEXT | WRITE, 1);
        ring.descriptor(1, 0x9000, 64, WRITE, 0);
        ring.offer(0);
        let mut rng = Rng::new().unwrap();
        let active = ring.active(0);
        let kick = active.kick.clone();
        rng.activate(activation(mem.clone(), feature::COMMON, vec![active]))
            .unwrap();
        let mut used = Vec::new();
        until(|| {
            used.extend(ring.take_used());
            !used.is_empty()
        });
        assert_eq!(used, [(0, 128)]);
        assert_ne!(ring.bytes(0x8000, 64), [0; 64]);
        assert_ne!(ring.bytes(0x9000, 64), [0; 64]);
        ring.offer(0);
        kick.write(1).unwrap();
        until(|| !ring.take_used().is_empty());

        let queues = rng.stop();
        assert_eq!(queues[0].queue.state().next_avail, 2);
        assert_eq!(queues[0].queue.state().next_used, 2);
        assert!(rng.stop().is_empty());

        // The device resumes with the same queues.
        ring.offer(0);
        rng.activate(activation(mem, feature::COMMON, queues))
            .unwrap();
        until(|| !ring.take_used().is_empty());
        assert_eq!(counter(&rng, "entropy_bytes_total"), 3 * 128);
    }

    #[test]
    fn a_request_beyond_the_limit_is_filled_in_part() {
        let mem = memory();
        let mut ring = DriverRing::new(mem.clone(), 8);
        ring.descriptor(0, 0x10_0000, 0x10_0000, WRITE, 0);
        ring.offer(0);
        let mut rng = Rng::new().unwrap();
        rng.activate(activation(mem, feature::COMMON, vec![ring.active(0)]))
            .unwrap();
        until(|| ring.take_used() == [(0, REQUEST_MAX as u32)]);
    }

    #[test]
    fn a_broken_chain_stops_the_queue_and_asks_for_a_reset() {
        let mem = memory();
        let mut ring = DriverRing::new(mem.clone(), 8);
        ring.descriptor(0, 0xffff_0000, 64, WRITE, 0);
        ring.offer(0);
        let mut rng = Rng::new().unwrap();
        let activation = activation(mem, feature::COMMON, vec![ring.active(0)]);
        let interrupt = activation.interrupt.clone();
        rng.activate(activation).unwrap();
        until(|| interrupt.has_failed());
        assert_eq!(rng.stop().len(), 1);
        assert_eq!(
            interrupt.health.cause().unwrap(),
            "a descriptor points outside of guest memory"
        );
        assert_eq!(ring.take_used(), []);
        assert_eq!(counter(&rng, "guest_errors_total"), 1);
    }
}
