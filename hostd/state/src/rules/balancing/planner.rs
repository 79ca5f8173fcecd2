//! Chooses migrations greedily by predicted gain minus cost.
//!
//! Contention is a convex function of a host's load, and every move lowers its sum over the
//! cluster, so constant demand cannot produce a cycle. Against changing demand, a move must pay off
//! under both averages, and with the destination assumed to be busier than measured.

use std::collections::{BTreeMap, BTreeSet};

use api::balancing::{Balancing, BalancingMode, HostLoad, Recommendation};
use api::ids::{HostId, VmId};
use api::tasks::TaskKind;
use api::units::Millis;
use api::vms::VmPhase;

use super::History;
use super::history::{Average, Load};
use crate::records::{HostRecord, Order, State, VmRecord};
use crate::rules::{hosts, placement};

/// VMs leave a host only above this share of its capacity.
const OVERLOADED: Load = Load {
    cpu: 0.8,
    memory: 0.9,
};
/// Contention is zero up to this share.
const UNCONTENDED: Load = Load {
    cpu: 0.7,
    memory: 0.85,
};
/// Added to a destination's load.
const MARGIN: Load = Load {
    cpu: 0.1,
    memory: 0.03,
};
/// A migration must pay for itself within this time.
const HORIZON_S: f64 = 1800.0;
/// The assumed copy rate: gigabit Ethernet.
const COPY_MIB_PER_S: f64 = 100.0;
/// CPUs that the copy occupies on both hosts together.
const COPY_CPUS: f64 = 2.0;
/// The share of its speed that a guest is assumed to lose during the copy.
const COPY_SLOWDOWN: f64 = 0.5;
/// The cost of any migration in CPU-seconds: the pause, and cold caches.
const FIXED_COST: f64 = 30.0;
/// A VM stays where it is for this long after a migration or a failed attempt.
const COOLDOWN: Millis = Millis(60 * 60 * 1000);
const RECOMMENDATIONS_MAX: usize = 5;

/// A host that takes part in balancing.
struct Host<'s> {
    record: &'s HostRecord,
    /// Shares of the capacity under the short and the long average. Memory includes its pressure.
    load: [Load; 2],
    /// Why the most useful move away from this host is not recommended.
    blocker: Option<String>,
}

struct Candidate<'s> {
    vm: &'s VmRecord,
    demand: Average,
    to: HostId,
    /// CPU-seconds gained under the short average.
    gain: f64,
    /// The lesser of the gains under both averages.
    lasting_gain: f64,
    cost: f64,
}

/// Recommends migrations and explains them, as well as the overloads that none would relieve.
pub fn plan(state: &State, history: &History, now: Millis) -> Balancing {
    let mut plan = Balancing {
        mode: state.balancing(),
        ..Balancing::default()
    };
    if plan.mode == BalancingMode::Off {
        return plan;
    }
    let mut hosts = survey(state, history, &mut plan);
    // The state after the moves so far, against which the rules for the next move are checked.
    let mut future = state.clone();
    let mut refused = BTreeSet::new();
    while plan.recommendations.len() < RECOMMENDATIONS_MAX {
        let mut candidates = candidates(state, history, &hosts);
        candidates.retain(|next| {
            let is_planned = plan
                .recommendations
                .iter()
                .any(|planned| planned.vm == next.vm.id);
            !is_planned && !refused.contains(&(next.vm.id, next.to))
        });
        let best = choose(candidates, &mut hosts, |next, from, to| {
            settled(history, next.vm.id, now)
                .and_then(|()| allowed(&future, next.vm, from, to))
                .inspect_err(|_| {
                    refused.insert((next.vm.id, next.to));
                })
        });
        let Some(best) = best else {
            let overloaded = hosts.values().filter(|host| host.is_overloaded());
            plan.notes.extend(overloaded.map(Host::overload_note));
            break;
        };
        plan.recommendations.push(recommend(&mut hosts, &best));
        let moved = VmRecord {
            host: best.to,
            ..best.vm.clone()
        };
        future.usage.change(Some(best.vm), Some(&moved));
        future.vms.put(moved);
    }
    plan
}

/// The migration to start now. Balancing yields to every other migration, and `state` may be newer
/// than the plan.
pub fn automatic_move<'p>(state: &State, plan: &'p Balancing) -> Option<&'p Recommendation> {
    let best = plan.recommendations.first()?;
    let is_busy = state
        .tasks()
        .any(|task| task.kind == TaskKind::VmMigrate && task.ended_at.is_none());
    let is_automatic = state.balancing() == BalancingMode::Automatic;
    let is_current = state.vm(best.vm)?.host == best.from && !state.is_backing_up(best.vm);
    (is_automatic && !is_busy && is_current).then_some(best)
}

/// Adds each host's load to the plan, and returns the hosts that take part.
fn survey<'s>(
    state: &'s State,
    history: &History,
    plan: &mut Balancing,
) -> BTreeMap<HostId, Host<'s>> {
    let mut demands: BTreeMap<HostId, [Load; 2]> = BTreeMap::new();
    for (vm, demand) in measured_vms(state, history) {
        let sum = demands.entry(vm.host).or_default();
        *sum = [0, 1].map(|window| sum[window] + demand.windows[window]);
    }
    let mut hosts = BTreeMap::new();
    for record in state.compute_hosts() {
        let name = &record.name;
        let Some(measured) = history.hosts.get(&record.id).filter(|host| host.is_current) else {
            plan.notes
                .push(format!("host `{name}` has no current measurements"));
            continue;
        };
        let vms = demands.get(&record.id).copied().unwrap_or_default();
        let used =
            [0, 1].map(|window| share(record, measured.overhead.windows[window] + vms[window]));
        let pressure = measured.pressure.windows;
        plan.hosts.push(HostLoad {
            host: record.id,
            name: name.clone(),
            cpu_percent: percent(used[0].cpu),
            memory_percent: percent(used[0].memory),
            cpu_pressure_percent: percent(pressure[0].cpu),
            memory_pressure_percent: percent(pressure[0].memory),
        });
        if let Err(refused) = placement::serves(record) {
            plan.notes.push(refused.message);
        } else if !measured.overhead.is_warm() {
            plan.notes.push(format!(
                "host `{name}` has been measured for less than 5 minutes"
            ));
        } else {
            // CPU pressure is already part of each VM's demand.
            let load = [0, 1].map(|window| {
                used[window]
                    + Load {
                        cpu: 0.0,
                        ..pressure[window]
                    }
            });
            hosts.insert(
                record.id,
                Host {
                    record,
                    load,
                    blocker: None,
                },
            );
        }
    }
    hosts
}

fn measured_vms<'s>(
    state: &'s State,
    history: &History,
) -> impl Iterator<Item = (&'s VmRecord, Average)> {
    let up = state.vms().filter(|vm| vm.is_up());
    up.filter_map(|vm| Some((vm, *history.vms.get(&vm.id)?)))
}

/// All moves away from overloaded hosts that pay off under the short average, best first.
fn candidates<'s>(
    state: &'s State,
    history: &History,
    hosts: &BTreeMap<HostId, Host<'_>>,
) -> Vec<Candidate<'s>> {
    let mut found = Vec::new();
    for (vm, demand) in measured_vms(state, history) {
        let from = hosts.get(&vm.host).filter(|host| host.is_overloaded());
        let Some(from) = from.filter(|_| vm.phase == VmPhase::Running) else {
            continue;
        };
        let Load { cpu, memory } = demand.windows[0];
        let cost = FIXED_COST + memory / COPY_MIB_PER_S * (COPY_CPUS + cpu * COPY_SLOWDOWN);
        for to in hosts.values().filter(|to| to.record.id != vm.host) {
            let [short, long] = [0, 1].map(|window| {
                let demand = demand.windows[window];
                let relief = -from.added_contention(from.load[window], demand * -1.0);
                relief - to.added_contention(to.load[window] + MARGIN, demand)
            });
            let (gain, lasting_gain) = (short * HORIZON_S, short.min(long) * HORIZON_S);
            if gain > cost {
                found.push(Candidate {
                    vm,
                    demand,
                    to: to.record.id,
                    gain,
                    lasting_gain,
                    cost,
                });
            }
        }
    }
    let destination_load = |next: &Candidate<'_>| hosts[&next.to].load[0].cpu;
    found.order_by(|a, b| {
        let by_benefit = (b.gain - b.cost).total_cmp(&(a.gain - a.cost));
        by_benefit.then_with(|| destination_load(a).total_cmp(&destination_load(b)))
    });
    found
}

/// The best allowed move that also pays off under the long average.
///
/// A host waits until that is true of its best move. Small VMs break even first while the long
/// average rises, and moving those would take several migrations where one is enough.
fn choose<'s>(
    candidates: Vec<Candidate<'s>>,
    hosts: &mut BTreeMap<HostId, Host<'_>>,
    mut verdict: impl FnMut(&Candidate<'_>, &HostRecord, &HostRecord) -> Result<(), String>,
) -> Option<Candidate<'s>> {
    let mut waiting = BTreeSet::new();
    for next in candidates {
        if waiting.contains(&next.vm.host) {
            continue;
        }
        let to = hosts.get(&next.to)?.record;
        let from = hosts.get_mut(&next.vm.host)?;
        let (vm, destination) = (&next.vm.name, &to.name);
        match verdict(&next, from.record, to) {
            Ok(()) if next.lasting_gain > next.cost => return Some(next),
            Ok(()) => {
                waiting.insert(next.vm.host);
                from.blocker = Some(format!(
                    "moving VM `{vm}` to `{destination}` will pay off if the load lasts"
                ));
            }
            Err(why) => {
                from.blocker.get_or_insert_with(|| {
                    format!("VM `{vm}` is not moved to `{destination}`: {why}")
                });
            }
        }
    }
    None
}

/// The VM has neither started nor migrated recently.
fn settled(history: &History, vm: VmId, now: Millis) -> Result<(), String> {
    if !history.vms.get(&vm).is_some_and(Average::is_warm) {
        return Err("the VM has been measured for less than 5 minutes".to_owned());
    }
    match history.migrated_at.get(&vm) {
        Some(at) if now.0.abs_diff(at.0) < COOLDOWN.0 => {
            Err("the VM's last migration was less than an hour ago".to_owned())
        }
        _ => Ok(()),
    }
}

/// The rules of a manual migration, and stricter ones for a move that nobody requested.
fn allowed(state: &State, vm: &VmRecord, from: &HostRecord, to: &HostRecord) -> Result<(), String> {
    if vm.backing.cpus.is_some() {
        return Err("the VM is pinned to CPUs of its host".to_owned());
    }
    // Copying local volumes could fill the destination's disk.
    state
        .roams(vm)
        .and_then(|()| hosts::is_steady(to))
        .and_then(|()| state.migration_verdict(vm.id, to.id))
        .map_err(|refused| refused.message)?;
    if state.is_backing_up(vm.id) {
        return Err("the move would interrupt a backup".to_owned());
    }
    let broken_rules = |host| state.wishes_against(vm, host).unwrap_or(u32::MAX);
    if broken_rules(to) > broken_rules(from) {
        return Err("the move would break an affinity rule".to_owned());
    }
    Ok(())
}

/// Shifts the VM's demand between the two hosts and describes the effect.
fn recommend(hosts: &mut BTreeMap<HostId, Host<'_>>, best: &Candidate<'_>) -> Recommendation {
    let [source, destination] = [(best.vm.host, -1.0), (best.to, 1.0)].map(|(id, sign)| {
        let host = hosts.get_mut(&id).expect("candidates name surveyed hosts");
        let before = host.load[0];
        for (load, demand) in host.load.iter_mut().zip(best.demand.windows) {
            *load = *load + share(host.record, demand) * sign;
        }
        format!(
            "`{}` (CPU {}% to {}%, memory {}% to {}%)",
            host.record.name,
            percent(before.cpu),
            percent(host.load[0].cpu),
            percent(before.memory),
            percent(host.load[0].memory),
        )
    });
    let Load { cpu, memory } = best.demand.windows[0];
    Recommendation {
        vm: best.vm.id,
        name: best.vm.name.clone(),
        from: best.vm.host,
        to: best.to,
        gain_cpu_seconds: best.lasting_gain.ceil() as u64,
        cost_cpu_seconds: best.cost as u64,
        reason: format!(
            "moves {cpu:.1} CPUs and {memory:.0} MiB from overloaded host {source} to {destination}"
        ),
    }
}

impl Host<'_> {
    fn is_overloaded(&self) -> bool {
        self.load[0].cpu > OVERLOADED.cpu || self.load[0].memory > OVERLOADED.memory
    }

    /// How many more CPUs' worth of work is delayed when `demand` is added to `load`.
    fn added_contention(&self, load: Load, demand: Load) -> f64 {
        // The slope reaches 1 at full load, where all additional demand has to wait.
        let curve = |load: f64, knee: f64| (load - knee).max(0.0).powi(2) / (2.0 * (1.0 - knee));
        let both =
            |load: Load| curve(load.cpu, UNCONTENDED.cpu) + curve(load.memory, UNCONTENDED.memory);
        (both(load + share(self.record, demand)) - both(load))
            * f64::from(self.record.inventory.cpus)
    }

    fn overload_note(&self) -> String {
        let why = self
            .blocker
            .as_deref()
            .unwrap_or("no migration would gain more than it costs");
        format!("host `{}` remains overloaded: {why}", self.record.name)
    }
}

/// CPUs and MiB as shares of a host's capacity.
fn share(host: &HostRecord, demand: Load) -> Load {
    Load {
        cpu: demand.cpu / f64::from(host.inventory.cpus.max(1)),
        memory: demand.memory / host.inventory.memory.0.max(1) as f64,
    }
}

fn percent(share: f64) -> u32 {
    (share * 100.0).round() as u32
}
