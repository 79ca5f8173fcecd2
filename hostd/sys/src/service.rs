//! Starts, finds and stops the daemons of the [engines](crate::engines), such as OVN and chrony.
//!
//! A daemon outlives `hostd`, so a PID file is all that identifies it, and the next `hostd` adopts
//! or replaces it. A daemon either detaches and writes that file itself, or is started in the
//! foreground by [`Service::spawn`]. The reconciler that owns a daemon restarts it, and must not
//! start and stop it concurrently.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::process::Child;

/// How long a daemon may take to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the kernel may take to show the command line of a new process.
const EXEC_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// One instance of a daemon.
#[derive(Debug, Clone)]
pub struct Service {
    /// The name in errors.
    pub name: String,
    /// The file that holds the process ID. It must not survive a reboot.
    pub pid_file: PathBuf,
    /// Text in the daemon's command line, whose arguments end with NUL. Process IDs are reused, so
    /// a process without this text is not the daemon.
    pub marker: String,
    /// The time between SIGTERM and SIGKILL. With zero, the daemon gets only SIGKILL.
    pub grace: Duration,
}

impl Service {
    /// The daemon's process, if it is running.
    pub fn pid(&self) -> Option<Pid> {
        let pid = crate::text(&self.pid_file).parse().ok();
        let pid = pid.filter(|pid| *pid > 0).and_then(Pid::from_raw)?;
        // Empty once the process has exited, even if it has not been reaped.
        let arguments = fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).ok()?;
        (String::from_utf8_lossy(&arguments).contains(&self.marker)).then_some(pid)
    }

    /// Starts a daemon that stays in the foreground, and writes its PID file. Dropping the child
    /// leaves the daemon running. This [can block for long](crate::process).
    ///
    /// # Errors
    /// The daemon is already running, or cannot be started or recorded.
    pub fn spawn(&self, mut command: Command) -> io::Result<Child> {
        if self.pid().is_some() {
            let message = format!("`{}` is already running", self.name);
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
        }
        command.stdin(Stdio::null());
        let mut child = tokio::process::Command::from(command).spawn()?;
        if let Err(error) = fs::write(&self.pid_file, child.id().unwrap_or_default().to_string()) {
            // Nothing could find or stop this process later.
            let _ = child.start_kill();
            return Err(error);
        }
        // A stop that follows at once must recognize the process.
        let deadline = Instant::now() + EXEC_TIMEOUT;
        while self.pid().is_none() && child.try_wait()?.is_none() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(child)
    }

    /// Stops the daemon if it is running. Returns once all its threads have exited, which releases
    /// its files and locks. After a cancellation, the next call finishes the work.
    ///
    /// # Errors
    /// The daemon cannot be signalled, or does not exit after SIGKILL.
    pub async fn stop(&self) -> io::Result<()> {
        if let Some(mut stopping) = self.begin_stop()? {
            while !stopping.is_done()? {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        self.remove_pid_file()
    }

    /// Like [`Self::stop`], for a thread that may block.
    pub fn stop_blocking(&self) -> io::Result<()> {
        if let Some(mut stopping) = self.begin_stop()? {
            while !stopping.is_done()? {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        self.remove_pid_file()
    }

    fn begin_stop(&self) -> io::Result<Option<Stopping<'_>>> {
        let Some(pid) = self.pid() else {
            return Ok(None);
        };
        let process = match pidfd_open(pid, PidfdFlags::empty()) {
            Err(Errno::SRCH) => return Ok(None),
            opened => opened?,
        };
        // The ID may have been reused before the descriptor was opened.
        if self.pid() != Some(pid) {
            return Ok(None);
        }
        let stopping = Stopping {
            name: &self.name,
            process,
            deadline: Instant::now() + self.grace,
            is_killed: false,
        };
        if !self.grace.is_zero() {
            stopping.signal(Signal::TERM)?;
        }
        Ok(Some(stopping))
    }

    fn remove_pid_file(&self) -> io::Result<()> {
        match fs::remove_file(&self.pid_file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }
}

/// A daemon that is expected to exit.
struct Stopping<'a> {
    name: &'a str,
    process: OwnedFd,
    deadline: Instant,
    is_killed: bool,
}

impl Stopping<'_> {
    /// Whether the daemon has exited. Kills it once its grace period is over.
    fn is_done(&mut self) -> io::Result<bool> {
        let mut exited = [PollFd::new(&self.process, PollFlags::IN)];
        match poll(&mut exited, Some(&Timespec::default())) {
            Ok(0) | Err(Errno::INTR) => {}
            Ok(_) => return Ok(true),
            Err(error) => return Err(error.into()),
        }
        if Instant::now() >= self.deadline {
            if self.is_killed {
                let message = format!("`{}` does not exit", self.name);
                return Err(io::Error::new(io::ErrorKind::TimedOut, message));
            }
            self.signal(Signal::KILL)?;
            (self.is_killed, self.deadline) = (true, Instant::now() + KILL_TIMEOUT);
        }
        Ok(false)
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        match pidfd_send_signal(&self.process, signal) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Empties the file to which a daemon appends its log, and returns the first lines.
pub fn take_log(file: &Path, lines_max: usize) -> Vec<String> {
    let bytes = fs::read(file).unwrap_or_default();
    if bytes.is_empty() || fs::write(file, "").is_err() {
        return Vec::new();
    }
    let text = String::from_utf8_lossy(&bytes);
    text.lines().take(lines_max).map(String::from).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use tokio::io::AsyncReadExt as _;

    use super::*;

    fn service(folder: &Path, grace: Duration) -> Service {
        Service {
            name: "sleeper".to_owned(),
            pid_file: folder.join("pid"),
            marker: "sleep\x0059\0".to_owned(),
            grace,
        }
    }

    fn sleeper() -> Command {
        let mut command = Command::new("sleep");
        command.arg("59");
        command
    }

    #[tokio::test]
    async fn a_daemon_runs_once_and_a_later_owner_stops_it() {
        let folder = tempfile::tempdir().unwrap();
        for (grace, signal) in [(30, libc::SIGTERM), (0, libc::SIGKILL)] {
            let owner = || service(folder.path(), Duration::from_secs(grace));
            let mut child = owner().spawn(sleeper()).unwrap();
            let second = owner().spawn(sleeper()).unwrap_err();
            assert_eq!(second.kind(), io::ErrorKind::AlreadyExists);
            owner().stop().await.unwrap();
            assert_eq!(child.try_wait().unwrap().unwrap().signal(), Some(signal));
            assert!(owner().pid().is_none() && !owner().pid_file.exists());
            owner().stop().await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_daemon_that_ignores_sigterm_is_killed_after_its_grace_period() {
        let folder = tempfile::tempdir().unwrap();
        let service = service(folder.path(), Duration::from_millis(100));
        let mut command = Command::new("sh");
        command.args(["-c", "trap '' TERM; echo; exec sleep 59"]);
        command.stdout(Stdio::piped());
        let mut child = service.spawn(command).unwrap();
        child.stdout.take().unwrap().read_u8().await.unwrap();
        while service.pid().is_none() {
            assert!(child.try_wait().unwrap().is_none());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let started = Instant::now();
        service.stop_blocking().unwrap();
        assert!(started.elapsed() >= service.grace);
        let status = child.try_wait().unwrap().unwrap();
        assert_eq!(status.signal(), Some(libc::SIGKILL));
    }

    #[tokio::test]
    async fn a_process_that_reuses_the_id_is_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let running = service(folder.path(), Duration::ZERO);
        let mut child = running.spawn(sleeper()).unwrap();
        let marker = "another-daemon".to_owned();
        let gone = Service { marker, ..running };
        assert_eq!(gone.pid(), None);
        gone.stop().await.unwrap();
        assert!(child.try_wait().unwrap().is_none());
        child.kill().await.unwrap();
    }

    #[test]
    fn a_log_is_taken_once() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("log");
        fs::write(&file, "a\nb\nc\n").unwrap();
        assert_eq!(take_log(&file, 2), ["a", "b"]);
        assert!(take_log(&file, 2).is_empty());
    }
}
