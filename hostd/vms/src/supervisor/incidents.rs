//! Keeps what a VM's process reports about crashes and stopped devices, and its last screen.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use hostd_sys::tasks::spawn;
use rustix::fs::{MemfdFlags, memfd_create};
use tracing::debug;
use vmm::control::{Operation, StoppedDevice};

use crate::control::ask_with;
use crate::refusals::shortened;

/// A device counts as stopped for this long after its reset. An alert then shows a failure that the
/// guest repairs at once, and a guest cannot fill the Raft log with reports.
const LINGER: Duration = Duration::from_secs(60);
const SCREEN_BYTES_MAX: u64 = 4 << 20;
const ANSWER_WITHIN: Duration = Duration::from_secs(60);

/// The failures of a VM that its process has survived.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Incidents {
    /// The guest's stop code, in words.
    pub crash: Option<String>,
    /// The name of a device that has stopped, and why.
    pub stopped_device: Option<String>,
    /// Whether the guest has failed to confirm the end of a freeze.
    pub may_be_frozen: bool,
    /// Whether an agent that can freeze the guest failed to, for the last point in time.
    pub freeze_failed: bool,
    /// A version of the guestinfo, and the keys in it that the guest has erased.
    pub erased: Option<(u64, Vec<String>)>,
}

#[derive(Debug, Default)]
pub(super) struct IncidentLog {
    pub(super) crash: Option<String>,
    pub(super) freeze_failed: bool,
    pub(super) erased: Option<(u64, Vec<String>)>,
    /// The description of the stopped devices, and when the last of them was reset.
    stopped: Option<(String, Option<Instant>)>,
}

impl IncidentLog {
    /// `None` means that all devices work.
    pub(super) fn set_stopped(&mut self, description: Option<String>, now: Instant) {
        match (description, &mut self.stopped) {
            (Some(description), _) => self.stopped = Some((description, None)),
            (None, Some((_, reset_at))) => drop(reset_at.get_or_insert(now)),
            (None, None) => {}
        }
    }

    pub(super) fn current(&self, now: Instant) -> Incidents {
        let stopped = self.stopped.as_ref();
        let stopped = stopped.filter(|it| it.1.is_none_or(|at| now < at + LINGER));
        Incidents {
            crash: self.crash.clone(),
            stopped_device: stopped.map(|it| it.0.clone()),
            may_be_frozen: false,
            freeze_failed: self.freeze_failed,
            erased: self.erased.clone(),
        }
    }
}

/// Names the stopped devices and their causes, in a text of bounded length.
pub(super) fn describe_stopped(devices: &[StoppedDevice]) -> Option<String> {
    let each = devices
        .iter()
        .map(|it| format!("{}: {}", it.name, it.cause));
    (!devices.is_empty()).then(|| shortened(&Vec::from_iter(each).join("; ")))
}

/// The file to which a process writes its screen when the guest resets or crashes. It is in memory,
/// because the screen of an encrypted VM must not reach a host's disk.
pub(super) struct ScreenFile(File);

impl ScreenFile {
    /// Gives a new file to the process that listens at `control`.
    pub(super) fn offer(control: PathBuf) -> io::Result<Self> {
        let file = File::from(memfd_create("last-screen", MemfdFlags::CLOEXEC)?);
        let copy = file.try_clone()?;
        spawn(async move {
            let (operation, fds) = (Operation::KeepLastScreen, [copy.as_fd()]);
            // A VM without a display refuses, and so does the process of an earlier release.
            if let Err(error) = ask_with(&control, operation, &fds, ANSWER_WITHIN).await {
                debug!(%error, "the VM's process keeps no last screen");
            }
        });
        Ok(Self(file))
    }

    /// The PNG image, if the process has written one. Call it after the process has exited.
    pub(super) fn read(&self) -> Option<Vec<u8>> {
        let length = self.0.metadata().ok()?.len();
        let mut image = (1..=SCREEN_BYTES_MAX)
            .contains(&length)
            .then(|| vec![0; length as usize])?;
        self.0.read_exact_at(&mut image, 0).ok()?;
        Some(image)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_counts_as_stopped_until_a_minute_after_its_reset() {
        let (mut log, start) = (IncidentLog::default(), Instant::now());
        let stopped = |log: &IncidentLog, after| log.current(start + after).stopped_device;
        log.set_stopped(Some("nic0".into()), start);
        assert_eq!(stopped(&log, LINGER * 9).as_deref(), Some("nic0"));
        log.set_stopped(None, start + LINGER * 9);
        log.set_stopped(None, start + LINGER * 10);
        assert!(stopped(&log, LINGER * 9 + LINGER / 2).is_some());
        assert_eq!(stopped(&log, LINGER * 10), None);
    }
}
