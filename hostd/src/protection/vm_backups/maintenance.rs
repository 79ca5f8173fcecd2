//! Scans, verifies, deletes and prunes.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::{BackupId, BackupTargetId, TaskId};
use hostd_backup::{Error, Progress, Repository, SnapshotId, SnapshotInfo};
use hostd_state::Fault;
use hostd_state::jobs::backups::{FoundBackup, JobReport, JobResult};
use hostd_state::records::backups::Mark;
use hostd_state::records::backups::{Job, Notes, Work};
use tracing::{info, warn};

use super::manifest::{self, MANIFEST_FILE, Manifest, SMALL_FILE_LEN_MAX};
use super::session::Session;
use super::{Backups, superseded};

/// Keeps a log entry of the largest manifests at 2 MiB.
const FOUND_PER_REPORT: usize = 32;

impl Backups {
    pub(super) async fn scan(&self, job: &Job, session: &Session) -> Result<JobResult, Fault> {
        // The scan of a site only creates its repository. Replication keeps the catalog.
        if (self.cluster).read(|state| state.repository_host(job.target).is_some()) {
            return Ok(JobResult::Scanned {
                repository: session.repository_id(),
                missing: Vec::new(),
                ignored: 0,
            });
        }
        // Read first: a backup that completes during the listing must not count as missing.
        let mut unseen: BTreeMap<String, BackupId> = self.cluster.read(|state| {
            let own = state.backups().filter(|it| it.target == job.target);
            own.filter_map(|it| Some((it.stored.as_ref()?.snapshot.clone(), it.id)))
                .collect()
        });
        let listing = (session.run(|repository, _| Repository::snapshots(repository))).await?;
        let mut ignored = 0;
        for damaged in &listing.damaged {
            ignored += u32::from(unseen.remove(&damaged.to_string()).is_none());
        }
        let mut snapshots = listing.snapshots;
        snapshots.retain(|it| unseen.remove(&it.id.to_string()).is_none());
        snapshots.retain(|it| super::configuration::describe(it).is_none());
        let reading = move |repository: &Repository, progress: &Progress| {
            read_manifests(repository, &snapshots, progress)
        };
        let mut missing: Vec<_> = unseen.into_values().collect();
        let (mut found, mut ids) = (Vec::new(), BTreeSet::new());
        let level = self.cluster.read(|state| state.level());
        for (snapshot, manifest) in session.run(reading).await? {
            let Some(manifest) = manifest else {
                ignored += 1;
                continue;
            };
            let snapshot = snapshot.to_string();
            let (is_taken, rewritten) = self.cluster.read(|state| {
                // `restic copy` creates another snapshot with the same manifest.
                let is_taken = state.backup(manifest.backup).is_some_and(|known| {
                    let stored = known.stored.as_ref();
                    known.target != job.target || stored.is_some_and(|it| it.snapshot != snapshot)
                });
                // `restic tag` also removes the original, whose catalog entry stays valid.
                let is_original = |id: &BackupId| state.may_relink_backup(*id, &manifest.contents);
                (is_taken, missing.iter().position(is_original))
            });
            found.push(FoundBackup {
                backup: match rewritten {
                    Some(index) => missing.swap_remove(index),
                    None if is_taken || !ids.insert(manifest.backup) => BackupId::mint(),
                    None => manifest.backup,
                },
                snapshot,
                contents: manifest.contents.for_level(level),
                notes: manifest.notes,
            });
        }
        for batch in found.chunks(FOUND_PER_REPORT) {
            let report = JobReport::Found(batch.to_vec());
            self.report(job.task, report).await;
        }
        // New settings must prove that they can lock, and apply to the existing backups too.
        let is_new = matches!(
            job.work,
            Work::Scan {
                access: Some(_),
                ..
            }
        ) || (self.cluster).read(|state| {
            let target = state.backup_target(job.target);
            target.is_some_and(|it| it.repository.is_none())
        });
        if is_new {
            (session.run(|repository, _| repository.check_requests())).await?;
            (session.run(|repository, progress| repository.extend_object_locks(true, progress)))
                .await?;
        }
        self.note(job.task, job.target, session, None).await;
        self.cluster.read(|state| {
            missing.retain(|id| state.backup(*id).is_some_and(|it| it.may_be_dropped()));
        });
        let incomplete = (session.run(|it, progress| it.incomplete_ids(progress))).await?;
        self.take_inventory(job.target, session, incomplete).await?;
        Ok(JobResult::Scanned {
            repository: session.repository_id(),
            missing,
            ignored,
        })
    }

    /// Records what a job has noticed about its target.
    pub(super) async fn note(
        &self,
        task: TaskId,
        target: BackupTargetId,
        session: &Session,
        nearly_full: Option<bool>,
    ) {
        let known = (self.cluster).read(|state| Some(state.backup_target(target)?.notes));
        let known = known.unwrap_or_default();
        let notes = Notes {
            versioned: session.is_versioned(),
            nearly_full: nearly_full.unwrap_or(known.nearly_full),
        };
        // Refused until all hosts are updated. The next job tries again.
        if notes != known
            && let Err(error) = self.propose(task, JobReport::Noted(notes)).await
        {
            warn!(%target, ?notes, %error, "could not record the warnings of a backup target");
        }
    }

    pub(super) async fn verify(&self, id: BackupId, session: &Session) -> Result<JobResult, Fault> {
        let snapshot = self.snapshot_of(id)?;
        (session.run(move |repository, progress| repository.verify(snapshot, progress))).await?;
        Ok(JobResult::Done)
    }

    pub(super) async fn delete(
        &self,
        target: BackupTargetId,
        backups: &[BackupId],
        session: &Session,
    ) -> Result<JobResult, Fault> {
        let mut spared = Vec::new();
        for id in backups {
            let snapshot = self.snapshot_of(*id)?;
            let mark = self.cluster.read(|state| Some(state.backup(*id)?.mark));
            let deleting = session.run(move |repository, _| {
                // Each cluster has its own ID for a target.
                if repository.is_needed_by_other(snapshot, &target.to_string())? {
                    return Ok(false);
                }
                if mark == Some(Mark::Releasing) {
                    repository.set_protected(snapshot, false)?;
                } else if repository.is_protected(snapshot)? {
                    return Ok(false);
                }
                repository.forget(snapshot).map(|()| true)
            });
            if !deleting.await? {
                spared.push(*id);
            }
        }
        if spared.is_empty() {
            return Ok(JobResult::Done);
        }
        Ok(JobResult::Spared(spared))
    }

    pub(super) fn snapshot_of(&self, id: BackupId) -> Result<SnapshotId, Fault> {
        let snapshot =
            (self.cluster).read(|state| state.backup(id)?.stored.as_ref()?.snapshot.parse().ok());
        snapshot.ok_or_else(superseded)
    }
}

/// The manifest of each snapshot, if it is a VM backup. `restic copy` and `restic tag` drop the
/// snapshot's metadata, but keep its files.
fn read_manifests(
    repository: &Repository,
    snapshots: &[SnapshotInfo],
    progress: &Progress,
) -> Result<Vec<(SnapshotId, Option<Manifest>)>, Error> {
    let (mut manifests, mut bare) = (Vec::new(), Vec::new());
    for snapshot in snapshots {
        match snapshot.metadata.as_str() {
            "" => bare.push(snapshot.id),
            metadata => manifests.push((snapshot.id, Manifest::parse(metadata))),
        }
    }
    let file = (MANIFEST_FILE, SMALL_FILE_LEN_MAX);
    repository.read_from_each(&bare, file, progress, |id, bytes| {
        manifests.push((id, bytes.as_deref().and_then(manifest::parse_file)));
    })?;
    Ok(manifests)
}

pub(super) async fn prune(session: &Session) -> Result<JobResult, Fault> {
    let report = (session.run(|repository, progress| repository.prune(progress))).await?;
    info!(
        freed_bytes = report.freed_bytes,
        remaining_bytes = report.remaining_bytes,
        "backup target pruned"
    );
    Ok(JobResult::Done)
}
