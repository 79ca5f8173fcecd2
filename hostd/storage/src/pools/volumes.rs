//! Lists, grows and opens volumes, each through the driver of its pool.

use std::fs::File;
use std::path::PathBuf;

use api::ids::{ImageId, PoolId, VolumeId};
use api::volumes::VolumePhase;
use hostd_state::Fault;
use hostd_state::records::encryption::KeyOwner;
use hostd_state::records::volumes::VolumeRecord;
use vmm::crypt::Key;

use super::block_pool::BlockPool;
use super::layout::Purpose;
use super::pool::{Pool, Wait};
use super::{HostVolumes, survey};
use crate::allocation::AllocationScan;
use crate::attachment::empty_base;
use crate::driver::{Access, DriverError, Object};
use crate::{Attachment, DiskLayers, Overlay, Stored, locked};

impl HostVolumes {
    /// The complete volumes in local storage.
    pub async fn list(&self) -> Result<Vec<Stored<VolumeId>>, Fault> {
        let alternates = self.alternates();
        let found = self.work_in(None, |it| it.find_volumes(&|_| true)).await?;
        self.current_volumes(found, &alternates)
    }

    /// The complete volumes in a pool. Only this host's unseen volumes are certain to have a size.
    pub async fn list_pool(&self, pool: PoolId) -> Result<Vec<Stored<VolumeId>>, Fault> {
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

    /// Lists this host's volumes in a block pool, by their stored IDs. The last listing serves
    /// while it has all of them, and none awaits a check.
    async fn list_block(
        &self,
        id: PoolId,
        pool: &BlockPool,
    ) -> Result<Vec<Stored<VolumeId>>, Fault> {
        pool.check_health()?;
        let expected = self
            .places
            .query(|state| {
                let here = state
                    .volumes()
                    .filter(|it| it.pool == Some(id) && it.host == self.place.host);
                Some(
                    here.map(|it| (state.stored_id(it.id), it.phase, it.size))
                        .collect::<Vec<_>>(),
                )
            })
            .unwrap_or_default();
        let awaits_check = self.places.query(|state| {
            let mut here = state.volumes().filter(|it| it.host == self.place.host);
            Some(here.any(|it| it.pool == Some(id) && it.is_unseen()))
        });
        let mut objects = locked(&pool.listing).clone();
        if awaits_check == Some(true)
            || expected
                .iter()
                .any(|it| it.1 == VolumePhase::Ready && !objects.contains(&Object::Volume(it.0)))
        {
            objects = pool.list().await?;
        }
        let found = expected
            .into_iter()
            .filter(|it| objects.contains(&Object::Volume(it.0)));
        Ok(found
            .map(|(id, _, size)| Stored {
                id,
                size_bytes: size.bytes().unwrap_or(u64::MAX),
            })
            .collect())
    }

    /// Whether a pool has a complete volume with this stored ID. An iSCSI pool cannot tell.
    pub async fn has_copy(&self, pool: Option<PoolId>, stored: VolumeId) -> Result<bool, Fault> {
        let listed = self.pool(pool)?.call(stored, Wait::Briefly, |it| it.list());
        Ok(self.keeps_labels(pool) && listed.await?.contains(&Object::Volume(stored)))
    }

    /// Durably grows a volume, which may be open, to at least this size. The new range reads as
    /// zeroes. A linked clone gets its size from its VM's process.
    pub async fn grow(&self, volume: VolumeId, size_bytes: u64) -> Result<(), Fault> {
        let volume = self.stored(volume);
        let pool = self.pool_of(volume)?;
        pool.call(volume, Wait::Moderately, move |it| {
            it.grow(volume, size_bytes)
        })
        .await
    }

    /// Opens and locks all layers of a disk, in any kind of pool.
    pub async fn attach_disk(
        &self,
        disk: DiskLayers<'_>,
        read_only: bool,
    ) -> Result<Attachment, Fault> {
        let placement = self.placement(disk.volume);
        self.check_layout(disk.volume, Purpose::Use).await?;
        let volume = disk.volume;
        // The key comes first, because opening a volume may fence other hosts.
        let key = self.key(KeyOwner::Volume(volume))?;
        let layer = |number: u32, read_only: bool| async move {
            let overlay = Overlay { volume, number };
            match number {
                0 => self.open(volume, read_only).await,
                _ => self.open_overlay(overlay, read_only).await,
            }
        };
        let (head, below) = disk.chain.split_first().unwrap_or((&0, &[]));
        let (head, mut backing) = (layer(*head, read_only).await?, Vec::new());
        for number in below {
            backing.push(layer(*number, true).await?);
        }
        if let Some(image) = disk.linked {
            backing.push(self.open_base_of(volume, image).await?);
        } else if self.has_device_layers(volume) {
            backing.push(empty_base().map_err(DriverError::from)?);
        }
        self.confirm(placement).await?;
        Ok(Attachment { head, backing, key })
    }

    /// Opens a volume's first layer, and locks it for one writer or many readers. The lock lasts
    /// until every copy of the descriptor is closed.
    pub async fn open(&self, volume: VolumeId, read_only: bool) -> Result<File, Fault> {
        let volume = self.stored(volume);
        let access = if read_only {
            Access::ReadOnly
        } else {
            Access::Exclusive
        };
        let pool = self.pool_of(volume)?;
        pool.call(volume, Wait::Briefly, move |it| it.attach(volume, access))
            .await
    }

    /// Opens and locks the base image of a linked clone.
    pub async fn open_base_of(&self, volume: VolumeId, image: ImageId) -> Result<File, Fault> {
        let volume = self.stored(volume);
        let pool = self.pool_of(volume)?;
        pool.call_chains(volume, Wait::Briefly, move |it| {
            it.attach_base(volume, image)
        })
        .await
    }

    /// Durably removes a base image from local storage, after its last linked clone. Idempotent.
    pub async fn remove_base(&self, image: ImageId) -> Result<(), Fault> {
        self.work_in(None, move |it| it.bases.remove(image)).await
    }

    /// Mounts a folder volume for any number of VMs. It stays mounted until it is removed.
    pub async fn folder(&self, volume: VolumeId) -> Result<PathBuf, Fault> {
        self.mounts.check_folder_support()?;
        let store = self.store(self.places.of_volume(volume))?;
        store.ask(move |it| Ok(it.mount_folder(volume)?)).await
    }

    /// The data key of an object. Only `Ok(None)` means that it is not encrypted. Does not block.
    pub fn key(&self, owner: KeyOwner) -> Result<Option<Key>, Fault> {
        self.label(owner)?
            .map(|it| self.keyring.open(&it))
            .transpose()
    }

    /// Prepares a scan of a volume, if it is in a block pool and is not being moved.
    pub fn allocation_scan(&self, volume: VolumeId) -> Option<AllocationScan> {
        self.scan_of(volume, |it| it.pool.filter(|_| it.moving.is_none()))
    }

    /// Prepares a scan of a block volume that is being moved or migrated.
    pub fn source_scan(&self, volume: VolumeId) -> Option<AllocationScan> {
        self.scan_of(volume, |it| it.pool)
    }

    /// Prepares a scan of the volume in the block pool that `pool` selects from its record.
    pub(super) fn scan_of(
        &self,
        volume: VolumeId,
        pool: impl Fn(&VolumeRecord) -> Option<PoolId>,
    ) -> Option<AllocationScan> {
        let places = self.places.clone();
        let volume = places.volume_of(volume);
        let (pool, stored, revision) = places.query(|state| {
            let record = state.volume(volume)?;
            Some((pool(record)?, state.stored_id(volume), record.revision))
        })?;
        Some(AllocationScan {
            driver: self.block(Some(pool)).ok()??.driver.clone(),
            volume: stored,
            is_unchanged: Box::new(move || {
                places.query(|state| Some(state.volume(volume)?.revision)) == Some(revision)
            }),
        })
    }
}
