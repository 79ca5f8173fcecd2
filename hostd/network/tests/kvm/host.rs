//! Bonds, host interfaces and changes that revert.

use std::time::{Duration, Instant};

use api::host_network::{BondMode, HostInterface, Ipv6Settings, Uplink};
use api::system::{AddressMode, NetworkSettings};
use hostd_network::address::Management;

use crate::lab::{Node, PATIENCE, bridged, driver, tagged};

pub fn on_nic0() -> NetworkSettings {
    NetworkSettings {
        nic: Some("nic0".into()),
        address: AddressMode::Static {
            address: "10.10.0.7/24".into(),
            gateway: None,
        },
        ..NetworkSettings::default()
    }
}

pub fn bonded(bond: BondMode, mtu: Option<u16>) -> NetworkSettings {
    let uplink = Uplink {
        name: "lan".into(),
        nics: vec!["nic0".into(), "nic1".into()],
        bond: Some(bond),
        mtu,
    };
    NetworkSettings {
        nic: Some("lan".into()),
        uplinks: vec![uplink],
        ..on_nic0()
    }
}

async fn until(management: &Management, done: impl Fn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !done() {
        assert!(Instant::now() < deadline, "{:?}", management.status().await);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn an_lacp_bond_carries_management_storage_and_guests_through_a_link_failure() {
    let host = Node::host();
    let switch = host.neighbour(
        &["nic0", "nic1"],
        "link add po1 mtu 9000 up type bond mode 802.3ad miimon 100 lacp_rate fast",
    );
    switch.ip(&[
        "link set eth0 down master po1;link set eth1 down master po1;addr add 10.1.0.1/24 dev po1;",
        &tagged("po1", 10, 1),
        &tagged("po1", 30, 1),
        "addr add fd10::1/64 dev v10;addr add fd99::1/64 dev v10;addr add fd30::1/64 dev v30",
    ]
    .concat());
    let interface = |name: &str, vlan, addresses: &str| HostInterface {
        name: name.into(),
        uplink: "lan".into(),
        vlan,
        addresses: addresses.split(' ').map(Into::into).collect(),
        ..HostInterface::default()
    };
    let settings = NetworkSettings {
        vlan: Some(10),
        mtu: Some(1500),
        ipv6: Some(Ipv6Settings {
            address: "fd10::7/64".into(),
            gateway: Some("fd10::1".into()),
        }),
        interfaces: vec![
            interface("storage", Some(30), "10.30.0.7/24 fd30::7/64"),
            interface("migration", None, "10.1.0.7/24"),
        ],
        ..bonded(BondMode::Lacp, Some(9000))
    };
    let run = tempfile::tempdir().unwrap();
    let (management, _) =
        Management::start(settings, None, run.path().join("resolv.conf")).unwrap();
    until(&management, || management.state().address.is_some()).await;
    assert_eq!(management.problem(), None);
    let guest = host
        .guest(
            &driver(),
            &bridged("lan", Some(10)),
            "t0",
            "addr add 10.10.0.9/24 dev eth0",
        )
        .await;
    for address in ["10.10.0.1", "10.1.0.1", "fd30::1", "fd99::1"] {
        host.reaches(&switch, address).await;
    }
    guest.reaches(&host, "10.10.0.7").await;
    // The guest's smaller MTU must not lower the bridge's.
    switch.reaches_with(&host, "10.30.0.7", 8900).await;
    assert!(host.ip("link show lqi-storage").contains("mtu 9000"));
    assert!(host.ip("link show lqx-mgmt").contains("mtu 1500"));
    until(&management, || {
        host.run("ip -d link show bond-lan", "")
            .contains("ad_num_ports 2")
    })
    .await;

    until(&management, || management.conditions().is_empty()).await;
    let reports = |text: &str| (management.conditions().iter()).any(|it| it.cause.contains(text));
    switch.ip("link set eth0 down");
    switch.reaches(&host, "fd10::7").await;
    guest.reaches(&switch, "10.10.0.1").await;
    until(&management, || reports("nic0 of uplink `lan` has no link")).await;
    switch.ip("link set eth1 nomaster;link set eth1 up");
    until(&management, || reports("nic1 of uplink `lan` is not in")).await;

    management.set(on_nic0()).unwrap();
    until(&management, || {
        let devices = host.ip("addr");
        ["bond-", "lqi-", "lqx-mgmt", "fd10", "mtu 9000"]
            .iter()
            .all(|it| !devices.contains(it))
    })
    .await;
    assert_eq!(management.problem(), None);
}

#[tokio::test]
async fn a_confirmed_bond_fails_over_and_a_wrong_vlan_reverts() {
    let host = Node::host();
    let switch = host.neighbour(&["nic0", "nic1"], "link add br0 up type bridge;link set eth0 master br0;link set eth1 master br0;addr add 10.10.0.1/24 dev br0");
    let guest = host
        .guest(
            &driver(),
            &bridged("nic0", None),
            "t0",
            "addr add 10.10.0.9/24 dev eth0",
        )
        .await;
    let run = tempfile::tempdir().unwrap();
    let (management, _) =
        Management::start(on_nic0(), None, run.path().join("resolv.conf")).unwrap();
    switch.reaches(&host, "10.10.0.7").await;

    let good = management
        .check(bonded(BondMode::ActiveBackup, None))
        .await
        .unwrap();
    management.try_settings(good.clone(), PATIENCE).unwrap();
    assert!(management.confirmable().is_err());
    assert!(management.try_settings(on_nic0(), PATIENCE).is_err());
    until(&management, || management.confirmable().is_ok()).await;
    management.set(management.confirmable().unwrap()).unwrap();
    switch.ip("link set eth0 down");
    switch.reaches(&host, "10.10.0.7").await;
    guest.reaches(&switch, "10.10.0.1").await;

    let wrong = NetworkSettings {
        vlan: Some(99),
        ..good.clone()
    };
    management
        .try_settings(wrong, Duration::from_secs(3000))
        .unwrap();
    until(&management, || host.ip("route").contains("lqx-mgmt")).await;
    host.cannot_reach(&switch, "10.10.0.1").await;
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(3000)).await;
    tokio::time::resume();
    switch.reaches(&host, "10.10.0.7").await;
    assert_eq!(management.settings(), good);
    assert!(
        management
            .confirmable()
            .unwrap_err()
            .message
            .contains("reverted")
    );
}

/// Measures the longest gap in a guest's round trips during each change of its uplink.
#[tokio::test]
#[ignore = "a measurement: `make bench ONLY=figures_of_an_uplink`"]
async fn figures_of_an_uplink_change() {
    const OBSERVED: Duration = Duration::from_secs(8);
    let host = Node::host();
    let switch = host.neighbour(
        &["nic0", "nic1"],
        "link add br0 address 02:00:00:00:00:01 up type bridge;link set eth0 master br0;\
         link set eth1 master br0;addr add 10.10.0.1/24 dev br0",
    );
    let single = |nic: &str| {
        let mut settings = bonded(BondMode::ActiveBackup, None);
        settings.uplinks[0].nics = vec![nic.into()];
        settings.uplinks[0].bond = None;
        settings
    };
    let run = tempfile::tempdir().unwrap();
    let (management, _) =
        Management::start(single("nic0"), None, run.path().join("resolv.conf")).unwrap();
    switch.reaches(&host, "10.10.0.7").await;
    let (plan, setup) = (bridged("lan", None), "addr add 10.10.0.9/24 dev eth0");
    let guest = host.guest(&driver(), &plan, "t0", setup).await;
    guest.reaches(&switch, "10.10.0.1").await;

    let lacp = "link add po1 up master br0 type bond mode 802.3ad miimon 100 lacp_rate fast;\
                link set eth0 down master po1;link set eth1 down master po1";
    // The first entry is a control that changes nothing.
    for (settings, on_switch, device, expected) in [
        (single("nic0"), "", "nic0", "bridge_slave"),
        (single("nic1"), "", "nic1", "bridge_slave"),
        (
            bonded(BondMode::ActiveBackup, None),
            "",
            "bond-lan",
            "active-backup",
        ),
        (bonded(BondMode::Lacp, None), lacp, "bond-lan", "802.3ad"),
    ] {
        switch.ip(on_switch);
        let started = Instant::now();
        management.set(settings).unwrap();
        let mut longest = Duration::ZERO;
        while started.elapsed() < OBSERVED {
            let sent = Instant::now();
            guest.reaches(&switch, "10.10.0.1").await;
            longest = longest.max(sent.elapsed());
        }
        let link = host.run(&format!("ip -d link show {device}"), "");
        assert!(link.contains(expected), "{link}");
        println!("{device} as {expected}: longest gap {longest:.2?}");
    }
}
