//! Fake backends, for tests and for running the daemon without root and KVM. Never shipped.
//!
//! VM processes, networks and images are entries in tables, and tests can make them fail. Volumes
//! always use the real [`HostVolumes`]: [`FakeMounts`] replaces only mounts and pool drivers.

use std::sync::{Mutex, MutexGuard, PoisonError};

mod block_pools;
mod driver_control;
mod images;
mod launcher;
mod links;
mod mounts;
mod pykmip;

pub use block_pools::simulated_disks;
pub use driver_control::DriverControl;
pub use hostd_storage::fixtures::*;
pub use images::FakeImages;
pub use launcher::{FakeLauncher, FirmwareHold, MigrationHold};
pub use links::{FakeLinks, NoHostAddress};
pub use mounts::FakeMounts;
pub use pykmip::PyKmip;

use api::FaultCode;
use hostd_storage::pools::HostVolumes;
use hostd_vms::HostBackends;
use tempfile::TempDir;

/// Volumes are sparse, but storage admits one only if its whole size is free.
const FREE_BYTES_MIN: u64 = 4 << 30;

/// The backends of one fake host.
pub type FakeBackends = HostBackends<(FakeLauncher, FakeImages, FakeLinks)>;

/// A fake host without processes, images or networks.
pub fn backends(volumes: HostVolumes) -> FakeBackends {
    HostBackends::new(
        FakeLauncher::default(),
        volumes,
        FakeImages::default(),
        FakeLinks::default(),
    )
}

/// A directory for volumes. It is in memory if enough is free there, so that syncs cost nothing.
pub fn temporary_directory() -> TempDir {
    let memory = rustix::fs::statvfs("/dev/shm");
    let created = match memory.is_ok_and(|it| it.f_bavail * it.f_frsize >= FREE_BYTES_MIN) {
        true => TempDir::new_in("/dev/shm"),
        false => TempDir::new(),
    };
    created.expect("the temporary directory is writable")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A file of no content that belongs to nobody.
fn empty_file() -> Result<std::fs::File, hostd_state::Fault> {
    let file = rustix::fs::memfd_create(c"fake", rustix::fs::MemfdFlags::CLOEXEC);
    file.map(std::fs::File::from).map_err(|errno| {
        hostd_sys::fault(
            FaultCode::parse("fake"),
            errno.to_string(),
            "free some descriptors",
        )
    })
}
