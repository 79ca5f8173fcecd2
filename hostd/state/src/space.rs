//! Storage space: what is provisioned, what hosts have measured, and whether more fits.
//!
//! Provisioned space follows from the volumes' records, so it is exact after every command. Hosts
//! measure only what the records cannot tell. A host checks again before it writes, because a
//! measurement can be some seconds old.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::{HostId, PoolId, TaskId, VmId, VolumeId};
use api::pools::{Allocation, Medium, PoolPhase};
use api::space::{OVERCOMMIT_PERCENT_MAX, OVERCOMMIT_PERCENT_MIN, VmStorage};
use api::units::{Bytes, Mib};
use api::vms::is_default;
use api::volumes::VolumePhase;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::apply::{Outcome, Step};
use crate::moves::MoveStage;
use crate::ordering::Gather;
use crate::refused::Refused;
pub use crate::state::released::SPACE as LEVEL;
use crate::state::{Feature, State};
use crate::vms::{VmRecord, removal, stray_states};
use crate::volumes::VolumeRecord;

/// A place for volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Storage {
    /// A pool.
    Pool(PoolId),
    /// The local storage of a host.
    Local(HostId),
}

impl Storage {
    /// The pool, or without one the local storage of `host`.
    pub fn of(pool: Option<PoolId>, host: HostId) -> Self {
        pool.map_or(Self::Local(host), Self::Pool)
    }

    /// The pool, unless this is local storage.
    pub fn pool(self) -> Option<PoolId> {
        match self {
            Self::Pool(pool) => Some(pool),
            Self::Local(_) => None,
        }
    }

    pub(crate) fn id(self) -> Uuid {
        match self {
            Self::Pool(pool) => pool.0,
            Self::Local(host) => host.0,
        }
    }
}

/// A measurement of the file system that holds local storage or a file pool.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Measurement {
    /// The size of the file system.
    pub total_bytes: u64,
    /// Its free space.
    pub free_bytes: u64,
    /// What is taken outside the volumes' reservations: snapshots, linked clones, images, saved
    /// memory and foreign files. A guest that writes to its reserved space does not change it.
    pub other_bytes: u64,
    /// What the host keeps free.
    pub reserve_bytes: u64,
}

/// A change that concerns storage space.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum StorageChange {
    /// A host reports what it has measured.
    Measured {
        /// The measured storage.
        storage: Storage,
        /// Absent for a pool of block devices, which reports its size as its status.
        measurement: Option<Measurement>,
        /// The used bytes of the volumes whose usage has changed.
        used: Vec<(VolumeId, u64)>,
    },
    /// A host reports the UEFI variables and TPM state that are not where their VMs use them.
    StrayStates {
        /// The listed storage.
        storage: Storage,
        /// Each VM, with the epoch of its state volume or 0.
        found: Vec<(VmId, u64)>,
        /// The cluster's revision before the listing.
        since: u64,
    },
    /// Selects one of a VM's states.
    SelectState {
        /// The VM.
        vm: VmId,
        /// The request.
        spec: api::space::FirmwareStateSelect,
    },
    /// A host has kept UEFI variables or TPM state for a new snapshot.
    FirmwareKept {
        /// The snapshot's task.
        task: TaskId,
        /// The number of files.
        files: u8,
    },
    /// A request or report of the survey.
    Survey(Box<crate::survey::SurveyChange>),
    /// Sets an overcommit limit, or restores the default.
    Overcommit {
        /// The storage to limit.
        storage: Storage,
        /// The limit as a percentage of the capacity.
        percent: Option<u32>,
    },
    /// Changes the disks of an LVM pool, or reports on such a change.
    Lvm {
        /// The pool.
        pool: PoolId,
        /// The change.
        change: Box<crate::pools::lvm::LvmChange>,
    },
    /// Changes a shared-LUN pool, or reports on it.
    Datastore {
        /// The pool.
        pool: PoolId,
        /// The change.
        change: Box<crate::pools::datastore::DatastoreChange>,
    },
    /// Starts or cancels the evacuation of a pool.
    Evacuation {
        /// The pool.
        pool: PoolId,
        /// The change.
        change: Box<crate::pools::evacuation::EvacuationChange>,
    },
    /// A host reports a change of its paths to a pool's storage.
    Paths {
        /// The pool.
        pool: PoolId,
        /// The host and all its paths.
        paths: api::pools::HostPaths,
    },
    /// A host reports on the on-demand copy of a volume.
    Copy {
        /// The volume.
        volume: VolumeId,
        /// The reporting host.
        host: HostId,
        /// The report.
        report: crate::volumes::on_demand::CopyReport,
    },
    /// A host reports on the refresh of a volume.
    Refresh(Box<crate::volumes::refresh::RefreshReport>),
    /// Deletes a VM together with its writable volumes and its snapshots.
    DeleteVm {
        /// The VM.
        vm: VmId,
        /// A fresh ID.
        task: TaskId,
    },
}

/// The replicated part. It is kept apart from the records, whose revisions guard updates and
/// changed-block logs and so must not change with a measurement.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Tables {
    #[serde(skip_serializing_if = "is_default")]
    measurements: BTreeMap<Uuid, Measurement>,
    #[serde(skip_serializing_if = "is_default")]
    overcommit: BTreeMap<Uuid, u32>,
    #[serde(skip_serializing_if = "is_default")]
    used: BTreeMap<VolumeId, u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) strays: Vec<stray_states::Stray>,
}

/// The sizes of the volumes in each storage. Derived from the records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Provisioned(BTreeMap<Storage, Sizes>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Sizes {
    all_mib: u64,
    /// Without linked clones, for which nothing is reserved.
    reserved_mib: u64,
}

impl Provisioned {
    pub(crate) fn add(&mut self, volume: &VolumeRecord) {
        self.count(volume, u64::wrapping_add);
    }

    pub(crate) fn remove(&mut self, volume: &VolumeRecord) {
        self.count(volume, u64::wrapping_sub);
    }

    fn count(&mut self, volume: &VolumeRecord, apply: fn(u64, u64) -> u64) {
        let size = volume.wanted_size().0;
        for storage in volume.storages() {
            let sizes = self.0.entry(storage).or_default();
            sizes.all_mib = apply(sizes.all_mib, size);
            // A linked clone becomes a full copy at the destination of a move.
            if volume.linked_to().is_none() || storage != volume.storage() {
                sizes.reserved_mib = apply(sizes.reserved_mib, size);
            }
            if is_default(&*sizes) {
                self.0.remove(&storage);
            }
        }
    }
}

impl VolumeRecord {
    /// Where the volume is stored.
    pub fn storage(&self) -> Storage {
        Storage::of(self.pool, self.host)
    }

    /// Where the volume counts. Whatever a failed volume has left is measured as foreign files.
    fn storages(&self) -> impl Iterator<Item = Storage> + use<> {
        let current = (self.phase != VolumePhase::Failed).then(|| self.storage());
        let moving = self.moving.as_ref();
        let moving = moving.filter(|it| it.stage == MoveStage::Copying && it.from != it.to);
        let destination = moving.map(|it| Storage::of(it.to, it.host));
        current.into_iter().chain(destination)
    }
}

/// The space of a pool or of a host's local storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// The capacity.
    pub total_bytes: u64,
    /// How much more can be provisioned, unless there is no limit.
    pub available_bytes: Option<u64>,
    /// How much more data can be written.
    writable_bytes: u64,
}

/// The space that an operation takes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Need {
    /// Counts against the overcommit limit.
    reserved_bytes: u64,
    /// Is written at once.
    data_bytes: u64,
}

impl Need {
    /// A new volume, or more space for an existing one.
    pub(crate) fn volume(size: Mib) -> Self {
        Self {
            reserved_bytes: bytes(size.0),
            data_bytes: 0,
        }
    }

    /// The same with initial contents.
    pub(crate) fn filled(size: Mib, data_bytes: Option<u64>) -> Self {
        Self {
            data_bytes: data_bytes.unwrap_or(0).min(bytes(size.0)),
            ..Self::volume(size)
        }
    }

    /// The same with snapshots, whose data may exceed the size.
    pub(crate) fn layered(size: Mib, data_bytes: u64) -> Self {
        Self {
            reserved_bytes: bytes(size.0).max(data_bytes),
            data_bytes,
        }
    }

    /// Data that does not count against the overcommit limit.
    pub(crate) fn data(size: Mib) -> Self {
        Self {
            reserved_bytes: 0,
            data_bytes: bytes(size.0),
        }
    }

    /// A volume that moves with its snapshots.
    pub(crate) fn moved(state: &State, volume: &VolumeRecord) -> Self {
        let data_bytes = state.used_bytes(volume.id).unwrap_or(0);
        let size = volume.linked_to().map_or(bytes(volume.size.0), |_| 0);
        Self {
            reserved_bytes: size.max(data_bytes),
            data_bytes,
        }
    }

    /// The local volumes of a VM that moves to another host.
    pub(crate) fn migrated(state: &State, vm: &VmRecord) -> Self {
        let needs = local_volumes(state, vm).map(|volume| Self::moved(state, volume));
        needs.fold(Self::default(), Self::plus)
    }

    fn plus(self, other: Self) -> Self {
        Self {
            reserved_bytes: self.reserved_bytes.saturating_add(other.reserved_bytes),
            data_bytes: self.data_bytes.saturating_add(other.data_bytes),
        }
    }
}

fn bytes(mib: u64) -> u64 {
    mib.saturating_mul(1 << 20)
}

fn local_volumes<'a>(state: &'a State, vm: &'a VmRecord) -> impl Iterator<Item = &'a VolumeRecord> {
    let volumes = vm.disks.iter().filter_map(|disk| state.volume(disk.volume));
    volumes.filter(|volume| volume.pool.is_none())
}

impl State {
    /// The overcommit limit in percent. A pool of block devices has none by default.
    pub fn overcommit_percent(&self, storage: Storage) -> Option<u32> {
        let has_files = self.pool_properties(storage.pool()).medium == Medium::Files;
        let set = self.space.overcommit.get(&storage.id()).copied();
        set.or(has_files.then_some(OVERCOMMIT_PERCENT_MIN))
    }

    /// The last reported measurement of local storage or a file pool.
    pub fn measurement(&self, storage: Storage) -> Option<Measurement> {
        self.space.measurements.get(&storage.id()).copied()
    }

    /// What a volume and its snapshots take, as last reported.
    pub fn used_bytes(&self, volume: VolumeId) -> Option<u64> {
        self.space.used.get(&volume).copied()
    }

    /// The sum of the sizes of a storage's volumes, including those that are moving into it.
    pub fn provisioned_bytes(&self, storage: Storage) -> u64 {
        bytes(self.sizes(storage).all_mib)
    }

    /// The volumes that are in a storage or on their way into it.
    pub fn volumes_counted_in(&self, storage: Storage) -> BTreeSet<VolumeId> {
        let present = (self.volumes()).filter(|it| it.storages().any(|it| it == storage));
        let arriving = self.arriving(storage);
        present.chain(arriving).map(|volume| volume.id).gather()
    }

    /// The space of a storage, once it has been measured.
    pub fn space(&self, storage: Storage) -> Option<Space> {
        let measured = self.measured_or_reported(storage)?;
        let arriving = self.arriving(storage).map(|it| Need::moved(self, it));
        let arriving = arriving.fold(Need::default(), Need::plus);
        let unreserved = measured.free_bytes.saturating_sub(measured.reserve_bytes);
        let taken = [
            measured.reserve_bytes,
            measured.other_bytes,
            bytes(self.sizes(storage).reserved_mib),
            arriving.reserved_bytes,
        ];
        let available = |percent: u32| {
            let limit = u128::from(measured.total_bytes) * u128::from(percent) / 100;
            let limit = u64::try_from(limit).unwrap_or(u64::MAX);
            match unreserved {
                0 => 0,
                _ => taken.into_iter().fold(limit, u64::saturating_sub),
            }
        };
        Some(Space {
            total_bytes: measured.total_bytes,
            available_bytes: self.overcommit_percent(storage).map(available),
            writable_bytes: unreserved.saturating_sub(arriving.data_bytes),
        })
    }

    /// The shared pool with the most space. An iSCSI volume takes a whole LUN, so such a pool is
    /// never proposed.
    pub fn proposed_pool(&self) -> Option<PoolId> {
        let candidates = self.pools().filter(|pool| {
            pool.phase == PoolPhase::Ready
                && pool.evacuation.is_none()
                && pool.kind.host().is_none()
                && pool.kind.properties().allocation == Allocation::Thin
        });
        candidates.map(|pool| pool.id).max_by_key(|id| {
            let space = self.space(Storage::Pool(*id));
            space.map(|it| it.available_bytes.unwrap_or(it.writable_bytes))
        })
    }

    /// The space that a VM's disks take.
    pub fn vm_storage(&self, vm: &VmRecord) -> VmStorage {
        let volumes = || vm.disks.iter().filter_map(|disk| self.volume(disk.volume));
        let mut used = volumes().map(|volume| self.used_bytes(volume.id));
        VmStorage {
            provisioned_bytes: bytes(volumes().map(|volume| volume.size.0).sum()),
            used_bytes: used.try_fold(0_u64, |sum, it| Some(sum.saturating_add(it?))),
        }
    }

    /// Refuses unless all `needs` fit together. A pool of `None` is the local storage of `host`.
    pub(crate) fn check_space(
        &self,
        host: HostId,
        needs: impl IntoIterator<Item = (Option<PoolId>, Need)>,
    ) -> Result<(), Refused> {
        let mut sums = BTreeMap::<Storage, Need>::new();
        for (pool, need) in needs {
            let sum = sums.entry(Storage::of(pool, host)).or_default();
            *sum = sum.plus(need);
        }
        (sums.into_iter()).try_for_each(|(storage, need)| self.check_storage(storage, need))
    }

    fn check_storage(&self, storage: Storage, need: Need) -> Result<(), Refused> {
        let is_checked = self.has(Feature::Space)
            && need != Need::default()
            && self.pool_properties(storage.pool()).allocation == Allocation::Thin;
        let Some(space) = is_checked.then(|| self.space(storage)).flatten() else {
            return Ok(());
        };
        if let Some(available) = space.available_bytes.filter(|it| need.reserved_bytes > *it) {
            return Err(Refused::exhausted(
                format!(
                    "{} has {} available, but {} is required ({} of its {} is provisioned)",
                    self.describe(storage),
                    Bytes(available),
                    Bytes(need.reserved_bytes),
                    Bytes(self.provisioned_bytes(storage)),
                    Bytes(space.total_bytes),
                ),
                "use other storage, move or delete volumes, or raise the overcommit limit",
            ));
        }
        if need.data_bytes > space.writable_bytes {
            return Err(Refused::exhausted(
                format!(
                    "{} has {} free, but {} of data is to be written",
                    self.describe(storage),
                    Bytes(space.writable_bytes),
                    Bytes(need.data_bytes),
                ),
                "use other storage, or move or delete volumes, snapshots or images",
            ));
        }
        Ok(())
    }

    /// Moves a VM's local volumes to another host, in a copy of the state that plans ahead.
    pub(crate) fn simulate_disk_copy(&mut self, vm: &VmRecord, to: HostId) {
        let need = Need::migrated(self, vm);
        if let Some(measured) = self.space.measurements.get_mut(&to.0) {
            measured.free_bytes = measured.free_bytes.saturating_sub(need.data_bytes);
            measured.other_bytes = measured.other_bytes.saturating_add(need.reserved_bytes);
        }
    }

    /// Counts a volume's data as written to a pool, in a copy of the state that plans ahead.
    pub(crate) fn simulate_arrival(&mut self, volume: VolumeId, pool: PoolId) {
        let data_bytes = self.used_bytes(volume).unwrap_or(0);
        if let Some(mut measured) = self.measured_or_reported(Storage::Pool(pool)) {
            measured.free_bytes = measured.free_bytes.saturating_sub(data_bytes);
            self.space.measurements.insert(pool.0, measured);
        }
    }

    /// The measurement of a file system, or its equivalent from the status of a block pool.
    fn measured_or_reported(&self, storage: Storage) -> Option<Measurement> {
        let status = storage.pool().and_then(|id| self.pool(id)?.status.as_ref());
        let status = status.filter(|status| status.total_bytes > 0);
        self.measurement(storage).or(status.map(|it| Measurement {
            total_bytes: it.total_bytes,
            free_bytes: it.total_bytes.saturating_sub(it.used_bytes),
            ..Measurement::default()
        }))
    }

    fn sizes(&self, storage: Storage) -> Sizes {
        let sizes = self.usage.provisioned.0.get(&storage);
        let mut sizes = sizes.copied().unwrap_or_default();
        for volume in self
            .moving_within_pool()
            .filter(|it| it.storage() == storage)
        {
            sizes.all_mib = sizes.all_mib.saturating_add(volume.size.0);
            sizes.reserved_mib = sizes.reserved_mib.saturating_add(volume.size.0);
        }
        sizes
    }

    /// The volumes that migrations are copying to this storage.
    fn arriving(&self, storage: Storage) -> impl Iterator<Item = &VolumeRecord> {
        self.migrating_vms().flat_map(move |vm| {
            let volumes = (vm.disks.iter()).filter_map(move |disk| self.volume(disk.volume));
            volumes.filter(move |volume| self.migration_target(vm, volume) == Some(storage))
        })
    }

    /// Names a storage in a message.
    pub fn describe(&self, storage: Storage) -> String {
        match storage {
            Storage::Pool(id) => {
                let name = self.pool(id).map_or("?", |pool| pool.name.as_str());
                format!("pool `{name}`")
            }
            Storage::Local(id) => {
                let name = self.host(id).map_or("?", |host| host.name.as_str());
                format!("the local storage of host `{name}`")
            }
        }
    }
}

pub(crate) fn apply(step: &mut Step<'_>, change: &StorageChange) -> Result<Outcome, Refused> {
    match change {
        StorageChange::Measured {
            storage,
            measurement,
            used,
        } => measured(step.state, *storage, *measurement, used),
        StorageChange::StrayStates {
            storage,
            found,
            since,
        } => {
            stray_states::found(step.state, *storage, found, *since);
            Ok(Outcome::object(storage.id()))
        }
        StorageChange::FirmwareKept { task, files } => {
            crate::vms::snapshots::firmware_kept(step, *task, *files);
            Ok(Outcome::default())
        }
        StorageChange::Survey(change) => crate::survey::apply(step, change),
        StorageChange::SelectState { vm, spec } => stray_states::select(step, *vm, spec),
        StorageChange::Overcommit { storage, percent } => {
            set_overcommit(step.state, *storage, *percent)
        }
        StorageChange::Lvm { pool, change } => crate::pools::lvm::apply(step, *pool, change),
        StorageChange::Datastore { pool, change } => {
            crate::pools::datastore::apply(step, *pool, change)
        }
        StorageChange::Evacuation { pool, change } => {
            crate::pools::evacuation::apply(step, *pool, change)
        }
        StorageChange::Paths { pool, paths } => crate::pools::paths::observed(step, *pool, paths),
        StorageChange::Copy {
            volume,
            host,
            report,
        } => crate::volumes::on_demand::observed(step, (*volume).into(), *host, report),
        StorageChange::Refresh(report) => crate::volumes::refresh::observed(step, report),
        StorageChange::DeleteVm { vm, task } => removal::delete_with_volumes(step, *vm, *task),
    }
}

pub(crate) fn check_exists(state: &State, storage: Storage) -> Result<(), Refused> {
    match storage {
        Storage::Pool(id) if state.pool(id).is_none() => Err(Refused::not_found("pool", id)),
        Storage::Local(id) if state.host(id).is_none() => Err(Refused::not_found("host", id)),
        Storage::Pool(_) | Storage::Local(_) => Ok(()),
    }
}

fn measured(
    state: &mut State,
    storage: Storage,
    measurement: Option<Measurement>,
    used: &[(VolumeId, u64)],
) -> Result<Outcome, Refused> {
    check_exists(state, storage)?;
    let mut tables = std::mem::take(&mut state.space);
    (tables.measurements).extend(measurement.map(|it| (storage.id(), it)));
    // A late report may describe a copy that a move has left behind.
    let is_here = |id: &VolumeId| state.volume(*id).is_some_and(|it| it.storage() == storage);
    let used = used.iter().filter(|(id, _)| is_here(id));
    tables.used.extend(used.copied());

    let exists = |id: Uuid| state.pool(PoolId(id)).is_some() || state.host(HostId(id)).is_some();
    tables.measurements.retain(|id, _| exists(*id));
    tables.overcommit.retain(|id, _| exists(*id));
    tables.used.retain(|id, _| state.volume(*id).is_some());
    state.space = tables;
    Ok(Outcome::object(storage.id()))
}

/// A limit below what is provisioned is accepted. It only prevents further provisioning.
fn set_overcommit(
    state: &mut State,
    storage: Storage,
    percent: Option<u32>,
) -> Result<Outcome, Refused> {
    check_exists(state, storage)?;
    if state.pool_properties(storage.pool()).allocation != Allocation::Thin {
        return Err(Refused::invalid(
            format!(
                "{} assigns a whole LUN to each volume",
                state.describe(storage)
            ),
            "configure thin provisioning on the iSCSI target",
        ));
    }
    let range = OVERCOMMIT_PERCENT_MIN..=OVERCOMMIT_PERCENT_MAX;
    match percent {
        None => state.space.overcommit.remove(&storage.id()),
        Some(percent) if range.contains(&percent) => {
            state.space.overcommit.insert(storage.id(), percent)
        }
        Some(percent) => {
            return Err(Refused::invalid(
                format!(
                    "the overcommit limit must be {OVERCOMMIT_PERCENT_MIN} to \
                     {OVERCOMMIT_PERCENT_MAX} percent of the capacity, not {percent}"
                ),
                "for example, 200 allows volumes of twice the capacity",
            ));
        }
    };
    Ok(Outcome::object(storage.id()))
}
