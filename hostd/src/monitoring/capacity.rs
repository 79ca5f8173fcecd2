//! Measures the free space of local storage and of mounted pools.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::ids::{HostId, PoolId};
use api::monitoring::StorageCapacity;
use api::pools::Medium;
use hostd_state::State;
use hostd_state::records::space::Storage;
use hostd_sys::background;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use uuid::Uuid;

use super::{Monitor, lock};
use crate::loops::Pacer;

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Distinguishes a mounted pool from its empty mount point.
const POOL_MARKER: &str = "limiquantix-pool";

/// One host's measurements by pool ID. Local storage has the host's ID.
pub(super) type Spaces = BTreeMap<Uuid, Space>;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Space {
    total_bytes: u64,
    free_bytes: u64,
}

pub(super) async fn run(monitor: Arc<Monitor>, mut pacer: Pacer) {
    // A hung NFS server blocks its probe indefinitely, so each pool has at most one.
    let mut probes = BTreeMap::new();
    loop {
        pacer.next().await;
        let mut paths = BTreeMap::from([(monitor.host.0, monitor.data.clone())]);
        monitor.cluster.read(|state| {
            for pool in state
                .pools()
                .filter(|pool| pool.kind.properties().medium == Medium::Files)
            {
                paths.insert(
                    pool.id.0,
                    monitor
                        .data
                        .join(format!("pools/{}/{POOL_MARKER}", pool.id)),
                );
            }
        });
        for (id, path) in paths {
            let pending = probes.entry(id).or_insert_with(|| probe(path));
            let Ok(result) = tokio::time::timeout(PROBE_TIMEOUT, pending).await else {
                background::failed(&format!("storage {id} did not answer"));
                continue;
            };
            probes.remove(&id);
            let mut spaces = lock(&monitor.spaces);
            let own = spaces.entry(monitor.host).or_default();
            match result {
                Ok(space) => own.insert(id, space),
                Err(_) => {
                    background::failed(&format!("could not measure storage {id}"));
                    own.remove(&id)
                }
            };
        }
    }
}

/// Uses a detached thread, which cannot delay shutdown. Any failure closes the channel.
fn probe(path: PathBuf) -> oneshot::Receiver<Space> {
    let (sender, receiver) = oneshot::channel();
    let _ = std::thread::Builder::new().spawn(move || {
        if let Ok(fs) = rustix::fs::statvfs(path) {
            let _ = sender.send(Space {
                total_bytes: fs.f_blocks.saturating_mul(fs.f_frsize),
                free_bytes: fs.f_bavail.saturating_mul(fs.f_frsize),
            });
        }
    });
    receiver
}

/// Lists the storage that some host has measured.
pub(super) fn list(state: &State, reports: &BTreeMap<HostId, Spaces>) -> Vec<StorageCapacity> {
    let hosts = state
        .compute_hosts()
        .map(|host| (host.id.0, Some(host.id), None, &host.name));
    let pools = state
        .pools()
        .map(|pool| (pool.id.0, None, Some(pool.id), &pool.name));
    hosts
        .chain(pools)
        .filter_map(|(id, host, pool, name)| {
            let space = reports
                .values()
                .filter_map(|report| report.get(&id))
                .min_by_key(|space| space.free_bytes)
                .copied();
            let space = pool.and_then(|pool| block_space(state, pool)).or(space)?;
            let storage = Storage::of(pool, HostId(id));
            Some(StorageCapacity {
                used_bytes: space.total_bytes.saturating_sub(space.free_bytes),
                provisioned_bytes: state.provisioned_bytes(storage),
                trash_bytes: state.trash_bytes_in(storage),
                available_bytes: state.space(storage).and_then(|it| it.available_bytes),
                overcommit_percent: state.overcommit_percent(storage),
                pool,
                host,
                name: name.clone(),
                total_bytes: space.total_bytes,
                free_bytes: space.free_bytes,
            })
        })
        .collect()
}

/// Block pools report their usage through the replicated state.
fn block_space(state: &State, pool: PoolId) -> Option<Space> {
    let status = state
        .pool(pool)?
        .status
        .as_ref()
        .filter(|status| status.total_bytes > 0)?;
    Some(Space {
        total_bytes: status.total_bytes,
        free_bytes: status.total_bytes.saturating_sub(status.used_bytes),
    })
}
