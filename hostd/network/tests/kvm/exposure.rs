//! The host is unreachable from networks in which it has no interface.

use std::time::Duration;

use api::system::NetworkSettings;
use hostd_network::address::Management;
use hostd_testing::until;

use crate::frames::{frame, icmpv6, udp};
use crate::host::on_nic0;
use crate::lab::{Node, bridged, driver, firewall_plan, load, tagged};

const HOST: [u8; 6] = [2, 0, 0, 0, 0, 7];

/// The ways in which a machine gets through to the host, whose link there has the address [`HOST`].
fn openings(host: &Node, machine: &Node, link: &str) -> Vec<&'static str> {
    let (wire, listener) = (machine.wire(link), host.udp(9000));
    let send = |to, tags: &[u16], body: &[u8]| {
        wire.send(&frame(to, tags, body));
        std::thread::sleep(Duration::from_millis(30));
    };
    let is_received = |to, tags, body: Vec<u8>| {
        send(to, tags, &body);
        listener.recv(&mut [0]).is_ok()
    };
    let is_answered = |to, body: Vec<u8>| {
        wire.received();
        send(to, &[], &body);
        let is_reply = |it: &Vec<u8>| it[6..12] == HOST && it[12..14] == body[..2];
        wire.received().iter().any(is_reply)
    };
    let (own, management, all_nodes) = ([10, 10, 0, 9], [10, 10, 0, 7], [0x33, 0x33, 0, 0, 0, 1]);
    let arp = [
        &[8, 6, 0, 1, 8, 0, 6, 4, 0, 1, 2, 0, 0, 0, 0, 0x99][..],
        &own,
        &[0; 6],
        &management,
    ];
    let advertisement = || {
        send(
            all_nodes,
            &[],
            &icmpv6(&[134, 0, 0, 0, 64, 0, 0, 60, 0, 0, 0, 0, 0, 0, 0, 0]),
        );
        host.run("ip -6 route", "").contains("fe80::99")
    };
    let ways = [
        ("ARP", is_answered([0xff; 6], arp.concat())),
        ("IPv4", is_received(HOST, &[], udp(own, management))),
        (
            "no source",
            is_received([0xff; 6], &[], udp([0; 4], [255; 4])),
        ),
        (
            "two tags",
            is_received(HOST, &[0, 10], udp(own, management)),
        ),
        (
            "IPv6",
            is_answered(all_nodes, icmpv6(&[128, 0, 0, 0, 0, 0, 0, 0])),
        ),
        ("router advertisement", advertisement()),
    ];
    ways.into_iter().filter(|it| it.1).map(|it| it.0).collect()
}

#[tokio::test]
async fn only_the_management_network_reaches_the_host() {
    let host = Node::host();
    std::fs::write("/proc/sys/net/ipv6/conf/default/accept_dad", "0").unwrap();
    let switch = host.neighbour(&["nic0", "nic1"], &tagged("eth0", 10, 1));
    host.ip("link set nic0 address 02:00:00:00:00:07;link set nic1 address 02:00:00:00:00:07 up");
    let network = bridged("nic0", None);
    let guest = host.guest(&driver(), &network, "t0", "").await;
    host.enter(|| std::fs::write("/proc/sys/net/ipv6/conf/t0/disable_ipv6", "1"))
        .unwrap();

    // The guest's untagged network is the management network.
    let run = tempfile::tempdir().unwrap();
    let start = |settings| Management::start(settings, None, run.path().join("dns")).unwrap();
    let (management, task) = start(on_nic0());
    let open = ["ARP", "IPv4", "no source", "IPv6", "router advertisement"];
    until(async || openings(&host, &guest, "eth0") == open).await;

    // A restarted daemon does not close the link for a moment, which would drop its IPv6 state.
    task.abort();
    drop(management);
    let (management, _) = start(on_nic0());
    until(async || management.state().address.is_some()).await;
    assert!(host.run("ip -6 route", "").contains("fe80::99"));

    let vlan = Some(10);
    management
        .set(NetworkSettings { vlan, ..on_nic0() })
        .unwrap();
    until(async || openings(&host, &guest, "eth0") == ["no source", "two tags"]).await;
    load(&firewall_plan(&[&network]));
    for (machine, link) in [(&guest, "eth0"), (&switch, "eth0"), (&switch, "eth1")] {
        assert_eq!(openings(&host, machine, link), [""; 0], "{link}");
    }
    switch.reaches(&host, "10.10.0.7").await;
    assert!(openings(&host, &switch, "v10").contains(&"router advertisement"));
    assert_eq!(management.problem(), None);
}
