//! Restores shared folders into new volumes. No present folder is changed or deleted.

use api::folders::{Folder, FolderSpec, VolumeKind};
use api::ids::{TaskId, VolumeId};
use api::names::Ref;
use api::volumes::{VolumeCreate, VolumePhase};

use crate::jobs::backups::free_name;
use crate::records::backups::{Restore, StoredFolder};
use crate::records::{Refused, State, VmRecord};
use crate::rules::folders;
use crate::transitions::{Step, volumes};

pub(super) fn create(
    step: &mut Step<'_>,
    vm: &VmRecord,
    stored: &[StoredFolder],
    ids: &[(VolumeId, TaskId)],
) -> Result<Vec<Folder>, Refused> {
    let mut specs = Vec::new();
    for (folder, (id, task)) in stored.iter().zip(ids) {
        let name = match step.state.volumes.named(&folder.name) {
            Some(_) => free_name(&folder.name, "restored", &step.state.volumes),
            None => folder.name.clone(),
        };
        let volume = VolumeCreate {
            host: Some(Ref::Id(vm.host.0)),
            kind: VolumeKind::Folder,
            ..VolumeCreate::empty(name, folder.size)
        };
        volumes::create(step, *id, *task, vm.host, &volume).map_err(|refused| Refused {
            hint: format!("{}, or restore with `--no-folders`", refused.hint),
            ..refused
        })?;
        specs.push(FolderSpec {
            volume: Ref::Id(id.0),
            tag: Some(folder.tag.clone()),
            read_only: folder.read_only,
        });
    }
    folders::of(step.state, vm.host, &specs)
}

/// The position of the folder that a restore in place replaces by `restored`. A folder that other
/// VMs have too stays, so that all of them still see the same files.
pub(super) fn counterpart(state: &State, vm: &VmRecord, restored: &Folder) -> Option<usize> {
    let index = vm.folders.iter().position(|it| it.tag == restored.tag)?;
    let others = state.vms().filter(|it| it.id != vm.id);
    let mut theirs = others.flat_map(|it| &it.folders);
    (theirs.all(|it| it.volume != vm.folders[index].volume)).then_some(index)
}

/// Marks the new volumes as ready, and gives them to `vm`, which the caller stores.
pub(super) fn commit(
    step: &mut Step<'_>,
    plan: &Restore,
    vm: &mut VmRecord,
) -> Result<(), Refused> {
    for folder in &plan.folders {
        let mut volume = volumes::get(step, folder.volume)?;
        volume.phase = VolumePhase::Ready;
        if plan.is_new {
            vm.folders.push(folder.clone());
        } else if let Some(index) = counterpart(step.state, vm, folder) {
            let old = std::mem::replace(&mut vm.folders[index].volume, folder.volume);
            let mut old = volumes::get(step, old)?;
            let name = free_name(&old.name, "replaced", &step.state.volumes);
            volume.name = std::mem::replace(&mut old.name, name);
            step.put_volume(old);
        }
        step.put_volume(volume);
    }
    if !plan.folders.is_empty() {
        // The VM may have got other folders, or another host, since the request.
        let specs = vm.folders.iter().map(|it| FolderSpec {
            volume: Ref::Id(it.volume.0),
            tag: Some(it.tag.clone()),
            read_only: it.read_only,
        });
        folders::of(step.state, vm.host, &Vec::from_iter(specs))?;
    }
    Ok(())
}
