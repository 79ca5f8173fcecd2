//! Reads the state of a pool's mirrors, and restores disks that have returned.
//!
//! The data and the metadata are one RAID 1 array each. An array has a leg on each disk.

use std::time::{Duration, Instant};

use serde::Deserialize;

use super::{Lvm, POOL, Row, number};
use crate::driver::{DriverError, Result};
use crate::locked;

pub(super) const ARRAYS: [&str; 2] = ["pool_tmeta", "pool_tdata"];
/// A refresh pauses I/O, so a disk that keeps failing is tried at growing intervals.
const REFRESH_PAUSE_MIN: Duration = Duration::from_secs(10);
const REFRESH_PAUSE_MAX: Duration = Duration::from_secs(3600);

/// A row of `pvs`.
#[derive(Debug, Deserialize)]
pub(super) struct PhysicalVolume {
    pub(super) pv_name: String,
    pub(super) pv_uuid: String,
    pub(super) pv_size: String,
    pub(super) vg_name: String,
    pv_used: String,
    pv_missing: String,
}

impl PhysicalVolume {
    pub(super) fn is_used(&self) -> bool {
        number::<u64>(&self.pv_used) > 0
    }

    /// Also true for a disk that has returned but is not restored yet.
    pub(super) fn is_missing(&self) -> bool {
        !self.pv_missing.is_empty()
    }
}

impl Row {
    /// The name without the brackets that mark an internal volume.
    pub(super) fn name(&self) -> &str {
        self.lv_name.trim_matches(['[', ']'])
    }

    pub(super) fn is_on(&self, device: &str) -> bool {
        let first = self.devices.split_once('(');
        first.is_some_and(|(first, _)| first == device)
    }

    pub(super) fn is_partial(&self) -> bool {
        self.lv_health_status == "partial"
    }

    fn needs_refresh(&self) -> bool {
        self.lv_health_status == "refresh needed"
    }

    pub(super) fn has_failed(&self) -> bool {
        self.is_partial() || self.needs_refresh()
    }

    /// Whether a leg holds a complete copy.
    pub(super) fn is_in_sync(&self) -> bool {
        self.lv_attr.starts_with('i') && !self.has_failed()
    }
}

/// One row for each segment of each leg.
pub(super) fn legs<'a>(rows: &'a [Row], array: &str) -> Vec<&'a Row> {
    let prefix = format!("{array}_rimage_");
    let is_leg = |row: &&Row| {
        let index = row.name().strip_prefix(&prefix);
        index.is_some_and(|it| it.parse::<u8>().is_ok())
    };
    rows.iter().filter(is_leg).collect()
}

/// The progress of an array, unless it has nothing to synchronize.
pub(super) fn sync_percent(rows: &[Row], array: &str) -> Option<u8> {
    let row = rows.iter().find(|row| row.name() == array)?;
    let percent: f64 = row.sync_percent.trim().parse().ok()?;
    let mut working = legs(rows, array).into_iter().filter(|it| !it.has_failed());
    (percent < 100.0 || working.any(|leg| !leg.is_in_sync())).then(|| (percent as u8).min(99))
}

/// The progress of the array that is furthest behind.
pub(super) fn pool_sync_percent(rows: &[Row]) -> Option<u8> {
    let arrays = ARRAYS.into_iter();
    arrays.filter_map(|it| sync_percent(rows, it)).min()
}

pub(super) fn lacks_a_disk(rows: &[Row]) -> bool {
    rows.iter()
        .any(|row| number::<u32>(&row.vg_missing_pv_count) > 0)
}

pub(super) fn is_degraded(rows: &[Row]) -> bool {
    lacks_a_disk(rows) || rows.iter().any(Row::needs_refresh)
}

/// While a disk is missing, LVM allows deletions and repairs, but no other change.
pub(super) fn check_complete(rows: &[Row]) -> Result<()> {
    match lacks_a_disk(rows) {
        true => Err(DriverError::Degraded(
            "a disk of the pool is missing, so nothing can be created, resized or reverted"
                .to_owned(),
        )),
        false => Ok(()),
    }
}

impl Lvm {
    /// Includes the physical volumes on the pool's disks that are not in its volume group.
    pub(super) fn physical_volumes(&self) -> Result<Vec<PhysicalVolume>> {
        let fields = "-o pv_name,pv_uuid,pv_size,vg_name,pv_used,pv_missing";
        Ok(serde_json::from_value(self.report("pv", fields)?)?)
    }

    /// Restores the missing disks that have returned, and forgets those that held nothing. LVM
    /// ignores a returned disk if the volume group was changed in its absence.
    pub(super) fn settle_missing_disks(&self) -> Result<()> {
        let (group, present) = (&self.group, self.paths());
        let mut missing = self.physical_volumes()?;
        missing.retain(|it| it.vg_name == *group && it.is_missing());
        let (returned, absent): (Vec<_>, Vec<_>) = missing
            .into_iter()
            .partition(|it| present.contains(&it.pv_name));
        for volume in returned {
            let device = volume.pv_name.as_str();
            self.lvm(&format!("vgextend --restoremissing {group} {device}"))?;
            tracing::info!(device, "restored a disk that has returned to its pool");
            *locked(&self.last_refresh) = None;
        }
        if !absent.is_empty() && !absent.iter().any(PhysicalVolume::is_used) {
            // With `--force`, this would delete a pool that still has a part on such a disk.
            self.lvm(&format!("vgreduce --removemissing {group}"))?;
        }
        Ok(())
    }

    /// Returns working disks to an active pool. The kernel then resynchronizes their legs.
    pub(super) fn heal(&self) -> Result<()> {
        // The pool's warning reports a failure.
        let _ = self.unlock();
        self.settle_missing_disks()?;
        let rows = self.rows()?;
        if lacks_a_disk(&rows) || !rows.iter().any(Row::needs_refresh) {
            return Ok(());
        }
        let mut last = locked(&self.last_refresh);
        let pause = match *last {
            Some((at, pause)) if at.elapsed() < pause => return Ok(()),
            Some((at, pause)) if at.elapsed() < 2 * REFRESH_PAUSE_MAX => 2 * pause,
            _ => REFRESH_PAUSE_MIN,
        };
        *last = Some((Instant::now(), pause.min(REFRESH_PAUSE_MAX)));
        self.lvm(&format!("lvchange --refresh {}/{POOL}", self.group))
            .map(drop)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// The data array with legs on `/dev/a` and `/dev/b`, each given as its attributes and health.
    pub(in crate::driver::lvm) fn array(percent: &str, legs: [(&str, &str); 2]) -> Vec<Row> {
        let mut rows = vec![Row {
            lv_name: "[pool_tdata]".to_owned(),
            sync_percent: percent.to_owned(),
            ..Row::default()
        }];
        for (index, (attributes, health)) in legs.into_iter().enumerate() {
            rows.push(Row {
                lv_name: format!("[pool_tdata_rimage_{index}]"),
                lv_attr: attributes.to_owned(),
                lv_health_status: health.to_owned(),
                devices: ["/dev/a(34)", "/dev/b(34)"][index].to_owned(),
                ..Row::default()
            });
        }
        rows
    }

    #[test]
    fn an_array_synchronizes_until_each_working_leg_is_complete() {
        let percent = |text, second| pool_sync_percent(&array(text, [("iwi", ""), second]));
        assert_eq!(percent("100.00", ("iwi", "")), None);
        assert_eq!(percent("41.70", ("Iwi", "")), Some(41));
        assert_eq!(percent("100.00", ("Iwi", "")), Some(99));
        assert_eq!(percent("100.00", ("Iwi", "partial")), None);
        assert_eq!(percent("", ("iwi", "")), None);
    }

    #[test]
    fn an_extracted_leg_is_not_part_of_its_array() {
        let mut rows = array("100.00", [("iwi", ""); 2]);
        rows[2].lv_name = "pool_tdata_rimage_1_extracted".to_owned();
        let found = legs(&rows, "pool_tdata");
        assert_eq!(found.len(), 1);
        assert!(found[0].is_on("/dev/a") && !found[0].is_on("/dev/"));
    }
}
