//! Decides whether more data fits into a pool or a host's local storage.
//!
//! Provisioned space follows from the volumes' records, so it is exact after every command. Hosts
//! measure only what the records cannot tell. A host checks again before it writes, because a
//! measurement can be some seconds old.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::{HostId, PoolId, VolumeId};
use api::pools::{Allocation, Medium, PoolPhase};
use api::space::{OVERCOMMIT_PERCENT_MIN, VmStorage};
use api::units::{Bytes, Mib};

use crate::records::space::{Measurement, Storage, bytes};
use crate::records::{Feature, Gather, Refused, State, VmRecord, VolumeRecord};

/// A file on ext4 has fewer than 2³² blocks of 4 KiB.
const LOCAL_SIZE_MAX: Mib = Mib((16 << 20) - 1);

/// The space of a pool or of a host's local storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// The capacity.
    pub total_bytes: u64,
    /// How much more can be provisioned, unless there is no limit.
    pub available_bytes: Option<u64>,
    /// How much more data can be written.
    pub(crate) writable_bytes: u64,
}

/// The space that an operation takes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Need {
    /// Counts against the overcommit limit.
    reserved_bytes: u64,
    /// Is written at once.
    data_bytes: u64,
    /// The size of the largest volume that is created or enlarged.
    largest_mib: u64,
}

impl Need {
    /// A new volume.
    pub(crate) fn volume(size: Mib) -> Self {
        Self {
            reserved_bytes: bytes(size.0),
            data_bytes: 0,
            largest_mib: size.0,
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
            largest_mib: size.0,
        }
    }

    /// More space for an existing volume.
    pub(crate) fn growth(from: Mib, to: Mib) -> Self {
        Self {
            reserved_bytes: bytes(to.0 - from.0),
            ..Self::volume(to)
        }
    }

    /// Data that does not count against the overcommit limit.
    pub(crate) fn data(size: Mib) -> Self {
        Self {
            data_bytes: bytes(size.0),
            ..Self::default()
        }
    }

    /// A volume that moves with its snapshots.
    pub(crate) fn moved(state: &State, volume: &VolumeRecord) -> Self {
        let data_bytes = state.used_bytes(volume.id).unwrap_or(0);
        let size = volume.linked_to().map_or(bytes(volume.size.0), |_| 0);
        Self {
            reserved_bytes: size.max(data_bytes),
            data_bytes,
            largest_mib: 0,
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
            largest_mib: self.largest_mib.max(other.largest_mib),
        }
    }
}

fn local_volumes<'a>(state: &'a State, vm: &'a VmRecord) -> impl Iterator<Item = &'a VolumeRecord> {
    let volumes = vm.volumes().filter_map(|id| state.volume(id));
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

    /// The part of [`Self::used_bytes`] that is in overlay files. Only file pools report it.
    pub fn overlay_bytes(&self, volume: VolumeId) -> u64 {
        self.space.overlays.get(&volume).copied().unwrap_or(0)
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
        let largest = Mib(need.largest_mib);
        if self.has(Feature::LocalSizeLimit) && storage.pool().is_none() && largest > LOCAL_SIZE_MAX
        {
            return Err(Refused::invalid(
                format!("a volume on local storage must be smaller than 16 TiB, not {largest}"),
                "use a pool, or several smaller volumes",
            ));
        }
        let is_checked = self.has(Feature::Space)
            && need != Need::default()
            && self.pool_properties(storage.pool()).allocation == Allocation::Thin;
        let Some(space) = is_checked.then(|| self.space(storage)).flatten() else {
            return Ok(());
        };
        if let Some(available) = space.available_bytes.filter(|it| need.reserved_bytes > *it) {
            return Err(Refused::exhausted(
                format!(
                    "{} has {} available, but {} is required ({} of its {} is provisioned){}",
                    self.describe(storage),
                    Bytes(available),
                    Bytes(need.reserved_bytes),
                    Bytes(self.provisioned_bytes(storage)),
                    Bytes(space.total_bytes),
                    self.trash_note(storage),
                ),
                "use other storage, move or delete volumes, or raise the overcommit limit",
            ));
        }
        if need.data_bytes > space.writable_bytes {
            return Err(Refused::exhausted(
                format!(
                    "{} has {} free, but {} of data is to be written{}",
                    self.describe(storage),
                    Bytes(space.writable_bytes),
                    Bytes(need.data_bytes),
                    self.trash_note(storage),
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
    pub(crate) fn measured_or_reported(&self, storage: Storage) -> Option<Measurement> {
        let status = storage.pool().and_then(|id| self.pool(id)?.status.as_ref());
        let status = status.filter(|status| status.total_bytes > 0);
        self.measurement(storage).or(status.map(|it| Measurement {
            total_bytes: it.total_bytes,
            free_bytes: it.total_bytes.saturating_sub(it.used_bytes),
            ..Measurement::default()
        }))
    }

    /// The volumes that migrations are copying to this storage.
    fn arriving(&self, storage: Storage) -> impl Iterator<Item = &VolumeRecord> {
        self.migrating_vms().flat_map(move |vm| {
            let volumes = vm.volumes().filter_map(move |id| self.volume(id));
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

pub(crate) fn check_exists(state: &State, storage: Storage) -> Result<(), Refused> {
    match storage {
        Storage::Pool(id) if state.pool(id).is_none() => Err(Refused::not_found("pool", id)),
        Storage::Local(id) if state.host(id).is_none() => Err(Refused::not_found("host", id)),
        Storage::Pool(_) | Storage::Local(_) => Ok(()),
    }
}
