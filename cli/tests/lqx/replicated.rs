//! Replicated pools. The daemon is real; the storage engine and the disks are simulated.

use hostd_testing::eventually;

use crate::lab::Lab;

const CREATE: &str = "pool create fast --replicated --disk-memory 1G";
const FIRST_DISKS: &str = "--disk dev-1:sim-1,dev-2:sim-1,dev-3:sim-1";

/// Three hosts with one disk each in the pool `fast`.
fn lab_with_pool() -> Lab {
    let lab = Lab::start(3);
    lab.ok(&format!("{CREATE} {FIRST_DISKS} --yes"));
    assert!(eventually(|| health(&lab) == "healthy"));
    lab
}

fn health(lab: &Lab) -> String {
    let pool = lab.json("pool show fast");
    pool["replication"]["health"].as_str().unwrap().to_owned()
}

/// The pool's disks as sorted `HOST:ID`.
fn disks(lab: &Lab) -> Vec<String> {
    let pool = lab.json("pool show fast");
    let disks = pool["replication"]["disks"].as_array().unwrap().iter();
    let mut names: Vec<_> = disks
        .map(|it| {
            [&it["host_name"], &it["disk"]]
                .map(|it| it.as_str().unwrap())
                .join(":")
        })
        .collect();
    names.sort();
    names
}

#[test]
fn a_pool_is_created_from_a_confirmed_plan_and_deleted() {
    let lab = Lab::start(3);
    let all = lab.json("pool disks");
    assert_eq!(all.as_array().unwrap().len(), 9);
    assert_eq!(all[8]["host_name"], "dev-3");

    lab.prints(2, CREATE, "--all-blank-disks");
    lab.prints(2, &format!("{CREATE} --disk sim-1"), "HOST:ID");
    lab.prints(
        2,
        "pool create nas --nfs nas.invalid:/vms --dry-run",
        "cannot be used with",
    );
    lab.spawn(&format!("{CREATE} --disk dev-1:sim-1,dev-2:sim-1 --yes"))
        .exits(1);
    let create = format!("{CREATE} --all-blank-disks");
    let plan = lab.json(&format!("{create} --dry-run"));
    assert_eq!(plan["disks"].as_array().unwrap().len(), 6);
    let unconfirmed = lab.spawn(&create).exits(2);
    for expected in [
        "dev-3:sim-2",
        "MEMORY TAKEN",
        "Usable space",
        "1 host",
        "--yes",
    ] {
        assert!(unconfirmed.contains(expected), "{expected}");
    }
    assert!(lab.names("pool list").is_empty());

    lab.prints(
        0,
        &format!("{create} --rebuild-delay 90 --yes"),
        "pool fast created",
    );
    assert!(eventually(|| health(&lab) == "healthy"));
    lab.prints(0, "pool list", "6 disks on 3 hosts");
    let shown = lab.ok("pool show fast");
    for expected in ["healthy", "Capacity", "90 s", "dev-2:sim-2"] {
        assert!(shown.contains(expected), "{expected}");
    }
    lab.prints(1, &format!("{create} --dry-run"), "lqx pool add-disk");
    lab.prints(0, "pool delete fast", "erasing its 6 disks");
    assert!(lab.names("pool list").is_empty());
}

#[test]
fn disks_are_added_replaced_and_removed() {
    let lab = lab_with_pool();
    lab.spawn("pool remove-disk fast dev-1:sim-1").exits(1);
    lab.prints(
        1,
        "pool remove-disk fast dev-1:sim-2",
        "no disk `dev-1:sim-2`",
    );
    lab.prints(
        1,
        "pool remove-disk fast --host dev-1 --cancel",
        "being removed",
    );
    lab.spawn("pool add-disk fast dev-1:sim-3 --yes").exits(1);
    lab.prints(
        2,
        "pool add-disk fast dev-1:sim-3 --erase dev-2:sim-3",
        "--erase names",
    );
    lab.prints(
        2,
        "pool add-disk fast dev-1:sim-3 --erase dev-1:sim-3",
        "WILL BE ERASED",
    );
    assert_eq!(disks(&lab), ["dev-1:sim-1", "dev-2:sim-1", "dev-3:sim-1"]);

    let add = "pool add-disk fast --all-blank-disks --host dev-2 --yes";
    lab.prints(0, add, "1 disk added");
    lab.prints(1, add, "no unused blank disk");
    lab.prints(0, "pool remove-disk fast dev-2:sim-1", "does not stop it");
    lab.ok("pool replace-disk fast dev-3:sim-1 dev-3:sim-3 --erase dev-3:sim-3");
    assert_eq!(disks(&lab), ["dev-1:sim-1", "dev-2:sim-2", "dev-3:sim-3"]);
}

#[test]
fn removing_a_lost_disk_without_a_replacement_says_that_it_cannot_finish() {
    let mut lab = lab_with_pool();
    lab.cluster.hosts[2].stop();
    assert!(eventually(|| health(&lab) == "degraded"));
    lab.prints(0, "pool list", "degraded");
    lab.prints(0, "pool disks", "host dev-3 are not listed");
    lab.prints(
        1,
        "pool remove-disk fast --host dev-3",
        "until a disk is added",
    );
    lab.prints(
        0,
        "pool remove-disk fast --host dev-3 --cancel",
        "keeps dev-3:sim-1",
    );
}

#[test]
fn a_host_that_the_pool_needs_stops_only_by_force() {
    let mut lab = lab_with_pool();
    lab.cluster.hosts[2].stop();
    assert!(eventually(|| health(&lab) == "degraded"));
    for command in ["maintenance on", "reboot", "power-off"] {
        lab.prints(1, &format!("host {command} dev-2"), "fast");
    }
    lab.prints(2, "host maintenance off dev-2 --force", "applies only");
    lab.prints(
        0,
        "host maintenance on dev-2 --force",
        "is in maintenance mode",
    );
    lab.prints(0, "host reboot dev-2 --force", "rebooting");
}

#[test]
fn a_rolling_update_waits_for_missing_copies() {
    let mut lab = lab_with_pool();
    lab.wait_for_cluster_updates();
    std::fs::write(lab.file("update.efi"), "simulated version 9.0.0").unwrap();
    lab.cluster.hosts[2].stop();
    assert!(eventually(|| health(&lab) == "degraded"));
    assert!(eventually(
        || lab.json("host show dev-3")["phase"] == "silent"
    ));

    let mut update = lab.spawn("cluster update update.efi");
    update.wait_for("pool fast is already missing copies");
    update.wait_for("dev-2: waiting until pool fast has three copies");
    assert!(lab.json("host show dev-2")["maintenance"].is_null());
    lab.runtime
        .block_on(lab.cluster.hosts[2].restart())
        .unwrap();
    assert!(update.exits(0).contains("dev-1: updated to 9.0.0"));
}
