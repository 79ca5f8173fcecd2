//! Guests cannot exhaust the connection tracking table.
//!
//! The size of the table is a setting of the whole kernel, so one test covers everything.

use std::collections::BTreeSet;
use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use api::ids::SecurityGroupId;
use api::network_services::{ForwardProtocol, PortForward};
use api::security_groups::{RuleDirection, RuleProtocol};
use hostd_network::connections::{saturated, size_table, usage};
use hostd_network::firewall::FirewallPlan;
use hostd_network::policy::{Port, Remote, Rule};
use hostd_network::{NetworkPlan, PlanKind};
use hostd_state::rules::networks::Subnet;
use hostd_testing::until;

use crate::lab::{Node, bridged, driver, firewall_plan, load, plan};

const MAX: &str = "/proc/sys/net/netfilter/nf_conntrack_max";
const SIZE: usize = 120;

/// Restores the size of the table, which only the initial namespace can set.
struct Restore(Node, String);

impl Drop for Restore {
    fn drop(&mut self) {
        self.0.enter(|| fs::write(MAX, &self.1)).unwrap();
    }
}

/// Opens up to `count` connections.
fn open(client: &Node, server: &Node, address: &str, count: usize) -> Vec<[TcpStream; 2]> {
    let address: SocketAddr = address.parse().unwrap();
    let listener = server.enter(|| TcpListener::bind(("0.0.0.0", address.port())));
    let listener = listener.unwrap();
    let connect = || {
        let stream = TcpStream::connect_timeout(&address, Duration::from_millis(200)).ok()?;
        Some([stream, listener.accept().unwrap().0])
    };
    client.enter(|| std::iter::from_fn(connect).take(count).collect())
}

fn connects(client: &Node, server: &Node, address: &str) -> bool {
    !open(client, server, address, 1).is_empty()
}

fn add_port(
    firewall: &mut FirewallPlan,
    network: &NetworkPlan,
    last: u8,
    allowed: &[(RuleDirection, u16)],
) {
    let rule = |&(direction, port)| Rule {
        direction,
        protocol: RuleProtocol::Tcp,
        ports: Some((port, port)),
        remote: Remote::Any,
    };
    let groups = Vec::from_iter((!allowed.is_empty()).then(SecurityGroupId::mint));
    let rules = groups
        .iter()
        .map(|id| (*id, allowed.iter().map(rule).collect()));
    firewall.policy.groups.extend(rules);
    firewall.policy.ports.push(Port {
        mac: [2, 0, 0, 0, 0, last],
        network: network.network,
        hosts: vec![firewall.host],
        active: true,
        migrated: false,
        anti_spoofing: false,
        groups,
        assigned: network.options.nat.then(|| [10, 77, 0, last].into()),
        declared: Vec::new(),
    });
}

#[tokio::test]
async fn ports_get_a_share_of_the_table_and_the_host_works_when_it_is_full() {
    use RuleDirection::{Egress, Ingress};
    let _restore = Restore(Node::current(), fs::read_to_string(MAX).unwrap());
    size_table(8 << 30).unwrap();
    assert!(usage().max >= 524_288);
    fs::write(MAX, SIZE.to_string()).unwrap();

    let host = Node::host();
    let (links, lan) = (
        driver(),
        host.neighbour(&["nic0"], "addr add 192.0.2.1/24 dev eth0"),
    );
    let uplink = bridged("nic0", None);
    let subnet = Subnet::parse("10.77.0.0/24").unwrap();
    let mut nat = plan(PlanKind::Isolated {
        subnet,
        dhcp: false,
    });
    nat.options.nat = true;
    nat.forwards.push(PortForward {
        name: "web".parse().unwrap(),
        protocol: ForwardProtocol::Tcp,
        host_port: 81,
        address: [10, 77, 0, 4].into(),
        port: 81,
    });
    let guest = async |network, last: u8, address: &str| {
        let setup = format!(
            "link set eth0 address 02:00:00:00:00:0{last};addr add {address}.{last}/24 dev eth0;route add default via {address}.1"
        );
        host.guest(&links, network, &format!("t02000000000{last}"), &setup)
            .await
    };
    let proxy = guest(&uplink, 2, "192.0.2").await;
    let nas = guest(&uplink, 3, "192.0.2").await;
    let tenant = guest(&nat, 4, "10.77.0").await;
    // `Management` would open the bridge and assign the address.
    host.ip("addr add 192.0.2.7/24 dev lqxsw0;link set lo up");
    for setting in ["arp_ignore", "rp_filter"] {
        fs::write(format!("/proc/sys/net/ipv4/conf/lqxsw0/{setting}"), "0").unwrap();
    }
    let mut firewall = firewall_plan(&[&uplink, &nat]);
    add_port(&mut firewall, &uplink, 2, &[(Ingress, 80), (Egress, 80)]);
    add_port(
        &mut firewall,
        &uplink,
        3,
        &[(Ingress, 80), (Ingress, 2049), (Egress, 443)],
    );
    add_port(&mut firewall, &nat, 4, &[]);
    load(&firewall);
    until(async || {
        connects(&lan, &nas, "192.0.2.3:80") && connects(&tenant, &lan, "192.0.2.1:443")
    })
    .await;
    assert_eq!(saturated(&firewall).unwrap(), BTreeSet::new());

    // Incoming and outgoing connections add up to a port's share.
    let ways = [
        (&lan, &proxy, "192.0.2.2:80"),
        (&proxy, &lan, "192.0.2.1:80"),
        (&lan, &tenant, "192.0.2.7:81"),
        (&tenant, &lan, "192.0.2.1:81"),
    ];
    let held = ways.map(|(client, server, address)| open(client, server, address, SIZE / 8));
    assert_eq!(held.each_ref().map(Vec::len), [SIZE / 8; 4]);
    firewall.saturated = saturated(&firewall).unwrap();
    assert_eq!(
        Vec::from_iter(firewall.saturated.iter().map(|it| it[5])),
        [2, 4]
    );
    load(&firewall);
    for ((client, server, address), held) in ways.into_iter().zip(&held) {
        assert!(!connects(client, server, address), "{address}");
        let [client, server] = &held[0];
        server.set_read_timeout(Some(crate::lab::PATIENCE)).unwrap();
        rustix::io::write(client, b"x").unwrap();
        assert_eq!(rustix::io::read(server, &mut [0]), Ok(1));
    }

    // A guest fills the table between two counts.
    let flood = open(&lan, &nas, "192.0.2.3:80", SIZE);
    assert!((SIZE / 4..SIZE).contains(&flood.len()), "{}", flood.len());
    assert!(usage().count >= usage().max - 2);
    assert!(!connects(&lan, &host, "192.0.2.7:8080"));
    for (client, server, address) in [
        (&lan, &host, "192.0.2.7:443"),
        (&lan, &host, "192.0.2.7:7443"),
        (&host, &lan, "192.0.2.1:7443"),
        (&host, &lan, "192.0.2.1:3260"),
        (&host, &lan, "192.0.2.1:4420"),
        (&host, &nas, "192.0.2.3:2049"),
        (&nas, &host, "192.0.2.7:443"),
    ] {
        until(async || connects(client, server, address)).await;
    }
    // The security groups still apply to untracked connections.
    assert!(!connects(&host, &nas, "192.0.2.3:3260"));
    assert!(!connects(&nas, &host, "192.0.2.7:7443"));

    // Stopping a guest frees its entries.
    firewall.policy.ports[0].active = false;
    let before = usage().count;
    saturated(&firewall).unwrap();
    assert!(usage().count <= before - SIZE as u64 / 4);
    firewall.policy.ports[0].active = true;
    firewall.saturated = saturated(&firewall).unwrap();
    load(&firewall);
    until(async || connects(&lan, &proxy, "192.0.2.2:80")).await;
}
