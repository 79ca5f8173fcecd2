//! Exports with the sandboxed converter, and from a block device.

use std::fs;
use std::sync::Arc;

use api::ids::{ImageId, VolumeId};
use api::images::ImageFormat;
use api::units::Percent;
use hostd::storage::convert::Converter;
use hostd::storage::convert_process::ConvertProcess;
use hostd::storage::export::{Disk, Job};
use hostd::storage::file::FileVolumes;
use hostd::storage::{Progress, Source, VolumePlan};
use hostd_sys::loops::LoopDevice;
use vmm::disk::qcow2::Format;
use vmm::disk::qcow2::merge::Merge;

use crate::common::launch_config;

#[tokio::test]
async fn an_overlay_is_mapped_in_the_sandbox() {
    const SIZE: u64 = 4 << 20;
    let folder = tempfile::tempdir().unwrap();
    let Some(config) = launch_config(folder.path()) else {
        return;
    };
    let converter: Arc<dyn Converter> = Arc::new(ConvertProcess {
        program: config.program,
        root: folder.path().join("convert"),
    });
    let data = folder.path().join("data");
    let pool = FileVolumes::open_pool(&data).unwrap().standalone();
    let (image, volume) = (ImageId::mint(), VolumeId::mint());
    let mut expected = vec![7; 1 << 20];
    fs::write(data.join(format!("images/{image}")), &expected).unwrap();
    let plan = VolumePlan {
        from: Some(Source {
            image,
            format: ImageFormat::Raw,
            part: None,
            linked: Some(1 << 20),
        }),
        ..VolumePlan::empty(volume, SIZE)
    };
    pool.create(plan, Progress::new(Percent(0))).await.unwrap();

    // Writes the clone's first cluster by merging another overlay into it.
    let mut written = hostd::fake::qcow2_image(SIZE, &[9; 1 << 16]);
    // The offset and length of a backing file's name.
    (written[15], written[19]) = (200, 1);
    fs::write(data.join("written"), written).unwrap();
    let written = fs::File::open(data.join("written")).unwrap();
    let clone = pool.open(volume, false).await.unwrap();
    let merge = Merge::new(written.into(), clone.into(), Format::Qcow2).unwrap();
    merge.run(&mut |_, _| Ok(())).unwrap();
    expected[..1 << 16].fill(9);
    expected.resize(SIZE as usize, 0);

    let disk = Disk::open(&pool, &converter, (volume, SIZE), &[0], Some(image));
    let prepared = Job::Raw(disk.await.unwrap()).prepare(&mut |_| Ok(()));
    let mut exported = Vec::new();
    prepared.unwrap().write(&mut exported).unwrap();
    assert!(exported == expected);
}

/// LVM, Ceph and iSCSI volumes are block devices, which have no length and report no holes.
#[tokio::test]
async fn a_block_device_is_exported_without_its_zeroes() {
    const SIZE: u64 = 8 << 20;
    let folder = tempfile::tempdir().unwrap();
    if launch_config(folder.path()).is_none() {
        return;
    }
    let mut expected = vec![0; SIZE as usize];
    expected[5 << 20] = 7;
    let backing = folder.path().join("backing");
    fs::write(&backing, &expected).unwrap();
    let device = LoopDevice::over(&fs::File::open(backing).unwrap()).unwrap();
    let (pool, volume) = (
        FileVolumes::open_pool(folder.path()).unwrap().standalone(),
        VolumeId::mint(),
    );
    let link = folder.path().join(format!("volumes/{volume}.raw"));
    std::os::unix::fs::symlink(device.path(), link).unwrap();

    let converter: Arc<dyn Converter> = Arc::new(ConvertProcess::appliance());
    let mut files = Vec::new();
    for job in [Job::Raw, Job::Qcow2] {
        let disk = Disk::open(&pool, &converter, (volume, SIZE), &[0], None);
        let prepared = job(disk.await.unwrap()).prepare(&mut |_| Ok(()));
        let mut exported = Vec::new();
        prepared.unwrap().write(&mut exported).unwrap();
        files.push(exported);
    }
    assert!(files[0] == expected);
    // Five clusters of metadata precede the only data cluster.
    assert!(files[1][5 << 16..] == expected[5 << 20..][..1 << 16]);
}
