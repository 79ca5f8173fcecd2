//! Hardware health, with the development cluster's simulated BMC.

use std::fs;

use hostd_testing::eventually;

use crate::lab::Lab;

#[test]
fn a_hardware_failure_is_shown_and_raises_an_alert_until_it_is_repaired() {
    let lab = Lab::start(2);
    // A poll must not find the file empty while it is being written.
    let set = |faults: &str| {
        fs::write(lab.file("faults"), faults).unwrap();
        fs::rename(lab.file("faults"), lab.file("cluster/dev-2/bmc-faults")).unwrap();
    };
    let has_alert = |kind: &str, severity: &str| {
        let alerts = lab.json("alerts");
        let mut alerts = alerts.as_array().unwrap().iter();
        alerts.any(|it| it["kind"] == kind && it["severity"] == severity)
    };
    let bmc_is = |state: &str| lab.json("host sensors dev-2")["bmc"] == state;
    let metrics = || {
        let client = lab.cluster.client(1).unwrap();
        lab.runtime.block_on(client.metrics_get()).unwrap()
    };
    assert!(eventually(|| bmc_is("simulated")));
    assert!(!lab.ok("host sensors dev-2").contains("Fan 3"));
    lab.prints(0, "host sensors dev-2 --all", "Fan 3");
    let fan = r#"lqx_host_sensor_rpm{component="fan",sensor="Fan 1"} 5400"#;
    assert!(metrics().contains(fan));

    for _ in 0..2 {
        set("power temperature memory");
        assert!(eventually(|| has_alert("memory_failing", "critical")));
        assert!(eventually(|| has_alert("power_supply_failing", "critical")));
        assert!(has_alert("temperature_warning", "warning"));
        lab.prints(0, "alerts", "PS2 Status: Failure detected");
        lab.prints(0, "host health dev-2", "power_supply_failing");
        lab.prints(0, "host sensors dev-2", "43 degrees C, high");
        lab.prints(0, "host sensors dev-2 --events", "Uncorrectable ECC");
        let status = r#"lqx_host_sensor_status{component="power_supply",sensor="PS2 Status"} 2"#;
        assert!(metrics().contains(status));
        assert!(!lab.ok("host sensors dev-1").contains("failing"));

        set("power unresponsive");
        assert!(eventually(|| has_alert("bmc_unresponsive", "warning")));
        assert!(has_alert("power_supply_failing", "critical"));
        assert!(metrics().contains("lqx_host_bmc_up 0") && !metrics().contains(fan));

        set("");
        assert!(eventually(|| !lab.ok("alerts").contains("problem:")));
        assert!(bmc_is("simulated"));
    }
}

#[test]
fn a_hung_bmc_delays_neither_the_start_nor_the_api() {
    let mut lab = Lab::start(1);
    fs::write(lab.file("cluster/dev-1/bmc-faults"), "hang").unwrap();
    let restarted = lab.cluster.hosts[0].restart();
    lab.runtime.block_on(restarted).unwrap();
    let is_ready = || lab.runtime.block_on(lab.cluster.check_ready()).is_ok();
    assert!(eventually(is_ready));
    lab.ok("alerts");
    lab.prints(0, "host sensors dev-1", "the first reading is in progress");
}
