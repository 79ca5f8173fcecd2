//! A VM's VMM log: the standard error of its processes, and the daemon's notes about them.
//!
//! ```text
//! RUN/vms/<id>/log    the current run
//! RUN/vms/logs/<id>   earlier runs; kept after the VM has left, to explain why it did
//! ```

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use api::ids::VmId;
use tracing::warn;

use crate::launch::VmFolder;
use crate::refusals::shortened;

pub(crate) const FOLDER: &str = "logs";
const TAIL_BYTES: usize = 64 << 10;
/// The most VMs whose earlier runs are kept. `/run` is in memory.
const KEPT_MAX: usize = 512;
const NOTE: &str = "hostd: ";

/// Appends a line of the daemon's to the current run.
pub(crate) fn note(folder: &VmFolder, text: &str) {
    let line = format!("{NOTE}{:.3} {text}\n", jiff::Timestamp::now());
    let file = File::options().append(true).open(folder.log_path());
    if let Err(error) = file.and_then(|mut file| file.write_all(line.as_bytes())) {
        warn!(%error, text, "could not write to a VMM log");
    }
}

/// The last line that a process has written since the daemon's last note.
pub(crate) fn last_words(log: &Path) -> Option<String> {
    let log = tail(log).ok()?;
    let log = String::from_utf8_lossy(&log);
    let mut lines = log.lines().rev().take_while(|line| !line.starts_with(NOTE));
    // A panic message is followed by a note about backtraces.
    let last = lines.find(|line| !line.trim().is_empty() && !line.starts_with("note: "));
    last.map(shortened)
}

/// The end of a VM's log. Empty if the VM has not run on this host.
pub(crate) fn read(run: &Path, vm: VmId) -> io::Result<Vec<u8>> {
    let mut log = tail(&run.join(FOLDER).join(vm.to_string()))?;
    log.extend(tail(&VmFolder::of(run, vm).log_path())?);
    Ok(log.split_off(log.len().saturating_sub(TAIL_BYTES)))
}

/// The VMs that have a log.
pub(crate) fn list(run: &Path) -> io::Result<BTreeSet<VmId>> {
    let mut vms = BTreeSet::new();
    for folder in [run, &run.join(FOLDER)] {
        if folder.try_exists()? {
            for entry in fs::read_dir(folder)? {
                vms.extend(entry?.file_name().to_string_lossy().parse::<VmId>().ok());
            }
        }
    }
    Ok(vms)
}

/// Adds the current run to the earlier ones, before the VM's runtime directory is removed.
pub(crate) fn keep(run: &Path, vm: VmId) -> io::Result<()> {
    let folder = run.join(FOLDER);
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&folder)?;
    fs::write(folder.join(vm.to_string()), read(run, vm)?)?;
    let mut by_age = BTreeSet::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        by_age.insert((entry.metadata()?.modified()?, entry.path()));
    }
    let mut oldest = by_age.iter().rev().skip(KEPT_MAX);
    oldest.try_for_each(|(_, path)| fs::remove_file(path))
}

fn tail(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        file => file?,
    };
    let (mut bytes, most) = (Vec::new(), TAIL_BYTES as u64);
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(most)))?;
    file.take(most).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_outlives_its_runs_and_its_end_is_the_cause() {
        let (run, vm) = (tempfile::tempdir().unwrap(), VmId::mint());
        let (run, noise) = (run.path(), "noise\n".repeat(TAIL_BYTES));
        let folder = VmFolder::of(run, vm);
        assert_eq!(read(run, vm).unwrap(), b"");
        for log in [noise + "cause\n", "cause\nnote: backtrace\n".to_owned()] {
            fs::create_dir(folder.path()).unwrap();
            fs::write(folder.log_path(), log).unwrap();
            assert_eq!(folder.last_words().unwrap(), "cause");
            note(&folder, "later event");
            assert_eq!(folder.last_words(), None);
            keep(run, vm).unwrap();
            folder.clear().unwrap();
        }
        let log = String::from_utf8(read(run, vm).unwrap()).unwrap();
        assert_eq!((log.len(), log.matches("cause").count()), (TAIL_BYTES, 2));
        assert_eq!(list(run).unwrap(), [vm].into());

        for _ in 0..KEPT_MAX {
            let older = File::create(run.join(FOLDER).join(VmId::mint().to_string()));
            older.unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        keep(run, vm).unwrap();
        let kept = list(run).unwrap();
        assert!(kept.len() == KEPT_MAX && kept.contains(&vm));
    }
}
