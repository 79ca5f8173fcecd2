//! All volumes that this host can reach: those on its own disk, and those in shared pools.
//!
//! A call that concerns a volume goes to the [driver](crate::driver) of its pool, whatever the kind.
//! A call that concerns a VM's other files goes to the folder that holds them.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use api::FaultCode;
use api::ids::{PoolId, TaskId, VmId, VolumeId};
use api::pools::{Fencing, HostPaths, Medium, PoolStatus};
use hostd_state::records::space::Storage;
use hostd_state::records::survey::{Deletion, Listing};
use hostd_state::records::volumes::moves::MoveMark;
use hostd_state::transitions::encryption::EncryptionChange;
use hostd_state::transitions::pools::lvm::DiskProgress;
use hostd_state::{Fault, State};
use hostd_sys::fault;
use vmm::disk::watermarks::DeviceUse;

use self::pool::{Pool, Wait};
use crate::allocation::AllocationScan;
use crate::file::FileVolumes;
use crate::file::counter::CounterPlan;
use crate::file::shared::{Place, PoolPlan, SharedPool};
use crate::keyring::Keyring;
use crate::locked;
use crate::mounts::{KernelMounts, Mounts};
use crate::pools::block_pool::BlockPool;
use crate::pools::moves::{Leftover, MovePlan};
use crate::vm_state::checkpoints::CheckpointStore;
use crate::{Overlay, Progress, Stored};

pub(crate) mod block_pool;
pub(crate) mod clones;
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
mod stored_ids;
mod survey;
pub mod transfer;
mod volumes;
mod write_rates;

pub use device_layers::GrowingDisk;
pub use survey::Survey;

/// The shared pools of a host.
pub trait Pools: Send + Sync + 'static {
    /// Those that it has anything of.
    fn pools(&self) -> Vec<PoolId>;

    /// Makes a pool's volumes reachable, and sees whether they are.
    fn ensure_pool(&self, plan: PoolPlan) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Has nothing to do with a pool any more. What is in it stays. Absent is fine.
    fn give_up_pool(&self, pool: PoolId) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Takes the newest measurements of a block pool, if this host has made any since the last call.
    fn take_status(&self, _pool: PoolId) -> Option<PoolStatus> {
        None
    }

    /// The VMs whose I/O works although this host has reported their pool as unavailable. Does not
    /// block: regular calls keep the checks running.
    fn vms_with_io(&self, _pool: PoolId, _pid: &dyn Fn(VmId) -> Option<u32>) -> Vec<VmId> {
        Vec::new()
    }

    /// Starts a check of an NFS pool's counter. Returns the epoch of the previous check, if that
    /// found the counter set back. Does not block: regular calls keep the checks running.
    fn lost_writes(&self, _pool: PoolId, _plan: CounterPlan) -> Option<u64> {
        None
    }

    /// Prepares a scan of a block volume that is being moved or migrated.
    fn source_scan(&self, _volume: VolumeId) -> Option<AllocationScan> {
        None
    }

    /// This host's paths to a pool's storage, if its driver manages them.
    fn paths(&self, _pool: PoolId) -> Option<HostPaths> {
        None
    }

    /// How far the last change of an LVM pool's disks has got, with the change's task.
    fn disk_progress(&self, _pool: PoolId) -> Option<(TaskId, DiskProgress)> {
        None
    }

    /// This host's part in a shared-LUN pool. Does not block.
    fn datastore(&self, _pool: PoolId) -> Option<datastore::LocalDatastore> {
        None
    }

    /// Changes whenever [`datastore::LocalDatastore::step`] has news.
    fn datastores_changed(&self) -> tokio::sync::watch::Receiver<u64> {
        tokio::sync::watch::channel(0).1
    }

    /// Extends a device of one of a VM's `disks` if its image is near the end. Returns whether it did.
    fn extend_layer(
        &self,
        _disks: &[GrowingDisk],
        _used: DeviceUse,
    ) -> impl Future<Output = Result<bool, Fault>> + Send {
        std::future::ready(Ok(false))
    }

    /// See [`crate::driver::DeviceLayers::refresh_layers`]. Does nothing in other pools.
    fn refresh_layers(&self, _volume: VolumeId) -> impl Future<Output = Result<(), Fault>> + Send {
        std::future::ready(Ok(()))
    }

    /// See [`crate::driver::DeviceLayers::record_volume`]. Does nothing in other pools.
    fn record_volume(&self, _volume: VolumeId) -> impl Future<Output = Result<(), Fault>> + Send {
        std::future::ready(Ok(()))
    }

    /// Updates the label that is stored with an encrypted volume, after its key has been rewrapped.
    /// Never replaces the label of another key.
    fn refresh_key_label(
        &self,
        _volume: VolumeId,
    ) -> impl Future<Output = Result<(), Fault>> + Send {
        std::future::ready(Ok(()))
    }

    /// Compares an unseen volume's key and stored ID with its pool, and returns the correction that
    /// the state needs. Fails with `volume_changed` if the pool has the volume under both IDs.
    fn find_key_change(
        &self,
        _volume: VolumeId,
    ) -> impl Future<Output = Result<Option<EncryptionChange>, Fault>> + Send {
        std::future::ready(Ok(None))
    }

    /// Why an unseen volume must be [held](hostd_state::transitions::volumes::held), if it must. Only reads.
    fn find_hold(
        &self,
        _volume: VolumeId,
    ) -> impl Future<Output = Result<Option<Fault>, Fault>> + Send {
        std::future::ready(Ok(None))
    }

    /// Durably sets or removes the mark on the copy `stored` in `pool`.
    fn set_move_mark(
        &self,
        _pool: PoolId,
        _stored: VolumeId,
        _mark: Option<MoveMark>,
    ) -> impl Future<Output = Result<(), Fault>> + Send {
        std::future::ready(Ok(()))
    }

    /// Measures a pool, or with `None` local storage.
    fn survey(&self, _pool: Option<PoolId>) -> impl Future<Output = Result<Survey, Fault>> + Send {
        std::future::ready(Ok(Survey::default()))
    }

    /// The VMs with UEFI variables or TPM state in a pool, each with the epoch of its oldest state
    /// volume, or 0.
    fn firmware_states(
        &self,
        _pool: Option<PoolId>,
    ) -> impl Future<Output = Result<BTreeMap<VmId, u64>, Fault>> + Send {
        std::future::ready(Ok(BTreeMap::new()))
    }

    /// Reads what the survey needs to know about a storage.
    fn list_contents(
        &self,
        _storage: Storage,
    ) -> impl Future<Output = Result<Listing, Fault>> + Send {
        std::future::ready(Ok(Listing::default()))
    }

    /// Deletes unknown data, if the replicated state still has the request.
    fn delete_unknown(&self, _: Deletion) -> impl Future<Output = Result<(), Fault>> + Send {
        std::future::ready(Err(
            crate::driver::DriverError::Unsupported("unknown data").into()
        ))
    }

    /// Lets the volumes of a file pool add up to this percentage of its size. Idempotent.
    fn set_overcommit(
        &self,
        _pool: Option<PoolId>,
        _percent: u32,
    ) -> impl Future<Output = Result<(), Fault>> + Send {
        std::future::ready(Ok(()))
    }

    /// Removes the scratch clones that abandoned copies have left in their source pool. `copies`
    /// is awaited after the pool has been listed, and must then yield every volume that is being
    /// created as a copy on any host.
    fn remove_orphaned_scratch(
        &self,
        _pool: PoolId,
        _copies: impl Future<Output = Result<Vec<VolumeId>, Fault>> + Send,
    ) -> impl Future<Output = Result<(), Fault>> + Send {
        std::future::ready(Ok(()))
    }

    /// All volumes that are in a pool, complete. Only this host's unseen volumes surely have a size.
    fn list_pool(
        &self,
        pool: PoolId,
    ) -> impl Future<Output = Result<Vec<Stored<VolumeId>>, Fault>> + Send;

    /// All files of these volumes but the first of each.
    fn list_pool_overlays(
        &self,
        pool: PoolId,
    ) -> impl Future<Output = Result<Vec<Overlay>, Fault>> + Send;

    /// Whether a pool that can tell has a complete volume with this stored ID.
    fn has_copy(
        &self,
        _pool: Option<PoolId>,
        _stored: VolumeId,
    ) -> impl Future<Output = Result<bool, Fault>> + Send {
        std::future::ready(Ok(false))
    }

    /// Durably copies files to another pool, replacing any earlier copy there. Returns the new head
    /// and its backing files, locked. Dropping the receiver of `progress` cancels the copy.
    fn copy_to_pool(
        &self,
        _plan: MovePlan,
        _progress: Progress,
    ) -> impl Future<Output = Result<Vec<File>, Fault>> + Send {
        let cause = "this storage backend cannot move volumes";
        std::future::ready(Err(fault(
            FaultCode::MoveFailed,
            cause,
            "use another backend",
        )))
    }

    /// Durably removes an obsolete copy from `pool`. Idempotent. Never removes the copy that the
    /// replicated state refers to, or the last copy of a volume.
    fn remove_leftover(
        &self,
        _leftover: Leftover,
        _pool: Option<PoolId>,
    ) -> impl Future<Output = Result<(), Fault>> + Send {
        std::future::ready(Ok(()))
    }
}

/// Where things are, as was agreed.
pub trait Places: Send + Sync + 'static {
    /// The pool of a volume; none if it is on its host's own disk.
    fn of_volume(&self, volume: VolumeId) -> Option<PoolId>;

    /// The pool that has what a VM keeps beside its volumes; none if its host has that.
    fn of_vm(&self, vm: VmId) -> Option<PoolId>;

    /// The VM is this host's.
    fn is_here(&self, vm: VmId) -> bool;
    /// Passes the replicated state to `reader`. Block pools require this.
    fn read(&self, _reader: &mut dyn FnMut(&State)) {}
    /// Whether this host holds a lease now, so that none of its VMs can have failed over.
    fn has_lease(&self) -> bool {
        false
    }
}

/// The volumes of this host.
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
    /// Those on the host's own disk, and whatever pools come.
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
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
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

    /// Claims need a file pool that other hosts can read.
    fn claim_store(&self, vm: VmId) -> Result<Store, Fault> {
        let home = self.places.of_vm(vm);
        let pool = self.places.query(|state| {
            let disks = state
                .vm(vm)?
                .disks
                .iter()
                .filter_map(|disk| state.volume(disk.volume)?.pool);
            Some(
                home.into_iter()
                    .chain(disks)
                    .find(|pool| state.pool_properties(Some(*pool)).fencing == Fencing::FileLocks),
            )
        });
        self.store(pool.unwrap_or(home))
    }
}

/// Asks the store, wherever it is. A call of a pool is one that is soon done (`ask`) or takes as long as it takes (`work`).
macro_rules! on {
    ($store:expr, $how:ident, $files:ident => $call:expr) => {
        match $store? {
            Store::Own($files) => $call.await,
            Store::Shared(pool) => pool.$how(move |$files| async move { $call.await }).await,
        }
    };
}
use on;

impl Pools for HostVolumes {
    fn source_scan(&self, volume: VolumeId) -> Option<AllocationScan> {
        self.scan_of(volume, |it| it.pool)
    }

    fn pools(&self) -> Vec<PoolId> {
        let blocks: Vec<_> = locked(&self.blocks).keys().copied().collect();
        self.shared().keys().copied().chain(blocks).collect()
    }

    fn take_status(&self, pool: PoolId) -> Option<PoolStatus> {
        let mut status = locked(&locked(&self.blocks).get(&pool)?.status).take()?;
        for lun in &mut status.luns {
            lun.volume = lun.volume.map(|it| self.places.volume_of(it));
        }
        Some(status)
    }

    fn vms_with_io(&self, pool: PoolId, pid: &dyn Fn(VmId) -> Option<u32>) -> Vec<VmId> {
        self.check_io(pool, pid).unwrap_or_default()
    }

    fn lost_writes(&self, pool: PoolId, plan: CounterPlan) -> Option<u64> {
        self.mounted(pool).ok()?.lost_writes(pool, plan)
    }

    fn paths(&self, pool: PoolId) -> Option<HostPaths> {
        let driver = locked(&self.blocks).get(&pool)?.driver.clone();
        driver.paths()
    }

    fn disk_progress(&self, pool: PoolId) -> Option<(TaskId, DiskProgress)> {
        locked(&locked(&self.blocks).get(&pool)?.disk_progress).clone()
    }

    fn datastore(&self, pool: PoolId) -> Option<datastore::LocalDatastore> {
        self.local_datastore(pool)
    }

    fn datastores_changed(&self) -> tokio::sync::watch::Receiver<u64> {
        self.datastore_wake.subscribe()
    }

    async fn extend_layer(&self, disks: &[GrowingDisk], used: DeviceUse) -> Result<bool, Fault> {
        self.extend_device(disks, used).await
    }

    async fn refresh_layers(&self, volume: VolumeId) -> Result<(), Fault> {
        let volume = self.stored(volume);
        self.with_layers(volume, move |it| it.refresh_layers(volume))
            .await
    }

    async fn record_volume(&self, volume: VolumeId) -> Result<(), Fault> {
        let volume = self.stored(volume);
        self.with_layers(volume, move |it| it.record_volume(volume))
            .await
    }

    async fn refresh_key_label(&self, volume: VolumeId) -> Result<(), Fault> {
        self.rewrite_label(volume).await
    }

    async fn find_key_change(&self, volume: VolumeId) -> Result<Option<EncryptionChange>, Fault> {
        self.compare_unseen(volume).await
    }

    async fn find_hold(&self, volume: VolumeId) -> Result<Option<Fault>, Fault> {
        self.reason_to_hold(volume).await
    }

    async fn set_move_mark(
        &self,
        pool: PoolId,
        stored: VolumeId,
        mark: Option<MoveMark>,
    ) -> Result<(), Fault> {
        self.replace_move_mark(pool, stored, mark).await
    }

    async fn survey(&self, pool: Option<PoolId>) -> Result<Survey, Fault> {
        self.survey_pool(pool).await
    }

    async fn firmware_states(&self, pool: Option<PoolId>) -> Result<BTreeMap<VmId, u64>, Fault> {
        self.list_firmware_states(pool).await
    }

    async fn list_contents(&self, storage: Storage) -> Result<Listing, Fault> {
        self.read_contents(storage).await
    }

    async fn delete_unknown(&self, deletion: Deletion) -> Result<(), Fault> {
        self.delete_requested(deletion).await
    }

    async fn set_overcommit(&self, pool: Option<PoolId>, percent: u32) -> Result<(), Fault> {
        self.store_overcommit(pool, percent).await
    }

    async fn ensure_pool(&self, plan: PoolPlan) -> Result<(), Fault> {
        if plan.kind.properties().medium == Medium::BlockDevices {
            return self.ensure_block(&plan).await;
        }
        let mut known = self.shared().get(&plan.pool).cloned();
        if known.take_if(|it| self.has_moved(plan.pool, it)).is_some() {
            self.give_up_pool(plan.pool).await?;
        }
        let pool = match known {
            Some(pool) => pool,
            None => {
                let mut new = self.new_pool(plan.pool)?;
                new.address = Some(Arc::new(plan.kind.clone()));
                self.shared().entry(plan.pool).or_insert(new).clone()
            }
        };
        if self
            .places
            .query(|state| Some(state.excludes_old_releases(plan.pool)))
            == Some(true)
        {
            pool.exclude_old_releases();
        }
        pool.ensure(plan).await
    }

    async fn give_up_pool(&self, pool: PoolId) -> Result<(), Fault> {
        self.disconnect_block(pool).await?;
        // An earlier daemon may have mounted it.
        let known = self.shared().get(&pool).cloned();
        let known = match known {
            Some(known) => known,
            None => self.new_pool(pool)?,
        };
        known.give_up().await?;
        self.shared().remove(&pool);
        Ok(())
    }

    async fn has_copy(&self, pool: Option<PoolId>, stored: VolumeId) -> Result<bool, Fault> {
        let listed = self.pool(pool)?.call(stored, Wait::Briefly, |it| it.list());
        Ok(self.keeps_labels(pool)
            && listed
                .await?
                .contains(&crate::driver::Object::Volume(stored)))
    }

    async fn copy_to_pool(&self, plan: MovePlan, progress: Progress) -> Result<Vec<File>, Fault> {
        self.copy_between(plan, progress).await
    }

    async fn remove_leftover(&self, leftover: Leftover, pool: Option<PoolId>) -> Result<(), Fault> {
        self.remove_any_copy(leftover, pool).await?;
        match (leftover, pool) {
            (Leftover::Volume(volume), None) => self.remove_unused_base(volume).await,
            _ => Ok(()),
        }
    }

    async fn remove_orphaned_scratch(
        &self,
        pool: PoolId,
        copies: impl Future<Output = Result<Vec<VolumeId>, Fault>> + Send,
    ) -> Result<(), Fault> {
        self.sweep_scratch(pool, copies).await
    }

    async fn list_pool(&self, pool: PoolId) -> Result<Vec<Stored<VolumeId>>, Fault> {
        let alternates = self.alternates();
        let found = match self.pool(Some(pool))? {
            Pool::Devices(devices) => self.list_block(pool, &devices).await,
            Pool::Folder(store) => {
                let unseen = self.places.query(|state| {
                    let here = state.volumes().filter(|it| it.host == self.place.host);
                    let unseen = here.filter(|it| it.is_unseen());
                    Some(Vec::from_iter(unseen.map(|it| state.stored_id(it.id))))
                });
                let needs_size = move |id| unseen.as_ref().is_none_or(|it| it.contains(&id));
                survey::scan(store, move |files| files.find_volumes(&needs_size)).await
            }
        };
        self.current_volumes(found?, &alternates)
    }

    async fn list_pool_overlays(&self, pool: PoolId) -> Result<Vec<Overlay>, Fault> {
        let found = self.pool(Some(pool))?.overlays().await?;
        Ok(self.current_overlays(found))
    }
}

#[cfg(test)]
mod chain_tests;

#[cfg(test)]
mod tests;
