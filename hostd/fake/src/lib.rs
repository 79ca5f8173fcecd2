//! Fake backends, for tests and for running the daemon on a workstation without root and KVM. Never used by
//! the appliance.
//!
//! They keep in memory what the real ones keep in the kernel and on disk, follow the same contracts, and can be told to
//! fail.

use std::sync::{Mutex, MutexGuard, PoisonError};

mod launcher;
mod links;
mod pykmip;
mod storage;

pub use hostd_storage::fixtures::*;
pub use launcher::{FakeLauncher, FirmwareHold, MigrationHold};
pub use links::{FakeLinks, NoHostAddress};
pub use pykmip::PyKmip;
pub use storage::{FakeImages, FakeVolumes};

use api::FaultCode;
use hostd_vms::HostBackends;

/// The backends of one fake host.
pub type FakeBackends = HostBackends<(FakeLauncher, FakeVolumes, FakeImages, FakeLinks)>;

/// A fake host that has nothing yet.
pub fn backends() -> FakeBackends {
    HostBackends::new(
        FakeLauncher::default(),
        FakeVolumes::default(),
        FakeImages::default(),
        FakeLinks::default(),
    )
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
