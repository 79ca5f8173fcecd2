//! Keeps the definition of each VM on shared storage beside its disks.
//!
//! A definition is read before it is written, so a restart or an idle cluster writes nothing. It is
//! removed with its volume, after this daemon has seen its VM leave the volume, or when a restore
//! that keeps it elsewhere is confirmed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::ids::{HostId, PoolId, VolumeId};
use hostd_state::backups::Definition;
use hostd_state::backups::definition::Unreadable;
use hostd_state::{Fault, State};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;
use tracing::warn;

use super::{IDLE, Reconciler, RoundError};
use crate::cluster::Cluster;
use crate::storage::pools::HostVolumes;

/// Repairs a definition that was damaged, or replaced by the late write of a failed host.
const RECHECK: Duration = Duration::from_secs(600);

type Place = (PoolId, VolumeId);
/// The definition that each volume should have. `None` removes it.
type Due = BTreeMap<PoolId, BTreeMap<VolumeId, Option<Definition>>>;

#[derive(Default)]
struct Memory {
    /// The state's definition at the last comparison, and when the next comparison is due.
    checked: BTreeMap<Place, (Definition, Instant)>,
    /// When to try again after a failure, and its cause.
    retries: BTreeMap<Place, (Instant, String)>,
    is_unconfirmed: bool,
    /// The pools that may have definitions which the confirmation of a restore has rejected.
    unswept: BTreeSet<PoolId>,
}

struct Definitions {
    cluster: Cluster,
    host: HostId,
    volumes: HostVolumes,
    memory: Mutex<Memory>,
}

/// Runs until it is dropped.
pub(crate) async fn keep(cluster: Cluster, host: HostId, volumes: HostVolumes) {
    let (wakes, (_stop, stopped)) = (vec![cluster.watch_resources()], watch::channel(false));
    let reconciler = Definitions {
        cluster,
        host,
        volumes,
        memory: Mutex::default(),
    };
    super::drive(reconciler, wakes, stopped).await;
}

impl Memory {
    fn due(&mut self, state: &State, host: HostId) -> Due {
        let (mut due, mut used, now) = (Due::new(), BTreeSet::new(), Instant::now());
        let was_unconfirmed = self.is_unconfirmed;
        self.is_unconfirmed = state.awaits_confirmation();
        self.retries.retain(|_, it| now < it.0);
        self.checked.retain(|it, _| state.pool(it.0).is_some());
        let mut add = |place: Place, wanted| {
            if !self.retries.contains_key(&place) {
                due.entry(place.0).or_default().insert(place.1, wanted);
            }
        };
        let own = state
            .volumes()
            .filter(|it| it.host == host && it.pool.is_some());
        let written = self.checked.keys().map(|it| state.volume_of_stored(it.1));
        let volumes = BTreeSet::from_iter(own.map(|it| it.id).chain(written));
        let users = volumes.into_iter().flat_map(|it| state.vms_with_volume(it));
        let mut vms = BTreeMap::from_iter(users.map(|it| (it.id, it)));
        let homes = vms.values().filter_map(|vm| state.definition_volume(vm));
        let homes = BTreeSet::from_iter(homes.map(|it| (it.0, state.stored_id(it.1.id))));
        // A definition is removed only if no VM of the cluster uses its place.
        if self.checked.keys().any(|it| !homes.contains(it)) {
            vms.extend(state.vms().map(|it| (it.id, it)));
        }
        for vm in vms.into_values() {
            let Some((pool, volume)) = state.definition_volume(vm) else {
                continue;
            };
            let place = (pool, state.stored_id(volume.id));
            used.insert(place);
            let may_write = volume.host == host && state.has_settled_disks(vm);
            if let Some(last) = self.checked.get_mut(&place)
                && (!may_write || was_unconfirmed != self.is_unconfirmed)
            {
                last.1 = now;
            }
            let last = self.checked.get(&place).filter(|it| now < it.1);
            if may_write
                && let Some(wanted) = state.definition(vm)
                && last.is_none_or(|it| it.0 != wanted)
            {
                add(place, Some(wanted));
            }
        }
        let left = self.checked.keys().filter(|it| !used.contains(*it));
        left.for_each(|place| add(*place, None));
        due
    }

    fn must_write(
        &self,
        place: Place,
        stored: Option<Result<Definition, Unreadable>>,
        wanted: Option<&Definition>,
    ) -> bool {
        let last = self.checked.get(&place).map(|it| &it.0);
        match (stored, wanted) {
            (None, _) => wanted.is_some(),
            (Some(Err(_)), _) => wanted.is_some() && !self.is_unconfirmed,
            // A definition that the restored state has never had may be newer than that state.
            (Some(Ok(stored)), _) if self.is_unconfirmed => {
                last.is_some_and(|it| it.agrees_with(&stored)) && last != wanted
            }
            (Some(Ok(stored)), None) => last.is_some_and(|it| it.contents.vm == stored.contents.vm),
            (Some(Ok(mut stored)), Some(wanted)) => {
                stored.revision = wanted.revision;
                stored != *wanted
            }
        }
    }

    fn failed(&mut self, (pool, volume): Place, fault: &Fault) {
        let is_away = crate::storage::passes(fault);
        if !is_away {
            warn!(%pool, %volume, cause = fault.cause, "could not store a VM's definition");
        }
        let pause = Duration::from_secs(if is_away { 2 } else { 60 });
        let retry = (
            Instant::now() + pause,
            format!("volume {volume}: {}", fault.cause),
        );
        self.retries.insert((pool, volume), retry);
    }
}

impl Definitions {
    /// Takes over the definitions of this host's VMs, so that those beside other volumes are
    /// removed. After two restores of one backup, their revisions could make them look newer.
    async fn sweep(&self, memory: &mut Memory) {
        let pools = |state: &State| BTreeSet::from_iter(state.pools().map(|it| it.id));
        if self.cluster.read(State::awaits_confirmation) {
            memory.unswept = self.cluster.read(pools);
            return;
        }
        for pool in std::mem::take(&mut memory.unswept) {
            let found = self.volumes.definitions(pool, None).await;
            if found.as_ref().is_err_and(crate::storage::passes) {
                memory.unswept.extend(self.cluster.read(pools).take(&pool));
            }
            for (volume, stored) in found.into_iter().flatten() {
                let Ok(stored) = stored else { continue };
                let writer = self.cluster.read(|state| {
                    let vm = state.vm(stored.contents.vm)?;
                    (state.has_settled_disks(vm)).then_some(state.definition_volume(vm)?.1.host)
                });
                if writer == Some(self.host) {
                    (memory.checked).insert((pool, volume), (stored, Instant::now()));
                }
            }
        }
    }
}

impl Reconciler for Definitions {
    const NAME: &'static str = "VM definitions";

    async fn round(&self) -> Result<Duration, RoundError> {
        // Without a lease, this host's state may be older than what another host has stored.
        if vmm::lease::now_ms() >= *self.cluster.lease().borrow() {
            return Ok(Duration::from_secs(1));
        }
        let mut memory = self.memory.lock().await;
        self.sweep(&mut memory).await;
        let (due, revision) = (self.cluster).read(|it| (memory.due(it, self.host), it.revision()));
        for (pool, volumes) in due {
            let only = Some(volumes.keys().copied().collect());
            let mut stored = self.volumes.definitions(pool, only).await;
            for (volume, wanted) in volumes {
                let place = (pool, volume);
                let result = match stored.as_mut().map(|it| it.remove(&volume)) {
                    Err(fault) => Err(fault.clone()),
                    Ok(old) => match memory.must_write(place, old, wanted.as_ref()) {
                        true => {
                            self.volumes
                                .write_definition(place, wanted.clone(), revision)
                                .await
                        }
                        false => Ok(()),
                    },
                };
                let next = Instant::now() + RECHECK;
                match (result, wanted) {
                    (Err(fault), _) => memory.failed(place, &fault),
                    (Ok(()), Some(wanted)) => drop(memory.checked.insert(place, (wanted, next))),
                    (Ok(()), None) => drop(memory.checked.remove(&place)),
                }
            }
        }
        let Some((retry, cause)) = memory.retries.values().min() else {
            return Ok(IDLE);
        };
        hostd_sys::background::failed(cause);
        Ok(retry.saturating_duration_since(Instant::now()))
    }
}
