//! What the leader reports about Ceph.

use api::ids::PoolDiskId;
use api::units::Percent;
use serde::{Deserialize, Serialize};

/// The state of Ceph. The default describes monitors that do not answer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct CephHealth {
    /// Whether the monitors answer.
    pub has_quorum: bool,
    /// How many more monitors can fail.
    pub spare_monitors: u8,
    /// Some data has too few copies for I/O.
    pub is_inactive: bool,
    /// Some data lacks a copy.
    pub is_degraded: bool,
    /// Data is being copied between disks.
    pub is_copying: bool,
    /// Writes are refused.
    pub is_full: bool,
    /// The data left to copy.
    pub remaining_bytes: u64,
    /// The most that was left to copy since the copying began.
    pub peak_bytes: u64,
    /// The disks whose OSDs are up.
    pub disks: Vec<DiskHealth>,
    /// Other problems.
    pub notices: Vec<Notice>,
}

/// A disk whose OSD is up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct DiskHealth {
    /// The disk.
    pub id: PoolDiskId,
    /// How full it is.
    pub used: Percent,
}

/// A problem that Ceph reports.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = CephNotice))]
#[serde(rename_all = "snake_case")]
pub enum Notice {
    /// A disk is close to its limit.
    NearlyFull,
    /// Copying has stopped, because its destination is too full.
    NoSpaceToRebuild,
    /// The monitors' clocks differ.
    ClockSkew,
    /// Requests take longer than 30 seconds.
    SlowRequests,
    /// Data was found corrupt, or has no current copy.
    Damaged,
    /// Any other warning, in Ceph's words.
    Other(String),
}

impl CephHealth {
    /// How full a disk is; `None` unless its OSD is up.
    pub fn used(&self, disk: PoolDiskId) -> Option<Percent> {
        Some(self.disks.iter().find(|it| it.id == disk)?.used)
    }

    /// How much of the copying is done.
    pub fn progress(&self) -> Percent {
        let done = u128::from(self.peak_bytes.saturating_sub(self.remaining_bytes));
        Percent((done * 100 / u128::from(self.peak_bytes.max(1))).min(99) as u8)
    }
}
