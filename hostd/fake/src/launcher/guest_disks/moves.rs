//! Volume moves of a simulated VM.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use api::ids::VolumeId;
use hostd_vms::plan::disk_id;
use vmm::crypt::Key;
use vmm::disk::moving::{DiskMove, MoveStatus, MoveStep};

use super::Process;

impl Process {
    /// Returns the status of the mirror, if there is one.
    pub(in crate::launcher) fn move_disk(
        &mut self,
        volume: VolumeId,
        step: MoveStep,
        key: Option<Key>,
        files: Vec<File>,
    ) -> io::Result<Option<MoveStatus>> {
        if let MoveStep::Status | MoveStep::BeginScan(_) | MoveStep::EndScan(_) = step {
            return Ok(self.guest_disks.rekey.as_ref().map(|it| it.0.status()));
        }
        let rekey = self.guest_disks.rekey.take();
        if let Some((mirror, _)) = &rekey {
            match step {
                MoveStep::Commit => mirror.commit()?,
                _ => mirror.abort(),
            }
        }
        self.guest_disks.close();
        let mut target = std::mem::replace(&mut self.move_target, files).into_iter();
        match step {
            MoveStep::Start { .. }
            | MoveStep::StartFlattened { .. }
            | MoveStep::StartRekeyed { .. } => {
                let files = (self.move_target.iter()).map(|it| it.try_clone().map(OwnedFd::from));
                let files = files.collect::<io::Result<Vec<_>>>()?;
                let disk = self.open_disks()?.0.disks.get(&disk_id(volume));
                let disk = disk.ok_or(io::ErrorKind::NotFound)?;
                let mirror = match step {
                    MoveStep::Start { .. } => DiskMove::start(disk, files)?,
                    MoveStep::StartFlattened { .. } => DiskMove::start_flattened(disk, files)?,
                    _ => DiskMove::start_rekeyed(disk, files, key.clone())?,
                };
                let mut disks = self
                    .opened
                    .iter()
                    .flat_map(|it| &it.disks)
                    .zip(&self.volumes);
                let key = match step {
                    MoveStep::StartRekeyed { .. } => key,
                    _ => disks
                        .find(|it| *it.1 == volume)
                        .and_then(|it| it.0.key.clone()),
                };
                self.guest_disks.rekey = Some((mirror, key));
            }
            MoveStep::Commit => {
                let disks = self.opened.iter_mut().flat_map(|it| &mut it.disks);
                let disk = disks.zip(&self.volumes).find(|it| *it.1 == volume);
                if let (Some((disk, _)), Some(head)) = (disk, target.next()) {
                    (disk.volume, disk.below) = (head, target.collect());
                    if let Some((_, key)) = rekey {
                        disk.key = key;
                    }
                }
            }
            _ => {}
        }
        Ok(None)
    }
}
