//! Starts VMs in their restart order, after a failover or a host's boot.
//!
//! ```text
//!   Starting, its turn to come ──all that it starts after are well──► Starting ──► …
//!            │        └── or cannot come, or were not in time: it says without whom ─┘▲
//!            └── a user starts it ────────────────────────────────────────────────────┘
//! ```
//! A VM has its place and its memory while it waits. What it waits for is judged anew with every command. Hosts need not agree on the time of
//! day, so it passes by the leader's clock alone: that sees when nothing else has to happen, and writes a command that says no more than that.

use std::collections::BTreeSet;
use std::iter;

use api::failover::{START_AFTER_MAX, START_ROWS_MAX};
use api::ids::{HostId, VmId};
use api::names::Ref;
use api::units::Millis;
use api::vms::VmPhase;

use super::life;
use crate::records::vms::Turn;
use crate::records::{Gather, HostRecord, Refused, State, VmRecord};
use crate::rules::shutdown;
use crate::transitions::{Step, clock, unsteady};

/// For so long a VM waits for another one, and for so long again for each that this one may have to wait for.
pub const PATIENCE: Millis = Millis(5 * 60 * 1000);
/// Hosts that start together tell of it within this time, and a leader says who is silent. Until then VMs may seem to run there that did before.
const HEARD_WITHIN: Millis = Millis(15 * 1000);

impl State {
    /// Whether something is to happen by now for no other reason than that time has passed: as soon as the leader says anything.
    pub fn is_due(&self, now: Millis) -> bool {
        let turns = self.usage.turns.iter().filter_map(|vm| self.vm(*vm));
        let mut changed = turns.filter(|vm| judged(self, vm, Some(now)) != vm.turn);
        changed.next().is_some()
            || clock::is_due(self, now)
            || unsteady::is_due(self, now)
            || shutdown::is_due(self, now)
    }

    /// The running VMs of a host for whose guest agents another VM, a boot test or a recovery plan
    /// is waiting.
    pub fn agents_unheard(&self, host: HostId) -> Vec<(VmId, u64)> {
        let others = self.vms().flat_map(|vm| &vm.start_after);
        let others = others.chain(self.booting_recovery_vms());
        let others: BTreeSet<&VmId> = others.chain(self.boot_test_vms()).gather();
        let here = others.into_iter().filter_map(|vm| self.vm(*vm));
        let unheard = |vm: &&VmRecord| {
            let runs = vm.host == host && vm.phase == VmPhase::Running;
            runs && vm.agent != Some(vm.generation)
        };
        let here = here.filter(unheard);
        here.map(|vm| (vm.id, vm.generation)).collect()
    }
}

/// The VMs that one is to start after, as they were named.
pub(crate) fn named(state: &State, id: VmId, others: &[Ref]) -> Result<Vec<VmId>, Refused> {
    let mut named = Vec::new();
    for reference in others {
        let other = state.vm_ref(reference);
        let other = other.ok_or_else(|| Refused::not_found("VM", reference))?;
        if other.phase == VmPhase::Deleting {
            return Err(Refused::not_ready(
                format!("VM `{}` is being deleted", other.name),
                "remove that VM from `start_after`",
            ));
        }
        if !named.contains(&other.id) {
            named.push(other.id);
        }
    }
    check(state, id, &named)?;
    Ok(named)
}

/// It can start after these: they are not too many, and none of them starts after it.
pub(crate) fn check(state: &State, id: VmId, others: &[VmId]) -> Result<(), Refused> {
    // Nearly always: nobody needs to be searched.
    if others.is_empty() {
        return Ok(());
    }
    if others.len() > START_AFTER_MAX {
        return Err(Refused::invalid(
            format!(
                "`start_after` can list at most {START_AFTER_MAX} VMs, not {}",
                others.len()
            ),
            "omit indirect dependencies",
        ));
    }
    if let Some(gone) = others.iter().find(|other| state.vm(**other).is_none()) {
        return Err(Refused::not_found("VM", gone));
    }
    let mut before = 0;
    for row in rows_before(state, others) {
        if row.contains(&id) {
            return Err(Refused::invalid(
                "`start_after` would create a dependency cycle",
                "remove the dependency that causes the cycle",
            ));
        }
        before += 1;
    }
    let behind = |row: &BTreeSet<VmId>| {
        let waits = |vm: &&VmRecord| vm.start_after.iter().any(|other| row.contains(other));
        state.vms().filter(waits).map(|vm| vm.id).gather()
    };
    let behind = rows(behind(&std::iter::once(id).gather()), behind).count();
    if before + 1 + behind <= START_ROWS_MAX {
        return Ok(());
    }
    Err(Refused::invalid(
        format!("the chain of start dependencies would exceed {START_ROWS_MAX} VMs"),
        "let some of the VMs start in parallel",
    ))
}

/// What comes before a VM that starts after these: they, then those that they start after, and so on.
fn rows_before(state: &State, others: &[VmId]) -> impl Iterator<Item = BTreeSet<VmId>> {
    let before = |row: &BTreeSet<VmId>| {
        let vms = row.iter().filter_map(|vm| state.vm(*vm));
        vms.flat_map(|vm| vm.start_after.iter().copied()).gather()
    };
    rows(others.iter().copied().gather(), before)
}

/// One more than there may be, if there are: in a ring there is no end.
fn rows(
    first: BTreeSet<VmId>,
    next: impl Fn(&BTreeSet<VmId>) -> BTreeSet<VmId>,
) -> impl Iterator<Item = BTreeSet<VmId>> {
    let some = |row: BTreeSet<VmId>| (!row.is_empty()).then_some(row);
    let all = iter::successors(some(first), move |row| some(next(row)));
    all.take(START_ROWS_MAX + 1)
}

/// It comes up by itself, when its turn is.
pub(super) fn launch(step: &Step<'_>, vm: &mut VmRecord) {
    life::launch(step.state, vm);
    vm.turn = (!vm.start_after.is_empty()).then(|| Turn {
        since: step.at,
        counted: None,
        over: false,
        missing: Vec::new(),
    });
}

/// Whoever has waited and need not any more is started. Called after every command, and after the leader's with its time.
pub(crate) fn proceed(step: &mut Step<'_>, now: Option<Millis>) {
    for id in step.state.usage.turns.clone() {
        let Some(vm) = step.state.vm(id) else {
            continue;
        };
        let turn = judged(step.state, vm, now);
        if turn != vm.turn {
            let vm = vm.clone();
            step.put_vm(VmRecord { turn, ..vm });
        }
    }
}

/// How it is with a VM that came up by itself; none if all are well that it starts after.
fn judged(state: &State, vm: &VmRecord, now: Option<Millis>) -> Option<Turn> {
    let turn = vm.turn.as_ref()?;
    let counted = turn.counted.or(now);
    let known = |host: HostId| state.host(host).is_some_and(|host| is_known(host, now));
    let is_well = |other: &VmRecord| {
        let was = now.is_none() && turn.counted.is_some() && !turn.missing.contains(&other.name);
        let is_now = other.host == vm.host || was || (known(vm.host) && known(other.host));
        is_now && is_well(state, other)
    };
    let others = vm.start_after.iter().filter_map(|other| state.vm(*other));
    let missing: Vec<&VmRecord> = others.filter(|other| !is_well(other)).collect();
    if missing.is_empty() {
        return None;
    }
    let in_time = || {
        let rows = rows_before(state, &vm.start_after).count() as u64;
        let waited = now.zip(counted).map(|(now, since)| apart(now, since));
        waited.is_none_or(|waited| waited < PATIENCE.0 * rows)
    };
    let waits = !turn.over && missing.iter().any(|other| may_come(other)) && in_time();
    Some(Turn {
        since: turn.since,
        counted,
        over: !waits,
        missing: missing.iter().map(|other| other.name.clone()).collect(),
    })
}

/// In either direction: where two leaders do not agree on the time of day, nobody waits for ever.
fn apart(one: Millis, other: Millis) -> u64 {
    one.0.abs_diff(other.0)
}

/// What is said of its VMs is not from before it was lost or has restarted.
fn is_known(host: &HostRecord, now: Option<Millis>) -> bool {
    let long = |since| now.is_some_and(|now| apart(now, since) >= HEARD_WITHIN.0);
    host.is_up() && !host.restarted && host.up_since.is_none_or(long)
}

/// It runs, nothing is known to be wrong with it, and its guest's agent has answered if it has one.
fn is_well(state: &State, vm: &VmRecord) -> bool {
    let host = state.host(vm.host);
    let runs = vm.phase == VmPhase::Running && vm.condition.is_none();
    let answers = vm.agent.is_none_or(|run| run == vm.generation);
    runs && answers && host.is_some_and(HostRecord::is_up)
}

/// It is up, or about to be, and may be well yet.
pub(crate) fn may_come(vm: &VmRecord) -> bool {
    match vm.phase {
        VmPhase::Starting | VmPhase::Running | VmPhase::Paused | VmPhase::Suspending => true,
        VmPhase::Stopping => vm.restart_after_stop,
        VmPhase::Stopped | VmPhase::Suspended | VmPhase::Failed | VmPhase::Deleting => false,
    }
}

/// A VM is gone for good: nobody starts after it any more.
pub(crate) fn vm_left(step: &mut Step<'_>, gone: VmId) {
    let waits = |vm: &&VmRecord| vm.start_after.contains(&gone);
    let waiting = step.state.vms().filter(waits);
    for mut vm in waiting.cloned().collect::<Vec<_>>() {
        vm.start_after.retain(|other| *other != gone);
        step.put_vm(vm);
    }
}
