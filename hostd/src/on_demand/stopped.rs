//! Fills the volume of a stopped VM, on a thread that holds the locks of the volume and its map.

use std::io;
use std::sync::mpsc;
use std::time::Duration;

use api::FaultCode;
use api::ids::{VmId, VolumeId};
use hostd_state::Fault;
use hostd_state::transitions::volumes::refresh::CopyKey;
use hostd_sys::report::chain;
use hostd_sys::tasks::{spawn, spawn_blocking};
use tokio::sync::{oneshot, watch};
use tokio_util::task::AbortOnDropHandle;
use vmm::disk::on_demand::{Copier, CopyHandle, MapError, PresenceMap, Progress};
use vmm::disk::qcow2::Format;
use vmm::disk::{Access, DiskBackend, encrypted, open_as};
use vmm::lease::Lease;

use crate::storage::Attachment;
use crate::storage::pools::{GrowingDisk, HostVolumes};
use crate::vms::copies::{copy_id, map_lost};
use crate::vms::{PlannedDisk, fault};

/// How often the host's lease is passed on to the copier.
const RENEW_EVERY: Duration = Duration::from_millis(50);

/// The copy ends when this is dropped. The thread then saves the map and releases the locks.
pub(super) struct StoppedCopy {
    pub(super) handle: CopyHandle,
    /// Resolves once the files are closed.
    pub(super) ended: oneshot::Receiver<io::Result<Progress>>,
    lease: Lease,
    /// Dropped to tell the thread that the lease has been passed on.
    awaits_lease: Option<mpsc::Sender<()>>,
    _renewal: Option<AbortOnDropHandle<()>>,
}

impl Drop for StoppedCopy {
    fn drop(&mut self) {
        self.handle.stop();
    }
}

/// A problem with the volume or its map that another attempt may overcome.
pub(super) fn copy_failed(cause: impl Into<String>) -> Fault {
    let next = "check the volume's pool; the host retries automatically";
    fault(FaultCode::CopyFailed, cause, next)
}

pub(super) fn no_space() -> Fault {
    let next = "free up space; the copy continues automatically";
    fault(
        FaultCode::NoSpace,
        "the volume's pool is out of space",
        next,
    )
}

/// Extends a volume's device ahead of the daemon's writes, in a pool whose devices grow.
pub(super) async fn extend(
    volumes: &HostVolumes,
    disk: Option<GrowingDisk>,
) -> Result<bool, Fault> {
    let mut is_extended = false;
    for used in vmm::disk::watermarks::all() {
        is_extended |= volumes.extend_layer(disk.as_slice(), used).await?;
    }
    Ok(is_extended)
}

impl StoppedCopy {
    /// Opens the files and starts the thread, which waits for a source. It writes to a shared
    /// volume only after [`Self::follow_lease`].
    pub(super) async fn start(
        volumes: &HostVolumes,
        vm: VmId,
        key: CopyKey,
        disk: &PlannedDisk,
        is_shared: bool,
    ) -> Result<Self, Fault> {
        let volume = disk.volume;
        let files = volumes.attach_disk(disk.layers(), false).await?;
        let map = volumes.presence_map(vm, key).await?;
        let map = map.ok_or_else(|| map_lost(volume, "it is missing"))?;
        let started = spawn_blocking(move || {
            let map = PresenceMap::open(map, copy_id(volume)).map_err(|error| match error {
                MapError::Io(_) => copy_failed(chain(&error)),
                _ => map_lost(volume, &chain(&error)),
            })?;
            Self::spawn(volume, files, map, is_shared).map_err(|error| copy_failed(chain(&error)))
        });
        started.await.map_err(|error| copy_failed(chain(&error)))?
    }

    /// Lets the thread write until the host's lease first expires, and then stops it. The state
    /// must have allowed the copy after `until_ms` was read from `granted`.
    pub(super) fn follow_lease(&mut self, until_ms: u64, granted: watch::Receiver<u64>) {
        let (lease, handle) = (self.lease.clone(), self.handle.clone());
        // Only the alarm can fail, which nobody waits for.
        let _ = lease.extend(until_ms);
        drop(self.awaits_lease.take());
        self._renewal = Some(AbortOnDropHandle::new(spawn(async move {
            renew(&lease, granted).await;
            handle.stop();
        })));
    }

    fn spawn(
        volume: VolumeId,
        files: Attachment,
        map: PresenceMap,
        is_shared: bool,
    ) -> io::Result<Self> {
        let lease = Lease::new(is_shared.then_some(0))?;
        let its_lease = lease.clone();
        let (size_bytes, (awaits_lease, leased)) = (map.disk_bytes(), mpsc::channel());
        let (handle, copier) = Copier::new(&volume.to_string(), map)?;
        let (done, ended) = oneshot::channel();
        let thread = std::thread::Builder::new().name("volume-copy".to_owned());
        thread.spawn(move || {
            let _ = leased.recv();
            drop(done.send(fill(copier, files, size_bytes, &its_lease)));
        })?;
        Ok(Self {
            handle,
            ended,
            lease,
            awaits_lease: is_shared.then_some(awaits_lease),
            _renewal: None,
        })
    }
}

/// Returns when `lease` has expired. It is never revived, because the VM may have failed over.
pub(super) async fn renew(lease: &Lease, granted: watch::Receiver<u64>) {
    loop {
        let until_ms = *granted.borrow();
        if !lease.holds() {
            return;
        }
        let _ = lease.extend(until_ms);
        tokio::time::sleep(RENEW_EVERY).await;
    }
}

fn fill(copier: Copier, files: Attachment, size_bytes: u64, lease: &Lease) -> io::Result<Progress> {
    if !lease.holds() {
        return Err(io::Error::other("the host's lease has expired"));
    }
    let is_image = !files.backing.is_empty();
    let mut disk = open_disk(files)?;
    // A qcow2 image takes on the size of a grown volume only through its next writer.
    if is_image && disk.size() < size_bytes && lease.holds() {
        disk.resize(size_bytes)?;
    }
    copier.fill(disk.as_mut(), lease)
}

pub(super) fn open_disk(files: Attachment) -> io::Result<Box<dyn DiskBackend>> {
    let Attachment { head, backing, key } = files;
    let layers = backing.len();
    let format = |depth: usize| match depth == layers {
        true => Format::Raw,
        false => Format::Qcow2,
    };
    let backing = (1..).zip(backing);
    let backing = backing.map(|(depth, file)| (file.into(), format(depth)));
    let opened = open_as(head.into(), Access::ReadWrite, format(0), backing.collect());
    let disk = opened.map_err(|error| io::Error::other(chain(&error)))?;
    Ok(encrypted::wrap(disk, key.as_ref()))
}

#[cfg(test)]
mod tests {
    use vmm::lease::{FOR_GOOD, now_ms};

    use super::*;

    #[tokio::test]
    async fn a_lease_is_renewed_only_while_it_holds() {
        let (_grants, granted) = watch::channel(FOR_GOOD);
        let expired = Lease::new(Some(0)).unwrap();
        renew(&expired, granted.clone()).await;
        assert!(!expired.holds());

        let lease = Lease::new(Some(now_ms() + 1000)).unwrap();
        let renewed = tokio::time::timeout(Duration::from_millis(1100), renew(&lease, granted));
        assert!(renewed.await.is_err() && lease.holds());
    }
}
