//! Asks a block pool which parts of a volume hold data, which the device itself cannot say.

use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{fmt, io};

use api::ids::VolumeId;

use crate::driver::PoolDriver;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Called while a scan runs. An error ends the wait.
pub type Check<'a> = &'a mut dyn FnMut() -> io::Result<()>;

/// A scan of one volume, which has not begun yet. It holds no lock, so it delays nothing else.
pub struct AllocationScan {
    pub(crate) driver: Arc<dyn PoolDriver>,
    pub(crate) volume: VolumeId,
    /// Whether the volume's record is still the same. A move would delete what is being scanned.
    pub(crate) is_unchanged: Box<dyn Fn() -> bool + Send + Sync>,
}

impl fmt::Debug for AllocationScan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AllocationScan({})", self.volume)
    }
}

impl AllocationScan {
    /// Returns the result of [`PoolDriver::allocated`], or `None` if the whole volume must be
    /// read. Blocks, on a large volume for minutes.
    ///
    /// # Errors
    /// `check` has failed, or no thread could be started.
    pub fn run(&self, check: Check<'_>) -> io::Result<Option<Vec<Range<u64>>>> {
        let (driver, volume) = (self.driver.clone(), self.volume);
        let (sender, receiver) = mpsc::channel();
        let thread = std::thread::Builder::new().name("pool".to_owned());
        thread.spawn(move || drop(sender.send(driver.allocated(volume))))?;
        let cause = loop {
            match receiver.recv_timeout(CHECK_INTERVAL) {
                Ok(Ok(Some(_))) if !(self.is_unchanged)() => {
                    break "the volume was modified meanwhile".to_owned();
                }
                Ok(Ok(ranges)) => return Ok(ranges),
                Ok(Err(error)) => break error.to_string(),
                Err(RecvTimeoutError::Disconnected) => break "the scan panicked".to_owned(),
                Err(RecvTimeoutError::Timeout) => check()?,
            }
        };
        tracing::warn!(%volume, cause, "no allocation map; reading the whole volume");
        Ok(None)
    }

    /// [`Self::run`] for a caller that must not block. Dropping the future ends the wait.
    pub async fn finish(self) -> io::Result<Option<Vec<Range<u64>>>> {
        let (sender, _receiver) = tokio::sync::watch::channel(());
        let mut check = move || sender.send(()).map_err(io::Error::other);
        let scan = hostd_sys::tasks::spawn_blocking(move || self.run(&mut check));
        scan.await.map_err(io::Error::other)?
    }
}

/// The sorted, disjoint ranges that cover the parts of `ranges` below `size`.
pub fn union(ranges: impl IntoIterator<Item = Range<u64>>, size: u64) -> Vec<Range<u64>> {
    let clipped = ranges.into_iter().map(|it| it.start..it.end.min(size));
    let mut ranges: Vec<_> = clipped.filter(|it| !it.is_empty()).collect();
    ranges.sort_unstable_by_key(|it| it.start);
    ranges.dedup_by(|next, last| {
        let touches = next.start <= last.end;
        if touches {
            last.end = last.end.max(next.end);
        }
        touches
    });
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::DriverError;
    use crate::driver::stub::Stub;

    fn scan(driver: Stub, is_unchanged: bool) -> AllocationScan {
        AllocationScan {
            driver: Arc::new(driver),
            volume: VolumeId::mint(),
            is_unchanged: Box::new(move || is_unchanged),
        }
    }

    #[test]
    fn a_failed_or_outdated_scan_gives_no_map() {
        let found = || Stub(|| Ok(Some(vec![0..1, 4..5])));
        let failed = Stub(|| Err(DriverError::Unreachable("down".to_owned())));
        let scans = [
            scan(found(), true),
            scan(found(), false),
            scan(failed, true),
        ];
        let maps = scans.map(|it| it.run(&mut || Ok(())).unwrap());
        assert_eq!(maps, [Some(vec![0..1, 4..5]), None, None]);
    }

    #[test]
    fn a_caller_can_give_up_on_a_hung_scan() {
        let hung = Stub(|| {
            std::thread::sleep(Duration::from_secs(60));
            Ok(None)
        });
        let result = scan(hung, true).run(&mut || Err(io::Error::other("cancelled")));
        assert_eq!(result.unwrap_err().to_string(), "cancelled");
    }

    #[test]
    fn ranges_are_sorted_merged_and_clipped() {
        let ranges = [20..40, 0..8, 2..4, 8..9, 12..12, 50..60];
        assert_eq!(union(ranges, 30), [0..9, 20..30]);
    }
}
