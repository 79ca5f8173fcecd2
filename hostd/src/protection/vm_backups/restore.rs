//! Fills the volumes of a restore, and writes the VM's firmware state after the commit.

use std::io;
use std::time::{Duration, Instant};

use api::FaultCode;
use api::ids::{TaskId, VolumeId};
use api::vms::BootSpec;
use hostd_backup::{Error, Progress, SnapshotReader};
use hostd_state::Fault;
use hostd_state::jobs::backups::{JobReport, JobResult, Seeds};
use hostd_state::records::backups::{DiskRestore, Restore};
use hostd_state::records::encryption::KeyOwner;
use tokio::time::sleep;

use super::manifest::{self, SMALL_FILE_LEN_MAX};
use super::session::Session;
use super::{Backups, RETRY, firmware, folders, superseded};
use crate::storage::driver::DriverError;
use crate::storage::keyring::ClusterKey;
use crate::storage::passes;
use crate::storage::point_in_time::FirmwareState;
use crate::storage::writer::VolumeWriter;

/// How long to wait for an unreachable pool or a missing key before any data has been written.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

impl Backups {
    pub(super) async fn restore(
        &self,
        task: TaskId,
        plan: &Restore,
        session: Session,
    ) -> Result<JobResult, Fault> {
        let snapshot = self.snapshot_of(plan.backup)?;
        let contents = (self.cluster)
            .read(|state| Some(state.backup(plan.backup)?.stored.as_ref()?.contents.clone()));
        let contents = contents.ok_or_else(superseded)?;
        let secure_boot = matches!(
            contents.config.boot,
            BootSpec::Firmware {
                secure_boot: true,
                ..
            }
        );
        let key = self.firmware_key(plan).await?;
        let mut disks = Vec::new();
        for (volume, disk) in plan.volumes.iter().zip(&contents.disks) {
            let size = disk.size.bytes().ok_or_else(superseded)?;
            let writer = match plan.is_instant {
                true => None,
                false => Some(self.open_volume(*volume).await?),
            };
            disks.push((writer, size));
        }
        let mut roots = Vec::new();
        for folder in &plan.folders {
            roots.push(self.volumes.folder(folder.volume).await?);
        }
        let filling = session.run(move |repository, progress| {
            let reader = repository.reader(snapshot, progress)?;
            let seeds = read_seeds(&reader)?;
            let files = FirmwareState {
                uefi_variables: read_small(&reader, manifest::UEFI_FILE)?,
                tpm_state: read_small(&reader, manifest::TPM_FILE)?,
            };
            let firmware =
                firmware::pack(&files, secure_boot, key.as_ref()).map_err(Error::Destination)?;
            for (index, (volume, size)) in disks.into_iter().enumerate() {
                let name = manifest::disk_file(index);
                match volume {
                    Some(volume) => fill(&reader, &name, volume, size, progress)?,
                    None if reader.check_blocks(&name)? == size => {}
                    None => return Err(wrong_size(&name)),
                }
            }
            for (index, root) in roots.iter().enumerate() {
                let name = manifest::folder_file(index);
                reader.read_stream(&name, |input| folders::unpack(input, root), progress)?;
            }
            Ok(JobReport::Restored { seeds, firmware })
        });
        let restored = filling.await?;
        drop(session);
        self.report(task, restored).await;
        let plan = self.committed_restore(task).ok_or_else(superseded)?;
        self.write_firmware(&plan).await
    }

    pub(super) async fn restore_disk(
        &self,
        plan: &DiskRestore,
        session: &Session,
    ) -> Result<JobResult, Fault> {
        let (snapshot, index) = (self.snapshot_of(plan.backup)?, plan.disk as usize);
        let size = self.cluster.read(|state| {
            let stored = state.backup(plan.backup)?.stored.as_ref()?;
            stored.contents.disks.get(index)?.size.bytes()
        });
        let size = size.ok_or_else(superseded)?;
        let volume = self.open_volume(plan.volume).await?;
        let filling = session.run(move |repository, progress| {
            let reader = repository.reader(snapshot, progress)?;
            fill(&reader, &manifest::disk_file(index), volume, size, progress)
        });
        filling.await.map(|()| JobResult::Done)
    }

    /// The key that protects the firmware state in the log, if the VM is or becomes encrypted.
    async fn firmware_key(&self, plan: &Restore) -> Result<Option<ClusterKey>, Fault> {
        let (is_encrypted, current) = self.cluster.read(|state| {
            let is_encrypted = state.data_key(KeyOwner::Vm(plan.vm)).is_some()
                || plan.volumes.iter().any(|id| state.is_encrypted(*id));
            (is_encrypted, state.encryption().current.clone())
        });
        if !is_encrypted {
            return Ok(None);
        }
        let id = current.ok_or_else(|| firmware::no_key("the cluster has no key"))?;
        let deadline = Instant::now() + OPEN_TIMEOUT;
        loop {
            match firmware::cluster_key(self.volumes.keyring(), &id) {
                Err(_) if Instant::now() < deadline => sleep(RETRY).await,
                found => return found.map(Some),
            }
        }
    }

    async fn open_volume(&self, volume: VolumeId) -> Result<VolumeWriter<'static>, Fault> {
        let deadline = Instant::now() + OPEN_TIMEOUT;
        loop {
            match self.volumes.open_writer(volume).await {
                Err(fault) if passes(&fault) && Instant::now() < deadline => sleep(RETRY).await,
                opened => return opened,
            }
        }
    }

    pub(super) fn committed_restore(&self, task: TaskId) -> Option<Restore> {
        let plan = (self.cluster).read(|state| state.backup_job(task)?.restore().cloned());
        plan.filter(|plan| plan.firmware.is_some())
    }

    /// Idempotent. Waits for the pool and the key, because the VM already has the restored disks.
    pub(super) async fn write_firmware(&self, plan: &Restore) -> Result<JobResult, Fault> {
        let packed = plan.firmware.as_ref().ok_or_else(superseded)?;
        let state = loop {
            match firmware::unpack(packed, self.volumes.keyring()) {
                Err(fault) if passes(&fault) => sleep(RETRY).await,
                unpacked => break unpacked?,
            }
        };
        loop {
            let writing = (self.volumes).write_firmware(plan.vm, packed.secure_boot, state.clone());
            match writing.await {
                Err(fault) if passes(&fault) || fault.code == FaultCode::VolumeInUse => {
                    sleep(RETRY).await
                }
                written => return written.map(|()| JobResult::Done),
            }
        }
    }
}

fn size_of_file(reader: &SnapshotReader, name: &str) -> Option<u64> {
    let mut files = reader.files().into_iter();
    files.find(|file| file.name == name).map(|file| file.size)
}

pub(in crate::protection) fn wrong_size(name: &str) -> Error {
    let problem = format!("{name} is missing or does not have the size in the manifest");
    Error::Damaged(problem)
}

/// The volume reads as zeroes beforehand.
fn fill(
    reader: &SnapshotReader,
    name: &str,
    mut volume: VolumeWriter<'_>,
    size: u64,
    progress: &Progress,
) -> Result<(), Error> {
    if size_of_file(reader, name) != Some(size) {
        return Err(wrong_size(name));
    }
    let mut write = |offset: u64, data: &[u8]| {
        volume.write(offset, data).map_err(|error| match error {
            DriverError::Io(error) => error,
            DriverError::Full(cause) => io::Error::new(io::ErrorKind::StorageFull, cause),
            other => io::Error::other(other),
        })
    };
    reader.restore(name, &mut write, progress)?;
    volume.finish().map_err(Error::Destination)
}

pub(in crate::protection) fn read_small(
    reader: &SnapshotReader,
    name: &str,
) -> Result<Option<Vec<u8>>, Error> {
    match size_of_file(reader, name) {
        None => Ok(None),
        Some(0..=SMALL_FILE_LEN_MAX) => reader.read_file(name).map(Some),
        Some(_) => Err(manifest::too_large(name)),
    }
}

pub(in crate::protection) fn read_seeds(reader: &SnapshotReader) -> Result<Seeds, Error> {
    let name = manifest::SEEDS_FILE;
    let bytes = read_small(reader, name)?.ok_or_else(|| Error::NoFile(name.to_owned()))?;
    // The parser's message could quote a secret.
    api::json::from_slice(&bytes).map_err(|_| Error::Damaged(format!("{name} is not valid")))
}
