//! Finds the VMs whose I/O still works while their pool's probe fails.
//!
//! A Ceph probe needs a login, which a mapped disk does not. Each check reads other parts of the
//! disk, because one read reaches only one OSD. A read that hangs prevents all further checks.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::mem::take;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use api::ids::{PoolId, VmId};
use api::vms::VmPhase;
use hostd_state::{State, VmRecord};
use rustix::fs::OFlags;

use super::HostVolumes;
use crate::driver::{Object, file_name, length};
use crate::locked;

/// A device has failed when no check has passed for this time.
const FAILED_AFTER: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_secs(4);
const READS_PER_CHECK: u32 = 4;
const BLOCK: usize = 4096;
const WRITES_POLL: Duration = Duration::from_millis(100);

/// The checks of one pool, by device.
pub(super) type IoChecks = BTreeMap<PathBuf, DeviceCheck>;

/// Repeats the check of one device, with one thread at a time.
pub(super) struct DeviceCheck {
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
    /// See [`super::Pools::vms_with_io`].
    pub(super) fn check_io(&self, id: PoolId) -> Option<Vec<VmId>> {
        let pool = locked(&self.blocks).get(&id)?.clone();
        let mut checks = locked(&pool.io_checks);
        checks.retain(|_, check| check.begin_round());
        let mut vms = self
            .places
            .query(|state| Some(state.stuck_on(self.place.host, id)))?;
        if vms.is_empty() {
            return None;
        }
        let (mapped, now) = (pool.driver.independent_devices(), Instant::now());
        vms.retain(|vm| {
            let devices = self
                .places
                .query(|it| devices_of(it, it.vm(*vm)?, id, &mapped));
            let mut works = devices.is_some();
            for device in devices.into_iter().flatten() {
                let check = checks
                    .entry(device.clone())
                    .or_insert(DeviceCheck::new(now));
                works &= check.poll(now, move || check_device(&device).is_ok());
            }
            works
        });
        Some(vms)
    }
}

/// A VM's devices in a pool. `None` if it has none, or still needs the pool to start.
fn devices_of(
    state: &State,
    vm: &VmRecord,
    pool: PoolId,
    mapped: &[(Object, PathBuf)],
) -> Option<Vec<PathBuf>> {
    let find = |object| Some(mapped.iter().find(|it| it.0 == object)?.1.clone());
    let mut devices = Vec::from_iter(find(Object::VmState(vm.id, vm.migrations.state_epoch)));
    for disk in &vm.disks {
        if state.volume(disk.volume)?.pool == Some(pool) {
            devices.extend(find(Object::Volume(state.stored_id(disk.volume))));
        }
    }
    (vm.phase != VmPhase::Starting && !devices.is_empty()).then_some(devices)
}

impl DeviceCheck {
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

    /// Starts `check` if it is due, and returns whether the device works.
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
        let mut check = DeviceCheck::new(start);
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
        let mut check = DeviceCheck::new(start);
        let (release, blocked) = std::sync::mpsc::channel::<()>();
        assert!(check.poll(start, move || blocked.recv().is_err()));
        let thread = |it: &DeviceCheck| it.running.as_ref().unwrap().thread().id();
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
    fn samples_stay_within_the_device() {
        let device = tempfile::tempfile().unwrap();
        assert!(read_samples(&device).is_err());
        device.set_len(2 * BLOCK as u64 + 512).unwrap();
        assert!((0..100).all(|_| read_samples(&device).is_ok()));
    }
}
