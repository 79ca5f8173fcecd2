//! The cluster's time: this host's clock, unless most hosts' clocks are on one side of it.
//!
//! Readings of the other clocks advance on the monotonic clock, so a jump of this host's clock is
//! outvoted at once. Nothing here sets a clock.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use api::ids::HostId;
use api::units::Millis;
use hostd_sys::lock;

use super::outside;

/// Clocks that differ by at most this agree.
pub const SKEW_MAX_MS: u64 = 2000;

/// The last reading of each other host's clock. Clones share the readings.
#[derive(Debug, Clone, Default)]
pub struct Clocks(Arc<Mutex<BTreeMap<HostId, (Millis, Instant)>>>);

impl Clocks {
    /// Records that another host's clock showed `time` at the instant `at`.
    pub fn record(&self, host: HostId, time: Millis, at: Instant) {
        lock(&self.0).insert(host, (time, at));
    }

    /// Forgets the hosts that have left. An unreachable member keeps its vote.
    pub fn retain(&self, members: &[HostId]) {
        lock(&self.0).retain(|host, _| members.contains(host));
    }

    /// What another host's clock shows now.
    pub fn of(&self, host: HostId) -> Option<Millis> {
        lock(&self.0).get(&host).map(advanced)
    }

    pub(super) fn now(&self) -> Millis {
        let own = outside::now();
        self.correction(own).unwrap_or(own)
    }

    /// The cluster's time, if the other hosts outvote `own`.
    pub(super) fn correction(&self, own: Millis) -> Option<Millis> {
        let mut times: Vec<_> = lock(&self.0).values().map(advanced).collect();
        times.push(own);
        times.retain(|it| *it >= hostd_state::records::clock::EARLIEST);
        times.sort_unstable();
        let upper = *times.get(times.len() / 2)?;
        let median = own.clamp(times[(times.len() - 1) / 2], upper);
        (median.0.abs_diff(own.0) > SKEW_MAX_MS).then_some(median)
    }
}

fn advanced((time, at): &(Millis, Instant)) -> Millis {
    Millis(time.0.saturating_add(at.elapsed().as_millis() as u64))
}
