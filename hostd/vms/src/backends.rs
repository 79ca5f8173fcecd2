//! The four backends through which a host's reconcilers act.

use std::fmt;

use hostd_network::Links;
use hostd_storage::pools::Pools;
use hostd_storage::transfer::Transfers;
use hostd_storage::{Images, Volumes};

use crate::{GuestHold, Launcher, Migrator};

/// Names the type of each backend: the real ones, or fakes in tests.
pub trait BackendTypes: Send + Sync + 'static {
    /// Controls VM processes.
    type Launcher: Launcher;
    /// Stores volumes.
    type Volumes: Volumes + Pools;
    /// Stores images.
    type Images: Images;
    /// Creates networks.
    type Links: Links;
}

impl<L: Launcher, V: Volumes + Pools, I: Images, N: Links> BackendTypes for (L, V, I, N) {
    type Launcher = L;
    type Volumes = V;
    type Images = I;
    type Links = N;
}

/// Backends that can also take part in migrations.
pub trait MigratingBackends: BackendTypes<Launcher: Migrator, Volumes: Transfers> {}

impl<B: BackendTypes<Launcher: Migrator, Volumes: Transfers>> MigratingBackends for B {}

/// The backends of this host.
pub struct HostBackends<B: BackendTypes> {
    /// Controls VM processes.
    pub launcher: B::Launcher,
    /// Stores volumes.
    pub volumes: B::Volumes,
    /// Stores images.
    pub images: B::Images,
    /// Creates networks.
    pub links: B::Links,
    /// Holds back the starts and stops of VMs while the host prepares to go down.
    pub hold: GuestHold,
}

impl<L: Launcher, V: Volumes + Pools, I: Images, N: Links> HostBackends<(L, V, I, N)> {
    /// Combines four backends.
    pub fn new(launcher: L, volumes: V, images: I, links: N) -> Self {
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
