//! Volumes that VMs share as folders.
//!
//! Its host has mounted such a volume, and a VM gets what is in it, so any number of VMs there can have it, and none elsewhere. No guest ever
//! writes to the volume itself: the host's kernel trusts what it finds there.

use api::folders::{FOLDERS_MAX, Folder, FolderSpec, TAG_LEN_MAX, VolumeKind};
use api::ids::HostId;
use api::volumes::{Cloning, VolumeCreate, VolumePhase};

use crate::records::{Refused, State, VmRecord, VolumeRecord};

/// A volume can be made as a folder.
///
/// # Errors
/// It is to be something else, too.
pub(crate) fn can_be_made(spec: &VolumeCreate) -> Result<(), Refused> {
    let plain = spec.from_image.is_none() && spec.cloning == Cloning::Full && spec.pool.is_none();
    if spec.kind.is_disk() || plain {
        return Ok(());
    }
    Err(Refused::invalid(
        "a shared folder must be created empty and on local storage",
        "omit `from_image` and `pool`",
    ))
}

/// A volume is what it is to be used as.
///
/// # Errors
/// It is the other kind.
pub(crate) fn is_a(volume: &VolumeRecord, kind: VolumeKind) -> Result<(), Refused> {
    if volume.kind == kind {
        return Ok(());
    }
    let name = &volume.name;
    Err(match kind {
        VolumeKind::Disk => Refused::invalid(
            format!("volume `{name}` is a shared folder, not a disk"),
            "list the volume in `folders`",
        ),
        VolumeKind::Folder => Refused::invalid(
            format!("volume `{name}` is a disk, not a shared folder"),
            "list the volume in `disks`, or create a volume of kind `folder`",
        ),
    })
}

/// The folders that a VM on this host shall have.
///
/// # Errors
/// It cannot have one of them.
pub(crate) fn of(
    state: &State,
    host: HostId,
    specs: &[FolderSpec],
) -> Result<Vec<Folder>, Refused> {
    if specs.len() > FOLDERS_MAX {
        return Err(Refused::invalid(
            format!(
                "a VM can have at most {FOLDERS_MAX} shared folders, not {}",
                specs.len()
            ),
            "specify fewer devices",
        ));
    }
    let mut folders: Vec<Folder> = Vec::with_capacity(specs.len());
    for spec in specs {
        let volume = state.volume_ref(&spec.volume);
        let volume = volume.ok_or_else(|| Refused::not_found("volume", &spec.volume))?;
        let name = &volume.name;
        is_a(volume, VolumeKind::Folder)?;
        if volume.host != host {
            return Err(Refused::invalid(
                format!("folder `{name}` is on another host"),
                "choose a folder on the VM's host",
            ));
        }
        if matches!(volume.phase, VolumePhase::Failed | VolumePhase::Deleting) {
            return Err(Refused::not_ready(
                format!("folder `{name}` has failed, or is being deleted"),
                "choose another folder",
            ));
        }
        let tag = spec.tag.clone().unwrap_or_else(|| name.to_string());
        let fits = (1..=TAG_LEN_MAX).contains(&tag.len()) && !tag.chars().any(char::is_control);
        if !fits {
            return Err(Refused::invalid(
                format!("invalid mount tag `{}`", tag.escape_debug()),
                format!("choose a `tag` of 1 to {TAG_LEN_MAX} bytes"),
            ));
        }
        if folders.iter().any(|other| other.tag == tag) {
            return Err(Refused::invalid(
                format!("two folders have the tag `{tag}`"),
                "use a unique `tag` for each folder",
            ));
        }
        folders.push(Folder {
            volume: volume.id,
            tag,
            read_only: spec.read_only,
        });
    }
    Ok(folders)
}

/// All folders of a VM are there.
///
/// # Errors
/// One is not, or not yet.
pub(crate) fn are_ready(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    for folder in &vm.folders {
        let volume = state.volume(folder.volume);
        let volume = volume.ok_or_else(|| Refused::not_found("volume", folder.volume))?;
        if volume.phase != VolumePhase::Ready {
            return Err(Refused::not_ready(
                format!("folder `{}` is not ready", volume.name),
                "wait for the folder's task, check its condition, or detach it",
            ));
        }
    }
    Ok(())
}
