//! Each kind of pool declares consistent properties, and its driver has the matching capabilities.

use api::ids::PoolId;
use api::pools::{
    Allocation, Fencing, Medium, PoolFeature, PoolProperties, Reach, SharedLun, SnapshotMethod,
    VmStateHome,
};
use serde_json::json;

use super::shared_lun::cluster::{Identity, MetadataGuard, Standing, VolumeLabel};
use super::*;
use crate::file::FileVolumes;

pub(super) struct Nothing;

impl Ownership for Nothing {
    fn owns(&self, _: Object) -> bool {
        false
    }
    fn luns(&self) -> Vec<(LunBinding, bool)> {
        Vec::new()
    }
    fn cluster(&self) -> Option<Arc<dyn Cluster>> {
        Some(Arc::new(Nothing))
    }
}

impl Cluster for Nothing {
    fn settings(&self) -> Option<SharedLun> {
        None
    }
    fn name(&self) -> Option<String> {
        None
    }
    fn identity(&self) -> Option<Identity> {
        None
    }
    fn standing(&self) -> Standing {
        Standing::Excluded
    }
    fn may_write(&self, _: u64) -> bool {
        false
    }
    fn volume(&self, _: VolumeId) -> Option<VolumeLabel> {
        None
    }
    fn knows_layer(&self, _: VolumeId, _: u32) -> bool {
        false
    }
    fn own_metadata(&self, _: std::time::Duration) -> Result<MetadataGuard> {
        Err(DriverError::Fenced)
    }
}

fn kinds() -> Vec<PoolKind> {
    let host = HostId::mint();
    let kinds = json!([
        {"nfs": {"server": "nas", "export": "/vms"}},
        {"lvm_thin": {"host": host.to_string(), "disks": ["a"]}},
        {"ceph_rbd": {"monitors": ["mon"], "pool": "vms", "user": "lqx"}},
        {"iscsi": {"portal": "san", "target": "iqn.2026-01.example:vms"}},
        {"shared_lun": {"luns": ["naa.1"]}},
    ]);
    serde_json::from_value(kinds).unwrap()
}

#[test]
fn the_properties_of_each_kind_agree_with_its_features() {
    for kind in kinds() {
        let it = kind.properties();
        let lacks = |feature| it.unsupported.contains(&feature);
        let is_local = it.reach == Reach::OneHost;
        let in_files = it.medium == Medium::Files;
        let rules = [
            lacks(PoolFeature::Shared) == is_local,
            kind.host().is_some() == is_local,
            lacks(PoolFeature::Snapshots) == (it.snapshots == SnapshotMethod::None),
            lacks(PoolFeature::Grow) == (it.allocation == Allocation::WholeLuns),
            lacks(PoolFeature::LinkedClones) || it.has_chains(),
            // A move that involves block devices copies one layer only.
            lacks(PoolFeature::MoveSnapshots) || in_files,
            // Only a driver that knows the whole pool can keep a base for linked clones.
            lacks(PoolFeature::LinkedClones) || in_files || it.fencing == Fencing::HostReservations,
            (it.vm_state == VmStateHome::PoolFolder) == in_files,
            (it.fencing == Fencing::FileLocks) == in_files,
            it.fencing != Fencing::DeviceLocks || is_local,
        ];
        assert_eq!(rules.iter().position(|holds| !holds), None, "{kind:?}");
    }
}

#[track_caller]
fn check(driver: &dyn PoolDriver, declared: PoolProperties) {
    let found = [
        driver.chains().is_some(),
        driver.native_snapshots().is_some(),
        driver.state_volumes().is_some(),
        driver.datastore().is_some(),
    ];
    let expected = [
        declared.snapshots == SnapshotMethod::Chain,
        declared.snapshots == SnapshotMethod::Native,
        declared.vm_state == VmStateHome::StateVolume,
        declared.fencing == Fencing::HostReservations,
    ];
    assert_eq!(found, expected, "{declared:?}");
}

#[test]
fn drivers_have_the_capabilities_that_their_kinds_declare() {
    let (data, host) = (tempfile::tempdir().unwrap(), HostId::mint());
    let files = FileVolumes::open_pool(data.path()).unwrap();
    check(&files, PoolProperties::LOCAL);
    for kind in kinds() {
        let plan = PoolPlan {
            pool: PoolId::mint(),
            kind,
            founded: true,
        };
        let driver = for_pool(host, &plan, Arc::new(Nothing));
        check(driver.as_deref().unwrap_or(&files), plan.kind.properties());
    }
}
