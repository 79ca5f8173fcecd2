//! Advances the steady time, by which stored data ages: the sum of the leader's capped ticks.
//!
//! The date in a command can jump either way, because one or two hosts cannot outvote a wrong
//! clock. That date therefore never decides a deletion.

use api::units::Millis;

use crate::records::clock::Clock;
use crate::records::schedules::Deadline;
use crate::records::{Feature, State};
use crate::transitions::Step;

pub(crate) const TICK_MS: u64 = 60_000;
/// A longer gap between two ticks is a jump or an outage.
const STEP_MAX_MS: u64 = 2 * TICK_MS;
/// How long a jump is remembered.
const JUMPS_KEEP_MS: u64 = 86_400_000;

fn is_needed(state: &State) -> bool {
    state.sites().next().is_some()
        || state.backup_schedules().next().is_some()
        || (state.configuration_schedule()).is_some_and(|it| !it.spared_until.is_empty())
        || !state.schedules.is_empty()
        || !state.usage.expiring.is_empty()
        || !state.trash.entries.is_empty()
        || super::vms::windows::needs_clock(state)
}

/// The moment `ms` after the command. It includes the time that the next tick will count.
pub(crate) fn deadline(step: &Step<'_>, ms: u64) -> Deadline {
    let clock = step.state.clock.unwrap_or_default();
    let uncounted = (step.at.0.saturating_sub(clock.ticked_at.0)).min(STEP_MAX_MS);
    Deadline {
        date: Millis(step.at.0.saturating_add(ms)),
        steady: Millis(clock.steady.0.saturating_add(uncounted + ms)),
    }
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
