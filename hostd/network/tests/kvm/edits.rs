//! A network's settings change while its guests stay connected.

use hostd_network::bridge::{BridgeLinks, bridge_name};
use hostd_network::{Links, NetworkPlan, PlanKind, PortSpec};
use hostd_state::rules::networks::Subnet;

use crate::lab::{Node, bridged, driver, plan, tagged};

/// Does what a round of the reconciler does for a network with the port `t0`.
async fn reconcile(links: &BridgeLinks, plan: &NetworkPlan) {
    links.ensure(plan.clone()).await.unwrap();
    let port = PortSpec {
        network: plan.network,
        name: "t0".into(),
        mac: [2; 6],
    };
    links.update_ports(vec![port]).await.unwrap();
}

#[tokio::test]
async fn a_guest_follows_its_network_to_another_vlan_mtu_and_uplink() {
    let host = Node::host();
    let setup = tagged("eth0", 20, 1) + &tagged("eth0", 30, 1) + "addr add 10.1.0.1/24 dev eth0";
    let switch = host.neighbour(&["nic0"], &setup);
    let other = host.neighbour(&["nic1"], "addr add 10.2.0.1/24 dev eth0");
    // Otherwise a node answers ARP for the addresses of all its VLANs.
    let ignore = || std::fs::write("/proc/sys/net/ipv4/conf/all/arp_ignore", "1");
    switch.enter(ignore).unwrap();
    // It would also accept packets for them on any VLAN.
    let filter = || std::fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "1");
    switch.enter(filter).unwrap();
    let addresses = [1, 2, 20, 30].map(|id| format!("addr add 10.{id}.0.3/24 dev eth0;"));
    let mut network = bridged("nic0", Some(20));
    let guest = host
        .guest(&driver(), &network, "t0", &addresses.concat())
        .await;
    // A guest may miss a short loss of carrier, and then keeps its ARP entries.
    let keep = || std::fs::write("/proc/sys/net/ipv4/conf/all/arp_evict_nocarrier", "0");
    guest.enter(keep).unwrap();
    guest.reaches(&switch, "10.20.0.1").await;

    for (vlan, reached, left) in [(Some(30), 30, 20), (None, 1, 30), (Some(20), 20, 1)] {
        network.options.vlan = vlan;
        // The change also takes effect if it was made while the daemon was down.
        reconcile(&driver(), &network).await;
        guest.reaches(&switch, &format!("10.{reached}.0.1")).await;
        guest.cannot_reach(&switch, &format!("10.{left}.0.1")).await;
    }

    let links = driver();
    network.options.mtu = Some(1300);
    reconcile(&links, &network).await;
    assert!(host.ip("link show t0").contains("mtu 1300"));

    (network.kind, network.options.vlan) = (PlanKind::Uplink { nic: "nic1".into() }, None);
    reconcile(&links, &network).await;
    guest.reaches(&other, "10.2.0.1").await;
    guest.cannot_reach(&switch, "10.20.0.1").await;
    assert!(!host.ip("link show nic0").contains("master"));
}

#[tokio::test]
async fn the_gateway_and_its_services_follow_the_subnet_and_nat() {
    let host = Node::host();
    let isolated = |subnet| PlanKind::Isolated {
        subnet: Subnet::parse(subnet).unwrap(),
        dhcp: true,
    };
    let (links, mut network) = (driver(), plan(isolated("10.77.0.0/24")));
    network.options.nat = true;
    let addresses = "addr add 10.77.0.9/24 dev eth0;addr add 10.78.0.9/24 dev eth0";
    let guest = host.guest(&links, &network, "t0", addresses).await;
    guest.reaches(&host, "10.77.0.1").await;

    network.kind = isolated("10.78.0.0/24");
    reconcile(&links, &network).await;
    guest.reaches(&host, "10.78.0.1").await;
    let shown = host.ip(&format!("addr show {}", bridge_name(network.network)));
    assert!(!shown.contains("10.77.0.1"), "{shown}");
    let serves_dns = || {
        host.enter(|| std::net::UdpSocket::bind("10.78.0.1:53"))
            .is_err()
    };
    assert!(serves_dns());

    network.options.nat = false;
    reconcile(&links, &network).await;
    hostd_testing::until(async || !serves_dns()).await;
}
