//! Copies a point in time of a VM to a repository.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use api::ErrorCode;
use api::backups::VmBackupStats;
use api::ids::{BackupId, BackupTargetId, TaskId, VmId, VolumeId};
use api::units::Mib;
use api::volumes::SIZE_MAX;
use hostd_backup::{
    BackupRequest, Changes, Disk, DiskSource, Error, Progress, Repository, SnapshotId, Stream,
};
use hostd_state::Fault;
use hostd_state::jobs::backups::{JobResult, Seeds};
use hostd_state::records::backups::{Contents, Stored, StoredFolder};

use super::manifest::{self, Manifest};
use super::session::Session;
use super::{Backups, RETRY, folders, refusal, superseded};
use crate::protection::points_in_time;
use crate::storage::point_in_time::{Checkpoint, FirmwareState, FrozenDisk, PointInTime};

/// How long to wait for a VM that began another operation just as the job started.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The share of a repository's size limit from which its target shows a warning.
const NEARLY_FULL_PERCENT: u8 = 80;
/// Disks are stored with zeroes up to a multiple of this, because volumes are sized in MiB.
const MIB: u64 = 1 << 20;

pub(super) struct Request {
    pub(super) task: TaskId,
    pub(super) backup: BackupId,
    pub(super) vm: VmId,
    pub(super) target: BackupTargetId,
    pub(super) full: bool,
    pub(super) quiesce: bool,
}

/// The previous backup of the VM on the same target.
struct Parent {
    snapshot: SnapshotId,
    checkpoint: Checkpoint,
    volumes: Vec<VolumeId>,
}

/// One disk of a point in time. The reference is weak, so that a thread which hangs on a lost
/// target does not keep the point in time open after the job has failed.
struct Source {
    point: Weak<PointInTime>,
    index: usize,
}

impl Backups {
    pub(super) async fn back_up(
        &self,
        request: Request,
        session: &Session,
    ) -> Result<JobResult, Fault> {
        let began = Instant::now();
        let parent = self.cluster.read(|state| {
            let stored = state.backup_parent(request.vm, request.target)?;
            Some(Parent {
                snapshot: stored.snapshot.parse().ok()?,
                checkpoint: stored.checkpoint.as_ref()?.parse().ok()?,
                volumes: stored.contents.disks.iter().map(|it| it.volume).collect(),
            })
        });
        // Backups to other targets check each pack that they reuse.
        let is_site = (self.cluster).read(|it| it.site_of_target(request.target).is_some());
        let survey = request.full || (is_site && parent.is_none());
        // This can take minutes, during which the guest's writes must not pile up.
        let preparing = session.run(move |repository, progress| {
            repository.extend_object_locks(false, progress)?;
            repository.update_cache(survey, progress)
        });
        let nearly_full = preparing.await? >= NEARLY_FULL_PERCENT;
        (self.note(request.task, request.target, session, Some(nearly_full))).await;
        let point = Arc::new(self.open_point(&request, parent.as_ref()).await?);
        let (mut manifest, seeds) = self.describe(&request, &point).ok_or_else(superseded)?;
        // A standby cannot have folders.
        let folders = match is_site {
            true => Vec::new(),
            false => self.open_folders(&mut manifest.contents).await?,
        };
        let contents = manifest.contents.clone();
        let manifest = manifest.into_stored();
        let (weak, firmware) = (Arc::downgrade(&point), point.firmware.clone());
        let parent = parent.filter(|_| !request.full);
        let writing = session.run(move |repository, progress| {
            let files = small_files(&manifest, &seeds, firmware)?;
            write(
                repository,
                &manifest,
                files,
                &folders,
                &weak,
                parent.as_ref(),
                progress,
            )
        });
        let (snapshot, mut stats) = writing.await?;
        stats.duration_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        Ok(JobResult::BackedUp(Box::new(Stored {
            snapshot: snapshot.to_string(),
            contents,
            checkpoint: Some(point.checkpoint.to_string()),
            stats: Some(stats),
        })))
    }

    async fn open_point(
        &self,
        request: &Request,
        parent: Option<&Parent>,
    ) -> Result<PointInTime, Fault> {
        let deadline = Instant::now() + OPEN_TIMEOUT;
        loop {
            let opening = self.points_in_time.open(points_in_time::Request {
                vm: request.vm,
                quiesce: request.quiesce,
                consumer: request.target.to_string(),
                since: parent.map(|parent| parent.checkpoint),
            });
            let is_transient = |code| matches!(code, ErrorCode::WrongPhase | ErrorCode::InUse);
            match opening.await {
                Err(error) if is_transient(error.code) && Instant::now() < deadline => {
                    tokio::time::sleep(RETRY).await;
                }
                opened => return opened.map_err(refusal),
            }
        }
    }

    /// Mounts the VM's shared folders, adds them to `contents`, and returns their paths.
    async fn open_folders(&self, contents: &mut Contents) -> Result<Vec<PathBuf>, Fault> {
        let found = self.cluster.read(|state| {
            let vm = state.vm(contents.vm)?;
            Some((state.folders_to_back_up(vm), !vm.passthrough.is_empty()))
        });
        let (folders, has_passthrough) = found.ok_or_else(superseded)?;
        let mut paths = Vec::new();
        for (volume, folder) in folders.map_err(refusal)? {
            let path = self.volumes.folder(volume).await?;
            // A new file system of the same size can have less room than one that has grown.
            let is_full = rustix::fs::statvfs(&path).is_ok_and(|it| it.f_bfree < it.f_blocks / 5);
            let margin = if is_full { folder.size.0 / 4 } else { 0 };
            let size = Mib(folder.size.0 + margin).min(SIZE_MAX);
            contents.folders.push(StoredFolder { size, ..folder });
            contents.had_passthrough = has_passthrough;
            paths.push(path);
        }
        Ok(paths)
    }

    /// `None` if the VM's disks have changed since the point in time was opened.
    fn describe(&self, request: &Request, point: &PointInTime) -> Option<(Manifest, Seeds)> {
        let (notes, mut contents, seeds) = self.cluster.read(|state| {
            let notes = state.backup(request.backup)?.notes.clone();
            let vm = state.without_attached_backups(state.vm(request.vm)?);
            let (mut contents, seeds) = state.backup_contents(&vm, self.cluster.now())?;
            // Only backups raise an alert, and recovery points may go to an older site.
            contents.freeze_failed =
                point.freeze_failed && state.site_of_target(request.target).is_none();
            Some((notes, contents.for_level(state.level()), seeds))
        })?;
        contents.quiesced = point.quiesced;
        if contents.disks.len() != point.disks.len() {
            return None;
        }
        for (recorded, frozen) in contents.disks.iter_mut().zip(&point.disks) {
            if recorded.volume != frozen.volume() || recorded.size.bytes()? > frozen.size() {
                return None;
            }
            // The guest sees all of an iSCSI LUN, which can be larger than its volume's record.
            recorded.size = Mib(frozen.size().div_ceil(MIB));
        }
        Some((Manifest::new(request.backup, notes, contents), seeds))
    }
}

fn small_files(
    manifest: &Manifest,
    seeds: &Seeds,
    firmware: FirmwareState,
) -> Result<Vec<(String, Vec<u8>)>, Error> {
    let manifest = serde_json::to_vec_pretty(manifest).map_err(not_encoded)?;
    let seeds = serde_json::to_vec_pretty(seeds).map_err(not_encoded)?;
    let files = [
        (manifest::MANIFEST_FILE, Some(manifest)),
        (manifest::SEEDS_FILE, Some(seeds)),
        (manifest::UEFI_FILE, firmware.uefi_variables),
        (manifest::TPM_FILE, firmware.tpm_state),
    ];
    let present = (files.into_iter()).filter_map(|(name, bytes)| Some((name, bytes?)));
    // A backup must not succeed if a restore would refuse it.
    present
        .map(|(name, bytes)| match bytes.len() as u64 {
            0..=manifest::SMALL_FILE_LEN_MAX => Ok((name.to_owned(), bytes)),
            _ => Err(manifest::too_large(name)),
        })
        .collect()
}

fn not_encoded(error: serde_json::Error) -> Error {
    Error::Invalid(format!("could not encode the VM's settings: {error}"))
}

fn write(
    repository: &Repository,
    manifest: &Manifest,
    files: Vec<(String, Vec<u8>)>,
    roots: &[PathBuf],
    point: &Weak<PointInTime>,
    parent: Option<&Parent>,
    progress: &Progress,
) -> Result<(SnapshotId, VmBackupStats), Error> {
    let contents = &manifest.contents;
    let sources = (0..contents.disks.len()).map(|index| Source {
        point: point.clone(),
        index,
    });
    let sources: Vec<_> = sources.collect();
    let disks = sources.iter().map(|source| {
        source.plan(parent).map_err(|error| Error::Source {
            name: manifest::disk_file(source.index),
            error,
        })
    });
    let disks: Vec<_> = disks.collect::<Result<_, _>>()?;
    let incremental = disks.iter().any(|disk| disk.changes.is_some());
    let request = BackupRequest {
        name: contents.config.name.to_string(),
        time: SystemTime::UNIX_EPOCH + Duration::from_millis(contents.taken_at.0),
        tags: vec![
            format!("vm={}", contents.vm),
            format!("backup={}", manifest.backup),
        ],
        metadata: serde_json::to_string(manifest).map_err(not_encoded)?,
        disks,
        files,
    };
    let streams = roots.iter().zip(&contents.folders).enumerate();
    let streams = Vec::from_iter(streams.map(|(index, (root, folder))| Stream {
        name: manifest::folder_file(index),
        write: Box::new(move |output| {
            let named = |error| io::Error::other(format!("folder `{}`: {error}", folder.name));
            folders::pack(root, folder.size.0 * MIB, output).map_err(named)
        }),
    }));
    let snapshot = repository.backup_with_streams(&request, &streams, progress)?;
    let stats = VmBackupStats {
        incremental,
        read_bytes: snapshot.stats.read_bytes,
        stored_bytes: snapshot.stats.stored_bytes,
        duration_ms: 0,
    };
    Ok((snapshot.id, stats))
}

impl Source {
    fn with<T>(&self, action: impl FnOnce(&FrozenDisk) -> io::Result<T>) -> io::Result<T> {
        let point = self.point.upgrade();
        let disk = point.as_ref().and_then(|point| point.disks.get(self.index));
        action(disk.ok_or_else(|| io::Error::other("the backup task has ended"))?)
    }

    /// Says which parts of the disk the repository must read.
    fn plan(&self, parent: Option<&Parent>) -> io::Result<Disk<'_>> {
        self.with(|disk| {
            // Files are named by position, and disks can be reordered between backups.
            let parent = parent.filter(|it| it.volumes.get(self.index) == Some(&disk.volume()));
            let changes = match parent {
                None => None,
                Some(parent) => (disk.changed_since(parent.checkpoint)?).map(|extents| Changes {
                    parent: parent.snapshot,
                    extents,
                }),
            };
            // `with` holds one reference, and the task holds the other.
            let mut check = || match self.point.strong_count() {
                2.. => Ok(()),
                _ => Err(io::Error::other("the backup task has ended")),
            };
            let allocated = match changes {
                None => disk.scan_allocated(&mut check)?,
                Some(_) => disk.allocated()?,
            };
            let size = disk.size().next_multiple_of(MIB);
            Ok(Disk {
                name: manifest::disk_file(self.index),
                size,
                source: self,
                zero: gaps(&allocated, size),
                changes,
            })
        })
    }
}

impl DiskSource for Source {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.with(|disk| {
            let len = disk.size().saturating_sub(offset).min(buffer.len() as u64);
            let (data, padding) = buffer.split_at_mut(len as usize);
            padding.fill(0);
            disk.read_unconfirmed(offset, data)
        })
    }

    fn release(&self, range: Range<u64>) -> io::Result<()> {
        self.with(|disk| disk.release(range))
    }

    fn confirm(&self) -> io::Result<()> {
        self.with(FrozenDisk::confirm_reads)
    }
}

/// The parts of `0..size` outside the sorted, disjoint `ranges`.
fn gaps(ranges: &[Range<u64>], size: u64) -> Vec<Range<u64>> {
    let starts = [0].into_iter().chain(ranges.iter().map(|range| range.end));
    let ends = ranges.iter().map(|range| range.start).chain([size]);
    let all = starts.zip(ends).map(|(start, end)| start..end);
    all.filter(|gap| !gap.is_empty()).collect()
}
