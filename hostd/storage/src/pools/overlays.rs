//! The snapshots of volumes: qcow2 overlays, or native snapshots in a pool without chains.

use std::fs::File;

use api::FaultCode;
use api::ids::{PoolId, TaskId, VolumeId};
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::{Fault, State};
use tracing::warn;

use super::pool::{Pool, Wait};
use super::{HostVolumes, layout};
use crate::Overlay;
use crate::driver::{DriverError, Object, Snapshot};

impl HostVolumes {
    /// The complete overlays in local storage and in all pools that respond.
    pub async fn overlays(&self) -> Result<Vec<Overlay>, Fault> {
        let mut found = Vec::new();
        for (id, pool) in self.known_pools() {
            found.push((id, pool.overlays().await));
        }
        // A pool that cannot be listed must not hide the overlays of the others.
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

    /// The complete overlays in one pool.
    pub async fn list_pool_overlays(&self, pool: PoolId) -> Result<Vec<Overlay>, Fault> {
        let found = self.pool(Some(pool))?.overlays().await?;
        Ok(self.current_overlays(found))
    }

    /// Durably creates an empty overlay on layer `on`, and flushes that layer unless a `running` VM
    /// does so itself. Idempotent.
    pub async fn create_overlay(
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

    /// Opens an overlay, locked like a volume.
    pub async fn open_overlay(&self, overlay: Overlay, read_only: bool) -> Result<File, Fault> {
        let overlay = self.stored_overlay(overlay);
        let pool = self.pool_of(overlay.volume)?;
        pool.call_chains(overlay.volume, Wait::Briefly, move |it| {
            it.attach_layer(overlay, read_only)
        })
        .await
    }

    /// Durably writes an overlay's data to layer `into`. The overlay stays and reads as before,
    /// also after a failure.
    pub async fn merge_overlay(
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

    /// Opens a layer for a running VM to merge an overlay into: writable, and not locked, because
    /// the VM's process holds the lock.
    pub async fn open_merge_target(&self, volume: VolumeId, number: u32) -> Result<File, Fault> {
        let volume = self.stored(volume);
        let pool = self.pool_of(volume)?;
        pool.call_chains(volume, Wait::Briefly, move |it| {
            it.attach_merge_target(volume, number)
        })
        .await
    }

    /// Durably removes an overlay. Idempotent.
    pub async fn remove_overlay(&self, overlay: Overlay) -> Result<(), Fault> {
        let overlay = self.stored_overlay(overlay);
        let pool = self.pool_of(overlay.volume)?;
        // The volume may have moved to a pool without chains since.
        pool.call(overlay.volume, Wait::Briefly, move |it| {
            it.chains().map_or(Ok(()), |it| it.delete_layer(overlay))
        })
        .await
    }

    /// Fails if a volume's layers are not those in the replicated state.
    pub async fn check_layers(&self, volume: VolumeId) -> Result<(), Fault> {
        self.check_layout(volume, layout::Purpose::Derive).await
    }

    /// Whether a pool without chains has this snapshot.
    pub async fn has_native_snapshot(&self, mut snapshot: Snapshot) -> Result<bool, Fault> {
        snapshot.volume = self.stored(snapshot.volume);
        let pool = self.pool_of(snapshot.volume)?;
        pool.call(snapshot.volume, Wait::Moderately, move |it| {
            crate::driver::required(it.native_snapshots(), "snapshots")?.has_snapshot(snapshot)
        })
        .await
    }

    /// Takes, reverts to or deletes a snapshot of a volume in a pool without chains. Idempotent.
    pub async fn native_snapshot(&self, act: SnapshotAct, snapshot: Snapshot) -> Result<(), Fault> {
        let task = self.places.query(|state| reverting_task(state, snapshot));
        let volume = self.stored(snapshot.volume);
        let snapshot = Snapshot { volume, ..snapshot };
        let pool = self.pool_of(snapshot.volume)?;
        if pool.has_chains() {
            return Err(DriverError::Unsupported("native snapshots").into());
        }
        if let (SnapshotAct::Revert, Pool::Devices(pool), Some(task)) = (act, &pool, task) {
            let revert =
                pool.run_job_once(Object::Volume(volume), task, move |it| it.revert(snapshot));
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
}

/// The task that is reverting a volume to this snapshot. No guest writes until it has ended.
fn reverting_task(state: &State, snapshot: Snapshot) -> Option<TaskId> {
    let vms = state
        .vms()
        .filter(|vm| vm.snapshots.include(snapshot.volume));
    vms.filter_map(|vm| vm.snapshots.work.as_ref())
        .find(|work| work.act == SnapshotAct::Revert && work.number == snapshot.number)
        .map(|work| work.task)
}
