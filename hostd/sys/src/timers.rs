//! The periods of background work, which tests can shorten.
//!
//! A period is the time between two passes, polls or attempts, so a shorter one only costs CPU time.
//! Timeouts, leases and grace times are promises, and must not go through this module. The only
//! exception is the wait for a guest's shutdown where nothing is lost when it ends.

use std::cell::Cell;
use std::time::Duration;

/// Shorter periods would keep an idle daemon busy.
const PERIOD_MIN: Duration = Duration::from_secs(1);

thread_local! {
    static SPEED_UP: Cell<u32> = const { Cell::new(1) };
}

/// Divides the periods of the current thread by `factor`. The development cluster calls this on
/// each thread of a host.
pub fn speed_up(factor: u32) {
    SPEED_UP.set(factor.max(1));
}

/// How long a period of this nominal length lasts.
pub fn period(length: Duration) -> Duration {
    (length / SPEED_UP.get()).max(length.min(PERIOD_MIN))
}

/// Sleeps for one [`period`].
pub fn pause(length: Duration) -> tokio::time::Sleep {
    tokio::time::sleep(period(length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_periods_of_this_thread_are_shortened() {
        let periods =
            || [250, 5000, 30_000].map(|it| period(Duration::from_millis(it)).as_millis());
        speed_up(10);
        assert_eq!(periods(), [250, 1000, 3000]);
        let elsewhere = std::thread::spawn(periods).join().unwrap();
        assert_eq!(elsewhere, [250, 5000, 30_000]);
    }
}
