//! Handles plug, unplug and state requests (virtio 1.3 §5.15.6).

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use super::MemHandle;
use super::blocks::Blocks;
use crate::devices::common::fault::FaultLog;
use crate::devices::common::wait::{Trigger, Waiter};
use crate::devices::virtio::chain::BrokenQueue;
use crate::devices::virtio::event_loop::{Next, QueueHandler, WAKE};
use crate::devices::virtio::queues::Queues;
use crate::devices::virtio::worker::ServeError;

const BATCH: usize = 64;
/// A request has a type, an address and a block count, each with padding.
const REQUEST_BYTES: usize = 24;
/// A response has a type with padding, and a block state.
const RESPONSE_BYTES: usize = 10;

const PLUG: u16 = 0;
const UNPLUG: u16 = 1;
const UNPLUG_ALL: u16 = 2;
const STATE: u16 = 3;

/// The result of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Response {
    /// Success, with the block state if it was requested.
    Ack(u16),
    /// The guest would exceed the requested size.
    Nack,
    /// The host could not provide the memory.
    Busy,
    /// The request is invalid.
    Error,
}

/// The states of a range of blocks.
pub(super) const STATE_PLUGGED: u16 = 0;
pub(super) const STATE_UNPLUGGED: u16 = 1;
pub(super) const STATE_MIXED: u16 = 2;

impl Response {
    fn bytes(self) -> [u8; RESPONSE_BYTES] {
        let (kind, state) = match self {
            Self::Ack(state) => (0, state),
            Self::Nack => (1, 0),
            Self::Busy => (2, 0),
            Self::Error => (3, 0),
        };
        let mut bytes = [0; RESPONSE_BYTES];
        bytes[0] = kind;
        bytes[8..].copy_from_slice(&state.to_le_bytes());
        bytes
    }
}

pub(super) struct MemWorker {
    handle: MemHandle,
    /// The device locks the blocks only while the worker is stopped.
    blocks: Arc<Mutex<Blocks>>,
}

impl QueueHandler for MemWorker {
    fn faults(&self) -> &FaultLog {
        &self.handle.0.counters.faults
    }

    fn subscribe(&mut self, queues: &mut Queues, waiter: &Waiter) -> io::Result<()> {
        waiter.add(&self.handle.0.bell, WAKE, Trigger::Edge)?;
        queues.watch(waiter, 0)
    }

    fn process(&mut self, queues: &mut Queues, _: &Waiter) -> Result<Next, ServeError> {
        if self.handle.0.is_new.swap(false, Ordering::SeqCst) {
            queues.interrupt.signal_config();
        }
        queues.drain(0, BATCH, |request| {
            let mut bytes = [0; REQUEST_BYTES];
            if request.buffers.writable.len() < RESPONSE_BYTES as u64
                || !request.buffers.readable.read(request.mem, &mut bytes)
            {
                return Err(BrokenQueue::Short);
            }
            Ok(request.reply(&self.execute(&bytes).bytes()))
        })?;
        Ok(Next::Wait)
    }
}

impl MemWorker {
    pub(super) fn new(handle: MemHandle, blocks: Arc<Mutex<Blocks>>) -> Self {
        Self { handle, blocks }
    }

    pub(super) fn execute(&mut self, request: &[u8; REQUEST_BYTES]) -> Response {
        let [kind_low, kind_high, ..] = *request;
        let number = |at: usize| {
            let bytes = request
                .get(at..at + 8)
                .and_then(|bytes| bytes.try_into().ok());
            u64::from_le_bytes(bytes.unwrap_or_default())
        };
        let (address, count) = (number(8), number(16) as u16);
        let blocks = Arc::clone(&self.blocks);
        let blocks = &mut *blocks.lock().unwrap_or_else(PoisonError::into_inner);
        let response = match u16::from_le_bytes([kind_low, kind_high]) {
            PLUG => self.plug(blocks, address, count),
            UNPLUG => self.unplug(blocks, address, count),
            UNPLUG_ALL => {
                let done = blocks.unplug_all();
                self.count_error(done);
                Response::Ack(0)
            }
            STATE => state(blocks, address, count),
            _ => Response::Error,
        };
        if !matches!(response, Response::Ack(_)) {
            self.handle.0.counters.refused.count();
        }
        self.handle.set_plugged(blocks.plugged());
        response
    }

    fn plug(&self, blocks: &mut Blocks, address: u64, count: u16) -> Response {
        let Some(run) = blocks.run(address, count) else {
            return Response::Error;
        };
        if blocks.plugged_in(run) > 0 {
            return Response::Error;
        }
        let after = blocks.plugged() + u64::from(count) * super::BLOCK_BYTES;
        if after > self.handle.requested() {
            return Response::Nack;
        }
        let done = blocks.plug(run);
        match self.count_error(done) {
            true => Response::Ack(0),
            false => Response::Busy,
        }
    }

    fn unplug(&self, blocks: &mut Blocks, address: u64, count: u16) -> Response {
        let Some(run) = blocks.run(address, count) else {
            return Response::Error;
        };
        if blocks.plugged_in(run) < u64::from(count) {
            return Response::Error;
        }
        let done = blocks.unplug(run);
        self.count_error(done);
        Response::Ack(0)
    }

    fn count_error(&self, done: io::Result<()>) -> bool {
        if done.is_err() {
            self.handle.0.counters.host_errors.count();
        }
        done.is_ok()
    }
}

fn state(blocks: &Blocks, address: u64, count: u16) -> Response {
    let Some(run) = blocks.run(address, count) else {
        return Response::Error;
    };
    Response::Ack(match blocks.plugged_in(run) {
        0 => STATE_UNPLUGGED,
        all if all == u64::from(count) => STATE_PLUGGED,
        _ => STATE_MIXED,
    })
}
