//! Keeps evacuations and live migrations from failing a running backup.
//!
//! A backup reads through the VM's process, which ends when the VM changes hosts. An evacuation
//! therefore waits for the backup. If the VM moves anyway, the job returns to the queue, follows
//! the VM, and starts again with a new point in time.

use api::condition::Condition;
use api::ids::{HostId, VmId};
use api::units::Millis;

use super::jobs::Job;
use crate::apply::{Outcome, Step};
use crate::command::Fault;
use crate::hosts::{self, HostRecord};
use crate::refused::Refused;
use crate::state::{Feature, State};
use crate::vms::VmRecord;

/// How long an evacuation waits for backups, from the start of maintenance mode.
const WAIT_MINUTES: u64 = 30;

impl State {
    /// A host whose evacuation has waited for backups up to the limit.
    pub fn overdue_backup_wait(&self, now: Millis) -> Option<HostId> {
        let is_overdue = |host: &&HostRecord| {
            let mode = host.maintenance.as_ref();
            mode.is_some_and(|it| self.waited_ms(it.since, now) >= WAIT_MINUTES * 60_000)
                && (self.backup_jobs()).any(|job| job.host == host.id && is_awaited(self, job))
        };
        self.hosts().find(is_overdue).map(|host| host.id)
    }
}

fn is_awaited(state: &State, job: &Job) -> bool {
    let mode = state.host(job.host).and_then(|it| it.maintenance.as_ref());
    state.has(Feature::BackupRequeue)
        && job.started
        && job.backs_up().is_some()
        && mode.is_some_and(|it| !it.backup_wait_ended)
}

/// The running backup of a VM, if the evacuation of the VM's host waits for that backup.
pub(crate) fn awaited<'s>(state: &'s State, vm: &VmRecord) -> Option<&'s Job> {
    let job = state.running_backup(vm.id)?;
    (job.host == vm.host && is_awaited(state, job)).then_some(job)
}

/// Describes the wait for a VM's backup, if there is one.
pub(crate) fn condition(state: &State, vm: &VmRecord, since: Millis) -> Option<Condition> {
    let job = awaited(state, vm)?;
    let target = &state.backup_target(job.target)?.name;
    let fault = Fault {
        // With any other code, released clients stop waiting and may reboot the host.
        code: "leaving_host".to_owned(),
        cause: format!("the evacuation is waiting for the VM's backup to target `{target}`"),
        next: format!(
            "wait up to {WAIT_MINUTES} minutes from the start of maintenance mode, \
             or cancel task {}",
            job.task
        ),
    };
    Some(fault.condition(since))
}

/// Reports a change of the host whose evacuation status shows a job that has started or ended.
pub(super) fn announce(step: &mut Step<'_>, job: &Job) {
    if is_awaited(step.state, job)
        && let Some(host) = step.state.host(job.host).cloned()
    {
        step.put_host(host);
    }
}

/// Lets a host's evacuation continue without waiting for backups.
pub(super) fn end_wait(step: &mut Step<'_>, id: HostId) -> Result<Outcome, Refused> {
    let mut host = hosts::known(step, id)?;
    // Maintenance mode may have been entered again since the leader proposed this.
    if step.state.overdue_backup_wait(step.at) == Some(id)
        && let Some(mode) = &mut host.maintenance
    {
        mode.backup_wait_ended = true;
        step.put_host(host);
    }
    Ok(Outcome::default())
}

/// Returns the running backup of a VM that begins to change hosts to the queue.
pub(crate) fn requeue(step: &mut Step<'_>, vm: VmId) {
    if !step.state.has(Feature::BackupRequeue) {
        return;
    }
    for job in step.state.backups.jobs.values_mut() {
        if job.backs_up() == Some(vm) {
            job.started = false;
        }
    }
}
