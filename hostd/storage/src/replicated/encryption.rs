//! Encrypts both partitions of a pool disk. The partition table and the label stay readable, so
//! that a recovery finds a disk before it has the key.

use std::fs::File;
use std::io;
use std::path::Path;

use api::FaultCode;
use api::ids::PoolDiskId;
use boot_trust::luks::{LuksError, RecoveryKey, Volume};
use hostd_sys::fault;

use super::partitions::{self, Devices};
use super::platform::{Appliance, Platform};
use super::{DiskError, label};
use crate::driver::dm_crypt::{self, DiskKeys};

/// Why the disks of another installation were not adopted.
#[derive(Debug, thiserror::Error)]
pub enum AdoptError {
    /// There is nothing to adopt.
    #[error("the host has no locked disk of a replicated pool")]
    NoneLocked,
    /// The key opens none of these disks.
    #[error("the key does not unlock any of these disks: {}", .0.join(", "))]
    WrongKey(Vec<String>),
    /// This disk could not be read or changed.
    #[error("could not change the keys of disk `{0}`")]
    Disk(String, #[source] LuksError),
}

/// Gives this host's keys to every locked disk that `key` opens. Repeating the call completes an
/// interrupted one.
pub fn adopt_disks(key: &RecoveryKey) -> Result<(), AdoptError> {
    let mut found = Appliance.found_disks();
    found.retain(|it| it.is_locked);
    let mut result = Err(match found.is_empty() {
        true => AdoptError::NoneLocked,
        false => AdoptError::WrongKey(found.iter().map(|it| it.disk.clone()).collect()),
    });
    for disk in found {
        let mut volumes = locked_partitions(disk.label.disk).into_iter();
        match volumes.try_for_each(|it| DiskKeys::of_host().adopt(&it, key)) {
            Ok(()) => {
                tracing::info!(disk = disk.disk, "unlocked a disk with its recovery key");
                result = Ok(());
            }
            Err(LuksError::WrongKey) => {}
            Err(error) => return Err(AdoptError::Disk(disk.disk, error)),
        }
    }
    result
}

/// Whether a disk needs the recovery key of another installation.
pub(super) fn is_locked(disk: PoolDiskId) -> bool {
    !locked_partitions(disk).is_empty()
}

fn locked_partitions(disk: PoolDiskId) -> Vec<Volume> {
    let devices = partitions::find(Path::new("/sys/block"), disk)
        .ok()
        .flatten();
    // On a plain disk, the second partition can hold a guest's LUKS header.
    let devices = devices.filter(|it| matches!(is_encrypted(it), Ok(true)));
    let paths = devices.into_iter().flat_map(|it| [it.metadata, it.data]);
    paths
        .filter(|path| !dm_crypt::is_open(&owner(disk), path))
        .map(|path| dm_crypt::volume(&path))
        .filter(|volume| DiskKeys::of_host().is_locked(volume))
        .collect()
}

/// The header counts too, because the label may be damaged.
pub(super) fn is_encrypted(devices: &Devices) -> io::Result<bool> {
    Ok(label::is_encrypted(&File::open(&devices.whole)?)?
        || dm_crypt::volume(&devices.metadata).is_encrypted()?)
}

/// The nodes that an encrypted disk has while it is open.
pub(super) fn decrypted(disk: PoolDiskId, devices: &Devices) -> Devices {
    Devices {
        whole: devices.whole.clone(),
        metadata: dm_crypt::node(&owner(disk), &devices.metadata),
        data: dm_crypt::node(&owner(disk), &devices.data),
    }
}

/// Opens both partitions. Those of a new disk are formatted, unless they have a key.
pub(super) fn open(disk: PoolDiskId, devices: &Devices, is_new: bool) -> Result<(), DiskError> {
    let (keys, owner) = (DiskKeys::of_host(), owner(disk));
    for partition in [&devices.metadata, &devices.data] {
        let volume = dm_crypt::volume(partition);
        let opened = if is_new && (!volume.is_encrypted()? || dm_crypt::is_unfinished(&volume)) {
            let sector = rustix::fs::ioctl_blksszget(File::open(partition)?);
            keys.create(&volume, &owner, u64::from(sector.map_err(io::Error::from)?))
        } else {
            keys.open(&volume, &owner)
        };
        opened.map_err(|error| match error {
            LuksError::WrongKey => DiskError::Failed(fault(
                FaultCode::DiskLocked,
                "it is encrypted, and this host's keys do not unlock it",
                "run `lqx host unlock-disks` with the recovery key of its previous host",
            )),
            other => DiskError::failed(other),
        })?;
    }
    Ok(())
}

pub(super) fn close(disk: PoolDiskId) -> io::Result<()> {
    dm_crypt::close(&owner(disk), |_| true)
}

fn owner(disk: PoolDiskId) -> String {
    disk.0.simple().to_string()
}
