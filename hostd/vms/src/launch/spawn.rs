//! Stage 2 of a launch: starts the VM's process with its descriptors and configuration.

use std::fs::File;
use std::io::{self, Seek, Write};
use std::iter;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};

use rustix::fs::MemfdFlags;
use vmm::config::{ToolsConfig, VmmConfig};
use vmm::migration::IncomingConfig;

use super::error::{LaunchError, host};
use super::prepare::{Prepared, Surroundings};
use super::{Identity, LaunchConfig, ProcessRecord, VmFolder};
use crate::cgroup::Cgroups;
use crate::jail::{self, Birth, JailConfig};
use crate::plan::{BootNumbers, Descriptors};
use crate::vmm_child::{ChildConfig, DEVICE_FDS};
use crate::{OpenedBoot, copies, keys};

/// The descriptors that a process may open itself, such as an eventfd for each queue and vCPU.
/// A disk with eight I/O threads and a full chain that is being moved has about 180.
const OWN_FILES_MAX: u64 = 16_384;

/// A VM whose process exists, but does nothing yet.
pub(super) struct Spawned<'a> {
    pub(super) process: GatedProcess,
    pub(super) prepared: Prepared<'a>,
}

/// A process that waits until it has been recorded. It exits if this is dropped first.
#[derive(Debug)]
pub(crate) struct GatedProcess {
    pub(crate) identity: Identity,
    pub(crate) pidfd: OwnedFd,
    pub(crate) gate: OwnedFd,
}

/// The descriptors that a process inherits. Each one's number follows from its position.
#[derive(Default)]
pub(crate) struct Inherited<'a>(pub(crate) Vec<BorrowedFd<'a>>);

impl<'a> Inherited<'a> {
    pub(crate) fn add(&mut self, fd: &'a impl AsFd) -> RawFd {
        self.0.push(fd.as_fd());
        DEVICE_FDS + self.0.len() as RawFd - 1
    }

    fn add_all<F: AsFd + 'a>(&mut self, fds: impl IntoIterator<Item = &'a F>) -> Vec<RawFd> {
        fds.into_iter().map(|fd| self.add(fd)).collect()
    }
}

impl<'a> Prepared<'a> {
    pub(super) fn spawn(self) -> Result<Spawned<'a>, LaunchError> {
        let (request, mut fds) = (&self.request, Inherited::default());
        let vmm = self.configure(&mut fds);
        // A passthrough device can reach all of the guest's memory.
        let pinned = self
            .passthrough
            .as_ref()
            .map_or(0, |_| request.plan.memory_mib << 20);
        let child = child_config(vmm, request.folder, request.uid, fds.0.len(), pinned);
        let process = GatedProcess::spawn(&child, &fds.0, &self.surroundings)?;
        Ok(Spawned {
            process,
            prepared: self,
        })
    }

    fn configure<'f>(&'f self, fds: &mut Inherited<'f>) -> VmmConfig {
        let (plan, opened) = (self.request.plan, &self.request.opened);
        let mut vmm = plan.config(&self.descriptors(fds));
        keys::configure(&mut vmm, plan, opened);
        for (seed, file) in iter::zip(&plan.seeds, &self.seeds) {
            seed.attach(&mut vmm, fds.add(file));
        }
        let maps = opened.presence_maps.iter();
        copies::configure(
            &mut vmm,
            &maps.map(|(id, map)| (*id, fds.add(map))).collect(),
        );
        vmm.checkpoints = opened.checkpoints.clone();
        vmm.checkpoints_fd = Some(fds.add(&self.runtime.checkpoints));
        vmm.incoming = self.request.incoming.map(|sockets| IncomingConfig {
            socket_fds: fds.add_all(sockets),
            shared_tpm: self.is_tpm_shared,
        });
        crate::plan::withhold_default_mtu(&mut vmm);
        vmm.places.clone_from(&self.placement.places);
        // Below level 7, the state does not know which hosts have the backdoor.
        let boots = plan.on_disk.is_none() && self.request.incoming.is_none();
        vmm.vmware_backdoor = plan.platform.lacks_counters
            || (boots && crate::tools::is_supported(&hostd_sys::Roots::default()));
        vmm.vmware_tools = self.runtime.tools.as_ref().map(|files| ToolsConfig {
            agent_fd: fds.add(&files.agent),
            guestinfo_fd: Some(fds.add(&files.guestinfo)),
            writes_fd: Some(fds.add(&files.writes)),
        });
        vmm
    }

    fn descriptors<'f>(&'f self, fds: &mut Inherited<'f>) -> Descriptors {
        let (runtime, opened) = (&self.runtime, &self.request.opened);
        Descriptors {
            kvm: fds.add(&self.kvm),
            control: fds.add(&runtime.control),
            serial: fds.add(&runtime.serial),
            output: fds.add(&runtime.output),
            dump: runtime.dump.as_ref().map(|it| fds.add(it)),
            status: fds.add(&runtime.status),
            boot: self.boot_descriptors(fds),
            disks: (opened.disks.iter())
                .map(|it| (fds.add(&it.volume), fds.add_all(&it.below)))
                .collect(),
            taps: iter::zip(&opened.taps, &self.vhosts)
                .map(|(queues, vhosts)| (fds.add_all(queues), fds.add_all(vhosts)))
                .collect(),
            discs: (opened.discs.iter())
                .map(|disc| disc.as_ref().map(|it| fds.add(it)))
                .collect(),
            display: runtime.display.as_ref().map(|it| fds.add(it)),
            agent: fds.add(&runtime.agent),
            vsock: runtime.vsock.as_ref().map(|it| fds.add(it)),
            state: (opened.state.as_ref()).map(|state| {
                (
                    fds.add(state),
                    self.userfault.as_ref().map(|it| fds.add(it)),
                )
            }),
            tpm: (self.tpm.as_ref()).map(|it| (fds.add(&it.control), fds.add(&it.data))),
            folders: fds.add_all(self.folders.iter().map(|it| &it.socket)),
            passthrough: (self.passthrough.as_ref())
                .map(|it| (fds.add(&it.container), fds.add_all(&it.devices))),
        }
    }

    fn boot_descriptors<'f>(&'f self, fds: &mut Inherited<'f>) -> BootNumbers {
        match &self.request.opened.boot {
            OpenedBoot::Kernel { kernel, initrd } => BootNumbers::Kernel {
                kernel: fds.add(kernel),
                initrd: initrd.as_ref().map(|it| fds.add(it)),
            },
            OpenedBoot::Firmware(files) => BootNumbers::Firmware {
                code: fds.add(self.uefi.as_ref().unwrap_or(&files.code)),
                variables: fds.add(&files.variables),
            },
            OpenedBoot::Bios => {
                let [bios, vga] = self.bios.as_ref().expect("stage 1 has opened the BIOS");
                let (bios, vga) = (fds.add(bios), fds.add(vga));
                BootNumbers::Bios { bios, vga }
            }
        }
    }
}

/// Starts the process that takes a VM over in a live upgrade, with the same sandbox and cgroup.
/// The descriptor numbers in `vmm` are indexes into `fds`.
pub(crate) fn spawn_successor(
    config: &LaunchConfig,
    cgroups: Option<&Cgroups>,
    process: &ProcessRecord,
    mut vmm: VmmConfig,
    fds: &[OwnedFd],
) -> Result<GatedProcess, LaunchError> {
    for fd in vmm.fds_mut() {
        *fd = fd.saturating_add(DEVICE_FDS);
    }
    let folder = VmFolder::of(&config.run, process.vm);
    let child = child_config(vmm, &folder, process.uid, fds.len(), 0);
    let mut surroundings = Surroundings::open(config, &folder.log_path())?;
    surroundings.cgroup = cgroups.map(|it| it.open(process.vm)).transpose()?;
    let fds: Vec<_> = fds.iter().map(AsFd::as_fd).collect();
    GatedProcess::spawn(&child, &fds, &surroundings)
}

pub(crate) fn child_config(
    vmm: VmmConfig,
    folder: &VmFolder,
    uid: u32,
    inherited: usize,
    pinned: u64,
) -> ChildConfig {
    let jail = JailConfig {
        serves_files: false,
        uid,
        root: folder.root(),
        files_max: OWN_FILES_MAX + inherited as u64,
        pinned,
        windows: vec![],
    };
    ChildConfig { jail, vmm }
}

impl GatedProcess {
    pub(crate) fn spawn(
        child: &ChildConfig,
        devices: &[BorrowedFd<'_>],
        with: &Surroundings,
    ) -> Result<Self, LaunchError> {
        let document = to_memfd(child).map_err(host("write the VMM configuration"))?;
        let pipe = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC);
        let (child_end, gate) = pipe.map_err(host("create a pipe"))?;
        let mut fds = vec![document.as_fd(), child_end.as_fd()];
        fds.extend(devices);
        let spawned = jail::spawn(&Birth {
            program: with.program.as_fd(),
            args: &[c"hostd", c"vmm"],
            log: with.log.as_fd(),
            null: with.null.as_fd(),
            fds: &fds,
            cgroup: with.cgroup.as_ref().map(AsFd::as_fd),
        });
        let jail::Spawned { pid, pidfd } = spawned.map_err(host("start the VMM process"))?;
        let identity = Identity::of(pid).map_err(host("inspect the VMM process"))?;
        Ok(Self {
            identity,
            pidfd,
            gate,
        })
    }

    /// Lets the process run, and returns its pidfd.
    pub(crate) fn release(self) -> Result<OwnedFd, LaunchError> {
        let written = File::from(self.gate).write_all(b"g");
        written.map_err(host("send the start signal to the VMM"))?;
        Ok(self.pidfd)
    }
}

fn to_memfd(child: &ChildConfig) -> io::Result<File> {
    let mut file = File::from(rustix::fs::memfd_create(c"vm-config", MemfdFlags::CLOEXEC)?);
    serde_json::to_writer(&mut file, child)?;
    file.rewind()?;
    Ok(file)
}
