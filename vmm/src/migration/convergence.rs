//! Sets the throttle from the measured rates, and decides after each pre-copy round whether to
//! continue, switch over or give up.

use std::time::Duration;

use super::MigrationError;

/// The throttle aims at a guest that dirties this many bytes for each byte that is sent.
const RATIO_GOAL: f64 = 0.5;
/// Between these ratios, the throttle stays as it is.
const RATIO_LOW: f64 = 0.25;
const RATIO_HIGH: f64 = 0.75;
const THROTTLE_MAX: u8 = 99;
/// The lowest throttle after so many rounds without progress. It ends the migration of a guest
/// whose bursts evade the measurement.
const THROTTLE_FLOORS: [u8; 8] = [0, 30, 50, 70, 85, 93, 97, THROTTLE_MAX];
/// Rounds without progress at the last floor before the migration fails.
const ROUNDS_AT_FULL_THROTTLE: usize = 8;
/// This little takes about as long as the device state, so another round gains nothing.
const NEGLIGIBLE_BYTES: u64 = 64 << 10;
/// A backlog this small that meets the downtime target is not worth a final phase.
const QUIET_BYTES: u64 = 256 << 10;
/// Rounds without progress that are excused, because they filled the page cache or met a burst of
/// a quiet guest.
const SPARE_ROUNDS: u8 = 6;
/// At full throttle, the time of a round this small is the latency of a busy host or link. More
/// rounds cannot reduce it, and each one stops the guest for as long as the switch-over would.
const LATENCY_BOUND_BYTES: u64 = 1 << 20;
/// The final phase aims at a last round of this length, and ends after stalling for this long.
const LAST_ROUND_GOAL: Duration = Duration::from_micros(1500);
const FINAL_PHASE_MAX: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    Continue,
    /// The backlog meets the downtime target. The next rounds throttle briefly to shrink it further.
    FinalPhase,
    SwitchOver,
}

/// A completed round. Sizes are in bytes after delta encoding.
#[derive(Debug, Clone, Copy)]
pub struct Round {
    pub copied: u64,
    /// The part of `copied` that was not in the page cache yet, and may be deltas next time.
    pub missed: u64,
    pub took: Duration,
    /// The estimated backlog that the round left behind.
    pub dirty: u64,
    /// That backlog in whole pages and blocks.
    pub dirty_unencoded: u64,
}

pub struct Convergence {
    target: Duration,
    goal: Duration,
    /// The smallest backlog that counted as progress. Comparing with the best round instead of the
    /// previous one bounds the number of rounds even if the dirty rate oscillates.
    best: u64,
    /// Rounds without progress since then.
    setbacks: usize,
    spare_rounds: u8,
    /// The throttle that the measured rates call for.
    measured: u8,
    peak: u8,
    was_sampled: bool,
    /// How long the final phase has stalled, once it has begun.
    final_phase: Option<Duration>,
}

impl Convergence {
    pub fn new(target: Duration) -> Self {
        Self {
            target,
            goal: LAST_ROUND_GOAL.min(target / 2),
            best: u64::MAX,
            setbacks: 0,
            spare_rounds: SPARE_ROUNDS,
            measured: 0,
            peak: 0,
            was_sampled: false,
            final_phase: None,
        }
    }

    /// Takes the round trip of the idle link, since no throttle makes a round much shorter.
    pub fn set_round_trip(&mut self, round_trip: Duration) {
        let goal = LAST_ROUND_GOAL.max(round_trip.saturating_mul(2));
        self.goal = goal.min(self.target / 2);
    }

    pub fn throttle_percent(&self) -> u8 {
        let floor = THROTTLE_FLOORS[self.setbacks.min(THROTTLE_FLOORS.len() - 1)];
        self.measured.max(floor)
    }

    /// The highest throttle that was needed to meet the downtime target.
    pub fn peak_percent(&self) -> u8 {
        self.peak
    }

    /// Forgets the best round after an interruption in which a backlog has built up.
    pub fn restart(&mut self) {
        self.best = u64::MAX;
    }

    /// Adjusts the throttle within a long round, to the bytes of one interval.
    pub fn sample(&mut self, copied: u64, dirtied: u64) {
        self.adjust(copied, dirtied);
        self.peak = self.peak.max(self.throttle_percent());
        self.was_sampled = true;
    }

    fn adjust(&mut self, copied: u64, dirtied: u64) {
        let ratio = dirtied as f64 / copied.max(1) as f64;
        if !(RATIO_LOW..=RATIO_HIGH).contains(&ratio) {
            // One noisy interval must not change the guest's speed by much.
            self.scale_run_time((RATIO_GOAL / ratio).clamp(0.25, 2.0));
        }
    }

    fn scale_run_time(&mut self, factor: f64) {
        let running = f64::from(100 - self.throttle_percent()) * factor;
        self.measured = (100.0 - running).round().clamp(0.0, THROTTLE_MAX.into()) as u8;
    }

    /// Judges a round, and sets the throttle for the next.
    pub fn decide(&mut self, round: Round) -> Result<Decision, MigrationError> {
        let (copied, took, dirty) = (round.copied, round.took, round.dirty);
        let was_sampled = std::mem::take(&mut self.was_sampled);
        if round.dirty_unencoded <= NEGLIGIBLE_BYTES {
            return Ok(Decision::SwitchOver);
        }
        let predicted = took.mul_f64(dirty as f64 / copied.max(NEGLIGIBLE_BYTES) as f64);
        // Half of the target is reserved for device state, locks and the supervisors' decision.
        let meets_target = predicted <= self.target / 2;
        // The target is an upper bound: rounds continue for as long as they shorten the pause.
        if dirty <= self.best / 4 * 3 {
            self.measured = self.throttle_percent();
            (self.best, self.setbacks) = (dirty, 0);
            if !was_sampled && !meets_target && dirty < copied / 2 {
                self.adjust(copied, dirty);
            }
            return Ok(Decision::Continue);
        }
        let is_full_throttle = self.throttle_percent() == THROTTLE_MAX;
        let is_last_resort = predicted <= self.target || dirty <= LATENCY_BOUND_BYTES;
        if predicted <= self.goal || (is_full_throttle && is_last_resort) {
            return Ok(Decision::SwitchOver);
        }
        let is_burst = self.best <= NEGLIGIBLE_BYTES && dirty > self.best / 2 * 3;
        if self.spare_rounds > 0 && (is_burst || round.missed > copied / 2) {
            self.spare_rounds -= 1;
            return Ok(Decision::Continue);
        }
        // A quiet guest rewrites the same data however slowly it runs, so throttling gains nothing.
        if dirty <= NEGLIGIBLE_BYTES || (meets_target && dirty <= QUIET_BYTES) {
            return Ok(Decision::SwitchOver);
        }
        if dirty <= copied / 2 {
            // The backlog of a burst is draining without help.
            return Ok(Decision::Continue);
        }
        if meets_target {
            return Ok(self.continue_final_phase(took));
        }
        if !was_sampled {
            self.adjust(copied, dirty);
        }
        self.setbacks += 1;
        self.peak = self.peak.max(self.throttle_percent());
        if self.setbacks >= THROTTLE_FLOORS.len() + ROUNDS_AT_FULL_THROTTLE {
            return Err(MigrationError::NotConverging {
                bytes: dirty,
                predicted_ms: super::micros(predicted) / 1000,
            });
        }
        Ok(Decision::Continue)
    }

    fn continue_final_phase(&mut self, took: Duration) -> Decision {
        let stalled = self.final_phase.unwrap_or_default() + took;
        let has_begun = self.final_phase.replace(stalled).is_some();
        if stalled >= FINAL_PHASE_MAX {
            return Decision::SwitchOver;
        }
        if !has_begun {
            return Decision::FinalPhase;
        }
        self.scale_run_time(1.0 / 3.0);
        Decision::Continue
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vcpu_throttle::{hold_time, run_time};

    const TARGET: Duration = Duration::from_millis(100);
    const ROUND_TRIP: Duration = Duration::from_micros(500);

    /// A round without deltas.
    fn plain(copied: u64, took: Duration, dirty: u64) -> Round {
        Round {
            copied,
            missed: 0,
            took,
            dirty,
            dirty_unencoded: dirty,
        }
    }

    /// A round at 2 MB/s that leaves 512 KiB of pages behind. The encoded sizes are in KiB.
    fn slow(copied: u64, missed: u64, dirty: u64) -> Round {
        Round {
            copied: copied << 10,
            missed: missed << 10,
            took: Duration::from_millis(60 + copied / 2),
            dirty: dirty << 10,
            dirty_unencoded: 512 << 10,
        }
    }

    /// Times are in seconds.
    #[derive(Debug)]
    struct Outcome {
        /// The last transfer.
        pause: f64,
        /// The pause or a hold of the throttle, whichever is longer.
        longest_stop: f64,
        throttled_for: f64,
        peak: u8,
    }

    /// Migrates 4 GB over 1 GB/s. `dirty_rate` gives the unthrottled bytes per second in each round,
    /// which go to a working set of the given size.
    fn simulate_with(
        working_set: f64,
        dirty_rate: impl Fn(u32) -> f64,
    ) -> Result<Outcome, MigrationError> {
        let mut convergence = Convergence::new(TARGET);
        let (mut backlog, mut longest_hold, mut throttled_for) = (4e9, 0.0f64, 0.0);
        for round in 0..100 {
            let took = backlog / 1e9 + ROUND_TRIP.as_secs_f64();
            let percent = u32::from(convergence.throttle_percent());
            if percent > 0 {
                let overhead = Duration::from_micros(8);
                let hold = hold_time(percent, run_time(percent, overhead) + overhead);
                longest_hold = longest_hold.max(hold.as_secs_f64());
                throttled_for += took;
            }
            let share = 1.0 - f64::from(percent) / 100.0;
            let dirty = (dirty_rate(round) * share * took).min(working_set);
            let took = Duration::from_secs_f64(took);
            let decision = convergence.decide(plain(backlog as u64, took, dirty as u64))?;
            if decision == Decision::SwitchOver {
                return Ok(Outcome {
                    pause: dirty / 1e9,
                    longest_stop: longest_hold.max(dirty / 1e9),
                    throttled_for,
                    peak: convergence.peak_percent(),
                });
            }
            backlog = dirty;
        }
        panic!("the rounds do not end");
    }

    fn simulate(dirty_rate: impl Fn(u32) -> f64) -> Result<Outcome, MigrationError> {
        simulate_with(1e9, dirty_rate)
    }

    #[test]
    fn a_guest_slower_than_the_link_pauses_far_below_the_target_without_throttling() {
        for rate in [0.0, 16e6, 5e8] {
            let it = simulate(|_| rate).unwrap();
            assert!(it.pause < 0.002 && it.throttled_for == 0.0, "{it:?}");
        }
    }

    #[test]
    fn a_quiet_guest_on_a_slow_link_is_not_throttled_while_the_cache_fills_or_after_a_burst() {
        let mut convergence = Convergence::new(TARGET);
        let rounds = [
            slow(65_536, 0, 512),
            slow(512, 512, 512),
            slow(32, 0, 32),
            slow(32, 0, 300),
            slow(300, 270, 300),
        ];
        for round in rounds {
            assert_eq!(convergence.decide(round).unwrap(), Decision::Continue);
            assert_eq!(convergence.throttle_percent(), 0);
        }
        let last = convergence.decide(slow(32, 0, 32)).unwrap();
        assert_eq!(
            (last, convergence.peak_percent()),
            (Decision::SwitchOver, 0)
        );
    }

    #[test]
    fn a_guest_that_always_misses_the_cache_is_throttled() {
        let mut convergence = Convergence::new(TARGET);
        for _ in 0..SPARE_ROUNDS + 2 {
            convergence.decide(slow(512, 512, 512)).unwrap();
        }
        assert!(convergence.throttle_percent() > 0);
    }

    #[test]
    fn a_faster_guest_is_throttled_only_as_far_as_needed() {
        for (rate, expected) in [(1e9, 50), (2e9, 75), (2e10, 97)] {
            let it = simulate(|_| rate).unwrap();
            assert!(it.longest_stop < 0.003, "{rate}: {it:?}");
            assert_eq!(it.peak, expected, "{rate}: {it:?}");
        }
    }

    #[test]
    fn a_working_set_within_the_target_is_shrunk_by_a_short_final_phase() {
        for rate in [1e9, 4e9, 1e10] {
            let it = simulate_with(45e6, |_| rate).unwrap();
            assert!(it.longest_stop < 0.002, "{rate}: {it:?}");
            assert!(it.throttled_for < 0.5 && it.peak == 0, "{rate}: {it:?}");
        }
        let unaffected = simulate_with(45e6, |_| 1e12).unwrap();
        assert!(unaffected.pause <= 0.05 && unaffected.throttled_for < 0.5);
    }

    #[test]
    fn the_throttle_follows_the_measured_rates_in_both_directions() {
        let mut convergence = Convergence::new(TARGET);
        let mut settle = |rate: u64| {
            for _ in 0..6 {
                let running = 100 - u64::from(convergence.throttle_percent());
                convergence.sample(1000, rate * running / 100);
            }
            convergence.throttle_percent()
        };
        assert_eq!([5000, 1000, 100].map(&mut settle), [90, 60, 0]);
        assert_eq!(convergence.peak_percent(), 90);
    }

    #[test]
    fn a_small_backlog_on_a_slow_host_switches_over_at_full_throttle() {
        let mut convergence = Convergence::new(TARGET);
        let (backlog, latency) = (356_352, Duration::from_millis(1300));
        let round = plain(backlog, latency, backlog);
        while convergence.decide(round).unwrap() == Decision::Continue {}
        assert_eq!(convergence.throttle_percent(), 99);
    }

    #[test]
    fn the_latency_of_a_long_link_causes_no_throttling() {
        let (backlog, latency) = (356_352, Duration::from_millis(20));
        let mut convergence = Convergence::new(TARGET);
        convergence.set_round_trip(latency);
        let round = plain(backlog, latency, backlog);
        let decisions = [(); 2].map(|()| convergence.decide(round).unwrap());
        assert_eq!(decisions, [Decision::Continue, Decision::SwitchOver]);
        assert_eq!(convergence.throttle_percent(), 0);
    }

    #[test]
    fn an_oscillating_guest_converges_and_a_hopeless_one_fails() {
        let it = simulate(|round| [3e8, 5e9][round as usize % 2]).unwrap();
        assert!(it.pause <= 0.05, "{it:?}");
        let error = simulate(|_| 1e12).unwrap_err();
        assert!(matches!(error, MigrationError::NotConverging { .. }));
    }
}
