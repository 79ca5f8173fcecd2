//! VMs made of other VMs.

use std::time::Duration;

use api::ErrorCode;
use api::snapshots::SnapshotCreate;
use api::units::Millis;
use api::vms::{DiskSpec, VmClone, VmPhase};
use hostd_state::apply::level::LEVEL;
use hostd_state::{Command, Meta};
use serde_json::json;

use super::journey::{image, vm_spec};
use super::lab::Lab;

const WITHIN: Duration = Duration::from_secs(10);

#[tokio::test]
async fn a_vm_is_cloned_from_a_snapshot_while_it_runs() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    image(&admin, "kernel", b"vmlinuz").await;
    let volume = serde_json::from_value(json!({"name": "root", "size": 16})).unwrap();
    let volume = admin.volume_create(&volume).await.unwrap();
    admin.task_wait(volume.task, WITHIN).await.unwrap();
    let mut spec = vm_spec();
    spec.tpm = Some(true);
    spec.disks.push(DiskSpec::new("root".parse().unwrap()));
    let web = admin.vm_create(&spec).await.unwrap();
    let start = admin.vm_start("web").await.unwrap();
    admin.task_wait(start.task, WITHIN).await.unwrap();

    let asked = VmClone {
        name: "db".parse().unwrap(),
        snapshot: Some("before".parse().unwrap()),
        host: None,
        pool: None,
        local: false,
        new_disk_identities: false,
    };
    let early = admin.vm_clone("web", &asked).await.unwrap_err();
    assert_eq!(early.code(), Some(ErrorCode::NotFound));
    let snapshot = SnapshotCreate::new("before".parse().unwrap());
    let taken = admin.vm_snapshot_take("web", &snapshot).await.unwrap();
    admin.task_wait(taken.task, WITHIN).await.unwrap();
    let cloned = admin.vm_clone("web", &asked).await.unwrap();
    assert_eq!((cloned.vm.phase, cloned.tasks.len()), (VmPhase::Stopped, 1));
    assert_ne!(cloned.vm.uuid, web.uuid);
    assert!(cloned.warnings[0].contains("TPM"), "{:?}", cloned.warnings);
    admin.task_wait(cloned.tasks[0], WITHIN).await.unwrap();
    let disk = admin.volume_get("db-disk0").await.unwrap();
    assert_eq!((disk.size.0, disk.attached_to), (16, Some(cloned.vm.id)));
    let start = admin.vm_start("db").await.unwrap();
    admin.task_wait(start.task, WITHIN).await.unwrap();

    let trail = admin.audit_list(None).await.unwrap().items;
    let told = trail.iter().filter(|record| record.action == "vm_clone");
    let told: Vec<_> = told
        .map(|it| (it.object.as_str(), it.outcome.as_str()))
        .collect();
    assert!(told.contains(&("web as db", "ok")), "{told:?}");
    assert!(told.contains(&("web as db", "not_found")), "{told:?}");
}

#[tokio::test]
async fn a_snapshot_skips_the_freeze_on_request() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    image(&admin, "kernel", b"vmlinuz").await;
    let volume = serde_json::from_value(json!({"name": "root", "size": 16})).unwrap();
    let volume = admin.volume_create(&volume).await.unwrap();
    admin.task_wait(volume.task, WITHIN).await.unwrap();
    let mut spec = vm_spec();
    spec.disks = serde_json::from_value(json!([{"volume": "root"}])).unwrap();
    admin.vm_create(&spec).await.unwrap();
    let start = admin.vm_start("web").await.unwrap();
    admin.task_wait(start.task, WITHIN).await.unwrap();
    let raise = Command::LevelRaise { level: LEVEL };
    let cluster = lab.context.cluster().unwrap();
    cluster
        .propose(Meta::host(Millis::now()), raise)
        .await
        .unwrap();

    for request in [json!({"name": "a"}), json!({"name": "b", "quiesce": false})] {
        let request: SnapshotCreate = serde_json::from_value(request).unwrap();
        let taken = admin.vm_snapshot_take("web", &request).await.unwrap();
        admin.task_wait(taken.task, WITHIN).await.unwrap();
    }
    let captures = lab.launcher.captures();
    assert_eq!(
        Vec::from_iter(captures.iter().map(|it| it.freeze)),
        [true, false]
    );
}
