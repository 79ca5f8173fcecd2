//! Encrypts a host's data partition and pool disks with dm-crypt.
//!
//! Each device has a LUKS2 header in its first MiB, so making it blank also destroys its volume
//! key. The header's label names the *owner*: the data partition, an LVM pool or a disk of the
//! replicated pool. An owner contains no hyphen.
//!
//! | Keyslot | Passphrase |
//! |---|---|
//! | 0 | The host's disk key, which never leaves its state partition |
//! | 1 | The host's recovery key |
//!
//! Only one slot changes at a time, and opening a device repairs either slot from the other.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use boot_trust::luks::{LuksError, RecoveryKey, Volume};
use hostd_sys::durable::write_private;
use hostd_sys::{engines, text};

use super::{disks, entries, file_name};

/// The owner of the data partition.
pub const DATA_PARTITION: &str = "data";
const PREFIX: &str = "lqx-crypt-";

const DISK_KEY: &str = "disk-key";
const RECOVERY_KEY: &str = "recovery-key";
/// The installer creates this empty file if the host encrypts its data.
const ENABLED: &str = "encrypt-disks";
const DISK_KEY_SLOT: u8 = 0;
const RECOVERY_SLOT: u8 = 1;

type Result<T> = std::result::Result<T, LuksError>;

/// The keys on a state partition. All methods block.
#[derive(Debug)]
pub struct DiskKeys {
    folder: PathBuf,
}

/// An open device.
#[derive(Debug)]
pub struct Mapping {
    /// The encrypted device, which may have been disconnected.
    pub device: PathBuf,
    pub(crate) owner: String,
    /// Whether another mapping, such as a logical volume, uses this one.
    pub(crate) is_held: bool,
}

impl DiskKeys {
    /// The keys of the running host.
    pub fn of_host() -> Self {
        Self::in_folder(Path::new("/state"))
    }

    /// The keys of a state partition whose files are in `folder`.
    pub fn in_folder(folder: &Path) -> Self {
        let folder = folder.to_owned();
        Self { folder }
    }

    /// Whether the data partition and all new pool disks are encrypted. An I/O error must not turn
    /// encryption off.
    pub fn encrypts(&self) -> bool {
        fs::exists(self.folder.join(ENABLED)).unwrap_or(true)
    }

    /// Makes [`Self::encrypts`] true. Only for a host that has no pool yet.
    pub fn enable(&self) -> io::Result<()> {
        write_private(&self.folder.join(ENABLED), &[])
    }

    /// Whether the host has ever encrypted or adopted a device.
    pub fn has_disk_key(&self) -> bool {
        self.folder.join(DISK_KEY).exists()
    }

    /// The host's recovery key.
    pub fn recovery_key(&self) -> io::Result<RecoveryKey> {
        self.read(RECOVERY_KEY)?
            .ok_or_else(|| io::Error::other("the host has no recovery key"))
    }

    /// Stores the recovery key, without changing any device.
    pub fn store_recovery_key(&self, key: &RecoveryKey) -> io::Result<()> {
        write_private(&self.folder.join(RECOVERY_KEY), key.expose().as_bytes())
    }

    /// Encrypts a device with logical sectors of this size, which destroys its contents. Returns
    /// the decrypted device, which is blank.
    pub fn create(&self, volume: &Volume, owner: &str, sector: u64) -> Result<PathBuf> {
        self.format(volume, owner, sector)?;
        let node = self.open(volume, owner)?;
        disks::wipe(&File::options().write(true).open(&node)?)?;
        Ok(node)
    }

    fn format(&self, volume: &Volume, owner: &str, sector: u64) -> Result<()> {
        let recovery = self.recovery_key()?;
        volume.format_compact(owner, sector, RECOVERY_SLOT, &recovery)?;
        volume.set_key(DISK_KEY_SLOT, &self.disk_key()?, &recovery)
    }

    /// Returns the decrypted device, which is mapped if necessary.
    ///
    /// # Errors
    /// [`LuksError::WrongKey`] if the device belongs to another installation. It is then unchanged.
    pub fn open(&self, volume: &Volume, owner: &str) -> Result<PathBuf> {
        if !is_open(owner, &volume.device) {
            engines::load_modules(&["dm-crypt"])?;
            let name = name(owner, &volume.device);
            self.unlock(volume, &|key| volume.open_with_discards(&name, key))?;
        }
        Ok(node(owner, &volume.device))
    }

    /// Calls `open` with the disk key, and repairs both keyslots.
    fn unlock(&self, volume: &Volume, open: &dyn Fn(&[u8]) -> Result<()>) -> Result<()> {
        let attempt = || -> Result<()> { open(self.key(DISK_KEY)?.expose().as_bytes()) };
        match attempt() {
            Err(LuksError::WrongKey) => {
                self.adopt(volume, &self.key(RECOVERY_KEY)?)?;
                attempt()?;
            }
            other => other?,
        }
        if let Err(error) = self.update_recovery_slot(volume) {
            let device = file_name(&volume.device);
            tracing::error!(device, %error, "could not store the recovery key on a disk");
        }
        Ok(())
    }

    /// Whether the device is encrypted, and no key of this host opens it.
    pub fn is_locked(&self, volume: &Volume) -> bool {
        let is_wrong = |file: &str| {
            let key = self.key(file);
            let tested = key.and_then(|key| volume.test(key.expose().as_bytes()));
            matches!(tested, Err(LuksError::WrongKey))
        };
        matches!(volume.is_encrypted(), Ok(true)) && is_wrong(DISK_KEY) && is_wrong(RECOVERY_KEY)
    }

    /// Gives a device that `key` opens this host's keys. A host without a recovery key leaves the
    /// device's own in place.
    pub fn adopt(&self, volume: &Volume, key: &RecoveryKey) -> Result<()> {
        volume.test(key.expose().as_bytes())?;
        volume.set_key(DISK_KEY_SLOT, &self.disk_key()?, key)?;
        self.update_recovery_slot(volume)
    }

    /// Replaces the recovery key of the state partition `state`. The stored key opens it at every
    /// step. Call [`Self::update_recovery_slot`] for the open devices afterwards.
    pub fn rotate_recovery_key(&self, state: &Volume) -> Result<()> {
        let new = RecoveryKey::generate();
        state.replace_recovery_key(&self.recovery_key()?, &new, || {
            self.store_recovery_key(&new)
        })
    }

    /// Makes the stored recovery key the only one of a device.
    pub fn update_recovery_slot(&self, volume: &Volume) -> Result<()> {
        // The next pass verifies a change, and notices a concurrent rotation.
        for _ in 0..3 {
            let Some(key) = self.read(RECOVERY_KEY)? else {
                return Ok(());
            };
            match volume.test(key.expose().as_bytes()) {
                Err(LuksError::WrongKey) => {
                    volume.set_key(RECOVERY_SLOT, &key, &self.key(DISK_KEY)?)?;
                }
                other => return other,
            }
        }
        Err(LuksError::Header("does not keep the recovery key"))
    }

    /// The disk key, which is generated on first use.
    fn disk_key(&self) -> io::Result<RecoveryKey> {
        if let Some(key) = self.read(DISK_KEY)? {
            return Ok(key);
        }
        let key = RecoveryKey::generate();
        write_private(&self.folder.join(DISK_KEY), key.expose().as_bytes())?;
        Ok(key)
    }

    /// A missing key counts as a wrong one.
    fn key(&self, file: &str) -> Result<RecoveryKey> {
        self.read(file)?.ok_or(LuksError::WrongKey)
    }

    fn read(&self, file: &str) -> io::Result<Option<RecoveryKey>> {
        let stored = match fs::read_to_string(self.folder.join(file)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            stored => stored?,
        };
        let damaged = || io::Error::other(format!("`{file}` on the state partition is damaged"));
        RecoveryKey::parse(&stored).map(Some).ok_or_else(damaged)
    }
}

/// A device, managed with the image's `cryptsetup`.
pub fn volume(device: &Path) -> Volume {
    Volume {
        device: device.to_owned(),
        cryptsetup: || engines::command("cryptsetup"),
    }
}

/// Whether formatting has stopped before the device got its first key.
pub(crate) fn is_unfinished(volume: &Volume) -> bool {
    matches!(volume.has_keys(), Ok(false))
}

/// Includes the kernel's name of the device, because a reconnected disk needs a new mapping while
/// its old one is still in use.
fn name(owner: &str, device: &Path) -> String {
    format!("{PREFIX}{owner}-{}", file_name(device))
}

/// The path of the decrypted device, which exists while it is open.
pub fn node(owner: &str, device: &Path) -> PathBuf {
    Path::new("/dev/mapper").join(name(owner, device))
}

pub(crate) fn is_open(owner: &str, device: &Path) -> bool {
    let mut holders = entries(format!("/sys/class/block/{}/holders", file_name(device)));
    holders.any(|it| text(it.join("dm/name")) == name(owner, device))
}

/// Lists the open devices without reading from them.
pub fn mappings() -> Vec<Mapping> {
    let parse = |block: PathBuf| {
        let name = text(block.join("dm/name"));
        let (owner, device) = name.strip_prefix(PREFIX)?.split_once('-')?;
        Some(Mapping {
            device: Path::new("/dev").join(device),
            owner: owner.to_owned(),
            is_held: entries(block.join("holders")).next().is_some(),
        })
    };
    entries("/sys/block").filter_map(parse).collect()
}

/// Removes the selected mappings of an owner. Fails if one is in use.
pub fn close(owner: &str, selected: impl Fn(&Mapping) -> bool) -> io::Result<()> {
    for mapping in mappings() {
        if mapping.owner == owner && selected(&mapping) {
            let closed = volume(&mapping.device).close(&name(owner, &mapping.device));
            closed.map_err(io::Error::other)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
