//! The storage command, which covers space, on-demand copies, moves and the survey.

use api::ids::{HostId, PoolId, TaskId, VmId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::jobs::{pool_evacuation, removals, survey};
use crate::records::pools::PendingRemoval;
use crate::records::space::{Measurement, Storage};
use crate::records::{Outcome, Refused};
use crate::transitions::space::{self, measured, set_overcommit};
use crate::transitions::vms::{self, removal, stray_states};
use crate::transitions::{Step, pools, volumes};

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
        /// The same for the part that is in overlay files. Empty below level 7.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        overlays: Vec<(VolumeId, u64)>,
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
    Survey(Box<survey::SurveyChange>),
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
        change: Box<pools::lvm::LvmChange>,
    },
    /// Changes a shared-LUN pool, or reports on it.
    Datastore {
        /// The pool.
        pool: PoolId,
        /// The change.
        change: Box<pools::datastore::DatastoreChange>,
    },
    /// Starts or cancels the evacuation of a pool.
    Evacuation {
        /// The pool.
        pool: PoolId,
        /// The change.
        change: Box<pool_evacuation::EvacuationChange>,
    },
    /// Changes the lock revocation of an NFS pool, or reports on it.
    NfsLocks {
        /// The pool.
        pool: PoolId,
        /// The change.
        change: Box<pools::nfs_locks::LockChange>,
    },
    /// A host reports a change of its paths to a pool's storage.
    Paths {
        /// The pool.
        pool: PoolId,
        /// The host and all its paths.
        paths: api::pools::HostPaths,
    },
    /// A host reports which other pool's marker it has found in a pool's export.
    FormerId {
        /// The pool.
        pool: PoolId,
        /// The other pool, if there is one.
        former_id: Option<PoolId>,
    },
    /// A host reports on the on-demand copy of a volume.
    Copy {
        /// The volume.
        volume: VolumeId,
        /// The reporting host.
        host: HostId,
        /// The report.
        report: volumes::on_demand::CopyReport,
    },
    /// A host reports on the refresh of a volume.
    Refresh(Box<volumes::refresh::RefreshReport>),
    /// Deletes a VM together with its writable volumes and its snapshots.
    DeleteVm {
        /// The VM.
        vm: VmId,
        /// A fresh ID.
        task: TaskId,
    },
}

pub(crate) fn apply(step: &mut Step<'_>, change: &StorageChange) -> Result<Outcome, Refused> {
    match change {
        StorageChange::Measured {
            storage,
            measurement,
            used,
            overlays,
        } => measured(step, *storage, *measurement, used, overlays),
        StorageChange::StrayStates {
            storage,
            found,
            since,
        } => {
            stray_states::found(step.state, *storage, found, *since);
            Ok(Outcome::object(storage.id()))
        }
        StorageChange::FirmwareKept { task, files } => {
            vms::snapshots::firmware_kept(step, *task, *files);
            Ok(Outcome::default())
        }
        StorageChange::Survey(change) => survey::apply(step, change),
        StorageChange::SelectState { vm, spec } => stray_states::select(step, *vm, spec),
        StorageChange::Overcommit { storage, percent } => {
            set_overcommit(step.state, *storage, *percent)
        }
        StorageChange::Lvm { pool, change } => pools::lvm::apply(step, *pool, change),
        StorageChange::Datastore { pool, change } => match **change {
            pools::datastore::DatastoreChange::Detach { task }
                if (step.state.pool(*pool)).is_some_and(|it| it.datastore.is_some()) =>
            {
                removals::remove_pool(step, *pool, PendingRemoval { task, detach: true })
            }
            _ => pools::datastore::apply(step, *pool, change),
        },
        StorageChange::Evacuation { pool, change } => pool_evacuation::apply(step, *pool, change),
        StorageChange::NfsLocks { pool, change } => pools::nfs_locks::apply(step, *pool, change),
        StorageChange::Paths { pool, paths } => space::paths_observed(step, *pool, paths),
        StorageChange::FormerId { pool, former_id } => {
            pools::former_id_observed(step, *pool, *former_id)
        }
        StorageChange::Copy {
            volume,
            host,
            report,
        } => volumes::on_demand::observed(step, (*volume).into(), *host, report),
        StorageChange::Refresh(report) => volumes::refresh::observed(step, report),
        StorageChange::DeleteVm { vm, task } => removal::delete_with_volumes(step, *vm, *task),
    }
}
