//! `lqx cluster verify`: its orchestration and cleanup, with simulated guests.

use api::ErrorCode;
use api::tasks::{TaskKind, TaskPhase};
use api::units::Mib;
use api::verification::{Verification, object_name};
use api::volumes::VolumeCreate;
use hostd_fake::MigrationHold;
use hostd_testing::eventually;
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

/// Waits until the verification satisfies `condition`, as seen by the second host.
#[track_caller]
fn wait_until(lab: &Lab, condition: fn(&Verification) -> bool) -> Verification {
    let client = lab.cluster.client(1).unwrap();
    let mut last: Option<Verification> = None;
    let holds = eventually(|| {
        let status = lab.runtime.block_on(client.verification_get());
        last = status.ok().and_then(|it| it.last);
        last.as_ref().is_some_and(condition)
    });
    assert!(holds, "{last:#?}");
    last.unwrap()
}

#[track_caller]
fn assert_fails_and_is_cleaned(lab: &Lab, cause: &str) {
    let run = wait_until(lab, |it| it.ended_at.is_some() && !it.cleanup_pending);
    let task = lab.json(&format!("task show {}", run.task));
    assert!(task["phase"].to_string().contains(cause), "{task}");
    assert!(eventually(|| objects(lab).is_empty()));
}

#[test]
fn every_host_pool_and_network_is_checked_or_skipped_with_a_reason() {
    let lab = Lab::start(3);
    lab.ok("pool create nas --nfs nas.invalid:/vms");
    lab.ok("pool create fast --lvm dev-1 --disk sim-1");
    lab.ok("network create prod --uplink eth0 --vlan 20");
    lab.ok("network create dev --subnet 10.78.0.0/24");
    lab.ok("host maintenance on dev-3");

    lab.ok("host performance dev-2 --core-scheduling no");
    let policy = |host: &str| lab.json(&format!("host performance {host}"))["policy"].clone();
    assert_eq!(
        policy("dev-2"),
        json!({"power": "performance", "core_scheduling": false})
    );
    assert_eq!(policy("dev-1")["core_scheduling"], true);

    let report = lab.json(VERIFY);
    let rows = rows(&report);
    for expected in [
        "skipped clock dev-1",
        "passed host_network dev-2",
        "passed overhead dev-2",
        "skipped boot dev-3",
        "passed boot dev-1 local storage",
        "passed flush dev-2 pool nas",
        "skipped lock_revocation dev-1 pool nas",
        "passed migration dev-1 dev-2 local storage",
        "passed migration dev-2 dev-1 pool nas",
        "passed guest_clock dev-2 pool nas",
        "passed read dev-1 pool fast",
        "skipped migration dev-1 dev-2 pool fast",
        "skipped link network dev",
        "passed vlan dev-1 dev-2 network prod, VLAN 20",
        "passed mtu dev-2 dev-1 network prod, VLAN 20",
        "passed throughput dev-2 dev-1 network prod, VLAN 20",
        "passed boot dev-1 Windows hardware",
        "passed live_upgrade dev-2 Windows hardware, CPU host",
        "passed suspension dev-1 Windows hardware, nested virtualization",
        "passed migration dev-2 dev-1 Windows hardware, two NUMA nodes",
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
fn the_hardware_checks_say_what_they_skip() {
    let lab = Lab::start(1);
    let text = lab.spawn("cluster verify --only hardware").exits(0);
    for expected in [
        "skipped  e1000e  dev-1  Windows hardware  the guest has no NIC, because",
        "skipped  migration  dev-1  Windows hardware, CPU host  no other host",
        "13 passed, 0 failed, 5 skipped",
    ] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    assert_eq!(objects(&lab), [""; 0]);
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

    // The run outlives a killed client. It has a VM, its volume, and each host's three images.
    drop(start_until_migration(&lab));
    assert_eq!(objects(&lab).len(), before.len() + 8);
    lab.prints(
        0,
        "cluster verify --clean",
        "keeping VM lqx-verify-20270101-0001",
    );
    assert_eq!(objects(&lab), before);

    let client = lab.cluster.client(0).unwrap();
    let leftover = VolumeCreate::empty(object_name(7, 1), Mib(8));
    lab.runtime
        .block_on(client.volume_create(&leftover))
        .unwrap();
    lab.prints(0, "cluster verify --only hosts", "removed 1 object(s)");
    assert_eq!(objects(&lab), before);
}

#[test]
fn a_run_outlives_its_client_and_acts_as_its_user() {
    let lab = Lab::start(2);
    let tokens = lab.names("token list");
    hold_migrations(&lab, Some(MigrationHold::Sending));
    drop(start_until_migration(&lab));
    assert_eq!(lab.names("token list"), tokens);
    hold_migrations(&lab, None);

    let run = wait_until(&lab, |it| it.ended_at.is_some());
    assert!(run.report.completed && run.error.is_none(), "{run:#?}");
    assert!(lab.names("trash list").is_empty());
    assert!(!lab.json("alerts").to_string().contains("many_purges"));
    let client = lab.cluster.client(1).unwrap();
    let tasks = lab.runtime.block_on(client.task_list(Some(1000))).unwrap();
    let newest = |kind: TaskKind| tasks.items.iter().find(|it| it.kind == kind).unwrap();
    let task = newest(TaskKind::ClusterVerify);
    assert_eq!(task.phase, TaskPhase::Succeeded);
    assert_eq!(task.user.as_deref(), Some("admin"));
    assert_eq!(newest(TaskKind::VmMigrate).parent, Some(run.task));
    let audit = lab.runtime.block_on(client.audit_list(Some(1000))).unwrap();
    for action in ["test_guest_create", "vm_create", "vm_delete"] {
        let record = audit.items.iter().find(|it| it.action == action).unwrap();
        assert_eq!(record.who, "admin");
        assert_eq!(record.from, format!("host {}", run.host));
    }
}

#[test]
fn a_second_run_waits_and_a_refused_request_keeps_the_report() {
    let lab = Lab::start(2);
    let client = lab.cluster.client(0).unwrap();
    let refusal = |request: Value| {
        let request = serde_json::from_value(request).unwrap();
        let started = lab.runtime.block_on(client.verification_start(&request));
        started.unwrap_err().code()
    };
    hold_migrations(&lab, Some(MigrationHold::Sending));
    drop(start_until_migration(&lab));
    assert_eq!(refusal(json!({})), Some(ErrorCode::WrongPhase));
    let mut second = lab.spawn("cluster verify --only hosts");
    second.wait_for("waiting for another verification");
    hold_migrations(&lab, None);
    second.exits(0);

    let status = || lab.runtime.block_on(client.verification_get()).unwrap();
    let before = status();
    for list in ["hosts", "pools", "networks"] {
        assert_eq!(refusal(json!({list: ["none"]})), Some(ErrorCode::NotFound));
    }
    assert_eq!(status(), before);
}

#[test]
fn a_run_ends_with_the_session_that_started_it() {
    let lab = Lab::start(2);
    hold_migrations(&lab, Some(MigrationHold::Sending));
    let client = lab.cluster.client(1).unwrap();
    let login = json!({"name": "admin", "password": lab.cluster.password.0});
    let login = serde_json::from_value(login).unwrap();
    let session = lab.runtime.block_on(client.session_create(&login)).unwrap();
    let client = client.with_token(session.secret);
    let request = serde_json::from_value(json!({"size": 8})).unwrap();
    lab.runtime
        .block_on(client.verification_start(&request))
        .unwrap();
    wait_until(&lab, |it| it.log.concat().contains("migrating"));
    lab.runtime.block_on(client.session_delete()).unwrap();
    assert_fails_and_is_cleaned(&lab, "lost its access");
}

#[test]
fn a_run_fails_and_is_cleaned_up_when_its_daemon_restarts() {
    let mut lab = Lab::start(2);
    hold_migrations(&lab, Some(MigrationHold::Sending));
    drop(start_until_migration(&lab));
    lab.runtime
        .block_on(lab.cluster.hosts[0].restart_daemon())
        .unwrap();
    // After a slow restart, the cause is the unreachable host.
    assert_fails_and_is_cleaned(&lab, "ran the verification");
}

#[test]
fn a_run_fails_and_is_cleaned_up_when_its_host_is_lost() {
    let mut lab = Lab::start(3);
    hold_migrations(&lab, Some(MigrationHold::Sending));
    drop(start_until_migration(&lab));
    lab.cluster.hosts[0].stop();
    wait_until(&lab, |it| it.cleanup_pending);
    lab.runtime
        .block_on(lab.cluster.hosts[0].restart())
        .unwrap();
    assert_fails_and_is_cleaned(&lab, "`dev-1`, which ran the verification, is unreachable");
}

#[test]
fn lqx_runs_the_checks_itself_for_a_viewer() {
    let lab = Lab::start(1);
    let client = lab.cluster.client(0).unwrap();
    let spec = serde_json::from_value(json!({"name": "t", "role": "viewer", "days": 1})).unwrap();
    let viewer = lab.runtime.block_on(client.token_create(&spec)).unwrap();
    let config = std::fs::read_to_string(&lab.cluster.lqx_config).unwrap();
    let config = config.replace(&lab.cluster.token.0, &viewer.secret.0);
    std::fs::write(&lab.cluster.lqx_config, config).unwrap();

    let report = lab.json("cluster verify --only hosts");
    assert_eq!(rows(&report)[1], "passed host_network dev-1");
    let status = lab.runtime.block_on(client.verification_get()).unwrap();
    assert_eq!(status.last, None);
}
