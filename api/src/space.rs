//! Thin provisioning, and the space that a VM's volumes take.

use serde::{Deserialize, Serialize};

use crate::names::Ref;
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

/// Request to select the UEFI variables and TPM state of a VM that has them in several locations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct FirmwareStateSelect {
    /// The pool with the state to use. Default: the local storage of the VM's host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Ref>,
    /// Ends the alert and the protection of the other states, which a move may then overwrite.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub abandon_others: bool,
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
