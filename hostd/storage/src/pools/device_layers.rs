//! Volumes whose layers are qcow2 images on block devices that grow: filling, reading and extending.
//!
//! [`DeviceLayers`] describes what such a pool provides.

use std::fs::File;
use std::sync::Arc;
use std::time::Instant;

use api::ids::{ImageId, PoolId, VolumeId};
use hostd_state::Fault;
use hostd_state::records::encryption::KeyOwner;
use tracing::info;
use vmm::crypt::Key;
use vmm::disk::qcow2::Format;
use vmm::disk::watermarks::DeviceUse;

use super::HostVolumes;
use super::block_pool::BlockPool;
use super::pool::Wait;
use super::write_rates::length_ahead;
use crate::attachment::empty_base;
use crate::driver::{self, Access, DeviceLayers, PoolDriver};
use crate::writer::{VolumeWriter, next_length};
use crate::{Overlay, locked};

/// A disk of a VM, and a pool in which the VM's process may write to one of its layers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GrowingDisk {
    /// The volume's pool, or the destination of its move.
    pub pool: PoolId,
    /// The volume.
    pub volume: VolumeId,
    /// The size that the guest sees.
    pub size_bytes: u64,
}

pub(super) fn device_layers(driver: &dyn PoolDriver) -> Option<&dyn DeviceLayers> {
    driver.chains()?.device_layers()
}

fn required(driver: &dyn PoolDriver) -> driver::Result<&dyn DeviceLayers> {
    driver::required(device_layers(driver), "layers on block devices")
}

/// Creates a volume with the contents that `fill` writes.
pub(super) fn create_filled(
    layers: &dyn DeviceLayers,
    volume: VolumeId,
    size_bytes: u64,
    key: Option<Key>,
    fill: &dyn Fn(&mut VolumeWriter<'_>) -> driver::Result<()>,
) -> driver::Result<()> {
    let step = next_length(layers, size_bytes, 0);
    layers.create_image(volume, size_bytes, &|file, extend| {
        let mut writer = VolumeWriter::filling(file, extend, step, key.clone())?;
        fill(&mut writer)?;
        Ok(writer.finish()?)
    })
}

/// Like [`create_filled`], in any kind of pool.
pub(super) fn create_written(
    driver: &dyn PoolDriver,
    volume: VolumeId,
    size_bytes: u64,
    key: Option<Key>,
    fill: &dyn Fn(&mut VolumeWriter<'_>) -> driver::Result<()>,
) -> driver::Result<()> {
    if let Some(layers) = device_layers(driver) {
        return create_filled(layers, volume, size_bytes, key, fill);
    }
    let raw = |file: &File| fill(&mut VolumeWriter::raw(file.try_clone()?, key.clone()));
    driver.create(volume, size_bytes, Some(&raw))
}

/// Opens a chain for reading, from the top down, with its base. Only a head is locked: a running VM
/// keeps the lock of a layer that it no longer writes to.
pub(super) fn open_chain(
    driver: &dyn PoolDriver,
    volume: VolumeId,
    chain: &[u32],
    linked: Option<ImageId>,
    is_head: bool,
) -> driver::Result<Vec<(File, Format)>> {
    let chains = driver::required(driver.chains(), "qcow2 overlays")?;
    let mut files = Vec::new();
    for (depth, &number) in chain.iter().enumerate() {
        // In a pool of files, layer 0 may be raw.
        if chains.device_layers().is_none() {
            let missing = std::io::Error::from(std::io::ErrorKind::NotFound);
            files.push(chains.inspect_layer(volume, number)?.ok_or(missing)?);
            continue;
        }
        let file = match (is_head && depth == 0, number) {
            (true, 0) => driver.attach(volume, Access::ReadOnly),
            (true, _) => chains.attach_layer(crate::Overlay { volume, number }, true),
            (false, _) => required(driver)?.attach_frozen(volume, number),
        };
        files.push((file?, Format::Qcow2));
    }
    let base = match linked {
        Some(image) => chains.attach_base(volume, image)?,
        None if chains.device_layers().is_none() => return Ok(files),
        None => empty_base()?,
    };
    files.push((base, Format::Raw));
    Ok(files)
}

impl HostVolumes {
    /// The pool with this ID, if it has [`DeviceLayers`].
    pub(super) fn layered_pool(&self, pool: Option<PoolId>) -> Option<Arc<BlockPool>> {
        let pool = self.block(pool).ok()??;
        device_layers(&*pool.driver).is_some().then_some(pool)
    }

    /// Whether the volume's pool has [`DeviceLayers`], so that layer 0 is a qcow2 image and every
    /// attachment ends in a base. Does not block.
    pub fn has_device_layers(&self, volume: VolumeId) -> bool {
        self.layered_pool(self.places.of_volume(volume)).is_some()
    }

    /// Extends layer `into` before a running VM merges `overlay` into it.
    pub async fn prepare_merge(&self, overlay: Overlay, into: u32) -> Result<(), Fault> {
        let overlay = self.stored_overlay(overlay);
        self.with_layers(overlay.volume, move |it| it.prepare_merge(overlay, into))
            .await
    }

    /// See [`DeviceLayers::refresh_layers`]. Does nothing in other pools.
    pub async fn refresh_layers(&self, volume: VolumeId) -> Result<(), Fault> {
        let volume = self.stored(volume);
        self.with_layers(volume, move |it| it.refresh_layers(volume))
            .await
    }

    /// See [`DeviceLayers::record_volume`]. Does nothing in other pools.
    pub async fn record_volume(&self, volume: VolumeId) -> Result<(), Fault> {
        let volume = self.stored(volume);
        self.with_layers(volume, move |it| it.record_volume(volume))
            .await
    }

    /// Runs a call for a volume whose pool has [`DeviceLayers`], without waiting for the volume's
    /// other calls. Does nothing in other pools.
    async fn with_layers(
        &self,
        volume: VolumeId,
        call: impl FnOnce(&dyn DeviceLayers) -> driver::Result<()> + Send + 'static,
    ) -> Result<(), Fault> {
        match self.layered_pool(self.places.of_volume(self.places.volume_of(volume))) {
            Some(pool) => pool.call_pool(move |it| call(required(it)?)).await,
            None => Ok(()),
        }
    }

    /// Opens and locks an empty volume that no VM has written to, in any kind of pool.
    ///
    /// # Errors
    /// The pool is unavailable, or a process has the volume open.
    pub async fn open_writer(&self, volume: VolumeId) -> Result<VolumeWriter<'static>, Fault> {
        let placement = self.placement(volume);
        let (stored, key) = (placement.stored, self.key(KeyOwner::Volume(volume))?);
        let layered = self.layered_pool(self.places.of_volume(volume));
        let extender = layered.map(|pool| pool.driver.clone());
        let pool = self.pool_of(volume)?;
        let opened = pool.call(stored, Wait::Briefly, move |it| {
            let file = it.attach(stored, Access::Exclusive)?;
            let Some(extender) = extender else {
                return Ok(VolumeWriter::raw(file, key));
            };
            let grow = move |size: u64, length: u64| -> driver::Result<()> {
                let layers = required(&*extender)?;
                let wanted = next_length(layers, size, length);
                layers.extend_layer(stored, 0, wanted).map(drop)
            };
            VolumeWriter::image(file, Box::new(grow), key)
        });
        let writer = opened.await?;
        self.confirm(placement).await?;
        Ok(writer)
    }

    /// Extends a device whose image is near its end, and returns whether it did. A VM process names
    /// the device, so only layers of its own `disks` are considered.
    pub async fn extend_layer(
        &self,
        disks: &[GrowingDisk],
        used: DeviceUse,
    ) -> Result<bool, Fault> {
        let find = |disk: &GrowingDisk| {
            let pool = self.layered_pool(Some(disk.pool))?;
            let layers = device_layers(&*pool.driver)?;
            let (volume, number, length) = layers.layer_at(used.device)?;
            let owner = self.places.volume_of(volume);
            let disk = disks
                .iter()
                .find(|it| it.volume == owner && it.pool == disk.pool)?;
            let used = used.used_bytes.min(length);
            let lead =
                locked(&self.write_rates).lead((disk.pool, volume, number), used, Instant::now());
            let status = self
                .places
                .query(|state| state.pool(disk.pool)?.status.clone());
            let free = status.map_or(0, |it| it.total_bytes.saturating_sub(it.used_bytes));
            // Layers never shrink, so a burst must not take the space that other guests need.
            let lead = lead.min(free / 16);
            let step = |used, length| layers.wanted_length(disk.size_bytes, used, length);
            let wanted = length_ahead(&step, disk.size_bytes, (used, length), lead);
            Some((Arc::clone(&pool), volume, number, wanted))
        };
        let Some((pool, volume, number, Some(wanted))) = disks.iter().find_map(find) else {
            return Ok(false);
        };
        let extended = pool.call_pool(move |it| required(it)?.extend_layer(volume, number, wanted));
        let length = extended.await?;
        info!(%volume, number, length, used = used.used_bytes, "extended a layer");
        Ok(true)
    }
}
