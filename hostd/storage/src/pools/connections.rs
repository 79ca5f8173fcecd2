//! Connects this host to its pools, reports their state, and disconnects from them.

use std::sync::Arc;

use api::ids::{PoolId, TaskId};
use api::pools::{HostPaths, Medium, PoolPhase, PoolStatus};
use hostd_state::Fault;
use hostd_state::transitions::pools::lvm::DiskProgress;

use super::HostVolumes;
use crate::file::counter::CounterPlan;
use crate::file::shared::PoolPlan;
use crate::locked;

impl HostVolumes {
    /// The pools that this host has begun to use.
    pub fn pools(&self) -> Vec<PoolId> {
        let blocks: Vec<_> = locked(&self.blocks).keys().copied().collect();
        self.shared().keys().copied().chain(blocks).collect()
    }

    /// Connects to a pool unless already connected, and checks its health.
    pub async fn ensure_pool(&self, plan: PoolPlan) -> Result<(), Fault> {
        if plan.kind.properties().medium == Medium::BlockDevices {
            return self.ensure_block(&plan).await;
        }
        let mut known = self.shared().get(&plan.pool).cloned();
        if known.take_if(|it| self.has_moved(plan.pool, it)).is_some() {
            self.disconnect_pool(plan.pool).await?;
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

    async fn ensure_block(&self, plan: &PoolPlan) -> Result<(), Fault> {
        let Some(pool) = self.block(Some(plan.pool))? else {
            return Ok(());
        };
        if let Some(member) = &pool.datastore {
            member.check_serving(pool.is_connecting())?;
        }
        // One host measures a shared pool for all.
        let measurer = plan.kind.host().or(self.places.query(|state| {
            let record = state.pool(plan.pool)?;
            Some(
                state
                    .compute_hosts()
                    .find(|it| it.is_up() && record.phase_on(it.id) != PoolPhase::Failed)?
                    .id,
            )
        }));
        let measure = measurer == Some(self.place.host);
        pool.clone().ensure(plan, measure).await?;
        let places = &self.places;
        if let Some(change) = places.query(|state| state.pool(plan.pool)?.disk_change.clone()) {
            pool.change_disks(*change);
        }
        Ok(())
    }

    /// Disconnects from a pool, whose contents stay. Idempotent.
    pub async fn disconnect_pool(&self, pool: PoolId) -> Result<(), Fault> {
        if let Some(block) = self.block(Some(pool))? {
            block.disconnect().await?;
            locked(&self.blocks).remove(&pool);
        }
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

    /// Unmounts and unmaps a pool's unused devices now, and returns whether none remains.
    pub async fn detach_idle(&self, id: PoolId) -> bool {
        match self.block(Some(id)) {
            Ok(Some(pool)) => {
                pool.detach_idle().await;
                pool.driver.attached().is_empty()
            }
            Ok(None) => true,
            Err(_) => false,
        }
    }

    /// Takes the measurements of a block pool, if this host has made any since the last call.
    pub fn take_status(&self, pool: PoolId) -> Option<PoolStatus> {
        let mut status = locked(&locked(&self.blocks).get(&pool)?.status).take()?;
        for lun in &mut status.luns {
            lun.volume = lun.volume.map(|it| self.places.volume_of(it));
        }
        Some(status)
    }

    /// Starts a check of an NFS pool's counter. Returns the epoch of the previous check, if that
    /// found the counter set back. Does not block: regular calls keep the checks running.
    pub fn lost_writes(&self, pool: PoolId, plan: CounterPlan) -> Option<u64> {
        self.mounted(pool).ok()?.lost_writes(pool, plan)
    }

    /// The other pool whose marker this host has found in a pool's export.
    pub fn former_id(&self, pool: PoolId) -> Option<PoolId> {
        *locked(&self.shared().get(&pool)?.former_id)
    }

    /// This host's paths to a pool's storage, if its driver manages them.
    pub fn paths(&self, pool: PoolId) -> Option<HostPaths> {
        let driver = locked(&self.blocks).get(&pool)?.driver.clone();
        driver.paths()
    }

    /// The progress of the last change of an LVM pool's disks, with the change's task.
    pub fn disk_progress(&self, pool: PoolId) -> Option<(TaskId, DiskProgress)> {
        locked(&locked(&self.blocks).get(&pool)?.disk_progress).clone()
    }
}
