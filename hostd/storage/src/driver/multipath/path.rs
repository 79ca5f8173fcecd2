//! One path to a LUN: a SCSI disk or an NVMe namespace, as sysfs describes it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use hostd_sys::text;
use rustix::fs::OFlags;
use rustix::io::Errno;

use crate::driver::{DriverError, Result, disks, entries, file_name};

/// The ALUA state of a path, from the best to the worst. Without ALUA, all paths are optimized.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    Optimized,
    NonOptimized,
    Standby,
    Unavailable,
}

/// A path at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::driver) struct LunPath {
    pub(in crate::driver) sysfs: PathBuf,
    pub(in crate::driver) device: PathBuf,
    /// `MAJOR:MINOR`, by which the device mapper knows the path.
    pub(super) number: String,
    pub(in crate::driver) wwid: String,
    /// In units of 512 bytes. Zero after a rescan that the path did not answer.
    pub(in crate::driver) sectors: u64,
    pub(super) priority: Priority,
    pub(super) has_alua: bool,
    /// For a namespace, `sysfs` is the directory of its block device.
    pub(in crate::driver) is_nvme: bool,
    /// The kernel's error counter, which a reconnect or a reservation conflict changes. A
    /// namespace has none, and lists its working controllers instead.
    pub(super) errors: String,
}

/// Groups the sysfs directories of SCSI disks by LUN, the best path first.
pub(in crate::driver) fn by_wwid(
    disks: impl Iterator<Item = PathBuf>,
) -> BTreeMap<String, Vec<LunPath>> {
    let mut paths: Vec<_> = disks.filter_map(|it| LunPath::at(&it)).collect();
    paths.sort_by_key(|it| (it.priority, it.number.clone()));
    let mut luns = BTreeMap::<_, Vec<_>>::new();
    for path in paths {
        luns.entry(path.wwid.clone()).or_default().push(path);
    }
    luns
}

/// Runs a repeatable step of fencing on each of a LUN's paths, because the controllers of some
/// targets keep separate reservations. The step must succeed on every path that `works`, and on at
/// least one path.
pub(in crate::driver) fn on_every_path(
    paths: &[LunPath],
    works: &dyn Fn(&LunPath) -> bool,
    step: &dyn Fn(&LunPath) -> Result<()>,
) -> Result<()> {
    let attempts = paths.iter().map(|it| (it, step(it)));
    let (passed, mut failed): (Vec<_>, Vec<_>) = attempts.partition(|it| it.1.is_ok());
    if passed.is_empty() {
        let no_path = DriverError::Unreachable("no working path leads to the LUN".to_owned());
        return failed.pop().map_or(Err(no_path), |it| it.1);
    }
    // An unregistered path cannot preempt, but can confirm what another path has done meanwhile.
    let mut unconfirmed = failed.iter().map(|it| it.0).filter(|it| works(it));
    unconfirmed.try_for_each(step)
}

fn live_controllers(namespace: &Path) -> Vec<String> {
    let live = entries(namespace.join("device")).filter(|it| text(it.join("state")) == "live");
    let mut names: Vec<_> = live.map(|it| file_name(&it)).collect();
    names.sort();
    names
}

impl LunPath {
    /// The number of connections behind this path: the controllers of a namespace, or else one.
    pub(in crate::driver) fn connections(&self) -> usize {
        match self.is_nvme {
            true => live_controllers(&self.sysfs).len().max(1),
            false => 1,
        }
    }

    fn at(sysfs: &Path) -> Option<Self> {
        let is_nvme = sysfs.join("nsid").exists();
        let block = match is_nvme {
            true => sysfs.to_owned(),
            false => entries(sysfs.join("block")).next()?,
        };
        let priority = match text(sysfs.join("access_state")).as_str() {
            "" | "active/optimized" => Priority::Optimized,
            "standby" => Priority::Standby,
            "unavailable" | "offline" => Priority::Unavailable,
            _ => Priority::NonOptimized,
        };
        Some(Self {
            sysfs: sysfs.to_owned(),
            device: Path::new("/dev").join(file_name(&block)),
            number: Some(text(block.join("dev"))).filter(|it| !it.is_empty())?,
            wwid: disks::normalize(&text(sysfs.join("wwid")))?,
            sectors: text(block.join("size")).parse().ok()?,
            priority,
            has_alua: text(sysfs.join("dh_state")) == "alua",
            is_nvme,
            errors: match is_nvme {
                true => live_controllers(sysfs).join(" "),
                false => text(sysfs.join("ioerr_cnt")),
            },
        })
    }

    /// Reads identity, size and state from the target again, and then calls [`Self::confirm`].
    pub(in crate::driver) fn probe(&self) -> Option<Self> {
        if !self.is_nvme {
            fs::write(self.sysfs.join("rescan"), "1").ok()?;
        }
        self.confirm()
    }

    /// The path as it is now, if it responds and still leads to the same LUN.
    pub(in crate::driver) fn confirm(&self) -> Option<Self> {
        let now = self.responds().then(|| Self::at(&self.sysfs))??;
        let is_usable = now.sectors > 0 && now.priority != Priority::Unavailable;
        (is_usable && now.wwid == self.wwid).then_some(now)
    }

    /// Reads a sector. This also collects the unit attention of a target that has restarted.
    pub(in crate::driver) fn responds(&self) -> bool {
        #[repr(align(4096))]
        struct Sector([u8; 4096]);

        // A standby port refuses reads until the kernel activates it.
        if self.priority == Priority::Standby {
            return text(self.sysfs.join("state")) == "running";
        }
        let direct = OFlags::DIRECT.bits().cast_signed();
        let device = File::options()
            .read(true)
            .custom_flags(direct)
            .open(&self.device);
        match device.and_then(|it| it.read_at(&mut Sector([0; 4096]).0, 0)) {
            Ok(length) => length > 0,
            // A reservation conflict, a medium error or a target error is the same on every path.
            Err(error) => matches!(
                Errno::from_io_error(&error),
                Some(Errno::BADE | Errno::NODATA | Errno::REMOTEIO)
            ),
        }
    }

    #[cfg(test)]
    pub(super) fn example(number: &str, priority: Priority) -> Self {
        Self {
            sysfs: PathBuf::from(number),
            device: PathBuf::new(),
            number: number.to_owned(),
            wwid: "naa.1".to_owned(),
            sectors: 2048,
            priority,
            has_alua: priority != Priority::Optimized,
            is_nvme: false,
            errors: "0x0".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_grouped_by_wwid_with_the_best_one_first() {
        let root = tempfile::tempdir().unwrap();
        for (name, number, wwid, state) in [
            ("sdb", "8:16", "naa.1", Some("standby")),
            ("sdc", "8:32", "naa.1", Some("active/optimized")),
            ("sdd", "8:48", "naa.1", Some("active/non-optimized")),
            ("sde", "8:64", "t10.IET   2", None),
            ("sdf", "8:80", "", None),
        ] {
            let disk = root.path().join(name);
            let block = disk.join("block").join(name);
            fs::create_dir_all(&block).unwrap();
            fs::write(block.join("dev"), number).unwrap();
            fs::write(block.join("size"), "2048\n").unwrap();
            fs::write(disk.join("wwid"), wwid).unwrap();
            if let Some(state) = state {
                fs::write(disk.join("access_state"), state).unwrap();
                fs::write(disk.join("dh_state"), "alua\n").unwrap();
            }
        }
        let luns = by_wwid(entries(root.path()));
        assert_eq!(Vec::from_iter(luns.keys()), ["naa.1", "t10.IET-2"]);
        let numbers = Vec::from_iter(luns["naa.1"].iter().map(|it| it.number.as_str()));
        assert_eq!(numbers, ["8:32", "8:48", "8:16"]);
        let (alua, plain) = (&luns["naa.1"][0], &luns["t10.IET-2"][0]);
        assert!(alua.has_alua && !plain.has_alua);
        assert_eq!(plain.priority, Priority::Optimized);
        assert_eq!(plain.device, Path::new("/dev/sde"));
    }

    /// Fences through paths that are named by their controller and their condition. Returns
    /// whether the fence counts, and the controllers that still accept the victim's writes.
    fn fence(names: &[&str]) -> (bool, String) {
        let paths = names
            .iter()
            .map(|it| LunPath::example(it, Priority::Optimized));
        let paths: Vec<_> = paths.collect();
        let open = std::cell::RefCell::new(String::from_iter(names.iter().map(|it| &it[..1])));
        let works = |path: &LunPath| !path.number.ends_with("dead");
        let preempt = |path: &LunPath| {
            let (controller, mut open) = (&path.number[..1], open.borrow_mut());
            if path.number == controller {
                *open = open.replace(controller, "");
            }
            let is_confirmed = works(path) && !open.contains(controller);
            is_confirmed.then_some(()).ok_or(DriverError::Fenced)
        };
        let result = on_every_path(&paths, &works, &preempt);
        (result.is_ok(), open.into_inner())
    }

    #[test]
    fn a_fence_counts_only_when_every_working_path_confirms_it() {
        for paths in [["a", "b"], ["a unregistered", "a"], ["a dead", "a"]] {
            assert_eq!(fence(&paths), (true, String::new()), "{paths:?}");
        }
        assert_eq!(fence(&["a", "b unregistered"]), (false, "b".to_owned()));
        assert!(!fence(&["a dead"]).0 && !fence(&[]).0);
    }
}
