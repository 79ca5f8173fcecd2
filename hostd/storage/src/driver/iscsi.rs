//! iSCSI pools: open-iscsi logs in to a target, and each volume is one of its LUNs.
//!
//! With one portal, a volume is the LUN's SCSI disk. With several, it is a multipath map.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};

use api::ids::{HostId, VolumeId};
use api::pools::{HostPaths, Iscsi, Lun, PoolStatus};
use hostd_state::records::encryption::KeyLabel;
use hostd_state::records::pools::LunBinding;
use rustix::fs::{FallocateFlags, fallocate};

use self::maps::Findings;
use self::names::Names;
use self::portals::Portals;
use self::units::{Locks, Session, Unit};
use super::multipath::{Checker, Map};
use super::program::{self, QUICK};
use super::reservations::Reservations;
use super::{Access, DriverError, Fill, MIB, Object, Ownership, PoolDriver, Result, disks, length};
use crate::file::open_locked;
use crate::locked;

mod credentials;
mod daemon;
mod datastore;
mod discard;
mod discovery;
mod guard;
mod maps;
mod names;
mod offer;
mod portals;
mod units;

/// The exit status of `iscsiadm` when there is no such record or session.
const NOT_FOUND: i32 = 21;

pub(super) struct Target {
    /// For the threads that log in and check paths.
    this: Weak<Self>,
    host: HostId,
    settings: Iscsi,
    names: Arc<Names>,
    owner: Arc<dyn Ownership>,
    /// Whether only the sessions are used, by a shared-LUN pool or a scan.
    is_datastore: bool,
    /// Whether a LUN supports persistent reservations, by WWID.
    reservations: Mutex<BTreeMap<String, bool>>,
    /// The kernel's error counter of each LUN at the last check, by WWID.
    errors: Mutex<BTreeMap<String, String>>,
    /// Keeps a renewal from restoring the reservation of a LUN that is being released.
    releasing: Mutex<()>,
    is_guarded: Mutex<bool>,
    /// The portal whose logout has been requested and may still take effect. Read-locked while a
    /// volume is being attached.
    logging_out: RwLock<Option<SocketAddr>>,
    portals: Mutex<Portals>,
    /// By the name of the map.
    checkers: Mutex<BTreeMap<String, Arc<Mutex<Checker>>>>,
    findings: Mutex<Findings>,
}

fn initiator_name(host: HostId) -> String {
    format!("iqn.2025-01.org.limiquantix:{host}")
}

/// Runs `iscsiadm` on the node records of a target name.
fn node(target: &str, line: &str) -> Result<String> {
    let arguments = ["-m", "node", "-T", target]
        .into_iter()
        .chain(line.split(' '));
    program::run("iscsiadm", &Vec::from_iter(arguments), QUICK)
}

impl Target {
    pub(super) fn new(host: HostId, settings: Iscsi, owner: Arc<dyn Ownership>) -> Arc<Self> {
        Self::with(host, settings, owner, false)
    }

    pub(super) fn for_datastore(
        host: HostId,
        settings: Iscsi,
        owner: Arc<dyn Ownership>,
    ) -> Arc<Self> {
        Self::with(host, settings, owner, true)
    }

    fn with(
        host: HostId,
        settings: Iscsi,
        owner: Arc<dyn Ownership>,
        is_datastore: bool,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            host,
            names: Arc::new(Names::new(&settings)),
            settings,
            owner,
            is_datastore,
            reservations: Mutex::default(),
            errors: Mutex::default(),
            releasing: Mutex::default(),
            is_guarded: Mutex::default(),
            logging_out: RwLock::default(),
            portals: Mutex::default(),
            checkers: Mutex::default(),
            findings: Mutex::default(),
        })
    }

    fn sessions(&self) -> Vec<Session> {
        self.names.sessions(&*self.owner)
    }

    fn start_guard(&self) -> Result<()> {
        let mut is_guarded = locked(&self.is_guarded);
        if !*is_guarded {
            guard::spawn(
                self.settings.target.clone(),
                self.names.clone(),
                &self.owner,
            )?;
            maps::spawn(self.this.clone())?;
            *is_guarded = true;
        }
        Ok(())
    }

    /// At least one.
    fn live_sessions(&self) -> Result<Vec<Session>> {
        let mut sessions = self.sessions();
        sessions.retain(Session::is_logged_in);
        match sessions.is_empty() {
            true => Err(self.unreachable()),
            false => Ok(sessions),
        }
    }

    /// The LUNs of all working sessions, once for each path.
    fn live_units(&self) -> Result<Vec<Unit>> {
        let sessions = self.live_sessions()?;
        Ok(sessions.iter().flat_map(Session::units).collect())
    }

    fn refresh(&self) -> Result<()> {
        let sessions = self.live_sessions()?;
        // A session can be lost while another one is being read.
        let mut live = sessions.iter().filter(|it| it.is_logged_in());
        Ok(live.try_for_each(Session::refresh)?)
    }

    fn binding(&self, volume: VolumeId) -> Result<LunBinding> {
        let mut bindings = self.owner.luns().into_iter().map(|it| it.0);
        bindings
            .find(|it| it.volume == volume)
            .ok_or(DriverError::NotOwner(Object::Volume(volume)))
    }

    fn unit(&self, binding: &LunBinding) -> Result<Unit> {
        let matches = |unit: &Unit| unit.wwid == binding.wwid;
        let known = self.live_units()?.into_iter().filter(matches);
        if let Some(unit) = known.filter_map(Unit::rescan).find(matches) {
            return Ok(unit);
        }
        self.refresh()?;
        // Nothing is scanned if the session has just been lost.
        if let Some(unit) = self.live_units()?.into_iter().find(matches) {
            return Ok(unit);
        }
        let wwid = &binding.wwid;
        // A target may offer a LUN on only some of its portals.
        let sessions = self.established_sessions();
        Err(match sessions.iter().all(Session::is_logged_in) {
            true => DriverError::Unusable(format!(
                "the target does not offer LUN `{wwid}` to this host"
            )),
            false => DriverError::Unreachable(format!("no working path leads to LUN `{wwid}`")),
        })
    }

    fn device(&self, binding: &LunBinding) -> Result<PathBuf> {
        Ok(self.unit(binding)?.device)
    }

    /// Maintains the LUNs that this host writes to without a map.
    fn renew_registrations(&self) -> Result<()> {
        let units = self.live_units()?;
        let _releasing = locked(&self.releasing);
        let (bindings, locks) = (self.owner.luns(), Locks::read()?);
        for unit in units.iter().filter(|it| locks.has_writer(&it.device)) {
            if let Some((binding, _)) = bindings.iter().find(|it| it.0.wwid == unit.wwid)
                && let Err(error) = self.renew(unit, binding)
            {
                tracing::warn!(lun = unit.number, %error, "could not renew a registration");
            }
        }
        Ok(())
    }

    /// Some targets, such as tgt, do not recognize a registration after a reconnect. The guest then
    /// pauses on a reservation conflict until this host has registered again. A target without
    /// APTPL also forgets the reservation when it restarts.
    fn renew(&self, unit: &Unit, binding: &LunBinding) -> Result<()> {
        // The VM may have been started by an earlier version.
        unit.retry_without_limit()?;
        if !binding.reservations || !self.owner.owns(Object::Volume(binding.volume)) {
            return Ok(());
        }
        let errors = unit.error_count()?;
        if locked(&self.errors).get(&unit.wwid) == Some(&errors) {
            return Ok(());
        }
        if self.register_again(&unit.device, binding)? {
            locked(&self.errors).insert(unit.wwid.clone(), errors);
        }
        Ok(())
    }

    /// Registers a path of a LUN that is in use, and restores a lost reservation. Returns false if
    /// this host has been fenced, or cannot confirm that it owns the volume.
    fn register_again(&self, device: &Path, binding: &LunBinding) -> Result<bool> {
        let owns = || self.owner.owns(Object::Volume(binding.volume));
        if !owns() {
            return Ok(false);
        }
        let reservations = Reservations::new(device, self.host);
        let is_reserved = reservations.is_reserved()?;
        // A host that is missing from a reserved LUN has been fenced.
        if is_reserved && !reservations.is_listed()? {
            return Ok(false);
        }
        // Fails if a foreign system has registered meanwhile.
        reservations.other_hosts()?;
        if !owns() {
            return Ok(false);
        }
        reservations.register()?;
        if !is_reserved {
            reservations.preempt(&BTreeSet::new())?;
            if !reservations.is_reserved()? {
                let cause = "the target did not keep the reservation".to_owned();
                return Err(DriverError::Unusable(cause));
            }
            tracing::warn!(
                lun = binding.wwid,
                "restored a reservation that the target had lost"
            );
        }
        Ok(true)
    }

    fn check_owner(&self, binding: &LunBinding, access: Access) -> Result<()> {
        let object = Object::Volume(binding.volume);
        match access == Access::Exclusive && !self.owner.owns(object) {
            true => Err(DriverError::NotOwner(object)),
            false => Ok(()),
        }
    }

    /// Opens and locks the LUN's only path.
    fn attach_disk(&self, binding: &LunBinding, access: Access) -> Result<File> {
        let unit = self.unit(binding)?;
        unit.retry_without_limit()?;
        let device = open_locked(&unit.device, access == Access::ReadOnly)?;
        // The target may have had several portals before.
        self.set_timeouts()?;
        if binding.reservations && access != Access::ReadOnly {
            let reservations = Reservations::new(&unit.device, self.host);
            let others = reservations.other_hosts()?;
            // Checked after reading the keys, so that a stalled host does not fence its successor.
            self.check_owner(binding, access)?;
            reservations.register()?;
            if access == Access::Exclusive {
                reservations.preempt(&others)?;
            }
        }
        Ok(device)
    }

    fn describe(&self, unit: Unit, volume: Option<VolumeId>) -> Result<Lun> {
        let known = locked(&self.reservations).get(&unit.wwid).copied();
        let reservations = known.map_or_else(
            || Reservations::new(&unit.device, self.host).are_supported(),
            Ok,
        )?;
        locked(&self.reservations).insert(unit.wwid.clone(), reservations);
        let device = File::open(&unit.device)?;
        Ok(Lun {
            number: unit.number,
            wwid: unit.wwid,
            size_bytes: length(&device)?,
            blank: volume.is_none() && disks::is_blank(&device)?,
            reservations,
            volume,
        })
    }
}

impl PoolDriver for Target {
    fn connect(&self, _founded: bool) -> Result<()> {
        self.set_connected(true);
        self.start_guard()?;
        daemon::start(self.host)?;
        self.end_outdated_sessions()?;
        self.log_in()?;
        if self.discover() {
            self.end_outdated_sessions()?;
            self.log_in()?;
        }
        if self.is_multipath() {
            self.set_timeouts()?;
        }
        self.renew_registrations()
    }

    fn disconnect(&self) -> Result<()> {
        self.wait_for_logins();
        for map in Map::all(&self.settings.target) {
            let checker = self.checker(&map.name);
            let _checker = locked(&checker);
            Map::find(&map.name).map_or(Ok(()), |it| it.remove())?;
        }
        self.set_connected(false);
        self.log_out()
    }

    fn paths(&self) -> Option<HostPaths> {
        let mut report = HostPaths {
            host: self.host,
            paths: Vec::new(),
            unprotected_luns: Vec::new(),
        };
        if self.is_multipath() {
            let findings = locked(&self.findings).clone();
            report.paths = self.describe_paths(&findings.failed);
            report.unprotected_luns = findings.unprotected;
        }
        Some(report)
    }

    fn independent_devices(&self) -> Vec<(Object, PathBuf)> {
        let maps = Map::all(&self.settings.target);
        let units = Vec::from_iter(self.sessions().iter().flat_map(Session::units));
        let device = |(binding, _): (LunBinding, bool)| {
            let name = self.map_name(&binding);
            let device = match maps.iter().find(|it| it.name == name) {
                Some(map) => &map.device,
                None => &units.iter().find(|it| it.wwid == binding.wwid)?.device,
            };
            Some((Object::Volume(binding.volume), device.clone()))
        };
        self.owner.luns().into_iter().filter_map(device).collect()
    }

    fn status(&self) -> Result<PoolStatus> {
        let (bindings, mut status) = (self.owner.luns(), PoolStatus::default());
        self.refresh()?;
        let mut luns = BTreeMap::<_, Vec<_>>::new();
        for unit in self.live_units()? {
            luns.entry(unit.wwid.clone()).or_default().push(unit);
        }
        for (wwid, units) in luns {
            let number = units.first().map_or(0, |it| it.number);
            let binding = bindings.iter().find(|it| it.0.wwid == wwid);
            let volume = binding.map(|it| it.0.volume);
            let mut units = units.into_iter();
            let Some(lun) = units.find_map(|it| self.describe(it, volume).ok()) else {
                status.warning = Some(format!("LUN {number} cannot be read"));
                continue;
            };
            if volume.is_some() && !lun.reservations {
                status.warning = Some(format!(
                    "LUN {number} has no persistent reservations, so its VM cannot fail over"
                ));
            }
            status.total_bytes = status.total_bytes.saturating_add(lun.size_bytes);
            if !lun.blank {
                status.used_bytes = status.used_bytes.saturating_add(lun.size_bytes);
            }
            status.luns.push(lun);
        }
        let mut warnings = Vec::from_iter(status.warning.take());
        // A LUN that one path can use is not skipped.
        let skipped = self.live_sessions()?.into_iter().map(|it| it.skipped());
        warnings.extend(skipped.min_by_key(Vec::len).unwrap_or_default());
        status.warning = (!warnings.is_empty()).then(|| warnings.join("; "));
        status.luns.sort_by_key(|lun| lun.number);
        Ok(status)
    }

    /// A LUN that the target hides for a while is not lost, so this follows the replicated state.
    fn list(&self) -> Result<Vec<Object>> {
        Ok(self
            .owner
            .luns()
            .iter()
            .filter(|it| it.1)
            .map(|it| Object::Volume(it.0.volume))
            .collect())
    }

    fn create(&self, volume: VolumeId, size_bytes: u64, fill: Option<Fill<'_>>) -> Result<()> {
        self.grow(volume, size_bytes)?;
        let binding = self.binding(volume)?;
        if binding.imported {
            return self.unit(&binding)?.check_import();
        }
        let device = self.attach(volume, Access::Exclusive)?;
        let (end, step) = (length(&device)?, 1024 * MIB);
        for offset in (0..end).step_by(step as usize) {
            let zero = |mode| {
                fallocate(
                    &device,
                    mode | FallocateFlags::KEEP_SIZE,
                    offset,
                    step.min(end - offset),
                )
            };
            zero(FallocateFlags::PUNCH_HOLE)
                .or_else(|_| zero(FallocateFlags::ZERO_RANGE))
                .map_err(std::io::Error::from)?;
        }
        fill.map_or(Ok(()), |fill| fill(&device))?;
        Ok(device.sync_all()?)
    }

    fn size(&self, volume: VolumeId) -> Result<u64> {
        let binding = self.binding(volume)?;
        let (mut device, name) = (self.device(&binding)?, self.map_name(&binding));
        let checker = self.checker(&name);
        let mut checker = locked(&checker);
        // One path has just read the LUN's size. The check makes the others and the map follow.
        if let Some(map) = Map::find(&name)
            && Locks::read()?.is_locked(&map.device)
        {
            self.check_map(&mut checker, &map, &binding)?;
            device = map.device;
        }
        Ok(length(&File::open(device)?)?)
    }

    fn grow(&self, volume: VolumeId, size_bytes: u64) -> Result<()> {
        match self.size(volume)? {
            size if size < size_bytes => Err(DriverError::Unusable(format!(
                "the LUN has {}, but the volume needs {}",
                api::units::Bytes(size),
                api::units::Bytes(size_bytes)
            ))),
            _ => Ok(()),
        }
    }

    fn delete(&self, object: Object) -> Result<()> {
        let Object::Volume(volume) = object else {
            return Ok(());
        };
        let binding = self.binding(volume)?;
        let device = match self.attach(volume, Access::Exclusive) {
            // The LUN is gone, or belongs to another system now.
            Err(DriverError::Unusable(_)) => return Ok(()),
            device => device?,
        };
        if !binding.imported {
            // The reservation stays, to protect the LUN's next volume from fenced hosts.
            disks::wipe(&device)?;
        } else if binding.reservations {
            let checker = self.checker(&self.map_name(&binding));
            let (_releasing, _checker) = (locked(&self.releasing), locked(&checker));
            Reservations::new(&self.device(&binding)?, self.host).clear()?;
            drop(device);
        }
        Ok(())
    }

    /// A volume fills its LUN, so the exported key file holds its label instead.
    fn key_label(&self, _: VolumeId) -> Result<Option<KeyLabel>> {
        Ok(None)
    }

    fn set_key_label(&self, _: VolumeId, _: &KeyLabel) -> Result<()> {
        Ok(())
    }

    fn attach(&self, volume: VolumeId, access: Access) -> Result<File> {
        let logging_out = self
            .logging_out
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        if logging_out.is_some() {
            return Err(self.unreachable());
        }
        let binding = self.binding(volume)?;
        let name = self.map_name(&binding);
        let checker = self.checker(&name);
        let mut checker = locked(&checker);
        let device = match self.is_multipath() || Map::find(&name).is_some() {
            true => self.attach_map(&mut checker, &binding, access)?,
            false => self.attach_disk(&binding, access)?,
        };
        self.check_owner(&binding, access).map(|()| device)
    }
}
