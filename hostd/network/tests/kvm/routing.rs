//! NAT, port forwards, DNS and WireGuard.

use std::net::{TcpListener, TcpStream};

use api::ids::HostId;
use api::network_services::{ForwardProtocol, PortForward, Vpn, VpnClient};
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use hostd_network::{Guest, Links, NetworkPlan, PlanKind, wireguard};
use hostd_state::records::networks::VpnRecord;
use hostd_state::rules::networks::Subnet;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, UdpSocket};

use crate::lab::{Node, PATIENCE, driver, plan};

fn subnet(id: u8) -> Subnet {
    Subnet::parse(&format!("10.{id}.0.0/24")).unwrap()
}

fn isolated(id: u8, nat: bool) -> NetworkPlan {
    let mut plan = plan(PlanKind::Isolated {
        subnet: subnet(id),
        dhcp: true,
    });
    plan.options.nat = nat;
    plan
}

fn address(id: u8, host: u8) -> String {
    format!("addr add 10.{id}.0.{host}/24 dev eth0;route add default via 10.{id}.0.1")
}

/// A machine on the host's LAN that routes everything through the host.
fn outside(host: &Node) -> Node {
    let node = host.neighbour(
        &["nic0"],
        "addr add 192.0.2.1/24 dev eth0;route add default via 192.0.2.7",
    );
    host.ip("addr add 192.0.2.7/24 dev nic0;link set nic0 up;link set lo up");
    node
}

#[tokio::test]
async fn nat_lets_guests_out_and_only_forwarded_ports_in() {
    let host = Node::host();
    let (links, outside) = (driver(), outside(&host));
    let mut nat = isolated(77, true);
    let reserved = [10, 77, 0, 9].into();
    nat.guests.push(Guest {
        mac: [2; 6],
        name: "web".into(),
        reserved: Some(reserved),
    });
    for protocol in [ForwardProtocol::Tcp, ForwardProtocol::Udp] {
        nat.forwards.push(PortForward {
            name: protocol.to_string().parse().unwrap(),
            protocol,
            host_port: 2222,
            address: reserved,
            port: 9000,
        });
    }
    let web = host.guest(&links, &nat, "t0", &address(77, 9)).await;
    let neighbour = host.guest(&links, &nat, "t1", &address(77, 10)).await;
    let closed = host
        .guest(&links, &isolated(78, false), "t2", &address(78, 9))
        .await;
    let tenant = host
        .guest(&links, &isolated(79, true), "t3", &address(79, 9))
        .await;
    let storage = host.neighbour(&["lqi-san"], &address(30, 9));
    host.ip("addr add 10.30.0.1/24 dev lqi-san;link set lqi-san up");

    assert_eq!(web.reaches(&outside, "192.0.2.1").await, "192.0.2.7");
    assert_eq!(outside.reaches(&web, "192.0.2.7:2222").await, "192.0.2.1");
    assert_eq!(neighbour.reaches(&web, "192.0.2.7:2222").await, "10.77.0.1");
    let _listener = web.enter(|| TcpListener::bind("0.0.0.0:9000")).unwrap();
    outside
        .enter(|| TcpStream::connect_timeout(&"192.0.2.7:2222".parse().unwrap(), PATIENCE))
        .unwrap();
    for (node, address) in [
        (&closed, "10.78.0.9"),
        (&tenant, "10.79.0.9"),
        (&storage, "10.30.0.9"),
    ] {
        host.reaches(node, address).await;
        web.cannot_reach(node, address).await;
        outside.cannot_reach(node, address).await;
    }
    closed.cannot_reach(&outside, "192.0.2.1").await;
    web.cannot_reach(&outside, "192.0.2.1:2049").await;
    web.cannot_reach(&outside, "192.0.2.1:4420").await;
    tokio::time::timeout(PATIENCE, check_dns(&web, &outside))
        .await
        .unwrap();

    nat.forwards.clear();
    links.ensure(nat.clone()).await.unwrap();
    outside.cannot_reach(&web, "192.0.2.7:2222").await;
    links.remove(nat.network).await.unwrap();
    tenant.reaches(&outside, "192.0.2.1").await;
}

async fn check_dns(guest: &Node, upstream: &Node) {
    let query = |name| {
        let mut message = Message::new(7, MessageType::Query, OpCode::Query);
        message
            .add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A))
            .to_vec()
            .unwrap()
    };
    let client = UdpSocket::from_std(guest.udp(0)).unwrap();
    let ask = async |name| {
        client.send_to(&query(name), "10.77.0.1:53").await.unwrap();
        let mut reply = Vec::with_capacity(512);
        client.recv_buf(&mut reply).await.unwrap();
        reply
    };
    let local = ask("Web.vm.internal.").await;
    assert!(local.ends_with(&[10, 77, 0, 9]));
    let unknown = Message::from_vec(&ask("db.vm.internal.").await).unwrap();
    assert_eq!(unknown.metadata.response_code, ResponseCode::NXDomain);
    let server = UdpSocket::from_std(upstream.udp(53)).unwrap();
    tokio::spawn(async move {
        let (_, from) = server.recv_from(&mut [0; 512]).await.unwrap();
        server.send_to(b"upstream", from).await.unwrap();
    });
    assert_eq!(ask("www.example.").await, b"upstream");

    let socket = guest.enter(TcpSocket::new_v4).unwrap();
    let mut stream = socket
        .connect("10.77.0.1:53".parse().unwrap())
        .await
        .unwrap();
    let bytes = query("Web.vm.internal.");
    stream.write_u16(bytes.len() as u16).await.unwrap();
    stream.write_all(&bytes).await.unwrap();
    let mut reply = vec![0; stream.read_u16().await.unwrap().into()];
    stream.read_exact(&mut reply).await.unwrap();
    assert_eq!(reply, local);
}

#[tokio::test]
async fn a_stock_wireguard_client_reaches_only_its_network_until_revoked() {
    let host = Node::host();
    let (links, laptop) = (driver(), outside(&host));
    let [server, keys] = [(); 2].map(|()| wireguard::generate_keys().unwrap());
    let client = VpnClient {
        name: "laptop".parse().unwrap(),
        public_key: keys.public,
        address: [10, 99, 0, 2].into(),
    };
    let vpn = Vpn {
        subnet: subnet(99).to_string(),
        host: HostId::mint(),
        port: 51820,
        endpoint: None,
        public_key: server.public,
        clients: vec![client.clone()],
    };
    let file = wireguard::client_configuration(
        &vpn,
        &client,
        Some(&keys.private),
        "192.0.2.7:51820",
        subnet(77),
    );
    let mut network = isolated(77, false);
    network.vpn = Some(VpnRecord {
        vpn,
        private_key: server.private,
    });
    let web = host.guest(&links, &network, "t0", &address(77, 9)).await;
    let other = host
        .guest(&links, &isolated(78, true), "t1", &address(78, 9))
        .await;
    host.reaches(&web, "10.77.0.9").await;
    laptop.cannot_reach(&web, "10.77.0.9").await;

    // `wg-quick` applies the address itself, and passes the rest to `wg`.
    laptop.ip(
        "link add wg0 up type wireguard;addr add 10.99.0.2/32 dev wg0;route add 10.0.0.0/8 dev wg0",
    );
    laptop.run(
        "wg setconf wg0 /proc/self/fd/0",
        &file.0.replace("Address = 10.99.0.2/32\n", ""),
    );
    assert_eq!(laptop.reaches(&web, "10.77.0.9").await, "10.99.0.2");
    let key = &network.vpn.as_ref().unwrap().vpn.public_key;
    laptop.run(&format!("wg set wg0 peer {key} allowed-ips 10.0.0.0/8"), "");
    laptop.cannot_reach(&other, "10.78.0.9").await;
    laptop.cannot_reach(&host, "10.77.0.1").await;
    web.cannot_reach(&laptop, "192.0.2.1").await;

    // The server can only call the client if a daemon restart has kept the session.
    drop(links);
    let links = driver();
    links.ensure(network.clone()).await.unwrap();
    web.reaches(&laptop, "10.99.0.2").await;
    network.vpn.as_mut().unwrap().vpn.clients.clear();
    links.ensure(network.clone()).await.unwrap();
    laptop.cannot_reach(&web, "10.77.0.9").await;
    network.vpn = None;
    links.ensure(network).await.unwrap();
    assert_eq!(host.ip("link show type wireguard"), "");
}
