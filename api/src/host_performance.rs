//! A host's CPU policy, and the resources that the platform itself uses.

use serde::{Deserialize, Serialize};

use crate::schema::ToSchema;
use crate::units::Mib;

/// The name of the weakness of a host that has SMT but no core scheduling.
pub const SHARED_CORES: &str = "shared_cores";

/// How a host runs its CPUs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CpuPolicy {
    /// How the CPU frequency is chosen.
    pub power: PowerPolicy,
    /// Whether different VMs are kept off the threads of one core, if the kernel supports that.
    /// Applies to VMs that start, arrive or are live-upgraded afterwards.
    pub core_scheduling: bool,
}

impl Default for CpuPolicy {
    /// The policy of a new installation.
    fn default() -> Self {
        Self {
            power: PowerPolicy::Performance,
            core_scheduling: true,
        }
    }
}

/// How a host chooses its CPU frequency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PowerPolicy {
    /// Always the highest frequency.
    Performance,
    /// The frequency follows the load.
    Balanced,
}

/// A host's CPU policy, and its effects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostPerformance {
    /// The stored policy.
    pub policy: CpuPolicy,
    /// Whether different VMs can run on the threads of one core: SMT is active, and core scheduling
    /// is off or the kernel lacks it.
    #[serde(default)]
    pub shares_cores: bool,
    /// The kernel's frequency governors in use. Empty if it cannot control the frequency.
    pub governors: Vec<String>,
    /// Absent if the kernel's counters cannot be read.
    pub overhead: Option<PlatformOverhead>,
}

/// What a host uses outside the processes of its VMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlatformOverhead {
    /// The time since the host booted.
    pub uptime_us: u64,
    /// CPU time since the host booted, summed over all CPUs.
    pub cpu_us: u64,
    /// Memory that cannot be reclaimed, without reserved huge pages.
    pub memory: Mib,
}
