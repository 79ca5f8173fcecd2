//! Snapshot and power schedules, and the expiry of snapshots.
//!
//! These schedules share the calendar, time zones and retention rules of backup schedules. The
//! coordinator proposes each run and its later steps, and the state decides what they do. This file
//! stores the settings; `runs` begins the tasks, and `expiry` deletes snapshots.

mod expiry;
mod runs;

use api::ErrorCode;
use api::access::Action;
use api::backup_schedules::BackupRetention;
use api::ids::{ProjectId, ScheduleId, TaskId, VmId};
use api::names::{Name, Ref};
use api::projects::ObjectKind;
use api::schedules::{SCHEDULED_SNAPSHOTS_MAX, ScheduleAction, ScheduleSpec};
use api::snapshots::SnapshotCreate;
use api::units::Millis;
use api::users::TokenKind;
use api::vm_selection::VmSelection;
use serde::{Deserialize, Serialize};

use crate::records::backups::{ZoneRules, calendar};
use crate::records::schedules::{ActionSchedule, Owner, Run};
use crate::records::{Outcome, Refused, State};
use crate::rules::access::{Resource, Rights};
use crate::rules::schedules::required;
use crate::transitions::vms::snapshot_labels;
use crate::transitions::{Step, clock};

const SCHEDULES_PER_OWNER_MAX: usize = 100;

/// A change to a schedule, or to the lifetime of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The variants' descriptions cover their fields.
#[non_exhaustive]
pub enum ScheduleChange {
    /// Creates a schedule or replaces its settings. `project` is the one that the request names.
    Save {
        id: ScheduleId,
        is_new: bool,
        spec: Box<ScheduleSpec>,
        zone: Option<ZoneRules>,
        project: Option<ProjectId>,
    },
    /// Deletes a schedule.
    Delete { id: ScheduleId },
    /// Runs a schedule on request.
    Run { id: ScheduleId },
    /// Runs a schedule whose next run is `date`, so that a run which is proposed twice is applied
    /// once. `zone` is set if the coordinator's rules differ from the stored ones.
    Due {
        id: ScheduleId,
        date: Millis,
        zone: Option<ZoneRules>,
    },
    /// Deletes the snapshots that are due, and continues the runs.
    Advance,
    /// Takes a snapshot, which can expire.
    Take {
        vm: VmId,
        task: TaskId,
        spec: SnapshotCreate,
    },
    /// Replaces a snapshot's lifetime. With 0 seconds, the snapshot is kept.
    Expire { vm: VmId, name: Name, seconds: u32 },
}

pub(crate) fn apply(step: &mut Step<'_>, change: &ScheduleChange) -> Result<Outcome, Refused> {
    let schedule = match change {
        ScheduleChange::Save {
            id,
            is_new,
            spec,
            zone,
            project,
        } => {
            let old = (!is_new).then(|| managed(step, *id)).transpose()?;
            saved(step, *id, old, spec, zone.as_ref(), *project)?
        }
        ScheduleChange::Delete { id } => {
            managed(step, *id)?;
            step.state.schedules.remove(id);
            expiry::release(step, *id);
            return Ok(Outcome::object(id.0));
        }
        ScheduleChange::Run { id } => {
            let schedule = managed(step, *id)?;
            runs::on_request(step, schedule)?
        }
        ScheduleChange::Due { id, date, zone } => runs::on_time(step, *id, *date, zone.as_ref())?,
        ScheduleChange::Advance => return runs::advance(step).map(|()| Outcome::default()),
        ScheduleChange::Take { vm, task, spec } => {
            return snapshot_labels::take(step, *vm, *task, spec, None);
        }
        ScheduleChange::Expire { vm, name, seconds } => {
            return expiry::set(step, *vm, name, *seconds);
        }
    };
    let id = schedule.id;
    step.state.schedules.insert(id, schedule);
    Ok(Outcome::object(id.0))
}

fn caller(step: &Step<'_>) -> Owner {
    // A revoked token stays in the owner, who then has no rights.
    let is_session = |id: &_| (step.state.token(*id)).is_some_and(|it| it.kind != TokenKind::Api);
    Owner {
        user: step.by,
        token: step.token.filter(|id| !is_session(id)),
    }
}

fn forbidden(message: String) -> Refused {
    Refused::new(ErrorCode::Forbidden, message, "ask an administrator")
}

/// A schedule that the caller may change.
fn managed(step: &Step<'_>, id: ScheduleId) -> Result<ActionSchedule, Refused> {
    let (state, now) = (&*step.state, step.at);
    let rights = caller(step).rights(state, now);
    let found = (state.schedule(id)).filter(|it| it.is_visible_to(state, (step.by, &rights), now));
    let schedule = found.ok_or_else(|| Refused::not_found("schedule", id))?;
    match schedule.is_managed_by(state, (step.by, &rights), now) {
        true => Ok(schedule.clone()),
        false => Err(forbidden(
            "this operation requires the rights of the schedule's owner, or `cluster_admin`".into(),
        )),
    }
}

fn saved(
    step: &Step<'_>,
    id: ScheduleId,
    old: Option<ActionSchedule>,
    spec: &ScheduleSpec,
    zone: Option<&ZoneRules>,
    project: Option<ProjectId>,
) -> Result<ActionSchedule, Refused> {
    let (state, now, old) = (&*step.state, step.at, old.as_ref());
    if let Some(old) = old {
        Refused::if_changed("schedule", &old.spec.name, spec.revision, old.revision)?;
    }
    let kept_owner = old.filter(|_| !spec.take_over).map(|it| it.owner);
    let owner = kept_owner.unwrap_or_else(|| caller(step));
    let (rights, action) = (owner.rights(state, now), required(spec.action));
    let others = || state.schedules().filter(|it| it.id != id);
    if kept_owner.is_none() {
        if !rights.allows(state, action, Resource::Anywhere) {
            let message = format!("this schedule requires the `{action}` action");
            return Err(forbidden(message));
        }
        if others().filter(|it| it.owner.user == owner.user).count() >= SCHEDULES_PER_OWNER_MAX {
            return Err(Refused::exhausted(
                format!("a user can own at most {SCHEDULES_PER_OWNER_MAX} schedules"),
                "select VMs by tag to combine schedules",
            ));
        }
    }
    check(spec, old)?;
    let callers = caller(step).rights(state, now);
    let is_namesake = |it: &ActionSchedule| {
        it.spec.name == spec.name && it.is_visible_to(state, (step.by, &callers), now)
    };
    if old.is_none_or(|it| it.spec.name != spec.name) && others().any(is_namesake) {
        return Err(Refused::exists("schedule", &spec.name));
    }
    let mut spec = spec.clone();
    (spec.revision, spec.take_over) = (None, false);
    if old.is_none_or(|it| state.selection_view(&it.spec.selection) != spec.selection) {
        spec.selection = resolved(state, &spec, &rights, project)?;
    }
    // Clients do not see the deleted VMs that may return, so an update would drop them.
    let listed = old.iter().flat_map(|it| &it.spec.selection.vms);
    let deleted = listed.filter(|it| matches!(it, Ref::Id(vm) if state.may_return(*vm)));
    spec.selection.vms.extend(deleted.cloned());
    let mut schedule = ActionSchedule {
        id,
        zone: ZoneRules::checked(spec.time_zone.as_ref(), zone)?,
        spec,
        owner,
        next: old.and_then(|it| it.next),
        distrusted_until: old.map(|it| it.distrusted_until).unwrap_or_default(),
        run: old.map(|it| it.run.clone()).unwrap_or_default(),
        revision: step.revision,
    };
    check_room(state, &schedule, now)?;
    let clock = |it: &ScheduleSpec| (it.timing.clone(), it.time_zone.clone(), it.paused);
    if old.is_none_or(|it| clock(&it.spec) != clock(&schedule.spec)) {
        schedule.distrusted_until = Millis(0);
        schedule.run = Run {
            at: schedule.run.at,
            ..Run::default()
        };
        plan(step, &mut schedule, now);
    }
    Ok(schedule)
}

fn plan(step: &Step<'_>, schedule: &mut ActionSchedule, after: Millis) {
    let date = calendar::next_run(&schedule.spec.timing, schedule.local_time(), after);
    let next = clock::deadline(step, date.0.saturating_sub(step.at.0));
    schedule.next = (!schedule.spec.paused).then_some(next);
}

fn check(spec: &ScheduleSpec, old: Option<&ActionSchedule>) -> Result<(), Refused> {
    let is_snapshot = spec.action == ScheduleAction::Snapshot;
    let has_retention = spec.retention != BackupRetention::default();
    let problem = if old.is_some_and(|it| it.spec.action != spec.action) {
        "the action of a schedule cannot be changed"
    } else if is_snapshot && !has_retention {
        "a snapshot schedule needs a retention rule, such as keeping the last 7 (`--keep-last 7`)"
    } else if !is_snapshot && (has_retention || spec.expire_seconds > 0 || spec.quiesce.is_some()) {
        "retention, expiry and quiescing apply only to snapshot schedules"
    } else if spec.timeout_seconds > 0 && !runs::powers_off(spec.action) {
        "a timeout applies only to schedules that stop or reboot VMs"
    } else {
        return calendar::check(&spec.timing);
    };
    Err(Refused::invalid(problem, "change the schedule's settings"))
}

/// Replaces names by IDs, and pins an open selection to projects, so that it does not grow when the
/// owner is promoted or an administrator takes over.
fn resolved(
    state: &State,
    spec: &ScheduleSpec,
    rights: &Rights,
    project: Option<ProjectId>,
) -> Result<VmSelection, Refused> {
    let (action, granted) = (required(spec.action), rights.projects());
    for reference in &spec.selection.vms {
        let vm = state.vms.find_anywhere(reference);
        let vm = vm.map(|it| Resource::Object(ObjectKind::Vm, it.id.0));
        let vm = vm.filter(|it| rights.allows(state, Action::View, *it));
        if !rights.allows(
            state,
            action,
            vm.ok_or(Refused::not_found("VM", reference))?,
        ) {
            let message = format!("the schedule's owner lacks `{action}` on VM `{reference}`");
            return Err(forbidden(message));
        }
    }
    for reference in &spec.selection.projects {
        let id = state.project_ref(reference).map(|it| it.id);
        id.filter(|id| {
            granted.contains(id) || rights.allows(state, Action::View, Resource::Cluster)
        })
        .ok_or_else(|| Refused::not_found("project", reference))?;
    }
    let mut selection = state.resolve_selection(&spec.selection)?;
    let is_open = selection.projects.is_empty() && (selection.all || !selection.tags.is_empty());
    if is_open && (project.is_some() || !rights.allows(state, action, Resource::Cluster)) {
        let projects = project.map_or(Vec::from_iter(granted), |it| vec![it]);
        if projects.is_empty() {
            return Err(forbidden(format!("the schedule's owner lacks `{action}`")));
        }
        selection.projects = projects.into_iter().map(|it| Ref::Id(it.0)).collect();
        selection.all = false;
    }
    Ok(selection)
}

/// The most snapshots that a retention keeps. Each rule keeps the newest one.
fn most_kept(it: BackupRetention) -> usize {
    let rules = [it.keep_last, it.keep_daily, it.keep_weekly, it.keep_monthly];
    let older = rules.map(|count| usize::from(count.saturating_sub(1)));
    usize::from(it != BackupRetention::default()) + older.iter().sum::<usize>()
}

/// Refuses a retention that, alone or with a VM's other schedules, would fill a snapshot chain.
fn check_room(state: &State, new: &ActionSchedule, now: Millis) -> Result<(), Refused> {
    let refuse = |subject: String, count: usize| {
        Err(Refused::invalid(
            format!(
                "{subject} would keep up to {count} snapshots, which leaves no room in the chain \
                 for temporary and manual ones; the limit is {SCHEDULED_SNAPSHOTS_MAX}"
            ),
            "keep fewer snapshots, and use a backup schedule for a longer history",
        ))
    };
    let own = most_kept(new.spec.retention);
    if own > SCHEDULED_SNAPSHOTS_MAX {
        return refuse("the schedule".to_owned(), own);
    }
    // A schedule that tags have made overlap with another can always be paused.
    if own == 0 || new.spec.paused {
        return Ok(());
    }
    let rights = new.owner.rights(state, now);
    let others = state.schedules().filter(|it| it.id != new.id);
    let others = Vec::from_iter(others.map(|it| (it, it.owner.rights(state, now))));
    for vm in state.vms().filter(|it| new.acts_on(state, &rights, it)) {
        let shared = others.iter().filter(|it| it.0.acts_on(state, &it.1, vm));
        let total = shared.fold(own, |sum, it| sum + most_kept(it.0.spec.retention));
        if total > SCHEDULED_SNAPSHOTS_MAX {
            return refuse(format!("the schedules of VM `{}`", vm.name), total);
        }
    }
    Ok(())
}
