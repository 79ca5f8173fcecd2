//! The disk of the memory tier: a label in its first MiB, and then a plain dm-crypt mapping.
//!
//! `cryptsetup` reads each mapping's key from `/dev/urandom`. The key stays in the kernel and is
//! never stored, so the contents are unreadable after a reboot.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::ids::PoolDiskId;
use api::memory_tier::MemoryTierPhase;
use api::units::Mib;
use hostd_state::records::memory::TierRecord;
use hostd_sys::swap::MAPPING_PREFIX;
use hostd_sys::{Roots, engines, text};
use rustix::fs::OFlags;

use crate::driver::{DriverError, disks, program};

const MAGIC: &str = "LQX MEMORY TIER ";
/// The magic string and a UUID.
const LABEL_LEN: usize = MAGIC.len() + 36;
const OPEN: &str = "open --batch-mode --type plain --cipher aes-xts-plain64 --key-size 512 \
                    --key-file /dev/urandom --sector-size 4096 --offset 2048";
const PROGRAM_LIMIT: Duration = Duration::from_secs(45);

/// Why the disk cannot be opened or released.
#[derive(Debug, thiserror::Error)]
pub enum TierDiskError {
    /// The host has no disk with this ID.
    #[error("the disk is missing")]
    Missing,
    /// The disk is in use or unsuitable.
    #[error("the disk cannot be used: {0}")]
    Unusable(String),
    /// The request has no consent to erase the disk.
    #[error("the disk holds data")]
    HoldsData,
    /// Something else has written to the disk since it was added.
    #[error("the disk no longer has the memory tier's label")]
    LabelLost,
    /// `cryptsetup` failed.
    #[error(transparent)]
    Program(#[from] DriverError),
    /// A system call failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The decrypted device. It outlives the daemon.
#[derive(Debug)]
pub struct Mapping {
    /// The ID of the tier's record.
    pub id: PoolDiskId,
    /// The device node.
    pub path: PathBuf,
    /// Its size.
    pub size: Mib,
}

impl Mapping {
    /// Finds the host's mapping without accessing the disk.
    pub fn find() -> Option<Self> {
        fs::read_dir("/sys/block").ok()?.flatten().find_map(|it| {
            let name = text(it.path().join("dm/name"));
            Some(Self {
                id: name.strip_prefix(MAPPING_PREFIX)?.parse().ok()?,
                path: Path::new("/dev").join(it.file_name()),
                size: Mib(text(it.path().join("size")).parse::<u64>().ok()? >> 11),
            })
        })
    }

    /// Maps up to `size_max` of the disk with a new key. Labels the disk if the tier is new.
    ///
    /// # Errors
    /// See [`TierDiskError`].
    pub fn create(tier: &TierRecord, size_max: Mib) -> Result<Self, TierDiskError> {
        let (disk, device) = open(tier)?;
        let is_new = tier.phase == MemoryTierPhase::Preparing;
        match is_new {
            true => claim(&device, tier.id, tier.erase)?,
            false if has_label(&device, tier.id)? => {}
            false => return Err(TierDiskError::LabelLost),
        }
        drop(device);
        engines::load_modules(&["dm-crypt"])?;
        // The last MiB stays blank, because RAID and GPT signatures are looked for there.
        let mib = (disk.block.len >> 20).saturating_sub(2).min(size_max.0);
        let (sectors, path, id) = (mib << 11, disk.block.path.display(), tier.id);
        run(
            "cryptsetup",
            &format!("{OPEN} --size {sectors} {path} {MAPPING_PREFIX}{id}"),
        )?;
        Self::find().ok_or(TierDiskError::Missing)
    }

    /// Removes the mapping, which destroys its key.
    ///
    /// # Errors
    /// The device is in use.
    pub fn close(self) -> Result<(), TierDiskError> {
        // Unlike `cryptsetup close`, this does not open the disk, which may be gone.
        run("dmsetup", &format!("remove {MAPPING_PREFIX}{}", self.id))
    }
}

/// Makes the disk blank if it has this tier's label.
///
/// # Errors
/// The disk is missing, broken or in use.
pub fn erase(tier: &TierRecord) -> Result<(), TierDiskError> {
    let (_, device) = open(tier)?;
    if has_label(&device, tier.id)? {
        disks::wipe(&device)?;
    }
    Ok(())
}

/// Whether a disk's first MiB has a label and nothing else. Partitioning tools keep the first
/// bytes of a disk, so the label alone does not prove that the disk is still unused.
pub fn is_label(head: &[u8]) -> bool {
    head.starts_with(MAGIC.as_bytes()) && head.iter().skip(LABEL_LEN).all(|byte| *byte == 0)
}

fn open(tier: &TierRecord) -> Result<(disks::Disk, File), TierDiskError> {
    let mut all = disks::list(&Roots::default()).into_iter();
    let disk = all.find(|it| it.id.as_ref() == Some(&tier.disk));
    let disk = disk.ok_or(TierDiskError::Missing)?;
    if let Some(cause) = &disk.unusable {
        return Err(TierDiskError::Unusable(cause.clone()));
    }
    let mut options = File::options();
    options.read(true).write(true);
    options.custom_flags(OFlags::EXCL.bits() as i32);
    let device = options.open(&disk.block.path)?;
    Ok((disk, device))
}

fn head(device: &File) -> io::Result<Vec<u8>> {
    let mut head = vec![0; 1 << 20];
    device.read_exact_at(&mut head, 0)?;
    Ok(head)
}

fn has_label(device: &File, id: PoolDiskId) -> io::Result<bool> {
    let head = head(device)?;
    Ok(is_label(&head) && head.starts_with(format!("{MAGIC}{id}").as_bytes()))
}

/// The disk of an earlier tier needs no consent, because its key is gone.
fn claim(device: &File, id: PoolDiskId, may_erase: bool) -> Result<(), TierDiskError> {
    if !may_erase && !is_label(&head(device)?) && !disks::is_blank(device)? {
        return Err(TierDiskError::HoldsData);
    }
    disks::wipe(device)?;
    device.write_all_at(format!("{MAGIC}{id}").as_bytes(), 0)?;
    Ok(device.sync_all()?)
}

fn run(name: &'static str, line: &str) -> Result<(), TierDiskError> {
    let mut command = program::bound(engines::command(name)?);
    command.env("DM_DISABLE_UDEV", "1");
    let arguments: Vec<_> = line.split_whitespace().collect();
    program::execute(command, name, &arguments, PROGRAM_LIMIT)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_was_reused_is_neither_recognized_nor_claimed_without_consent() {
        let device = tempfile::tempfile().unwrap();
        device.set_len(4 << 20).unwrap();
        let [old, new] = [uuid::Uuid::nil(), uuid::Uuid::max()].map(PoolDiskId);
        claim(&device, old, false).unwrap();
        assert!(!has_label(&device, new).unwrap());
        claim(&device, new, false).unwrap();
        assert!(has_label(&device, new).unwrap());

        device.write_all_at(b"EFI PART", 512).unwrap();
        let before = head(&device).unwrap();
        assert!(!has_label(&device, new).unwrap());
        let refused = claim(&device, new, false);
        assert!(matches!(refused, Err(TierDiskError::HoldsData)));
        assert!(head(&device).unwrap() == before);
        claim(&device, new, true).unwrap();
        assert!(has_label(&device, new).unwrap());
    }
}
