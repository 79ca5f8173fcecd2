//! Backup schedules. The time of the next run is part of the state, so a run happens once, whichever
//! host leads. After an outage, one run makes up for all that were missed.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use api::backup_schedules::{
    BACKUP_SCHEDULES_MAX, BOOT_TEST_SECONDS_MAX, BackupSchedule, BackupScheduleSpec, BackupScope,
};
use api::condition::Condition;
use api::ids::{BackupId, BackupScheduleId, TaskId};
use api::names::Ref;
use api::units::Millis;
use api::vm_selection::{SELECTORS_MAX, VmSelection};

use super::{backlog, displacement, targets};
use crate::records::backups::{BackupRecord, Contents, Job, ScheduleRecord, ZoneRules, calendar};
use crate::records::{Feature, Order, Outcome, Refused, State, VmRecord};
use crate::transitions::{self, Step};

const OFFSET_MINUTES_MAX: u16 = 14 * 60;

impl ScheduleRecord {
    fn plan_next_run(&mut self, after: Millis) {
        let next = calendar::next_run(&self.spec.timing, self.local_time(), after);
        self.next_run_at = (!self.spec.paused).then_some(next);
    }
}

impl State {
    /// The schedules that list a backup's VM, under any ID that restores have given the VM.
    fn schedules_listing(&self, contents: &Contents) -> Vec<ScheduleRecord> {
        let all = self.backups().filter_map(|it| it.stored.as_ref());
        let same = all.filter(|it| it.contents.config.uuid == contents.config.uuid);
        let ids = BTreeSet::from_iter(same.map(|it| it.contents.vm.0));
        let is_same = |vm: &Ref| matches!(vm, Ref::Id(id) if ids.contains(id));
        let listing = (self.backup_schedules()).filter(|it| it.spec.vms.iter().any(is_same));
        listing.cloned().collect()
    }

    /// A warning if a VM that is restored with its identity will not return to its schedules.
    pub fn schedule_warning(&self, contents: &Contents) -> Option<String> {
        let message = "the VM returns to its backup schedules only when all hosts are updated; \
                       add it to the schedules again";
        (!self.has(Feature::BackupUpkeep) && !self.schedules_listing(contents).is_empty())
            .then(|| message.into())
    }

    /// The VMs that a schedule selects now.
    pub fn scheduled_vms(&self, schedule: &ScheduleRecord) -> Vec<&VmRecord> {
        let selection = selection(&schedule.spec, &schedule.scope);
        (self
            .vms()
            .filter(|vm| self.schedule_selects(&selection, vm)))
        .collect()
    }

    /// The schedules that select a VM and are not paused.
    pub(crate) fn active_schedules_of<'a>(
        &'a self,
        vm: &'a VmRecord,
    ) -> impl Iterator<Item = &'a ScheduleRecord> {
        (self.backup_schedules().filter(|it| !it.spec.paused))
            .filter(|it| self.schedule_selects(&selection(&it.spec, &it.scope), vm))
    }

    /// Why a backup of the schedule's last run has failed or is damaged.
    fn last_run_failure(&self, schedule: &ScheduleRecord) -> Option<Condition> {
        let began = schedule.last_run_at?;
        let own = (self.live_backups()).filter(|it| it.schedule == Some(schedule.id));
        let mut recent = own.filter(|it| it.created_at >= began && !it.is_partly_deleted());
        recent.find_map(|backup| {
            let (vm, mut problem) = (&backup.vm_name, backup.condition.clone()?);
            problem.cause = format!("the last run has no backup of `{vm}`: {}", problem.cause);
            Some(problem)
        })
    }

    /// A backup schedule as the API shows it.
    pub fn backup_schedule_view(&self, schedule: &ScheduleRecord) -> BackupSchedule {
        let mut spec = schedule.spec.clone();
        spec.vms.retain(|vm| self.vm_ref(vm).is_some());
        BackupSchedule {
            id: schedule.id,
            name: spec.name.clone(),
            spec,
            scope: schedule.scope.clone(),
            max_age_days: schedule.max_age_days,
            selected_vms: (self.scheduled_vms(schedule).iter().map(|vm| vm.id)).collect(),
            waiting_vms: schedule.waiting.iter().map(|it| it.0).collect(),
            condition: (schedule.condition.clone()).or_else(|| self.last_run_failure(schedule)),
            last_run_at: schedule.last_run_at,
            next_run_at: schedule.next_run_at,
            created_at: schedule.created_at,
            revision: schedule.revision,
        }
    }
}

fn get(state: &State, id: BackupScheduleId) -> Result<ScheduleRecord, Refused> {
    let schedule = state.backup_schedule(id).cloned();
    schedule.ok_or_else(|| Refused::not_found("backup schedule", id))
}

fn put(step: &mut Step<'_>, mut schedule: ScheduleRecord) -> Outcome {
    let id = schedule.id;
    schedule.revision = step.revision;
    step.state.backups.schedules.put(schedule);
    Outcome::object(id.0)
}

fn checked_zone(
    spec: &BackupScheduleSpec,
    zone: Option<&ZoneRules>,
) -> Result<Option<ZoneRules>, Refused> {
    if spec.time_zone.is_some() && spec.utc_offset_minutes != 0 {
        return Err(Refused::invalid(
            "`time_zone` and `utc_offset_minutes` cannot be combined",
            "specify one of them",
        ));
    }
    ZoneRules::checked(spec.time_zone.as_ref(), zone)
}

fn selection(spec: &BackupScheduleSpec, scope: &BackupScope) -> VmSelection {
    let (vms, tags) = (spec.vms.clone(), spec.tags.clone());
    VmSelection::new(vms, tags, scope.projects.clone(), scope.all)
}

/// Validates a scope together with the schedule's tags, and replaces names by IDs. It keeps the
/// projects in `stored` even if they were deleted, because an empty list would select more.
fn resolved_scope(
    state: &State,
    spec: &BackupScheduleSpec,
    new: Option<&BackupScope>,
    stored: &BackupScope,
) -> Result<BackupScope, Refused> {
    let mut scope = new.unwrap_or(stored).clone();
    if scope.all || (scope != *stored && !scope.projects.is_empty()) {
        scope.projects = state.resolve_selection(&selection(spec, &scope))?.projects;
    }
    Ok(scope)
}

pub(super) fn create(
    step: &mut Step<'_>,
    id: BackupScheduleId,
    spec: &BackupScheduleSpec,
    scope: Option<&BackupScope>,
    zone: Option<&ZoneRules>,
) -> Result<Outcome, Refused> {
    let schedules = &step.state.backups.schedules;
    Step::fresh(schedules, "backup schedule", id.0, &spec.name)?;
    if schedules.len() >= BACKUP_SCHEDULES_MAX {
        return Err(Refused::exhausted(
            format!("the limit of {BACKUP_SCHEDULES_MAX} backup schedules has been reached"),
            "select VMs by tag to combine schedules",
        ));
    }
    let scope = resolved_scope(step.state, spec, scope, &BackupScope::default())?;
    let spec = resolved(step.state, spec, &scope, Vec::new())?;
    let mut schedule = ScheduleRecord {
        id,
        zone: checked_zone(&spec, zone)?,
        max_age_days: None,
        next_run_at: None,
        spec,
        scope,
        waiting: Vec::new(),
        stranded: Vec::new(),
        interrupted: Vec::new(),
        skipped: Vec::new(),
        condition: None,
        last_run_at: None,
        created_at: step.at,
        revision: 0,
    };
    schedule.plan_next_run(step.at);
    Ok(put(step, schedule))
}

pub(super) fn update(
    step: &mut Step<'_>,
    id: BackupScheduleId,
    spec: &BackupScheduleSpec,
    scope: Option<&BackupScope>,
    zone: Option<&ZoneRules>,
) -> Result<Outcome, Refused> {
    if let Some(old) = step.state.backup_schedule(id) {
        Refused::if_changed(
            "backup schedule",
            &old.spec.name,
            spec.revision,
            old.revision,
        )?;
    }
    let mut schedule = get(step.state, id)?;
    let namesake = step.state.backups.schedules.named(&spec.name);
    if namesake.is_some_and(|other| other.id != id) {
        return Err(Refused::exists("backup schedule", &spec.name));
    }
    schedule.scope = resolved_scope(step.state, spec, scope, &schedule.scope)?;
    let deleted = restorable_vms(step.state, &schedule);
    let spec = resolved(step.state, spec, &schedule.scope, deleted)?;
    let clock = |it: &BackupScheduleSpec| {
        let zone = (it.utc_offset_minutes, it.time_zone.clone());
        (it.timing.clone(), zone, it.paused)
    };
    let is_retimed = clock(&spec) != clock(&schedule.spec);
    schedule.zone = checked_zone(&spec, zone)?;
    displacement::check_retention(step, &schedule, spec.retention)?;
    if spec.timing != schedule.spec.timing {
        displacement::spare_all(step, &schedule);
    }
    if spec.paused && !schedule.spec.paused {
        schedule.waiting.clear();
        schedule.stranded.clear();
    }
    schedule.spec = spec;
    let selected = step.state.scheduled_vms(&schedule);
    (schedule.waiting).retain(|it| selected.iter().any(|vm| vm.id == it.0));
    (schedule.stranded).retain(|it| selected.iter().any(|vm| vm.id == *it));
    if is_retimed {
        schedule.plan_next_run(step.at);
    }
    schedule.condition = None;
    Ok(put(step, schedule))
}

pub(super) fn limit_age(
    step: &mut Step<'_>,
    id: BackupScheduleId,
    days: u16,
) -> Result<Outcome, Refused> {
    let mut schedule = get(step.state, id)?;
    displacement::check_age_limit(step, &schedule, days)?;
    schedule.max_age_days = (days > 0).then_some(days);
    // Backups from before level 6 have only a date, which may be wrong.
    let now = Some(step.state.steady_time());
    let undated =
        (step.state.backups()).filter(|it| it.schedule == Some(id) && it.ages_from.is_none());
    for backup in undated.map(|it| it.id).collect::<Vec<_>>() {
        transitions::backups::change(step, backup, |entry| entry.ages_from = now);
    }
    Ok(put(step, schedule))
}

/// The deleted VMs in a schedule that are in the trash or still have backups. Clients do not see
/// them in the list, so an update would drop them.
fn restorable_vms(state: &State, schedule: &ScheduleRecord) -> Vec<Ref> {
    let is_restorable = |vm: &&Ref| {
        state.has(Feature::BackupUpkeep)
            && state.vms.find_anywhere(vm).is_none()
            && (matches!(vm, Ref::Id(id) if state.is_trashed(*id))
                || state.backups().any(|it| **vm == Ref::Id(it.vm.0)))
    };
    (schedule.spec.vms.iter().filter(is_restorable).cloned()).collect()
}

/// Adds a VM that a job has restored with its identity to the schedules that list the original.
pub(super) fn rejoin(step: &mut Step<'_>, job: &Job) {
    let state = &*step.state;
    let find = || {
        let plan = job.restore().filter(|_| state.has(Feature::BackupUpkeep))?;
        let contents = &state.backup(plan.backup)?.stored.as_ref()?.contents;
        let vm = state.vm(plan.vm).filter(|vm| vm.id != contents.vm)?;
        (contents.config.uuid == Some(vm.uuid()))
            .then(|| (Ref::Id(vm.id.0), state.schedules_listing(contents)))
    };
    let Some((vm, schedules)) = find() else {
        return;
    };
    for mut schedule in schedules {
        if !schedule.spec.vms.contains(&vm) {
            schedule.spec.vms.push(vm.clone());
            put(step, schedule);
        }
    }
}

pub(super) fn delete(step: &mut Step<'_>, id: BackupScheduleId) -> Result<Outcome, Refused> {
    get(step.state, id)?;
    step.state.backups.schedules.remove(id.0);
    Ok(Outcome::object(id.0))
}

pub(super) fn run(
    step: &mut Step<'_>,
    id: BackupScheduleId,
    due: Option<Millis>,
    ids: &[(BackupId, TaskId)],
    zone: Option<&ZoneRules>,
) -> Result<Outcome, Refused> {
    let mut schedule = get(step.state, id)?;
    // An update may have chosen another zone since the leader read the schedule.
    if let Some(zone) = zone.filter(|it| schedule.spec.time_zone.as_ref() == Some(&it.name)) {
        schedule.zone = Some(zone.clone());
    }
    if let Some(due) = due {
        if schedule.next_run_at != Some(due) {
            return Err(Refused::wrong_phase(
                format!("schedule `{}` is not due", schedule.spec.name),
                "no action is needed",
            ));
        }
        let after =
            match step.state.has(Feature::BackupUpkeep) && schedule.is_too_far_ahead(step.at) {
                true => step.at,
                false => step.at.max(due),
            };
        schedule.plan_next_run(after);
    }
    displacement::spare_all(step, &schedule);
    backlog::add_run(step, &mut schedule, ids);
    schedule.last_run_at = Some(step.at);
    Ok(put(step, schedule))
}

/// The backups that expire now that `newest` is complete. Only intact backups count towards the
/// policy, so failed or damaged backups never displace a good one. Interrupted deletions in the
/// same series are repeated.
pub(super) fn expired(state: &State, newest: &BackupRecord) -> Vec<BackupId> {
    let Some(schedule) = newest.schedule.and_then(|id| state.backup_schedule(id)) else {
        return Vec::new();
    };
    if state.awaits_confirmation() {
        return Vec::new();
    }
    let series = |it: &BackupRecord| (it.vm, it.target, it.schedule);
    let counts = |it: &&BackupRecord| {
        // A newer backup may still fail its verification.
        let is_older = match it.completed_revision {
            Some(_) => it.order() <= newest.order(),
            None => it.created_at <= newest.created_at,
        };
        series(it) == series(newest)
            && is_older
            && it.is_intact()
            && !it.is_protected()
            && !state.is_deleting(it.id)
    };
    let mut backups: Vec<_> = state.live_backups().filter(counts).collect();
    backups.order_by_key(|it| Reverse((it.order(), it.id == newest.id)));
    let times: Vec<_> = backups.iter().map(|it| it.created_at).collect();
    let kept = calendar::kept(
        schedule.spec.retention,
        schedule.local_time(),
        &times,
        state.has(Feature::BackupUpkeep),
    );
    let expired = (backups.iter().zip(kept)).filter(|(it, kept)| !kept && !state.is_spared(it));
    let interrupted = (state.live_backups())
        .filter(|it| series(it) == series(newest) && it.is_partly_deleted() && !it.is_protected());
    let ids = expired.map(|(backup, _)| backup.id);
    let ids = ids.chain(interrupted.map(|backup| backup.id));
    ids.filter(|id| state.job_of_backup(*id).is_none() && state.copy_of_backup(*id).is_none())
        .collect()
}

/// Validates the settings, replaces names by IDs, and appends the VMs in `deleted`.
fn resolved(
    state: &State,
    spec: &BackupScheduleSpec,
    scope: &BackupScope,
    deleted: Vec<Ref>,
) -> Result<BackupScheduleSpec, Refused> {
    calendar::check(&spec.timing)?;
    let selectors_min = usize::from(deleted.is_empty() && *scope == BackupScope::default());
    let problem = match spec.boot_test_seconds {
        _ if spec.utc_offset_minutes.unsigned_abs() > OFFSET_MINUTES_MAX => {
            Some("the offset from UTC can be at most 14 hours".to_owned())
        }
        Some(seconds) if seconds == 0 || seconds > BOOT_TEST_SECONDS_MAX => Some(format!(
            "a boot test can wait 1 to {BOOT_TEST_SECONDS_MAX} seconds"
        )),
        _ if !(selectors_min..=SELECTORS_MAX).contains(&spec.vms.len().max(spec.tags.len())) => {
            Some(format!(
                "a schedule must list 1 to {SELECTORS_MAX} VMs or tags"
            ))
        }
        _ => None,
    };
    if let Some(problem) = problem {
        return Err(Refused::invalid(problem, "change the schedule's settings"));
    }
    let vms = spec.vms.iter().map(|reference| {
        let vm = state
            .vms
            .find_anywhere(reference)
            .map(|vm| Ref::Id(vm.id.0));
        vm.ok_or_else(|| Refused::not_found("VM", reference))
    });
    Ok(BackupScheduleSpec {
        revision: None,
        scope: None,
        target: Ref::Id(targets::ready(state, &spec.target)?.id.0),
        vms: vms
            .chain(deleted.into_iter().map(Ok))
            .collect::<Result<_, _>>()?,
        ..spec.clone()
    })
}
