//! The event loop that runs on the worker threads of all virtio devices, disks and NICs.
//!
//! ```text
//!   stop requested? ─► process ─► wait ─► event, for each token
//!          ▲                                │
//!          └────────────────────────────────┘
//! ```
//! A device implements [`EventHandler`]. virtio runs the loop once per activation; other devices
//! run it for their whole life, on a [`WorkerThread`](super::worker_thread::WorkerThread).

use std::io;

use super::polling::Polling;
use super::wait::Waiter;

/// The token of an event that only causes a call of [`EventHandler::process`].
pub(crate) const WAKE: u64 = u64::MAX - 1;
/// With more requests in flight, polling costs CPU time and saves no latency that matters.
const POLLED_DEPTH_MAX: usize = 8;

/// The device-specific part of the loop. An error ends the loop.
pub(crate) trait EventHandler {
    type Error: From<io::Error>;

    /// The handler's event sources.
    fn events(&mut self) -> &mut Events;

    /// Does the pending work. Also called before the first wait.
    fn process(&mut self) -> Result<Next, Self::Error>;

    /// Handles an event whose token is not [`WAKE`].
    fn event(&mut self, token: u64) -> Result<(), Self::Error>;
}

/// What the loop does after [`EventHandler::process`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// Sleeps until the next event.
    Wait,
    /// Sleeps until the next event, but no longer than this many milliseconds.
    WaitMs(u16),
    /// Polls briefly before it sleeps, if recent events have followed each other closely.
    Poll,
    /// Handles the pending events without sleeping, because work is left.
    Continue,
    /// Processes again at once, without a system call.
    Repeat,
    /// Like `Repeat`. A virtio worker first replaces its event sources.
    Resubscribe,
}

impl Next {
    /// How an idle disk with `in_flight` requests at its backend waits.
    pub(crate) fn for_disk(in_flight: usize) -> Self {
        match in_flight {
            ..=POLLED_DEPTH_MAX => Self::Poll,
            _ => Self::Wait,
        }
    }
}

/// The event sources of a handler, and how long to poll them.
pub(crate) struct Events {
    pub(crate) waiter: Waiter,
    pub(crate) polling: Polling,
}

impl Events {
    /// An empty set. A worker's seccomp filter does not permit this call.
    pub(crate) fn new() -> io::Result<Self> {
        let (waiter, polling) = (Waiter::new()?, Polling::for_this_host());
        Ok(Self { waiter, polling })
    }
}

/// Runs `handler` until `should_stop` returns true. That is checked after every wait.
pub(crate) fn run<H: EventHandler>(
    handler: &mut H,
    mut should_stop: impl FnMut(&mut H) -> bool,
) -> Result<(), H::Error> {
    while !should_stop(handler) {
        let next = handler.process()?;
        wait(handler, next)?;
    }
    Ok(())
}

/// Waits once, and passes the events to `handler`.
///
/// A handler that calls this from [`EventHandler::process`] may consume a wake-up, and must
/// therefore return [`Next::Repeat`].
pub(crate) fn wait<H: EventHandler>(handler: &mut H, next: Next) -> Result<(), H::Error> {
    let Events { waiter, polling } = handler.events();
    match next {
        Next::Wait => waiter.wait().map(drop)?,
        Next::WaitMs(timeout_ms) => waiter.wait_for(timeout_ms.into()).map(drop)?,
        Next::Poll => polling.wait(waiter).map(drop)?,
        Next::Continue => waiter.look().map(drop)?,
        Next::Repeat | Next::Resubscribe => return Ok(()),
    }
    let mut index = 0;
    while let Some(token) = handler.events().waiter.token(index) {
        if token != WAKE {
            handler.event(token)?;
        }
        index += 1;
    }
    Ok(())
}
