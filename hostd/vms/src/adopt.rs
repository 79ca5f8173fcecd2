//! Children that outlived a restart of the daemon, and those that ended meanwhile.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use hostd_sys::report::chain;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags};
use tracing::warn;

use super::launch::{Identity, ProcessRecord, VmFolder};
use super::supervisor::reap;
use super::{output, vmm_log};

/// How long two processes may take to decide which of them has a VM: longer than the old one waits for the new one.
const DECIDED_WITHIN: Duration = Duration::from_secs(15);
const LOOK_AGAIN: Duration = Duration::from_millis(5);

/// A VM that an earlier daemon launched.
#[derive(Debug)]
pub struct Found {
    /// Who it was.
    pub process: ProcessRecord,
    /// Its folder.
    pub folder: VmFolder,
    /// A handle on it, if it lives.
    pub pidfd: Option<OwnedFd>,
    /// And on its TPM's process.
    pub tpm: Option<OwnedFd>,
}

/// Looks through the VMs' folders. A folder without a readable record never held a running VM (its child ends when it
/// gets no go-ahead) and is removed.
///
/// # Errors
/// The folder of folders can not be read.
pub fn scan(run: &Path) -> io::Result<Vec<Found>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(run)? {
        let entry = entry?;
        if entry.file_name() == output::FOLDER || entry.file_name() == vmm_log::FOLDER {
            continue;
        }
        let Some(vm) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
        else {
            warn!(name = ?entry.file_name(), "ignoring an entry that is not a VM directory");
            continue;
        };
        let folder = VmFolder::of(run, vm);
        match folder.process() {
            Ok(process) if process.vm == vm => found.push(settled(process, folder)),
            Ok(_) | Err(_) => {
                warn!(%vm, "cleaning up an incomplete VM launch");
                folder.clear()?;
            }
        }
    }
    Ok(found)
}

/// Which of the processes that a record names has its VM. If there are two, that is decided soon: this waits for it, and writes it down.
pub(super) fn settled(mut process: ProcessRecord, folder: VmFolder) -> Found {
    let old = Identity {
        pid: process.pid,
        start_time: process.start_time,
    };
    let mut pidfd = living(old);
    if let Some(heir) = process.heir.take() {
        let until = Instant::now() + DECIDED_WITHIN;
        while let (Some(_), Some(_)) = (alive(old), alive(heir)) {
            if Instant::now() >= until {
                // Whichever it is, it holds the VM's disks: nobody else can start it.
                warn!(vm = %process.vm, "a VM has two VMM processes and neither has exited");
                break;
            }
            std::thread::sleep(LOOK_AGAIN);
        }
        pidfd = alive(old);
        if let (None, Some(new)) = (&pidfd, alive(heir)) {
            pidfd = Some(new);
            Identity {
                pid: process.pid,
                start_time: process.start_time,
            } = heir;
        }
        if let Err(error) = folder.set_process(&process) {
            // A daemon that comes later looks again.
            warn!(vm = %process.vm, error = %chain(&error), "could not save the VMM process record");
        }
    }
    Found {
        pidfd,
        tpm: process.tpm.and_then(living),
        process,
        folder,
    }
}

/// A handle on a process that has not ended. If it has and is our child, nothing is left of it.
fn alive(process: Identity) -> Option<OwnedFd> {
    let pidfd = living(process)?;
    let mut ended = [PollFd::new(&pidfd, PollFlags::IN)];
    let at_once = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    match poll(&mut ended, Some(&at_once)) {
        Ok(1) => {
            reap(pidfd.as_fd());
            None
        }
        _ => Some(pidfd),
    }
}

/// A handle on the very process that was written down; a later one of the same number is not it.
fn living(process: Identity) -> Option<OwnedFd> {
    let pid = Pid::from_raw(i32::try_from(process.pid).ok()?)?;
    let pidfd = rustix::process::pidfd_open(pid, PidfdFlags::NONBLOCK).ok()?;
    // Asked after the handle was taken: if the number still has that start time, the handle is on that process.
    (Identity::of(process.pid).ok()? == process).then_some(pidfd)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launch::start_time;
    use api::ids::VmId;

    #[test]
    fn of_two_processes_the_one_that_lives_has_the_vm() {
        let run = tempfile::tempdir().unwrap();
        let sleep = || {
            std::process::Command::new("sleep")
                .arg("60")
                .spawn()
                .unwrap()
        };
        for heir_dies in [true, false] {
            let mut both = [sleep(), sleep()];
            let [old, heir] = both.each_ref().map(|it| Identity::of(it.id()).unwrap());
            let process = ProcessRecord {
                vm: VmId::mint(),
                generation: 3,
                pid: old.pid,
                start_time: old.start_time,
                uid: 70_000,
                media: vec![],
                tpm: None,
                leased: false,
                agent_answered: false,
                heir: Some(heir),
            };
            let folder = VmFolder::of(run.path(), process.vm);
            fs::create_dir(folder.path()).unwrap();
            folder.set_process(&process).unwrap();
            // While the next daemon looks already.
            let late = std::thread::spawn(move || {
                std::thread::sleep(Duration::from_millis(50));
                both[usize::from(heir_dies)].kill().unwrap();
                both
            });
            let found = scan(run.path()).unwrap();
            let found = found.iter().find(|it| it.process.vm == process.vm).unwrap();
            let lives = if heir_dies { old } else { heir };
            assert_eq!(found.process.pid, lives.pid);
            assert!(found.pidfd.is_some());
            assert_eq!(found.folder.process().unwrap(), found.process);
            for mut child in late.join().unwrap() {
                let _ = child.kill();
                let _ = child.wait();
            }
        }
    }

    #[test]
    fn the_living_are_told_from_the_dead_and_from_those_who_took_their_number() {
        let run = tempfile::tempdir().unwrap();
        let me = std::process::id();
        let record = |pid, start_time| ProcessRecord {
            vm: VmId::mint(),
            generation: 3,
            pid,
            start_time,
            uid: 70_000,
            media: vec![],
            tpm: None,
            leased: false,
            agent_answered: false,
            heir: None,
        };
        let alive = record(me, start_time(me).unwrap());
        let impostor = record(me, start_time(me).unwrap() - 1);
        let dead = record(4_194_303, 1);
        for process in [&alive, &impostor, &dead] {
            let folder = run.path().join(process.vm.to_string());
            fs::create_dir(&folder).unwrap();
            fs::write(
                folder.join("process.json"),
                serde_json::to_vec(process).unwrap(),
            )
            .unwrap();
        }
        let unfinished = run.path().join(VmId::mint().to_string());
        fs::create_dir(&unfinished).unwrap();

        let found = scan(run.path()).unwrap();
        assert_eq!(found.len(), 3);
        for one in &found {
            assert_eq!(one.pidfd.is_some(), one.process == alive, "{one:?}");
        }
        assert!(!unfinished.exists());
    }
}
