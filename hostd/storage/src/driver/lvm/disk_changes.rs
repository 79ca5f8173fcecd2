//! Adds disks to a pool, and replaces a disk of a mirror.
//!
//! Each step is derived from LVM's metadata, so a change continues after a power cut. A new disk's
//! physical volume gets its UUID from the request. The UUID shows that the disk has been prepared,
//! and identifies it while it is missing.

use std::collections::BTreeSet;

use api::units::{Bytes, Percent};
use hostd_state::records::pools::{AddedDisk, DiskChange};
use hostd_state::transitions::pools::lvm::DiskProgress;

use super::mirror::{self, ARRAYS, PhysicalVolume, legs};
use super::{
    Lvm, METADATA_MIB_MAX, POOL, RESERVED_MIB, Row, find, metadata_mib, metadata_needed, number,
    usable_mib,
};
use crate::driver::disks::{self, Disk};
use crate::driver::{DriverError, MIB, Result};
use crate::locked;

fn is_volume_of(volume: &PhysicalVolume, disk: &AddedDisk) -> bool {
    volume.pv_uuid.replace('-', "") == disk.id.0.simple().to_string()
}

/// The sizes of a pool's data and metadata, in MiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Sizes {
    data: u64,
    metadata: u64,
}

impl Sizes {
    fn of(rows: &[Row]) -> Result<Self> {
        let pool = find(rows, POOL)?;
        Ok(Self {
            data: number::<u64>(&pool.lv_size) / MIB,
            metadata: number::<u64>(&pool.lv_metadata_size) / MIB,
        })
    }

    /// The sizes that fill `total` MiB, with room for the spare metadata volume. A larger pool
    /// lets volumes map more chunks, and the metadata must still suffice for all of them.
    fn filling(rows: &[Row], total: u64) -> Result<Self> {
        let volumes = rows.iter().filter(|row| row.segtype == "thin");
        let sizes = volumes.map(|row| number(&row.lv_size));
        let needed = metadata_needed(find(rows, POOL)?, total * MIB, sizes);
        let needed = (needed / 4 * 5).div_ceil(MIB);
        if needed > METADATA_MIB_MAX {
            return Err(DriverError::Full(
                "the pool's metadata cannot map a pool of that size together with its volumes"
                    .to_owned(),
            ));
        }
        let metadata = needed
            .max(metadata_mib(total))
            .max(Self::of(rows)?.metadata);
        let data = total.saturating_sub(2 * metadata);
        Ok(Self { data, metadata })
    }
}

/// Whether the disk at `kept` holds a complete copy of an array that is idle. Fails if it never
/// will.
fn is_ready_as_source(rows: &[Row], array: &str, kept: &str) -> Result<bool> {
    let (copy, others): (Vec<_>, Vec<_>) =
        legs(rows, array).into_iter().partition(|it| it.is_on(kept));
    let is_sound = !copy.is_empty() && !copy.iter().any(|it| it.has_failed());
    let is_complete = copy.iter().all(|it| it.is_in_sync());
    if !is_sound || !is_complete && others.iter().any(|it| it.has_failed()) {
        return Err(no_second_copy());
    }
    Ok(is_complete && mirror::sync_percent(rows, array).is_none())
}

fn no_second_copy() -> DriverError {
    DriverError::Degraded(
        "the disk cannot be replaced, because the mirror's other disk has no complete copy"
            .to_owned(),
    )
}

impl Lvm {
    /// Takes all steps that are possible now. After an error, the caller tries again.
    pub(super) fn advance(&self, change: &DiskChange) -> Result<DiskProgress> {
        let _admission = locked(&self.admission);
        let result = match (&change.replace, &change.add[..]) {
            (Some(old), [new]) => self.replace(old, new),
            _ => self.add(&change.add),
        };
        result.or_else(|error| self.give_up(change, error))
    }

    /// Ends a failed change, unless the pool needs both the old and the new disk.
    fn give_up(&self, change: &DiskChange, error: DriverError) -> Result<DiskProgress> {
        let volumes = self.physical_volumes()?;
        let is_new = |volume: &PhysicalVolume| change.add.iter().any(|it| is_volume_of(volume, it));
        let is_used = |it: &&PhysicalVolume| it.vg_name == self.group && it.is_used();
        let used: Vec<_> = volumes.iter().filter(is_used).collect();
        if used.is_empty() || change.replace.is_some() && used.len() > 2 {
            return Err(error);
        }
        if used.into_iter().any(is_new) {
            return Ok(DiskProgress::Incomplete(error.into()));
        }
        // `vgreduce` refuses a degraded pool. A wiped disk counts as missing, and is then dropped.
        let prepared: Vec<_> = volumes.iter().filter(|it| is_new(it)).collect();
        for volume in &prepared {
            self.release(volume);
        }
        if !prepared.is_empty()
            && let Err(error) = self.settle_missing_disks()
        {
            tracing::warn!(%error, "could not drop an unused disk from its pool");
        }
        Ok(DiskProgress::Refused(error.into()))
    }

    /// Makes a disk blank that holds no part of the pool. The disk may be broken.
    fn release(&self, volume: &PhysicalVolume) {
        for disk in self
            .disks()
            .iter()
            .filter(|it| self.path(it) == volume.pv_name)
        {
            if let Err(error) = self.wipe(disk) {
                let device = volume.pv_name.as_str();
                tracing::warn!(device, %error, "could not erase a disk that has left its pool");
            }
        }
    }

    /// Adds disks to the volume group. Erases none unless all are suitable.
    fn join(&self, added: &[AddedDisk], usable_mib_min: u64) -> Result<()> {
        disks::check_same_sector_size(&self.disks())?;
        let volumes = self.physical_volumes()?;
        let (mut claimed, mut outside) = (Vec::new(), Vec::new());
        for new in added {
            let disk = self.disk(&new.disk)?;
            match volumes.iter().find(|it| is_volume_of(it, new)) {
                Some(volume) if volume.vg_name == self.group => continue,
                Some(_) => {}
                None if usable_mib(&disk) < usable_mib_min => {
                    return Err(DriverError::Unusable(format!(
                        "disk `{}` is too small: it has {}, but the mirror needs {}",
                        new.disk,
                        Bytes(disk.block.len),
                        Bytes((usable_mib_min + RESERVED_MIB) * MIB)
                    )));
                }
                None => claimed.push((new.id.0.simple(), self.claim(&new.disk, new.erase)?)),
            }
            outside.push(self.path(&disk));
        }
        for (uuid, (disk, device)) in claimed {
            self.prepare(&disk, device)?;
            let name = self.path(&disk);
            self.lvm(&format!(
                "pvcreate --uuid {uuid} --norestorefile --metadatasize 16m {name}"
            ))?;
        }
        if !outside.is_empty() {
            self.lvm(&format!("vgextend {} {}", self.group, outside.join(" ")))?;
        }
        Ok(())
    }

    /// Extends the thin pool over the free space of its disks.
    fn fill_disks(&self) -> Result<()> {
        let (group, present) = (&self.group, self.disks());
        let volumes = self.physical_volumes()?;
        let members = volumes.iter().filter(|it| it.vg_name == *group);
        let total = self.total_mib(members.map(|volume| {
            let disk = present.iter().find(|it| self.path(it) == volume.pv_name);
            // A disk can be larger than its physical volume. Each leg needs an extent more.
            let extents = (number::<u64>(&volume.pv_size) / MIB).saturating_sub(2);
            disk.map_or(0, usable_mib).min(extents)
        }));
        let rows = self.rows()?;
        mirror::check_complete(&rows)?;
        let (now, Sizes { data, metadata }) = (Sizes::of(&rows)?, Sizes::filling(&rows, total)?);
        if data > now.data {
            if metadata > now.metadata {
                self.lvm(&format!(
                    "lvextend --poolmetadatasize {metadata}m {group}/{POOL}"
                ))?;
            }
            self.lvm(&format!("lvextend -L {data}m {group}/{POOL}"))?;
        }
        Ok(())
    }

    fn add(&self, added: &[AddedDisk]) -> Result<DiskProgress> {
        let rows = self.rows()?;
        mirror::check_complete(&rows)?;
        // Refuses a size that the metadata cannot map before any disk is erased.
        Sizes::filling(&rows, self.total_mib(self.disks().iter().map(usable_mib)))?;
        self.join(added, 0)?;
        self.fill_disks().map(|()| DiskProgress::Done)
    }

    fn replace(&self, old: &str, new: &AddedDisk) -> Result<DiskProgress> {
        let target = self.path(&self.disk(&new.disk)?);
        let is_kept = |disk: &Disk| {
            disk.id
                .as_ref()
                .is_some_and(|it| it != old && *it != new.disk)
        };
        let kept = self.disks().into_iter().find(is_kept);
        let kept = self.path(&kept.ok_or_else(no_second_copy)?);
        if !self.move_legs(old, new, &kept, &target)? {
            return Ok(DiskProgress::Running(Percent(0)));
        }
        let rows = self.rows()?;
        let has_failed = |array| legs(&rows, array).into_iter().any(Row::has_failed);
        if ARRAYS.into_iter().any(has_failed) {
            self.drop_old_disk(&rows, &kept, &target)?;
            return Err(DriverError::Degraded(
                "a disk of the mirror has failed during the synchronization".to_owned(),
            ));
        }
        let percent = mirror::pool_sync_percent(&rows);
        let is_interrupted = |array: &&str| {
            let mut names = rows.iter().map(Row::name);
            names.any(|it| it.starts_with(*array) && it.ends_with("_extracted"))
        };
        let interrupted: Vec<_> = ARRAYS.into_iter().filter(is_interrupted).collect();
        if let Some(percent) = percent.filter(|_| !interrupted.is_empty()) {
            return Ok(DiskProgress::Running(Percent(percent)));
        }
        self.drop_old_disk(&rows, &kept, &target)?;
        // An interrupted `lvconvert` leaves the new leg marked for a rebuild at every activation.
        // Only another rebuild clears the mark, and LVM refuses one until the array is in sync.
        for array in &interrupted {
            self.lvm(&format!(
                "lvchange --rebuild {target} {}/{array}",
                self.group
            ))?;
        }
        if percent.is_some() || !interrupted.is_empty() {
            return Ok(DiskProgress::Running(Percent(percent.unwrap_or(0))));
        }
        self.fill_disks()?;
        // Only the old disk can be outside the volume group now.
        let volumes = self.physical_volumes()?;
        for volume in volumes.iter().filter(|it| it.vg_name.is_empty()) {
            self.release(volume);
        }
        Ok(DiskProgress::Done)
    }

    /// Gives each array a leg on `target` in place of the old one. Returns false while that has to
    /// wait for a synchronization.
    fn move_legs(&self, old: &str, new: &AddedDisk, kept: &str, target: &str) -> Result<bool> {
        let rows = self.rows()?;
        let is_pending = |array: &&str| !legs(&rows, array).iter().any(|it| it.is_on(target));
        let pending: Vec<_> = ARRAYS.into_iter().filter(is_pending).collect();
        if pending.is_empty() {
            return Ok(true);
        }
        let mut is_ready = true;
        for array in &pending {
            is_ready &= is_ready_as_source(&rows, array, kept)?;
        }
        let sizes = Sizes::of(&rows)?;
        self.join(std::slice::from_ref(new), sizes.data + 2 * sizes.metadata)?;
        for array in pending {
            // LVM does not check that the remaining leg works, so this must be recent.
            let rows = self.rows()?;
            if !is_ready || !is_ready_as_source(&rows, array, kept)? {
                return Ok(false);
            }
            let action = match legs(&rows, array).into_iter().any(Row::is_partial) {
                true => "--repair".to_owned(),
                false => format!("--replace {}", self.path(&self.disk(old)?)),
            };
            self.lvm(&format!(
                "lvconvert {action} {}/{array} {target}",
                self.group
            ))?;
        }
        Ok(true)
    }

    /// Removes the old disk from the volume group, after the arrays have left it.
    fn drop_old_disk(&self, rows: &[Row], kept: &str, target: &str) -> Result<()> {
        let group = &self.group;
        // The spare holds no data, and LVM allocates another from the free space when it needs one.
        let is_left_over = |row: &&Row| {
            row.name().ends_with("_extracted")
                || row.name().ends_with("_pmspare") && !row.is_on(kept) && !row.is_on(target)
        };
        let names: BTreeSet<_> = rows.iter().filter(is_left_over).map(Row::name).collect();
        for name in names {
            self.lvm(&format!("lvremove -f {group}/{name}"))?;
        }
        if mirror::lacks_a_disk(rows) {
            return self.settle_missing_disks();
        }
        for volume in self.physical_volumes()? {
            let name = volume.pv_name.as_str();
            if volume.vg_name == *group && name != kept && name != target {
                self.lvm(&format!("vgreduce {group} {name}"))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::mirror::tests::array;
    use super::*;

    #[test]
    fn the_only_complete_copy_is_never_replaced() {
        let ready = |percent, kept, old| {
            is_ready_as_source(&array(percent, [kept, old]), "pool_tdata", "/dev/a").ok()
        };
        let (complete, behind) = (("iwi", ""), ("Iwi", ""));
        for failed in [("Iwi", "partial"), ("Iwi", "refresh needed")] {
            assert_eq!(ready("100.00", complete, failed), Some(true));
            assert_eq!(ready("100.00", failed, complete), None);
            assert_eq!(ready("40.00", behind, failed), None);
        }
        assert_eq!(ready("100.00", complete, complete), Some(true));
        assert_eq!(ready("40.00", behind, complete), Some(false));
        assert_eq!(ready("40.00", complete, behind), Some(false));
        assert_eq!(ready("40.00", behind, behind), Some(false));
        let rows = array("100.00", [complete; 2]);
        assert!(is_ready_as_source(&rows, "pool_tdata", "/dev/c").is_err());
    }

    #[test]
    fn the_metadata_grows_with_the_pool_and_with_what_its_volumes_can_map() {
        let row = |name: &str, segtype: &str, mib: u64| Row {
            lv_name: name.to_owned(),
            segtype: segtype.to_owned(),
            lv_size: (mib * MIB).to_string(),
            lv_metadata_size: (32 * MIB).to_string(),
            chunk_size: "262144".to_owned(),
            ..Row::default()
        };
        let sizes = |rows: &[Row], total| {
            let filling = Sizes::filling(rows, total).ok();
            filling.map(|it| (it.data, it.metadata))
        };
        let mut rows = vec![row(POOL, "thin-pool", 40)];
        assert_eq!(sizes(&rows, 104), Some((40, 32)));
        assert_eq!(sizes(&rows, 100_000), Some((98_000, 1000)));
        rows.extend((0..99).map(|_| row("volume", "thin", 1 << 20)));
        assert_eq!(sizes(&rows, 100_000), Some((93_892, 3054)));
        assert_eq!(sizes(&rows, 1 << 20), None);
    }
}
