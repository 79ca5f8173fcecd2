//! The thread of a controller, and the handle through which other threads call it.
//!
//! Only this thread touches the disks: a vCPU's system call filter does not permit that.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

use vmm_sys_util::eventfd::EventFd;

use super::bus::Bus;
use super::disk::{Target, TargetConfig};
use super::request::Request;
use crate::config::DiskIdentity;
use crate::devices::common::Controls;
use crate::disk::{self, DiskBackend};
use crate::metrics::Counter;
use crate::rate_limit::Clock;
use crate::seccomp::{self, ThreadKind};

/// The part of a controller that runs on its thread, between the driver and the [`Bus`].
pub(crate) trait Adapter: Send + 'static {
    type Request: Request;

    fn bus(&mut self) -> &mut Bus<Self::Request>;

    /// How long the thread may wait for an event, or -1 for no limit.
    fn timeout_ms(&self) -> i32;

    /// Does all the work that is possible now.
    fn turn(&mut self);

    /// Reports an error that ends the thread.
    fn fail(&self, error: &io::Error);
}

enum Order<A> {
    Call(Box<dyn FnOnce(&mut A) + Send>),
    End,
}

/// A disk could not be attached.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// The target is in use or out of range.
    #[error("SCSI target {target} is in use or does not exist")]
    Unavailable {
        /// The requested target.
        target: u8,
    },
    /// The controller was removed, or its thread has failed.
    #[error("the controller's worker thread has exited")]
    Gone,
    /// The host has no descriptor for the disk's events.
    #[error("could not set up the disk's events")]
    Events(#[from] io::Error),
}

/// The handles of an attached disk.
#[derive(Debug)]
pub struct Attached {
    /// Resizes the disk and changes its rate limits.
    pub controls: Controls,
    /// The disk's metrics.
    pub counters: Vec<(&'static str, Counter)>,
}

/// Attaches and detaches the disks of a controller. It may outlive the controller.
#[derive(Clone)]
pub struct Targets(Arc<dyn Attach>);

/// A [`Worker`] of any kind of controller.
trait Attach: Send + Sync {
    fn attach(
        &self,
        number: u8,
        config: &TargetConfig,
        identity: &DiskIdentity,
        backend: Box<dyn DiskBackend>,
        clock: Clock,
    ) -> Result<Attached, AttachError>;

    fn detach(&self, number: u8, to: Sender<Box<dyn DiskBackend>>);
}

impl Targets {
    /// Attaches a disk as the target `number`, and notifies a running driver.
    pub fn attach(
        &self,
        number: u8,
        config: &TargetConfig,
        identity: &DiskIdentity,
        backend: Box<dyn DiskBackend>,
        clock: Clock,
    ) -> Result<Attached, AttachError> {
        self.0.attach(number, config, identity, backend, clock)
    }

    /// Detaches a disk, if there is one, and notifies a running driver. Waits for the disk's
    /// requests in flight, then flushes and closes it. The protocol cannot ask the guest first.
    ///
    /// # Errors
    /// The flush failed. The disk is detached all the same.
    pub fn detach(&self, target: u8) -> io::Result<()> {
        let (to, from) = channel();
        self.0.detach(target, to);
        match from.recv() {
            Ok(mut backend) => disk::flush(backend.as_mut()),
            Err(_) => Ok(()),
        }
    }
}

/// Calls an adapter on its thread. Dropping the first handle ends the thread.
pub(crate) struct Worker<A> {
    orders: Sender<Order<A>>,
    bell: Arc<EventFd>,
    thread: Option<JoinHandle<()>>,
    /// An adapter without a thread, which a test advances step by step.
    #[cfg(test)]
    inline: Option<Arc<std::sync::Mutex<A>>>,
}

impl<A: Adapter> Worker<A> {
    /// Starts the thread, and returns once it has restricted its system calls. `bell` is that of
    /// the adapter's bus.
    pub(crate) fn spawn(name: &str, mut adapter: A, bell: Arc<EventFd>) -> io::Result<Self> {
        let (orders, received) = channel();
        let work = move || {
            if let Err(error) = serve(&mut adapter, &received) {
                adapter.fail(&error);
            }
        };
        let builder = std::thread::Builder::new().name(name.to_owned());
        Ok(Self {
            orders,
            bell,
            thread: Some(seccomp::spawn(ThreadKind::Worker, builder, work)?),
            #[cfg(test)]
            inline: None,
        })
    }

    #[cfg(test)]
    pub(crate) fn without_thread(_: &str, adapter: A, bell: Arc<EventFd>) -> io::Result<Self> {
        Ok(Self {
            orders: channel().0,
            bell,
            thread: None,
            inline: Some(Arc::new(adapter.into())),
        })
    }

    /// Runs an adapter without a thread long enough for a write and its flush.
    #[cfg(test)]
    pub(crate) fn step(&self) {
        self.call(|adapter| {
            for _ in 0..3 {
                adapter.bus().poll(0).unwrap();
                adapter.turn();
            }
        });
    }

    pub(crate) fn targets(&self) -> Targets {
        Targets(Arc::new(Self {
            orders: self.orders.clone(),
            bell: Arc::clone(&self.bell),
            thread: None,
            #[cfg(test)]
            inline: self.inline.clone(),
        }))
    }

    /// Runs `work` on the thread and waits for it. Returns `None` if the thread has ended.
    pub(crate) fn call<R: Send + 'static>(
        &self,
        work: impl FnOnce(&mut A) -> R + Send + 'static,
    ) -> Option<R> {
        let (answer, answered) = crate::reply::channel();
        self.post(move |adapter| answer.send(work(adapter)));
        answered.recv().ok()
    }

    /// Runs `work` on the thread after all earlier calls, without waiting for it.
    pub(crate) fn post(&self, work: impl FnOnce(&mut A) + Send + 'static) {
        #[cfg(test)]
        if let Some(adapter) = &self.inline {
            return work(&mut adapter.lock().unwrap());
        }
        // If the thread has ended, `work` is dropped with everything that it owns.
        let _ = self.orders.send(Order::Call(Box::new(work)));
        self.wake();
    }
}

impl<A> Worker<A> {
    pub(crate) fn wake(&self) {
        // Fails only if the counter is full, which takes 2^64 writes.
        let _ = self.bell.write(1);
    }
}

impl<A> Drop for Worker<A> {
    fn drop(&mut self) {
        if let Some(thread) = self.thread.take() {
            // An error means that the thread has already ended.
            let _ = self.orders.send(Order::End);
            self.wake();
            // A worker that panicked has reported that on standard error.
            let _ = thread.join();
        }
    }
}

impl<A: Adapter> Attach for Worker<A> {
    fn attach(
        &self,
        number: u8,
        config: &TargetConfig,
        identity: &DiskIdentity,
        backend: Box<dyn DiskBackend>,
        clock: Clock,
    ) -> Result<Attached, AttachError> {
        let target = Target::new(config, identity, backend, clock)?;
        let attached = Attached {
            controls: target.controls(),
            counters: target.counters(),
        };
        let result = self.call(move |adapter| adapter.bus().attach(number, target));
        result.ok_or(AttachError::Gone)?.map(|()| attached)
    }

    fn detach(&self, number: u8, to: Sender<Box<dyn DiskBackend>>) {
        self.call(move |adapter| adapter.bus().detach(number, to));
    }
}

/// Starts a [`Worker`]. Tests choose one without a thread.
pub(crate) type Start<A> = fn(&str, A, Arc<EventFd>) -> io::Result<Worker<A>>;

fn serve<A: Adapter>(adapter: &mut A, orders: &Receiver<Order<A>>) -> io::Result<()> {
    loop {
        let timeout_ms = adapter.timeout_ms();
        adapter.bus().poll(timeout_ms)?;
        for order in orders.try_iter() {
            match order {
                Order::Call(work) => work(adapter),
                Order::End => return Ok(()),
            }
        }
        adapter.turn();
    }
}
