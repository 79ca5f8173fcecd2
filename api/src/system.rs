//! This host itself: version, power, addresses, logs.

use serde::{Deserialize, Serialize};

use crate::condition::Condition;
use crate::host_network::{HostInterface, Ipv6Settings, Uplink};
use crate::ids::HostId;
use crate::names::Name;
use crate::schema::ToSchema;
use crate::units::{Mib, Millis};

/// Operating mode of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Running the installer from installation media.
    Install,
    /// Running the installed system.
    Run,
}

/// Public health status. Contains no information about workloads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Health {
    /// Operating mode.
    pub mode: Mode,
    /// limiquantix version.
    pub version: String,
    /// Whether the cluster has a leader and accepts writes. Always true in the installer.
    pub ready: bool,
}

/// Status of the responding host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct System {
    /// limiquantix version.
    pub version: String,
    /// Operating mode.
    pub mode: Mode,
    /// Host ID.
    pub host: Option<HostId>,
    /// Host name.
    pub hostname: Option<Name>,
    /// Kernel release.
    pub kernel: String,
    /// Seconds since the kernel started.
    pub uptime_seconds: u64,
    /// SHA-256 of the TLS certificate, hexadecimal.
    pub fingerprint: Option<String>,
    /// API URLs, such as `https://192.0.2.7`.
    pub addresses: Vec<String>,
    /// Latest cluster revision applied on this host.
    pub revision: u64,
    /// Memory reserved for VMs, in MiB.
    pub memory_promised: Mib,
    /// Total host memory in MiB.
    pub memory_total: Mib,
    /// VM counts for the cluster.
    #[serde(default)]
    pub vms: VmCount,
    /// Whether Secure Boot is enabled.
    pub secure_boot: bool,
    /// Whether the host has a TPM.
    pub tpm: bool,
    /// Whether this host is a witness.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// Vendor and model of the server; empty if unknown.
    #[serde(default)]
    pub product: String,
    /// Serial number of the server; empty if unknown.
    #[serde(default)]
    pub serial: String,
    /// Number of hosts in the cluster.
    #[serde(default)]
    pub hosts: u32,
    /// Name of the cluster's leader. Absent without quorum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<Name>,
    /// Current problems.
    pub conditions: Vec<Condition>,
}

/// VM counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct VmCount {
    /// Number of running VMs on reachable hosts.
    pub running: u32,
    /// Number of VMs whose state is unknown because their host is unreachable.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub unknown: u32,
    /// Total number of VMs.
    pub all: u32,
}

/// A host power action.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PowerAction {
    /// Reboot.
    Reboot,
    /// Power off.
    PowerOff,
}

/// Request to reboot or power off a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PowerRequest {
    /// Action to perform.
    pub action: PowerAction,
}

/// Management address configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AddressMode {
    /// Obtain an address by DHCP.
    #[default]
    Dhcp,
    /// Use a static address.
    Static {
        /// IPv4 with prefix length, for instance `192.0.2.7/24`.
        address: String,
        /// Default gateway.
        #[serde(default)]
        gateway: Option<String>,
    },
}

/// Management network settings of a host.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkSettings {
    /// Management NIC or uplink. Default: the first NIC with a link.
    #[serde(default)]
    pub nic: Option<String>,
    /// Address configuration.
    #[serde(default)]
    pub address: AddressMode,
    /// DNS servers.
    #[serde(default)]
    pub dns: Vec<String>,
    /// VLAN of the management interface, 2 to 4094. Default: untagged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
    /// MTU of a management interface on a VLAN. Default: the uplink's MTU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// Static IPv6 address of the management interface.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<Ipv6Settings>,
    /// Uplinks of this host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub uplinks: Vec<Uplink>,
    /// Additional interfaces.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub interfaces: Vec<HostInterface>,
}

/// A host log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogLine {
    /// Sequence number. Gaps indicate dropped entries.
    pub seq: u64,
    /// Timestamp.
    pub at: Millis,
    /// Severity: `error`, `warn`, `info` or `debug`.
    pub level: String,
    /// Message and structured fields.
    pub message: String,
}

/// The name that tells this cluster from others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ClusterName {
    /// Name. Absent if the cluster has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
}
