//! The measurements, alerts and metrics of memory tiers.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use api::events::Noun;
use api::ids::{HostId, VmId};
use api::monitoring::Alert;
use api::monitoring::Severity::{Critical, Warning};
use api::units::Mib;
use hostd_state::State;
use hostd_state::records::hosts::HostRecord;
use hostd_state::rules::balancing::{Counters, VmCounters};
use hostd_state::rules::memory_tier::STALL_HIGH;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use super::alerts::{about, alert};
use super::{Monitor, lock};

/// How long stalls last before they raise an alert, and how long they are absent before it ends.
const SUSTAINED_US: u64 = 60_000_000;

/// The VMs of this host. Empty if the host has no tier.
pub(super) type Samples = BTreeMap<VmId, Sample>;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Sample {
    uptime_us: u64,
    pub(super) counters: VmCounters,
    pub(super) stall_percent: Option<f32>,
    /// Rises during intervals with high stalls, and falls during the others.
    stalled_us: u64,
    pub(super) is_stalled: bool,
}

impl Sample {
    /// Returns `None` if a counter was reset by a restart.
    fn next(&self, uptime_us: u64, counters: VmCounters) -> Option<Self> {
        let elapsed_us = uptime_us.checked_sub(self.uptime_us)?;
        let waited_us = (counters.memory_stall_us).checked_sub(self.counters.memory_stall_us)?;
        let share = (waited_us as f64 / elapsed_us.max(1) as f64).min(1.0);
        // Without tiered memory, the VM can only have waited for its disk cache.
        let stalled_us = match share >= STALL_HIGH && counters.tiered.0 > 0 {
            true => self.stalled_us.saturating_add(elapsed_us).min(SUSTAINED_US),
            false => self.stalled_us.saturating_sub(elapsed_us),
        };
        Some(Self {
            uptime_us,
            counters,
            stall_percent: Some((share * 1000.0).round() as f32 / 10.0),
            stalled_us,
            is_stalled: stalled_us == SUSTAINED_US || (self.is_stalled && stalled_us > 0),
        })
    }
}

/// Updates the samples from a new reading.
pub(super) fn record(monitor: &Monitor, reading: &Counters) {
    let has_tier = monitor.cluster.read(|state| {
        state
            .host(monitor.host)
            .is_some_and(|it| it.memory_tier.is_some())
    });
    let mut samples = lock(&monitor.health.memory);
    *samples = match has_tier {
        true => advance(&samples, reading),
        false => Samples::new(),
    };
}

fn advance(before: &Samples, reading: &Counters) -> Samples {
    let uptime_us = reading.uptime_us;
    let samples = reading.vms.iter().map(|(&id, &counters)| {
        let first = Sample {
            uptime_us,
            counters,
            ..Sample::default()
        };
        let next = before.get(&id).and_then(|it| it.next(uptime_us, counters));
        (id, next.unwrap_or(first))
    });
    samples.collect()
}

pub(super) fn failure_alert(state: &State, host: &HostRecord) -> Option<Alert> {
    let tier = host.memory_tier.as_ref()?;
    let mut problems = Vec::from_iter(tier.condition.as_ref().map(|it| it.cause.clone()));
    let mut hint = "replace or remove the tier with `lqx host memory-tier`";
    if let Some(missing) = state.tier_shortfall(host.id) {
        problems.push(format!("the host lacks {missing} for its running VMs"));
        hint = "migrate or stop VMs now, then replace the tier's disk";
    }
    if problems.is_empty() {
        return None;
    }
    let message = format!(
        "memory tier of host `{}`: {}",
        host.name,
        problems.join("; ")
    );
    let alert = alert("memory_tier_failed", Critical, message, hint);
    Some(about(alert, Noun::Host, host.id.0, &host.name))
}

/// The alert for a VM that `host` reports as stalled, unless the VM has left that host.
pub(super) fn stall_alert(state: &State, host: HostId, vm: VmId) -> Option<Alert> {
    let vm = state.vm(vm).filter(|vm| vm.host == host && vm.is_up())?;
    let message = format!(
        "VM `{}` keeps waiting for tiered memory",
        state.qualified_name(vm)
    );
    let hint = "raise the VM's memory guarantee, or move VMs off its host";
    let alert = alert("vm_memory_stalled", Warning, message, hint);
    Some(about(alert, Noun::Vm, vm.id.0, &vm.name))
}

type VmMetric = (&'static str, &'static str, fn(&Sample) -> Option<f64>);

const VM_METRICS: [VmMetric; 2] = [
    ("guest_memory_active_bytes", "Recently used memory", |it| {
        Some(bytes(it.counters.active))
    }),
    ("guest_memory_tiered_bytes", "Memory in the tier", |it| {
        Some(bytes(it.counters.tiered))
    }),
];

pub(super) fn register_metrics(
    state: &State,
    host: HostId,
    samples: &Samples,
    registry: &mut Registry,
) {
    let Some(host) = state.host(host).filter(|it| it.memory_tier.is_some()) else {
        return;
    };
    let size = ConstGauge::new(bytes(host.tier_size()));
    registry.register(
        "host_memory_tier_size_bytes",
        "Usable size of the tier",
        size,
    );
    for (name, help, value_of) in VM_METRICS {
        let gauges = Family::<[(&'static str, String); 1], Gauge<f64, AtomicU64>>::default();
        for (id, sample) in samples {
            if let Some((vm, value)) = state.vm(*id).zip(value_of(sample)) {
                gauges
                    .get_or_create(&[("vm", state.qualified_name(vm))])
                    .set(value);
            }
        }
        registry.register(name, help, gauges);
    }
}

fn bytes(memory: Mib) -> f64 {
    memory.0 as f64 * 1_048_576.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sustained_stalls_begin_an_alert_and_only_sustained_calm_ends_it() {
        let mut sample = Sample::default();
        // Each character is 10 seconds.
        let alerts = "###...######..#.....".chars().map(|interval| {
            let mut counters = sample.counters;
            counters.tiered = Mib(1);
            counters.memory_stall_us += if interval == '#' { 2_000_000 } else { 500_000 };
            sample = sample
                .next(sample.uptime_us + 10_000_000, counters)
                .unwrap();
            if sample.is_stalled { '!' } else { '.' }
        });
        assert_eq!(alerts.collect::<String>(), "...........!!!!!!!!.");
        assert_eq!(sample.stall_percent, Some(5.0));
        assert!(sample.next(u64::MAX, VmCounters::default()).is_none());
    }
}
