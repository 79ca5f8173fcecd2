//! Images that are entries in a table.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::FaultCode;
use api::ids::{HostId, ImageId};
use hostd_state::Fault;
use hostd_storage::convert::{Found, Job};
use hostd_storage::{Images, Progress, Promise, Stored};
use hostd_sys::fault;

use super::{empty_file, lock};

/// Stores only the size of each image.
#[derive(Debug, Clone, Default)]
pub struct FakeImages {
    table: Arc<Mutex<Table>>,
}

#[derive(Debug, Default)]
struct Table {
    sizes: BTreeMap<ImageId, u64>,
    open_delay: Duration,
    open_fault: Option<Fault>,
}

impl FakeImages {
    /// Adds an image, as a complete upload does.
    pub fn store(&self, image: ImageId, size_bytes: u64) {
        lock(&self.table).sizes.insert(image, size_bytes);
    }

    /// Makes each later open take this long, and with it the launch of a VM that boots a kernel.
    pub fn delay_opens(&self, delay: Duration) {
        lock(&self.table).open_delay = delay;
    }

    /// Makes opens fail with this fault after their delay, or succeed again.
    pub fn fail_opens(&self, fault: Option<Fault>) {
        lock(&self.table).open_fault = fault;
    }

    fn size(&self, image: ImageId) -> Result<u64, Fault> {
        let size = lock(&self.table).sizes.get(&image).copied();
        let cause = "there is no such image";
        size.ok_or_else(|| fault(FaultCode::StorageError, cause, "upload it"))
    }
}

impl Images for FakeImages {
    async fn list(&self) -> Result<Vec<Stored<ImageId>>, Fault> {
        let table = lock(&self.table);
        let stored = table.sizes.iter();
        Ok(Vec::from_iter(
            stored.map(|(&id, &size_bytes)| Stored { id, size_bytes }),
        ))
    }

    async fn remove(&self, image: ImageId) -> Result<(), Fault> {
        lock(&self.table).sizes.remove(&image);
        Ok(())
    }

    async fn open(&self, image: ImageId) -> Result<File, Fault> {
        let delay = lock(&self.table).open_delay;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        lock(&self.table).open_fault.clone().map_or(Ok(()), Err)?;
        self.size(image).and_then(|_| empty_file())
    }

    async fn copy(
        &self,
        image: ImageId,
        _: HostId,
        promise: Promise,
        _: Progress,
    ) -> Result<(), Fault> {
        self.store(image, promise.size_bytes);
        Ok(())
    }

    /// Treats every image as raw.
    async fn examine(&self, image: ImageId, _job: Job) -> Result<Found, Fault> {
        self.size(image).map(Found::Disk)
    }
}
