//! The progress of a VM's live migration or evacuation.

use std::collections::{BTreeMap, BTreeSet};

use api::FaultCode;
use api::condition::Condition;
use api::ids::{HostId, PoolId, TaskId, VolumeId};
use api::units::Millis;
use api::vms::VmPhase;
use serde::{Deserialize, Serialize};

use crate::records::{Fault, VmRecord};

/// The migration state of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Migrations {
    /// The migration in progress.
    pub active: Option<ActiveMigration>,
    /// The last generation given to a destination. Later generations are higher, so the process of
    /// a failed migration is never mistaken for the VM.
    pub last_generation: u64,
    /// The hosts that have yet to remove what a migration left behind, with that migration's task.
    pub stale_hosts: BTreeMap<HostId, TaskId>,
    /// The copies that each host has to remove from its LVM pools once it is in `stale_hosts`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stale_copies: BTreeMap<HostId, BTreeSet<(VolumeId, PoolId)>>,
    /// The destination has yet to report
    /// [`MigrationReport::Vacant`](crate::transitions::vms::migration::MigrationReport::Vacant),
    /// and has stored nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unchecked: bool,
    /// Identifies the VM's current state volume. A migration copies that volume to the next epoch,
    /// because two hosts cannot mount the same one.
    #[serde(default)]
    pub state_epoch: u64,
}

impl Migrations {
    /// Whether the VM has never been migrated.
    pub fn is_new(&self) -> bool {
        *self == Self::default()
    }

    /// The host that reserves memory for the VM but does not own it yet.
    pub fn destination(&self) -> Option<HostId> {
        self.receiver().filter(|_| !self.is_cold())
    }

    /// Whether the VM is stopped and its files are being copied to another host.
    pub fn is_cold(&self) -> bool {
        self.active.is_some_and(|active| active.cold)
    }

    /// The host that receives the VM's local files but does not own the VM yet.
    pub fn receiver(&self) -> Option<HostId> {
        let pending = self.active.filter(|active| !active.switched);
        pending.map(|active| active.to)
    }
}

/// A migration in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveMigration {
    /// The task, which also identifies the migration.
    pub task: TaskId,
    /// The source host.
    pub from: HostId,
    /// The destination host.
    pub to: HostId,
    /// The generation of the source process.
    pub from_generation: u64,
    /// The generation of the destination process.
    pub to_generation: u64,
    /// Whether the destination process is created with a lease.
    pub leased: bool,
    /// The bandwidth limit.
    pub bytes_per_second: Option<u64>,
    /// Whether ownership has moved to the destination.
    pub switched: bool,
    /// The VM is stopped, and only its files are copied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cold: bool,
    /// The destination's pool for the VM's LVM volumes, if the VM has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<PoolId>,
}

/// That a VM is on its way from a host in maintenance to another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leaving {
    /// The host that it leaves.
    pub from: HostId,
    /// Since when.
    pub since: Millis,
}

impl VmRecord {
    /// Its state is being written, or it has not gone on from there yet.
    pub(crate) fn is_between_runs(&self) -> bool {
        self.phase == VmPhase::Suspending
            || (self.phase == VmPhase::Starting && self.on_disk.is_some())
    }

    /// What its users are told while it leaves.
    pub(crate) fn leaves(&self) -> Option<Condition> {
        let fault = Fault::new(
            FaultCode::LeavingHost,
            "the VM is paused while it is evacuated from a host in maintenance mode",
            "the VM resumes on another host automatically",
        );
        let leaving = self.leaving?;
        Some(fault.condition(leaving.since))
    }
}
