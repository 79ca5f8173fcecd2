//! Moves into or out of a pool whose layer 0 is a qcow2 image on a block device.
//!
//! The volume has one layer and is no linked clone. Its contents are copied, never its device, whose
//! unused part holds the data of deleted volumes.

use std::fs::File;
use std::io;
use std::sync::Mutex;

use api::ids::PoolId;
use hostd_state::Fault;
use vmm::disk::qcow2::Format;

use super::block::report;
use crate::attachment::empty_base;
use crate::driver::{self, Access, DriverError, Object};
use crate::pools::HostVolumes;
use crate::pools::device_layers::{create_filled, device_layers, disk_size, open_chain};
use crate::pools::pool::Wait;
use crate::pools::transfer::VolumeFiles;
use crate::writer::{VolumeWriter, read_layers};
use crate::{Progress, locked};

impl HostVolumes {
    /// Returns the new layer 0 with its base, if it needs one. It is empty if the VM mirrors it.
    pub(super) async fn copy_layered(
        &self,
        files: VolumeFiles,
        from: Option<PoolId>,
        to: Option<PoolId>,
        progress: Progress,
    ) -> Result<Vec<File>, Fault> {
        if files.all != [0] || files.linked.is_some() {
            let what = "moving linked clones or volumes with snapshots";
            return Err(DriverError::Unsupported(what).into());
        }
        let (volume, mirrored, recorded) = (files.volume, files.mirrored, files.size_bytes);
        let opened = self
            .pool(from)?
            .call(volume, Wait::Indefinitely, move |it| {
                let layers = device_layers(it);
                let source = match layers {
                    _ if mirrored => Vec::new(),
                    Some(_) => open_chain(it, volume, &[0], None, true)?,
                    None => vec![(it.attach(volume, Access::ReadOnly)?, Format::Raw)],
                };
                let size = match layers {
                    Some(layers) => disk_size(layers, volume, 0, recorded)?,
                    None => it.size(volume)?,
                };
                Ok((size, Mutex::new(source)))
            });
        let (size, source) = opened.await?;
        let (scan, converter) = (self.scan_of(volume, |_| from), self.own.converter.clone());
        let copied = self.pool(to)?.call(volume, Wait::Indefinitely, move |it| {
            let copy = |writer: &mut VolumeWriter<'_>| -> driver::Result<()> {
                if mirrored {
                    return Ok(());
                }
                let layers = std::mem::take(&mut *locked(&source));
                let scan = scan.as_ref().filter(|_| layers.len() == 1);
                let mut disk = read_layers(layers, size, &converter)?;
                let mut check = || report(&progress, 0);
                if let Some(ranges) = scan.map(|it| it.run(&mut check)).transpose()?.flatten() {
                    disk.set_allocated(&ranges);
                }
                writer.copy(&mut disk, &|percent| -> io::Result<()> {
                    report(&progress, percent)
                })
            };
            let fill = |file: &File| copy(&mut VolumeWriter::raw(file.try_clone()?));
            it.delete(Object::Volume(volume))?;
            match device_layers(it) {
                Some(layers) => create_filled(layers, volume, size, &copy)?,
                None if mirrored => it.create(volume, size, None)?,
                None => it.create(volume, size, Some(&fill))?,
            }
            let access = match mirrored {
                true => Access::Exclusive,
                false => Access::ReadOnly,
            };
            let mut chain = vec![it.attach(volume, access)?];
            if device_layers(it).is_some() {
                chain.push(empty_base()?);
            }
            Ok(chain)
        });
        copied.await
    }
}
