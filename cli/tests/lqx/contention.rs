//! The diagnosis and the contention history, on the development cluster's simulated counters.

use std::time::Duration;

use hostd_testing::within;
use serde_json::Value;

use crate::lab::Lab;

/// Waits for a diagnosis that satisfies `condition`.
fn diagnosis(lab: &Lab, vm: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let mut found = Value::Null;
    let is_met = within(Duration::from_secs(90), || {
        found = lab.json(&format!("vm diagnose {vm}"));
        condition(&found)
    });
    assert!(is_met, "{vm}: {found}");
    found
}

#[test]
fn a_diagnosis_names_the_bottleneck_and_the_neighbours_on_any_host() {
    let lab = Lab::start(2);
    let cases = [
        ("calm", "none"),
        ("cpu-limit", "cpu_limit"),
        ("cpu-wait", "cpu_contention"),
        ("disk-limit", "disk_limit"),
        ("slow-disk", "storage"),
    ];
    // `lqx` talks to the first host, which must collect everything from the second.
    for (vm, _) in cases {
        lab.ok(&format!("volume create {vm}-root --size 16M --host dev-2"));
        lab.ok(&format!(
            "vm create {vm} --memory 64M --host dev-2 --disk {vm}-root"
        ));
    }
    lab.prints(0, "vm diagnose calm", "has no measurements in this period");
    lab.ok("vm create elsewhere --memory 64M --host dev-1 --start");
    for (vm, _) in cases {
        lab.ok(&format!("vm start {vm}"));
    }
    for (vm, bottleneck) in cases {
        diagnosis(&lab, vm, |it| it["bottleneck"] == bottleneck);
    }
    diagnosis(&lab, "elsewhere", |it| it["bottleneck"] == "none");
    for (vm, unit) in [("cpu-wait", "CPUs"), ("slow-disk", "IOPS")] {
        let found = diagnosis(&lab, vm, |it| it["neighbours"][3].is_object());
        let neighbours = found["neighbours"].as_array().unwrap();
        assert_eq!(neighbours.len(), 4, "{found}");
        assert!(neighbours.iter().all(|it| it["unit"] == unit), "{found}");
    }
    lab.prints(0, "vm diagnose slow-disk", "disk `slow-disk-root` took");
    lab.prints(0, "vm diagnose calm --last 7d", "latform is not the cause");
    lab.prints(1, "vm diagnose calm --last 31d", "out of range");
    lab.prints(
        1,
        "vm diagnose calm --until 2020-01-01T00:00Z",
        "last 30 days",
    );
    lab.prints(
        1,
        "vm diagnose calm --until 2999-01-01T00:00Z",
        "last 30 days",
    );

    lab.prints(0, "usage contention cpu-wait", "%");
    lab.prints(0, "usage disks slow-disk", "slow-disk-root");
    lab.prints(0, "usage local-storage dev-2", " ms");

    // A project's member learns of no VM in another project.
    lab.ok("project create shop");
    lab.ok("project move shop --vm cpu-wait --vm calm");
    let password = "long password\n";
    let create = "user create ann --role none --password-stdin";
    lab.spawn(create).input(password).exits(0);
    lab.ok("grant create viewer --user ann --project shop");
    let (address, fingerprint) = (lab.cluster.hosts[0].address, lab.cluster.fingerprint);
    let login = format!("login {address} --fingerprint {fingerprint} --as own --password-stdin");
    lab.spawn(&format!("{login} --user ann"))
        .input(password)
        .exits(0);
    let found = lab.json("vm diagnose cpu-wait");
    assert_eq!(found["neighbours"][0]["name"], "shop/calm", "{found}");
    assert_eq!(found["neighbours"][1], Value::Null, "{found}");
    lab.prints(1, "vm diagnose slow-disk", "there is no VM");
}
