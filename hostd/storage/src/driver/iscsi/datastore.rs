//! The sessions of a target for a shared-LUN pool, which has its own maps and reservations.

use std::path::PathBuf;
use std::sync::{Mutex, Weak};

use api::pools::PoolPath;

use super::units::{Locks, Session};
use super::{NOT_FOUND, Target, daemon, node};
use crate::driver::Result;
use crate::driver::program::allow;
use crate::locked;

/// The pools and scans that are connected. Those of the same target share its sessions.
static USERS: Mutex<Vec<Weak<Target>>> = Mutex::new(Vec::new());

impl Target {
    pub(super) fn set_connected(&self, is_connected: bool) {
        let mut users = locked(&USERS);
        users.retain(|it| it.strong_count() > 0 && !it.ptr_eq(&self.this));
        users.extend(is_connected.then(|| self.this.clone()));
    }

    /// Whether another user has the sessions of this target name, and one of the two is a datastore.
    pub(super) fn is_shared(&self, target: &str) -> bool {
        let users = locked(&USERS);
        let others = users.iter().filter(|it| !it.ptr_eq(&self.this));
        others.filter_map(Weak::upgrade).any(|it| {
            it.names.all(&*it.owner).contains(target) && (it.is_datastore || self.is_datastore)
        })
    }

    /// Returns once a session works.
    pub(in crate::driver) fn open_sessions(&self) -> Result<()> {
        self.set_connected(true);
        daemon::start(self.host)?;
        self.end_outdated_sessions()?;
        self.log_in()?;
        if self.discover() {
            self.log_in()?;
        }
        self.set_timeouts()?;
        Ok(())
    }

    pub(in crate::driver) fn finish_logins(&self) {
        self.wait_for_logins();
    }

    pub(in crate::driver) fn find_luns(&self) -> Result<()> {
        self.refresh()
    }

    /// The sysfs directories of the disks of all working sessions.
    pub(in crate::driver) fn connected_disks(&self) -> Vec<PathBuf> {
        let live = self.live_sessions().unwrap_or_default();
        live.iter().flat_map(Session::disks).collect()
    }

    /// Sets the timeouts of new sessions, and scans if a LUN has fewer paths than there are
    /// sessions.
    pub(in crate::driver) fn maintain_sessions(&self, fewest_paths: Option<usize>) -> Result<()> {
        self.set_timeouts()?;
        let live = self.live_sessions().unwrap_or_default();
        if fewest_paths.is_some_and(|it| it < live.len()) {
            live.iter().try_for_each(Session::scan)?;
        }
        Ok(())
    }

    pub(in crate::driver) fn session_paths(&self, failed: &[PathBuf]) -> Vec<PoolPath> {
        self.describe_paths(failed)
    }

    /// Logs out, unless another pool or scan uses the target.
    pub(in crate::driver) fn close_sessions(&self) -> Result<()> {
        self.wait_for_logins();
        self.set_connected(false);
        let (sessions, locks) = (self.sessions(), Locks::read()?);
        match sessions.iter().any(|it| it.is_in_use(&locks)) {
            true => Ok(()),
            false => self.log_out(),
        }
    }

    /// Ends the sessions and deletes the records of each target name that is not shared.
    pub(super) fn log_out(&self) -> Result<()> {
        for target in self.names.all(&*self.owner) {
            if self.is_shared(&target) {
                continue;
            }
            if !Session::all(&target).is_empty() {
                allow(NOT_FOUND, node(&target, "--logout"))?;
            }
            allow(NOT_FOUND, node(&target, "-o delete"))?;
        }
        Ok(())
    }
}
