//! Alerts about failover policies and placement rules that are configured but not in effect.

use api::failover::OnHostLoss;
use api::monitoring::Alert;
use api::monitoring::Severity::Warning;
use api::vms::VmPhase;
use hostd_state::{State, VmRecord};

use super::alerts::alert;

pub(super) fn alerts(state: &State) -> impl Iterator<Item = Alert> {
    let has_other_hosts = state.compute_hosts().nth(1).is_some();
    // Failover is the default policy, so only a disk on shared storage shows that it is expected.
    let expects_failover = |vm: &VmRecord| {
        let mut volumes = vm.disks.iter().filter_map(|it| state.volume(it.volume));
        has_other_hosts
            && vm.on_host_loss == OnHostLoss::Restart
            && volumes.any(|it| state.is_shared(it))
    };
    let unprotected = summary(state, "would not restart on another host", |vm| {
        expects_failover(vm).then(|| state.disqualified(vm))?
    });
    let misplaced = summary(state, "violates a placement rule", |vm| state.misplaced(vm));
    let failover = "remove the cause, or accept it with `lqx vm set --on-host-loss stay`";
    let placement = "migrate the VM, or change its rules";
    [
        unprotected.map(|it| alert("failover_not_in_effect", Warning, it, failover)),
        misplaced.map(|it| alert("placement_rule_violated", Warning, it, placement)),
    ]
    .into_iter()
    .flatten()
}

/// Describes the first running VM that has a problem, and counts the others.
fn summary(
    state: &State,
    problem: &str,
    cause: impl Fn(&VmRecord) -> Option<String>,
) -> Option<String> {
    let is_settled =
        |vm: &&VmRecord| vm.phase == VmPhase::Running && vm.migrations.active.is_none();
    let mut all = (state.vms().filter(is_settled)).filter_map(|vm| Some((vm, cause(vm)?)));
    let (vm, cause) = all.next()?;
    let others = match all.count() {
        0 => String::new(),
        count => format!(" (and {count} more)"),
    };
    Some(format!(
        "VM `{}`{others} {problem}: {cause}",
        state.qualified_name(vm)
    ))
}
