//! Lets a reconciler skip the rounds that a change elsewhere in the state has woken.

use std::sync::Mutex;
use std::time::Duration;

use hostd_sys::lock;
use tokio::time::Instant;

use super::IDLE;

/// The input of the last round, if that round left nothing to do. It expires, so that the timed
/// repair also runs in a busy cluster.
#[derive(Debug)]
pub(super) struct Settled<T>(Mutex<Option<(T, Instant)>>);

impl<T> Default for Settled<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: PartialEq> Settled<T> {
    /// How long a round with this input can wait. `None` means that it must run now.
    pub(super) fn remaining(&self, input: &T) -> Option<Duration> {
        let (mut last, now) = (lock(&self.0), Instant::now());
        last.take_if(|(old, until)| *old != *input || *until <= now);
        Some(last.as_ref()?.1 - now)
    }

    pub(super) fn record(&self, input: T) {
        self.record_for(input, IDLE);
    }

    pub(super) fn record_for(&self, input: T, period: Duration) {
        *lock(&self.0) = Some((input, Instant::now() + period));
    }
}
