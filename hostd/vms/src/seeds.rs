//! Read-only media that configure a guest: the cloud-init seed, Windows' answer file and the OVF
//! environment.
//!
//! A host generates them in memory from the VM's record whenever it launches a VM process. The same
//! record gives the same bytes, so migration, failover and suspension need no file. The size is
//! fixed, so a VM can also migrate or resume after its settings have changed.

mod iso9660;
mod nocloud;
mod unattend;
mod windows_zones;

use std::fmt;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::RawFd;

use hostd_state::VmRecord;
use rustix::fs::{MemfdFlags, SealFlags};
use vmm::config::{CdromConfig, DiskConfig, VmmConfig};

pub use self::windows_zones::windows_zone;

/// The size of every medium. The limits in [`api::cloud_init`] keep the contents far smaller.
const MEDIUM_BYTES: u64 = 1 << 20;
/// The ID and serial number of the seed disk.
const DISK_ID: &str = "cloud-init";

/// How the guest sees a medium.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Drive {
    /// A read-only virtio disk after the VM's own disks.
    Disk,
    /// A CD-ROM drive after the VM's own drives.
    Cdrom,
}

/// An ISO 9660 file system. Its `Debug` form omits the files, which hold secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct Seed {
    /// How the guest sees the medium.
    pub drive: Drive,
    label: &'static str,
    /// Names and contents, sorted by name.
    files: Vec<(&'static str, String)>,
}

impl fmt::Debug for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Seed({}, {:?})", self.label, self.drive)
    }
}

/// The media of a VM.
pub fn of(vm: &VmRecord) -> Vec<Seed> {
    let cloud_init = nocloud::files(vm).map(|files| Seed {
        drive: match vm.has_seed_disk() {
            true => Drive::Disk,
            false => Drive::Cdrom,
        },
        label: "CIDATA",
        files,
    });
    // CD-ROM drives are on AHCI, for which Windows has a driver.
    let answer_file = unattend::files(vm).map(|files| Seed {
        drive: Drive::Cdrom,
        label: "UNATTEND",
        files,
    });
    // The `iso` transport of the OVF specification, DSP0243.
    let ovf = vm.ovf_environment.as_ref().map(|environment| Seed {
        drive: Drive::Cdrom,
        label: "OVF ENV",
        files: vec![("ovf-env.xml", environment.0.clone())],
    });
    cloud_init
        .into_iter()
        .chain(answer_file)
        .chain(ovf)
        .collect()
}

impl Seed {
    /// Generates the medium as a sealed file in memory.
    pub fn open(&self) -> io::Result<File> {
        let image = iso9660::image(self.label, &self.files);
        if image.len() as u64 > MEDIUM_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let mut file = File::from(rustix::fs::memfd_create(c"seed", flags)?);
        file.write_all(&image)?;
        file.set_len(MEDIUM_BYTES)?;
        let seals = SealFlags::WRITE | SealFlags::GROW | SealFlags::SHRINK | SealFlags::SEAL;
        rustix::fs::fcntl_add_seals(&file, seals)?;
        Ok(file)
    }

    /// Adds the medium to a VM whose process has it open as `fd`.
    pub fn attach(&self, config: &mut VmmConfig, fd: RawFd) {
        match self.drive {
            Drive::Cdrom => config.cdroms.push(CdromConfig { fd: Some(fd) }),
            Drive::Disk => config.disks.push(DiskConfig {
                on_demand: None,
                key: None,
                id: DISK_ID.to_owned(),
                fd,
                format: Default::default(),
                backing: Vec::new(),
                read_only: true,
                serial: DISK_ID.to_owned(),
                limits: Default::default(),
                bus: Default::default(),
                size_bytes: None,
                queues: None,
                on_error: Default::default(),
                physical_sector_size: None,
                identity: Default::default(),
                scsi_address: None,
            }),
        }
    }
}

#[cfg(test)]
mod tests;
