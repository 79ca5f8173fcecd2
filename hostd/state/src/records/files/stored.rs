//! Joins the layers that a volume has with those that a stored definition describes.

use super::{DEPTH_MAX, Files};

/// Bounds the work on a forged tree. Each snapshot has one layer.
const OVERLAYS_MAX: usize = 256;

impl Files {
    /// This untrusted tree without snapshots, if a cluster could have recorded it.
    pub(crate) fn validated(&self) -> Option<Self> {
        let is_valid = self.overlays.len() <= OVERLAYS_MAX
            && self.last < u32::MAX / 2
            && self.overlays.iter().all(|it| it.on < it.file)
            && self.fault().is_none()
            && self.all().all(|it| self.chain(it).len() <= DEPTH_MAX);
        let mut files = is_valid.then(|| self.clone())?;
        files.inherit_all_but(&[]);
        Some(files)
    }

    /// Adds the branches of `stored`, because the tags of a datastore have only that of the head.
    pub(crate) fn add_branches(&mut self, stored: &Self) {
        if stored.chain(stored.head) == self.chain(self.head) {
            self.overlays.clone_from(&stored.overlays);
        }
    }

    /// Gives the layers `frozen` of `stored` to snapshots. Fails if a merge has changed any since.
    pub(crate) fn freeze(&mut self, stored: &Self, frozen: &[u32]) -> Option<()> {
        self.last = self.last.max(stored.last);
        self.inherit_all_but(frozen);
        let is_intact = |it: &u32| {
            stored.frozen_in(*it, self) == Some(*it) && self.chain(*it).len() < DEPTH_MAX
        };
        let are_distinct = self.inherited.len() + frozen.len() == self.overlays.len();
        (are_distinct && frozen.iter().all(is_intact)).then_some(())
    }
}
