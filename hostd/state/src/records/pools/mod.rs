//! Storage pools: their kinds, LUNs and disks, and their status on each host.

pub mod datastore;
pub mod nfs_locks;
pub mod replicated;

use std::collections::BTreeMap;

use api::ApiError;
use api::condition::Condition;
use api::ids::{HostId, PoolDiskId, PoolId, TaskId, UserId, VmId, VolumeId};
use api::limits::RateLimits;
use api::names::{Name, Ref};
use api::pools::evacuation::PoolEvacuation;
use api::pools::{HostPaths, PoolKind, PoolPhase, PoolProperties, PoolStatus, VmStateHome};
use api::units::Millis;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::datastore::DatastoreRecord;
use crate::records::presence::{self, Missing, Presence};
use crate::records::table::Record;
use crate::records::{Gather, Reason, Refused, State, VmRecord};

/// A shared pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolRecord {
    /// Its id.
    pub id: PoolId,
    /// Its name.
    pub name: Name,
    /// What it is made of.
    pub kind: PoolKind,
    /// Its phase.
    pub phase: PoolPhase,
    /// Some host has had it. From then on it carries its id, and what does not is not the pool.
    pub founded: bool,
    /// Why it is not well.
    pub condition: Option<Condition>,
    /// The task that waits for it.
    pub task: Option<TaskId>,
    /// When it was created.
    pub created_at: Millis,
    /// The revision of its last change.
    pub revision: u64,
    /// The hosts that do not have it, and why if they said so.
    pub missing: Missing,
    /// How much all disks in it may do together.
    #[serde(default, skip_serializing_if = "RateLimits::is_empty")]
    pub limits: RateLimits,
    /// The last measurements of a block pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<PoolStatus>,
    /// May include obsolete entries; read it through [`State::lun_bindings`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub luns: Vec<LunBinding>,
    /// The disks and monitors of a replicated pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<Box<replicated::Layout>>,
    /// The running change to the disks of an LVM pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_change: Option<Box<DiskChange>>,
    /// May include hosts that are down or removed; read it through [`State::pool_paths`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<HostPaths>,
    /// The other pool whose marker a host has found in the export.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_id: Option<PoolId>,
    /// The admitted hosts and the metadata owner of a shared-LUN pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datastore: Option<Box<DatastoreRecord>>,
    /// The evacuation in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evacuation: Option<Box<Evacuation>>,
    /// The lock revocation of an NFS pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nfs_locks: Option<Box<nfs_locks::NfsLocks>>,
    /// The revision at which a survey last accepted the contents of this NFS pool as they were.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub survey_epoch: Option<u64>,
    /// Whether a host has found since then that the export lacks writes which it had flushed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_lost_writes: bool,
    /// When a move last left an outdated copy of a volume in this pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vacated_at: Option<Millis>,
    /// The deletion that waits until the pool's trash is purged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removal: Option<PendingRemoval>,
}

/// A request to delete a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRemoval {
    /// Its task.
    pub task: TaskId,
    /// Whether the cluster forgets the volumes of a datastore, instead of requiring that it is empty.
    pub detach: bool,
}

impl PoolRecord {
    /// The running tasks that the pool owns.
    pub(crate) fn tasks(&self) -> std::collections::BTreeSet<TaskId> {
        let layout = self.replication.as_deref();
        let disks = layout.into_iter().flat_map(|it| &it.disks);
        let tasks = disks.filter_map(|disk| disk.task).chain(self.task);
        let tasks = tasks.chain(self.disk_change.as_ref().map(|it| it.task));
        let tasks = tasks.chain(self.evacuation.as_ref().map(|it| it.status.task));
        let tasks = tasks.chain(self.removal.map(|it| it.task));
        tasks.chain(layout.and_then(|it| it.recovery)).gather()
    }

    /// Where it is in its life on one host.
    pub fn phase_on(&self, host: HostId) -> PoolPhase {
        match self.phase {
            PoolPhase::Deleting => PoolPhase::Deleting,
            _ => phase(presence::on(&self.missing, host)),
        }
    }

    /// The host has it, and reaches it as far as is known.
    pub(crate) fn ready_on(&self, state: &State, host: HostId) -> Result<(), Refused> {
        let (what, hint) = match self.phase_on(host) {
            _ if self.kind.host().is_some_and(|owner| owner != host) => (
                "does not have the disks of",
                Some("choose the pool's host, or a shared pool"),
            ),
            PoolPhase::Ready if self.excludes(host) => {
                ("is fenced from", Some("the host rejoins when it is online"))
            }
            PoolPhase::Ready => return Ok(()),
            PoolPhase::Creating => ("has not mounted", None),
            PoolPhase::Failed => ("cannot reach", Some("check the pool's condition")),
            PoolPhase::Deleting => ("is unmounting", Some("choose another pool")),
        };
        let name = state.host(host).map(|host| host.name.as_str());
        let message = format!("host `{}` {what} pool `{}`", name.unwrap_or("?"), self.name);
        Err(match hint {
            Some(hint) => Refused::not_ready(message, hint),
            None => Reason::Preparing.refusal(state, message),
        })
    }

    /// The disks of an LVM pool, including those that are being added.
    pub fn lvm_disks(&self) -> Vec<String> {
        let PoolKind::LvmThin(lvm) = &self.kind else {
            return Vec::new();
        };
        let added = self.disk_change.iter().flat_map(|change| &change.add);
        let disks = lvm.disks.iter().chain(added.map(|it| &it.disk));
        disks.cloned().collect()
    }
}

impl Record for PoolRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

/// An evacuation in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evacuation {
    /// What the API shows.
    pub status: PoolEvacuation,
    /// The user to whom the moves are attributed.
    pub(crate) by: Option<UserId>,
    /// The move that the evacuation has started, until its task ends.
    pub(crate) current: Option<(VolumeId, TaskId)>,
    /// The volume or VM whose temporary obstacle the status names.
    pub(crate) awaited: Option<Uuid>,
    /// The number of completed moves.
    pub(crate) moved: u64,
    /// The number of failed moves of a volume, and the last error.
    pub(crate) failures: BTreeMap<VolumeId, (u32, ApiError)>,
}

/// The LUN of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LunBinding {
    /// The volume.
    pub volume: VolumeId,
    /// The LUN's world-wide identifier.
    pub wwid: String,
    /// The LUN's data predates the volume and is never erased.
    pub imported: bool,
    /// The LUN supports persistent reservations.
    pub reservations: bool,
}

/// A disk that is to join an LVM pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct AddedDisk {
    /// A fresh ID, which becomes the UUID of the physical volume.
    pub id: PoolDiskId,
    /// The host that the request names.
    pub host: Ref,
    /// The disk's stable ID on that host.
    pub disk: String,
    /// Whether the administrator has consented to erasing its data.
    pub erase: bool,
}

/// A requested change to the disks of an LVM pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct DiskChange {
    /// The task that waits for the change.
    pub task: TaskId,
    /// The new disks.
    pub add: Vec<AddedDisk>,
    /// The disk of a mirror that the only new disk replaces.
    pub replace: Option<String>,
}

impl State {
    /// How much those disks of a host's VMs may do that are in pools: no more than their own limits, nor than an equal share of their pool's among all
    /// disks there of VMs that are up, on any host. So hosts need not tell each other what is used.
    pub fn shares(&self, host: HostId) -> Vec<(VmId, VolumeId, RateLimits)> {
        let (mut counts, mut here) = (BTreeMap::<PoolId, u64>::new(), Vec::new());
        let is_limited = self.pools().any(|pool| !pool.limits.is_empty());
        for vm in self
            .vms()
            .filter(|vm| vm.is_up() && (is_limited || vm.host == host))
        {
            for disk in &vm.disks {
                let Some(pool) = self
                    .volume(disk.volume)
                    .and_then(|volume| self.pool(volume.pool?))
                else {
                    continue;
                };
                *counts.entry(pool.id).or_default() += 1;
                here.extend((vm.host == host).then_some((vm.id, disk, pool)));
            }
        }
        let shares = here.into_iter().map(|(vm, disk, pool)| {
            (
                vm,
                disk.volume,
                disk.limits.within(&pool.limits, counts[&pool.id]),
            )
        });
        shares.collect()
    }

    /// The VM has a volume in the pool.
    pub(crate) fn uses(&self, vm: &VmRecord, pool: PoolId) -> bool {
        let mut volumes = vm.disks.iter().filter_map(|disk| self.volume(disk.volume));
        volumes.any(|volume| volume.pool == Some(pool)) || self.home_pool(vm) == Some(pool)
    }

    /// Like [`Self::uses`], but includes the detached volumes of the VM's snapshots.
    pub(crate) fn has_data_in(&self, vm: &VmRecord, pool: PoolId) -> bool {
        let mut volumes = vm.volumes().filter_map(|id| self.volume(id));
        volumes.any(|volume| volume.pool == Some(pool)) || self.home_pool(vm) == Some(pool)
    }

    /// What a pool that a running VM uses suffers from: whatever the VM reads or writes there waits.
    pub(crate) fn storage_trouble(&self, vm: &VmRecord) -> Option<Condition> {
        let mut pools = self.pools().filter(|_| vm.is_up());
        pools.find_map(|pool| {
            let why = pool.missing.get(&vm.host)?.as_ref()?;
            let cause = format!("pool `{}`: {}", pool.name, why.cause);
            let trouble = Condition {
                cause,
                ..why.clone()
            };
            self.uses(vm, pool.id).then_some(trouble)
        })
    }

    fn pool_kind(&self, pool: Option<PoolId>) -> Option<&PoolKind> {
        Some(&self.pool(pool?)?.kind)
    }

    /// The properties of a pool. `None` and unknown pools have those of local storage.
    pub fn pool_properties(&self, pool: Option<PoolId>) -> PoolProperties {
        self.pool_kind(pool)
            .map_or(PoolProperties::LOCAL, PoolKind::properties)
    }

    /// Where a VM's UEFI variables, TPM state and saved memory belong if its first disk is in
    /// `pool`. `None` is the host's local storage.
    pub fn state_pool(&self, pool: Option<PoolId>) -> Option<PoolId> {
        match self.pool_properties(pool).vm_state {
            VmStateHome::PoolFolder | VmStateHome::StateVolume => pool,
            VmStateHome::Host => None,
            VmStateHome::OtherPool => Some(self.pool_ref(self.pool_kind(pool)?.state_pool()?)?.id),
        }
    }

    /// The bindings of volumes that are in the pool, or are moving into or out of it.
    pub fn lun_bindings<'a>(
        &'a self,
        pool: &'a PoolRecord,
    ) -> impl Iterator<Item = &'a LunBinding> {
        pool.luns.iter().filter(|binding| {
            self.volume(binding.volume).is_some_and(|volume| {
                let moving = volume.moving.iter().flat_map(|it| [it.from, it.to]);
                moving.chain([volume.pool]).any(|it| it == Some(pool.id))
            })
        })
    }

    /// Whether storage can reject the late writes of a failed host to all of the VM's disks.
    pub(crate) fn can_fence(&self, vm: &VmRecord) -> bool {
        let mut bindings = self.pools().flat_map(|pool| self.lun_bindings(pool));
        let mut datastores = self.datastores();
        bindings.all(|lun| lun.reservations || !vm.own_volumes().any(|id| id == lun.volume))
            && datastores.all(|(pool, store)| store.reservations || !self.uses(vm, pool.id))
    }
}

/// Where a pool is in its life that is not wanted gone.
pub(crate) fn phase(presence: Presence) -> PoolPhase {
    match presence {
        Presence::Coming => PoolPhase::Creating,
        Presence::There => PoolPhase::Ready,
        Presence::Failed => PoolPhase::Failed,
    }
}
