//! `lqx cluster verify`: its orchestration and cleanup, with simulated guests.

use hostd_fake::MigrationHold;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::lab::{Lab, Lqx};

const VERIFY: &str = "cluster verify --size 8M";

/// Each check as `RESULT CHECK HOST PEER OBJECT`, without the absent parts.
fn rows(report: &Value) -> Vec<String> {
    let row = |check: &Value| {
        let cells = ["result", "check", "host", "peer", "object"].map(|key| check[key].as_str());
        Vec::from_iter(cells.into_iter().flatten()).join(" ")
    };
    report["checks"]
        .as_array()
        .unwrap()
        .iter()
        .map(row)
        .collect()
}

fn objects(lab: &Lab) -> Vec<String> {
    let lists = ["vm list", "volume list", "image list"];
    lists.map(|line| lab.names(line)).concat()
}

fn hold_migrations(lab: &Lab, hold: Option<MigrationHold>) {
    for host in &lab.cluster.hosts {
        host.launcher().unwrap().hold_migrations(hold);
    }
}

/// A run that hangs in its first migration, if migrations are held.
fn start_until_migration(lab: &Lab) -> Lqx {
    let run = lab.spawn(VERIFY);
    run.wait_for("migrating lqx-verify-");
    run
}

#[test]
fn every_host_pool_and_network_is_checked_or_skipped_with_a_reason() {
    let lab = Lab::start(3);
    lab.ok("pool create nas --nfs nas.invalid:/vms");
    lab.ok("pool create fast --lvm dev-1 --disk sim-1");
    lab.ok("network create prod --uplink eth0 --vlan 20");
    lab.ok("network create dev --subnet 10.78.0.0/24");
    lab.ok("host maintenance on dev-3");

    let report = lab.json(VERIFY);
    let rows = rows(&report);
    for expected in [
        "skipped clock dev-1",
        "passed host_network dev-2",
        "skipped boot dev-3",
        "passed boot dev-1 local storage",
        "passed flush dev-2 pool nas",
        "passed migration dev-1 dev-2 local storage",
        "passed migration dev-2 dev-1 pool nas",
        "passed guest_clock dev-2 pool nas",
        "passed read dev-1 pool fast",
        "skipped migration dev-1 dev-2 pool fast",
        "skipped link network dev",
        "passed vlan dev-1 dev-2 network prod, VLAN 20",
        "passed mtu dev-2 dev-1 network prod, VLAN 20",
        "passed throughput dev-2 dev-1 network prod, VLAN 20",
        "passed cleanup",
    ] {
        assert!(
            rows.iter().any(|it| it == expected),
            "{expected}: {report:#}"
        );
    }
    assert!(!rows.iter().any(|it| it.ends_with("boot dev-2 pool fast")));
    for check in report["checks"].as_array().unwrap() {
        assert_ne!(check["detail"], "", "{check}");
        if check["check"] == "migration" && check["result"] == "passed" {
            assert!(check["measurements"]["downtime_ms"].is_u64(), "{check}");
        }
    }
    assert_eq!(objects(&lab), [""; 0]);
    lab.prints(1, "cluster verify --pool none", "none");
    lab.prints(2, "cluster verify --size 1M", "8M to 64G");
}

#[test]
fn a_host_that_cannot_start_vms_fails_the_verification() {
    let lab = Lab::start(1);
    lab.prints(1, "cluster verify --only networks", "no check could run");
    let fault = json!({"code": "injected", "cause": "KVM is broken", "next": "replace the host"});
    let launcher = lab.cluster.hosts[0].launcher().unwrap();
    launcher.fail(Some(serde_json::from_value(fault).unwrap()));

    let text = lab.spawn(&format!("{VERIFY} --only storage")).exits(1);
    for expected in [
        "KVM is broken",
        "skipped  flush  dev-1  local storage  the guest did not boot",
        "1 passed, 1 failed, 5 skipped",
    ] {
        assert!(text.contains(expected), "{expected}");
    }
    assert_eq!(objects(&lab), [""; 0]);
}

#[test]
fn test_objects_are_removed_after_ctrl_c_and_after_a_crash() {
    let lab = Lab::start(2);
    lab.ok("vm create lqx-verify-results --disk-size 8M --start");
    lab.ok("vm create lqx-verify-20270101-0001 --disk-size 8M");
    let before = objects(&lab);
    hold_migrations(&lab, Some(MigrationHold::Sending));

    let mut run = start_until_migration(&lab);
    kill_process(Pid::from_child(&run.child), Signal::INT).unwrap();
    assert!(run.exits(1).contains("the verification was interrupted"));
    assert_eq!(objects(&lab), before);

    // A killed run leaves a VM, its volume, and each host's two images.
    drop(start_until_migration(&lab));
    assert_eq!(objects(&lab).len(), before.len() + 6);
    lab.ok("cluster verify --clean");
    assert_eq!(objects(&lab), before);

    drop(start_until_migration(&lab));
    lab.prints(0, "cluster verify --only hosts", "removed 6 object(s)");
    assert_eq!(objects(&lab), before);
}
