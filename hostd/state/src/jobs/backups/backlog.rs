//! Feeds the VMs of a schedule's run into the job queue, as the queue has room.
//!
//! A backup that is lost with its host fails, which raises an alert and frees its place in the
//! queue. Its VM rejoins the run after a failover, or when the host returns.

use std::collections::{BTreeMap, BTreeSet};

use api::FaultCode;
use api::backups::VmBackupCreate;
use api::ids::{BackupId, TaskId, VmId};
use api::names::{Name, Ref};
use uuid::Uuid;

use super::{catalog, jobs, reports};
use crate::records::backups::{Job, ScheduleRecord, Work};
use crate::records::templates::derived_id;
use crate::records::{Feature, Gather, HostRecord, Order, Refused, State};
use crate::transitions::Step;
use crate::transitions::joining::listed;

/// Begins a run. VMs that still wait from the previous run keep their places at the front.
pub(super) fn add_run(
    step: &mut Step<'_>,
    schedule: &mut ScheduleRecord,
    ids: &[(BackupId, TaskId)],
) {
    let vms = step.state.scheduled_vms(schedule);
    schedule.skipped.clear();
    schedule.stranded.clear();
    schedule.interrupted.clear();
    schedule.condition = vms.is_empty().then(|| {
        let next = "check the schedule's VMs and tags, or pause the schedule";
        reports::fault(
            FaultCode::BackupMissed,
            "the last run selected no VMs",
            next,
        )
        .condition(step.at)
    });
    let late: BTreeSet<_> = schedule.waiting.iter().map(|it| it.0).gather();
    let (mut counts, mut entries, mut skipped) = (BTreeMap::new(), Vec::new(), Vec::new());
    for (index, vm) in vms.into_iter().enumerate() {
        if late.contains(&vm.id) {
            let refused = Refused::wrong_phase(
                "the previous run has not finished",
                "run the schedule less often",
            );
            skipped.push((vm.name.clone(), refused));
            continue;
        }
        let rank = counts.entry(vm.host).or_insert(0_usize);
        *rank += 1;
        entries.push((*rank, (vm.id, ids.get(index).copied())));
    }
    if entries.len() > room(step.state) {
        // The hosts take turns, so that all of them have work.
        entries.order_by_key(|it| it.0);
    }
    schedule.waiting.extend(entries.into_iter().map(|it| it.1));
    fill(step, schedule, skipped);
}

/// Runs after every command. The oldest run goes first.
pub(crate) fn proceed(step: &mut Step<'_>) {
    rejoin(step);
    while room(step.state) > 0 {
        let waiting = (step.state.backup_schedules()).filter(|it| !it.waiting.is_empty());
        let Some(mut schedule) = waiting.min_by_key(|it| it.waiting[0].1).cloned() else {
            return;
        };
        fill(step, &mut schedule, Vec::new());
        // The revision stays, or every edit during a run would be refused as outdated.
        step.state.backups.schedules.put(schedule);
        // The jobs of unreachable hosts fail at once, which makes room again.
        reports::proceed(step);
    }
}

/// Remembers the VM of a scheduled backup whose host is unreachable.
pub(super) fn strand(state: &mut State, job: &Job) {
    let Work::Backup { backup, vm, .. } = job.work else {
        return;
    };
    let schedule = (state.backup(backup)).and_then(|it| state.backup_schedule(it.schedule?));
    // The backup itself may be what overloads the host.
    let is_repeated = |it: &ScheduleRecord| job.started && it.interrupted.contains(&vm);
    let schedule = schedule.filter(|it| state.has(Feature::BackupBacklog) && !is_repeated(it));
    if let Some(mut schedule) = schedule.cloned() {
        schedule.interrupted.extend(job.started.then_some(vm));
        schedule.stranded.push(vm);
        state.backups.schedules.put(schedule);
    }
}

/// Returns the stranded VMs that have a reachable host to their runs.
fn rejoin(step: &mut Step<'_>) {
    let state = &*step.state;
    let has_host = |vm: &VmId| {
        let host = state.vm(*vm).and_then(|it| state.host(it.host));
        host.is_some_and(HostRecord::is_up)
    };
    let due = (state.backup_schedules()).filter(|it| it.stranded.iter().any(has_host));
    let mut due: Vec<_> = due.cloned().collect();
    for schedule in &mut due {
        for vm in schedule.stranded.extract_if(.., |it| has_host(it)) {
            // A VM can rejoin several schedules at once.
            let seed = vm.0.as_u128() ^ schedule.id.0.as_u128();
            let task = step.derived_task(VmId(Uuid::from_u128(seed)));
            let backup = BackupId(derived_id(task.0, 1));
            schedule.waiting.push((vm, Some((backup, task))));
        }
    }
    for schedule in due {
        step.state.backups.schedules.put(schedule);
    }
}

/// Ends the runs of a recovered cluster, because the former cluster may have used their IDs.
pub(super) fn abandon(step: &mut Step<'_>) {
    let waiting = (step.state.backup_schedules()).filter(|it| !it.waiting.is_empty());
    for mut schedule in waiting.cloned().collect::<Vec<_>>() {
        schedule.waiting.clear();
        step.state.backups.schedules.put(schedule);
    }
}

fn room(state: &State) -> usize {
    match state.has(Feature::BackupBacklog) {
        true => jobs::JOBS_MAX.saturating_sub(state.backups.jobs.len()),
        false => usize::MAX,
    }
}

/// Queues the backups that fit, and names the skipped VMs in the schedule's condition.
fn fill(step: &mut Step<'_>, schedule: &mut ScheduleRecord, mut skipped: Vec<(Name, Refused)>) {
    let count = room(step.state).min(schedule.waiting.len());
    let id = Some(schedule.id);
    for (vm, ids) in schedule.waiting.drain(..count) {
        let request = VmBackupCreate {
            vm: Ref::Id(vm.0),
            target: schedule.spec.target.clone(),
            full: false,
            quiesce: schedule.spec.quiesce,
            notes: String::new(),
        };
        skipped.extend(step.within(step.state.vms.project(vm.0), |step| {
            let record = step.state.vm(vm).filter(|it| step.state.is_schedulable(it));
            let name = record?.name.clone();
            let refused = match ids {
                Some((backup, task)) => catalog::create(step, backup, task, &request, id).err()?,
                None => Refused::wrong_phase(
                    "the selection changed as the run began",
                    "run the schedule again",
                ),
            };
            Some((name, refused))
        }));
    }
    if let Some((_, first)) = skipped.first() {
        let names = &mut schedule.skipped;
        names.extend(skipped.iter().map(|it| format!("`{}`", it.0)));
        let cause = format!("the last run skipped {}: {}", listed(names), first.message);
        schedule.condition =
            Some(reports::fault(FaultCode::BackupMissed, &cause, &first.hint).condition(step.at));
    }
    if schedule.waiting.is_empty() {
        schedule.skipped.clear();
    }
}
