//! Turns the hosts' cumulative counters into moving averages of demand.
//!
//! A VM's average follows the VM, and a host's average covers only what its VMs do not use. The
//! load of both hosts is therefore right immediately after a migration. An average of whole hosts
//! would lag, and make the planner move a second VM for the same overload.

use std::collections::BTreeMap;
use std::ops::{Add, Mul, Sub};

use api::ids::{HostId, VmId};
use api::tasks::TaskKind;
use api::units::{Mib, Millis};
use serde::{Deserialize, Serialize};

use crate::records::{Gather, HostRecord, State};
use crate::rules::memory_tier::STALL_HIGH;

/// Time constants of the short and the long average, in seconds.
const WINDOWS_S: [f64; 2] = [300.0, 1800.0];
/// Limits the estimated demand of a starved VM to ten times its use.
const STALL_MAX: f64 = 0.9;

/// One reading of a host. Times are cumulative since boot.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Counters {
    /// The host's uptime. Rates are computed against this clock, so network delay has no effect.
    pub uptime_us: u64,
    /// Busy time, summed over all CPUs.
    pub cpu_us: u64,
    /// Time in which some task waited for a CPU.
    pub cpu_stall_us: u64,
    /// Time in which some task waited for memory.
    pub memory_stall_us: u64,
    /// Memory that cannot be reclaimed.
    pub memory: Mib,
    /// The VMs that have a process on the host.
    pub vms: BTreeMap<VmId, VmCounters>,
}

/// One reading of a VM's processes. Times are cumulative since their start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VmCounters {
    /// CPU time used.
    pub cpu_us: u64,
    /// Time in which some thread waited for a CPU.
    pub cpu_stall_us: u64,
    /// Resident memory, without huge pages from the host's pool.
    pub memory: Mib,
    /// Time in which some thread waited for memory.
    #[serde(default)]
    pub memory_stall_us: u64,
    /// Memory in the host's tier.
    #[serde(default)]
    pub tiered: Mib,
    /// An estimate of the recently used memory.
    #[serde(default)]
    pub active: Mib,
}

/// What the leader has measured since it became leader.
#[derive(Debug, Clone, Default)]
pub struct History {
    readings: BTreeMap<HostId, Counters>,
    pub(super) hosts: BTreeMap<HostId, HostAverages>,
    /// Demand in CPUs and MiB.
    pub(super) vms: BTreeMap<VmId, Average>,
    /// Each VM's latest migration, successful or not. Kept here because old tasks are dropped.
    pub(super) migrated_at: BTreeMap<VmId, Millis>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct HostAverages {
    /// Use by everything but VMs, in CPUs and MiB.
    pub(super) overhead: Average,
    /// Stalled share of the time.
    pub(super) pressure: Average,
    /// Whether the latest round measured the host.
    pub(super) is_current: bool,
}

/// A short and a long exponential moving average.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Average {
    pub(super) windows: [Load; 2],
    measured_s: f64,
}

/// A value for each of the two balanced resources.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Load {
    pub(super) cpu: f64,
    pub(super) memory: f64,
}

impl History {
    /// Adds one round: the readings of all hosts that answered.
    pub fn record(&mut self, state: &State, readings: BTreeMap<HostId, Counters>) {
        let previous = std::mem::take(&mut self.readings);
        for host in state.hosts() {
            let pair = previous.get(&host.id).zip(readings.get(&host.id));
            let added = pair.and_then(|(old, new)| self.add_interval(state, host, old, new));
            self.hosts.entry(host.id).or_default().is_current = added.is_some();
        }
        self.readings = readings;
        for task in state
            .tasks()
            .filter(|task| task.kind == TaskKind::VmMigrate)
        {
            let latest = self.migrated_at.entry(VmId(task.object)).or_default();
            *latest = task.ended_at.unwrap_or(task.created_at).max(*latest);
        }
        self.hosts.retain(|id, _| state.host(*id).is_some());
        self.vms
            .retain(|id, _| state.vm(*id).is_some_and(|vm| vm.is_up()));
        self.migrated_at.retain(|id, _| state.vm(*id).is_some());
    }

    /// Returns `None` if a counter went backwards, as after a reboot.
    fn add_interval(
        &mut self,
        state: &State,
        host: &HostRecord,
        old: &Counters,
        new: &Counters,
    ) -> Option<()> {
        let elapsed_us = new
            .uptime_us
            .checked_sub(old.uptime_us)
            .filter(|us| *us > 0)? as f64;
        let seconds = elapsed_us / 1e6;
        let rate = |old: u64, new: u64, most: f64| {
            Some((new.checked_sub(old)? as f64 / elapsed_us).min(most))
        };
        let cpus = f64::from(host.inventory.cpus);
        let pressure = Load {
            cpu: rate(old.cpu_stall_us, new.cpu_stall_us, 1.0)?,
            memory: rate(old.memory_stall_us, new.memory_stall_us, 1.0)?,
        };
        let mut overhead = Load {
            cpu: rate(old.cpu_us, new.cpu_us, cpus)?,
            memory: new.memory.min(host.inventory.memory).0 as f64,
        };
        let mut demands = Vec::new();
        let has_lost_tier = state.tier_shortfall(host.id).is_some();
        for (id, new) in &new.vms {
            let Some(vm) = state.vm(*id) else { continue };
            let huge_pages = vm.backing.huge_pages.map_or(0, |_| vm.memory.0);
            let memory = new.memory.min(host.inventory.memory).0 as f64 + huge_pages as f64;
            overhead.memory = (overhead.memory - memory).max(0.0);
            // The counters of a new process started at zero within this interval.
            let old = old.vms.get(id).filter(|old| old.cpu_us <= new.cpu_us);
            let used = rate(old.map_or(0, |old| old.cpu_us), new.cpu_us, cpus)?;
            overhead.cpu = (overhead.cpu - used).max(0.0);
            let stalled = old.and_then(|old| rate(old.cpu_stall_us, new.cpu_stall_us, STALL_MAX));
            // During a migration the destination has a process too.
            if let Some(stalled) = stalled.filter(|_| vm.host == host.id) {
                let cpu = (used / (1.0 - stalled)).min(f64::from(vm.vcpus)).max(used);
                // Tiered memory is demand for RAM to the extent that the VM waits for it.
                let waited =
                    old.and_then(|old| rate(old.memory_stall_us, new.memory_stall_us, STALL_HIGH));
                let tiered = new.tiered.min(vm.memory).0 as f64;
                let memory = match has_lost_tier {
                    true => memory.max(vm.memory.0 as f64),
                    false => memory + tiered * waited.unwrap_or(0.0) / STALL_HIGH,
                };
                demands.push((*id, used, Load { cpu, memory }));
            }
        }
        // A VM that its resource pool throttles would get no more CPU time on another host.
        let mut allocations = BTreeMap::new();
        if state.runs_pooled_vms(host.id) {
            let millicores = demands.iter().map(|(id, _, load)| (*id, load.cpu * 1000.0));
            allocations = state.allocations(host.id, &millicores.gather());
        }
        for (id, used, mut load) in demands {
            if let Some(limit) = allocations.get(&id).and_then(|vm| vm.cpu_limit) {
                load.cpu = load.cpu.min(limit / 1000.0).max(used);
            }
            self.vms.entry(id).or_default().record(load, seconds);
        }
        let averages = self.hosts.entry(host.id).or_default();
        averages.overhead.record(overhead, seconds);
        averages.pressure.record(pressure, seconds);
        Some(())
    }
}

impl Average {
    /// Whether the short window has been filled.
    pub(super) fn is_warm(&self) -> bool {
        self.measured_s >= WINDOWS_S[0]
    }

    fn record(&mut self, sample: Load, seconds: f64) {
        self.measured_s += seconds;
        for (average, window_s) in self.windows.iter_mut().zip(WINDOWS_S) {
            // A plain mean until the window is full, so the first sample gets no extra weight.
            let weight = (seconds / window_s.min(self.measured_s)).min(1.0);
            *average = *average + (sample - *average) * weight;
        }
    }
}

impl Add for Load {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self {
            cpu: self.cpu + other.cpu,
            memory: self.memory + other.memory,
        }
    }
}

impl Sub for Load {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        Self {
            cpu: self.cpu - other.cpu,
            memory: self.memory - other.memory,
        }
    }
}

impl Mul<f64> for Load {
    type Output = Self;
    fn mul(self, factor: f64) -> Self {
        Self {
            cpu: self.cpu * factor,
            memory: self.memory * factor,
        }
    }
}
