//! Shared-LUN pools: datastores of thin volumes on LUNs that every host can reach.

use serde::{Deserialize, Serialize};

use super::Iscsi;
use crate::condition::Condition;
use crate::ids::{HostId, PoolId};
use crate::names::Ref;
use crate::schema::ToSchema;

/// The most LUNs in one pool.
pub const LUNS_MAX: usize = 32;

/// Settings of a shared-LUN pool. Without `iscsi` or `nvme_tcp`, the LUNs are those that the hosts
/// already see, for example through Fibre Channel or SAS.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SharedLun {
    /// WWIDs of the LUNs, from `POST /hosts/{host}/lun-scans`. An update may append LUNs; the
    /// pool's `datastore` shows the progress.
    pub luns: Vec<String>,
    /// The iSCSI target that has the LUNs. Its `state_pool` must be absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iscsi: Option<Iscsi>,
    /// The NVMe/TCP subsystem that has the LUNs as namespaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nvme_tcp: Option<NvmeTcp>,
    /// WWIDs of those new LUNs whose existing data may be destroyed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub erase: Vec<String>,
    /// Use the datastore that is on these LUNs, and recover its volumes. Only for a new pool.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub attach: bool,
    /// With `attach`: fence the hosts of another cluster that has not released the datastore.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub take_over: bool,
}

/// An NVMe/TCP subsystem.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NvmeTcp {
    /// Portals as `HOST` or `HOST:PORT`, one for each path. The default port is 4420.
    pub portals: Vec<String>,
    /// Name (NQN) of the subsystem.
    pub subsystem: String,
}

/// How the hosts share the LUNs of a pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Datastore {
    /// The LUNs support persistent reservations, which automatic failover requires.
    pub reservations: bool,
    /// The only host that may change the LVM metadata now. Ownership moves on demand.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata_owner: Option<HostId>,
    /// The hosts that are admitted, or have not been readmitted yet.
    pub hosts: Vec<DatastoreHost>,
    /// WWIDs of the LUNs that are being added.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub adding: Vec<String>,
    /// Why the last LUNs were not added. The next update of the pool's settings clears it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub add_failure: Option<Condition>,
}

/// A host's access to a shared-LUN pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DatastoreHost {
    /// The host, which may have been removed from the cluster.
    pub host: HostId,
    /// Whether the host can write.
    pub access: DatastoreAccess,
}

/// Whether a host can write to a shared-LUN pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DatastoreAccess {
    /// The host may write.
    Admitted,
    /// The host is to be fenced. Its former VMs do not start until then.
    Fencing,
    /// The LUNs reject the host's writes. The host is readmitted when it has returned, stopped its
    /// VMs in the pool and dropped their queued writes.
    Fenced,
}

/// Request to list the LUNs that a host sees. Specify at most one field. With none, the host lists
/// the LUNs that it sees without logging in, for example through Fibre Channel or SAS.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LunScan {
    /// An iSCSI target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iscsi: Option<Iscsi>,
    /// An NVMe/TCP subsystem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nvme_tcp: Option<NvmeTcp>,
    /// A shared-LUN pool, whose connection settings and secrets are used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Ref>,
}

/// The LUNs that a host sees.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LunScanResult {
    /// The LUNs, sorted by WWID.
    pub luns: Vec<VisibleLun>,
}

/// A LUN, as a candidate for a shared-LUN pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VisibleLun {
    /// World-wide identifier.
    pub wwid: String,
    /// Capacity.
    pub size_bytes: u64,
    /// Vendor and model, as the LUN reports them.
    pub vendor: String,
    /// Number of paths from the host.
    pub paths: u32,
    /// What the LUN holds, such as `VMFS`, `GPT` or `limiquantix datastore NAME`. Absent if the LUN
    /// is blank.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents: Option<String>,
    /// The pool of this cluster that uses the LUN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<PoolId>,
}
