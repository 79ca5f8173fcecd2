//! Performance history, storage capacity and alerts.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::alert_policy::{AlertAcknowledgement, AlertSilence};
use crate::error::Remedy;
use crate::events::Noun;
use crate::ids::{HostId, PoolId};
use crate::names::Name;
use crate::schema::ToSchema;
use crate::users::Secret;

/// Average resource use of a host or VM. Each series has one value per entry of `times`, which is
/// null if nothing was measured.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct History {
    /// Length of each interval in seconds.
    pub step_seconds: u64,
    /// Start of each interval in seconds since the Unix epoch, oldest first.
    pub times: Vec<u64>,
    /// CPU use as a percentage of all CPUs or vCPUs. I/O threads can take a VM above 100.
    pub cpu_percent: Vec<Option<f32>>,
    /// Host memory in use.
    pub memory_bytes: Vec<Option<f32>>,
    /// Read throughput of all disks.
    pub disk_read_bytes_per_second: Vec<Option<f32>>,
    /// Write throughput of all disks.
    pub disk_write_bytes_per_second: Vec<Option<f32>>,
    /// Inbound throughput of all NICs.
    pub network_receive_bytes_per_second: Vec<Option<f32>>,
    /// Outbound throughput of all NICs.
    pub network_transmit_bytes_per_second: Vec<Option<f32>>,
    /// Hosts that could not supply their part of the history.
    pub unreachable_hosts: Vec<Name>,
}

/// Last measured size of a pool or of a host's local storage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StorageCapacity {
    /// Pool ID. Absent for local storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<PoolId>,
    /// Host ID, for local storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostId>,
    /// Name of the pool or host.
    pub name: Name,
    /// Total size in bytes.
    pub total_bytes: u64,
    /// Free space in bytes, including what is reserved for volumes but not written yet.
    pub free_bytes: u64,
    /// Space that holds data, in bytes.
    #[serde(default)]
    pub used_bytes: u64,
    /// The sum of the volumes' sizes in bytes. With thin volumes it can exceed the total size.
    #[serde(default)]
    pub provisioned_bytes: u64,
    /// The space that emptying the trash would free, in bytes. An unmeasured volume counts in full.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub trash_bytes: u64,
    /// The size of the largest volume that can still be created, in bytes. Absent if there is no
    /// overcommit limit, and until the first measurement.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub available_bytes: Option<u64>,
    /// How much may be provisioned, as a percentage of the total size. Absent if there is no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overcommit_percent: Option<u32>,
}

/// Urgency of an alert.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Service is interrupted or about to be.
    Critical,
    /// Service continues with a reduced margin.
    Warning,
}

/// A current problem. The alert disappears when its cause does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Alert {
    /// Stable identifier, derived from the kind and the object.
    pub id: String,
    /// Type, such as `host_down`, `quorum_at_risk`, `pool_nearly_full`, `vm_crashed` or
    /// `failover_capacity_short`.
    pub kind: String,
    /// Urgency.
    pub severity: Severity,
    /// Type of the affected object. Absent for cluster-wide alerts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object_kind: Option<Noun>,
    /// ID of the affected object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<Uuid>,
    /// Name of the affected object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object_name: Option<Name>,
    /// Description of the problem.
    pub message: String,
    /// Suggested action.
    pub hint: String,
    /// The hint as data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<Box<Remedy>>,
    /// The rule that raised the alert. Absent for built-in alerts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<Name>,
    /// The silence that covers the alert. Of several, the one that ends last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silence: Option<Box<AlertSilence>>,
    /// Present if somebody is handling the alert.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acknowledgement: Option<Box<AlertAcknowledgement>>,
}

impl Alert {
    /// Whether a silence or an acknowledgement keeps the alert from causing a notification.
    pub fn is_muted(&self) -> bool {
        self.silence.is_some() || self.acknowledgement.is_some()
    }
}

/// Destination of alert notifications.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Webhook {
    /// URL. Absent if no webhook is configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<Secret>,
}

/// Request to configure the alert webhook.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WebhookSet {
    /// An `http` or `https` URL.
    pub url: Secret,
    /// HMAC-SHA256 signing key of 16 to 256 bytes. Never returned.
    pub secret: Secret,
    /// PEM certificates to trust instead of the public certificate authorities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_certificate: Option<String>,
}

/// The body of a webhook request.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Notification {
    /// Whether an administrator requested this notification as a test.
    pub test: bool,
    /// All current alerts.
    pub alerts: Vec<Alert>,
    /// Alerts that appeared or changed severity since the sender's last notification, unless they
    /// are silenced or acknowledged.
    pub firing: Vec<Alert>,
    /// Alerts that disappeared since the sender's last notification.
    pub resolved: Vec<Alert>,
}
