//! A cluster of release 0.6.0 keeps what cluster level 7 added. See `compat/README.md`.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use hostd_testing::eventually;
use serde_json::{Map, Value, json};

use crate::compat_cluster::{assert_ledger_reverts, assert_shows, file_named, new_cluster};
use crate::compat_data::{assert_holds, boot};
use crate::lab::Lab;

const RELEASE: &str = "b61f664f";

/// Boots the cluster a minute after its recording, when its silence and its history are current.
/// Also returns the release's output for each `lqx usage` command.
fn boot_cluster() -> (Lab, Map<String, Value>) {
    let mut history = Map::new();
    let lab = boot(RELEASE, "cluster.tar.gz", |host| {
        let recorded = fs::read(host.join("../../history.json")).unwrap();
        history = serde_json::from_slice(&recorded).unwrap();
        let times = history["usage host dev-1"]["times"].as_array().unwrap();
        let then = times.last().unwrap().as_i64().unwrap() + 60;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let offset = then - now.as_secs() as i64;
        fs::write(host.join("clock-offset"), offset.to_string()).unwrap();
    });
    (lab, history)
}

/// Checks the settings that the recorded VMs `legacy` and `shop` share.
#[track_caller]
pub fn assert_settings(lab: &Lab, vm: &str) {
    let settings = json!({
        "/machine": "q35-lqx-4",
        "/cores_per_socket": 2,
        "/ignore_unknown_msrs": true,
        "/serial": "S-1",
        "/smbios": {"sys_vendor": "Example"},
        "/vmware_uuid_order": true,
        "/vmware_tools": true,
        "/disks/0/bus": "lsi-sas",
        "/disks/0/scsi_address": {"controller": 0, "target": 3},
        "/disks/0/vendor": "VMware",
        "/disks/0/product": "Disk",
        "/disks/0/serial": "D-1",
        "/disks/0/wwn": "6000c29000000001",
        "/disks/1/bus": "lsi",
        "/nics/0/model": "e1000",
        "/nics/0/disconnected": true,
        "/nics/0/acpi_index": 3,
        "/nics/0/acpi_label": "Ethernet0",
    });
    assert_shows(lab, &format!("vm show {vm}"), &settings);
}

#[test]
fn a_released_cluster_starts_its_vms_with_their_settings_and_data() {
    let (lab, _) = boot_cluster();
    assert!(eventually(
        || lab.json("vm show legacy")["phase"] == "running"
    ));
    assert_settings(&lab, "legacy");
    assert_holds(&lab, "legacy", 3, false);
    let rest = json!({"/deletion_protection": true, "/guestinfo_keys": ["metadata"]});
    assert_shows(&lab, "vm show legacy", &rest);
    let trunk = json!({"/options/trunk": ["untagged", "40"]});
    assert_shows(&lab, "network show mixed", &trunk);

    lab.ok("vm start pending");
    let before = json!({"/memory": 64, "/vmware_tools": null, "/disks/0/bus": null});
    assert_shows(&lab, "vm show pending", &before);
    lab.ok("vm stop pending");
    let after = json!({
        "/memory": 128, "/vmware_tools": true, "/disks/0/bus": "lsi", "/nics/0/model": "e1000",
    });
    assert_shows(&lab, "vm show pending", &after);

    assert_ledger_reverts(&lab);
    let backups = lab.json("backup list");
    let backup = backups[0]["id"].as_str().unwrap();
    lab.ok(&format!("backup restore {backup} --name restored --start"));
    assert_holds(&lab, "restored", 3, true);
}

#[test]
fn a_released_cluster_keeps_its_schedules_and_alert_policy() {
    let (lab, _) = boot_cluster();
    let [project, vm] = ["project show lab", "vm show legacy"].map(|it| lab.json(it)["id"].take());
    for (line, expected) in [
        (
            "schedule show hourly",
            json!({
                "/owner": "admin",
                "/selected_vms": [vm],
                "/spec/action": "snapshot",
                "/spec/timing/interval/minutes": 240,
                "/spec/retention/keep_last": 3,
                "/spec/expire_seconds": 7 * 86_400,
                "/spec/paused": true,
            }),
        ),
        (
            "schedule show evening",
            json!({
                "/spec/action": "stop",
                "/spec/selection/projects": [project],
                "/spec/timing/daily": {"hour": 20, "minute": 0, "weekdays": ["mon", "fri"]},
                "/spec/time_zone": "Europe/Berlin",
                "/spec/timeout_seconds": 600,
            }),
        ),
        (
            "backup schedule show projects",
            json!({"/scope/projects": [project], "/spec/retention/keep_last": 2}),
        ),
        (
            "alerts rule list",
            json!({
                "/0/name": "slow",
                "/0/spec/metric": "disk_latency_ms",
                "/0/spec/levels": {"warning": 20, "critical": 50},
                "/0/spec/selection/tags": ["old"],
                "/0/spec/seconds": 900,
            }),
        ),
        (
            "alerts silences",
            json!({
                "/0/spec/rule": "slow",
                "/0/spec/object": vm,
                "/0/spec/reason": "maintenance",
                "/0/spec/critical": true,
            }),
        ),
        (
            "risks --dismissed",
            json!({"/0/kind": "no_backup", "/0/vm": vm}),
        ),
        (
            "ups show",
            json!({"/policy/runtime_seconds": 900, "/policy/guest_timeout_seconds": 60}),
        ),
    ] {
        assert_shows(&lab, line, &expected);
    }

    let thresholds = lab.json("alerts threshold list");
    let mut thresholds = thresholds.as_array().unwrap().iter();
    let pool = thresholds
        .find(|it| it["kind"] == "pool_nearly_full")
        .unwrap();
    assert_eq!(pool["levels"], json!({"warning": 70, "critical": 85}));

    lab.ok("schedule run hourly");
    assert!(eventually(
        || lab.names("vm snapshot list legacy").len() == 1
    ));
}

/// Compares each series of `recorded` with that of `shown`, whose period ends `later` steps later.
/// Returns the number of equal measurements.
fn compare_series(recorded: &Value, shown: &Value, later: usize, path: &str) -> usize {
    let compare = |old, new, key: &str| compare_series(old, new, later, &format!("{path}/{key}"));
    match recorded {
        Value::Object(fields) => (fields.iter().filter(|it| it.0 != "times"))
            .map(|(key, value)| compare(value, &shown[key], key))
            .sum(),
        Value::Array(items) if items.iter().all(Value::is_object) => (items.iter().enumerate())
            .map(|(at, item)| compare(item, &shown[at], &at.to_string()))
            .sum(),
        Value::Array(series) => {
            // The last step was still being measured.
            let complete = &series[later..series.len() - 1];
            let found = &shown.as_array().expect(path)[..complete.len()];
            assert_eq!(found, complete, "{path}");
            complete.iter().filter(|it| it.is_number()).count()
        }
        _ => {
            assert_eq!(shown, recorded, "{path}");
            0
        }
    }
}

#[test]
fn released_history_files_yield_the_same_series() {
    let (lab, history) = boot_cluster();
    assert_eq!(history.len(), 6);
    for (line, recorded) in history {
        let shown = lab.json(&line);
        let mut times = recorded["times"].as_array().unwrap().iter();
        let later = times.position(|it| *it == shown["times"][0]).unwrap();
        let measurements = compare_series(&recorded, &shown, later, &line);
        assert!(measurements > 0, "{line}");
    }
}

#[test]
fn a_new_cluster_registers_released_vms_with_their_settings_and_data() {
    let lab = new_cluster(RELEASE);
    let marker = file_named(&lab.file("cluster/exports"), "limiquantix-pool");
    let marker = fs::read_to_string(marker).unwrap();
    let pool = marker.lines().next().unwrap();

    lab.wait_for_cluster_updates();
    lab.ok("encryption import old/cluster.keys");
    lab.ok("network create lan --subnet 10.77.0.0/24");
    lab.ok(&format!(
        "pool create nas --nfs nas.invalid:/vms --former-id {pool}"
    ));
    assert_eq!(lab.names("pool vms nas"), ["ledger", "legacy"]);
    lab.ok("pool register nas ledger legacy");
    assert_settings(&lab, "legacy");
    lab.ok("vm start legacy");
    assert_holds(&lab, "legacy", 3, false);
    assert_ledger_reverts(&lab);
}
