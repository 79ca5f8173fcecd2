//! The allocation map of an exported block volume.

use super::*;
use crate::storage::allocation::Check;
use crate::storage::point_in_time::{DiskReader, FirmwareState};

#[derive(Debug)]
struct Thin;

impl DiskReader for Thin {
    fn check(&self) -> io::Result<()> {
        Ok(())
    }

    fn read_at(&self, _: usize, _: u64, _: &mut [u8]) -> io::Result<()> {
        unreachable!("no data is read")
    }

    fn allocated(&self, _: usize) -> io::Result<Vec<Range<u64>>> {
        unreachable!("only the pool knows the holes of a block device")
    }

    fn scan_allocated(&self, _: usize, check: Check<'_>) -> io::Result<Vec<Range<u64>>> {
        check().map(|()| vec![0..512, 4096..8192])
    }

    fn changed_since(&self, _: usize, _: Checkpoint) -> io::Result<Option<Vec<Range<u64>>>> {
        Ok(None)
    }
}

#[test]
fn the_pool_is_scanned_on_request_until_the_export_closes() {
    let (checkpoint, close) = (Checkpoint(uuid::Uuid::nil()), CancellationToken::new());
    let volumes = [(api::ids::VolumeId::mint(), 10 << 40)];
    let point = PointInTime::new(
        checkpoint,
        false,
        FirmwareState::default(),
        volumes,
        Arc::new(Thin),
    );
    let [first, second] =
        [(); 2].map(|()| map_disk(&point.disks[0], None, close.clone()).unwrap().0);
    assert_eq!(first.allocated.as_deref().unwrap(), [0..512, 4096..8192]);
    close.cancel();
    assert!(second.allocated.is_err());
}
