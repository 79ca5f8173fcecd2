//! Runs the disposable VMs that read the file systems of backups.
//!
//! They share the sandbox with real VMs, and nothing else. They have their own runtime folders,
//! cgroups and user IDs, and no process record, so no daemon lists or adopts them. The kernel kills
//! them when the daemon exits. Each uses a numbered slot, whose leftovers its next user removes.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Seek, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, mpsc};

use api::ids::VmId;
use futures_util::future::BoxFuture;
use hostd_sys::report::chain;
use rustix::fs::{FlockOperation, MemfdFlags, flock};
use rustix::process::{Signal, WaitId, WaitIdOptions, pidfd_send_signal, waitid};
use tokio::net::UnixStream;
use tracing::warn;
use vmm::config::{Boot, DiskConfig, MachineType, VmmConfig};
use vmm::control::DeviceKind;

use crate::cgroup::{Cgroups, Limits};
use crate::launch::{
    GatedProcess, Inherited, LaunchConfig, Surroundings, UID_FIRST, VmFolder, child_config,
};
use crate::vmm_child::GO_TIED;
use crate::{processes, vmm_log};

/// The RAM for the writes of a guest, which replays the journals of its file systems.
pub const SCRATCH_MIB: u32 = 256;
/// More than the limit of a host, because a killed VM keeps its slot until it has exited.
const SLOTS: u32 = 32;
/// Below the user IDs of real VMs and of the image converter.
const READER_UID_FIRST: u32 = UID_FIRST - 100;
/// The PCI slots for the disks of a backup. Further disks are further functions.
const DISK_SLOTS: usize = 24;

/// A disk of a backup.
#[derive(Debug)]
pub struct ReaderDisk {
    /// A blocking socket on which the daemon answers [`vmm::disk::on_demand::wire`] requests.
    pub socket: OwnedFd,
    /// The size of the disk.
    pub size_bytes: u64,
}

impl ReaderDisk {
    /// A disk that is read from `socket`.
    pub fn new(socket: OwnedFd, size_bytes: u64) -> Self {
        Self { socket, size_bytes }
    }
}

/// A VM that reads a backup. Dropping it ends the VM.
pub trait ReaderVm: Send + Sync {
    /// Connects to the guest's server. Fails while the guest boots.
    fn connect(&self) -> BoxFuture<'_, io::Result<UnixStream>>;

    /// Why the VM has ended, if it has.
    fn exit(&self) -> Option<String> {
        None
    }
}

/// What such a VM runs.
#[derive(Debug)]
pub struct ReaderGuest {
    /// A bzImage.
    pub kernel: Vec<u8>,
    /// The initramfs.
    pub initrd: File,
    /// The kernel's command line.
    pub cmdline: &'static str,
    /// The guest's memory.
    pub memory_mib: u64,
    /// A read-only disk with the guest's programs, and its serial number.
    pub programs: (File, &'static str),
    /// The serial number of a backup's disk is this text and the disk's index.
    pub serial_prefix: &'static str,
    /// The vsock port of the guest's server.
    pub port: u32,
}

struct Process {
    pidfd: Arc<OwnedFd>,
    vsock: PathBuf,
    port: u32,
    exit: Arc<OnceLock<String>>,
}

/// A runtime folder, a cgroup and a user ID. Dropping it removes the cgroup.
struct Slot {
    /// Names the folder and the cgroup, below parents that hold no real VM.
    id: VmId,
    uid: u32,
    folder: VmFolder,
    cgroups: Option<Cgroups>,
    _lock: File,
}

/// Starts a VM without a network. Blocks for some milliseconds.
pub fn start(
    config: LaunchConfig,
    guest: ReaderGuest,
    disks: Vec<ReaderDisk>,
) -> io::Result<Box<dyn ReaderVm>> {
    let (started, result) = mpsc::channel();
    // The process lives only as long as the thread that has started it.
    let own = move || match spawn(&config, guest, disks) {
        Err(error) => drop(started.send(Err(error))),
        Ok((slot, process, _gate)) => {
            let (pidfd, exit) = (process.pidfd.clone(), process.exit.clone());
            drop(started.send(Ok(process)));
            let wait = || waitid(WaitId::PidFd(pidfd.as_fd()), WaitIdOptions::EXITED);
            let _ = rustix::io::retry_on_intr(wait);
            exit.get_or_init(|| slot.exit_cause());
        }
    };
    (std::thread::Builder::new().name("reader-vm".into())).spawn(own)?;
    let process: Process = result.recv().map_err(io::Error::other)??;
    Ok(Box::new(process))
}

/// Also returns the gate, which must stay open while the process runs.
fn spawn(
    config: &LaunchConfig,
    guest: ReaderGuest,
    disks: Vec<ReaderDisk>,
) -> io::Result<(Slot, Process, File)> {
    let slot = Slot::claim(config)?;
    let folder = &slot.folder;
    let mut with = Surroundings::open(config, &folder.log_path()).map_err(described)?;
    if let Some(cgroups) = &slot.cgroups {
        // These limits allow no swap, which keeps the backup's data off the memory tier.
        let limits = Limits::for_vm(guest.memory_mib + u64::from(SCRATCH_MIB), 1, 1, None);
        with.cgroup = Some(cgroups.create(slot.id, limits).map_err(described)?);
        fs::write(cgroups.path(slot.id).join("cpu.max"), "150000 100000")?;
    }
    let mut kernel = File::from(rustix::fs::memfd_create(c"kernel", MemfdFlags::CLOEXEC)?);
    kernel.write_all(&guest.kernel)?;
    kernel.rewind()?;
    let kvm = File::options().read(true).write(true).open(&config.kvm)?;
    let control = UnixListener::bind(folder.control())?;
    let serial = UnixListener::bind(folder.serial())?;
    let vsock = UnixListener::bind(folder.vsock())?;
    let status = File::create_new(folder.status_path())?;
    let output = File::create_new(folder.path().join("output"))?;

    let mut fds = Inherited::default();
    let boot = Boot::Kernel {
        kernel_fd: fds.add(&kernel),
        initrd_fd: Some(fds.add(&guest.initrd)),
        cmdline: guest.cmdline.to_owned(),
    };
    let basics = [
        fds.add(&kvm),
        fds.add(&control),
        fds.add(&serial),
        fds.add(&status),
    ];
    let mut vmm = VmmConfig {
        name: "reader".to_owned(),
        memory_mib: guest.memory_mib,
        machine: MachineType::Q35Lqx4,
        rng: true,
        output_fd: Some(fds.add(&output)),
        vsock_fd: Some(fds.add(&vsock)),
        scratch_mib: SCRATCH_MIB,
        ..VmmConfig::least(boot, basics)
    };
    let named = |serial: &str, fd| DiskConfig {
        serial: serial.to_owned(),
        ..DiskConfig::raw(serial, fd)
    };
    vmm.disks.push(DiskConfig {
        read_only: true,
        ..named(guest.programs.1, fds.add(&guest.programs.0))
    });
    for (index, disk) in disks.iter().enumerate() {
        let name = format!("{}{index}", guest.serial_prefix);
        let place = (1 + index % DISK_SLOTS + 32 * (index / DISK_SLOTS)) as u8;
        vmm.pci_slots.insert(DeviceKind::Disk.key(&name), place);
        vmm.disks.push(DiskConfig {
            size_bytes: Some(disk.size_bytes),
            ..named(&name, fds.add(&disk.socket))
        });
    }

    let child = child_config(vmm, folder, slot.uid, fds.0.len(), 0);
    let gated = GatedProcess::spawn(&child, &fds.0, &with).map_err(described)?;
    let mut gate = File::from(gated.gate);
    // This fails only if the process has exited, which the caller's wait reports.
    let _ = gate.write_all(&[GO_TIED]);
    let process = Process {
        pidfd: Arc::new(gated.pidfd),
        vsock: folder.vsock(),
        port: guest.port,
        exit: Arc::default(),
    };
    Ok((slot, process, gate))
}

fn described(error: impl std::error::Error + 'static) -> io::Error {
    io::Error::other(chain(&error))
}

fn create_private(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

impl Slot {
    fn claim(config: &LaunchConfig) -> io::Result<Self> {
        let run = config.run.with_file_name("readers");
        create_private(&run)?;
        let cgroups = config.cgroup_root.as_deref().map(Cgroups::of_readers);
        let cgroups = cgroups.transpose().map_err(described)?;
        for number in 0..SLOTS {
            let lock = File::create(run.join(format!("{number}.lock")))?;
            if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
                continue;
            }
            let id = VmId(uuid::Uuid::from_u128(number.into()));
            let folder = VmFolder::of(&run, id);
            if folder.path().exists() {
                fs::remove_dir_all(folder.path())?;
            }
            create_private(&folder.root())?;
            return Ok(Self {
                id,
                uid: READER_UID_FIRST + number,
                folder,
                cgroups,
                _lock: lock,
            });
        }
        Err(io::Error::other("too many earlier VMs have not exited"))
    }

    fn exit_cause(&self) -> String {
        match (self.cgroups.as_ref()).is_some_and(|it| it.out_of_memory(self.id)) {
            true => "it ran out of memory".to_owned(),
            false => vmm_log::last_words(&self.folder.log_path())
                // These are notices, such as that a disk uses buffered I/O.
                .filter(|line| !line.starts_with("vmm: "))
                .unwrap_or_else(|| "its guest has crashed or stopped".to_owned()),
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.cgroups.as_ref().map(|it| it.remove(self.id)) {
            warn!(error = chain(&error), "could not remove a reader's cgroup");
        }
    }
}

impl ReaderVm for Process {
    fn connect(&self) -> BoxFuture<'_, io::Result<UnixStream>> {
        Box::pin(async {
            let stream = UnixStream::connect(&self.vsock).await?;
            // Once this VM has exited, the path can lead to the VM of another backup.
            if self.exit.get().is_some() {
                return Err(io::ErrorKind::NotConnected.into());
            }
            processes::ask_for(stream, self.port).await
        })
    }

    fn exit(&self) -> Option<String> {
        self.exit.get().cloned()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // This fails only if the process has exited.
        let _ = pidfd_send_signal(&*self.pidfd, Signal::KILL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_exclusive_and_clear_only_their_own_folders() {
        let directory = tempfile::tempdir().unwrap();
        let config = LaunchConfig {
            run: directory.path().join("vms"),
            cgroup_root: None,
            ..LaunchConfig::appliance()
        };
        let real = VmFolder::of(&config.run, VmId(uuid::Uuid::nil()));
        create_private(real.path()).unwrap();
        fs::write(real.log_path(), "real").unwrap();

        let first = Slot::claim(&config).unwrap();
        let leftover = first.folder.log_path();
        fs::write(&leftover, "old").unwrap();
        let second = Slot::claim(&config).unwrap();
        assert_ne!(first.uid, second.uid);
        assert!(leftover.exists());
        // A process that another test is starting could hold a copy of the descriptor.
        flock(&first._lock, FlockOperation::Unlock).unwrap();
        assert_eq!(Slot::claim(&config).unwrap().uid, first.uid);
        assert!(!leftover.exists());
        assert_eq!(fs::read(real.log_path()).unwrap(), b"real");
        assert_eq!(fs::read_dir(&config.run).unwrap().count(), 1);
    }
}
