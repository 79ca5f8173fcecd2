//! Gives each LUN a multipath map, and maintains the maps in the background.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use hostd_sys::text;

use super::commands::Commands;
use super::fencing::Rules;
use super::space::SpaceReader;
use super::{Lun, San};
use crate::driver::multipath::{Checker, LunPath, Map};
use crate::driver::shared_lun::cluster::Standing;
use crate::driver::{DriverError, Result, disks, file_name};
use crate::locked;

/// How often sysfs is compared with the last check. That contacts no target and starts no program.
const INTERVAL: Duration = Duration::from_secs(1);
/// How often each path is asked for the LUN's size.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Between checks of a map that cannot use one of its connected paths.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The kernel can fail a path without a trace in sysfs.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// What the last checks have found.
#[derive(Default)]
pub(super) struct Health {
    /// The sysfs directories of the connected paths that maps cannot use.
    pub(super) failed: Vec<PathBuf>,
    pub(super) warning: Option<String>,
}

/// A LUN's map and its last check.
pub(super) struct Check {
    pub(super) map: Map,
    /// Whether an earlier daemon has created the map, which may then have queued writes.
    pub(super) is_adopted: bool,
    checker: Checker,
    inputs: Option<(Vec<LunPath>, Standing)>,
    time: Instant,
    problem: Option<String>,
}

impl Check {
    /// For a map that has a new table.
    pub(super) fn restart(&mut self, checker: Checker) {
        (self.checker, self.inputs, self.problem) = (checker, None, None);
    }

    fn is_due(&self, paths: &[LunPath], standing: Standing) -> bool {
        let Some((known, known_standing)) = &self.inputs else {
            return true;
        };
        let age = self.time.elapsed();
        // A failed attempt changes the path's error counter, which must not cause the next one.
        let has_changed = match self.problem.is_some() || !self.checker.failed.is_empty() {
            true => known.len() != paths.len() || age > RETRY_INTERVAL,
            false => known.as_slice() != paths || age > CHECK_INTERVAL,
        };
        has_changed || *known_standing != standing
    }

    fn run(&mut self, san: &San, wwid: &str) -> Result<()> {
        let mut result = Ok(());
        for _ in 0..2 {
            let (paths, standing) = (san.transport.paths_of(wwid), san.membership.standing());
            let rules = Rules::new(san, wwid, &self.map, self.is_adopted);
            result = self.checker.check(&self.map, &paths, &rules);
            let error = result.as_ref().err().map(ToString::to_string);
            let problem = error.or(rules.problem.take());
            if problem.is_some() && problem != self.problem {
                tracing::warn!(wwid, problem, "could not use all paths of a shared LUN");
            }
            let is_complete = !rules.has_failed_path.get();
            self.problem = problem;
            (self.inputs, self.time) = (Some((paths, standing)), Instant::now());
            if is_complete {
                break;
            }
        }
        result
    }
}

pub(super) fn connect(san: &San, wwids: &[String]) -> Result<()> {
    if san.is_dropping.load(Ordering::SeqCst) {
        return Err(DriverError::Fenced);
    }
    start_maintenance(san)?;
    // Existing maps need their checks even if no portal responds now.
    add_maps(san, wwids, &BTreeMap::new())?;
    san.transport.connect()?;
    let missing = unmapped(san, wwids);
    if missing.is_empty() {
        return Ok(());
    }
    add_maps(san, &missing, &san.transport.find(&missing)?)
}

fn unmapped(san: &San, wwids: &[String]) -> Vec<String> {
    let devices = locked(&san.devices);
    let missing = wwids.iter().filter(|it| !devices.contains_key(*it));
    missing.cloned().collect()
}

/// Adopts the maps that exist, and creates the others if `found` has paths for them.
fn add_maps(san: &San, wwids: &[String], found: &BTreeMap<String, Vec<LunPath>>) -> Result<()> {
    for wwid in unmapped(san, wwids) {
        let mut checks = locked(&san.checks);
        if san.is_dropping.load(Ordering::SeqCst) {
            return Err(DriverError::Fenced);
        }
        if checks.contains_key(&wwid) {
            continue;
        }
        let name = san.map_name(&wwid);
        let (map, checker, is_adopted) = match (Map::find(&name), found.get(&wwid)) {
            (Some(map), _) => (map, Checker::default(), true),
            (None, Some(paths)) => {
                let paths: Vec<_> = paths.iter().filter_map(LunPath::probe).collect();
                if paths.is_empty() {
                    return Err(super::no_path(&wwid));
                }
                (Map::load(&name, &paths)?, Checker::with(&paths), false)
            }
            (None, None) => continue,
        };
        let device = map.device.display();
        tracing::info!(wwid, %device, is_adopted, "mapped a shared LUN");
        locked(&san.devices).insert(wwid.clone(), map.device.clone());
        let check = Check {
            map,
            is_adopted,
            checker,
            inputs: None,
            time: Instant::now(),
            problem: None,
        };
        checks.insert(wwid, check);
    }
    Ok(())
}

pub(super) fn lun(san: &San, wwid: &str) -> Result<Lun> {
    let device = locked(&san.devices).get(wwid).cloned();
    let unseen = || DriverError::Unusable(format!("this host does not see LUN `{wwid}`"));
    let device = device.ok_or_else(unseen)?;
    let block = Path::new("/sys/block").join(file_name(&device));
    let read = |file: &str| text(block.join(file)).parse::<u64>().unwrap_or(0);
    let (size_bytes, sector_bytes) = (
        read("size").saturating_mul(512),
        read("queue/logical_block_size"),
    );
    if !disks::is_supported_sector(sector_bytes) {
        let cause = disks::UNSUPPORTED_SECTOR;
        return Err(DriverError::Unusable(format!("LUN `{wwid}`: {cause}")));
    }
    Ok(Lun {
        wwid: wwid.to_owned(),
        number: text(block.join("dev")),
        device,
        size_bytes,
        sector_bytes,
    })
}

/// Lets the kernel follow a SCSI LUN's size. An idle path also reports a restart of the target only
/// in reply to a command. NVMe controllers announce both.
fn poll(path: &LunPath) {
    if !path.is_nvme
        && let Ok(sectors) = Commands::open(path).and_then(|it| it.scsi_sectors())
        && sectors != path.sectors
    {
        path.probe();
    }
}

pub(super) fn rescan(san: &San) -> Result<()> {
    san.transport.rescan_namespaces();
    for (wwid, check) in locked(&san.checks).iter_mut() {
        san.transport.paths_of(wwid).iter().for_each(poll);
        if check.is_due(&san.transport.paths_of(wwid), san.membership.standing()) {
            check.run(san, wwid)?;
        }
    }
    Ok(())
}

fn start_maintenance(san: &San) -> Result<()> {
    let mut is_maintained = locked(&san.is_maintained);
    if !*is_maintained {
        let this = san.this.clone();
        let thread = std::thread::Builder::new().name("san-paths".to_owned());
        thread.spawn(move || maintain_until_dropped(&this))?;
        *is_maintained = true;
    }
    Ok(())
}

fn maintain_until_dropped(this: &Weak<San>) {
    let (mut polled, mut space) = (Instant::now(), SpaceReader::default());
    while let Some(san) = this.upgrade() {
        let polls = polled.elapsed() > POLL_INTERVAL;
        if !san.is_dropping.load(Ordering::SeqCst) {
            maintain(&san, polls);
        }
        if polls {
            let free = space.free_bytes(&san);
            *locked(&san.array_free_bytes) = free;
            polled = Instant::now();
        }
        drop(san);
        std::thread::sleep(INTERVAL);
    }
}

fn maintain(san: &San, polls: bool) {
    let wwids: Vec<_> = locked(&san.devices).keys().cloned().collect();
    let (mut health, mut fewest_paths) = (Health::default(), usize::MAX);
    let luns = match wwids.is_empty() {
        true => BTreeMap::new(),
        false => san.transport.luns(),
    };
    for wwid in &wwids {
        let paths = luns.get(wwid).map(Vec::as_slice).unwrap_or_default();
        fewest_paths = fewest_paths.min(paths.len());
        san.transport.prepare(paths);
        if polls {
            paths.iter().for_each(poll);
        }
        let mut checks = locked(&san.checks);
        let Some(check) = checks.get_mut(wwid) else {
            continue;
        };
        if check.is_due(paths, san.membership.standing()) {
            // The check logs its error, and keeps it for the warning.
            let _ = check.run(san, wwid);
        }
        health.failed.extend_from_slice(&check.checker.failed);
        let lost = paths.is_empty().then(|| super::no_path(wwid).to_string());
        health.warning = health.warning.or(lost).or(check.problem.clone());
    }
    *locked(&san.health) = health;
    if !wwids.is_empty()
        && let Err(error) = san.transport.maintain(polls.then_some(fewest_paths))
    {
        tracing::warn!(%error, "could not maintain the sessions of a shared LUN");
    }
}

/// Takes no lock, because a check may be waiting for the storage. A check that was about to
/// reinstate a path can undo this, but the map then cannot be removed and the caller repeats it.
pub(super) fn drop_requests(san: &San) -> Result<()> {
    san.is_dropping.store(true, Ordering::SeqCst);
    Map::all(&san.group).iter().try_for_each(Map::fail_requests)
}

pub(super) fn leave(san: &San) -> Result<()> {
    drop_requests(san)?;
    remove_maps(san)
}

pub(super) fn disconnect(san: &San) -> Result<()> {
    remove_maps(san)?;
    san.transport.disconnect()
}

fn remove_maps(san: &San) -> Result<()> {
    let mut checks = locked(&san.checks);
    for map in Map::all(&san.group) {
        map.remove()?;
        checks.retain(|_, check| check.map.name != map.name);
        locked(&san.devices).retain(|_, device| *device != map.device);
        locked(&san.joined).retain(|wwid, _| san.map_name(wwid) != map.name);
    }
    checks.clear();
    locked(&san.devices).clear();
    locked(&san.joined).clear();
    san.is_dropping.store(false, Ordering::SeqCst);
    Ok(())
}
