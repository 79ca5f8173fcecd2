//! Removes the scratch clones of copies that were interrupted and will not be repeated, for example
//! because their host was removed.

use std::sync::Arc;

use api::FaultCode;
use api::ids::{HostId, PoolId, VolumeId};
use api::pools::{PoolPhase, SnapshotMethod};
use hostd_state::{Fault, State};
use hostd_sys::background;
use hostd_sys::fault;
use tracing::{debug, warn};

use super::HostBackends;
use crate::cluster::Cluster;
use crate::loops::Pacer;
use crate::storage::passes;
use crate::vms::BackendTypes;

/// Sweeps this host's pools. That is rare, because it lists them, and a clone only wastes space.
pub(super) async fn sweep<B: BackendTypes>(
    (cluster, host, backends): (Cluster, HostId, Arc<HostBackends<B>>),
    mut pacer: Pacer,
) {
    loop {
        pacer.next().await;
        let pools = cluster.read(|state| swept_by(state, host));
        for pool in pools {
            let copies = current_copies(cluster.clone());
            match backends.volumes.remove_orphaned_scratch(pool, copies).await {
                Ok(()) => {}
                Err(fault) if passes(&fault) => {
                    background::failed(&fault.cause);
                    debug!(%pool, cause = fault.cause, "postponed a sweep for scratch clones");
                }
                Err(fault) => {
                    background::failed(&fault.cause);
                    warn!(%pool, cause = fault.cause, "could not sweep for scratch clones");
                }
            }
        }
    }
}

/// The pools with native snapshots for which `host` is the first host that has access.
fn swept_by(state: &State, host: HostId) -> Vec<PoolId> {
    let mut pools = Vec::new();
    for pool in state.pools().filter(|_| !state.awaits_confirmation()) {
        let first = state
            .compute_hosts()
            .find(|it| it.is_up() && pool.phase_on(it.id) == PoolPhase::Ready);
        let sweeper = pool.kind.host().or(first.map(|it| it.id));
        if sweeper == Some(host) && pool.kind.properties().snapshots == SnapshotMethod::Native {
            pools.push(pool.id);
        }
    }
    pools
}

/// The volumes that are being created as copies. The read is linearizable, because an outdated
/// state would lack a copy that another host has just begun.
async fn current_copies(cluster: Cluster) -> Result<Vec<VolumeId>, Fault> {
    if let Err(error) = cluster.linearizable().await {
        let next = "the host retries when it has quorum";
        return Err(fault(FaultCode::PoolAway, error.to_string(), next));
    }
    Ok(cluster.read(copies_in))
}

fn copies_in(state: &State) -> Vec<VolumeId> {
    let copies = state.volumes().filter(|it| it.original.is_some());
    copies.map(|it| it.id).collect()
}
