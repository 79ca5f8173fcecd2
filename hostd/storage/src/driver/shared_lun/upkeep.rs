//! Repairs what interrupted operations leave behind, and follows LUNs that have grown.
//!
//! A probe only looks. The work runs on a thread, because it may wait for the metadata ownership.

use std::sync::atomic::Ordering;

use api::ids::VolumeId;

use super::group::{View, devices};
use super::removal::unused_bases;
use super::{Driver, names};
use crate::driver::Result;
use crate::driver::san::Lun;
use crate::locked;

fn grown(view: &View) -> Vec<Lun> {
    let pairs = view.group.pvs.iter().zip(&view.luns);
    let grown =
        pairs.filter(|(pv, lun)| lun.size_bytes >= pv.end_bytes() + view.group.extent_bytes);
    grown.map(|it| it.1.clone()).collect()
}

impl Driver {
    /// The unfinished logical volumes that nobody is filling.
    fn abandoned<'a>(&self, view: &'a View) -> Vec<&'a str> {
        let mut found = Vec::new();
        for (name, lv) in view.group.lvs.iter().filter(|it| !it.1.is_complete()) {
            let is_building = locked(&self.building).contains(name);
            if !is_building
                && self.check_released(name, lv).is_ok()
                && matches!(self.is_open(name), Ok(false))
            {
                found.push(name.as_str());
            }
        }
        found
    }

    fn has_leftovers(&self, view: &View) -> bool {
        !self.abandoned(view).is_empty() || !unused_bases(&view.group, &[]).is_empty()
    }

    fn mislabeled(&self, view: &View) -> Vec<VolumeId> {
        let layers = (view.group.lvs.keys()).filter_map(|it| names::parse_layer(it));
        let volumes = layers.filter(|it| it.1 == 0).map(|it| it.0);
        volumes
            .filter(|it| !self.label_changes(view, *it).is_empty())
            .collect()
    }

    /// The options of `vgchange` after the pool has been renamed, or has got an encrypted volume.
    pub(super) fn renaming(&self, view: &View) -> Vec<String> {
        let Some(name) = self.cluster.name() else {
            return Vec::new();
        };
        names::rename(&view.group.tags, &name, self.owner.excludes_old_releases())
    }

    fn upkeep(&self) -> Result<()> {
        let seen = self.view()?;
        for volume in self.mislabeled(&seen) {
            self.change(&mut |view| self.record(view, volume))?;
        }
        if !grown(&seen).is_empty() || !self.renaming(&seen).is_empty() {
            self.change(&mut |view| {
                let (grown, options) = (devices(&grown(view)), self.renaming(view));
                if !grown.is_empty() {
                    self.lvm(view, &format!("pvresize {}", grown.join(" ")))?;
                    tracing::info!(pool = %self.pool, "the datastore has grown with its LUNs");
                }
                self.retag_group(view, &options)
            })?;
        }
        if self.has_leftovers(&seen) {
            self.destroy(&|view| Ok(self.abandoned(view)))?;
        }
        Ok(())
    }

    /// Applies the options of [`names::retag`] to the volume group.
    pub(super) fn retag_group(&self, view: &View, options: &[String]) -> Result<()> {
        if options.is_empty() {
            return Ok(());
        }
        let (options, group) = (options.join(" "), &view.group.name);
        self.lvm(view, &format!("vgchange {options} {group}"))
    }

    /// Starts the upkeep if there is work, unless it is running.
    pub(super) fn start_upkeep(&self, view: &View) {
        let has_work = self.has_leftovers(view)
            || !grown(view).is_empty()
            || !self.renaming(view).is_empty()
            || !self.mislabeled(view).is_empty();
        let Some(this) = self.this.upgrade().filter(|_| has_work) else {
            return;
        };
        if self.is_in_upkeep.swap(true, Ordering::SeqCst) {
            return;
        }
        let thread = std::thread::Builder::new().name("datastore".to_owned());
        let started = thread.spawn(move || {
            if let Err(error) = this.upkeep() {
                tracing::warn!(pool = %this.pool, %error, "a datastore's upkeep failed");
            }
            this.is_in_upkeep.store(false, Ordering::SeqCst);
        });
        if let Err(error) = started {
            tracing::warn!(pool = %self.pool, %error, "could not start the upkeep of a datastore");
            self.is_in_upkeep.store(false, Ordering::SeqCst);
        }
    }
}
