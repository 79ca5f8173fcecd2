//! Full copies of volumes: the disks of VMs that are cloned.
//!
//! ```text
//!   a file of the volume     read by the process that reads images ─┐
//!   what that lies on        the same                              ─┼─► one raw file, each written over what lies below it
//!   the first, or an image's disk, raw: its bytes as they are      ─┘
//! ```
//! Nothing that a VM's process may have written is understood here. Whoever asks sees to it that nothing of the volume changes meanwhile.

use std::fs::File;
use std::path::Path;

use vmm::disk::qcow2::Format;

use crate::convert::Job;
use crate::error::{StorageError, at};
use crate::file::copy::copy;
use crate::file::{FileVolumes, open_locked};
use crate::{CopyPlan, Progress};

impl FileVolumes {
    pub(crate) fn copy_now(
        &self,
        plan: &CopyPlan,
        progress: &Progress,
    ) -> Result<(), StorageError> {
        self.fill(plan.volume, plan.size_bytes, progress, |file, path| {
            // Its space is kept free from now on.
            file.set_len(plan.size_bytes).map_err(at("size", path))?;
            // All of them first, so that what is locked stays so until the end.
            let layers = self.layers(plan)?;
            for (layer, format) in layers.iter().rev() {
                self.write_over(layer, *format, file, path, plan.size_bytes, progress)?;
            }
            Ok(())
        })
    }

    /// The files that hold the disk together, from the first one down.
    pub(crate) fn layers(&self, plan: &CopyPlan) -> Result<Vec<(File, Format)>, StorageError> {
        let mut layers = Vec::new();
        for (depth, number) in plan.files.iter().enumerate() {
            let (path, format) = self.numbered(plan.of, *number);
            let file = match plan.is_head && depth == 0 {
                true => open_locked(&path, true)?,
                // A VM that runs may have it locked since it wrote to it, and does so no more.
                false => super::open_unlocked(&path, true)?,
            };
            layers.push((file, format));
        }
        if let Some(image) = plan.linked {
            layers.push((self.open_clone_base(plan.of, image)?, Format::Raw));
        }
        Ok(layers)
    }

    fn write_over(
        &self,
        layer: &File,
        format: Format,
        file: &File,
        path: &Path,
        size_bytes: u64,
        progress: &Progress,
    ) -> Result<(), StorageError> {
        match format {
            Format::Raw => {
                let there = layer.metadata().map_err(at("inspect", path))?.len();
                copy(layer, file, there.min(size_bytes), progress).map_err(at("fill", path))?;
                // Where blocks are shared it may be longer now.
                file.set_len(size_bytes).map_err(at("size", path))
            }
            Format::Qcow2 => {
                let job = Job::Merge {
                    packed: false,
                    size_bytes,
                };
                let merged = self.converter.run(job, layer, Some(file), Some(progress));
                merged.map(drop).map_err(StorageError::Convert)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert::{ConvertError, Converter, Found};
    use crate::file::overlays::tests::{Pool, SIZE, open};
    use api::FaultCode;
    use api::ids::VolumeId;
    use api::units::Percent;
    use hostd_state::Fault;
    use std::fs;
    use std::os::unix::fs::MetadataExt;
    use std::sync::Arc;
    use tokio::sync::watch;

    fn plan(pool: &Pool, files: &[u32], is_head: bool) -> CopyPlan {
        CopyPlan {
            volume: VolumeId::mint(),
            size_bytes: SIZE,
            of: pool.volume,
            files: files.to_vec(),
            linked: pool.linked,
            is_head,
        }
    }

    async fn copy(files: &FileVolumes, plan: &CopyPlan) -> Result<(), Fault> {
        let progress = watch::Sender::new(Percent(0));
        files.standalone().copy(plan.clone(), progress).await
    }

    fn path(pool: &Pool, name: impl std::fmt::Display) -> std::path::PathBuf {
        pool.data.path().join(format!("volumes/{name}"))
    }

    /// Two snapshots, and a head that has zeroes where there was something.
    async fn with_snapshots(pool: &Pool) {
        let files = &pool.host;
        pool.write(&[0], 4000, 4);
        for (number, chain) in [(1, &[1, 0][..]), (2, &[2, 1, 0])] {
            let overlay = pool.overlay(number);
            let made = files.create_overlay(overlay, number - 1, SIZE, false);
            made.await.unwrap();
            pool.write(chain, 1000 * u64::from(number), 1 + number as u8);
        }
        pool.write(&[2, 1, 0], 4000, 0);
    }

    #[tokio::test]
    async fn a_copy_reads_as_its_original_did_whoever_uses_that() {
        for pool in [Pool::new().await, Pool::linked().await] {
            with_snapshots(&pool).await;
            let files = &pool.files;
            // A VM that ran while both were taken has all files locked as when it wrote to them.
            let mut locked = vec![pool.host.open(pool.volume, false).await.unwrap()];
            for number in [1, 2] {
                let file = pool.host.open_overlay(pool.overlay(number), false).await;
                locked.push(file.unwrap());
            }
            for chain in [&[0][..], &[1, 0]] {
                let plan = plan(&pool, chain, false);
                copy(files, &plan).await.unwrap();
                let copied = path(&pool, format!("{}.raw", plan.volume));
                assert!(
                    fs::read(&copied).unwrap() == pool.read_all(chain),
                    "{chain:?}"
                );
            }
            let plan = plan(&pool, &[2, 1, 0], true);
            let busy = copy(files, &plan).await.unwrap_err();
            assert_eq!(busy.code, FaultCode::VolumeInUse);
            drop(locked);
            copy(files, &plan).await.unwrap();
            let copied = path(&pool, format!("{}.raw", plan.volume));
            let bytes = fs::read(&copied).unwrap();
            assert!(bytes == pool.read_all(&[2, 1, 0]));
            assert_eq!([bytes[0], bytes[512_000], bytes[1_024_000]], [1, 2, 3]);
            // Three clusters have something in them, and one only zeroes.
            let taken = fs::metadata(&copied).unwrap().blocks() * 512;
            assert!(taken <= 3 << 16, "{taken} bytes are taken");
            // Once more, as after a cut: whoever has it since keeps what is in it.
            fs::write(&copied, "changed").unwrap();
            copy(files, &plan).await.unwrap();
            assert_eq!(fs::read(&copied).unwrap(), b"changed");
        }
    }

    #[tokio::test]
    async fn a_copy_is_what_qemu_reads() {
        let pool = Pool::linked().await;
        with_snapshots(&pool).await;
        let plan = plan(&pool, &[2, 1, 0], true);
        copy(&pool.files, &plan).await.unwrap();
        let theirs = pool.data.path().join("theirs");
        let converted = std::process::Command::new("qemu-img")
            .args(["convert", "-f", "qcow2", "-O", "raw"])
            .arg(path(&pool, format!("{}.2.qcow2", pool.volume)))
            .arg(&theirs)
            .output();
        match converted {
            Ok(output) => assert!(output.status.success(), "{output:?}"),
            Err(error) => return eprintln!("SKIP: qemu-img does not run: {error}"),
        }
        let ours = fs::read(path(&pool, format!("{}.raw", plan.volume))).unwrap();
        assert!(fs::read(theirs).unwrap() == ours);
    }

    /// Writes something, and is ended.
    #[derive(Debug)]
    struct CutOff;

    impl Converter for CutOff {
        fn run(
            &self,
            _: Job,
            _: &File,
            volume: Option<&File>,
            _: Option<&Progress>,
        ) -> Result<Found, ConvertError> {
            use std::os::unix::fs::FileExt;
            volume.unwrap().write_all_at(b"half", 512).unwrap();
            let cause = "it was ended".to_owned();
            Err(ConvertError::Host { cause })
        }
    }

    #[tokio::test]
    async fn half_a_copy_is_none_and_it_is_made_from_the_beginning() {
        let pool = Pool::new().await;
        with_snapshots(&pool).await;
        let plan = plan(&pool, &[2, 1, 0], true);
        let cut_off = pool.files.clone().with_converter(Arc::new(CutOff));
        let failed = copy(&cut_off, &plan).await.unwrap_err();
        assert_eq!(failed.code, FaultCode::ConversionFailed);
        let here = || fs::read_dir(pool.data.path().join("volumes")).unwrap();
        assert_eq!(here().count(), 3, "nothing is left of it");

        // Of a host that went down meanwhile something is left, which nobody takes for a volume.
        fs::write(path(&pool, format!("{}.0.tmp", plan.volume)), b"half").unwrap();
        let files = open(pool.data.path());
        assert_eq!(here().count(), 3);
        assert_eq!(files.standalone().list().await.unwrap().len(), 1);
        copy(&files, &plan).await.unwrap();
        let copied = fs::read(path(&pool, format!("{}.raw", plan.volume))).unwrap();
        assert!(copied == pool.read_all(&[2, 1, 0]));
    }
}
