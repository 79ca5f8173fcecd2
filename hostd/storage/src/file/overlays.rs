//! What snapshots need of a pool: more files for a volume than its first, and its VM's variables as they were.
//!
//! ```text
//! DATA/volumes/<id>.<n>.qcow2     a volume's file number n: what differs from another one of its files
//! DATA/firmware/<vm>.<n>.vars     a VM's UEFI variables at its snapshot number n: see `firmware`
//! DATA/suspended/<vm>.<n>.kept    its memory, if that was kept: see `suspended`
//! ```
//! Which file lies on which, and which of them a VM writes to, is in the cluster's state and nowhere else. So a snapshot is there, gone
//! back to or deleted at once, with one entry of the log: before it the new files are of no use to anybody, after it the old ones. The
//! name in a file's header, for `qemu-img` and people, is that of the file it was made on.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use api::ids::VolumeId;
use vmm::disk::qcow2::{self, Below, Format};

use crate::convert::Job;
use crate::error::{StorageError, at};
use crate::file::unfinished::{new_file, publish, unfinished};
use crate::file::{FileVolumes, Opener, open_locked};

/// A file of a volume that holds only what differs from another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Overlay {
    /// The volume.
    pub volume: VolumeId,
    /// Its number among the volume's files, of which the first is 0 and no overlay.
    pub number: u32,
}

/// An overlay is not begun with less space than this: 16 MiB.
const LEAST_BYTES: u64 = 16 << 20;

impl FileVolumes {
    /// All overlays in the folder of volumes.
    pub(crate) fn find_overlays(&self) -> Result<Vec<Overlay>, StorageError> {
        let folder = &self.volumes;
        let mut found = Vec::new();
        for entry in fs::read_dir(folder).map_err(at("read", folder))? {
            let name = entry.map_err(at("read", folder))?.file_name();
            let name = name.to_str().and_then(|name| name.strip_suffix(".qcow2"));
            let overlay = name.and_then(|name| {
                let (volume, number) = name.split_once('.')?;
                Some(Overlay {
                    volume: volume.parse().ok()?,
                    number: number.parse().ok()?,
                })
            });
            found.extend(overlay);
        }
        Ok(found)
    }

    pub(crate) fn overlay_path(&self, overlay: Overlay) -> PathBuf {
        let Overlay { volume, number } = overlay;
        self.volumes.join(format!("{volume}.{number}.qcow2"))
    }

    /// Any file of a volume, and its format.
    pub(crate) fn numbered(&self, volume: VolumeId, number: u32) -> (PathBuf, Format) {
        let path = match number {
            0 => self.path(volume),
            number => self.overlay_path(Overlay { volume, number }),
        };
        let raw = path.extension().is_some_and(|extension| extension == "raw");
        (path, if raw { Format::Raw } else { Format::Qcow2 })
    }

    /// Opens a head file and its backing files.
    pub(crate) fn open_chain(
        &self,
        volume: VolumeId,
        chain: &[u32],
        read_only: bool,
        open: Opener,
    ) -> Result<(fs::File, Vec<fs::File>), StorageError> {
        let (head, backing) = chain.split_first().unwrap_or((&0, &[]));
        let open = |number: &u32, read_only| open(&self.numbered(volume, *number).0, read_only);
        let head = open(head, read_only)?;
        let backing = backing.iter().map(|number| open(number, true));
        Ok((head, backing.collect::<Result<_, _>>()?))
    }

    pub(crate) fn create_overlay_now(
        &self,
        overlay: Overlay,
        on: u32,
        size_bytes: u64,
        running: bool,
    ) -> Result<(), StorageError> {
        let path = self.overlay_path(overlay);
        if path.exists() {
            return Ok(());
        }
        let left = self.space()?.left();
        if left < LEAST_BYTES {
            return Err(StorageError::Full {
                wanted: LEAST_BYTES,
                left,
            });
        }
        let (below, format) = self.numbered(overlay.volume, on);
        // A guest that did not flush has no claim on its last writes, but what is kept is kept whole.
        if !running {
            let frozen = open_locked(&below, false)?;
            frozen.sync_all().map_err(at("sync", &below))?;
        }
        let name = below.file_name().and_then(|name| name.to_str());
        let below = Below {
            name: name.unwrap_or_default(),
            format,
        };
        let file_name = path.file_name().unwrap_or_default().to_string_lossy();
        let unfinished = unfinished(&self.volumes, &file_name);
        let made = new_file(&unfinished).and_then(|file| {
            qcow2::create(&file, size_bytes, Some(below)).map_err(at("fill", &unfinished))?;
            file.set_permissions(Permissions::from_mode(self.mode))
                .map_err(at("set the mode of", &unfinished))?;
            file.sync_all().map_err(at("sync", &unfinished))?;
            publish(file, &unfinished, &path, &self.volumes)
        });
        if made.is_err() {
            // What can not be removed now is removed at the next start.
            let _ = fs::remove_file(&unfinished);
        }
        made
    }

    pub(crate) fn merge_overlay_now(
        &self,
        overlay: Overlay,
        into: u32,
        size_bytes: u64,
    ) -> Result<(), StorageError> {
        let top = open_locked(&self.overlay_path(overlay), false)?;
        let (path, format) = self.numbered(overlay.volume, into);
        let below = open_locked(&path, false)?;
        let job = Job::Merge {
            packed: format == Format::Qcow2,
            size_bytes,
        };
        self.converter
            .run(job, &top, Some(&below), None)
            .map_err(StorageError::Convert)?;
        // Also after it was said to be durable: somebody else had the file.
        below.sync_all().map_err(at("sync", &path))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::fixtures::OpenConverter;
    use crate::pools::HostVolumes;
    use crate::{Source, VolumePlan};
    use api::FaultCode;
    use api::ids::ImageId;
    use api::images::ImageFormat;
    use api::units::Percent;
    use std::fs::File;
    use std::os::unix::fs::FileExt;
    use std::path::Path;
    use std::sync::Arc;
    use tokio::sync::watch;
    use vmm::disk::transfer::{Ended, Transfer};
    use vmm::disk::{Access, DiskOp, IoVec};

    pub const SIZE: u64 = 4 << 20;

    pub struct Pool {
        pub data: tempfile::TempDir,
        pub files: FileVolumes,
        pub host: HostVolumes,
        pub volume: VolumeId,
        /// What it is a linked clone of.
        pub linked: Option<ImageId>,
    }

    impl Pool {
        /// With a raw volume whose first byte is 1.
        pub async fn new() -> Self {
            let pool = Self::with(None).await;
            let file = pool.host.open(pool.volume, false).await.unwrap();
            file.write_all_at(&[1], 0).unwrap();
            pool
        }

        /// With a linked clone that reads the same of its image, which is smaller.
        pub async fn linked() -> Self {
            Self::with(Some(ImageId::mint())).await
        }

        async fn with(linked: Option<ImageId>) -> Self {
            let data = tempfile::tempdir().unwrap();
            let files = open(data.path());
            let volume = VolumeId::mint();
            let from = linked.map(|image| {
                let mut bytes = vec![0; SIZE as usize / 2];
                bytes[0] = 1;
                fs::write(data.path().join(format!("images/{image}")), bytes).unwrap();
                Source {
                    image,
                    format: ImageFormat::Raw,
                    part: None,
                    linked: Some(SIZE / 2),
                }
            });
            let plan = VolumePlan {
                kind: Default::default(),
                volume,
                size_bytes: SIZE,
                from,
            };
            let progress = watch::Sender::new(Percent(0));
            let host = files.standalone();
            host.create(plan, progress).await.unwrap();
            Self {
                data,
                files,
                host,
                volume,
                linked,
            }
        }

        pub fn overlay(&self, number: u32) -> Overlay {
            Overlay {
                volume: self.volume,
                number,
            }
        }

        /// As a VM's process has it: the first of `chain` lies on all others.
        fn disk(&self, chain: &[u32]) -> Box<dyn vmm::disk::DiskBackend> {
            let file = |number: &u32, write| {
                let (path, format) = self.files.numbered(self.volume, *number);
                let file = File::options().read(true).write(write).open(path).unwrap();
                (file.into(), format)
            };
            let (top, format) = file(&chain[0], true);
            let below = chain[1..].iter().map(|number| file(number, false));
            let base = self.linked.map(|image| {
                let path = self.data.path().join(format!("bases/{image}.raw"));
                (File::open(path).unwrap().into(), Format::Raw)
            });
            let below = below.chain(base).collect();
            vmm::disk::open_as(top, Access::ReadWrite, format, below).unwrap()
        }

        #[allow(unsafe_code)] // UNSAFETY: a disk takes buffers by their address.
        fn carry_out(&self, chain: &[u32], op: DiskOp, byte: &mut [u8]) {
            let mut disk = self.disk(chain);
            let mut transfer = Transfer {
                op,
                buffers: vec![IoVec::new(byte.as_mut_ptr(), byte.len())],
                left: byte.len() as u64,
                moved: 0,
            };
            let mut ended = None;
            while ended.is_none() {
                // SAFETY: the buffer is borrowed until the request has ended.
                unsafe { disk.submit(0, transfer.op, &transfer.buffers) }.unwrap();
                disk.commit().unwrap();
                let mut done = None;
                while done.is_none() {
                    disk.wait().unwrap();
                    disk.complete(&mut |_, result| done = Some(result));
                }
                ended = transfer.after(done.unwrap());
            }
            assert_eq!(ended, Some(Ended::Done));
            vmm::disk::flush(&mut *disk).unwrap();
        }

        pub fn write(&self, chain: &[u32], sector: u64, byte: u8) {
            let offset = sector * 512;
            self.carry_out(chain, DiskOp::Write { offset }, &mut [byte; 512]);
        }

        pub fn read_all(&self, chain: &[u32]) -> Vec<u8> {
            let mut bytes = vec![9; SIZE as usize];
            self.carry_out(chain, DiskOp::Read { offset: 0 }, &mut bytes);
            bytes
        }

        /// The first bytes of the first sectors.
        fn read(&self, chain: &[u32]) -> [u8; 4] {
            [0, 1, 2, 3].map(|sector| {
                let mut bytes = [9; 512];
                let offset = sector * 512;
                self.carry_out(chain, DiskOp::Read { offset }, &mut bytes);
                bytes[0]
            })
        }
    }

    pub fn open(data: &Path) -> FileVolumes {
        let files = FileVolumes::open_pool(data).unwrap();
        files.with_converter(Arc::new(OpenConverter))
    }

    #[tokio::test]
    async fn each_branch_has_its_own_bytes_and_a_merge_keeps_them() {
        let pool = Pool::new().await;
        let files = &pool.host;
        files
            .create_overlay(pool.overlay(1), 0, SIZE, false)
            .await
            .unwrap();
        pool.write(&[1, 0], 1, 2);
        files
            .create_overlay(pool.overlay(2), 1, SIZE, false)
            .await
            .unwrap();
        pool.write(&[2, 1, 0], 2, 3);
        // Again, as after a cut: what is in it stays.
        files
            .create_overlay(pool.overlay(2), 1, SIZE, false)
            .await
            .unwrap();
        assert_eq!(pool.read(&[2, 1, 0]), [1, 2, 3, 0]);
        assert_eq!(pool.read(&[1, 0]), [1, 2, 0, 0]);
        assert_eq!(pool.read(&[0]), [1, 0, 0, 0]);

        for _ in 0..2 {
            // A record that says nothing of the merge yet and one that does are both right.
            files.merge_overlay(pool.overlay(1), 0, SIZE).await.unwrap();
            assert_eq!(pool.read(&[2, 1, 0]), [1, 2, 3, 0]);
            assert_eq!(pool.read(&[2, 0]), [1, 2, 3, 0]);
        }
        files.remove_overlay(pool.overlay(1)).await.unwrap();
        files.remove_overlay(pool.overlay(1)).await.unwrap();
        assert_eq!(files.overlays().await.unwrap(), [pool.overlay(2)]);
        assert_eq!(files.list().await.unwrap().len(), 1, "it is one volume");
        files.merge_overlay(pool.overlay(2), 0, SIZE).await.unwrap();
        assert_eq!(pool.read(&[0]), [1, 2, 3, 0]);

        files.remove(pool.volume).await.unwrap();
        let left = fs::read_dir(pool.data.path().join("volumes")).unwrap();
        assert_eq!(left.count(), 0);
    }

    #[tokio::test]
    async fn what_a_process_has_open_is_neither_frozen_nor_merged() {
        let pool = Pool::new().await;
        let files = &pool.host;
        let process = files.open(pool.volume, false).await.unwrap();
        let busy = files.create_overlay(pool.overlay(1), 0, SIZE, false).await;
        assert_eq!(busy.unwrap_err().code, FaultCode::VolumeInUse);
        drop(process);
        files
            .create_overlay(pool.overlay(1), 0, SIZE, false)
            .await
            .unwrap();
        let process = files.open_overlay(pool.overlay(1), false).await.unwrap();
        for refused in [
            files.merge_overlay(pool.overlay(1), 0, SIZE).await,
            files.remove_overlay(pool.overlay(1)).await,
            files.remove(pool.volume).await,
        ] {
            assert_eq!(refused.unwrap_err().code, FaultCode::VolumeInUse);
        }
        drop(process);
    }

    #[tokio::test]
    async fn an_overlay_that_was_cut_off_while_it_was_made_is_made_anew() {
        let pool = Pool::new().await;
        let unfinished = pool.files.overlay_path(pool.overlay(1));
        fs::write(unfinished.with_extension("tmp"), b"half").unwrap();
        let files = open(pool.data.path()).standalone();
        assert_eq!(files.overlays().await.unwrap(), []);
        files
            .create_overlay(pool.overlay(1), 0, SIZE, false)
            .await
            .unwrap();
        assert_eq!(pool.read(&[1, 0]), [1, 0, 0, 0]);
        let checked = std::process::Command::new("qemu-img")
            .args(["check", "-f", "qcow2"])
            .arg(pool.files.overlay_path(pool.overlay(1)))
            .output();
        match checked {
            Ok(output) => assert!(output.status.success(), "{output:?}"),
            Err(error) => eprintln!("SKIP: qemu-img does not run: {error}"),
        }
    }
}
