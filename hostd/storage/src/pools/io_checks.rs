//! Finds the VMs whose I/O still works while their pool's probe fails.
//!
//! A probe needs more than an open disk does: a login, a mount or the pool's metadata. Each check
//! of a device reads other blocks, because one read reaches only one OSD or LUN. A read that hangs
//! prevents all further checks.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::mem::take;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use api::ids::{PoolId, VmId, VolumeId};
use api::vms::VmPhase;
use hostd_state::{State, VmRecord};
use rustix::fs::OFlags;

use super::HostVolumes;
use crate::driver::{Object, file_name, length};
use crate::file::lost_locks::{any_open_file, read_uncached};
use crate::locked;

/// A target has failed when no check has passed for this time.
const FAILED_AFTER: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_secs(4);
const READS_PER_CHECK: u32 = 4;
const BLOCK: usize = 4096;
const WRITES_POLL: Duration = Duration::from_millis(100);

/// The checks of one pool.
pub(super) type IoChecks = BTreeMap<Target, Check>;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Device(PathBuf),
    /// The files of these volumes that a process has open.
    Files(u32, Vec<VolumeId>),
    /// Fails while other hosts wait for a shared-LUN pool's metadata, which only a fence can take.
    Metadata,
}

/// Repeats the check of one target, with one thread at a time.
pub(super) struct Check {
    /// When a check last passed, or when the first one started.
    passed: Instant,
    due: Instant,
    was_polled: bool,
    running: Option<JoinHandle<bool>>,
}

/// Direct I/O needs an aligned buffer.
#[repr(align(4096))]
struct Block([u8; BLOCK]);

impl HostVolumes {
    /// The VMs whose I/O works although this host has reported their pool as unavailable. Does not
    /// block: regular calls keep the checks running.
    pub fn vms_with_io(&self, id: PoolId, pid: &dyn Fn(VmId) -> Option<u32>) -> Vec<VmId> {
        let (host, now) = (self.place.host, Instant::now());
        let block = locked(&self.blocks).get(&id).cloned();
        let mut checks = locked(&self.io_checks);
        let checks = checks.entry(id).or_default();
        checks.retain(|_, check| check.begin_round());
        let stuck = self.places.query(|state| Some(state.stuck_on(host, id)));
        let mut vms = stuck.unwrap_or_default();
        if vms.is_empty() {
            return vms;
        }
        let mapped = block.map(|it| it.driver.independent_devices());
        vms.retain(|vm| {
            let pid = pid(*vm);
            let targets = self
                .places
                .query(|it| targets_of(it, it.vm(*vm)?, id, mapped.as_deref(), pid));
            let mut works = targets.is_some();
            for target in targets.into_iter().flatten() {
                let places = self.places.clone();
                let check = checks.entry(target.clone()).or_insert(Check::new(now));
                works &= check.poll(now, move || match target {
                    Target::Device(device) => check_device(&device).is_ok(),
                    Target::Files(pid, volumes) => can_read_files(pid, &volumes),
                    Target::Metadata => {
                        places.query(|state| {
                            let store = state.pool(id)?.datastore.as_ref()?;
                            Some(store.is_blocked_by(state, host))
                        }) != Some(true)
                    }
                });
            }
            works
        });
        vms
    }
}

/// What a VM needs of a pool. `None` if it has nothing open there, or is still starting.
fn targets_of(
    state: &State,
    vm: &VmRecord,
    pool: PoolId,
    mapped: Option<&[(Object, PathBuf)]>,
    pid: Option<u32>,
) -> Option<Vec<Target>> {
    let volumes = vm.disks.iter().filter_map(|it| state.volume(it.volume));
    let volumes = volumes.filter(|it| it.pool == Some(pool));
    let volumes = volumes.map(|it| state.stored_id(it.id));
    let mut targets = if let Some(mapped) = mapped {
        let mut objects = Vec::from_iter(volumes.map(Object::Volume));
        objects.push(Object::VmState(vm.id, vm.migrations.state_epoch));
        let own = mapped.iter().filter(|it| objects.contains(&it.0));
        own.map(|it| Target::Device(it.1.clone())).collect()
    } else {
        vec![Target::Files(pid?, volumes.collect())]
    };
    if !targets.is_empty() && state.pool(pool)?.datastore.is_some() {
        targets.push(Target::Metadata);
    }
    (vm.phase != VmPhase::Starting && !targets.is_empty()).then_some(targets)
}

/// Reads under the process's own locks. Closing an NFS file also waits for its cached writes.
fn can_read_files(pid: u32, volumes: &[VolumeId]) -> bool {
    // A failed probe may have detached the mount, which removes the pool's ID from the paths.
    let names = Vec::from_iter(volumes.iter().map(|it| format!("/volumes/{it}.")));
    let is_layer = |path: &Path| names.iter().any(|it| path.to_string_lossy().contains(it));
    let mut found = false;
    let failed = any_open_file(pid, is_layer, |file| {
        found = true;
        Ok(read_uncached(file).is_err())
    });
    found && matches!(failed, Ok(false))
}

impl Check {
    fn new(now: Instant) -> Self {
        Self {
            passed: now,
            due: now,
            was_polled: false,
            running: None,
        }
    }

    /// Returns whether to keep this check. A skipped one has an outdated result, unless it hangs.
    fn begin_round(&mut self) -> bool {
        take(&mut self.was_polled) || self.running.as_ref().is_some_and(|it| !it.is_finished())
    }

    /// Starts `check` if it is due, and returns whether the target works.
    fn poll(&mut self, now: Instant, check: impl FnOnce() -> bool + Send + 'static) -> bool {
        self.was_polled = true;
        let finished = self.running.take_if(|it| it.is_finished());
        if finished.is_some_and(|it| it.join().unwrap_or(false)) {
            self.passed = now;
        }
        if self.running.is_none() && now >= self.due {
            self.due = now + CHECK_INTERVAL;
            self.running = thread::Builder::new()
                .name("pool".to_owned())
                .spawn(check)
                .ok();
        }
        now - self.passed < FAILED_AFTER
    }
}

/// Blocks until the device has served some reads, and has made progress with any pending writes.
fn check_device(device: &Path) -> io::Result<()> {
    let direct = OFlags::DIRECT.bits().cast_signed();
    read_samples(
        &File::options()
            .read(true)
            .custom_flags(direct)
            .open(device)?,
    )?;
    let sysfs = Path::new("/sys/block").join(file_name(device));
    let completed = completed_writes(&sysfs)?;
    while writes_are_stuck(&sysfs, completed)? {
        thread::sleep(WRITES_POLL);
    }
    Ok(())
}

fn read_samples(device: &File) -> io::Result<()> {
    let blocks = (length(device)? / BLOCK as u64).max(1);
    let (random, mut block) = (RandomState::new(), Block([0; BLOCK]));
    (0..READS_PER_CHECK).try_for_each(|number| {
        let offset = random.hash_one(number) % blocks * BLOCK as u64;
        device.read_exact_at(&mut block.0, offset)
    })
}

/// Whether writes are in flight, and none has finished since the count was `completed`.
fn writes_are_stuck(sysfs: &Path, completed: u64) -> io::Result<bool> {
    Ok(counter(&sysfs.join("inflight"), 1)? > 0 && completed_writes(sysfs)? == completed)
}

/// Includes discards, as `inflight` does. See Linux's `Documentation/block/stat.rst`.
fn completed_writes(sysfs: &Path) -> io::Result<u64> {
    let stat = sysfs.join("stat");
    Ok(counter(&stat, 4)? + counter(&stat, 11)?)
}

fn counter(file: &Path, index: usize) -> io::Result<u64> {
    let text = fs::read_to_string(file)?;
    let field = text.split_whitespace().nth(index).unwrap_or_default();
    field.parse().map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_fails_a_minute_after_its_last_passed_check() {
        let start = Instant::now();
        let mut check = Check::new(start);
        let rounds = [
            (0, true),
            (50, true),
            (100, false),
            (155, false),
            (160, true),
            (165, true),
        ];
        let works = rounds.map(|(seconds, passes)| {
            while check.running.as_ref().is_some_and(|it| !it.is_finished()) {
                thread::yield_now();
            }
            check.poll(start + Duration::from_secs(seconds), move || passes)
        });
        assert_eq!(works, [true, true, true, true, false, true]);
    }

    #[test]
    fn a_hung_check_is_not_replaced_by_one_that_would_pass() {
        let start = Instant::now();
        let mut check = Check::new(start);
        let (release, blocked) = std::sync::mpsc::channel::<()>();
        assert!(check.poll(start, move || blocked.recv().is_err()));
        let thread = |it: &Check| it.running.as_ref().unwrap().thread().id();
        let hung = thread(&check);
        assert!(!check.poll(start + FAILED_AFTER, || true));
        assert_eq!(thread(&check), hung);
        assert_eq!([check.begin_round(), check.begin_round()], [true; 2]);
        drop(release);
        assert!(check.running.take().unwrap().join().unwrap());
        assert!(!check.begin_round());
    }

    #[test]
    fn only_pending_writes_without_progress_are_stuck() {
        let sysfs = tempfile::tempdir().unwrap();
        let cases = [(0, 5, 2), (3, 6, 2), (3, 5, 3), (3, 5, 2)];
        let stuck = cases.map(|(pending, writes, discards)| {
            let stat = format!("  9 9 9 9 {writes} 9 9 9 9 9 9 {discards} 9 9 9 9 9\n");
            fs::write(sysfs.path().join("stat"), stat).unwrap();
            fs::write(sysfs.path().join("inflight"), format!("  9  {pending}\n")).unwrap();
            writes_are_stuck(sysfs.path(), 7).unwrap()
        });
        assert_eq!(stuck, [false, false, false, true]);
    }

    #[test]
    fn each_open_layer_must_be_readable_through_the_process() {
        let pool = tempfile::tempdir().unwrap();
        fs::create_dir(pool.path().join("volumes")).unwrap();
        let [own, other] = [(); 2].map(|()| VolumeId::mint());
        let path = |id: VolumeId, layer: &str| pool.path().join(format!("volumes/{id}.{layer}"));
        let works = || can_read_files(std::process::id(), &[own]);
        fs::write(path(own, "raw"), [1; 512]).unwrap();
        assert!(!works());
        let _base = File::open(path(own, "raw")).unwrap();
        // A write-only descriptor fails reads, like one that has lost its lock.
        let _other = File::create(path(other, "raw")).unwrap();
        assert!(works());
        let _overlay = File::create(path(own, "1.qcow2")).unwrap();
        assert!(!works());
    }

    #[test]
    fn samples_stay_within_the_device() {
        let device = tempfile::tempfile().unwrap();
        assert!(read_samples(&device).is_err());
        device.set_len(2 * BLOCK as u64 + 512).unwrap();
        assert!((0..100).all(|_| read_samples(&device).is_ok()));
    }
}
