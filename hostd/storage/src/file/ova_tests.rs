//! Volumes that are filled from the disks of an OVA.

use std::fs::{self, File};
use std::sync::Arc;

use api::FaultCode;
use api::ids::{ImageId, VolumeId};
use api::images::ImageFormat;
use api::units::Percent;
use hostd_state::records::volumes::ImagePart;
use tokio::sync::watch;

use super::FileVolumes;
use crate::convert::{Converter, Found, Job};
use crate::fixtures::{DESCRIPTION, OpenConverter, ova};
use crate::{Source, VolumePlan};

#[tokio::test]
async fn a_volume_is_filled_from_a_disk_in_the_archive() {
    let data = tempfile::tempdir().unwrap();
    let pool = FileVolumes::open_pool(data.path()).unwrap();
    let pool = pool.with_converter(Arc::new(OpenConverter)).standalone();
    let bytes = ova(DESCRIPTION, [&[1; 100_000], &[2; 200_000]]);
    let image = ImageId::mint();
    let path = data.path().join(format!("images/{image}"));
    fs::write(&path, &bytes).unwrap();
    let found = OpenConverter.run(Job::Appliance, &File::open(path).unwrap(), None, None);
    let Ok(Found::Appliance(vm)) = found else {
        panic!("{found:?}");
    };
    for (number, disk) in vm.disks.iter().enumerate() {
        let plan = VolumePlan {
            kind: Default::default(),
            volume: VolumeId::mint(),
            size_bytes: disk.virtual_bytes,
            from: Some(Source {
                image,
                format: ImageFormat::Vmdk,
                linked: None,
                part: Some(ImagePart {
                    start: disk.start,
                    length: disk.length,
                }),
            }),
        };
        pool.create(plan.clone(), watch::Sender::new(Percent(0)))
            .await
            .unwrap();
        let volume = fs::read(data.path().join(format!("volumes/{}.raw", plan.volume))).unwrap();
        assert_eq!(volume.len() as u64, disk.virtual_bytes);
        let content = (number + 1) * 100_000;
        assert!(
            volume[..content]
                .iter()
                .all(|byte| usize::from(*byte) == number + 1)
        );
        assert!(volume[content..].iter().all(|byte| *byte == 0));
        let mut behind = plan.clone();
        behind.volume = VolumeId::mint();
        behind.from.as_mut().unwrap().part.as_mut().unwrap().start = bytes.len() as u64;
        let fault = pool
            .create(behind, watch::Sender::new(Percent(0)))
            .await
            .unwrap_err();
        assert_eq!(fault.code, FaultCode::ImageUnusable);
    }
    drop(File::open(data.path()).unwrap());
}
