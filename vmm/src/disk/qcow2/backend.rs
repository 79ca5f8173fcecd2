//! An image as a disk. Each request is a future that the disk's one thread polls.
//!
//! ```text
//!   submit ─► poll ─► calls in the queue ─► commit ─► kernel
//!               ▲ └─► done ─► complete                  │
//!               └──────────── complete or wait ◄────────┘
//! ```
//! Nothing runs in the background: without a request in flight, the image does no I/O.

#![allow(unsafe_code)] // UNSAFETY: the caller's guarantee about buffers is passed on.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::cover::Frozen;
use super::header::Header;
use super::image::Image;
use super::layer::Layer;
use super::pieces::Pieces;
use super::queue::Queue;
use crate::disk::handle::locked;
use crate::disk::holes::HoleMap;
use crate::disk::lanes::Location;
use crate::disk::{Allocation, Blocks, DiskBackend, DiskOp, IoVec, Watermark};

/// A multiple of every sector size that fits into a completion.
const MOVED_MAX: u64 = 1 << 30;

/// A qcow2 image behind a disk.
pub struct Qcow2Disk {
    image: Arc<Image>,
    tasks: Vec<Task>,
    /// Positions in `tasks` without a request.
    idle: Vec<usize>,
    woken: Woken,
    done: VecDeque<(u64, io::Result<u32>)>,
    event: EventFd,
    is_activated: bool,
    /// Of the raw base file. A merge changes that file only where an overlay hides it.
    base_holes: HoleMap,
}

/// Positions of the tasks that can continue.
type Woken = Arc<Mutex<VecDeque<usize>>>;
type Request = Pin<Box<dyn Future<Output = io::Result<u32>> + Send>>;

struct Task {
    token: u64,
    request: Option<Request>,
    waker: Waker,
}

struct TaskWaker(Woken, usize);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        locked(&self.0).push_back(self.1);
    }
}

impl Qcow2Disk {
    pub(super) fn new(image: Image) -> io::Result<Self> {
        let event = match &image.storage.context.queue {
            Some(queue) => queue.event()?,
            None => EventFd::new(EFD_NONBLOCK)?,
        };
        Ok(Self {
            image: Arc::new(image),
            base_holes: HoleMap::default(),
            tasks: Vec::new(),
            idle: Vec::new(),
            woken: Woken::default(),
            done: VecDeque::new(),
            event,
            is_activated: false,
        })
    }

    #[cfg(test)]
    pub(super) fn image(&self) -> &Image {
        &self.image
    }

    pub(super) fn queue(&self) -> Option<&Queue> {
        self.image.storage.context.queue.as_ref()
    }

    fn is_busy(&self) -> bool {
        self.idle.len() < self.tasks.len()
    }

    fn start(&mut self, token: u64, request: Request) {
        let index = self.idle.pop().unwrap_or_else(|| {
            let index = self.tasks.len();
            self.tasks.push(Task {
                token,
                request: None,
                waker: Arc::new(TaskWaker(Arc::clone(&self.woken), index)).into(),
            });
            index
        });
        let task = &mut self.tasks[index];
        (task.token, task.request) = (token, Some(request));
        self.poll(index);
        self.poll_woken();
    }

    fn poll(&mut self, index: usize) {
        let task = &mut self.tasks[index];
        if let Some(request) = &mut task.request
            && let Poll::Ready(result) =
                request.as_mut().poll(&mut Context::from_waker(&task.waker))
        {
            task.request = None;
            self.idle.push(index);
            self.done.push_back((task.token, result));
        }
    }

    fn poll_woken(&mut self) {
        loop {
            let Some(index) = locked(&self.woken).pop_front() else {
                return;
            };
            self.poll(index);
        }
    }

    /// Continues the requests whose calls have completed.
    fn advance(&mut self) {
        if let Some(queue) = self.queue() {
            queue.complete();
        }
        self.poll_woken();
    }

    /// Finishes all requests, and keeps their completions.
    fn drain(&mut self) {
        while self.is_busy() {
            if self.queue().is_some_and(|queue| queue.wait().is_err()) {
                // The kernel may still use the buffers, so giving up is not possible.
                std::thread::sleep(Duration::from_millis(1));
            }
            self.advance();
        }
    }
}

pub(super) fn blocks_of(header: &Header) -> Blocks {
    Blocks {
        discard: (header.cluster_size() as u32).max(512),
        ..Blocks::default()
    }
}

impl DiskBackend for Qcow2Disk {
    fn size(&self) -> u64 {
        self.image.size()
    }

    unsafe fn submit(&mut self, token: u64, mut op: DiskOp, buffers: &[IoVec]) -> io::Result<()> {
        if !std::mem::replace(&mut self.is_activated, true) {
            self.image.activate();
        }
        let size = self.size();
        let moved_max = match &mut op {
            DiskOp::Read { offset } | DiskOp::Write { offset } => {
                *offset = size.min(*offset);
                MOVED_MAX.min(size - *offset)
            }
            DiskOp::Discard { offset, len } | DiskOp::WriteZeroes { offset, len, .. } => {
                *offset = size.min(*offset);
                *len = (size - *offset).min(*len);
                0
            }
            DiskOp::Flush => 0,
        };
        // SAFETY: the caller keeps the memory valid until the completion is handed out, which is
        // after the request has been dropped.
        let data = unsafe { Pieces::new(buffers.to_vec()) }.take(moved_max);
        let (image, moved) = (Arc::clone(&self.image), data.len() as u32);
        let request = async move {
            match image.perform(op, data).await {
                Ok(()) => Ok(moved),
                Err(error) => Err(io::Error::from(error)),
            }
        };
        self.start(token, Box::pin(request));
        Ok(())
    }

    fn commit(&mut self) -> io::Result<()> {
        if !self.done.is_empty() {
            self.event.write(1)?;
        }
        self.queue().map_or(Ok(()), Queue::commit)
    }

    fn complete(&mut self, done: &mut dyn FnMut(u64, io::Result<u32>)) {
        self.advance();
        while let Some((token, result)) = self.done.pop_front() {
            done(token, result);
        }
    }

    fn wait(&mut self) -> io::Result<()> {
        while self.done.is_empty() && self.is_busy() {
            self.queue().map_or(Ok(()), Queue::wait)?;
            self.advance();
        }
        Ok(())
    }

    fn blocks(&self) -> Blocks {
        blocks_of(&self.image.header)
    }

    fn resize(&mut self, size: u64) -> io::Result<u64> {
        self.drain();
        self.image.block_on(self.image.grow(size))?;
        Ok(size)
    }

    fn allocation(&mut self, offset: u64, len: u64) -> io::Result<(Allocation, u64)> {
        self.drain();
        Ok(self.image.block_on(self.image.allocation(offset, len))?)
    }

    fn chain_allocation(&mut self, offset: u64, len: u64) -> io::Result<(Allocation, u64)> {
        let (mut allocation, mut len) = self.allocation(offset, len)?;
        let mut below = self.image.below.as_ref();
        while allocation == Allocation::Backing
            && let Some(layer) = below.take()
        {
            let rest = len.min(layer.size().saturating_sub(offset));
            (allocation, len) = match layer.get() {
                _ if rest == 0 => (Allocation::Hole, len),
                Layer::Image(image) => {
                    below = image.below.as_ref();
                    image.block_on(image.allocation(offset, rest))?
                }
                Layer::Raw(storage) => match storage.raw_file() {
                    Some(file) => self.base_holes.allocation(file, offset, rest)?,
                    None => break,
                },
                Layer::Disk(_) | Layer::Later(_) | Layer::Withheld => break,
            };
        }
        Ok((allocation, len))
    }

    fn watermark(&self) -> Option<Watermark> {
        self.image.watermark()
    }

    fn locate(&mut self, op: DiskOp, buffers: &[IoVec]) -> Option<Location> {
        if !self.is_activated {
            return None;
        }
        self.image.locate(op, buffers)
    }

    fn frozen(&self) -> Option<Frozen> {
        (!self.is_busy() && !self.image.has_changes()).then(|| Frozen::image(&self.image))
    }

    fn set_completion_event(&mut self, event: EventFd) -> io::Result<()> {
        if let Some(queue) = self.queue() {
            queue.set_event(event.try_clone()?)?;
        }
        self.event = event;
        Ok(())
    }

    fn completion_event(&self) -> &EventFd {
        &self.event
    }
}

impl Drop for Qcow2Disk {
    /// Writes nothing after a flush.
    fn drop(&mut self) {
        self.drain();
        if self.image.has_changes() {
            // Unflushed writes may be lost, but there is no reason to lose them.
            let _ = self.image.block_on(self.image.commit());
        }
    }
}
