//! Compares the catalog with the files of a repository, and keeps the protection marks current.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::ids::BackupTargetId;
use hostd_backup::SnapshotId;
use hostd_state::Fault;
use hostd_state::jobs::backups::BackupChange;
use hostd_state::jobs::backups::inventory::BackupSighting;
use hostd_state::records::backups::Mark;
use hostd_state::records::backups::{Job, Work};
use tracing::warn;

use super::session::Session;
use super::{Backups, CancelOnDrop, propose, refusal};
use crate::loops::Pacer;
use crate::workers::Workers;

const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
const BACK_OFF: Duration = Duration::from_secs(60);
const SIGHTINGS_PER_REPORT: usize = 4096;

impl Backups {
    /// While this host leads, checks each target regularly and after a change of protection.
    pub(super) async fn run_inventory(self: Arc<Self>, mut pacer: Pacer) {
        let mut workers = Workers::<BackupTargetId>::new();
        let mut checked_at = Instant::now();
        loop {
            pacer.next().await;
            workers.reap();
            let mut due = BTreeSet::new();
            self.cluster.read(|state| {
                let pending = state.backups().filter(|it| state.is_protection_pending(it));
                due.extend(pending.map(|it| it.target));
                if checked_at.elapsed() >= CHECK_INTERVAL {
                    checked_at = Instant::now();
                    let all = state.listed_backup_targets();
                    due.extend(all.filter(|it| it.repository.is_some()).map(|it| it.id));
                }
            });
            for target in due {
                workers.spawn_with_back_off(target, BACK_OFF, self.clone().check_target(target));
            }
        }
    }

    async fn check_target(self: Arc<Self>, target: BackupTargetId) -> Result<(), Fault> {
        let cancel = CancelOnDrop(Arc::default());
        let session = self.open_inbound(target, cancel.0.clone()).await?;
        (self
            .take_inventory(target, &session, BTreeSet::new())
            .await?)
            .map_or(Ok(()), Err)
    }

    /// A backup looks only for those of its own VM, or a run would list the target once per VM.
    pub(super) async fn needs_inventory(&self, job: &Job, open: &Session) -> Result<bool, Fault> {
        let Some(vm) = job.backs_up() else {
            return Ok(job.work == Work::Prune);
        };
        let own: Vec<SnapshotId> = self.cluster.read(|state| {
            let own = (state.backups()).filter(|it| (it.vm, it.target) == (vm, job.target));
            Vec::from_iter(own.filter_map(|it| it.stored.as_ref()?.snapshot.parse().ok()))
        });
        (open.run(move |it, _| Ok(own.iter().any(|id| it.snapshot(*id).is_err())))).await
    }

    /// Reports what differs from the catalog. Returns why a mark could not be changed, which must
    /// not fail a task on a full or read-only target.
    pub(super) async fn take_inventory(
        &self,
        target: BackupTargetId,
        session: &Session,
        incomplete: BTreeSet<SnapshotId>,
    ) -> Result<Option<Fault>, Fault> {
        // Read first: a backup that completes during the listing must not count as missing.
        let entries: Vec<_> = self.cluster.read(|state| {
            let own = state.backups().filter(|it| it.target == target);
            let entries = own.filter_map(|it| {
                let snapshot: SnapshotId = it.stored.as_ref()?.snapshot.parse().ok()?;
                let wanted = (it.protected || it.mark == Mark::Releasing).then_some(it.protected);
                Some((it.id, it.revision, snapshot, wanted))
            });
            entries.collect()
        });
        let configuration = self.cluster.read(|state| {
            let own = state.configuration_backup();
            let newest: SnapshotId = own.snapshots.last()?.parse().ok()?;
            (own.target == Some(target) && own.task.is_none() && !state.awaits_confirmation())
                .then_some(newest)
        });
        let listing = session.run(|it, _| Ok((it.snapshot_ids()?, it.protected_ids()?)));
        let (snapshots, marks) = listing.await?;
        if configuration.is_some_and(|it| !snapshots.contains(&it) || incomplete.contains(&it)) {
            super::configuration::start(&self.cluster, self.host).await;
        }
        let (mut sightings, mut failure) = (Vec::new(), None::<Fault>);
        for (backup, revision, snapshot, wanted) in entries {
            let mut marked = marks.contains(&snapshot);
            if wanted == Some(!marked) && (marked || failure.is_none()) {
                match session
                    .run(move |it, _| it.set_protected(snapshot, !marked))
                    .await
                {
                    Ok(()) => marked = !marked,
                    Err(fault) => failure = Some(fault),
                }
            }
            sightings.push(BackupSighting {
                backup,
                revision,
                missing: !snapshots.contains(&snapshot),
                incomplete: incomplete.contains(&snapshot),
                marked,
            });
        }
        self.cluster.read(|state| {
            sightings.retain(|seen| state.backup(seen.backup).is_some_and(|it| seen.changes(it)));
        });
        for batch in sightings.chunks(SIGHTINGS_PER_REPORT) {
            let sightings = batch.to_vec();
            (propose(&self.cluster, BackupChange::Seen { sightings }).await).map_err(refusal)?;
        }
        if let Some(Fault { cause, .. }) = &failure {
            warn!(%target, %cause, "could not change the protection of a backup in its repository");
        }
        Ok(failure)
    }
}
