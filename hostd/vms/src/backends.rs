//! The four backends through which a host's reconcilers act.

use std::fmt;

use hostd_network::Links;
use hostd_storage::Images;
use hostd_storage::pools::HostVolumes;

use crate::{GuestHold, Launcher, Migrator};

/// Names the types of the backends that tests replace with fakes.
pub trait BackendTypes: Send + Sync + 'static {
    /// Controls VM processes.
    type Launcher: Launcher;
    /// Stores images.
    type Images: Images;
    /// Creates networks.
    type Links: Links;
}

impl<L: Launcher, I: Images, N: Links> BackendTypes for (L, I, N) {
    type Launcher = L;
    type Images = I;
    type Links = N;
}

/// Backends that can also take part in migrations.
pub trait MigratingBackends: BackendTypes<Launcher: Migrator> {}

impl<B: BackendTypes<Launcher: Migrator>> MigratingBackends for B {}

/// The backends of this host.
pub struct HostBackends<B: BackendTypes> {
    /// Controls VM processes.
    pub launcher: B::Launcher,
    /// Stores volumes.
    pub volumes: HostVolumes,
    /// Stores images.
    pub images: B::Images,
    /// Creates networks.
    pub links: B::Links,
    /// Holds back the starts and stops of VMs while the host prepares to go down.
    pub hold: GuestHold,
}

impl<L: Launcher, I: Images, N: Links> HostBackends<(L, I, N)> {
    /// Combines four backends.
    pub fn new(launcher: L, volumes: HostVolumes, images: I, links: N) -> Self {
        Self {
            launcher,
            volumes,
            images,
            links,
            hold: GuestHold::default(),
        }
    }
}

impl<B: BackendTypes> fmt::Debug for HostBackends<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostBackends").finish_non_exhaustive()
    }
}
