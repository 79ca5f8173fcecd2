//! Simulated LVM, Ceph and iSCSI pools: files in a directory. No disk or server is accessed.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use api::hosts::DiskInfo;
use api::ids::VolumeId;
use api::pools::{HostDisk, Lun, PoolKind, PoolStatus, SnapshotMethod, VmStateHome};
use hostd_state::records::encryption::KeyLabel;
use hostd_state::records::volumes::moves::MoveMark;
use hostd_storage::driver::definitions::{Reader, Visitor};
use hostd_storage::driver::{
    Access, Definitions, DriverError, Fill, NativeSnapshots, Object, Ownership, PoolDriver, Result,
    Snapshot, StateVolumes,
};
use hostd_storage::file::definitions::DefinitionFiles;
use hostd_storage::{CopyPlan, Progress, progress};

use crate::DriverControl;

const DISK_BYTES: u64 = 1 << 40;

/// Two blank disks, and one that holds data.
pub fn simulated_disks() -> Vec<HostDisk> {
    (1..=3)
        .map(|number| HostDisk {
            id: Some(format!("sim-{number}")),
            unusable: None,
            disk: DiskInfo {
                name: format!("nvme{number}n1"),
                size_bytes: DISK_BYTES,
                model: "Simulated disk".to_owned(),
                serial: format!("sim-{number}"),
                removable: false,
                content: if number < 3 {
                    "blank"
                } else {
                    "XFS file system"
                }
                .to_owned(),
                blank: number < 3,
            },
        })
        .collect()
}

pub(crate) struct SimulatedPool {
    pub(crate) directory: PathBuf,
    pub(crate) definitions: DefinitionFiles,
    pub(crate) kind: PoolKind,
    pub(crate) owner: Arc<dyn Ownership>,
    pub(crate) control: DriverControl,
}

/// Unlike `fs::copy`, `cp` keeps holes.
fn copy(from: &Path, to: &Path) -> Result<()> {
    match Command::new("cp").args([from, to]).status()?.success() {
        true => Ok(()),
        false => Err(io::Error::other("cp failed").into()),
    }
}

impl SimulatedPool {
    fn label_new(&self, volume: VolumeId) -> Result<()> {
        let label = self.owner.key_label(volume);
        label.map_or(Ok(()), |it| self.set_key_label(volume, &it))
    }

    /// Number 0 is the volume itself; the others are snapshots.
    fn file(&self, volume: VolumeId, number: u32) -> PathBuf {
        self.directory.join(match number {
            0 => volume.to_string(),
            _ => format!("{volume}.{number}"),
        })
    }
}

fn remove(path: &Path) -> Result<()> {
    if path.is_dir() {
        fs::remove_dir_all(path)?;
    } else if path.exists() {
        fs::remove_file(path)?;
    }
    Ok(())
}

impl PoolDriver for SimulatedPool {
    fn connect(&self, _: bool) -> Result<()> {
        if let PoolKind::LvmThin(lvm) = &self.kind {
            for id in &lvm.disks {
                let found = simulated_disks()
                    .into_iter()
                    .find(|it| it.id.as_ref() == Some(id));
                let found = found
                    .ok_or_else(|| DriverError::Unusable(format!("the host has no disk `{id}`")))?;
                if !found.disk.blank && !lvm.erase.contains(id) {
                    return Err(DriverError::NeedsConsent(id.clone()));
                }
            }
        }
        Ok(fs::create_dir_all(&self.directory)?)
    }

    fn disconnect(&self) -> Result<()> {
        Ok(())
    }

    fn status(&self) -> Result<PoolStatus> {
        let files = fs::read_dir(&self.directory)?
            .flatten()
            .flat_map(|it| it.metadata());
        let lun = |(number, mib): (u32, u64)| {
            let wwid = format!("sim-lun-{number}");
            let volume = self
                .owner
                .luns()
                .iter()
                .find(|it| it.0.wwid == wwid)
                .map(|it| it.0.volume);
            Lun {
                number,
                wwid,
                size_bytes: mib << 20,
                blank: volume.is_none(),
                reservations: true,
                volume,
            }
        };
        let luns = (1..)
            .zip([1, 1024, 32 << 10, 64 << 10])
            .filter(|_| matches!(self.kind, PoolKind::Iscsi(_)));
        Ok(PoolStatus {
            total_bytes: DISK_BYTES,
            used_bytes: files.map(|it| it.blocks() * 512).sum(),
            luns: luns.map(lun).collect(),
            ..PoolStatus::default()
        })
    }

    fn list(&self) -> Result<Vec<Object>> {
        Ok(fs::read_dir(&self.directory)?
            .flatten()
            .filter_map(|it| Object::parse(it.file_name().to_str()?))
            .collect())
    }

    fn create(&self, volume: VolumeId, size_bytes: u64, fill: Option<Fill<'_>>) -> Result<()> {
        let new = self.file(volume, 0).with_extension("new");
        File::create(&new)?.set_len(size_bytes)?;
        // Like a real device, the file can also be read while it is filled.
        let file = File::options().read(true).write(true).open(&new)?;
        fill.map_or(Ok(()), |fill| self.control.copy(|| fill(&file)))?;
        // A test provides the contents of a LUN to import as a file that is named after it.
        for (lun, _) in self.owner.luns() {
            let contents = self.directory.join(&lun.wwid);
            if lun.volume == volume && lun.imported && contents.exists() {
                copy(&contents, &new)?;
            }
        }
        self.label_new(volume)?;
        Ok(fs::rename(new, self.file(volume, 0))?)
    }

    fn size(&self, volume: VolumeId) -> Result<u64> {
        Ok(self.file(volume, 0).metadata()?.len())
    }

    fn grow(&self, volume: VolumeId, size_bytes: u64) -> Result<()> {
        Ok(self
            .attach(volume, Access::Migrating)?
            .set_len(size_bytes)?)
    }

    fn delete(&self, object: Object) -> Result<()> {
        if let Object::Volume(volume) = object {
            let prefix = format!("{volume}.");
            for entry in fs::read_dir(&self.directory)?.flatten() {
                if entry.file_name().to_string_lossy().starts_with(&prefix) {
                    remove(&entry.path())?;
                }
            }
            self.definitions.write_definition(volume, None)?;
        }
        remove(&self.directory.join(object.to_string()))
    }

    fn attach(&self, volume: VolumeId, access: Access) -> Result<File> {
        self.control.inject()?;
        if access == Access::Exclusive && !self.owner.owns(Object::Volume(volume)) {
            return Err(DriverError::NotOwner(Object::Volume(volume)));
        }
        // A test creates this file to simulate a full Ceph pool, which maps no image for writing.
        if access != Access::ReadOnly && self.directory.join("full").exists() {
            return Err(DriverError::Full("the pool is full".to_owned()));
        }
        Ok(File::options()
            .read(true)
            .write(access != Access::ReadOnly)
            .open(self.file(volume, 0))?)
    }

    fn key_label(&self, stored: VolumeId) -> Result<Option<KeyLabel>> {
        match fs::read_to_string(self.directory.join(format!("{stored}.key"))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            text => Ok(Some(text?.parse::<KeyLabel>()?)),
        }
    }

    fn set_key_label(&self, stored: VolumeId, label: &KeyLabel) -> Result<()> {
        if !matches!(self.kind, PoolKind::Iscsi(_)) {
            // Other hosts may be reading the label.
            fs::create_dir_all(&self.directory)?;
            let new = tempfile::NamedTempFile::new_in(&self.directory)?;
            fs::write(&new, label.to_string())?;
            let path = self.directory.join(format!("{stored}.key"));
            new.persist(path).map_err(io::Error::from)?;
        }
        Ok(())
    }

    fn move_mark(&self, stored: VolumeId) -> Result<Option<MoveMark>> {
        match fs::read_to_string(self.directory.join(format!("{stored}.moved"))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            text => Ok(Some(MoveMark::read(&text?))),
        }
    }

    fn set_move_mark(&self, stored: VolumeId, mark: Option<&MoveMark>) -> Result<()> {
        let path = self.directory.join(format!("{stored}.moved"));
        match mark.filter(|_| !matches!(self.kind, PoolKind::Iscsi(_))) {
            Some(mark) => Ok(fs::write(path, mark.to_string())?),
            None => remove(&path),
        }
    }

    fn clone_volume(&self, plan: &CopyPlan, progress: &Progress) -> Result<()> {
        let source = self.file(plan.of, plan.files.first().copied().unwrap_or(0));
        self.control.copy(|| {
            progress::report(progress, 0)?;
            self.label_new(plan.volume)?;
            copy(&source, &self.file(plan.volume, 0))
        })?;
        self.grow(plan.volume, plan.size_bytes)
    }

    fn volume_usage(&self) -> Result<Vec<(VolumeId, u64)>> {
        let usage = |entry: fs::DirEntry| {
            let volume = entry.file_name().to_str()?.parse().ok()?;
            Some((volume, entry.metadata().ok()?.blocks() * 512))
        };
        let entries = fs::read_dir(&self.directory)?.flatten();
        let is_lvm = matches!(self.kind, PoolKind::LvmThin(_));
        Ok(entries.filter(|_| is_lvm).filter_map(usage).collect())
    }

    fn native_snapshots(&self) -> Option<&dyn NativeSnapshots> {
        (self.kind.properties().snapshots == SnapshotMethod::Native).then_some(self)
    }

    fn definitions(&self) -> Option<&dyn Definitions> {
        matches!(self.kind, PoolKind::CephRbd(_) | PoolKind::Replicated(_)).then_some(self)
    }

    fn state_volumes(&self) -> Option<&dyn StateVolumes> {
        (self.kind.properties().vm_state == VmStateHome::StateVolume).then_some(self)
    }
}

impl Definitions for SimulatedPool {
    fn read_definitions(&self) -> Result<Reader<'_>> {
        self.definitions.read_definitions()
    }

    /// All simulated Ceph pools share one RBD pool.
    fn visit_other_pools(&self, visit: Visitor<'_>) -> Result<()> {
        let is_external = matches!(self.kind, PoolKind::CephRbd(_));
        let Some(parent) = self.directory.parent().filter(|_| is_external) else {
            return Ok(());
        };
        for other in fs::read_dir(parent)?.flatten() {
            let Ok(pool) = other.file_name().to_string_lossy().parse() else {
                continue;
            };
            let definitions = DefinitionFiles(other.path());
            let read = definitions.read_definitions()?;
            for file in fs::read_dir(other.path()).into_iter().flatten().flatten() {
                if let Ok(volume) = file.file_name().to_string_lossy().parse()
                    && let Some(json) = read(volume)?
                {
                    visit(pool, volume, &json);
                }
            }
        }
        Ok(())
    }

    fn write_definition(&self, stored: VolumeId, json: Option<&[u8]>) -> Result<()> {
        self.definitions.write_definition(stored, json)
    }
}

impl NativeSnapshots for SimulatedPool {
    fn take_snapshot(&self, it: Snapshot) -> Result<()> {
        self.control.inject()?;
        copy(&self.file(it.volume, 0), &self.file(it.volume, it.number))
    }

    fn has_snapshot(&self, it: Snapshot) -> Result<bool> {
        Ok(self.file(it.volume, it.number).try_exists()?)
    }

    fn revert_to_snapshot(&self, it: Snapshot) -> Result<()> {
        copy(&self.file(it.volume, it.number), &self.file(it.volume, 0))?;
        self.grow(it.volume, it.size_bytes)
    }

    fn remove_snapshot(&self, it: Snapshot) -> Result<()> {
        remove(&self.file(it.volume, it.number))
    }
}

impl StateVolumes for SimulatedPool {
    fn mount_state_volume(&self, state: Object, _: u64) -> Result<PathBuf> {
        self.owner
            .owns(state)
            .then(|| self.directory.join(state.to_string()))
            .ok_or(DriverError::NotOwner(state))
    }
}
