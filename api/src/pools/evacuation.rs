//! Moving everything out of a pool.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::ApiError;
use crate::ids::{PoolId, TaskId};
use crate::names::{Name, Ref};
use crate::schema::ToSchema;

/// Request to move all volumes and VM state of a pool to another pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolEvacuate {
    /// Destination pool.
    pub to: Ref,
    /// Delete the snapshots that cannot move to the destination.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drop_snapshots: bool,
}

/// A pool evacuation in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PoolEvacuation {
    /// Task that tracks the evacuation.
    pub task: TaskId,
    /// Destination pool.
    pub to: PoolId,
    /// Whether snapshots that cannot move are deleted.
    pub drop_snapshots: bool,
    /// What the evacuation is moving or waiting for.
    pub activity: String,
}

/// What the evacuation of a pool would do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PoolEvacuationPlan {
    /// The pool's contents. VM state that moves with the VM's first disk is not listed separately.
    pub contents: Vec<PoolContent>,
}

/// Something that has to leave a pool before the pool can be deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PoolContent {
    /// ID of the volume, of the VM whose state is in the pool, or of a pool that depends on it.
    pub object: Uuid,
    /// Readable description.
    pub description: String,
    /// Snapshots that the move deletes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dropped_snapshots: Vec<Name>,
    /// Temporary condition that the evacuation waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay: Option<ApiError>,
    /// Why it cannot move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocker: Option<ApiError>,
}
