//! Keeps a Ceph daemon running, forwards its errors to the log, and notices repeated crashes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use api::ids::PoolDiskId;
use api::units::Mib;
use hostd_sys::service::{Service, take_log};
use tracing::{info, warn};

use super::config::CONFIG;
use super::{CephEngine, DiskError};
use crate::locked;

/// A daemon has failed after this many consecutive short runs.
const CRASHES_MAX: u32 = 4;
/// A run of this length shows that a daemon works.
const STABLE_AFTER: Duration = Duration::from_secs(120);
/// The pause before a failed daemon is started again. It doubles with each further short run.
const RETRY_FIRST: Duration = Duration::from_secs(30);
const RETRY_MAX: Duration = Duration::from_secs(300);
const STOP_GRACE: Duration = Duration::from_secs(30);
/// A crash prints hundreds of lines, and the first ones name the cause.
const LOG_LINES_MAX: usize = 12;

/// The recent starts of each daemon, by name.
pub(super) type Starts = Mutex<BTreeMap<String, Attempts>>;

#[derive(Debug, Clone)]
pub(super) struct Attempts {
    count: u32,
    last: Instant,
    /// The first error since the last start that looks fatal.
    error: Option<String>,
}

/// One of the three daemons that a disk can have.
pub(super) struct Daemon<'a> {
    engine: &'a CephEngine,
    program: &'static str,
    /// Unique on the host.
    name: String,
    service: Service,
}

impl<'a> Daemon<'a> {
    pub(super) fn new(engine: &'a CephEngine, program: &'static str, disk: PoolDiskId) -> Self {
        let name = format!("{program}-{disk}");
        let service = Service {
            name: program.to_owned(),
            pid_file: engine.platform.run_dir().join(format!("{name}.pid")),
            // Every daemon's arguments name a directory or keyring of its disk.
            marker: disk.to_string(),
            grace: STOP_GRACE,
        };
        Self {
            engine,
            program,
            name,
            service,
        }
    }

    fn file(&self, extension: &str) -> PathBuf {
        self.service.pid_file.with_extension(extension)
    }

    /// Whether the daemon is running with these arguments.
    pub(super) fn runs(&self, arguments: &[&str]) -> bool {
        self.service.pid().is_some() && hostd_sys::text(self.file("args")) == arguments.join(" ")
    }

    fn forward_log(&self) {
        for line in take_log(&self.file("log"), LOG_LINES_MAX) {
            // Skips the time, the thread and the level.
            let text = line.split_once(" -1 ").map_or(&*line, |it| it.1);
            let text: String = text.trim().chars().take(300).collect();
            info!(daemon = self.program, "{text}");
            let words = ["ERROR", "error", "FAILED", "failed", "Caught signal"];
            if let Some(attempts) = locked(&self.engine.starts).get_mut(&self.name)
                && words.iter().any(|word| text.contains(word))
            {
                attempts.error.get_or_insert(text);
            }
        }
    }

    /// Starts the daemon unless it is running with these arguments.
    pub(super) fn keep_running(&self, arguments: &[&str], memory: Mib) -> Result<(), DiskError> {
        self.forward_log();
        let is_running = self.runs(arguments);
        let attempts = locked(&self.engine.starts).get(&self.name).cloned();
        let age = attempts
            .as_ref()
            .map_or(Duration::MAX, |it| it.last.elapsed());
        let count = attempts.as_ref().map_or(0, |it| it.count);
        if is_running && age >= STABLE_AFTER {
            locked(&self.engine.starts).remove(&self.name);
            return Ok(());
        }
        let has_failed = count > CRASHES_MAX || count == CRASHES_MAX && !is_running;
        let error = attempts.and_then(|it| it.error);
        if !is_running && (!has_failed || age >= retry_delay(count)) {
            if count > 0 {
                warn!(
                    daemon = self.program,
                    error,
                    starts = count,
                    "a storage daemon has exited"
                );
            }
            let attempts = Attempts {
                count: count + 1,
                last: Instant::now(),
                error: error.clone().filter(|_| has_failed),
            };
            locked(&self.engine.starts).insert(self.name.clone(), attempts);
            self.start(arguments, memory)?;
        }
        match has_failed {
            false => Ok(()),
            true => Err(DiskError::failed(format!(
                "{} keeps exiting: {}",
                self.program,
                error.as_deref().unwrap_or("it reported no cause")
            ))),
        }
    }

    fn start(&self, arguments: &[&str], memory: Mib) -> io::Result<()> {
        self.service.stop_blocking()?;
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.file("log"))?;
        let mut command = self.engine.platform.command(self.program)?;
        command
            .args(["-f", "-c", &self.engine.run_file(CONFIG)])
            .args(arguments)
            .stdout(log.try_clone()?)
            .stderr(log);
        fs::write(self.file("args"), arguments.join(" "))?;
        let platform = &self.engine.platform;
        platform.spawn(&self.service, command, &self.name, memory)?;
        info!(daemon = self.program, "started a storage daemon");
        Ok(())
    }

    pub(super) fn stop(&self) -> io::Result<()> {
        locked(&self.engine.starts).remove(&self.name);
        if !self.file("args").exists() {
            return Ok(());
        }
        self.service.stop_blocking()?;
        self.engine.platform.exited(&self.name);
        let _ = fs::remove_file(self.file("log"));
        fs::remove_file(self.file("args"))
    }
}

/// The time from the last of `starts` consecutive short runs of a failed daemon to the next one.
fn retry_delay(starts: u32) -> Duration {
    let factor = 2_u32.saturating_pow(starts.saturating_sub(CRASHES_MAX));
    RETRY_FIRST.saturating_mul(factor).min(RETRY_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_daemon_is_retried_soon_and_then_less_often() {
        let delays = [4, 5, 6, 7, 8, u32::MAX].map(|starts| retry_delay(starts).as_secs());
        assert_eq!(delays, [30, 60, 120, 240, 300, 300]);
    }
}
