//! Imports from the vSphere simulator.

use hostd_vsphere::simulator::{
    CallFault, DiskSpec, Faults, Filesystem, NETWORK, NicSpec, PASSWORD, Product, Simulator, USER,
    VmSpec,
};
use serde_json::{Value, json};

use crate::lab::Lab;

/// `None` if the simulator has not been built.
fn start() -> Option<(Lab, Simulator)> {
    if Simulator::program().is_none() {
        println!("SKIP: the vSphere simulator is missing; run `make vcsim`");
        return None;
    }
    let lab = Lab::start(1);
    let simulator = Simulator::start(Product::Vcenter, &lab.file("vcsim")).unwrap();
    Some((lab, simulator))
}

fn add_line(simulator: &Simulator) -> String {
    let url = simulator.url();
    format!("import source add vc --url {url} --user {USER} --password-stdin")
}

fn add_source(lab: &Lab, simulator: &Simulator, password: &str, status: i32) -> String {
    let fingerprint = simulator.fingerprint().unwrap();
    let line = format!("{} --fingerprint {fingerprint}", add_line(simulator));
    let mut lqx = lab.spawn(&line);
    lqx.input(&format!("{password}\n")).exits(status)
}

/// A running VM with one disk and one NIC.
fn web() -> VmSpec {
    VmSpec {
        folder: "Production".to_owned(),
        efi: true,
        powered_on: true,
        disks: vec![DiskSpec::empty(8 << 20)],
        nics: vec![NicSpec::vmxnet3("00:50:56:00:00:01", NETWORK)],
        ..VmSpec::new("web")
    }
}

#[test]
fn a_source_needs_a_confirmed_certificate_and_never_shows_its_password() {
    let Some((lab, simulator)) = start() else {
        return;
    };
    simulator.create_vm(&web()).unwrap();
    simulator.create_vm(&VmSpec::new("a\u{202e}b")).unwrap();

    let unconfirmed = lab.spawn(&add_line(&simulator)).exits(2);
    let fingerprint = simulator.fingerprint().unwrap().to_string();
    let digits = unconfirmed.replace(':', "").to_lowercase();
    assert!(digits.contains(&fingerprint) && unconfirmed.contains("not confirmed"));
    let as_argument = format!("{} --password x", add_line(&simulator));
    lab.prints(2, &as_argument, "unexpected argument");
    assert_eq!(simulator.stats().unwrap().logins, 0);

    let refused = add_source(&lab, &simulator, "guess", 1);
    assert!(refused.contains("wrong user name or password"));
    let mut printed = add_source(&lab, &simulator, PASSWORD, 0);
    for line in ["source list", "source show vc", "source show vc -o json"] {
        printed += &lab.ok(&format!("import {line}"));
    }
    printed += &lab.ok("audit -o json");
    assert!(printed.contains(USER) && !printed.contains(PASSWORD));

    let vms = lab.ok("import source vms vc");
    assert!(vms.contains("Production") && !vms.contains('\u{202e}'));
    assert_eq!(vms.lines().count(), 3);
    lab.prints(0, "import source vms vc web", "00:50:56:00:00:01");

    simulator.restart(true).unwrap();
    lab.prints(2, "import source set vc --new-certificate", "not confirmed");
    let renewed = simulator.fingerprint().unwrap().to_string();
    let line = format!("import source update vc --name vc2 --fingerprint {renewed}");
    assert_eq!(lab.json(&line)["fingerprint"], json!(renewed));
    lab.prints(0, "import source vms vc2", "Production");
    lab.ok("import source delete vc2");
    assert!(lab.names("import source list").is_empty());
}

#[test]
fn a_plan_is_previewed_retried_watched_and_rolled_back() {
    let Some((lab, simulator)) = start() else {
        return;
    };
    let source = simulator.create_vm(&web()).unwrap();
    let raw_device = DiskSpec {
        rdm: true,
        ..DiskSpec::empty(1 << 20)
    };
    let blocked = VmSpec {
        folder: "Production".to_owned(),
        disks: vec![raw_device],
        ..VmSpec::new("db")
    };
    simulator.create_vm(&blocked).unwrap();
    add_source(&lab, &simulator, PASSWORD, 0);
    lab.ok("network create lan --subnet 10.9.0.0/24");

    let create = "import plan create wave --source vc --folder Production --mode instant";
    let report = lab.spawn(&format!("{create} --dry-run")).exits(1);
    for expected in ["is not mapped", "raw device mapping", "blocked VMs: 2 of 2"] {
        assert!(report.contains(expected), "{expected}");
    }
    let create = format!("{create} --map-network '{NETWORK}=lan' --skip-blocked");
    lab.prints(0, &format!("{create} --dry-run"), "Kept");
    assert!(lab.names("import plan list").is_empty());
    let created = lab.ok(&create);
    assert!(created.contains("leaving out db") && created.contains("keeping web"));
    lab.prints(0, "import plan show wave", "lan for VM Network");

    // The plan may not shut the source down yet.
    lab.prints(2, "import plan cutover wave --cancel", "--mode warm");
    lab.prints(1, "import plan cutover wave", "web (failed)");
    assert!(simulator.is_on(&source).unwrap());
    lab.ok("import plan set wave --shut-down yes --bandwidth 100M");
    let plan = lab.json("import plan set wave --require-snapshot yes");
    assert_eq!(plan["require_snapshot"], true);
    let held = Faults {
        hold_reads: true,
        ..Faults::default()
    };
    simulator.set_faults(&held).unwrap();
    let mut retry = lab.spawn("import plan retry wave");
    retry.wait_for("web: copying, 0 % of 8 MiB");
    for line in ["vm show web", "volume list"] {
        lab.prints(0, line, "copied 0 % of 8 MiB");
    }
    for line in ["vm show web", "vm list"] {
        lab.prints(0, line, "needs its source");
    }
    lab.prints(4, "import plan watch wave web --timeout 0", "copying");
    lab.prints(1, "import plan delete wave", "in progress");
    lab.prints(2, "import plan rollback wave web", "copy is incomplete");
    simulator.set_faults(&Faults::default()).unwrap();
    assert!(retry.exits(0).contains("100 % of 8 MiB"));
    assert!(!simulator.is_on(&source).unwrap());
    assert!(!lab.ok("volume list").contains("copied"));
    assert!(!lab.ok("vm list").contains("needs its source"));
    lab.prints(0, "import plan list", "1 done");

    lab.prints(2, "import plan rollback wave", "--all");
    lab.prints(1, "import plan rollback wave db", "has no VM `db`");
    lab.prints(2, "import plan rollback wave --all", "does not reach");
    assert!(!simulator.is_on(&source).unwrap());
    lab.prints(0, "import plan rollback wave --all --yes", "rolled_back");
    assert!(simulator.is_on(&source).unwrap());
    assert_eq!(lab.json("vm show web")["intent"], "stopped");

    // A user at a terminal is asked, but a script is not.
    let discard = "import plan retry wave web --discard-changes";
    let id = lab.json("vm show web")["id"].clone();
    assert!(lab.answers(2, discard, "n").contains("guests wrote: web"));
    assert_eq!(lab.json("vm show web")["id"], id);
    lab.ok(discard);
    assert_ne!(lab.json("vm show web")["id"], id);

    lab.ok("import plan delete wave");
    assert_eq!(lab.names("vm list"), ["web"]);
}

#[test]
fn a_warm_copy_waits_for_its_cutover_and_accounts_for_its_snapshots() {
    let Some((lab, simulator)) = start() else {
        return;
    };
    simulator.add_datastore("nas", Filesystem::Nfs).unwrap();
    let mut spec = web();
    spec.nics.clear();
    spec.disks[0].datastore = "nas".to_owned();
    let source = simulator.create_vm(&spec).unwrap();
    add_source(&lab, &simulator, PASSWORD, 0);

    let create = "import plan create wave --source vc --vm web --mode warm --sync-interval 900";
    lab.prints(1, &format!("{create} --dry-run"), "--shut-down");
    assert_eq!(lab.json(create)["sync_interval_seconds"], 900);
    lab.prints(0, "import plan start wave", "lqx import plan cutover");
    lab.prints(0, "import plan list", "1 ready");
    lab.prints(0, "import snapshot list", "in_use");
    lab.prints(2, "import plan rollback wave web", "warm copy is discarded");

    let schedule = "import plan cutover wave --window 60 --at 2100-01-01T02:00";
    lab.prints(2, schedule, "UTC offset");
    lab.prints(0, &format!("{schedule}+02:00"), "2100-01-01T00:00:00Z");
    lab.prints(4, "import plan watch wave --timeout 0", "T00:01:00Z");
    lab.ok("import plan cutover wave --cancel");
    lab.ok("import plan watch wave");

    // The plan may not shut the source down yet.
    lab.prints(1, "import plan cutover wave", "Last cutover");
    lab.prints(1, "import plan watch wave", "web (ready)");
    assert!(simulator.is_on(&source).unwrap());

    // Once the source is off, the snapshots that remain cannot be removed.
    lab.ok("import plan set wave --shut-down yes");
    let mut faults = Faults {
        ignore_shutdown: true,
        ..Faults::default()
    };
    simulator.set_faults(&faults).unwrap();
    let mut cutover = lab.spawn("import plan cutover wave");
    cutover.wait_for("web: cutting_over");
    faults.calls = vec![CallFault::refused("RemoveSnapshot_Task", "SystemError")];
    simulator.set_faults(&faults).unwrap();
    simulator.set_power(&source, false).unwrap();
    assert!(cutover.exits(0).contains("done"));
    assert_eq!(lab.json("vm show web")["intent"], "running");

    lab.prints(0, "import snapshot list", "removing");
    let left = lab.names("import snapshot list");
    let abandon = format!("import snapshot abandon {}", left.join(" "));
    lab.prints(2, &abandon, "--yes");
    lab.answers(0, &abandon, "y");
    assert!(lab.names("import snapshot list").is_empty());
    assert_eq!(simulator.snapshots(&source).unwrap().len(), left.len());
}

#[test]
fn a_check_saves_a_report_without_secrets_even_if_it_fails() {
    let Some((lab, simulator)) = start() else {
        return;
    };
    let source = simulator.create_vm(&web()).unwrap();
    simulator.set_power(&source, false).unwrap();
    add_source(&lab, &simulator, PASSWORD, 0);
    let read = |name: &str| std::fs::read_to_string(lab.file(name)).unwrap();

    let printed = lab.ok("import source check vc --read 1M");
    assert!(printed.contains("Throughput") && printed.contains("Datastore.Browse"));
    let mut words = printed.split_whitespace();
    let file = words.find(|it| it.starts_with("source-check-")).unwrap();
    let saved = read(file);
    assert_eq!(serde_json::from_str::<Value>(&saved).unwrap()["vms"], 1);
    for secret in [USER, PASSWORD, simulator.url().as_str()] {
        assert!(!saved.contains(secret), "{secret}");
    }
    let again = format!("import source check vc --report {file}");
    lab.prints(1, &again, "already exists");

    let denied = Faults {
        deny_files: true,
        ..Faults::default()
    };
    simulator.set_faults(&denied).unwrap();
    lab.prints(1, "import source check vc --report denied.json", "FAILED");
    assert!(read("denied.json").contains("\"failed\""));
}
