//! Calls reach the pool that the replicated state names, and no other.

use super::*;
use crate::file::shared::PoolPlan;
use crate::file::shared::tests::mounted;
use crate::{Overlay, VolumePlan};
use api::FaultCode;
use api::ids::HostId;
use api::pools::PoolKind;
use api::units::Percent;
use tokio::sync::watch;

#[derive(Default)]
struct Agreed(BTreeMap<VolumeId, PoolId>);

impl Places for Agreed {
    fn of_volume(&self, volume: VolumeId) -> Option<PoolId> {
        self.0.get(&volume).copied()
    }
    fn of_vm(&self, _: VmId) -> Option<PoolId> {
        self.0.values().next().copied()
    }
    fn is_here(&self, _: VmId) -> bool {
        true
    }
}

#[tokio::test]
async fn a_volume_is_made_in_its_pool_and_nowhere_else_when_that_is_away() {
    let data = tempfile::tempdir().unwrap();
    let own = FileVolumes::open_pool(data.path()).unwrap();
    let (pool, here, there) = (PoolId::mint(), VolumeId::mint(), VolumeId::mint());
    let place = Place {
        data: data.path().to_owned(),
        host: HostId::mint(),
    };
    let agreed = Arc::new(Agreed(BTreeMap::from([(there, pool)])));
    let volumes = HostVolumes::new(own, place, agreed);
    let make = |volume| {
        let plan = VolumePlan::empty(volume, 1 << 20);
        volumes.create(plan, watch::Sender::new(Percent(0)))
    };
    make(here).await.unwrap();
    assert_eq!(make(there).await.unwrap_err().code, FaultCode::PoolAway);
    let plan = PoolPlan {
        pool,
        kind: PoolKind::Nfs {
            server: "127.0.0.1".into(),
            export: "/x".into(),
        },
        founded: false,
    };
    let no_server = volumes.ensure_pool(plan).await.unwrap_err();
    assert!(
        no_server.code.as_str().starts_with("pool_"),
        "{no_server:?}"
    );
    assert_eq!(volumes.pools(), [pool]);
    assert_eq!(make(there).await.unwrap_err().code, FaultCode::PoolAway);
    let listed = volumes.list().await.unwrap();
    assert_eq!(listed.iter().map(|v| v.id).collect::<Vec<_>>(), [here]);
    assert_eq!(
        volumes.list_pool(pool).await.unwrap_err().code,
        FaultCode::PoolAway
    );
}

#[tokio::test]
async fn a_vm_is_claimed_in_its_pool() {
    let data = tempfile::tempdir().unwrap();
    let own = FileVolumes::open_pool(data.path()).unwrap();
    let (pool, vm) = (PoolId::mint(), VmId::mint());
    let place = Place {
        data: data.path().to_owned(),
        host: HostId::mint(),
    };
    let agreed = Arc::new(Agreed(BTreeMap::from([(VolumeId::mint(), pool)])));
    let volumes = HostVolumes::new(own.clone(), place, agreed);
    assert_eq!(
        volumes.claim(vm, 7).await.unwrap_err().code,
        FaultCode::PoolAway
    );
    assert_eq!(volumes.claims().await.unwrap(), []);
    volumes.shared().insert(pool, mounted(data.path()));
    volumes.claim(vm, 7).await.unwrap();
    assert_eq!(volumes.claims().await.unwrap(), [(vm, 7)]);
    assert_eq!(own.claims.list().unwrap(), []);
    volumes.remove_claims(vm).await.unwrap();
    assert_eq!(volumes.claims().await.unwrap(), []);
}
#[tokio::test]
async fn a_pool_that_can_not_be_read_hides_nobody_elses_overlays() {
    let data = tempfile::tempdir().unwrap();
    let own = FileVolumes::open_pool(data.path()).unwrap();
    let place = Place {
        data: data.path().to_owned(),
        host: HostId::mint(),
    };
    let volumes = HostVolumes::new(own, place, Arc::new(Agreed::default()));
    // Whichever of them is asked first.
    let ids = [PoolId::mint(), PoolId::mint(), PoolId::mint()];
    for id in ids {
        volumes.shared().insert(id, mounted(data.path()));
    }
    let folders = std::fs::read_dir(data.path().join("pools")).unwrap();
    let folders: Vec<_> = folders
        .map(|it| it.unwrap().path().join("volumes"))
        .collect();
    let (broken, whole) = folders.split_first().unwrap();
    std::fs::remove_dir(broken).unwrap();
    std::fs::write(broken, "no folder").unwrap();
    let own = data.path().join("volumes");
    let mut made: Vec<_> = whole
        .iter()
        .chain([&own])
        .map(|folder| {
            let overlay = Overlay {
                volume: VolumeId::mint(),
                number: 1,
            };
            let name = format!("{}.{}.qcow2", overlay.volume, overlay.number);
            std::fs::write(folder.join(name), "").unwrap();
            overlay
        })
        .collect();
    let mut found = volumes.overlays().await.unwrap();
    made.sort_unstable();
    found.sort_unstable();
    assert_eq!(found, made);
}
