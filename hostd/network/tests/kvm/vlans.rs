//! VLAN networks and trunks on one uplink.

use api::FaultCode;
use hostd_network::{Links, PortSpec};

use crate::lab::{Node, bridged, driver, tagged};

#[tokio::test]
async fn guests_reach_only_their_vlans_and_can_change_network() {
    let host = Node::host();
    let links = driver();
    // Every node tries untagged frames and three VLANs.
    let setup = |number| {
        [20, 30, 40].map(|id| tagged("eth0", id, number)).concat()
            + &format!("addr add 10.1.0.{number}/24 dev eth0")
    };
    let switch = host.neighbour(&["nic0"], &setup(1));
    let [native, vlan20, vlan40, mut trunk] =
        [None, Some(20), Some(40), None].map(|id| bridged("nic0", id));
    trunk.options.trunk = vec!["20".into(), "29-31".into()];
    let plain = host.guest(&links, &native, "t0", &setup(2)).await;
    let addresses = "addr add 10.20.0.3/24 dev eth0;addr add 10.40.0.3/24 dev eth0;addr add 10.1.0.3/24 dev eth0;";
    let access = host
        .guest(&links, &vlan20, "t1", &(tagged("eth0", 30, 3) + addresses))
        .await;
    let router = host.guest(&links, &trunk, "t2", &setup(4)).await;
    links.ensure(vlan40.clone()).await.unwrap();
    // Otherwise a node answers ARP for the addresses of all its VLANs.
    switch
        .enter(|| std::fs::write("/proc/sys/net/ipv4/conf/all/arp_ignore", "1"))
        .unwrap();

    for (guest, allowed) in [(&plain, &[1][..]), (&access, &[20]), (&router, &[20, 30])] {
        for id in allowed {
            guest.reaches(&switch, &format!("10.{id}.0.1")).await;
        }
        for id in [1, 20, 30, 40].iter().filter(|id| !allowed.contains(id)) {
            guest.cannot_reach(&switch, &format!("10.{id}.0.1")).await;
        }
    }
    access.reaches(&router, "10.20.0.4").await;
    access.cannot_reach(&plain, "10.1.0.2").await;

    let port = PortSpec {
        network: vlan40.network,
        name: "t1".into(),
        mac: [2; 6],
    };
    links.update_ports(vec![port]).await.unwrap();
    access.reaches(&switch, "10.40.0.1").await;
    access.cannot_reach(&switch, "10.20.0.1").await;

    let mut jumbo = bridged("nic0", Some(50));
    jumbo.options.mtu = Some(9000);
    assert_eq!(
        links.ensure(jumbo).await.unwrap_err().code,
        FaultCode::MtuTooLarge
    );

    // A restarted daemon keeps the bridge until its last network is removed.
    let links = driver();
    for network in links.list().await.unwrap() {
        if network != trunk.network {
            links.remove(network).await.unwrap();
        }
    }
    router.reaches(&switch, "10.30.0.1").await;
    links.remove(trunk.network).await.unwrap();
    assert_eq!(host.ip("link show type bridge"), "");
}

#[tokio::test]
async fn a_trunk_can_carry_untagged_and_all_tagged_frames() {
    let host = Node::host();
    let links = driver();
    let setup = |number| {
        let last = format!(
            "link add last link eth0 up type vlan id 4094;addr add 10.94.0.{number}/24 dev last;"
        );
        [2, 20].map(|id| tagged("eth0", id, number)).concat()
            + &format!("{last}addr add 10.1.0.{number}/24 dev eth0")
    };
    let switch = host.neighbour(&["nic0"], &setup(1));
    let [native, mut trunk] = [None, None].map(|id| bridged("nic0", id));
    trunk.options.trunk = vec!["all".into()];
    let plain = host.guest(&links, &native, "t0", &setup(2)).await;
    let firewall = host.guest(&links, &trunk, "t1", &setup(3)).await;
    for id in [1, 2, 20, 94] {
        firewall.reaches(&switch, &format!("10.{id}.0.1")).await;
    }
    plain.reaches(&firewall, "10.1.0.3").await;
    plain.cannot_reach(&firewall, "10.20.0.3").await;

    // A connected guest follows each change of the trunk.
    for (entries, allowed, refused) in [
        (&["20"][..], &[20][..], 1),
        (&["untagged", "20"], &[1, 20], 2),
    ] {
        trunk.options.trunk = entries.iter().map(|it| (*it).to_owned()).collect();
        links.ensure(trunk.clone()).await.unwrap();
        links.attach(trunk.network, "t1").await.unwrap();
        for id in allowed {
            firewall.reaches(&switch, &format!("10.{id}.0.1")).await;
        }
        let address = format!("10.{refused}.0.1");
        firewall.cannot_reach(&switch, &address).await;
    }
}

#[tokio::test]
async fn a_restarted_daemon_finds_the_maximum_number_of_networks_on_an_uplink() {
    let host = Node::host();
    let _switch = host.neighbour(&["nic0"], "");
    let plan = bridged("nic0", Some(20));
    driver().ensure(plan.clone()).await.unwrap();
    let claim = |number| format!("link property add dev lqxsw0 altname lqx-n-{number:032x};");
    host.ip(&(1..400).map(claim).collect::<String>());
    assert_eq!(driver().list().await.unwrap().len(), 400);
    driver().ensure(plan).await.unwrap();
}
