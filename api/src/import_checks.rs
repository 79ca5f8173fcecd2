//! The check of an import source: what a site allows, found without changing anything on it.

use serde::{Deserialize, Serialize};

use crate::schema::ToSchema;
use crate::units::Millis;

/// Maximum number of datastores in a request and in a report.
pub const CHECK_DATASTORES_MAX: usize = 256;
/// Default `read_mib`.
pub const CHECK_READ_MIB_DEFAULT: u32 = 32;
/// Maximum `read_mib`.
pub const CHECK_READ_MIB_MAX: u32 = 1024;
/// Default `timeout_seconds`.
pub const CHECK_TIMEOUT_DEFAULT: u32 = 60;
/// Maximum `timeout_seconds`.
pub const CHECK_TIMEOUT_MAX: u32 = 1800;

/// Request to check an import source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportSourceCheck {
    /// Names of the datastores to read from. Default: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub datastores: Vec<String>,
    /// Amount to read from each datastore, 1 to 1024 MiB. Default: 32.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_mib: Option<u32>,
    /// Time after which the remaining checks are skipped, 1 to 1800 seconds. Default: 60.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u32>,
}

/// The result of one check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImportCheckResult {
    /// The assumption holds.
    Passed,
    /// Imports work, but more slowly or not in every mode.
    Warning,
    /// Imports will fail.
    Failed,
    /// The check could not run.
    Skipped,
}

/// An assumption that imports make about a source, and whether it holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportCheck {
    /// Stable `snake_case` identifier, such as `range_requests`.
    pub code: String,
    /// Result.
    pub result: ImportCheckResult,
    /// Description of what was observed.
    pub message: String,
    /// Suggested action.
    pub hint: Option<String>,
}

/// A vSphere privilege that imports use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportPrivilegeCheck {
    /// ID, such as `Datastore.Browse`.
    pub privilege: String,
    /// The operations that need the privilege.
    pub needed_for: String,
    /// Number of VMs or datastores on which the user has the privilege.
    pub granted_on: u32,
    /// Number of VMs or datastores on which the user lacks the privilege.
    pub missing_on: u32,
}

/// The checks of one datastore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportDatastoreCheck {
    /// Name.
    pub name: String,
    /// Name of the datacenter.
    pub datacenter: String,
    /// Type, such as `VMFS`, `NFS` or `vsan`.
    pub kind: String,
    /// Capacity in bytes.
    pub capacity_bytes: u64,
    /// Free space in bytes.
    pub free_bytes: u64,
    /// Number of bytes that the check has read.
    pub read_bytes: u64,
    /// Read throughput in bytes per second. Absent if no disk was readable.
    pub bytes_per_second: Option<u64>,
    /// Duration of a small read, in milliseconds.
    pub latency_ms: Option<u64>,
    /// Results.
    pub checks: Vec<ImportCheck>,
}

/// The result of checking an import source. Contains no credentials and no disk contents.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportSourceReport {
    /// Time of the check.
    pub checked_at: Millis,
    /// Software version of the host that ran the check.
    pub version: String,
    /// Product and version of the server.
    pub product: String,
    /// Number of VMs that the user can see.
    pub vms: u32,
    /// Results that concern the whole server.
    pub checks: Vec<ImportCheck>,
    /// Privileges of the user.
    pub privileges: Vec<ImportPrivilegeCheck>,
    /// Results for each datastore.
    pub datastores: Vec<ImportDatastoreCheck>,
}
