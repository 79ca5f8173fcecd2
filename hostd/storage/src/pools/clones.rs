//! Clones a volume into another pool, or under another key.
//!
//! A native snapshot is read through a scratch clone in its own pool, whose ID is derived from the
//! new volume's. The scratch clone is deleted before the new volume appears. If a copy is
//! interrupted and never repeated, a periodic sweep deletes its scratch clone.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::{Arc, Mutex};

use api::ids::{PoolId, VolumeId};
use hostd_state::Fault;
use tracing::{info, warn};
use uuid::Uuid;
use vmm::disk::qcow2::Format;

use super::HostVolumes;
use super::block_pool::BlockPool;
use super::device_layers::{create_written, device_layers, open_chain};
use super::keys::CopyKeys;
use super::pool::{Pool, Wait};
use crate::allocation::AllocationScan;
use crate::convert::{Converter, Job};
use crate::driver::{self, Access, Object, PoolDriver};
use crate::error::StorageError;
use crate::images::capture::{copy_base, copy_raw};
use crate::writer::read_layers;
use crate::{CopyPlan, Progress, locked};

/// The version field of a UUID. No UUID has version 15 (RFC 9562 §4.2), so its ID alone tells a
/// scratch clone from a volume that the replicated state has forgotten, which must be kept.
const SCRATCH_VERSION: u128 = 0xf << 76;

/// The ID of the scratch clone from which the volume `copy` is filled.
fn scratch_id(copy: VolumeId) -> VolumeId {
    VolumeId(Uuid::from_u128(copy.0.as_u128() | SCRATCH_VERSION))
}

pub(crate) fn is_scratch(id: VolumeId) -> bool {
    scratch_id(id) == id
}

impl HostVolumes {
    /// Whether a copy is in another pool than its source.
    pub(super) fn is_across(&self, plan: &CopyPlan) -> bool {
        let pool = |id| self.places.of_volume(self.places.volume_of(id));
        pool(plan.of) != pool(plan.volume)
    }

    pub(super) async fn copy_across(
        &self,
        plan: CopyPlan,
        keys: CopyKeys,
        progress: Progress,
    ) -> Result<(), Fault> {
        let (source, volume) = (self.pool_of(plan.of)?, plan.volume);
        let scratch = match &source {
            Pool::Devices(pool) if !plan.is_head && device_layers(&*pool.driver).is_none() => {
                Some(Arc::clone(pool))
            }
            Pool::Devices(_) | Pool::Folder(_) => None,
        };
        let is_across = self.is_across(&plan);
        let copied = self.fill_across(source, scratch.clone(), plan, keys, progress);
        let copied = copied.await;
        if let Some(pool) = scratch.filter(|_| copied.is_err()) {
            let object = Object::Volume(scratch_id(volume));
            pool.run_job(object, move |driver| {
                delete_scratch_of(driver, volume, is_across)
            })
            .await?;
        }
        copied
    }

    /// Removes the scratch clones that abandoned copies have left in their source pool. `copies` is
    /// awaited after the pool has been listed, and must then yield every volume that is being
    /// created as a copy on any host.
    pub async fn remove_orphaned_scratch(
        &self,
        pool: PoolId,
        copies: impl Future<Output = Result<Vec<VolumeId>, Fault>> + Send,
    ) -> Result<(), Fault> {
        let Some(devices) = self.block(Some(pool))? else {
            return Ok(());
        };
        let mut found = BTreeSet::new();
        for object in devices.call_pool(|driver| driver.list_all()).await? {
            if let Object::Volume(id) = object
                && is_scratch(id)
            {
                found.insert(id);
            }
        }
        if found.is_empty() {
            return Ok(());
        }
        // A copy is committed before its scratch clone is created, so the copies that are read
        // after the listing include every one that still needs a listed clone.
        for copy in copies.await? {
            found.remove(&scratch_id(copy));
        }
        for id in found {
            // An older version's pool recovery adopts a scratch clone as a volume.
            if self.places.of_volume(id).is_some() {
                continue;
            }
            let object = Object::Volume(id);
            let deleted = devices.run_job(object, move |driver| driver.delete(object));
            match deleted.await {
                Ok(()) => info!(%pool, %id, "removed the scratch clone of an abandoned copy"),
                Err(fault) => {
                    warn!(%pool, %id, cause = fault.cause, "could not remove a scratch clone");
                }
            }
        }
        Ok(())
    }

    async fn fill_across(
        &self,
        source: Pool,
        scratch: Option<Arc<BlockPool>>,
        plan: CopyPlan,
        keys: CopyKeys,
        progress: Progress,
    ) -> Result<(), Fault> {
        let (volume, size_bytes) = (plan.volume, plan.size_bytes);
        let (target, converter) = (self.pool_of(volume)?, self.own.converter.clone());
        let is_across = self.is_across(&plan);
        let scan = match &source {
            Pool::Folder(_) => None,
            Pool::Devices(pool) => Some(AllocationScan {
                driver: pool.driver.clone(),
                volume: scratch.as_ref().map_or(plan.of, |_| scratch_id(volume)),
                // The open layers lock the source.
                is_unchanged: Box::new(|| true),
            }),
        };
        let layers = Mutex::new(open_layers(source, plan, progress.clone()).await?);
        let created = target.call(volume, Wait::Indefinitely, move |driver| {
            let take_layers = || std::mem::take(&mut *locked(&layers));
            let delete_scratch = || {
                let scratch = scratch.as_ref();
                scratch.map_or(Ok(()), |pool| {
                    delete_scratch_of(&*pool.driver, volume, is_across)
                })
            };
            let mut check = || crate::progress::report(&progress, 0);
            let scanned = scan.as_ref().map(|it| it.run(&mut check));
            let ranges = scanned.transpose()?.flatten();
            if ranges.is_some() || keys.differ() || device_layers(driver).is_some() {
                return create_written(
                    driver,
                    volume,
                    size_bytes,
                    keys.target.clone(),
                    &|writer| {
                        let key = keys.source.clone();
                        let mut disk = read_layers(take_layers(), size_bytes, &converter, key)?;
                        ranges.iter().for_each(|it| disk.set_allocated(it));
                        writer.copy(&mut disk, &|percent| {
                            crate::progress::report(&progress, percent)
                        })?;
                        drop(disk);
                        delete_scratch()
                    },
                );
            }
            let fill = |file: &File| -> driver::Result<()> {
                flatten(take_layers(), file, size_bytes, &*converter, &progress)?;
                delete_scratch()
            };
            driver.create(volume, size_bytes, Some(&fill))
        });
        created.await
    }
}

/// Deletes the scratch clone of `copy` from the source pool.
fn delete_scratch_of(
    source: &dyn PoolDriver,
    copy: VolumeId,
    is_across: bool,
) -> driver::Result<()> {
    source.delete(Object::Volume(scratch_id(copy)))?;
    if !is_across {
        return Ok(());
    }
    // An older version may have begun the copy, with a scratch clone under the copy's own ID.
    source.delete(Object::Volume(copy))
}

/// Writes layers, listed from the top down, to a raw volume that reads as zeroes, and closes them.
fn flatten(
    layers: Vec<(File, Format)>,
    file: &File,
    size_bytes: u64,
    converter: &dyn Converter,
    progress: &Progress,
) -> driver::Result<()> {
    // The lowest layer comes first, and only that one can be raw.
    for (layer, format) in layers.iter().rev() {
        match format {
            Format::Raw if layers.len() > 1 => copy_base(layer, file, size_bytes, progress)?,
            Format::Raw => copy_raw(layer, file, size_bytes, progress)?,
            Format::Qcow2 => {
                let job = Job::Merge {
                    packed: false,
                    size_bytes,
                };
                let merged = converter.run(job, layer, Some(file), Some(progress));
                merged.map_err(StorageError::Convert)?;
            }
        }
    }
    Ok(())
}

/// Opens what the plan copies, from the top layer down. The plan has stored IDs.
pub(super) async fn open_layers(
    source: Pool,
    plan: CopyPlan,
    progress: Progress,
) -> Result<Vec<(File, Format)>, Fault> {
    let pool = match source {
        Pool::Folder(store) => return store.work(move |files| files.layers(&plan)).await,
        Pool::Devices(pool) => pool,
    };
    if (pool.driver.chains()).is_some_and(|it| plan.is_head || it.device_layers().is_some()) {
        let opened = pool.call(Object::Volume(plan.of), move |driver| {
            open_chain(driver, plan.of, &plan.files, plan.linked, plan.is_head)
        });
        return opened.await;
    }
    let volume = if plan.is_head {
        plan.of
    } else {
        scratch_id(plan.volume)
    };
    let device = pool.run_job(Object::Volume(volume), move |driver| {
        if !plan.is_head {
            driver.clone_volume(&CopyPlan { volume, ..plan }, &progress)?;
        }
        driver.attach(volume, Access::ReadOnly)
    });
    Ok(vec![(device.await?, Format::Raw)])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::future::ready;

    use api::FaultCode;
    use api::ids::{HostId, VmId};
    use api::units::Percent;
    use tempfile::TempDir;

    use super::*;
    use crate::file::overlays::tests::{SIZE, open};
    use crate::file::shared::Place;
    use crate::file::shared::tests::mounted;
    use crate::pools::Places;

    struct Placed(BTreeMap<VolumeId, PoolId>);

    impl Places for Placed {
        fn of_volume(&self, volume: VolumeId) -> Option<PoolId> {
            self.0.get(&volume).copied()
        }
        fn of_vm(&self, _: VmId) -> Option<PoolId> {
            None
        }
        fn is_here(&self, _: VmId) -> bool {
            true
        }
    }

    /// A host with a block pool that holds the volume `of`. Copies go to local storage.
    struct Fixture {
        host: HostVolumes,
        pool: PoolId,
        driver: Arc<dyn PoolDriver>,
        of: VolumeId,
        _folders: [TempDir; 2],
    }

    impl Fixture {
        fn new() -> Self {
            let [data, devices] = [(); 2].map(|()| tempfile::tempdir().unwrap());
            let (pool, of) = (PoolId::mint(), VolumeId::mint());
            let place = Place {
                data: data.path().to_owned(),
                host: HostId::mint(),
            };
            let places = Arc::new(Placed(BTreeMap::from([(of, pool)])));
            let host = HostVolumes::new(open(data.path()), place, places);
            let driver: Arc<dyn PoolDriver> = Arc::new(open(devices.path()));
            driver.create(of, SIZE, None).unwrap();
            let block = BlockPool::healthy(driver.clone(), mounted(data.path()));
            locked(&host.blocks).insert(pool, Arc::new(block));
            Self {
                host,
                pool,
                driver,
                of,
                _folders: [data, devices],
            }
        }

        fn plan(&self, volume: VolumeId) -> CopyPlan {
            CopyPlan {
                volume,
                size_bytes: SIZE,
                of: self.of,
                files: vec![0],
                linked: None,
                is_head: false,
            }
        }

        /// Begins a copy of a snapshot, and stops before anything is written to its target.
        async fn interrupt_copy(&self) -> VolumeId {
            let (source, copy) = (self.host.pool_of(self.of).unwrap(), VolumeId::mint());
            let layers = open_layers(source, self.plan(copy), Progress::new(Percent(0)));
            layers.await.unwrap();
            copy
        }

        async fn sweep(&self, copies: Result<Vec<VolumeId>, Fault>) -> Result<(), Fault> {
            let swept = self.host.remove_orphaned_scratch(self.pool, ready(copies));
            swept.await
        }

        fn stored(&self) -> BTreeSet<Object> {
            self.driver.list().unwrap().into_iter().collect()
        }
    }

    #[tokio::test]
    async fn a_sweep_removes_only_the_scratch_clones_of_abandoned_copies() {
        let it = Fixture::new();
        let forgotten = VolumeId::mint();
        it.driver.create(forgotten, SIZE, None).unwrap();
        let running = it.interrupt_copy().await;
        let kept = it.stored();
        assert_eq!(kept.len(), 3);
        it.interrupt_copy().await;

        let no_quorum = hostd_sys::fault(FaultCode::PoolAway, "no quorum", "wait");
        it.sweep(Err(no_quorum)).await.unwrap_err();
        assert_eq!(it.stored().len(), 4);
        it.sweep(Ok(vec![running])).await.unwrap();
        assert_eq!(it.stored(), kept);
    }

    #[tokio::test]
    async fn a_repeated_copy_removes_the_scratch_clones_of_this_and_older_versions() {
        let it = Fixture::new();
        let copy = it.interrupt_copy().await;
        it.driver.create(copy, SIZE, None).unwrap();
        let copied = it.host.copy(it.plan(copy), Progress::new(Percent(0)));
        copied.await.unwrap();
        assert_eq!(it.stored(), BTreeSet::from([Object::Volume(it.of)]));
    }
}
