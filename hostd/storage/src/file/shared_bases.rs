//! The base images of linked clones in a shared pool.
//!
//! ```text
//! POOL/bases/<image>.raw      the unpacked image, for the next clone
//! POOL/bases/<volume>.base    a hard link to that file, which the clone reads
//! ```
//! The server counts the links, so hosts need no agreement on when a base can be removed: a race
//! costs a second copy of the image and never a clone's data.

use std::fs::{self, DirBuilder, File};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::PoisonError;

use api::ids::{ImageId, VolumeId};
use vmm::disk::qcow2::{self, Below, Format};

use crate::error::{StorageError, at};
use crate::file::unfinished::{new_file, publish, unfinished};
use crate::file::{FileVolumes, list, open_locked, remove_durably, sync_folder};
use crate::{Progress, VolumePlan};

impl FileVolumes {
    fn base_link(&self, volume: VolumeId) -> PathBuf {
        self.bases.folder().join(format!("{volume}.base"))
    }

    /// Opens the base of a linked clone for reading, in a local or a shared pool.
    pub(crate) fn open_clone_base(
        &self,
        volume: VolumeId,
        image: ImageId,
    ) -> Result<File, StorageError> {
        match self.is_shared {
            true => open_locked(&self.base_link(volume), true),
            false => self.bases.open(image),
        }
    }

    /// Writes an empty linked clone to `path`. The first clone of an image also copies the image.
    pub(crate) fn fill_shared_clone(
        &self,
        plan: &VolumePlan,
        image: ImageId,
        base_bytes: u64,
        path: &Path,
        progress: &Progress,
    ) -> Result<File, StorageError> {
        let folder = self.bases.folder();
        let created = DirBuilder::new().recursive(true).mode(0o700).create(folder);
        created.map_err(at("create", folder))?;
        let (cached, link) = (self.bases.path(image), self.base_link(plan.volume));
        let making = self
            .bases
            .making
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        match fs::hard_link(&cached, &link) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let base = VolumePlan {
                    size_bytes: base_bytes,
                    ..plan.clone()
                };
                let temporary = unfinished(&self.volumes, &image.to_string());
                self.unpack_base(&base, &temporary, progress)
                    .and_then(|file| publish(file, &temporary, &link, folder))
                    .inspect_err(|_| drop(fs::remove_file(&temporary)))?;
                // Fails if another host has cached its own copy meanwhile.
                let _ = fs::hard_link(&link, &cached);
            }
            Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                return Err(at("link", &cached)(error));
            }
            _ => {}
        }
        drop(making);
        sync_folder(folder)?;
        let below = Below {
            name: &format!("../bases/{}.base", plan.volume),
            format: Format::Raw,
        };
        let file = new_file(path)?;
        qcow2::create(&file, plan.size_bytes, Some(below)).map_err(at("fill", path))?;
        self.finish(file, path)
    }

    fn unpack_base(
        &self,
        base: &VolumePlan,
        path: &Path,
        progress: &Progress,
    ) -> Result<File, StorageError> {
        let (wanted, left) = (base.size_bytes, self.space()?.left());
        if wanted > left {
            return Err(StorageError::Full { wanted, left });
        }
        let file = new_file(path)?;
        self.fill_from_image(base, &file, path, progress)?;
        file.set_len(wanted).map_err(at("size", path))?;
        self.finish(file, path)
    }

    fn finish(&self, file: File, path: &Path) -> Result<File, StorageError> {
        rustix::fs::fchmod(&file, self.mode.into()).map_err(at("set the mode of", path))?;
        file.sync_all().map_err(at("sync", path))?;
        Ok(file)
    }

    /// Removes a deleted volume's link, and the images that no clone links to.
    pub(crate) fn remove_base_link(&self, volume: VolumeId) -> Result<(), StorageError> {
        let folder = self.bases.folder();
        if !self.is_shared || !folder.exists() {
            return Ok(());
        }
        remove_durably(&self.base_link(volume), folder)?;
        for image in list::<ImageId>(folder, ".raw")? {
            let path = self.bases.path(image.id);
            // Opening the file refreshes the NFS client's cached link count.
            let metadata = File::open(&path).and_then(|file| file.metadata());
            if metadata.is_ok_and(|it| it.nlink() == 1) {
                remove_durably(&path, folder)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use api::images::ImageFormat;
    use api::units::Percent;

    use super::*;
    use crate::Source;

    #[tokio::test]
    async fn a_base_is_stored_once_and_lasts_as_long_as_its_clones() {
        let [export, first, second] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let hosts = [&first, &second].map(|data| {
            FileVolumes::open_shared(export.path(), data.path())
                .unwrap()
                .standalone()
        });
        let (image, content) = (ImageId::mint(), "base".repeat(1024));
        fs::create_dir(first.path().join("images")).unwrap();
        fs::write(first.path().join(format!("images/{image}")), &content).unwrap();
        let volumes = [VolumeId::mint(), VolumeId::mint()];
        // Only the first host has the image.
        for (host, volume) in hosts.iter().zip(volumes) {
            let mut plan = VolumePlan::empty(volume, 1 << 20);
            plan.from = Some(Source {
                image,
                format: ImageFormat::Raw,
                part: None,
                linked: Some(4096),
            });
            host.create(plan, Progress::new(Percent(0))).await.unwrap();
        }
        let base = hosts[1].open_base_of(volumes[1], image).await.unwrap();
        assert_eq!(base.metadata().unwrap().nlink(), 3);

        hosts[0].remove(volumes[0]).await.unwrap();
        let base = hosts[0].open_base_of(volumes[1], image).await.unwrap();
        assert_eq!(std::io::read_to_string(base).unwrap(), content);
        hosts[1].remove(volumes[1]).await.unwrap();
        assert_eq!(
            fs::read_dir(export.path().join("bases")).unwrap().count(),
            0
        );
    }
}
