//! Backups of the cluster configuration in a repository.
//!
//! A snapshot holds the file that `lqx cluster backup` saves. Its description is in tags, which
//! `restic copy` keeps.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use api::configuration_backups::{ConfigurationBackupSet, StoredConfiguration};
use api::ids::{HostId, TaskId};
use api::units::Millis;
use hostd_backup::{BackupRequest, Error, SnapshotId, SnapshotInfo};
use hostd_state::jobs::backups::{BackupChange, JobResult};
use hostd_state::records::backups::Access;
use hostd_state::{Fault, State};
use tracing::warn;

use super::session::Session;
use super::{Backups, CancelOnDrop, refusal, superseded};
use crate::auth::{HashCost, Passwords};
use crate::cluster::Cluster;
use crate::protection::configuration_backup::Backup;

const TAG: &str = "cluster-configuration";
const FILE: &str = "cluster.backup";
/// Enough host names to tell clusters apart.
const HOSTS_MAX: usize = 8;

/// Queues a backup with the current settings.
pub(super) async fn start(cluster: &Cluster, host: HostId) {
    let (task, set) = (TaskId::mint(), ConfigurationBackupSet::default());
    let change = BackupChange::ConfigurationRun { task, host, set };
    if let Err(error) = super::propose(cluster, change).await {
        warn!(%error, "could not start a backup of the configuration");
    }
}

impl Backups {
    pub(super) async fn save_configuration(&self, session: &Session) -> Result<JobResult, Fault> {
        let state = self.cluster.read(State::clone);
        let schedule = state
            .configuration_schedule()
            .cloned()
            .ok_or_else(superseded)?;
        let mut tags = vec![TAG.to_owned(), format!("revision={}", state.revision())];
        tags.extend((state.hosts().take(HOSTS_MAX)).map(|it| format!("host={}", it.name)));
        let expires_at = (!state.awaits_confirmation()).then(|| state.steady_time());
        let (authority, passwords) = (
            self.tls.authority_pem(),
            Passwords::new(HashCost::default()),
        );
        let backup = Backup { authority, state };
        let file = (backup.seal(&passwords, schedule.passphrase.clone()).await).map_err(refusal)?;
        let now = self.cluster.now();
        let saving = session.run(move |repository, progress| {
            let stored = repository.snapshot_ids()?;
            let earlier = schedule.status.snapshots.iter();
            let mut kept: Vec<SnapshotId> = earlier.filter_map(|it| it.parse().ok()).collect();
            kept.retain(|id| stored.contains(id));
            repository.extend_object_locks(false, progress)?;
            repository.update_cache(false, progress)?;
            let request = BackupRequest {
                name: TAG.to_owned(),
                time: UNIX_EPOCH + Duration::from_millis(now.0),
                tags,
                metadata: String::new(),
                disks: Vec::new(),
                files: vec![(FILE.to_owned(), file)],
            };
            kept.push(repository.backup(&request, progress)?.id);
            let mut names = Vec::from_iter(kept.iter().map(SnapshotId::to_string));
            let surplus = expires_at.map_or_else(Vec::new, |at| schedule.surplus(&names, at));
            for id in kept.iter().filter(|id| surplus.contains(&id.to_string())) {
                repository.forget(*id)?;
            }
            names.retain(|it| !surplus.contains(it));
            Ok(names)
        });
        saving.await.map(JobResult::ConfigurationSaved)
    }

    pub(crate) async fn list_configurations(
        &self,
        access: Access,
    ) -> Result<Vec<StoredConfiguration>, Fault> {
        let cancel = CancelOnDrop(Arc::default());
        let session = self.open_location(access, cancel.0.clone()).await?;
        let listing = session.run(|repository, _| repository.snapshots()).await?;
        Ok(listing
            .snapshots
            .iter()
            .rev()
            .filter_map(describe)
            .collect())
    }

    pub(crate) async fn fetch_configuration(
        &self,
        access: Access,
        snapshot: String,
    ) -> Result<Vec<u8>, Fault> {
        let cancel = CancelOnDrop(Arc::default());
        let session = self.open_location(access, cancel.0.clone()).await?;
        let reading = session.run(move |repository, progress| {
            let id = snapshot.parse()?;
            if !repository.snapshot_ids()?.contains(&id)
                || describe(&repository.snapshot(id)?).is_none()
            {
                return Err(Error::Invalid(format!(
                    "there is no configuration backup {id}"
                )));
            }
            repository.reader(id, progress)?.read_file(FILE)
        });
        reading.await
    }
}

/// `None` if the snapshot is not a configuration backup.
pub(super) fn describe(snapshot: &SnapshotInfo) -> Option<StoredConfiguration> {
    snapshot.tags.iter().find(|it| *it == TAG)?;
    let values = |key: &'static str| {
        snapshot
            .tags
            .iter()
            .filter_map(move |it| it.strip_prefix(key))
    };
    let time = snapshot.time.duration_since(UNIX_EPOCH).ok()?;
    let mut stored = StoredConfiguration::default();
    stored.snapshot = snapshot.id.to_string();
    stored.created_at = Millis(time.as_millis().try_into().ok()?);
    stored.revision = values("revision=").next()?.parse().ok()?;
    stored.hosts = values("host=").filter_map(|it| it.parse().ok()).collect();
    Some(stored)
}
