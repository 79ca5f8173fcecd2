//! The programs of a live update in RAM, and the links that tell init which of them to start.
//!
//! `image/init/src/live.rs` describes the links. A reboot discards all of this.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use rustix::fs::FileType;
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_remount, unmount};
use rustix::process::{Signal, getpid, kill_process};

/// Has one mount point for each version.
const VERSIONS: &str = "/run/limiquantix/live/versions";
const TRIAL: &str = "/run/limiquantix/live/trial";
const CURRENT: &str = "/run/limiquantix/live/current";
const FAILED: &str = "/run/limiquantix/live/failed";
const CAUSE: &str = "/run/limiquantix/live/cause";
const REPLY_WITHIN: Duration = Duration::from_millis(500);
/// Slow clients and hung storage must not delay the next daemon.
const EXIT_WITHIN: Duration = Duration::from_secs(5);

/// The directory with the replaceable files of this process's version.
pub(crate) fn root() -> PathBuf {
    let program = std::env::current_exe().unwrap_or_default();
    let root = program.ancestors().nth(2);
    let root = root.filter(|root| root.starts_with(VERSIONS));
    root.unwrap_or(Path::new("/")).to_owned()
}

/// Whether a trial has been requested and has not ended.
pub(crate) fn is_on_trial() -> bool {
    Path::new(TRIAL).is_symlink()
}

/// Unpacks a verified archive. [`clean_up`] undoes this, also after an error.
pub(crate) fn prepare(version: &str, archive: &[u8]) -> io::Result<()> {
    clean_up()?;
    let root = Path::new(VERSIONS).join(version);
    fs::create_dir(&root)?;
    load(archive, &root)
}

/// Makes init start the daemon of a prepared version when this one exits.
pub(crate) fn request_trial(version: &str) -> io::Result<()> {
    symlink(Path::new(VERSIONS).join(version), TRIAL)
}

/// Makes init start this version for the rest of the boot.
pub(crate) fn pass_trial() -> io::Result<()> {
    fs::rename(TRIAL, CURRENT)
}

/// Exits, which makes init start the previous version.
pub(crate) fn fail_trial(cause: &str) {
    tracing::warn!(cause, "live update: the trial failed");
    if let Err(error) = fs::write(CAUSE, cause) {
        tracing::warn!(%error, "could not record the cause of the rollback");
    }
    exit_daemon();
}

/// The version that init has given up, and the cause.
pub(crate) fn failure() -> Option<(String, String)> {
    let root = fs::read_link(FAILED).ok()?;
    let cause = fs::read_to_string(CAUSE).unwrap_or_else(|_| "the new daemon failed".to_owned());
    Some((root.file_name()?.to_str()?.to_owned(), cause))
}

/// Forgets a failure and unmounts all other versions. Their processes keep running.
pub(crate) fn clean_up() -> io::Result<()> {
    for file in [FAILED, CAUSE] {
        if fs::symlink_metadata(file).is_ok() {
            fs::remove_file(file)?;
        }
    }
    fs::create_dir_all(VERSIONS)?;
    for entry in fs::read_dir(VERSIONS)? {
        let path = entry?.path();
        if path != root() {
            // If a mount remains, removing its directory fails.
            let _ = unmount(&path, UnmountFlags::DETACH);
            fs::remove_dir(&path)?;
        }
    }
    Ok(())
}

/// Ends the daemon shortly after this returns. VMs keep running.
pub(crate) fn exit_daemon() {
    std::thread::spawn(|| {
        std::thread::sleep(REPLY_WITHIN);
        for signal in [Signal::TERM, Signal::KILL] {
            // A process may always signal itself.
            let _ = kill_process(getpid(), signal);
            std::thread::sleep(EXIT_WITHIN);
        }
    });
}

/// Fills a new file system, which is never both writable and executable.
fn load(archive: &[u8], root: &Path) -> io::Result<()> {
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    mount(
        "tmpfs",
        root,
        "tmpfs",
        flags | MountFlags::NOEXEC,
        c"mode=0755",
    )?;
    unpack(archive, root)?;
    // A child that another thread has just forked holds the written files open until its exec.
    for _ in 0..50 {
        match mount_remount(root, flags | MountFlags::RDONLY, c"") {
            Err(Errno::BUSY) => std::thread::sleep(Duration::from_millis(100)),
            done => return done.map_err(io::Error::from),
        }
    }
    Err(Errno::BUSY.into())
}

fn unpack(archive: &[u8], root: &Path) -> io::Result<()> {
    let mut input = zstd::Decoder::with_buffer(archive)?;
    loop {
        let mut reader = cpio::newc::Reader::new(input)?;
        if reader.entry().is_trailer() {
            return Ok(());
        }
        let (name, mode) = (reader.entry().name().to_owned(), reader.entry().mode());
        let mut parts = Path::new(&name).components();
        let is_inside = parts.all(|part| matches!(part, Component::Normal(_)));
        let path = root.join(&name);
        match FileType::from_raw_mode(mode) {
            FileType::Directory if is_inside => fs::create_dir(&path)?,
            FileType::RegularFile if is_inside => {
                io::copy(&mut reader, &mut File::create_new(&path)?)?;
            }
            _ => {
                return Err(io::Error::other(format!(
                    "unsupported archive entry `{name}`"
                )));
            }
        }
        fs::set_permissions(&path, Permissions::from_mode(mode & 0o755))?;
        input = reader.finish()?;
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn archive(name: &str, mode: u32) -> Vec<u8> {
        let builder = cpio::newc::Builder::new(name).mode(mode);
        let mut writer = builder.write(Vec::<u8>::new(), 3);
        writer.write_all(b"new").unwrap();
        let plain = cpio::newc::trailer(writer.finish().unwrap()).unwrap();
        zstd::encode_all(plain.as_slice(), 1).unwrap()
    }

    #[test]
    fn only_plain_files_below_the_root_are_unpacked() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        fs::create_dir(&root).unwrap();
        unpack(&archive("hostd", 0o104_755), &root).unwrap();
        assert_eq!(fs::read(root.join("hostd")).unwrap(), b"new");
        let permissions = fs::metadata(root.join("hostd")).unwrap().permissions();
        assert_eq!(permissions.mode(), 0o100_755);

        assert!(unpack(&archive("../outside", 0o100_644), &root).is_err());
        assert!(unpack(&archive("link", 0o120_777), &root).is_err());
        assert!(unpack(&archive("short", 0o100_644)[..30], &root).is_err());
    }
}
