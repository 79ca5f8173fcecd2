//! What linked clones read of their image: a raw file per image, which nobody writes to.
//!
//! ```text
//! DATA/bases/<image>.raw        of a raw image its own file under a second name; of any other the disk inside, unpacked
//! DATA/bases/<image>.tmp        being unpacked; removed at start
//! DATA/volumes/<id>.qcow2       a clone: empty at first, over ../bases/<image>.raw
//! ```
//! Unpacked, because a guest reads it again and again and a packed image is made to be read once; because its faults show
//! when the first clone is made and not in a running guest; and so that no VM process ever reads what a stranger made. It
//! is made for the first clone, in the process that reads images, and goes with the last one.
//!
//! The daemon writes a clone's file once, empty, and never reads it: what lies below it comes from the cluster's state. The
//! name in its header is for `qemu-img` and people.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use api::ids::ImageId;
use vmm::disk::qcow2::{self, Below, Format};

use crate::convert::{Converter, packed};
use crate::error::{StorageError, at};
use crate::file::{open_locked, remove_unfinished, remove_unused, sync_folder};
use crate::images::image_path;
use crate::{Progress, Source};

/// A clone is not begun with less space than this: 16 MiB.
const LEAST_BYTES: u64 = 16 << 20;

/// The bases of linked clones.
#[derive(Debug, Clone)]
pub(crate) struct Bases {
    folder: PathBuf,
    images: PathBuf,
    /// One is made at a time, so that two clones of an image do not both make it.
    pub(crate) making: Arc<Mutex<()>>,
}

impl Bases {
    /// Those below `data`.
    pub(crate) fn below(data: &Path) -> Self {
        Self {
            folder: data.join("bases"),
            images: data.join("images"),
            making: Arc::default(),
        }
    }

    /// Where they are.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Removes what was left unfinished.
    pub(crate) fn clean(&self) -> Result<(), StorageError> {
        remove_unfinished(&self.folder)
    }

    pub(crate) fn path(&self, image: ImageId) -> PathBuf {
        self.folder.join(format!("{image}.raw"))
    }

    /// Makes an image's base, a disk of `bytes`, durably, in what is `left`. One that is there is fine.
    pub(crate) fn make(
        &self,
        source: Source,
        bytes: u64,
        left: u64,
        converter: &dyn Converter,
        progress: &Progress,
    ) -> Result<(), StorageError> {
        let _one = self.making.lock().unwrap_or_else(PoisonError::into_inner);
        let path = self.path(source.image);
        let there = path.exists();
        let unpacked = packed(source.format).filter(|_| !there);
        let wanted = LEAST_BYTES.saturating_add(unpacked.map_or(0, |_| bytes));
        if wanted > left {
            return Err(StorageError::Full { wanted, left });
        }
        let image = image_path(&self.images, source.image);
        match unpacked {
            _ if there => return Ok(()),
            None => fs::hard_link(&image, &path).map_err(at("link", &image))?,
            Some(format) => {
                let unfinished = path.with_extension("tmp");
                let mut options = OpenOptions::new();
                options.read(true).write(true).create(true).truncate(true);
                let made = options
                    .mode(0o600)
                    .open(&unfinished)
                    .map_err(at("create", &unfinished))
                    .and_then(|file| {
                        let image = File::open(&image).map_err(at("open", &image))?;
                        file.set_len(bytes).map_err(at("size", &unfinished))?;
                        converter
                            .convert(&image, format, source.part, &file, progress)
                            .map_err(StorageError::Convert)?;
                        // Somebody else had the file.
                        file.set_len(bytes).map_err(at("size", &unfinished))?;
                        file.sync_all().map_err(at("sync", &unfinished))
                    })
                    .and_then(|()| {
                        fs::rename(&unfinished, &path).map_err(at("rename", &unfinished))
                    });
                if made.is_err() {
                    // What can not be removed now is removed at the next start.
                    let _ = fs::remove_file(&unfinished);
                }
                made?;
            }
        }
        sync_folder(&self.folder)
    }

    /// Opens a base, for reading; it can not be removed as long as anybody has it open so.
    pub(crate) fn open(&self, image: ImageId) -> Result<File, StorageError> {
        open_locked(&self.path(image), true)
    }

    /// Removes a base that nobody reads. Absent is fine.
    pub(crate) fn remove(&self, image: ImageId) -> Result<(), StorageError> {
        remove_unused(&self.path(image), &self.folder)
    }
}

/// Makes an empty file an empty clone of `size_bytes`, durably.
pub(crate) fn fill_clone(
    path: &Path,
    file: &File,
    size_bytes: u64,
    image: ImageId,
) -> Result<(), StorageError> {
    let below = Below {
        name: &format!("../bases/{image}.raw"),
        format: Format::Raw,
    };
    qcow2::create(file, size_bytes, Some(below)).map_err(at("fill", path))?;
    file.sync_all().map_err(at("sync", path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::FileVolumes;
    use crate::fixtures::{OpenConverter, qcow2_image};
    use crate::pools::HostVolumes;
    use crate::{Images, VolumePlan, images::FileImages};
    use api::FaultCode;
    use api::ids::VolumeId;
    use api::images::ImageFormat;
    use api::units::Percent;
    use std::os::unix::fs::{FileExt, MetadataExt};
    use tokio::sync::watch;
    use vmm::disk::content::{ImageFile, ImageFormat as Packed};

    const DISK: u64 = (20 << 20) + 512;

    struct Pool {
        data: tempfile::TempDir,
        pool: HostVolumes,
    }

    impl Pool {
        fn new() -> Self {
            let data = tempfile::tempdir().unwrap();
            let pool = FileVolumes::open_pool(data.path()).unwrap();
            let pool = pool.with_converter(Arc::new(OpenConverter)).standalone();
            Self { data, pool }
        }

        fn image(&self, bytes: &[u8]) -> ImageId {
            let image = ImageId::mint();
            fs::write(self.path(format!("images/{image}")), bytes).unwrap();
            image
        }

        fn path(&self, name: String) -> PathBuf {
            self.data.path().join(name)
        }

        fn bases(&self) -> usize {
            fs::read_dir(self.path("bases".into())).unwrap().count()
        }

        async fn make(
            &self,
            image: ImageId,
            format: ImageFormat,
            mib: u64,
        ) -> Result<VolumeId, hostd_state::Fault> {
            let volume = VolumeId::mint();
            let plan = VolumePlan {
                kind: Default::default(),
                volume,
                size_bytes: mib << 20,
                from: Some(Source {
                    image,
                    format,
                    part: None,
                    linked: Some(DISK),
                }),
            };
            let progress = watch::Sender::new(Percent(0));
            self.pool.create(plan, progress.clone()).await?;
            assert_eq!(*progress.borrow(), Percent(100));
            Ok(volume)
        }
    }

    #[tokio::test]
    async fn clones_of_a_packed_image_share_one_base_that_goes_with_the_last_of_them() {
        let pool = Pool::new();
        let image = pool.image(&qcow2_image(DISK, &[7; 8192]));
        let packed = ImageFormat::Qcow2;
        // Side by side, as the reconciler does it.
        let (one, other) = tokio::join!(pool.make(image, packed, 64), pool.make(image, packed, 21));
        let (one, other) = (one.unwrap(), other.unwrap());
        assert_eq!(pool.bases(), 1);
        let base = fs::read(pool.path(format!("bases/{image}.raw"))).unwrap();
        assert!(base.len() as u64 == DISK && base[..8192] == [7; 8192]);
        assert!(base[8192..].iter().all(|byte| *byte == 0));
        let mut listed: Vec<_> = pool.pool.list().await.unwrap();
        listed.retain(|stored| [one, other].contains(&stored.id) && stored.size_bytes < 1 << 20);
        assert_eq!(listed.len(), 2, "they take next to no space");

        // Nothing is read of the packed image any more.
        fs::write(pool.path(format!("images/{image}")), b"damaged").unwrap();
        let third = pool.make(image, packed, 21).await.unwrap();
        // It grows when its VM's process is told.
        pool.pool.grow(third, 32 << 20).await.unwrap();

        let reader = pool.pool.open_base_of(third, image).await.unwrap();
        for volume in [one, other, third] {
            pool.pool.remove(volume).await.unwrap();
            pool.pool.remove(volume).await.unwrap();
        }
        assert_eq!(pool.pool.list().await.unwrap(), []);
        // Not while anybody reads it.
        let busy = pool.pool.remove_base(image).await.unwrap_err();
        assert_eq!((busy.code, pool.bases()), (FaultCode::VolumeInUse, 1));
        drop(reader);
        pool.pool.remove_base(image).await.unwrap();
        pool.pool.remove_base(image).await.unwrap();
        assert_eq!(pool.bases(), 0);
        let gone = pool.pool.open_base_of(third, image).await.unwrap_err();
        assert_eq!(gone.code, FaultCode::StorageError);
    }

    #[tokio::test]
    async fn a_raw_image_is_its_own_base() {
        let pool = Pool::new();
        let image = pool.image(&vec![5; DISK as usize]);
        let volume = pool.make(image, ImageFormat::Raw, 21).await.unwrap();
        let [one, other] = ["images/", "bases/"].map(|folder| {
            let end = if folder == "bases/" { ".raw" } else { "" };
            fs::metadata(pool.path(format!("{folder}{image}{end}"))).unwrap()
        });
        assert_eq!(one.ino(), other.ino());
        // Should the image go in spite of all, its clones have their bytes still.
        let images = FileImages::open_store(pool.data.path()).unwrap();
        images.remove(image).await.unwrap();
        let base = pool.pool.open_base_of(volume, image).await.unwrap();
        let mut bytes = [0; 512];
        base.read_exact_at(&mut bytes, DISK - 512).unwrap();
        assert_eq!(bytes, [5; 512]);
        // One writer, as with any volume.
        let writer = pool.pool.open(volume, false).await.unwrap();
        let busy = pool.pool.open(volume, true).await.unwrap_err();
        assert_eq!(busy.code, FaultCode::VolumeInUse);
        drop(writer);
        // Its file is an overlay: what reads images takes it for incomplete, and follows no name.
        let file = pool.pool.open(volume, true).await.unwrap();
        let opened = ImageFile::new(file.into()).unwrap().open(Packed::Qcow2);
        let refused = opened.map(drop).unwrap_err().to_string();
        assert!(refused.contains("backing file"), "{refused}");
        let path = pool.path(format!("volumes/{volume}.qcow2"));
        let checked = std::process::Command::new("qemu-img")
            .args(["check", "-f", "qcow2"])
            .arg(path)
            .output();
        match checked {
            Ok(output) => assert!(output.status.success(), "{output:?}"),
            Err(error) => eprintln!("SKIP: qemu-img does not run: {error}"),
        }
    }

    #[tokio::test]
    async fn what_cannot_be_linked_to_is_refused_in_words_and_leaves_nothing() {
        let pool = Pool::new();
        let packed = ImageFormat::Qcow2;
        let mut bytes = qcow2_image(DISK, b"x");
        let good = pool.image(&bytes);
        let small = pool.make(good, packed, 20).await.unwrap_err();
        assert_eq!(small.code, FaultCode::ImageTooLarge);
        // The L2 table leads out of the file.
        bytes[4 << 16..][..2].copy_from_slice(&[0x80, 0xff]);
        let bad = pool.image(&bytes);
        let unusable = pool.make(bad, packed, 21).await.unwrap_err();
        assert_eq!(unusable.code, FaultCode::ImageUnusable);
        let absent = pool.make(ImageId::mint(), ImageFormat::Raw, 21).await;
        assert_eq!(absent.unwrap_err().code, FaultCode::StorageError);
        assert_eq!(pool.bases(), 0);
        assert_eq!(pool.pool.list().await.unwrap(), []);
        let volumes = pool.path("volumes".into());
        assert_eq!(fs::read_dir(volumes).unwrap().count(), 0);

        // What a power cut left.
        fs::write(pool.path(format!("bases/{good}.tmp")), b"half").unwrap();
        FileVolumes::open_pool(pool.data.path()).unwrap();
        assert_eq!(pool.bases(), 0);
    }
}
