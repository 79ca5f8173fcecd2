//! Coordinates the replicated pool while this host is the leader.

use std::sync::Arc;
use std::time::Duration;

use api::FaultCode;
use api::units::Millis;
use hostd_state::records::pools::replicated::{CephHealth, Desired, Stage};
use hostd_state::transitions::pools::replicated::ReplicationChange;
use hostd_state::{Fault, State};
use hostd_sys::background;
use hostd_sys::fault;
use tokio::time::Instant;
use tracing::{info, warn};

use super::{Replicator, on_thread};
use crate::loops::Pacer;
use crate::storage::replicated::EngineError;

/// The pause between rounds while the pool is changing.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Elections take up to 15 seconds, and monitors need longer after a boot.
const QUORUM_LOST_AFTER: Duration = Duration::from_secs(25);
const INACTIVE_AFTER: Duration = Duration::from_secs(15);
/// The time for a new or recovered pool's monitors to form a quorum.
const QUORUM_WITHIN: Duration = Duration::from_secs(300);
/// The time for a creation or recovery.
const SERVING_WITHIN: Duration = Duration::from_secs(1200);

/// Times on this leader's monotonic clock.
#[derive(Default)]
struct Timers {
    /// The `since` of the current stage, and when this leader first saw that stage.
    stage: Option<(Millis, Instant)>,
    /// Since when the monitors have not answered.
    unreachable: Option<Instant>,
    /// Since when some data has been inactive.
    inactive: Option<Instant>,
}

impl Timers {
    /// Reports inactive data only once that has lasted. When a disk returns, Ceph counts the
    /// seconds in which it reconnects as an outage, which would raise a critical alert.
    fn confirm(&mut self, health: &mut CephHealth, before: Option<&CephHealth>, now: Instant) {
        let since = health.is_inactive.then(|| self.inactive.unwrap_or(now));
        self.inactive = since;
        let was_available = before.is_some_and(|it| it.has_quorum && !it.is_inactive);
        if was_available && since.is_some_and(|it| now - it < INACTIVE_AFTER) {
            (health.is_inactive, health.is_degraded) = (false, true);
        }
    }
}

/// Whether a report is worth a log entry.
fn is_news(old: Option<&CephHealth>, new: &CephHealth) -> bool {
    old.is_none_or(|old| {
        let same_bytes = CephHealth {
            remaining_bytes: old.remaining_bytes,
            peak_bytes: old.peak_bytes,
            ..new.clone()
        };
        *old != same_bytes
            || old.progress() != new.progress()
            || new.peak_bytes > old.peak_bytes.saturating_add(old.peak_bytes / 10)
    })
}

/// Why a creation or recovery has taken too long, if it has.
fn overdue(desired: &Desired, age: Duration, unreachable: Duration) -> Option<Fault> {
    let layout = &desired.layout;
    if layout.stage != Stage::Forming && layout.recovery.is_none() {
        return None;
    }
    let network = "check that the hosts reach each other on TCP ports 3300 and 6800 to 7568, and with their MTU";
    if unreachable.min(age) > QUORUM_WITHIN {
        let cause = "the pool's monitors did not form a quorum";
        return Some(fault(FaultCode::Timeout, cause, network));
    }
    let health = layout.health.as_ref();
    let mut disks = layout.disks.iter();
    let cause = match disks.find(|it| health.and_then(|health| health.used(it.id)).is_none()) {
        Some(it) => format!(
            "disk `{}` of host `{}` did not come online",
            it.disk, it.host_name
        ),
        None => "the pool's disks did not connect to each other".to_owned(),
    };
    (age > SERVING_WITHIN).then(|| fault(FaultCode::Timeout, cause, network))
}

impl Replicator {
    pub(super) async fn lead(self: Arc<Self>, mut pacer: Pacer) {
        let mut timers = Timers::default();
        loop {
            pacer.next().await;
            let pause = match self.current().await {
                Some(desired) => self.coordinate(Arc::new(desired), &mut timers).await,
                None => {
                    timers = Timers::default();
                    self.engine.stop_coordinating();
                    BUSY_INTERVAL
                }
            };
            pacer.pause(pause);
        }
    }

    /// The pool, if this host is the leader. A former leader must not act on an old state.
    async fn current(&self) -> Option<Desired> {
        let has_pool = self.cluster.read(|state| state.replicated_pool().is_some());
        if !has_pool || self.cluster.coordinator() != Some(self.host) {
            return None;
        }
        if let Err(error) = self.cluster.linearizable().await {
            background::failed(&error);
            info!(%error, "the replicated pool's health is not updated without cluster quorum");
            return None;
        }
        // A witness's delegate follows from the state, which may have been old.
        self.cluster.coordinator().filter(|it| *it == self.host)?;
        let desired = self.cluster.read(State::desired_replication);
        desired.filter(|it| !it.is_deleting)
    }

    async fn coordinate(&self, desired: Arc<Desired>, timers: &mut Timers) -> Duration {
        let (started, layout) = (Instant::now(), &desired.layout);
        timers.stage.take_if(|(since, _)| *since != layout.since);
        let (_, stage_seen) = *timers.stage.get_or_insert((layout.since, started));
        let (engine, voters, copy) = (self.engine.clone(), self.voters(), desired.clone());
        let mut changes = Vec::new();
        match on_thread(move || engine.coordinate(&copy, &voters)).await {
            Some(Ok(found)) => {
                if let Some(since) = timers.unreachable.take() {
                    let (outage, round) = (since.elapsed(), started.elapsed());
                    info!(?outage, ?round, "the storage monitors answer again");
                }
                changes = found;
            }
            Some(Err(error @ EngineError::Unreachable(_))) => {
                let outage = timers.unreachable.get_or_insert(started).elapsed();
                let (round, load) = (started.elapsed(), hostd_sys::text("/proc/loadavg"));
                background::failed(&error);
                info!(%error, ?round, ?outage, %load, "could not query the storage monitors");
                let is_lost = outage > QUORUM_LOST_AFTER;
                if is_lost && layout.health != Some(CephHealth::default()) {
                    warn!(%error, "the replicated pool has no quorum");
                    changes.push(ReplicationChange::Health(CephHealth::default()));
                }
            }
            Some(Err(error)) => {
                background::failed(&error);
                warn!(%error, "could not read the replicated pool's state");
            }
            None => {}
        }
        let unreachable = timers.unreachable.map_or(Duration::ZERO, |it| it.elapsed());
        if let Some(fault) = overdue(&desired, stage_seen.elapsed(), unreachable) {
            changes.push(ReplicationChange::TimedOut { fault });
        }
        let mut is_busy = layout.stage != Stage::Serving;
        for mut change in changes {
            if let ReplicationChange::Health(health) = &mut change {
                timers.confirm(health, layout.health.as_ref(), started);
                for host in desired.ended_stops(health, self.cluster.now()) {
                    let ended = ReplicationChange::StopEnded { host };
                    self.report(desired.pool, ended).await;
                }
                if !is_news(layout.health.as_ref(), health) {
                    continue;
                }
            }
            is_busy = true;
            self.report(desired.pool, change).await;
        }
        if is_busy {
            BUSY_INTERVAL
        } else {
            IDLE_INTERVAL
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inactive_data_is_reported_only_if_it_lasts() {
        let (mut timers, start) = (Timers::default(), Instant::now());
        let report = |is_inactive| CephHealth {
            has_quorum: true,
            is_inactive,
            ..CephHealth::default()
        };
        let rounds = [(0, true), (5, false), (20, true), (30, true), (35, true)];
        let reported = rounds.map(|(seconds, is_inactive)| {
            let (mut health, now) = (report(is_inactive), start + Duration::from_secs(seconds));
            timers.confirm(&mut health, Some(&report(false)), now);
            health.is_inactive
        });
        assert_eq!(reported, [false, false, false, false, true]);
    }
}
