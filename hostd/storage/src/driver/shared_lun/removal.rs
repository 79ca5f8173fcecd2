//! Removes logical volumes, and returns their space to a thin array.
//!
//! A discard can take minutes, so it runs without the metadata ownership. Meanwhile the logical
//! volume is marked as unfinished under this host's key. No other host frees or reuses its extents
//! before this host is fenced, and the upkeep completes a removal that was interrupted.

use std::collections::BTreeSet;

use api::ids::ImageId;
use hostd_sys::{blocks, text};

use super::allocation::{Building, check_marked};
use super::group::View;
use super::metadata::Group;
use super::{Driver, names};
use crate::driver::san::Lun;
use crate::driver::{DriverError, Object, Result, length};

/// One piece is discarded at a time, so that the guests' requests do not queue behind many.
const DISCARD_BYTES: u64 = 256 << 20;

/// Chooses the logical volumes to remove, in order, from the metadata as its owner sees it.
type Select<'a> = &'a dyn Fn(&View) -> Result<Vec<&str>>;

/// A logical volume that this thread is removing.
struct Doomed<'a> {
    name: String,
    id: String,
    _claim: Building<'a>,
}

/// The bases that no linked clone needs once `removed` are gone.
pub(super) fn unused_bases<'a>(group: &'a Group, removed: &[&str]) -> Vec<&'a str> {
    let kept = (group.lvs.iter()).filter(|it| !removed.contains(&it.0.as_str()));
    let used: BTreeSet<_> = kept
        .filter_map(|it| names::value(&it.1.tags, names::BASE))
        .collect();
    let is_unused = |name: &&str| {
        let image = name.strip_prefix(names::BASE_PREFIX);
        // An administrator's own logical volume may have the same prefix.
        let image = image.filter(|it| it.parse::<ImageId>().is_ok());
        image.is_some_and(|it| !used.contains(it)) && !removed.contains(name)
    };
    let all = group.lvs.keys().map(String::as_str);
    all.filter(is_unused).collect()
}

fn supports_discard(lun: &Lun) -> bool {
    let limit = text(format!(
        "/sys/dev/block/{}/queue/discard_max_bytes",
        lun.number
    ));
    limit.parse::<u64>().is_ok_and(|it| it > 0)
}

impl Driver {
    /// An object's logical volumes, except the overlays that another host has marked. That host may
    /// be off and not fenced. The upkeep removes such overlays later.
    pub(super) fn removable_parts<'a>(&self, view: &'a View, object: Object) -> Vec<&'a str> {
        let is_held = |name: &str| {
            names::parse_layer(name).is_some_and(|it| it.1 > 0)
                && (view.group.lvs.get(name))
                    .is_some_and(|lv| self.check_released(name, lv).is_err())
        };
        let mut parts = view.group.parts(object);
        parts.retain(|name| !is_held(name));
        parts
    }

    /// Discards and removes logical volumes, and then the bases that have become unused.
    pub(super) fn destroy(&self, select: Select<'_>) -> Result<()> {
        let key = self.key()?;
        let marked = self.begin_removal(select, key)?;
        if marked.is_empty() {
            return Ok(());
        }
        for it in &marked {
            self.discard(&it.name, &it.id, key);
        }
        self.change(&mut |view| {
            (marked.iter()).try_for_each(|it| check_marked(view, &it.name, &it.id, key))?;
            self.remove(view, &Vec::from_iter(marked.iter().map(|it| &*it.name)))
        })
    }

    /// Like [`Self::destroy`], but leaves the slow part to the upkeep.
    pub(super) fn abandon(&self, select: Select<'_>) -> Result<()> {
        self.begin_removal(select, self.key()?).map(drop)
    }

    fn begin_removal(&self, select: Select<'_>, key: u64) -> Result<Vec<Doomed<'_>>> {
        let mut marked = Vec::new();
        self.change(&mut |view| {
            marked = self.mark_or_remove(view, &select(view)?, key)?;
            Ok(())
        })?;
        Ok(marked)
    }

    /// Returns the logical volumes that await their discard.
    fn mark_or_remove(&self, view: &View, selected: &[&str], key: u64) -> Result<Vec<Doomed<'_>>> {
        let doomed = selected.iter().map(|name| self.doom(view, name));
        let mut doomed = doomed.collect::<Result<Vec<_>>>()?;
        // The upkeep removes a base that is still open.
        let bases = unused_bases(&view.group, selected).into_iter();
        doomed.extend(bases.filter_map(|name| self.doom(view, name).ok()));
        // In a full pool, paused guests wait for these extents.
        if view.group.free_bytes() > 0 && view.luns.iter().any(supports_discard) {
            let tag = [names::tag(names::NEW, key)];
            let mark = |it: &Doomed<'_>| {
                let options = names::retag(&view.group.lv(&it.name)?.tags, &[names::NEW], &tag);
                self.retag(view, &it.name, &options)
            };
            match doomed.iter().try_for_each(mark) {
                // Only a removal makes room in a full metadata area.
                Err(DriverError::Full(cause)) => {
                    tracing::warn!(cause, "removing without a discard")
                }
                result => return result.map(|()| doomed),
            }
        }
        self.remove(view, &Vec::from_iter(doomed.iter().map(|it| &*it.name)))?;
        Ok(Vec::new())
    }

    /// Fails while a logical volume is in use.
    fn doom(&self, view: &View, name: &str) -> Result<Doomed<'_>> {
        let lv = view.group.lv(name)?;
        let busy = || DriverError::Unreachable(format!("`{name}` is being created or removed"));
        let claim = self.claim(name).ok_or_else(busy)?;
        self.check_released(name, lv)?;
        self.unmap(name)?;
        Ok(Doomed {
            name: name.to_owned(),
            id: lv.id.clone(),
            _claim: claim,
        })
    }

    /// Discards a logical volume that is unfinished under `key`. A failure only wastes space on the
    /// array, and must not prevent the removal.
    pub(super) fn discard(&self, name: &str, id: &str, key: u64) {
        let discarded = self.view().and_then(|view| {
            check_marked(&view, name, id, key)?;
            if !view.luns.iter().any(supports_discard) {
                return Ok(());
            }
            let device = self.lock(&view, name, false)?;
            // A fenced host cannot rejoin under another key while the device is open.
            if self.key()? != key {
                return Err(DriverError::Fenced);
            }
            let end = length(&device)?;
            for offset in (0..end).step_by(DISCARD_BYTES as usize) {
                blocks::discard(&device, offset, DISCARD_BYTES.min(end - offset))?;
            }
            Ok(())
        });
        if let Err(error) = discarded {
            tracing::warn!(pool = %self.pool, name, %error, "could not discard a logical volume");
        }
    }

    /// Frees logical volumes that this thread has claimed. Call it within [`Self::change`].
    pub(super) fn remove(&self, view: &View, doomed: &[&str]) -> Result<()> {
        if doomed.is_empty() {
            return Ok(());
        }
        doomed.iter().try_for_each(|name| self.unmap(name))?;
        let arguments = Vec::from_iter(doomed.iter().map(|name| view.qualified(name)));
        self.lvm(view, &format!("lvremove -f {}", arguments.join(" ")))
    }
}
