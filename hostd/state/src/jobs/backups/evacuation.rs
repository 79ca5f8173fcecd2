//! Keeps evacuations and live migrations from failing a running backup.
//!
//! A backup reads through the VM's process, which ends when the VM changes hosts. An evacuation
//! therefore waits for the backup. If the VM moves anyway, the job returns to the queue, follows
//! the VM, and starts again with a new point in time.

use api::ids::HostId;
use api::units::Millis;

use crate::records::backups::Job;
use crate::records::{HostRecord, Outcome, Refused, State};
use crate::rules::backups::{WAIT_MINUTES, is_awaited};
use crate::transitions::{Step, hosts};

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
