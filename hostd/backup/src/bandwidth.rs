//! Limits on the rate at which chunks are written to a target and read from it.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::Progress;
use crate::workers::locked;

/// Shared by all operations that it limits. Nothing is limited by default.
#[derive(Debug, Default)]
pub struct Bandwidth {
    /// For backups and prunes.
    pub upload: Throttle,
    /// For restores, verifications and prunes.
    pub download: Throttle,
}

/// Spaces requests. Each request then runs at the speed of the network.
#[derive(Debug, Default)]
pub struct Throttle(Mutex<Schedule>);

#[derive(Debug, Default)]
struct Schedule {
    /// 0 means no limit.
    bytes_per_second: u64,
    /// When the last waiting request may start.
    booked_until: Option<Instant>,
}

impl Throttle {
    /// Also applies to running operations. 0 removes the limit.
    pub fn set(&self, bytes_per_second: u64) {
        locked(&self.0).bytes_per_second = bytes_per_second;
    }

    /// Waits until `bytes` may be transferred, or until the operation is cancelled.
    pub(crate) fn wait(&self, bytes: u64, progress: &Progress) {
        let (mut schedule, now) = (locked(&self.0), Instant::now());
        if schedule.bytes_per_second == 0 || progress.is_cancelled() {
            return;
        }
        let cost = Duration::from_secs_f64(bytes as f64 / schedule.bytes_per_second as f64);
        let start = schedule.booked_until.map_or(now, |it| it.max(now)) + cost;
        schedule.booked_until = Some(start);
        drop(schedule);
        progress.sleep(start - now);
    }
}
