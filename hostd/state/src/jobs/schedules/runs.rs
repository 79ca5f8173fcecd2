//! Begins the runs of schedules, and the task of each VM when that VM is ready.
//!
//! A date alone never powers off a VM. The steady time must confirm that the planned wait has
//! passed, and a run that is late is skipped.

use api::ids::{ScheduleId, TaskId};
use api::names::NAME_LEN_MAX;
use api::schedules::{SCHEDULED_SNAPSHOTS_MAX, ScheduleAction};
use api::snapshots::{SNAPSHOTS_MAX, SnapshotCreate};
use api::units::Millis;
use api::vms::VmPhase;

use super::{expiry, plan};
use crate::records::backups::{ZoneRules, calendar};
use crate::records::files::DEPTH_MAX;
use crate::records::schedules::{ActionSchedule, Deadline, Run};
use crate::records::vms::snapshots::written;
use crate::records::{Refused, State, VmRecord};
use crate::rules::conflicts::Operation;
use crate::rules::placement;
use crate::rules::schedules::missed;
use crate::transitions::vms::{life, snapshot_labels};
use crate::transitions::{Step, clock, tasks};

/// How late a power-off may be, and by how much the date and the steady time may then disagree.
const POWER_OFF_SLACK_MS: u64 = 5 * 60_000;
/// How late a start may be, and how long a start or a snapshot waits for a busy VM.
const PATIENCE_MS: u64 = 3_600_000;
/// For how long after a jump nothing is powered off. The next date may be minutes after the jump.
const DISTRUST_MS: u64 = 12 * 3_600_000;
/// The most tasks that one command begins for one schedule, or to delete snapshots.
pub(super) const BATCH: usize = 100;

pub(super) fn powers_off(action: ScheduleAction) -> bool {
    matches!(action, ScheduleAction::Stop | ScheduleAction::Reboot)
}

fn patience_ms(schedule: &ActionSchedule) -> u64 {
    match powers_off(schedule.spec.action) {
        true => POWER_OFF_SLACK_MS,
        false => PATIENCE_MS,
    }
}

impl State {
    /// Fails while schedules and the expiry of snapshots are suspended.
    pub fn runs_schedules(&self) -> Result<(), Refused> {
        let (message, hint) = match (self.awaits_confirmation(), &self.shutdown) {
            (true, _) => (
                "the cluster's restore is not confirmed",
                "confirm the restore",
            ),
            (_, Some(_)) => (
                "the cluster is shutting down or starting",
                "wait until it is up",
            ),
            _ => return Ok(()),
        };
        Err(Refused::wrong_phase(message, hint))
    }

    /// Whether [`super::ScheduleChange::Advance`] would change something.
    pub fn has_schedule_work(&self, now: Millis) -> bool {
        let can_continue = |schedule: &ActionSchedule| {
            schedule.run.waiting.iter().any(|id| {
                let is_ready = |vm| ready(self, schedule.spec.action, vm).is_ok();
                is_overdue(schedule, now) || self.live_vm(*id).is_none_or(is_ready)
            })
        };
        self.runs_schedules().is_ok()
            && (self.schedules().any(can_continue) || expiry::due(self, now).next().is_some())
    }
}

pub(super) fn on_request(
    step: &mut Step<'_>,
    mut schedule: ActionSchedule,
) -> Result<ActionSchedule, Refused> {
    step.state.runs_schedules()?;
    let view = step.state.schedule_view(&schedule, step.at);
    if let Some(condition) = view.condition.filter(|_| view.selected_vms.is_empty()) {
        let message = format!("schedule `{}` cannot run: {}", view.name, condition.cause);
        return Err(Refused::wrong_phase(message, condition.next));
    }
    begin(step, &mut schedule);
    Ok(schedule)
}

pub(super) fn on_time(
    step: &mut Step<'_>,
    id: ScheduleId,
    date: Millis,
    zone: Option<&ZoneRules>,
) -> Result<ActionSchedule, Refused> {
    step.state.runs_schedules()?;
    let found = step.state.schedule(id);
    let found = found.filter(|it| it.due(step.at) == Some(date));
    let Some((mut schedule, next)) = found.and_then(|it| Some((it.clone(), it.next?))) else {
        let message = format!("schedule `{id}` is not due");
        return Err(Refused::wrong_phase(message, "no action is needed"));
    };
    if let Some(zone) = zone.filter(|it| schedule.spec.time_zone.as_ref() == Some(&it.name)) {
        schedule.zone = Some(zone.clone());
    }
    let now = clock::deadline(step, 0);
    let lead = |it: Deadline| i128::from(it.date.0) - i128::from(it.steady.0);
    if lead(now).abs_diff(lead(next)) > POWER_OFF_SLACK_MS.into() {
        schedule.distrusted_until = clock::deadline(step, DISTRUST_MS).steady;
    }
    plan(step, &mut schedule, now.date);
    let action = schedule.spec.action;
    let is_late = now.date.0.abs_diff(date.0) > patience_ms(&schedule);
    let cause = if is_late && action != ScheduleAction::Snapshot {
        "its time was missed"
    } else if powers_off(action) && now.steady < schedule.distrusted_until {
        "the clock has jumped or the cluster was down"
    } else {
        begin(step, &mut schedule);
        return Ok(schedule);
    };
    let next = "check the hosts' clocks, and run the schedule now if necessary";
    let cause = format!("the last run was skipped, because {cause}");
    schedule.run = Run {
        at: schedule.run.at,
        condition: Some(missed(cause, next, now.date)),
        ..Run::default()
    };
    Ok(schedule)
}

pub(super) fn advance(step: &mut Step<'_>) -> Result<(), Refused> {
    step.state.runs_schedules()?;
    expiry::delete_due(step);
    let unfinished = (step.state.schedules()).filter(|it| !it.run.waiting.is_empty());
    for mut schedule in unfinished.cloned().collect::<Vec<_>>() {
        proceed(step, &mut schedule);
        step.state.schedules.insert(schedule.id, schedule);
    }
    Ok(())
}

fn begin(step: &mut Step<'_>, schedule: &mut ActionSchedule) {
    let (vms, left) = (step.state.live_vms(), schedule.run.waiting.len());
    let cause = format!("{left} of its VMs were still busy at the end of the previous run");
    let next = "check the VMs' tasks and hosts, or run the schedule less often";
    schedule.run = Run {
        at: Some(step.at),
        waiting: vms.map(|vm| vm.id).collect(),
        condition: (left > 0).then(|| missed(cause, next, step.at)),
        ..Run::default()
    };
    proceed(step, schedule);
}

/// Compares dates both ways, so that a jump or an outage ends the run.
fn is_overdue(schedule: &ActionSchedule, now: Millis) -> bool {
    (schedule.run.at).is_none_or(|at| at.0.abs_diff(now.0) > patience_ms(schedule))
}

fn proceed(step: &mut Step<'_>, schedule: &mut ActionSchedule) {
    let (action, rights) = (
        schedule.spec.action,
        schedule.owner.rights(step.state, step.at),
    );
    let limit = schedule.run.tasks.len() + BATCH;
    for id in std::mem::take(&mut schedule.run.waiting) {
        let vm = step.state.vms.share(id.0);
        let vm = vm.filter(|it| applies(action, it) && schedule.acts_on(step.state, &rights, it));
        let Some(vm) = vm else { continue };
        let (task, readiness) = (step.derived_task(id), ready(step.state, action, &vm));
        let result = if is_overdue(schedule, step.at) {
            let hint = "run the schedule now if necessary";
            readiness.and(Err(Refused::not_ready("its turn came too late", hint)))
        } else if readiness.is_err()
            || schedule.run.tasks.len() >= limit
            // This command has already begun another task for the VM.
            || step.state.task(task).is_some()
        {
            schedule.run.waiting.push(id);
            continue;
        } else {
            let project = step.state.vms.project(id.0);
            step.within(project, |step| act(step, schedule, &vm, task))
        };
        if let Err(refused) = result {
            let cause = format!("the last run skipped VM `{}`: {refused}", vm.name);
            let condition = missed(cause, &refused.hint, step.at);
            schedule.run.condition.get_or_insert(condition);
            schedule.run.skipped += 1;
        } else {
            schedule.run.tasks.push(task);
            attribute(step, task, format!("schedule {}", schedule.spec.name));
        }
    }
}

/// Names what began a task, in the task list and the timeline.
pub(super) fn attribute(step: &mut Step<'_>, task: TaskId, cause: String) {
    if let Some(task) = step.state.tasks.get_mut(&task) {
        task.user = Some(cause);
    }
}

/// A power action ignores the VMs that are not in the state from which it starts.
fn applies(action: ScheduleAction, vm: &VmRecord) -> bool {
    use VmPhase::{Paused, Running, Starting, Stopped, Suspended};
    match action {
        ScheduleAction::Snapshot => true,
        ScheduleAction::Start => matches!(vm.phase, Stopped | Suspended),
        _ => matches!(vm.phase, Starting | Running | Paused),
    }
}

/// Fails while the action has to wait. An unreachable host would carry it out at any later time,
/// and a merge would hold up an evacuation.
pub(super) fn ready(state: &State, action: ScheduleAction, vm: &VmRecord) -> Result<(), Refused> {
    let wait = |message| Err(Refused::not_ready(message, "check the VM and its host"));
    if state.tasks_running() >= tasks::RUNNING_MAX / 2 {
        return wait("too many tasks are running");
    }
    if vm.may_run_elsewhere() || vm.left_on.is_some() {
        return wait("it may still be running on its former host");
    }
    match (action, state.host(vm.host)) {
        (ScheduleAction::Start, _) => state.permits(Operation::Start, vm),
        (ScheduleAction::Snapshot, Some(host)) => {
            placement::serves(host).and(state.permits(Operation::Snapshot, vm))
        }
        (_, Some(host)) if host.is_up() && vm.phase == VmPhase::Running => Ok(()),
        _ => wait("its guest is not running, or its host is unreachable"),
    }
}

fn act(
    step: &mut Step<'_>,
    schedule: &ActionSchedule,
    vm: &VmRecord,
    task: TaskId,
) -> Result<(), Refused> {
    let spec = &schedule.spec;
    let deadline = Millis(match u64::from(spec.timeout_seconds) {
        0 => u64::MAX,
        seconds => step.at.0.saturating_add(seconds * 1000),
    });
    match spec.action {
        ScheduleAction::Start => life::start_on_request(step, vm.id, task, false),
        ScheduleAction::Stop => life::stop(step, vm.id, task, deadline),
        ScheduleAction::Reboot => life::reboot(step, vm.id, task, deadline),
        _ => {
            check_chain(step.state, vm)?;
            let mut suffix = format!("-{}", calendar::stamp(step.at));
            if (vm.snapshots.taken.iter()).any(|it| it.name.as_str().contains(&suffix)) {
                suffix += &format!("-{}", vm.snapshots.last);
            }
            let stem = spec.name.as_str().chars().take(NAME_LEN_MAX - suffix.len());
            let name = (stem.collect::<String>() + &suffix).parse();
            let request = SnapshotCreate {
                name: name
                    .map_err(|it| Refused::invalid(format!("{it}"), "rename the schedule"))?,
                memory: false,
                quiesce: spec.quiesce,
                description: String::new(),
                expire_seconds: spec.expire_seconds,
            };
            snapshot_labels::take(step, vm.id, task, &request, Some(schedule.id))
        }
    }
    .map(drop)
}

/// Schedules can come to overlap after they are saved. They never take the last place in a chain.
fn check_chain(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    let taken = &vm.snapshots.taken;
    let scheduled = taken
        .iter()
        .filter(|it| it.lifetime.schedule.is_some() && !it.deleting);
    let mut volumes = written(vm).filter_map(|id| state.volume(id));
    if scheduled.count() > SCHEDULED_SNAPSHOTS_MAX
        || vm.snapshots.ordinary().count() + 1 >= SNAPSHOTS_MAX
        || volumes.any(|it| it.files.chain(it.files.head()).len() + 1 >= DEPTH_MAX)
    {
        return Err(Refused::exhausted(
            "another snapshot would leave no room for temporary and manual ones",
            "delete snapshots of the VM, or let its schedules keep fewer",
        ));
    }
    Ok(())
}
