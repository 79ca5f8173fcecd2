//! The point in time of a running VM, which its process preserves and serves.

use std::io;
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use api::{ApiError, ErrorCode};
use hostd_sys::tasks::spawn_blocking;
use vmm::disk::checkpoints::NewCheckpoint;
use vmm::disk::point_in_time::{Client, PointInTimeConfig};

use super::{PointsInTime, Slot, Source, Taken, busy, checkpoint_of, not_opened, task_failed};
use crate::storage::allocation::{AllocationScan, Check, union};
use crate::storage::point_in_time::{Checkpoint, DiskReader, PointInTime};
use crate::vms::PointInTimeOrder;
use crate::vms::plan::disk_id;

/// How often a point in time is taken while the guest keeps changing its firmware state.
const ATTEMPTS_MAX: usize = 3;
/// How much larger than its volume's record a disk may be: block pools round sizes up.
const ROUNDING_BYTES_MAX: u64 = 1 << 30;

#[derive(Debug)]
struct Running {
    client: Client,
    scans: Vec<Option<AllocationScan>>,
    _slot: Slot,
}

impl PointsInTime {
    /// The firmware state is read before and after the disks' moment, and has to be the same.
    pub(super) async fn open_running(
        &self,
        source: Source,
        slot: Slot,
        mut new: NewCheckpoint,
        quiesce: bool,
    ) -> Result<PointInTime, ApiError> {
        let mut firmware = self.firmware(&source).await?;
        for _ in 0..ATTEMPTS_MAX {
            let (client, taken) = self.begin(&source, &slot, &new, quiesce).await?;
            let before = std::mem::replace(&mut firmware, self.firmware(&source).await?);
            if before != firmware {
                new.id = Checkpoint::mint().0.into_bytes();
                continue;
            }
            let now = self.source(source.vm)?;
            let ids = |source: &Source| Vec::from_iter(source.volumes.iter().map(|it| it.id));
            if now.stamp.generation != source.stamp.generation || ids(&now) != ids(&source) {
                return Err(busy("the VM changed while the point in time was taken"));
            }
            let sizes = client.sizes().to_vec();
            let mut pairs = sizes.iter().zip(&now.volumes);
            if pairs.any(|(size, it)| size.saturating_sub(it.size_bytes) > ROUNDING_BYTES_MAX) {
                return Err(task_failed("the VMM process reported an invalid disk size"));
            }
            let scans = now
                .volumes
                .iter()
                .map(|it| self.volumes.allocation_scan(it.id));
            let reader = Arc::new(Running {
                client,
                scans: scans.collect(),
                _slot: slot,
            });
            let (checkpoint, volumes) = (checkpoint_of(&new), ids(&now).into_iter().zip(sizes));
            let mut point = PointInTime::new(checkpoint, taken.quiesced, firmware, volumes, reader);
            point.freeze_failed = taken.freeze_failed;
            return Ok(point);
        }
        Err(busy(
            "the guest keeps changing its UEFI variables or TPM state",
        ))
    }

    async fn begin(
        &self,
        source: &Source,
        slot: &Slot,
        new: &NewCheckpoint,
        quiesce: bool,
    ) -> Result<(Client, Taken), ApiError> {
        let store = self.volumes.checkpoint_store().clone();
        let scratch = spawn_blocking(move || store.scratch()).await;
        let (scratch, free) = scratch.map_err(task_failed)?.map_err(not_opened)?;
        let (socket, theirs) = UnixStream::pair().map_err(task_failed)?;
        let sizes = source.volumes.iter().map(|it| it.size_bytes);
        let order = PointInTimeOrder {
            config: PointInTimeConfig {
                disks: source.volumes.iter().map(|it| disk_id(it.id)).collect(),
                checkpoint: new.clone(),
                scratch_bytes: slot.reserve(sizes.sum(), free),
            },
            socket: theirs,
            scratch,
            quiesce,
        };
        let taken = (self.take)(source.vm, order).await.map_err(not_opened)?;
        let disks = source.volumes.len();
        let client = spawn_blocking(move || Client::new(socket, disks)).await;
        let failed =
            |error: io::Error| ApiError::new(ErrorCode::NotReady, error.to_string(), "try again");
        Ok((client.map_err(task_failed)?.map_err(failed)?, taken))
    }
}

impl DiskReader for Running {
    fn check(&self) -> io::Result<()> {
        self.client.check()
    }

    fn read_at(&self, disk: usize, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.client.read_at(disk, offset, buffer)
    }

    fn release(&self, disk: usize, range: Range<u64>) -> io::Result<()> {
        self.client.release(disk, range)
    }

    fn allocated(&self, disk: usize) -> io::Result<Vec<Range<u64>>> {
        self.client.allocated(disk)
    }

    /// The pool misses what the guest has discarded since the point in time. The VM process
    /// preserves such blocks before it discards them, so it is asked after the scan.
    fn scan_allocated(&self, disk: usize, check: Check<'_>) -> io::Result<Vec<Range<u64>>> {
        if let Some(scan) = &self.scans[disk]
            && let Some(stored) = scan.run(&mut || self.client.check().and_then(|()| check()))?
            && let Some(preserved) = self.client.preserved(disk)?
        {
            let size = self.client.sizes()[disk];
            return Ok(union(stored.into_iter().chain(preserved), size));
        }
        self.allocated(disk)
    }

    fn changed_since(&self, disk: usize, since: Checkpoint) -> io::Result<Option<Vec<Range<u64>>>> {
        self.client.changed_since(disk, since.0.into_bytes())
    }
}
