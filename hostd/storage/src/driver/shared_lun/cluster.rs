//! What a shared-LUN driver and the cluster ask of each other.
//!
//! The driver learns everything about the cluster from [`Cluster`]. The host's reconciler drives
//! the pool's life through [`Datastore`]:
//!
//! | Event | Calls |
//! |---|---|
//! | Creation | `check` on every host, `set_up` on one, then `PoolDriver::connect` on every host |
//! | New LUNs | `check` on every host; the settings gain the LUNs; `add_luns` on one host |
//! | Host failure | `fence` on any admitted host. When the failed host returns: `leave`, `connect` |
//! | Deletion | `PoolDriver::disconnect` on every host, and on the last one `release` before it |
//!
//! `connect` never initializes anything. It is called every 10 to 30 s after `set_up` has
//! succeeded on some host, unless this host is [`Standing::Excluded`]. `disconnect` and `leave`
//! may be the first call after the daemon has started.

use std::fmt;
use std::time::Duration;

use api::ids::{ImageId, PoolId, VolumeId};
use api::pools::SharedLun;
pub use hostd_state::transitions::pools::datastore::RecoveredVolume;

use crate::driver::Result;

/// The replicated state, as one host's driver of one pool needs it. Only
/// [`Cluster::own_metadata`] blocks. `None` means that the pool or volume no longer exists.
pub trait Cluster: Send + Sync {
    /// The pool's settings at this moment. `luns` includes the LUNs that await
    /// [`Datastore::add_luns`], which are not physical volumes yet but may be written to.
    fn settings(&self) -> Option<SharedLun>;
    /// The pool's name, for a tag by which a LUN scan names the datastore.
    fn name(&self) -> Option<String>;
    /// What the volume group's tag must say before this host registers.
    fn identity(&self) -> Option<Identity>;
    /// Whether this host may use the LUNs at this moment.
    fn standing(&self) -> Standing;
    /// Whether a key belongs to a host that is admitted, or that is neither fenced nor has left or
    /// rebooted. Also true of a key that is newer than this host's copy of the state.
    fn may_write(&self, key: u64) -> bool;
    /// What the tags should say about a volume that is in the pool or is moving into it.
    /// `None` for a volume that is unchecked or has failed, whose tags may be newer than the state.
    fn volume(&self, volume: VolumeId) -> Option<VolumeLabel>;
    /// See [`hostd_state::State::knows_layer`].
    fn knows_layer(&self, volume: VolumeId, number: u32) -> bool;
    /// Makes this host the metadata owner until the guard is dropped, or fails after `limit`.
    ///
    /// Several threads of the owner can hold guards at once, so the driver must serialize its own
    /// changes. A thread must not ask while it holds a guard, and should not hold one while it
    /// copies data. Keep the guard until the `lvm` process has exited, even after a timeout.
    fn own_metadata(&self, limit: Duration) -> Result<MetadataGuard>;
}

/// Which cluster uses a datastore. Its text is valid in an LVM tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The pool. A cluster that attaches a datastore gives it a new ID, so the volume group's name
    /// cannot be derived from this.
    pub pool: PoolId,
    /// Changes when the cluster is recovered, because the former cluster may still be running.
    pub epoch: u64,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.pool, self.epoch)
    }
}

impl Identity {
    /// The inverse of `to_string`.
    pub fn parse(text: &str) -> Option<Self> {
        let (pool, epoch) = text.split_once('.')?;
        Some(Self {
            pool: pool.parse().ok()?,
            epoch: epoch.parse().ok()?,
        })
    }
}

/// A host's access to the LUNs.
///
/// The cluster issues the reservation keys. Each admission has a new key, so a late fence cannot
/// hit a readmitted host. A host's key changes only after [`Datastore::leave`] or a reboot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// The host holds its lease and may register this key. A path may carry writes only if the
    /// standing is still the same after the registration: any fence then comes later.
    Admitted(u64),
    /// The host has no lease, and may have been fenced. Registered paths stay in use, but the host
    /// must not register.
    Unconfirmed(u64),
    /// The host is fenced, about to be fenced, or not admitted yet. It must not register.
    Excluded,
}

/// A volume as the replicated state describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeLabel {
    /// The name, which may contain characters that LVM tags cannot.
    pub name: String,
    /// The size that the guest sees.
    pub size_bytes: u64,
    /// The head layer and the layers below it, ending with 0.
    pub chain: Vec<u32>,
    /// The image whose base lies below layer 0 of a linked clone.
    pub base: Option<ImageId>,
}

/// While this exists, no other host changes the metadata unless it has fenced this host.
#[must_use]
pub struct MetadataGuard {
    /// If two guards have the same tenure, no other host changed the metadata between them.
    pub tenure: u64,
    _release: Box<dyn Send + Sync>,
}

impl MetadataGuard {
    /// A guard that drops `release` when it ends.
    pub fn new(tenure: u64, release: Box<dyn Send + Sync>) -> Self {
        Self {
            tenure,
            _release: release,
        }
    }
}

/// How a cluster comes to use a datastore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetUp {
    /// Creates the volume group on LUNs that are blank or listed in the settings' `erase`.
    Create,
    /// Uses the existing volume group, which must consist of exactly the settings' LUNs.
    Attach {
        /// Also if the tag names another cluster: preempts all keys but this host's, changes the
        /// tag, and preempts again, because a host of that cluster may have registered in between.
        take_over: bool,
    },
    /// After a cluster recovery: takes the datastore over if it is released or its tag has the same
    /// [`Identity::pool`], and fails otherwise. This host's VMs may be running, and keep their key.
    /// A LUN of the settings may not have been added yet.
    Reclaim,
}

/// The capability of a driver whose LUNs all hosts share. Calls may block, may run while other
/// calls of the driver do, and can be repeated.
pub trait Datastore {
    /// The complete volumes as their tags describe them. Only reads.
    fn tagged_volumes(&self) -> Result<Vec<RecoveredVolume>>;
    /// Connects the transport, and verifies without writing or registering that this host sees
    /// `luns`. Unless `erase` is `None`, each LUN that it does not list must be blank; the error
    /// names the contents. Returns whether all of `luns` support persistent reservations.
    fn check(&self, luns: &[String], erase: Option<&[String]>) -> Result<bool>;
    /// Registers, reserves, and makes the volume group's tag name this cluster. No other host is
    /// admitted meanwhile, and [`Cluster::own_metadata`] works. Returns the complete volumes for
    /// [`SetUp::Attach`]. A failed creation or attachment removes what it has added, including the
    /// reservation. A repeated call accepts a tag that already names this cluster.
    fn set_up(&self, how: SetUp) -> Result<Vec<RecoveredVolume>>;
    /// Registers with and reserves these LUNs of the settings, and adds them to the volume group
    /// unless they are in it. Their contents have been checked. The caller repeats the call until
    /// it succeeds, or gives up after `DriverError::Unusable`, which must mean that none was added.
    fn add_luns(&self, luns: &[String]) -> Result<()>;
    /// Preempts `key` on every LUN. Succeeds only if afterwards each LUN is reserved, lists this
    /// host's key and does not list `key`, which may never have been registered. Must not wait for
    /// metadata ownership or for a call that does. Not called for LUNs without reservations.
    fn fence(&self, key: u64) -> Result<()>;
    /// Fails this host's queued requests, unmounts its state volumes and removes all its maps, so
    /// that no earlier write can reach a LUN after the next `connect`. The caller has killed the VM
    /// processes, which may exit only once their requests have failed. Fails while a device is
    /// open; the caller repeats the call. Must work while the storage is unreachable.
    fn leave(&self) -> Result<()>;
    /// Whether no `lvm` process is left on this host that can still write the pool's metadata, such
    /// as one that an earlier daemon started. Asked before ownership is handed over. Does not
    /// block or contact the storage.
    fn is_quiet(&self) -> bool;
    /// Marks the volume group as released, then clears all reservations. The volumes stay. Does
    /// nothing unless the tag names this cluster.
    fn release(&self) -> Result<()>;
}
