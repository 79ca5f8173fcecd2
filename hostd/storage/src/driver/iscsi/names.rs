//! The target names of a pool. Some arrays have one name for each port.

use std::collections::BTreeSet;
use std::sync::Mutex;

use api::pools::Iscsi;

use super::units::Session;
use crate::driver::Ownership;
use crate::locked;

/// The names in the pool's settings, and former names that still have a session. Such a session
/// carries requests until it is idle, so it must still be guarded and finally ended.
pub(super) struct Names(Mutex<BTreeSet<String>>);

fn names_in(settings: &Iscsi) -> impl Iterator<Item = String> {
    settings.ports().map(|it| it.1.to_owned())
}

impl Names {
    pub(super) fn new(settings: &Iscsi) -> Self {
        Self(Mutex::new(names_in(settings).collect()))
    }

    pub(super) fn all(&self, owner: &dyn Ownership) -> BTreeSet<String> {
        let current = owner.iscsi_settings();
        let mut names = locked(&self.0);
        if let Some(current) = current {
            let current: BTreeSet<_> = names_in(&current).collect();
            names.retain(|it| !current.contains(it) && !Session::all(it).is_empty());
            names.extend(current);
        }
        names.clone()
    }

    pub(super) fn sessions(&self, owner: &dyn Ownership) -> Vec<Session> {
        self.all(owner)
            .iter()
            .flat_map(|it| Session::all(it))
            .collect()
    }
}
