//! Updates backup records when a VM, volume or network that they refer to changes.

use std::collections::BTreeSet;

use api::FaultCode;
use api::backups::BACKUPS_MAX;
use api::ids::{BackupId, NetworkId, ProjectId, VmId};
use api::names::{Name, Ref};
use api::projects::ObjectKind;
use api::units::Millis;

use crate::records::access::ObjectId;
use crate::records::backups::{BackupRecord, Contents, Remembered};
use crate::records::volumes::on_demand::{OnDemand, Origin};
use crate::records::{Feature, Gather, State, VmRecord};
use crate::transitions::{Step, clock, networks};

/// Beyond this number, the oldest entries are removed.
const ENTRIES_MAX: usize = 2 * BACKUPS_MAX;

impl Contents {
    /// The addresses that networks had assigned. Unknown in a backup from before 0.5.0.
    pub(crate) fn assignments(&self) -> networks::addresses::Assignments {
        let references = self.references.as_ref();
        references.map_or_else(Default::default, |it| it.addresses.clone())
    }
}

pub(crate) fn change(step: &mut Step<'_>, id: BackupId, how: impl FnOnce(&mut BackupRecord)) {
    if let Some(mut backup) = step.state.backup(id).cloned() {
        how(&mut backup);
        backup.revision = step.revision;
        step.state.backups.catalog.put(backup);
    }
}

/// Exempts a backup from retention for as long as the trash would keep it, and at least `min_ms`.
pub(crate) fn spare(step: &mut Step<'_>, id: BackupId, min_ms: u64) {
    let until = Some(spare_deadline(step, min_ms));
    change(step, id, |it| it.spared_until = it.spared_until.max(until));
}

/// The steady time at which an exemption that begins now ends.
pub(crate) fn spare_deadline(step: &Step<'_>, min_ms: u64) -> Millis {
    let trash_ms = u64::from(step.state.trash_settings().retention_hours) * 3_600_000;
    clock::deadline(step, trash_ms.max(min_ms)).steady
}

/// Records a VM that is being removed, if it has backups, and forgets those that have none left.
pub(crate) fn remember_vm(state: &mut State, vm: &VmRecord) {
    if !state.has(Feature::FormerIds) {
        return;
    }
    let is_restorable =
        |it: &&BackupRecord| it.stored.is_some() && state.site_of_target(it.target).is_none();
    let backed_up: BTreeSet<VmId> =
        (state.backups().filter(is_restorable).map(|it| it.vm)).gather();
    if !backed_up.contains(&vm.id) {
        return;
    }
    let dependents = state.vms().filter(|it| it.start_after.contains(&vm.id));
    let mut dependents = Vec::from_iter(dependents.map(|it| it.id));
    let purged = state.trash.purging.get(&vm.id.0).map(|it| &it.entry);
    if let Some(links) = (purged.or(state.trash_entry(vm.id.0))).and_then(|it| it.links.as_ref()) {
        dependents.extend(&links.followers);
    }
    let all = &mut state.backups.former_vms;
    all.retain(|id, _| backed_up.contains(id));
    // A failed restore finds the entry of the VM that it was to bring back.
    let former = all.entry(vm.id).or_default();
    former.generation = former.generation.max(vm.generation);
    former.dependents.extend(dependents);
}

/// Lets the backups that know a network as `name` find it after a rename. Their contents stay as
/// they are, because a scan compares those with the repository.
pub(crate) fn before_network_rename(step: &mut Step<'_>, network: NetworkId, name: &Name) {
    let (state, reference) = (&*step.state, Ref::Name(name.clone()));
    let uses_network = |backup: &&BackupRecord| {
        let project = state.backups.catalog.project(backup.id.0);
        let named = (state.object_named(ObjectKind::Network, project, name))
            .or_else(|| state.shared_object_named(ObjectKind::Network, name));
        let mut nics = backup.stored.iter().flat_map(|it| &it.contents.config.nics);
        named == Some(network.0)
            && nics.any(|nic| nic.network == reference)
            && !backup.renamed_networks.iter().any(|it| it.0 == *name)
    };
    let backups = state.backups().filter(uses_network);
    for id in backups.map(|backup| backup.id).collect::<Vec<_>>() {
        change(step, id, |backup| {
            backup.renamed_networks.push((name.clone(), network));
        });
    }
}

/// Returns the running backup of a VM that begins to change hosts to the queue.
pub(crate) fn requeue(step: &mut Step<'_>, vm: VmId) {
    if !step.state.has(Feature::BackupRequeue) {
        return;
    }
    for job in step.state.backups.jobs.values_mut() {
        if job.backs_up() == Some(vm) {
            job.started = false;
        }
    }
}

/// The last backup of a deleted VM ages from the deletion, or an age limit could remove it at once.
pub(crate) fn vm_removed(step: &mut Step<'_>, vm: VmId) {
    let own = (step.state.live_backups()).filter(|it| it.vm == vm && it.is_intact());
    let newest = own
        .max_by_key(|it| it.order())
        .filter(|it| it.schedule.is_some());
    if let Some(id) = newest.map(|it| it.id)
        && step.state.has(Feature::CompleteBackups)
    {
        let now = step.state.steady_time();
        change(step, id, |backup| backup.ages_from = Some(now));
    }
}

/// Records that an object has moved to another project.
pub(crate) fn project_changed(step: &mut Step<'_>, object: ObjectId, project: ProjectId) {
    if step.state.has(Feature::BackupInventory)
        && matches!(object.kind, ObjectKind::Vm | ObjectKind::Backup)
    {
        let entry = Remembered {
            revision: step.revision,
            project,
            networks: Vec::new(),
        };
        step.state.backups.history.insert(object.id, entry);
        trim(step.state);
    }
}

pub(crate) fn trim(state: &mut State) {
    let history = &mut state.backups.history;
    while history.len() > ENTRIES_MAX {
        let oldest = history.values().map(|it| it.revision).min();
        history.retain(|_, it| Some(it.revision) != oldest);
    }
}

/// Marks the backup of a copy that has found damage.
pub(crate) fn note_damage(step: &mut Step<'_>, copy: &OnDemand) {
    if let Origin::Backup { backup, .. } = copy.origin
        && let Some(problem) = copy
            .problem
            .as_ref()
            .filter(|it| it.code == FaultCode::ChecksumMismatch)
        && step.state.backup(backup).is_some_and(|it| it.is_intact())
    {
        change(step, backup, |it| it.condition = Some(problem.clone()));
    }
}
