//! Shared-LUN pools. The daemon is real; the LUNs are simulated.

use std::fs;

use hostd_testing::eventually;
use serde_json::json;

use crate::lab::Lab;

const SECRET: &str = "a-secret-of-the-hosts";
const ISCSI: &str = "--iscsi san.invalid/iqn.test --user lqx --secret-file chap";

#[test]
fn a_datastore_needs_consent_grows_and_is_attached_again() {
    let lab = Lab::start(2);
    fs::write(lab.file("chap"), SECRET).unwrap();
    lab.prints(0, &format!("pool luns {ISCSI}"), "VMFS");
    let create = format!("pool create san {ISCSI} --shared-lun");
    lab.prints(1, &format!("{create} naa.5103"), "--erase naa.5103");
    assert!(eventually(|| lab.names("pool list").is_empty()));
    lab.ok(&format!("{create} naa.5101"));
    lab.ok("volume create data --size 1M --pool san");

    lab.prints(1, "pool add-lun san naa.5103", "VMFS");
    lab.prints(0, "pool show san", "LUNs not added");
    lab.ok("pool add-lun san naa.5103 --erase naa.5103");
    let portals = "pool set san --portals other.invalid";
    lab.prints(1, portals, "enter the CHAP secret again");
    lab.ok(&format!("{portals} --secret-file chap"));
    let pool = lab.json("pool show san");
    let settings = &pool["kind"]["shared_lun"];
    assert_eq!(settings["luns"], json!(["naa.5101", "naa.5103"]));
    assert_eq!(settings["iscsi"]["portals"], json!(["other.invalid"]));
    assert!(!pool.to_string().contains(SECRET));
    assert_eq!(
        lab.json("pool luns san --host dev-2")[2]["pool"],
        pool["id"]
    );
    let shown = lab.ok("pool show san");
    for expected in ["naa.5103", "Metadata owner", "dev-2: admitted"] {
        assert!(shown.contains(expected), "{expected}");
    }

    lab.prints(0, "pool detach san", "stay on naa.5101,naa.5103");
    assert!(lab.names("volume list").is_empty());
    lab.prints(0, "pool luns", "limiquantix datastore san");
    lab.ok(&format!("{create} naa.5101,naa.5103 --attach"));
    assert_eq!(lab.names("volume list"), ["data"]);
}

#[test]
fn options_must_fit_the_transport_and_the_type_of_pool() {
    let lab = Lab::start(1);
    fs::write(lab.file("chap"), SECRET).unwrap();
    for (options, expected) in [
        ("--shared-lun a --nfs nas.invalid:/b", "cannot be used with"),
        ("--shared-lun a --state-pool b", "cannot be used with"),
        ("--shared-lun a --attach --erase a", "cannot be used with"),
        ("--shared-lun a --take-over", "--attach"),
        ("--shared-lun a --user b --secret-file chap", "--iscsi"),
        ("--shared-lun a --nvme-tcp san.invalid", "NVMe subsystem"),
        ("--nvme-tcp san.invalid/nqn.test", "--shared-lun"),
        ("--iscsi san.invalid/iqn.test --attach", "--shared-lun"),
        ("--iscsi san.invalid/iqn.test --erase a", "--shared-lun"),
        ("--nfs nas.invalid:/b --attach", "cannot be used with"),
        ("--nfs nas.invalid:/b --iscsi c/d", "cannot be used with"),
    ] {
        lab.prints(2, &format!("pool create san {options}"), expected);
    }

    lab.ok("pool create nvme --shared-lun naa.5104 --nvme-tcp a.invalid,b.invalid/nqn.test");
    lab.prints(0, "pool show nvme", "do not fail over automatically");
    lab.ok("pool set nvme --portals a.invalid,c.invalid");
    lab.prints(0, "pool list", "nvme-tcp a.invalid,c.invalid/nqn.test");
    lab.prints(2, "pool set nvme --secret-file chap", "do not apply");

    lab.ok("pool create nas --nfs nas.invalid:/vms");
    lab.prints(2, "pool detach nas", "not a shared-LUN pool");
    lab.prints(2, "pool add-lun nas naa.5101", "not a shared-LUN pool");
}
