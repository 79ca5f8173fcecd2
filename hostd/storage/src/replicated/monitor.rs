//! Runs the monitor and the manager that a disk may hold.

use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, SocketAddr};

use hostd_state::records::pools::replicated::{Desired, DiskRecord, Stage};
use hostd_sys::text;
use serde_json::json;
use tracing::info;

use super::config::{self, CONFIG, KEYRING};
use super::daemon::Daemon;
use super::platform::OpenDisk;
use super::{CephEngine, DiskError, EngineError};

/// The directory on a disk that holds a monitor's store, under the monitor's name.
const STORES: &str = "monitor";
/// The file in a store that has the layout's `monitor_map`. It also marks the store as complete.
const MAP_VERSION: &str = "lqx-map-version";

fn address_vector(address: SocketAddr) -> String {
    format!("[v2:{address}]")
}

/// The names in the output of `monmaptool --print`, whose lines read `0: v2:ADDRESS/0 mon.NAME`.
fn member_names(printed: &str) -> Vec<&str> {
    let lines = printed.lines().filter(|line| line.contains(": v2:"));
    lines
        .filter_map(|line| Some(line.rsplit_once(" mon.")?.1.trim()))
        .collect()
}

impl CephEngine {
    pub(super) fn run_monitor(
        &self,
        desired: &Desired,
        disk: &DiskRecord,
        open: &OpenDisk,
    ) -> Result<(), DiskError> {
        let daemon = Daemon::new(self, "ceph-mon", disk.id);
        let monitors = desired.layout.monitors();
        let own = disk.monitor.as_deref();
        let Some((&name, address)) = own.and_then(|name| monitors.get_key_value(name)) else {
            // The store stays until the disk gets another monitor. It is never started again.
            return Ok(daemon.stop()?);
        };
        let store = format!("{STORES}/{name}");
        let marker = open.folder.join(&store).join(MAP_VERSION);
        let version = desired.layout.monitor_map.to_string();
        let data = open.argument(&store);
        let config = self.run_file(CONFIG);
        let common = ["-c", &config, "-i", name, "--mon-data", &data];
        if text(&marker) != version {
            daemon.stop()?;
            let map = self.run_file(&format!("{name}.map"));
            match marker.exists() {
                true => self.readdress(desired, &common, &map)?,
                false => self.create_store(desired, open, &common, &map)?,
            }
            fs::remove_file(map)?;
            rustix::fs::syncfs(File::open(&open.folder)?).map_err(io::Error::from)?;
            config::update(&marker, &version)?;
        }
        let keyring = config::monitor_keyring(&desired.layout.keys);
        config::update(&marker.with_file_name("keyring"), &keyring)?;
        let address = format!("v2:{address}");
        let arguments = [&common[2..], &["--public-addr", &address]].concat();
        daemon.keep_running(&arguments, desired.settings.monitor_memory())
    }

    /// Creates an empty store. Except in a new pool, its map comes from the quorum, so that the
    /// monitor copies their data. Empty monitors with a map of their own could form a second quorum.
    fn create_store(
        &self,
        desired: &Desired,
        open: &OpenDisk,
        common: &[&str],
        map: &str,
    ) -> Result<(), EngineError> {
        if desired.layout.stage == Stage::Forming {
            let names: Vec<_> = desired.layout.monitors().into_keys().collect();
            self.write_map(desired, map, &names)?;
        } else {
            let current = self.admin()?.tell(json!({"prefix": "mon getmap"}), &[])?;
            fs::write(map, current)?;
        }
        let stores = open.folder.join(STORES);
        if stores.exists() {
            fs::remove_dir_all(&stores)?;
        }
        fs::create_dir(&stores)?;
        // The keyring is written to the store. Other entities are imported later.
        let keyring = self.run_file(KEYRING);
        let mkfs = ["--mkfs", "--monmap", map, "--keyring", &keyring];
        self.run("ceph-mon", &[common, &mkfs].concat()).map(drop)
    }

    /// Writes a new map with those of `names` that the pool has, at their current addresses.
    fn write_map(&self, desired: &Desired, map: &str, names: &[&str]) -> Result<(), EngineError> {
        let (fsid, monitors) = (desired.pool.to_string(), desired.layout.monitors());
        let member = |name| Some((name, address_vector(*monitors.get(name)?)));
        let members: Vec<_> = names.iter().copied().filter_map(member).collect();
        let mut arguments = vec![map, "--create", "--clobber", "--enable-all-features"];
        arguments.extend(["--fsid", &fsid]);
        for (name, vector) in &members {
            arguments.extend(["--addv", name, vector]);
        }
        self.run("monmaptool", &arguments).map(drop)
    }

    /// Gives the members of a stopped monitor's map their current addresses, and drops those that
    /// the pool no longer has. This needs no quorum, so it works when all addresses have changed.
    fn readdress(&self, desired: &Desired, common: &[&str], map: &str) -> Result<(), EngineError> {
        self.run("ceph-mon", &[common, &["--extract-monmap", map]].concat())?;
        let printed = self.run("monmaptool", &["--print", map])?;
        // An edited map would list its members as removed, which crashes running monitors.
        self.write_map(desired, map, &member_names(&printed))?;
        self.run("ceph-mon", &[common, &["--inject-monmap", map]].concat())?;
        info!("updated the addresses of the storage monitors");
        Ok(())
    }

    /// Runs a manager beside each monitor. Its start also installs the pool's keys, which are new
    /// after a creation or a recovery.
    pub(super) fn run_manager(
        &self,
        desired: &Desired,
        disk: &DiskRecord,
        address: IpAddr,
    ) -> Result<(), DiskError> {
        let daemon = Daemon::new(self, "ceph-mgr", disk.id);
        let file = self.run_file(&format!("ceph-mgr-{}.keyring", disk.id));
        let Some(name) = &disk.monitor else {
            let _ = fs::remove_file(file);
            return Ok(daemon.stop()?);
        };
        let address = address.to_string();
        let arguments = ["-i", name, "--keyring", &file, "--public-addr", &address];
        if !daemon.runs(&arguments) {
            let keys = &desired.layout.keys;
            let rights = [("mon", "allow profile mgr"), ("osd", "allow *")];
            let own = config::entity(&format!("mgr.{name}"), &keys.manager, &rights);
            config::update(file.as_ref(), &own)?;
            let all = own + &config::client_keyring(keys);
            let import = json!({"prefix": "auth import"});
            self.connect("mon.")?.tell(import, all.as_bytes())?;
        }
        daemon.keep_running(&arguments, desired.settings.monitor_memory())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_members_of_a_printed_map_are_found() {
        let printed = "monmaptool: monmap file /run/a mon.b.map\nepoch 1\nelection_strategy: 1\n\
            0: v2:192.0.2.1:3300/0 mon.m2-00c0ffee\n1: v2:192.0.2.2:3300/0 mon.m3-0badcafe\n";
        assert_eq!(super::member_names(printed), ["m2-00c0ffee", "m3-0badcafe"]);
    }
}
