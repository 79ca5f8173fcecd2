//! Keeps the definition of each VM on shared storage beside its disks.
//!
//! A definition is read before it is written, so a restart or an idle cluster writes nothing. It is
//! removed with its volume or its VM, after this daemon has seen its VM leave the volume, or when a
//! restore that keeps it elsewhere is confirmed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::FaultCode;
use api::ids::{HostId, PoolId, VmId, VolumeId};
use hostd_state::jobs::backups::Definition;
use hostd_state::jobs::backups::definition::Unreadable;
use hostd_state::{Fault, State};
use tokio::sync::Mutex;
use tokio::time::Instant;
use tracing::warn;

use super::set::Rounds;
use super::{IDLE, Reconciler, RoundError};
use crate::cluster::Cluster;
use crate::loops::{Driver, table};
use crate::storage::pools::HostVolumes;

/// Repairs a definition that was damaged, or replaced by the late write of a failed host.
const RECHECK: Duration = Duration::from_secs(600);
/// How long a pool may be unavailable without an alert, as it is just after a boot.
const AWAY_GRACE: Duration = Duration::from_secs(30);

type Place = (PoolId, VolumeId);
/// The definition that each volume should have. `None` removes it.
type Due = BTreeMap<PoolId, BTreeMap<VolumeId, Option<Definition>>>;

#[derive(Default)]
struct Memory {
    /// The state's definition at the last comparison, and when the next comparison is due.
    checked: BTreeMap<Place, (Definition, Instant)>,
    /// When to try again after a failure, and its cause if that deserves an alert.
    retries: BTreeMap<Place, (Instant, Option<String>)>,
    /// Since when each pool has been unavailable.
    away: BTreeMap<PoolId, Instant>,
    /// The places of deleted VMs, with their recoveries, and whether this daemon has cleared them.
    deleted: BTreeMap<Place, ((VmId, u16), bool)>,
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

pub(crate) fn start(driver: &mut Driver, cluster: Cluster, host: HostId, volumes: HostVolumes) {
    let reconciler = Box::new(Definitions {
        cluster,
        host,
        volumes,
        memory: Mutex::default(),
    });
    driver.start(&table::VM_DEFINITIONS, reconciler, Rounds::repeat);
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
        let known = std::mem::take(&mut self.deleted);
        for (place, vm) in state.deleted_definitions(host) {
            let is_cleared = known.get(&place) == Some(&(vm, true));
            self.deleted.insert(place, (vm, is_cleared));
            if !is_cleared {
                add(place, None);
            }
        }
        due
    }

    /// Refuses to replace what a later recovery of the VM has stored, unless the confirmation of
    /// this cluster's own restore has taken that definition over.
    fn check_owner(
        &self,
        place: Place,
        stored: &Definition,
        wanted: Option<&Definition>,
    ) -> Result<(), Fault> {
        let last = self.checked.get(&place).map(|it| &it.0);
        let own = wanted.into_iter().chain(last);
        let own = own.filter(|it| it.contents.vm == stored.contents.vm);
        match own.map(|it| it.recoveries).max() {
            Some(own) if own < stored.recoveries && !self.is_unconfirmed => Err(Fault::new(
                FaultCode::InUse,
                "a cluster that was recovered later owns the VM; if this is a host of the former \
                 cluster, shut it down",
                "reinstall the hosts of the former cluster",
            )),
            _ => Ok(()),
        }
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
            (Some(Ok(stored)), None) => {
                // A cluster that was recovered later may still have the VM.
                let is_deleted = self
                    .deleted
                    .get(&place)
                    .is_some_and(|((vm, recoveries), _)| {
                        *vm == stored.contents.vm && *recoveries >= stored.recoveries
                    });
                is_deleted || last.is_some_and(|it| it.contents.vm == stored.contents.vm)
            }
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
        let is_brief =
            is_away && self.away.entry(pool).or_insert_with(Instant::now).elapsed() < AWAY_GRACE;
        let cause = (!is_brief).then(|| format!("volume {volume}: {}", fault.cause));
        (self.retries).insert((pool, volume), (Instant::now() + pause, cause));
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
                let old = stored.as_mut().map(|it| it.remove(&volume));
                let old = old.map_err(|it| it.clone()).and_then(|old| match &old {
                    Some(Ok(it)) => memory.check_owner(place, it, wanted.as_ref()).map(|()| old),
                    _ => Ok(old),
                });
                let result = match old {
                    Err(fault) => Err(fault),
                    Ok(old) => match memory.must_write(place, old, wanted.as_ref()) {
                        true => {
                            self.volumes
                                .write_definition(place, wanted.clone(), revision)
                                .await
                        }
                        false => Ok(()),
                    },
                };
                if result.is_ok() {
                    memory.away.remove(&pool);
                    memory.deleted.entry(place).and_modify(|it| it.1 = true);
                }
                let next = Instant::now() + RECHECK;
                match (result, wanted) {
                    (Err(fault), _) => memory.failed(place, &fault),
                    (Ok(()), Some(wanted)) => drop(memory.checked.insert(place, (wanted, next))),
                    (Ok(()), None) => drop(memory.checked.remove(&place)),
                }
            }
        }
        let Some((retry, _)) = memory.retries.values().min() else {
            return Ok(IDLE);
        };
        if let Some(cause) = memory.retries.values().find_map(|it| it.1.as_ref()) {
            hostd_sys::background::failed(cause);
        }
        Ok(retry.saturating_duration_since(Instant::now()))
    }
}
