//! A lane's own io_uring and cipher, for reads and writes whose location is known.

use std::io;
use std::sync::{Arc, Mutex};

use vmm_sys_util::eventfd::EventFd;

use super::{Completion, Location};
use crate::crypt::Key;
use crate::disk::extents::await_completion;
use crate::disk::handle::locked;
use crate::disk::io_uring::Ring;
use crate::disk::{DiskBackend, DiskOp, Held, IoVec, encrypted};

/// The requests that one lane sends straight to the disk's files.
pub(in crate::disk) struct Bypass {
    files: Files,
    /// `files`, behind the cipher if there is a key.
    backend: Box<dyn DiskBackend>,
    key: Option<Key>,
    /// By token.
    requests: Vec<Option<Held>>,
    in_flight: usize,
    completed: Vec<Completion>,
}

/// Sends each request to the location that was noted for its token, whatever its offset says.
#[derive(Clone)]
struct Files {
    queue: Arc<Mutex<Queue>>,
    event: Arc<EventFd>,
}

struct Queue {
    ring: Ring,
    /// By token.
    locations: Vec<Option<Location>>,
}

fn put<T>(table: &mut Vec<Option<T>>, index: usize, value: T) {
    if table.len() <= index {
        table.resize_with(index + 1, || None);
    }
    table[index] = Some(value);
}

impl Bypass {
    pub(super) fn new(ring: Ring, event: Arc<EventFd>) -> Self {
        let locations = Vec::new();
        let queue = Arc::new(Mutex::new(Queue { ring, locations }));
        let files = Files { queue, event };
        Self {
            backend: Box::new(files.clone()),
            files,
            key: None,
            requests: Vec::new(),
            in_flight: 0,
            completed: Vec::new(),
        }
    }

    /// Follows the disk's key, which a move can change.
    pub(super) fn use_key(&mut self, key: Option<&Key>) {
        if self.key.as_ref() != key {
            self.drain();
            self.backend = encrypted::wrap(Box::new(self.files.clone()), key);
            self.key = key.cloned();
        }
    }

    /// Takes a read or write of whole sectors, or gives it back.
    ///
    /// # Safety
    /// Its buffers stay valid until [`Self::complete`] reports it, and its file stays open until
    /// then or until a drain.
    pub(super) unsafe fn submit(&mut self, held: Held, location: Location) -> Result<(), Held> {
        let index = held.token as usize;
        put(&mut locked(&self.files.queue).locations, index, location);
        // SAFETY: the caller's guarantee is passed on.
        if unsafe { self.backend.submit(held.token, held.op, held.buffers()) }.is_err() {
            return Err(held);
        }
        put(&mut self.requests, index, held);
        self.in_flight += 1;
        Ok(())
    }

    pub(super) fn commit(&mut self) -> io::Result<()> {
        self.backend.commit()
    }

    pub(super) fn complete(&mut self, done: &mut dyn FnMut(Held, io::Result<u32>)) {
        self.collect();
        for (token, result) in self.completed.drain(..) {
            if let Some(held) = self.requests[token as usize].take() {
                done(held, result);
            }
        }
    }

    /// Blocks until there is a completion. Returns false at once if there is no request.
    pub(super) fn wait(&mut self) -> io::Result<bool> {
        if self.in_flight > 0 && self.completed.is_empty() {
            self.backend.wait()?;
        }
        Ok(self.in_flight > 0 || !self.completed.is_empty())
    }

    /// Finishes all requests, on any thread. The ring's event tells the lane.
    pub(super) fn drain(&mut self) {
        while self.in_flight > 0 {
            await_completion(self.backend.as_mut());
            self.collect();
        }
    }

    fn collect(&mut self) {
        self.backend.complete(&mut |token, result| {
            self.in_flight -= 1;
            self.completed.push((token, result));
        });
    }
}

impl DiskBackend for Files {
    /// The backend that located a request has checked its range.
    fn size(&self) -> u64 {
        u64::MAX
    }

    unsafe fn submit(&mut self, token: u64, op: DiskOp, buffers: &[IoVec]) -> io::Result<()> {
        let mut queue = locked(&self.queue);
        let location = queue
            .locations
            .get_mut(token as usize)
            .and_then(Option::take);
        let (file, op) = match (location, op) {
            (Some(Location { file, offset }), DiskOp::Read { .. }) => {
                (file, DiskOp::Read { offset })
            }
            (Some(Location { file, offset }), DiskOp::Write { .. }) => {
                (file, DiskOp::Write { offset })
            }
            _ => return Err(io::ErrorKind::InvalidInput.into()),
        };
        // SAFETY: the guarantees of the caller and of `Bypass::submit` are passed on.
        unsafe { queue.ring.submit(file, token, op, buffers) }
    }

    fn commit(&mut self) -> io::Result<()> {
        locked(&self.queue).ring.commit()
    }

    fn complete(&mut self, done: &mut dyn FnMut(u64, io::Result<u32>)) {
        locked(&self.queue).ring.complete(done);
    }

    fn wait(&mut self) -> io::Result<()> {
        locked(&self.queue).ring.wait()
    }

    fn resize(&mut self, _size: u64) -> io::Result<u64> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn completion_event(&self) -> &EventFd {
        &self.event
    }
}
