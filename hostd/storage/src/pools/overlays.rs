//! Implements [`Overlays`]: routes snapshot calls to the pool of the volume, or to the VM's folder.

use std::fs::File;

use api::FaultCode;
use api::ids::{TaskId, VmId, VolumeId};
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::{Fault, State};
use tracing::warn;

use super::pool::{Pool, Wait};
use super::{HostVolumes, Store, layout, on};
use crate::driver::{DriverError, Object, Snapshot};
use crate::vm_state::Need;
use crate::{Overlay, Overlays};

/// The task that is reverting a volume to this snapshot. No guest writes until it has ended.
fn reverting_task(state: &State, snapshot: Snapshot) -> Option<TaskId> {
    let vms = state
        .vms()
        .filter(|vm| vm.snapshots.include(snapshot.volume));
    vms.filter_map(|vm| vm.snapshots.work.as_ref())
        .find(|work| work.act == SnapshotAct::Revert && work.number == snapshot.number)
        .map(|work| work.task)
}

impl Overlays for HostVolumes {
    async fn overlays(&self) -> Result<Vec<Overlay>, Fault> {
        let mut found = Vec::new();
        for (id, pool) in self.known_pools() {
            found.push((id, pool.overlays().await));
        }
        // One that can not be looked through keeps what it has until it can, and is no reason for another to do so.
        let found = found.into_iter().filter_map(|(pool, found)| match found {
            Ok(overlays) => Some(overlays),
            Err(fault) if fault.code == FaultCode::PoolAway => None,
            Err(fault) => {
                let pool = pool.map_or_else(|| "local storage".to_owned(), |id| id.to_string());
                warn!(
                    pool,
                    cause = fault.cause,
                    "could not list a pool's snapshot files"
                );
                None
            }
        });
        Ok(self.current_overlays(found.flatten().collect()))
    }

    async fn create_overlay(
        &self,
        overlay: Overlay,
        on: u32,
        size_bytes: u64,
        running: bool,
    ) -> Result<(), Fault> {
        let overlay = self.stored_overlay(overlay);
        let pool = self.pool_of(overlay.volume)?;
        pool.call_chains(overlay.volume, Wait::Briefly, move |it| {
            it.create_layer(overlay, on, size_bytes, running)
        })
        .await
    }

    async fn open_overlay(&self, overlay: Overlay, read_only: bool) -> Result<File, Fault> {
        let overlay = self.stored_overlay(overlay);
        let pool = self.pool_of(overlay.volume)?;
        pool.call_chains(overlay.volume, Wait::Briefly, move |it| {
            it.attach_layer(overlay, read_only)
        })
        .await
    }

    async fn merge_overlay(
        &self,
        overlay: Overlay,
        into: u32,
        size_bytes: u64,
    ) -> Result<(), Fault> {
        let overlay = self.stored_overlay(overlay);
        let pool = self.pool_of(overlay.volume)?;
        pool.call_chains(overlay.volume, Wait::Indefinitely, move |it| {
            it.merge_layer(overlay, into, size_bytes)
        })
        .await
    }

    async fn open_merge_target(&self, volume: VolumeId, number: u32) -> Result<File, Fault> {
        let volume = self.stored(volume);
        let pool = self.pool_of(volume)?;
        pool.call_chains(volume, Wait::Briefly, move |it| {
            it.attach_merge_target(volume, number)
        })
        .await
    }

    async fn remove_overlay(&self, overlay: Overlay) -> Result<(), Fault> {
        let overlay = self.stored_overlay(overlay);
        let pool = self.pool_of(overlay.volume)?;
        // The volume may have moved to a pool without chains since.
        pool.call(overlay.volume, Wait::Briefly, move |it| {
            it.chains().map_or(Ok(()), |it| it.delete_layer(overlay))
        })
        .await
    }

    async fn check_layers(&self, volume: VolumeId) -> Result<(), Fault> {
        self.check_layout(volume, layout::Purpose::Derive).await
    }

    async fn has_native_snapshot(&self, mut snapshot: Snapshot) -> Result<bool, Fault> {
        snapshot.volume = self.stored(snapshot.volume);
        let pool = self.pool_of(snapshot.volume)?;
        pool.call(snapshot.volume, Wait::Moderately, move |it| {
            crate::driver::required(it.native_snapshots(), "snapshots")?.has_snapshot(snapshot)
        })
        .await
    }

    async fn native_snapshot(&self, act: SnapshotAct, snapshot: Snapshot) -> Result<(), Fault> {
        let task = self.places.query(|state| reverting_task(state, snapshot));
        let volume = self.stored(snapshot.volume);
        let snapshot = Snapshot { volume, ..snapshot };
        let pool = self.pool_of(snapshot.volume)?;
        if pool.has_chains() {
            return Err(DriverError::Unsupported("native snapshots").into());
        }
        if let (SnapshotAct::Revert, Pool::Devices(pool), Some(task)) = (act, &pool, task) {
            let revert =
                pool.work_once(Object::Volume(volume), task, move |it| it.revert(snapshot));
            return revert.await;
        }
        let wait = match act {
            SnapshotAct::Take | SnapshotAct::Delete => Wait::Moderately,
            SnapshotAct::Revert => Wait::WhileHealthy,
        };
        let done = pool.call(snapshot.volume, wait, move |driver| match act {
            SnapshotAct::Take => driver.snapshot(snapshot),
            SnapshotAct::Delete => driver.delete_snapshot(snapshot),
            SnapshotAct::Revert => driver.revert(snapshot),
        });
        done.await
    }

    async fn keep_state(&self, vm: VmId, generation: u64, number: u32) -> Result<(), Fault> {
        on!(self.home(vm, Need::Existing).await, work, files => files.keep_state(vm, generation, number))
    }

    async fn restore_state(&self, vm: VmId, number: u32, generation: u64) -> Result<(), Fault> {
        on!(self.home(vm, Need::Existing).await, work, files => files.restore_state(vm, number, generation))
    }

    async fn keep_firmware(&self, vm: VmId, number: u32) -> Result<(), Fault> {
        on!(self.home(vm, Need::Existing).await, ask, files => files.keep_firmware(vm, number))
    }

    async fn count_kept(&self, vm: VmId, number: u32) -> Result<u8, Fault> {
        on!(self.home(vm, Need::Existing).await, ask, files => files.count_kept(vm, number))
    }

    async fn restore_firmware(&self, vm: VmId, number: u32) -> Result<(), Fault> {
        on!(self.home(vm, Need::Existing).await, ask, files => files.restore_firmware(vm, number))
    }

    async fn drop_kept(&self, vm: VmId, number: u32) -> Result<(), Fault> {
        on!(self.home(vm, Need::Existing).await, ask, files => files.drop_kept(vm, number))
    }
}
