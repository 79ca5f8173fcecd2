//! Boot status and rollback of simulated hosts.

use hostd_testing::eventually;

use crate::lab::Lab;

#[test]
fn a_host_rolls_back_once_through_another_host() {
    let lab = Lab::start(3);
    let version = || lab.json("host show dev-2")["version"].clone();
    let first = version();
    lab.prints(1, "host rollback dev-2", "no previous version");
    lab.prints(1, "host recovery-key dev-2", "not encrypted");
    lab.prints(1, "host recovery-key dev-2 --rotate", "not encrypted");
    lab.prints(1, "host suspend-tpm-checks dev-2", "not encrypted");

    std::fs::write(lab.file("update.efi"), "simulated version 9.0.0").unwrap();
    lab.ok("host update dev-2 update.efi");
    assert_eq!(lab.json("host boot-status dev-2")["staged"], "9.0.0");
    lab.ok("host reboot dev-2");
    assert!(eventually(|| version() == "9.0.0"));
    assert_eq!(lab.json("host boot-status dev-2")["previous"], first);

    assert_eq!(lab.json("host rollback dev-2")["next"], first);
    assert!(eventually(|| version() == first));
    lab.prints(0, "host boot-status dev-2", "no previous version");
}

#[test]
fn a_live_update_is_refused_rolled_back_or_keeps_the_vms_running() {
    let lab = Lab::start(1);
    lab.ok("vm create web --disk-size 8M --start");
    let launcher = lab.cluster.hosts[0].launcher().unwrap();
    for (kind, status, text) in [
        ("", 1, "needs a reboot"),
        ("live unhealthy", 1, "rolled back from 9.0.0"),
        ("live", 0, "runs 9.0.0 without a reboot"),
    ] {
        let image = format!("simulated version 9.0.0 {kind}");
        std::fs::write(lab.file("update.efi"), image).unwrap();
        lab.prints(status, "host update dev-1 update.efi --live", text);
    }
    assert!(eventually(
        || lab.json("host show dev-1")["version"] == "9.0.0"
    ));
    // A reboot would have replaced the launcher, and a restart of `web` would add a launch.
    lab.ok("vm create db --disk-size 8M --start");
    assert_eq!(launcher.launches(), 2);
}

#[test]
fn the_last_host_has_the_recovery_keys_of_the_locked_ones() {
    let mut lab = Lab::start(3);
    for host in ["dev-2", "dev-3"] {
        let file = lab.file(&format!("cluster/{host}/state/simulated-recovery-key"));
        std::fs::write(file, format!("key-of-{host}")).unwrap();
    }
    let is_unsaved = |lab: &Lab, host: &str| {
        let alerts = lab.ok("alerts");
        (alerts.lines()).any(|it| it.contains("recovery key") && it.contains(host))
    };
    for host in ["dev-2", "dev-3"] {
        assert!(eventually(|| {
            lab.spawn(&format!("host reboot {host}")).status() == Some(0)
        }));
        assert!(eventually(|| is_unsaved(&lab, host)));
    }
    assert_eq!(lab.ok("host recovery-key dev-2").trim(), "key-of-dev-2");
    assert!(eventually(|| !is_unsaved(&lab, "dev-2")));
    assert!(is_unsaved(&lab, "dev-3"));
    assert!(!lab.ok("host show dev-3 -o json").contains("key-of"));

    for host in [1, 2] {
        let cutting = lab.cluster.hosts[host].cut_power();
        lab.runtime.block_on(cutting).unwrap();
    }
    lab.prints(0, "host recovery-key", "key-of-dev-3");
}
