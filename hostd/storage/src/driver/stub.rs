//! A driver for unit tests.

use std::fs::File;
use std::ops::Range;

use api::ids::VolumeId;
use api::pools::PoolStatus;
use hostd_state::records::encryption::KeyLabel;

use super::{Access, Fill, Object, PoolDriver, Result};

/// An empty pool. The function gives the result of a scan, and the error of a measurement.
#[derive(Clone, Copy)]
pub(crate) struct Stub(pub(crate) fn() -> Result<Option<Vec<Range<u64>>>>);

impl PoolDriver for Stub {
    fn allocated(&self, _: VolumeId) -> Result<Option<Vec<Range<u64>>>> {
        self.0()
    }
    fn connect(&self, _: bool) -> Result<()> {
        Ok(())
    }
    fn disconnect(&self) -> Result<()> {
        unreachable!()
    }
    fn status(&self) -> Result<PoolStatus> {
        self.0().map(|_| PoolStatus::default())
    }
    fn list(&self) -> Result<Vec<Object>> {
        Ok(Vec::new())
    }
    fn create(&self, _: VolumeId, _: u64, _: Option<Fill<'_>>) -> Result<()> {
        unreachable!()
    }
    fn size(&self, _: VolumeId) -> Result<u64> {
        unreachable!()
    }
    fn grow(&self, _: VolumeId, _: u64) -> Result<()> {
        unreachable!()
    }
    fn delete(&self, _: Object) -> Result<()> {
        unreachable!()
    }
    fn key_label(&self, _: VolumeId) -> Result<Option<KeyLabel>> {
        unreachable!()
    }
    fn set_key_label(&self, _: VolumeId, _: &KeyLabel) -> Result<()> {
        unreachable!()
    }
    fn attach(&self, _: VolumeId, _: Access) -> Result<File> {
        unreachable!()
    }
}
