//! Keeps the threads of an outgoing migration out of the VM's CPU limit.
//!
//! ```text
//!   <id>       no limit   the threads named migration*, and those that they start
//!     └ guest  cpu.max    all others: vCPUs, devices and helper processes
//! ```
//! The child is a threaded cgroup (`cgroup-v2.rst`, "Threads"), so memory stays charged to the VM's.
//! The caller lifts the VM's limit after [`split`] and restores it before [`merge`]. The guest is
//! therefore limited after every step, even if the daemon dies there. Both functions are idempotent.

use std::path::Path;
use std::{fs, io};

use rustix::io::Errno;

use super::{CgroupError, failed};

pub(super) const GUEST: &str = "guest";
const THREADS: &str = "cgroup.threads";
/// How the names of the VMM's migration threads begin.
const THREAD_PREFIX: &[u8] = b"migration";

/// Whether the cgroup exists, and is not the plain directory of a simulated host.
pub(super) fn can_split(cgroup: &Path) -> bool {
    cgroup.join(THREADS).exists()
}

/// Puts all threads but the migration's under `cpu_max`.
pub(super) fn split(cgroup: &Path, cpu_max: &str) -> Result<(), CgroupError> {
    let guest = cgroup.join(GUEST);
    if !guest.exists() {
        fs::create_dir(&guest).map_err(failed("create the cgroup", &guest))?;
    }
    set(&guest.join("cgroup.type"), "threaded")?;
    set(&cgroup.join("cgroup.subtree_control"), "+cpu")?;
    set(&guest.join("cpu.max"), cpu_max)?;
    move_threads(cgroup, &guest, |name| !name.starts_with(THREAD_PREFIX))?;
    // The first migration thread is started by one in the child.
    move_threads(&guest, cgroup, |name| name.starts_with(THREAD_PREFIX))
}

/// Undoes all or part of a [`split`].
pub(super) fn merge(cgroup: &Path) -> Result<(), CgroupError> {
    let guest = cgroup.join(GUEST);
    if !guest.exists() {
        return Ok(());
    }
    set(&cgroup.join("cgroup.subtree_control"), "-cpu")?;
    move_threads(&guest, cgroup, |_| true)?;
    fs::remove_dir(&guest).map_err(failed("remove", &guest))
}

/// Writes only a changed value, because each write to `cpu.max` refills the quota. A missing file
/// is an error, since the guest would have no limit.
fn set(file: &Path, value: &str) -> Result<(), CgroupError> {
    let old = fs::read_to_string(file).map_err(failed("read", file))?;
    if old.trim_end() == value {
        return Ok(());
    }
    fs::write(file, value).map_err(failed("write", file))
}

/// The kernel moves a thread only within its VM, so a reused thread ID does no harm.
fn move_threads(from: &Path, to: &Path, moves: fn(&[u8]) -> bool) -> Result<(), CgroupError> {
    let (from, to) = (from.join(THREADS), to.join(THREADS));
    let threads = fs::read_to_string(&from).map_err(failed("read", &from))?;
    for thread in threads.lines() {
        let name = fs::read(format!("/proc/{thread}/comm"));
        let moved = name.and_then(|name| match moves(&name) {
            true => fs::write(&to, thread),
            false => Ok(()),
        });
        if !moved.as_ref().is_err_and(has_exited) {
            moved.map_err(failed("move a thread to", &to))?;
        }
    }
    Ok(())
}

fn has_exited(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::NOENT | Errno::SRCH)
    )
}
