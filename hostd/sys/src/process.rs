//! Starts child processes from asynchronous code.
//!
//! Starting a process can block for as long as an NFS server takes. The child inherits the daemon's
//! open files and closes them before its program runs, and each close of a writable NFS file waits
//! until the server has all of that file's data.

use std::io;
use std::process::{Command, Stdio};

use tokio::process::Child;

use crate::tasks::spawn_blocking;

/// Starts `command` without blocking the runtime. Dropping the child or this future kills it.
/// The command must not set a parent-death signal, because the starting thread may exit.
///
/// # Errors
/// The program cannot be started.
pub async fn spawn(command: Command) -> io::Result<Child> {
    let mut command = tokio::process::Command::from(command);
    spawn_blocking(move || command.kill_on_drop(true).spawn()).await?
}

/// Like [`spawn`], with no input and with the output piped for [`Child::wait_with_output`].
///
/// # Errors
/// The program cannot be started.
pub async fn spawn_captured(mut command: Command) -> io::Result<Child> {
    command.stdin(Stdio::null());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    spawn(command).await
}
