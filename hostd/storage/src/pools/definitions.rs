//! Reads and writes the definitions of VMs in any shared pool.

use std::collections::BTreeMap;

use api::ids::{PoolId, VolumeId};
use api::stored_vms::OtherPool;
use hostd_state::Fault;
use hostd_state::jobs::backups::Definition;
use hostd_state::jobs::backups::definition::Unreadable;
use vmm::disk::checkpoints::{CheckpointId, NewCheckpoint};

use super::HostVolumes;
use super::pool::Wait;
use crate::driver::definitions::Definitions;
use crate::driver::{self, DriverError, Object, PoolDriver};

/// The calls of a block pool queue behind each other, and never behind those for a real volume.
const QUEUE: VolumeId = VolumeId(uuid::Uuid::nil());
/// Bounds the memory of a listing. Enough for 10,000 ordinary VMs.
const LISTING_BYTES_MAX: usize = 32 << 20;

fn capability(driver: &dyn PoolDriver) -> driver::Result<&dyn Definitions> {
    driver::required(driver.definitions(), "VM definitions")
}

impl HostVolumes {
    /// The definitions that are stored with `only` these volumes, or with all that the pool has.
    pub async fn definitions(
        &self,
        pool: PoolId,
        only: Option<Vec<VolumeId>>,
    ) -> Result<BTreeMap<VolumeId, Result<Definition, Unreadable>>, Fault> {
        let job = move |driver: &dyn PoolDriver| {
            let objects = match only {
                Some(volumes) => volumes.into_iter().map(Object::Volume).collect(),
                None => driver.list()?,
            };
            let read = capability(driver)?.read_definitions()?;
            let (mut found, mut bytes) = (BTreeMap::new(), 0);
            for object in objects {
                if let Object::Volume(stored) = object
                    && let Some(json) = read(stored).transpose()
                {
                    bytes += json.as_ref().map_or(0, Vec::len).max(1024);
                    if bytes > LISTING_BYTES_MAX {
                        return Err(DriverError::Unsupported("over 32 MiB of VM definitions"));
                    }
                    let json = json.map_err(Unreadable::from);
                    found.insert(stored, json.and_then(|it| Definition::parse(&it, stored)));
                }
            }
            Ok(found)
        };
        self.pool(Some(pool))?.call(QUEUE, Wait::Briefly, job).await
    }

    /// The other pools that have VMs in this pool's storage.
    pub async fn other_pools(&self, pool: PoolId) -> Result<Vec<OtherPool>, Fault> {
        let job = |driver: &dyn PoolDriver| {
            let mut found = Vec::<OtherPool>::new();
            capability(driver)?.visit_other_pools(&mut |id, stored, json| {
                let Ok(definition) = Definition::parse(json, stored) else {
                    return;
                };
                if found.last().is_none_or(|it| it.id != id) {
                    found.push(OtherPool::new(id));
                }
                if let Some(last) = found.last_mut()
                    && last.vms.len() < OtherPool::VMS_MAX
                    && !last.vms.contains(&definition.contents.config.name)
                {
                    last.vms.push(definition.contents.config.name.clone());
                }
            })?;
            Ok(found)
        };
        self.pool(Some(pool))?.call(QUEUE, Wait::Briefly, job).await
    }

    /// See [`Definitions::write_definition`].
    pub async fn write_definition(
        &self,
        (pool, stored): (PoolId, VolumeId),
        mut definition: Option<Definition>,
        revision: u64,
    ) -> Result<(), Fault> {
        definition.iter_mut().for_each(|it| it.revision = revision);
        let job = move |driver: &dyn PoolDriver| {
            let json = definition.as_ref().map(serde_json::to_vec).transpose()?;
            capability(driver)?.write_definition(stored, json.as_deref())
        };
        self.pool(Some(pool))?.call(QUEUE, Wait::Briefly, job).await
    }

    /// See [`Definitions::record_checkpoint`].
    pub async fn record_checkpoint(
        &self,
        (pool, stored): (PoolId, VolumeId),
        new: NewCheckpoint,
    ) -> Result<Vec<CheckpointId>, Fault> {
        let job = move |it: &dyn PoolDriver| capability(it)?.record_checkpoint(stored, &new);
        self.pool(Some(pool))?.call(QUEUE, Wait::Briefly, job).await
    }

    /// See [`Definitions::reclaim_snapshots`].
    pub async fn reclaim_snapshots(
        &self,
        (pool, stored): (PoolId, VolumeId),
        numbers: Vec<u32>,
    ) -> Result<(), Fault> {
        let job = move |it: &dyn PoolDriver| capability(it)?.reclaim_snapshots(stored, &numbers);
        self.pool(Some(pool))?.call(QUEUE, Wait::Briefly, job).await
    }
}
