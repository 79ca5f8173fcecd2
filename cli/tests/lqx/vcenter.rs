//! Imports from the vSphere simulator.

use hostd_vsphere::simulator::{
    DiskSpec, Faults, NETWORK, NicSpec, PASSWORD, Product, Simulator, USER, VmSpec,
};
use serde_json::json;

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
    lab.prints(0, &create, "leaving out db");
    lab.prints(0, "import plan show wave", "lan for VM Network");

    // The plan may not shut the source down yet.
    lab.prints(1, "import plan start wave", "web (failed)");
    assert!(simulator.is_on(&source).unwrap());
    lab.ok("import plan set wave --shut-down yes --bandwidth 100M");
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
    lab.prints(4, "import plan watch wave web --timeout 0", "copying");
    lab.prints(1, "import plan delete wave", "in progress");
    lab.prints(2, "import plan rollback wave web", "becomes unreadable");
    simulator.set_faults(&Faults::default()).unwrap();
    assert!(retry.exits(0).contains("100 % of 8 MiB"));
    assert!(!simulator.is_on(&source).unwrap());
    assert!(!lab.ok("volume list").contains("copied"));
    lab.prints(0, "import plan list", "1 done");

    lab.prints(2, "import plan rollback wave", "--all");
    lab.prints(1, "import plan rollback wave db", "has no VM `db`");
    lab.prints(2, "import plan rollback wave --all", "does not reach");
    assert!(!simulator.is_on(&source).unwrap());
    lab.prints(0, "import plan rollback wave --all --yes", "rolled_back");
    assert!(simulator.is_on(&source).unwrap());
    assert_eq!(lab.json("vm show web")["intent"], "stopped");
    lab.ok("import plan delete wave");
    assert_eq!(lab.names("vm list"), ["web"]);
}
