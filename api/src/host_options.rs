//! Per-host options and the state of a host's clock.

use serde::{Deserialize, Serialize};

use crate::condition::Condition;
use crate::schema::ToSchema;
use crate::units::Millis;

/// The largest number of NTP servers of one host.
pub const NTP_SERVERS_MAX: usize = 8;

/// Options that a host stores on its own disk.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HostOptions {
    /// NTP servers, by DNS name or IP address. Default: those from DHCP, or else the cluster leader.
    #[serde(default)]
    pub ntp_servers: Vec<String>,
    /// Process guest packets in the sandboxed VM process instead of the host kernel, which is
    /// slower. Applies to VMs that start afterwards.
    #[serde(default)]
    pub disable_vhost_net: bool,
}

/// Time synchronization status of a host, at most a minute old.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct HostClock {
    /// The servers that the host polls. Empty if the host keeps its own time.
    pub sources: Vec<TimeSource>,
    /// A problem with the clock.
    pub condition: Option<Condition>,
    /// The host's time when it replied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<Millis>,
}

/// An NTP server that a host polls.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TimeSource {
    /// IP address.
    pub address: String,
    /// Whether the host's clock is synchronized to this server.
    pub selected: bool,
    /// How far the host is ahead of the server. Absent if the server does not respond.
    pub offset_microseconds: Option<i64>,
}
