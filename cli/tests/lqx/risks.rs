//! Risks and their remedies, and commands that act on several VMs.

use hostd_testing::eventually;

use crate::backups::{PASSPHRASE, add_target};
use crate::lab::Lab;

#[test]
fn risks_are_listed_dismissed_and_fixed() {
    let lab = Lab::start(1);
    for vm in ["web", "db", "scratch"] {
        lab.ok(&format!("vm create {vm} --memory 64M --disk-size 8M"));
    }
    lab.ok("vm start web");
    lab.prints(0, "risks", "the VM has no backup");
    assert_eq!(lab.names("risks --risk no-ha"), ["web"]);
    lab.prints(1, "risks fix no-ha web --yes", "at least 3 hosts");

    lab.ok("risks dismiss no-backup scratch");
    assert_eq!(lab.names("risks --dismissed"), ["scratch"]);
    assert_eq!(lab.names("vm list --risk no-backup"), ["db", "web"]);
    add_target(&lab, PASSPHRASE, 0);
    lab.prints(2, "risks fix no-backup --all", "--yes");
    assert_eq!(lab.names("risks fix no-backup --all --yes"), ["db", "web"]);
    assert_eq!(lab.names("risks fix no-backup --all --yes"), [""; 0]);
    lab.prints(0, "backup list", "TIME");
    lab.ok("risks restore no-backup scratch");
    assert_eq!(lab.names("risks --risk no-backup"), ["scratch"]);

    lab.ok("vm set web --vcpus 2 --next-start");
    assert_eq!(lab.names("vm list --risk pending-changes"), ["web"]);
    lab.ok("risks fix pending-changes --all --yes");
    assert_eq!(lab.json("vm show web")["vcpus"], 2);
    assert_eq!(lab.names("risks --risk pending-changes"), [""; 0]);
    assert!(eventually(|| lab.names("risks pools") == ["dev-1"]));
}

#[test]
fn a_member_sees_and_changes_only_the_vms_of_the_project() {
    let lab = Lab::start(1);
    let (address, fingerprint) = (lab.cluster.hosts[0].address, lab.cluster.fingerprint);
    lab.ok("project create shop");
    lab.ok("vm create other --memory 64M --disk-size 8M --start");
    lab.ok("vm snapshot create other hidden");
    lab.ok("--project shop vm create own --memory 64M --disk-size 8M --start");
    lab.ok("--project shop vm snapshot create own visible");
    assert_eq!(lab.names("vm snapshot list"), ["hidden", "visible"]);
    assert_eq!(lab.names("vm stop --all --project shop"), ["own"]);
    assert_eq!(lab.json("vm show other")["phase"], "running");

    lab.spawn("user create ann --role none --password-stdin")
        .input("long password\n")
        .exits(0);
    lab.ok("grant create operator --user ann --project shop");
    let login = format!("login {address} --fingerprint {fingerprint} --user ann --password-stdin");
    lab.spawn(&login).input("long password\n").exits(0);
    assert!(!lab.ok("risks").contains("other"));
    assert_eq!(lab.names("risks"), ["own"]);
    assert_eq!(lab.names("vm snapshot list"), ["visible"]);
    lab.prints(1, "risks pools", "cluster_view");
    lab.prints(1, "risks dismiss no-backup other", "there is no");
    assert!(!lab.spawn("vm show othe").exits(1).contains("`other`"));
    lab.ok("risks dismiss no-backup own");
}

#[test]
fn power_commands_act_on_names_and_tags() {
    let lab = Lab::start(1);
    for vm in ["win-01 --tag lab", "win-02 --tag lab", "db"] {
        lab.ok(&format!("vm create {vm} --memory 64M"));
    }
    let phases = || {
        let phase = |vm| lab.json(&format!("vm show {vm}"))["phase"].clone();
        ["win-01", "win-02", "db"].map(phase)
    };
    lab.prints(1, "vm start db win01", "did you mean `win-01`?");
    assert_eq!(phases(), ["stopped"; 3]);
    assert_eq!(lab.ok("vm start db").trim(), "VM db: started");
    lab.ok("vm start win-01 db");
    lab.prints(0, "vm reboot --tag lab", "skipped: stopped");
    lab.ok("vm bulk start --tagged lab");
    lab.answers(2, "vm power-off --tag lab", "n");
    assert_eq!(phases(), ["running"; 3]);
    lab.answers(0, "vm stop --tag lab", "y");
    assert_eq!(phases(), ["stopped", "stopped", "running"]);

    lab.prints(1, "vm stop --tag none", "no VM has the tag");
    lab.prints(2, "vm stop", "required");
    lab.prints(2, "vm stop db --all", "cannot be used with");
    lab.prints(2, "snapshot", "lqx vm snapshot");
    lab.prints(2, "datastore", "lqx pool");
}
