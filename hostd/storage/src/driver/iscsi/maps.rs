//! Attaches LUNs through multipath maps, and maintains the maps.
//!
//! Users lock the map's device. A LUN that has a map is never attached through a single path, and
//! attaching a map tests the locks of the paths, so the two kinds of users exclude each other.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use hostd_state::records::pools::LunBinding;

use super::units::{Locks, Session};
use super::{Target, guard};
use crate::driver::multipath::{self, Checker, Gate, LunPath, Map};
use crate::driver::reservations::Reservations;
use crate::driver::{Access, Claim, DriverError, Object, Result};
use crate::file::open_locked;
use crate::locked;

/// How often sysfs is compared with the last check. That contacts no target and starts no program.
const INTERVAL: Duration = Duration::from_secs(1);
/// How often every path is read, and every map is checked.
const FULL_INTERVAL: Duration = Duration::from_secs(15);

/// What the checks have found.
#[derive(Default, Clone)]
pub(super) struct Findings {
    /// The sysfs directories of the connected paths that maps cannot use.
    pub(super) failed: Vec<PathBuf>,
    /// The LUNs that are in use through a single path, although the host has several.
    pub(super) unprotected: Vec<u32>,
}

/// What a check depends on: the connected paths, the claim, and whether this host owns the volume.
type Inputs = (Vec<LunPath>, Claim, bool);

/// The fencing rules for one map.
struct Rules<'a> {
    target: &'a Target,
    binding: &'a LunBinding,
    is_read_only: bool,
    has_writer: bool,
}

impl Gate for Rules<'_> {
    fn is_open(&self) -> bool {
        self.is_read_only || self.target.owner.claim(&self.binding.wwid) == Claim::Valid
    }

    fn admit(&self, path: &LunPath) -> Option<(LunPath, bool)> {
        let path = path.probe()?;
        if self.is_read_only || !self.binding.reservations {
            return Some((path, true));
        }
        // Without a writer, the reservation may have been released on purpose.
        let is_registered = self.has_writer
            && (self.target.register_again(&path.device, self.binding))
                .inspect_err(|error| tracing::warn!(%error, "could not register a path"))
                .unwrap_or(false);
        Some((path.confirm()?, is_registered))
    }
}

/// Maintains a target's sessions and maps until it is dropped.
pub(super) fn spawn(target: Weak<Target>) -> io::Result<()> {
    let thread = std::thread::Builder::new().name("iscsi-paths".to_owned());
    let maintain = move || {
        let (mut checked, mut last_full) = (BTreeMap::new(), Instant::now());
        while let Some(target) = target.upgrade() {
            let is_full = last_full.elapsed() > FULL_INTERVAL;
            if is_full {
                checked.clear();
                last_full = Instant::now();
            }
            if let Err(error) = target.maintain(&mut checked, is_full) {
                tracing::warn!(%error, "could not check the paths of an iSCSI target");
            }
            drop(target);
            std::thread::sleep(INTERVAL);
        }
    };
    thread.spawn(maintain).map(drop)
}

impl Target {
    pub(super) fn map_name(&self, binding: &LunBinding) -> String {
        multipath::map_name(&self.settings.target, &binding.wwid)
    }

    /// Its lock serializes everything that concerns the map with this name.
    pub(super) fn checker(&self, name: &str) -> Arc<Mutex<Checker>> {
        let mut checkers = locked(&self.checkers);
        checkers.entry(name.to_owned()).or_default().clone()
    }

    fn connected_paths(&self) -> BTreeMap<String, Vec<LunPath>> {
        let live = self.live_sessions().unwrap_or_default();
        multipath::by_wwid(live.iter().flat_map(Session::disks))
    }

    fn paths_of(&self, binding: &LunBinding) -> Vec<LunPath> {
        let mut luns = self.connected_paths();
        luns.remove(&binding.wwid).unwrap_or_default()
    }

    /// Lets a lost session fail its requests, so that maps can repeat them on another path. The
    /// requests of a user without a map must wait instead. Returns the LUNs of such users.
    pub(super) fn set_timeouts(&self) -> io::Result<BTreeSet<u32>> {
        let (is_multipath, locks) = (self.is_multipath(), Locks::read()?);
        let mut direct = BTreeSet::new();
        for session in self.sessions() {
            let used = session.units().filter(|it| locks.is_locked(&it.device));
            let used: Vec<_> = used.map(|it| it.number).collect();
            guard::set_fail_fast(&session, is_multipath && used.is_empty())?;
            direct.extend(used);
        }
        Ok(direct)
    }

    fn maintain(&self, checked: &mut BTreeMap<String, Inputs>, is_full: bool) -> Result<()> {
        let maps = Map::all(&self.settings.target);
        let mut findings = Findings::default();
        if maps.is_empty() && !self.is_multipath() {
            *locked(&self.findings) = findings;
            return Ok(());
        }
        let direct = self.set_timeouts()?;
        if self.established_sessions().len() > 1 {
            findings.unprotected.extend(direct);
        }
        let (bindings, mut luns) = (self.owner.luns(), self.connected_paths());
        let mut fewest_paths = usize::MAX;
        for map in maps {
            let checker = self.checker(&map.name);
            // The LUN is being attached. Its map is not idle, and gets a new table.
            let Ok(mut checker) = checker.try_lock() else {
                continue;
            };
            if !Locks::read()?.is_locked(&map.device) && map.remove().is_ok() {
                checked.remove(&map.name);
                continue;
            }
            let mut bindings = bindings.iter().map(|it| &it.0);
            let Some(binding) = bindings.find(|it| self.map_name(it) == map.name) else {
                continue;
            };
            let paths = luns.remove(&binding.wwid).unwrap_or_default();
            fewest_paths = fewest_paths.min(paths.len());
            if is_full {
                // An idle path reports a restart of the target only in reply to a request.
                for path in &paths {
                    path.responds();
                }
            }
            let owns = self.owner.owns(Object::Volume(binding.volume));
            let inputs = (paths, self.owner.claim(&binding.wwid), owns);
            if checked.get(&map.name) != Some(&inputs) {
                checked.remove(&map.name);
                match self.check_map(&mut checker, &map, binding) {
                    Ok(()) => drop(checked.insert(map.name.clone(), inputs)),
                    Err(error) => tracing::warn!(map = map.name, %error, "could not check a map"),
                }
            }
            findings.failed.extend_from_slice(&checker.failed);
        }
        *locked(&self.findings) = findings;
        let live = self.live_sessions().unwrap_or_default();
        if is_full && fewest_paths < live.len() {
            live.iter().try_for_each(Session::scan)?;
        }
        Ok(())
    }

    /// The caller holds the lock of `checker`.
    pub(super) fn check_map(
        &self,
        checker: &mut Checker,
        map: &Map,
        binding: &LunBinding,
    ) -> Result<()> {
        let locks = Locks::read()?;
        let has_writer = locks.has_writer(&map.device);
        let rules = Rules {
            target: self,
            binding,
            is_read_only: !has_writer && locks.is_locked(&map.device),
            has_writer,
        };
        checker.check(map, &self.paths_of(binding), &rules)?;
        // No path will be reinstated. The guard acts only while a session is lost.
        let is_lost = !rules.is_read_only && self.owner.claim(&binding.wwid) == Claim::Lost;
        if is_lost && checker.is_queueing {
            map.stop_queueing()?;
        }
        Ok(())
    }

    /// Opens and locks the LUN's map, with every path that works. The caller holds the lock of
    /// `checker`.
    pub(super) fn attach_map(
        &self,
        checker: &mut Checker,
        binding: &LunBinding,
        access: Access,
    ) -> Result<File> {
        let (name, read_only) = (self.map_name(binding), access == Access::ReadOnly);
        // An earlier writer's lock lasts until its queued writes are gone. No path may be
        // registered or reinstated before that.
        let existing = Map::find(&name).map(|it| open_locked(&it.device, read_only));
        let existing = existing.transpose()?;
        let locks = Locks::read()?;
        for unit in self.sessions().iter().flat_map(Session::units) {
            if unit.wwid == binding.wwid && locks.is_locked(&unit.device) {
                drop(open_locked(&unit.device, read_only)?);
            }
        }
        self.set_timeouts()?;
        let mut paths = self.probed_paths(binding);
        if paths.len() < self.live_sessions()?.len() {
            self.refresh()?;
            paths = self.probed_paths(binding);
        }
        if paths.is_empty() {
            // Names the cause if the target no longer offers the LUN.
            self.unit(binding)?;
        } else if binding.reservations && !read_only {
            paths = self.register_all(&paths, binding, access)?;
        }
        if paths.is_empty() {
            let cause = format!("LUN `{}` does not respond on any path", binding.wwid);
            return Err(DriverError::Unreachable(cause));
        }
        self.check_owner(binding, access)?;
        let map = Map::load(&name, &paths)?;
        *checker = Checker::with(&paths);
        Ok(existing.map_or_else(|| open_locked(&map.device, read_only), Ok)?)
    }

    fn probed_paths(&self, binding: &LunBinding) -> Vec<LunPath> {
        let paths = self.paths_of(binding);
        paths.iter().filter_map(LunPath::probe).collect()
    }

    /// Registers every path with the host's key, and returns those that have worked. Preempting a
    /// key removes the registrations of all paths of its host.
    fn register_all(
        &self,
        paths: &[LunPath],
        binding: &LunBinding,
        access: Access,
    ) -> Result<Vec<LunPath>> {
        let (mut registered, mut failure) = (Vec::new(), None);
        let read = |path: &LunPath| -> Result<_> {
            let reservations = Reservations::new(&path.device, self.host);
            let others = reservations.other_hosts()?;
            // Checked after reading the keys, so that a stalled host does not fence its successor.
            self.check_owner(binding, access)?;
            Ok((reservations, others))
        };
        for path in paths {
            match read(path).and_then(|it| it.0.register()) {
                Ok(()) => registered.push(path),
                Err(error @ (DriverError::Unusable(_) | DriverError::NotOwner(_))) => {
                    return Err(error);
                }
                Err(error) => {
                    tracing::warn!(%error, "could not register a path");
                    failure = Some(error);
                }
            }
        }
        if registered.is_empty() {
            return Err(failure.unwrap_or_else(|| self.unreachable()));
        }
        if access == Access::Exclusive {
            let preempt = |path: &LunPath| read(path).and_then(|(it, others)| it.preempt(&others));
            multipath::on_every_path(paths, &LunPath::responds, &preempt)?;
        }
        Ok(registered
            .into_iter()
            .filter_map(LunPath::confirm)
            .collect())
    }
}
