//! Adaptive polling: a disk's thread stays awake briefly while events follow each other closely.
//!
//! A request at queue depth 1 otherwise wakes the thread twice, which on fast storage takes as long
//! as the request itself. An idle disk, or one with slow storage, does not poll.

use std::io;
use std::time::{Duration, Instant};

use super::wait::Waiter;

/// The longest time to poll for one event.
const WINDOW_MAX: Duration = Duration::from_micros(32);

/// Decides how long to poll, from how long the previous waits took.
#[derive(Debug, Clone)]
pub(crate) struct Polling {
    window: Duration,
    window_max: Duration,
}

impl Polling {
    /// Never polls on a single CPU, where that would delay the event itself.
    pub(crate) fn for_this_host() -> Self {
        let has_cpus = rustix::thread::sched_getaffinity(None).is_ok_and(|cpus| cpus.count() > 1);
        Self::up_to(if has_cpus { WINDOW_MAX } else { Duration::ZERO })
    }

    fn up_to(window_max: Duration) -> Self {
        let window = Duration::ZERO;
        Self { window, window_max }
    }

    /// Like [`Waiter::wait`]. Leaves the events in [`Waiter::token`], and returns whether polling
    /// found them.
    pub(crate) fn wait(&mut self, waiter: &mut Waiter) -> io::Result<bool> {
        if self.window_max.is_zero() {
            return waiter.wait().map(|_| false);
        }
        let started = Instant::now();
        while started.elapsed() < self.window {
            if waiter.look()?.next().is_some() {
                return Ok(true);
            }
        }
        waiter.wait().map(drop)?;
        self.missed(started.elapsed());
        Ok(false)
    }

    /// Grows the window if a longer one would have found the event, and else shrinks it.
    fn missed(&mut self, waited: Duration) {
        let smallest = self.window_max / 8;
        self.window = match waited <= self.window_max {
            true => (self.window * 2).clamp(smallest, self.window_max),
            false if self.window > smallest => self.window / 2,
            false => Duration::ZERO,
        };
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

    use super::*;
    use crate::devices::common::wait::Trigger;

    fn watched() -> (EventFd, Waiter) {
        let (event, waiter) = (EventFd::new(EFD_NONBLOCK).unwrap(), Waiter::new().unwrap());
        waiter.add(&event, 7, Trigger::Edge).unwrap();
        (event, waiter)
    }

    #[test]
    fn the_window_grows_with_short_waits_and_closes_with_long_ones() {
        let mut polling = Polling::up_to(WINDOW_MAX);
        let windows = [20, 20, 20, 20, 30, 900, 900, 900, 900, 900].map(|waited| {
            polling.missed(Duration::from_micros(waited));
            polling.window.as_micros()
        });
        assert_eq!(windows, [4, 8, 16, 32, 32, 16, 8, 4, 0, 0]);
    }

    #[test]
    fn each_event_is_reported_once_with_and_without_polling() {
        for (window_max, polled) in [(0, [false, false]), (600, [false, true])] {
            let (event, mut waiter) = watched();
            let mut polling = Polling::up_to(Duration::from_secs(window_max));
            let mut tokens = Vec::new();
            let found = polled.map(|_| {
                event.write(1).unwrap();
                let found = polling.wait(&mut waiter).unwrap();
                tokens.extend((0..).map_while(|index| waiter.token(index)));
                found
            });
            assert_eq!((found, tokens), (polled, vec![7, 7]));
        }
    }

    /// A busy thread stands for a vCPU that submits a request 5 µs after the previous answer.
    #[test]
    #[ignore = "a measurement"]
    fn figures_of_disk_polling() {
        const REQUESTS: u32 = 20_000;
        for window_max in [Duration::ZERO, WINDOW_MAX].repeat(5) {
            let ((kick, mut waiter), answered) = (watched(), AtomicU32::new(0));
            let mut polling = Polling::up_to(window_max);
            let (started, mut polled) = (Instant::now(), 0);
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    for request in 0..REQUESTS {
                        let thinking = Instant::now();
                        while thinking.elapsed() < Duration::from_micros(5) {}
                        kick.write(1).unwrap();
                        while answered.load(Ordering::Acquire) == request {
                            std::thread::yield_now();
                        }
                    }
                });
                for _ in 0..REQUESTS {
                    polled += u32::from(polling.wait(&mut waiter).unwrap());
                    answered.fetch_add(1, Ordering::Release);
                }
            });
            let each = started.elapsed() / REQUESTS;
            println!("up to {window_max:?}: {each:?} per request, {polled} of {REQUESTS} polled");
        }
    }
}
