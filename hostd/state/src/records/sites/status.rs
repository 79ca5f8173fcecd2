//! What paired sites tell each other. Everything that arrives in these types is untrusted.
//!
//! The sites can run different versions: optional fields may be added, but none may change.

use api::ids::{TaskId, VmId};
use api::names::Name;
use api::sites::ReplicaRole;
use api::units::Millis;
use api::users::Secret;
use serde::{Deserialize, Serialize};

/// How to reach a site and write to its repository. Pairing exchanges one in each direction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct SiteAccess {
    /// API addresses, each as `HOST:PORT`.
    pub addresses: Vec<String>,
    /// The fingerprint of the site's CA.
    pub fingerprint: String,
    /// The bearer token for the site's peer routes.
    pub token: Secret,
    /// The repository's ID.
    pub repository: String,
    /// The repository's passphrase.
    pub passphrase: Secret,
}

/// A site's complete view of the VMs that it shares with the site that asks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct SiteStatus {
    /// The repository is being pruned, so no transfer should begin.
    pub is_pruning: bool,
    /// The VMs, ordered by key.
    pub vms: Vec<ReplicaStatus>,
    /// The site's cluster level. Absent below level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<u32>,
}

/// One site's view of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ReplicaStatus {
    /// Identifies the VM at both sites. Never look it up as a local VM.
    pub key: VmId,
    /// The VM's name.
    pub name: Name,
    /// The name of the VM's project.
    pub project: Name,
    /// The pool name of each disk. Empty text stands for local storage.
    pub pools: Vec<String>,
    /// The role of the site's copy.
    pub role: ReplicaRole,
    /// The number of failovers.
    pub epoch: u32,
    /// The recovery point objective.
    pub rpo_minutes: u32,
    /// The number of points to retain.
    pub keep_points: u32,
    /// Whether the VM has a process or a saved state.
    pub is_up: bool,
    /// Whether a transfer is queued or running.
    pub is_sending: bool,
    /// The source was restored from a backup, so its standby can have newer data than the offered
    /// point. Never sent to a site below level 8.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rewound: bool,
    /// The point that a source offers, that a standby has accepted, or from which a VM was
    /// recovered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub point: Option<PointStatus>,
    /// The snapshot that a standby could not use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejected: Option<String>,
    /// What a standby asks of the source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<PointRequest>,
    /// The cause of the site's own condition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A complete snapshot in the receiver's repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct PointStatus {
    /// The ID of the restic snapshot.
    pub snapshot: String,
    /// The moment that it holds.
    pub taken_at: Millis,
    /// The bytes that it added to the repository.
    pub sent_bytes: u64,
    /// The request that was in effect when its job was queued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answers: Option<PointRequest>,
}

/// A planned failover's request for a new point.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct PointRequest {
    /// The run's task at the requesting site.
    pub run: TaskId,
    /// The VM must first shut down, and then stay down.
    pub is_final: bool,
}
