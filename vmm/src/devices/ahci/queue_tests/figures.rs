//! Measures what queuing gains on storage with a fixed latency.

use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};
use std::{io, thread};

use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::*;
use crate::disk::{DiskBackend, IoVec};

const LATENCY: Duration = Duration::from_millis(1);
const BLOCK: u32 = 4096;

/// Completes each request after [`LATENCY`], without moving data.
struct Delayed {
    requests: mpsc::Sender<(Instant, u64)>,
    completed: Arc<Mutex<Vec<u64>>>,
    event: EventFd,
}

impl Delayed {
    fn start() -> Self {
        let (requests, queue) = mpsc::channel::<(Instant, u64)>();
        let completed = Arc::<Mutex<Vec<u64>>>::default();
        let event = EventFd::new(EFD_NONBLOCK).unwrap();
        let (tokens, signal) = (completed.clone(), event.try_clone().unwrap());
        thread::spawn(move || {
            for (due, token) in queue {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                tokens.lock().unwrap().push(token);
                signal.write(1).unwrap();
            }
        });
        Self {
            requests,
            completed,
            event,
        }
    }
}

// UNSAFETY: the trait declares `submit` unsafe. This backend never accesses the buffers.
#[allow(unsafe_code)]
impl DiskBackend for Delayed {
    fn size(&self) -> u64 {
        1 << 20
    }

    unsafe fn submit(&mut self, token: u64, _: DiskOp, _: &[IoVec]) -> io::Result<()> {
        let request = (Instant::now() + LATENCY, token);
        self.requests.send(request).map_err(io::Error::other)
    }

    fn commit(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn complete(&mut self, done: &mut dyn FnMut(u64, io::Result<u32>)) {
        for token in self.completed.lock().unwrap().drain(..) {
            done(token, Ok(BLOCK));
        }
    }

    fn wait(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn resize(&mut self, size: u64) -> io::Result<u64> {
        Ok(size)
    }

    fn completion_event(&self) -> &EventFd {
        &self.event
    }
}

/// Keeps `depth` reads in flight for one second, and counts those that complete.
fn reads_per_second(depth: u8) -> u32 {
    let mut driver = QueueDriver::new();
    let backend = Box::new(Delayed::start());
    let SteppedDisk {
        mut ahci, worker, ..
    } = SteppedDisk::over(backend, true, driver.memory.clone());
    ahci.start_worker("disk", worker).unwrap();
    driver.disk.ahci = ahci;
    driver.restart();
    for tag in 0..depth {
        driver.issue(tag, queued(READ, tag, 0, 8), &[(DATA, 4096)]);
    }
    let (started, mut count) = (Instant::now(), 0);
    while started.elapsed() < Duration::from_secs(1) {
        let free = !driver.get(SACT) & (u32::MAX >> (32 - depth));
        if free == 0 {
            thread::sleep(Duration::from_micros(20));
            continue;
        }
        driver.set(SACT, free);
        driver.set(CI, free);
        count += free.count_ones();
    }
    count
}

#[test]
#[ignore = "a measurement"]
fn figures_of_sata_queue_depth() {
    for depth in [1, 32] {
        let mut runs = [depth; 5].map(reads_per_second);
        runs.sort_unstable();
        assert!(runs[0] > 0, "no read completed");
        println!("depth {depth}: median {} reads/s of {runs:?}", runs[2]);
    }
}
