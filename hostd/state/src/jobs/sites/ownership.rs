//! Which site may run a VM: the start hold, fencing, the handover, and the reversal of roles.

use api::ApiError;
use api::ids::{BackupId, HostId, SiteId, TaskId, VmId};
use api::sites::{ReplicaRole, ReplicaSelection};
use api::tasks::TaskKind;
use api::units::Millis;
use api::vms::{NicUpdate, VmIntent, VmPhase};

use super::{change_replica, fresh_id, protection, sending, unconfirmed, update_vm};
use crate::jobs::backups::jobs;
use crate::records::backups::{Job, Work};
use crate::records::sites::{Receiving, ReplicaRecord, Sending, replicas_of};
use crate::records::vms::changes::VmChange;
use crate::records::vms::{StopMode, Want};
use crate::records::volumes::on_demand::BackupDisk;
use crate::records::{Fault, Feature, Outcome, Refused, VmRecord};
use crate::transitions::vms::{life, observed, plug};
use crate::transitions::volumes::refresh;
use crate::transitions::{Step, backups};

/// A guest is never powered off, because that would lose the writes in its caches.
const NO_DEADLINE: Millis = Millis(u64::MAX);
/// A longer shutdown is reported as a problem.
const SLOW_SHUTDOWN_MS: u64 = 5 * 60_000;
/// For this long after an abandoned handover, a guest that completes its shutdown is started again.
const RESTART_WINDOW_MS: u64 = 30 * 60_000;

/// Holds the starts of the VMs that the other site may have taken over while a host was down.
pub(crate) fn host_booted(step: &mut Step<'_>, host: HostId) {
    let (hosts, revision) = (step.state.hosts.len(), step.revision);
    let paired = step.state.sites().filter(|it| it.peer.is_some());
    for mut site in paired.cloned().collect::<Vec<_>>() {
        site.booted.insert(host);
        // The cluster may have been without a quorum, so HA must not restart any VM either.
        let is_outage = site.booted.len() * 2 >= hosts;
        let replicas = replicas_of(step.state, site.id).map(|it| (it.vm, it.role));
        for (vm, role) in replicas.collect::<Vec<_>>() {
            // The last job may have failed because the host was down.
            change_replica(step, vm, |it| {
                (it.failed_at, it.sending.was_interrupted) = (None, false)
            });
            if !sending::sends(role) {
                continue;
            }
            let is_on_host = step.state.vm(vm).is_some_and(|it| it.host == host);
            if is_on_host {
                sending::cancel_job(step, vm);
            }
            if is_on_host || is_outage {
                change_replica(step, vm, |it| it.sending.held_since = Some(revision));
            }
        }
        step.state.sites.paired.put(site);
    }
}

/// The former cluster may have changed any disk, and any VM may have been failed over since.
pub(crate) fn cluster_recovered(step: &mut Step<'_>) {
    let revision = step.revision;
    for vm in step.state.replicas().map(|it| it.vm).collect::<Vec<_>>() {
        change_replica(step, vm, |it| {
            let is_owner = sending::sends(it.role) || it.role == ReplicaRole::Recovered;
            it.sending.held_since = is_owner.then_some(revision);
            it.receiving.is_unconfirmed |=
                it.role == ReplicaRole::Standby && !it.receiving.is_released;
            (it.sending.saving, it.sending.is_clean) = (None, false);
            (it.sending.was_running, it.sending.is_handed_back) = (false, false);
            withdraw_answer(&mut it.sending);
        });
    }
}

/// The last point may no longer equal the disks, so it must not count as final.
fn withdraw_answer(sending: &mut Sending) {
    for point in sending.offered.iter_mut().chain(&mut sending.confirmed) {
        point.answers = None;
    }
}

/// Gives up a source that the other site owns in a later epoch.
pub(super) fn fence(step: &mut Step<'_>, vm: VmId) {
    // A recovered VM is held only if the cluster's state may predate its failback.
    let may_yield = |it: &&ReplicaRecord| sending::sends(it.role) || is_in_doubt(it);
    let Some(replica) = step.state.replica(vm).filter(may_yield) else {
        return;
    };
    let Some(peer) = replica.peer.as_ref().filter(|it| it.epoch > replica.epoch) else {
        return;
    };
    if peer.role != ReplicaRole::Recovered && !sending::sends(peer.role) {
        return;
    }
    let points = replica.sending.offered.as_ref().zip(peer.point.as_ref());
    let is_clean = (replica.role, peer.role) == (ReplicaRole::HandingOver, ReplicaRole::Recovered)
        && points.is_some_and(|(offered, used)| {
            offered.snapshot == used.snapshot && offered.answers.is_some_and(|it| it.is_final)
        });
    let (epoch, now) = (peer.epoch, step.at);
    let original = step.state.vm(vm).filter(|_| replica.is_home());
    let references = original.and_then(|it| step.state.backup_contents(it, now)?.0.references);
    keep_suspended(step, vm);
    sending::cancel_job(step, vm);
    change_replica(step, vm, |it| {
        it.set_role(ReplicaRole::FailedOver, now);
        it.epoch = epoch;
        it.former_objects = references.map(|it| it.objects).unwrap_or_default();
        it.sending = Sending {
            is_clean,
            is_handed_back: it.sending.is_handed_back,
            confirmed: it.sending.confirmed.take(),
            ..Sending::default()
        };
    });
    abort_start(step, vm);
}

/// Whether the VM is starting from saved memory, which a power-off would discard.
pub(super) fn is_resuming(vm: &VmRecord) -> bool {
    vm.phase == VmPhase::Starting && vm.on_disk.is_some()
}

/// Withdraws a resume that the VM's host has not been asked for yet.
fn keep_suspended(step: &mut Step<'_>, id: VmId) {
    let waiting = (step.state.vm(id)).filter(|it| is_resuming(it) && it.want() == Want::Nothing);
    if let Some(mut vm) = waiting.cloned() {
        let refused = Refused::wrong_phase("the VM was failed over", "check `lqx site status`");
        vm.leaving = None;
        observed::failed(step, &mut vm, &Fault::from(refused));
        step.put_vm(vm);
    }
}

/// Powers off a VM that is booting. One that its host is resuming counts as running.
fn abort_start(step: &mut Step<'_>, id: VmId) {
    match step.state.vm(id) {
        Some(vm) if is_resuming(vm) => return,
        Some(vm) if !vm.awaits_site => update_vm(step, id),
        Some(_) | None => {}
    }
    let starting = step.state.vm(id).filter(|it| it.phase == VmPhase::Starting);
    if let Some(mut vm) = starting.cloned() {
        life::power_off(&mut vm);
        step.put_vm(vm);
    }
}

pub(super) fn allow_start(
    step: &mut Step<'_>,
    id: SiteId,
    selection: &ReplicaSelection,
) -> Result<Outcome, Refused> {
    let state = &*step.state;
    // Adopting a standby is a failover, so it never applies to all VMs.
    let applies: fn(&ReplicaRecord) -> bool = match selection.force && !selection.vms.is_empty() {
        true => |it| is_in_doubt(it) || unconfirmed::is_unconfirmed(it),
        false => is_in_doubt,
    };
    let vms = protection::select(state, id, selection, "waiting for the other site", applies)?;
    let replicas = vms.iter().filter_map(|vm| state.replica(*vm));
    let handovers: Vec<_> = (replicas.filter(|it| it.role == ReplicaRole::HandingOver)).collect();
    if let Some(replica) = handovers.first().filter(|_| !selection.force) {
        let name = state.replica_name(replica);
        return Err(Refused::wrong_phase(
            format!("VM `{name}` is in a planned failover, and may already run at the other site"),
            "cancel the failover there, or use `--force` if that site is gone",
        ));
    }
    for vm in handovers.iter().map(|it| it.vm).collect::<Vec<_>>() {
        abandon_handover(step, vm);
    }
    for vm in vms {
        unconfirmed::adopt(step, vm);
        change_replica(step, vm, |it| it.sending.held_since = None);
    }
    if let Some(mut site) = step.state.site(id).cloned() {
        site.booted.clear();
        step.state.sites.paired.put(site);
    }
    Ok(Outcome::object(id.0))
}

/// Whether only the other site knows who owns the VM.
fn is_in_doubt(replica: &ReplicaRecord) -> bool {
    replica.role == ReplicaRole::HandingOver || replica.sending.held_since.is_some()
}

pub(super) fn reprotect(
    step: &mut Step<'_>,
    site: SiteId,
    selection: &ReplicaSelection,
) -> Result<Outcome, Refused> {
    let adjective = "known to be failed over";
    let vms = protection::select(step.state, site, selection, adjective, |it| {
        !is_in_doubt(it)
    })?;
    let mut replicas = vms.iter().filter_map(|vm| step.state.replica(*vm));
    if selection.force && replicas.any(|it| it.receiving.is_unconfirmed) {
        step.may_destroy("overwriting a standby without a backup")?;
    }
    for vm in vms {
        change_replica(step, vm, |it| {
            let is_reversed = matches!(it.role, ReplicaRole::Source | ReplicaRole::Standby);
            it.review
                .take_if(|_| is_reversed && !selection.vms.is_empty());
            it.sending.is_handed_back &= selection.vms.is_empty();
        });
        if step.state.vm(vm).is_some() {
            unconfirmed::resume(step, vm, selection.force);
        }
        begin_saving(step, vm);
        become_source(step, vm);
    }
    Ok(Outcome::object(site.0))
}

pub(super) fn hand_back(
    step: &mut Step<'_>,
    site: SiteId,
    selection: &ReplicaSelection,
) -> Result<Outcome, Refused> {
    let applies: fn(&ReplicaRecord) -> bool = |it| {
        let is_owner = matches!(it.role, ReplicaRole::Recovered | ReplicaRole::Source);
        is_owner && !it.is_home() && !is_in_doubt(it)
    };
    for vm in protection::select(step.state, site, selection, "recovered here", applies)? {
        become_source(step, vm);
        change_replica(step, vm, |it| it.sending.is_handed_back = true);
    }
    Ok(Outcome::object(site.0))
}

/// Begins to replicate a recovered VM.
pub(super) fn become_source(step: &mut Step<'_>, vm: VmId) {
    let now = step.at;
    change_replica(step, vm, |it| {
        if it.role == ReplicaRole::Recovered && !is_in_doubt(it) {
            it.set_role(ReplicaRole::Source, now);
            it.sending = Sending {
                is_reprotected: true,
                ..Sending::default()
            };
        }
    });
}

/// Begins to turn a VM that was failed over into a standby, or retries that at once.
pub(crate) fn begin_saving(step: &mut Step<'_>, vm: VmId) {
    let now = step.at;
    change_replica(step, vm, |it| {
        if matches!(it.role, ReplicaRole::FailedOver | ReplicaRole::Saving) {
            it.set_role(ReplicaRole::Saving, now);
        }
    });
}

/// Advances handovers and reversals.
pub(crate) fn proceed(step: &mut Step<'_>) {
    for vm in step.state.replicas().map(|it| it.vm).collect::<Vec<_>>() {
        follow_request(step, vm);
        let Some(replica) = step.state.replica(vm) else {
            continue;
        };
        let (site, since) = (replica.site, replica.role_since);
        let result = match replica.role {
            ReplicaRole::Source if replica.sending.was_running => restart(step, site, vm, since),
            ReplicaRole::Source | ReplicaRole::Standby | ReplicaRole::Recovered => continue,
            ReplicaRole::FailedOver => {
                let is_sent = (replica.peer.as_ref()).is_some_and(|it| sending::sends(it.role));
                let is_back = replica.sending.is_handed_back && replica.sending.is_clean && is_sent;
                // A guest that was left running has rebooted.
                abort_start(step, vm);
                if step.state.has(Feature::FencedVms) {
                    silence(step, site, vm);
                }
                if is_back {
                    begin_saving(step, vm);
                }
                continue;
            }
            ReplicaRole::HandingOver => shut_down(step, site, vm, since),
            ReplicaRole::Saving => shut_down(step, site, vm, since).and_then(|()| save(step, vm)),
        };
        if let Err(refused) = result {
            sending::set_condition(step, vm, &Fault::from(refused));
        }
    }
}

/// Disconnects a VM that now runs at the other site, and then asks its guest to shut down. Its disks
/// keep the writes that were not replicated.
fn silence(step: &mut Step<'_>, site: SiteId, id: VmId) {
    let running = (step.state.vm(id)).filter(|it| it.phase == VmPhase::Running);
    let Some(vm) = running.filter(|it| it.plugs.is_empty()) else {
        return;
    };
    let connected = vm.nics.iter().find(|it| !it.disconnected);
    let disconnect = connected.map(|nic| VmChange::UpdateNic {
        mac: nic.mac.clone(),
        to: NicUpdate {
            disconnected: Some(true),
            ..NicUpdate::default()
        },
    });
    let task = TaskId(fresh_id(step, site));
    if disconnect.is_none_or(|it| plug::change(step, id, task, &it).is_err()) {
        // An operation that refuses the stop ends by itself, and the next command tries again.
        let _ = life::stop(step, id, task, NO_DEADLINE);
    }
}

/// Begins or abandons a handover. Only the other site knows its result, so there is no timeout.
fn follow_request(step: &mut Step<'_>, id: VmId) -> Option<()> {
    let (replica, vm, now) = (step.state.replica(id)?, step.state.vm(id)?, step.at);
    let peer = replica.peer.as_ref()?;
    if !sending::sends(replica.role)
        || replica.sending.held_since.is_some()
        || peer.role != ReplicaRole::Standby
    {
        return None;
    }
    match peer.request.filter(|it| it.is_final) {
        None if replica.role == ReplicaRole::HandingOver => abandon_handover(step, id),
        // A starting guest may already write, but cannot be shut down gracefully yet.
        Some(request)
            if Some(request.run) != replica.sending.handover && vm.phase != VmPhase::Starting =>
        {
            let is_running = vm.intent == VmIntent::Running;
            sending::cancel_job(step, id);
            change_replica(step, id, |it| {
                it.set_role(ReplicaRole::HandingOver, now);
                it.sending.handover = Some(request.run);
                it.sending.was_running |= is_running;
            });
        }
        None | Some(_) => {}
    }
    Some(())
}

fn abandon_handover(step: &mut Step<'_>, id: VmId) {
    let (now, mut was_running) = (step.at, false);
    sending::cancel_job(step, id);
    change_replica(step, id, |it| {
        it.set_role(ReplicaRole::Source, now);
        withdraw_answer(&mut it.sending);
        was_running = it.sending.was_running;
    });
    // A guest that ignores the power button would stay in `Stopping`, without replication or HA.
    let deadline = NO_DEADLINE;
    let stopping = (step.state.vm(id))
        .filter(|it| was_running && it.stop == Some(StopMode::Graceful { deadline }));
    if let Some(mut vm) = stopping.filter(|it| !it.restart_after_stop).cloned() {
        (vm.phase, vm.intent, vm.stop) = (VmPhase::Running, VmIntent::Running, None);
        let error: ApiError =
            Refused::wrong_phase("the planned failover was abandoned", "no action is needed")
                .into();
        for task in std::mem::take(&mut vm.tasks) {
            match step.state.task(task).map(|it| it.kind) {
                Some(TaskKind::VmStop | TaskKind::VmReboot) => {
                    step.task_failed(task, error.clone())
                }
                _ => vm.tasks.push(task),
            }
        }
        step.put_vm(vm);
    }
}

/// Starts a VM that an abandoned handover has shut down, unless a user has stopped it since.
fn restart(step: &mut Step<'_>, site: SiteId, vm: VmId, since: Millis) -> Result<(), Refused> {
    let is_overruled = step.state.tasks().any(|it| {
        let is_stop = matches!(it.kind, TaskKind::VmStop | TaskKind::VmKill);
        is_stop && it.object == vm.0 && it.created_at > since
    });
    if !is_overruled && step.at.0.abs_diff(since.0) < RESTART_WINDOW_MS {
        if !step.state.vm(vm).is_some_and(is_down) {
            return Ok(());
        }
        let task = TaskId(fresh_id(step, site));
        life::start(step, vm, task, true)?;
    }
    change_replica(step, vm, |it| it.sending.was_running = false);
    Ok(())
}

fn shut_down(step: &mut Step<'_>, site: SiteId, id: VmId, since: Millis) -> Result<(), Refused> {
    abort_start(step, id);
    let Some(vm) = step.state.vm(id) else {
        return Ok(());
    };
    let (problem, hint) = match vm.phase {
        VmPhase::Running => {
            let task = TaskId(fresh_id(step, site));
            return life::stop(step, id, task, NO_DEADLINE).map(drop);
        }
        VmPhase::Paused => (
            "is paused and cannot shut down",
            "resume the VM, or power it off",
        ),
        VmPhase::Suspending | VmPhase::Suspended => (
            "is suspended, and its saved memory is not replicated",
            "power off the VM to discard its saved memory",
        ),
        VmPhase::Stopping if step.at.0.abs_diff(since.0) >= SLOW_SHUTDOWN_MS => (
            "has not shut down",
            "shut down the guest, or power off the VM",
        ),
        VmPhase::Starting
        | VmPhase::Stopping
        | VmPhase::Stopped
        | VmPhase::Failed
        | VmPhase::Deleting => return Ok(()),
    };
    Err(Refused::wrong_phase(
        format!("VM `{}` {problem}", vm.name),
        hint,
    ))
}

/// Whether the VM has neither a process nor saved memory.
pub(super) fn is_down(vm: &VmRecord) -> bool {
    matches!(vm.phase, VmPhase::Stopped | VmPhase::Failed)
}

/// Backs up an outdated copy to the inbound repository. The backup keeps the unreplicated writes,
/// and spares the other site sending the chunks that it contains.
fn save(step: &mut Step<'_>, id: VmId) -> Result<(), Refused> {
    let state = &*step.state;
    let replica = state.replica(id).filter(|it| it.may_attempt(step.at));
    let site = replica.and_then(|it| state.site(it.site));
    let (Some(replica), Some(site), Some(vm)) = (replica, site, state.vm(id)) else {
        return Ok(());
    };
    // A backup to another target must also end before the disks are overwritten.
    let is_read = state.backup_jobs().any(|it| it.backs_up() == Some(id));
    if !is_down(vm) || is_read {
        return Ok(());
    }
    state.has_complete_disks(vm)?;
    let (site, inbound, host) = (site.id, site.inbound, vm.host);
    let (saving, is_clean) = (replica.sending.saving, replica.sending.is_clean);
    let stored = saving.and_then(|it| state.backup(it));
    let stored = stored.filter(|it| it.is_intact() && !state.is_deleting(it.id));
    match stored.map(|it| (it.id, is_clean || it.verified_at.is_some())) {
        Some((backup, true)) => become_standby(step, id, backup),
        Some((backup, false)) => {
            let (task, then_expire) = (TaskId(fresh_id(step, site)), false);
            let work = Work::Verify {
                backup,
                then_expire,
            };
            jobs::submit(step, Job::new(task, host, inbound, work))?;
            change_replica(step, id, |it| it.job = Some(task));
        }
        None if sending::has_room(state, inbound) => {
            let backup = sending::queue(step, site, id, inbound)?;
            if let Some(damaged) = saving {
                backups::change(step, damaged, |it| it.protected = false);
            }
            if !is_clean {
                backups::change(step, backup, |it| {
                    it.protected = true;
                    it.notes = "Unreplicated writes before failover".to_owned();
                });
            }
            change_replica(step, id, |it| it.sending.saving = Some(backup));
        }
        None => {}
    }
    Ok(())
}

fn become_standby(step: &mut Step<'_>, vm: VmId, backup: BackupId) {
    let stored = step.state.backup(backup).and_then(|it| it.stored.as_ref());
    let disks = stored.into_iter().flat_map(|it| &it.contents.disks);
    let volumes: Vec<_> = disks.map(|it| it.volume).collect();
    for (disk, volume) in (0..).zip(volumes) {
        // After a refusal, the first refresh copies the whole disk from the local repository.
        let _ = refresh::declare(step, vm, volume, BackupDisk { backup, disk });
    }
    sending::forget_parent(step, vm);
    let (now, keeps_points) = (step.at, step.state.has(Feature::Adoption));
    change_replica(step, vm, |it| {
        if !it.sending.is_clean {
            it.saved_backup = Some(backup);
        }
        it.set_role(ReplicaRole::Standby, now);
        it.sending = Sending::default();
        // A standby that was saved as a precaution keeps its points.
        if std::mem::take(&mut it.receiving.is_unconfirmed) {
            return;
        }
        let mut points = std::mem::take(&mut it.receiving.points);
        points.retain_mut(|point| {
            point.is_earlier = true;
            keeps_points
        });
        it.receiving = Receiving {
            points,
            request: it.receiving.request,
            ..Receiving::default()
        };
    });
}
