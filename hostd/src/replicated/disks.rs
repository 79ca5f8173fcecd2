//! Keeps this host's disks as the replicated state wants them, and reports their faults.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::ids::{PoolDiskId, PoolId, TaskId};
use api::pools::replicated::ReplicationPlanRequest;
use hostd_state::State;
use hostd_state::records::pools::replicated::{Desired, DiskPhase, DiskRecord, Stage};
use hostd_state::transitions::pools::replicated::plan::{self, Offers};
use hostd_state::transitions::pools::replicated::{HostAddress, ReplicationChange};
use hostd_sys::background;
use hostd_sys::tasks::spawn;
use tokio::task::JoinHandle;
use tracing::{debug, info, warn};

use super::{Replicator, on_thread};
use crate::config::CONTRIBUTE_DISKS_FILE;
use crate::host::update::is_on_trial;
use crate::loops::Pacer;
use crate::storage::replicated::DiskError;

const CONTRIBUTE_RETRY: Duration = Duration::from_secs(60);
/// How long a seed's offer lasts. Later, a blank disk may be one that was left out on purpose.
const CONTRIBUTE_MS: u64 = 24 * 3_600_000;

impl Replicator {
    /// A daemon that has crashed stays down until the next pass.
    pub(super) async fn run_disks(self: Arc<Self>, mut pacer: Pacer) {
        // Each disk has its own task, so that a hung disk holds up no other.
        let mut busy: BTreeMap<PoolDiskId, JoinHandle<()>> = BTreeMap::new();
        loop {
            pacer.next().await;
            busy.retain(|_, task| !task.is_finished());
            let desired = self.cluster.read(|state| {
                let (_, layout) = state.replicated_pool()?;
                layout.disks_of(self.host).next()?;
                state.desired_replication().map(Arc::new)
            });
            let mut unwanted = self.engine.open_disks();
            if let Some(desired) = desired {
                let has_address = self.follow_address(&desired).await;
                for disk in desired.layout.disks_of(self.host) {
                    unwanted.retain(|id| *id != disk.id);
                    let waits = self.cluster.read(|it| it.delays_deletion(disk.id.0));
                    if !waits && (has_address || disk.phase == DiskPhase::Erasing) {
                        let run = || {
                            let work = self.clone().run_disk(desired.clone(), disk.clone());
                            spawn(background::worker(&format!("{:?}", disk.id), work))
                        };
                        busy.entry(disk.id).or_insert_with(run);
                    }
                }
            }
            for disk in unwanted {
                let engine = self.engine.clone();
                let release = async move {
                    if let Some(Err(error)) = on_thread(move || engine.release_disk(disk)).await {
                        warn!(%disk, %error, "could not release a disk");
                    }
                };
                busy.entry(disk).or_insert_with(|| spawn(release));
            }
        }
    }

    /// Reports a changed address. Returns whether the daemons can listen on the recorded one.
    async fn follow_address(&self, desired: &Desired) -> bool {
        let Some(address) = self.addresses().await.address(desired.layout.network) else {
            return false;
        };
        let host = self.host;
        let is_recorded = desired.layout.addresses.get(&host) == Some(&address);
        if !is_recorded {
            info!(%address, "the replicated pool follows this host's new address");
            let change = ReplicationChange::Address(HostAddress { host, address });
            self.report(desired.pool, change).await;
        }
        is_recorded
    }

    async fn run_disk(self: Arc<Self>, desired: Arc<Desired>, record: DiskRecord) {
        let (pool, disk, name) = (desired.pool, record.id, record.disk.clone());
        let known = record.condition.as_ref().map(|it| it.code.clone());
        let is_erasing = record.phase == DiskPhase::Erasing;
        let this = self.clone();
        let run = move || (this.engine).run_disk(&desired, &record, is_on_trial(&this.roots));
        let change = match on_thread(run).await {
            Some(Ok(())) if is_erasing => ReplicationChange::DiskErased { disk },
            Some(Ok(())) if known.is_some() => {
                info!(disk = name, "a disk of the replicated pool works again");
                ReplicationChange::DiskObserved { disk, fault: None }
            }
            Some(Err(DiskError::Failed(fault))) if known.as_ref() != Some(&fault.code) => {
                background::failed(&fault.cause);
                warn!(disk = name, cause = fault.cause, "a pool disk has failed");
                let fault = Some(fault);
                ReplicationChange::DiskObserved { disk, fault }
            }
            Some(Err(DiskError::Waiting(cause))) => {
                return debug!(disk = name, cause, "a pool disk is waiting");
            }
            _ => return,
        };
        self.report(pool, change).await;
    }

    /// Adds this host's blank disks to the replicated pool once, if its seed asked for that.
    pub(super) async fn contribute_disks(self: Arc<Self>, mut pacer: Pacer) {
        let marker = self.state.join(CONTRIBUTE_DISKS_FILE);
        while marker.exists() {
            pacer.next().await;
            match is_offered(&marker, self.cluster.now().0) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    warn!(%error, "could not check the seed's offer of blank disks");
                    pacer.pause(CONTRIBUTE_RETRY);
                    continue;
                }
            }
            let pool = self.cluster.read(|state| {
                let (pool, layout) = state.replicated_pool()?;
                (layout.stage == Stage::Serving).then_some(pool.id)
            });
            let Some(pool) = pool else { continue };
            let added = self.add_blank_disks(pool).await;
            let removed = added.and_then(|()| Ok(std::fs::remove_file(&marker)?));
            if let Err(error) = removed {
                warn!(%error, "could not add this host's blank disks to the replicated pool");
                pacer.pause(CONTRIBUTE_RETRY);
            }
        }
    }

    async fn add_blank_disks(&self, pool: PoolId) -> anyhow::Result<()> {
        let offer = self.offer_of(self.host).await;
        let offers = Offers::from([(self.host, offer.map_err(anyhow::Error::msg)?)]);
        let request = ReplicationPlanRequest {
            all_blank_disks: true,
            ..ReplicationPlanRequest::default()
        };
        let select = |state: &State| plan::select(state, &offers, &request);
        let selection = self.cluster.read(select)?;
        if !selection.disks.is_empty() {
            let change = ReplicationChange::Disks {
                task: TaskId::mint(),
                add: selection.new_disks(PoolDiskId::mint),
                remove: Vec::new(),
                keep: Vec::new(),
                addresses: selection.addresses,
            };
            self.propose(pool, change).await?;
        }
        let disks = selection.disks.len();
        info!(
            disks,
            "added this host's blank disks to the replicated pool"
        );
        Ok(())
    }
}

/// Whether the offer still holds. The first call stores the time, and a late one removes the marker.
fn is_offered(marker: &std::path::Path, now_ms: u64) -> std::io::Result<bool> {
    let Ok(since) = std::fs::read_to_string(marker)?.parse::<u64>() else {
        hostd_sys::durable::write_private(marker, now_ms.to_string().as_bytes())?;
        return Ok(true);
    };
    let is_current = now_ms.abs_diff(since) < CONTRIBUTE_MS;
    if !is_current {
        warn!("the seed's offer of blank disks has expired; add them to the pool explicitly");
        std::fs::remove_file(marker)?;
    }
    Ok(is_current)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seeds_offer_of_disks_expires_after_a_day() {
        let state = tempfile::tempdir().unwrap();
        let marker = state.path().join(CONTRIBUTE_DISKS_FILE);
        std::fs::write(&marker, "").unwrap();
        let times = [5, CONTRIBUTE_MS + 4, CONTRIBUTE_MS + 5];
        let offered = times.map(|now| is_offered(&marker, now).unwrap());
        assert_eq!((offered, marker.exists()), ([true, true, false], false));
    }
}
