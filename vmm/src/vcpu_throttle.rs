//! Slows down vCPUs that dirty memory faster than a migration can send it.
//!
//! Each vCPU thread paces itself: a timer ends its slice with a kick, and the thread then sleeps in
//! proportion to the CPU time that it used, less the time that it waited for a CPU or was halted.
//! A mostly halted vCPU therefore stays responsive, and the vCPUs never stop all at once.
#![allow(unsafe_code)] // UNSAFETY: rustix has no POSIX timers, which can signal one thread.

use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use rustix::thread::futex;
use rustix::time::Timespec;
use vmm_sys_util::signal::SIGRTMIN;

/// Slices are sized so that a busy vCPU sleeps about this long at a time.
const HOLD: Duration = Duration::from_micros(500);
const HOLD_MAX: Duration = Duration::from_millis(100);
const RUN_MIN: Duration = Duration::from_micros(20);
const RUN_MAX: Duration = Duration::from_millis(10);

/// The share of time for which busy vCPUs are held, in percent.
#[derive(Default)]
pub struct Throttle(AtomicU32);

impl Throttle {
    /// Ends all holds. Returns whether throttling begins: running vCPUs must then be kicked.
    pub fn set(&self, percent: u8) -> bool {
        let before = self.0.swap(percent.min(99).into(), Ordering::SeqCst);
        if before != 0 {
            // Waking fails only for an invalid address.
            let _ = futex::wake(&self.0, futex::Flags::PRIVATE, i32::MAX as u32);
        }
        before == 0 && percent != 0
    }
}

/// How long a vCPU runs between two holds, if ending a slice costs `overhead`. A shorter slice
/// would be over before the guest has run.
pub fn run_time(percent: u32, overhead: Duration) -> Duration {
    let nominal = HOLD * (100 - percent) / percent;
    nominal.max(overhead * 2).clamp(RUN_MIN, RUN_MAX)
}

/// How long a vCPU is held after it has `used` so much CPU time.
pub fn hold_time(percent: u32, used: Duration) -> Duration {
    HOLD_MAX.min(used * percent / (100 - percent))
}

/// The part of a hold that remains when the vCPU `used` only some of the `elapsed` time.
fn remaining_hold(percent: u32, used: Duration, elapsed: Duration) -> Duration {
    hold_time(percent, used).saturating_sub(elapsed.saturating_sub(used))
}

/// One vCPU thread's part. It stays on the thread that first uses it.
#[derive(Default)]
pub struct Pacer {
    timer: Option<io::Result<Timer>>,
    slice: Option<Slice>,
    /// The average CPU time by which slices have overrun.
    overhead: Duration,
}

struct Slice {
    length: Duration,
    /// When the previous hold was over. The thread may have got a CPU much later.
    released: Instant,
    ends: Instant,
    cpu_time: Duration,
}

impl Pacer {
    /// Holds the thread if its slice is over, and starts the next. Called before each `KVM_RUN`,
    /// after `immediate_exit` was cleared. A kick or a change of the throttle ends the hold.
    pub fn pace(&mut self, throttle: &Throttle) {
        let percent = throttle.0.load(Ordering::SeqCst);
        if percent == 0 {
            self.slice = None;
            return;
        }
        let now = Instant::now();
        let mut released = now;
        if let Some(slice) = &self.slice {
            if now < slice.ends {
                return;
            }
            let used = cpu_time().saturating_sub(slice.cpu_time);
            let overrun = used.saturating_sub(slice.length).min(RUN_MAX);
            self.overhead = (self.overhead * 7 + overrun) / 8;
            let hold = remaining_hold(percent, used, now - slice.released);
            if !hold.is_zero() {
                let timeout = Timespec {
                    tv_sec: 0,
                    tv_nsec: hold.subsec_nanos().into(),
                };
                // Every result means that the hold is over.
                let _ = futex::wait(&throttle.0, futex::Flags::PRIVATE, percent, Some(&timeout));
                released = Instant::now().min(now + hold);
            }
        }
        let timer = self.timer.get_or_insert_with(|| {
            Timer::new().inspect_err(|error| eprintln!("vmm: could not throttle a vCPU: {error}"))
        });
        let (length, cpu_time) = (run_time(percent, self.overhead), cpu_time());
        // Set before the timer, so that the kick finds the slice over.
        self.slice = Some(Slice {
            length,
            released,
            ends: Instant::now() + length,
            cpu_time,
        });
        if let Ok(timer) = timer {
            timer.kick_after(length);
        }
    }
}

/// Through libc, because rustix looks for the vDSO with a system call that vCPUs may not make.
fn cpu_time() -> Duration {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the call writes only to `time`, and Linux always has this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Sends the kick signal to the thread that created it.
struct Timer(libc::timer_t);

impl Timer {
    fn new() -> io::Result<Self> {
        // SAFETY: `sigevent` is plain data, for which zeros are valid.
        let mut event: libc::sigevent = unsafe { std::mem::zeroed() };
        event.sigev_notify = libc::SIGEV_THREAD_ID;
        event.sigev_signo = SIGRTMIN();
        event.sigev_notify_thread_id = rustix::thread::gettid().as_raw_nonzero().get();
        let mut timer = std::ptr::null_mut();
        // SAFETY: both pointers refer to locals that outlive the call.
        match unsafe { libc::timer_create(libc::CLOCK_MONOTONIC, &mut event, &mut timer) } {
            0 => Ok(Self(timer)),
            _ => Err(io::Error::last_os_error()),
        }
    }

    fn kick_after(&self, delay: Duration) {
        let time = |tv_nsec| libc::timespec { tv_sec: 0, tv_nsec };
        let once = libc::itimerspec {
            it_interval: time(0),
            it_value: time(delay.subsec_nanos().into()),
        };
        // SAFETY: the timer exists until `self` is dropped, and `once` outlives the call. It fails
        // only for an invalid timer or time.
        unsafe { libc::timer_settime(self.0, 0, &once, std::ptr::null_mut()) };
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        // SAFETY: the timer was created by `new` and is not used again.
        unsafe { libc::timer_delete(self.0) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vcpus_are_held_for_the_requested_share_in_short_slices() {
        let overhead = Duration::from_micros(8);
        for percent in 1..=99 {
            let ran = run_time(percent, overhead) + overhead;
            let held = hold_time(percent, ran);
            let share = held.div_duration_f64(held + ran) * 100.0;
            assert_eq!(share.round(), f64::from(percent));
            let longest = if percent <= 97 { 1 } else { 3 };
            assert!(held < Duration::from_millis(longest), "{percent}: {held:?}");
        }
    }

    #[test]
    fn time_spent_waiting_for_a_cpu_counts_towards_the_hold() {
        let ms = Duration::from_millis;
        let holds = [1, 3, 4, 50].map(|elapsed| remaining_hold(75, ms(1), ms(elapsed)));
        assert_eq!(holds, [3, 1, 0, 0].map(ms));
    }

    #[test]
    fn a_busy_thread_under_the_vcpu_filter_gets_only_its_share() {
        let spin = || {
            vmm_sys_util::signal::block_signal(SIGRTMIN()).unwrap();
            crate::seccomp::apply(crate::seccomp::ThreadKind::Vcpu).unwrap();
            let (throttle, mut pacer) = (Throttle::default(), Pacer::default());
            assert!(throttle.set(90));
            let (started, before) = (Instant::now(), cpu_time());
            while started.elapsed() < Duration::from_millis(200) {
                pacer.pace(&throttle);
            }
            (cpu_time() - before).div_duration_f64(started.elapsed())
        };
        let share = std::thread::spawn(spin).join().unwrap();
        assert!(share < 0.25, "{share}");
    }

    #[test]
    fn a_guest_on_a_slow_host_still_gets_to_run() {
        let overhead = Duration::from_millis(1);
        assert!(run_time(99, overhead) > overhead);
        assert!(hold_time(99, 3 * overhead) <= HOLD_MAX);
    }
}
