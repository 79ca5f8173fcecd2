//! Live links and network conditions.

use api::FaultCode;

use super::*;

#[tokio::test]
async fn links_and_conditions_are_live() {
    if !in_a_namespace("health::links_and_conditions_are_live") {
        return;
    }
    links();
    let at_switch = |command| ip(&format!("-n {} {command}", server_namespace()));
    at_switch("link set srv0 down");
    at_switch("addr add 192.0.2.7/32 dev srv0");
    ip("link add peer1 up type veth peer name nic1");
    mark_physical(&["nic0", "nic1"]);
    std::fs::write("/sys/class/net/nic1/speed", "25000\n").unwrap();
    std::os::unix::fs::symlink("../ice", "/sys/class/net/nic1/device/driver").unwrap();
    let folder = tempfile::tempdir().unwrap();
    let address = AddressMode::Static {
        address: "192.0.2.7/24".into(),
        gateway: None,
    };
    let mut management = start(on_nic0(address), folder.path());
    assert!(management.conditions().is_empty());
    management.links_due = Instant::now();
    assert!(management.conditions()[0].next.contains("NICs screen"));
    let codes = || Vec::from_iter(management.conditions().into_iter().map(|it| it.code));
    assert_eq!(codes(), [FaultCode::NoLink]);
    at_switch("link set srv0 up");
    comes_true("a conflict", || codes() == [FaultCode::AddressConflict]).await;

    let nics = management.status().await.unwrap().nics;
    let spare = nics.iter().find(|it| it.name == "nic1").unwrap();
    let status = (spare.carrier, spare.speed_mbps, spare.driver.as_deref());
    assert_eq!(status, (true, Some(25000), Some("ice")));

    at_switch("addr del 192.0.2.7/32 dev srv0");
    // Skips the wait for the next probe.
    management.set(management.settings()).unwrap();
    comes_true("no condition", || codes().is_empty()).await;
    at_switch("link set srv0 down");
    comes_true("the cable is out", || codes() == [FaultCode::NoLink]).await;
}
