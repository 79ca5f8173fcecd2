//! Live migration of simulated processes, decided by the state queries that the daemon uses.

use std::collections::BTreeMap;

use api::FaultCode;
use api::ids::{HostId, TaskId, VmId};
use hostd_state::rules::vms::migration::Duty;
use hostd_state::transitions::vms::migration::MigrationReport;
use hostd_state::{Command, Fault, State};
use uuid::Uuid;

use super::super::past::{Past, short};
use super::{Process, Processes, VMS, vm};

/// What the journal says when a guest resumes on its destination.
pub(crate) const MIGRATED: &str = "resumes the migrated";
/// What the journal says when a paused guest resumes on its source.
pub(crate) const ROLLED_BACK: &str = "rolls back the migration of";

/// How far each migration's data has come. Shared by all hosts.
pub(crate) type Streams = BTreeMap<TaskId, Stream>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stream {
    Connected,
    Complete,
    ResumedOnSource,
    ResumedOnDestination,
}

/// A request to migrate a VM, or sometimes to cancel, chosen by a random number.
pub(crate) fn request(random: u64) -> Command {
    let vm = vm(1 + u128::from(random) % VMS);
    let task = TaskId(Uuid::from_u64_pair(1, random));
    match random % 3 {
        0 => Command::VmMigrateCancel { vm },
        _ => Command::VmMigrate {
            vm,
            task,
            spec: Default::default(),
        },
    }
}

/// Takes this host's next step in each migration, and returns the reports.
pub(super) fn advance(
    state: &State,
    host: HostId,
    lease: u64,
    processes: &Processes,
    past: &Past,
) -> Vec<Command> {
    let mut processes = processes.lock();
    for (vm, process) in processes.iter_mut() {
        // Half of the migrations behave as after a daemon restart, which forgets the task.
        let known = process
            .paused_for
            .filter(|task| task.0.as_u128().is_multiple_of(2));
        let runs_here = matches!(state.migration_duty(*vm, host), Some(Duty::Run(_)));
        if !runs_here && state.source_may_resume(*vm, process.generation, known) {
            resume(*vm, process, host, Stream::ResumedOnSource, past);
        }
    }
    let step = |vm: VmId| {
        let (task, report) = perform(state, vm, host, lease, &mut processes, past)?;
        Some(Command::VmMigrationObserved { vm, task, report })
    };
    state
        .migrating_vms()
        .map(|vm| vm.id)
        .filter_map(step)
        .collect()
}

fn perform(
    state: &State,
    vm: VmId,
    host: HostId,
    lease: u64,
    processes: &mut BTreeMap<VmId, Process>,
    past: &Past,
) -> Option<(TaskId, MigrationReport)> {
    let stream = |task| past.streams(|streams| streams.get(&task).copied());
    let failed = || {
        MigrationReport::Failed(Fault::new(
            FaultCode::NotReady,
            "the connection was lost",
            "retry",
        ))
    };
    match (state.migration_duty(vm, host)?, processes.get_mut(&vm)) {
        (Duty::Send(it), Some(process))
            if process.paused_for.is_some_and(|task| task != it.task) =>
        {
            Some((it.task, failed()))
        }
        (Duty::Send(it), Some(process)) if stream(it.task) == Some(Stream::Connected) => {
            process.paused_for = Some(it.task);
            past.streams(|streams| streams.insert(it.task, Stream::Complete));
            // Some sources time out at once, racing the switch-over.
            it.task
                .0
                .as_u128()
                .is_multiple_of(5)
                .then(|| (it.task, failed()))
        }
        (Duty::Receive(it), None) if stream(it.task).is_some() => Some((it.task, failed())),
        (Duty::Receive(it), None) if state.migration_is_prepared(vm, host) => {
            let process = Process {
                generation: it.to_generation,
                until_ms: if it.leased { 0 } else { u64::MAX },
                paused_for: Some(it.task),
                saved: false,
                ends: false,
                hangs: false,
                is_adopted: false,
            };
            processes.insert(vm, process);
            past.streams(|streams| streams.insert(it.task, Stream::Connected));
            None
        }
        (Duty::Receive(it), Some(process)) if process.generation == it.to_generation => {
            (stream(it.task)? != Stream::Connected).then_some((it.task, MigrationReport::Received))
        }
        (Duty::Run(it), Some(process)) => {
            process.until_ms = process.until_ms.max(lease);
            resume(vm, process, host, Stream::ResumedOnDestination, past);
            Some((
                it.task,
                MigrationReport::Resumed {
                    progress: Default::default(),
                    total_ms: 0,
                    downtime_ms: 0,
                },
            ))
        }
        (Duty::CleanUp(task), process) if process.is_none() || state.vm(vm)?.host == host => {
            Some((task, MigrationReport::CleanedUp))
        }
        _ => None,
    }
}

/// Only one side may ever resume, even after the other has stopped: its memory would be stale.
fn resume(vm: VmId, process: &mut Process, host: HostId, side: Stream, past: &Past) {
    let Some(task) = process.paused_for.take() else {
        return;
    };
    let verb = if side == Stream::ResumedOnSource {
        ROLLED_BACK
    } else {
        MIGRATED
    };
    past.note(format!("{} {verb} {vm}", short(host)));
    let before = past.streams(|streams| streams.insert(task, side));
    if before != Some(Stream::Complete) {
        past.wrong(format!("{vm} is {side:?} after {before:?}"));
    }
}
