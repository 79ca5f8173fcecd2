//! Security groups and the security settings of a NIC.

use serde::{Deserialize, Serialize};

use crate::ids::{SecurityGroupId, VmId};
use crate::names::{Name, Ref};
use crate::schema::ToSchema;

/// Direction of a connection, from the guest's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RuleDirection {
    /// Connections to the guest.
    Ingress,
    /// Connections from the guest.
    Egress,
}

/// IP protocol that a rule matches.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum RuleProtocol {
    /// Every IP protocol.
    #[default]
    Any,
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// ICMP and ICMPv6.
    Icmp,
}

/// A rule that allows connections and their replies. Without `cidr` or `group`, the rule matches
/// every IPv4 and IPv6 address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SecurityRule {
    /// Direction of the connection.
    pub direction: RuleDirection,
    /// Protocol. Default: `any`.
    #[serde(default)]
    pub protocol: RuleProtocol,
    /// TCP or UDP destination port or range, such as `22` or `8000-8080`. A list such as
    /// `80,443` becomes one rule for each item. Default: all ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<String>,
    /// Remote IPv4 or IPv6 address or prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cidr: Option<String>,
    /// Security group whose members are the remote side. Responses contain the ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<Ref>,
}

/// Request to create or replace a security group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SecurityGroupSpec {
    /// Name, unique among security groups.
    pub name: Name,
    /// All rules, at most 500. Traffic that no rule allows is dropped, in both directions.
    pub rules: Vec<SecurityRule>,
    /// Refuse the replacement unless the group is still at this revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// A set of stateful firewall rules for NICs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SecurityGroup {
    /// Unique ID.
    pub id: SecurityGroupId,
    /// Name.
    pub name: Name,
    /// Owning project. The nil UUID is the default project.
    #[serde(default)]
    pub project: crate::ids::ProjectId,
    /// Rules.
    pub rules: Vec<SecurityRule>,
    /// VMs with a NIC in the group.
    pub vms: Vec<VmId>,
    /// Cluster revision of the last change to the name or rules.
    pub revision: u64,
}

/// Requested security settings of a NIC.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NicSecuritySpec {
    /// Drop forged MAC, ARP, IP and DHCP traffic. Disable for routers and nested hypervisors.
    pub anti_spoofing: bool,
    /// Security group names or IDs, at most 16. Without groups, all connections are allowed.
    pub groups: Vec<Ref>,
    /// IP addresses or prefixes that the guest uses in addition to an assigned address, at most 32.
    pub addresses: Vec<String>,
}

impl Default for NicSecuritySpec {
    fn default() -> Self {
        Self {
            anti_spoofing: true,
            groups: Vec::new(),
            addresses: Vec::new(),
        }
    }
}

/// Security settings of a NIC.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct NicSecurity {
    /// Whether forged MAC, ARP, IP and DHCP traffic is dropped.
    pub anti_spoofing: bool,
    /// Security groups.
    pub groups: Vec<SecurityGroupId>,
    /// Declared IP addresses and prefixes, in CIDR notation.
    pub addresses: Vec<String>,
}

impl NicSecurity {
    /// Whether nothing is set.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The request that results in these settings.
    pub fn to_spec(&self) -> NicSecuritySpec {
        NicSecuritySpec {
            anti_spoofing: self.anti_spoofing,
            groups: self.groups.iter().map(|id| Ref::Id(id.0)).collect(),
            addresses: self.addresses.clone(),
        }
    }
}
