//! iSCSI pools: open-iscsi logs in to a target, and each volume is one of its LUNs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use api::ids::{HostId, VolumeId};
use api::pools::{Iscsi, Lun, PoolStatus};
use hostd_state::pools::luns::LunBinding;
use hostd_sys::engines;
use hostd_sys::service::Service;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::process::Pid;

use self::units::{Locks, Session, Unit};
use super::program::{self, QUICK, allow, write_private};
use super::reservations::Reservations;
use super::{
    Access, DriverError, Fill, MIB, Object, Ownership, PoolDriver, Result, disks, entries, length,
    resolve,
};
use crate::error::at;
use crate::file::open_locked;
use crate::locked;

mod credentials;
mod guard;
mod offer;
mod units;

/// The exit status of `iscsiadm` when there is no such record or session.
const NOT_FOUND: i32 = 21;

pub(super) struct Target {
    host: HostId,
    settings: Iscsi,
    owner: Arc<dyn Ownership>,
    /// Whether a LUN supports persistent reservations, by WWID.
    reservations: Mutex<BTreeMap<String, bool>>,
    /// The kernel's error counter of each LUN at the last check, by WWID.
    errors: Mutex<BTreeMap<String, String>>,
    /// Keeps a renewal from restoring the reservation of a LUN that is being released.
    releasing: Mutex<()>,
    is_guarded: Mutex<bool>,
    /// Whether a logout has been requested and may still take effect. Read-locked while a volume
    /// is being attached.
    logging_out: RwLock<bool>,
}

const PID_FILE: &str = "/run/iscsid.pid";

fn daemon_pid() -> Option<Pid> {
    let daemon = Service {
        name: "iscsid".to_owned(),
        pid_file: PID_FILE.into(),
        marker: "iscsid\0".to_owned(),
        grace: Duration::ZERO,
    };
    daemon.pid()
}

fn initiator_name(host: HostId) -> String {
    format!("iqn.2025-01.org.limiquantix:{host}")
}

fn start_daemon(host: HostId) -> Result<()> {
    static STARTING: Mutex<()> = Mutex::new(());
    let _starting = locked(&STARTING);
    if daemon_pid().is_some() {
        return Ok(());
    }
    engines::load_modules(&["iscsi_tcp", "sd_mod"])?;
    let directory = engines::root()?.join("etc/iscsi");
    write_private(
        &directory.join("initiatorname.iscsi"),
        &format!("InitiatorName={}\n", initiator_name(host)),
    )?;
    write_private(&directory.join("iscsid.conf"), "node.startup = manual\n")?;
    program::run("iscsid", &["--pid", PID_FILE], QUICK).map(drop)
}

impl Target {
    pub(super) fn new(host: HostId, settings: Iscsi, owner: Arc<dyn Ownership>) -> Self {
        Self {
            host,
            settings,
            owner,
            reservations: Mutex::default(),
            errors: Mutex::default(),
            releasing: Mutex::default(),
            is_guarded: Mutex::default(),
            logging_out: RwLock::default(),
        }
    }

    fn node(&self, line: &str) -> Result<String> {
        let arguments: Vec<_> = ["-m", "node", "-T", &self.settings.target]
            .into_iter()
            .chain(line.split(' '))
            .collect();
        program::run("iscsiadm", &arguments, QUICK)
    }

    fn session(&self) -> Option<Session> {
        Session::of(&self.settings.target)
    }

    fn start_guard(&self) -> Result<()> {
        let mut is_guarded = locked(&self.is_guarded);
        if !*is_guarded {
            guard::spawn(self.settings.target.clone(), &self.owner)?;
            *is_guarded = true;
        }
        Ok(())
    }

    fn unreachable(&self) -> DriverError {
        DriverError::Unreachable(format!(
            "the iSCSI portal {} is not responding",
            self.settings.portal
        ))
    }

    fn live_session(&self) -> Result<Session> {
        self.session()
            .filter(Session::is_logged_in)
            .ok_or_else(|| self.unreachable())
    }

    /// The file in which open-iscsi keeps the settings of the login.
    fn record_path(&self) -> Result<PathBuf> {
        let nodes = engines::root()?.join("var/lib/iscsi/nodes");
        let records = nodes.join(&self.settings.target);
        let path = entries(records.clone()).next().unwrap_or(records);
        Ok(entries(path.clone()).next().unwrap_or(path))
    }

    fn log_in(&self) -> Result<()> {
        let settings = self.current_settings();
        let address = resolve(&settings.portal, 3260)?;
        allow(NOT_FOUND, self.node("-o delete"))?;
        self.node(&format!("-p {address} -o new"))?;
        // `iscsiadm` accepts a secret only on its command line, so the record is edited directly.
        let path = self.record_path()?;
        let mut record = fs::read_to_string(&path).map_err(at("read", &path))?;
        record +=
            "node.session.initial_login_retry_max = 1\nnode.conn[0].timeo.login_timeout = 10\n";
        // During an outage, requests wait for the target instead of failing.
        record += "node.session.timeo.replacement_timeout = -1\n";
        record += &credentials::record_lines(&settings);
        write_private(&path, &record)?;
        let result = self.node("--login").map(drop);
        result.map_err(|error| self.login_error(error, address, settings.mutual_user.is_some()))
    }

    fn login_error(&self, error: DriverError, address: SocketAddr, is_mutual: bool) -> DriverError {
        let Iscsi { portal, target, .. } = &self.settings;
        let DriverError::Program { status, .. } = error else {
            return error;
        };
        let rejected =
            "the iSCSI target rejected the CHAP credentials or this host's initiator name";
        let unknown = || {
            DriverError::Unusable(format!(
                "portal {portal} has no target `{target}` that accepts this host"
            ))
        };
        match status {
            24 if is_mutual => {
                DriverError::Denied(format!("{rejected}, or it has no account for mutual CHAP"))
            }
            24 => DriverError::Denied(rejected.to_owned()),
            19 if is_mutual => match offer::is_offered(address, &initiator_name(self.host), target)
            {
                Ok(true) => DriverError::Denied(
                    "the iSCSI target failed to authenticate itself by mutual CHAP".to_owned(),
                ),
                Ok(false) => unknown(),
                Err(_) => self.unreachable(),
            },
            19 => unknown(),
            4 | 5 | 8 | 11 => self.unreachable(),
            _ => error,
        }
    }

    fn binding(&self, volume: VolumeId) -> Result<LunBinding> {
        let mut bindings = self.owner.luns().into_iter().map(|it| it.0);
        bindings
            .find(|it| it.volume == volume)
            .ok_or(DriverError::NotOwner(Object::Volume(volume)))
    }

    fn unit(&self, binding: &LunBinding) -> Result<Unit> {
        let session = self.live_session()?;
        let matches = |unit: &Unit| unit.wwid == binding.wwid;
        let known = session.units().filter(matches);
        if let Some(unit) = known.filter_map(Unit::rescan).find(matches) {
            return Ok(unit);
        }
        session.refresh()?;
        // Nothing is scanned if the session has just been lost.
        self.live_session()?.units().find(matches).ok_or_else(|| {
            DriverError::Unusable(format!(
                "the target does not offer LUN `{}` to this host",
                binding.wwid
            ))
        })
    }

    fn device(&self, binding: &LunBinding) -> Result<PathBuf> {
        Ok(self.unit(binding)?.device)
    }

    /// Maintains the LUNs that this host writes to.
    fn renew_registrations(&self) -> Result<()> {
        let session = self.live_session()?;
        let _releasing = locked(&self.releasing);
        let (bindings, locks) = (self.owner.luns(), Locks::read()?);
        for unit in session.units().filter(|it| locks.has_writer(&it.device)) {
            if let Some((binding, _)) = bindings.iter().find(|it| it.0.wwid == unit.wwid)
                && let Err(error) = self.renew(&unit, binding)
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
        let owns = || self.owner.owns(Object::Volume(binding.volume));
        if !binding.reservations || !owns() {
            return Ok(());
        }
        let errors = unit.error_count()?;
        if locked(&self.errors).get(&unit.wwid) == Some(&errors) {
            return Ok(());
        }
        let reservations = Reservations::new(&unit.device, self.host);
        let is_reserved = reservations.is_reserved()?;
        // A host that is missing from a reserved LUN has been fenced.
        if !is_reserved || reservations.is_listed()? {
            // Fails if a foreign system has registered meanwhile.
            reservations.other_hosts()?;
            if !owns() {
                return Ok(());
            }
            reservations.register()?;
        }
        if !is_reserved {
            reservations.preempt(&BTreeSet::new())?;
            if !reservations.is_reserved()? {
                let cause = "the target did not keep the reservation".to_owned();
                return Err(DriverError::Unusable(cause));
            }
            tracing::warn!(
                lun = unit.number,
                "restored a reservation that the target had lost"
            );
        }
        locked(&self.errors).insert(unit.wwid.clone(), errors);
        Ok(())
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
        self.start_guard()?;
        start_daemon(self.host)?;
        self.end_outdated_session()?;
        if self.session().is_none() {
            self.log_in()?;
        }
        self.renew_registrations()
    }

    fn disconnect(&self) -> Result<()> {
        if self.session().is_some() {
            allow(NOT_FOUND, self.node("--logout"))?;
        }
        allow(NOT_FOUND, self.node("-o delete"))
    }

    fn status(&self) -> Result<PoolStatus> {
        let (bindings, mut status) = (self.owner.luns(), PoolStatus::default());
        self.live_session()?.refresh()?;
        for unit in self.live_session()?.units() {
            let (number, volume) = (
                unit.number,
                bindings
                    .iter()
                    .find(|it| it.0.wwid == unit.wwid)
                    .map(|it| it.0.volume),
            );
            let Ok(lun) = self.describe(unit, volume) else {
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
        warnings.extend(self.live_session()?.skipped());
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
        Ok(length(&File::open(self.device(&self.binding(volume)?)?)?)?)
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
            let _releasing = locked(&self.releasing);
            Reservations::new(&self.device(&binding)?, self.host).clear()?;
            drop(device);
        }
        Ok(())
    }

    fn attach(&self, volume: VolumeId, access: Access) -> Result<File> {
        let logging_out = self
            .logging_out
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        if *logging_out {
            return Err(self.unreachable());
        }
        let (binding, object) = (self.binding(volume)?, Object::Volume(volume));
        let unit = self.unit(&binding)?;
        unit.retry_without_limit()?;
        let path = unit.device;
        let device = open_locked(&path, access == Access::ReadOnly)?;
        let check_owner = || match access == Access::Exclusive && !self.owner.owns(object) {
            true => Err(DriverError::NotOwner(object)),
            false => Ok(()),
        };
        if binding.reservations && access != Access::ReadOnly {
            let reservations = Reservations::new(&path, self.host);
            let others = reservations.other_hosts()?;
            // Checked after reading the keys, so that a stalled host does not fence its successor.
            check_owner()?;
            reservations.register()?;
            if access == Access::Exclusive {
                reservations.preempt(&others)?;
            }
        }
        check_owner().map(|()| device)
    }
}
