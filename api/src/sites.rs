//! Replication of VMs between two paired clusters. Failover is in [`crate::recovery_plans`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::condition::Condition;
use crate::error::Remedy;
use crate::ids::{BackupId, BackupTargetId, HostId, ProjectId, SiteId, TaskId, VmId};
use crate::names::{Name, Ref};
use crate::schema::ToSchema;
use crate::units::{Mib, Millis};
use crate::users::Secret;

/// Maximum number of paired sites.
pub const SITES_MAX: usize = 8;
/// Maximum number of VMs that are replicated to and from one site.
pub const SITE_VMS_MAX: usize = 500;
/// Maximum number of addresses of a site.
pub const SITE_ADDRESSES_MAX: usize = 16;
/// Maximum number of protection rules of a site.
pub const RULES_MAX: usize = 64;
/// The shortest recovery point objective in minutes.
pub const RPO_MINUTES_MIN: u32 = 5;
/// The default recovery point objective in minutes.
pub const RPO_MINUTES_DEFAULT: u32 = 15;
/// The longest recovery point objective in minutes.
pub const RPO_MINUTES_MAX: u32 = 7 * 24 * 60;
/// The default number of retained recovery points.
pub const KEEP_POINTS_DEFAULT: u32 = 24;
/// The largest number of recovery points that a rule can retain.
pub const KEEP_POINTS_MAX: u32 = 200;
/// The default retention lock in hours.
pub const LOCK_HOURS_DEFAULT: u32 = 24;
/// The longest retention lock in hours.
pub const LOCK_HOURS_MAX: u32 = 7 * 24;

/// Request to pair with another cluster. One cluster omits `code` and receives one, which the other
/// cluster then sends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SiteCreate {
    /// This cluster's name for the other site.
    pub name: Name,
    /// The pairing code from the other site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<Secret>,
    /// Where the other site reaches this cluster's API, each as `HOST:PORT`. Default: the addresses
    /// of the hosts.
    #[serde(default)]
    pub local_addresses: Vec<String>,
    /// The host whose local storage holds received recovery points. Default: the host that receives
    /// the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Ref>,
    /// A backup target whose server holds received recovery points, instead of `host`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<Ref>,
    /// Limit for the received recovery points, and separately for the standby volumes. Default:
    /// none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<Mib>,
    /// How long a received point is kept after the next one arrives, whatever the other site
    /// requests. Default: 24.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_hours: Option<u32>,
}

/// A new site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SiteCreated {
    /// The site.
    pub site: Site,
    /// The pairing code, if the request had none. It works once, within an hour, and is not shown
    /// again.
    pub code: Option<Secret>,
}

/// Request to update a site. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SiteUpdate {
    /// Replaces the protection rules. The first rule that selects a VM applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rules: Option<Vec<ProtectionRule>>,
    /// Limit for sending to the site, for all hosts together. 0 removes the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth_mib_per_second: Option<u32>,
    /// Limit for the received recovery points, and separately for the standby volumes. 0 removes
    /// the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<Mib>,
    /// How long a received point is kept after the next one arrives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_hours: Option<u32>,
    /// New addresses of the other site, each as `HOST:PORT`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addresses: Option<Vec<String>>,
    /// The other site's new CA fingerprint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
    /// Pauses or resumes all communication with the other site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<bool>,
    /// Expected revision. An update fails with `revision_conflict` if the site has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// Selects VMs to replicate to a site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ProtectionRule {
    /// VMs. Responses contain their IDs.
    #[serde(default)]
    pub vms: Vec<Ref>,
    /// Also every VM that has one of these tags.
    #[serde(default, deserialize_with = "Name::deserialize_tags")]
    pub tags: Vec<Name>,
    /// Also every VM in these projects. Responses contain their IDs.
    #[serde(default)]
    pub projects: Vec<Ref>,
    /// Recovery point objective in minutes. Default: 15.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rpo_minutes: Option<u32>,
    /// Number of recovery points to retain. The other site's `lock_hours` can retain more. Default:
    /// 24.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_points: Option<u32>,
    /// Whether a guest agent freezes the file systems for each point.
    #[serde(default)]
    pub quiesce: bool,
}

/// Another cluster, to and from which VMs are replicated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Site {
    /// Unique ID.
    pub id: SiteId,
    /// Name.
    pub name: Name,
    /// False until the pairing code has been used.
    pub paired: bool,
    /// Whether this cluster refuses the other site's requests and makes none. No recovery point
    /// expires meanwhile. Tests and unplanned failovers still work.
    pub paused: bool,
    /// The other site's addresses.
    pub addresses: Vec<String>,
    /// The other site's CA fingerprint.
    pub fingerprint: Option<String>,
    /// The host that stores received recovery points.
    pub host: Option<HostId>,
    /// The backup target whose server stores received recovery points.
    pub target: Option<BackupTargetId>,
    /// Limit for the received recovery points, and separately for the standby volumes.
    pub quota: Option<Mib>,
    /// How long a received point is kept after the next one arrives.
    pub lock_hours: u32,
    /// Limit for sending to the site.
    pub bandwidth_mib_per_second: Option<u32>,
    /// Which VMs are replicated to the site.
    pub rules: Vec<ProtectionRule>,
    /// When the site last answered, to within a minute.
    pub contact_at: Option<Millis>,
    /// Current problem with the connection or the repository, if any.
    pub condition: Option<Condition>,
    /// Creation time.
    pub created_at: Millis,
    /// Cluster revision of the last change to the settings.
    pub revision: u64,
    /// The condition's `next` as data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<Box<Remedy>>,
}

/// The replicated VMs to which a request applies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplicaSelection {
    /// VMs. Default: all VMs of the site to which the operation applies.
    #[serde(default)]
    pub vms: Vec<Ref>,
    /// Proceed even if the VM could then run at both sites.
    #[serde(default)]
    pub force: bool,
}

/// The role of this cluster's copy of a replicated VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaRole {
    /// The VM belongs here, and is replicated to the other site.
    Source,
    /// The VM is being shut down for a planned failover.
    HandingOver,
    /// The other site has taken over. This copy is unchanged and cannot start.
    FailedOver,
    /// This copy is being backed up before it becomes a standby.
    Saving,
    /// This copy receives recovery points. Only a failover starts it.
    Standby,
    /// The VM was failed over to this cluster, and is not replicated.
    Recovered,
}

/// The replication status of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Replica {
    /// The VM's ID in this cluster. A standby VM is created with its first recovery point.
    pub vm: VmId,
    /// The VM's name.
    pub name: Name,
    /// Owning project. The nil UUID is the default project.
    pub project: ProjectId,
    /// The other site.
    pub site: SiteId,
    /// Name of the other site.
    pub site_name: Name,
    /// The role of this cluster's copy.
    pub role: ReplicaRole,
    /// The role of the other site's copy, as last reported.
    pub peer_role: Option<ReplicaRole>,
    /// Recovery point objective in minutes.
    pub rpo_minutes: u32,
    /// Number of recovery points to retain.
    pub keep_points: u32,
    /// Time of the newest recovery point that the receiving site has confirmed.
    pub point_at: Option<Millis>,
    /// Age of that point.
    pub lag_seconds: Option<u64>,
    /// Bytes sent for that point, after deduplication and compression.
    pub sent_bytes: Option<u64>,
    /// Whether the lag exceeds the objective.
    pub rpo_missed: bool,
    /// Whether a point has been requested, is being sent, or awaits confirmation.
    pub syncing: bool,
    /// Whether this cluster's standby volumes hold all of the newest point.
    pub standby_ready: bool,
    /// Whether starts wait until the other site confirms that it has not taken over.
    pub start_held: bool,
    /// The backup with the writes that were not replicated before the last failover.
    pub saved_backup: Option<BackupId>,
    /// The task that is sending, saving or applying a point.
    pub task: Option<TaskId>,
    /// Current problem, if any.
    pub condition: Option<Condition>,
    /// Whether this cluster is the VM's original site.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub home: bool,
    /// Whether this copy becomes a standby after the other site has failed back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub handed_back: bool,
    /// The other site's names for the `networks`, `pools` and `projects` in a standby's newest
    /// point. They are the keys for a recovery plan's mappings.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub uses: BTreeMap<String, Vec<Name>>,
    /// The VM's settings that the other site cannot honour, because it runs an earlier version. A
    /// failover does without them, and a failback restores them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unsupported_settings: Vec<String>,
    /// Whether the guest needs one of those settings, and so would not boot at the other site.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub would_not_boot: bool,
}

/// One moment of a VM, across all of its disks, that this cluster has received.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryPoint {
    /// Unique ID. The point can also be restored as the backup with this ID.
    pub id: BackupId,
    /// The moment that the point holds.
    pub taken_at: Millis,
    /// When this cluster accepted the point.
    pub received_at: Millis,
    /// Bytes sent, after deduplication and compression.
    pub sent_bytes: u64,
    /// Whether the guest agent froze the file systems.
    pub quiesced: bool,
    /// Why the point may not be usable.
    pub condition: Option<Condition>,
}
