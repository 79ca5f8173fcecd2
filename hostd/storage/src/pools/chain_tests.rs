//! A driver of block devices can keep qcow2 chains: callers do not depend on the kind of pool.

use std::os::unix::fs::FileExt;

use api::ids::HostId;
use api::units::Percent;

use super::*;
use crate::file::overlays::tests::{SIZE, open};
use crate::file::shared::tests::mounted;
use crate::{DiskLayers, Overlay, Progress, VolumePlan};

struct InPool(PoolId);

impl Places for InPool {
    fn of_volume(&self, _: VolumeId) -> Option<PoolId> {
        Some(self.0)
    }
    fn of_vm(&self, _: VmId) -> Option<PoolId> {
        None
    }
    fn is_here(&self, _: VmId) -> bool {
        true
    }
}

#[tokio::test]
async fn chains_work_in_a_pool_that_is_run_as_block_devices() {
    let [data, devices] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (pool, volume) = (PoolId::mint(), VolumeId::mint());
    let place = Place {
        data: data.path().to_owned(),
        host: HostId::mint(),
    };
    let host = HostVolumes::new(open(data.path()), place, Arc::new(InPool(pool)));
    let driver = BlockPool::healthy(Arc::new(open(devices.path())), mounted(data.path()));
    locked(&host.blocks).insert(pool, Arc::new(driver));

    let plan = VolumePlan::empty(volume, SIZE);
    host.create(plan, Progress::new(Percent(0))).await.unwrap();
    let overlay = Overlay { volume, number: 1 };
    host.create_overlay(overlay, 0, SIZE, false).await.unwrap();
    assert_eq!(host.overlays().await.unwrap(), [overlay]);
    assert_eq!(host.list_pool_overlays(pool).await.unwrap(), [overlay]);
    assert_eq!(host.own.find_overlays().unwrap(), []);

    let disk = DiskLayers {
        volume,
        chain: &[1, 0],
        linked: None,
    };
    let check = |attached: crate::Attachment| {
        let mut magic = [0; 4];
        attached.head.read_exact_at(&mut magic, 0).unwrap();
        assert_eq!(&magic, b"QFI\xfb");
        assert_eq!(attached.backing.len(), 1);
        assert_eq!(attached.backing[0].metadata().unwrap().len(), SIZE);
        assert!(attached.backing[0].write_all_at(&[1], 0).is_err());
    };
    check(host.attach_disk(disk, false).await.unwrap());
    check(host.attach_incoming(disk, false).await.unwrap());

    host.merge_overlay(overlay, 0, SIZE).await.unwrap();
    host.remove_overlay(overlay).await.unwrap();
    assert_eq!(host.overlays().await.unwrap(), []);
}
