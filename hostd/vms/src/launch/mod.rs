//! Starts a VM's process in three stages.
//!
//! 1. [`prepare`] creates the runtime folder, the cgroup and the helper processes.
//! 2. [`spawn`] starts the process with all its descriptors. The process waits at a gate.
//! 3. [`record`] writes `process.json`, and only then opens the gate.
//!
//! A daemon that dies during a launch therefore leaves no unknown VM.

mod error;
mod folder;
mod prepare;
mod record;
mod spawn;

use std::os::fd::OwnedFd;
use std::path::PathBuf;

use hostd_sys::Roots;
pub use hostd_sys::jail::UID_FIRST;

pub use self::error::LaunchError;
pub use self::folder::VmFolder;
use self::prepare::Prepared;
pub(crate) use self::prepare::{Surroundings, vhost};
pub use self::record::{Identity, Launched, ProcessRecord, start_time};
pub(crate) use self::spawn::{GatedProcess, Inherited, child_config, spawn_successor};
use crate::cgroup::Cgroups;
use crate::{OpenedVm, VmPlan, backing};

/// The host's paths for VM processes.
#[derive(Debug, Clone)]
pub struct LaunchConfig {
    /// Holds the runtime folders. Its file system must not survive a reboot.
    pub run: PathBuf,
    /// Holds the memory dumps of crashed guests, on a disk.
    pub dumps: PathBuf,
    /// The mount point of cgroup2. Only tests run without one, and so without limits.
    pub cgroup_root: Option<PathBuf>,
    /// The executable with the `vmm` applet.
    pub program: PathBuf,
    /// The KVM device.
    pub kvm: PathBuf,
    /// The TPM emulator.
    pub swtpm: PathBuf,
    /// The server of shared folders.
    pub virtiofsd: PathBuf,
}

impl LaunchConfig {
    /// The paths on the appliance.
    pub fn appliance() -> Self {
        Self {
            run: "/run/lqx/vms".into(),
            dumps: "/data/dumps".into(),
            cgroup_root: Some("/sys/fs/cgroup".into()),
            program: "/proc/self/exe".into(),
            kvm: "/dev/kvm".into(),
            swtpm: "/usr/bin/swtpm".into(),
            virtiofsd: "/usr/libexec/virtiofsd".into(),
        }
    }
}

/// Starts a VM's process as the user `uid`. With `incoming` sockets, the process receives its machine
/// instead of booting. Blocks for some milliseconds, and leaves nothing behind if it fails.
pub fn launch(
    config: &LaunchConfig,
    cgroups: Option<&Cgroups>,
    plan: &VmPlan,
    opened: OpenedVm,
    uid: u32,
    incoming: Option<&[OwnedFd]>,
) -> Result<Launched, LaunchError> {
    let folder = VmFolder::of(&config.run, plan.vm);
    let request = Request {
        config,
        cgroups,
        plan,
        opened,
        uid,
        incoming,
        folder: &folder,
    };
    let launched = Prepared::new(request).and_then(|it| it.spawn()?.record());
    if launched.is_err() {
        backing::settled(&Roots::default(), plan.vm);
        if let Some(cgroups) = cgroups {
            let _ = cgroups.remove(plan.vm);
        }
        let _ = folder.clear();
    }
    launched
}

/// The arguments of one launch.
struct Request<'a> {
    config: &'a LaunchConfig,
    cgroups: Option<&'a Cgroups>,
    plan: &'a VmPlan,
    opened: OpenedVm,
    uid: u32,
    incoming: Option<&'a [OwnedFd]>,
    folder: &'a VmFolder,
}
