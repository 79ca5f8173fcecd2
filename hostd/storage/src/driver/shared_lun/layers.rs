//! Chains of qcow2 layers on logical volumes.

use std::fs::File;

use api::ids::{ImageId, VolumeId};
use vmm::disk::qcow2::{self, Below, Format};

use super::group::View;
use super::volumes::new_layer;
use super::{Driver, image, names, sizes};
use crate::Overlay;
use crate::convert::{ConvertError, Job};
use crate::driver::{Chains, DeviceLayers, DriverError, FillImage, MIB, Object, Result, length};
use crate::error::StorageError;

fn name_of(overlay: Overlay) -> String {
    names::layer(overlay.volume, overlay.number)
}

impl Driver {
    /// The current metadata, in which `name` is complete.
    pub(super) fn view_with(&self, name: &str) -> Result<View> {
        let view = self.view()?;
        if !view.group.lv(name)?.is_complete() {
            let cause = format!("logical volume `{name}` is unfinished");
            return Err(DriverError::Unusable(cause));
        }
        Ok(view)
    }

    /// The options that bring a volume's tags up to date. Only the volume's host changes them,
    /// because another host's copy of the state may be older than they are.
    pub(super) fn label_changes(&self, view: &View, volume: VolumeId) -> Vec<String> {
        let lv = view.group.lvs.get(&names::layer(volume, 0));
        let Some((lv, label)) = lv.zip(self.cluster.volume(volume)) else {
            return Vec::new();
        };
        let mut changes = names::relabel(lv, &label);
        if self.owner.has_contents(volume) {
            changes.extend(names::retag(&lv.tags, &[names::INCOMPLETE], &[]));
        }
        let exists = |number: &u32| view.group.has_complete(&names::layer(volume, *number));
        // A LUN that was restored has layers of which only its tags know.
        let tagged = names::value(&lv.tags, names::CHAIN).unwrap_or_default();
        let mut tagged = tagged.split('.').filter_map(|it| it.parse::<u32>().ok());
        let is_due = !changes.is_empty()
            && tagged.all(|it| !exists(&it) || self.cluster.knows_layer(volume, it))
            && label.chain.iter().all(exists)
            && self.owner.owns(Object::Volume(volume));
        if is_due { changes } else { Vec::new() }
    }

    /// Call it within [`Self::change`].
    pub(super) fn record(&self, view: &View, volume: VolumeId) -> Result<()> {
        let changes = self.label_changes(view, volume);
        self.retag(view, &names::layer(volume, 0), &changes)
    }

    /// Precedes writing to a volume, because a recovery would discard a head that the tags lack.
    pub(super) fn prepare_writing(&self, volume: VolumeId) -> Result<()> {
        self.check_owner(Object::Volume(volume))?;
        let changes = self.label_changes(&self.view()?, volume);
        if changes.iter().any(|it| it.contains(names::CHAIN)) {
            self.change(&mut |view| self.record(view, volume))?;
        }
        // Nothing was recorded if the ownership lapsed meanwhile.
        self.check_owner(Object::Volume(volume))
    }

    /// Makes an overlay that nobody has open name the layer that is below it since a merge. Only
    /// other programs read that name, so a failure is no reason to stop.
    fn correct_header(&self, view: &View, overlay: Overlay) {
        let (volume, name) = (overlay.volume, name_of(overlay));
        let correct = || -> Result<()> {
            let chain = self.cluster.volume(volume).map(|it| it.chain);
            let chain = chain.unwrap_or_default();
            let Some(pair) = chain.windows(2).find(|it| it[0] == overlay.number) else {
                return Ok(());
            };
            if self.is_open(&name)? || !self.owner.owns(Object::Volume(volume)) {
                return Ok(());
            }
            let (device, below) = (
                self.lock(view, &name, false)?,
                names::layer(volume, pair[1]),
            );
            Ok(image::set_backing_name(&device, &below)?)
        };
        if let Err(error) = correct() {
            tracing::warn!(layer = name, %error, "could not update the name of a backing file");
        }
    }
}

/// The length at which `into` can take all of `top`, with `spare` bytes left.
fn merged_length(top: &File, into: &File, size_bytes: u64, spare: u64) -> Result<u64> {
    let sum = image::used_bytes(top)? + image::used_bytes(into)? + spare;
    Ok(sum.min(sizes::full_length(size_bytes)))
}

impl Chains for Driver {
    fn list_layers(&self) -> Result<Vec<Overlay>> {
        let view = self.view()?;
        let complete = view.group.lvs.iter().filter(|it| it.1.is_complete());
        let layers = complete.filter_map(|it| names::parse_layer(it.0));
        let overlays = layers.filter(|it| it.1 != 0);
        Ok(overlays
            .map(|(volume, number)| Overlay { volume, number })
            .collect())
    }

    fn inspect_layer(&self, volume: VolumeId, number: u32) -> Result<Option<(File, Format)>> {
        let (view, name) = (self.view()?, names::layer(volume, number));
        match view.group.has_complete(&name) {
            true => Ok(Some((self.open(&view, &name, true)?, Format::Qcow2))),
            false => Ok(None),
        }
    }

    fn create_layer(
        &self,
        overlay: Overlay,
        on: u32,
        size_bytes: u64,
        running: bool,
    ) -> Result<()> {
        let (name, below) = (name_of(overlay), names::layer(overlay.volume, on));
        let view = self.view_with(&below)?;
        if view.group.has_complete(&name) {
            return Ok(());
        }
        if !running {
            self.lock(&view, &below, false)?.sync_all()?;
        }
        self.build(&new_layer(name, size_bytes, Vec::new()), &|device| {
            let below = Below {
                name: &below,
                format: Format::Qcow2,
            };
            Ok(qcow2::create(device, size_bytes, Some(below))?)
        })
    }

    fn attach_layer(&self, overlay: Overlay, read_only: bool) -> Result<File> {
        if !read_only {
            self.prepare_writing(overlay.volume)?;
        }
        let name = name_of(overlay);
        let view = self.view_with(&name)?;
        self.correct_header(&view, overlay);
        self.lock(&view, &name, read_only)
    }

    fn attach_incoming(
        &self,
        volume: VolumeId,
        chain: &[u32],
        read_only: bool,
    ) -> Result<(File, Vec<File>)> {
        let (head, backing) = chain.split_first().unwrap_or((&0, &[]));
        let view = self.view_with(&names::layer(volume, *head))?;
        // Locks are local, so those of the source do not matter.
        let open = |number: u32, read_only: bool| {
            self.lock(&view, &names::layer(volume, number), read_only)
        };
        let backing = backing.iter().map(|number| open(*number, true));
        Ok((open(*head, read_only)?, backing.collect::<Result<_>>()?))
    }

    fn attach_base(&self, _volume: VolumeId, image: ImageId) -> Result<File> {
        let name = names::base(image);
        self.open(&self.view_with(&name)?, &name, true)
    }

    fn attach_merge_target(&self, volume: VolumeId, number: u32) -> Result<File> {
        self.prepare_writing(volume)?;
        let name = names::layer(volume, number);
        self.open(&self.view_with(&name)?, &name, false)
    }

    fn merge_layer(&self, overlay: Overlay, into: u32, size_bytes: u64) -> Result<()> {
        self.prepare_writing(overlay.volume)?;
        let name = names::layer(overlay.volume, into);
        let view = self.view_with(&name)?;
        let top = self.lock(&view, &name_of(overlay), false)?;
        let below = self.lock(&view, &name, false)?;
        // The estimate is too high if the layers overlap, so a full pool may still suffice.
        match self.extend(&name, merged_length(&top, &below, size_bytes, MIB)?, false) {
            Ok(_) | Err(DriverError::Full(_)) => {}
            Err(error) => return Err(error),
        }
        loop {
            let job = Job::Merge {
                packed: true,
                size_bytes,
            };
            let merged = self.converter.run(job, &top, Some(&below), None);
            below.sync_all()?;
            let before = length(&below)?;
            match (merged, sizes::wanted_length(size_bytes, before, before)) {
                (Ok(_), _) => return Ok(()),
                (Err(ConvertError::Full), Some(wanted)) => {
                    if let Err(error) = self.extend(&name, wanted, true)
                        && length(&below)? == before
                    {
                        return Err(error);
                    }
                }
                (Err(error), _) => return Err(StorageError::Convert(error).into()),
            }
        }
    }

    fn delete_layer(&self, overlay: Overlay) -> Result<()> {
        let (volume, name) = (overlay.volume, name_of(overlay));
        match self.view()?.group.lvs.get(&name) {
            // The upkeep removes it, and may have it open for that.
            Some(lv) if !lv.is_complete() => return Ok(()),
            Some(_) => self.unmap(&name)?,
            None => return self.unmap(&name),
        }
        // The tags must never name a layer that is gone.
        self.change(&mut |view| self.record(view, volume))?;
        self.abandon(&|view| {
            let first = view.group.lvs.get(&names::layer(volume, 0));
            let chain = first.and_then(|it| names::value(&it.tags, names::CHAIN));
            let number = overlay.number.to_string();
            if chain.is_some_and(|it| it.split('.').any(|it| it == number)) {
                return Err(DriverError::NotOwner(Object::Volume(volume)));
            }
            let found = view.group.lvs.get_key_value(&name);
            Ok(Vec::from_iter(found.map(|it| it.0.as_str())))
        })?;
        let view = self.view()?;
        for part in view.group.parts(Object::Volume(volume)) {
            if let Some((volume, number)) = names::parse_layer(part) {
                self.correct_header(&view, Overlay { volume, number });
            }
        }
        self.start_upkeep(&view);
        Ok(())
    }

    fn device_layers(&self) -> Option<&dyn DeviceLayers> {
        Some(self)
    }
}

impl DeviceLayers for Driver {
    fn create_image(&self, volume: VolumeId, size_bytes: u64, fill: FillImage<'_>) -> Result<()> {
        self.create_filled(volume, size_bytes, fill)
    }

    fn attach_frozen(&self, volume: VolumeId, number: u32) -> Result<File> {
        let name = names::layer(volume, number);
        self.open(&self.view_with(&name)?, &name, true)
    }

    fn layer_at(&self, device: u64) -> Option<(VolumeId, u32, u64)> {
        let (name, bytes) = self.mapped_at(device)?;
        let (volume, number) = names::parse_layer(&name)?;
        Some((volume, number, bytes))
    }

    fn extend_layer(&self, volume: VolumeId, number: u32, length: u64) -> Result<u64> {
        self.extend(&names::layer(volume, number), length, true)
    }

    fn wanted_length(&self, size_bytes: u64, used_bytes: u64, device_bytes: u64) -> Option<u64> {
        sizes::wanted_length(size_bytes, used_bytes, device_bytes)
    }

    fn refresh_layers(&self, volume: VolumeId) -> Result<()> {
        let view = self.view()?;
        for name in view.group.parts(Object::Volume(volume)) {
            if self.is_open(name)? {
                self.open(&view, name, true)?;
            }
        }
        Ok(())
    }

    fn prepare_merge(&self, overlay: Overlay, into: u32) -> Result<()> {
        let (volume, name) = (overlay.volume, names::layer(overlay.volume, into));
        let (view, size_bytes) = (self.view_with(&name)?, self.size_of(volume)?);
        let top = self.open(&view, &name_of(overlay), true)?;
        let below = self.open(&view, &name, true)?;
        let wanted = merged_length(&top, &below, size_bytes, sizes::step(size_bytes, 0))?;
        self.extend(&name, wanted, false).map(drop)
    }

    fn record_volume(&self, volume: VolumeId) -> Result<()> {
        if self.label_changes(&self.view()?, volume).is_empty() {
            return Ok(());
        }
        self.change(&mut |view| self.record(view, volume))
    }
}
