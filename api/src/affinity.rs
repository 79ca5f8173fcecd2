//! Which hosts a VM is to be on, for the sake of other VMs or of the hosts' places.

use serde::{Deserialize, Serialize};

use crate::names::Name;
use crate::schema::ToSchema;

/// Placement rules for a VM. Unless `strict` is set, a VM starts even if no host satisfies them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Affinity {
    /// Anti-affinity group. Members run on different hosts, and in different zones where possible.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub apart: Option<Name>,
    /// Affinity group. Members run on the same host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub together: Option<Name>,
    /// Zone in which the VM should run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<Name>,
    /// Leave the VM stopped rather than violate a rule. Spreading across zones remains best effort.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub strict: bool,
}

impl Affinity {
    /// Nothing is asked for.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

/// Request to set a host's zone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ZoneSet {
    /// Failure domain, such as a rack, room or power feed. Omit to remove the host from its zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<Name>,
}
