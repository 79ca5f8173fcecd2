//! Decides whether a VM or volume can be exported, and describes what the export reads.
//!
//! Exports are not part of the state. A host compares the [`Source`] after every change, and fails
//! the export once the source differs.

use api::folders::VolumeKind;
use api::ids::{HostId, ImageId, VmId, VolumeId};

use crate::records::{Refused, State};
use crate::rules::conflicts::{Activity, Operation};

/// What is exported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// All disks of a VM.
    Vm(VmId),
    /// One volume.
    Volume(VolumeId),
}

/// The volumes of an export. Two equal values imply that nothing wrote to them in between.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    /// The host that can read all volumes.
    pub host: HostId,
    /// The volumes, in the order of the VM's disks.
    pub volumes: Vec<SourceVolume>,
}

/// A volume that no VM is writing to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceVolume {
    /// The volume.
    pub id: VolumeId,
    /// The size of its disk.
    pub size_bytes: u64,
    /// The numbers of its files, each backed by the next.
    pub files: Vec<u32>,
    /// The base image of a linked clone.
    pub linked: Option<ImageId>,
    revision: u64,
    /// The VM that may write, with the number of its starts and of its snapshot reverts.
    writer: Option<(VmId, u64, u32)>,
}

impl State {
    /// The volumes that an export of `subject` reads.
    ///
    /// # Errors
    /// A volume is not ready, or may be changing.
    pub fn export_source(&self, subject: Subject) -> Result<Source, Refused> {
        let (host, volumes) = match subject {
            Subject::Vm(id) => {
                let vm = self
                    .live_vm(id)
                    .ok_or_else(|| Refused::not_found("VM", id))?;
                self.permits(Operation::Export, vm)?;
                (vm.host, vm.disks.iter().map(|disk| disk.volume).collect())
            }
            Subject::Volume(id) => {
                let volume = self.volume(id).filter(|_| !self.is_trashed(id.0));
                let volume = volume.ok_or_else(|| Refused::not_found("volume", id))?;
                (volume.host, vec![id])
            }
        };
        let volumes = volumes.into_iter().map(|id| self.source_volume(id));
        Ok(Source {
            host,
            volumes: volumes.collect::<Result<_, _>>()?,
        })
    }

    fn source_volume(&self, id: VolumeId) -> Result<SourceVolume, Refused> {
        let volume = self.volume(id);
        let volume = volume.ok_or_else(|| Refused::not_found("volume", id))?;
        if volume.kind != VolumeKind::Disk {
            return Err(Refused::invalid(
                format!("volume `{}` is a shared folder, not a disk", volume.name),
                "copy its files from within a guest",
            ));
        }
        self.permits(Operation::Export, volume)?;
        let size_bytes = volume.size.bytes().ok_or_else(|| {
            Refused::not_ready(
                format!("volume `{}` is not ready", volume.name),
                "wait for the volume's task, or check its condition",
            )
        })?;
        // No guest writes to a retained volume, but a revert or merge does.
        if let Some(vm) = self.retainer(id)
            && let Some(work) = &vm.snapshots.work
            && (vm.snapshots.named(&work.name)).is_some_and(|it| it.includes(id))
        {
            self.permits_during(Operation::Export, vm, &[Activity::SnapshotTask])?;
        }
        let users = self.usage.volumes.get(&id).into_iter().flatten();
        let writer = users
            .filter_map(|vm| self.vm(*vm))
            .find(|vm| vm.disks.iter().any(|it| it.volume == id && !it.read_only));
        writer.map_or(Ok(()), |vm| self.permits(Operation::Export, vm))?;
        Ok(SourceVolume {
            id,
            size_bytes,
            files: volume.files.chain(volume.files.head()),
            linked: volume.linked_to(),
            revision: volume.revision,
            writer: writer.map(|vm| (vm.id, vm.generation, vm.snapshots.reverts)),
        })
    }
}
