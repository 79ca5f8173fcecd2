//! The worker of a controller, and the handle that attaches and detaches its disks.
//!
//! Only the worker thread touches the disks: a vCPU's system call filter does not permit that.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};

use vmm_sys_util::eventfd::EventFd;

use super::bus::Bus;
use super::disk::{Target, TargetConfig};
use super::request::Request;
use crate::config::DiskIdentity;
use crate::devices::common::Controls;
use crate::devices::common::event_loop::{EventHandler, Events, Next};
use crate::devices::common::worker_thread::{DeviceWorker, WorkerThread};
use crate::disk::{self, DiskBackend};
use crate::metrics::Counter;
use crate::rate_limit::Clock;

/// The part of a controller that runs on its thread, between the driver and the [`Bus`].
pub(crate) trait Adapter: Send + 'static {
    type Request: Request;

    fn bus(&mut self) -> &mut Bus<Self::Request>;

    /// How long the thread may wait for an event, if there is a limit.
    fn timeout_ms(&self) -> Option<u16> {
        None
    }

    /// Does all the work that is possible now.
    fn turn(&mut self);

    /// Reports an error that ends the thread.
    fn fail(&self, error: &io::Error);
}

impl<A: Adapter> EventHandler for A {
    type Error = io::Error;

    fn events(&mut self) -> &mut Events {
        &mut self.bus().events
    }

    fn process(&mut self) -> io::Result<Next> {
        self.turn();
        let idle = Next::for_disk(self.bus().work.in_flight());
        Ok(self.timeout_ms().map_or(idle, Next::WaitMs))
    }

    fn event(&mut self, token: u64) -> io::Result<()> {
        self.bus().event(token);
        Ok(())
    }
}

impl<A: Adapter> DeviceWorker for A {
    /// The bus waits for its requests in flight when it is dropped.
    fn exit(&mut self, result: io::Result<()>) {
        if let Err(error) = result {
            self.fail(&error);
        }
    }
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

/// A [`WorkerThread`] of any kind of controller.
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

impl<A: Adapter> WorkerThread<A> {
    pub(crate) fn targets(&self) -> Targets {
        Targets(Arc::new(self.share()))
    }
}

impl<A: Adapter> Attach for WorkerThread<A> {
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

/// Starts a [`WorkerThread`]. Tests choose one without a thread.
pub(crate) type Start<A> = fn(&str, A, Arc<EventFd>) -> io::Result<WorkerThread<A>>;

#[cfg(test)]
impl<A: Adapter> WorkerThread<A> {
    /// Runs an adapter without a thread long enough for a write and its flush.
    pub(crate) fn step(&self) {
        self.call(|adapter| {
            for _ in 0..3 {
                crate::devices::common::event_loop::wait(adapter, Next::Continue).unwrap();
                adapter.turn();
            }
        });
    }
}
