//! Adds, pairs, configures and removes sites, together with their hidden backup targets.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::ops::RangeInclusive;

use api::FaultCode;
use api::backup_targets::{BANDWIDTH_MAX, BackupLocation};
use api::client::Fingerprint;
use api::ids::{BackupTargetId, SiteId, VmId};
use api::names::{Name, Ref};
use api::sites::{
    KEEP_POINTS_DEFAULT, KEEP_POINTS_MAX, LOCK_HOURS_DEFAULT, LOCK_HOURS_MAX, ProtectionRule,
    RPO_MINUTES_MAX, ReplicaRole, SITE_ADDRESSES_MAX, SITE_VMS_MAX, SITES_MAX, SiteUpdate,
};
use api::users::Secret;

use super::{NewSite, change_replica, exchange, fresh_id, plans, sending, update_vm};
use crate::jobs::backups::restore::in_use;
use crate::jobs::backups::{jobs, reports, targets};
use crate::records::backups::{Access, Job, Notes, TargetRecord, Work};
use crate::records::sites::{ReplicaRecord, RunRecord, SiteAccess, SiteRecord, SiteStorage};
use crate::records::{self, Fault, Outcome, Reason, Refused, State};
use crate::rules::sites::protection_rule;
use crate::transitions::Step;

const CODE_VALID_MS: u64 = 3_600_000;
/// The longest host name, token, passphrase or repository ID, in bytes.
const TEXT_LEN_MAX: usize = 253;

/// Replaces an unpaired site of the same name, which revokes that site's code.
pub(super) fn create(step: &mut Step<'_>, new: &NewSite) -> Result<Outcome, Refused> {
    let spec = &new.spec;
    check_addresses(&spec.local_addresses)?;
    check_range("lock_hours", spec.lock_hours, 0..=LOCK_HOURS_MAX)?;
    let storage = storage(step, new)?;
    let namesake = step.state.sites.paired.named(&spec.name);
    let replaced = namesake.filter(|it| it.peer.is_none()).cloned();
    step.atomically(|step| {
        if let Some(site) = &replaced {
            remove(step, site)?;
        }
        Step::fresh(&step.state.sites.paired, "site", new.site.0, &spec.name).map_err(
            |refused| {
                let hint = "to pair again, first run `lqx site unpair` at both sites";
                Refused::new(refused.code, refused.message, hint)
            },
        )?;
        if step.state.sites.paired.len() >= SITES_MAX {
            return Err(Refused::exhausted(
                format!("the limit of {SITES_MAX} sites has been reached"),
                "unpair a site that is no longer needed",
            ));
        }
        let site = SiteRecord {
            id: new.site,
            name: spec.name.clone(),
            local_addresses: spec.local_addresses.clone(),
            token_hash: new.token_hash.clone(),
            local_token: new.local_token.clone(),
            peer: None,
            is_paused: false,
            storage,
            lost_points: Vec::new(),
            inbound: BackupTargetId(fresh_id(step, new.site)),
            outbound: BackupTargetId(fresh_id(step, new.site)),
            quota: spec.quota.filter(|it| it.0 > 0),
            lock_hours: spec.lock_hours.unwrap_or(LOCK_HOURS_DEFAULT),
            bandwidth_mib_per_second: None,
            rules: Vec::new(),
            asked_revision: 0,
            contact_at: None,
            peer_is_pruning: false,
            peer_level: None,
            outgrown_at: None,
            recovered_at: None,
            booted: BTreeSet::new(),
            condition: None,
            created_at: step.at,
            revision: step.revision,
        };
        let inbound = site.inbound;
        add_target(step, &site, inbound, &new.passphrase, None)?;
        step.state.sites.paired.put(site);
        let work = Work::Scan {
            access: None,
            undelete_days: None,
        };
        jobs::submit(step, Job::new(new.task, new.host, inbound, work)).map(drop)
    })?;
    Ok(Outcome::task(new.site.0, new.task))
}

fn storage(step: &Step<'_>, new: &NewSite) -> Result<SiteStorage, Refused> {
    let state = &*step.state;
    match (&new.spec.host, &new.spec.target) {
        (None, None) => Ok(SiteStorage::Host(state.delegate_of(new.host))),
        (Some(reference), None) => {
            let host = state.host_ref(reference);
            let host = host.ok_or_else(|| Refused::not_found("host", reference))?;
            host.check_not_witness()?;
            Ok(SiteStorage::Host(host.id))
        }
        (None, Some(reference)) => {
            let target = targets::ready(state, reference)?.id;
            match state.site_of_target(target) {
                None => Ok(SiteStorage::Target(target)),
                Some(_) => Err(Refused::not_found("backup target", reference)),
            }
        }
        (Some(_), Some(_)) => Err(Refused::invalid(
            "recovery points are stored on either a host or a backup target",
            "specify only one of `host` and `target`",
        )),
    }
}

fn add_target(
    step: &mut Step<'_>,
    site: &SiteRecord,
    id: BackupTargetId,
    passphrase: &Secret,
    repository: Option<String>,
) -> Result<(), Refused> {
    let direction = if id == site.inbound { "in" } else { "out" };
    let name = format!("site-{direction}-{}", site.id).parse::<Name>();
    let name = name.expect("a short prefix and a UUID form a valid name");
    Step::fresh(&step.state.backups.targets, "backup target", id.0, &name)?;
    // Only a label: hosts find the repository through the site.
    let location = BackupLocation::Nfs {
        server: format!("(site {})", site.name),
        export: String::new(),
    };
    let target = TargetRecord {
        id,
        name,
        access: Access {
            location,
            passphrase: passphrase.clone(),
        },
        repository,
        condition: None,
        notes: Notes::default(),
        upload_mib_per_second: None,
        download_mib_per_second: None,
        ignored_snapshots: 0,
        scanned_at: None,
        pruned_at: None,
        created_at: step.at,
        revision: step.revision,
    };
    step.state.backups.targets.put(target);
    Ok(())
}

/// Removes a new site whose repository could not be created.
pub(super) fn scan_failed(step: &mut Step<'_>, target: BackupTargetId) {
    let site = step.state.site_of_target(target);
    if let Some(site) = site.filter(|it| it.peer.is_none()).cloned() {
        remove_records(step, &site);
    }
}

/// The other site can see these refusals, so they name no local object.
pub(super) fn pair(
    step: &mut Step<'_>,
    id: SiteId,
    peer: &SiteAccess,
    token_hash: &str,
) -> Result<Outcome, Refused> {
    let mut site = get(step.state, id)?;
    if site.peer.is_some() || step.at.0.abs_diff(site.created_at.0) > CODE_VALID_MS {
        return Err(Refused::wrong_phase(
            "the pairing code has expired or has already been used",
            "create a new code with `lqx site pair`",
        ));
    }
    let inbound = step.state.backup_target(site.inbound);
    if inbound.is_none_or(|it| it.repository.is_none()) {
        return Err(Reason::Preparing.refusal(step.state, "the site's repository is not ready yet"));
    }
    let peer = checked_access(peer.clone())?;
    let repository = Some(peer.repository.clone());
    // A duplicate ID would make the jobs of the existing target fail.
    if (step.state.backup_targets()).any(|it| it.repository == repository) {
        return Err(Refused::in_use(
            "the other site's repository is already attached to this cluster",
            "pair two different clusters, with a new code",
        ));
    }
    add_target(step, &site, site.outbound, &peer.passphrase, repository)?;
    token_hash.clone_into(&mut site.token_hash);
    (site.peer, site.revision) = (Some(peer), step.revision);
    step.state.sites.paired.put(site);
    plans::create_default(step, id);
    Ok(Outcome::object(id.0))
}

pub(super) fn update(
    step: &mut Step<'_>,
    id: SiteId,
    update: &SiteUpdate,
) -> Result<Outcome, Refused> {
    let mut site = get(step.state, id)?;
    Refused::if_changed("site", &site.name, update.revision, site.revision)?;
    let bandwidth = update.bandwidth_mib_per_second;
    check_range("bandwidth_mib_per_second", bandwidth, 0..=BANDWIDTH_MAX)?;
    check_range("lock_hours", update.lock_hours, 0..=LOCK_HOURS_MAX)?;
    if let Some(rules) = &update.rules {
        site.rules = checked_rules(step.state, &site, rules)?;
    }
    check_retention(step, &site, update)?;
    if update.addresses.is_some() || update.fingerprint.is_some() {
        let Some(mut peer) = site.peer.take() else {
            return Err(Refused::wrong_phase(
                format!("site `{}` is not paired yet", site.name),
                "use the pairing code at the other site first",
            ));
        };
        peer.addresses = update.addresses.clone().unwrap_or(peer.addresses);
        peer.fingerprint = update.fingerprint.clone().unwrap_or(peer.fingerprint);
        site.peer = Some(checked_access(peer)?);
    }
    let bandwidth = bandwidth.or(site.bandwidth_mib_per_second);
    site.bandwidth_mib_per_second = bandwidth.filter(|it| *it > 0);
    site.quota = update.quota.or(site.quota).filter(|it| it.0 > 0);
    if update.quota.is_some() {
        // Standbys that exceeded the old quota are retried at once.
        let blocked = records::sites::replicas_of(step.state, id).filter(|it| {
            it.condition
                .as_ref()
                .is_some_and(|it| it.code == FaultCode::Exhausted)
        });
        for vm in blocked.map(|it| it.vm).collect::<Vec<_>>() {
            change_replica(step, vm, |it| it.failed_at = None);
        }
    }
    site.lock_hours = update.lock_hours.unwrap_or(site.lock_hours);
    if let Some(is_paused) = update.paused.filter(|it| *it != site.is_paused) {
        exchange::paired(step.state, id)?;
        set_paused(step, &mut site, is_paused);
    }
    site.revision = step.revision;
    step.state.sites.paired.put(site);
    Ok(Outcome::object(id.0))
}

/// Requires the action `destroy` for settings that make either site delete points sooner. `site`
/// has the new rules.
fn check_retention(step: &Step<'_>, site: &SiteRecord, update: &SiteUpdate) -> Result<(), Refused> {
    let state = &*step.state;
    if update.lock_hours.is_some_and(|it| it < site.lock_hours) {
        step.may_destroy("shortening the retention lock")?;
    }
    let keeps_fewer = |it: &ReplicaRecord| {
        let rule = state
            .vm(it.vm)
            .and_then(|vm| protection_rule(state, site, vm));
        it.role == ReplicaRole::Source
            && rule.is_some_and(|rule| {
                rule.keep_points.unwrap_or(KEEP_POINTS_DEFAULT) < it.keep_points
            })
    };
    match update.rules.is_some() && records::sites::replicas_of(state, site.id).any(keeps_fewer) {
        true => step.may_destroy("keeping fewer recovery points"),
        false => Ok(()),
    }
}

/// A paused site counts as unreachable, and stays so until its status has been read again: it may
/// have taken over VMs meanwhile.
fn set_paused(step: &mut Step<'_>, site: &mut SiteRecord, is_paused: bool) {
    let (cause, next) = match is_paused {
        true => ("replication is paused", "run `lqx site resume`"),
        false => (
            "replication is resuming",
            "wait for the other site to answer",
        ),
    };
    let fault = Fault::new(FaultCode::Unavailable, cause, next);
    (site.is_paused, site.condition) = (is_paused, Some(fault.condition(step.at)));
    let sources =
        records::sites::replicas_of(step.state, site.id).filter(|it| sending::sends(it.role));
    for vm in sources.map(|it| it.vm).collect::<Vec<_>>() {
        sending::cancel_job(step, vm);
    }
}

/// The rules with IDs. Clients send back the rules that they have read, so a stored reference to a
/// deleted object is dropped unless its VM may return, whereas a new one is refused.
fn checked_rules(
    state: &State,
    site: &SiteRecord,
    rules: &[ProtectionRule],
) -> Result<Vec<ProtectionRule>, Refused> {
    let is_stored = |reference: &Ref| {
        (site.rules.iter()).any(|it| it.vms.contains(reference) || it.projects.contains(reference))
    };
    let (mut named, mut checked) = (BTreeSet::new(), rules.to_vec());
    for rule in &mut checked {
        let rpo_range = exchange::shortest_rpo(state)..=RPO_MINUTES_MAX;
        check_range("rpo_minutes", rule.rpo_minutes, rpo_range)?;
        check_range("keep_points", rule.keep_points, 1..=KEEP_POINTS_MAX)?;
        for reference in std::mem::take(&mut rule.vms) {
            let vm = match (state.vms.find_anywhere(&reference), is_stored(&reference)) {
                (None, true) => {
                    let may_return = matches!(reference, Ref::Id(id) if state.may_return(id));
                    rule.vms.extend(may_return.then_some(reference));
                    continue;
                }
                (None, false) => return Err(Refused::not_found("VM", reference)),
                (Some(vm), true) => vm,
                (Some(vm), false) => {
                    check_single_site(state, site.id, vm.id, &vm.name)?;
                    vm
                }
            };
            if named.insert(vm.id) {
                rule.vms.push(Ref::Id(vm.id.0));
            }
        }
        for reference in std::mem::take(&mut rule.projects) {
            match state.project_ref(&reference) {
                Some(project) => rule.projects.push(Ref::Id(project.id.0)),
                None if is_stored(&reference) => {}
                None => return Err(Refused::not_found("project", reference)),
            }
        }
    }
    if named.len() > SITE_VMS_MAX {
        return Err(Refused::exhausted(
            format!("at most {SITE_VMS_MAX} VMs can be replicated with one site"),
            "protect fewer VMs",
        ));
    }
    checked.retain(|it| !(it.vms.is_empty() && it.tags.is_empty() && it.projects.is_empty()));
    Ok(checked)
}

fn check_single_site(state: &State, site: SiteId, vm: VmId, name: &Name) -> Result<(), Refused> {
    let elsewhere = state.replica(vm).filter(|it| it.site != site);
    match elsewhere.and_then(|it| state.site(it.site)) {
        None => Ok(()),
        Some(other) => Err(Refused::in_use(
            format!(
                "VM `{name}` is already replicated with site `{}`",
                other.name
            ),
            "a VM can have only one site; unprotect or release it first",
        )),
    }
}

pub(super) fn delete(step: &mut Step<'_>, id: SiteId) -> Result<Outcome, Refused> {
    let site = get(step.state, id)?;
    check_unused(step.state, &site)?;
    if (step.state.backups()).any(|it| it.target == site.inbound && it.stored.is_some()) {
        step.may_destroy(format!("discarding the points from site `{}`", site.name))?;
    }
    step.atomically(|step| remove(step, &site))?;
    Ok(Outcome::object(id.0))
}

fn check_unused(state: &State, site: &SiteRecord) -> Result<(), Refused> {
    let is_active = |run: &RunRecord| run.report.ended_at.is_none() || run.report.needs_cleanup;
    for plan in state.recovery_plans().filter(|it| it.site == site.id) {
        if plan.test.iter().chain(&plan.failover).any(is_active) {
            let name = &plan.spec.name;
            let message = format!("recovery plan `{name}` is running or has test VMs");
            return Err(Reason::PlanActive.refusal(state, message));
        }
    }
    for replica in state.replicas().filter(|it| it.site == site.id) {
        if let Some((problem, hint)) = dependency(state, replica) {
            let name = state.replica_name(replica);
            return Err(match replica.receiving.is_released {
                true => {
                    Reason::Preparing.refusal(state, format!("VM `{name}` is still being released"))
                }
                false if replica.role == ReplicaRole::Source => {
                    Reason::OwnerUnknown.refusal(state, format!("VM `{name}` {problem}"))
                }
                false => Refused::in_use(format!("VM `{name}` {problem}"), hint),
            });
        }
    }
    let what = format!("the repository of site `{}`", site.name);
    if let Some(volume) = state.copy_from_target(site.inbound) {
        return Err(in_use::refusal(&what, volume));
    }
    let restores = |job: &&Job| matches!(job.work, Work::Restore(_) | Work::RestoreDisk(_));
    let mut inbound = state.backup_jobs().filter(|it| it.target == site.inbound);
    if let Some(job) = inbound.find(restores) {
        return Err(Refused::in_use(
            format!("task {} is restoring from {what}", job.task),
            "wait for the task to finish, or cancel the task",
        ));
    }
    let mut stored = state.backups().filter(|it| it.stored.is_some());
    match stored.find(|it| it.target == site.inbound && it.protected) {
        None => Ok(()),
        Some(backup) => Err(Refused::in_use(
            format!("{what} holds the protected backup `{}`", backup.name),
            "restore what you need from it, then run `lqx backup set BACKUP --protected no`",
        )),
    }
}

/// Why a VM still needs its site, and what to do about it.
fn dependency(state: &State, replica: &ReplicaRecord) -> Option<(&'static str, &'static str)> {
    let is_empty = replica.receiving.points.is_empty() && state.vm(replica.vm).is_none();
    match replica.role {
        ReplicaRole::Source => replica.sending.held_since.and(Some((
            "may have been failed over to the other site",
            Reason::OwnerUnknown.hint(),
        ))),
        // The other site can announce VMs at any time, which must not prevent unpairing.
        ReplicaRole::Standby if is_empty => None,
        ReplicaRole::Standby => Some((
            "is a standby of the other site",
            "fail it over, or delete it with `lqx site release`",
        )),
        ReplicaRole::Recovered => Some((
            "was recovered from the other site",
            "make it an ordinary VM with `lqx site release`",
        )),
        ReplicaRole::HandingOver | ReplicaRole::FailedOver | ReplicaRole::Saving => Some((
            "is being or has been failed over to the other site",
            "delete the VM, or keep it with `lqx site release --force`",
        )),
    }
}

/// Can refuse after changing the state.
fn remove(step: &mut Step<'_>, site: &SiteRecord) -> Result<(), Refused> {
    let own = [site.inbound, site.outbound];
    let jobs = (step.state.backup_jobs()).filter(|it| own.contains(&it.target));
    for task in jobs.map(|it| it.task).collect::<Vec<_>>() {
        if reports::cancel(step, task).is_err() {
            let message = format!("task {task} is deleting recovery points");
            return Err(Reason::Preparing.refusal(step.state, message));
        }
    }
    remove_records(step, site);
    Ok(())
}

fn remove_records(step: &mut Step<'_>, site: &SiteRecord) {
    let replicas = step.state.replicas().filter(|it| it.site == site.id);
    for vm in replicas.map(|it| it.vm).collect::<Vec<_>>() {
        step.state.sites.replicas.remove(&vm);
        update_vm(step, vm);
    }
    step.state.sites.parked.retain(|_, it| it.site != site.id);
    let plans = step.state.recovery_plans().filter(|it| it.site == site.id);
    for plan in plans.map(|it| it.id).collect::<Vec<_>>() {
        step.state.sites.plans.remove(plan.0);
    }
    targets::remove(step, site.inbound);
    targets::remove(step, site.outbound);
    step.state.sites.paired.remove(site.id.0);
}

fn get(state: &State, id: SiteId) -> Result<SiteRecord, Refused> {
    (state.site(id).cloned()).ok_or_else(|| Refused::not_found("site", id))
}

/// Validates what the other site has sent. No message repeats a value.
fn checked_access(mut access: SiteAccess) -> Result<SiteAccess, Refused> {
    if !(1..=SITE_ADDRESSES_MAX).contains(&access.addresses.len()) {
        return Err(Refused::invalid(
            format!("a site must have 1 to {SITE_ADDRESSES_MAX} addresses"),
            "specify the addresses of its hosts",
        ));
    }
    check_addresses(&access.addresses)?;
    let hint = "use the fingerprint of the other site's CA";
    access.fingerprint = (access.fingerprint.parse::<Fingerprint>())
        .map_err(|error| Refused::invalid(error.to_string(), hint))?
        .to_string();
    for (field, text) in [
        ("token", &access.token.0),
        ("repository", &access.repository),
        ("passphrase", &access.passphrase.0),
    ] {
        let is_printable = text.bytes().all(|it| matches!(it, b' '..=b'~'));
        if !is_printable || !(1..=TEXT_LEN_MAX).contains(&text.len()) {
            return Err(Refused::invalid(
                format!("`{field}` must have 1 to {TEXT_LEN_MAX} printable ASCII characters"),
                "repeat the pairing with a new code",
            ));
        }
    }
    Ok(access)
}

fn check_addresses(addresses: &[String]) -> Result<(), Refused> {
    let is_valid = |address: &String| {
        let (host, port) = address.rsplit_once(':').unwrap_or_default();
        let is_name = (host.bytes()).all(|it| it.is_ascii_alphanumeric() || b".-_".contains(&it));
        (1..=TEXT_LEN_MAX).contains(&host.len())
            && (is_name || address.parse::<SocketAddr>().is_ok())
            && !port.starts_with(['+', '0'])
            && port.parse::<NonZeroU16>().is_ok()
    };
    match addresses.iter().position(|it| !is_valid(it)) {
        None => Ok(()),
        Some(index) => Err(Refused::invalid(
            format!("address {} does not have the form HOST:PORT", index + 1),
            "use an address such as `dr.example.org:443` or `[2001:db8::7]:443`",
        )),
    }
}

fn check_range(field: &str, value: Option<u32>, range: RangeInclusive<u32>) -> Result<(), Refused> {
    if value.is_none_or(|it| range.contains(&it)) {
        return Ok(());
    }
    Err(Refused::invalid(
        format!("`{field}` must be {} to {}", range.start(), range.end()),
        "choose a value in this range",
    ))
}
