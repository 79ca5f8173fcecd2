//! The rights of a schedule's owner, the VMs that a schedule acts on, and the API's view.

use api::FaultCode;
use api::access::Action;
use api::condition::Condition;
use api::ids::UserId;
use api::names::Ref;
use api::projects::ObjectKind;
use api::schedules::{Schedule, ScheduleAction};
use api::tasks::TaskPhase;
use api::units::Millis;
use api::vm_selection::VmSelection;
use api::vms::VmPhase;

use crate::records::schedules::{ActionSchedule, Owner};
use crate::records::{Fault, State, VmRecord};
use crate::rules::access::{Resource, Rights};
use crate::rules::conflicts::Operation;

/// The action that the owner needs on each VM.
pub(crate) fn required(action: ScheduleAction) -> Action {
    match action {
        ScheduleAction::Snapshot => Action::VmSnapshot,
        _ => Action::VmPower,
    }
}

pub(crate) fn missed(cause: String, next: &str, since: Millis) -> Condition {
    Fault::new(FaultCode::ScheduleMissed, cause, next).condition(since)
}

impl Owner {
    /// A deleted user, or a revoked or expired token, has no rights.
    pub(crate) fn rights(self, state: &State, now: Millis) -> Rights {
        let rights = match (self.user, self.token) {
            (None, _) => Some(Rights::unlimited()),
            (Some(user), None) => state.user(user).map(|it| Rights::of_user(state, it)),
            (_, Some(token)) => (state.token(token).filter(|it| now < it.expires_at))
                .map(|it| Rights::of_token(state, it)),
        };
        rights.unwrap_or_default()
    }
}

impl ActionSchedule {
    /// Whether the caller may change or run the schedule. A weaker token of the owner may not.
    pub(crate) fn is_managed_by(
        &self,
        state: &State,
        (user, rights): (Option<UserId>, &Rights),
        now: Millis,
    ) -> bool {
        rights.allows(state, Action::ClusterAdmin, Resource::Cluster)
            || (user == self.owner.user && rights.covers(state, &self.owner.rights(state, now)))
    }

    /// Whether the caller may view the schedule.
    pub fn is_visible_to(
        &self,
        state: &State,
        caller: (Option<UserId>, &Rights),
        now: Millis,
    ) -> bool {
        (caller.1).allows(state, Action::ClusterView, Resource::Cluster)
            || self.is_managed_by(state, caller, now)
    }

    /// Whether the schedule selects the VM, and `rights` allow its action on the VM.
    pub(crate) fn acts_on(&self, state: &State, rights: &Rights, vm: &VmRecord) -> bool {
        state.schedule_selects(&self.spec.selection, vm)
            && rights.allows(state, required(self.spec.action), resource(vm))
    }
}

fn resource(vm: &VmRecord) -> Resource {
    Resource::Object(ObjectKind::Vm, vm.id.0)
}

impl State {
    pub(crate) fn is_schedulable(&self, vm: &VmRecord) -> bool {
        vm.phase != VmPhase::Deleting
            && !self.vms.is_trashed(vm.id.0)
            && self.permits(Operation::Run, &vm.id).is_ok()
    }

    /// Like [`Self::selects`], but `projects` and `all` leave out the temporary VMs of tests.
    pub(crate) fn schedule_selects(&self, selection: &VmSelection, vm: &VmRecord) -> bool {
        let is_test = || {
            let mut runs = self.backups.boot_tests.values().flat_map(|it| &it.run);
            runs.any(|it| it.vm == vm.id) || self.is_recovery_test_vm(vm.id)
        };
        let is_broad = selection.all || !selection.projects.is_empty();
        self.selects(selection, vm) && self.is_schedulable(vm) && !(is_broad && is_test())
    }

    /// A selection without its deleted VMs.
    pub(crate) fn selection_view(&self, selection: &VmSelection) -> VmSelection {
        let mut view = selection.clone();
        view.vms.retain(|it| self.vms.find_anywhere(it).is_some());
        view
    }

    /// A snapshot or power schedule as the API shows it.
    pub fn schedule_view(&self, schedule: &ActionSchedule, now: Millis) -> Schedule {
        let (rights, selection) = (schedule.owner.rights(self, now), &schedule.spec.selection);
        let action = required(schedule.spec.action);
        let mut view = Schedule::new(schedule.id, schedule.spec.clone(), schedule.revision);
        view.spec.selection = self.selection_view(selection);
        let mut is_denied = !rights.allows(self, action, Resource::Anywhere);
        for vm in self.vms().filter(|it| self.schedule_selects(selection, it)) {
            if rights.allows(self, action, resource(vm)) {
                view.selected_vms.push(vm.id);
            } else {
                is_denied |= rights.allows(self, Action::View, resource(vm))
                    || selection.vms.contains(&Ref::Id(vm.id.0));
            }
        }
        let since = schedule.run.at.unwrap_or(now);
        view.condition = if is_denied {
            let next = "restore the right, change the selection, or take over the schedule";
            let cause = match view.selected_vms.is_empty() {
                true => format!("it has stopped, because its owner lacks `{action}`"),
                false => format!("it skips the VMs on which its owner lacks `{action}`"),
            };
            Some(Fault::new(FaultCode::ScheduleForbidden, cause, next).condition(since))
        } else if view.selected_vms.is_empty() {
            let next = "change the selection, or pause the schedule";
            Some(missed("it selects no VMs".to_owned(), next, since))
        } else {
            self.run_condition(schedule, since)
        };
        let owner = schedule.owner.user.and_then(|it| self.user(it));
        view.owner = owner.map(|it| it.name.clone());
        view.waiting_vms.clone_from(&schedule.run.waiting);
        (view.last_run_at, view.next_run_at) = (schedule.run.at, schedule.next.map(|it| it.date));
        view
    }

    fn run_condition(&self, schedule: &ActionSchedule, since: Millis) -> Option<Condition> {
        if let Some(mut condition) = schedule.run.condition.clone() {
            if schedule.run.skipped > 1 {
                condition.cause += &format!(" ({} VMs were skipped)", schedule.run.skipped);
            }
            return Some(condition);
        }
        let mut tasks = schedule.run.tasks.iter().filter_map(|it| self.task(*it));
        tasks.find_map(|task| match &task.phase {
            TaskPhase::Failed { error } => {
                let cause = format!("task {} of the last run failed: {}", task.id, error.message);
                Some(missed(cause, &error.hint, since))
            }
            _ => None,
        })
    }
}
