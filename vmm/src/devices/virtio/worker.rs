//! The threads that process queues.
//!
//! A worker thread lives as long as its device, and installs its seccomp filter before it sees
//! guest data. It cannot be started on activation: a vCPU thread would then need permission to
//! create threads, and the worker would inherit its filter.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::chain::BrokenQueue;
use super::device::{ActivateError, Activation, ActiveQueue};
use crate::devices::common::Bell;
use crate::devices::common::wait::{Trigger, Waiter};
use crate::seccomp::{self, ThreadKind};

/// The body of a worker thread. All devices of this crate use the shared event loop.
pub trait QueueWorker: Send + 'static {
    /// Processes the queues until `stop` is readable, completes the requests in flight, and returns
    /// the queues.
    fn run(&mut self, activation: Activation, stop: &EventFd) -> Vec<ActiveQueue>;

    /// Responds to the [`Bell`] while the worker is idle.
    fn called(&mut self) {}
}

/// A command for an idle worker thread.
#[derive(Debug)]
enum Command {
    Run(Activation),
    Call,
    Exit,
}

/// An error that stops a device until the driver resets it.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The driver has made a queue unusable.
    #[error(transparent)]
    Queue(#[from] BrokenQueue),
    /// A system call failed.
    #[error("host error: {0}")]
    Host(#[from] io::Error),
}

/// Blocks until `stop` is signalled.
pub fn idle_until(stop: &EventFd) {
    let wait = || {
        let mut waiter = Waiter::new()?;
        waiter.add(stop, 0, Trigger::Level)?;
        waiter.wait().map(drop)
    };
    // After an error the queues are returned early, and the device remains failed.
    let _: io::Result<()> = wait();
}

/// A device's handle to a worker thread.
#[derive(Debug)]
pub struct Worker {
    commands: Sender<Command>,
    stopped: Receiver<Vec<ActiveQueue>>,
    stop: Arc<EventFd>,
    thread: Option<JoinHandle<()>>,
    running: bool,
    is_stopping: bool,
}

impl Worker {
    /// Starts a thread, and waits until it has installed its filter. The kernel keeps 15 bytes of
    /// `name`.
    pub fn spawn(name: &str, worker: impl QueueWorker) -> io::Result<Self> {
        Self::spawn_as(ThreadKind::Worker, name, worker)
    }

    /// Like [`Self::spawn`], with the filter of `kind`.
    pub fn spawn_as(
        kind: ThreadKind,
        name: &str,
        mut worker: impl QueueWorker,
    ) -> io::Result<Self> {
        let (commands, pending) = channel();
        let (returned, stopped) = channel();
        let stop = Arc::new(EventFd::new(EFD_NONBLOCK)?);
        let stop_event = stop.clone();
        let work = move || {
            while let Ok(command) = pending.recv() {
                let activation = match command {
                    Command::Run(activation) => activation,
                    Command::Call => {
                        worker.called();
                        continue;
                    }
                    Command::Exit => return,
                };
                let queues = worker.run(activation, &stop_event);
                // Fails if the worker has already read the event.
                let _ = stop_event.read();
                if returned.send(queues).is_err() {
                    return;
                }
            }
        };
        let builder = std::thread::Builder::new().name(name.to_owned());
        let thread = seccomp::spawn(kind, builder, work)?;
        Ok(Self {
            commands,
            stopped,
            stop,
            thread: Some(thread),
            running: false,
            is_stopping: false,
        })
    }

    /// Passes the queues to the thread.
    pub fn start(&mut self, activation: Activation) -> Result<(), ActivateError> {
        self.commands
            .send(Command::Run(activation))
            .map_err(|_| ActivateError::WorkerGone)?;
        self.running = true;
        Ok(())
    }

    /// Returns a handle that wakes the idle thread.
    pub fn bell(&self) -> Bell {
        let commands = self.commands.clone();
        Bell::new(move || commands.send(Command::Call).is_ok())
    }

    /// Whether the thread owns queues.
    pub fn is_running(&self) -> bool {
        self.running
    }

    /// Requests a stop without waiting, so that several workers can stop in parallel.
    /// [`Self::stop`] must follow.
    pub(crate) fn begin_stop(&mut self) {
        if self.running && !std::mem::replace(&mut self.is_stopping, true) {
            // Cannot fail: nobody else writes to it, so the counter is zero.
            let _ = self.stop.write(1);
        }
    }

    /// Stops processing and returns the queues, of which an idle worker has none.
    pub fn stop(&mut self) -> Vec<ActiveQueue> {
        self.begin_stop();
        self.is_stopping = false;
        if !std::mem::take(&mut self.running) {
            return Vec::new();
        }
        self.stopped.recv().unwrap_or_default()
    }
}

/// Stops a device's workers in parallel, and returns their queues by ascending index.
pub(super) fn stop_all(workers: &mut [Worker]) -> Vec<ActiveQueue> {
    workers.iter_mut().for_each(Worker::begin_stop);
    let mut queues: Vec<_> = workers.iter_mut().flat_map(Worker::stop).collect();
    queues.sort_unstable_by_key(|it| it.index);
    queues
}

impl Drop for Worker {
    fn drop(&mut self) {
        drop(self.stop());
        // Bells may outlive the device.
        let _ = self.commands.send(Command::Exit);
        if let Some(thread) = self.thread.take() {
            // A panic has already been reported on standard error.
            let _ = thread.join();
        }
    }
}
