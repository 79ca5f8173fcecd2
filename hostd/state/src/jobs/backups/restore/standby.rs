//! Restores recovery points: onto the volumes of a standby VM, or as a separate VM for a test.
//!
//! A standby's job lists only the volumes that it creates, so a failure cannot delete the others.
//! Its commit starts a [refresh](refresh) of all disks in one log entry. Callers
//! set the scope to the VM's project.

use std::collections::BTreeSet;

use api::backups::VmRestore;
use api::ids::{BackupId, HostId, PoolId, VmId, VolumeId};
use api::names::{Name, Ref};
use api::pools::PoolFeature;
use api::units::Mib;
use api::vms::{NicSpec, VmCreate, VmUpdate};
use api::volumes::{VolumeCreate, VolumePhase};

use super::{boot_tests, disks, lineage, settings};
use crate::jobs::backups::{RestoreIds, catalog, contents, free_name, jobs};
use crate::jobs::sites::substitutions::Kept;
use crate::jobs::sites::{self, findings, following, newer_settings};
use crate::records::backups::{Contents, Job, Restore, Work};
use crate::records::volumes::on_demand::BackupDisk;
use crate::records::{Feature, HostRecord, Reason, Refused, State, VmRecord, VolumeRecord};
use crate::rules::conflicts::Operation;
use crate::rules::space::Need;
use crate::rules::{legacy, placement};
use crate::transitions::Step;
use crate::transitions::templates::config::without_boot_order;
use crate::transitions::templates::disk_name;
use crate::transitions::vms::adoption::{Source, adopt};
use crate::transitions::vms::{life, snapshots, spec};
use crate::transitions::volumes::{self, refresh};

/// Queues the job that brings the VM `ids.vm` to a point, and creates that VM if it does not exist.
/// `pools` has the pool for a new volume of each disk. May fail after changing the state.
pub(crate) fn request(
    step: &mut Step<'_>,
    point: BackupId,
    ids: &RestoreIds,
    pools: &[Option<PoolId>],
) -> Result<(), Refused> {
    let (backup, stored) = catalog::readable(step.state, point)?;
    let (target, contents) = (backup.target, stored.contents.clone());
    let mut config = standby_settings(step.state, ids.vm, &contents)?;
    let is_new = step.state.vm(ids.vm).is_none();
    if is_new {
        let vm = place(step, ids.vm, &contents, &config, pools)?;
        step.put_vm(vm);
    }
    let vm = life::get(step, ids.vm)?;
    step.state.permits(Operation::Refresh, &vm)?;
    let mut created = Vec::new();
    let (paired, similar) = (
        counterparts(step.state, &vm, &contents),
        models(step.state, &vm, &contents),
    );
    let slots = (config.disks.iter_mut().zip(&contents.disks)).zip(pools.iter().zip(&ids.volumes));
    for (index, ((spec, disk), (pool, (id, task)))) in slots.enumerate() {
        let old = paired[index].and_then(|id| step.state.volume(id));
        let was_encrypted = similar[index].is_some_and(|id| step.state.is_encrypted(id));
        let encrypted = was_encrypted || step.state.restores_encrypted(disk)?;
        let old = old.filter(|_| encrypted == was_encrypted);
        if let Some(old) = old.filter(|it| is_reusable(step.state, it, disk.size)) {
            refresh::check(step.state, vm.id, old.id, disk_of(point, index))?;
            spec.volume = Ref::Id(old.id.0);
            continue;
        }
        let volume = VolumeCreate {
            host: Some(Ref::Id(vm.host.0)),
            pool: pool.map(|it| Ref::Id(it.0)),
            for_vm: Some(Ref::Id(vm.id.0)),
            encrypted,
            ..VolumeCreate::empty(disk_name(&vm.name, &step.state.volumes), disk.size)
        };
        volumes::create(step, *id, *task, vm.host, &volume)?;
        spec.volume = Ref::Id(id.0);
        created.push(*id);
    }
    let planned = adopt(step, &vm, &config, Source::Backup, &[])?;
    snapshots::keep_disks(step.state, &planned)?;
    let work = Work::Restore(Box::new(Restore {
        backup: point,
        vm: vm.id,
        volumes: created,
        folders: Vec::new(),
        firmware: None,
        is_instant: true,
        is_standby: true,
        is_new,
        config: contents::settings(&planned),
        nic_names: contents.guest_nic_names(step.state.level()),
        instance_id: contents.instance_id,
        allocated: BTreeSet::new(),
        replaces: Vec::new(),
        delete_replaced: false,
        uses_trash: false,
        undo: None,
    }));
    jobs::submit(step, Job::new(ids.task, vm.host, target, work)).map(drop)
}

/// The volume that each disk of a point may overwrite.
pub(crate) fn counterparts(
    state: &State,
    vm: &VmRecord,
    point: &Contents,
) -> Vec<Option<VolumeId>> {
    match state.has(Feature::Adoption) {
        true => lineage::pair(state, vm, point),
        false => legacy::pair_by_position(vm, point.disks.len()),
    }
}

/// The volume whose pool and encryption each disk of a point gets. After a failover by 0.4.0, the
/// position is the only hint.
pub(crate) fn models(state: &State, vm: &VmRecord, point: &Contents) -> Vec<Option<VolumeId>> {
    let mut models = counterparts(state, vm, point);
    if is_uncertain(state, vm.id, point) {
        for (model, disk) in models.iter_mut().zip(&vm.disks) {
            model.get_or_insert(disk.volume);
        }
    }
    models
}

fn is_uncertain(state: &State, vm: VmId, point: &Contents) -> bool {
    point.references.is_none() || Kept::of(state, vm, point) == Kept::All
}

/// Stores `vm`, which has the point's hardware, and refreshes its disks.
pub(super) fn commit(step: &mut Step<'_>, plan: &Restore, vm: VmRecord) -> Result<(), Refused> {
    sites::standby::begin_overwrite(step, vm.id)?;
    snapshots::keep_disks(step.state, &vm)?;
    let is_placeholder = (step.state.replica(vm.id)).is_some_and(|it| it.receiving.is_placeholder);
    let old = life::get(step, vm.id)?;
    for id in &plan.volumes {
        let mut volume = volumes::get(step, *id)?;
        volume.phase = VolumePhase::Ready;
        step.put_volume(volume);
    }
    step.put_vm(vm.clone());
    for id in old.disks.iter().map(|disk| disk.volume) {
        if step.state.usage.volumes.contains_key(&id) && step.state.retainer(id).is_none() {
            continue;
        }
        refresh::forget(step, id);
        // A partly refreshed volume is unreadable without its VM.
        let is_incomplete = (step.state.volume(id)).is_some_and(|it| it.on_demand.is_some());
        if (is_placeholder || is_incomplete) && !disks::discard(step, id) {
            return Err(Reason::Preparing.refusal(
                step.state,
                format!("a volume that VM `{}` no longer needs is busy", vm.name),
            ));
        }
    }
    if step.state.has(Feature::Adoption) {
        identify(step, plan, &old, &vm)?;
    }
    retarget(step, &vm, plan.backup)
}

/// Gives the volumes the identities and names of the point's disks.
fn identify(
    step: &mut Step<'_>,
    plan: &Restore,
    old: &VmRecord,
    vm: &VmRecord,
) -> Result<(), Refused> {
    let point = catalog::readable(step.state, plan.backup)?
        .1
        .contents
        .clone();
    for (index, disk) in vm.disks.iter().enumerate() {
        let mut volume = volumes::get(step, disk.volume)?;
        let lineage = point.lineage(index).filter(|it| *it != volume.id);
        if std::mem::replace(&mut volume.lineage, lineage) != lineage {
            step.put_volume(volume);
        }
    }
    let mut detached = Vec::new();
    for id in old.disks.iter().map(|it| it.volume) {
        let is_unused = !step.state.usage.volumes.contains_key(&id);
        let Some(volume) = step.state.volume(id).filter(|_| is_unused) else {
            continue;
        };
        let (mut name, is_kept) = (volume.name.clone(), volume.phase != VolumePhase::Deleting);
        if point.disks.iter().any(|it| it.name == name) {
            name = free_name(&name, "replaced", &step.state.volumes);
            following::rename_volume(step, id, &name);
        }
        detached.extend(is_kept.then(|| format!("`{name}`")));
    }
    following::names(step, vm.id, &point, &plan.volumes);
    if !detached.is_empty() && is_uncertain(step.state, vm.id, &point) {
        let text = format!(
            "has new volumes, because 0.4.0 does not identify disks; its former volumes were \
             detached unchanged: {}",
            detached.join(", ")
        );
        findings::ask_for_review(step, vm.id, text);
    }
    Ok(())
}

/// Gives a standby that is at `point` the settings that a plan has `mapped`, and
/// returns the VM for the caller to store. Changes nothing if it refuses.
pub(crate) fn connect(
    step: &mut Step<'_>,
    id: VmId,
    point: BackupId,
    mapped: &VmCreate,
    source: Source,
) -> Result<VmRecord, Refused> {
    let old = life::get(step, id)?;
    let contents = mapped_contents(step.state, point, mapped)?;
    let request = as_vm(old.name.clone(), VmUpdate::default());
    let mut config = settings::for_request(step.state, &contents, &[], &request)?;
    config.disks = contents::settings(&old).disks;
    source.keep_nic_settings(&mut config, &old);
    if source == Source::Failover {
        config.resource_pool.clone_from(&mapped.resource_pool);
        config.start_after.clone_from(&mapped.start_after);
    }
    // The catalog omits the seeds, which the standby's restore has read from the repository.
    config.ovf_environment.clone_from(&old.ovf_environment);
    if let Some((new, own)) = config.cloud_init.as_mut().zip(old.cloud_init_record()) {
        new.ssh_keys.clone_from(&own.config.ssh_keys);
        new.user_data.clone_from(&own.config.user_data);
    }
    let mut vm = adopt(step, &old, &config, source, &[])?;
    if let Some(cloud_init) = &mut vm.cloud_init {
        cloud_init.nic_names = (contents.guest_nic_names(step.state.level())).kept_for(&vm.nics);
        cloud_init.instance_id = contents.instance_id;
    }
    Ok(vm)
}

/// Queues an instant restore of a point as a test VM that is named after `standby`.
pub(crate) fn copy(
    step: &mut Step<'_>,
    (point, config): (BackupId, &VmCreate),
    ids: &RestoreIds,
    standby: &Name,
    pools: &[Option<PoolId>],
    host: Option<HostId>,
) -> Result<(), Refused> {
    let state = &*step.state;
    let mut contents = mapped_contents(state, point, config)?;
    (contents.config.uuid, contents.references) = (None, None);
    contents.config.serial.clear();
    contents.config.backing = Default::default();
    let is_taken = |mac: &str| state.usage.macs.contains_key(&mac.to_ascii_lowercase());
    for nic in &mut contents.config.nics {
        nic.mac.take_if(|mac| is_taken(mac.as_str()));
    }
    for (disk, pool) in contents.disks.iter_mut().zip(pools) {
        disk.pool = *pool;
    }
    let mut policies = boot_tests::test_policies();
    policies.notes = Some(format!(
        "Recovery test of VM {standby}. This VM is deleted when the test is cleaned up."
    ));
    let mut request = as_vm(free_name(standby, "test", &state.vms), policies);
    request.host = host.map(|it| Ref::Id(it.0));
    let config = settings::for_request(state, &contents, &[], &request)?;
    let near = state.compute_hosts().next().ok_or_else(no_host)?.id;
    super::begin(step, point, ids, near, &request, (contents, config), false).map(drop)
}

fn as_vm(name: Name, settings: VmUpdate) -> VmRestore {
    let mut request = VmRestore::default();
    (request.name, request.settings) = (Some(name), settings);
    (request.keep_identity, request.instant) = (true, true);
    request
}

/// A point's contents with the settings that a recovery plan has mapped.
fn mapped_contents(state: &State, point: BackupId, config: &VmCreate) -> Result<Contents, Refused> {
    let addresses = |config: &VmCreate| {
        let seed = config.cloud_init.as_ref()?;
        let mut interfaces = seed.interfaces.clone();
        interfaces.resize_with(config.nics.len(), Default::default);
        Some((interfaces, seed.dns_servers.clone()))
    };
    let mut contents = catalog::readable(state, point)?.1.contents.clone();
    // cloud-init applies other addresses only to a new instance.
    if addresses(config) != addresses(&contents.config) {
        contents.instance_id = None;
    }
    contents.config = config.clone();
    Ok(contents)
}

/// A point's settings with the standby's own NICs and addresses, if it has any, and without the
/// settings that would affect other VMs.
fn standby_settings(state: &State, vm: VmId, contents: &Contents) -> Result<VmCreate, Refused> {
    let (own, name) = (state.vm(vm).map(contents::settings), &contents.config.name);
    let name = match &own {
        Some(own) => own.name.clone(),
        None if state.vms.named(name).is_none() => name.clone(),
        None => free_name(name, "standby", &state.vms),
    };
    let nics: Vec<NicSpec> = own.iter().flat_map(|it| &it.nics).cloned().collect();
    let mut overrides = boot_tests::test_policies();
    overrides.nics = Some(nics);
    let mut config = settings::for_request(state, contents, &[], &as_vm(name, overrides))?;
    config.backing = Default::default();
    if let Some(vm) = state.vm(vm) {
        newer_settings::keep_own(state, vm, contents, &mut config);
    }
    Kept::of(state, vm, contents).keep_discs(state.vm(vm), &mut config);
    if let Some(cloud_init) = &mut config.cloud_init {
        let own = own
            .filter(|it| !it.nics.is_empty())
            .and_then(|it| it.cloud_init);
        if let Some(own) = &own {
            cloud_init.dns_servers.clone_from(&own.dns_servers);
        }
        cloud_init.interfaces = own.map(|it| it.interfaces).unwrap_or_default();
    }
    Ok(config)
}

/// A standby without disks, on the host with the most free memory after a failover. Ordinary
/// placement ignores stopped VMs, and would bind all standbys on local storage to one host.
fn place(
    step: &Step<'_>,
    id: VmId,
    contents: &Contents,
    config: &VmCreate,
    pools: &[Option<PoolId>],
) -> Result<VmRecord, Refused> {
    let state = &*step.state;
    if let Some(twin) = state.live_vms().find(|it| Some(it.uuid()) == config.uuid) {
        return Err(Refused::in_use(
            format!("another VM already has the SMBIOS UUID {}", twin.uuid()),
            "delete the earlier copy of the VM at this site",
        ));
    }
    let mut diskless = without_boot_order(config);
    diskless.disks.clear();
    let on_host = |host: &HostRecord| -> Result<VmRecord, Refused> {
        for pool in pools.iter().flatten().filter_map(|id| state.pool(*id)) {
            pool.ready_on(state, host.id)?;
        }
        let needs = contents.disks.iter().map(|disk| Need::volume(disk.size));
        state.check_space(host.id, pools.iter().copied().zip(needs))?;
        spec::record(step, id, host, &diskless, &[])
    };
    let load = |host: &HostRecord| {
        let vms = (state.vms()).filter(|vm| vm.host == host.id && (vm.is_up() || vm.awaits_site));
        i128::from(vms.map(|vm| vm.memory.0).sum::<u64>()) - i128::from(host.inventory.memory.0)
    };
    let hosts = (state.compute_hosts()).filter(|host| placement::serves(host).is_ok());
    let candidates = hosts.map(|host| (on_host(host), load(host)));
    let best = candidates.min_by_key(|(vm, load)| (vm.is_err(), *load));
    best.ok_or_else(no_host)?.0
}

fn no_host() -> Refused {
    Refused::not_ready(
        "no host is online and out of maintenance mode",
        "check the hosts",
    )
}

/// A volume cannot shrink. A LUN grows only on its target, but may be larger than its disk.
fn is_reusable(state: &State, volume: &VolumeRecord, size: Mib) -> bool {
    let fits = match state.pool_supports(volume.pool, PoolFeature::Grow) {
        Ok(()) => volume.size <= size,
        Err(_) => volume.size >= size || state.lun_has_size(volume, size).is_ok(),
    };
    let is_shared = (state.usage.volumes.get(&volume.id)).is_some_and(|vms| vms.len() > 1);
    fits && !is_shared && volume.phase == VolumePhase::Ready
}

/// Refreshes all disks to a point, or none.
pub(crate) fn retarget(step: &mut Step<'_>, vm: &VmRecord, point: BackupId) -> Result<(), Refused> {
    for (index, disk) in vm.disks.iter().enumerate() {
        refresh::check(step.state, vm.id, disk.volume, disk_of(point, index))?;
    }
    for (index, disk) in vm.disks.iter().enumerate() {
        refresh::retarget(step, vm.id, disk.volume, disk_of(point, index))?;
    }
    Ok(())
}

fn disk_of(backup: BackupId, index: usize) -> BackupDisk {
    let disk = index as u32;
    BackupDisk { backup, disk }
}
