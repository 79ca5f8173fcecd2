//! The progress of a volume move, and the location of the VM files that move with it.

use std::fmt;

use api::FaultCode;
use api::condition::Condition;
use api::ids::{HostId, PoolId, TaskId, VmId};
use api::pools::VmStateHome;
use api::units::Millis;
use serde::{Deserialize, Serialize};

use crate::records::space::Storage;
use crate::records::{Feature, Reason, State, VmRecord, VolumeRecord};

const LENGTH_MAX: usize = 128;

/// A move in progress. A pool of `None` is the local storage of `host`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// Identifies the move, even after the task has ended.
    pub task: TaskId,
    /// The only host that works on the move.
    pub host: HostId,
    /// The old pool.
    pub from: Option<PoolId>,
    /// The new pool. Equals `from` if only the key changes or the VM's files move.
    pub to: Option<PoolId>,
    /// The VM that uses the volume.
    pub vm: Option<VmId>,
    /// The old location of that VM's UEFI, TPM and snapshot memory files, if they are to follow.
    pub vm_files: Option<VmFilesLocation>,
    /// How far the move is.
    pub stage: MoveStage,
    /// The current attempt to copy.
    pub attempt: Attempt,
}

/// The stages of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveStage {
    /// The old copy is the volume.
    Copying,
    /// The new copy is the volume, and the old copy is to be removed.
    Committed,
    /// The old copy is the volume, and the new copy is to be removed.
    Aborted,
}

/// An attempt to copy a volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// Counts from 1; 0 before the first attempt.
    pub number: u32,
    /// The VM's generation at the start. A later generation writes only to the old copy.
    pub generation: Option<u64>,
    /// The VM's process mirrors the volume.
    pub live: bool,
    /// The VM's files are copied too. They cannot be while a process has them open.
    pub copies_vm_files: bool,
    /// The host tries to have the process close them, and copies them if that succeeds.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closes_firmware: bool,
}

/// Where a VM's UEFI variables, TPM state and saved memory are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmFilesLocation {
    /// The shared pool, or `None` for the local storage of the VM's host.
    pub pool: Option<PoolId>,
    /// When the VM's first disk was replaced or started to move away.
    pub since: Millis,
}

/// The destination of a move, as `pool.ID.NAME` or `host.ID.NAME`. A stored format, and a valid LVM
/// tag. Any other text is a mark too, with an unknown destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct MoveMark(pub(crate) String);

impl MoveMark {
    /// The mark for a move to a pool, or to the local storage of `host`.
    pub fn new(state: &State, to: Option<PoolId>, host: HostId) -> Self {
        let (kind, id, name) = match to {
            Some(id) => ("pool", id.0, state.pool(id).map(|it| &it.name)),
            None => ("host", host.0, state.host(host).map(|it| &it.name)),
        };
        let name = name.map_or("", |it| it.as_str());
        Self::read(&format!("{kind}.{id}.{name}"))
    }

    /// The mark with this untrusted text.
    pub fn read(text: &str) -> Self {
        let safe = |it: char| match it.is_ascii_alphanumeric() || ".-".contains(it) {
            true => it,
            false => '_',
        };
        Self(text.trim().chars().take(LENGTH_MAX).map(safe).collect())
    }
}

impl fmt::Display for MoveMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The state of one VM in one storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stray {
    pub(crate) vm: VmId,
    pub(crate) storage: Storage,
    /// The epoch of the state volume, in a pool that has those.
    pub(crate) epoch: u64,
    /// An operator has given this state up.
    pub(crate) is_abandoned: bool,
}

impl State {
    /// The VM's condition while its files are not in the pool of its first disk.
    pub(crate) fn files_left_behind(&self, vm: &VmRecord) -> Option<Condition> {
        let files = vm.files_location?;
        let first = self.volume(vm.disks.first()?.volume)?;
        let name = |pool: Option<PoolId>| pool.and_then(|id| self.pool(id)).map(|it| &it.name);
        let place =
            name(files.pool).map_or("local storage".to_owned(), |it| format!("pool `{it}`"));
        let flag = name(first.pool).map_or("--local".to_owned(), |it| format!("--pool '{it}'"));
        let when = match self.has(Feature::LiveFirmware) {
            true => "",
            false => "while the VM is stopped or suspended, ",
        };
        if files.pool == self.state_pool(first.pool) {
            return None;
        }
        let cause = format!("the VM's UEFI variables and TPM state are still in {place}");
        let names = [when, first.name.as_str(), &flag];
        let refused = Reason::FirmwareLeftBehind.refusal_with(self, cause, &names);
        Some(refused.condition(FaultCode::FirmwareStateNotMoved, files.since))
    }

    /// The volumes that are being copied within their pool.
    pub(crate) fn moving_within_pool(&self) -> impl Iterator<Item = &VolumeRecord> {
        let stays = |it: &Move| it.stage == MoveStage::Copying && it.from == it.to;
        let volumes = self
            .encryption
            .rekeys
            .keys()
            .filter_map(|id| self.volume(*id));
        volumes.filter(move |it| it.moving.as_ref().is_some_and(stays))
    }

    /// Whether a mirror in this pool has the mark
    /// [`UNFINISHED`](crate::transitions::moves::mark::UNFINISHED). A shared LUN has its own tag.
    pub fn marks_destination(&self, pool: PoolId) -> bool {
        self.has(Feature::HeldVolumes) && self.datastore(pool).is_none()
    }

    /// The storage with the UEFI variables and TPM state that a VM uses.
    pub fn home_storage(&self, vm: &VmRecord) -> Storage {
        Storage::of(self.home_pool(vm), vm.host)
    }

    pub(crate) fn has_state_volumes(&self, pool: Option<PoolId>) -> bool {
        self.pool_properties(pool).vm_state == VmStateHome::StateVolume
    }

    /// The shared pool with a VM's UEFI variables, TPM state and saved memory, or `None` if they
    /// are on its host. See [`crate::rules::vms::files_location`].
    pub fn home_pool(&self, vm: &VmRecord) -> Option<PoolId> {
        if let Some(files) = vm.files_location {
            return files.pool;
        }
        let first = vm.disks.first()?;
        self.state_pool(self.volume(first.volume)?.pool)
    }
}
