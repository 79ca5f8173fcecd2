//! What replication and recovery runs allow a source or standby VM to do.

use api::FaultCode;
use api::condition::Condition;
use api::ids::{SiteId, VmId, VolumeId};
use api::names::Ref;
use api::recovery_plans::{RecoveryKind, RecoveryPhase, RecoveryVm};
use api::sites::{ProtectionRule, ReplicaRole, SITE_VMS_MAX};
use api::vms::VmPhase;

use crate::records::sites::{PlanRecord, RunRecord, SiteRecord, replicas_of};
use crate::records::{Reason, Refused, State, VmRecord};
use crate::rules::conflicts::Operation;

impl PlanRecord {
    pub(crate) fn runs(&self) -> impl Iterator<Item = &RunRecord> {
        self.test.iter().chain(&self.failover)
    }
}

impl RunRecord {
    pub(crate) fn is_active(&self) -> bool {
        self.report.ended_at.is_none()
    }

    /// Whether the run is active, or objects of its test remain.
    pub(crate) fn holds_resources(&self) -> bool {
        self.is_active() || self.report.needs_cleanup
    }

    pub(crate) fn is_test(&self) -> bool {
        self.report.kind == RecoveryKind::Test
    }

    /// The VMs whose replicas and points the run still needs.
    pub(crate) fn held_vms(&self) -> impl Iterator<Item = &RecoveryVm> {
        let vms = self.holds_resources().then_some(&self.report.vms);
        vms.into_iter()
            .flatten()
            .filter(move |it| self.is_test() || !has_result(it))
    }
}

impl State {
    /// Whether a VM is the temporary copy that a test has created.
    pub fn is_recovery_test_vm(&self, vm: VmId) -> bool {
        self.vms_in_runs().any(|it| it.test_vm == Some(vm))
    }

    /// The VMs whose guest agents a run waits for.
    pub(crate) fn booting_recovery_vms(&self) -> impl Iterator<Item = &VmId> {
        let starting = self
            .vms_in_runs()
            .filter(|it| it.phase == RecoveryPhase::Starting);
        starting.map(|it| it.test_vm.as_ref().unwrap_or(&it.vm))
    }

    pub(crate) fn recovery_runs(&self) -> impl Iterator<Item = &RunRecord> {
        self.recovery_plans().flat_map(PlanRecord::runs)
    }

    pub(crate) fn vms_in_runs(&self) -> impl Iterator<Item = &RecoveryVm> {
        self.recovery_runs().flat_map(RunRecord::held_vms)
    }
}

/// Refuses to share a standby's volume with another VM, because that would block its failover.
pub(crate) fn check_attachment(state: &State, vm: VmId, volume: VolumeId) -> Result<(), Refused> {
    let owner = state.sole_user(volume).filter(|it| *it != vm);
    owner.map_or(Ok(()), |owner| state.permits(Operation::Change, &owner))
}

/// Explains why a VM does not start.
pub(crate) fn start_condition(state: &State, vm: &VmRecord) -> Option<Condition> {
    let replica = state.replica(vm.id)?;
    if replica.role == ReplicaRole::FailedOver {
        let refused = state.permits(Operation::Run, vm).err()?;
        return Some(refused.condition(FaultCode::FailedOver, replica.role_since));
    }
    let site = state.site(replica.site)?;
    let is_held = replica.sending.held_since.is_some() && vm.phase == VmPhase::Starting;
    is_held.then(|| {
        let name = site.name.as_str();
        let cause = format!("site `{name}` may have taken over the VM during an outage");
        let since = site.contact_at.unwrap_or(replica.role_since);
        (Reason::AwaitsSite.refusal_with(state, cause, &[name]))
            .condition(FaultCode::AwaitsSite, since)
    })
}

/// Explains why a VM that a rule selects is not replicated.
pub(crate) fn limit_condition(state: &State, vm: &VmRecord) -> Option<Condition> {
    let site = due_site(state, vm)?;
    is_full(state, site.id).then(|| Condition {
        code: FaultCode::NotReplicated,
        cause: format!(
            "site `{}` has reached the limit of {SITE_VMS_MAX} VMs",
            site.name
        ),
        since: vm.created_at.max(site.created_at),
        next: "protect fewer VMs".to_owned(),
        reason: None,
    })
}

/// The site whose rules select a VM that is not replicated yet.
pub(crate) fn due_site<'s>(state: &'s State, vm: &VmRecord) -> Option<&'s SiteRecord> {
    let is_deleted = vm.phase == VmPhase::Deleting || state.vms.is_trashed(vm.id.0);
    if state.replica(vm.id).is_some() || is_deleted {
        return None;
    }
    let site =
        (state.sites()).find(|it| it.peer.is_some() && protection_rule(state, it, vm).is_some())?;
    let is_test = state.is_recovery_test_vm(vm.id) || state.boot_test_vms().any(|it| *it == vm.id);
    let is_temporary = is_test || state.is_template_clone(vm.id);
    (!is_temporary && !is_replaced(state, vm.id) && !state.is_restoring(vm.id)).then_some(site)
}

pub(crate) fn protection_rule<'s>(
    state: &State,
    site: &'s SiteRecord,
    vm: &VmRecord,
) -> Option<&'s ProtectionRule> {
    (site.rules.iter()).find(|it| it.vms.contains(&Ref::Id(vm.id.0)) || has_group(state, it, vm))
}

/// Whether a rule selects a VM by tag or project.
pub(crate) fn has_group(state: &State, rule: &ProtectionRule, vm: &VmRecord) -> bool {
    let project = Ref::Id(state.vms.project(vm.id.0).0);
    rule.projects.contains(&project) || vm.tags.iter().any(|tag| rule.tags.contains(tag))
}

pub(crate) fn is_full(state: &State, site: SiteId) -> bool {
    replicas_of(state, site).count() >= SITE_VMS_MAX
}

/// Whether a VM is a former standby that awaits its deletion.
fn is_replaced(state: &State, vm: VmId) -> bool {
    let mut replaced = state.replicas().flat_map(|it| &it.receiving.replaced);
    replaced.any(|(old, _)| *old == vm)
}

pub(crate) fn has_result(entry: &RecoveryVm) -> bool {
    matches!(entry.phase, RecoveryPhase::Up | RecoveryPhase::Failed)
}
