//! Executes the commands in the control and cursor queues.

use std::io;
use std::sync::Arc;

use super::GpuCounters;
use super::card::Card;
use crate::devices::common::fault::FaultLog;
use crate::devices::common::wait::{Trigger, Waiter};
use crate::devices::virtio::event_loop::{Next, QueueHandler, WAKE};
use crate::devices::virtio::queues::Queues;
use crate::devices::virtio::worker::ServeError;

const BATCH: usize = 64;

pub(super) struct GpuWorker {
    pub(super) card: Arc<Card>,
    pub(super) counters: Arc<GpuCounters>,
}

impl QueueHandler for GpuWorker {
    fn faults(&self) -> &FaultLog {
        &self.counters.faults
    }

    fn subscribe(&mut self, queues: &mut Queues, waiter: &Waiter) -> io::Result<()> {
        waiter.add(self.card.bell(), WAKE, Trigger::Level)?;
        queues.watch(waiter, 0)
    }

    fn process(&mut self, queues: &mut Queues, _: &Waiter) -> Result<Next, ServeError> {
        if self.card.bell().read().is_ok() {
            queues.interrupt.signal_config();
        }
        for index in 0..2 {
            queues.drain(index, BATCH, |request| {
                let response = self
                    .card
                    .execute(request.mem, &mut request.buffers.readable);
                self.counters.commands.count();
                if response.is_refusal() {
                    self.counters.refused.count();
                }
                Ok(request.reply(response.bytes()))
            })?;
        }
        Ok(Next::Wait)
    }
}
