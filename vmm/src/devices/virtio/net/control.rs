//! The control queue (virtio 1.3 §5.1.6.5), which sets the number of queue pairs and acknowledges
//! announcements.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use vm_memory::Bytes;

use crate::devices::common::net_metrics::NetCounters;
use crate::devices::virtio::chain::BrokenQueue;
use crate::devices::virtio::queues::{Outcome, Queues};
use crate::net::NetBackend;

const BATCH: usize = 256;

/// Class and command of `VIRTIO_NET_CTRL_MQ_VQ_PAIRS_SET`.
const SET_PAIRS: [u8; 2] = [4, 0];
/// Class and command of `VIRTIO_NET_CTRL_ANNOUNCE_ACK`.
const ANNOUNCED: [u8; 2] = [3, 0];
const OK: u8 = 0;
const ERROR: u8 = 1;

/// The backend's queues, of which the first few are attached.
pub(super) struct Pairs {
    backends: Vec<Arc<dyn NetBackend>>,
    /// The number of attached queues.
    attached: Arc<AtomicUsize>,
    /// Whether the driver has yet to announce its address.
    announce: Arc<AtomicBool>,
}

impl Pairs {
    pub(super) fn new(
        backends: Vec<Arc<dyn NetBackend>>,
        attached: Arc<AtomicUsize>,
        announce: Arc<AtomicBool>,
    ) -> Self {
        Self {
            backends,
            attached,
            announce,
        }
    }

    /// Attaches the queues that the activation starts with.
    pub(super) fn begin(&self) -> std::io::Result<()> {
        self.set(self.attached.load(Ordering::SeqCst))
    }

    /// Attaches the first `count` queues and detaches the others. A single queue is always
    /// attached.
    fn set(&self, count: usize) -> std::io::Result<()> {
        if self.backends.len() > 1 {
            for (at, backend) in self.backends.iter().enumerate() {
                backend.set_attached(at < count)?;
            }
        }
        self.attached.store(count, Ordering::SeqCst);
        Ok(())
    }

    fn execute(&self, command: &[u8], counters: &NetCounters) -> bool {
        match *command {
            [class, command] if [class, command] == ANNOUNCED => {
                if self.announce.swap(false, Ordering::SeqCst) {
                    counters.announced.count();
                }
                true
            }
            [class, command, low, high] if [class, command] == SET_PAIRS => {
                let count = usize::from(u16::from_le_bytes([low, high]));
                (1..=self.backends.len()).contains(&count) && self.set(count).is_ok()
            }
            _ => false,
        }
    }
}

/// Executes the commands in the control queue, which follows the first pair if it is enabled.
pub(super) fn process(
    queues: &mut Queues,
    pairs: &Pairs,
    counters: &NetCounters,
) -> Result<(), BrokenQueue> {
    let Some(index) = queues.active.get(2).map(|it| it.index) else {
        return Ok(());
    };
    queues.drain(index, BATCH, |request| {
        let (buffers, mem) = (request.buffers, request.mem);
        let ack_at = buffers.writable.pop_last_byte().ok_or(BrokenQueue::Short)?;
        let mut command = [0; 4];
        let length = usize::try_from(buffers.readable.len()).unwrap_or(usize::MAX);
        let is_done = command.get_mut(..length).is_some_and(|command| {
            buffers.readable.read(mem, command) && pairs.execute(command, counters)
        });
        if !is_done {
            counters.refused.count();
        }
        let ack = if is_done { OK } else { ERROR };
        mem.write_obj(ack, ack_at)
            .map_err(|_| BrokenQueue::Outside)?;
        Ok(Outcome::Used(1))
    })?;
    Ok(())
}
