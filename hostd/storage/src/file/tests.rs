//! Volumes in a temporary folder.

use super::*;
use crate::Source;
use crate::fixtures::{OpenConverter, qcow2_image};
use crate::pools::HostVolumes;
use api::FaultCode;
use api::images::ImageFormat;
use std::os::unix::fs::{FileExt, MetadataExt};
use tokio::sync::watch;

fn pool() -> (tempfile::TempDir, HostVolumes) {
    let data = tempfile::tempdir().unwrap();
    let pool = FileVolumes::open_pool(data.path()).unwrap();
    (
        data,
        pool.with_converter(Arc::new(OpenConverter)).standalone(),
    )
}

fn plan(size_bytes: u64, image: Option<ImageId>) -> VolumePlan {
    let from = image.map(|image| Source {
        image,
        format: ImageFormat::Raw,
        part: None,
        linked: None,
    });
    VolumePlan {
        kind: Default::default(),
        volume: VolumeId::mint(),
        size_bytes,
        from,
    }
}

fn progress() -> Progress {
    watch::Sender::new(Percent(0))
}

#[tokio::test]
async fn a_volume_is_made_once_and_removed_once() {
    let (_data, pool) = pool();
    let plan = plan(3 << 20, None);
    pool.create(plan.clone(), progress()).await.unwrap();
    pool.open(plan.volume, false)
        .await
        .unwrap()
        .write_all_at(b"kept", 0)
        .unwrap();
    pool.create(plan.clone(), progress()).await.unwrap();
    let mut start = [0; 4];
    pool.open(plan.volume, true)
        .await
        .unwrap()
        .read_exact_at(&mut start, 0)
        .unwrap();
    assert_eq!(&start, b"kept");
    assert_eq!(
        pool.list().await.unwrap(),
        [Stored {
            id: plan.volume,
            size_bytes: 3 << 20
        }]
    );
    pool.remove(plan.volume).await.unwrap();
    pool.remove(plan.volume).await.unwrap();
    assert_eq!(pool.list().await.unwrap(), []);
}

#[tokio::test]
async fn a_volume_grows_while_it_is_open_and_never_shrinks() {
    let (_data, pool) = pool();
    let plan = plan(1 << 20, None);
    pool.create(plan.clone(), progress()).await.unwrap();
    let file = pool.open(plan.volume, false).await.unwrap();
    file.write_all_at(b"kept", (1 << 20) - 4).unwrap();
    for (asked, len) in [(3 << 20, 3 << 20), (2 << 20, 3 << 20), (3 << 20, 3 << 20)] {
        pool.grow(plan.volume, asked).await.unwrap();
        assert_eq!(file.metadata().unwrap().len(), len);
    }
    let mut around = [1; 8];
    file.read_exact_at(&mut around, (1 << 20) - 4).unwrap();
    assert_eq!(&around, b"kept\0\0\0\0");
    let full = pool.grow(plan.volume, 1 << 60).await.unwrap_err();
    assert_eq!(full.code, FaultCode::NoSpace);
    assert_eq!(file.metadata().unwrap().len(), 3 << 20);
    let absent = pool.grow(VolumeId::mint(), 1 << 20).await.unwrap_err();
    assert_eq!(absent.code, FaultCode::StorageError);
}

#[test]
fn growth_by_a_write_excludes_writers_and_changes_no_data() {
    let named = tempfile::NamedTempFile::new().unwrap();
    let grow = |len| lengthen_by_write(&open_unlocked(named.path(), false).unwrap(), len);
    let len = || named.path().metadata().unwrap().len();
    grow(2 << 20).unwrap();
    assert_eq!(len(), 2 << 20);

    let writer = open_locked(named.path(), false).unwrap();
    writer.write_all_at(b"kept", (1 << 20) - 2).unwrap();
    writer.write_all_at(b"last", (2 << 20) - 4).unwrap();
    let refused = grow(3 << 20).unwrap_err();
    assert_eq!(Errno::from_io_error(&refused), Some(Errno::WOULDBLOCK));
    assert_eq!(len(), 2 << 20);
    rustix::fs::flock(&writer, FlockOperation::Unlock).unwrap();

    // A host that saw the file before it had these sizes, while a reader has it open.
    let _reader = open_locked(named.path(), true).unwrap();
    let mut expected = fs::read(named.path()).unwrap();
    for late in [1 << 20, 2 << 20] {
        grow(late).unwrap();
        assert!(fs::read(named.path()).unwrap() == expected);
    }
    grow(3 << 20).unwrap();
    expected.resize(3 << 20, 0);
    assert!(fs::read(named.path()).unwrap() == expected);
}

#[test]
fn who_is_late_with_making_a_file_longer_cuts_nothing_off() {
    let file = tempfile::tempfile().unwrap();
    lengthen(&file, 3 << 20).unwrap();
    file.write_all_at(b"kept", (1 << 20) - 2).unwrap();
    lengthen(&file, 1 << 20).unwrap();
    assert_eq!(file.metadata().unwrap().len(), 3 << 20);
    let mut kept = [0; 4];
    file.read_exact_at(&mut kept, (1 << 20) - 2).unwrap();
    assert_eq!(&kept, b"kept");
}

#[tokio::test]
async fn a_volume_from_an_image_has_its_bytes_its_holes_and_its_own_size() {
    let (_data, pool) = pool();
    let image = ImageId::mint();
    let file = File::create(pool.own.image_path(image)).unwrap();
    file.write_all_at(&[7; 8192], 1 << 20).unwrap();
    file.set_len(40 << 20).unwrap();
    let plan = plan(64 << 20, Some(image));
    let told = progress();
    pool.create(plan.clone(), told.clone()).await.unwrap();
    assert_eq!(*told.borrow(), Percent(100));
    let volume = pool.open(plan.volume, true).await.unwrap();
    let mut bytes = [0; 8192];
    volume.read_exact_at(&mut bytes, 1 << 20).unwrap();
    assert_eq!(bytes, [7; 8192]);
    let metadata = volume.metadata().unwrap();
    assert_eq!(metadata.len(), 64 << 20);
    assert!(metadata.blocks() * 512 < 1 << 20, "holes were filled");
}

fn from_qcow2(pool: &HostVolumes, size_bytes: u64, bytes: &[u8]) -> VolumePlan {
    let image = ImageId::mint();
    fs::write(pool.own.image_path(image), bytes).unwrap();
    let from = Some(Source {
        image,
        format: ImageFormat::Qcow2,
        part: None,
        linked: None,
    });
    VolumePlan {
        kind: Default::default(),
        volume: VolumeId::mint(),
        size_bytes,
        from,
    }
}

#[tokio::test]
async fn a_volume_from_a_qcow2_image_has_the_disk_that_is_inside() {
    let (data, pool) = pool();
    let plan = from_qcow2(&pool, 64 << 20, &qcow2_image(40 << 20, &[7; 8192]));
    let told = progress();
    pool.create(plan.clone(), told.clone()).await.unwrap();
    assert_eq!(*told.borrow(), Percent(100));
    let path = pool.own.path(plan.volume);
    let bytes = fs::read(&path).unwrap();
    assert_eq!(bytes.len(), 64 << 20);
    assert_eq!(bytes[..8192], [7; 8192]);
    assert!(bytes[8192..].iter().all(|byte| *byte == 0));
    let blocks = fs::metadata(&path).unwrap().blocks();
    assert!(blocks * 512 < 1 << 20, "zeroes were written");

    // One with much in it, packed by somebody else, against what they say is in it.
    let [raw, packed, back] =
        ["raw", "packed", "back"].map(|name| data.path().join(name).display().to_string());
    let mut disk = vec![0; (24 << 20) + 512];
    for (number, chunk) in disk.chunks_mut(4096).enumerate() {
        if number % 7 < 4 {
            chunk.fill((number % 251) as u8);
        }
    }
    fs::write(&raw, &disk).unwrap();
    let qemu_img = |args: &[&str]| std::process::Command::new("qemu-img").args(args).output();
    let Ok(done) = qemu_img(&["convert", "-c", "-f", "raw", "-O", "qcow2", &raw, &packed]) else {
        eprintln!("SKIP: qemu-img does not run");
        return;
    };
    assert!(done.status.success(), "{done:?}");
    let plan = from_qcow2(&pool, 25 << 20, &fs::read(&packed).unwrap());
    pool.create(plan.clone(), progress()).await.unwrap();
    let volume = pool.own.path(plan.volume);
    fs::copy(&volume, &back).unwrap();
    let done = qemu_img(&["compare", "-f", "qcow2", "-F", "raw", &packed, &back]).unwrap();
    assert!(done.status.success(), "{done:?}");
    let written = fs::metadata(&volume).unwrap().blocks() * 512;
    assert!(written < 25 << 20, "{written}");
}

#[tokio::test]
async fn a_qcow2_image_that_cannot_be_used_is_refused_in_words_and_leaves_nothing() {
    let (_data, pool) = pool();
    let good = qcow2_image(2 << 20, b"x");
    let with = |at: usize, field: &[u8]| {
        let mut bytes = good.clone();
        bytes[at..at + field.len()].copy_from_slice(field);
        bytes
    };
    for (bytes, code, words) in [
        (
            b"QFI\xfa".to_vec(),
            FaultCode::ImageUnusable,
            "not a qcow2 image",
        ),
        (with(15, &[200]), FaultCode::ImageUnusable, "backing file"),
        (
            with(79, &[4]),
            FaultCode::ImageUnusable,
            "external data file",
        ),
        (with(35, &[1]), FaultCode::ImageUnusable, "encryption"),
        (with(4, &[9]), FaultCode::ImageUnusable, "version"),
        // The L2 table leads out of the file: only seen on the way.
        (
            with(4 << 16, &[0x80, 0xff]),
            FaultCode::ImageUnusable,
            "past the end",
        ),
        (good.clone(), FaultCode::ImageTooLarge, "2 MiB"),
    ] {
        let fault = pool
            .create(from_qcow2(&pool, 1 << 20, &bytes), progress())
            .await
            .unwrap_err();
        // The size is looked at before the tables.
        let fault = match words {
            "past the end" => {
                assert_eq!(fault.code, FaultCode::ImageTooLarge);
                let again = from_qcow2(&pool, 2 << 20, &bytes);
                pool.create(again, progress()).await.unwrap_err()
            }
            _ => fault,
        };
        assert_eq!(fault.code, code, "{fault:?}");
        assert!(fault.cause.contains(words), "{words}: {fault:?}");
    }
    assert_eq!(fs::read_dir(&pool.own.volumes).unwrap().count(), 0);
}

#[tokio::test]
async fn what_does_not_fit_is_refused_in_words_and_leaves_nothing() {
    let (_data, pool) = pool();
    let fault = pool
        .create(plan(1 << 60, None), progress())
        .await
        .unwrap_err();
    assert_eq!(fault.code, FaultCode::NoSpace);
    let image = ImageId::mint();
    File::create(pool.own.image_path(image))
        .unwrap()
        .set_len(2 << 20)
        .unwrap();
    let fault = pool
        .create(plan(1 << 20, Some(image)), progress())
        .await
        .unwrap_err();
    assert_eq!(fault.code, FaultCode::ImageTooLarge);
    let fault = pool
        .create(plan(1 << 20, Some(ImageId::mint())), progress())
        .await
        .unwrap_err();
    assert_eq!(fault.code, FaultCode::StorageError);
    assert_eq!(fs::read_dir(&pool.own.volumes).unwrap().count(), 0);
}

#[tokio::test]
async fn one_writer_or_many_readers() {
    let (_data, pool) = pool();
    let plan = plan(1 << 20, None);
    pool.create(plan.clone(), progress()).await.unwrap();
    let readers = (
        pool.open(plan.volume, true).await.unwrap(),
        pool.open(plan.volume, true).await.unwrap(),
    );
    assert_eq!(
        pool.open(plan.volume, false).await.unwrap_err().code,
        FaultCode::VolumeInUse
    );
    drop(readers);
    let writer = pool.open(plan.volume, false).await.unwrap();
    assert_eq!(
        pool.open(plan.volume, true).await.unwrap_err().code,
        FaultCode::VolumeInUse
    );
    assert_eq!(
        pool.remove(plan.volume).await.unwrap_err().code,
        FaultCode::VolumeInUse
    );
    // A copy of the descriptor, as the VM process has it, keeps the lock alive.
    let copy = writer.try_clone().unwrap();
    drop(writer);
    assert_eq!(
        pool.open(plan.volume, false).await.unwrap_err().code,
        FaultCode::VolumeInUse
    );
    drop(copy);
    pool.open(plan.volume, false).await.unwrap();
}

#[tokio::test]
async fn leftovers_of_a_power_cut_are_removed_at_start() {
    let (data, pool) = pool();
    let leftover = pool.own.volumes.join(format!("{}.tmp", VolumeId::mint()));
    fs::write(&leftover, b"half").unwrap();
    assert_eq!(pool.list().await.unwrap(), []);
    FileVolumes::open_pool(data.path()).unwrap();
    assert!(!leftover.exists());
}

#[tokio::test]
async fn a_cancelled_copy_leaves_no_file() {
    let (_data, pool) = pool();
    let image = ImageId::mint();
    std::fs::write(pool.own.image_path(image), [7; 8192]).unwrap();
    let files = || std::fs::read_dir(&pool.own.volumes).unwrap().count();
    let (before, cancelled) = (files(), progress());
    crate::progress::cancel(&cancelled);
    let created = pool.create(plan(1 << 20, Some(image)), cancelled).await;
    assert!(created.is_err());
    assert_eq!(files(), before);
}

#[test]
fn a_large_shared_pool_is_listed_and_checked_without_inspecting_every_file() {
    let folder = tempfile::tempdir().unwrap();
    let pool = FileVolumes::open_shared(folder.path(), folder.path()).unwrap();
    let ids = Vec::from_iter((0..1000).map(|_| VolumeId::mint()));
    for id in &ids {
        let file = File::create(pool.raw_path(*id)).unwrap();
        file.set_len(4096).unwrap();
    }
    let found = pool.find_volumes(&|id| id == ids[0]).unwrap();
    assert_eq!(found.len(), ids.len());
    let inspected = found.iter().filter(|it| it.size_bytes > 0);
    assert!(inspected.map(|it| it.id).eq([ids[0]]));
    let promised = pool.space().unwrap().promised_bytes;
    assert_eq!(promised, INSPECTED_MAX as u64 * 4096);
}
