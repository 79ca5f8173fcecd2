//! Moves that read a volume's layers as one disk, and write it to a new layer 0.
//!
//! This flattens linked clones and snapshots. It also serves pools whose layer 0 is a qcow2 image
//! on a block device, because the unused part of such a device holds the data of deleted volumes.
//! Every change of the key takes this path too.

use std::fs::File;
use std::io;
use std::sync::Mutex;

use api::ids::PoolId;
use api::units::Percent;
use hostd_state::Fault;
use rustix::fs::{SeekFrom, seek};

use super::block::report;
use super::{Rekey, target_id};
use crate::attachment::empty_base;
use crate::driver::{self, Access, DriverError, Object};
use crate::error::{StorageError, at};
use crate::file::FileVolumes;
use crate::pools::HostVolumes;
use crate::pools::clones::open_layers;
use crate::pools::device_layers::{create_filled, device_layers};
use crate::pools::pool::Wait;
use crate::pools::transfer::VolumeFiles;
use crate::writer::{VolumeWriter, read_layers};
use crate::{CopyPlan, Progress, locked};

impl HostVolumes {
    /// Returns the new layer 0 with its base, if it needs one. If the VM mirrors the head, the new
    /// layer holds only what is below the head.
    pub(super) async fn copy_layered(
        &self,
        files: VolumeFiles,
        from: Option<PoolId>,
        to: Option<PoolId>,
        rekey: Option<Rekey>,
        progress: Progress,
    ) -> Result<Vec<File>, Fault> {
        let (volume, mirrored, recorded) = (files.volume, files.mirrored, files.size_bytes);
        let (head, is_linked) = (
            files.chain.first().copied().unwrap_or(0),
            files.linked.is_some(),
        );
        let size = self
            .pool(from)?
            .call(volume, Wait::Indefinitely, move |it| {
                match device_layers(it) {
                    Some(_) => Ok(recorded),
                    None if is_linked => Ok(recorded),
                    None if head == 0 => it.size(volume),
                    None => Ok(it.size(volume)?.max(recorded)),
                }
            })
            .await?;
        let unchanging = CopyPlan {
            volume,
            size_bytes: size,
            of: volume,
            files: files
                .chain
                .iter()
                .copied()
                .skip(usize::from(mirrored))
                .collect(),
            linked: files.linked,
            is_head: !mirrored,
        };
        let is_empty = unchanging.files.is_empty() && !is_linked;
        let source = Mutex::new(match is_empty {
            true => Vec::new(),
            false => open_layers(self.pool(from)?, unchanging, progress.clone()).await?,
        });
        let (scan, converter) = (self.scan_of(volume, |_| from), self.own.converter.clone());
        let (old_key, new_key) = rekey.map_or((None, None), |it| (it.old, it.new));
        let target = target_id(volume, from, to);
        let mark = self.destination_mark(to, mirrored);
        let copied = self.pool(to)?.call(target, Wait::Indefinitely, move |it| {
            let copy = |writer: &mut VolumeWriter<'_>| -> driver::Result<()> {
                if is_empty {
                    return Ok(());
                }
                let layers = std::mem::take(&mut *locked(&source));
                let scan = scan.as_ref().filter(|_| layers.len() == 1 && !mirrored);
                // The base below a mirrored head may be smaller than the disk.
                let length = match layers.as_slice() {
                    [(base, _)] if mirrored => seek(base, SeekFrom::End(0))
                        .map_err(io::Error::from)?
                        .min(size),
                    _ => size,
                };
                let mut disk = read_layers(layers, length, &converter, old_key.clone())?;
                let mut check = || report(&progress, 0);
                if let Some(ranges) = scan.map(|it| it.run(&mut check)).transpose()?.flatten() {
                    disk.set_allocated(&ranges);
                }
                writer.copy(&mut disk, &|percent| -> io::Result<()> {
                    // The other half of the progress is left to the mirror.
                    report(&progress, if mirrored { percent / 2 } else { percent })
                })
            };
            let fill =
                |file: &File| copy(&mut VolumeWriter::raw(file.try_clone()?, new_key.clone()));
            it.delete(Object::Volume(target))?;
            match device_layers(it) {
                Some(layers) => create_filled(layers, target, size, new_key.clone(), &copy)?,
                None if is_empty => it.create_marked(target, size, None, mark.as_ref())?,
                None => it.create_marked(target, size, Some(&fill), mark.as_ref())?,
            }
            let access = match mirrored {
                true => Access::Exclusive,
                false => Access::ReadOnly,
            };
            let mut chain = vec![it.attach(target, access)?];
            if device_layers(it).is_some() {
                chain.push(empty_base()?);
            }
            Ok(chain)
        });
        copied.await
    }
}

/// Merges layer 0 of a linked clone, which belongs to a snapshot, with its base into a raw layer 0.
pub(super) fn copy_with_base(
    files: &VolumeFiles,
    source: &FileVolumes,
    target: &FileVolumes,
    progress: &Progress,
) -> Result<(), StorageError> {
    let (volume, size_bytes) = (files.volume, files.size_bytes);
    let layers = source.layers(&CopyPlan {
        volume,
        size_bytes,
        of: volume,
        files: vec![0],
        linked: files.linked,
        is_head: false,
    })?;
    let copy = |file: &File| -> driver::Result<()> {
        file.set_len(size_bytes)?;
        let mut disk = read_layers(layers, size_bytes, &source.converter, None)?;
        VolumeWriter::raw(file.try_clone()?, None).copy(&mut disk, &|_| report(progress, 0))
    };
    let unreported = Progress::new(Percent(0));
    target.fill(volume, size_bytes, &unreported, |file, path| {
        copy(file).map_err(|error| match error {
            DriverError::Io(error) => at("fill", path)(error),
            other => at("fill", path)(io::Error::other(other)),
        })
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use hostd_state::records::encryption::alternate_id;
    use tokio::sync::watch;
    use vmm::crypt::Key;

    use super::*;
    use crate::Overlay;
    use crate::file::overlays::tests::{Pool, SIZE};
    use crate::pools::moves::MovePlan;
    use crate::pools::transfer::tests::{count_files, host};

    /// Returns a host whose local storage is `source`, and the volume's place in the pool `to`.
    async fn destination(source: &Pool, to: Option<PoolId>) -> (HostVolumes, Pool) {
        let (mut volumes, data) = host(to);
        volumes.own = source.files.clone();
        let target = Pool {
            data,
            files: volumes.work_in(to, Ok).await.unwrap(),
            host: volumes.clone(),
            volume: source.volume,
            linked: None,
        };
        (volumes, target)
    }

    /// Creates the layers of `chain`, and writes to a different cluster in each.
    fn layers(source: &Pool, chain: &[u32], mirrored: bool) -> VolumeFiles {
        let volume = source.volume;
        for (depth, &number) in chain.iter().enumerate().rev() {
            if let Some(&on) = chain.get(depth + 1) {
                let overlay = Overlay { volume, number };
                source
                    .files
                    .create_overlay_now(overlay, on, SIZE, false)
                    .unwrap();
            }
            source.write(&chain[depth..], 3000 + 2000 * u64::from(number), 7);
        }
        VolumeFiles {
            volume,
            size_bytes: SIZE,
            all: chain.iter().rev().copied().collect(),
            chain: chain.to_vec(),
            linked: source.linked,
            mirrored,
        }
    }

    #[tokio::test]
    async fn a_flattened_copy_holds_every_layer_but_a_mirrored_head() {
        for mirrored in [false, true] {
            for source in [Pool::new().await, Pool::linked().await] {
                let (to, chain) = (Some(PoolId::mint()), [2, 1, 0]);
                let (volumes, target) = destination(&source, to).await;
                let files = layers(&source, &chain, mirrored);
                let before = count_files(target.data.path());
                let cancelled = Progress::new(Percent(0));
                let copied = volumes.copy_layered(files.clone(), None, to, None, cancelled);
                assert!(copied.await.is_err());
                assert_eq!(count_files(target.data.path()), before);

                let (progress, _seen) = watch::channel(Percent(0));
                let copied = volumes.copy_layered(files, None, to, None, progress);
                assert_eq!(copied.await.unwrap().len(), 1);
                let expected = source.read_all(&chain[usize::from(mirrored)..]);
                assert!(fs::read(target.files.path(target.volume)).unwrap() == expected);
            }
        }
    }

    #[tokio::test]
    async fn encryption_within_a_pool_replaces_an_earlier_attempt_and_leaves_the_source() {
        let (key, chain) = (Key::generate().unwrap(), [2, 1, 0]);
        for mirrored in [false, true] {
            for source in [Pool::new().await, Pool::linked().await] {
                let (volumes, _target) = destination(&source, None).await;
                let plan = MovePlan {
                    volume: Some((layers(&source, &chain, mirrored), None)),
                    vm_files: None,
                    to: None,
                    rekey: Some(Rekey {
                        old: None,
                        new: Some(key.clone()),
                    }),
                };
                let before = source.read_all(&chain);
                let path = source.files.path(alternate_id(source.volume));
                fs::write(&path, "an earlier attempt").unwrap();
                let (progress, _seen) = watch::channel(Percent(0));
                assert_eq!(volumes.copy_to_pool(plan, progress).await.unwrap().len(), 1);
                let mut copy = fs::read(path).unwrap();
                key.decrypt(0, &mut copy).unwrap();
                assert!(copy == source.read_all(&chain[usize::from(mirrored)..]));
                assert!(source.read_all(&chain) == before);
            }
        }
    }

    #[tokio::test]
    async fn a_linked_clone_leaves_its_base_and_keeps_its_snapshots() {
        for mirrored in [false, true] {
            for chain in [vec![0], vec![2, 1, 0]] {
                let (source, to) = (Pool::linked().await, Some(PoolId::mint()));
                let (volumes, target) = destination(&source, to).await;
                let mut expected = vec![source.read_all(&[0])];
                let plan = MovePlan {
                    volume: Some((layers(&source, &chain, mirrored), None)),
                    vm_files: None,
                    to,
                    rekey: None,
                };
                for depth in (0..chain.len()).rev() {
                    expected.insert(0, source.read_all(&chain[depth..]));
                }
                let (progress, _seen) = watch::channel(Percent(0));
                let copied = volumes.copy_to_pool(plan, progress);
                assert_eq!(copied.await.unwrap().len(), chain.len());
                drop(source);
                // A mirrored head is empty, and so reads as the layer below it.
                for depth in 0..chain.len() {
                    let like = depth.max(usize::from(mirrored));
                    assert!(
                        target.read_all(&chain[depth..]) == expected[like],
                        "{depth}"
                    );
                }
            }
        }
    }
}
