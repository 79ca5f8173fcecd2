//! Whether `hostd` works, and does not only live. It beats; one whose beat has stopped is ended, and started anew like any other that died.
//!
//! It may be: its guests outlive it. They do not outlive its standing still. What extends their leases then says nothing, and keeps their
//! volumes from every other host as well.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{CWD, Mode, mkfifoat};

use crate::console::{Log, log};

/// A FIFO: each byte is a beat.
const PATH: &str = "/run/limiquantix/heartbeat";
/// Longest silence that is borne with.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Between two looks. Of a longer time no more counts than this: then the whole machine stood, and `hostd` with it.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Listens for the beat of the `hostd` that runs now. Times are since any fixed moment.
#[derive(Debug, Default)]
pub(crate) struct Heartbeat {
    beats: Option<File>,
    /// For how long it has been silent; `None` until its first beat, because it may take long to start.
    silence: Option<Duration>,
    looked: Duration,
}

impl Heartbeat {
    /// Listens. If that cannot be, nobody is ended for his silence.
    pub(crate) fn open() -> Self {
        let beats = Self::listen(Path::new(PATH));
        let beats = beats.inspect_err(|error| {
            let what = format!("could not listen for hostd heartbeats: {error}");
            log(Log::Error, &what);
        });
        Self {
            beats: beats.ok(),
            ..Self::default()
        }
    }

    fn listen(path: &Path) -> io::Result<File> {
        mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR)?;
        // Open for writing too: so it never ends, whoever comes and goes.
        File::options()
            .read(true)
            .write(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(path)
    }

    /// To wait for.
    pub(crate) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.beats.as_ref().map(AsFd::as_fd)
    }

    /// It is another one from now on, or none.
    pub(crate) fn forget(&mut self) {
        self.take();
        self.silence = None;
    }

    /// Counts silence from now on, without waiting for a first beat.
    pub(crate) fn require(&mut self, now: Duration) {
        (self.silence, self.looked) = (Some(Duration::ZERO), now);
    }

    /// Whether it has been silent for too long. Says so once.
    pub(crate) fn has_stopped(&mut self, now: Duration) -> bool {
        let passed = now.saturating_sub(self.looked).min(LOOK_EVERY);
        self.looked = now;
        if self.take() {
            self.silence = Some(Duration::ZERO);
        } else if let Some(silence) = &mut self.silence {
            *silence += passed;
        }
        let stopped = self.silence.is_some_and(|silence| silence >= SILENCE_MAX);
        if stopped {
            self.silence = None;
        }
        stopped
    }

    /// When to look again.
    pub(crate) fn wait(&self) -> Option<Duration> {
        self.silence.map(|_| LOOK_EVERY)
    }

    /// Takes the beats that have come, and says whether there was any.
    fn take(&mut self) -> bool {
        let mut beats = [0; 256];
        let beats = self.beats.as_mut().map(|file| file.read(&mut beats));
        matches!(beats, Some(Ok(1..)))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const S: fn(u64) -> Duration = Duration::from_secs;

    #[test]
    fn who_stops_beating_is_told_once_and_who_never_beat_or_stood_with_the_machine_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("heartbeat");
        let mut heartbeat = Heartbeat {
            beats: Some(Heartbeat::listen(&path).unwrap()),
            ..Heartbeat::default()
        };
        let mut hostd = File::options().write(true).open(&path).unwrap();
        let stopped = |seconds: std::ops::Range<u64>, heartbeat: &mut Heartbeat| {
            let looks = seconds.step_by(5);
            looks.filter(|now| heartbeat.has_stopped(S(*now))).count()
        };
        assert_eq!(stopped(0..1000, &mut heartbeat), 0, "it has never beaten");
        assert_eq!(heartbeat.wait(), None);

        hostd.write_all(b".").unwrap();
        assert_eq!(stopped(1000..1030, &mut heartbeat), 0);
        assert_eq!(heartbeat.wait(), Some(LOOK_EVERY));
        hostd.write_all(b"..").unwrap();
        assert_eq!(stopped(1030..1055, &mut heartbeat), 0);
        assert!(!heartbeat.has_stopped(S(9000)), "the machine stood");
        assert_eq!(stopped(9005..9100, &mut heartbeat), 1);

        hostd.write_all(b".").unwrap();
        heartbeat.forget();
        assert_eq!(
            stopped(9100..9900, &mut heartbeat),
            0,
            "it was another one's"
        );

        heartbeat.require(S(9900));
        assert_eq!(stopped(9900..9935, &mut heartbeat), 1);
    }
}
