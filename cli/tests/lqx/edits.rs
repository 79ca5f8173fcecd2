//! Objects are edited in place while VMs use them, and one VM is shown quickly among many.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use api::ErrorCode;
use api::endpoints;
use api::exports::{ExportFormat, VolumeExport};
use api::pools::PoolUpdate;
use serde_json::json;

use crate::lab::Lab;

#[test]
fn networks_are_edited_under_a_running_vm() {
    let lab = Lab::start(1);
    lab.ok("network create lan --uplink eth0 --vlan 20");
    lab.ok("network create other --uplink eth0 --vlan 40");
    lab.ok("network create dev --subnet 10.78.0.0/24 --nat");
    lab.ok("vm create web --memory 64M --network lan --start");
    lab.prints(
        0,
        "network set lan --name prod --vlan 30 --mtu 1400",
        "VLAN 30, MTU 1400",
    );
    lab.prints(0, "vm nic list web", "prod");
    lab.prints(1, "network set prod --name other", "already exists");
    lab.prints(2, "network set prod --subnet 10.1.0.0/24", "cannot change");
    assert_eq!(
        lab.json("network set prod --mtu=")["options"],
        json!({"vlan": 30})
    );

    lab.ok("network reservation add dev 02:00:00:00:00:01 10.78.0.8");
    lab.ok("network reservation set dev 02:00:00:00:00:01 10.78.0.200");
    lab.ok("network forward add dev ssh --port 2222 --to 10.78.0.8:22");
    lab.ok("network forward set dev ssh --port 2223 --protocol udp");
    lab.prints(0, "network forward list dev", "2223/udp");
    lab.prints(1, "network set dev --nat no", "needs NAT");
    lab.prints(1, "network set dev --subnet 10.78.0.0/25", "10.78.0.200");
    lab.prints(
        0,
        "network set dev --subnet 10.78.0.0/23",
        "NAT 10.78.0.0/23",
    );
}

#[test]
fn a_configuration_is_hot_plugged_or_applied_in_a_restart() {
    let lab = Lab::start(1);
    // Neither the VM nor its start has to wait for the network.
    lab.ok("network create lan --uplink eth0 --no-wait");
    lab.ok("vm create web --memory 64M --disk-size 8M --network lan --start");
    lab.ok("volume create data --size 8M");
    let own = lab.json("volume show web-disk0");
    assert_eq!(own["created_for"], lab.json("vm show web")["id"]);
    let desire = |order: &[&str]| {
        let disks = Vec::from_iter(order.iter().map(|it| json!({"volume": it})));
        let spec = json!({"disks": disks, "delete_detached_volumes": true});
        fs::write(lab.file("web.json"), spec.to_string()).unwrap();
    };
    desire(&["web-disk0", "data"]);
    lab.prints(0, "vm apply web web.json", "attach volume `data`");
    lab.prints(0, "vm apply web web.json", "already has");
    assert_eq!(lab.json("vm show web")["generation"], 1);

    desire(&["data"]);
    let dry_run = "vm apply web web.json --dry-run";
    lab.prints(0, dry_run, "`web-disk0` (needs a restart, destroys data)");
    lab.prints(1, "vm apply web web.json", "must be shut down to detach");
    lab.ok("vm apply web web.json --allow-restart");
    let vm = lab.json("vm show web");
    assert_eq!(
        (&vm["phase"], &vm["generation"]),
        (&json!("running"), &json!(2))
    );
    assert_eq!(vm["disks"][0]["volume"], lab.json("volume show data")["id"]);
}

#[test]
fn storage_users_and_snapshots_are_edited_under_a_running_vm() {
    let lab = Lab::start(1);
    fs::write(lab.file("key"), "AQAAAAAAAAAAABAAdGVzdHRlc3R0ZXN0dGVzdA==").unwrap();
    lab.ok("pool create nas --nfs nas.invalid:/vms");
    lab.ok("pool create rbd --ceph mon.invalid/vms --user lqx --secret-file key");
    lab.ok("volume create root --size 8M --pool nas");
    lab.ok("pool set nas --nfs filer.invalid:/vms");
    lab.ok("vm create web --memory 64M --disk root --tag env:prod --start");
    lab.ok("pool set nas --name shared");
    lab.prints(0, "pool show shared", "filer.invalid:/vms");
    let monitors = "pool set rbd --monitors a.invalid,b.invalid";
    lab.prints(1, monitors, "enter the Ceph key again");
    lab.ok(&format!("{monitors} --secret-file key"));
    lab.ok("pool set rbd --monitors b.invalid");
    lab.ok(&format!("{monitors} --secret-file key"));
    lab.prints(0, "pool show rbd", "a.invalid,b.invalid/vms");
    lab.prints(1, "pool set rbd --nfs nas.invalid:/x", "cannot be moved");
    lab.ok("volume rename root system");
    lab.ok("volume resize system --size 8M");
    lab.prints(0, "vm disk list web", "system");

    lab.ok("vm set web --on-crash restart --autostart yes --max-downtime 50");
    lab.ok("vm set web --clear max-downtime --tag team=db --untag env:prod");
    assert_eq!(lab.names("vm list --tag team=db"), ["web"]);
    lab.ok("vm snapshot create web one --description 'pre-patch 26/12'");
    lab.ok("vm snapshot create web two");
    lab.ok("vm snapshot set web one --name first");
    lab.prints(0, "vm snapshot list web", "pre-patch 26/12");
    assert_eq!(lab.json("vm snapshot show web two")["parent"], "first");
    lab.ok("vm snapshot revert web first");

    lab.ok("user set admin --name root");
    lab.prints(0, "whoami", "root");
}

#[test]
fn an_export_is_retried_listed_and_canceled() {
    let lab = Lab::start(1);
    lab.ok("volume create data --size 1M");
    let client = lab.cluster.client(0).unwrap();
    let export = |format| {
        let (row, request) = (&endpoints::volume_export, VolumeExport { format });
        lab.runtime
            .block_on(client.call_with_key(row, &[&"data"], &[], &request, Some("key")))
    };
    let id = export(ExportFormat::Raw).unwrap().id;
    assert_eq!(export(ExportFormat::Raw).unwrap().id, id);
    let other = export(ExportFormat::Qcow2).unwrap_err();
    assert_eq!(other.code(), Some(ErrorCode::IdempotencyMismatch));
    assert_eq!(lab.json("host exports dev-1").as_array().unwrap().len(), 1);
    lab.ok(&format!("host exports dev-1 --cancel {id}"));
    lab.prints(0, "host exports dev-1", "failed");
}

/// Runs alternate between two clusters, so that both see the same load on the machine.
#[test]
#[ignore = "measurement: `make bench ONLY=figures_of_showing_one_vm`"]
fn figures_of_showing_one_vm() {
    let labs = [100, 10_000].map(|count| {
        let lab = Lab::start(1);
        let mut writers = tokio::task::JoinSet::new();
        for first in 0..25 {
            let client = lab.cluster.client(0).unwrap();
            let writer = async move {
                for number in (first..count).step_by(25) {
                    let spec = json!({"name": format!("vm{number}"), "memory": 64, "vcpus": 1, "boot": {"firmware": {}}});
                    client.vm_create(&serde_json::from_value(spec).unwrap()).await.unwrap();
                }
            };
            writers.spawn_on(writer, lab.runtime.handle());
        }
        lab.runtime.block_on(writers.join_all());
        lab
    });
    let mut times: [Vec<Duration>; 2] = Default::default();
    for _ in 0..101 {
        for (lab, times) in labs.iter().zip(&mut times) {
            let mut command = Command::new(env!("CARGO_BIN_EXE_lqx"));
            command
                .args(["vm", "show", "vm7"])
                .env_clear()
                .env("LQX_CONFIG", &lab.cluster.lqx_config);
            let start = Instant::now();
            assert!(command.output().unwrap().status.success());
            times.push(start.elapsed());
        }
    }
    let [small, large] = times.map(|mut times| {
        times.sort_unstable();
        times[times.len() / 2]
    });
    let ratio = large.div_duration_f64(small);
    println!(
        "lqx vm show, median: {small:.1?} at 100 VMs, {large:.1?} at 10,000 ({ratio:.2} times)"
    );
    assert!(ratio <= 1.5);
}

#[test]
fn ceph_layouts_are_checked_and_keys_of_the_new_type_are_refused() {
    let lab = Lab::start(1);
    fs::write(lab.file("key"), "AQAAAAAAAAAAABAAdGVzdHRlc3R0ZXN0dGVzdA==").unwrap();
    let new = "AgAAAAAAAAAAACAAdGVzdHRlc3R0ZXN0dGVzdHRlc3R0ZXN0dGVzdHRlc3Q=";
    fs::write(lab.file("new"), new).unwrap();
    let create = |options: &str| {
        format!("pool create rbd --ceph mon.invalid/vms --user lqx --secret-file {options}")
    };
    lab.prints(1, &create("new"), "aes256k");
    lab.prints(1, &create("key --namespace a,rw"), "invalid RBD namespace");
    lab.prints(1, &create("key --data-pool a/b"), "invalid Ceph data pool");
    lab.ok(&create("key --namespace site --data-pool bulk"));
    lab.prints(1, "pool set rbd --secret-file new", "aes256k");
    lab.ok("pool set rbd --encrypt true");
    let pool = lab.json("pool show rbd");
    let ceph = &pool["kind"]["ceph_rbd"];
    assert_eq!(ceph["namespace"], "site");
    assert_eq!(ceph["data_pool"], "bulk");
    assert_eq!(ceph["encrypt"], true);
    let text = lab.ok("pool show rbd");
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let expected = "Data pool bulk Namespace site Encrypted traffic yes";
    assert!(words.contains(expected), "{text}");
}

#[test]
fn a_ceph_pool_keeps_its_data_pool_and_namespace() {
    let lab = Lab::start(1);
    fs::write(lab.file("key"), "AQAAAAAAAAAAABAAdGVzdHRlc3R0ZXN0dGVzdA==").unwrap();
    lab.ok(
        "pool create rbd --ceph mon.invalid/vms --user lqx --secret-file key \
         --namespace site --data-pool bulk",
    );
    let client = lab.cluster.client(0).unwrap();
    let pool = lab.json("pool show rbd");
    let id: api::ids::PoolId = serde_json::from_value(pool["id"].clone()).unwrap();
    let set = |field: &str, value: Option<&str>| {
        let mut kind = pool["kind"].clone();
        kind["ceph_rbd"][field] = json!(value);
        let update = PoolUpdate {
            kind: Some(serde_json::from_value(kind).unwrap()),
            ..PoolUpdate::default()
        };
        let result = lab.runtime.block_on(client.pool_update(id, &update));
        result.map(drop)
    };
    for (field, same) in [("data_pool", "bulk"), ("namespace", "site")] {
        let error = set(field, Some("other")).unwrap_err();
        assert_eq!(error.code(), Some(ErrorCode::Invalid), "{field}");
        set(field, None).unwrap();
        set(field, Some(same)).unwrap();
    }
    assert_eq!(lab.json("pool show rbd")["kind"], pool["kind"]);
}

#[test]
fn a_configuration_can_be_typed_or_edited_from_a_shown_vm() {
    let lab = Lab::start(1);
    lab.ok("network create lan --uplink eth0 --no-wait");
    lab.ok("vm create web --memory 64M --disk-size 8M --network lan");
    let apply = |status, text: &str, expected: &str| {
        let mut lqx = lab.spawn("vm apply web -");
        drop(lqx.input(text).child.stdin.take());
        let output = lqx.exits(status);
        assert!(output.contains(expected) && !output.contains("hunter2"));
    };
    let mut shown = lab.json("vm show web");
    apply(0, &shown.to_string(), "already has");
    apply(0, r#"{"settings": {"memory": "0.25G"}}"#, "reconfigured");
    assert_eq!(lab.json("vm show web")["memory"], 256);

    shown["memory"] = json!("128M");
    shown["phase"] = json!("running");
    shown["disks"][0]["bus"] = json!("nvme");
    shown["nics"][0]["security"]["addresses"] = json!(["192.0.2.0/24"]);
    apply(0, &shown.to_string(), "fields that differ: phase");
    let vm = lab.json("vm show web");
    assert_eq!(vm["memory"], 128);
    assert_eq!(
        (&vm["disks"], &vm["nics"]),
        (&shown["disks"], &shown["nics"])
    );

    shown["memroy"] = json!(1);
    for (text, expected) in [
        (shown.to_string().as_str(), "unknown field `memroy`"),
        (r#"{"id": "other"}"#, "another VM"),
        (r#"{"settings": {"memory": "1,5G"}}"#, "ambiguous"),
        (r#"{"settings": {"vcpus": "two"}}"#, "`settings.vcpus`"),
        (r#"{"cloud_init": "password: hunter2"}"#, "`cloud_init`"),
        (r#"{"disks": [], "disks": []}"#, "duplicate"),
        ("[]", "expected a JSON object"),
    ] {
        apply(2, text, expected);
    }
}

#[test]
fn a_clone_takes_the_former_name_of_its_source() {
    let lab = Lab::start(1);
    lab.ok("vm create db --memory 64M --disk-size 8M");
    lab.ok("volume create logs --size 8M");
    lab.ok("vm disk add db logs");
    lab.ok("vm rename db db-old");
    lab.ok("vm clone db-old db");
    assert_eq!(
        lab.names("volume list"),
        ["db-disk0", "db-disk1", "db-disk2", "logs"]
    );
}
