//! The SCSI LUNs that the kernel sees without a login, such as through Fibre Channel or SAS.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use api::pools::{PathState, PoolPath};
use hostd_sys::text;

use crate::driver::multipath::LunPath;
use crate::driver::{disks, entries, file_name};

/// The nearest directory above a device whose name starts with `prefix`.
fn ancestor(device: &Path, prefix: &str) -> Option<String> {
    let mut names = device.ancestors().map(file_name);
    names.find(|it| it.starts_with(prefix))
}

/// A LUN behind a SAS or RAID adapter can look like a local disk, so only the disks of iSCSI, ATA
/// and USB are left out.
fn all_in(class: &Path) -> Vec<PathBuf> {
    let devices = entries(class).filter_map(|it| fs::canonicalize(it.join("device")).ok());
    let is_other = |device: &PathBuf| {
        let mut prefixes = ["session", "ata", "usb"].into_iter();
        prefixes.any(|it| ancestor(device, it).is_some())
    };
    devices.filter(|it| !is_other(it)).collect()
}

fn all() -> Vec<PathBuf> {
    all_in(Path::new("/sys/class/scsi_disk"))
}

fn is_running(device: &Path) -> bool {
    text(device.join("state")) == "running"
}

/// The sysfs directories of the connected disks.
pub(super) fn disks() -> Vec<PathBuf> {
    all().into_iter().filter(|it| is_running(it)).collect()
}

fn set(file: &Path, value: &str) {
    if let Err(error) = fs::write(file, value) {
        tracing::debug!(file = %file.display(), %error, "could not write a SCSI setting");
    }
}

/// Looks for LUNs that an array has begun to offer.
pub(super) fn scan() {
    for host in entries("/sys/class/fc_host").chain(entries("/sys/class/sas_host")) {
        let host = Path::new("/sys/class/scsi_host").join(file_name(&host));
        set(&host.join("scan"), "- - -");
    }
}

/// Attaches the ALUA handler to a disk that appeared before the handler was loaded, and lets a lost
/// Fibre Channel port fail its requests, so that the map repeats them on another path. The
/// port keeps its devices, which Linux would delete within a minute.
pub(super) fn prepare(path: &LunPath) {
    let handler = path.sysfs.join("dh_state");
    if text(&handler) == "detached" {
        let inquiry = fs::read(path.sysfs.join("inquiry")).unwrap_or_default();
        // The TPGS field.
        if inquiry.get(5).is_some_and(|it| it & 0x30 != 0) {
            set(&handler, "alua");
        }
    }
    if let Some(port) = ancestor(&path.sysfs, "rport-") {
        let port = Path::new("/sys/class/fc_remote_ports").join(port);
        if text(port.join("fast_io_fail_tmo")) == "off" {
            set(&port.join("fast_io_fail_tmo"), "2");
        }
        let (loss, never) = (port.join("dev_loss_tmo"), i32::MAX.to_string());
        if text(&loss) != never {
            set(&loss, &never);
        }
    }
}

/// One path for each target port with a LUN of the pool, named by its SCSI address. `seen` keeps
/// the ports of earlier calls, so that a port whose devices are gone is reported as failed.
pub(super) fn describe(
    wwids: &[String],
    failed: &[PathBuf],
    seen: &mut BTreeSet<String>,
) -> Vec<PoolPath> {
    describe_in(&all(), wwids, failed, seen)
}

fn describe_in(
    devices: &[PathBuf],
    wwids: &[String],
    failed: &[PathBuf],
    seen: &mut BTreeSet<String>,
) -> Vec<PoolPath> {
    let mut ports = BTreeMap::<String, Option<&str>>::new();
    for device in devices {
        let wwid = disks::normalize(&text(device.join("wwid")));
        if wwid.is_some_and(|it| wwids.contains(&it)) {
            let port = ancestor(device, "target").unwrap_or_default();
            let cause = ports.entry(port).or_default();
            if !is_running(device) {
                *cause = Some("the connection is lost");
            } else if failed.contains(device) {
                *cause = Some("the port is connected, but a LUN cannot be used through it");
            }
        }
    }
    // A SAS port returns under a new address, so each new port replaces a missing port.
    let new = ports.keys().filter(|it| !seen.contains(*it)).count();
    seen.retain(|it| !ports.contains_key(it));
    let missing = seen.iter().skip(new);
    ports.extend(missing.map(|it| (it.clone(), Some("the port has disappeared"))));
    *seen = ports.keys().cloned().collect();
    let path = |(portal, cause): (String, Option<&str>)| PoolPath {
        portal,
        state: cause.map_or(PathState::Active, |_| PathState::Failed),
        cause: cause.map(str::to_owned),
    };
    ports.into_iter().map(path).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_port_with_a_lun_of_the_pool_is_a_path() {
        let root = tempfile::tempdir().unwrap();
        let class = root.path().join("class");
        for (number, parent, wwid, state) in [
            (1, "rport-1", "naa.1", "running"),
            (2, "rport-2", "naa.1", "blocked"),
            (3, "rport-3", "naa.2", "running"),
            (4, "session1", "naa.1", "running"),
        ] {
            let device = root.path().join(format!("{parent}/target{number}/lun"));
            let entry = class.join(number.to_string());
            fs::create_dir_all(&device).unwrap();
            fs::create_dir_all(&entry).unwrap();
            fs::write(device.join("wwid"), wwid).unwrap();
            fs::write(device.join("state"), state).unwrap();
            std::os::unix::fs::symlink(device, entry.join("device")).unwrap();
        }
        let mut seen = BTreeSet::new();
        let mut states = || {
            let paths = describe_in(&all_in(&class), &["naa.1".to_owned()], &[], &mut seen);
            Vec::from_iter(
                paths
                    .iter()
                    .map(|it| format!("{} {:?}", it.portal, it.state)),
            )
        };
        assert_eq!(states(), ["target1 Active", "target2 Failed"]);
        fs::remove_dir_all(class.join("2")).unwrap();
        for _ in 0..2 {
            assert_eq!(states(), ["target1 Active", "target2 Failed"]);
        }
        fs::write(class.join("3/device/wwid"), "naa.1").unwrap();
        assert_eq!(states(), ["target1 Active", "target3 Active"]);
    }
}
