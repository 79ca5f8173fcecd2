//! Drills, restores of an outdated configuration backup, and their confirmation.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use hostd_dev::DevHost;
use hostd_testing::{eventually, within};
use serde_json::{Value, json};

use crate::backups::{PASSPHRASE, add_target, files_below};
use crate::lab::Lab;

#[test]
fn a_drill_changes_nothing_and_a_restore_waits_for_the_last_old_host() {
    let mut lab = Lab::start(2);
    lab.ok("pool create nas --nfs nas.invalid:/vms");
    lab.ok("vm create desk --disk-size 1M --pool nas");
    lab.ok("vm create scratch --disk-size 1M --local --host dev-1");
    lab.ok("vm start desk");
    with_passphrase(&lab, 0, "cluster backup old.backup");
    lab.ok("vm suspend desk");

    let check = with_passphrase(&lab, 0, "cluster check-backup old.backup -o json");
    let check: Value = serde_json::from_str(&check).unwrap();
    assert_eq!(check["hosts"], json!(["dev-1", "dev-2"]));
    assert_eq!(check["vms"], json!(["desk"]));
    assert_eq!(check["lost"][0], "vm `scratch`");
    let mut wrong = lab.spawn("cluster check-backup old.backup --passphrase-stdin");
    assert!(
        wrong
            .input("another phrase\n")
            .exits(1)
            .contains("incorrect")
    );
    lab.prints(0, "cluster restore-report", "no restore");

    let (spare, restore) = spare_host(&lab);
    assert!(with_passphrase(&lab, 0, &format!("{restore} --dry-run")).contains("desk"));
    let wrong_token = with_passphrase(&lab, 1, &format!("{restore}0 --dry-run"));
    assert!(wrong_token.contains("incorrect setup token"));
    assert!(with_passphrase(&lab, 1, &restore).contains("`dev-1`"));
    assert_eq!(spare.read_state(|it| it.pools().count()).unwrap(), 0);
    assert_eq!(lab.json("vm show desk")["phase"], "suspended");
    lab.ok("vm start desk");

    // A host without quorum can still run VMs.
    cut_power(&mut lab, 0);
    let refusal = with_passphrase(&lab, 1, &restore);
    assert!(refusal.contains("`dev-2`") && !refusal.contains("`dev-1`"));

    // A reinstalled machine has the address of an old host, but not its key.
    cut_power(&mut lab, 1);
    let root = lab.file("cluster");
    fs::create_dir(root.join("reinstalled")).unwrap();
    fs::copy(
        root.join("dev-2/peer-port"),
        root.join("reinstalled/peer-port"),
    )
    .unwrap();
    let starting = DevHost::start(&root, "reinstalled", None);
    let _reinstalled = lab.runtime.block_on(starting).unwrap();
    with_passphrase(&lab, 0, &restore);
}

#[test]
fn backups_expire_only_after_the_confirmation_and_the_report_shows_what_returned() {
    let mut lab = Lab::start(1);
    lab.ok("pool create nas --nfs nas.invalid:/vms");
    lab.ok("vm create web --disk-size 1M --pool nas --tag prod");
    add_target(&lab, PASSPHRASE, 0);
    lab.ok("backup schedule create nightly --tags prod --at 02:00 --keep-last 1 --paused");
    lab.ok("backup schedule run nightly");
    let protected = text(&lab.json("backup list")[0]["id"]);
    let mut create = lab.spawn("user create former --role admin --password-stdin");
    create.input("a long password\n").exits(0);
    lab.ok("token create leaked");
    let robot = text(&lab.json("token create robot --role viewer")["secret"]);
    let robot = |lab: &Lab, address: std::net::SocketAddr| {
        let environment = [
            ("LQX_TOKEN".to_owned(), robot.clone()),
            ("LQX_ADDRESS".to_owned(), address.to_string()),
        ];
        let mut list = lab.spawn_with("vm list", std::process::Stdio::null(), &environment);
        list.status()
    };
    assert_eq!(robot(&lab, lab.cluster.hosts[0].address), Some(0));
    with_passphrase(&lab, 0, "cluster backup old.backup");
    lab.ok(&format!("backup set {protected} --protected yes"));
    lab.ok("backup schedule set nightly --keep-last 30");
    lab.ok("user delete former");
    lab.ok("token delete leaked");
    lab.ok("volume create later --size 1M --pool nas");

    let host = restore(&mut lab);
    assert!(eventually(|| lab.spawn("vm start web").status() == Some(0)));
    lab.ok("backup schedule run nightly");
    lab.ok("backup schedule run nightly");
    let count = || lab.names("backup list").len();
    assert!(!within(Duration::from_millis(500), || count() != 3));
    lab.prints(0, "alerts", "clean-up are suspended");

    lab.ok("token create fresh");
    let report = lab.ok("cluster restore-report");
    for expected in ["former (admin)", "leaked", "nightly", "unknown_volume"] {
        assert!(report.contains(expected), "{report}");
    }
    lab.ok("token delete leaked");
    let report = lab.answers(2, "cluster confirm-restore", "n");
    assert!(report.contains("former") && !report.contains("leaked") && !report.contains("fresh"));

    assert_ne!(robot(&lab, host.address), Some(0));
    lab.prints(0, "cluster confirm-restore --yes", "resumed");
    assert_eq!(robot(&lab, host.address), Some(0));
    lab.prints(0, "cluster confirm-restore", "no restore");
    assert!(eventually(|| !lab
        .ok("alerts")
        .contains("clean-up are suspended")));
    lab.ok("backup schedule run nightly");
    assert!(eventually(|| count() == 2));
    lab.ok(&format!("backup verify {protected}"));
}

#[test]
fn no_label_on_storage_returns_to_a_retired_key() {
    let mut lab = Lab::start(1);
    lab.ok("encryption init old.keys");
    lab.ok("pool create nas --nfs nas.invalid:/vms");
    lab.ok("volume create data --size 1M --pool nas --encrypted");
    lab.ok("vm create web --disk-size 1M --pool nas --encrypted --tpm");
    lab.ok("vm start web");
    with_passphrase(&lab, 0, "cluster backup old.backup");
    let key = text(&lab.json("encryption rotate new.keys")["current_key"]);
    lab.ok("volume move data --rekey");
    let all_have = |lab: &Lab, key: &str| {
        let labels = labels(lab);
        labels.len() == 3 && labels.values().all(|it| it.contains(key))
    };
    assert!(eventually(|| all_have(&lab, &key)), "{:?}", labels(&lab));
    // The key that was added last is not the current one.
    let other = Lab::start(1);
    other.ok("encryption init other.keys");
    lab.ok(&format!(
        "encryption import {}",
        other.file("other.keys").display()
    ));
    lab.ok("encryption export newest.keys");
    let before = labels(&lab);

    let _host = restore(&mut lab);
    assert_eq!(
        lab.json("encryption import newest.keys")["current_key"],
        key
    );
    assert!(eventually(|| lab.spawn("vm start web").status() == Some(0)));
    let third = text(&lab.json("encryption rotate third.keys")["current_key"]);
    assert!(!within(Duration::from_secs(1), || labels(&lab) != before));
    lab.ok("cluster confirm-restore --yes");
    assert!(eventually(|| all_have(&lab, &third)), "{:?}", labels(&lab));
}

#[test]
fn deleting_a_pool_with_an_unknown_volume_asks_first() {
    let mut lab = Lab::start(1);
    lab.ok("pool create old --nfs nas.invalid:/vms");
    with_passphrase(&lab, 0, "cluster backup old.backup");
    lab.ok("volume create later --size 1M --pool old");
    let _host = restore(&mut lab);
    assert!(eventually(|| lab.ok("pool findings").contains("unknown")));
    let question = lab.answers(2, "pool delete old", "n");
    assert!(
        question.contains("that the cluster does not use"),
        "{question}"
    );
    lab.ok("pool show old");
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

/// The key labels of volumes and VMs in the NFS pools.
fn labels(lab: &Lab) -> BTreeMap<PathBuf, String> {
    let files = files_below(&lab.file("cluster/exports")).into_iter();
    files
        .filter(|path| path.extension().is_some_and(|it| it == "key"))
        .filter_map(|path| Some((path.clone(), fs::read_to_string(path).ok()?)))
        .collect()
}

#[track_caller]
fn with_passphrase(lab: &Lab, status: i32, line: &str) -> String {
    let mut lqx = lab.spawn(&format!("{line} --passphrase-stdin"));
    lqx.input(&format!("{PASSPHRASE}\n")).exits(status)
}

fn cut_power(lab: &mut Lab, host: usize) {
    let cutting = lab.cluster.hosts[host].cut_power();
    lab.runtime.block_on(cutting).unwrap();
}

/// A new host on the same storage, and the command that restores `old.backup` there.
fn spare_host(lab: &Lab) -> (DevHost, String) {
    let root = lab.file("cluster");
    let starting = DevHost::start(&root, "spare", None);
    let host = lab.runtime.block_on(starting).unwrap();
    let token = || lab.runtime.block_on(host.setup_token());
    assert!(eventually(|| token().is_ok()));
    let line = format!(
        "cluster restore old.backup {} --machine-fingerprint {} --setup-token {}",
        host.address,
        host.fingerprint,
        token().unwrap().unwrap().0
    );
    (host, line)
}

/// Replaces the only host, and points `lqx` at its successor.
fn restore(lab: &mut Lab) -> DevHost {
    let (host, line) = spare_host(lab);
    cut_power(lab, 0);
    with_passphrase(lab, 0, &line);
    let (path, old) = (&lab.cluster.lqx_config, lab.cluster.hosts[0].address);
    let config = fs::read_to_string(path).unwrap();
    fs::write(
        path,
        config.replace(&old.to_string(), &host.address.to_string()),
    )
    .unwrap();
    assert!(eventually(
        || lab.spawn("token create probe").status() == Some(0)
    ));
    host
}
