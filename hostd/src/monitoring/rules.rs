//! Evaluates alert rules. A threshold counts as crossed only after the value has stayed on the
//! other side for a while, so an alert does not flap.

use std::collections::BTreeMap;
use std::time::Duration;

use api::alert_policy::{AlertMetric, AlertRuleSpec, RULE_SECONDS_DEFAULT};
use api::events::Noun;
use api::ids::{PoolId, VmId};
use api::monitoring::Alert;
use api::monitoring::Severity::{self, Critical, Warning};
use api::names::Name;
use api::units::Millis;
use hostd_state::{State, VmRecord};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::alerts::{about, alert};
use super::contention::Latest;
use super::thresholds::Raised;

/// Further objects of one rule share a single alert, which keeps notifications and the state small.
const ALERTS_PER_RULE_MAX: usize = 50;
/// Replaces the object in the ID of that alert.
const OTHERS: &str = "others";
/// An alert ends when its value has been lower for the rule's duration, within these limits.
const END_AFTER_MIN: Duration = Duration::from_secs(60);
/// Also how long an alert outlasts its measurements, as after a migration.
const END_AFTER_MAX: Duration = Duration::from_secs(600);

/// What rules watch in a running VM, besides contention.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Watched {
    pub(super) disk_mib_per_second: Option<f32>,
    pub(super) network_mib_per_second: Option<f32>,
    /// The mount point and used percentage of the fullest file system.
    pub(super) file_system: Option<(String, f32)>,
}

/// The latest measurements of all reachable hosts.
#[derive(Default)]
pub(super) struct Measurements {
    pub(super) contention: Latest,
    pub(super) watched: BTreeMap<VmId, Watched>,
}

/// The input of one evaluation.
pub(super) struct Round<'a> {
    pub(super) state: &'a State,
    pub(super) measured: &'a Measurements,
    /// The previous alerts. They stay raised if there are no timers for them.
    pub(super) raised: &'a Raised,
    pub(super) now: Millis,
    /// A monotonic time.
    pub(super) elapsed: Duration,
}

/// The timers of each rule, and the settings for which they run.
#[derive(Default)]
pub(super) struct Timers(BTreeMap<Name, (AlertRuleSpec, Tracks)>);

/// The objects that are above a threshold or have an alert.
type Tracks = BTreeMap<Uuid, Track>;

#[derive(Clone, Copy, Default, PartialEq)]
struct Track {
    warning: Latch,
    critical: Latch,
    /// Whether the object has an alert of its own.
    is_listed: bool,
}

#[derive(Clone, Copy, Default, PartialEq)]
struct Latch {
    is_on: bool,
    /// Since when the measurements have contradicted `is_on`.
    contradicted: Option<Duration>,
}

/// A VM or pool with its current value, if known.
#[derive(Clone, Copy)]
struct Reading<'a> {
    noun: Noun,
    id: Uuid,
    name: &'a Name,
    value: Option<f32>,
    /// The file system or snapshot that has the value.
    part: Option<&'a str>,
}

impl Timers {
    pub(super) fn evaluate(&mut self, round: &Round<'_>) -> Vec<Alert> {
        let (mut before, mut alerts) = (std::mem::take(&mut self.0), Vec::new());
        for (name, spec) in &round.state.alert_policy().rules {
            let rule = Rule::new(name, spec);
            let tracks = rule.evaluate(round, before.remove(name), &mut alerts);
            self.0.insert(name.clone(), (spec.clone(), tracks));
        }
        alerts
    }
}

impl Latch {
    fn update(&mut self, is_reached: bool, now: Duration, delay: Duration) {
        if is_reached == self.is_on || now - *self.contradicted.get_or_insert(now) >= delay {
            (self.is_on, self.contradicted) = (is_reached, None);
        }
    }
}

impl Track {
    fn severity(&self) -> Option<Severity> {
        (self.critical.is_on.then_some(Critical)).or(self.warning.is_on.then_some(Warning))
    }
}

struct Rule<'a> {
    name: &'a Name,
    spec: &'a AlertRuleSpec,
    kind: String,
    /// The start of the IDs of the rule's alerts.
    prefix: String,
}

impl<'a> Rule<'a> {
    fn new(name: &'a Name, spec: &'a AlertRuleSpec) -> Self {
        let kind = format!("rule_{}", spec.metric.name());
        let prefix = format!("{kind}/{}/", name.key());
        Self {
            name,
            spec,
            kind,
            prefix,
        }
    }

    fn evaluate(
        &self,
        round: &Round<'_>,
        before: Option<(AlertRuleSpec, Tracks)>,
        alerts: &mut Vec<Alert>,
    ) -> Tracks {
        let levels = self.spec.levels;
        let seconds = self.spec.seconds.unwrap_or(RULE_SECONDS_DEFAULT);
        let mut raise_after = Duration::from_secs(seconds.into());
        let mut end_after = raise_after.clamp(END_AFTER_MIN, END_AFTER_MAX);
        let before = match before {
            Some((spec, tracks)) if spec == *self.spec => tracks,
            Some(_) => {
                end_after = Duration::ZERO;
                self.inherited(round.raised)
            }
            None => {
                // The objects behind the shared alert are unknown, but have waited already.
                if round.raised.contains_key(&self.id(&OTHERS)) {
                    raise_after = Duration::ZERO;
                }
                self.inherited(round.raised)
            }
        };
        if self.spec.metric == AlertMetric::SnapshotAgeHours {
            (raise_after, end_after) = (Duration::ZERO, Duration::ZERO);
        }
        let (mut tracks, mut due) = (Tracks::new(), Vec::new());
        for reading in readings(round, self.spec) {
            let mut track = before.get(&reading.id).copied().unwrap_or_default();
            for (latch, threshold) in [
                (&mut track.warning, levels.warning),
                (&mut track.critical, levels.critical),
            ] {
                let (is_reached, delay) = match (reading.value, threshold) {
                    (_, None) => (false, Duration::ZERO),
                    (None, _) => (false, END_AFTER_MAX),
                    (Some(value), Some(it)) if value >= it as f32 => (true, raise_after),
                    _ => (false, end_after),
                };
                latch.update(is_reached, round.elapsed, delay);
            }
            let was_listed = std::mem::take(&mut track.is_listed);
            due.extend(track.severity().map(|it| (was_listed, it, reading)));
            if track != Track::default() {
                tracks.insert(reading.id, track);
            }
        }
        // An alert is never displaced by another, because it would seem to be resolved.
        due.sort_by_key(|(was_listed, severity, _)| (!was_listed, *severity));
        let (listed, others) = due.split_at(due.len().min(ALERTS_PER_RULE_MAX));
        for (_, severity, reading) in listed {
            tracks.entry(reading.id).or_default().is_listed = true;
            alerts.push(self.alert_about(round.state, *severity, reading));
        }
        if let Some(severity) = others.iter().map(|it| it.1).min() {
            let problem = format!("{} more objects have reached a threshold", others.len());
            alerts.push(self.alert(severity, &problem, "check the rule's thresholds"));
        }
        tracks
    }

    /// The tracks of alerts that were raised by another host, or before a restart.
    fn inherited(&self, raised: &Raised) -> Tracks {
        let later = raised.range(self.prefix.clone()..);
        let own = later.map_while(|(id, it)| Some((id.strip_prefix(&self.prefix)?, it)));
        let mut tracks = Tracks::new();
        for (object, severity) in own {
            if let Ok(object) = object.parse() {
                let track = tracks.entry(object).or_default();
                (track.warning.is_on, track.is_listed) = (true, true);
                track.critical.is_on = *severity == Critical;
            }
        }
        tracks
    }

    fn alert_about(&self, state: &State, severity: Severity, reading: &Reading<'_>) -> Alert {
        let (label, unit) = self.spec.metric.label_and_unit();
        let subject = match state.vm(VmId(reading.id)) {
            Some(vm) => format!("VM `{}`", state.qualified_name(vm)),
            None => format!("pool `{}`", reading.name),
        };
        let part = reading
            .part
            .map_or(String::new(), |it| format!(" of `{it}`"));
        let value = (reading.value).map_or("unknown".to_owned(), |it| format!("{it:.0}{unit}"));
        let hint = match self.spec.metric {
            AlertMetric::SnapshotAgeHours => "delete the snapshots that are no longer needed",
            AlertMetric::FileSystemPercent => "free space in the guest, or grow its disk",
            AlertMetric::PoolLatencyMs => "check the storage and its network, or move volumes",
            _ => "`lqx vm diagnose` names the bottleneck and a remedy",
        };
        let problem = format!("{subject}: {label}{part} is {value}");
        let alert = self.alert(severity, &problem, hint);
        Alert {
            id: self.id(&reading.id),
            ..about(alert, reading.noun, reading.id, reading.name)
        }
    }

    fn alert(&self, severity: Severity, problem: &str, hint: &str) -> Alert {
        let message = format!("{problem} (rule `{}`)", self.name);
        Alert {
            id: self.id(&OTHERS),
            rule: Some(self.name.clone()),
            ..alert(&self.kind, severity, message, hint)
        }
    }

    fn id(&self, object: &dyn std::fmt::Display) -> String {
        format!("{}{object}", self.prefix)
    }
}

/// The objects that a rule watches now. The alert of any other object ends at once.
fn readings<'a>(round: &Round<'a>, spec: &AlertRuleSpec) -> Vec<Reading<'a>> {
    let state = round.state;
    let vms = state
        .live_vms()
        .filter(|vm| state.selects(&spec.selection, vm));
    if spec.metric != AlertMetric::PoolLatencyMs {
        return Vec::from_iter(vms.filter_map(|vm| read_vm(round, spec.metric, vm)));
    }
    let volumes = vms.filter(|vm| vm.is_up()).flat_map(VmRecord::volumes);
    let mut pools = std::collections::BTreeSet::<PoolId>::new();
    pools.extend(volumes.filter_map(|id| state.volume(id)?.pool));
    let pools = pools.into_iter().filter_map(|id| state.pool(id));
    Vec::from_iter(pools.map(|pool| Reading {
        noun: Noun::Pool,
        id: pool.id.0,
        name: &pool.name,
        value: (round.measured.contention.pools.get(&pool.id)).map(|it| it.latency_ms),
        part: None,
    }))
}

fn read_vm<'a>(round: &Round<'a>, metric: AlertMetric, vm: &'a VmRecord) -> Option<Reading<'a>> {
    let figures = || round.measured.contention.vms.get(&vm.id);
    let watched = || round.measured.watched.get(&vm.id);
    let mut part = None;
    let value = match metric {
        AlertMetric::SnapshotAgeHours => {
            let oldest = vm.snapshots.oldest()?;
            part = Some(oldest.name.as_str());
            Some((round.now.0.saturating_sub(oldest.taken_at.0) / 3_600_000) as f32)
        }
        _ if !vm.is_up() => return None,
        AlertMetric::FileSystemPercent => {
            let fullest = watched().and_then(|it| it.file_system.as_ref());
            part = fullest.map(|it| it.0.as_str());
            fullest.map(|it| it.1)
        }
        AlertMetric::CpuPercent => figures().map(|it| it.cpu_percent),
        AlertMetric::CpuWaitPercent => figures().map(|it| it.cpu_wait_percent),
        AlertMetric::CpuThrottledPercent => figures().map(|it| it.cpu_throttled_percent),
        AlertMetric::MemoryStallPercent => figures().map(|it| it.memory_stall_percent),
        AlertMetric::DiskLatencyMs => figures().map(|it| it.disk_latency_ms),
        AlertMetric::DiskIops => figures().map(|it| it.disk_iops),
        AlertMetric::DiskMibPerSecond => watched().and_then(|it| it.disk_mib_per_second),
        AlertMetric::DiskThrottledPercent => figures().map(|it| it.disk_throttled_percent),
        AlertMetric::NetworkMibPerSecond => watched().and_then(|it| it.network_mib_per_second),
        AlertMetric::NetworkDropsPerSecond => figures().map(|it| it.network_drops_per_second),
        AlertMetric::NetworkThrottledPercent => figures().map(|it| it.network_throttled_percent),
        _ => return None,
    };
    Some(Reading {
        noun: Noun::Vm,
        id: vm.id.0,
        name: &vm.name,
        value,
        part,
    })
}

#[cfg(test)]
mod tests;
