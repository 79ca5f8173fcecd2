//! Storage pools. A volume that is in no pool is a file on the boot disk of its host.

use serde::{Deserialize, Serialize};

use crate::condition::Condition;
use crate::hosts::DiskInfo;
use crate::ids::{HostId, PoolId, VolumeId};
use crate::limits::RateLimits;
use crate::names::{Name, Ref};
use crate::schema::ToSchema;
use crate::units::Millis;
use crate::users::Secret;

pub mod evacuation;
mod lock_revocation;
mod paths;
mod properties;
pub mod replicated;
pub mod shared_lun;
mod update;

pub use evacuation::PoolEvacuation;
pub use lock_revocation::{LockRevocation, LockRevocationSet, NfsServerKind};
pub use paths::{HostPaths, PathState, PoolPath};
pub use properties::{
    Allocation, Fencing, Medium, PoolProperties, Reach, SnapshotMethod, VmStateHome,
};
pub use replicated::{Replicated, Replication};
pub use shared_lun::{
    Datastore, DatastoreAccess, DatastoreHost, LunScan, LunScanResult, NvmeTcp, SharedLun,
    VisibleLun,
};
pub use update::PoolUpdate;

/// Storage pool type.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PoolKind {
    /// An NFS 4.2 or 4.1 export.
    Nfs {
        /// The server's name or address.
        server: String,
        /// Export path, such as `/srv/vms`. Must be dedicated to this pool.
        export: String,
    },
    /// An LVM thin pool on disks of one host.
    LvmThin(LvmThin),
    /// A pool of an existing Ceph cluster.
    CephRbd(CephRbd),
    /// An iSCSI target. Each volume is one LUN.
    Iscsi(Iscsi),
    /// Three copies of all data on the hosts' own disks.
    Replicated(Replicated),
    /// Thin volumes with snapshots on LUNs that all hosts share.
    SharedLun(SharedLun),
}

/// Settings of an LVM thin pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LvmThin {
    /// The host that has the disks. Responses contain its ID.
    pub host: Ref,
    /// Stable IDs of whole disks, from `GET /hosts/{host}/disks`.
    pub disks: Vec<String>,
    /// Keep two copies of data and metadata (RAID 1). Requires exactly two disks.
    #[serde(default)]
    pub mirrored: bool,
    /// IDs of those disks whose existing data may be destroyed.
    #[serde(default)]
    pub erase: Vec<String>,
}

/// Settings of a Ceph RBD pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CephRbd {
    /// Monitors as `HOST` or `HOST:PORT`, using messenger v2. The default port is 3300.
    pub monitors: Vec<String>,
    /// Name of the pool in the Ceph cluster.
    pub pool: String,
    /// CephX user, without the `client.` prefix.
    pub user: String,
    /// The user's key, as printed by `ceph auth get-key`. Required; never returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<Secret>,
    /// Ceph pool for the data, such as an erasure-coded one. `pool` then holds only metadata.
    /// Cannot be changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_pool: Option<String>,
    /// An existing RBD namespace of `pool`. Cannot be changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Encrypt all traffic to Ceph (the secure mode of messenger v2). Default: false, or in an
    /// update the present value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypt: Option<bool>,
}

/// Settings of an iSCSI pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Iscsi {
    /// Portal as `HOST` or `HOST:PORT`. The default port is 3260.
    pub portal: String,
    /// Further portals, for multipath: `PORTAL`, or `PORTAL/IQN` for a port with a target name of
    /// its own. Hosts also use the portals that `target` advertises. An update keeps them if
    /// omitted, and an empty list removes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub portals: Option<Vec<String>>,
    /// Name (IQN) of the target.
    pub target: String,
    /// CHAP user name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// CHAP secret. Never returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Secret>,
    /// Mutual CHAP: the user name with which the target must authenticate itself. Requires `user`.
    /// An update keeps it if omitted, and an empty name turns mutual CHAP off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mutual_user: Option<String>,
    /// Mutual CHAP: the target's secret, which must differ from `secret`. Never returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mutual_secret: Option<Secret>,
    /// NFS or Ceph pool for the UEFI variables, TPM state and saved memory of VMs whose first disk
    /// is a LUN. Default: the VM's host, which rules out failover for such VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_pool: Option<Ref>,
}

impl Iscsi {
    /// The address and target name of each portal, beginning with [`Self::portal`].
    pub fn ports(&self) -> impl Iterator<Item = (&str, &str)> {
        let target = self.target.as_str();
        let further = self.portals.iter().flatten();
        let further = further.map(move |it| it.split_once('/').unwrap_or((it, target)));
        [(self.portal.as_str(), target)].into_iter().chain(further)
    }
}

/// A feature that only some pool types have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PoolFeature {
    /// Access from all hosts, for live migration and failover.
    Shared,
    /// VM snapshots.
    Snapshots,
    /// VM clones.
    Clones,
    /// Linked clones of images.
    LinkedClones,
    /// Growing a volume without first growing it on the storage server.
    Grow,
    /// Moving a volume into or out of the pool together with its snapshots.
    MoveSnapshots,
}

impl PoolKind {
    /// How pools of this type store and protect their data.
    pub fn properties(&self) -> PoolProperties {
        use PoolFeature::*;
        match self {
            Self::Nfs { .. } => PoolProperties {
                reach: Reach::AllHosts,
                ..PoolProperties::LOCAL
            },
            Self::LvmThin(_) => PoolProperties {
                medium: Medium::BlockDevices,
                reach: Reach::OneHost,
                allocation: Allocation::Thin,
                snapshots: SnapshotMethod::Native,
                fencing: Fencing::DeviceLocks,
                vm_state: VmStateHome::Host,
                unsupported: &[Shared, LinkedClones, MoveSnapshots],
            },
            Self::CephRbd(_) | Self::Replicated(_) => PoolProperties {
                medium: Medium::BlockDevices,
                reach: Reach::AllHosts,
                allocation: Allocation::Thin,
                snapshots: SnapshotMethod::Native,
                fencing: Fencing::Blocklist,
                vm_state: VmStateHome::StateVolume,
                unsupported: &[LinkedClones, MoveSnapshots],
            },
            Self::Iscsi(_) => PoolProperties {
                medium: Medium::BlockDevices,
                reach: Reach::AllHosts,
                allocation: Allocation::WholeLuns,
                snapshots: SnapshotMethod::None,
                fencing: Fencing::Reservations,
                vm_state: VmStateHome::OtherPool,
                unsupported: &[Snapshots, Clones, LinkedClones, Grow, MoveSnapshots],
            },
            Self::SharedLun(_) => PoolProperties {
                medium: Medium::BlockDevices,
                reach: Reach::AllHosts,
                allocation: Allocation::Thin,
                snapshots: SnapshotMethod::Chain,
                fencing: Fencing::HostReservations,
                vm_state: VmStateHome::StateVolume,
                unsupported: &[MoveSnapshots],
            },
        }
    }

    /// What pools of this type cannot do.
    pub fn unsupported(&self) -> &'static [PoolFeature] {
        self.properties().unsupported
    }

    /// The pool that the settings name for [`VmStateHome::OtherPool`].
    pub fn state_pool(&self) -> Option<&Ref> {
        match self {
            Self::Iscsi(iscsi) => iscsi.state_pool.as_ref(),
            _ => None,
        }
    }

    /// The only host that can use the pool, if the pool is not shared.
    pub fn host(&self) -> Option<HostId> {
        match self {
            Self::LvmThin(LvmThin {
                host: Ref::Id(id), ..
            }) => Some(HostId(*id)),
            _ => None,
        }
    }

    /// The settings without their secrets.
    #[must_use]
    pub fn redacted(&self) -> Self {
        let mut kind = self.clone();
        match &mut kind {
            Self::CephRbd(ceph) => ceph.key = None,
            Self::Iscsi(iscsi)
            | Self::SharedLun(SharedLun {
                iscsi: Some(iscsi), ..
            }) => (iscsi.secret, iscsi.mutual_secret) = (None, None),
            Self::Nfs { .. } | Self::LvmThin(_) | Self::Replicated(_) | Self::SharedLun(_) => {}
        }
        kind
    }
}

/// Measurements of an LVM, Ceph or iSCSI pool. Updated when usage changes by 1 %.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PoolStatus {
    /// Usable capacity; 0 if the storage server does not report it.
    pub total_bytes: u64,
    /// Allocated capacity.
    pub used_bytes: u64,
    /// The space that a thin array has left for a shared-LUN pool, if the array reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub array_free_bytes: Option<u64>,
    /// Metadata usage of an LVM thin pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata_percent: Option<u8>,
    /// A problem that does not stop I/O, such as a degraded mirror.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The LUNs of an iSCSI target or of a shared-LUN pool.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub luns: Vec<Lun>,
}

impl PoolStatus {
    /// Data usage, rounded down.
    pub fn used_percent(&self) -> u64 {
        let percent = u128::from(self.used_bytes) * 100 / u128::from(self.total_bytes.max(1));
        percent.min(100) as u64
    }

    /// The free space of a thin array as a share of the pool's capacity, rounded down.
    pub fn array_free_percent(&self) -> Option<u64> {
        Some(self.array_free_bytes? / (self.total_bytes / 100).max(1))
    }
}

/// A logical unit of an iSCSI target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Lun {
    /// LUN number. In a shared-LUN pool, the position in the pool's `luns`.
    pub number: u32,
    /// World-wide identifier, by which hosts recognize the LUN.
    pub wwid: String,
    /// Capacity.
    pub size_bytes: u64,
    /// The LUN has no volume, and its first and last MiB are zero. New volumes use such LUNs.
    pub blank: bool,
    /// The LUN supports persistent reservations, which automatic failover requires.
    pub reservations: bool,
    /// The volume that uses the LUN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeId>,
}

/// Request to use an existing LUN as a volume. Its data is kept, also when the volume is deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LunImport {
    /// LUN number.
    pub lun: u32,
    /// Name of the new volume.
    pub name: Name,
    /// For a LUN that holds an encrypted volume: its key label from the exported key file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_label: Option<String>,
}

/// A disk of a host, as a candidate for an LVM thin pool or a replicated pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostDisk {
    /// Stable ID, derived from the WWID or serial number. Absent if the disk has neither.
    pub id: Option<String>,
    /// Hardware and current contents.
    pub disk: DiskInfo,
    /// Why a pool cannot use the disk, even with consent to erase it.
    pub unusable: Option<String>,
}

/// Request to create a shared storage pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolCreate {
    /// Name, unique among pools.
    pub name: Name,
    /// Type and type-specific settings.
    pub kind: PoolKind,
}

/// Lifecycle phase of a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PoolPhase {
    /// Not yet mounted on every host.
    Creating,
    /// Mounted on every online host.
    Ready,
    /// A host cannot reach the pool and keeps retrying; see `condition`.
    Failed,
    /// Being unmounted from all hosts. Files in the pool are kept.
    Deleting,
}

/// A shared storage pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Pool {
    /// Unique ID.
    pub id: PoolId,
    /// Name.
    pub name: Name,
    /// Type and type-specific settings.
    pub kind: PoolKind,
    /// Lifecycle phase.
    pub phase: PoolPhase,
    /// Number of volumes in the pool, without those in the trash.
    pub volumes: u32,
    /// The space that emptying the trash would free, in bytes. An unmeasured volume counts in full.
    /// Changes without an event or a new revision.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub trash_bytes: u64,
    /// Number of VMs that keep their state (UEFI variables, TPM state, saved memory) in the pool,
    /// but not their first disk.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub separate_vm_states: u32,
    /// Aggregate I/O limits for all disks in the pool.
    #[serde(default, skip_serializing_if = "RateLimits::is_empty")]
    pub limits: RateLimits,
    /// Features that this type of pool lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unsupported: Vec<PoolFeature>,
    /// Capacity and health of an LVM, Ceph or iSCSI pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<PoolStatus>,
    /// The paths of each online host to an iSCSI target that has several portals.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<HostPaths>,
    /// Unreachable hosts that had paths to the pool, are admitted to it, or hold its disks as the
    /// host of an LVM pool.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreachable_hosts: Vec<HostId>,
    /// Redundancy and disks of a replicated pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<Replication>,
    /// Fencing and metadata ownership of a shared-LUN pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datastore: Option<Datastore>,
    /// Evacuation in progress, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evacuation: Option<PoolEvacuation>,
    /// Current problem, if any.
    pub condition: Option<Condition>,
    /// With the condition `pool_taken`: the ID of the pool to which the NFS export belongs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_id: Option<PoolId>,
    /// Creation time.
    pub created_at: Millis,
    /// Cluster revision of the last change to this object.
    pub revision: u64,
    /// Whether every new or moved volume is encrypted.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub encryption_required: bool,
    /// Lock revocation of an NFS pool. Absent until a verification has checked the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_revocation: Option<LockRevocation>,
}
