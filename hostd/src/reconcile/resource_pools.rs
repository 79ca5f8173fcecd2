//! Enforces resource pools: measures CPU demand, and adjusts the cgroups of this host's VMs.
//!
//! The cgroups outlive the daemon, so the last settings hold while it restarts. A host that runs
//! no VM of a resource pool measures nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use api::ids::{HostId, VmId};
use hostd_state::State;
use hostd_state::rules::balancing::Counters;
use hostd_state::rules::resource_pools::plan::{Allocation, cpu_demand};
use hostd_sys::background;
use hostd_sys::tasks::spawn_blocking;
use tokio::sync::watch;
use tracing::warn;

use super::{Agreed, IDLE};
use crate::host::{Roots, meter};
use crate::loops::Pacer;
use crate::report::chain;
use crate::vms::cgroup::{Cgroups, Tuning};

const INTERVAL: Duration = Duration::from_secs(1);
/// The least time between two rounds, however often VM processes change.
const SETTLE: Duration = Duration::from_millis(100);
/// Shorter measurements are dominated by the period of `cpu.max`.
const MEASUREMENT_MIN_US: u64 = 800_000;
/// The `cpu.weight` of the VM with the largest entitlement. High, so that rounding matters little.
const WEIGHT_MAX: f64 = 5000.0;

/// `processes` announces new VM processes.
pub(crate) async fn enforce(
    (agreed, host, roots, processes): (impl Agreed, HostId, Roots, watch::Receiver<u64>),
    mut pacer: Pacer,
) {
    pacer.wake_on(processes);
    let mut demands = Demands::default();
    // An earlier daemon may have left settings behind.
    let mut is_tuned = true;
    let mut last_problem = None;
    loop {
        pacer.next().await;
        let is_pooled = agreed.read(|state| state.runs_pooled_vms(host));
        let has_tier =
            agreed.read(|state| state.host(host).is_some_and(|it| it.memory_tier.is_some()));
        if !is_pooled && !has_tier && !is_tuned {
            demands = Demands::default();
            pacer.pause(IDLE);
            continue;
        }
        let mut problem = None;
        if is_pooled {
            let roots = roots.clone();
            let reading = spawn_blocking(move || meter::read(&roots)).await;
            match reading.unwrap_or_else(|panic| Err(panic.into())) {
                Ok(counters) => agreed.read(|state| demands.record(state, counters)),
                Err(error) => {
                    // Shares and limits still apply, as if every VM were busy.
                    demands = Demands::default();
                    problem = Some(format!("could not measure CPU demand: {error}"));
                }
            }
        }
        let mut wanted = agreed.read(|state| match is_pooled {
            true => tunings(state, &state.allocations(host, &demands.millicores)),
            false => initial_tunings(state, host),
        });
        agreed.read(|state| apply_guarantees(state, &mut wanted));
        let cgroups = Cgroups::below(&roots.sys.join("fs/cgroup"));
        match spawn_blocking(move || cgroups.tune(&wanted)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => problem = Some(chain(&error)),
            Err(panic) => problem = Some(panic.to_string()),
        }
        if let Some(error) = problem.as_ref().filter(|_| problem != last_problem) {
            warn!(error, "resource pools are not fully enforced");
        }
        if let Some(error) = &problem {
            background::failed(error);
        }
        is_tuned = is_pooled || has_tier || problem.is_some();
        last_problem = problem;
        tokio::time::sleep(SETTLE).await;
        pacer.pause(INTERVAL - SETTLE);
    }
}

fn tunings(state: &State, allocations: &BTreeMap<VmId, Allocation>) -> BTreeMap<VmId, Tuning> {
    let entitlements = allocations.values().map(|vm| vm.cpu_entitlement);
    let largest = entitlements.fold(1.0, f64::max);
    let tuning = |(id, vm): (&VmId, &Allocation)| {
        let tuning = Tuning {
            cpu_weight: (vm.cpu_entitlement / largest * WEIGHT_MAX).round() as u64,
            cpu_limit: vm.cpu_limit.map(|limit| limit.round() as u64),
            // An incoming VM has no limit until the switch-over.
            is_sending: state
                .vm(*id)
                .is_some_and(|vm| vm.migrations.destination().is_some()),
            memory_min_mib: vm.memory_reserved.0,
            memory_low_mib: vm.memory_entitlement.0,
            memory_swap_mib: 0,
        };
        (*id, tuning)
    };
    allocations.iter().map(tuning).collect()
}

fn initial_tunings(state: &State, host: HostId) -> BTreeMap<VmId, Tuning> {
    let vms = state.vms().filter(|vm| vm.is_up());
    vms.filter(|vm| vm.host == host || vm.migrations.destination() == Some(host))
        .map(|vm| (vm.id, Tuning::initial(vm.vcpus)))
        .collect()
}

/// A fully guaranteed VM needs no `memory.min`, because it cannot swap at all.
fn apply_guarantees(state: &State, tunings: &mut BTreeMap<VmId, Tuning>) {
    for (id, tuning) in tunings {
        if let Some(vm) = state.vm(*id).filter(|vm| vm.memory_tierable().0 > 0) {
            tuning.memory_min_mib = vm.memory_guaranteed().0;
            tuning.memory_swap_mib = vm.memory_tierable().0;
        }
    }
}

/// The CPU demand of each VM during the last measurement.
#[derive(Default)]
struct Demands {
    previous: Option<Counters>,
    millicores: BTreeMap<VmId, f64>,
}

impl Demands {
    fn record(&mut self, state: &State, new: Counters) {
        if let Some(old) = &self.previous {
            let elapsed_us = new.uptime_us.saturating_sub(old.uptime_us);
            if elapsed_us < MEASUREMENT_MIN_US {
                return;
            }
            // A counter that has gone backwards belongs to a new cgroup.
            let rate = |old: u64, new: u64| Some(new.checked_sub(old)? as f64 / elapsed_us as f64);
            let demands = new.vms.iter().filter_map(|(id, new)| {
                let old = old.vms.get(id)?;
                let used = rate(old.cpu_us, new.cpu_us)?;
                let stalled = rate(old.cpu_stall_us, new.cpu_stall_us)?;
                Some((*id, cpu_demand(state.vm(*id)?, used, stalled)))
            });
            self.millicores = demands.collect();
        }
        self.previous = Some(new);
    }
}
