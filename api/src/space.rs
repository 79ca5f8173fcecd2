//! Thin provisioning, and the space that a VM's volumes take.

use serde::{Deserialize, Serialize};

use crate::schema::ToSchema;

/// The overcommit limit at which every volume's full size is reserved.
pub const OVERCOMMIT_PERCENT_MIN: u32 = 100;
/// The highest overcommit limit.
pub const OVERCOMMIT_PERCENT_MAX: u32 = 10_000;

/// Request to set the overcommit limit of a pool or of a host's local storage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OvercommitSet {
    /// How much may be provisioned, as a percentage of the capacity, from 100 to 10000. Above 100,
    /// volumes are thin. Default: 100 for local storage and NFS, and no limit for LVM and Ceph.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<u32>,
}

/// The space that a VM's disks take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmStorage {
    /// The sum of the disks' sizes.
    pub provisioned_bytes: u64,
    /// The sum of the volumes' `used_bytes`. Absent unless all of them are known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
}
