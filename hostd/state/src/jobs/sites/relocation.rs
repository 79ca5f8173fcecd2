//! Gives a site a new, empty repository after the host that stored its points has left the cluster.

use api::ids::TaskId;
use api::sites::ReplicaRole;

use super::fresh_id;
use crate::jobs::backups::{inventory, jobs, targets};
use crate::records::Feature;
use crate::records::backups::{Job, Work};
use crate::records::sites::{SiteRecord, SiteStorage};
use crate::transitions::{Step, backups};

const RETRY_MS: u64 = 60_000;

/// Runs with each tick.
pub(super) fn proceed(step: &mut Step<'_>) {
    let is_enabled = step.state.has(Feature::BackupInventory);
    for mut site in Vec::from_iter(step.state.sites().filter(|_| is_enabled).cloned()) {
        relocate(step, &mut site);
        // A standby can still fail over to the point that its disks hold.
        site.lost_points.retain(|&id| {
            let is_applied = (step.state.replicas()).any(|it| it.receiving.applied == Some(id));
            if !is_applied {
                let condition = inventory::missing().condition(step.at);
                backups::change(step, id, |it| it.condition = Some(condition));
            }
            is_applied
        });
        step.state.sites.paired.put(site.clone());
        create_repository(step, &site);
    }
}

fn relocate(step: &mut Step<'_>, site: &mut SiteRecord) -> Option<()> {
    let state = &*step.state;
    (state.repository_host(site.inbound)).filter(|it| state.host(*it).is_none())?;
    site.storage = SiteStorage::Host(state.compute_hosts().find(|it| it.is_up())?.id);
    let stored = (state.backups()).filter(|it| it.target == site.inbound && it.stored.is_some());
    site.lost_points = stored.map(|it| it.id).collect();
    targets::change(step, site.inbound, |it| {
        (it.repository, it.condition) = (None, None)
    });
    // These disks are again the only copy of the writes that a failover has left behind.
    for it in step.state.sites.replicas.values_mut() {
        it.receiving.is_unconfirmed |= (it.site, it.role) == (site.id, ReplicaRole::Standby)
            && it.saved_backup.is_some()
            && it.receiving.current_points().is_empty();
    }
    Some(())
}

fn create_repository(step: &mut Step<'_>, site: &SiteRecord) -> Option<()> {
    let (state, work) = (
        &*step.state,
        Work::Scan {
            access: None,
            undelete_days: None,
        },
    );
    let target = state.backup_target(site.inbound)?;
    let is_due = target.repository.is_none()
        && !(state.backup_jobs()).any(|it| it.target == target.id && it.work == work)
        && (target.condition.iter()).all(|it| state.waited_ms(it.since, step.at) >= RETRY_MS);
    let host = state.repository_host(target.id).filter(|_| is_due)?;
    let job = Job::new(TaskId(fresh_id(step, site.id)), host, site.inbound, work);
    // If the queue is full, a later tick tries again.
    jobs::submit(step, job).ok().map(drop)
}
