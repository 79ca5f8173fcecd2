//! Restores a backup, in place or as a new VM.
//!
//! ```text
//!   request ─► new volumes are allocated ─► filled ──commit──► firmware state is written ─► done
//!                        └────────────────────┴─► failure: the new volumes are deleted
//! ```
//! The new volumes stay in the phase `Creating` until the commit, which gives the VM its disks and
//! hardware in one log entry. That entry also carries the UEFI variables and TPM state, so that the
//! last step can be repeated without the repository. A new VM exists without disks from the
//! request on, which reserves its name and addresses. The VM cannot start until the job has ended.
//!
//! An instant restore skips the filling: its commit starts an on-demand copy of each disk.

pub(crate) mod attachments;
pub(crate) mod boot_tests;
pub(crate) mod disks;
mod folders;
mod identity;
pub(crate) mod in_use;
mod lineage;
pub(crate) mod registration;
mod settings;
pub(crate) mod standby;
mod storage;
pub(crate) mod undo;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};

use api::backups::VmRestore;
use api::ids::{BackupId, HostId, PoolId, TaskId, VmId, VolumeId};
use api::names::Ref;
use api::vms::{VmCreate, VmPhase};
use api::volumes::{VolumeCreate, VolumePhase};
use serde::{Deserialize, Serialize};

use super::{Seeds, catalog, contents, free_name, jobs, references, reports};
use crate::records::backups::{Contents, Job, PackedFirmware, Restore, Work};
use crate::records::volumes::on_demand::{OnDemand, Origin};
use crate::records::{Fault, Feature, Outcome, Refused, Report, State, VmRecord, VolumeRecord};
use crate::rules::affinity::Burden;
use crate::rules::backups::is_idle;
use crate::rules::conflicts::Operation;
use crate::rules::space::Need;
use crate::rules::vms::spec::{inherit_security, nics_of};
use crate::rules::{can, placement};
use crate::transitions::networks::addresses;
use crate::transitions::templates::{config, disk_name};
use crate::transitions::vms::adoption::{Source, adopt};
use crate::transitions::vms::{life, snapshots, spec};
use crate::transitions::{Step, pools, volumes};

/// The fresh IDs and addresses of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct RestoreIds {
    /// The restore's task.
    pub task: TaskId,
    /// The ID of a new VM.
    pub vm: VmId,
    /// A volume and its task for each disk, and then for each shared folder that is restored.
    pub volumes: Vec<(VolumeId, TaskId)>,
    /// A random unicast MAC address for each NIC.
    pub macs: Vec<String>,
}

pub(super) fn request(
    step: &mut Step<'_>,
    id: BackupId,
    ids: &RestoreIds,
    near: HostId,
    request: &VmRestore,
    groups: &BTreeMap<String, Ref>,
) -> Result<Outcome, Refused> {
    let (backup, stored) = catalog::readable(step.state, id)?;
    let (state, project, mut contents) = (&*step.state, step.project, stored.contents.clone());
    contents.vm = backup.vm;
    identity::check(state, (backup, &contents), ids.vm, request)?;
    if !groups.is_empty() && request.settings.nics.is_some() {
        let message = "specify either `security_groups` or `settings.nics`";
        return Err(Refused::invalid(message, "change the request"));
    }
    if request.settings.folders.is_some() {
        contents.folders.clear();
    }
    contents.config = references::resolve(state, project, &contents, &request.networks, groups)?;
    let original = state.vm(contents.vm).filter(|_| request.in_place);
    if let Some(vm) = original {
        Source::Backup.keep_nic_settings(&mut contents.config, vm);
        if state.has(Feature::KeptFirewalls) {
            settings::keep_security(state, &mut contents.config, vm, &stored.contents, groups);
        }
    }
    let mut config = settings::for_request(state, &contents, &backup.renamed_networks, request)?;
    if let Some(vm) = original {
        if request.delete_replaced {
            can::delete_data(state, vm)?;
        }
        if let Some(nics) = &request.settings.nics {
            config.nics = nics_of(state, vm, nics);
        }
    } else if request.settings.nics.is_some() {
        inherit_security(state, &mut config.nics, &contents.config.nics);
    }
    if state.has(Feature::Adoption) {
        settings::check_groups(state, &config)?;
    }
    if !request.in_place {
        let owner = (ids.vm, project, step.restrictions);
        settings::reconnect(state, owner, &contents, request, &mut config);
    }
    let are_same_disks =
        (request.in_place || request.keep_identity) && state.has(Feature::Adoption);
    begin(
        step,
        id,
        ids,
        near,
        request,
        (contents, config),
        are_same_disks,
    )
}

/// Creates the volumes and the job. `config` is a result of
/// [`crate::jobs::backups::restore::settings::for_request`]. With `are_same_disks`, the volumes
/// inherit the names and identities of the backup's disks.
fn begin(
    step: &mut Step<'_>,
    id: BackupId,
    ids: &RestoreIds,
    near: HostId,
    request: &VmRestore,
    (contents, mut config): (Contents, VmCreate),
    are_same_disks: bool,
) -> Result<Outcome, Refused> {
    let target = catalog::readable(step.state, id)?.0.target;
    disks::check_destination(request.pool.as_ref(), request.local)?;
    let mut outcome = Outcome::default();
    step.atomically(|step| {
        let (mut vm, needs) = match request.in_place {
            true => (original(step.state, &contents)?, Vec::new()),
            false => create_vm(step, ids, near, request, (&contents, &config))?,
        };
        if are_same_disks && !request.in_place {
            let conflict = addresses::reclaim(step.state, vm.id, &contents).pop();
            let has_same_networks = request.networks.is_empty() && request.settings.nics.is_none();
            if let Some(conflict) = conflict.filter(|_| has_same_networks) {
                let hint = "free the address, or accept a new one with `--map NETWORK=NETWORK`";
                return Err(Refused::new(api::ErrorCode::Exists, conflict, hint));
            }
        }
        let replaces = counterparts(step.state, &vm, &contents);
        let pools: Vec<_> = match request.in_place {
            true => storage::in_place(step.state, &vm, &contents, &replaces, request),
            false => needs.into_iter().map(|(pool, _)| pool).collect(),
        };
        let volumes = create_volumes(step, &vm, &contents, &pools, request, ids, are_same_disks)?;
        for (disk, volume) in config.disks.iter_mut().zip(&volumes) {
            disk.volume = Ref::Id(volume.0);
        }
        let folder_ids = &ids.volumes[contents.disks.len()..];
        let folders = folders::create(step, &vm, &contents.folders, folder_ids)?;
        let mut equipped = vm.clone();
        (equipped.folders).extend(folders.iter().filter(|_| !request.in_place).cloned());
        let planned = adopt(step, &equipped, &config, Source::Backup, &ids.macs)?;
        step.restrictions
            .check_vm(step.state, Some(&vm), &planned)?;
        let keeps_identity = request.in_place || request.keep_identity;
        let mut config = contents::settings(&planned);
        (config.ovf_environment).clone_from(&request.settings.ovf_environment);
        let restore = Restore {
            undo: undo::begin(step, &mut vm, request, ids.task)?,
            uses_trash: undo::uses_trash(step, &vm, request, &replaces)?,
            backup: id,
            vm: vm.id,
            volumes,
            folders,
            firmware: None,
            is_instant: request.instant,
            is_standby: false,
            is_new: !request.in_place,
            config,
            instance_id: contents.instance_id.clone().filter(|_| keeps_identity),
            nic_names: match keeps_identity {
                true => contents.guest_nic_names(step.state.level()),
                false => Default::default(),
            },
            allocated: BTreeSet::new(),
            replaces,
            delete_replaced: request.delete_replaced,
        };
        let work = Work::Restore(Box::new(restore));
        outcome = jobs::submit(step, Job::new(ids.task, vm.host, target, work))?;
        step.put_vm(vm);
        Ok(())
    })?;
    Ok(outcome)
}

/// The VM that a restore in place changes.
fn original(state: &State, contents: &Contents) -> Result<VmRecord, Refused> {
    let vm = state.vm(contents.vm).ok_or_else(|| {
        Refused::new(
            api::ErrorCode::NotFound,
            format!("the original VM `{}` does not exist", contents.config.name),
            "restore the backup as a new VM, with `--name NAME` instead of `--in-place`",
        )
    })?;
    snapshots::undo::not_expiring(state, vm)?;
    state.permits(Operation::RestoreInPlace, vm)?;
    // A scheduled backup that has not started waits for the restore.
    let yields = |job: &Job| {
        let entry = state.backup(BackupId(job.subject().1));
        !job.started && entry.is_some_and(|it| it.schedule.is_some())
    };
    let mut backups = (state.backup_jobs()).filter(|it| it.backs_up() == Some(vm.id));
    if !(state.has(Feature::BackupBacklog) && backups.all(yields)) {
        state.permits(Operation::BeginRestore, vm)?;
    }
    Ok(vm.clone())
}

/// The pool of each disk, and the space that the disk needs there.
type Needs = Vec<(Option<PoolId>, Need)>;

/// Places and creates a VM without disks, where its volumes fit.
fn create_vm(
    step: &mut Step<'_>,
    ids: &RestoreIds,
    near: HostId,
    request: &VmRestore,
    (contents, config): (&Contents, &VmCreate),
) -> Result<(VmRecord, Needs), Refused> {
    let state = &*step.state;
    Step::fresh(&state.vms, "VM", ids.vm.0, &config.name)?;
    let chosen = request.pool.as_ref().map(|pool| pools::open(state, pool));
    let chosen = chosen.transpose()?.map(|pool| pool.id);
    let needs = storage::for_new_vm(state, contents, request, chosen);
    let mut diskless = config::without_boot_order(config);
    diskless.disks.clear();
    let vm = placement::place(state, request.host.as_ref(), near, |host| {
        let pools = needs.iter().map(|(pool, _)| *pool).chain([chosen]);
        for pool in pools.filter_map(|pool| state.pool(pool?)) {
            pool.ready_on(state, host.id)?;
        }
        let folders = (contents.folders.iter()).map(|it| (None, Need::volume(it.size)));
        state.check_space(host.id, needs.iter().copied().chain(folders))?;
        let vm = spec::record(step, ids.vm, host, &diskless, &ids.macs)?;
        let wishes = state.wishes_against(&vm, host)?;
        Ok((Burden::of_vm(&vm, wishes, 0), vm))
    })?;
    step.put_vm(vm.clone());
    Ok((vm, needs))
}

/// The volume that each disk of a backup replaces.
fn counterparts(state: &State, vm: &VmRecord, contents: &Contents) -> Vec<Option<VolumeId>> {
    match state.has(Feature::Adoption) {
        true => lineage::pair(state, vm, contents),
        false => namesakes(state, vm, contents),
    }
}

/// The VM's volume with the ID, or else the name, of each disk of a backup.
fn namesakes(state: &State, vm: &VmRecord, contents: &Contents) -> Vec<Option<VolumeId>> {
    let attached = || vm.disks.iter().filter_map(|disk| state.volume(disk.volume));
    let mut taken = BTreeSet::new();
    let found = contents.disks.iter().map(|disk| {
        let by_id = attached().find(|volume| volume.id == disk.volume);
        let volume = by_id.or_else(|| attached().find(|volume| volume.name == disk.name))?;
        taken.insert(volume.id).then_some(volume.id)
    });
    found.collect()
}

fn create_volumes(
    step: &mut Step<'_>,
    vm: &VmRecord,
    contents: &Contents,
    pools: &[Option<PoolId>],
    request: &VmRestore,
    ids: &RestoreIds,
    are_same_disks: bool,
) -> Result<Vec<VolumeId>, Refused> {
    if ids.volumes.len() != contents.disks.len() + contents.folders.len() {
        return Err(Refused::wrong_phase(
            "the backup changed during the request",
            "retry the request",
        ));
    }
    let (paired, named) = (
        counterparts(step.state, vm, contents),
        namesakes(step.state, vm, contents),
    );
    let disks = contents.disks.iter().zip(pools).zip(&ids.volumes);
    for (index, ((disk, pool), (id, task))) in disks.enumerate() {
        // An uncertain match is enough to keep a disk encrypted.
        let replaced = paired[index].or(named[index]);
        // The volumes of a VM that was deleted a moment ago still have their names.
        let holder = step
            .state
            .volumes
            .named(&disk.name)
            .filter(|_| are_same_disks);
        if let Some(mut old) = holder
            .filter(|it| it.phase == VolumePhase::Deleting)
            .cloned()
        {
            old.name = free_name(&old.name, "deleted", &step.state.volumes);
            step.put_volume(old);
        }
        let taken = &step.state.volumes;
        let name = match (are_same_disks, taken.named(&disk.name)) {
            (true, None) => disk.name.clone(),
            (true, Some(_)) => free_name(&disk.name, "restored", taken),
            (false, _) => disk_name(&vm.name, taken),
        };
        let volume = VolumeCreate {
            host: Some(Ref::Id(vm.host.0)),
            pool: (request.pool.clone()).or(pool.map(|pool| Ref::Id(pool.0))),
            encrypted: step.state.restores_encrypted(disk)?
                || replaced.is_some_and(|id| step.state.is_encrypted(id)),
            ..VolumeCreate::empty(name, disk.size)
        };
        volumes::create(step, *id, *task, vm.host, &volume)?;
        if are_same_disks {
            let lineage = contents.lineage(index);
            step.put_volume(VolumeRecord {
                lineage,
                ..volumes::get(step, *id)?
            });
        }
    }
    Ok(ids.volumes.iter().map(|(id, _)| *id).collect())
}

/// Handles a report on a volume that a restore is to fill. Returns false for any other volume.
pub(crate) fn volume_observed(step: &mut Step<'_>, volume: &VolumeRecord, report: &Report) -> bool {
    if disks::volume_observed(step, volume, report) {
        return true;
    }
    let fills = |job: &&Job| {
        job.restore()
            .is_some_and(|it| it.volumes.contains(&volume.id))
    };
    let job = step.state.backup_jobs().find(fills).cloned();
    let Some(mut job) = job.filter(|_| volume.phase == VolumePhase::Creating) else {
        return false;
    };
    match (report, &mut job.work) {
        (Report::Ready, Work::Restore(restore)) => {
            restore.allocated.insert(volume.id);
            step.state.backups.jobs.insert(job.task, job);
            let mut volume = volume.clone();
            if let Some(task) = volume.task.take() {
                step.task_succeeded(task);
            }
            step.put_volume(volume);
        }
        (Report::Failed(fault), _) => reports::fail(step, &job, fault),
        (Report::Ready | Report::Progress(_), _) => {}
    }
    true
}

/// Gives the VM the restored disks and hardware. May fail after changing the state.
pub(super) fn commit(
    step: &mut Step<'_>,
    job: &Job,
    seeds: &Seeds,
    firmware: &PackedFirmware,
) -> Result<(), Refused> {
    let Some(plan) = job.restore().filter(|plan| plan.firmware.is_none()) else {
        return Ok(());
    };
    // The job's own reservations must not refuse the change.
    step.state.backups.jobs.remove(&job.task);
    let mut vm = life::get(step, plan.vm)?;
    match plan.is_standby {
        true => step.state.permits(Operation::Update, &vm)?,
        false => step.state.permits(Operation::RestoreInPlace, &vm)?,
    }
    folders::commit(step, plan, &mut vm)?;
    let mut config = plan.config.clone();
    config.ovf_environment = config.ovf_environment.or(seeds.ovf_environment.clone());
    if let Some(cloud_init) = &mut config.cloud_init {
        cloud_init.ssh_keys.clone_from(&seeds.ssh_keys);
        cloud_init.user_data.clone_from(&seeds.user_data);
    }
    let mut vm = adopt(step, &vm, &config, Source::Backup, &[])?;
    if let Some(guestinfo) = &seeds.guestinfo {
        vm.tools.replace(guestinfo);
    }
    if let Some(cloud_init) = &mut vm.cloud_init {
        cloud_init.instance_id.clone_from(&plan.instance_id);
        cloud_init.nic_names = plan.nic_names.kept_for(&vm.nics);
    }
    vm.snapshots.reverts += 1;
    vm.snapshots.current.take_if(|_| !plan.is_standby);
    vm.files_location = None;
    match plan.is_standby {
        true => standby::commit(step, plan, vm)?,
        false => replace_volumes(step, plan, vm)?,
    }
    identity::commit(step, plan)?;
    let work = Work::Restore(Box::new(Restore {
        firmware: Some(firmware.clone()),
        ..plan.clone()
    }));
    let job = Job {
        work,
        ..job.clone()
    };
    step.state.backups.jobs.insert(job.task, job);
    Ok(())
}

/// Stores the restored VM, whose new volumes take the names of those that they replace.
fn replace_volumes(step: &mut Step<'_>, plan: &Restore, vm: VmRecord) -> Result<(), Refused> {
    step.put_vm(vm);
    let stored = (step.state.backup(plan.backup)).and_then(|it| it.stored.as_ref());
    if let Some(recorded) = stored.map(|it| it.contents.assignments()) {
        addresses::restore(step.state, plan.vm, &recorded);
    }
    for (disk, (id, replaced)) in (0..).zip(plan.volumes.iter().zip(&plan.replaces)) {
        let mut volume = volumes::get(step, *id)?;
        volume.phase = VolumePhase::Ready;
        // The copy of an independent volume is independent too.
        volume.created_for = match plan.is_new {
            true => step.state.volume_owner(plan.vm),
            false => replaced.and_then(|id| step.state.volume(id)?.created_for),
        };
        if plan.is_instant {
            let backup = plan.backup;
            volume.on_demand = Some(OnDemand::new(plan.vm, Origin::Backup { backup, disk }));
        }
        let detached = |id| match step.state.retainer(id) {
            Some(_) => step.state.volume(id).cloned(),
            None => unused(step.state, id),
        };
        if let Some(mut old) = replaced.and_then(detached) {
            let name = free_name(&old.name, "replaced", &step.state.volumes);
            volume.name = std::mem::replace(&mut old.name, name);
            step.put_volume(old);
        }
        step.put_volume(volume);
    }
    Ok(())
}

/// A volume that no VM has and no operation is using.
fn unused(state: &State, id: VolumeId) -> Option<VolumeRecord> {
    let volume = state.volume(id)?;
    (is_idle(state, volume) && !state.usage.volumes.contains_key(&id)).then(|| volume.clone())
}

pub(super) fn finish(step: &mut Step<'_>, plan: &Restore) {
    let replaced = plan.replaces.iter().flatten();
    // The protection can have been turned on since the request.
    let is_protected = (step.state.vm(plan.vm)).is_some_and(|it| it.deletion_protection);
    for id in replaced.filter(|_| plan.delete_replaced && !is_protected) {
        if plan.uses_trash {
            undo::trash_replaced(step, *id);
        } else if let Some(mut volume) = unused(step.state, *id) {
            step.note_deletion(id.0, "a restore has replaced it");
            volume.phase = VolumePhase::Deleting;
            step.put_volume(volume);
        }
    }
    if let Some(mut vm) = step.state.vm(plan.vm).cloned() {
        snapshots::undo::completed(step, &mut vm, plan.undo.as_ref());
        step.put_vm(vm);
    }
}

/// Deletes the volumes and the new VM of a restore that was not committed.
pub(super) fn roll_back(step: &mut Step<'_>, plan: &Restore, fault: &Fault) {
    undo::roll_back(step, plan, fault);
    if let Some(vm) = step.state.vm(plan.vm).cloned() {
        let is_untouched = vm.phase == VmPhase::Stopped && vm.generation == 0;
        match plan.is_new && is_untouched && vm.tasks.is_empty() {
            true => step.remove_vm(vm.id),
            false => step.put_vm(vm),
        }
    }
    for mut volume in unfinished_volumes(step, plan, fault) {
        // Frees the name for another attempt.
        let project = step.state.volumes.project(volume.id.0);
        volume.name = step.within(project, |step| {
            free_name(&volume.name, "incomplete", &step.state.volumes)
        });
        volume.phase = VolumePhase::Deleting;
        step.put_volume(volume);
    }
}

/// Marks the volumes of a restore as failed, and leaves their data alone.
pub(super) fn abandon(step: &mut Step<'_>, plan: &Restore, fault: &Fault) {
    for mut volume in unfinished_volumes(step, plan, fault) {
        volume.phase = VolumePhase::Failed;
        volume.condition = Some(fault.condition(step.at));
        step.put_volume(volume);
    }
}

/// Fails the tasks of the new volumes, and returns the volumes for the caller to store.
fn unfinished_volumes(step: &mut Step<'_>, plan: &Restore, fault: &Fault) -> Vec<VolumeRecord> {
    let volumes = plan.volumes.iter().filter_map(|id| step.state.volume(*id));
    let mut volumes: Vec<_> = volumes.cloned().collect();
    for task in volumes.iter_mut().filter_map(|volume| volume.task.take()) {
        step.task_failed(task, fault.error());
    }
    volumes
}
