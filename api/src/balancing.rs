//! Load balancing: the measured load of hosts, and the migrations that would relieve it.

use serde::{Deserialize, Serialize};

use crate::ids::{HostId, VmId};
use crate::names::Name;
use crate::schema::ToSchema;

/// What the cluster does about overloaded hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BalancingMode {
    /// Load is not measured.
    Off,
    /// Migrations are recommended, and none is started.
    #[default]
    Recommend,
    /// Recommended migrations are started, one at a time.
    Automatic,
}

/// The load balancing settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BalancingSet {
    /// The balancing mode.
    pub mode: BalancingMode,
}

/// The balancing mode and the leader's latest plan, which is refreshed every 30 seconds.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct Balancing {
    /// The balancing mode.
    pub mode: BalancingMode,
    /// The hosts that have current measurements.
    pub hosts: Vec<HostLoad>,
    /// Recommended migrations, best first. Each assumes that the ones before it were made.
    pub recommendations: Vec<Recommendation>,
    /// Explanations for hosts that are left out or remain overloaded.
    pub notes: Vec<String>,
}

/// A host's load, as five-minute moving averages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostLoad {
    /// The host's ID.
    pub host: HostId,
    /// The host's name.
    pub name: Name,
    /// CPU demand, in percent of the logical CPUs. Exceeds 100 when VMs want more than there is.
    pub cpu_percent: u32,
    /// Memory in use, in percent.
    pub memory_percent: u32,
    /// Percentage of time in which some task waited for a CPU.
    pub cpu_pressure_percent: u32,
    /// Percentage of time in which some task waited for memory.
    pub memory_pressure_percent: u32,
}

/// A live migration whose predicted gain exceeds its cost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Recommendation {
    /// The VM's ID.
    pub vm: VmId,
    /// The VM's name.
    pub name: Name,
    /// The source host.
    pub from: HostId,
    /// The destination host.
    pub to: HostId,
    /// Predicted contention avoided within 30 minutes, in CPU-seconds.
    pub gain_cpu_seconds: u64,
    /// Estimated cost of the migration, in CPU-seconds.
    pub cost_cpu_seconds: u64,
    /// The explanation, with the load of both hosts before and after.
    pub reason: String,
}
