//! Creates volumes: empty ones, filled ones, linked clones and copies.

use std::fs::File;

use api::ids::{ImageId, VolumeId};
use vmm::disk::qcow2::{self, Below, Format};

use super::allocation::{NewLv, zero};
use super::{Driver, names, sizes};
use crate::attachment::empty_base;
use crate::driver::{Fill, FillImage, KEY_LABEL, Result};
use crate::writer::{VolumeWriter, read_layers};
use crate::{CopyPlan, Progress, locked};

/// The logical volume of a new layer.
pub(super) fn new_layer(name: String, size_bytes: u64, tags: Vec<String>) -> NewLv {
    let bytes = sizes::first_length(size_bytes);
    NewLv {
        name,
        bytes,
        least_bytes: bytes.min(sizes::STEP_MIN),
        tags,
    }
}

impl Driver {
    fn new_volume(&self, volume: VolumeId, size_bytes: u64, base: Option<ImageId>) -> NewLv {
        let mut tags = vec![
            names::tag(names::SIZE, size_bytes),
            names::tag(names::CHAIN, 0),
        ];
        let label = self.cluster.volume(volume);
        tags.extend(label.map(|it| names::tag(names::NAME, it.name)));
        tags.extend(base.map(|it| names::tag(names::BASE, it)));
        let key = self.owner.key_label(volume);
        tags.extend(key.map(|it| names::tag(KEY_LABEL, it)));
        if !self.owner.has_contents(volume) {
            tags.push(names::tag(names::INCOMPLETE, 1));
        }
        new_layer(names::layer(volume, 0), size_bytes, tags)
    }

    pub(super) fn create_filled(
        &self,
        volume: VolumeId,
        size_bytes: u64,
        fill: FillImage<'_>,
    ) -> Result<()> {
        let new = self.new_volume(volume, size_bytes, None);
        self.build(&new, &|device| {
            qcow2::create(device, size_bytes, None)?;
            // The writer may use direct I/O.
            device.sync_all()?;
            fill(device, &|length| self.extend(&new.name, length, true))
        })
    }

    /// `fill` writes the image's disk of `base_bytes`, unless the pool has it.
    pub(super) fn create_linked(
        &self,
        volume: VolumeId,
        size_bytes: u64,
        (image, base_bytes): (ImageId, u64),
        fill: Fill<'_>,
    ) -> Result<()> {
        let base = NewLv::thick(names::base(image), base_bytes);
        // The clone comes first, because its tag keeps other hosts from removing the base.
        let new = self.new_volume(volume, size_bytes, Some(image));
        self.build(&new, &|device| {
            self.build(&base, &|base| zero(base).and_then(|()| fill(base)))?;
            let below = Below {
                name: &base.name,
                format: Format::Raw,
            };
            Ok(qcow2::create(device, size_bytes, Some(below))?)
        })
    }

    /// Copies a chain into the layer 0 of an independent volume with the same key.
    pub(super) fn create_copy(&self, plan: &CopyPlan, progress: &Progress) -> Result<()> {
        let (view, size_bytes) = (self.view()?, plan.size_bytes);
        if view.group.has_complete(&names::layer(plan.volume, 0)) {
            return Ok(());
        }
        let mut layers: Vec<(File, Format)> = Vec::new();
        for (depth, number) in plan.files.iter().enumerate() {
            let name = names::layer(plan.of, *number);
            // A running VM keeps the lock of a layer that it no longer writes to.
            let layer = match plan.is_head && depth == 0 {
                true => self.lock(&view, &name, true)?,
                false => self.open(&view, &name, true)?,
            };
            layers.push((layer, Format::Qcow2));
        }
        let base = match plan.linked {
            Some(image) => self.open(&view, &names::base(image), true)?,
            None => empty_base()?,
        };
        layers.push((base, Format::Raw));
        let disk = std::sync::Mutex::new(read_layers(layers, size_bytes, &self.converter, None)?);
        self.create_filled(plan.volume, size_bytes, &|device, extend| {
            let mut writer =
                VolumeWriter::filling(device, extend, sizes::step(size_bytes, 0), None)?;
            writer.copy(&mut locked(&disk), &|percent| {
                crate::progress::report(progress, percent)
            })?;
            Ok(writer.finish()?)
        })
    }
}
