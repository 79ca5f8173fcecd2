//! What guests and physical switches see of each other: spanning tree, multicast and failover.

use std::collections::BTreeSet;
use std::time::Duration;

use api::host_network::{BondMode, HostInterface};
use api::system::NetworkSettings;
use hostd_network::Links as _;
use hostd_network::address::Management;
use hostd_testing::until;

use crate::frames::{EXPERIMENT, frame, igmp, udp};
use crate::host::bonded;
use crate::lab::{Node, bridged, driver, firewall_plan, load, tagged};

#[tokio::test]
async fn spanning_tree_frames_of_guests_do_not_reach_the_uplink() {
    let host = Node::host();
    let (links, switch) = (driver(), host.neighbour(&["nic0"], ""));
    let [native, access, mut trunk] = [None, Some(20), None].map(|id| bridged("nic0", id));
    trunk.options.trunk = vec!["20".into()];
    let mut guests = Vec::new();
    for (network, port, tags) in [
        (&native, "t0", &[][..]),
        (&access, "t1", &[]),
        (&trunk, "t2", &[20]),
    ] {
        let guest = host.guest(&links, network, port, "").await;
        guests.push((guest.wire("eth0"), tags, guest));
    }
    let uplink = switch.wire("eth0");
    let bpdu = [0, 38, 0x42, 0x42, 3];
    let (ieee, pvst) = ([1, 0x80, 0xc2, 0, 0, 0], [1, 0, 0x0c, 0xcc, 0xcc, 0xcd]);
    let passes = |to| {
        let guests = guests.iter();
        Vec::from_iter(
            guests.map(|(wire, tags, _)| wire.delivers(&frame(to, tags, &bpdu), &uplink)),
        )
    };
    until(async || passes(ieee) == [true; 3] && passes(pvst) == [true; 3]).await;

    // The guests are already connected, and none has anti-spoofing or a security group.
    load(&firewall_plan(&[&native, &access, &trunk]));
    assert_eq!([passes(ieee), passes(pvst)], [[false; 3]; 2]);
    assert!(!guests[0].0.delivers(&frame(pvst, &[0, 20], &bpdu), &uplink));
    assert_eq!(passes([1, 0, 0x0c, 0, 0, 1]), [true; 3]);
    assert!(guests[1].0.delivers(&frame(ieee, &[], &bpdu), &guests[2].0));
}

#[tokio::test]
async fn a_querier_on_one_vlan_does_not_stop_multicast_on_another() {
    let host = Node::host();
    let (links, switch) = (driver(), host.neighbour(&["nic0"], ""));
    let network = bridged("nic0", Some(30));
    let guest = host.guest(&links, &network, "t0", "").await;
    links.ensure(bridged("nic0", Some(20))).await.unwrap();
    let (uplink, receiver) = (switch.wire("eth0"), guest.wire("eth0"));
    let query = igmp([10, 20, 0, 1], [224, 0, 0, 1], 0x11, [0; 4]);
    let stream = udp([10, 30, 0, 1], [239, 1, 1, 1]);
    let arrives = || {
        uplink.send(&frame([1, 0, 0x5e, 0, 0, 1], &[20], &query));
        std::thread::sleep(Duration::from_millis(150));
        uplink.delivers(&frame([1, 0, 0x5e, 1, 1, 1], &[30], &stream), &receiver)
    };
    until(async || arrives()).await;
    assert!(arrives());

    // An earlier release created the bridge with snooping.
    host.ip("link set lqxsw0 type bridge mcast_snooping 1");
    until(async || !arrives()).await;
    driver().ensure(network).await.unwrap();
    assert!(arrives());
}

#[tokio::test]
async fn a_bond_failover_announces_guests_and_host_interfaces_on_their_vlans() {
    let host = Node::host();
    // The two switch ports are not connected, so each sees only what the host sends there.
    let switch = host.neighbour(
        &["nic0", "nic1"],
        &[10, 20, 30, 40].map(|id| tagged("eth1", id, 1)).concat(),
    );
    let settings = NetworkSettings {
        vlan: Some(10),
        interfaces: vec![HostInterface {
            name: "san".into(),
            uplink: "lan".into(),
            addresses: vec!["10.1.0.7/24".into()],
            ..HostInterface::default()
        }],
        ..bonded(BondMode::ActiveBackup, None)
    };
    host.ip("link set nic0 address 02:00:00:00:00:07");
    let run = tempfile::tempdir().unwrap();
    let (management, _) = Management::start(settings, None, run.path().join("dns")).unwrap();
    until(async || management.state().address.is_some()).await;
    let storage = host.run("ip -brief link show lqi-san", "").replace(':', "");
    let storage = storage.split_whitespace().nth(2).unwrap().to_owned();

    // Without IPv6, a guest sends only what the test sends.
    let links = driver();
    let guest = async |network, last: u8| {
        let port = format!("t02000000000{last}");
        let setup = format!(
            "link set eth0 down;link set eth0 addrgenmode none address 02:00:00:00:00:0{last};link set eth0 up"
        );
        host.guest(&links, &network, &port, &setup).await
    };
    let mut trunk = bridged("lan", None);
    trunk.options.trunk = vec!["30".into(), "40".into()];
    let silent = guest(bridged("lan", Some(20)), 1).await;
    let router = guest(trunk, 2).await;
    let _incoming_migration = guest(bridged("lan", Some(40)), 3).await;
    let old_port = switch.wire("eth0");
    for (guest, tags, last) in [(&silent, &[][..], 1), (&router, &[30], 2)] {
        let mut hello = frame([0xff; 6], tags, &EXPERIMENT);
        hello[11] = last;
        until(async || guest.wire("eth0").delivers(&hello, &old_port)).await;
    }
    // As after five minutes of silence.
    host.run(
        "bridge fdb del 02:00:00:00:00:01 dev t020000000001 vlan 20 master",
        "",
    );

    let wires = ["eth1", "v10", "v20", "v30", "v40"].map(|link| (link, switch.wire(link)));
    switch.ip("link set eth0 down");
    let expected = BTreeSet::from([
        format!("{storage} eth1"),
        "020000000007 v10".to_owned(),
        "020000000001 v20".to_owned(),
        "020000000002 v30".to_owned(),
    ]);
    let mut seen = BTreeSet::new();
    until(async || {
        for (link, wire) in &wires {
            let frames = wire.received();
            let rarp = frames.iter().filter(|it| it[12..14] == [0x80, 0x35]);
            seen.extend(rarp.map(|it| format!("{} {link}", hex::encode(&it[6..12]))));
        }
        seen.is_superset(&expected)
    })
    .await;
    // The parent of a VLAN device also captures the tagged frames.
    seen.retain(|it| {
        !it.ends_with("eth1") || expected.contains(it) || it.starts_with("020000000003")
    });
    assert_eq!(seen, expected);

    // After an outage of both links, the guests may run elsewhere. Only the host is announced.
    switch.ip("link set eth1 down");
    until(async || host.run("ip link show bond-lan", "").contains("NO-CARRIER")).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    switch.ip("link set eth1 up");
    let wire = switch.wire("eth1");
    let mut senders = Vec::new();
    until(async || {
        let frames = wire.received();
        let rarp = frames.iter().filter(|it| it[12..14] == [0x80, 0x35]);
        senders.extend(rarp.map(|it| hex::encode(&it[6..12])));
        // A second round shows that the first is complete.
        senders.iter().filter(|it| **it == storage).count() >= 2
    })
    .await;
    senders.retain(|it| *it != storage && it != "020000000007");
    assert_eq!(senders, [""; 0]);
}
