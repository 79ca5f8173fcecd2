//! Which VMs are replicated: applies the protection rules, and releases VMs.

use api::ids::{SiteId, VmId};
use api::names::{Name, Ref};
use api::sites::{KEEP_POINTS_DEFAULT, RPO_MINUTES_DEFAULT, ReplicaRole, ReplicaSelection};

use super::exchange::paired;
use super::{change_replica, fresh_id, points, sending, update_vm};
use crate::jobs::backups::history;
use crate::records::sites::{ReplicaRecord, SiteRecord, replicas_of};
use crate::records::{Outcome, Refused, State};
use crate::rules::sites::{due_site, has_group, is_full, protection_rule};
use crate::transitions::Step;

/// Adds, updates and removes the records of sources.
pub(crate) fn proceed(step: &mut Step<'_>) {
    let state = &*step.state;
    let obsolete = state.replicas().filter(|it| is_obsolete(state, it));
    for vm in obsolete.map(|it| it.vm).collect::<Vec<_>>() {
        // Removing a tag is enough to end the replication.
        if let Some(replica) = remove(step, vm).filter(|_| step.state.vm(vm).is_some()) {
            points::spare_all(step, &replica);
        }
    }
    let state = &*step.state;
    let new =
        (state.vms()).filter_map(|vm| Some((vm.id, vm.name.clone(), due_site(state, vm)?.id)));
    for (vm, name, site) in new.collect::<Vec<_>>() {
        add(step, vm, name, site);
    }
    let state = &*step.state;
    let sources = state.replicas().filter(|it| it.role == ReplicaRole::Source);
    let settings = sources.filter_map(|it| {
        let rule = protection_rule(state, state.site(it.site)?, state.vm(it.vm)?)?;
        Some((it.vm, rule.rpo_minutes, rule.keep_points, rule.quiesce))
    });
    for (vm, rpo_minutes, keep_points, quiesce) in settings.collect::<Vec<_>>() {
        change_replica(step, vm, |it| {
            it.rpo_minutes = rpo_minutes.unwrap_or(RPO_MINUTES_DEFAULT);
            it.keep_points = keep_points.unwrap_or(KEEP_POINTS_DEFAULT);
            it.sending.quiesce = quiesce;
            it.sending.is_reprotected = false;
        });
    }
}

fn is_obsolete(state: &State, replica: &ReplicaRecord) -> bool {
    let Some(vm) = state.vm(replica.vm) else {
        return replica.role != ReplicaRole::Standby;
    };
    // An unreachable site may have taken over, and only a VM with a record is fenced.
    replica.role == ReplicaRole::Source
        && !replica.sending.is_reprotected
        && replica.sending.held_since.is_none()
        && (state.site(replica.site)).is_none_or(|site| {
            site.condition.is_none() && protection_rule(state, site, vm).is_none()
        })
}

fn add(step: &mut Step<'_>, vm: VmId, name: Name, site: SiteId) {
    if is_full(step.state, site) {
        return;
    }
    // The other site's copy of a released VM can have come back as a standby with this key.
    let is_taken = replicas_of(step.state, site).any(|it| it.key == vm);
    let key = match is_taken {
        true => VmId(fresh_id(step, site)),
        false => vm,
    };
    let replica = ReplicaRecord::new(vm, key, site, name, ReplicaRole::Source, step.at);
    step.state.sites.replicas.insert(vm, replica);
    update_vm(step, vm);
}

pub(super) fn remove(step: &mut Step<'_>, vm: VmId) -> Option<ReplicaRecord> {
    sending::cancel_job(step, vm);
    sending::forget_parent(step, vm);
    let replica = step.state.sites.replicas.remove(&vm);
    update_vm(step, vm);
    replica.inspect(|it| history::replication_ended(step, it))
}

pub(super) fn release(
    step: &mut Step<'_>,
    id: SiteId,
    selection: &ReplicaSelection,
) -> Result<Outcome, Refused> {
    let mut site = paired(step.state, id)?.clone();
    let vms = select(step.state, id, selection, "replicated", |_| true)?;
    for replica in vms.iter().filter_map(|vm| step.state.replica(*vm)) {
        check_release(step.state, &site, replica, selection.force)?;
        let has_standby =
            replica.role == ReplicaRole::Standby && step.state.vm(replica.vm).is_some();
        if has_standby || !replica.receiving.points.is_empty() {
            let name = step.state.replica_name(replica);
            step.may_destroy(format!("deleting the recovery points of VM `{name}`"))?;
        }
    }
    for vm in vms {
        site.rules.retain_mut(|rule| {
            rule.vms.retain(|it| *it != Ref::Id(vm.0));
            !(rule.vms.is_empty() && rule.tags.is_empty() && rule.projects.is_empty())
        });
        match (step.state.replica(vm)).is_some_and(|it| it.role == ReplicaRole::Standby) {
            true => change_replica(step, vm, |it| {
                (it.receiving.is_released, it.failed_at) = (true, None);
            }),
            false => drop(remove(step, vm)),
        }
    }
    if step.state.site(id) != Some(&site) {
        site.revision = step.revision;
        step.state.sites.paired.put(site);
    }
    Ok(Outcome::object(id.0))
}

fn check_release(
    state: &State,
    site: &SiteRecord,
    replica: &ReplicaRecord,
    force: bool,
) -> Result<(), Refused> {
    let is_peer_source = (replica.peer.as_ref()).is_some_and(|it| sending::sends(it.role));
    let is_selected = (state.vm(replica.vm))
        .is_some_and(|vm| site.rules.iter().any(|it| has_group(state, it, vm)));
    let (problem, hint) = match replica.role {
        _ if state.is_in_recovery_run(replica.vm) => (
            "is part of a recovery run",
            "wait for the run to finish, or clean up the test",
        ),
        role if is_selected && role != ReplicaRole::Standby => (
            "is protected through its tag or project",
            "remove the tag, or change the protection rules",
        ),
        _ if force => return Ok(()),
        ReplicaRole::Standby if replica.receiving.is_unconfirmed => (
            "may have been failed over before this cluster was recovered",
            "check `lqx site status`, or use `--force` to delete its disks",
        ),
        ReplicaRole::Standby if is_peer_source => (
            "is still protected by the other site",
            "unprotect it there and wait a few seconds, or use `--force` if that site is gone",
        ),
        ReplicaRole::Recovered if is_peer_source => (
            "could still start at the other site, which has not learned of the failover",
            "wait until the sites are in contact, or use `--force` if that site is gone",
        ),
        ReplicaRole::Source if replica.sending.held_since.is_some() => (
            "may have been failed over to the other site",
            "wait until the sites are in contact, or use `--force` if that site is gone",
        ),
        ReplicaRole::FailedOver => (
            "was failed over, and could then run at both sites",
            "delete the VM instead, or use `--force`",
        ),
        ReplicaRole::HandingOver | ReplicaRole::Saving => (
            "is changing sites, and could then run at both",
            "wait for the operation to finish, or use `--force`",
        ),
        ReplicaRole::Source | ReplicaRole::Standby | ReplicaRole::Recovered => return Ok(()),
    };
    let message = format!("VM `{}` {problem}", state.replica_name(replica));
    Err(Refused::wrong_phase(message, hint))
}

/// The VMs of a request, at least one. `adjective` describes those to which the request `applies`.
pub(super) fn select(
    state: &State,
    site: SiteId,
    selection: &ReplicaSelection,
    adjective: &str,
    applies: fn(&ReplicaRecord) -> bool,
) -> Result<Vec<VmId>, Refused> {
    const HINT: &str = "check the roles with `lqx site status`";
    let site_name = &paired(state, site)?.name;
    for reference in &selection.vms {
        let replica = replicas_of(state, site).find(|it| Ref::Id(it.vm.0) == *reference);
        let replica = replica.ok_or_else(|| Refused::not_found("replicated VM", reference))?;
        if !applies(replica) {
            let message = format!("VM `{}` is not {adjective}", state.replica_name(replica));
            return Err(Refused::wrong_phase(message, HINT));
        }
    }
    let is_named = |vm: VmId| selection.vms.is_empty() || selection.vms.contains(&Ref::Id(vm.0));
    let vms = replicas_of(state, site).filter(|it| is_named(it.vm) && applies(it));
    let vms: Vec<VmId> = vms.map(|it| it.vm).collect();
    if vms.is_empty() {
        let message = format!("no VM of site `{site_name}` is {adjective}");
        return Err(Refused::wrong_phase(message, HINT));
    }
    Ok(vms)
}
