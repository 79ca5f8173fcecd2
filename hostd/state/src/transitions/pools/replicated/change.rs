//! The commands of a replicated pool.

use std::net::IpAddr;

use api::ids::{HostId, PoolDiskId, PoolId, TaskId};
use api::names::Name;
use api::pools::PoolPhase;
use api::pools::replicated::ReplicationNetwork;
use serde::{Deserialize, Serialize};

use super::recovery::{self, RecoveredVolume, Recovery};
use super::{disks, life, monitors, stops};
use crate::records::pools::replicated::{CephHealth, CephKeys, Layout, Settings};
use crate::records::{Fault, Outcome, PoolRecord, Refused};
use crate::transitions::{Step, edits, everywhere};

/// A disk that a host has offered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct NewDisk {
    /// A fresh ID.
    pub id: PoolDiskId,
    /// Its host.
    pub host: HostId,
    /// Its stable ID on that host.
    pub disk: String,
    /// Its size.
    pub size_bytes: u64,
    /// Whether the administrator has consented to erasing its data.
    pub erase: bool,
}

/// A host's address in the pool's network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct HostAddress {
    /// The host.
    pub host: HostId,
    /// The address.
    #[cfg_attr(test, schema(value_type = String))]
    pub address: IpAddr,
}

/// A change to a replicated pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The variants' descriptions cover their fields.
pub enum ReplicationChange {
    /// Creates the pool. Monitors go to `voters` where possible.
    Create {
        task: TaskId,
        name: Name,
        settings: Settings,
        keys: CephKeys,
        network: ReplicationNetwork,
        disks: Vec<NewDisk>,
        addresses: Vec<HostAddress>,
        voters: Vec<HostId>,
    },
    /// The leader has seen the new pool store three copies.
    Formed,
    /// The leader gives up on a creation or recovery.
    TimedOut { fault: Fault },
    /// Adds disks, removes disks, and cancels the removal of those to `keep`.
    Disks {
        task: TaskId,
        add: Vec<NewDisk>,
        remove: Vec<PoolDiskId>,
        keep: Vec<PoolDiskId>,
        addresses: Vec<HostAddress>,
    },
    /// A host reports why it cannot run a disk, or that it can again.
    DiskObserved {
        disk: PoolDiskId,
        fault: Option<Fault>,
    },
    /// The leader has found, at this layout version, that Ceph no longer needs a disk.
    DiskDrained { disk: PoolDiskId, version: u64 },
    /// A host has erased a disk, or no longer has it.
    DiskErased { disk: PoolDiskId },
    /// The leader adds or removes a disk's monitor, based on this layout version.
    Monitor {
        disk: PoolDiskId,
        is_wanted: bool,
        version: u64,
    },
    /// A host's address has changed.
    Address(HostAddress),
    /// The leader reports Ceph's state.
    Health(CephHealth),
    /// Permits a host to stop. Ceph has confirmed that this is safe even without the `assumed`
    /// hosts. `None` overrides that check.
    Stop {
        host: HostId,
        assumed: Option<Vec<HostId>>,
        is_power_action: bool,
    },
    /// A host is back, or its permission has expired.
    StopEnded { host: HostId },
    /// Deletes an unavailable pool together with its volumes.
    Abandon { task: TaskId },
    /// Begins to recover the pool from its disks.
    Recover(Recovery),
    /// The leader has listed the volumes of the pool that is being recovered.
    Recovered { volumes: Vec<RecoveredVolume> },
}

/// A pool that a command changes, taken apart so that its layout is not optional.
pub(crate) struct Edited {
    pub(crate) pool: PoolRecord,
    pub(crate) layout: Layout,
}

impl Edited {
    pub(super) fn get(step: &Step<'_>, id: PoolId) -> Result<Self, Refused> {
        let mut pool: PoolRecord = everywhere::get(step, id.0)?;
        match pool.replication.take() {
            Some(layout) => Ok(Self {
                pool,
                layout: *layout,
            }),
            None => Err(Refused::invalid(
                format!("pool `{}` is not a replicated pool", pool.name),
                "choose the replicated pool",
            )),
        }
    }

    /// Writes the pool if it has changed.
    pub(super) fn put(mut self, step: &mut Step<'_>) {
        self.pool.replication = Some(Box::new(self.layout));
        if step.state.pool(self.pool.id) != Some(&self.pool) {
            step.put_pool(self.pool);
        }
    }

    pub(super) fn check_not_deleting(&self) -> Result<(), Refused> {
        match self.pool.phase {
            PoolPhase::Deleting => Err(edits::being_deleted("pool", &self.pool.name)),
            _ => Ok(()),
        }
    }

    /// Refuses a decision that was based on other disks or monitors.
    fn check_version(&self, version: u64) -> Result<(), Refused> {
        Refused::if_changed("pool", &self.pool.name, Some(version), self.layout.version)
    }
}

pub(crate) fn apply(
    step: &mut Step<'_>,
    id: PoolId,
    change: &ReplicationChange,
) -> Result<Outcome, Refused> {
    use ReplicationChange::*;
    match change {
        Create { task, .. } => {
            life::create(step, id, change)?;
            return Ok(Outcome::task(id.0, *task));
        }
        Recover(recovery) => {
            recovery::begin(step, id, recovery)?;
            return Ok(Outcome::task(id.0, recovery.task));
        }
        _ => {}
    }
    let mut edited = Edited::get(step, id)?;
    let mut outcome = Outcome::object(id.0);
    match change {
        Create { .. } | Recover(_) => {}
        Formed => life::formed(&mut edited),
        TimedOut { fault } => return life::fail(step, edited, fault),
        Abandon { task } => return life::abandon(step, edited, *task),
        Recovered { volumes } => return recovery::finish(step, edited, volumes),
        Disks {
            task,
            add,
            remove,
            keep,
            addresses,
        } => {
            disks::change(step, &mut edited, *task, add, (remove, keep))?;
            for address in addresses {
                monitors::set_address(&mut edited.layout, *address);
            }
            outcome.task = Some(*task);
        }
        DiskObserved { disk, fault } => {
            return disks::observed(step, edited, *disk, fault.as_ref());
        }
        DiskDrained { disk, version } => {
            edited.check_version(*version)?;
            disks::drained(step, &mut edited.layout, *disk);
        }
        DiskErased { disk } => disks::erased(step, &mut edited.layout, *disk),
        Monitor {
            disk,
            is_wanted,
            version,
        } => {
            edited.check_version(*version)?;
            monitors::set(&mut edited.layout, *disk, *is_wanted);
        }
        Address(address) => monitors::set_address(&mut edited.layout, *address),
        Health(health) => disks::measured(step, &mut edited.layout, health),
        Stop {
            host,
            assumed,
            is_power_action,
        } => stops::begin(
            step,
            &mut edited,
            *host,
            assumed.as_deref(),
            *is_power_action,
        )?,
        StopEnded { host } => drop(edited.layout.stops.remove(host)),
    }
    edited.put(step);
    Ok(outcome)
}
