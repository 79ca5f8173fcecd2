//! Gives each development host its own wall clock, without touching the machine's.
//!
//! The programs that link this crate get its `clock_gettime` instead of the C library's. A thread
//! finds its host's offset through its timer slack, because new threads inherit that value.

// UNSAFETY: only a replacement of the C function also reaches std, jiff and rustls.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use std::{fs, io};

use rustix::thread::{current_timer_slack, set_current_timer_slack};
use rustix::time::{ClockId, Timespec};

/// The timer slack of the first slot, in nanoseconds. Linux's default is 50,000.
const FIRST_SLACK: u64 = 50_001;
const SLOTS: usize = 1 << 14;

static OFFSET_SECONDS: [AtomicI64; SLOTS] = [const { AtomicI64::new(0) }; SLOTS];
static NEXT_SLOT: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// The thread's timer slack, or 0 until it has been read.
    static SLACK: Cell<u64> = const { Cell::new(0) };
}

/// One host's wall clock. Its offset is stored in the file `clock-offset`.
#[derive(Clone)]
pub(crate) struct Clock {
    slot: usize,
    file: PathBuf,
}

impl Clock {
    pub(crate) fn open(dir: &Path) -> Self {
        let (slot, file) = (NEXT_SLOT.fetch_add(1, Relaxed), dir.join("clock-offset"));
        let slot = slot % SLOTS;
        let clock = Self { slot, file };
        OFFSET_SECONDS[slot].store(clock.stored().unwrap_or(0), Relaxed);
        clock
    }

    /// Makes this the clock of the current thread, and of all threads that descend from it.
    pub(crate) fn enter(&self) -> io::Result<()> {
        SLACK.set(FIRST_SLACK + self.slot as u64);
        Ok(set_current_timer_slack(SLACK.get().try_into().ok())?)
    }

    pub(crate) fn shift(&self, seconds: i64) -> io::Result<()> {
        fs::write(&self.file, seconds.to_string())?;
        OFFSET_SECONDS[self.slot].store(seconds, Relaxed);
        Ok(())
    }

    /// Applies the offsets that other programs write to the file.
    pub(crate) async fn follow_file(self) {
        let offset = &OFFSET_SECONDS[self.slot];
        loop {
            // The file is read again if `shift` has run meanwhile.
            let _ = offset.fetch_update(Relaxed, Relaxed, |_| self.stored());
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    fn stored(&self) -> Option<i64> {
        fs::read_to_string(&self.file).ok()?.trim().parse().ok()
    }
}

fn offset_seconds() -> i64 {
    if SLACK.get() == 0 {
        SLACK.set(current_timer_slack().unwrap_or(0));
    }
    let offset = OFFSET_SECONDS.get(SLACK.get().wrapping_sub(FIRST_SLACK) as usize);
    offset.map_or(0, |it| it.load(Relaxed))
}

#[unsafe(no_mangle)]
extern "C" fn clock_gettime(id: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    let (clock, offset) = match id {
        libc::CLOCK_REALTIME => (ClockId::Realtime, offset_seconds()),
        libc::CLOCK_MONOTONIC => (ClockId::Monotonic, 0),
        // SAFETY: the system call has the same contract as this function.
        _ => return unsafe { libc::syscall(libc::SYS_clock_gettime, id, time) } as libc::c_int,
    };
    // rustix calls the kernel without the C library.
    let Timespec { tv_sec, tv_nsec } = rustix::time::clock_gettime(clock);
    // SAFETY: the caller passes a pointer to a writable `timespec`.
    unsafe { ((*time).tv_sec, (*time).tv_nsec) = (tv_sec.saturating_add(offset), tv_nsec) };
    0
}
