//! A host's memory tier: a local disk that holds the cold memory of guests.

use serde::{Deserialize, Serialize};

use crate::condition::Condition;
use crate::schema::ToSchema;
use crate::units::Mib;

/// Request to give a host a memory tier, or to replace a failed one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MemoryTierSet {
    /// The disk's stable ID, from `GET /hosts/{host}/disks`.
    pub disk: String,
    /// Consent to destroy the data on this disk. Required unless the disk is blank.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub erase: bool,
}

/// A local disk that a host uses as encrypted swap for guest memory that is not guaranteed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemoryTier {
    /// The disk's stable ID.
    pub disk: String,
    /// Lifecycle phase.
    pub phase: MemoryTierPhase,
    /// The guest memory that the tier adds to the host, in MiB. Zero unless the tier is ready.
    pub size: Mib,
    /// The RAM that is guaranteed to the host's running VMs, including their overhead, in MiB.
    pub guaranteed: Mib,
    /// Current problem, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
}

/// Lifecycle phase of a memory tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MemoryTierPhase {
    /// The host is setting up the disk.
    Preparing,
    /// In use.
    Ready,
    /// The disk cannot be used; see `condition`.
    Failed,
    /// The host is moving tiered memory back into RAM.
    Removing,
}

/// The guarantee that covers a vSphere reservation, rounded up. Both amounts have the same unit.
/// Without a reservation there is none, so that an import alone never makes all memory tierable.
pub fn reservation_percent(reserved: u64, memory: u64) -> Option<u8> {
    let percent = (u128::from(reserved) * 100).div_ceil(u128::from(memory.max(1)));
    (reserved > 0).then_some(percent.min(100) as u8)
}
