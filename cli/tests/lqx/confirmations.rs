//! Questions and `--dry-run` show the effects that the daemon finds.

use std::fs;

use serde_json::json;

use crate::lab::Lab;

const SMALL: &str = "--memory 64M --disk-size 4M";

/// A cluster that backs up the VMs with the tag `prod`.
fn with_schedule() -> Lab {
    let lab = Lab::start(1);
    lab.spawn("backup target add vault --nfs nas.invalid:/vault --passphrase-stdin")
        .input("a long passphrase\n")
        .exits(0);
    lab.ok("backup schedule create nightly --tags prod --at 02:00 --days sun");
    lab
}

/// Runs a command on a terminal at which nobody answers.
#[track_caller]
fn unasked(lab: &Lab, status: i32, line: &str) -> String {
    let (mut lqx, _keyboard) = lab.spawn_on_terminal(line, &[]);
    lqx.exits(status)
}

#[test]
fn a_terminal_confirms_what_a_command_destroys() {
    let lab = Lab::start(1);
    for vm in ["db", "web"] {
        lab.ok(&format!("vm create {vm} {SMALL} --start"));
    }
    lab.ok("volume create data --size 4M");
    lab.ok("vm snapshot create db before");
    assert!(unasked(&lab, 1, "vm delete db").contains("running"));

    for (line, effect) in [
        ("vm power-off db web", "VM `web` would be powered off"),
        ("vm stop --all", "VM `db` would be shut down"),
        ("vm snapshot revert db before", "present state of VM `db`"),
        ("vm snapshot delete db before", "snapshot `before` of VM"),
        ("volume delete data", "volume `data`"),
    ] {
        lab.prints(0, &format!("{line} --dry-run"), effect);
        assert!(lab.answers(2, line, "n").contains(effect), "{line}");
    }
    let db = lab.json("vm show db");
    assert_eq!(
        (&db["phase"], &db["generation"], &db["snapshots"][0]["name"]),
        (&json!("running"), &json!(1), &json!("before"))
    );

    unasked(&lab, 0, "vm stop db");
    unasked(&lab, 0, "vm power-off web --yes");
    unasked(&lab, 0, "volume delete data --yes");
    let text = lab.answers(0, "vm delete db --volumes", "y");
    assert!(text.contains("volume `db-disk0`"), "{text}");
    lab.ok("vm delete web");
    assert_eq!(lab.names("volume list"), ["web-disk0"]);
}

#[test]
fn a_terminal_can_give_the_consent_that_a_request_lacks() {
    let lab = with_schedule();
    for vm in ["app", "db", "web"] {
        lab.ok(&format!("vm create {vm} --memory 64M --tag prod"));
    }
    let effect = "no schedule would back up VM `db`";
    fs::write(lab.file("db.json"), r#"{"settings": {"tags": []}}"#).unwrap();
    for line in ["vm apply db db.json", "vm bulk tag --all --remove prod"] {
        lab.prints(1, &format!("{line} --dry-run"), "--accept-risk");
        lab.prints(0, &format!("{line} --dry-run --accept-risk"), effect);
        assert!(unasked(&lab, 1, &format!("{line} --yes")).contains(effect));
        assert!(lab.answers(2, line, "n").contains(effect));
    }
    lab.prints(0, "backup schedule delete nightly --dry-run", effect);
    lab.answers(1, "vm set db --untag prod", "n");
    assert_eq!(lab.names("vm list --tag prod"), ["app", "db", "web"]);

    let text = lab.answers(0, "vm set db --untag prod", "y");
    assert!(text.contains(effect), "{text}");
    assert_eq!(lab.names("vm list --tag prod"), ["app", "web"]);
    // One answer covers all VMs.
    lab.answers(0, "vm bulk tag --all --remove prod", "y");
    assert!(lab.names("vm list --tag prod").is_empty());
}

#[test]
fn a_dry_run_covers_more_vms_than_fit_in_one_request() {
    let lab = with_schedule();
    let count = api::costs::REQUESTS_MAX + 1;
    lab.runtime.block_on(async {
        let mut writers = tokio::task::JoinSet::new();
        for writer in 0..16 {
            let client = lab.cluster.client(0).unwrap();
            writers.spawn(async move {
                for number in (writer..count).step_by(16) {
                    let vm = json!({
                        "name": format!("vm-{number}"), "memory": 64, "vcpus": 1,
                        "boot": {"firmware": {}}, "tags": ["prod"],
                    });
                    let vm = serde_json::from_value(vm).unwrap();
                    client.vm_create(&vm).await.unwrap();
                }
            });
        }
        writers.join_all().await;
    });
    let cost = lab.json("vm bulk tag --all --remove prod --dry-run --accept-risk");
    assert_eq!(cost["effects"].as_array().unwrap().len(), count);
}
