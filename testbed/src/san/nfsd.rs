//! The NFS server of the pinned Debian kernel, with its lease of 90 s, in the SAN's place.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use api::pools::PoolKind;

use super::{PORTALS, Shell, configure, share};
use crate::lab::Lab;
use crate::{media, nfs};

const MODULES: [&str; 4] = ["crc32c_generic", "virtio_net", "ext4", "nfsd"];

/// A running server that exports `/srv/vms`. Dropping it cuts its power.
pub struct LinuxNfs {
    shell: Shell,
    shared: PathBuf,
}

impl LinuxNfs {
    /// Boots on the lab's network, with an ext4 file system in a sparse file of this size.
    pub fn start(lab: &Lab, size_mib: u64) -> Result<Self> {
        let disks = ["nfsd-export.raw", "nfsd-clients.raw"].map(|name| lab.file(name));
        for (disk, mib) in disks.iter().zip([size_mib, 32]) {
            media::blank(disk, mib << 20)?;
            let mut format = Command::new("/sbin/mkfs.ext4");
            let status = format.args(["-qF", "-J", "size=4"]).arg(disk).status()?;
            ensure!(status.success(), "mkfs.ext4: {status}");
        }
        let shared = lab.file("nfsd");
        fs::create_dir_all(&shared)?;
        let mut config = configure(lab, "nfsd", &MODULES, &disks)?;
        config.memory_mib = 512;
        config.cable = Some(lab.network()?.san_cable().clone());
        share(&mut config, "state", &shared, "");
        let shell = Shell::new(config.start(lab.folder())?);
        let mut server = Self { shell, shared };
        server.end_grace()?;
        Ok(server)
    }

    /// The settings of a pool on this server.
    pub fn pool_kind() -> PoolKind {
        PoolKind::Nfs {
            server: PORTALS[0].to_string(),
            export: nfs::EXPORT.to_owned(),
        }
    }

    /// Runs a line in the server's shell, and returns its output.
    pub fn run(&mut self, line: &str) -> Result<String> {
        self.shell.run(line)
    }

    /// Copies the export's files that match a pattern into the returned directory.
    pub fn fetch(&mut self, pattern: &str) -> Result<PathBuf> {
        self.run(&format!("cp /srv/vms/{pattern} /var/target"))?;
        Ok(self.shared.clone())
    }

    /// Cuts the power, and waits until the server is back in its grace period.
    pub fn restart(&mut self) -> Result<()> {
        self.shell.machine.cut_power()?;
        self.shell.machine.switch_on()?;
        self.run("true").map(drop)
    }

    /// Ends the period in which clients can reclaim their locks.
    pub fn end_grace(&mut self) -> Result<()> {
        self.run("echo Y >/proc/fs/nfsd/v4_end_grace").map(drop)
    }
}
