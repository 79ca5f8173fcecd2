//! Runs the programs of storage engines with a time limit.
#![allow(unsafe_code)] // UNSAFETY: a child sets its parent-death signal between fork and exec.

use std::fs::{DirBuilder, File};
use std::io::{self, Read, Seek};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Signal, set_parent_process_death_signal};

use super::{DriverError, Result};

/// The limit for a call whose duration does not depend on the amount of data.
pub(super) const QUICK: Duration = Duration::from_secs(25);
const OUTPUT_MAX: u64 = 64 << 20;

/// Returns the standard output. Arguments must not contain secrets.
pub(super) fn run(program: &'static str, arguments: &[&str], limit: Duration) -> Result<String> {
    execute(
        hostd_sys::engines::command(program)?,
        program,
        arguments,
        limit,
    )
    .map(|(output, _)| output)
}

/// Like [`run`], but the program is killed if the daemon exits, so that it cannot interfere with
/// the next daemon's attempt. Not for LVM, which could leave devices suspended.
pub(super) fn run_bound(
    program: &'static str,
    arguments: &[&str],
    limit: Duration,
) -> Result<String> {
    run_bound_with_log(program, arguments, limit).map(|(output, _)| output)
}

/// Like [`run_bound`], and also returns the error output of a program that has succeeded.
pub(super) fn run_bound_with_log(
    program: &'static str,
    arguments: &[&str],
    limit: Duration,
) -> Result<(String, String)> {
    let command = bound(hostd_sys::engines::command(program)?);
    execute(command, program, arguments, limit)
}

/// Has the command's process killed when the thread that starts it exits.
pub(crate) fn bound(mut command: Command) -> Command {
    // SAFETY: the closure makes one system call and neither allocates nor takes a lock.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
    command
}

/// Runs a prepared command, and returns its output and error output.
pub(crate) fn execute(
    mut command: Command,
    program: &'static str,
    arguments: &[&str],
    limit: Duration,
) -> Result<(String, String)> {
    // Unlike pipes, these files need no reader and may stay open in a daemon that the program forks.
    let capture = || {
        memfd_create(c"output", MemfdFlags::CLOEXEC)
            .map(File::from)
            .map_err(io::Error::from)
    };
    let (stdout, stderr) = (capture()?, capture()?);
    let mut child = command
        .args(arguments)
        .env("LVM_SUPPRESS_FD_WARNINGS", "1")
        .stdin(Stdio::null())
        .stdout(stdout.try_clone()?)
        .stderr(stderr.try_clone()?)
        .spawn()?;
    let started = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if started.elapsed() > limit {
            child.kill()?;
            child.wait()?;
            return Err(DriverError::Unreachable(format!(
                "the storage did not answer {program} within {limit:?}"
            )));
        }
        std::thread::sleep(
            (started.elapsed() / 20).clamp(Duration::from_millis(2), Duration::from_millis(100)),
        );
    };
    if status.success() {
        return Ok((read(stdout)?, read(stderr)?));
    }
    let errors = read(stderr)?;
    let lines: Vec<_> = errors.lines().map(str::trim).collect();
    let message = lines[lines.len().saturating_sub(4)..].join("; ");
    Err(DriverError::Program {
        program,
        status: status.code().unwrap_or(-1),
        message: message
            .chars()
            .filter(|c| !c.is_control())
            .take(600)
            .collect(),
    })
}

fn read(mut file: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.take(OUTPUT_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Treats one exit status as success.
pub(super) fn allow(expected: i32, result: Result<String>) -> Result<()> {
    match result {
        Err(DriverError::Program { status, .. }) if status == expected => Ok(()),
        other => other.map(drop),
    }
}

/// Replaces a configuration file that only root can read, and creates its folder if necessary.
pub(crate) fn write_private(path: &Path, text: &str) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path.parent().unwrap_or(path))?;
    hostd_sys::durable::write_private(path, text.as_bytes())
}
