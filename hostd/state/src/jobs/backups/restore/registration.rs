//! Registers a VM from the [`Definition`] beside its disks. No data is copied or changed.
//!
//! The definition supplies settings and names. The sizes, keys and current layers of the disks, and
//! the place of the UEFI variables and TPM state, are those that the hosts have found.

use api::backups::{VmBackupDisk, VmRestore};
use api::ids::{HostId, PoolId, ProjectId, VmId, VolumeId};
use api::names::{Name, Ref};
use api::projects::ObjectKind;
use api::stored_vms::VmRegister;
use api::vms::VmCreate;
use serde::{Deserialize, Serialize};

use super::settings;
use crate::jobs::backups::{Definition, free_name, history, references};
use crate::jobs::survey;
use crate::records::access::ObjectId;
use crate::records::encryption::{KeyOwner, alternate_id};
use crate::records::files::Files;
use crate::records::state::LEAP;
use crate::records::vms::snapshots;
use crate::records::volumes::moves::VmFilesLocation;
use crate::records::{Feature, Meta, Outcome, Reason, Refused, State, VmRecord, VolumeRecord};
use crate::rules::conflicts::Operation;
use crate::rules::projects;
use crate::rules::vms::spec;
use crate::transitions::projects::move_objects;
use crate::transitions::vms::adoption::{Source, adopt};
use crate::transitions::vms::{self, life};
use crate::transitions::{self, Step, networks, volumes};

const SEEDS: &str = "SSH keys, user data, answer files and OVF environments are not stored";
const SNAPSHOTS: &str = "the stored snapshots do not match the disks; their data is kept, unnamed";
const TRASHED: &str = "the VM was in the trash; its autostart is off";
const FIRMWARE: &str = "no pool has UEFI variables or TPM state of the VM; a start creates them";

/// The command that registers a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = VmRegistration))]
pub struct Registration {
    /// The pool that has the definition.
    pub pool: PoolId,
    /// The host that received the request.
    pub host: HostId,
    /// No level lists its fields, so the command is refused until all hosts have the same level.
    #[cfg_attr(test, schema(value_type = Object))]
    pub definition: Definition,
    /// The request.
    pub request: VmRegister,
    /// Random addresses, for NICs that the request adds.
    pub macs: Vec<String>,
}

impl Registration {
    /// Registers the VM in a copy of the state. Returns that copy and the warnings.
    pub fn preview(&self, mut state: State, meta: &Meta) -> Result<(State, Vec<String>), Refused> {
        let revision = state.revision() + 1;
        let warnings = self.run(&mut Step::begin(&mut state, revision, meta))?;
        Ok((state, warnings))
    }

    pub(crate) fn apply(&self, step: &mut Step<'_>) -> Result<Outcome, Refused> {
        step.all_or_nothing(|step| self.run(step).map(drop))?;
        Ok(Outcome::object(self.definition.contents.vm.0))
    }

    fn run(&self, step: &mut Step<'_>) -> Result<Vec<String>, Refused> {
        let (state, contents) = (&*step.state, &self.definition.contents);
        let is_taken = state.vm(contents.vm).is_none() && state.project_of(contents.vm.0).is_some();
        let stored = state.stored_vm(&self.definition).filter(|_| !is_taken);
        let stored = stored.ok_or_else(|| Refused {
            hint: match state.is_trashed(contents.vm.0) {
                true => "restore the VM from the trash".to_owned(),
                false => "the VM is registered already".to_owned(),
            },
            ..Refused::exists("VM", contents.vm)
        })?;
        if state.is_surveying() {
            return Err(
                Reason::Preparing.refusal(step.state, "the hosts are still listing the pools")
            );
        }
        let original = match state.project(contents.project) {
            Some(project) => Ref::Id(project.id.0),
            None => Ref::Name(stored.project),
        };
        let wanted = self.request.project.clone().unwrap_or(original);
        let found = state.project_ref(&wanted).map(|it| it.id);
        let project = (state.project_of(contents.vm.0).or(found)).ok_or_else(|| Refused {
            hint: "create the project, or choose another with `--to-project`".to_owned(),
            ..Refused::not_found("project", &wanted)
        })?;
        let before = step.trial(|_| Ok(()))?;
        let warnings = step.within(project, |step| self.register(step))?;
        projects::check_quota(&before, step.state, project)?;
        Ok(warnings)
    }

    fn register(&self, step: &mut Step<'_>) -> Result<Vec<String>, Refused> {
        let (stored, contents) = (&self.definition, &self.definition.contents);
        let (id, mut missing) = (contents.vm, Vec::new());
        let (mut config, mut warnings) = self.settings(step)?;
        let old = step.state.vm(id).cloned();
        take_backups(step, id)?;
        for (index, (spec, disk)) in config.disks.iter_mut().zip(&contents.disks).enumerate() {
            spec.volume = Ref::Id(disk.volume.0);
            let is_attached =
                (old.iter().flat_map(|it| &it.disks)).any(|it| it.volume == disk.volume);
            if !is_attached
                && !self.take_disk(step, disk, contents.lineage(index), &mut warnings)?
            {
                missing.push(disk);
            }
        }
        for disk in &missing {
            self.stand_in(step, disk)?;
            warnings.push(format!(
                "disk `{}` is lost; remove it from the VM",
                disk.name
            ));
        }
        let current = match &old {
            Some(vm) => {
                step.state.permits(Operation::Register, vm)?;
                vm.clone()
            }
            None => self.create(step, &config, &mut warnings)?,
        };
        step.state.has_complete_disks(&current)?;
        let mut vm = adopt(step, &current, &config, Source::Failover, &self.macs)?;
        if let Some(seed) = &mut vm.cloud_init {
            seed.instance_id.clone_from(&contents.instance_id);
            seed.nic_names = (contents.guest_nic_names(step.state.level())).kept_for(&vm.nics);
        }
        // The definition lacks the secrets that the cluster still has.
        if let Some(old) = old {
            vm.ovf_environment = old.ovf_environment;
            match (&mut vm.cloud_init, old.cloud_init) {
                (Some(seed), Some(old)) => {
                    seed.config.ssh_keys = old.config.ssh_keys;
                    seed.config.user_data = old.config.user_data;
                }
                (Some(_), None) => {}
                (seed, old) => *seed = old.filter(|it| it.windows.is_some()),
            }
        }
        spec::check_slots(step.state, &vm)?;
        let mut own = Vec::from_iter(snapshots::written(&vm));
        for (disk, lineage) in &stored.retained {
            let is_free = !step.state.usage.volumes.contains_key(&disk.volume);
            let is_own = current.own_volumes().any(|it| it == disk.volume)
                || (is_free && self.take_disk(step, disk, *lineage, &mut warnings)?);
            let is_attached = vm.disks.iter().any(|it| it.volume == disk.volume);
            if is_own && !is_attached && !own.contains(&disk.volume) {
                own.push(disk.volume);
            }
        }
        if take_snapshots(step, &current, &mut vm, stored, &own).is_none() {
            vms::snapshots::keep_disks(step.state, &vm)?;
            warnings.push(SNAPSHOTS.to_owned());
        }
        vm.snapshots.continue_after(&stored.snapshots, step.at);
        for disk in missing {
            step.put_volume(volumes::get(step, disk.volume)?.lost(vm.host, step.at));
        }
        step.put_vm(vm);
        warnings.extend(networks::addresses::reclaim(step.state, id, contents));
        Ok(warnings)
    }

    /// The settings of a restore that keeps the VM's identity, and what they omit.
    fn settings(&self, step: &Step<'_>) -> Result<(VmCreate, Vec<String>), Refused> {
        let (state, mut contents) = (&*step.state, self.definition.contents.clone());
        // One set of mappings serves many VMs, so each uses only the entries that it needs.
        let (networks, groups) = (
            &mut self.request.networks.clone(),
            &mut self.request.security_groups.clone(),
        );
        let nics = &contents.config.nics;
        networks.retain(|key, _| {
            nics.iter()
                .any(|it| key.parse().as_ref() == Ok(&it.network))
        });
        groups.retain(|key, _| {
            key.parse()
                .is_ok_and(|it: Name| contents.security_groups().contains(&it))
        });
        let restore = VmRestore {
            name: (self.request.name.clone()).or(Some(contents.config.name.clone())),
            networks: networks.clone(),
            keep_identity: true,
            settings: self.request.settings.clone(),
            ..VmRestore::default()
        };
        let mut warnings = state.restore_warnings(step.project, &contents);
        contents.config = references::resolve(state, step.project, &contents, networks, groups)?;
        let is_missing = |it: &&Ref| state.network_ref(it).is_none();
        let unmapped = contents.config.nics.iter().map(|it| &it.network);
        let mut unmapped = unmapped.filter(|it| !networks.contains_key(&it.to_string()));
        let missing = unmapped.find(is_missing).cloned();
        let config = settings::for_request(state, &contents, &[], &restore);
        let mut config = config.map_err(|refused| match missing {
            Some(network) if state.has(Feature::NamedLosses) => Refused::invalid(
                format!("the VM's network `{network}` does not exist"),
                format!("create it, or register the VM with `--map-network {network}=NETWORK`"),
            ),
            _ => refused,
        })?;
        settings::check_groups(state, &config)?;
        let owner = (contents.vm, step.project, step.restrictions);
        let omitted = settings::reconnect(state, owner, &contents, &restore, &mut config);
        warnings.extend(omitted);
        if self.definition.trashed && self.request.settings.autostart.is_none() {
            config.autostart = false;
            warnings.push(TRASHED.to_owned());
        }
        Ok((config, warnings))
    }

    /// Makes a disk a volume of the VM's project. Returns false if no pool has it.
    fn take_disk(
        &self,
        step: &mut Step<'_>,
        disk: &VmBackupDisk,
        lineage: Option<VolumeId>,
        warnings: &mut Vec<String>,
    ) -> Result<bool, Refused> {
        let (stored, contents) = (&self.definition, &self.definition.contents);
        let (id, project) = (disk.volume, step.project);
        if let Some((storage, found)) = step.state.unknown_volume(id)
            && let Some(pool) = storage.pool()
        {
            let (found, name) = (found.stored, unused_name(step.state, disk));
            survey::adopt_volume(step, pool, found, &name, &stored.layers_of(id))?;
        }
        let state = &*step.state;
        let Some(mut volume) = state.volume(state.volume_of_stored(id)).cloned() else {
            return Ok(false);
        };
        state.permits(Operation::Register, &volume)?;
        let (name, owner) = (volume.name.clone(), state.volumes.project(volume.id.0));
        if state.is_trashed(volume.id.0) {
            let message = format!("volume `{name}` is in the trash");
            return Err(Refused::in_use(message, "restore the volume first"));
        }
        let is_used = super::unused(state, volume.id).is_none();
        if !state.is_shared(&volume)
            || ![project, ProjectId::DEFAULT].contains(&owner)
            || (is_used && (owner != project || volume.id != id))
        {
            let message = format!("volume `{name}` is local, in use or in another project");
            return Err(Refused::in_use(message, "detach or move the volume"));
        }
        if let Some(why) = &volume.condition {
            let message = format!("volume `{name}` cannot be used: {}", why.cause);
            return Err(Refused::not_ready(
                message,
                "adopt the volume, and follow its condition",
            ));
        }
        // Whoever can write to the storage must not be able to turn encryption off.
        if disk.encrypted || state.requires_encryption(None, project) {
            state.check_encrypted(&volume, "the VM")?;
        }
        if let Some(pool) = volume
            .pool
            .filter(|it| *it != self.pool)
            .and_then(|it| state.pool(it))
        {
            warnings.push(format!(
                "the VM gets volume `{name}` of pool `{}`",
                pool.name
            ));
        }
        if volume.id != id {
            // A change of its key has renamed the volume on storage, but the guest knows the ID.
            let key = state.data_key(KeyOwner::Volume(volume.id));
            let is_alternate = state.stored_id(volume.id) == alternate_id(id);
            step.state.encryption.volumes.extend(key.map(|it| (id, it)));
            step.remove_volume(&volume);
            step.state
                .encryption
                .alternates
                .extend(is_alternate.then_some(id));
            volume.id = id;
        } else if owner != project {
            // The name on storage may be out of date, or taken in the project.
            step.within(owner, |step| {
                volume.name = free_name(&disk.name, "registering", &step.state.volumes);
                step.put_volume(volume.clone());
            });
            let kind = ObjectKind::Volume;
            move_objects(step, project, &[ObjectId { kind, id: id.0 }])?;
        }
        if !is_used {
            if step
                .state
                .volumes
                .named(&disk.name)
                .is_none_or(|it| it.id != id)
            {
                volume.name = unused_name(step.state, disk);
            }
            volume.lineage = lineage.filter(|it| *it != id);
            volume.created_for = stored.own_disks.contains(&id).then_some(contents.vm);
            step.put_volume(volume);
        }
        Ok(true)
    }

    /// Records a disk that no pool has, so that the others keep their places in the guest.
    fn stand_in(&self, step: &mut Step<'_>, disk: &VmBackupDisk) -> Result<(), Refused> {
        let mut disks = self.definition.contents.disks.iter();
        let model = disks.find_map(|it| step.state.volume(it.volume).cloned());
        let is_free = step.state.project_of(disk.volume.0).is_none();
        let Some(model) = model.filter(|_| self.request.without_missing_disks && is_free) else {
            return Err(Refused::not_ready(
                format!("disk `{}` was not found in any shared pool", disk.name),
                "add its pool and run `lqx pool survey`; if it is lost, use `--without-missing-disks`",
            ));
        };
        step.put_volume(VolumeRecord {
            id: disk.volume,
            name: unused_name(step.state, disk),
            size: disk.size,
            files: Files::default(),
            lineage: None,
            ..model
        });
        Ok(())
    }

    /// Places the VM, and connects it to its UEFI variables and TPM state.
    fn create(
        &self,
        step: &mut Step<'_>,
        config: &VmCreate,
        warnings: &mut Vec<String>,
    ) -> Result<VmRecord, Refused> {
        let (stored, mut config) = (&self.definition, config.clone());
        let id = stored.contents.vm;
        let mut found = step.state.states_of(id);
        config.pci_slots.clear();
        vms::spec::create(step, id, self.host, &config, &self.macs)?;
        let mut vm = life::get(step, id)?;
        // No claim or saved memory of the former cluster is mistaken for one of this cluster.
        vm.generation = (u64::from(stored.recoveries) + 1) * LEAP;
        let named = stored
            .home
            .as_ref()
            .and_then(|it| step.state.pools.named(it));
        let home = named.map(|it| it.id).or(step.state.home_pool(&vm));
        let epoch = u64::from(stored.state_epoch);
        // An interrupted move or migration leaves a second state.
        found.retain(|it| it.0.pool().is_some());
        let best = found
            .iter()
            .min_by_key(|it| (it.0.pool() != home, it.1 < epoch, it.1));
        let since = step.at;
        vm.files_location = best
            .map(|it| it.0.pool())
            .map(|pool| VmFilesLocation { pool, since });
        vm.migrations.state_epoch = best.map_or(epoch, |it| it.1);
        let is_blank = best.is_none() && (vm.tpm || vm.uses_uefi());
        warnings.extend(is_blank.then(|| FIRMWARE.to_owned()));
        warnings.extend(stored.had_seeds.then(|| SEEDS.to_owned()));
        step.put_relocated_vm(vm.clone());
        Ok(vm)
    }
}

/// Moves the backups that a scan has put into the default project, for want of their own.
fn take_backups(step: &mut Step<'_>, vm: VmId) -> Result<(), Refused> {
    let (catalog, project) = (&step.state.backups.catalog, step.project);
    let allowed = [project, ProjectId::DEFAULT];
    // A forged definition must not claim the backups of another project.
    if (catalog.iter()).any(|it| it.vm == vm && !allowed.contains(&catalog.project(it.id.0))) {
        let hint = "register the VM in that project, and then move it";
        return Err(Refused::in_use(
            "another project has backups of the VM",
            hint,
        ));
    }
    history::move_to_project(step, vm, project);
    let kind = ObjectKind::Vm;
    transitions::backups::project_changed(step, ObjectId { kind, id: vm.0 }, project);
    Ok(())
}

fn unused_name(state: &State, disk: &VmBackupDisk) -> Name {
    match state.volumes.named(&disk.name) {
        None => disk.name.clone(),
        Some(_) => free_name(&disk.name, "registered", &state.volumes),
    }
}

/// Replaces the snapshots of `vm`, which was `old`. Changes nothing if they do not fit its disks.
fn take_snapshots(
    step: &mut Step<'_>,
    old: &VmRecord,
    vm: &mut VmRecord,
    stored: &Definition,
    own: &[VolumeId],
) -> Option<()> {
    let (new, mut volumes) = (stored.snapshots.without_intents(), Vec::new());
    new.are_valid(step.state, vm, own).then_some(())?;
    for id in own.iter().copied().chain(old.own_volumes()) {
        let mut volume = step.state.volume(id)?.clone();
        let layers = stored.layers_of(id);
        if volume
            .pool
            .and_then(|it| step.state.pool(it))
            .is_some_and(|it| it.datastore.is_some())
        {
            volume.files.add_branches(&layers);
        }
        if step.state.pool_properties(volume.pool).has_chains() {
            volume.files.freeze(&layers, &new.frozen(id))?;
            volumes.push(volume);
        } else {
            let numbers = new.taken.iter().filter(|it| it.includes(id));
            numbers
                .map(|it| it.number)
                .eq(new.frozen(id))
                .then_some(())?;
        }
    }
    volumes.into_iter().for_each(|it| step.put_volume(it));
    (vm.snapshots.taken, vm.snapshots.current) = (new.taken, new.current);
    Some(())
}
