//! Clones a volume into another pool.
//!
//! A native snapshot is read through a scratch clone in its own pool, which has the ID of the new
//! volume. The scratch clone is deleted before the new volume appears, so an interrupted copy is
//! repeated and leaves nothing behind.

use std::fs::File;
use std::sync::{Arc, Mutex};

use api::units::Percent;
use hostd_state::Fault;
use vmm::disk::qcow2::Format;

use super::HostVolumes;
use super::block_pool::BlockPool;
use super::device_layers::{create_filled, device_layers, open_chain};
use super::pool::{Pool, Wait};
use crate::convert::{Converter, Job};
use crate::driver::{self, Access, Object};
use crate::error::StorageError;
use crate::images::capture::{copy_base, copy_raw};
use crate::writer::read_layers;
use crate::{CopyPlan, Progress, locked};

impl HostVolumes {
    pub(super) async fn copy_across(
        &self,
        plan: CopyPlan,
        progress: Progress,
    ) -> Result<(), Fault> {
        let (source, object) = (self.pool_of(plan.of)?, Object::Volume(plan.volume));
        let scratch = match &source {
            Pool::Devices(pool) if !plan.is_head && device_layers(&*pool.driver).is_none() => {
                Some(Arc::clone(pool))
            }
            Pool::Devices(_) | Pool::Folder(_) => None,
        };
        let copied = self.fill_across(source, scratch.clone(), plan, progress);
        let copied = copied.await;
        if let Some(pool) = scratch.filter(|_| copied.is_err()) {
            pool.work(object, move |driver| driver.delete(object))
                .await?;
        }
        copied
    }

    async fn fill_across(
        &self,
        source: Pool,
        scratch: Option<Arc<BlockPool>>,
        plan: CopyPlan,
        progress: Progress,
    ) -> Result<(), Fault> {
        let (volume, size_bytes) = (plan.volume, plan.size_bytes);
        let (target, converter) = (self.pool_of(volume)?, self.own.converter.clone());
        let layers = Mutex::new(open_layers(source, plan, progress.clone()).await?);
        let created = target.call(volume, Wait::Indefinitely, move |driver| {
            let take_layers = || std::mem::take(&mut *locked(&layers));
            let delete_scratch = || {
                let scratch = scratch.as_ref();
                scratch.map_or(Ok(()), |pool| pool.driver.delete(Object::Volume(volume)))
            };
            if let Some(target) = device_layers(driver) {
                return create_filled(target, volume, size_bytes, &|writer| {
                    let mut disk = read_layers(take_layers(), size_bytes, &converter)?;
                    writer.copy(&mut disk, &|percent| {
                        progress.send_replace(Percent(percent as u8));
                        Ok(())
                    })?;
                    drop(disk);
                    delete_scratch()
                });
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
                let merged = converter.run(job, layer, Some(file), None);
                merged.map_err(StorageError::Convert)?;
            }
        }
    }
    Ok(())
}

/// Opens what the plan copies, from the top layer down.
async fn open_layers(
    source: Pool,
    plan: CopyPlan,
    progress: Progress,
) -> Result<Vec<(File, Format)>, Fault> {
    let pool = match source {
        Pool::Folder(store) => return store.work(move |files| files.layers(&plan)).await,
        Pool::Devices(pool) => pool,
    };
    if device_layers(&*pool.driver).is_some() {
        let opened = pool.ask(Object::Volume(plan.of), move |driver| {
            open_chain(driver, plan.of, &plan.files, plan.linked, plan.is_head)
        });
        return opened.await;
    }
    let volume = if plan.is_head { plan.of } else { plan.volume };
    let device = pool.work(Object::Volume(volume), move |driver| {
        if !plan.is_head {
            driver.clone_volume(&plan, &progress)?;
        }
        driver.attach(volume, Access::ReadOnly)
    });
    Ok(vec![(device.await?, Format::Raw)])
}
