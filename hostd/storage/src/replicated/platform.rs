//! What Ceph needs from the machine: its programs, disks and cgroups.

use std::fmt::Debug;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use api::FaultCode;
use api::units::Mib;
use hostd_state::records::pools::replicated::{DiskPhase, DiskRecord};
use hostd_state::transitions::pools::replicated::recovery::{FoundDisk, Label};
use hostd_sys::service::Service;
use hostd_sys::{Roots, blocks, engines, fault, filesystems};
use rustix::fs::OFlags;
use rustix::mount::{MountFlags, UnmountFlags};
use rustix::process::{Pid, Resource, Rlimit};

use super::partitions::{self, Devices};
use super::{DiskError, PROGRAM_LIMIT, encryption, label};
use crate::driver::dm_crypt::DiskKeys;
use crate::driver::{disks, program};

const CGROUP: &str = "/sys/fs/cgroup/storage";
/// Equal to the weight of `hostd`, whose cgroup is a sibling. With the default weight, an upload or
/// a backup starves the daemons of a small host until they miss their heartbeats.
const CPU_WEIGHT: &str = "1000";
/// An OSD has a connection to every mapped volume.
const FILES_MAX: u64 = 1 << 18;

/// The machine. A test can run the real daemons on files instead of disks.
pub trait Platform: Debug + Send + Sync {
    /// A private directory that a reboot empties. Ceph's programs see it under the same path.
    fn run_dir(&self) -> &Path;

    /// Prepares a command for one of Ceph's programs.
    fn command(&self, program: &str) -> io::Result<Command>;

    /// The cgroup that contains all daemons, if the machine has cgroups. It may not exist yet.
    fn cgroup(&self) -> Option<PathBuf> {
        None
    }

    /// Starts a daemon for which `memory` is reserved. `name` is unique on the host.
    fn spawn(&self, service: &Service, command: Command, name: &str, memory: Mib)
    -> io::Result<()>;

    /// Frees what [`Self::spawn`] has created for a daemon.
    fn exited(&self, name: &str);

    /// The disks that carry a label.
    fn found_disks(&self) -> Vec<FoundDisk>;

    /// Makes a disk's files available at `folder`. A disk that is being added is first given
    /// `label` and formatted. Returns `None` if the host does not have the disk.
    fn open(
        &self,
        disk: &DiskRecord,
        label: &Label,
        folder: &Path,
    ) -> Result<Option<OpenDisk>, DiskError>;

    /// Reverses [`Self::open`], and removes `folder`.
    fn close(&self, folder: &Path) -> io::Result<()>;

    /// Makes a closed disk blank, if the host has it and its label is that of `disk`.
    fn erase(&self, disk: &DiskRecord) -> io::Result<()>;
}

/// A disk whose files are available.
#[derive(Debug)]
pub struct OpenDisk {
    /// The device with the label.
    pub device: PathBuf,
    /// The device for the OSD's data.
    pub data: PathBuf,
    /// The disk's files.
    pub folder: PathBuf,
    /// The path under which Ceph's programs see `folder`. It contains the disk's ID.
    pub inner_folder: PathBuf,
}

impl OpenDisk {
    /// The path of one of the disk's files, as an argument.
    pub(super) fn argument(&self, file: &str) -> String {
        self.inner_folder.join(file).display().to_string()
    }
}

/// An installed host.
#[derive(Debug, Clone, Copy)]
pub struct Appliance;

/// Programs see the host's `/run` without its submounts, so a disk is mounted in their root.
fn mount_point(folder: &Path) -> io::Result<PathBuf> {
    Ok(engines::root()?.join(folder.strip_prefix("/").unwrap_or(folder)))
}

/// Fails while the kernel uses the disk or one of its partitions.
fn open_exclusively(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true);
    options.custom_flags(OFlags::EXCL.bits() as i32).open(path)
}

fn find(disk: &DiskRecord) -> io::Result<Option<Devices>> {
    partitions::find(Path::new("/sys/block"), disk.id)
}

fn by_stable_id(disk: &DiskRecord) -> Option<disks::Disk> {
    let mut all = disks::list(&Roots::default()).into_iter();
    all.find(|it| it.id.as_ref() == Some(&disk.disk))
}

fn has_label_of(device: &File, disk: &DiskRecord) -> bool {
    label::read(device).is_ok_and(|it| it.is_some_and(|it| it.disk == disk.id))
}

/// Labels and partitions a new disk. The label comes first, and lets an interrupted attempt resume.
fn claim(disk: &DiskRecord, label: &Label) -> Result<(), DiskError> {
    let found = by_stable_id(disk).ok_or_else(DiskError::missing)?;
    if let Some(cause) = &found.unusable {
        return Err(DiskError::failed(format!("it cannot be used: {cause}")));
    }
    if found.block.len != disk.size_bytes {
        return Err(DiskError::failed("its size has changed since the request"));
    }
    let device = open_exclusively(&found.block.path)?;
    let is_resumed = has_label_of(&device, disk);
    if !is_resumed && !disk.erase && !disks::is_blank(&device)? {
        let hint = "repeat the request with consent to erase the disk";
        let refusal = fault(FaultCode::ConsentRequired, "it holds data", hint);
        return Err(DiskError::Failed(refusal));
    }
    // Another installation may have begun the attempt.
    let encrypts = DiskKeys::of_host().encrypts();
    if !is_resumed || label::is_encrypted(&device)? != encrypts {
        disks::wipe(&device)?;
        label::write_as(&device, label, encrypts)?;
    }
    partitions::create(&device, disk.id, disk.size_bytes, found.block.sector)?;
    Ok(blocks::reread_partitions(&device)?)
}

/// `mke2fs` writes the superblock last, so a partition without one has never been mounted.
fn format_unless_formatted(partition: &Path) -> Result<(), DiskError> {
    let mut magic = [0; 2];
    File::open(partition)?.read_exact_at(&mut magic, 1080)?;
    if magic == [0x53, 0xef] {
        return Ok(());
    }
    let path = partition.display().to_string();
    let options = "-q -F -t ext4 -b 4096 -m 0 -T largefile -E lazy_journal_init=1,nodiscard";
    let arguments: Vec<_> = options.split(' ').chain([&*path]).collect();
    let command = program::bound(Command::new("mke2fs"));
    let formatted = program::execute(command, "mke2fs", &arguments, PROGRAM_LIMIT);
    formatted.map(drop).map_err(DiskError::failed)
}

impl Platform for Appliance {
    fn run_dir(&self) -> &Path {
        Path::new("/run/lqx/replicated")
    }

    fn command(&self, program: &str) -> io::Result<Command> {
        let mut command = engines::command(program)?;
        // Debian's default is a relative path.
        command.env("CEPH_LIB", "/usr/lib/x86_64-linux-gnu/rados-classes");
        Ok(command)
    }

    fn cgroup(&self) -> Option<PathBuf> {
        Some(PathBuf::from(CGROUP))
    }

    fn spawn(
        &self,
        service: &Service,
        command: Command,
        name: &str,
        memory: Mib,
    ) -> io::Result<()> {
        let cgroup = Path::new(CGROUP).join(name);
        fs::create_dir_all(&cgroup)?;
        fs::write(Path::new(CGROUP).join("cgroup.subtree_control"), "+memory")?;
        fs::write(Path::new(CGROUP).join("cpu.weight"), CPU_WEIGHT)?;
        // Within the parent's limit, a daemon may use twice its share. If it were killed at a peak,
        // it would have to recover, which needs more memory still.
        fs::write(cgroup.join("memory.max"), (memory.0 << 21).to_string())?;
        // The daemon inherits this from the thread. Without it, reclaiming memory for the daemon
        // could wait for writes to a volume that the daemon itself has to serve.
        rustix::process::configure_io_flusher_behavior(true)?;
        let child = service.spawn(command);
        rustix::process::configure_io_flusher_behavior(false)?;
        let Some(pid) = child?.id().and_then(|id| Pid::from_raw(id as i32)) else {
            return Ok(());
        };
        let id = pid.as_raw_nonzero();
        let files = Rlimit {
            current: Some(FILES_MAX),
            maximum: Some(FILES_MAX),
        };
        let confined = fs::write(cgroup.join("cgroup.procs"), id.to_string())
            .and_then(|()| fs::write(format!("/proc/{id}/oom_score_adj"), "-500"))
            .and_then(|()| {
                Ok(rustix::process::prlimit(
                    Some(pid),
                    Resource::Nofile,
                    files,
                )?)
            });
        if confined.is_err() {
            service.stop_blocking()?;
        }
        confined.map(drop)
    }

    fn exited(&self, name: &str) {
        let _ = fs::remove_dir(Path::new(CGROUP).join(name));
    }

    fn found_disks(&self) -> Vec<FoundDisk> {
        let found = |disk: disks::Disk| {
            let label = label::read(&File::open(&disk.block.path).ok()?).ok()??;
            let disk = disk.id.unwrap_or(disk.block.name);
            let is_locked = encryption::is_locked(label.disk);
            Some(FoundDisk {
                disk,
                label,
                is_locked,
            })
        };
        let all = disks::list(&Roots::default()).into_iter();
        all.filter_map(found).collect()
    }

    fn open(
        &self,
        disk: &DiskRecord,
        label: &Label,
        folder: &Path,
    ) -> Result<Option<OpenDisk>, DiskError> {
        let is_new = disk.phase == DiskPhase::Adding;
        if is_new && find(disk)?.is_none() {
            claim(disk, label)?;
        }
        let Some(mut devices) = find(disk)? else {
            return Ok(None);
        };
        let target = mount_point(folder)?;
        let decrypted = encryption::decrypted(disk.id, &devices);
        match filesystems::device_on(&Roots::default(), &target) {
            Some(mounted) if mounted == devices.metadata => {}
            Some(mounted) if mounted == decrypted.metadata => devices = decrypted,
            // The disk was reconnected under another name. The caller closes it first.
            Some(_) => return Ok(None),
            None => {
                filesystems::wait_for(&devices.data, filesystems::NODE_WAIT)
                    .map_err(DiskError::failed)?;
                if encryption::is_encrypted(&devices)? {
                    encryption::open(disk.id, &devices, is_new)?;
                    devices = decrypted;
                }
                if is_new {
                    format_unless_formatted(&devices.metadata)?;
                }
                let failed = |error| DiskError::failed(hostd_sys::report::chain(&error));
                filesystems::check_ext4(&devices.metadata).map_err(failed)?;
                filesystems::mount(&devices.metadata, &target, "ext4", MountFlags::NOATIME)
                    .map_err(failed)?;
            }
        }
        Ok(Some(OpenDisk {
            device: devices.whole,
            data: devices.data,
            folder: target,
            inner_folder: folder.to_owned(),
        }))
    }

    fn close(&self, folder: &Path) -> io::Result<()> {
        let target = mount_point(folder)?;
        if filesystems::is_mounted(&Roots::default(), &target) {
            rustix::mount::unmount(&target, UnmountFlags::empty())?;
        }
        if let Some(disk) = folder.file_name().and_then(|it| it.to_str()?.parse().ok()) {
            encryption::close(disk)?;
        }
        fs::remove_dir(folder)
    }

    fn erase(&self, disk: &DiskRecord) -> io::Result<()> {
        if encryption::is_locked(disk.id) {
            return Err(io::Error::other("this host's keys do not unlock it"));
        }
        let path = match find(disk)? {
            Some(devices) => devices.whole,
            None => match by_stable_id(disk) {
                Some(it) if has_label_of(&File::open(&it.block.path)?, disk) => it.block.path,
                _ => return Ok(()),
            },
        };
        let device = open_exclusively(&path)?;
        partitions::erase(&device, disk.size_bytes)?;
        disks::wipe(&device)?;
        blocks::reread_partitions(&device)
    }
}
