//! Reads the other hosts' clocks for [`crate::cluster::clocks`], and reports wrong clocks.
//! A reading also says whether the host fails to store VM definitions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::FaultCode;
use api::events::Noun;
use api::ids::HostId;
use api::monitoring::Alert;
use api::monitoring::Severity::Warning;
use api::units::Millis;
use futures_util::future::join_all;
use hostd_state::State;

use super::alerts::{about, alert};
use super::thresholds::Thresholds;
use super::{Monitor, lock};
use crate::balancing::fetch;
use crate::loops::{Pacer, table};

pub(super) const PATH: &str = "/monitoring/clock";
/// A reading is wrong by at most half of this.
const TIMEOUT: Duration = Duration::from_secs(2);
const INTERVAL_PER_HOST: Duration = Duration::from_millis(500);

/// A host's time, why its clock is not synchronized, and why it cannot store a VM's definition.
type Reading = (Millis, [Option<String>; 2]);

impl Monitor {
    pub(super) fn read_clock(&self) -> Reading {
        let condition = self.options.clock().condition;
        let condition = condition.filter(|it| it.code == FaultCode::ClockUnsynchronized);
        let mut loops = self.loops.status().into_iter();
        let storing = loops.rfind(|it| it.name == table::VM_DEFINITIONS.name);
        let unstored = storing.and_then(|it| it.last_pass?.error);
        (Millis::now(), [condition.map(|it| it.cause), unstored])
    }

    pub(super) async fn watch_clocks(self: Arc<Self>, mut pacer: Pacer) {
        loop {
            pacer.next().await;
            let hosts: Vec<_> = (self.cluster).read(|it| it.hosts().map(|it| it.id).collect());
            self.cluster.clocks().retain(&hosts);
            join_all(hosts.iter().map(|host| self.poll_clock(*host))).await;
            pacer.pause(INTERVAL_PER_HOST * hosts.len().max(1) as u32);
        }
    }

    /// A host that is unreachable gives no reading.
    async fn poll_clock(&self, host: HostId) {
        let sent = Instant::now();
        let problem = if host == self.host {
            self.read_clock().1
        } else if let Ok(it) = fetch::<Reading>(&*self.others, host, PATH, TIMEOUT).await
            && sent.elapsed() <= TIMEOUT
        {
            (self.cluster.clocks()).record(host, it.0, sent + sent.elapsed() / 2);
            it.1
        } else {
            return;
        };
        lock(&self.problems).insert(host, problem);
    }

    /// How far a host's clock is ahead of the cluster's time.
    pub(super) fn clock_offset_ms(&self, host: HostId) -> Option<i64> {
        let own = (host == self.host).then(Millis::now);
        let time = own.or(self.cluster.clocks().of(host))?;
        Some(time.0.wrapping_sub(self.cluster.now().0).cast_signed())
    }

    pub(super) fn clock_alerts(&self, state: &State, limits: &Thresholds) -> Vec<Alert> {
        let mut found = Vec::new();
        for host in state.hosts().filter(|it| it.is_up()) {
            let mut raise = |kind, problem: &str, hint: &str| {
                let message = format!("host `{}`: {problem:.400}", host.name);
                let alert = alert(kind, Warning, message, hint);
                found.push(about(alert, Noun::Host, host.id.0, &host.name));
            };
            let hint = "give all hosts the same, reachable NTP servers with `lqx host options`";
            let offset = self.clock_offset_ms(host.id).unwrap_or(0);
            // A lower bar for a raised alert keeps the jitter of readings from ending it.
            let ms_per_second = limits
                .previous("clock_skew", host.id.0)
                .map_or(1000, |_| 750);
            if offset.unsigned_abs() > limits.warning("clock_skew") * ms_per_second {
                let side = if offset > 0 { "ahead" } else { "behind" };
                let seconds = (offset.unsigned_abs() + 500) / 1000;
                raise(
                    "clock_skew",
                    &format!("the clock is {seconds} s {side}"),
                    hint,
                );
            }
            if let Some([Some(cause), _]) = lock(&self.problems).get(&host.id) {
                raise("clock_unsynchronized", cause, hint);
            }
            if let Some([_, Some(cause)]) = lock(&self.problems).get(&host.id) {
                let problem = format!("could not store a VM's definition: {cause}");
                raise("vm_definition_outdated", &problem, "check the pool");
            }
        }
        found
    }
}
