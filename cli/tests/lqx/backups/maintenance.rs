//! Operations that end a VM's process do not fail its running backup.

use std::fs;

use hostd_testing::eventually;

use super::{MIB, PASSPHRASE, add_target, noise};
use crate::lab::{Lab, Lqx};

/// VM `web` runs on `dev-1`. The upload limit makes its backup last at least 16 seconds.
fn backing_up(hosts: usize) -> (Lab, Lqx) {
    let lab = Lab::start(hosts);
    fs::write(lab.file("root.raw"), noise(1, 16 * MIB)).unwrap();
    lab.ok("pool create nas --nfs nas.invalid:/vms");
    lab.ok("vm create web --image root.raw --pool nas --host dev-1 --start");
    add_target(&lab, PASSPHRASE, 0);
    lab.ok("backup target set vault --upload-limit 1M");
    let backup = lab.spawn("backup create web");
    assert!(eventually(|| has_phase(&lab, "running")));
    (lab, backup)
}

fn has_phase(lab: &Lab, phase: &str) -> bool {
    lab.json("backup list")[0]["phase"] == phase
}

#[test]
fn maintenance_mode_waits_for_a_backup() {
    let (lab, mut backup) = backing_up(2);
    let waiting = "waiting for the VM's backup to target `vault`";
    lab.prints(0, "host maintenance on dev-1 --wait", waiting);
    assert!(has_phase(&lab, "ready"));
    assert_eq!(lab.names("vm list --host dev-2"), ["web"]);
    backup.exits(0);
}

#[test]
fn a_backup_starts_again_after_a_migration() {
    let (lab, mut backup) = backing_up(2);
    lab.ok("vm migrate web --to dev-2");
    assert!(!has_phase(&lab, "ready"));
    backup.exits(0);
    let names = lab.names("backup list");
    assert_eq!(names.len(), 1);
    lab.ok(&format!("backup verify {}", names[0]));
}

#[test]
fn a_live_upgrade_waits_for_a_backup() {
    let (lab, mut backup) = backing_up(1);
    let api = lab.cluster.client(0).unwrap();
    let refused = lab.runtime.block_on(api.vm_renew("web")).unwrap_err();
    assert!(format!("{refused:?}").contains("during its backup"));
    lab.prints(4, "vm live-upgrade web --backup-timeout 1", "not upgraded");
    let output = lab.spawn("vm live-upgrade web").exits(0);
    assert!(output.contains("s for backup web-"));
    assert!(has_phase(&lab, "ready"));
    backup.exits(0);
}

#[test]
fn an_update_reboots_a_host_only_after_its_backups() {
    update_during_a_backup("cluster update update.efi --reboot", "not rebooted");
}

#[test]
fn a_live_update_waits_for_backups() {
    update_during_a_backup("cluster update update.efi", "not updated");
}

fn update_during_a_backup(update: &str, refusal: &str) {
    let (lab, mut backup) = backing_up(1);
    fs::write(lab.file("update.efi"), "simulated version 9.0.0 live").unwrap();
    lab.wait_for_cluster_updates();
    lab.prints(4, &format!("{update} --backup-timeout 1"), refusal);
    // The reboot could break this client's connection. Its task continues without it.
    backup.child.kill().unwrap();
    lab.prints(0, update, "s for task");
    assert!(has_phase(&lab, "ready"));
}
