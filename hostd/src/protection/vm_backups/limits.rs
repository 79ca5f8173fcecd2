//! This host's bandwidth limit for each backup target, which all its jobs share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use api::ids::BackupTargetId;
use hostd_backup::Bandwidth;
use hostd_state::State;

#[derive(Default)]
pub(crate) struct Limits(Mutex<BTreeMap<BackupTargetId, Arc<Bandwidth>>>);

impl Limits {
    pub(super) fn of(&self, state: &State, target: BackupTargetId) -> Arc<Bandwidth> {
        let bandwidth = self.all().entry(target).or_default().clone();
        self.update(state);
        bandwidth
    }

    /// Applies the targets' settings to running jobs, and drops the limits that no job uses.
    pub(super) fn update(&self, state: &State) {
        let bytes = |mib: Option<u32>| u64::from(mib.unwrap_or(0)) << 20;
        self.all().retain(|id, bandwidth| {
            if let Some(site) = state.site_of_target(*id).filter(|it| it.outbound == *id) {
                // A site's limit applies to all hosts together.
                let jobs = state
                    .backup_jobs()
                    .filter(|it| it.started && it.target == *id);
                let hosts = BTreeSet::from_iter(jobs.map(|it| it.host)).len().max(1);
                (bandwidth.upload).set(bytes(site.bandwidth_mib_per_second) / hosts as u64);
            } else if let Some(target) = state.backup_target(*id) {
                bandwidth.upload.set(bytes(target.upload_mib_per_second));
                (bandwidth.download).set(bytes(target.download_mib_per_second));
            }
            Arc::strong_count(bandwidth) > 1
        });
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<BackupTargetId, Arc<Bandwidth>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
