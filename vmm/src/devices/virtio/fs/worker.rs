//! Passes the queues to virtiofsd, and forwards its interrupts to the driver.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::backend::{Backend, BackendError};
use super::{FsCounters, FsHost, refusal};
use crate::devices::common::fault::FaultLog;
use crate::devices::common::wait::{Trigger, Waiter};
use crate::devices::virtio::event_loop::{Next, QueueHandler, WAKE};
use crate::devices::virtio::queues::Queues;
use crate::devices::virtio::worker::ServeError;
use crate::report::chain;

/// virtiofsd never writes to its socket unasked, so this event means that it has exited.
const BACKEND_EXITED: u64 = 0;

/// Who processes the queues.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    /// The device is inactive, or guest memory has not been loaded completely.
    Nobody,
    Backend,
    /// virtiofsd has failed, and the worker refuses all requests.
    Worker,
}

pub(super) struct FsWorker {
    tag: String,
    backend: Arc<Backend>,
    host: FsHost,
    stopping: Arc<AtomicBool>,
    tracked: Arc<AtomicBool>,
    /// virtiofsd signals these for the queue with the same index.
    calls: [EventFd; 2],
    counters: Arc<FsCounters>,
    owner: Owner,
    /// Whether virtiofsd logs its writes during this activation.
    is_logging: bool,
    has_exited: bool,
}

impl FsWorker {
    pub(super) fn new(
        tag: &str,
        (backend, host): (Arc<Backend>, FsHost),
        (stopping, tracked): (Arc<AtomicBool>, Arc<AtomicBool>),
        counters: Arc<FsCounters>,
    ) -> io::Result<Self> {
        Ok(Self {
            tag: tag.to_owned(),
            backend,
            host,
            stopping,
            tracked,
            calls: [EventFd::new(EFD_NONBLOCK)?, EventFd::new(EFD_NONBLOCK)?],
            counters,
            owner: Owner::Nobody,
            is_logging: false,
            has_exited: false,
        })
    }

    fn forward_interrupts(&self, queues: &Queues) {
        for (index, call) in (0..).zip(&self.calls) {
            if call.read().is_ok() {
                queues.interrupt.signal_queue(index);
                self.counters.interrupts.count();
            }
        }
    }

    fn backend_failed(&mut self, error: &BackendError, queues: &mut Queues) {
        let cause = format!("folder `{}`: {}", self.tag, chain(error));
        self.host.alarm.ring(cause);
        refusal::recover(queues);
        self.owner = Owner::Worker;
    }
}

impl QueueHandler for FsWorker {
    fn faults(&self) -> &FaultLog {
        &self.counters.faults
    }

    fn start(&mut self, queues: &mut Queues) -> Result<(), ServeError> {
        if self.host.arrival.wait(&self.stopping).is_err() {
            return Ok(());
        }
        self.is_logging = self.tracked.load(Ordering::SeqCst);
        let (mem, active) = (&queues.mem, &mut queues.active);
        match self
            .backend
            .start(mem, queues.features, active, &self.calls, self.is_logging)
        {
            Ok(()) => self.owner = Owner::Backend,
            Err(error) => self.backend_failed(&error, queues),
        }
        Ok(())
    }

    fn subscribe(&mut self, queues: &mut Queues, waiter: &Waiter) -> io::Result<()> {
        match self.owner {
            Owner::Nobody => Ok(()),
            Owner::Backend => {
                waiter.add(self.backend.socket(), BACKEND_EXITED, Trigger::Level)?;
                self.calls
                    .iter()
                    .try_for_each(|call| waiter.add(call, WAKE, Trigger::Edge))
            }
            Owner::Worker => queues.watch(waiter, 0),
        }
    }

    fn process(&mut self, queues: &mut Queues, _: &Waiter) -> Result<Next, ServeError> {
        match self.owner {
            Owner::Nobody => {}
            Owner::Backend if self.has_exited => {
                self.backend_failed(&BackendError::Gone, queues);
                return Ok(Next::Resubscribe);
            }
            Owner::Backend => self.forward_interrupts(queues),
            Owner::Worker => refusal::refuse(queues)?,
        }
        Ok(Next::Wait)
    }

    fn event(&mut self, _: u64, _: &mut Queues) -> Result<(), ServeError> {
        self.has_exited = true;
        Ok(())
    }

    fn quiesce(&mut self, queues: &mut Queues) -> Result<(), ServeError> {
        let mut result = Ok(());
        if self.owner == Owner::Backend {
            match self
                .backend
                .stop(&queues.mem, &mut queues.active, self.is_logging)
            {
                Ok(()) => self.forward_interrupts(queues),
                Err(error) => {
                    self.backend_failed(&error, queues);
                    result = refusal::refuse(queues);
                }
            }
        }
        (self.owner, self.has_exited) = (Owner::Nobody, false);
        Ok(result?)
    }
}
