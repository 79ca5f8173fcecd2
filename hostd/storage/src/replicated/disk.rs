//! Formats a disk, runs its OSD, and erases it.

use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::{FileExt, symlink};

use api::FaultCode;
use api::ids::PoolDiskId;
use hostd_state::records::pools::replicated::{Desired, DiskPhase, DiskRecord};
use hostd_state::transitions::pools::replicated::recovery::Label;
use hostd_sys::{fault, text};
use serde_json::{Value, json};
use tracing::{info, warn};

use super::config::{self, CONFIG};
use super::daemon::Daemon;
use super::platform::OpenDisk;
use super::{CephEngine, DiskError, EngineError, label};

/// The directory in the run directory that has a mount point for each open disk.
pub(super) const FOLDERS: &str = "disks";
/// The OSD's directory on a disk.
const OSD: &str = "osd";

/// Refuses to open data that a newer Ceph has written, and to convert data while the system may
/// still return to the older Ceph by itself.
fn check_release(on_disk: u32, own: u32, is_on_trial: bool) -> Result<(), DiskError> {
    if own < on_disk {
        return Err(DiskError::Failed(fault(
            FaultCode::CephTooOld,
            format!("its data needs Ceph {on_disk}, but this version has Ceph {own}"),
            "update the host again; the data is unchanged",
        )));
    }
    if own > on_disk && is_on_trial {
        let cause = "the data is upgraded once this version has been marked as good";
        return Err(DiskError::Waiting(cause.to_owned()));
    }
    Ok(())
}

impl CephEngine {
    pub(super) fn converge_disk(
        &self,
        desired: &Desired,
        disk: &DiskRecord,
        is_on_trial: bool,
    ) -> Result<(), DiskError> {
        if disk.phase == DiskPhase::Erasing {
            self.close_disk(disk.id)?;
            // A broken disk must not keep its removal from finishing.
            match self.platform.erase(disk) {
                Ok(()) => info!(disk = disk.disk, "erased a disk of the replicated pool"),
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                    return Err(DiskError::Waiting(error.to_string()));
                }
                Err(error) => warn!(disk = disk.disk, %error, "could not erase a disk"),
            }
            return Ok(());
        }
        self.write_config(desired)?;
        self.limit_memory(desired, disk.host)?;
        let label = desired.label(disk.id, self.ceph_release()?);
        let folder = self.platform.run_dir().join(FOLDERS);
        let folder = folder.join(disk.id.to_string());
        fs::create_dir_all(&folder)?;
        let Some(open) = self.platform.open(disk, &label, &folder)? else {
            self.close_disk(disk.id)?;
            return Err(DiskError::missing());
        };
        update_label(&open, &label, is_on_trial)?;
        if desired.excludes_old_releases {
            label::exclude_old_releases(&open.device)?;
        }
        let address = desired.layout.addresses.get(&disk.host);
        let waiting = || DiskError::Waiting("the host has no address yet".to_owned());
        let address = *address.ok_or_else(waiting)?;
        // Each daemon is started even if another cannot be.
        let monitor = self.run_monitor(desired, disk, &open);
        let osd = self.run_osd(desired, disk, &open, address);
        let manager = self.run_manager(desired, disk, address);
        if let Err(error) = manager {
            info!(%error, "the storage manager is not running");
        }
        match monitor {
            Err(DiskError::Failed(_)) if !matches!(osd, Err(DiskError::Failed(_))) => monitor,
            _ => osd.and(monitor),
        }
    }

    pub(super) fn close_disk(&self, disk: PoolDiskId) -> Result<(), DiskError> {
        for program in ["ceph-osd", "ceph-mgr", "ceph-mon"] {
            Daemon::new(self, program, disk).stop()?;
        }
        let folder = self.platform.run_dir().join(FOLDERS).join(disk.to_string());
        if folder.exists() {
            self.platform.close(&folder)?;
        }
        Ok(())
    }

    fn run_osd(
        &self,
        desired: &Desired,
        disk: &DiskRecord,
        open: &OpenDisk,
        address: IpAddr,
    ) -> Result<(), DiskError> {
        let dir = open.folder.join(OSD);
        if !dir.join("ready").exists() {
            match disk.phase {
                DiskPhase::Adding => self.format_osd(disk, open)?,
                _ => return Err(DiskError::failed("the disk is not formatted")),
            }
        }
        let (id, address) = (text(dir.join("whoami")), address.to_string());
        let (data, keyring) = (open.argument(OSD), open.argument("osd/keyring"));
        let arguments = [
            // Without this, an OSD gives up when the monitors are slow to start.
            "--no-mon-config",
            "-i",
            &id,
            "--osd-data",
            &data,
            "--keyring",
            &keyring,
            "--public-addr",
            &address,
            "--cluster-addr",
            &address,
        ];
        let daemon = Daemon::new(self, "ceph-osd", disk.id);
        if !daemon.runs(&arguments) {
            link_data(open)?;
        }
        daemon.keep_running(&arguments, desired.settings.osd_memory())
    }

    /// Registers and formats the OSD. An interrupted attempt is repeated with the same key.
    fn format_osd(&self, disk: &DiskRecord, open: &OpenDisk) -> Result<(), EngineError> {
        let (dir, key_file) = (open.folder.join(OSD), open.folder.join("osd.key"));
        if !key_file.exists() {
            config::update(&key_file, &config::new_key()?.0)?;
        }
        let key = api::users::Secret(fs::read_to_string(key_file)?);
        let uuid = disk.id.to_string();
        let secrets = json!({"cephx_secret": key.0}).to_string();
        let command = json!({"prefix": "osd new", "uuid": uuid});
        let reply = self.admin()?.tell(command, secrets.as_bytes())?;
        let id = serde_json::from_slice::<Value>(&reply)?["osdid"].clone();
        let id = serde_json::from_value::<u32>(id)?.to_string();

        if dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        let data = File::options().write(true).open(&open.data)?;
        data.write_all_at(&vec![0; 1 << 20], 0)?;
        data.sync_all()?;
        drop(data);
        let keyring = config::entity(&format!("osd.{id}"), &key, &[]);
        config::update(&dir.join("keyring"), &keyring)?;
        link_data(open)?;
        let arguments = [
            "-c",
            &self.run_file(CONFIG),
            "--no-mon-config",
            "--mkfs",
            "-i",
            &id,
            "--osd-uuid",
            &uuid,
            "--osd-data",
            &open.argument(OSD),
            "--keyring",
            &open.argument("osd/keyring"),
        ];
        self.run("ceph-osd", &arguments)?;
        Ok(rustix::fs::syncfs(File::open(&dir)?).map_err(io::Error::from)?)
    }
}

/// Points the OSD at its partition, whose name may change with each boot.
fn link_data(open: &OpenDisk) -> io::Result<()> {
    let (link, new) = (open.folder.join("osd/block"), open.folder.join("osd/new"));
    if fs::read_link(&link).is_ok_and(|target| target == open.data) {
        return Ok(());
    }
    let _ = fs::remove_file(&new);
    symlink(&open.data, &new)?;
    fs::rename(new, link)
}

fn update_label(open: &OpenDisk, wanted: &Label, is_on_trial: bool) -> Result<(), DiskError> {
    let present = label::read(&File::open(&open.device)?)?;
    let present = present.filter(|it| (it.pool, it.disk) == (wanted.pool, wanted.disk));
    let present = present.ok_or_else(|| DiskError::failed("the disk's label is damaged"))?;
    check_release(present.ceph_release, wanted.ceph_release, is_on_trial)?;
    // A state from a backup must not replace the newer list of disks that recovery needs.
    let new = match present.version > wanted.version {
        true => Label {
            ceph_release: wanted.ceph_release,
            ..present.clone()
        },
        false => wanted.clone(),
    };
    if new != present {
        let device = File::options().read(true).write(true).open(&open.device)?;
        label::write(&device, &new)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_ceph_never_opens_newer_data() {
        let refused = check_release(19, 18, false).unwrap_err();
        assert!(matches!(refused, DiskError::Failed(it) if it.code == FaultCode::CephTooOld));
        assert!(matches!(
            check_release(18, 19, true),
            Err(DiskError::Waiting(_))
        ));
        check_release(18, 19, false).unwrap();
        check_release(18, 18, true).unwrap();
    }
}
