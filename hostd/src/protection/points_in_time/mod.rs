//! Opens points in time of this host's VMs, for backups and NBD exports.
//!
//! The process of a running VM serves its own point in time ([`running`]). The daemon reads the
//! volumes of a stopped or suspended VM ([`stopped`]). Points in time live in memory and end with
//! the daemon. They never delay an operation on the VM: they fail instead.
//! `docs/decisions/changed-block-tracking.md` has the design.

mod running;
mod stopped;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use api::ids::{HostId, ImageId, VmId, VolumeId};
use api::vms::{Boot, Firmware, VmPhase};
use api::volumes::VolumePhase;
use api::{ApiError, ErrorCode, FaultCode};
use futures_util::future::BoxFuture;
use hostd_state::{Fault, State};
use hostd_sys::tasks::{spawn, spawn_blocking};
use tracing::info;
use vmm::disk::checkpoints::{CONSUMER_BYTES_MAX, NewCheckpoint};

use crate::cluster::Cluster;
use crate::errors::{bad_request, internal, not_found};
use crate::storage::checkpoints::Stamp;
use crate::storage::convert::Converter;
use crate::storage::error::StorageError;
use crate::storage::point_in_time::{Checkpoint, FirmwareState, FrozenDisk, PointInTime};
use crate::storage::pools::HostVolumes;
use crate::vms::{Launcher, PointInTimeOrder, VmRequest};

/// A request for a point in time.
#[derive(Debug, Clone)]
pub struct Request {
    /// A VM on this host.
    pub vm: VmId,
    /// Whether the guest agent, if there is one, freezes the file systems for the moment.
    pub quiesce: bool,
    /// Who asks, in at most 64 bytes. Each consumer has its own checkpoints.
    pub consumer: String,
    /// The checkpoint of the consumer's last successful backup. It is kept beside the new one, and
    /// the consumer's other checkpoints are removed.
    pub since: Option<Checkpoint>,
}

/// Sends [`VmRequest::PointInTime`] through this host's launcher.
type Take =
    dyn Fn(VmId, PointInTimeOrder) -> BoxFuture<'static, Result<Taken, Fault>> + Send + Sync;

/// See the fields of [`PointInTime`].
struct Taken {
    quiesced: bool,
    freeze_failed: bool,
}

/// The points in time of one host.
pub struct PointsInTime {
    cluster: Cluster,
    host: HostId,
    volumes: HostVolumes,
    converter: Arc<dyn Converter>,
    take: Box<Take>,
    open: Arc<Slots>,
}

/// The VMs with an open point in time, and the bytes of scratch space that each may use.
#[derive(Debug, Default)]
struct Slots(Mutex<BTreeMap<VmId, u64>>);

/// A VM's entry in [`Slots`].
#[derive(Debug)]
struct Slot {
    slots: Arc<Slots>,
    vm: VmId,
}

/// What a point in time reads. For a stopped VM, equal values imply unchanged volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Source {
    vm: VmId,
    is_running: bool,
    stamp: Stamp,
    volumes: Vec<SourceVolume>,
    /// Whether Secure Boot is on, if the VM boots with UEFI.
    secure_boot: Option<bool>,
    tpm: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct SourceVolume {
    id: VolumeId,
    size_bytes: u64,
    files: Vec<u32>,
    linked: Option<ImageId>,
    is_shared: bool,
}

impl PointsInTime {
    /// Also removes the stored logs of VMs that have left, or all of them for a `new_cluster`,
    /// whose generations and revisions may repeat earlier ones.
    pub(crate) fn new(
        cluster: Cluster,
        host: HostId,
        volumes: HostVolumes,
        converter: Arc<dyn Converter>,
        launcher: impl Launcher + Clone,
        new_cluster: bool,
    ) -> Result<Arc<Self>, StorageError> {
        let is_here = |vm| cluster.read(|state| state.vm(vm).is_some_and(|it| it.host == host));
        let store = volumes.checkpoint_store().clone();
        store.lock().retain(|vm| !new_cluster && is_here(vm))?;
        Ok(Arc::new(Self {
            cluster,
            host,
            volumes,
            converter,
            take: Box::new(move |vm, order| {
                let launcher = launcher.clone();
                Box::pin(async move {
                    let response = launcher.request(vm, VmRequest::PointInTime(order)).await?;
                    Ok(Taken {
                        quiesced: response.quiesced()?,
                        freeze_failed: launcher.inspect(vm).incidents.freeze_failed,
                    })
                })
            }),
            open: Arc::default(),
        }))
    }

    /// Takes a point in time of a running, paused, suspended or stopped VM.
    ///
    /// # Errors
    /// The VM is changing state, already has an open point in time, or its storage is unavailable.
    pub async fn open(self: &Arc<Self>, request: Request) -> Result<PointInTime, ApiError> {
        if request.consumer.len() > CONSUMER_BYTES_MAX {
            let message = format!("a consumer's name has at most {CONSUMER_BYTES_MAX} bytes");
            return Err(bad_request(message));
        }
        let source = self.source(request.vm)?;
        let slot = self.open.claim(request.vm)?;
        let new = NewCheckpoint {
            id: Checkpoint::mint().0.into_bytes(),
            consumer: request.consumer,
            keep: request.since.map(|since| since.0.into_bytes()),
        };
        let (this, recorded) = (Arc::clone(self), new.clone());
        // A caller that goes away must not leave the guest frozen.
        let opened = spawn(async move {
            match source.is_running {
                true => this.open_running(source, slot, new, request.quiesce).await,
                false => this.open_stopped(source, slot, new).await,
            }
        });
        let mut point = opened.await.map_err(task_failed)??;
        for disk in &mut point.disks {
            self.confirm_checkpoints(disk, &recorded).await;
        }
        let (vm, checkpoint, quiesced) = (request.vm, point.checkpoint, point.quiesced);
        info!(%vm, %checkpoint, quiesced, "point in time opened");
        Ok(point)
    }

    /// An NFS export can return to an earlier copy under a running VM, which its change log does
    /// not show. The export therefore records the checkpoints too.
    async fn confirm_checkpoints(&self, disk: &mut FrozenDisk, new: &NewCheckpoint) {
        let volume = disk.volume();
        let place = self.cluster.read(|state| {
            let pool = state.pool(state.volume(volume)?.pool?)?;
            matches!(pool.kind, api::pools::PoolKind::Nfs { .. })
                .then(|| (pool.id, state.stored_id(volume)))
        });
        let Some(place) = place else { return };
        let known = self.volumes.record_checkpoint(place, new.clone()).await;
        disk.confirm_only(known.unwrap_or_else(|fault| {
            tracing::warn!(%volume, cause = fault.cause, "could not record a checkpoint; reading the whole disk");
            Vec::new()
        }));
    }

    /// Discards the checkpoints of a stopped VM's volume. Must precede any write to the volume
    /// that neither a VM makes nor the volume's record shows.
    pub async fn invalidate(&self, volume: VolumeId) -> Result<(), ApiError> {
        let users: Vec<_> = self.cluster.read(|state| {
            let vms = state.vms();
            let users = vms.filter(|vm| vm.disks.iter().any(|disk| disk.volume == volume));
            users.map(|vm| vm.id).collect()
        });
        let store = self.volumes.checkpoint_store().clone();
        let remove = move || users.iter().try_for_each(|vm| store.lock().remove(*vm));
        let removed = spawn_blocking(remove).await;
        removed.map_err(task_failed)?.map_err(not_opened)
    }

    fn source(&self, vm: VmId) -> Result<Source, ApiError> {
        self.cluster.read(|state| source(state, self.host, vm))
    }

    async fn firmware(&self, source: &Source) -> Result<FirmwareState, ApiError> {
        let volumes = &self.volumes;
        let state = volumes.read_firmware(source.vm, source.secure_boot, source.tpm);
        state.await.map_err(not_opened)
    }
}

fn source(state: &State, host: HostId, id: VmId) -> Result<Source, ApiError> {
    let vm = state.vm(id).ok_or_else(|| not_found("VM", id))?;
    let is_running = matches!(vm.phase, VmPhase::Running | VmPhase::Paused);
    let obstacle = match vm.phase {
        _ if vm.host != host => Some("is on another host"),
        VmPhase::Starting => Some("is starting"),
        VmPhase::Stopping => Some("is stopping"),
        VmPhase::Suspending => Some("is being suspended"),
        VmPhase::Deleting => Some("is being deleted"),
        _ if vm.migrations.active.is_some() => Some("is being migrated"),
        _ if vm.snapshots.work.is_some() => Some("has a snapshot operation in progress"),
        _ if !vm.plugs.is_empty() => Some("has a hot-plug operation in progress"),
        VmPhase::Running
        | VmPhase::Paused
        | VmPhase::Suspended
        | VmPhase::Stopped
        | VmPhase::Failed => None,
    };
    if let Some(obstacle) = obstacle {
        return Err(busy(format!("VM `{}` {obstacle}", vm.name)));
    }
    let vm = &*state.without_attached_backups(vm);
    state.has_complete_disks(vm)?;
    let mut volumes = Vec::new();
    for disk in &vm.disks {
        let volume = state.volume(disk.volume);
        let volume = volume.ok_or_else(|| not_found("volume", disk.volume))?;
        let is_changing = volume.moving.is_some() || volume.growing_to.is_some();
        let is_ready = volume.phase == VolumePhase::Ready && !volume.is_unseen();
        let size_bytes = volume.wanted_size().bytes();
        let Some(size_bytes) = size_bytes.filter(|_| is_running || is_ready && !is_changing) else {
            return Err(ApiError::new(
                ErrorCode::NotReady,
                format!("volume `{}` is being changed, or is not ready", volume.name),
                "wait for the volume's task, or check its condition",
            ));
        };
        volumes.push(SourceVolume {
            id: volume.id,
            size_bytes,
            files: volume.files.chain(volume.files.head()),
            linked: volume.linked_to(),
            is_shared: volume.pool.is_some(),
        });
    }
    let secure_boot = match vm.boot {
        Boot::Firmware { secure_boot, .. } if vm.firmware == Firmware::Uefi => Some(secure_boot),
        Boot::Firmware { .. } | Boot::Kernel { .. } => None,
    };
    Ok(Source {
        vm: id,
        is_running,
        stamp: Stamp::of(state, vm),
        volumes,
        secure_boot,
        tpm: vm.tpm,
    })
}

impl Slots {
    fn all(&self) -> MutexGuard<'_, BTreeMap<VmId, u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn claim(self: &Arc<Self>, vm: VmId) -> Result<Slot, ApiError> {
        let mut all = self.all();
        if all.contains_key(&vm) {
            return Err(ApiError::new(
                ErrorCode::InUse,
                "a backup or export of the VM is already in progress",
                "wait for it to finish, or cancel it",
            ));
        }
        all.insert(vm, 0);
        let slots = Arc::clone(self);
        Ok(Slot { slots, vm })
    }
}

impl Slot {
    /// Reserves up to `wanted` bytes, but at most half of what other VMs have left of `free`.
    fn reserve(&self, wanted: u64, free: u64) -> u64 {
        let mut all = self.slots.all();
        all.insert(self.vm, 0);
        let bytes = wanted.min(free.saturating_sub(all.values().sum()) / 2);
        all.insert(self.vm, bytes);
        bytes
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.all().remove(&self.vm);
    }
}

fn checkpoint_of(new: &NewCheckpoint) -> Checkpoint {
    Checkpoint(uuid::Uuid::from_bytes(new.id))
}

fn busy(message: impl Into<String>) -> ApiError {
    let hint = "wait for the VM's current operation, then try again";
    ApiError::new(ErrorCode::WrongPhase, message, hint)
}

fn not_opened(fault: impl Into<Fault>) -> ApiError {
    let fault = fault.into();
    let code = match fault.code {
        FaultCode::VolumeInUse | FaultCode::VolumeLocked => ErrorCode::InUse,
        _ => ErrorCode::NotReady,
    };
    ApiError::new(code, fault.cause, fault.next)
}

fn task_failed(error: impl std::fmt::Display) -> ApiError {
    internal("could not take the point in time", &error)
}
