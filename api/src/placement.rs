//! Which of several hosts something new goes to, and the address that goes with the host that leads.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::ids::HostId;
use crate::schema::ToSchema;

/// Policy for choosing among eligible hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Placement {
    /// Choose the host with the most free memory.
    #[default]
    Spread,
    /// Choose the fullest host that fits, leaving others free for large VMs or to be powered off.
    Pack,
}

/// The cluster's placement policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PlacementSet {
    /// Policy for future placements. Existing VMs are not moved.
    pub placement: Placement,
}

/// The cluster's virtual IP address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterAddress {
    /// Virtual IP address, if configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = Ipv4)]
    pub address: Option<Ipv4Addr>,
    /// Host that holds the address: the current leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostId>,
}

/// Request to set the cluster's virtual IP address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ClusterAddressSet {
    /// An unused address on the management network. Omit or pass null to remove the virtual IP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = Ipv4)]
    pub address: Option<Ipv4Addr>,
}
