//! Lets a standby follow its source's names and project.

use api::ids::{ImageId, ProjectId, VmId, VolumeId};
use api::names::{Name, Ref};
use api::projects::ObjectKind;
use api::sites::ReplicaRole;
use api::vms::{Boot, VmUpdate};
use uuid::Uuid;

use super::mapping;
use super::substitutions::{Kept, Setting};
use crate::jobs::backups::references::{find, is_usable};
use crate::jobs::backups::{contents, free_name};
use crate::records::access::ObjectId;
use crate::records::backups::Contents;
use crate::records::sites::ReplicaRecord;
use crate::records::table::Record;
use crate::records::{Reason, Refused, State, Table};
use crate::transitions::Step;
use crate::transitions::projects::move_objects;
use crate::transitions::vms::{life, spec};

const SUFFIX: &str = "standby";

/// Gives a standby that has the disks of `point` that point's names. `created` are its new volumes.
/// The scope must be the VM's project.
pub(crate) fn names(step: &mut Step<'_>, id: VmId, point: &Contents, created: &[VolumeId]) {
    let (kept, name) = (Kept::of(step.state, id, point), &point.config.name);
    if !kept.has(Setting::Name) {
        // The standby of a deleted VM must not be mistaken for a new VM with its name.
        let holder = (step.state.vms.named(name)).and_then(|it| step.state.replica(it.id));
        let is_stale = |it: &&ReplicaRecord| it.role == ReplicaRole::Standby && it.is_orphan();
        if let Some(old) = holder
            .filter(is_stale)
            .map(|it| it.vm)
            .filter(|it| *it != id)
        {
            rename_vm(step, old, &free_name(name, "removed", &step.state.vms));
        }
        rename_vm(step, id, name);
    }
    let disks = step.state.vm(id).map(|it| it.disks.clone());
    // The second pass completes an exchange of names.
    for _ in 0..2 {
        for (index, (own, disk)) in disks.iter().flatten().zip(&point.disks).enumerate() {
            let lineage = point.lineage(index).unwrap_or(own.volume);
            if created.contains(&own.volume) || !kept.has(Setting::VolumeName(lineage)) {
                rename_volume(step, own.volume, &disk.name);
            }
        }
    }
}

fn rename_vm(step: &mut Step<'_>, id: VmId, wanted: &Name) {
    if let Some((mut vm, name)) = renamed(&step.state.vms, id.0, wanted) {
        vm.name = name;
        step.put_vm(vm);
    }
}

pub(crate) fn rename_volume(step: &mut Step<'_>, id: VolumeId, wanted: &Name) {
    if let Some((mut volume, name)) = renamed(&step.state.volumes, id.0, wanted) {
        volume.name = name;
        step.put_volume(volume);
    }
}

/// A record whose name must change, with `wanted` or, if that is taken, `WANTED-standby`.
fn renamed<R: Record + Clone>(table: &Table<R>, id: Uuid, wanted: &Name) -> Option<(R, Name)> {
    let record = table.get(id)?;
    let own = record.name().as_str();
    let stem = own.rsplit_once(&format!("-{SUFFIX}")).map(|it| it.0);
    let name = match table.named(wanted).is_some_and(|it| it.id() != id) {
        false => wanted.clone(),
        true if stem.is_some_and(|it| wanted.as_str().starts_with(it)) => return None,
        true => free_name(wanted, SUFFIX, table),
    };
    (name.as_str() != own).then(|| (record.clone(), name))
}

/// Moves a standby and its points to the project of a new point, before the former project could
/// read that point. Changes nothing if it refuses.
pub(super) fn project(step: &mut Step<'_>, id: VmId, point: &Contents) -> Result<(), Refused> {
    let from = step.state.vms.project(id.0);
    let Some(to) = destination(step.state, id, point).filter(|it| *it != from) else {
        return Ok(());
    };
    let moved = step.atomically(|step| {
        step.within(from, |step| detach_from_project(step, id, to))?;
        let (kind, id) = (ObjectKind::Vm, id.0);
        move_objects(step, to, &[ObjectId { kind, id }])
    });
    moved.map_err(|refused| Refused {
        message: format!(
            "the standby cannot follow its VM to another project: {}",
            refused.message
        ),
        hint: Reason::ProjectUnmapped.hint().to_owned(),
        reason: Reason::ProjectUnmapped.stored(step.state),
        ..refused
    })
}

fn destination(state: &State, id: VmId, point: &Contents) -> Option<ProjectId> {
    let (replica, _) = state.replica(id).zip(state.vm(id))?;
    let source = mapping::source_project(replica, point)?;
    // Only a move justifies the default project: not a rename, and never for an original.
    let has_moved = replica.source_project.is_some_and(|it| it != point.project);
    let fallback = (has_moved && !replica.is_home()).then_some(ProjectId::DEFAULT);
    let project = mapping::named_project(state, replica, source).or(fallback);
    project.filter(|_| !Kept::of(state, id, point).has(Setting::Project))
}

/// Removes what a standby could not use in project `to`. A failover takes it from the point again.
fn detach_from_project(step: &mut Step<'_>, id: VmId, to: ProjectId) -> Result<(), Refused> {
    let state = &*step.state;
    let mut own = contents::settings(&life::get(step, id)?);
    own.nics
        .retain(|nic| find(state, ObjectKind::Network, to, &nic.network).is_some());
    for security in own.nics.iter_mut().flat_map(|it| &mut it.security) {
        security.groups.clear();
    }
    for cdrom in &mut own.cdroms {
        (cdrom.image).take_if(|it| find(state, ObjectKind::Image, to, it).is_none());
    }
    let mut update = VmUpdate::default();
    (update.nics, update.cdroms) = (Some(own.nics), Some(own.cdroms));
    update.start_after = Some(Vec::new());
    spec::update(step, id, &update, &[])?;
    release_dependents(step, id);

    let (state, mut vm) = (&*step.state, life::get(step, id)?);
    if let Boot::Kernel { kernel, initrd, .. } = &mut vm.boot {
        let images = initrd.iter_mut().chain([kernel]);
        for image in images.filter(|it| !is_usable(state, ObjectKind::Image, to, it.0)) {
            let name = state.image(*image).map(|it| Ref::Name(it.name.clone()));
            let namesake = name.and_then(|it| find(state, ObjectKind::Image, to, &it));
            *image = namesake.map_or(*image, ImageId);
        }
    }
    step.put_vm(vm.clone());
    if let Some(name) = step.within(to, |step| substitute_name(&step.state.vms, id.0)) {
        rename_vm(step, id, &name);
    }
    for id in vm.volumes() {
        if let Some(name) = step.within(to, |step| substitute_name(&step.state.volumes, id.0)) {
            rename_volume(step, id, &name);
        }
    }
    Ok(())
}

/// Another name for a record of another project, if its own is taken in the current one.
fn substitute_name<R: Record>(table: &Table<R>, id: Uuid) -> Option<Name> {
    let name = table.get(id)?.name();
    table.named(name).map(|_| free_name(name, SUFFIX, table))
}

/// Removes a VM from the start dependencies that standbys have left from when they last ran.
pub(super) fn release_dependents(step: &mut Step<'_>, id: VmId) {
    let state = &*step.state;
    let standbys = (state.replicas()).filter(|it| it.role == ReplicaRole::Standby);
    let vms = standbys.filter_map(|it| state.vm(it.vm));
    for mut vm in Vec::from_iter(vms.filter(|it| it.start_after.contains(&id)).cloned()) {
        vm.start_after.retain(|it| *it != id);
        step.put_vm(vm);
    }
}
