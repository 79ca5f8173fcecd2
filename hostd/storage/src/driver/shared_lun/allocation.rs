//! Creates and extends logical volumes.
//!
//! No extent is freed while another host can write to it through an unfinished logical volume or a
//! mounted state volume. Both carry that host's reservation key in a tag.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use api::units::Bytes;
use rustix::fs::{FallocateFlags, fallocate};

use super::group::View;
use super::metadata::{Group, Lv};
use super::turns::Urgency;
use super::{Driver, names};
use crate::driver::{DriverError, Result, length};
use crate::error::at;
use crate::locked;

const CLAIM_POLL: Duration = Duration::from_millis(200);

/// A logical volume that is to be created.
pub(super) struct NewLv {
    pub(super) name: String,
    pub(super) bytes: u64,
    /// What suffices in a pool that is nearly full.
    pub(super) least_bytes: u64,
    pub(super) tags: Vec<String>,
}

impl NewLv {
    pub(super) fn thick(name: String, bytes: u64) -> Self {
        Self {
            name,
            bytes,
            least_bytes: bytes,
            tags: Vec::new(),
        }
    }
}

/// An entry of `Driver::building`.
pub(super) struct Building<'a>(&'a Driver, String);

impl Drop for Building<'_> {
    fn drop(&mut self) {
        locked(&self.0.building).remove(&self.1);
    }
}

/// Fails unless the logical volume with this ID is still unfinished under the reservation `key`.
pub(super) fn check_marked(view: &View, name: &str, id: &str, key: u64) -> Result<()> {
    match view.group.lvs.get(name) {
        Some(found) if found.id == id && found.number(names::NEW) == Some(key) => Ok(()),
        _ => Err(DriverError::Fenced),
    }
}

fn full(wanted: u64, free: u64) -> DriverError {
    let (wanted, free) = (Bytes(wanted), Bytes(free));
    DriverError::Full(format!(
        "the pool is full: {wanted} is required, but only {free} is available"
    ))
}

/// Makes a new raw logical volume read as zeroes. Arrays usually do that without a transfer.
pub(super) fn zero(device: &File) -> Result<()> {
    let bytes = length(device)?;
    let run = |mode: FallocateFlags| fallocate(device, mode | FallocateFlags::KEEP_SIZE, 0, bytes);
    let zeroed = run(FallocateFlags::PUNCH_HOLE).or_else(|_| run(FallocateFlags::ZERO_RANGE));
    Ok(zeroed.map_err(at("zero", Path::new("a new logical volume")))?)
}

impl Driver {
    /// Keeps this daemon's other threads from creating or removing a logical volume.
    pub(super) fn claim(&self, name: &str) -> Option<Building<'_>> {
        let is_free = locked(&self.building).insert(name.to_owned());
        is_free.then(|| Building(self, name.to_owned()))
    }

    pub(super) fn wait_for_claim(&self, name: &str) -> Building<'_> {
        loop {
            match self.claim(name) {
                Some(claim) => return claim,
                None => std::thread::sleep(CLAIM_POLL),
            }
        }
    }

    /// Fails while another host may be filling a logical volume, or may have it mounted.
    pub(super) fn check_released(&self, name: &str, lv: &Lv) -> Result<()> {
        let own = self.key()?;
        for (tag, what) in [
            (names::NEW, "is creating or removing"),
            (names::MOUNTED, "has mounted"),
        ] {
            if (lv.number(tag)).is_some_and(|key| key != own && self.cluster.may_write(key)) {
                let cause = format!("another host {what} `{name}`");
                return Err(DriverError::Unreachable(cause));
            }
        }
        Ok(())
    }

    /// Creates a logical volume unless it is complete. `fill` finds old data on the device.
    pub(super) fn build(&self, new: &NewLv, fill: &dyn Fn(&File) -> Result<()>) -> Result<()> {
        let name = new.name.as_str();
        // Several linked clones may want the same base.
        let _building = self.wait_for_claim(name);
        let view = self.view()?;
        match view.group.lvs.get(name) {
            Some(lv) if lv.is_complete() => return Ok(()),
            Some(lv) => self.check_released(name, lv)?,
            None => {}
        }
        let key = self.key()?;
        self.change(&mut |view| self.allocate(view, new, key))?;
        let view = self.view()?;
        let lv = view.group.lv(name)?;
        if lv.is_complete() {
            return Ok(());
        }
        check_marked(&view, name, &lv.id, key)?;
        let filled = self.lock(&view, name, false).and_then(|device| {
            fill(&device)?;
            Ok(device.sync_all()?)
        });
        if filled.is_err() {
            self.discard(name, &lv.id, key);
        }
        let ended = self.change(&mut |view| {
            check_marked(view, name, &lv.id, key)?;
            match filled.is_ok() {
                true => self.retag(view, name, &names::retag(&lv.tags, &[names::NEW], &[])),
                false => self.remove(view, &[name]),
            }
        });
        // After a second failure, the upkeep removes the logical volume.
        filled.and(ended)
    }

    fn allocate(&self, view: &View, new: &NewLv, key: u64) -> Result<()> {
        let (group, name) = (&view.group, new.name.as_str());
        let mut free = group.free_bytes();
        if let Some(lv) = group.lvs.get(name) {
            if lv.is_complete() {
                return Ok(());
            }
            self.check_released(name, lv)?;
            self.unmap(name)?;
            self.lvm(view, &format!("lvremove -f {}", view.qualified(name)))?;
            free += lv.bytes;
        }
        if free < new.least_bytes.max(1) {
            return Err(full(new.least_bytes, free));
        }
        let extents = new.bytes.min(free).div_ceil(group.extent_bytes).max(1);
        let mut line = format!("lvcreate -an -Zn -Wn -l {extents} -n {name}");
        for tag in new.tags.iter().chain([&names::tag(names::NEW, key)]) {
            line += &format!(" --addtag={tag}");
        }
        self.lvm(view, &format!("{line} {}", group.name))
    }

    /// Makes a logical volume and its device at least `bytes` long, and returns the length. If the
    /// pool has too little, a call that `takes_the_rest` does so before it fails.
    pub(super) fn extend(&self, name: &str, bytes: u64, takes_the_rest: bool) -> Result<u64> {
        let target = |group: &Group| -> Result<Option<u64>> {
            let present = group.lv(name)?.bytes;
            let possible = bytes.min(present.saturating_add(group.free_bytes()));
            let helps = possible > present && (takes_the_rest || possible == bytes);
            Ok(helps.then(|| possible.div_ceil(group.extent_bytes)))
        };
        let mut view = self.view()?;
        if target(&view.group)?.is_some() {
            self.change_as(Urgency::Extension, &mut |view| match target(&view.group)? {
                Some(extents) => {
                    let name = view.qualified(name);
                    self.lvm(view, &format!("lvextend -l {extents} {name}"))
                }
                None => Ok(()),
            })?;
            view = self.view()?;
        }
        self.follow(&view, name)?;
        match view.group.lv(name)?.bytes {
            length if length < bytes => Err(full(bytes - length, view.group.free_bytes())),
            length => Ok(length),
        }
    }
}
