//! Keeps each standby VM at its newest recovery point, and hands it over to a failover.
//!
//! ```text
//!   a point ─► restore job ──commit──► no applied point ──firmware written──► applied ─► activate
//! ```
//! The volumes copy the changed blocks after the commit. A failover does not wait for that copy.

use api::ids::{BackupId, HostId, PoolId, SiteId, TaskId, VmId, VolumeId};
use api::projects::ProjectUsage;
use api::sites::ReplicaRole;
use api::units::{Mib, Millis};
use api::vms::{VmCreate, VmMove, VmPhase};
use api::volumes::VolumePhase;

use super::substitutions::{self, Kept};
use super::{
    change_replica, findings, following, fresh_id, mapping, points, rebuild, unconfirmed, update_vm,
};
use crate::jobs::backups::restore::standby;
use crate::jobs::backups::{self, RestoreIds, catalog, reports};
use crate::records::backups::{Contents, Job};
use crate::records::sites::{PlanRecord, PointStatus, ReplicaRecord};
use crate::records::{
    Fault, Feature, HostRecord, Order, Reason, Refused, State, VmRecord, VolumeRecord,
};
use crate::rules::space::Need;
use crate::rules::{legacy, placement, projects};
use crate::transitions::vms::adoption::Source;
use crate::transitions::vms::{self, life, order, removal};
use crate::transitions::{Step, networks};

/// Concurrent refreshes, on average for each host. Each keeps a repository index in memory.
const REFRESHES_PER_HOST: usize = 4;
/// The most omissions that an alert names.
const LISTED_MAX: usize = 8;

impl State {
    /// Whether a standby's volumes hold all of the point that it would fail over to.
    pub fn is_standby_ready(&self, replica: &ReplicaRecord) -> bool {
        let Some((vm, point)) = self.vm(replica.vm).zip(chosen_point(self, replica)) else {
            return false;
        };
        is_prepared(self, vm.id, point)
            && volumes(self, vm).all(|it| it.held_backup().is_some_and(|it| it.backup == point))
    }
}

/// Whether [`activate`] can take over at this point now.
pub(crate) fn is_prepared(state: &State, vm: VmId, point: BackupId) -> bool {
    let Some((replica, vm)) = state.replica(vm).zip(state.vm(vm)) else {
        return false;
    };
    replica.role == ReplicaRole::Standby
        && !replica.receiving.is_released
        && replica.receiving.applied == Some(point)
        && replica.job.is_none()
        && !replica.receiving.is_unconfirmed
        && !rebuild::is_stranded(state, vm)
        && volumes(state, vm).all(|it| it.phase == VolumePhase::Ready)
}

/// Takes the next step for each standby.
pub(crate) fn proceed(step: &mut Step<'_>) {
    let state = &*step.state;
    let standbys = || (state.replicas()).filter(|it| it.role == ReplicaRole::Standby);
    let busy = standbys().filter(|it| is_refreshing(state, it)).count();
    let mut room = (REFRESHES_PER_HOST * state.compute_hosts().count()).saturating_sub(busy);
    // Backup IDs are ordered by time, so the standby that is furthest behind goes first.
    let mut queue: Vec<_> = standbys().map(|it| (it.receiving.applied, it.vm)).collect();
    queue.order();
    for (_, vm) in queue {
        if let Err(refused) = advance(step, vm, &mut room) {
            record_failure(step, vm, refused);
        }
    }
}

/// Withdraws the applied point, until the firmware state matches the disks again.
pub(crate) fn begin_overwrite(step: &mut Step<'_>, vm: VmId) -> Result<(), Refused> {
    let replica = get(step.state, vm)?;
    if replica
        .receiving
        .points
        .last()
        .is_some_and(|it| it.is_earlier)
    {
        points::protect_seed(step, &replica.clone());
    }
    change_replica(step, vm, |it| it.receiving.applied = None);
    Ok(())
}

/// Records the end of a standby's restore job.
pub(crate) fn restore_ended(step: &mut Step<'_>, job: &Job, succeeded: bool) {
    if let Some(plan) = job.restore().filter(|_| succeeded) {
        change_replica(step, plan.vm, |it| it.receiving.applied = Some(plan.backup));
    }
}

/// Makes this site the owner of a prepared standby. `config` has the point's settings with this
/// site's networks and addresses. Leaves the standby unchanged if it refuses.
pub(crate) fn activate(
    step: &mut Step<'_>,
    plan: &PlanRecord,
    vm: VmId,
    point: BackupId,
    config: &VmCreate,
) -> Result<(), Refused> {
    let replica = get(step.state, vm)?;
    let found = (replica.receiving.points.iter()).find(|it| it.backup == point);
    let Some(found) = found.filter(|_| is_prepared(step.state, vm, point)) else {
        return Err(Refused::not_ready(
            format!("standby `{}` is not at the chosen point", replica.name),
            "repeat the failover",
        ));
    };
    let (status, now) = (found.status.clone(), step.at);
    adopt(step, plan, vm, point, config, &|step, vm| {
        standby::retarget(step, vm, point)
    })?;
    change_replica(step, vm, |it| take_over(it, Some(status), now));
    Ok(())
}

/// Gives a standby the settings of a point, as a plan has mapped them in `config`.
/// `prepare_disks` runs once the settings are known to be valid.
pub(super) fn adopt(
    step: &mut Step<'_>,
    plan: &PlanRecord,
    id: VmId,
    point: BackupId,
    config: &VmCreate,
    prepare_disks: &dyn Fn(&mut Step<'_>, &VmRecord) -> Result<(), Refused>,
) -> Result<(), Refused> {
    let contents = catalog::readable(step.state, point)?.1.contents.clone();
    let is_placeholder = get(step.state, id)?.receiving.is_placeholder;
    let source = match Kept::of(step.state, id, &contents) {
        Kept::All => Source::Backup,
        Kept::Only(_) => Source::Failover,
    };
    // A failback receives its points only after it has begun, so no plan has listed these.
    let mut lost = findings::lost_settings(step.state, &life::get(step, id)?, &contents);
    let is_failback = get(step.state, id)?.is_home() && source == Source::Failover;
    lost.truncate(if is_failback { LISTED_MAX } else { 0 });
    let assignments = mapping::assignments(step.state, plan, &contents, config)?;
    let work = |step: &mut Step<'_>| {
        // The source may have reversed a dependency.
        if source == Source::Failover && order::named(step.state, id, &config.start_after).is_err()
        {
            following::release_dependents(step, id);
        }
        let mut vm = standby::connect(step, id, point, config, source)?;
        prepare_disks(step, &vm)?;
        if !step.state.has(Feature::Adoption) && is_placeholder {
            legacy::adopt_policies(&mut vm, config);
        }
        step.put_vm(vm);
        if step.state.has(Feature::Adoption) {
            following::names(step, id, &contents, &[]);
            substitutions::record(step, id, &contents);
        }
        if step.state.has(Feature::NewerSettings) {
            let level = Some(contents.level().min(step.state.level()));
            change_replica(step, id, |it| {
                it.receiving.adopted_level = it.receiving.adopted_level.max(level);
            });
        }
        let mut problems = networks::addresses::restore_new(step.state, id, &assignments);
        problems.extend_from_slice(&lost);
        if !problems.is_empty() {
            let direction = if is_failback { "back" } else { "over" };
            let text = format!("was failed {direction}, but {}", problems.join("; "));
            findings::ask_for_review(step, id, text);
        }
        Ok(())
    };
    step.within(step.state.vms.project(id.0), |step| {
        match config.start_after.is_empty() {
            true => work(step),
            false => step.atomically(work),
        }
    })
}

/// Begins the epoch in which this site owns the VM.
pub(super) fn take_over(replica: &mut ReplicaRecord, from: Option<PointStatus>, now: Millis) {
    replica.set_role(ReplicaRole::Recovered, now);
    replica.epoch = replica.epoch.saturating_add(1);
    let receiving = &mut replica.receiving;
    receiving.recovered_from = from;
    (receiving.is_placeholder, receiving.is_unconfirmed) = (false, false);
    (receiving.applied, receiving.wanted, receiving.request) = (None, None, None);
}

/// Restores a point as a test VM in the standby's project and pools. The default `host` is the
/// standby's, on which a failover would start the VM.
pub(crate) fn restore_copy(
    step: &mut Step<'_>,
    vm: VmId,
    point: BackupId,
    config: &VmCreate,
    host: Option<HostId>,
) -> Result<RestoreIds, Refused> {
    let state = &*step.state;
    let (replica, standby) = (get(state, vm)?, state.vm(vm));
    let contents = &catalog::readable(state, point)?.1.contents;
    let project = mapping::project(state, replica);
    projects::check_room(state, project, growth(state, None, contents))?;
    let name = standby.map_or(&replica.name, |it| &it.name).clone();
    let own_host = standby.and_then(|it| state.host(it.host));
    let own_host = own_host.filter(|it| placement::serves(it).is_ok());
    let host = host.or(own_host.map(|it| it.id));
    let (site, pools) = (replica.site, pools(state, replica, contents));
    let copy = VmId(fresh_id(step, site));
    let mut ids = restore_ids(step, site, copy, pools.len());
    ids.macs
        .resize_with(config.nics.len(), || fresh_mac(step, site));
    step.within(project, |step| {
        standby::copy(step, (point, config), &ids, &name, &pools, host)
    })?;
    Ok(ids)
}

pub(super) fn fresh_mac(step: &mut Step<'_>, site: SiteId) -> String {
    let [.., a, b, c] = fresh_id(step, site).into_bytes();
    format!("52:4c:51:{a:02x}:{b:02x}:{c:02x}")
}

pub(super) fn get(state: &State, vm: VmId) -> Result<&ReplicaRecord, Refused> {
    let replica = (state.replica(vm)).filter(|it| it.role == ReplicaRole::Standby);
    replica.ok_or_else(|| Refused::not_found("standby VM", vm))
}

fn volumes<'a>(state: &'a State, vm: &'a VmRecord) -> impl Iterator<Item = &'a VolumeRecord> {
    vm.disks.iter().filter_map(|disk| state.volume(disk.volume))
}

fn chosen_point(state: &State, replica: &ReplicaRecord) -> Option<BackupId> {
    (replica.receiving.wanted).or_else(|| points::newest(state, replica))
}

/// A refresh that is stuck does not count, so that it cannot hold up other standbys.
fn is_refreshing(state: &State, replica: &ReplicaRecord) -> bool {
    state.vm(replica.vm).is_some_and(|vm| {
        let is_copying = (state.incomplete_volumes(vm)).any(|(_, copy)| copy.problem.is_none());
        (is_copying || replica.job.is_some()) && state.host(vm.host).is_some_and(HostRecord::is_up)
    })
}

fn advance(step: &mut Step<'_>, id: VmId, room: &mut usize) -> Result<(), Refused> {
    cancel_obsolete_job(step, id)?;
    let state = &*step.state;
    let (replica, vm) = (get(state, id)?, state.vm(id));
    match (vm, replica.receiving.is_released) {
        (Some(vm), _) if vm.phase == VmPhase::Deleting => return Ok(()),
        (Some(_), true) if state.awaits_confirmation() => {
            return Err(Reason::RestoreUnconfirmed.refusal(
                state,
                "the released standby is kept until the cluster's restore is confirmed",
            ));
        }
        (Some(_), true) => return delete_vm(step, id),
        (None, true) => {
            step.state.sites.replicas.remove(&id);
            return Ok(());
        }
        (Some(_), false) if replica.receiving.is_unconfirmed => return Err(unconfirmed::refusal()),
        (_, false) => {}
    }
    if rebuild::is_due(state, replica)
        && let Some(point) = chosen_point(state, replica)
    {
        return step.atomically(|step| {
            let new = rebuild::set_aside(step, id)?;
            apply_point(step, new, point)
        });
    }
    let Some(point) = chosen_point(state, replica).filter(|_| replica.may_attempt(step.at)) else {
        return Ok(());
    };
    let is_in_run = || replica.receiving.wanted.is_some() || state.is_in_recovery_run(id);
    if vm.is_some_and(|vm| is_misplaced(state, replica, vm)) && !is_in_run() {
        return delete_vm(step, id);
    }
    if is_prepared(state, id, point) {
        // The condition of a host that has returned.
        change_replica(step, id, |it| {
            if it.failed_at.take().is_some() && it.receiving.rejected.is_none() {
                it.condition = None;
            }
        });
        return Ok(());
    }
    let needs_room = !is_refreshing(state, replica) && !is_in_run();
    if needs_room && *room == 0 {
        return Ok(());
    }
    apply_point(step, id, point)?;
    *room -= usize::from(needs_room);
    Ok(())
}

/// A release, or a failover to another point, must not wait for an unreachable repository.
fn cancel_obsolete_job(step: &mut Step<'_>, vm: VmId) -> Result<(), Refused> {
    let replica = get(step.state, vm)?;
    let job = replica.job.and_then(|task| step.state.backup_job(task));
    let Some((task, plan)) = replica.job.zip(job.and_then(Job::restore)) else {
        return Ok(());
    };
    let is_superseded = replica.receiving.wanted.is_some_and(|it| it != plan.backup);
    // After the commit, the host may be writing firmware state, which must not outlast the job.
    if plan.firmware.is_none() && (is_superseded || replica.receiving.is_released) {
        reports::cancel(step, task)?;
        change_replica(step, vm, |it| (it.failed_at, it.condition) = (None, None));
    }
    Ok(())
}

/// Whether the plan maps a disk of a placeholder to another pool, which can take the disk.
fn is_misplaced(state: &State, replica: &ReplicaRecord, vm: &VmRecord) -> bool {
    let applied = (replica.receiving.applied).and_then(|id| state.backup(id)?.stored.as_ref());
    let point = applied.map(|it| &it.contents);
    if point.is_none() && state.has(Feature::Adoption) {
        return false;
    }
    let belongs_elsewhere = |(index, volume): (usize, &VolumeRecord)| {
        let mapped = mapping::explicit_pool(state, replica, point, index);
        let other = mapped.filter(|_| mapped != volume.pool);
        other.and_then(|id| state.pool(id)).is_some_and(|pool| {
            let need = (mapped, Need::volume(volume.size));
            (state.compute_hosts()).any(|host| pool.ready_on(state, host.id).is_ok())
                && state.check_space(vm.host, [need]).is_ok()
        })
    };
    replica.receiving.is_placeholder && volumes(state, vm).enumerate().any(belongs_elsewhere)
}

fn delete_vm(step: &mut Step<'_>, id: VmId) -> Result<(), Refused> {
    let replica = get(step.state, id)?;
    let (site, is_placeholder) = (replica.site, replica.receiving.is_placeholder);
    if replica.job.is_some() {
        return Ok(());
    }
    let task = TaskId(fresh_id(step, site));
    removal::delete_with_volumes(step, id, task)?;
    if is_placeholder {
        // Only writable volumes are deleted with a VM, and a placeholder owns the others too.
        let mut vm = life::get(step, id)?;
        vm.disks.iter_mut().for_each(|disk| disk.read_only = false);
        step.put_vm(vm);
    }
    change_replica(step, id, |it| it.receiving.applied = None);
    Ok(())
}

fn apply_point(step: &mut Step<'_>, id: VmId, point: BackupId) -> Result<(), Refused> {
    leave_unreachable_host(step, id)?;
    let state = &*step.state;
    let (replica, vm) = (get(state, id)?, state.vm(id));
    let contents = &catalog::readable(state, point)?.1.contents;
    let (site, project) = (replica.site, mapping::project(state, replica));
    let more = growth(state, vm, contents);
    check_site_quota(state, site, Mib(more.storage_mib))?;
    projects::check_room(state, project, more)?;
    let (is_new, pools) = (vm.is_none(), pools(state, replica, contents));
    let ids = restore_ids(step, site, id, pools.len());
    step.atomically(|step| {
        step.within(project, |step| standby::request(step, point, &ids, &pools))
    })?;
    change_replica(step, id, |it| {
        it.job = Some(ids.task);
        if is_new {
            (it.receiving.is_placeholder, it.receiving.applied) = (true, None);
            it.receiving.is_unconfirmed = false;
        }
    });
    if is_new {
        backups::history::move_to_project(step, id, project);
    }
    update_vm(step, id);
    Ok(())
}

/// Only a VM's own host refreshes its volumes.
fn leave_unreachable_host(step: &mut Step<'_>, id: VmId) -> Result<(), Refused> {
    let Some(vm) = step.state.vm(id) else {
        return Ok(());
    };
    let Some(host) = step.state.host(vm.host).filter(|it| !it.is_up()) else {
        return Ok(());
    };
    if rebuild::is_stranded(step.state, vm) {
        return Err(Refused::not_ready(
            format!("host `{}`, which stores it, is unreachable", host.name),
            "bring the host online, or remove it to rebuild the standby on another host",
        ));
    }
    let near = host.id;
    vms::move_to(step, id, near, &VmMove::default()).map(drop)
}

/// The pool for a new volume of each disk: the plan's, else that of the disk's current volume.
pub(super) fn pools(
    state: &State,
    replica: &ReplicaRecord,
    contents: &Contents,
) -> Vec<Option<PoolId>> {
    let models = (state.vm(replica.vm)).map(|vm| standby::models(state, vm, contents));
    let pool = |index: usize| {
        let current = models.as_ref().and_then(|it| state.volume(it[index]?));
        let current = current.filter(|it| it.phase == VolumePhase::Ready);
        mapping::explicit_pool(state, replica, Some(contents), index).or_else(|| match current {
            Some(volume) => volume.pool,
            None => mapping::pool(state, replica, contents, index),
        })
    };
    (0..contents.disks.len()).map(pool).collect()
}

/// What a point needs beyond the resources that `vm` has.
fn growth(state: &State, vm: Option<&VmRecord>, contents: &Contents) -> ProjectUsage {
    let (vcpus, memory) = vm.map_or((0, 0), |it| (it.vcpus, it.memory.0));
    let has: u64 = vm.map_or(0, |vm| {
        // Only a placeholder deletes the volumes that a point does not replace.
        let keeps_others = state.has(Feature::Adoption)
            && (state.replica(vm.id)).is_some_and(|it| !it.receiving.is_placeholder);
        let paired = standby::counterparts(state, vm, contents);
        let counted =
            volumes(state, vm).filter(|it| !keeps_others || paired.contains(&Some(it.id)));
        counted.map(|it| it.size.0).sum()
    });
    let needs: u64 = contents.disks.iter().map(|disk| disk.size.0).sum();
    ProjectUsage {
        vcpus: u64::from(contents.config.vcpus.saturating_sub(vcpus)),
        memory_mib: contents.config.memory.0.saturating_sub(memory),
        storage_mib: needs.saturating_sub(has),
        ..ProjectUsage::default()
    }
}

fn check_site_quota(state: &State, site: SiteId, more: Mib) -> Result<(), Refused> {
    let quota = state.site(site).and_then(|it| it.quota);
    let Some(quota) = quota.filter(|_| more > Mib(0)) else {
        return Ok(());
    };
    let is_standby = |vm: &VmId| {
        (state.replica(*vm)).is_some_and(|it| it.site == site && it.role == ReplicaRole::Standby)
    };
    let counts = |volume: &&VolumeRecord| {
        let users = state.usage.volumes.get(&volume.id).into_iter().flatten();
        volume.phase != VolumePhase::Deleting && users.chain(&volume.created_for).any(is_standby)
    };
    // A restore grows existing volumes only at its commit.
    let pending = state.backup_jobs().filter_map(|job| {
        let plan = job.restore().filter(|it| is_standby(&it.vm))?;
        let contents = &state.backup(plan.backup)?.stored.as_ref()?.contents;
        let created = plan.volumes.iter().filter_map(|id| state.volume(*id));
        let all = growth(state, state.vm(plan.vm), contents).storage_mib;
        Some(all.saturating_sub(created.map(|it| it.size.0).sum()))
    });
    let sizes = state.volumes().filter(counts).map(|it| it.size.0);
    let used = Mib(sizes.chain(pending).sum());
    if used.0.saturating_add(more.0) <= quota.0 {
        return Ok(());
    }
    Err(Reason::SiteQuota.refusal(
        state,
        format!("the site's quota is {quota}; its standbys use {used} and need {more} more"),
    ))
}

fn restore_ids(step: &mut Step<'_>, site: SiteId, vm: VmId, disks: usize) -> RestoreIds {
    let mut id = || fresh_id(step, site);
    RestoreIds {
        task: TaskId(id()),
        vm,
        volumes: (0..disks).map(|_| (VolumeId(id()), TaskId(id()))).collect(),
        macs: Vec::new(),
    }
}

fn record_failure(step: &mut Step<'_>, vm: VmId, refused: Refused) {
    let now = step.at;
    let fault = Fault {
        // The message can quote the other site's settings.
        cause: format!("could not update the standby: {:.400}", refused.message),
        ..refused.into()
    };
    change_replica(step, vm, |it| {
        let since = it.condition.as_ref().map_or(now, |old| old.since);
        (it.failed_at, it.condition) = (Some(now), Some(fault.condition(since)));
    });
}
