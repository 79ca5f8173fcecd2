//! A cluster of release 0.5.0 completes what it had stored, and its pool and backup target serve
//! other clusters. See `compat/README.md`.

use std::fs;
use std::path::{Path, PathBuf};

use hostd_dev::DevHost;
use hostd_testing::eventually;
use serde_json::{Value, json};

use crate::backups::files_below;
use crate::compat_data::{assert_holds, boot, unpack};
use crate::lab::Lab;

const RELEASE: &str = "e9225f4b";
const ARCHIVE: &str = "cluster.tar.gz";
const VMS: &str = "applied applying delegated devices dropped ledger reverted stale uefi";

fn boot_cluster() -> Lab {
    boot(RELEASE, ARCHIVE, |_| {})
}

/// A new cluster that can reach the recorded NFS pool and backup target.
pub fn new_cluster(release: &str) -> Lab {
    let lab = Lab::start(1);
    unpack(release, ARCHIVE, &lab.file("old"));
    fs::create_dir_all(lab.file("cluster/exports")).unwrap();
    for export in fs::read_dir(lab.file("old/cluster/exports")).unwrap() {
        let export = export.unwrap();
        let moved = lab.file("cluster/exports").join(export.file_name());
        fs::rename(export.path(), moved).unwrap();
    }
    lab
}

pub fn file_named(directory: &Path, name: &str) -> PathBuf {
    let mut files = files_below(directory).into_iter();
    files.find(|it| it.ends_with(name)).expect(name)
}

/// Compares the values at the JSON pointers that are the keys of `expected`.
#[track_caller]
pub fn assert_shows(lab: &Lab, line: &str, expected: &Value) {
    let shown = lab.json(line);
    for (pointer, value) in expected.as_object().unwrap() {
        let found = shown.pointer(pointer).unwrap_or(&Value::Null);
        assert_eq!(found, value, "{line}: {pointer}");
    }
}

/// Checks the hardware and the data of the VM `ledger`, and of each of its snapshots.
#[track_caller]
pub fn assert_ledger_reverts(lab: &Lab) {
    let later = json!({
        "/memory": 128, "/vcpus": 2, "/disks/0/bus": "nvme", "/nics/1/mac": "02:00:00:00:01:06",
    });
    let first = json!({"/memory": 64, "/vcpus": 1, "/disks/0/bus": null, "/nics/1": null});
    for (snapshot, writes, hardware) in [
        (None, 3, &later),
        (Some("second"), 2, &later),
        (Some("first"), 1, &first),
    ] {
        if let Some(name) = snapshot {
            lab.ok(&format!("vm snapshot revert ledger {name} --hardware"));
        }
        assert_shows(lab, "vm show ledger", hardware);
        lab.ok("vm start ledger");
        assert_holds(lab, "ledger", writes, true);
        lab.ok("vm stop ledger");
    }
}

#[test]
fn released_pending_changes_are_shown_and_applied_at_the_next_stop() {
    let lab = boot_cluster();
    let uefi = json!({"firmware": {"order": [{"nic": 0}, {"disk": 0}], "secure_boot": true}});
    let from_disc = json!({"firmware": {"order": [{"cdrom": 0}, {"disk": 0}]}});
    let address = json!({"controller": 0, "target": 3});
    // The first VM restarts after the host's failure, and the other two are suspended.
    assert!(eventually(|| lab.json("vm show uefi")["phase"] == "running"));
    lab.ok("vm start devices");
    lab.ok("vm start delegated");
    for (name, pending, before, after) in [
        (
            "uefi",
            json!({"boot": uefi, "memory": 128, "rtc_offset_seconds": 0}),
            json!({"/boot": {"firmware": {}}, "/memory": 64, "/rtc_offset_seconds": 7200}),
            json!({"/boot": uefi, "/memory": 128, "/rtc_offset_seconds": null}),
        ),
        (
            "devices",
            json!({
                "disk.devices-disk0": {"bus": "pvscsi", "scsi_address": address},
                "nic.02:00:00:00:01:02": {"model": "vmxnet3"},
            }),
            json!({"/disks/0/bus": null, "/nics/0/model": null}),
            json!({
                "/disks/0/bus": "pvscsi",
                "/disks/0/scsi_address": address,
                "/nics/0/model": "vmxnet3",
            }),
        ),
        // A user whose only grant is for this VM stored these changes.
        (
            "delegated",
            json!({"boot": from_disc, "vcpus": 2}),
            json!({"/boot": {"firmware": {}}, "/vcpus": 1}),
            json!({"/boot": from_disc, "/vcpus": 2}),
        ),
    ] {
        let show = format!("vm show {name}");
        assert_shows(&lab, &show, &json!({"/pending": pending}));
        assert_shows(&lab, &show, &before);
        lab.ok(&format!("vm stop {name}"));
        assert_shows(&lab, &show, &json!({"/pending": null}));
        assert_shows(&lab, &show, &after);
    }

    // The release could not apply these changes, because the NIC to boot from had been removed.
    // They stay, and no other NIC takes its place in the order.
    lab.ok("vm start stale");
    lab.ok("vm stop stale");
    let pending = json!({"boot": {"firmware": {"order": []}}, "vcpus": 2});
    let kept = json!({"/pending": pending, "/vcpus": 1});
    assert_shows(&lab, "vm show stale", &kept);
    lab.prints(0, "vm show stale", "pending changes were not applied");
}

#[test]
fn a_released_cluster_completes_its_apply_and_its_recorded_removals() {
    let mut before = Vec::new();
    let lab = boot(RELEASE, ARCHIVE, |host| {
        before = files_below(&host.with_file_name("exports"));
    });
    assert!(eventually(
        || lab.json("vm show applying")["phase"] == "running"
    ));
    let applied = json!({
        "/memory": 96,
        "/cpu": "host",
        "/disks/0/volume": lab.json("volume show spare")["id"],
        "/disks/0/bus": "nvme",
        "/disks/1/volume": lab.json("volume show applying-disk0")["id"],
        "/nics/0/network": lab.json("network show dmz")["id"],
        "/nics/0/mac": "02:00:00:00:01:08",
        "/nics/1": null,
    });
    assert_shows(&lab, "vm show applying", &applied);

    // A revert had made the layer obsolete, and a power-off the saved memory.
    let id = |line| lab.json(line)["id"].as_str().unwrap().to_owned();
    let obsolete = [
        format!("suspended/{}.1", id("vm show dropped")),
        format!("volumes/{}.1.qcow2", id("volume show reverted-disk0")),
    ];
    // The apply has changed a first disk, which moves that VM's stored definition.
    before.retain(|it| !it.parent().unwrap().ends_with("definitions"));
    let removed = || Vec::from_iter(before.iter().filter(|it| !it.exists()));
    let is_removed = |name| removed().iter().any(|it| it.ends_with(name));
    assert!(eventually(|| obsolete.iter().all(is_removed)));
    assert_eq!(removed().len(), obsolete.len(), "{:?}", removed());
}

#[test]
fn a_released_cluster_keeps_its_snapshot_hardware_template_and_backup() {
    let lab = boot_cluster();
    assert_ledger_reverts(&lab);

    lab.ok("vm create deployed --template base");
    let network = lab.json("network show dmz");
    let deployed = json!({"/memory": 96, "/vcpus": 2, "/nics/0/network": network["id"]});
    assert_shows(&lab, "vm show deployed", &deployed);

    let backups = lab.json("backup list");
    let backup = backups[0]["id"].as_str().unwrap();
    lab.ok(&format!("backup restore {backup} --name restored --start"));
    assert_holds(&lab, "restored", 3, true);
    let restored = json!({"/machine": "q35-lqx-3", "/memory": 128, "/disks/0/bus": "nvme"});
    assert_shows(&lab, "vm show restored", &restored);
}

#[test]
fn a_new_cluster_registers_the_vms_of_a_released_pool() {
    let lab = new_cluster(RELEASE);
    let marker = file_named(&lab.file("cluster/exports"), "limiquantix-pool");
    let released = fs::read_to_string(&marker).unwrap();
    let (pool, encrypted) = released.trim_end().split_once('\n').unwrap();
    assert_eq!(encrypted, "encrypted: needs 0.5.0");

    lab.wait_for_cluster_updates();
    lab.ok("encryption import old/cluster.keys");
    lab.ok("network create lan --subnet 10.77.0.0/24");
    lab.ok("network create dmz --subnet 10.78.0.0/24");
    lab.ok(&format!(
        "pool create nas --nfs nas.invalid:/vms --former-id {pool}"
    ));
    assert_eq!(lab.names("pool vms nas").join(" "), VMS);
    lab.ok("pool register nas applied ledger");
    let applied = json!({
        "/memory": 96,
        "/notes": "applied",
        "/disks/1/bus": "scsi",
        "/nics/1/network": lab.json("network show dmz")["id"],
        "/nics/1/mac": "02:00:00:00:01:04",
        "/nics/1/model": "e1000e",
    });
    assert_shows(&lab, "vm show applied", &applied);
    let ledger = json!({"/machine": "q35-lqx-3", "/notes": "Ledger", "/tags": ["env:prod"]});
    assert_shows(&lab, "vm show ledger", &ledger);
    assert_ledger_reverts(&lab);
    // The marker keeps earlier releases away from the encrypted volume.
    assert_eq!(fs::read_to_string(&marker).unwrap(), released);
}

#[test]
fn a_new_host_fetches_a_released_scheduled_configuration_backup() {
    let lab = new_cluster(RELEASE);
    let root = lab.file("cluster");
    let starting = DevHost::start(&root, "new", None);
    let host = lab.runtime.block_on(starting).unwrap();
    let token = || lab.runtime.block_on(host.setup_token()).ok().flatten();
    assert!(eventually(|| token().is_some()));
    let source = format!(
        "--nfs nas.invalid:/vault {} --machine-fingerprint {} --setup-token {}",
        host.address,
        host.fingerprint,
        token().unwrap().0
    );
    let run = |line: &str| {
        let mut lqx = lab.spawn(&format!("cluster {line} --passphrase-stdin"));
        lqx.input("compatibility fixture\n").exits(0)
    };
    let json = |line: &str| serde_json::from_str::<Value>(&run(&format!("{line} -o json")));

    // The repository's other snapshot is a VM backup.
    let listed = json(&format!("scheduled-backup list {source}")).unwrap();
    assert_eq!(listed.as_array().unwrap().len(), 1);
    let snapshot = listed[0]["snapshot"].as_str().unwrap();
    run(&format!("scheduled-backup fetch {snapshot} saved {source}"));
    let check = json("check-backup saved").unwrap();
    assert_eq!(check["hosts"], json!(["dev-1"]));
    let mut vms: Vec<String> = serde_json::from_value(check["vms"].clone()).unwrap();
    vms.sort();
    assert_eq!(vms.join(" "), VMS);
}

#[test]
fn a_host_keeps_its_released_routing_and_cpu_policy() {
    let recorded = tempfile::tempdir().unwrap();
    unpack(RELEASE, "host.tar.gz", recorded.path());
    let lab = boot(RELEASE, ARCHIVE, |host| {
        for name in ["state/cpu.toml", "state/routing.toml"] {
            fs::copy(recorded.path().join(name), host.join(name)).unwrap();
        }
    });
    let routing = json!({"/http_proxy": "http://proxy.invalid:3128", "/no_proxy": ["example.org"]});
    assert_shows(&lab, "host routing dev-1", &routing);
    let policy = json!({"/policy/power": "performance", "/policy/core_scheduling": true});
    assert_shows(&lab, "host performance dev-1", &policy);
}
