//! Checks the recovery points that another site offers, and prunes what it has left behind.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, SystemTime};

use api::FaultCode;
use api::ids::{BackupTargetId, SiteId, VmId};
use api::units::Millis;
use hostd_backup::{Error, Progress, Repository, SnapshotId};
use hostd_state::jobs::backups::JobResult;
use hostd_state::jobs::sites::SiteChange;
use hostd_state::records::backups::{Contents, Work};
use hostd_state::{Fault, State};
use hostd_sys::fault;
use tracing::{info, warn};

use super::locked;
use crate::protection::vm_backups::manifest::{self, Manifest};
use crate::protection::vm_backups::session::Session;
use crate::protection::vm_backups::{Backups, CancelOnDrop, RETRY, refusal, restore, superseded};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// A prune is repeated this often while the check of a point holds a lock.
const PRUNE_ATTEMPTS: u32 = 10;
/// A failing check becomes the VM's condition after this many attempts.
const FAILURES_PER_REPORT: u64 = 3;

impl Backups {
    pub(super) async fn check_points(self: Arc<Self>, site: SiteId) -> Result<(), Fault> {
        let Some(inbound) = self.cluster.read(|state| Some(state.site(site)?.inbound)) else {
            return Ok(());
        };
        let mut offers = self.cluster.read(State::offered_points);
        offers.retain(|(_, target, _)| *target == inbound);
        let known = self.sites.get(site);
        let earlier = std::mem::take(&mut *locked(&known.failed_checks));
        let mut result = Ok(());
        for (vm, _, snapshot) in offers {
            if let Err(fault) = self.check_point(vm, inbound, &snapshot).await {
                warn!(%site, %vm, %snapshot, cause = fault.cause, "could not check a point");
                result = Err(fault.clone());
                let failures = earlier.get(&vm).copied().unwrap_or(0) + 1;
                if failures < FAILURES_PER_REPORT {
                    locked(&known.failed_checks).insert(vm, failures);
                    continue;
                }
                let change = SiteChange::CheckFailed {
                    vm,
                    snapshot,
                    fault,
                };
                if let Err(error) = self.change_site(change).await {
                    warn!(%site, %vm, %error, "could not record the failed check of a point");
                }
            }
        }
        result
    }

    async fn check_point(
        &self,
        vm: VmId,
        inbound: BackupTargetId,
        snapshot: &str,
    ) -> Result<(), Fault> {
        let (is_pruning, is_known) = self.cluster.read(|state| {
            let mut jobs = state.backup_jobs();
            let is_pruning =
                jobs.any(|it| it.target == inbound && it.started && it.work == Work::Prune);
            (is_pruning, is_in_catalog(state, inbound, snapshot))
        });
        // A prune that began before the snapshot arrived may still delete its chunks.
        if is_pruning {
            return Ok(());
        }
        // Otherwise, the expiry of this point would delete the snapshot of another.
        if is_known {
            return (self.reject_point(vm, snapshot, "it belongs to another point")).await;
        }
        let Ok(id) = snapshot.parse::<SnapshotId>() else {
            return self.reject_point(vm, snapshot, "its ID is invalid").await;
        };
        let cancel = CancelOnDrop(Arc::default());
        let session = self.open_inbound(inbound, cancel.0.clone()).await?;
        let inspecting =
            session.run(
                move |repository, progress| match inspect(repository, id, progress) {
                    Err(
                        error @ (Error::Invalid(_)
                        | Error::Damaged(_)
                        | Error::Unsupported(_)
                        | Error::NoSnapshot(_)
                        | Error::NoFile(_)),
                    ) => Ok(Err(error.to_string())),
                    other => other.map(Ok),
                },
            );
        let verdict: Result<Contents, String> = inspecting.await?;
        match verdict {
            Ok(contents) => {
                let change = SiteChange::Accept {
                    vm,
                    snapshot: snapshot.to_owned(),
                    contents: Box::new(contents.for_level(self.cluster.read(State::level))),
                };
                self.change_site(change).await.map_err(refusal)?;
                info!(%vm, snapshot, "received a complete recovery point");
                (session
                    .run(|repository, progress| repository.extend_object_locks(false, progress)))
                .await
            }
            Err(cause) => {
                self.reject_point(vm, snapshot, &cause).await?;
                // A previous leader may have accepted it meanwhile.
                if (self.cluster).read(|state| is_in_catalog(state, inbound, snapshot)) {
                    return Ok(());
                }
                // An incomplete snapshot would make every prune fail.
                session
                    .run(move |repository, _| repository.forget(id))
                    .await
            }
        }
    }

    async fn reject_point(&self, vm: VmId, snapshot: &str, cause: &str) -> Result<(), Fault> {
        warn!(%vm, snapshot, cause, "rejecting a recovery point");
        let cause = format!("the received recovery point is unusable: {cause}");
        let next = "the other site sends a new point; earlier points are kept";
        let change = SiteChange::Reject {
            vm,
            snapshot: snapshot.to_owned(),
            fault: fault(FaultCode::ChecksumMismatch, cause, next),
        };
        self.change_site(change).await.map(drop).map_err(refusal)
    }

    pub(in crate::protection) async fn prune_inbound(
        &self,
        inbound: BackupTargetId,
        session: &Session,
    ) -> Result<JobResult, Fault> {
        let listing = session.run(|repository, _| repository.snapshots()).await?;
        let now = SystemTime::now();
        // A wrong clock must not make an unfinished transfer look abandoned.
        let error_ms = self.cluster.read(|it| it.date_error_ms(Millis::now()));
        let error = Duration::from_millis(error_ms);
        let mut unused = listing.damaged;
        let recovered = (self.cluster)
            .read(|state| {
                state
                    .site_of_target(inbound)?
                    .keeps_unknown_until(Millis::now())
            })
            .map(|it| SystemTime::UNIX_EPOCH + Duration::from_millis(it.0) + error);
        for snapshot in listing.snapshots {
            if !(now - DAY - error..now + DAY + error).contains(&snapshot.time)
                && recovered.is_none_or(|it| it < snapshot.time)
            {
                unused.push(snapshot.id);
            }
        }
        let unfinished = self.cluster.read(|state| {
            let site = state.site_of_target(inbound)?;
            // A restored catalog lacks the newest points, which a lost site cannot send again.
            if site.condition.is_some() {
                unused.clear();
            }
            let mut kept = BTreeSet::from_iter(catalog(state, inbound));
            for replica in state.replicas().filter(|it| it.site == site.id) {
                let offered = replica.peer.as_ref().and_then(|it| it.point.as_ref());
                kept.extend(offered.map(|it| it.snapshot.as_str()));
            }
            unused.retain(|id| !kept.contains(id.to_string().as_str()));
            Some(state.unfinished_since(site.id, Millis::now()))
        });
        let before = match unfinished.ok_or_else(superseded)? {
            Some(since) => SystemTime::UNIX_EPOCH + Duration::from_millis(since.0) - error,
            None => now - error,
        };
        let forgotten = unused.len();
        let pruning = session.run(move |repository, progress| {
            for id in unused {
                repository.forget(id)?;
            }
            let mut attempts = 1;
            loop {
                // The state machine has already let the prune wait for the other site's transfers.
                repository.remove_remote_locks()?;
                match repository.prune_before(before, progress) {
                    Err(Error::Locked(_)) if attempts < PRUNE_ATTEMPTS => thread::sleep(RETRY),
                    result => return result,
                }
                if progress.is_cancelled() {
                    return Err(Error::Cancelled);
                }
                attempts += 1;
            }
        });
        let freed_bytes = pruning.await?.freed_bytes;
        info!(%inbound, forgotten, freed_bytes, "pruned a site's repository");
        Ok(JobResult::Done)
    }
}

/// The snapshots that the catalog lists for a target.
fn catalog(state: &State, target: BackupTargetId) -> impl Iterator<Item = &str> {
    let own = state.backups().filter(move |it| it.target == target);
    own.filter_map(|it| Some(it.stored.as_ref()?.snapshot.as_str()))
}

fn is_in_catalog(state: &State, target: BackupTargetId, snapshot: &str) -> bool {
    catalog(state, target).any(|it| it == snapshot)
}

/// Checks what an instant restore needs. The server has verified each chunk on arrival.
fn inspect(
    repository: &Repository,
    id: SnapshotId,
    progress: &Progress,
) -> Result<Contents, Error> {
    let Some(Manifest { contents, .. }) = Manifest::parse(&repository.snapshot(id)?.metadata)
    else {
        let cause = "its manifest is invalid, or needs a newer version at the receiving site";
        return Err(Error::Invalid(cause.to_owned()));
    };
    repository.update_cache(false, progress)?;
    let reader = repository.check_complete(id, progress)?;
    for (index, disk) in contents.disks.iter().enumerate() {
        let name = manifest::disk_file(index);
        if Some(reader.check_blocks(&name)?) != disk.size.bytes() {
            return Err(restore::wrong_size(&name));
        }
    }
    restore::read_seeds(&reader)?;
    restore::read_small(&reader, manifest::UEFI_FILE)?;
    restore::read_small(&reader, manifest::TPM_FILE)?;
    Ok(contents)
}
