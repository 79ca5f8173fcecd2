//! The obvious command, without optional flags, is the safe one.

use std::fs;

use hostd_testing::eventually;
use serde_json::{Value, json};

use crate::lab::Lab;

const SMALL: &str = "--memory 64M --disk-size 4M";

fn with_nas(hosts: usize) -> Lab {
    let lab = Lab::start(hosts);
    lab.ok("pool create nas --nfs nas.invalid:/vms");
    lab
}

fn add_target(lab: &Lab, status: i32, export: &str) -> String {
    let line = format!("backup target add vault --nfs {export} --passphrase-stdin");
    lab.spawn(&line).input("a long passphrase\n").exits(status)
}

fn back_up(lab: &Lab, vm: &str) -> String {
    let backup = lab.json(&format!("backup create {vm}"));
    backup["id"].as_str().unwrap().to_owned()
}

fn show(lab: &Lab, vm: &str) -> Value {
    lab.json(&format!("vm show {vm}"))
}

#[test]
fn new_disks_are_shared_and_ha_ends_only_with_consent() {
    let lab = with_nas(3);
    lab.ok(&format!("vm create db {SMALL} --start"));
    assert_eq!(show(&lab, "db")["unprotected"], Value::Null);

    let host = show(&lab, "db")["host"].as_str().unwrap().to_owned();
    lab.ok(&format!(
        "volume create data --size 4M --local --host {host}"
    ));
    lab.prints(1, "vm disk add db data", "would no longer fail over");
    lab.prints(1, "volume move db-disk0 --local", "--accept-risk");
    lab.ok("vm disk add db data --accept-risk");
    lab.prints(0, "vm show db -o json", "bound to host");

    lab.ok("pool create other --nfs nas.invalid:/other");
    lab.prints(1, "volume create logs --size 4M", "several shared pools");
}

#[test]
fn a_dry_run_names_what_a_deletion_takes() {
    let lab = Lab::start(1);
    lab.ok(&format!("vm create db {SMALL} --tpm"));
    lab.ok("vm snapshot create db before");
    let cost = lab.ok("vm delete db --volumes --purge --dry-run");
    for lost in [
        "VM `db`",
        "TPM state",
        "snapshot `before`",
        "volume `db-disk0`",
    ] {
        assert!(cost.contains(lost), "{cost}");
    }
    assert!(!lab.ok("vm delete db --dry-run").contains("db-disk0"));
    lab.ok("vm start db");
    lab.prints(1, "vm delete db --dry-run", "running");
}

#[test]
fn backups_and_encryption_end_only_with_consent() {
    let lab = with_nas(1);
    assert!(add_target(&lab, 1, "nas.invalid:/vms/backups").contains("lost together"));
    add_target(&lab, 0, "nas.invalid:/vault");
    lab.ok("encryption init cluster.keys");
    lab.ok(&format!("vm create db {SMALL} --encrypted"));
    lab.ok(&format!("vm create web {SMALL} --tag prod"));
    lab.ok("backup schedule create nightly --all --at 02:00");
    let narrow = "backup schedule set nightly --tags prod";
    lab.prints(1, narrow, "no schedule would back up VM `db`");
    lab.ok(&format!("{narrow} --accept-risk"));
    lab.prints(1, "vm set web --untag prod", "would back up VM `web`");

    lab.ok("volume create plain --size 4M");
    lab.prints(1, "vm disk add db plain", "unencrypted disk `plain`");
}

#[test]
fn a_guest_that_ignores_a_shutdown_keeps_running() {
    let lab = Lab::start(1);
    for vm in ["web", "db", "app"] {
        lab.ok(&format!("vm create {vm} {SMALL} --start"));
    }
    lab.cluster.hosts[0].launcher().unwrap().deaf(true);
    let mut changed = show(&lab, "app");
    changed["memory"] = json!(128);
    fs::write(lab.file("app.json"), changed.to_string()).unwrap();
    let lines = [
        "vm stop web",
        "vm reboot db",
        "vm apply app app.json --allow-restart",
    ];
    for mut request in lines.map(|line| lab.spawn(line)) {
        assert!(request.exits(1).contains("did not shut down"));
    }
    for vm in ["web", "db", "app"] {
        let vm = show(&lab, vm);
        assert_eq!(
            (&vm["phase"], &vm["memory"]),
            (&json!("running"), &json!(64))
        );
        assert_eq!(vm["last_exit"], Value::Null);
    }
}

#[test]
fn a_rebooting_host_suspends_a_guest_that_ignores_the_shutdown() {
    let lab = Lab::start(1);
    lab.ok(&format!("vm create db {SMALL} --start"));
    lab.cluster.hosts[0].launcher().unwrap().deaf(true);
    lab.ok("host reboot");
    assert!(eventually(|| {
        let mut lqx = lab.spawn("vm show db -o json");
        let vm = (lqx.status() == Some(0)).then(|| lqx.standard_output());
        vm.is_some_and(|it| it.contains(r#""phase": "running""#) && it.contains("host_down"))
    }));
    lab.prints(0, "task list", "uspend");
}

#[test]
fn a_host_goes_down_only_by_name_and_with_a_quorum_left() {
    let mut lab = Lab::start(3);
    lab.prints(2, "host reboot", "name the host");
    // The state shows this host as up for several more seconds.
    lab.ok("host power-off dev-3");
    lab.prints(1, "host power-off dev-2", "no quorum");

    assert!(!lab.ok("host list").contains("outdated"));
    lab.cluster.hosts[1].stop();
    assert!(eventually(|| lab
        .ok("host list")
        .contains("may be outdated")));
}

#[test]
fn copies_stay_out_of_production_and_firewalls_survive() {
    let lab = Lab::start(1);
    add_target(&lab, 0, "nas.invalid:/vault");
    lab.ok("network create lan --subnet 10.77.0.0/24");
    lab.ok("network create dmz --subnet 10.78.0.0/24");
    let group = lab.json("security-group create locked")["id"].clone();
    lab.ok(&format!("vm create db {SMALL} --network lan --autostart"));
    let backup = back_up(&lab, "db");

    lab.ok(&format!("backup restore {backup} --name drill"));
    lab.ok(&format!(
        "backup restore {backup} --name mapped --map lan=dmz"
    ));
    lab.ok("vm clone db twin");
    assert_eq!(show(&lab, "drill")["nics"][0]["disconnected"], true);
    assert_ne!(show(&lab, "mapped")["nics"][0]["disconnected"], true);
    for copy in ["drill", "twin"] {
        assert_ne!(show(&lab, copy)["autostart"], true);
    }

    lab.ok("vm nic security db --group locked");
    lab.ok(&format!("backup restore {backup} --in-place"));
    lab.ok("template create gold --from-vm db");
    lab.ok("vm create web --template gold --network dmz");
    for vm in ["db", "web"] {
        assert_eq!(
            show(&lab, vm)["nics"][0]["security"]["groups"],
            json!([group])
        );
    }

    let attach = format!("backup attach {backup} --vm db");
    lab.prints(1, &attach, "two copies of its own disk");
    lab.ok("vm start db");
    lab.ok(&attach);
    lab.ok("vm reboot db");
    assert_eq!(show(&lab, "db")["disks"].as_array().unwrap().len(), 1);
}

#[test]
fn a_revert_restores_the_hardware_and_spares_a_domain_controller() {
    let lab = Lab::start(1);
    lab.ok(&format!(
        "vm create dc {SMALL} --os windows10 --machine q35-lqx-3"
    ));
    lab.ok("vm snapshot create dc cold");
    lab.ok("vm set dc --memory 128M");
    lab.ok("vm snapshot revert dc cold");
    assert_eq!(show(&lab, "dc")["memory"], 64);

    lab.ok("vm start dc");
    lab.ok("vm snapshot create dc warm --memory");
    lab.prints(1, "vm snapshot revert dc warm", "--accept-risk");
    lab.ok("vm stop dc");
    lab.ok("vm snapshot revert dc warm --discard-memory");
    assert_eq!(show(&lab, "dc")["phase"], "stopped");
}

#[test]
fn a_template_has_two_copies_and_an_isolated_network_one_host() {
    let lab = Lab::start(2);
    lab.ok("network create lab --subnet 10.77.0.0/24");
    for vm in ["gold", "peer", "third"] {
        lab.ok(&format!("vm create {vm} {SMALL} --network lab --start"));
        assert_eq!(show(&lab, vm)["host"], show(&lab, "gold")["host"]);
    }
    lab.ok("vm stop gold");
    lab.ok("template create golden --from-vm gold");
    let copies = lab.cluster.hosts[0].read_state(|state| {
        Vec::from_iter(state.images().map(|image| {
            let phases = state.hosts().filter_map(|host| image.phase_on(host.id));
            phases
                .filter(|it| *it == api::images::ImagePhase::Ready)
                .count()
        }))
    });
    assert_eq!(copies.unwrap(), [2]);
}

#[test]
fn an_nfs_address_changes_only_while_nothing_writes() {
    let lab = with_nas(1);
    lab.ok(&format!("vm create db {SMALL} --pool nas --start"));
    let change = "pool set nas --nfs filer.invalid:/copy";
    lab.prints(1, change, "in use by VM `db`");
    lab.ok("vm stop db");
    lab.ok(change);
    lab.ok("vm start db");
}

#[test]
fn a_backup_reads_external_block_storage_again_after_it_was_at_rest() {
    let lab = Lab::start(1);
    add_target(&lab, 0, "nas.invalid:/vault");
    fs::write(lab.file("key"), "AQBSdFhlAAAAABAAi1b0oBCdGfmUzAQVmXbqkA==").unwrap();
    lab.ok("pool create rbd --ceph mon.invalid/vms --user lqx --secret-file key");
    lab.ok(&format!("vm create db {SMALL} --pool rbd --start"));
    let is_incremental = || lab.json("backup create db")["stats"]["incremental"] == true;
    assert!(!is_incremental());
    lab.ok("vm reboot db");
    assert!(is_incremental());
    lab.ok("vm stop db");
    assert_eq!([is_incremental(), is_incremental()], [false; 2]);
}

#[test]
fn a_new_user_or_token_has_no_role() {
    let lab = Lab::start(1);
    let mut create = lab.spawn("user create ann --password-stdin");
    create.input("a long password\n").exits(0);
    lab.ok("token create script");
    assert_eq!(lab.json("user show ann")["role"], "none");
    assert_eq!(lab.json("token show script")["role"], "none");
}

#[test]
fn a_dry_run_needs_the_rights_of_the_request() {
    let lab = Lab::start(1);
    lab.ok(&format!("vm create db {SMALL}"));
    for role in ["none", "viewer"] {
        let token = lab.json(&format!("token create {role} --role {role}"));
        let environment = [
            ("LQX_TOKEN", token["secret"].as_str().unwrap().to_owned()),
            ("LQX_ADDRESS", lab.cluster.hosts[0].address.to_string()),
            ("LQX_FINGERPRINT", lab.cluster.fingerprint.to_string()),
        ]
        .map(|(name, value)| (name.to_owned(), value));
        let line = "vm delete db --volumes --dry-run";
        let text = (lab.spawn_with(line, std::process::Stdio::null(), &environment)).exits(1);
        assert!(!text.contains("would be deleted"), "{text}");
    }
}

#[test]
fn a_restore_in_place_ends_ha_only_with_consent() {
    let lab = with_nas(3);
    add_target(&lab, 0, "nas.invalid:/backups");
    lab.prints(0, "risks cluster", "same server as pool `nas`");
    lab.ok(&format!("vm create db {SMALL}"));
    let restore = format!("backup restore {} --in-place", back_up(&lab, "db"));
    lab.prints(1, &format!("{restore} --local"), "no longer fail over");
    lab.ok(&restore);
}
