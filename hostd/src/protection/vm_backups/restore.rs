//! Fills the volumes of a restore, and writes the VM's firmware state after the commit.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use api::ids::{TaskId, VolumeId};
use api::users::Secret;
use api::vms::BootSpec;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::read::{DeflateDecoder, DeflateEncoder};
use hostd_backup::{Error, Progress, SnapshotReader};
use hostd_state::Fault;
use hostd_state::backups::{DiskRestore, JobReport, JobResult, PackedFirmware, Restore, Seeds};
use hostd_sys::fault;
use tokio::time::sleep;

use super::manifest::{self, SMALL_FILE_LEN_MAX};
use super::session::Session;
use super::{Backups, RETRY, superseded};
use crate::storage::driver::DriverError;
use crate::storage::point_in_time::FirmwareState;
use crate::storage::writer::VolumeWriter;
use crate::storage::{Volumes, passes};

/// How long to wait for a pool that is unreachable before any data has been written.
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
        let mut disks = Vec::new();
        for (volume, disk) in plan.volumes.iter().zip(&contents.disks) {
            let size = disk.size.bytes().ok_or_else(superseded)?;
            let writer = match plan.is_instant {
                true => None,
                false => Some(self.open_volume(*volume).await?),
            };
            disks.push((writer, size));
        }
        let filling = session.run(move |repository, progress| {
            let reader = repository.reader(snapshot, progress)?;
            let seeds = read_seeds(&reader)?;
            let firmware = PackedFirmware {
                secure_boot,
                uefi_variables: read_packed(&reader, manifest::UEFI_FILE)?,
                tpm_state: read_packed(&reader, manifest::TPM_FILE)?,
            };
            for (index, (volume, size)) in disks.into_iter().enumerate() {
                let name = manifest::disk_file(index);
                match volume {
                    Some(volume) => fill(&reader, &name, volume, size, progress)?,
                    None if reader.check_blocks(&name)? == size => {}
                    None => return Err(wrong_size(&name)),
                }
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

    /// Idempotent. Waits for an unreachable pool, because the VM already has the restored disks.
    pub(super) async fn write_firmware(&self, plan: &Restore) -> Result<JobResult, Fault> {
        let packed = plan.firmware.as_ref().ok_or_else(superseded)?;
        let state = FirmwareState {
            uefi_variables: packed.uefi_variables.as_ref().map(unpack).transpose()?,
            tpm_state: packed.tpm_state.as_ref().map(unpack).transpose()?,
        };
        loop {
            let writing = (self.volumes).write_firmware(plan.vm, packed.secure_boot, state.clone());
            match writing.await {
                Err(fault) if passes(&fault) || fault.code == "volume_in_use" => sleep(RETRY).await,
                written => return written.map(|()| JobResult::Done),
            }
        }
    }
}

fn size_of_file(reader: &SnapshotReader, name: &str) -> Option<u64> {
    let mut files = reader.files().into_iter();
    files.find(|file| file.name == name).map(|file| file.size)
}

pub(super) fn wrong_size(name: &str) -> Error {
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

pub(super) fn read_small(reader: &SnapshotReader, name: &str) -> Result<Option<Vec<u8>>, Error> {
    match size_of_file(reader, name) {
        None => Ok(None),
        Some(0..=SMALL_FILE_LEN_MAX) => reader.read_file(name).map(Some),
        Some(_) => Err(manifest::too_large(name)),
    }
}

pub(super) fn read_seeds(reader: &SnapshotReader) -> Result<Seeds, Error> {
    let name = manifest::SEEDS_FILE;
    let bytes = read_small(reader, name)?.ok_or_else(|| Error::NoFile(name.to_owned()))?;
    // The parser's message could quote a secret.
    serde_json::from_slice(&bytes).map_err(|_| Error::Damaged(format!("{name} is not valid")))
}

fn read_packed(reader: &SnapshotReader, name: &str) -> Result<Option<Secret>, Error> {
    let pack = |bytes: Vec<u8>| {
        let mut packed = Vec::new();
        DeflateEncoder::new(&bytes[..], Compression::fast())
            .read_to_end(&mut packed)
            .map_err(Error::Destination)?;
        Ok(Secret(STANDARD.encode(packed)))
    };
    read_small(reader, name)?.map(pack).transpose()
}

fn unpack(packed: &Secret) -> Result<Vec<u8>, Fault> {
    let decode = || -> io::Result<Vec<u8>> {
        let packed = STANDARD.decode(&packed.0).map_err(io::Error::other)?;
        let mut bytes = Vec::new();
        DeflateDecoder::new(&packed[..])
            .take(SMALL_FILE_LEN_MAX)
            .read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    decode().map_err(|error| {
        let cause = format!("could not decode the firmware state: {error}");
        fault("internal", cause, "report this as a bug")
    })
}
