//! Live migration, maintenance mode and rolling updates. The VMs and system images are simulated.

use std::fs;

use hostd_fake::MigrationHold;
use hostd_testing::eventually;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::lab::Lab;

/// Three hosts, with the VM `web` running on `dev-2`.
fn lab_with_vm() -> Lab {
    let lab = Lab::start(3);
    lab.ok("vm create web --host dev-2 --disk-size 8M --start");
    fs::write(lab.file("update.efi"), "simulated version 9.0.0").unwrap();
    lab
}

fn hold_migrations(lab: &Lab, hold: bool) {
    for host in &lab.cluster.hosts {
        host.launcher()
            .unwrap()
            .hold_migrations(hold.then_some(MigrationHold::Sending));
    }
}

fn hosts(lab: &Lab, filter: impl Fn(&Value) -> bool) -> Vec<Value> {
    let hosts = lab.json("host list");
    let matching = hosts.as_array().unwrap().iter().filter(|host| filter(host));
    matching.map(|host| host["name"].clone()).collect()
}

fn in_maintenance(lab: &Lab) -> Vec<Value> {
    hosts(lab, |host| host["maintenance"].is_object())
}

#[test]
fn a_vm_migrates_and_its_console_follows() {
    let lab = lab_with_vm();
    let mut console = lab.spawn("vm console web");
    console.input("before\n").wait_for("before");
    lab.prints(0, "vm migrate web --dry-run", "web-disk0");
    assert_eq!(
        lab.json("vm migrate web --dry-run --to dev-3")["to"],
        "dev-3"
    );
    lab.prints(1, "vm migrate web --dry-run --to dev-2", "current host");
    assert_eq!(lab.names("vm list --host dev-2"), ["web"]);

    lab.prints(
        0,
        "vm migrate web --to dev-3 --bandwidth 100M",
        "from dev-2 to dev-3: downtime",
    );
    assert_eq!(lab.names("vm list --host dev-3"), ["web"]);
    console.wait_for("console reconnected");
    console.input("afterwards\n").wait_for("afterwards");
    lab.ok("vm stop web");
    console.exits(0);
    lab.prints(1, "vm migrate web --dry-run", "hint:");
}

#[test]
fn a_migration_is_cancelled_by_flag_and_by_ctrl_c() {
    let lab = lab_with_vm();
    hold_migrations(&lab, true);
    lab.prints(4, "vm migrate web --to dev-1 --timeout 1", "lqx task show");
    assert!(lab.json("vm show web")["migration_task"].is_string());
    lab.ok("vm migrate web --cancel");

    let mut migration = lab.spawn("vm migrate web --to dev-3");
    migration.wait_for("VM web: ");
    kill_process(Pid::from_child(&migration.child), Signal::INT).unwrap();
    assert!(migration.exits(1).contains("was cancelled"));
    assert!(lab.json("vm show web")["migration_task"].is_null());
    assert_eq!(lab.names("vm list --host dev-2"), ["web"]);
}

#[test]
fn the_plan_comes_first_and_a_blocked_vm_stops_the_update() {
    let lab = lab_with_vm();
    lab.ok("network create lab --subnet 10.77.0.0/24");
    lab.ok("vm create pinned --host dev-2 --disk-size 8M --network lab --start");
    lab.prints(1, "host maintenance on dev-2 --dry-run", "pinned  blocked");
    lab.wait_for_cluster_updates();
    let update = |flags: &str| format!("cluster update update.efi {flags}");
    lab.prints(1, &update("--dry-run"), "dev-2, dev-3, dev-1");
    lab.prints(0, &update("--dry-run --restart-vms"), "web     live");
    lab.prints(1, &update("--timeout 1"), "--restart-vms");
    assert!(in_maintenance(&lab).is_empty());
    assert_eq!(lab.names("vm list --host dev-2"), ["pinned", "web"]);

    let text = lab.spawn("host maintenance on dev-2 --wait").exits(1);
    assert!(text.starts_with("dev-2: evacuation plan"));
    assert_eq!(lab.names("vm list --host dev-2"), ["pinned"]);
    lab.ok("vm stop pinned");
    lab.prints(0, "host maintenance on dev-2 --wait", "has no running VMs");
}

#[test]
fn a_rolling_update_resumes_survives_a_daemon_restart_and_reboots_no_guest() {
    let mut lab = lab_with_vm();
    // The administrator's own maintenance mode must outlast the update.
    lab.ok("host maintenance on dev-1");
    lab.wait_for_cluster_updates();
    hold_migrations(&lab, true);
    lab.spawn("cluster update update.efi --reboot")
        .wait_for("dev-2: evacuating");
    assert_eq!(in_maintenance(&lab), ["dev-1", "dev-2"]);

    let mut update = lab.spawn("cluster update update.efi");
    update.wait_for("dev-2: evacuating");
    lab.cluster.hosts[0].stop();
    lab.runtime
        .block_on(lab.cluster.hosts[0].restart())
        .unwrap();
    hold_migrations(&lab, false);
    assert!(update.exits(0).contains("following the update in progress"));

    assert!(eventually(|| hosts(&lab, |host| host["version"]
        == "9.0.0")
    .len()
        == 3));
    assert_eq!(in_maintenance(&lab), ["dev-1"]);
    let vm = lab.json("vm show web");
    assert!(
        vm["phase"] == "running" && vm["last_exit"].is_null(),
        "{vm}"
    );
    let tasks = lab.json("task list");
    let live = |task: &&Value| task["migration"].is_object() && task["phase"] == "succeeded";
    assert_eq!(tasks.as_array().unwrap().iter().filter(live).count(), 2);
    assert_eq!(
        lab.ok("cluster update update.efi")
            .matches("runs 9.0.0 already")
            .count(),
        3
    );
}

#[test]
fn the_cluster_continues_an_update_without_the_command() {
    let lab = lab_with_vm();
    fs::write(lab.file("update.efi"), "simulated version 9.0.0 live").unwrap();
    lab.wait_for_cluster_updates();
    lab.prints(
        0,
        "cluster update update.efi --dry-run",
        "Version: 9.0.0\nUpdate order: dev-2, dev-3, dev-1\ndev-2: live update",
    );
    hold_migrations(&lab, true);
    lab.spawn("cluster update update.efi --reboot")
        .wait_for("dev-2: evacuating");
    lab.prints(0, "cluster update --pause", "paused");
    hold_migrations(&lab, false);
    assert!(eventually(|| lab.json("cluster update --status")["hosts"]
        [0]["phase"]
        == "updated"));

    lab.prints(
        0,
        "cluster update update.efi --dry-run",
        "dev-2: up to date\ndev-3: live update",
    );
    fs::write(lab.file("other.efi"), "simulated version 9.1.0").unwrap();
    lab.prints(
        0,
        "cluster update other.efi --dry-run --restart-vms",
        "dev-2, dev-3, dev-1",
    );

    lab.prints(1, "cluster update other.efi", "in progress");

    let mut update = lab.spawn("cluster update update.efi");
    update.wait_for("the update is paused");
    lab.ok("cluster update --resume");
    assert!(update.exits(0).contains("dev-1: updated to 9.0.0"));
    assert!(in_maintenance(&lab).is_empty());
    assert!(lab.json("vm show web")["last_exit"].is_null());
    lab.prints(0, "cluster update --discard", "no system image");
}

#[test]
fn a_host_older_than_0_6_0_stops_the_update_before_the_upload() {
    let lab = lab_with_vm();
    fs::write(lab.file("old.efi"), "simulated version 0.5.0").unwrap();
    lab.ok("host update dev-3 old.efi");
    lab.ok("host reboot dev-3");
    assert!(eventually(
        || lab.json("host show dev-3")["version"] == "0.5.0"
    ));
    lab.prints(1, "cluster update update.efi", "host dev-3 runs 0.5.0");
    assert_eq!(lab.json("cluster update --status")["phase"], "idle");
}

#[test]
fn a_paused_or_cancelled_update_is_shown_as_such() {
    let lab = lab_with_vm();
    lab.wait_for_cluster_updates();
    hold_migrations(&lab, true);
    lab.spawn("cluster update update.efi")
        .wait_for("dev-2: evacuating");
    assert!(!lab.ok("task list").contains("paused"));
    let update = lab.json("cluster update --pause");
    let task = update["task"].as_str().unwrap();
    lab.prints(0, "task list", "paused");
    lab.prints(0, &format!("task show {task}"), "paused");
    assert_eq!(lab.json(&format!("task show {task}"))["phase"], "running");

    lab.ok(&format!("task cancel {task}"));
    lab.prints(0, "cluster update --status", "update to 9.0.0: cancelled");
    assert_eq!(lab.json("cluster update --status")["phase"], "failed");
}

#[test]
fn maintenance_mode_names_the_task_of_its_evacuation() {
    let lab = lab_with_vm();
    lab.wait_for_cluster_updates();
    hold_migrations(&lab, true);
    let text = lab.ok("host maintenance on dev-2");
    let task = lab.json(&format!("task cancel {}", crate::tasks::named_task(&text)));
    assert_eq!(task["kind"], "host_evacuate");
}
