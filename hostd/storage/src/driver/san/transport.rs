//! The three ways to reach LUNs, behind one set of calls.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::ids::HostId;
use api::pools::{Iscsi, PoolPath, SharedLun};
use hostd_state::records::pools::LunBinding;

use super::nvme::Subsystem;
use super::{Membership, adapters};
use crate::driver::iscsi::Target;
use crate::driver::multipath::{self, LunPath};
use crate::driver::shared_lun::cluster::Standing;
use crate::driver::{Object, Ownership, Result};
use crate::locked;

/// The kernel creates devices in the background after a login or a scan.
const DEVICE_WAIT: Duration = Duration::from_secs(3);

pub(super) enum Transport {
    Iscsi(Arc<Target>),
    Nvme(Arc<Subsystem>),
    /// Fibre Channel or SAS, with the target ports that this host has seen.
    Adapters(Mutex<BTreeSet<String>>),
}

/// What an iSCSI target needs to know of a datastore, or of a scan. It has no LUN as a volume.
struct IscsiOwner(Option<Arc<dyn Membership>>);

impl Ownership for IscsiOwner {
    fn owns(&self, _object: Object) -> bool {
        false
    }

    fn luns(&self) -> Vec<(LunBinding, bool)> {
        Vec::new()
    }

    fn has_lease(&self) -> bool {
        let standing = self.0.as_ref().map(|it| it.standing());
        matches!(standing, Some(Standing::Admitted(_)))
    }

    fn iscsi_settings(&self) -> Option<Iscsi> {
        self.0.as_ref()?.settings()?.iscsi
    }
}

impl Transport {
    /// Without a membership, the transport serves a scan.
    pub(super) fn new(
        host: HostId,
        settings: &SharedLun,
        membership: Option<Arc<dyn Membership>>,
    ) -> Self {
        match (settings.iscsi.clone(), settings.nvme_tcp.clone()) {
            (Some(iscsi), _) => {
                let owner = Arc::new(IscsiOwner(membership));
                Self::Iscsi(Target::for_datastore(host, iscsi, owner))
            }
            (None, Some(nvme)) => Self::Nvme(Subsystem::new(host, nvme, membership)),
            (None, None) => Self::Adapters(Mutex::default()),
        }
    }

    /// Returns once a portal works. Logins to the others continue in the background.
    pub(super) fn connect(&self) -> Result<()> {
        match self {
            Self::Iscsi(target) => target.open_sessions(),
            Self::Nvme(subsystem) => subsystem.connect(),
            Self::Adapters(_) => multipath::load_modules(),
        }
    }

    /// Also waits for the other portals, and looks for new LUNs.
    pub(super) fn connect_all(&self) -> Result<()> {
        self.connect()?;
        match self {
            Self::Iscsi(target) => target.finish_logins(),
            Self::Nvme(subsystem) => subsystem.finish_logins(),
            Self::Adapters(_) => {}
        }
        self.scan()?;
        self.wait_for(|luns| !luns.is_empty());
        Ok(())
    }

    fn scan(&self) -> Result<()> {
        match self {
            Self::Iscsi(target) => return target.find_luns(),
            Self::Nvme(subsystem) => subsystem.rescan(),
            Self::Adapters(_) => adapters::scan(),
        }
        Ok(())
    }

    fn wait_for(&self, is_ready: impl Fn(&BTreeMap<String, Vec<LunPath>>) -> bool) {
        let started = Instant::now();
        while !is_ready(&self.luns()) && started.elapsed() < DEVICE_WAIT {
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// [`Self::luns`], after a scan if one of `wwids` is missing. Their paths are prepared.
    pub(super) fn find(&self, wwids: &[String]) -> Result<BTreeMap<String, Vec<LunPath>>> {
        let has_all =
            |luns: &BTreeMap<String, Vec<LunPath>>| wwids.iter().all(|it| luns.contains_key(it));
        if !has_all(&self.luns()) {
            self.scan()?;
            self.wait_for(has_all);
        }
        for wwid in wwids {
            self.prepare(&self.paths_of(wwid));
        }
        Ok(self.luns())
    }

    /// The connected paths by WWID. Reads only sysfs.
    pub(super) fn luns(&self) -> BTreeMap<String, Vec<LunPath>> {
        let disks = match self {
            Self::Iscsi(target) => target.connected_disks(),
            Self::Nvme(subsystem) => subsystem.namespaces(),
            Self::Adapters(_) => adapters::disks(),
        };
        multipath::by_wwid(disks.into_iter())
    }

    pub(super) fn paths_of(&self, wwid: &str) -> Vec<LunPath> {
        self.luns().remove(wwid).unwrap_or_default()
    }

    /// Sets up the paths of a pool's LUN for use in a map. Cheap to repeat.
    pub(super) fn prepare(&self, paths: &[LunPath]) {
        if !matches!(self, Self::Nvme(_)) {
            paths.iter().for_each(adapters::prepare);
        }
    }

    /// Keeps the timeouts of iSCSI sessions, and scans those that may lack a LUN.
    pub(super) fn maintain(&self, fewest_paths: Option<usize>) -> Result<()> {
        match self {
            Self::Iscsi(target) => target.maintain_sessions(fewest_paths),
            Self::Nvme(_) | Self::Adapters(_) => Ok(()),
        }
    }

    /// Reads the sizes of NVMe namespaces again.
    pub(super) fn rescan_namespaces(&self) {
        if let Self::Nvme(subsystem) = self {
            subsystem.rescan();
        }
    }

    /// `failed` are the sysfs directories of the connected paths that maps cannot use.
    pub(super) fn describe(&self, wwids: &[String], failed: &[PathBuf]) -> Vec<PoolPath> {
        match self {
            Self::Iscsi(target) => target.session_paths(failed),
            Self::Nvme(subsystem) => subsystem.describe(!failed.is_empty()),
            Self::Adapters(seen) => adapters::describe(wwids, failed, &mut locked(seen)),
        }
    }

    /// Logs out, unless another pool or scan uses the target.
    pub(super) fn disconnect(&self) -> Result<()> {
        match self {
            Self::Iscsi(target) => target.close_sessions(),
            Self::Nvme(subsystem) => subsystem.disconnect(),
            Self::Adapters(_) => Ok(()),
        }
    }
}
