//! VMs on NFS whose host still runs 0.2.0.

use std::time::Duration;

use api::units::Millis;
use hostd::monitoring::outdated_vmm::overlay_alert;
use hostd_state::{Command, Meta};
use serde_json::{from_value, json};

use super::lab::{Lab, Wish};

#[tokio::test]
async fn a_vm_of_an_old_host_gets_no_snapshot_on_nfs_and_an_existing_one_is_reported() {
    let lab = Lab::wish(Wish {
        level: 3,
        ..Wish::default()
    })
    .await;
    let (admin, cluster) = (lab.admin().await, lab.context.cluster.as_ref().unwrap());
    let done = async |task: api::ids::TaskId| {
        admin
            .task_wait(task, Duration::from_secs(60))
            .await
            .unwrap()
    };
    let pool = json!({"name": "nas", "kind": {"nfs": {"server": "nas", "export": "/vms"}}});
    done(
        admin
            .pool_create(&from_value(pool).unwrap())
            .await
            .unwrap()
            .task,
    )
    .await;
    for (name, pool) in [("shared", Some("nas")), ("local", None)] {
        let volume = from_value(json!({"name": name, "size": 1, "pool": pool})).unwrap();
        done(admin.volume_create(&volume).await.unwrap().task).await;
        let disks = json!([{"volume": name}]);
        let vm = json!({"name": name, "memory": 64, "vcpus": 1, "boot": {"firmware": {}}, "disks": disks});
        admin.vm_create(&from_value(vm).unwrap()).await.unwrap();
        done(admin.vm_start(name).await.unwrap().task).await;
    }
    let alerts_on = async |version: &str| {
        let host = cluster.read(|state| state.hosts().next().unwrap().clone());
        let register = Command::HostRegister {
            host: host.id,
            name: host.name,
            version: version.to_owned(),
            inventory: host.inventory,
            fingerprint: host.fingerprint,
        };
        cluster
            .propose(Meta::host(Millis::now()), register)
            .await
            .unwrap();
        cluster.read(|state| {
            state
                .vms()
                .filter_map(|vm| overlay_alert(state, vm))
                .count()
        })
    };
    let snapshot = from_value(json!({"name": "first"})).unwrap();
    let take = async |vm: &str| admin.vm_snapshot_take(vm, &snapshot).await;

    assert_eq!(alerts_on("0.2.0").await, 0);
    let refused = take("shared").await.unwrap_err().to_string();
    assert!(refused.contains("can lose writes"), "{refused}");
    done(take("local").await.unwrap().task).await;
    assert_eq!(alerts_on("0.3.0").await, 0);
    done(take("shared").await.unwrap().task).await;
    assert_eq!(alerts_on("0.2.0").await, 1);
    assert_eq!(alerts_on("0.3.0").await, 0);
}
