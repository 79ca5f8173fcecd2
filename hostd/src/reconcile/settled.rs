//! Lets a reconciler skip the rounds that a change elsewhere in the state has woken.

use std::sync::Mutex;
use std::time::Duration;

use hostd_sys::lock;
use tokio::time::Instant;

use super::IDLE;

/// The input of the last round, if that round left nothing to do. It expires, so that the timed
/// repair also runs in a busy cluster.
#[derive(Debug, Default)]
pub(super) struct Settled<T>(Mutex<Option<(T, Instant)>>);

impl<T: PartialEq> Settled<T> {
    /// How long a round with this input can wait. `None` means that it must run now.
    pub(super) fn remaining(&self, input: &T) -> Option<Duration> {
        let mut last = lock(&self.0);
        last.take_if(|(old, at)| *old != *input || at.elapsed() >= IDLE);
        Some(IDLE.saturating_sub(last.as_ref()?.1.elapsed()))
    }

    pub(super) fn record(&self, input: T) {
        *lock(&self.0) = Some((input, Instant::now()));
    }
}
