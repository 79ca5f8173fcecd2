//! The interface between hostd and a storage engine.
//!
//! Local storage, NFS, LVM, Ceph and iSCSI all implement [`PoolDriver`]. Optional capabilities are
//! traits of their own: [`Chains`], [`NativeSnapshots`] and [`StateVolumes`].
//! [`api::pools::PoolKind::properties`] declares which of them a driver has, so that the state
//! machine refuses other requests before they reach a host.

use std::fmt;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::net::{SocketAddr, ToSocketAddrs};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::FaultCode;
use api::ids::{HostId, VmId, VolumeId};
use api::pools::{CephRbd, HostPaths, Iscsi, PoolKind, PoolStatus};
use hostd_state::Fault;
use hostd_state::records::encryption::{InvalidLabel, KeyLabel};
use hostd_state::records::pools::DiskChange;
use hostd_state::records::pools::LunBinding;
use hostd_state::records::volumes::moves::MoveMark;
use hostd_state::transitions::pools::lvm::DiskProgress;
use hostd_sys::fault;

use self::shared_lun::cluster::{Cluster, Datastore};
use crate::error::StorageError;
use crate::file::shared::PoolPlan;
use crate::{CopyPlan, Progress, VolumePlan};

mod capabilities;
pub(crate) mod ceph;
pub mod definitions;
pub mod disks;
pub mod dm_crypt;
mod files;
mod iscsi;
mod lvm;
mod multipath;
pub(crate) mod program;
mod reservations;
pub mod san;
pub mod shared_lun;
#[cfg(test)]
pub(crate) mod stub;

pub use capabilities::{Chains, DeviceLayers, Extend, FillImage, NativeSnapshots, StateVolumes};
pub use definitions::Definitions;

pub(crate) const MIB: u64 = 1 << 20;
/// The name of the LVM tag or RBD metadata entry that holds a [`KeyLabel`]. A stored format.
pub(crate) const KEY_LABEL: &str = "lqx.key";

/// The result of a driver call.
pub type Result<T> = std::result::Result<T, DriverError>;
/// Writes the initial contents to a volume that reads as zeroes.
pub type Fill<'a> = &'a dyn Fn(&File) -> Result<()>;

/// Something that a pool stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Object {
    /// A volume.
    Volume(VolumeId),
    /// A state volume: the UEFI variables, TPM state and saved memory of a VM in one epoch.
    VmState(VmId, u64),
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(id) => write!(f, "{id}"),
            Self::VmState(vm, epoch) => write!(f, "{vm}_state{epoch}"),
        }
    }
}

impl Object {
    /// The inverse of `to_string`.
    pub fn parse(name: &str) -> Option<Self> {
        Some(match name.split_once("_state") {
            Some((vm, epoch)) => Self::VmState(vm.parse().ok()?, epoch.parse().ok()?),
            None => Self::Volume(name.parse().ok()?),
        })
    }
}

/// How a volume is attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// For reading, together with other readers.
    ReadOnly,
    /// For writing. All other hosts are fenced first.
    Exclusive,
    /// For writing after a live migration's switch-over. The source keeps its access.
    Migrating,
}

/// A snapshot of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Snapshot {
    /// The volume.
    pub volume: VolumeId,
    /// The volume's size.
    pub size_bytes: u64,
    /// Identifies the snapshot. In a file pool, the number of the frozen file.
    pub number: u32,
    /// File pools only: the number of the overlay to create on that file, or to merge into it.
    pub overlay: u32,
}

/// What a driver needs to know from the replicated state.
pub trait Ownership: Send + Sync {
    /// Whether this host may write to `object` at this moment, and so may fence other hosts.
    fn owns(&self, object: Object) -> bool;
    /// The pool's LUN assignments, each with whether the volume's creation has finished.
    fn luns(&self) -> Vec<(LunBinding, bool)>;
    /// Whether this host holds its lease, during which none of its VMs can fail over.
    fn has_lease(&self) -> bool {
        false
    }
    /// Whether a host of this cluster has accepted the pool.
    fn is_founded(&self) -> bool {
        false
    }
    /// [`hostd_state::State::has_contents`] for this pool.
    fn has_contents(&self, _volume: VolumeId) -> bool {
        true
    }
    /// The label that a new encrypted volume must have before it is listed.
    fn key_label(&self, _stored: VolumeId) -> Option<KeyLabel> {
        None
    }
    /// [`hostd_state::State::excludes_old_releases`] for this pool.
    fn excludes_old_releases(&self) -> bool {
        false
    }
    /// Whether a writer on this host may keep using the LUN with this WWID.
    fn claim(&self, _wwid: &str) -> Claim {
        Claim::Unknown
    }
    /// How to connect to a Ceph or replicated pool at this moment.
    fn ceph_settings(&self) -> Option<CephRbd> {
        None
    }
    /// How to connect to an iSCSI pool at this moment.
    fn iscsi_settings(&self) -> Option<Iscsi> {
        None
    }
    /// The IDs of an LVM pool's disks at this moment, including those that are being added.
    fn lvm_disks(&self) -> Option<Vec<String>> {
        None
    }
    /// What the driver of a shared-LUN pool needs to know.
    fn cluster(&self) -> Option<Arc<dyn Cluster>> {
        None
    }
}

/// The standing of a writer that has a LUN open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    /// No other host can have taken over the LUN.
    Valid,
    /// The host has no lease, and the VM may have failed over.
    Unknown,
    /// The LUN belongs to another host, or to no volume.
    Lost,
}

/// One pool on one host.
///
/// Calls may block indefinitely. Changes are durable on return, and a call that was interrupted can
/// be repeated. For block devices, the caller serializes calls that concern the same object.
/// A driver knows a volume only by its [stored ID](hostd_state::State::stored_id).
pub trait PoolDriver: Send + Sync {
    /// Connects unless already connected. Initializes a pool that is not `founded` yet.
    fn connect(&self, founded: bool) -> Result<()>;
    /// Releases what this host holds of a pool that is being deleted.
    fn disconnect(&self) -> Result<()>;
    /// Measures the pool.
    fn status(&self) -> Result<PoolStatus>;
    /// Lists the complete objects, with a constant number of process launches.
    fn list(&self) -> Result<Vec<Object>>;
    /// Creates a volume, which is listed only after `fill` has succeeded.
    fn create(&self, volume: VolumeId, size_bytes: u64, fill: Option<Fill<'_>>) -> Result<()>;
    /// The actual size of a volume.
    fn size(&self, volume: VolumeId) -> Result<u64>;
    /// Grows a volume, which may be attached, to at least this size.
    fn grow(&self, volume: VolumeId, size_bytes: u64) -> Result<()>;
    /// Deletes an object and its snapshots, unless a process has it open.
    fn delete(&self, object: Object) -> Result<()>;
    /// Opens and locks a volume; in a file pool, its first file.
    fn attach(&self, volume: VolumeId, access: Access) -> Result<File>;
    /// The wrapped key that is stored with an existing volume.
    fn key_label(&self, stored: VolumeId) -> Result<Option<KeyLabel>>;
    /// Replaces that label atomically. It survives a revert, and is deleted with the volume.
    fn set_key_label(&self, stored: VolumeId, label: &KeyLabel) -> Result<()>;

    /// Creates the volume of a plan. `fill` writes the plan's image, if it has one. A driver that
    /// supports linked clones or folder volumes replaces this method.
    fn provision(&self, plan: &VolumePlan, fill: Fill<'_>, _progress: &Progress) -> Result<()> {
        self.create(plan.volume, plan.size_bytes, plan.from.map(|_| fill))
    }
    /// Like [`Self::list`], and includes the objects that other hosts have not finished creating.
    fn list_all(&self) -> Result<Vec<Object>> {
        self.list()
    }
    /// The bytes that each volume of a block pool takes, if the engine can tell cheaply.
    fn volume_usage(&self) -> Result<Vec<(VolumeId, u64)>> {
        Ok(Vec::new())
    }
    /// The sorted, disjoint ranges of a block volume that may hold data, if the engine can tell.
    /// They include everything written on this host before the call and not zeroed before its end,
    /// and may extend past the volume. Other calls for the volume may run meanwhile.
    fn allocated(&self, _volume: VolumeId) -> Result<Option<Vec<Range<u64>>>> {
        Ok(None)
    }
    /// Creates a volume of the plan's size from another volume or one of its snapshots.
    fn clone_volume(&self, _plan: &CopyPlan, _progress: &Progress) -> Result<()> {
        Err(DriverError::Unsupported("clones"))
    }
    /// Takes the steps of a change that are possible now. The caller repeats the call until the
    /// change has ended, also after an error.
    fn change_disks(&self, _change: &DiskChange) -> Result<DiskProgress> {
        let error = DriverError::Unsupported("changing its disks");
        Ok(DiskProgress::Refused(error.into()))
    }
    /// This host's paths to the storage, if the driver manages them. Does not block.
    fn paths(&self) -> Option<HostPaths> {
        None
    }
    /// The volumes that need [`Self::mark_complete`], as of the last listing. Does not block.
    fn newly_complete(&self) -> Vec<VolumeId> {
        Vec::new()
    }
    /// Removes the pool's record that a volume lacks its contents, unless it still does.
    fn mark_complete(&self, _volume: VolumeId) -> Result<()> {
        Ok(())
    }
    /// The mark that a move has left on an existing volume.
    fn move_mark(&self, _stored: VolumeId) -> Result<Option<MoveMark>> {
        Ok(None)
    }
    /// Sets or removes that mark, which is deleted with the volume. An LVM thin pool needs none,
    /// and a LUN of an iSCSI pool has no room for one.
    fn set_move_mark(&self, _stored: VolumeId, _mark: Option<&MoveMark>) -> Result<()> {
        Ok(())
    }
    /// Like [`Self::create`]. A driver that keeps marks stores `mark` before the volume is listed.
    fn create_marked(
        &self,
        volume: VolumeId,
        size_bytes: u64,
        fill: Option<Fill<'_>>,
        mark: Option<&MoveMark>,
    ) -> Result<()> {
        self.create(volume, size_bytes, fill)?;
        mark.map_or(Ok(()), |_| self.set_move_mark(volume, mark))
    }
    /// The objects that need [`Self::detach`] after use. Does not contact the storage.
    fn attached(&self) -> Vec<Object> {
        Vec::new()
    }
    /// The block devices that each attached object needs, if they can work while the pool's probe
    /// fails. Does not contact the storage.
    fn independent_devices(&self) -> Vec<(Object, PathBuf)> {
        Vec::new()
    }
    /// Unmounts and unmaps an object. Fails while a process has it open.
    fn detach(&self, _object: Object) -> Result<()> {
        Ok(())
    }

    /// The capability to keep qcow2 chains. Does not block.
    fn chains(&self) -> Option<&dyn Chains> {
        None
    }
    /// The capability to take native snapshots. Does not block.
    fn native_snapshots(&self) -> Option<&dyn NativeSnapshots> {
        None
    }
    /// The capability to mount state volumes. Does not block.
    fn state_volumes(&self) -> Option<&dyn StateVolumes> {
        None
    }
    /// The capability to keep the definitions of VMs. Does not block.
    fn definitions(&self) -> Option<&dyn Definitions> {
        None
    }
    /// The capability to share LUNs among hosts. Does not block.
    fn datastore(&self) -> Option<&dyn Datastore> {
        None
    }

    /// Calls [`NativeSnapshots::take_snapshot`], or fails without that capability.
    fn snapshot(&self, snapshot: Snapshot) -> Result<()> {
        required(self.native_snapshots(), "snapshots")?.take_snapshot(snapshot)
    }
    /// Calls [`NativeSnapshots::revert_to_snapshot`], or fails without that capability.
    fn revert(&self, snapshot: Snapshot) -> Result<()> {
        required(self.native_snapshots(), "snapshots")?.revert_to_snapshot(snapshot)
    }
    /// Calls [`NativeSnapshots::remove_snapshot`], or fails without that capability.
    fn delete_snapshot(&self, snapshot: Snapshot) -> Result<()> {
        required(self.native_snapshots(), "snapshots")?.remove_snapshot(snapshot)
    }
    /// Calls [`StateVolumes::mount_state_volume`], or fails without that capability.
    fn mount_state(&self, state: Object, size_bytes: u64) -> Result<PathBuf> {
        required(self.state_volumes(), "VM state files")?.mount_state_volume(state, size_bytes)
    }
}

/// Fails if a driver lacks the capability that provides `feature`.
pub(crate) fn required<T>(capability: Option<T>, feature: &'static str) -> Result<T> {
    capability.ok_or(DriverError::Unsupported(feature))
}

/// Parses the value of [`KEY_LABEL`]. A damaged label must never pass for an absent one.
pub(crate) fn parse_label(value: Option<&str>) -> Result<Option<KeyLabel>> {
    Ok(value.map(str::parse::<KeyLabel>).transpose()?)
}

/// The driver of a block pool, not yet connected.
pub fn for_pool(
    host: HostId,
    plan: &PoolPlan,
    owner: Arc<dyn Ownership>,
) -> Option<Arc<dyn PoolDriver>> {
    Some(match plan.kind.clone() {
        PoolKind::Nfs { .. } => return None,
        PoolKind::LvmThin(settings) => Arc::new(lvm::Lvm::new(plan.pool, settings, owner)),
        PoolKind::CephRbd(settings) => {
            Arc::new(ceph::Ceph::new(plan.pool, host, Some(settings), owner))
        }
        PoolKind::Replicated(_) => Arc::new(ceph::Ceph::new(plan.pool, host, None, owner)),
        PoolKind::Iscsi(settings) => iscsi::Target::new(host, settings, owner),
        PoolKind::SharedLun(settings) => {
            let cluster = owner.cluster()?;
            shared_lun::new(plan.pool, host, settings, owner, cluster)
        }
    })
}

/// Why a driver call failed.
#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    /// The storage does not respond. The operation is retried.
    #[error("{0}")]
    Unreachable(String),
    /// The server rejects the credentials.
    #[error("{0}")]
    Denied(String),
    /// The storage is not what the pool's settings describe.
    #[error("{0}")]
    Unusable(String),
    /// A disk holds data, and nobody has consented to erasing it.
    #[error("disk `{0}` holds data")]
    NeedsConsent(String),
    /// A LUN holds data, and nobody has consented to erasing it.
    #[error("LUN `{wwid}` holds data: {contents}")]
    LunNeedsConsent {
        /// The LUN.
        wwid: String,
        /// What it holds, such as `VMFS`.
        contents: String,
    },
    /// Another cluster has not released the datastore.
    #[error("another cluster uses the datastore, or has not released it")]
    OtherCluster,
    /// A client has an image of a Ceph pool open that this cluster has not used yet.
    #[error("another cluster is using the pool: the client {client} has image `{image}` open")]
    Watched {
        /// The image.
        image: String,
        /// The client's address.
        client: String,
    },
    /// This host is not admitted to a shared-LUN pool, or cannot confirm that it is.
    #[error("this host is fenced from the pool, or cannot confirm with the cluster that it is not")]
    Fenced,
    /// A missing or failed disk prevents the operation.
    #[error("{0}")]
    Degraded(String),
    /// Out of space.
    #[error("{0}")]
    Full(String),
    /// See [`Ownership::owns`].
    #[error("this host cannot confirm with the cluster that it owns `{0}`")]
    NotOwner(Object),
    /// The driver lacks a feature.
    #[error("the pool does not support {0}")]
    Unsupported(&'static str),
    /// An engine's program failed.
    #[error("{program} failed with status {status}: {message}")]
    Program {
        /// The program's name.
        program: &'static str,
        /// Its exit status.
        status: i32,
        /// The end of its error output.
        message: String,
    },
    /// An engine's program printed invalid JSON.
    #[error("unexpected output from the storage engine: {0}")]
    Output(#[from] serde_json::Error),
    /// A stored key label cannot be parsed.
    #[error(transparent)]
    DamagedLabel(#[from] InvalidLabel),
    /// A system call failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// A file operation failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl From<DriverError> for Fault {
    fn from(error: DriverError) -> Self {
        use DriverError::*;
        let cause = error.to_string();
        let (code, next) = match error {
            Storage(error) => return error.into(),
            Io(error) if error.kind() == io::ErrorKind::StorageFull => {
                return Full("the pool is full".to_owned()).into();
            }
            Unreachable(_) => (FaultCode::PoolAway, "check the storage and the network"),
            NotOwner(_) => (FaultCode::PoolAway, "the host retries when it has quorum"),
            Fenced => (
                FaultCode::PoolAway,
                "the host rejoins automatically when it has quorum",
            ),
            OtherCluster => (
                FaultCode::InUse,
                "delete the pool in that cluster; or power its hosts off and attach the datastore \
                 with `--take-over`",
            ),
            Watched { .. } => (
                FaultCode::InUse,
                "power off that cluster's hosts, wait 30 seconds, and add the pool again",
            ),
            LunNeedsConsent { wwid, .. } => {
                return fault(
                    FaultCode::InUse,
                    cause,
                    &format!(
                        "to destroy that data, repeat the request with `--erase {wwid}`; to use a \
                         limiquantix datastore, create the pool with `--attach`"
                    ),
                );
            }
            Denied(_) => (
                FaultCode::PoolRefused,
                "check the user, its secret and its permissions on the server",
            ),
            Unusable(_) => (
                FaultCode::Invalid,
                "check the pool's settings and its storage",
            ),
            NeedsConsent(disk) => {
                return fault(
                    FaultCode::InUse,
                    cause,
                    &format!("to destroy that data, repeat the request with `--erase {disk}`"),
                );
            }
            Degraded(_) => (
                FaultCode::NotReady,
                "reconnect the failed disk, or replace it with `lqx pool replace-disk`",
            ),
            Full(_) => (
                FaultCode::NoSpace,
                "delete or move volumes, or delete snapshots",
            ),
            DamagedLabel(_) => (
                FaultCode::WrongKey,
                "restore the key label or the volume from a backup",
            ),
            Unsupported(_) => (FaultCode::PoolUnsupported, "use another type of pool"),
            Program { .. } | Output(_) | Io(_) => {
                (FaultCode::PoolError, "check the storage and the host's log")
            }
        };
        fault(code, cause, next)
    }
}

#[cfg(test)]
mod tests;

/// The length of a file or block device.
pub(crate) fn length(mut file: &File) -> io::Result<u64> {
    file.seek(SeekFrom::End(0))
}

/// The entries of a sysfs directory, which is absent until its module is loaded.
fn entries(directory: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

pub(crate) fn file_name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// Resolves `HOST` or `HOST:PORT` to its lowest address.
fn resolve(server: &str, default_port: u16) -> Result<SocketAddr> {
    let lowest = resolve_all(server, default_port).into_iter().min();
    lowest.ok_or_else(|| DriverError::Unreachable(format!("could not resolve `{server}`")))
}

/// All addresses of `HOST` or `HOST:PORT`; none if the name cannot be resolved.
fn resolve_all(server: &str, default_port: u16) -> Vec<SocketAddr> {
    let bare = server.trim_matches(['[', ']']);
    if let Ok(ip) = bare.parse() {
        return vec![SocketAddr::new(ip, default_port)];
    }
    let found = server
        .to_socket_addrs()
        .or_else(|_| (bare, default_port).to_socket_addrs());
    found.map(Iterator::collect).unwrap_or_default()
}
