//! Uses a LUN through several paths with the kernel's dm-multipath, whatever the transport.
//!
//! The kernel fails a path on an error and repeats the request on another one. With no path left,
//! it queues requests. It never reinstates a path, and there is no `multipathd`, so the transport's
//! driver calls [`Checker::check`] regularly. The kernel holds all lasting state: a new daemon
//! finds the maps by their names.

use std::io;
use std::path::{Path, PathBuf};

use hostd_sys::{engines, text};
use sha2::{Digest, Sha256};

use self::table::{Action, Status};
use super::program::{self, QUICK};
use super::{Result, entries, file_name};

mod checker;
mod path;
mod table;

pub(super) use checker::{Checker, Gate};
pub(super) use path::{LunPath, by_wwid, on_every_path};

/// The device-mapper device of one LUN.
pub(super) struct Map {
    pub(super) name: String,
    pub(super) device: PathBuf,
}

/// The ALUA handler attaches itself only to the devices that appear after this call.
pub(super) fn load_modules() -> Result<()> {
    let modules = ["scsi_dh_alua", "dm-multipath", "dm-service-time"];
    Ok(engines::load_modules(&modules)?)
}

fn digest(name: &str) -> String {
    hex::encode(&Sha256::digest(name)[..12])
}

fn prefix(group: &str) -> String {
    format!("lqx-mpath-{}-", digest(group))
}

/// The name of a LUN's map. `group` identifies the pool's storage. A WWID itself can be too long.
pub(super) fn map_name(group: &str, wwid: &str) -> String {
    format!("{}{}", prefix(group), digest(wwid))
}

pub(super) fn dmsetup(arguments: &[&str]) -> Result<String> {
    let mut command = engines::command("dmsetup")?;
    command.env("DM_DISABLE_UDEV", "1");
    program::execute(command, "dmsetup", arguments, QUICK).map(|(output, _)| output)
}

fn maps_in(blocks: &Path, prefix: &str) -> Vec<Map> {
    let devices = entries(blocks).filter(|it| file_name(it).starts_with("dm-"));
    let maps = devices.map(|it| Map {
        name: text(it.join("dm/name")),
        device: Path::new("/dev").join(file_name(&it)),
    });
    maps.filter(|it| it.name.starts_with(prefix)).collect()
}

impl Map {
    pub(super) fn all(group: &str) -> Vec<Self> {
        maps_in(Path::new("/sys/block"), &prefix(group))
    }

    pub(super) fn find(name: &str) -> Option<Self> {
        maps_in(Path::new("/sys/block"), name).pop()
    }

    /// Creates a map with these paths, or replaces its table.
    ///
    /// The map gets a write cache, and so passes flushes on, only if a path has one at this moment.
    pub(super) fn load(name: &str, paths: &[LunPath]) -> Result<Self> {
        let table = table::text(paths);
        if let Some(map) = Self::find(name) {
            return map.reload(&table).map(|()| map);
        }
        load_modules()?;
        if let Err(error) = dmsetup(&["create", name, "--table", &table]) {
            // An interrupted attempt can leave a device without a table, which sysfs does not show.
            let _ = dmsetup(&["remove", name]);
            return Err(error);
        }
        let missing = || io::Error::other(format!("the map `{name}` has no device"));
        Ok(Self::find(name).ok_or_else(missing)?)
    }

    fn reload(&self, table: &str) -> Result<()> {
        dmsetup(&["reload", &self.name, "--table", table])?;
        // One system call suspends and resumes, so the map cannot stay suspended. A flush would
        // fail the queued requests.
        dmsetup(&["resume", "--noflush", "--nolockfs", &self.name]).map(drop)
    }

    fn message(&self, words: &[&str]) -> Result<()> {
        dmsetup(&[&["message", self.name.as_str(), "0"][..], words].concat()).map(drop)
    }

    fn status(&self) -> Result<Status> {
        let line = dmsetup(&["status", "--noflush", &self.name])?;
        let invalid = || io::Error::other(format!("unexpected multipath status `{}`", line.trim()));
        Ok(Status::parse(&line).ok_or_else(invalid)?)
    }

    fn apply(&self, action: &Action) -> Result<()> {
        let map = self.name.as_str();
        match action {
            Action::Fail(path) => {
                tracing::warn!(map, path, "failing a path");
                self.message(&["fail_path", path])
            }
            Action::Reinstate(path) => {
                tracing::info!(map, path, "reinstating a path");
                self.message(&["reinstate_path", path])
            }
            Action::Reload(table) => {
                tracing::info!(map, table, "reloading a multipath map");
                self.reload(table)
            }
        }
    }

    /// Fails the requests that have no path, now and until the next [`Self::load`].
    pub(super) fn stop_queueing(&self) -> Result<()> {
        self.message(&["fail_if_no_path"])
    }

    /// Fails all queued and future requests, until the next [`Self::load`].
    pub(super) fn fail_requests(&self) -> Result<()> {
        self.stop_queueing()?;
        let actions = self.status()?.plan(&[], false);
        actions.iter().try_for_each(|it| self.apply(it))
    }

    /// Stops using a path, if the map uses it.
    pub(super) fn fail_path(&self, path: &LunPath) -> Result<()> {
        match self.status()?.state(path) {
            Some(true) => self.apply(&Action::Fail(path.number.clone())),
            _ => Ok(()),
        }
    }

    /// Whether another device is stacked on the map.
    pub(super) fn has_holders(&self) -> bool {
        let block = Path::new("/sys/block").join(file_name(&self.device));
        entries(block.join("holders")).next().is_some()
    }

    /// Fails while a process has the map open.
    pub(super) fn remove(&self) -> Result<()> {
        dmsetup(&["remove", &self.name]).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_maps_of_a_group_are_found_by_name() {
        let blocks = tempfile::tempdir().unwrap();
        let ours = map_name("iqn.a", &"w".repeat(223));
        let names = [ours.clone(), map_name("iqn.b", "w"), "vg-thin".to_owned()];
        for (number, name) in names.iter().enumerate() {
            let folder = blocks.path().join(format!("dm-{number}/dm"));
            fs::create_dir_all(&folder).unwrap();
            fs::write(folder.join("name"), format!("{name}\n")).unwrap();
        }
        let found = maps_in(blocks.path(), &prefix("iqn.a"));
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].name, ours);
        assert_eq!(found[0].device, Path::new("/dev/dm-0"));
        assert!(ours.len() < 128);
    }
}
