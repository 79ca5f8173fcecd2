//! Fills the volume of a stopped VM, on a thread that holds the locks of the volume and its map.

use std::io;

use api::ids::{VmId, VolumeId};
use hostd_state::Fault;
use hostd_sys::report::chain;
use hostd_sys::tasks::spawn_blocking;
use tokio::sync::oneshot;
use vmm::disk::on_demand::{Copier, CopyHandle, MapError, PresenceMap, Progress};
use vmm::disk::qcow2::Format;
use vmm::disk::{Access, open_as};
use vmm::lease::Lease;

use crate::storage::pools::HostVolumes;
use crate::storage::{Attachment, Volumes};
use crate::vms::copies::{copy_id, map_lost};
use crate::vms::{PlannedDisk, fault};

/// The copy ends when this is dropped. The thread then saves the map and releases the locks.
pub(super) struct StoppedCopy {
    pub(super) handle: CopyHandle,
    /// Resolves once the files are closed.
    pub(super) ended: oneshot::Receiver<io::Result<Progress>>,
}

impl Drop for StoppedCopy {
    fn drop(&mut self) {
        self.handle.stop();
    }
}

/// A problem with the volume or its map that another attempt may overcome.
pub(super) fn copy_failed(cause: impl Into<String>) -> Fault {
    let next = "check the volume's pool; the host retries automatically";
    fault("copy_failed", cause, next)
}

impl StoppedCopy {
    /// Opens the files and starts the thread, which waits for a source.
    pub(super) async fn start(
        volumes: &HostVolumes,
        vm: VmId,
        disk: &PlannedDisk,
    ) -> Result<Self, Fault> {
        let volume = disk.volume;
        let files = volumes.attach_disk(disk.layers(), false).await?;
        let map = volumes.presence_map(vm, volume).await?;
        let map = map.ok_or_else(|| map_lost(volume, "it is missing"))?;
        let started = spawn_blocking(move || {
            let map = PresenceMap::open(map, copy_id(volume)).map_err(|error| match error {
                MapError::Io(_) => copy_failed(chain(&error)),
                _ => map_lost(volume, &chain(&error)),
            })?;
            Self::spawn(volume, files, map).map_err(|error| copy_failed(chain(&error)))
        });
        started.await.map_err(|error| copy_failed(chain(&error)))?
    }

    fn spawn(volume: VolumeId, files: Attachment, map: PresenceMap) -> io::Result<Self> {
        let (handle, copier) = Copier::new(&volume.to_string(), map)?;
        let (done, ended) = oneshot::channel();
        let thread = std::thread::Builder::new().name("volume-copy".to_owned());
        thread.spawn(move || drop(done.send(fill(copier, files))))?;
        Ok(Self { handle, ended })
    }
}

fn fill(copier: Copier, files: Attachment) -> io::Result<Progress> {
    let layers = files.backing.len();
    let format = |depth: usize| match depth == layers {
        true => Format::Raw,
        false => Format::Qcow2,
    };
    let backing = (1..).zip(files.backing);
    let backing = backing.map(|(depth, file)| (file.into(), format(depth)));
    let opened = open_as(
        files.head.into(),
        Access::ReadWrite,
        format(0),
        backing.collect(),
    );
    let mut disk = opened.map_err(|error| io::Error::other(chain(&error)))?;
    copier.fill(disk.as_mut(), &Lease::default())
}
