//! Selects the `hostd` to start, and returns to the previous one if a live update fails its trial.
//!
//! A symbolic link names the read-only file system with a version's programs, and its name is the
//! state of that version. The other side is `hostd/src/host/programs.rs`.
//!
//! ```text
//! the old daemon creates `trial` and exits ─┬─ the new daemon renames it to `current`
//!                                           └─ the new daemon ends: init renames it to `failed`
//! ```

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::console::{Log, log};

pub(crate) const DIRECTORY: &str = "/run/limiquantix/live";
/// A daemon that works gives up after a minute, and reports which checks failed. The VMs' leases
/// must outlast this limit (`hostd/src/boot/live.rs`).
const TRIAL_LENGTH: Duration = Duration::from_secs(100);

/// Times are since any fixed moment.
pub(crate) struct Live {
    directory: PathBuf,
    /// The programs that the running daemon was started from for a trial, and when.
    trial: Option<(PathBuf, Duration)>,
}

impl Live {
    pub(crate) fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            trial: None,
        }
    }

    /// Returns the root of the programs to start now, which begins a requested trial.
    pub(crate) fn select(&mut self, now: Duration) -> PathBuf {
        let requested = self.link("trial");
        self.trial = requested.clone().map(|root| (root, now));
        let root = requested.or_else(|| self.link("current"));
        root.unwrap_or_else(|| "/".into())
    }

    /// Whether the running daemon has yet to pass its trial.
    pub(crate) fn is_on_trial(&self) -> bool {
        matches!(&self.trial, Some((root, _)) if self.link("trial").as_ref() == Some(root))
    }

    pub(crate) fn is_overdue(&self, now: Duration) -> bool {
        matches!(&self.trial, Some((_, since)) if now >= *since + TRIAL_LENGTH)
            && self.is_on_trial()
    }

    /// Records why the trial fails, unless a cause is known already.
    pub(crate) fn explain(&self, reason: &str) {
        let cause = self.directory.join("cause");
        if self.is_on_trial() && !cause.exists() {
            // The rollback does not depend on this file.
            let _ = fs::write(cause, format!("the new daemon failed: {reason}"));
        }
    }

    /// Handles the end of the daemon. Returns whether another version must start at once.
    pub(crate) fn switches_after(&mut self, reason: &str) -> bool {
        if !self.is_on_trial() {
            return self.link("trial").is_some();
        }
        self.explain(reason);
        self.trial = None;
        let failed = fs::rename(self.directory.join("trial"), self.directory.join("failed"));
        if let Err(error) = &failed {
            log(
                Log::Error,
                &format!("could not end the live update: {error}"),
            );
        }
        failed.is_ok()
    }

    fn link(&self, name: &str) -> Option<PathBuf> {
        fs::read_link(self.directory.join(name)).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_a_daemon_on_trial_is_replaced_by_its_predecessor() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str| directory.path().join(name);
        let (mut live, now) = (Live::new(directory.path()), Duration::ZERO);
        assert_eq!(live.select(now), Path::new("/"));
        assert!(!live.switches_after("crashed"));

        symlink("/2", file("trial")).unwrap();
        assert!(live.switches_after("exited"));
        assert_eq!(live.select(now), Path::new("/2"));
        fs::rename(file("trial"), file("current")).unwrap();
        assert!(!live.switches_after("crashed"));

        // A request for the next update does not put its author on trial again.
        symlink("/3", file("trial")).unwrap();
        assert!(!live.is_overdue(TRIAL_LENGTH));
        assert!(live.switches_after("exited"));
        assert_eq!(live.select(now), Path::new("/3"));
        assert!(!live.is_overdue(now) && live.is_overdue(TRIAL_LENGTH));
        live.explain("hung");
        assert!(live.switches_after("killed"));
        assert_eq!(live.select(now), Path::new("/2"));
        assert_eq!(live.link("failed").unwrap(), Path::new("/3"));
        assert!(fs::read_to_string(file("cause")).unwrap().ends_with("hung"));
    }
}
