//! Registration of VMs from the definitions that a shared pool keeps beside their disks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::{PoolId, VmId};
use crate::names::{Name, Ref};
use crate::pools::PoolCreate;
use crate::schema::ToSchema;
use crate::units::Mib;
use crate::vms::{VmUpdate, is_default};

/// Request to use the NFS export or Ceph pool of a former cluster, with its contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PoolAttach {
    /// The pool's former ID, from the export's `limiquantix-pool` or the names of the RBD images.
    pub id: PoolId,
    /// The name and settings.
    pub pool: PoolCreate,
}

impl PoolAttach {
    /// A request without further options.
    pub fn new(id: PoolId, pool: PoolCreate) -> Self {
        Self { id, pool }
    }
}

/// The VMs that can be registered from a pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct StoredVms {
    /// The VMs.
    pub items: Vec<StoredVm>,
    /// A message for each definition that cannot be read.
    pub unreadable: Vec<String>,
    /// If an external Ceph pool has no VMs to register: the pools of other clusters that keep VMs
    /// in the same RBD pool and namespace. Those clusters may still be running.
    #[serde(default, skip_serializing_if = "is_default")]
    pub other_pools: Vec<OtherPool>,
}

/// A pool of another cluster, whose contents `pool_attach` can use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct OtherPool {
    /// The pool's ID.
    pub id: PoolId,
    /// The names of its VMs, at most 100.
    pub vms: Vec<Name>,
}

impl OtherPool {
    /// The most names that `vms` lists.
    pub const VMS_MAX: usize = 100;

    /// A pool without VMs.
    pub fn new(id: PoolId) -> Self {
        Self {
            id,
            vms: Vec::new(),
        }
    }
}

/// A VM as its stored definition describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct StoredVm {
    /// Unique ID, which the VM keeps.
    pub id: VmId,
    /// Name.
    pub name: Name,
    /// Name of the project.
    pub project: Name,
    /// Memory in MiB.
    pub memory: Mib,
    /// Names of the volumes, in guest order.
    pub disks: Vec<Name>,
    /// Names of the snapshots.
    pub snapshots: Vec<Name>,
    /// Names of the networks of the NICs.
    pub networks: Vec<String>,
    /// The cluster awaits the confirmation of a restore, and has another definition of this VM.
    /// Registering the VM replaces its settings, its list of disks and its snapshots.
    pub registered: bool,
    /// The VM was in the trash. Registering it undoes the deletion, and turns its autostart off.
    #[serde(default, skip_serializing_if = "is_default")]
    pub trashed: bool,
}

impl StoredVm {
    /// An unregistered VM without devices.
    pub fn new(id: VmId, name: Name, project: Name, memory: Mib) -> Self {
        Self {
            id,
            name,
            project,
            memory,
            disks: Vec::new(),
            snapshots: Vec::new(),
            networks: Vec::new(),
            registered: false,
            trashed: false,
        }
    }
}

/// Request to register a VM.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmRegister {
    /// Another name for a VM that the cluster does not have.
    #[serde(default, skip_serializing_if = "is_default")]
    pub name: Option<Name>,
    /// Another project for such a VM. Default: the original, or else the one with its name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub project: Option<Ref>,
    /// Maps networks by name. Default: the originals, or else those with the same names.
    #[serde(default, skip_serializing_if = "is_default")]
    pub networks: BTreeMap<String, Ref>,
    /// Maps security groups in the same way.
    #[serde(default, skip_serializing_if = "is_default")]
    pub security_groups: BTreeMap<String, Ref>,
    /// Settings that replace the stored ones, except `name`, `disks` and `revision`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub settings: VmUpdate,
    /// Record the disks that are in no pool as lost, instead of refusing.
    #[serde(default, skip_serializing_if = "is_default")]
    pub without_missing_disks: bool,
    /// Only check the request and return its warnings.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dry_run: bool,
}

/// The result of a registration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VmRegistered {
    /// How the VM differs from the original.
    pub warnings: Vec<String>,
}
