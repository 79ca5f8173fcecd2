//! Copies a volume to another pool or key, and removes the copy that is left over after a move.
//!
//! A pool of `None` is the host's local storage. Volumes are named by their stored IDs.

use std::fs::File;

use api::ids::{PoolId, VmId, VolumeId};
use api::units::Percent;
use hostd_state::Fault;
use hostd_state::records::encryption::alternate_id;
use hostd_state::records::volumes::moves::MoveMark;
use hostd_state::transitions::moves::mark::UNFINISHED;
use tracing::warn;
use vmm::crypt::Key;

use crate::error::{StorageError, at};
use crate::file::{FileVolumes, open_locked};
use crate::pools::HostVolumes;
use crate::pools::transfer::{VmFiles, VmFilesPart, VolumeFiles};
use crate::{Progress, locked};

mod block;
mod layered;

/// What to copy to another pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MovePlan {
    /// The volume and its current pool.
    pub volume: Option<(VolumeFiles, Option<PoolId>)>,
    /// The files of its VM and their current pool.
    pub vm_files: Option<(VmFiles, Option<PoolId>)>,
    /// The destination, which differs from both current pools unless the key changes.
    pub to: Option<PoolId>,
    /// The change of the volume's key. Without one, ciphertext is copied as it is.
    pub rekey: Option<Rekey>,
}

/// The keys of a move that encrypts, decrypts or rekeys a volume. `None` means plaintext.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rekey {
    /// The key of the current copy.
    pub old: Option<Key>,
    /// The key of the new copy.
    pub new: Option<Key>,
}

/// A copy that a move has made obsolete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leftover {
    /// All files of the copy with this stored ID.
    Volume(VolumeId),
    /// A VM's UEFI variables, TPM state and saved memory.
    VmFiles(VmId),
}

impl HostVolumes {
    /// Runs blocking work on the threads of `pool`, for as long as it takes.
    pub(super) async fn work_in<R: Send + 'static>(
        &self,
        pool: Option<PoolId>,
        work: impl FnOnce(FileVolumes) -> Result<R, StorageError> + Send + 'static,
    ) -> Result<R, Fault> {
        self.store(pool)?.work(work).await
    }

    /// The mark that keeps a recovery from taking a partly mirrored copy for the volume.
    fn destination_mark(&self, to: Option<PoolId>, mirrored: bool) -> Option<MoveMark> {
        let is_marked = self
            .places
            .query(|state| Some(state.marks_destination(to?)));
        (mirrored && is_marked == Some(true)).then(|| MoveMark::read(UNFINISHED))
    }

    pub(crate) async fn copy_files(
        &self,
        plan: MovePlan,
        progress: Progress,
    ) -> Result<Vec<File>, Fault> {
        let target = self.work_in(plan.to, Ok).await?;
        let (mut threads, mut volume, mut vm_files) = (plan.to, None, None);
        if let Some((files, from)) = plan.volume.filter(|it| it.1 != plan.to) {
            volume = Some((files, self.work_in(from, Ok).await?));
            threads = threads.or(from);
        }
        if let Some((files, from)) = plan.vm_files.filter(|it| it.1 != plan.to) {
            vm_files = Some((files, self.work_in(from, Ok).await?));
            threads = threads.or(from);
        }
        let mark = self.destination_mark(plan.to, volume.as_ref().is_some_and(|it| it.0.mirrored));
        self.work_in(threads, move |_| {
            if let Some((files, source)) = &mut vm_files {
                files
                    .snapshots
                    .extend(source.unknown_snapshots(files)?.numbers);
            }
            copy(volume, vm_files, &target, mark.as_ref(), &progress)
        })
        .await
    }

    /// Removes the local base image of a volume that has moved away, unless a clone needs it.
    pub(crate) async fn remove_unused_base(&self, volume: VolumeId) -> Result<(), Fault> {
        let (places, host) = (self.places.clone(), self.place.host);
        self.work_in(None, move |files| {
            // A clone that the state gains after the query creates the base again.
            let _no_new_clone = locked(&files.bases.making);
            let unused = places.query(|state| {
                let image = state.volume(state.volume_of_stored(volume))?.from_image?;
                (!state.hosts_with_base(image).contains(&host)).then_some(image)
            });
            match unused {
                Some(image) if !files.clone_path(volume).exists() => files.bases.remove(image),
                _ => Ok(()),
            }
        })
        .await
    }

    /// The pool and the stored ID of the current copy of a volume, given either of its IDs.
    fn current_copy(&self, stored: VolumeId) -> (Option<PoolId>, VolumeId) {
        let current = self.places.query(|state| {
            let volume = state.volume(state.volume_of_stored(stored))?;
            Some((volume.pool, state.stored_id(volume.id)))
        });
        current.unwrap_or_else(|| (self.places.of_volume(stored), stored))
    }

    pub(crate) async fn remove_copy(
        &self,
        leftover: Leftover,
        pool: Option<PoolId>,
    ) -> Result<(), Fault> {
        match leftover {
            Leftover::VmFiles(vm) if self.places.of_vm(vm) != pool => {
                self.work_in(pool, move |files| files.remove_vm_files(vm))
                    .await
            }
            Leftover::Volume(volume) => {
                let (home, current) = self.current_copy(volume);
                if (home, current) == (pool, volume) {
                    return Ok(());
                }
                let exists = self.work_in(home, move |files| {
                    let path = files.path(current);
                    path.try_exists().map_err(at("inspect", &path))
                });
                if !exists.await? {
                    warn!(%volume, "a volume is missing from its pool; keeping its other copy");
                    return Ok(());
                }
                self.work_in(pool, move |files| files.remove_now(volume))
                    .await
            }
            Leftover::VmFiles(_) => Ok(()),
        }
    }
}

/// The stored ID of the new copy. It never names the source.
fn target_id(source: VolumeId, from: Option<PoolId>, to: Option<PoolId>) -> VolumeId {
    match from == to {
        true => alternate_id(source),
        false => source,
    }
}

fn copy(
    volume: Option<(VolumeFiles, FileVolumes)>,
    vm_files: Option<(VmFiles, FileVolumes)>,
    target: &FileVolumes,
    mark: Option<&MoveMark>,
    progress: &Progress,
) -> Result<Vec<File>, StorageError> {
    let mut entries = Vec::new();
    let mut _no_writer = None;
    if let Some((files, source)) = &volume {
        if !files.mirrored {
            _no_writer = Some(source.open_chain(files.volume, &files.chain, true, open_locked)?);
        }
        // Layer 0 of a linked clone is merged with its base instead.
        let mut plain = files.clone();
        if plain.linked.take().is_some() {
            plain.all.retain(|number| *number != 0);
        }
        // Layer 0 comes last, because a pool lists a volume once that layer exists.
        plain.all.reverse();
        entries.extend(
            source
                .volume_entries(&plain)
                .into_iter()
                .zip(target.volume_entries(&plain)),
        );
    }
    if let Some((files, source)) = &vm_files {
        let firmware = source.firmware.kept(files.vm, 0).map(|(own, _)| own);
        entries.extend(
            source
                .vm_entries(files)
                .into_iter()
                .zip(target.vm_entries(files))
                .filter(|(from, _)| match files.part {
                    VmFilesPart::All => true,
                    VmFilesPart::Immutable => !firmware.contains(&from.path),
                    VmFilesPart::Firmware => firmware.contains(&from.path),
                }),
        );
    }
    // The source must be complete before anything on the target is replaced.
    let mut jobs = Vec::new();
    for (from, to) in entries {
        jobs.extend(from.open()?.map(|reader| (reader, to)));
    }
    if let Some((files, _)) = &volume {
        target.remove_now(files.volume)?;
        let marked = mark.map_or(Ok(()), |it| target.write_move_mark(files.volume, it));
        marked.map_err(|it| at("write to", &target.volumes)(std::io::Error::other(it)))?;
    }
    if let Some((files, _)) = vm_files.filter(|it| it.0.part != VmFilesPart::Firmware) {
        target.remove_vm_files(files.vm)?;
    }
    target.check_space(
        jobs.iter()
            .map(|(from, to)| to.space_needed(from.size))
            .sum(),
    )?;

    // Heads count towards the total, which leaves their share of the progress to the mirror.
    let total: u64 = jobs.iter().map(|(from, _)| from.size.allocated).sum();
    let (mut copied, mut chunk) = (0, Vec::new());
    for (mut reader, entry) in jobs {
        let writer = target.create_entry(&entry, reader.size.len)?;
        while let Some(offset) = reader.next(&mut chunk)? {
            writer.write(offset, &chunk)?;
            copied += chunk.len() as u64;
            let percent = Percent((copied * 100 / total.max(copied).max(1)) as u8);
            let cancelled = |_| at("copy", &entry.path)(std::io::Error::other("cancelled"));
            progress.send(percent).map_err(cancelled)?;
        }
        writer.finish()?;
    }
    if let Some((files, source)) = volume.as_ref().filter(|it| it.0.linked.is_some()) {
        layered::copy_with_base(files, source, target, progress)?;
    }
    let Some((files, _)) = volume else {
        return Ok(Vec::new());
    };
    let (head, backing) =
        target.open_chain(files.volume, &files.chain, !files.mirrored, open_locked)?;
    Ok([head].into_iter().chain(backing).collect())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use api::FaultCode;
    use tokio::sync::watch;

    use super::*;
    use crate::pools::transfer::tests::{count_files, fill, host, volume};

    #[tokio::test]
    async fn a_mirror_has_its_mark_before_its_first_file() {
        let ((source, _from), (target, _to)) = (host(None), host(None));
        let (files, mark) = (volume(&[0, 1], &[1, 0], true), MoveMark::read(UNFINISHED));
        fill(&source.own.volume_entries(&files));
        let (id, cancelled) = (files.volume, Progress::new(Percent(0)));
        let volume = Some((files, source.own.clone()));
        assert!(copy(volume, None, &target.own, Some(&mark), &cancelled).is_err());
        assert_eq!(target.own.read_move_mark(id).unwrap(), Some(mark));
        assert!(!target.own.path(id).exists());
    }

    #[tokio::test]
    async fn a_volume_moves_with_its_snapshots_and_its_last_copy_is_never_removed() {
        // The state places the volume in the pool, as after the commit.
        let to = Some(PoolId::mint());
        let (host, data) = host(to);
        let files = volume(&[0, 1, 2], &[2, 0], false);
        let others = VmFiles {
            vm: VmId::mint(),
            snapshots: vec![1],
            suspended: Some(4),
            key_label: true,
            copies: vec![files.volume],
            part: VmFilesPart::All,
            dropped: Vec::new(),
        };
        let entries =
            |pool: &FileVolumes| [pool.volume_entries(&files), pool.vm_entries(&others)].concat();
        let read = |pool: &FileVolumes| {
            Vec::from_iter(entries(pool).iter().map(|it| fs::read(&it.path).ok()))
        };
        fill(&entries(&host.own));
        let expected = read(&host.own);
        host.remove_copy(Leftover::Volume(files.volume), None)
            .await
            .unwrap();

        let plan = MovePlan {
            volume: Some((files.clone(), None)),
            vm_files: Some((others.clone(), None)),
            to,
            rekey: None,
        };
        let before = count_files(data.path());
        let cancelled = Progress::new(Percent(0));
        assert!(host.copy_files(plan.clone(), cancelled).await.is_err());
        assert_eq!(count_files(data.path()), before);

        let (progress, seen) = watch::channel(Percent(0));
        let copy = || host.copy_files(plan.clone(), progress.clone());
        let writer = crate::file::open_locked(&host.own.path(files.volume), false).unwrap();
        assert_eq!(copy().await.unwrap_err().code, FaultCode::VolumeInUse);
        drop(writer);
        let pool = host.work_in(to, Ok).await.unwrap();
        fs::write(&entries(&pool)[0].path, "an earlier attempt").unwrap();
        assert_eq!(copy().await.unwrap().len(), 2);
        assert!(*seen.borrow() > Percent(0));

        for leftover in [Leftover::Volume(files.volume), Leftover::VmFiles(others.vm)] {
            host.remove_copy(leftover, to).await.unwrap();
            host.remove_copy(leftover, None).await.unwrap();
        }
        assert!(read(&host.own).iter().all(Option::is_none));
        assert!(copy().await.is_err());
        assert!(read(&pool) == expected);
        assert_eq!(
            host.is_verified(others.vm, files.volume.into()).await,
            Ok(true)
        );
        assert!(
            host.presence_map(others.vm, files.volume.into())
                .await
                .unwrap()
                .is_some()
        );
    }
}
