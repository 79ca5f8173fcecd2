//! Tests a schedule's backups by booting them without a network.
//!
//! ```text
//!   backup ─► queued ──Begin──► instant restore ─► start ─► the agent answers ─► passed ─┐
//!                                  └───────────────────┴─► failure, or TimeOut ─► failed ─┤
//!                                                        the VM and its volumes are deleted ◄┘
//! ```
//! The leader supplies the IDs and the time. Everything else follows from the state.

use api::backup_schedules::BOOT_TEST_SECONDS_DEFAULT;
use api::backups::{BackupBootTest, VmRestore};
use api::failover::{OnHang, OnHostLoss};
use api::ids::{BackupId, HostId, VmId};
use api::tasks::TaskPhase;
use api::vms::{OnCrash, OnPanic, VmPhase, VmUpdate};
use serde::{Deserialize, Serialize};

use super::disks;
use crate::jobs::backups::{RestoreIds, catalog, free_name};
use crate::records::backups::Work;
use crate::records::backups::jobs::{BootTest, Run};
use crate::records::vms::StopMode;
use crate::records::{Outcome, Refused, State};
use crate::transitions::vms::life;
use crate::transitions::{self, Step};

/// What the leader does for a test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum BootTestStep {
    /// Restores the backup of a queued test.
    Begin(RestoreIds),
    /// Fails a test whose guest agent has not answered in time.
    TimeOut,
}

impl State {
    /// Whether the backup's test is queued or running.
    pub(crate) fn awaits_boot_test(&self, id: BackupId) -> bool {
        let test = self.backups.boot_tests.get(&id);
        test.is_some_and(|it| it.run.as_ref().is_none_or(|run| !run.has_result))
    }
}

/// Queues the test of a new backup, if its schedule has tests. It replaces the queued test of an
/// older backup in the same series.
pub(crate) fn queue(step: &mut Step<'_>, id: BackupId) {
    let state = &*step.state;
    let series = |id| state.backup(id).map(|it| (it.vm, it.schedule));
    let schedule = series(id).and_then(|it| state.backup_schedule(it.1?));
    let Some(spec) = schedule.map(|it| &it.spec).filter(|it| it.boot_test) else {
        return;
    };
    let seconds = spec.boot_test_seconds.unwrap_or(BOOT_TEST_SECONDS_DEFAULT);
    let mut tests = state.backups.boot_tests.clone();
    tests.retain(|other, test| test.run.is_some() || series(*other) != series(id));
    tests.insert(id, BootTest { seconds, run: None });
    step.state.backups.boot_tests = tests;
}

pub(crate) fn apply(
    step: &mut Step<'_>,
    id: BackupId,
    near: HostId,
    what: &BootTestStep,
) -> Result<Outcome, Refused> {
    let test = step.state.backups.boot_tests.get(&id).cloned();
    let mut test = test.ok_or_else(|| Refused::not_found("boot test of backup", id))?;
    match (what, &mut test.run) {
        (BootTestStep::Begin(ids), None) => match restore(step, id, near, ids) {
            Ok(()) => {
                test.run = Some(Run {
                    task: ids.task,
                    vm: ids.vm,
                    volumes: ids.volumes.iter().map(|it| it.0).collect(),
                    started_at: None,
                    has_result: false,
                });
            }
            Err(refused) => {
                record(step, id, Err(not_restored(&refused.message)));
                step.state.backups.boot_tests.remove(&id);
                return Ok(Outcome::object(id.0));
            }
        },
        (BootTestStep::TimeOut, Some(run)) if run.started_at.is_some() && !run.has_result => {
            let mut cause = format!("the guest agent did not answer within {} s", test.seconds);
            if let Some(problem) = step.state.vm(run.vm).and_then(|it| it.condition.as_ref()) {
                cause = format!("{cause}: {}", problem.cause);
            }
            record(step, id, Err(cause));
            run.has_result = true;
        }
        _ => {
            return Err(Refused::wrong_phase(
                format!("the boot test of backup {id} has advanced meanwhile"),
                "no action is needed",
            ));
        }
    }
    step.state.backups.boot_tests.insert(id, test);
    Ok(Outcome::object(id.0))
}

fn restore(
    step: &mut Step<'_>,
    id: BackupId,
    near: HostId,
    ids: &RestoreIds,
) -> Result<(), Refused> {
    let (backup, stored) = catalog::readable(step.state, id)?;
    let instance_id = stored.contents.instance_id.clone();
    let mut request = VmRestore {
        name: Some(free_name(&backup.vm_name, "boot-test", &step.state.vms)),
        copy: true,
        instant: true,
        settings: test_policies(),
        ..VmRestore::default()
    };
    request.settings.nics = Some(Vec::new());
    request.settings.folders = Some(Vec::new());
    request.settings.notes = Some(format!(
        "Boot test of backup {}. This VM is deleted when the test ends.",
        backup.name
    ));
    super::request(step, id, ids, near, &request, &Default::default())?;
    // With a new instance ID, cloud-init would repeat the first boot, which needs a network.
    let job = step.state.backups.jobs.get_mut(&ids.task);
    if let Some(Work::Restore(plan)) = job.map(|it| &mut it.work) {
        plan.instance_id = instance_id;
    }
    Ok(())
}

/// No schedule selects the VM, nothing restarts it or competes with the original, and it can
/// be deleted.
pub(super) fn test_policies() -> VmUpdate {
    let mut policies = VmUpdate {
        tags: Some(Vec::new()),
        affinity: Some(Default::default()),
        autostart: Some(false),
        on_crash: Some(OnCrash::Stay),
        on_panic: Some(OnPanic::PowerOff),
        on_hang: Some(OnHang::Stay),
        on_host_loss: Some(OnHostLoss::Stay),
        ..VmUpdate::default()
    };
    policies.deletion_protection = Some(false);
    policies
}

fn not_restored(cause: &str) -> String {
    format!("the backup could not be restored: {cause}")
}

fn record(step: &mut Step<'_>, id: BackupId, result: Result<String, String>) {
    let test = BackupBootTest {
        passed: result.is_ok(),
        at: step.at,
        message: result.unwrap_or_else(|cause| cause),
    };
    transitions::backups::change(step, id, |backup| backup.boot_test = Some(test));
}

/// Advances the boot tests, and removes those that have ended.
pub(crate) fn proceed(step: &mut Step<'_>) {
    for (id, mut test) in step.state.backups.boot_tests.clone() {
        let is_over = match &mut test.run {
            None => step.state.backup(id).is_none() || step.state.is_trashed(id.0),
            Some(run) => {
                if !run.has_result
                    && let Some(result) = advance(step, run)
                {
                    record(step, id, result);
                    run.has_result = true;
                }
                run.has_result && remove(step, run)
            }
        };
        match is_over {
            true => step.state.backups.boot_tests.remove(&id),
            false => step.state.backups.boot_tests.insert(id, test),
        };
    }
}

/// Starts the VM once it is restored. Returns the result if there is one.
fn advance(step: &mut Step<'_>, run: &mut Run) -> Option<Result<String, String>> {
    let Some(started_at) = run.started_at else {
        return match step.state.task(run.task).map(|it| &it.phase) {
            Some(TaskPhase::Running) => None,
            Some(TaskPhase::Failed { error }) => Some(Err(not_restored(&error.message))),
            Some(TaskPhase::Succeeded) | None => {
                run.started_at = Some(step.at);
                let task = step.derived_task(run.vm);
                let cause = life::start(step, run.vm, task, false).err()?.message;
                Some(Err(format!("the VM could not be started: {cause}")))
            }
        };
    };
    let Some(vm) = step.state.vm(run.vm) else {
        return Some(Err("the VM was deleted during the test".to_owned()));
    };
    if vm.agent == Some(vm.generation) {
        let seconds = step.at.0.saturating_sub(started_at.0).div_ceil(1000);
        return Some(Ok(format!("the guest agent answered after {seconds} s")));
    }
    let cause = "the VM stopped before its guest agent answered";
    (!vm.is_up()).then(|| match &vm.condition {
        Some(problem) => Err(format!("{cause}: {}", problem.cause)),
        None => Err(cause.to_owned()),
    })
}

/// Takes the next step towards deleting the VM and the volumes that the test has created, but no
/// volume that a user has added. Returns whether nothing is left to do.
fn remove(step: &mut Step<'_>, run: &Run) -> bool {
    if !remove_vm(step, run.vm) {
        return false;
    }
    for id in &run.volumes {
        disks::discard(step, *id);
    }
    true
}

/// Takes the next step towards deleting a temporary VM. Returns whether the VM is gone.
pub(crate) fn remove_vm(step: &mut Step<'_>, id: VmId) -> bool {
    let Some(vm) = step.state.vm(id) else {
        return true;
    };
    if (vm.is_up() && vm.stop != Some(StopMode::Kill)) || vm.phase == VmPhase::Suspended {
        let mut vm = vm.clone();
        life::power_off(&mut vm);
        step.put_vm(vm);
    } else {
        // A refusal means that the VM is still stopping, busy, or already being deleted.
        let task = step.derived_task(id);
        let _ = life::delete(step, id, task);
    }
    false
}
