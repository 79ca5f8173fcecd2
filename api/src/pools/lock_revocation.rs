//! The revocation of a failed host's NFS locks, which shortens a failover.

use serde::{Deserialize, Serialize};

use crate::schema::ToSchema;

/// The software of an NFS server, as far as its replies reveal it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum NfsServerKind {
    /// The Linux kernel's server, which revokes no lock while a request of its holder is running.
    Linux,
    /// NFS-Ganesha, which can complete a write after its lock was revoked.
    Ganesha,
    /// Any other server.
    Unknown,
}

/// Whether hosts revoke a failed host's locks in an NFS pool, and the result of the last check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LockRevocation {
    /// The setting. A check that finds a problem or another kind of server turns it off.
    pub enabled: bool,
    /// The kind of server that the check found.
    pub server: NfsServerKind,
    /// Why the setting cannot be enabled.
    pub problem: Option<String>,
}

/// Request to turn lock revocation on or off.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct LockRevocationSet {
    /// The new setting.
    pub enabled: bool,
    /// Confirms that a server of unknown kind ends a client's running writes before it releases
    /// that client's locks. If it does not, a failover can corrupt disks.
    #[serde(default)]
    pub confirm_unknown_server: bool,
}
