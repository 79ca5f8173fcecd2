//! Waiting for several descriptors at once: what a worker thread does most of the time.

use std::io;
use std::os::fd::AsRawFd;

use vmm_sys_util::epoll::{ControlOperation, Epoll, EpollEvent, EventSet};

use crate::net::{Arrivals, NetBackend};

/// Most events that one wait brings; further ones come with the next.
const BATCH: usize = 16;

/// How a descriptor that is readable makes itself known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    /// As long as it is readable: for what is read when it rings.
    Level,
    /// When something arrives: for eventfds that nobody reads, and for descriptors that are read only when there is room. What is
    /// readable when it is added rings too.
    Edge,
    /// The same, and when there is room to write again: for sockets.
    Socket,
}

/// A set of descriptors, each with a token.
#[derive(Debug)]
pub struct Waiter {
    epoll: Epoll,
    events: [EpollEvent; BATCH],
    count: usize,
}

impl Waiter {
    /// An empty set.
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            epoll: Epoll::new()?,
            events: [EpollEvent::default(); BATCH],
            count: 0,
        })
    }

    /// Adds a descriptor. It leaves the set when it is closed.
    pub fn add(&self, fd: &impl AsRawFd, token: u64, trigger: Trigger) -> io::Result<()> {
        let events = match trigger {
            Trigger::Level => EventSet::IN,
            Trigger::Edge => EventSet::IN | EventSet::EDGE_TRIGGERED,
            Trigger::Socket => EventSet::IN | EventSet::OUT | EventSet::EDGE_TRIGGERED,
        };
        self.epoll.ctl(
            ControlOperation::Add,
            fd.as_raw_fd(),
            EpollEvent::new(events, token),
        )
    }

    /// Adds the events that announce frames for a NIC's queue: its tap and its migration backlog.
    pub(crate) fn add_frames(&self, backend: &dyn NetBackend, token: u64) -> io::Result<()> {
        self.add(&Arrivals(backend), token, Trigger::Edge)?;
        match backend.backlog() {
            Some(backlog) => self.add(backlog.event(), token, Trigger::Edge),
            None => Ok(()),
        }
    }

    /// Waits until something is readable and gives the tokens.
    pub fn wait(&mut self) -> io::Result<impl Iterator<Item = u64> + '_> {
        self.wait_for(-1)
    }

    /// Gives the tokens of what is readable now.
    pub fn look(&mut self) -> io::Result<impl Iterator<Item = u64> + '_> {
        self.wait_for(0)
    }

    /// Waits no longer than that, or without an end if it is negative.
    pub fn wait_for(&mut self, timeout_ms: i32) -> io::Result<impl Iterator<Item = u64> + '_> {
        self.count = loop {
            match self.epoll.wait(timeout_ms, &mut self.events) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => break result?,
            }
        };
        Ok(self.events[..self.count].iter().map(|event| event.data()))
    }

    /// The token of the latest wait's event at `index`.
    pub(crate) fn token(&self, index: usize) -> Option<u64> {
        Some(self.events[..self.count].get(index)?.data())
    }
}
