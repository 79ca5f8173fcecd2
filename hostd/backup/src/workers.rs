//! Parallel loops on threads that end with the loop.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::sync_channel;
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;

use crate::Result;

/// Bounds the CPUs that an operation takes from guests.
const WORKERS: usize = 4;

/// Calls `work` for each item, roughly in order, until the first error. Each thread has its own
/// scratch value.
pub(crate) fn for_each_with<T: Sync, S: Default>(
    items: &[T],
    work: impl Fn(&mut S, &T) -> Result<()> + Sync,
) -> Result<()> {
    run_on(WORKERS, items, work)
}

/// Like [`for_each`], for work that mostly waits for the target.
pub(crate) fn for_each_on<T: Sync>(
    threads: usize,
    items: &[T],
    work: impl Fn(&T) -> Result<()> + Sync,
) -> Result<()> {
    run_on(threads, items, |(): &mut (), item| work(item))
}

fn run_on<T: Sync, S: Default>(
    threads: usize,
    items: &[T],
    work: impl Fn(&mut S, &T) -> Result<()> + Sync,
) -> Result<()> {
    let (next, failure) = (AtomicUsize::new(0), OnceLock::new());
    let run = || {
        let mut scratch = S::default();
        while failure.get().is_none()
            && let Some(item) = items.get(next.fetch_add(1, Relaxed))
        {
            if let Err(error) = work(&mut scratch, item) {
                failure.get_or_init(|| error);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 1..threads.min(items.len()) {
            // The calling thread does the share of a thread that cannot be started.
            let builder = thread::Builder::new().name("backup".into());
            builder.spawn_scoped(scope, run).ok();
        }
        run();
    });
    failure.into_inner().map_or(Ok(()), Err)
}

pub(crate) fn for_each<T: Sync>(items: &[T], work: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    for_each_with(items, |(): &mut (), item| work(item))
}

/// Passes `consume` a function that returns the result of `fetch` for each item in turn. Up to
/// `ahead` items are fetched in advance, each on its own thread.
pub(crate) fn prefetch<T: Sync, R: Send, V>(
    ahead: usize,
    items: &[T],
    fetch: impl Fn(&T) -> R + Sync,
    consume: impl FnOnce(&mut dyn FnMut() -> Option<R>) -> V,
) -> V {
    let fetch = &fetch;
    thread::scope(|scope| {
        let lanes = Vec::from_iter((0..ahead.min(items.len())).map(|lane| {
            let (sender, receiver) = sync_channel(0);
            let run = move || {
                for item in items.iter().skip(lane).step_by(ahead) {
                    if sender.send(fetch(item)).is_err() {
                        break;
                    }
                }
            };
            let builder = thread::Builder::new().name("backup".into());
            builder.spawn_scoped(scope, run).ok();
            receiver
        }));
        let mut turns = items.iter().zip(lanes.iter().cycle());
        // The calling thread does the share of a thread that cannot be started.
        consume(&mut || {
            let (item, lane) = turns.next()?;
            Some(lane.recv().unwrap_or_else(|_| fetch(item)))
        })
    })
}

/// Lets at most [`WORKERS`] of many threads compute at once.
#[derive(Default)]
pub(crate) struct Cpus {
    busy: Mutex<usize>,
    freed: Condvar,
}

pub(crate) struct Cpu<'a>(&'a Cpus);

impl Cpus {
    pub(crate) fn take(&self) -> Cpu<'_> {
        let waited = (self.freed).wait_while(locked(&self.busy), |busy| *busy >= WORKERS);
        *waited.unwrap_or_else(PoisonError::into_inner) += 1;
        Cpu(self)
    }
}

impl Drop for Cpu<'_> {
    fn drop(&mut self) {
        *locked(&self.0.busy) -= 1;
        self.0.freed.notify_one();
    }
}

/// A worker's panic reaches the caller when the loop ends, so poisoning adds nothing.
pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn unlocked<T>(mutex: Mutex<T>) -> T {
    mutex.into_inner().unwrap_or_else(PoisonError::into_inner)
}
