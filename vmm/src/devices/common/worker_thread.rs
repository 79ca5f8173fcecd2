//! The worker thread of a disk controller or NIC that is not a virtio device.
//!
//! The thread runs the [`event_loop`] for as long as the device exists. Other threads reach the
//! worker through calls, which run in order between two rounds of the loop.

use std::any::Any;
use std::io;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

use vmm_sys_util::eventfd::EventFd;

use super::event_loop::{self, EventHandler, WAKE};
use super::wait::Trigger;
use crate::seccomp::{self, ThreadKind};

/// An event handler that has a thread of its own.
pub(crate) trait DeviceWorker: EventHandler<Error = io::Error> + Send + 'static {
    /// Runs on the thread before the loop, for example to add event sources.
    fn start(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Runs on the thread after the loop. Reports the error that ended it, if any, and waits for
    /// the requests in flight.
    fn exit(&mut self, result: io::Result<()>);
}

/// Not generic, because the standard channel compiles to about 19 kB for each message type.
enum Command {
    Call(Call),
    Exit,
}

type Call = Box<dyn FnOnce(&mut dyn Any) + Send>;

/// A handle to the thread of a `W`. Dropping the original handle ends and joins the thread.
pub(crate) struct WorkerThread<W> {
    commands: Sender<Command>,
    bell: Arc<EventFd>,
    thread: Option<JoinHandle<()>>,
    worker: PhantomData<fn(W)>,
    /// A worker without a thread, which a test advances step by step.
    #[cfg(test)]
    inline: Option<Arc<std::sync::Mutex<W>>>,
}

impl<W: DeviceWorker> WorkerThread<W> {
    /// Starts the thread, and returns once it has installed its seccomp filter. A write to `bell`
    /// wakes the worker.
    pub(crate) fn spawn(name: &str, mut worker: W, bell: Arc<EventFd>) -> io::Result<Self> {
        worker.events().waiter.add(&*bell, WAKE, Trigger::Edge)?;
        let (commands, pending) = channel();
        let work = move || {
            let result = worker
                .start()
                .and_then(|()| event_loop::run(&mut worker, |it| run_commands(it, &pending)));
            worker.exit(result);
        };
        let builder = std::thread::Builder::new().name(name.to_owned());
        Ok(Self {
            commands,
            bell,
            thread: Some(seccomp::spawn(ThreadKind::Worker, builder, work)?),
            worker: PhantomData,
            #[cfg(test)]
            inline: None,
        })
    }

    /// Another handle, which may outlive the thread.
    pub(crate) fn share(&self) -> Self {
        Self {
            commands: self.commands.clone(),
            bell: Arc::clone(&self.bell),
            thread: None,
            worker: PhantomData,
            #[cfg(test)]
            inline: self.inline.clone(),
        }
    }

    /// Runs `work` on the thread and waits for it. Returns `None` if the thread has ended.
    pub(crate) fn call<R: Send + 'static>(
        &self,
        work: impl FnOnce(&mut W) -> R + Send + 'static,
    ) -> Option<R> {
        let (sender, reply) = crate::reply::channel();
        self.post(move |worker| sender.send(work(worker)));
        reply.recv().ok()
    }

    /// Runs `work` on the thread after all earlier calls, without waiting for it.
    pub(crate) fn post(&self, work: impl FnOnce(&mut W) + Send + 'static) {
        #[cfg(test)]
        if let Some(worker) = &self.inline {
            return work(&mut worker.lock().unwrap());
        }
        self.send(Command::Call(Box::new(move |worker: &mut dyn Any| {
            work(worker.downcast_mut::<W>().expect("the thread owns a `W`"));
        })));
    }
}

impl<W> WorkerThread<W> {
    /// Makes the worker process its pending work.
    pub(crate) fn wake(&self) {
        // Fails only if the counter is full, which takes 2^64 writes.
        let _ = self.bell.write(1);
    }

    /// Whether this is the original handle of a thread that has not ended.
    pub(crate) fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|it| !it.is_finished())
    }

    fn send(&self, command: Command) {
        // If the thread has ended, a call is dropped with everything that it owns.
        let _ = self.commands.send(command);
        self.wake();
    }
}

impl<W> Drop for WorkerThread<W> {
    fn drop(&mut self) {
        if let Some(thread) = self.thread.take() {
            self.send(Command::Exit);
            // A panic has already been reported on standard error.
            let _ = thread.join();
        }
    }
}

/// Runs the pending calls. Returns true if the thread is to exit.
fn run_commands(worker: &mut dyn Any, pending: &Receiver<Command>) -> bool {
    for command in pending.try_iter() {
        match command {
            Command::Call(call) => call(&mut *worker),
            Command::Exit => return true,
        }
    }
    false
}

#[cfg(test)]
impl<W> WorkerThread<W> {
    pub(crate) fn without_thread(_: &str, worker: W, bell: Arc<EventFd>) -> io::Result<Self> {
        Ok(Self {
            commands: channel().0,
            bell,
            thread: None,
            worker: PhantomData,
            inline: Some(Arc::new(std::sync::Mutex::new(worker))),
        })
    }
}

#[cfg(test)]
mod tests;
