//! What lets a cluster go on after most of its hosts, or all, were lost for good.

use serde::{Deserialize, Serialize};

use crate::names::Name;
use crate::schema::ToSchema;
use crate::users::{Secret, SessionCreate};

/// Request to recover a cluster by forcing quorum on the receiving host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Recovery {
    /// Names of all other cluster members. They must be unreachable and must never return.
    pub give_up: Vec<Name>,
    /// Administrator credentials, for callers without a token. Signing in is impossible without
    /// quorum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admin: Option<SessionCreate>,
    /// TOTP code or recovery code, if the administrator in `admin` has turned on TOTP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<Secret>,
}

/// Result of a recovery or restore. The host becomes the only member of a new cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Founded {
    /// Objects lost because they were stored only on other hosts.
    pub lost: Vec<String>,
}

/// Request to back up the cluster configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupCreate {
    /// Encryption passphrase, at least 10 characters. The passphrase is not stored, and the backup
    /// cannot be restored without it.
    pub passphrase: Secret,
}

/// The first line of what `POST /system/restore` takes, as JSON. Behind it comes the backup as it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreHead {
    /// What the backup was made with.
    pub passphrase: Secret,
    /// The one-time token that the machine's console shows, if it has no administrator yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub setup_token: Option<Secret>,
}
