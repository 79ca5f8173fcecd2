//! Keyslots, with the real `cryptsetup` on files.

use std::cell::Cell;

use tempfile::TempDir;

use super::*;
use crate::driver::MIB;

thread_local! {
    /// The number of commands that run before a simulated crash.
    static COMMANDS_LEFT: Cell<u32> = const { Cell::new(u32::MAX) };
}

/// Returns whether `work` needed no more than this number of commands.
fn finishes_within(commands: u32, work: impl FnOnce() -> Result<()>) -> bool {
    assert!(commands < 20, "the operation fails without a crash");
    COMMANDS_LEFT.set(commands);
    let finished = work().is_ok();
    COMMANDS_LEFT.set(u32::MAX);
    finished
}

fn host() -> (TempDir, DiskKeys) {
    let folder = tempfile::tempdir().unwrap();
    let keys = DiskKeys::in_folder(folder.path());
    keys.store_recovery_key(&RecoveryKey::generate()).unwrap();
    (folder, keys)
}

fn blank(folder: &TempDir, name: &str, mib: u64) -> Volume {
    let device = folder.path().join(name);
    File::create(&device).unwrap().set_len(mib * MIB).unwrap();
    let cryptsetup = || {
        let left = COMMANDS_LEFT.get().checked_sub(1);
        COMMANDS_LEFT.set(left.ok_or(io::ErrorKind::Interrupted)?);
        engines::command("cryptsetup")
    };
    Volume { device, cryptsetup }
}

fn encrypted(folder: &TempDir, keys: &DiskKeys) -> Volume {
    let disk = blank(folder, "disk", 3);
    keys.format(&disk, "owner", 512).unwrap();
    disk
}

fn opens(volume: &Volume, key: &RecoveryKey) -> bool {
    volume.test(key.expose().as_bytes()).is_ok()
}

fn boot(keys: &DiskKeys, volume: &Volume) -> Result<()> {
    keys.unlock(volume, &|key| volume.test(key))
}

#[test]
fn an_interrupted_format_is_completed_and_a_wipe_destroys_every_key() {
    let (folder, keys) = host();
    let disk = blank(&folder, "disk", 3);
    assert!(!keys.is_locked(&disk) && !is_unfinished(&disk));
    assert_eq!(disk.label().unwrap(), None);
    assert!(!finishes_within(1, || keys.format(&disk, "owner", 4096)));
    assert!(!keys.is_locked(&disk) && !is_unfinished(&disk));
    boot(&keys, &disk).unwrap();
    assert!(opens(&disk, &keys.recovery_key().unwrap()));
    assert_eq!(disk.label().unwrap().unwrap(), "owner");
    disks::wipe(&File::options().write(true).open(&disk.device).unwrap()).unwrap();
    assert!(fs::read(&disk.device).unwrap().iter().all(|it| *it == 0));
}

#[test]
fn a_wrong_key_changes_nothing() {
    let ((folder, old), (_state, new)) = (host(), host());
    let disk = encrypted(&folder, &old);
    let before = fs::read(&disk.device).unwrap();
    assert!(new.is_locked(&disk));
    assert!(matches!(boot(&new, &disk), Err(LuksError::WrongKey)));
    let adopted = new.adopt(&disk, &RecoveryKey::generate());
    assert!(matches!(adopted, Err(LuksError::WrongKey)));
    assert!(fs::read(&disk.device).unwrap() == before && !new.has_disk_key());
}

#[test]
fn an_adoption_survives_a_crash_at_every_step() {
    let ((folder, old), (_state, new)) = (host(), host());
    let key = old.recovery_key().unwrap();
    for commands in 0.. {
        let disk = encrypted(&folder, &old);
        let finished = finishes_within(commands, || new.adopt(&disk, &key));
        if new.is_locked(&disk) {
            new.adopt(&disk, &key).unwrap();
        }
        boot(&new, &disk).unwrap();
        assert!(opens(&disk, &new.recovery_key().unwrap()) && old.is_locked(&disk));
        if finished {
            break;
        }
    }
}

#[test]
fn a_host_without_a_recovery_key_keeps_that_of_an_adopted_disk() {
    let ((folder, old), state) = (host(), tempfile::tempdir().unwrap());
    let (disk, new) = (encrypted(&folder, &old), DiskKeys::in_folder(state.path()));
    let key = old.recovery_key().unwrap();
    new.adopt(&disk, &key).unwrap();
    boot(&new, &disk).unwrap();
    assert!(opens(&disk, &key) && !new.encrypts());
}

#[test]
fn a_rotation_survives_a_crash_at_every_step_and_reaches_a_disk_that_was_absent() {
    let (folder, keys) = host();
    let (state, disk) = (blank(&folder, "state", 20), encrypted(&folder, &keys));
    state.format(&keys.recovery_key().unwrap()).unwrap();
    let mut retired = Vec::new();
    for commands in 0..5 {
        retired.push(keys.recovery_key().unwrap());
        assert!(!finishes_within(commands, || keys.rotate_recovery_key(&state)));
        assert!(opens(&state, &keys.recovery_key().unwrap()));
    }
    keys.rotate_recovery_key(&state).unwrap();
    boot(&keys, &disk).unwrap();
    for volume in [&state, &disk] {
        assert!(opens(volume, &keys.recovery_key().unwrap()));
        assert!(!retired.iter().any(|key| opens(volume, key)));
    }
}

/// Released versions run `e2fsck` on the data partition. After a reinstall, the backup superblocks
/// of the previous file system are still there.
#[test]
fn a_version_without_encryption_does_not_repair_an_encrypted_partition() {
    let (folder, keys) = host();
    let disk = blank(&folder, "disk", 20);
    let mut mke2fs = engines::command("mke2fs").unwrap();
    mke2fs.args(["-q", "-t", "ext4"]).arg(&disk.device);
    assert!(mke2fs.status().unwrap().success());
    keys.format(&disk, DATA_PARTITION, 512).unwrap();
    let before = fs::read(&disk.device).unwrap();
    let mut e2fsck = engines::command("e2fsck").unwrap();
    let checked = e2fsck.arg("-p").arg(&disk.device).output().unwrap();
    assert_eq!(checked.status.code(), Some(8));
    assert!(fs::read(&disk.device).unwrap() == before);
}
