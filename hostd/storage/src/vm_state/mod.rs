//! Finds the UEFI variables, TPM state and saved memory of a VM.
//!
//! In a Ceph pool these files are in a state volume: a file system that the VM's host mounts, and
//! that is fenced like a disk. A live migration copies them to the state volume of the next epoch,
//! which the switch-over makes current.

use std::sync::Arc;

use api::FaultCode;
use api::ids::{PoolId, VmId};
use api::snapshots::SnapshotState;
use api::vms::VmPhase;
use hostd_state::records::vms::snapshots::SnapshotRecord;
use hostd_state::{Fault, VmRecord};
use hostd_sys::fault;

use crate::driver::{DriverError, Object};
use crate::file::shared::SharedPool;
use crate::file::{FileVolumes, blocking};
use crate::locked;
use crate::pools::block_pool::BlockPool;
use crate::pools::{HostVolumes, Store};

pub mod checkpoints;
mod encrypted;
#[cfg(test)]
mod encrypted_tests;
pub mod firmware;
mod firmware_state;
pub(crate) mod presence_maps;
pub mod suspended;
pub mod tpm;
mod tpm_format;
pub(crate) mod vm_key;

/// Holds the UEFI variables and TPM state of a VM and of all its snapshots.
const THICK_STATE_BYTES_MIN: u64 = 32 << 20;

/// Which state volume an operation needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// The current one. If the VM has none, local storage stands in for an empty one.
    Existing,
    /// The current one, created if necessary.
    Current,
    /// That of a migration's destination, created if necessary.
    Incoming,
}

/// Enough for the saved memory of every snapshot, of a new snapshot and of two suspensions. Only
/// what is written takes space, but the time to delete an image grows with its size.
fn state_bytes(vm: &VmRecord, extra: u8) -> u64 {
    let gib = vm.memory_max.unwrap_or(vm.memory).0.div_ceil(1024) + 1;
    (gib * (vm.snapshots.taken.len() as u64 + u64::from(extra) + 3)) << 30
}

/// For a pool that allocates all of a state volume, and grows it when more is asked for: the
/// variables and TPM state, and only the saved memory that exists or is about to.
fn thick_state_bytes(vm: &VmRecord, extra: u8) -> u64 {
    let taken = &vm.snapshots.taken;
    let with_memory = |it: &&SnapshotRecord| it.state == SnapshotState::Memory;
    let is_saved = vm.on_disk.is_some() || vm.phase == VmPhase::Suspending;
    let is_copied = (vm.snapshots.work.as_ref()).is_some_and(|it| it.state.is_some());
    let states = taken.iter().filter(with_memory).count() as u64
        + u64::from(is_saved)
        + u64::from(is_copied)
        + u64::from(extra);
    THICK_STATE_BYTES_MIN + ((states * vm.saved_state_allocation().0) << 20)
}

async fn epochs(pool: &BlockPool, vm: VmId) -> Result<Vec<u64>, Fault> {
    Ok(pool
        .list()
        .await?
        .into_iter()
        .filter_map(|object| match object {
            Object::VmState(id, epoch) if id == vm => Some(epoch),
            _ => None,
        })
        .collect())
}

impl Store {
    /// Runs brief blocking work. Fails if the store's server stops responding.
    pub(crate) async fn ask<R: Send + 'static>(
        &self,
        work: impl FnOnce(FileVolumes) -> Result<R, Fault> + Send + 'static,
    ) -> Result<R, Fault> {
        let run = move |files: FileVolumes| blocking(move || Ok(work(files)));
        match self {
            Self::Own(files) => run(FileVolumes::clone(files)).await?,
            Self::Shared(shared) => shared.ask(run).await?,
        }
    }

    /// Runs blocking work on the store's threads, for as long as it takes.
    pub(crate) async fn work<R: Send + 'static>(
        &self,
        work: impl FnOnce(FileVolumes) -> Result<R, crate::error::StorageError> + Send + 'static,
    ) -> Result<R, Fault> {
        match self {
            Self::Own(files) => {
                let files = files.clone();
                blocking(move || work(*files)).await
            }
            Self::Shared(shared) => shared.work(|files| blocking(move || work(files))).await,
        }
    }
}

impl HostVolumes {
    pub(crate) fn state_epoch(&self, vm: VmId) -> u64 {
        self.places
            .query(|state| Some(state.vm(vm)?.migrations.state_epoch))
            .unwrap_or(0)
    }

    /// `home`, if it keeps the files of VMs in state volumes. The replicated state makes a pool of
    /// block devices a VM's home only if it declares [`api::pools::VmStateHome::StateVolume`].
    pub(crate) fn state_volume_pool(
        &self,
        home: Option<PoolId>,
    ) -> Result<Option<Arc<BlockPool>>, Fault> {
        self.block(home)
    }

    pub(crate) async fn home(&self, vm: VmId, need: Need) -> Result<Store, Fault> {
        self.vm_store(self.places.of_vm(vm), vm, need).await
    }

    /// A state volume stays mounted while the result exists or one of its files is open.
    pub(crate) async fn vm_store(
        &self,
        pool: Option<PoolId>,
        vm: VmId,
        need: Need,
    ) -> Result<Store, Fault> {
        self.vm_store_with_room(pool, vm, need, 0).await
    }

    /// A state volume also gets room for the saved memory of `extra` further snapshots.
    pub(crate) async fn vm_store_with_room(
        &self,
        pool: Option<PoolId>,
        vm: VmId,
        need: Need,
        extra: u8,
    ) -> Result<Store, Fault> {
        let is_home = self.places.of_vm(vm) == pool;
        let Some(pool) = self.state_volume_pool(pool)? else {
            return self.store(pool);
        };
        let epoch = self.state_epoch(vm) + u64::from(need == Need::Incoming);
        let object = Object::VmState(vm, epoch);
        let is_thick = pool.driver.datastore().is_some();
        // A new, blank state would hide the older one that a restored pool has.
        let may_hide = is_home && need == Need::Current && epoch > 0;
        if may_hide || !locked(&pool.mounted).contains_key(&object) {
            let stored = epochs(&pool, vm).await?;
            let older = stored.last().filter(|_| may_hide);
            match stored.iter().find(|it| **it >= epoch).or(older) {
                Some(other) if *other != epoch => {
                    return Err(fault(
                        FaultCode::VolumeChanged,
                        "the pool has another state of the VM than the cluster records",
                        "power off the pool's VMs and run `lqx pool survey POOL`",
                    ));
                }
                None if need == Need::Existing => return self.store(None),
                _ => {}
            }
        }
        let size = self.places.query(|state| match is_thick {
            true => Some(
                state
                    .vm(vm)
                    .map_or(THICK_STATE_BYTES_MIN, |it| thick_state_bytes(it, extra)),
            ),
            false => state.vm(vm).map(|it| state_bytes(it, extra)),
        });
        let size = size.unwrap_or(1 << 30);
        let (shared, data) = (pool.clone(), self.place.data.clone());
        pool.call(object, move |driver| {
            let folder = match driver.mount_state(object, size) {
                // Saving memory then fails for lack of space, and what it leaves can be removed.
                Err(DriverError::Full(cause)) if is_thick && size > THICK_STATE_BYTES_MIN => {
                    tracing::warn!(%object, cause, "could not grow a state volume");
                    driver.mount_state(object, THICK_STATE_BYTES_MIN)
                }
                mounted => mounted,
            };
            let mut files = FileVolumes::open_shared(&folder?, &data)?;
            files.has_reserve = !is_thick;
            let mut mounted = locked(&shared.mounted);
            let store = mounted
                .entry(object)
                .or_insert_with(|| shared.threads.over(files));
            store.mark_responsive();
            Ok(Store::Shared(store.clone()))
        })
        .await
    }

    /// The state volumes that are mounted from healthy pools.
    pub(crate) fn mounted_states(&self) -> Vec<SharedPool> {
        let pools = locked(&self.blocks);
        let healthy = pools.values().filter(|pool| pool.check_health().is_ok());
        healthy
            .flat_map(|pool| locked(&pool.mounted).values().cloned().collect::<Vec<_>>())
            .collect()
    }

    /// Durably gives a cloned VM the UEFI variables of its source, or of the source's snapshot,
    /// under its own key. Variables that it already has stay.
    pub async fn copy_firmware(
        &self,
        of: VmId,
        snapshot: Option<u32>,
        to: VmId,
    ) -> Result<(), Fault> {
        let source = self.home(of, Need::Existing).await?;
        // Local storage stands in for a state volume that was never created.
        if matches!(source, Store::Own(_)) && self.places.of_vm(of).is_some() {
            return Ok(());
        }
        let read = self.with_vm_key(of, move |home| home.variables(snapshot))?;
        let stores = source.ask(read).await?;
        self.in_home(to, Need::Current, move |home| {
            home.inherit_variables(stores)
        })
        .await
    }
}

/// Deletes a VM's state volumes of epochs below `end`.
pub(crate) async fn remove_state_volumes(
    pool: &Arc<BlockPool>,
    vm: VmId,
    end: u64,
) -> Result<(), Fault> {
    for epoch in epochs(pool, vm)
        .await?
        .into_iter()
        .filter(|epoch| *epoch < end)
    {
        let object = Object::VmState(vm, epoch);
        pool.call(object, move |driver| driver.delete(object))
            .await?;
        locked(&pool.mounted).remove(&object);
    }
    Ok(())
}
