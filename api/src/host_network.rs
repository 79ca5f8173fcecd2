//! Host networking: uplinks, additional interfaces, and changes that revert unless confirmed.

use serde::{Deserialize, Serialize};

use crate::schema::ToSchema;
use crate::system::NetworkSettings;

/// Default time to confirm a change, in seconds.
pub const CONFIRM_SECONDS: u32 = 120;

/// How an uplink uses its NICs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BondMode {
    /// One NIC carries all traffic, and another takes over on link loss. Works with any switch.
    #[default]
    ActiveBackup,
    /// IEEE 802.3ad link aggregation. The switch ports must form an LACP group.
    Lacp,
}

/// Maps a cluster-wide uplink name to this host's NICs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Uplink {
    /// Name: up to 10 characters of a-z, 0-9 and `-`.
    pub name: String,
    /// Physical NICs. The uplink uses the MAC address of the first.
    pub nics: Vec<String>,
    /// Bond mode. Default: no bond for one NIC, `active_backup` for several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bond: Option<BondMode>,
    /// MTU, 1280 to 9216. Default: 1500.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
}

impl Uplink {
    /// The bond mode in effect, or `None` if the NIC is used directly.
    pub fn bond_mode(&self) -> Option<BondMode> {
        self.bond
            .or((self.nics.len() > 1).then_some(BondMode::ActiveBackup))
    }
}

/// An additional host interface, such as for storage or migration.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HostInterface {
    /// Name: up to 10 characters of a-z, 0-9 and `-`.
    pub name: String,
    /// Uplink or physical NIC.
    pub uplink: String,
    /// VLAN ID, 2 to 4094. Default: untagged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
    /// MTU. Default: the uplink's MTU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// IPv4 and IPv6 addresses with prefix length.
    pub addresses: Vec<String>,
    /// Whether live migration uses the first address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub migration: bool,
    /// Whether a replicated pool uses the first address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub storage: bool,
}

/// A static IPv6 address of the management interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Ipv6Settings {
    /// Address with prefix length, such as `2001:db8::7/64`.
    pub address: String,
    /// Default gateway: link-local, or in the address's subnet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
}

/// Request to replace a host's network settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HostNetworkSet {
    /// The complete new settings.
    pub settings: NetworkSettings,
    /// The host reverts unless the change is confirmed within this time, 10 to 3600. Default: 120.
    /// With 0, the change is saved at once and never reverts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_within_seconds: Option<u32>,
}

/// Live status of a physical NIC.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct NicStatus {
    /// Stable name.
    pub name: String,
    /// Other names that settings may use, such as `eth0`.
    pub aliases: Vec<String>,
    /// Permanent MAC address.
    pub mac: String,
    /// Whether the link is up.
    pub carrier: bool,
    /// Current MTU.
    pub mtu: u32,
    /// Link speed in Mbit/s. Absent without a link, or if the driver reports none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub speed_mbps: Option<u32>,
    /// Kernel driver.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub driver: Option<String>,
    /// The port and switch that LLDP announces, such as `Eth1/7 on tor-a`. Not authenticated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub switch_port: Option<String>,
}

/// A host's network settings and status.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct HostNetwork {
    /// The settings in effect, including an unconfirmed change.
    pub settings: NetworkSettings,
    /// Physical NICs.
    pub nics: Vec<NicStatus>,
    /// Current management address with prefix length.
    pub address: Option<String>,
    /// Current management NIC or uplink.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nic: Option<String>,
    /// Current IPv4 gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
    /// Current DNS servers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns: Vec<String>,
    /// Time until an unconfirmed change reverts.
    pub reverts_in_seconds: Option<u64>,
    /// Why the settings are not fully applied, or why the last change was reverted.
    pub problem: Option<String>,
}

/// A host's static routes and HTTP proxy.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct HostRouting {
    /// IPv4 routes as `SUBNET=GATEWAY`, such as `10.50.0.0/16=10.30.0.1`.
    #[serde(default)]
    pub routes: Vec<String>,
    /// Proxy for downloads, S3, webhooks and OpenID Connect, such as `http://proxy.example:3128`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http_proxy: Option<String>,
    /// Domains and IP addresses that the host reaches without the proxy.
    #[serde(default)]
    pub no_proxy: Vec<String>,
}
