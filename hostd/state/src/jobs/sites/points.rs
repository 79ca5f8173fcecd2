//! Accepts the recovery points that another site offers, and deletes those that have expired.
//!
//! The other site chooses how many points to keep, and can send any number of worthless ones. The
//! retention lock therefore depends only on this site's settings and steady time.

use std::collections::BTreeSet;

use api::backups::BACKUPS_MAX;
use api::ids::{BackupId, BackupTargetId, HostId, SiteId, TaskId, VmId, VolumeId};
use api::sites::{KEEP_POINTS_MAX, ReplicaRole};
use api::units::Millis;
use uuid::Uuid;

use super::{change_replica, exchange, following, fresh_id, mapping, parking, standby};
use crate::jobs::backups::{catalog, jobs};
use crate::records::backups::{BackupRecord, Contents, Job, Stored, Work};
use crate::records::sites::{PointRecord, PointStatus, ReplicaRecord, SiteRecord, SiteStorage};
use crate::records::{self, Fault, Feature, Gather, Outcome, Problem, Reason, Refused, State};
use crate::transitions::{Step, backups, clock};

const HOUR_MS: u64 = 3_600_000;
/// Points per VM, so that one VM cannot fill the catalog.
const POINTS_MAX: usize = 1000;
/// The rest of the catalog is reserved for this cluster's own backups.
const CATALOG_SHARE: usize = BACKUPS_MAX / 4 * 3;
/// Bounds what one point adds to the cluster state.
const CONTENTS_BYTES_MAX: usize = 64 << 10;
/// The same for all points of a site.
const SITE_CONTENTS_BYTES_MAX: usize = 64 << 20;
const DELETE_BATCH: usize = 200;
const DELETE_RETRY_MS: u64 = 60_000;
/// A site that is always sending cannot delay a prune for longer than this.
const PRUNE_DELAY_MAX_MS: u64 = 72 * HOUR_MS;
const PRUNE_INTERVAL_MS: u64 = 24 * HOUR_MS;
/// An overdue prune holds back new transfers for this long in each period. A prune that cannot
/// start at all must not stop replication.
const DRAIN_MS: u64 = HOUR_MS / 4;
const DRAIN_PERIOD_MS: u64 = 6 * HOUR_MS;
/// The same three limits for a repository that is growing fast.
const OUTGROWN_DELAY_MAX_MS: u64 = HOUR_MS / 4;
const OUTGROWN_DRAIN_MS: u64 = HOUR_MS / 2;
const OUTGROWN_DRAIN_PERIOD_MS: u64 = 2 * HOUR_MS;
/// How long an interrupted transfer can be resumed, and a VM's first one.
const RESUMABLE_MS: u64 = 24 * HOUR_MS;
const FIRST_RESUMABLE_MS: u64 = 7 * RESUMABLE_MS;

impl State {
    /// The snapshots that the leader should check, each with its standby and inbound target.
    pub fn offered_points(&self) -> Vec<(VmId, BackupTargetId, String)> {
        let offers = self.replicas().filter_map(|replica| {
            let (target, point) = offer(self, replica)?;
            Some((replica.vm, target, point.snapshot.clone()))
        });
        offers.collect()
    }

    /// The host that has the repository of an inbound target on its data partition.
    pub fn repository_host(&self, target: BackupTargetId) -> Option<HostId> {
        match self.sites().find(|it| it.inbound == target)?.storage {
            SiteStorage::Host(host) => Some(host),
            SiteStorage::Target(_) => None,
        }
    }

    /// Whether the other site should begin no transfer, so that an overdue prune can start. With
    /// many VMs, some standby is otherwise always reading the repository.
    pub fn drains_for_prune(&self, site: &SiteRecord, now: Millis) -> bool {
        let age_ms = now.0.abs_diff(last_prune(self, site).0);
        let drains = match site.outgrown_at {
            Some(at) => now.0.abs_diff(at.0) % OUTGROWN_DRAIN_PERIOD_MS < OUTGROWN_DRAIN_MS,
            None => age_ms >= PRUNE_DELAY_MAX_MS && age_ms % DRAIN_PERIOD_MS < DRAIN_MS,
        };
        drains && has_prune(self, site) && !self.has_recovery_runs()
    }

    /// The earliest time at which a site can have sent data for a transfer that may still resume.
    pub fn unfinished_since(&self, site: SiteId, now: Millis) -> Option<Millis> {
        let replicas = records::sites::replicas_of(self, site);
        let standbys = replicas.filter(|it| it.role == ReplicaRole::Standby);
        let starts = standbys.filter_map(|replica| {
            let peer = replica.peer.as_ref()?;
            let Some(last) = replica.receiving.current_points().last() else {
                return Some(now.0.saturating_sub(FIRST_RESUMABLE_MS));
            };
            let since = last.received_at.0;
            let is_late = now.0.abs_diff(since) > u64::from(replica.rpo_minutes) * 60_000;
            (peer.is_sending || peer.problem.is_some() || is_late)
                .then_some(since.max(now.0.saturating_sub(RESUMABLE_MS)))
        });
        starts.min().map(Millis)
    }

    /// Whether a prune of this target would get in the way of a recovery or a transfer.
    pub(crate) fn replication_delays_prune(&self, target: BackupTargetId) -> bool {
        let Some(site) = self.sites().find(|it| it.inbound == target) else {
            return false;
        };
        let (since, delay_max_ms) = match site.outgrown_at {
            Some(at) => (at, OUTGROWN_DELAY_MAX_MS),
            None => (last_prune(self, site), PRUNE_DELAY_MAX_MS),
        };
        // While the site answers, the last contact stands in for the current time.
        let may_wait = site.condition.is_none()
            && (site.contact_at).is_some_and(|now| now.0.abs_diff(since.0) < delay_max_ms);
        let is_receiving = |it: &ReplicaRecord| {
            it.site == site.id && it.peer.as_ref().is_some_and(|peer| peer.is_sending)
        };
        self.has_recovery_runs() || (may_wait && self.replicas().any(is_receiving))
    }
}

/// Adds an offered snapshot to the catalog, or rejects it if the catalog cannot hold it.
pub(super) fn accept(
    step: &mut Step<'_>,
    vm: VmId,
    snapshot: &str,
    contents: &Contents,
) -> Result<Outcome, Refused> {
    let (replica, target, offered) = pending(step.state, vm, snapshot)?;
    let contents_bytes = serde_json::to_vec(contents).map_or(usize::MAX, |it| it.len());
    if let Err(refused) = check_admissible(step.state, replica, contents, contents_bytes) {
        return reject(step, vm, snapshot, &refused.into());
    }
    let (mut status, received_at) = (offered.clone(), step.at);
    following::project(step, vm, contents)?;
    let source_project = (step.state.has(Feature::Adoption)).then_some(contents.project);
    change_replica(step, vm, |it| it.source_project = source_project);
    let replica = standby::get(step.state, vm)?;
    let (site, project) = (replica.site, mapping::project(step.state, replica));
    // A source takes a point only after the previous one was accepted. A backdated point would
    // replace a good one in a failover to an earlier time.
    let earliest = (replica.receiving.points.last()).map_or(Millis(0), |it| it.received_at);
    status.taken_at = status.taken_at.max(earliest).min(received_at);
    // The other site's IDs must not select objects of this cluster.
    let mut contents = contents.clone();
    (contents.vm, contents.project, contents.taken_at) = (vm, project, status.taken_at);
    for disk in &mut contents.disks {
        (disk.volume, disk.pool) = (VolumeId(Uuid::nil()), None);
    }
    if let Some(references) = &mut contents.references {
        let replicas = || records::sites::replicas_of(step.state, site);
        references.localize(&|key| Some(replicas().find(|it| it.key == key)?.vm));
    }
    let backup = BackupId(fresh_id(step, site));
    step.within(project, |step| {
        let owner = (vm, &contents.config.name);
        let mut entry = catalog::new_entry(step, backup, target, owner, contents.taken_at);
        entry.stored = Some(Stored {
            snapshot: snapshot.to_owned(),
            contents,
            checkpoint: None,
            stats: None,
        });
        step.state.backups.catalog.put(entry);
    });
    let received_steady = steady_time(step.state);
    let stores_schedule = step.state.has(Feature::Trash);
    parking::save_standby(step, vm);
    change_replica(step, vm, |it| {
        let schedule = stores_schedule.then_some((it.rpo_minutes, it.keep_points));
        it.receiving.points.push(PointRecord {
            backup,
            status,
            received_at,
            received_steady,
            contents_bytes,
            schedule,
            is_earlier: false,
        });
        it.condition
            .take_if(|it| it.reason() == Some(Reason::PointUnchecked));
        it.failed_at = None;
        if it.receiving.rejected.take().is_some() {
            it.condition = None;
        }
    });
    Ok(Outcome::object(backup.0))
}

/// Tells the source to send the VM again. The earlier points remain usable.
pub(super) fn reject(
    step: &mut Step<'_>,
    vm: VmId,
    snapshot: &str,
    fault: &Fault,
) -> Result<Outcome, Refused> {
    pending(step.state, vm, snapshot)?;
    let mut condition = fault.condition(step.at);
    condition.cause = format!("a recovery point was rejected: {:.400}", fault.cause);
    change_replica(step, vm, |it| {
        it.receiving.rejected = Some(snapshot.to_owned());
        it.condition = Some(condition);
    });
    Ok(Outcome::object(vm.0))
}

/// Shows why a point is neither accepted nor rejected.
pub(super) fn check_failed(
    step: &mut Step<'_>,
    vm: VmId,
    snapshot: &str,
    fault: &Fault,
) -> Result<Outcome, Refused> {
    let (replica, ..) = pending(step.state, vm, snapshot)?;
    let mut condition = fault.condition(replica.condition.as_ref().map_or(step.at, |it| it.since));
    condition.cause = format!(
        "could not check a received recovery point: {:.400}",
        fault.cause
    );
    condition.reason = Reason::PointUnchecked.stored(step.state);
    change_replica(step, vm, |it| it.condition = Some(condition));
    Ok(Outcome::object(vm.0))
}

/// Queues the deletion of the inbound backups that nothing needs any more.
pub(super) fn expire(step: &mut Step<'_>) {
    queue_prunes(step);
    let steady = steady_time(step.state);
    let (state, now) = (&*step.state, step.at);
    let due = state.sites().filter_map(|site| {
        let host = deleting_host(state, site, now)?;
        let backups = expired(state, site, now);
        (!backups.is_empty()).then_some((site.id, site.inbound, host, backups))
    });
    let mut deleted = BTreeSet::<BackupId>::new();
    for (site, target, host, backups) in due.collect::<Vec<_>>() {
        let task = TaskId(fresh_id(step, site));
        let work = Work::Delete {
            backups: backups.clone(),
        };
        // If the queue is full, a later tick tries again.
        if jobs::submit(step, Job::new(task, host, target, work)).is_ok() {
            deleted.extend(backups);
        }
    }
    // A failover must not choose a point whose deletion has begun, even if that deletion fails.
    let entries = &step.state.backups.catalog;
    let remains = |id: BackupId| entries.get(id.0).is_some() && !deleted.contains(&id);
    for replica in step.state.sites.replicas.values_mut() {
        replica.role_since_steady = replica.role_since_steady.or(steady);
        replica.receiving.points.retain(|it| remains(it.backup));
        replica.saved_backup.take_if(|id| !remains(*id));
    }
}

/// The point that a standby follows.
pub(super) fn newest(state: &State, replica: &ReplicaRecord) -> Option<BackupId> {
    intact(state, replica.receiving.current_points()).next()
}

/// Protects the backup of a former source, if an earlier point overwrites its disks before a
/// newer one has arrived.
pub(super) fn protect_seed(step: &mut Step<'_>, replica: &ReplicaRecord) {
    let inbound = step.state.site(replica.site).map(|it| it.inbound);
    let is_point = |id| replica.receiving.points.iter().any(|it| it.backup == id);
    let own = (step.state.backups()).filter(|it| it.vm == replica.vm && Some(it.target) == inbound);
    let seeds = own.filter(|it| it.is_intact() && !it.protected && !is_point(it.id));
    for id in Vec::from_iter(seeds.map(|it| it.id)) {
        backups::change(step, id, |it| {
            it.protected = true;
            it.notes = "Newest data before a failover to an earlier point".to_owned();
        });
    }
}

/// Keeps the points of a VM whose record has ended, for as long as the trash would.
pub(super) fn spare_all(step: &mut Step<'_>, replica: &ReplicaRecord) {
    if step.state.has(Feature::Trash) {
        for point in &replica.receiving.points {
            backups::spare(step, point.backup, 0);
        }
    }
}

/// The points that are not known to be damaged, newest first.
fn intact(state: &State, points: &[PointRecord]) -> impl Iterator<Item = BackupId> {
    let points = points.iter().rev().map(|it| it.backup);
    points.filter(move |id| state.backup(*id).is_some_and(BackupRecord::is_intact))
}

/// The point that the source offers, unless it has been answered.
fn offer<'a>(
    state: &State,
    replica: &'a ReplicaRecord,
) -> Option<(BackupTargetId, &'a PointStatus)> {
    let (peer, receiving) = (replica.peer.as_ref()?, &replica.receiving);
    let site = state.site(replica.site).filter(|it| !it.is_paused)?;
    let (point, target) = (peer.point.as_ref()?, site.inbound);
    let is_same = |snapshot: &str| snapshot.eq_ignore_ascii_case(&point.snapshot);
    // The expiry of a second entry for a snapshot would delete the data of the first, locked entry.
    let has_it = |entry: &BackupRecord| {
        entry.target == target && entry.stored.iter().any(|it| is_same(&it.snapshot))
    };
    let is_open = replica.role == ReplicaRole::Standby
        && !receiving.is_released
        && matches!(peer.role, ReplicaRole::Source | ReplicaRole::HandingOver)
        && peer.epoch >= replica.epoch
        && !receiving.rejected.as_deref().is_some_and(is_same)
        && !(receiving.points.iter()).any(|it| is_same(&it.status.snapshot))
        && !state.backups().any(has_it);
    is_open.then_some((target, point))
}

fn pending<'a>(
    state: &'a State,
    vm: VmId,
    snapshot: &str,
) -> Result<(&'a ReplicaRecord, BackupTargetId, &'a PointStatus), Refused> {
    let found = state.replica(vm).and_then(|replica| {
        let (target, point) = offer(state, replica)?;
        (point.snapshot == snapshot).then_some((replica, target, point))
    });
    found.ok_or_else(|| {
        Refused::wrong_phase(
            "the recovery point is no longer offered",
            "no action is needed",
        )
    })
}

fn check_admissible(
    state: &State,
    replica: &ReplicaRecord,
    contents: &Contents,
    contents_bytes: usize,
) -> Result<(), Refused> {
    if contents_bytes > CONTENTS_BYTES_MAX || !contents.is_well_formed() {
        return Err(Refused::invalid(
            "its description of the VM is invalid or too large",
            "check the VM's settings at the other site",
        ));
    }
    let of_site = state.replicas().filter(|it| it.site == replica.site);
    let points = of_site.flat_map(|it| &it.receiving.points);
    let limit = if replica.receiving.points.len() >= POINTS_MAX {
        format!("the VM has reached the limit of {POINTS_MAX} points")
    } else if state.backups.catalog.len() >= CATALOG_SHARE {
        let trash = state.trashed_backups_note(None);
        format!("the backup catalog admits no points beyond {CATALOG_SHARE} entries{trash}")
    } else if points.map(|it| it.contents_bytes).sum::<usize>() >= SITE_CONTENTS_BYTES_MAX {
        "the VM settings in the site's points have reached their size limit".to_owned()
    } else {
        return Ok(());
    };
    let hint = "keep fewer points, or shorten the site's retention lock";
    Err(Refused::exhausted(limit, hint))
}

pub(super) fn recovered(step: &mut Step<'_>) {
    let sites = step
        .state
        .sites()
        .filter(|_| step.state.has(Feature::UnknownPoints));
    for mut site in sites.cloned().collect::<Vec<_>>() {
        site.recovered_at = Some(step.at);
        step.state.sites.paired.put(site);
    }
}

impl SiteRecord {
    /// The time up to which snapshots that the catalog lacks may be points that a recovery of this
    /// cluster has forgotten. They are kept for a week, or for as long as points are locked.
    pub fn keeps_unknown_until(&self, now: Millis) -> Option<Millis> {
        let keep_ms = u64::from(self.lock_hours).max(7 * 24) * HOUR_MS;
        self.recovered_at
            .filter(|it| now.0.saturating_sub(it.0) < keep_ms)
    }
}

/// Makes a prune due, until one has succeeded.
pub(super) fn outgrown(step: &mut Step<'_>, id: SiteId) -> Result<Outcome, Refused> {
    let mut site = exchange::paired(step.state, id)?.clone();
    site.outgrown_at.get_or_insert(step.at);
    step.state.sites.paired.put(site);
    Ok(Outcome::object(id.0))
}

pub(super) fn pruned(step: &mut Step<'_>, target: BackupTargetId) {
    if let Some(mut site) = step.state.site_of_target(target).cloned()
        && site.outgrown_at.take().is_some()
    {
        step.state.sites.paired.put(site);
    }
}

/// A prune normally follows a deletion. A full repository receives no points, so none expires.
fn queue_prunes(step: &mut Step<'_>) {
    let (state, now) = (&*step.state, step.at);
    let due = state.sites().filter_map(|site| {
        let target = state.backup_target(site.inbound)?;
        let receives = |it: &ReplicaRecord| it.site == site.id && it.role == ReplicaRole::Standby;
        let is_old = now.0.abs_diff(last_prune(state, site).0) >= PRUNE_INTERVAL_MS;
        let is_due = (is_old || site.outgrown_at.is_some())
            && (target.pruned_at.is_some() || state.replicas().any(receives))
            && (target.condition.as_ref()).is_none_or(|it| now.0.abs_diff(it.since.0) >= HOUR_MS)
            && !has_prune(state, site);
        is_due.then_some((site.id, site.inbound, deleting_host(state, site, now)?))
    });
    for (site, target, host) in due.collect::<Vec<_>>() {
        let task = TaskId(fresh_id(step, site));
        // If the queue is full, a later tick tries again.
        jobs::submit(step, Job::new(task, host, target, Work::Prune)).ok();
    }
}

fn last_prune(state: &State, site: &SiteRecord) -> Millis {
    let target = state.backup_target(site.inbound);
    (target.and_then(|it| it.pruned_at)).unwrap_or(site.created_at)
}

fn has_prune(state: &State, site: &SiteRecord) -> bool {
    (state.backup_jobs()).any(|it| it.target == site.inbound && it.work == Work::Prune)
}

/// The host for a site's next deletion, if one may begin now.
fn deleting_host(state: &State, site: &SiteRecord, now: Millis) -> Option<HostId> {
    let failure = state.backup_target(site.inbound)?.condition.as_ref();
    let deletes = |job: &Job| job.target == site.inbound && matches!(job.work, Work::Delete { .. });
    if failure.is_some_and(|it| now.0.abs_diff(it.since.0) < DELETE_RETRY_MS)
        || state.backup_jobs().any(deletes)
        || state.awaits_confirmation()
    {
        return None;
    }
    let owner = state.repository_host(site.inbound);
    let host = (state.compute_hosts()).find(|it| it.is_up() && owner.is_none_or(|id| id == it.id));
    host.map(|it| it.id)
}

fn expired(state: &State, site: &SiteRecord, now: Millis) -> Vec<BackupId> {
    let lock_ms = u64::from(site.lock_hours) * HOUR_MS;
    let mut kept: BTreeSet<BackupId> = state.volumes().flat_map(|it| it.pinned_backups()).gather();
    for replica in state.replicas().filter(|it| it.site == site.id) {
        match site.is_paused {
            true => kept.extend(replica.receiving.points.iter().map(|it| it.backup)),
            false => kept.extend(retained(state, replica, lock_ms, now)),
        }
    }
    // The other site deduplicates its first transfer against the backup of a former source.
    let needs_seed = |it: &ReplicaRecord| match it.role {
        ReplicaRole::Standby => it.receiving.current_points().is_empty(),
        role => role == ReplicaRole::Saving,
    };
    let expired = state.live_backups().filter(|it| {
        it.target == site.inbound
            && it.stored.is_some()
            && !it.protected
            && !kept.contains(&it.id)
            && !state.is_spared(it)
            && !state.is_trashed(it.id.0)
            && !state.is_trashed(it.vm.0)
            && !state.replica(it.vm).is_some_and(needs_seed)
            && state.job_of_backup(it.id).is_none()
            && !state.run_uses_point(it.id)
    });
    expired.map(|it| it.id).take(DELETE_BATCH).collect()
}

fn steady_time(state: &State) -> Option<Millis> {
    state.clock.map(|_| state.steady_time())
}

/// The points that a VM keeps.
fn retained(state: &State, replica: &ReplicaRecord, lock_ms: u64, now: Millis) -> Vec<BackupId> {
    let (receiving, points) = (&replica.receiving, &replica.receiving.points);
    let steady = steady_time(state);
    // A record's steady time is up to one tick early.
    let now = steady.map_or(now.0, |it| it.0.saturating_sub(clock::TICK_MS));
    let age_ms = |since: Millis| now.saturating_sub(since.0);
    let role_since = replica.role_since_steady.or(steady);
    if replica.role != ReplicaRole::Standby {
        let is_reversed = replica.role == ReplicaRole::Source
            && replica.sending.confirmed.is_some()
            && age_ms(role_since.unwrap_or(replica.role_since)) >= lock_ms;
        // The original site received its points only for a failback.
        return match (
            is_reversed,
            replica.is_home() || !state.has(Feature::Adoption),
        ) {
            (false, _) => points.iter().map(|it| it.backup).collect(),
            (true, false) => {
                Vec::from_iter(intact(state, points).take(replica.keep_points as usize))
            }
            (true, true) => Vec::new(),
        };
    }
    // The lock counts from the successor's arrival, so it also covers the last point before an
    // outage. After an hour, it covers only that point and the first of each hour, which no later
    // point can displace.
    let mut last_hour = None;
    let locked = points
        .iter()
        .zip(points.iter().skip(1))
        .filter(|(point, next)| {
            let hour = point.received_at.0 / HOUR_MS;
            let begins_hour = last_hour.replace(hour) != Some(hour);
            let precedes_gap = next.received_at.0.abs_diff(point.received_at.0) >= HOUR_MS;
            let age_ms = age_ms(next.received_steady.unwrap_or(next.received_at));
            age_ms < lock_ms && (begins_hour || precedes_gap || age_ms < HOUR_MS)
        });
    let has_lock = lock_ms > 0 && state.has(Feature::Trash);
    let newest = points.last().map(|it| it.backup);
    let named = [newest, receiving.applied, receiving.wanted];
    (intact(state, points).take(replica.keep_points as usize))
        .chain(locked.map(|(point, _)| point.backup))
        .chain(scheduled(state, replica, now).filter(|_| has_lock))
        .chain(named.into_iter().flatten())
        .collect()
}

/// The points that the schedule would still keep, with the settings under which they arrived.
///
/// This site does not know who caused a point or changed a setting. A point that arrives less than
/// half an objective after a scheduled one is therefore an extra, and displaces only other extras.
fn scheduled(
    state: &State,
    replica: &ReplicaRecord,
    now_ms: u64,
) -> impl Iterator<Item = BackupId> {
    let mut last_ms: Option<u64> = None;
    let kept = replica.receiving.points.iter().filter(move |point| {
        let (rpo_minutes, count) =
            (point.schedule).unwrap_or((replica.rpo_minutes, replica.keep_points));
        let rpo_ms = u64::from(rpo_minutes) * 60_000;
        let at_ms = point.received_steady.unwrap_or(point.received_at).0;
        let is_extra = last_ms.is_some_and(|it| at_ms.abs_diff(it) < rpo_ms / 2);
        if is_extra || !(state.backup(point.backup)).is_some_and(BackupRecord::is_intact) {
            return false;
        }
        last_ms = Some(at_ms);
        // A source sends a point after four fifths of the objective.
        now_ms.saturating_sub(at_ms) < rpo_ms / 5 * 4 * u64::from(count)
    });
    kept.map(|it| it.backup).take(2 * KEEP_POINTS_MAX as usize)
}
