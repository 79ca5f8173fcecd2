//! Waits for a condition by polling it.

use std::panic::Location;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::time::Instant;

/// How long a test waits for anything. Only a failing test takes this long.
pub const TIMEOUT: Duration = Duration::from_secs(90);
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The pauses between attempts.
struct Schedule {
    deadline: Instant,
    attempt_began: Instant,
}

impl Schedule {
    fn new(limit: Duration) -> Self {
        let now = Instant::now();
        Self {
            deadline: now + limit,
            attempt_began: now,
        }
    }

    /// The pause after a failed attempt, or `None` after the deadline. It is a multiple of the
    /// attempt's duration, so that polling leaves most of the CPU to the code under test.
    fn next(&mut self) -> Option<Duration> {
        let now = Instant::now();
        let pause = ((now - self.attempt_began) * 4).clamp(PAUSE_MIN, PAUSE_MAX);
        self.attempt_began = now + pause;
        (now < self.deadline).then_some(pause)
    }
}

/// Repeats `attempt` until it succeeds. Returns its last error after [`TIMEOUT`].
pub async fn retry<T>(attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    retry_within("the attempt succeeds", TIMEOUT, attempt).await
}

/// Like [`retry`], with another time limit. A long wait prints what it is waiting for.
pub async fn retry_within<T>(
    what: &str,
    limit: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let (mut schedule, mut reported) = (Schedule::new(limit), Instant::now());
    loop {
        let result = attempt().await;
        let (Err(error), Some(pause)) = (&result, schedule.next()) else {
            return result.with_context(|| format!("waiting until {what}"));
        };
        if reported.elapsed() > limit / 10 {
            println!("still waiting until {what}: {error:#}");
            reported = Instant::now();
        }
        tokio::time::sleep(pause).await;
    }
}

/// Waits until `condition` holds. Panics after [`TIMEOUT`].
#[track_caller]
pub fn until(mut condition: impl AsyncFnMut() -> bool) -> impl Future<Output = ()> {
    let caller = Location::caller();
    let attempt = async move || {
        ensure!(condition().await, "it is false at {caller}");
        Ok(())
    };
    async move { (retry_within("the condition holds", TIMEOUT, attempt).await).unwrap() }
}

/// Blocks until `condition` holds, and returns whether it did within [`TIMEOUT`].
#[must_use]
pub fn eventually(condition: impl FnMut() -> bool) -> bool {
    within(TIMEOUT, condition)
}

/// Like [`eventually`], with another time limit.
#[must_use]
pub fn within(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let mut schedule = Schedule::new(limit);
    while !condition() {
        match schedule.next() {
            Some(pause) => std::thread::sleep(pause),
            None => return false,
        }
    }
    true
}

/// Blocks until `find` returns a value. Panics after [`TIMEOUT`].
#[track_caller]
pub fn wait_for<T>(mut find: impl FnMut() -> Option<T>) -> T {
    let mut found = None;
    let _ = eventually(|| {
        found = find();
        found.is_some()
    });
    found.expect("timed out")
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_attempt_is_repeated_less_often_and_its_last_error_is_returned() {
        let (began, mut attempts) = (Instant::now(), 0);
        let attempt = async || -> Result<()> {
            tokio::time::sleep(Duration::from_millis(50)).await;
            attempts += 1;
            bail!("attempt {attempts}")
        };
        let result = retry_within("it works", Duration::from_secs(1), attempt).await;
        let error = format!("{:#}", result.unwrap_err());
        assert_eq!(error, "waiting until it works: attempt 5");
        assert_eq!(began.elapsed(), Duration::from_millis(1050));
    }

    #[test]
    fn a_blocking_wait_reports_whether_the_condition_held() {
        let mut attempts = 0..;
        assert_eq!(wait_for(|| attempts.next().filter(|it| *it == 2)), 2);
        assert!(!within(PAUSE_MIN, || false));
    }
}
