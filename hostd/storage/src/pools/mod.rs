//! All volumes that this host can reach: those on its own disk, and those in shared pools.
//!
//! A call that concerns a volume goes to the [driver](crate::driver) of its pool, whatever the kind.
//! A call that concerns a VM's other files goes to the folder that holds them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use api::FaultCode;
use api::ids::{PoolId, VmId, VolumeId};
use hostd_state::{Fault, State};
use hostd_sys::fault;

use crate::file::FileVolumes;
use crate::file::shared::{Place, SharedPool};
use crate::keyring::Keyring;
use crate::locked;
use crate::mounts::{KernelMounts, Mounts};
use crate::pools::block_pool::BlockPool;
use crate::vm_state::checkpoints::CheckpointStore;

pub(crate) mod block_pool;
pub(crate) mod clones;
mod connections;
mod creation;
pub mod datastore;
mod definitions;
mod device_layers;
mod holds;
mod io_checks;
mod keys;
pub mod layout;
mod listing;
pub mod moves;
mod overlays;
mod pool;
#[cfg(any(test, feature = "fixtures"))]
mod standalone;
mod stored_ids;
mod survey;
pub mod transfer;
mod vm_files;
mod volumes;
mod write_rates;

pub use device_layers::GrowingDisk;
pub use survey::Survey;

/// This host's view of the replicated state, which locates volumes and VMs. The daemon implements
/// it, so that storage does not depend on the cluster.
pub trait Places: Send + Sync + 'static {
    /// The pool of a volume; `None` for local storage.
    fn of_volume(&self, volume: VolumeId) -> Option<PoolId>;

    /// The pool of a VM's UEFI variables, TPM state and saved memory; `None` for local storage.
    fn of_vm(&self, vm: VmId) -> Option<PoolId>;

    /// Whether the VM belongs to this host.
    fn is_here(&self, vm: VmId) -> bool;
    /// Passes the replicated state to `reader`. Block pools require this.
    fn read(&self, _reader: &mut dyn FnMut(&State)) {}
    /// Whether this host holds a lease now, so that none of its VMs can have failed over.
    fn has_lease(&self) -> bool {
        false
    }
}

impl dyn Places {
    pub(crate) fn query<R>(&self, query: impl Fn(&State) -> Option<R>) -> Option<R> {
        let mut result = None;
        self.read(&mut |state| result = query(state));
        result
    }
}

/// The volumes and VM files that this host can reach, in every kind of pool.
#[derive(Clone)]
pub struct HostVolumes {
    pub(super) own: FileVolumes,
    pub(super) place: Place,
    pub(super) places: Arc<dyn Places>,
    pub(super) mounts: Arc<dyn Mounts>,
    pub(super) blocks: Arc<Mutex<BTreeMap<PoolId, Arc<BlockPool>>>>,
    shared: Arc<Mutex<BTreeMap<PoolId, SharedPool>>>,
    checkpoints: CheckpointStore,
    keyring: Keyring,
    io_checks: Arc<Mutex<BTreeMap<PoolId, io_checks::IoChecks>>>,
    write_rates: Arc<Mutex<write_rates::WriteRates>>,
    datastore_wake: tokio::sync::watch::Sender<u64>,
}

/// A mounted folder: local storage, an NFS pool or a state volume.
pub(super) enum Store {
    Own(Box<FileVolumes>),
    Shared(SharedPool),
}

impl HostVolumes {
    /// Starts with local storage only. [`Self::ensure_pool`] adds pools.
    pub fn new(own: FileVolumes, place: Place, places: Arc<dyn Places>) -> Self {
        Self {
            checkpoints: CheckpointStore::within(&place.data),
            own,
            place,
            places,
            mounts: Arc::new(KernelMounts),
            shared: Arc::default(),
            blocks: Arc::default(),
            keyring: Keyring::default(),
            io_checks: Arc::default(),
            write_rates: Arc::default(),
            datastore_wake: tokio::sync::watch::Sender::new(0),
        }
    }

    /// The change logs of this host's stopped VMs.
    pub fn checkpoint_store(&self) -> &CheckpointStore {
        &self.checkpoints
    }

    /// Replaces the kernel's mounts.
    #[must_use]
    pub fn with_mounts(self, mounts: Arc<dyn Mounts>) -> Self {
        Self { mounts, ..self }
    }

    pub(super) fn new_pool(&self, id: PoolId) -> Result<SharedPool, Fault> {
        let mut pool = SharedPool::new(id, self.place.clone())?;
        pool.mounts = self.mounts.clone();
        pool.converter = self.own.converter.clone();
        Ok(pool)
    }

    pub(super) fn shared(&self) -> MutexGuard<'_, BTreeMap<PoolId, SharedPool>> {
        locked(&self.shared)
    }

    fn mounted(&self, pool: PoolId) -> Result<SharedPool, Fault> {
        let known = self.shared().get(&pool).cloned();
        known.filter(|it| !self.has_moved(pool, it)).ok_or_else(|| {
            fault(
                FaultCode::PoolAway,
                "this host has not mounted the pool yet",
                "check the pool's condition; the host retries automatically",
            )
        })
    }

    /// Whether a mount still leads to the pool's former address. Nothing may use it then.
    fn has_moved(&self, id: PoolId, mounted: &SharedPool) -> bool {
        let moved = self.places.query(|state| {
            // An older cluster changes the address while VMs run, and those keep their mount.
            let pool = state
                .pool(id)
                .filter(|_| state.has(hostd_state::Feature::NfsAddresses))?;
            Some(mounted.is_mounted_elsewhere(&pool.kind))
        });
        moved == Some(true)
    }

    pub(super) fn store(&self, pool: Option<PoolId>) -> Result<Store, Fault> {
        match pool {
            None => Ok(Store::Own(Box::new(self.own.clone()))),
            Some(pool) => self.mounted(pool).map(Store::Shared),
        }
    }
}

#[cfg(test)]
mod chain_tests;

#[cfg(test)]
mod tests;
