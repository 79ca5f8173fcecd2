//! Runs the shared [`event_loop`] for each activation of a virtio device.
//!
//! ```text
//!   start ─► subscribe ─► process ─► wait ─► event ─┬─ pause, save or reset ──► quiesce
//!                ▲          │ ▲                     │
//!                └──────────┘ └─────────────────────┘
//!   any error ─► log it, set DEVICE_NEEDS_RESET ─► quiesce ─► wait for the reset
//! ```
//! A device implements [`QueueHandler`]. It never sees the stop request, and does not need to know
//! why it is stopped.

use std::io;

use vmm_sys_util::eventfd::EventFd;

use super::chain::BrokenQueue;
use super::device::{Activation, ActiveQueue};
use super::queues::Queues;
use super::worker::{QueueWorker, ServeError, Worker, idle_until};
use crate::devices::common::event_loop::{self, EventHandler, Events};
pub(super) use crate::devices::common::event_loop::{Next, WAKE};
use crate::devices::common::fault::FaultLog;
use crate::devices::common::polling::Polling;
use crate::devices::common::wait::{Trigger, Waiter};
use crate::seccomp::ThreadKind;

const STOP: u64 = u64::MAX;

/// The device-specific part of a worker thread. An error stops the device until its reset.
pub(super) trait QueueHandler: Send + 'static {
    /// The log in which the device's failures are counted.
    fn faults(&self) -> &FaultLog;

    /// Prepares for an activation, either by a new driver or after a pause.
    fn start(&mut self, _queues: &mut Queues) -> Result<(), ServeError> {
        Ok(())
    }

    /// Adds the device's event sources to an empty set.
    fn subscribe(&mut self, queues: &mut Queues, waiter: &Waiter) -> io::Result<()> {
        queues.watch(waiter, 0)
    }

    /// Does the pending work. Also called before the first wait, because requests may be left from
    /// before a pause.
    fn process(&mut self, queues: &mut Queues, waiter: &Waiter) -> Result<Next, ServeError>;

    /// Handles an event whose token is not [`WAKE`].
    fn event(&mut self, _token: u64, _queues: &mut Queues) -> Result<(), ServeError> {
        Ok(())
    }

    /// Completes or returns all requests in flight, so that the queue positions describe the
    /// device's whole progress. Called once per activation, even after an error.
    fn quiesce(&mut self, _queues: &mut Queues) -> Result<(), ServeError> {
        Ok(())
    }

    /// Responds to the worker's bell while the device is inactive.
    fn idle_work(&mut self) {}
}

/// Starts a worker thread with the seccomp filter of `kind`.
pub(super) fn spawn(
    kind: ThreadKind,
    name: &str,
    handler: impl QueueHandler,
) -> io::Result<Worker> {
    let polling = Polling::for_this_host();
    Worker::spawn_as(kind, name, EventLoop { handler, polling })
}

struct EventLoop<H> {
    handler: H,
    polling: Polling,
}

impl<H: QueueHandler> QueueWorker for EventLoop<H> {
    fn run(&mut self, activation: Activation, stop: &EventFd) -> Vec<ActiveQueue> {
        let mut queues = Queues::new(activation);
        let served = self.serve(&mut queues, stop);
        // Quiescing may wait for slow storage, so the failure is reported first.
        if let Err(error) = &served {
            self.fail(&queues, error);
        }
        match (served, self.handler.quiesce(&mut queues)) {
            (Ok(()), Ok(())) => {}
            (Ok(()), Err(error)) => self.fail(&queues, &error),
            (Err(_), _) => idle_until(stop),
        }
        queues.active
    }

    fn called(&mut self) {
        self.handler.idle_work();
    }
}

impl<H: QueueHandler> EventLoop<H> {
    /// Runs the handler until `stop` is signalled.
    fn serve(&mut self, queues: &mut Queues, stop: &EventFd) -> Result<(), ServeError> {
        self.handler.start(queues)?;
        let events = Events {
            waiter: subscribe(&mut self.handler, queues, stop)?,
            polling: self.polling.clone(),
        };
        let mut active = Active {
            handler: &mut self.handler,
            queues,
            stop,
            events,
            is_stopping: false,
        };
        event_loop::run(&mut active, |it| it.is_stopping)
    }

    fn fail(&self, queues: &Queues, error: &ServeError) {
        self.handler.faults().report(error);
        queues.interrupt.fail(error);
    }
}

/// A handler during one activation.
struct Active<'a, H> {
    handler: &'a mut H,
    queues: &'a mut Queues,
    stop: &'a EventFd,
    events: Events,
    is_stopping: bool,
}

impl<H: QueueHandler> EventHandler for Active<'_, H> {
    type Error = ServeError;

    fn events(&mut self) -> &mut Events {
        &mut self.events
    }

    fn process(&mut self) -> Result<Next, ServeError> {
        let next = self.handler.process(self.queues, &self.events.waiter)?;
        for _ in 0..std::mem::take(&mut self.queues.oversized) {
            self.handler.faults().report(&BrokenQueue::TooLong);
        }
        if next == Next::Resubscribe {
            self.events.waiter = subscribe(&mut *self.handler, self.queues, self.stop)?;
        }
        Ok(next)
    }

    fn event(&mut self, token: u64) -> Result<(), ServeError> {
        match token {
            STOP => self.is_stopping = true,
            _ => self.handler.event(token, self.queues)?,
        }
        Ok(())
    }
}

fn subscribe(
    handler: &mut impl QueueHandler,
    queues: &mut Queues,
    stop: &EventFd,
) -> io::Result<Waiter> {
    let waiter = Waiter::new()?;
    waiter.add(stop, STOP, Trigger::Level)?;
    handler.subscribe(queues, &waiter)?;
    Ok(waiter)
}
