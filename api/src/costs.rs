//! Dry runs, and the consent that a request needs if it would end a protection.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ApiError;
use crate::schema::ToSchema;

/// Request header. With the value `1`, the effects that need consent do not refuse the request.
pub const ACCEPT_RISK_HEADER: &str = "lqx-accept-risk";
/// Maximum number of requests in a dry run.
pub const REQUESTS_MAX: usize = 1000;

/// The operations that can have an effect that needs consent.
pub const GUARDED: &[&str] = &[
    "backup_schedule_update",
    "network_sharing_set",
    "network_update",
    "project_move",
    "vm_apply",
    "vm_backup_restore",
    "vm_backup_restore_mapped",
    "vm_cloud_init_set",
    "vm_disk_add",
    "vm_pci_add",
    "vm_snapshot_restore",
    "vm_snapshot_revert",
    "vm_update",
    "volume_move",
];

/// The further operations that a dry run supports. Their handlers change nothing before their command.
const EXPLICIT: &[&str] = &[
    "backup_schedule_delete",
    "host_remove",
    "image_delete",
    "pool_delete",
    "project_delete",
    "template_delete",
    "trash_empty",
    "trash_restore",
    "vm_backup_delete",
    "vm_create",
    "vm_delete",
    "vm_kill",
    "vm_move",
    "vm_nic_security_set",
    "vm_reboot",
    "vm_snapshot_delete",
    "vm_stop",
    "volume_delete",
];

/// The operations that a dry run supports.
pub fn operations() -> impl Iterator<Item = &'static str> {
    GUARDED.iter().chain(EXPLICIT).copied()
}

/// Requests to try in order, without changing anything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DryRun {
    /// At most 1000 requests. Each needs the same rights as the real one.
    pub requests: Vec<PlannedRequest>,
}

/// One request of a dry run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PlannedRequest {
    /// The operation's ID, such as `vm_delete`.
    pub operation: String,
    /// Its path and query parameters, such as `vm` and `volumes`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, String>,
    /// Its body, as JSON text.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub body: String,
}

impl PlannedRequest {
    /// A request without a body.
    pub fn new(operation: &str, parameters: &[(&str, &dyn std::fmt::Display)]) -> Self {
        let parameters = parameters.iter();
        Self {
            operation: operation.to_owned(),
            parameters: (parameters.map(|(name, it)| ((*name).to_owned(), it.to_string())))
                .collect(),
            body: String::new(),
        }
    }
}

/// The result of a dry run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Cost {
    /// What the accepted requests would do together.
    pub effects: Vec<Effect>,
    /// The requests that would be refused even with consent.
    pub refusals: Vec<PlannedRefusal>,
}

/// The refusal of one request of a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlannedRefusal {
    /// Position in `requests`.
    pub request: u32,
    /// The error that the request would get.
    pub error: ApiError,
}

/// Something that a request takes from a VM or volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Effect {
    /// Type.
    pub kind: EffectKind,
    /// ID of the object.
    pub object: Uuid,
    /// The effect in words.
    pub message: String,
    /// Whether the request is refused unless it has the header `Lqx-Accept-Risk: 1`.
    pub needs_consent: bool,
}

/// A type of effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum EffectKind {
    /// Data is moved to the trash, deleted permanently or overwritten.
    Deletes,
    /// A guest is stopped or restarted.
    Stops,
    /// A NIC loses its firewall, or data is no longer encrypted.
    Exposes,
    /// A VM loses high availability or its scheduled backups.
    Unprotects,
    /// The guest can be damaged, or locked out of its data.
    Endangers,
}
