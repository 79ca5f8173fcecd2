//! Recovers a replicated pool from the labels on its disks.
//!
//! If the pool still works, disks that have appeared on other hosts are only assigned to those
//! hosts. Otherwise the monitors on the found disks restart at their new hosts' addresses. In both
//! cases the leader then lists the volumes, and the cluster adds those that it does not know.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::{HostId, PoolDiskId, PoolId, TaskId, VolumeId};
use api::names::Name;
use api::pools::PoolPhase;
use api::pools::replicated::{PoolRecover, ReplicationNetwork};
use api::tasks::TaskKind;
use api::units::Mib;
use api::{ApiError, ErrorCode};
use serde::{Deserialize, Serialize};

use super::change::Edited;
use super::plan::{self, Offers};
use super::{HostAddress, life};
use crate::records::encryption::{KeyLabel, alternate_id};
use crate::records::pools::replicated::{
    CephKeys, Desired, DiskPhase, DiskRecord, Settings, Stage,
};
use crate::records::volumes::moves::MoveMark;
use crate::records::{Gather, Outcome, PoolRecord, Refused, State, VolumeRecord};
use crate::transitions::volumes::held;
use crate::transitions::{Step, everywhere};

/// What each disk records about its pool. It contains no key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    /// The pool.
    pub pool: PoolId,
    /// The pool's name.
    pub name: Name,
    /// The disk that carries this label.
    pub disk: PoolDiskId,
    /// The newest major version of Ceph that has opened the disk.
    pub ceph_release: u32,
    /// The pool's settings.
    pub settings: Settings,
    /// The layout version of `disks`.
    pub version: u64,
    /// All disks of the pool.
    pub disks: Vec<DiskRecord>,
}

impl Desired {
    /// The label that a disk should carry.
    pub fn label(&self, disk: PoolDiskId, ceph_release: u32) -> Label {
        let durable = |disk: &DiskRecord| DiskRecord {
            erase: false,
            condition: None,
            task: None,
            ..disk.clone()
        };
        Label {
            pool: self.pool,
            name: self.name.clone(),
            disk,
            ceph_release,
            settings: self.settings,
            version: self.layout.version,
            disks: self.layout.disks.iter().map(durable).collect(),
        }
    }
}

/// A labelled disk of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundDisk {
    /// Its stable ID on the host.
    pub disk: String,
    /// Its label.
    pub label: Label,
    /// It is encrypted, and the host has no key for it.
    #[serde(default)]
    pub is_locked: bool,
}

/// The command that begins a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = PoolRecovery))]
pub struct Recovery {
    /// A fresh ID.
    pub task: TaskId,
    /// The pool's name.
    pub name: Name,
    /// The settings from the label, for a pool that the cluster does not know.
    pub settings: Settings,
    /// Fresh keys for such a pool.
    pub keys: CephKeys,
    /// The network of `addresses`.
    pub network: ReplicationNetwork,
    /// The cluster's layout version when the disks were searched; 0 for an unknown pool.
    pub known_version: u64,
    /// The highest layout version that was found.
    pub version: u64,
    /// Whether the monitors lack a quorum.
    pub restarts_monitors: bool,
    /// The pool's disks, on the hosts that have them now.
    pub disks: Vec<DiskRecord>,
    /// The addresses of those hosts.
    pub addresses: Vec<HostAddress>,
}

/// A volume that was found in the pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct RecoveredVolume {
    /// Its ID.
    pub id: VolumeId,
    /// Its former name, if the pool has recorded it.
    pub name: Option<Name>,
    /// Its size.
    pub size: Mib,
    /// The pool records that an import, restore or move had not finished filling it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_incomplete: bool,
    /// The destination of a move that has copied it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_to: Option<MoveMark>,
    /// The label of its key, if it is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<KeyLabel>,
}

type Found<'a> = Vec<(HostId, &'a FoundDisk)>;

/// The disks of the pool that a request means.
fn find<'a>(state: &State, offers: &'a Offers, name: &Name) -> Result<Found<'a>, Refused> {
    let all = offers.iter();
    let mut found: Found<'a> = all
        .flat_map(|(host, offer)| offer.found.iter().map(|it| (*host, it)))
        .collect();
    let pools = |found: &Found<'a>| -> BTreeMap<PoolId, String> {
        let labels = found.iter().map(|(_, it)| &it.label);
        labels
            .map(|it| (it.pool, format!("`{}`", it.name)))
            .gather()
    };
    let on_disks = pools(&found);
    match state.replicated_pool() {
        Some((pool, _)) if pool.name != *name => {
            return Err(Refused::in_use(
                format!("the cluster's replicated pool is `{}`", pool.name),
                "use that name; a cluster can have one replicated pool",
            ));
        }
        Some((pool, _)) => found.retain(|(_, it)| it.label.pool == pool.id),
        None if on_disks.len() > 1 => found.retain(|(_, it)| it.label.name == *name),
        None => {}
    }
    let names = on_disks.into_values().collect::<Vec<_>>().join(", ");
    match pools(&found).len() {
        1 => Ok(found),
        _ if names.is_empty() => Err(Refused::new(
            ErrorCode::NotFound,
            "no reachable host has a disk of a replicated pool",
            "join the hosts that have the disks to this cluster first",
        )),
        _ => Err(Refused::invalid(
            format!("`{name}` does not identify one of the pools on the disks: {names}"),
            "use one of those names, or detach the disks of the other pools",
        )),
    }
}

/// Decides how to recover the pool on the offered disks.
pub fn prepare(
    state: &State,
    offers: &Offers,
    request: &PoolRecover,
    (task, keys): (TaskId, CephKeys),
) -> Result<(PoolId, Recovery), Refused> {
    let found = find(state, offers, &request.name)?;
    let labels = found.iter().map(|(_, it)| &it.label);
    let newest = labels.max_by_key(|label| label.version);
    let newest = newest.ok_or_else(|| Refused::not_found("pool", &request.name))?;
    let known = state.replicated_pool().map(|(_, layout)| layout);
    let (version, mut disks) = match known.filter(|it| it.version >= newest.version) {
        Some(layout) => (layout.version, layout.disks.clone()),
        None => (newest.version, newest.disks.clone()),
    };
    let health = known.and_then(|layout| layout.health.as_ref());
    let restarts_monitors = !health.is_some_and(|it| it.has_quorum);
    let (mut missing, mut with_monitor) = (Vec::new(), BTreeSet::new());
    let mut locked = Vec::new();
    for disk in &mut disks {
        let mut places = found.iter().filter(|(_, it)| it.label.disk == disk.id);
        let place = places
            .next()
            .and_then(|(id, it)| Some((state.host(*id)?, it)));
        if places.next().is_some() {
            return Err(Refused::invalid(
                format!("several disks carry the label of disk `{}`", disk.disk),
                "detach the copy",
            ));
        }
        if let Some((host, it)) = place
            && it.is_locked
            && disk.phase != DiskPhase::Erasing
        {
            locked.push(format!("`{}` of host `{}`", it.disk, host.name));
        }
        if let Some((host, it)) = place.filter(|(_, it)| !it.is_locked) {
            (disk.host, disk.host_name) = (host.id, host.name.clone());
            (disk.disk, disk.condition) = (it.disk.clone(), None);
        } else if restarts_monitors {
            disk.monitor = None;
            let name = format!("`{}` of host `{}`", disk.disk, disk.host_name);
            missing.extend((disk.phase != DiskPhase::Erasing).then_some(name));
        }
        if disk.monitor.is_some() && !with_monitor.insert(disk.host) {
            disk.monitor = None;
        }
    }
    if !locked.is_empty() && !request.without_missing_disks {
        return Err(Refused::wrong_phase(
            format!("these encrypted disks are locked: {}", locked.join(", ")),
            "run `lqx host unlock-disks HOST` with the recovery key of their previous host",
        ));
    }
    if !missing.is_empty() && !request.without_missing_disks {
        return Err(Refused::not_ready(
            format!("these disks were not found: {}", missing.join(", ")),
            "attach them; if they are lost, add `--without-missing-disks`, which may lose recent writes",
        ));
    }
    if with_monitor.is_empty() {
        return Err(Refused::not_ready(
            "none of the disks that were found holds one of the pool's monitors",
            "attach the other disks",
        ));
    }
    let network = match known {
        Some(layout) => layout.network,
        None => plan::choose_network(state, offers)?,
    };
    let hosts = found.iter().map(|(host, _)| *host).gather();
    let recovery = Recovery {
        task,
        name: request.name.clone(),
        settings: newest.settings,
        keys,
        network,
        known_version: known.map_or(0, |layout| layout.version),
        version,
        restarts_monitors,
        disks,
        addresses: plan::addresses(state, offers, network, hosts)?,
    };
    Ok((newest.pool, recovery))
}

pub(super) fn begin(step: &mut Step<'_>, id: PoolId, it: &Recovery) -> Result<(), Refused> {
    let mut edited = match step.state.pool(id) {
        Some(_) => Edited::get(step, id)?,
        None => life::new_pool(step, (id, &it.name), it.settings, &it.keys, it.network)?,
    };
    edited.check_not_deleting()?;
    let Edited { pool, layout } = &mut edited;
    if step.state.pool(id).is_some() {
        Refused::if_changed("pool", &pool.name, Some(it.known_version), layout.version)?;
        if layout.stage == Stage::Forming {
            return Err(Refused::wrong_phase(
                format!("pool `{}` is being created", pool.name),
                "wait for the task to finish",
            ));
        }
    }
    step.task_begin(it.task, TaskKind::PoolRecover, id.0)?;
    let tasks = layout.disks.iter().filter_map(|disk| disk.task);
    for task in tasks.chain(layout.recovery).chain(pool.task.take()) {
        let message = "a recovery of the pool has replaced this task";
        let error = ApiError::new(ErrorCode::WrongPhase, message, "check the pool's disks");
        step.task_failed(task, error);
    }
    let before: Vec<_> = layout.monitors().into_values().collect();
    let without_task = |disk: &DiskRecord| DiskRecord {
        task: None,
        ..disk.clone()
    };
    layout.disks = it.disks.iter().map(without_task).collect();
    (layout.addresses).extend(it.addresses.iter().map(|it| (it.host, it.address)));
    (layout.addresses).retain(|host, _| it.disks.iter().any(|disk| disk.host == *host));
    layout.version = it.version.max(layout.version).saturating_add(1);
    if it.restarts_monitors || !layout.monitors().into_values().eq(before) {
        layout.monitor_map = layout.version;
    }
    (layout.stage, layout.since) = (Stage::Recovering, step.at);
    (layout.recovery, pool.founded) = (Some(it.task), true);
    if it.restarts_monitors {
        pool.missing = step.state.hosts().map(|host| (host.id, None)).gather();
        (pool.phase, pool.condition, layout.health) = (PoolPhase::Creating, None, None);
    }
    edited.put(step);
    Ok(())
}

pub(super) fn finish(
    step: &mut Step<'_>,
    mut edited: Edited,
    volumes: &[RecoveredVolume],
) -> Result<Outcome, Refused> {
    edited.check_not_deleting()?;
    let id = edited.pool.id;
    let host = step
        .state
        .compute_hosts()
        .find(|host| host.is_up())
        .map(|it| it.id);
    let Some(host) = host.filter(|_| edited.layout.stage == Stage::Recovering) else {
        return Ok(Outcome::object(id.0));
    };
    edited.layout.stage = Stage::Serving;
    // The task ends when every host has connected.
    edited.pool.task = edited.layout.recovery.take().or(edited.pool.task);
    edited.put(step);
    // Filtered first, so that both copies of an interrupted move are recovered.
    let is_unknown = |it: &&RecoveredVolume| step.state.volume(alternate_id(it.id)).is_none();
    let unknown: Vec<_> = volumes.iter().filter(is_unknown).collect();
    for volume in unknown {
        let fault = held::fault(volume.is_incomplete, volume.moved_to.as_ref());
        let fallback = format!("recovered-{}", volume.id.0.simple()).parse().ok();
        let mut names = volume.name.clone().into_iter().chain(fallback);
        let is_free = |it: &Name| Step::fresh(&step.state.volumes, "", volume.id.0, it).is_ok();
        if let Some(name) = names.find(is_free) {
            step.adopt_volume_key(volume.id, volume.key.as_ref());
            let (place, at) = ((host, Some(id)), step.at);
            step.put_volume(VolumeRecord::recovered(
                volume.id,
                name,
                place,
                volume.size,
                fault,
                at,
            ));
        }
    }
    everywhere::hosts_changed::<PoolRecord>(step);
    Ok(Outcome::object(id.0))
}
