//! Creates volumes from images and from other volumes.
//!
//! If source and target have the same key or none, the pool copies the stored bytes in its own way.
//! Otherwise the data passes through the daemon, so that the converter never needs a key.

use std::fs::File;

use api::folders::VolumeKind;
use hostd_state::Fault;
use hostd_state::records::encryption::KeyOwner;

use super::HostVolumes;
use super::device_layers::{create_written, device_layers};
use super::keys::CopyKeys;
use super::pool::Wait;
use crate::driver::DriverError;
use crate::images::fill::{stream_image, write_image};
use crate::{CopyPlan, Progress, VolumePlan};

impl HostVolumes {
    /// Durably creates a volume. Idempotent.
    pub async fn create(&self, mut plan: VolumePlan, progress: Progress) -> Result<(), Fault> {
        let keys = match plan.from {
            Some(from) => self.copy_keys(KeyOwner::Image(from.image), plan.volume)?,
            None => CopyKeys::default(),
        };
        let copied = plan.from.filter(|from| from.linked.is_none());
        if keys.differ() && copied.is_none() {
            let feature = "a linked clone with another key than its image";
            return Err(DriverError::Unsupported(feature).into());
        }
        if plan.kind == VolumeKind::Folder && self.label(KeyOwner::Volume(plan.volume))?.is_some() {
            return Err(DriverError::Unsupported("encrypted folders").into());
        }
        self.prepare_label(plan.volume).await?;
        let (pool, own) = (self.pool_of(plan.volume)?, self.own.clone());
        plan.volume = self.stored(plan.volume);
        let (stored, size) = (plan.volume, plan.size_bytes);
        let created = pool.call(stored, Wait::Indefinitely, move |driver| {
            if let Some(from) = copied
                && (keys.differ() || device_layers(driver).is_some())
            {
                return create_written(driver, stored, size, keys.target.clone(), &|writer| {
                    stream_image(&own, from, keys.source.clone(), writer, size, &progress)
                });
            }
            let fill = |device: &File| match plan.from {
                Some(from) => write_image(&own, from, device, size, &progress),
                None => Ok(()),
            };
            driver.provision(&plan, &fill, &progress)
        });
        created.await?;
        self.check_imported_lun(self.places.volume_of(stored)).await
    }

    /// Durably creates a volume that is a full copy of another. Idempotent.
    pub async fn copy(&self, mut plan: CopyPlan, progress: Progress) -> Result<(), Fault> {
        let source = self.placement(plan.of);
        let keys = self.copy_keys(KeyOwner::Volume(plan.of), plan.volume)?;
        self.confirm(source).await?;
        self.check_layers(plan.of).await?;
        self.prepare_label(plan.volume).await?;
        (plan.of, plan.volume) = (source.stored, self.stored(plan.volume));
        if keys.differ() || self.is_across(&plan) {
            return self.copy_across(plan, keys, progress).await;
        }
        let (stored, pool) = (plan.volume, self.pool_of(plan.volume)?);
        pool.call(stored, Wait::Indefinitely, move |it| {
            it.clone_volume(&plan, &progress)
        })
        .await
    }
}
