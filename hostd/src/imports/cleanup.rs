//! Removes the snapshots that imports have released, however long that takes.
//!
//! A release is final, so even a deposed leader may act on it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api::FaultCode;
use hostd_state::State;
use hostd_state::jobs::imports::ImportChange;
use hostd_state::records::imports::SourceSnapshot;
use hostd_sys::background;
use hostd_sys::timers;
use hostd_vsphere::Client;
use tokio::time::Instant;
use tracing::{info, warn};

use super::faults::{Problem, snapshot_task};
use super::search::{self, Search, Wanted};
use super::task::{RETRY_MAX, RETRY_MIN};
use super::{Imports, lineage};

/// How long after its release a snapshot may still appear, because its request was under way.
const LATE_CREATION: Duration = Duration::from_secs(60);
/// The longest pause after a failed removal or consolidation, each of which can pause the guest.
const FAILED_TASK_PAUSE_MAX: Duration = Duration::from_secs(300);

/// The names of the snapshots to remove now: the oldest released one of each VM.
pub(super) fn due(state: &State) -> Vec<String> {
    let all = state.import_snapshots();
    let mut released: Vec<_> = all.filter(|it| it.released_at.is_some()).collect();
    released.retain(|it| !state.keeps_import_snapshot(&it.name));
    released.sort_by_key(|it| it.requested_at);
    let mut vms = BTreeSet::new();
    released.retain(|it| vms.insert((it.source, it.vm.id.clone())));
    released.iter().map(|it| it.name.clone()).collect()
}

struct Removal {
    imports: Arc<Imports>,
    record: SourceSnapshot,
    search: Search,
    has_existed: bool,
    first_listed_at: Option<Instant>,
    pause_max: Duration,
}

/// Returns when the snapshot's record is gone.
pub(super) async fn run(imports: Arc<Imports>, name: String) {
    let record = (imports.cluster).read(|state| state.import_snapshot(&name).cloned());
    let Some(record) = record else {
        return;
    };
    let mut shown = record.problem.as_ref().map(|it| it.code.clone());
    let mut removal = Removal {
        imports: imports.clone(),
        has_existed: record.created_at.is_some(),
        record,
        search: Search::default(),
        first_listed_at: None,
        pause_max: RETRY_MAX,
    };
    let mut pause = RETRY_MIN;
    while let Err(problem) = Box::pin(removal.attempt()).await {
        if !problem.is(FaultCode::SnapshotTask) && shown.as_ref() != Some(&problem.fault.code) {
            background::failed(&problem);
            warn!(snapshot = name, %problem, "could not remove a snapshot of a source VM");
            let change = ImportChange::snapshot_removal(name.clone(), Some(&problem.fault));
            if imports.propose(change).await.is_ok() {
                shown = Some(problem.fault.code);
            }
        }
        pause = pause.min(removal.pause_max);
        timers::pause(pause).await;
        pause *= 2;
    }
}

impl Removal {
    /// A VM that cannot be found is a problem: it may only be unregistered.
    async fn attempt(&mut self) -> Result<(), Problem> {
        self.pause_max = RETRY_MAX;
        let session = self.imports.session(self.record.source)?;
        let (client, name) = (&session.client, self.record.name.clone());
        let wanted = Wanted {
            vm: &self.record.vm,
            has_copy: true,
            snapshots: std::slice::from_ref(&name),
            identity: None,
        };
        let vm = Box::pin(self.search.find(&session, &wanted)).await?;
        search::follow(&mut self.record.vm, &vm);
        let listed = lineage::settled(client, &vm.id).await?;
        self.has_existed |= listed.named(&name).is_some();
        let since = *self.first_listed_at.get_or_insert_with(Instant::now);
        if !self.has_existed && since.elapsed() < LATE_CREATION {
            return Err(snapshot_task());
        }
        // A restored state or a deposed leader can leave snapshots without records. A record
        // precedes its snapshot, so a state that is newer than the listing has all that are in use.
        self.imports.cluster.linearizable().await?;
        let mut names: Vec<String> = listed.all.into_iter().map(|it| it.name).collect();
        self.imports.cluster.read(|state| {
            let is_stray =
                |it: &str| are_siblings(it, &name) && state.import_snapshot(it).is_none();
            names.retain(|it| *it == name || is_stray(it));
        });
        if let Err(problem) = remove(client, &vm.id, names).await {
            // A task that is still running has not failed.
            lineage::settled(client, &vm.id).await?;
            self.pause_max = FAILED_TASK_PAUSE_MAX;
            return Err(problem);
        }
        info!(snapshot = name, "removed a snapshot of a source VM");
        let change = ImportChange::snapshot_removal(name, None);
        Ok(self.imports.propose(change).await?)
    }
}

async fn remove(client: &Client, vm: &str, names: Vec<String>) -> Result<(), Problem> {
    for name in names {
        client.remove_snapshot(vm, &name).await?;
    }
    Ok(client.consolidate(vm).await?)
}

/// Whether two names differ only in the revision at their end, and so belong to the same import.
fn are_siblings(found: &str, ours: &str) -> bool {
    let parts = found.rsplit_once('-').zip(ours.rsplit_once('-'));
    parts.is_some_and(|(found, ours)| found.0 == ours.0 && found.1.parse::<u64>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_snapshot_of_the_same_import_is_removed_without_a_record() {
        let ours = "limiquantix-ab12-7";
        assert!(are_siblings("limiquantix-ab12-31", ours));
        for other in ["limiquantix-cd34-7", "limiquantix-ab12-7 keep", "backup"] {
            assert!(!are_siblings(other, ours), "{other}");
        }
    }
}
