//! The steady time, by which stored data ages: the sum of the leader's ticks, each of them capped.
//!
//! The date in a command can jump either way, because one or two hosts cannot outvote a wrong
//! clock. That date therefore never decides a deletion.

use api::units::Millis;
use serde::{Deserialize, Serialize};

use crate::apply::Step;
use crate::state::{Feature, State};

/// 1 January 2025. An earlier date comes from a hardware clock that was reset.
pub const EARLIEST: Millis = Millis(1_735_689_600_000);
pub(crate) const TICK_MS: u64 = 60_000;
/// A longer gap between two ticks is a jump or an outage.
const STEP_MAX_MS: u64 = 2 * TICK_MS;
/// How long a jump is remembered.
const JUMPS_KEEP_MS: u64 = 86_400_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Clock {
    /// Starts at the date, so that the dates of records from earlier levels can be compared.
    steady: Millis,
    /// The date of the last tick.
    ticked_at: Millis,
    /// The size of the largest recent jump, and its steady time.
    jump: (u64, Millis),
}

impl State {
    /// A time that never goes back, and to which a jump of the date adds at most two minutes. It
    /// advances only while the cluster runs and has a site or a backup schedule.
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

fn is_needed(state: &State) -> bool {
    state.sites().next().is_some() || state.backup_schedules().next().is_some()
}

/// Whether the leader has to propose a tick.
pub(crate) fn is_due(state: &State, now: Millis) -> bool {
    is_needed(state) && (state.clock).is_some_and(|it| now.0.abs_diff(it.ticked_at.0) >= TICK_MS)
}

/// Runs after every command. Only the leader's commands are ticks.
pub(crate) fn proceed(step: &mut Step<'_>, is_leaders: bool) {
    let (state, now) = (&mut *step.state, step.at);
    if !state.has(Feature::SteadyClock) {
        return;
    }
    let is_tick = is_leaders && is_needed(state);
    let clock = state.clock.get_or_insert(Clock {
        steady: now,
        ticked_at: now,
        ..Clock::default()
    });
    if is_tick {
        let last = std::mem::replace(&mut clock.ticked_at, now);
        let (gap, passed) = (now.0.abs_diff(last.0), now.0.saturating_sub(last.0));
        clock.steady.0 = clock.steady.0.saturating_add(passed.min(STEP_MAX_MS));
        if gap >= clock.jump.0 || clock.steady.0.abs_diff(clock.jump.1.0) > JUMPS_KEEP_MS {
            clock.jump = (gap, clock.steady);
        }
    }
}
