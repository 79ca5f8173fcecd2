//! The LUNs of a datastore on one host: over iSCSI, over NVMe/TCP, or as the kernel sees them.
//!
//! A LUN is always used through a multipath map. Without a path, requests wait. A thread maintains
//! the paths in the background.
//!
//! The order of use is [`San::connect`], reading the LUNs to learn whose they are, [`San::join`],
//! and only then writing or stacking devices on them. A fenced host calls [`San::drop_requests`],
//! removes what it has stacked on the LUNs, and calls [`San::leave`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Weak};

use api::ids::{HostId, PoolId};
use api::pools::{HostPaths, SharedLun};

use self::maps::{Check, Health};
use self::transport::Transport;
use super::shared_lun::cluster::Standing;
use super::{DriverError, Result, multipath};
use crate::locked;

mod adapters;
mod commands;
pub(super) mod contents;
mod discovery;
mod fencing;
mod maps;
mod nvme;
mod space;
mod transport;

pub use contents::{Contents, VolumeGroup};
pub use discovery::{FoundLun, discover};

/// What the LUNs need to know from the replicated state. No call may block.
pub(super) trait Membership: Send + Sync {
    /// The pool's settings at this moment. `None` keeps those of [`San::new`].
    fn settings(&self) -> Option<SharedLun>;
    /// Unless this host is admitted, no path is registered.
    fn standing(&self) -> Standing;
    /// See `Cluster::may_write`. [`San::join`] preempts this cluster's keys that may not, such as
    /// this host's key from before a reboot.
    fn may_write(&self, key: u64) -> bool;
    /// Whether the tags of the volume group give it to another cluster. Asked before a registration
    /// that the target has forgotten is restored in the background.
    fn is_foreign(&self, group: &VolumeGroup) -> bool;
}

/// A connected LUN. Its device stays the same until [`San::leave`] or [`San::disconnect`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Lun {
    pub(super) wwid: String,
    /// `/dev/dm-N`. The paths show the same data, so LVM must see only this.
    pub(super) device: PathBuf,
    /// `MAJOR:MINOR`, for the tables of the device mapper.
    pub(super) number: String,
    pub(super) size_bytes: u64,
    /// The logical sector size: 512 or 4096.
    pub(super) sector_bytes: u64,
}

/// How this host has joined a LUN.
#[derive(Clone, Copy)]
struct Joined {
    key: u64,
    has_reservations: bool,
}

fn no_path(wwid: &str) -> DriverError {
    DriverError::Unreachable(format!("no working path leads to LUN `{wwid}`"))
}

/// The LUNs of one pool. Calls may block while the storage is away, unless they say otherwise.
pub(super) struct San {
    this: Weak<Self>,
    /// Distinguishes the names of this pool's maps.
    group: String,
    host: HostId,
    settings: SharedLun,
    membership: Arc<dyn Membership>,
    transport: Transport,
    /// Its lock serializes all changes to maps and registrations. By WWID, like the next two.
    checks: Mutex<BTreeMap<String, Check>>,
    /// The devices of the maps, for calls that must not wait for a check.
    devices: Mutex<BTreeMap<String, PathBuf>>,
    /// The LUNs that this host may write to.
    joined: Mutex<BTreeMap<String, Joined>>,
    /// Whether the maps have been told to fail their requests.
    is_dropping: AtomicBool,
    is_maintained: Mutex<bool>,
    health: Mutex<Health>,
    array_free_bytes: Mutex<Option<u64>>,
}

impl San {
    /// Does not contact the storage.
    pub(super) fn new(
        pool: PoolId,
        host: HostId,
        settings: SharedLun,
        membership: Arc<dyn Membership>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            group: format!("datastore {pool}"),
            host,
            transport: Transport::new(host, &settings, Some(membership.clone())),
            settings,
            membership,
            checks: Mutex::default(),
            devices: Mutex::default(),
            joined: Mutex::default(),
            is_dropping: AtomicBool::new(false),
            is_maintained: Mutex::default(),
            health: Mutex::default(),
            array_free_bytes: Mutex::default(),
        })
    }

    fn map_name(&self, wwid: &str) -> String {
        multipath::map_name(&self.group, wwid)
    }

    fn settings(&self) -> SharedLun {
        let current = self.membership.settings();
        current.unwrap_or_else(|| self.settings.clone())
    }

    /// Logs in, and gives a device to each LUN of the current settings that this host sees. Writes
    /// and registers nothing. Cheap when nothing has changed: call it at every probe.
    ///
    /// Fails within 30 s if no portal responds (`Unreachable`) or the secret is wrong (`Denied`).
    /// A missing LUN is an error of [`Self::lun`] only. Fails with `Fenced` between
    /// [`Self::drop_requests`] and the end of [`Self::leave`].
    pub(super) fn connect(&self) -> Result<()> {
        self.connect_to(&[])
    }

    /// Like [`Self::connect`], and also for these LUNs, which the settings need not have yet.
    pub(super) fn connect_to(&self, wwids: &[String]) -> Result<()> {
        let mut all = self.settings().luns;
        all.extend_from_slice(wwids);
        maps::connect(self, &all)
    }

    /// A LUN's device, or why it has none. Reads only sysfs, and so does not block.
    pub(super) fn lun(&self, wwid: &str) -> Result<Lun> {
        maps::lun(self, wwid)
    }

    /// Lets the devices follow LUNs that have grown. That also happens by itself within 15 s; call
    /// this when the metadata names extents beyond the end of a device.
    pub(super) fn rescan(&self) -> Result<()> {
        maps::rescan(self)
    }

    /// What a LUN holds, by direct reads from one of its paths, which do not wait for lost storage.
    /// `Contents::Lvm` has the group's name and tags.
    pub(super) fn contents(&self, wwid: &str) -> Result<Contents> {
        self.lun(wwid)?;
        for path in self.transport.paths_of(wwid) {
            match contents::examine(&path.device) {
                Ok(contents) => return Ok(contents),
                Err(error) => tracing::warn!(wwid, %error, "could not read a LUN through a path"),
            }
        }
        Err(no_path(wwid))
    }

    /// Whether a LUN supports persistent reservations. Works before [`Self::join`].
    pub(super) fn has_reservations(&self, wwid: &str) -> Result<bool> {
        Ok(fencing::keys(self, wwid)?.is_some())
    }

    /// Registers this host on every path of these LUNs, reserves them, and keeps both so from now
    /// on. Pass only LUNs that are this cluster's, or may be erased: a reservation stops the writes
    /// of all other systems. Does nothing for LUNs that this daemon has joined already.
    ///
    /// Fails with `Fenced` unless the host is admitted, and with `Unusable` if a system other than
    /// a datastore is registered. Only the group's tag says which cluster has the LUNs. With
    /// `take_over`, every call preempts all keys but this host's.
    pub(super) fn join(&self, wwids: &[String], take_over: bool) -> Result<()> {
        fencing::join(self, wwids, take_over)
    }

    /// Joins LUNs that are not in a datastore yet, through all paths. Also fails with `Unusable` if
    /// the paths do not share their reservations.
    pub(super) fn join_new(&self, wwids: &[String]) -> Result<()> {
        self.transport.connect_all()?;
        self.join(wwids, false)?;
        let Some(problem) = self.separate_reservations(wwids) else {
            return Ok(());
        };
        fencing::release(self, &|wwid| wwids.iter().any(|it| it == wwid))?;
        Err(DriverError::Unusable(problem))
    }

    /// Names one of these joined LUNs whose paths do not share their reservations.
    fn separate_reservations(&self, wwids: &[String]) -> Option<String> {
        let wwid = (wwids.iter()).find(|it| fencing::separation_mark(self, it).exists())?;
        Some(format!(
            "the paths of LUN `{wwid}` keep separate reservations, so a host cannot be fenced \
             while a path is down"
        ))
    }

    /// Whether [`Self::join`] has succeeded for this LUN since the last [`Self::leave`]. Does not
    /// block.
    pub(super) fn has_joined(&self, wwid: &str) -> bool {
        locked(&self.joined).contains_key(wwid)
    }

    /// Why hosts cannot be fenced, as a sentence for the pool's status. `None` if all joined LUNs
    /// have working reservations, so it means nothing before [`Self::join`]. Does not block.
    pub(super) fn fencing_problem(&self) -> Option<String> {
        let joined = locked(&self.joined);
        let (wwid, _) = joined.iter().find(|it| !it.1.has_reservations)?;
        Some(format!(
            "LUN `{wwid}` has no persistent reservations, so VMs cannot fail over"
        ))
    }

    /// The keys that are registered with a LUN. Empty if it has no reservations.
    pub(super) fn keys(&self, wwid: &str) -> Result<BTreeSet<u64>> {
        Ok(fencing::keys(self, wwid)?.unwrap_or_default())
    }

    /// Preempts a key on these joined LUNs. On success, the target refuses its writes.
    /// Can be repeated. Fails with `Unsupported` if a LUN has no reservations.
    pub(super) fn fence(&self, key: u64, wwids: &[String]) -> Result<()> {
        fencing::fence(self, key, wwids)
    }

    /// Removes the reservation and the keys of all hosts from the joined LUNs, so that another
    /// cluster or system can use them. Call it after the last write to a pool that is deleted.
    pub(super) fn release(&self) -> Result<()> {
        fencing::release(self, &|_| true)
    }

    /// Fails all queued and future requests, which lets killed processes end. Needs no answer from
    /// the storage. Only [`Self::leave`] ends it.
    pub(super) fn drop_requests(&self) -> Result<()> {
        maps::drop_requests(self)
    }

    /// Calls [`Self::drop_requests`] and removes the LUNs' devices. Fails while one is open or has
    /// a device stacked on it. On success, this host has no queued write.
    pub(super) fn leave(&self) -> Result<()> {
        maps::leave(self)
    }

    /// Removes the LUNs' devices, and logs out unless another pool uses the target. Fails while a
    /// device is open. Keys stay registered, unless [`Self::release`] has removed them.
    pub(super) fn disconnect(&self) -> Result<()> {
        maps::disconnect(self)
    }

    /// This host's paths, for `PoolDriver::paths`. Does not block.
    pub(super) fn paths(&self) -> HostPaths {
        let failed = locked(&self.health).failed.clone();
        HostPaths {
            host: self.host,
            paths: self.transport.describe(&self.settings().luns, &failed),
            unprotected_luns: Vec::new(),
        }
    }

    /// The space that a thin array has left for the LUNs, if it reports that. Does not block.
    pub(super) fn array_free_bytes(&self) -> Option<u64> {
        *locked(&self.array_free_bytes)
    }

    /// What the background checks cannot repair, for the pool's status. Does not block.
    pub(super) fn warning(&self) -> Option<String> {
        let warning = locked(&self.health).warning.clone();
        warning.or_else(|| self.separate_reservations(&self.settings().luns))
    }
}
