//! The cluster's steady time, by which stored data ages even if the date jumps.

use api::units::Millis;
use serde::{Deserialize, Serialize};

use crate::records::{Feature, State};

/// 1 January 2025. An earlier date comes from a hardware clock that was reset.
pub const EARLIEST: Millis = Millis(1_735_689_600_000);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Clock {
    /// Starts at the date, so that the dates of records from earlier levels can be compared.
    pub(crate) steady: Millis,
    /// The date of the last tick.
    pub(crate) ticked_at: Millis,
    /// The size of the largest recent jump, and its steady time.
    pub(crate) jump: (u64, Millis),
}

impl State {
    /// A time that never goes back, and to which a jump of the date adds at most two minutes. It
    /// advances only while the cluster runs and has a site, a schedule or something that expires.
    pub fn steady_time(&self) -> Millis {
        self.clock.unwrap_or_default().steady
    }

    /// By how much a recent date on storage may seem too old to a host whose clock shows `now`.
    pub fn date_error_ms(&self, now: Millis) -> u64 {
        let error = |it: Clock| now.0.abs_diff(it.ticked_at.0).saturating_add(it.jump.0);
        self.clock.map_or(0, error)
    }

    /// The length of a wait. It counts both ways, so that a start in the future cannot block.
    pub(crate) fn waited_ms(&self, since: Millis, now: Millis) -> u64 {
        match self.has(Feature::SteadyClock) {
            true => now.0.abs_diff(since.0),
            false => now.0.saturating_sub(since.0),
        }
    }
}
