//! Tells SAN LUNs from local disks. Other hosts may use a LUN, even one that looks blank.
//!
//! In sysfs, a Fibre Channel LUN is below a remote port, `rport-H:C-N`. A SAS disk is below an
//! `end_device-H:N`, and each of its paths is a disk with the same WWID. An NVMe disk's `device` is
//! its controller, which has a `transport`; with native multipath it is the subsystem, which links
//! to its controllers.

use std::fmt;
use std::fs;
use std::path::Path;

use crate::text;

/// How the host reaches a disk that is not local.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum San {
    /// Fibre Channel, including FCoE.
    FibreChannel,
    /// NVMe over TCP, RDMA or Fibre Channel.
    NvmeOverFabrics,
    /// SAS, over more than one path.
    MultipathSas,
}

impl fmt::Display for San {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::FibreChannel => "a Fibre Channel LUN",
            Self::NvmeOverFabrics => "an NVMe over Fabrics namespace",
            Self::MultipathSas => "a SAS LUN with several paths",
        })
    }
}

/// Examines a whole disk's directory in `/sys/class/block`. Does not contact the disk.
pub(crate) fn detect(disk: &Path) -> Option<San> {
    if is_below(disk, "rport-") {
        Some(San::FibreChannel)
    } else if is_below(disk, "nvme") && is_on_fabric(&disk.join("device")) {
        Some(San::NvmeOverFabrics)
    } else if is_below(disk, "end_device-") && has_another_path(disk) {
        Some(San::MultipathSas)
    } else {
        None
    }
}

fn is_below(disk: &Path, prefix: &str) -> bool {
    let path = fs::canonicalize(disk).unwrap_or_default();
    let mut names = path.iter();
    names.any(|name| name.to_string_lossy().starts_with(prefix))
}

fn is_on_fabric(device: &Path) -> bool {
    let is_remote = |controller: &Path| {
        let transport = text(controller.join("transport"));
        matches!(transport.as_str(), "tcp" | "rdma" | "fc" | "loop")
    };
    let mut entries = fs::read_dir(device).into_iter().flatten().flatten();
    is_remote(device) || entries.any(|entry| is_remote(&entry.path()))
}

fn has_another_path(disk: &Path) -> bool {
    let wwid = text(disk.join("device/wwid"));
    let class = disk.parent().and_then(|class| fs::read_dir(class).ok());
    let mut others = class.into_iter().flatten().flatten().map(|it| it.path());
    !wwid.is_empty() && others.any(|it| it != disk && text(it.join("device/wwid")) == wwid)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::path::PathBuf;

    use super::*;
    use crate::{Roots, blocks};

    /// Creates a directory below `/sys/devices` with one attribute.
    fn device(roots: &Roots, path: &str, attribute: &str, value: &str) -> PathBuf {
        let folder = roots.sys.join("devices").join(path);
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join(attribute), format!("{value}\n")).unwrap();
        folder
    }

    /// Creates a disk at `path` below its device.
    fn disk(roots: &Roots, device: &Path, path: &str) -> PathBuf {
        let (folder, class) = (device.join(path), roots.sys.join("class/block"));
        fs::create_dir_all(&folder).unwrap();
        fs::create_dir_all(&class).unwrap();
        fs::write(folder.join("size"), "2097152\n").unwrap();
        symlink(device, folder.join("device")).unwrap();
        symlink(&folder, class.join(folder.file_name().unwrap())).unwrap();
        folder
    }

    fn assert_found(roots: &Roots, expected: &[(&str, Option<San>)]) {
        let blocks = blocks::all(roots);
        let found: Vec<_> = blocks.iter().map(|it| (it.name.as_str(), it.san)).collect();
        assert_eq!(found, expected);
    }

    #[test]
    fn scsi_luns_are_told_from_disks_behind_an_adapter() {
        let folder = tempfile::tempdir().unwrap();
        let roots = Roots::below(folder.path());
        for (name, parent, wwid) in [
            ("sda", "ata1/host0", "naa.1"),
            ("sdb", "host1/port-1:0/end_device-1:0", "naa.2"),
            ("sdc", "host1/port-1:1/end_device-1:1", ""),
            ("sdd", "host1/port-1:2/end_device-1:2", ""),
            ("sde", "host1/port-1:3/end_device-1:3", "naa.3"),
            ("sdf", "host2/port-2:0/end_device-2:0", "naa.3"),
            ("sdg", "host3/rport-3:0-2", "naa.4"),
        ] {
            let path = format!("pci0000:00/{parent}/target0:0:0/0:0:0:0");
            let lun = device(&roots, &path, "wwid", wwid);
            disk(&roots, &lun, &format!("block/{name}"));
        }
        let expected = [
            ("sda", None),
            ("sdb", None),
            ("sdc", None),
            ("sdd", None),
            ("sde", Some(San::MultipathSas)),
            ("sdf", Some(San::MultipathSas)),
            ("sdg", Some(San::FibreChannel)),
        ];
        assert_found(&roots, &expected);
    }

    #[test]
    fn nvme_namespaces_are_told_apart_by_transport_with_and_without_multipath() {
        let folder = tempfile::tempdir().unwrap();
        let roots = Roots::below(folder.path());
        let (local, remote) = ("pci0000:00/nvme", "virtual/nvme-fabrics/ctl");
        for (number, parent, transport, is_multipath) in [
            (0, local, "pcie", false),
            (1, local, "pcie", true),
            (2, remote, "tcp", false),
            (3, remote, "fc", true),
        ] {
            let name = format!("nvme{number}");
            let controller = device(&roots, &format!("{parent}/{name}"), "transport", transport);
            if !is_multipath {
                disk(&roots, &controller, &format!("{name}n1"));
                continue;
            }
            let path = disk(&roots, &controller, &format!("{name}c{number}n1"));
            fs::write(path.join("hidden"), "1\n").unwrap();
            let subsystem = format!("virtual/nvme-subsystem/nvme-subsys{number}");
            let subsystem = device(&roots, &subsystem, "iopolicy", "numa");
            symlink(&controller, subsystem.join(&name)).unwrap();
            disk(&roots, &subsystem, &format!("{name}n1"));
        }
        let expected = [
            ("nvme0n1", None),
            ("nvme1n1", None),
            ("nvme2n1", Some(San::NvmeOverFabrics)),
            ("nvme3n1", Some(San::NvmeOverFabrics)),
        ];
        assert_found(&roots, &expected);
    }
}
