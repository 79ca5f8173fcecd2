//! The driver of local storage and NFS pools. `shared` mounts and unmounts the latter.

use std::fs::File;
use std::io;

use api::ids::{ImageId, VolumeId};
use api::pools::PoolStatus;
use api::units::Percent;
use hostd_state::records::encryption::KeyLabel;
use hostd_state::records::volumes::moves::MoveMark;
use vmm::disk::qcow2::Format;

use super::{Access, Chains, Definitions, DriverError, Fill, Object, PoolDriver, Result, Snapshot};
use crate::error::at;
use crate::file::{FileVolumes, Opener, open_locked, open_unlocked, remove_unused};
use crate::{CopyPlan, Overlay, Progress, VolumePlan};

fn overlay(snapshot: Snapshot) -> Overlay {
    Overlay {
        volume: snapshot.volume,
        number: snapshot.overlay,
    }
}

impl PoolDriver for FileVolumes {
    fn connect(&self, _founded: bool) -> Result<()> {
        self.status().map(drop)
    }

    fn disconnect(&self) -> Result<()> {
        Ok(())
    }

    fn status(&self) -> Result<PoolStatus> {
        let space = self.space()?;
        Ok(PoolStatus {
            total_bytes: space.size_bytes,
            used_bytes: space.size_bytes.saturating_sub(space.free_bytes),
            ..PoolStatus::default()
        })
    }

    fn list(&self) -> Result<Vec<Object>> {
        let files = self.find_volumes(&|_| false)?;
        Ok(files.iter().map(|file| Object::Volume(file.id)).collect())
    }

    fn create(&self, volume: VolumeId, size_bytes: u64, fill: Option<Fill<'_>>) -> Result<()> {
        Ok(self.fill(
            volume,
            size_bytes,
            &Progress::new(Percent(0)),
            |file, path| {
                file.set_len(size_bytes).map_err(at("size", path))?;
                fill.map_or(Ok(()), |fill| fill(file))
                    .map_err(|error| match error {
                        DriverError::Io(error) => at("fill", path)(error),
                        DriverError::Storage(error) => error,
                        other => at("fill", path)(io::Error::other(other)),
                    })
            },
        )?)
    }

    fn create_marked(
        &self,
        volume: VolumeId,
        size_bytes: u64,
        fill: Option<Fill<'_>>,
        mark: Option<&MoveMark>,
    ) -> Result<()> {
        mark.map_or(Ok(()), |it| self.write_move_mark(volume, it))?;
        PoolDriver::create(self, volume, size_bytes, fill)
    }

    fn size(&self, volume: VolumeId) -> Result<u64> {
        Ok(self.raw_path(volume).metadata()?.len())
    }

    fn grow(&self, volume: VolumeId, size_bytes: u64) -> Result<()> {
        Ok(self.grow_now(volume, size_bytes)?)
    }

    fn delete(&self, object: Object) -> Result<()> {
        Ok(match object {
            Object::Volume(volume) => self.remove_now(volume),
            Object::VmState(vm, _) => self.remove_vm_files(vm),
        }?)
    }

    fn attach(&self, volume: VolumeId, access: Access) -> Result<File> {
        Ok(match access {
            Access::Migrating => open_unlocked(&self.path(volume), false),
            _ => open_locked(&self.path(volume), access == Access::ReadOnly),
        }?)
    }

    fn key_label(&self, stored: VolumeId) -> Result<Option<KeyLabel>> {
        self.read_key_label(stored)
    }

    fn set_key_label(&self, stored: VolumeId, label: &KeyLabel) -> Result<()> {
        self.write_key_label(stored, label)
    }

    fn move_mark(&self, stored: VolumeId) -> Result<Option<MoveMark>> {
        self.read_move_mark(stored)
    }

    fn set_move_mark(&self, stored: VolumeId, mark: Option<&MoveMark>) -> Result<()> {
        match mark {
            Some(mark) => self.write_move_mark(stored, mark),
            None => Ok(self.remove_move_mark(stored)?),
        }
    }

    fn clone_volume(&self, plan: &CopyPlan, progress: &Progress) -> Result<()> {
        Ok(self.copy_now(plan, progress)?)
    }

    fn provision(&self, plan: &VolumePlan, _: Fill<'_>, progress: &Progress) -> Result<()> {
        Ok(self.create_now(plan, progress)?)
    }

    fn definitions(&self) -> Option<&dyn Definitions> {
        Some(&self.definitions)
    }

    fn chains(&self) -> Option<&dyn Chains> {
        Some(self)
    }

    // hostd uses `Chains` instead of the following three methods.
    fn snapshot(&self, snapshot: Snapshot) -> Result<()> {
        Ok(self.create_overlay_now(
            overlay(snapshot),
            snapshot.number,
            snapshot.size_bytes,
            false,
        )?)
    }

    fn revert(&self, snapshot: Snapshot) -> Result<()> {
        self.snapshot(snapshot)
    }

    fn delete_snapshot(&self, snapshot: Snapshot) -> Result<()> {
        // The overlay stays until the replicated state no longer refers to it.
        Ok(self.merge_overlay_now(overlay(snapshot), snapshot.number, snapshot.size_bytes)?)
    }
}

impl Chains for FileVolumes {
    fn list_layers(&self) -> Result<Vec<Overlay>> {
        Ok(self.find_overlays()?)
    }

    fn inspect_layer(&self, volume: VolumeId, number: u32) -> Result<Option<(File, Format)>> {
        let (path, format) = self.numbered(volume, number);
        match crate::file::open_undelegated(&path, true) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => Ok(Some((opened.map_err(at("open", &path))?, format))),
        }
    }

    fn create_layer(
        &self,
        overlay: Overlay,
        on: u32,
        size_bytes: u64,
        running: bool,
    ) -> Result<()> {
        Ok(self.create_overlay_now(overlay, on, size_bytes, running)?)
    }

    fn attach_layer(&self, overlay: Overlay, read_only: bool) -> Result<File> {
        Ok(open_locked(&self.overlay_path(overlay), read_only)?)
    }

    fn attach_incoming(
        &self,
        volume: VolumeId,
        chain: &[u32],
        read_only: bool,
    ) -> Result<(File, Vec<File>)> {
        // In a shared folder, the source holds the locks until the switch-over.
        let open: Opener = if self.is_shared {
            open_unlocked
        } else {
            open_locked
        };
        Ok(self.open_chain(volume, chain, read_only, open)?)
    }

    fn attach_base(&self, volume: VolumeId, image: ImageId) -> Result<File> {
        Ok(self.open_clone_base(volume, image)?)
    }

    fn attach_merge_target(&self, volume: VolumeId, number: u32) -> Result<File> {
        Ok(open_unlocked(&self.numbered(volume, number).0, false)?)
    }

    fn merge_layer(&self, overlay: Overlay, into: u32, size_bytes: u64) -> Result<()> {
        Ok(self.merge_overlay_now(overlay, into, size_bytes)?)
    }

    fn delete_layer(&self, overlay: Overlay) -> Result<()> {
        Ok(remove_unused(&self.overlay_path(overlay), &self.volumes)?)
    }
}
