//! The request to update a pool.

use serde::{Deserialize, Serialize};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

use super::PoolKind;
use crate::limits::RateLimits;
use crate::names::Name;

/// Request to update a pool. The default changes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Wire", into = "Wire")]
pub struct PoolUpdate {
    /// Expected revision.
    pub revision: Option<u64>,
    /// New name.
    pub name: Option<Name>,
    /// New address or credentials of the same storage.
    pub kind: Option<PoolKind>,
    /// New aggregate I/O limits, unless they are empty.
    pub limits: RateLimits,
    /// Whether empty `limits` remove the pool's limits.
    pub clear_limits: bool,
}

impl PoolUpdate {
    /// An update that replaces only the limits. Empty limits remove them.
    pub fn of_limits(limits: RateLimits) -> Self {
        Self {
            limits,
            clear_limits: limits.is_empty(),
            ..Self::default()
        }
    }

    /// The new limits, if the update replaces them.
    pub fn new_limits(&self) -> Option<RateLimits> {
        Some(self.limits).filter(|limits| self.clear_limits || !limits.is_empty())
    }
}

/// Request to update a pool. Omitted fields are unchanged.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Wire {
    /// Expected revision. An update fails with `revision_conflict` if the pool has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    /// New name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    name: Option<Name>,
    /// New address or credentials of the same storage. An omitted secret is kept, but a new Ceph
    /// monitor or iSCSI portal requires the secrets again. A new NFS address takes effect when a
    /// host reboots, and new Ceph settings when a VM starts or migrates. A host uses new CHAP
    /// credentials once it has no LUN in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    kind: Option<PoolKind>,
    /// Aggregate I/O limits; `{}` removes them. Each disk of an active VM gets a fixed, equal
    /// share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    limits: Option<RateLimits>,
}

impl From<Wire> for PoolUpdate {
    fn from(wire: Wire) -> Self {
        Self {
            revision: wire.revision,
            name: wire.name,
            kind: wire.kind,
            ..wire.limits.map(Self::of_limits).unwrap_or_default()
        }
    }
}

impl From<PoolUpdate> for Wire {
    fn from(update: PoolUpdate) -> Self {
        Self {
            limits: update.new_limits(),
            revision: update.revision,
            name: update.name,
            kind: update.kind,
        }
    }
}

impl PartialSchema for PoolUpdate {
    fn schema() -> RefOr<Schema> {
        Wire::schema()
    }
}

impl ToSchema for PoolUpdate {
    fn schemas(schemas: &mut Vec<(String, RefOr<Schema>)>) {
        Wire::schemas(schemas);
    }
}
