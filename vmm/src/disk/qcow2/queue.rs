//! Calls to files that a request awaits while other requests continue.
//!
//! A future that has begun a call must be polled to its end, because the kernel uses its buffers.
//! [`Jobs`], [`block_on`] and the disk all do so, also after an error.

#![allow(unsafe_code)] // UNSAFETY: the kernel is given addresses; see `DiskBackend::submit`.

use std::future::poll_fn;
use std::io;
use std::os::fd::RawFd;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use vmm_sys_util::eventfd::EventFd;

use super::image::ImageError;
use crate::disk::handle::locked;
use crate::disk::io_uring::Ring;
use crate::disk::{DiskOp, IoVec};

/// How many parts of one request run at once.
const JOBS_MAX: usize = 16;

/// A call to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileOp {
    Read { offset: u64 },
    Write { offset: u64 },
    Sync,
    Punch { offset: u64, len: u64 },
    Preallocate { offset: u64, len: u64 },
}

/// Carries calls to files: an io_uring, or a simulation. The methods are those of a disk backend.
pub(super) trait Driver: Send {
    /// # Safety
    /// The file, the array and the memory that it names stay valid until the completion.
    unsafe fn submit(
        &mut self,
        file: RawFd,
        token: u64,
        op: FileOp,
        buffers: &[IoVec],
    ) -> io::Result<()>;
    fn commit(&mut self) -> io::Result<()>;
    fn complete(&mut self, done: &mut dyn FnMut(u64, io::Result<u32>));
    fn wait(&mut self) -> io::Result<()>;
    fn event(&self) -> &EventFd;
    fn set_event(&mut self, event: EventFd) -> io::Result<()>;
}

impl Driver for Ring {
    unsafe fn submit(
        &mut self,
        file: RawFd,
        token: u64,
        op: FileOp,
        buffers: &[IoVec],
    ) -> io::Result<()> {
        let op = match op {
            FileOp::Read { offset } => DiskOp::Read { offset },
            FileOp::Write { offset } => DiskOp::Write { offset },
            FileOp::Sync => DiskOp::Flush,
            FileOp::Punch { offset, len } => DiskOp::Discard { offset, len },
            FileOp::Preallocate { offset, len } => {
                // SAFETY: the caller keeps the file open.
                return unsafe { self.preallocate(file, token, offset, len) };
            }
        };
        // SAFETY: the caller's guarantee is passed on.
        unsafe { Ring::submit(self, file, token, op, buffers) }
    }

    fn commit(&mut self) -> io::Result<()> {
        Ring::commit(self)
    }

    fn complete(&mut self, done: &mut dyn FnMut(u64, io::Result<u32>)) {
        Ring::complete(self, done);
    }

    fn wait(&mut self) -> io::Result<()> {
        Ring::wait(self)
    }

    fn event(&self) -> &EventFd {
        Ring::event(self)
    }

    fn set_event(&mut self, event: EventFd) -> io::Result<()> {
        Ring::set_event(self, event)
    }
}

/// The calls in flight for all files of a disk.
pub(super) struct Queue(Mutex<Calls>);

struct Calls {
    driver: Box<dyn Driver>,
    /// By token.
    slots: Vec<Slot>,
    free: Vec<usize>,
}

#[derive(Default)]
struct Slot {
    waker: Option<Waker>,
    result: Option<io::Result<u32>>,
}

impl Queue {
    pub(super) fn new(driver: Box<dyn Driver>) -> Self {
        Self(Mutex::new(Calls {
            driver,
            slots: Vec::new(),
            free: Vec::new(),
        }))
    }

    /// Queues a call, which begins with the next [`Self::commit`] or [`Self::wait`].
    ///
    /// # Safety
    /// The file and the memory stay valid until the future is ready, and it is not dropped before.
    pub(super) async unsafe fn call(
        &self,
        file: RawFd,
        op: FileOp,
        buffers: &[IoVec],
    ) -> io::Result<u32> {
        let mut begun: Option<usize> = None;
        poll_fn(move |context| {
            let calls = &mut *locked(&self.0);
            if let Some(index) = begun {
                let Some(result) = calls.slots[index].result.take() else {
                    return Poll::Pending;
                };
                calls.free.push(index);
                return Poll::Ready(result);
            }
            let index = calls.free.pop().unwrap_or_else(|| {
                calls.slots.push(Slot::default());
                calls.slots.len() - 1
            });
            // SAFETY: the caller's guarantee is passed on.
            if let Err(error) = unsafe { calls.driver.submit(file, index as u64, op, buffers) } {
                calls.free.push(index);
                return Poll::Ready(Err(error));
            }
            calls.slots[index].waker = Some(context.waker().clone());
            begun = Some(index);
            Poll::Pending
        })
        .await
    }

    pub(super) fn commit(&self) -> io::Result<()> {
        locked(&self.0).driver.commit()
    }

    /// Wakes the futures whose calls have completed.
    pub(super) fn complete(&self) {
        let Calls { driver, slots, .. } = &mut *locked(&self.0);
        driver.complete(&mut |token, result| {
            let slot = &mut slots[token as usize];
            slot.result = Some(result);
            if let Some(waker) = slot.waker.take() {
                waker.wake();
            }
        });
    }

    /// Blocks until a call has completed.
    pub(super) fn wait(&self) -> io::Result<()> {
        locked(&self.0).driver.wait()
    }

    pub(super) fn event(&self) -> io::Result<EventFd> {
        locked(&self.0).driver.event().try_clone()
    }

    pub(super) fn set_event(&self, event: EventFd) -> io::Result<()> {
        locked(&self.0).driver.set_event(event)
    }

    #[cfg(test)]
    pub(super) fn in_flight(&self) -> usize {
        let calls = locked(&self.0);
        calls.slots.len() - calls.free.len()
    }
}

type Job<'a> = Pin<Box<dyn Future<Output = Result<(), ImageError>> + Send + 'a>>;

/// Parts of a request that run concurrently. A part that was pushed begins only in [`Self::run`].
#[derive(Default)]
pub(super) struct Jobs<'a>(Vec<Job<'a>>);

impl<'a> Jobs<'a> {
    pub(super) fn push(&mut self, job: impl Future<Output = Result<(), ImageError>> + Send + 'a) {
        self.0.push(Box::pin(job));
    }

    /// Runs the parts if there are enough of them, which bounds the memory of a request.
    pub(super) async fn run_if_full(&mut self) -> Result<(), ImageError> {
        match self.0.len() < JOBS_MAX {
            true => Ok(()),
            false => self.run().await,
        }
    }

    /// Runs all parts to their end, and returns the first error.
    pub(super) async fn run(&mut self) -> Result<(), ImageError> {
        let mut first_error = None;
        poll_fn(|context| {
            self.0.retain_mut(|job| {
                let Poll::Ready(result) = job.as_mut().poll(context) else {
                    return true;
                };
                first_error = first_error.take().or(result.err());
                false
            });
            match self.0.is_empty() {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
        first_error.map_or(Ok(()), Err)
    }
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs a future on an image that has no other request in flight. Without a queue, calls block and
/// the future never waits for anything but itself.
pub(super) fn block_on<T>(queue: Option<&Queue>, future: impl Future<Output = T>) -> T {
    let woken = Arc::new(Woken::default());
    let waker = Waker::from(Arc::clone(&woken));
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        while !woken.0.swap(false, Ordering::Relaxed) {
            let queue = queue.expect("only a call in a queue leaves a future pending");
            if queue.wait().is_err() {
                // The kernel may still use the buffers, so giving up is not possible.
                std::thread::sleep(Duration::from_millis(1));
            }
            queue.complete();
        }
    }
}
