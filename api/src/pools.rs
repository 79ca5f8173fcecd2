//! Shared pools: storage that every host reaches, so that a VM whose disks are there can run on any of them.
//!
//! A volume that is in none is on a disk of its host's own.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::condition::Condition;
use crate::ids::PoolId;
use crate::limits::RateLimits;
use crate::names::Name;
use crate::units::Millis;

/// What a shared pool is made of.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PoolKind {
    /// A folder that an NFS server exports, by version 4.2 or 4.1 of the protocol.
    Nfs {
        /// The server's name or address.
        server: String,
        /// The exported folder, for instance `/srv/vms`. It is for this pool alone.
        export: String,
    },
}

/// `POST /pools`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolCreate {
    /// Unique among pools.
    pub name: Name,
    /// What it is made of.
    pub kind: PoolKind,
}

/// `PATCH /pools/{pool}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolUpdate {
    /// How much all disks in it may do together from now on; `{}` is no limit. Each disk of a VM that is up has an equal share, used or not.
    pub limits: RateLimits,
}

/// Where a pool is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PoolPhase {
    /// Some host does not have it yet.
    Creating,
    /// All hosts that are up have it.
    Ready,
    /// A host does not reach it; `condition` says which and why. It is tried again.
    Failed,
    /// Being given up by all hosts. What is in it stays.
    Deleting,
}

/// A shared pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Pool {
    /// Its id.
    pub id: PoolId,
    /// Its name.
    pub name: Name,
    /// What it is made of.
    pub kind: PoolKind,
    /// Its phase.
    pub phase: PoolPhase,
    /// Volumes in it.
    pub volumes: u32,
    /// How much all disks in it may do together.
    #[serde(default, skip_serializing_if = "RateLimits::is_empty")]
    pub limits: RateLimits,
    /// Why it is not well.
    pub condition: Option<Condition>,
    /// When it was created.
    pub created_at: Millis,
    /// The revision of its last change.
    pub revision: u64,
}
