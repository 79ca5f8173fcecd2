//! The paths from the hosts to a pool's storage.

use serde::{Deserialize, Serialize};

use crate::ids::HostId;
use crate::schema::ToSchema;

/// The paths of one host to a target that has several portals.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostPaths {
    /// The host.
    pub host: HostId,
    /// One path for each portal.
    pub paths: Vec<PoolPath>,
    /// Numbers of the LUNs that were opened through a single path, and cannot change to another.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unprotected_luns: Vec<u32>,
}

/// One path to a pool's storage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PoolPath {
    /// The portal, as the pool's settings name it or as the target advertises it.
    pub portal: String,
    /// Whether the path works.
    pub state: PathState,
    /// Why the path does not work.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
}

/// The state of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PathState {
    /// The first login is in progress.
    Connecting,
    /// The path can carry requests.
    Active,
    /// The path has stopped working, or the host cannot log in to a portal that the settings name.
    Failed,
    /// The target advertises the portal, but the host has not been able to log in to it.
    Unused,
}
