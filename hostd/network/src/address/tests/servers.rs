//! Unusual DHCP servers.

use dhcproto::v4::{DhcpOption, Message, MessageType, Opcode, OptionCode};

use super::*;
use crate::dhcp_server::{decode, encode};

/// A reply from 192.0.2.`server`, followed by `options` as they are.
fn reply(to: &Message, kind: MessageType, server: u8, address: [u8; 4], options: &[u8]) -> Vec<u8> {
    let mut header = to.clone();
    header.set_opcode(Opcode::BootReply).set_yiaddr(address);
    let first = [53, 1, kind.into(), 54, 4, 192, 0, 2, server];
    [&encode(&header).unwrap()[..240], &first[..], options].concat()
}

/// Not a test: a PXE proxy, a server that rejects everything, and a server with odd options.
#[tokio::test]
async fn three_servers() {
    if std::env::var_os(SERVE).is_none() {
        return;
    }
    let socket = crate::dhcp_server::bind("srv0").unwrap();
    let options: [&[u8]; 7] = [
        // A domain in Latin-1, and a client FQDN that is too short.
        &[15, 4, 0x62, 0xfc, 0x72, 0x6f, 81, 0],
        b"\x0c\x04Rack",
        &[1, 4, 255, 255, 255, 255],
        b"\x0c\x07-7.lab\0",
        &[26, 2, 0x05, 0x78],
        &[0, 52, 1, 1],
        &[255],
    ];
    let (mut bytes, mut secs) = ([0; 1500], 0);
    loop {
        let length = socket.recv(&mut bytes).await.unwrap();
        let asked = decode(&bytes[..length]).unwrap();
        let (other, kind) = if asked.opts().msg_type() == Some(MessageType::Discover) {
            secs = asked.secs();
            // The client's `secs` advances meanwhile.
            sleep(Duration::from_secs(1)).await;
            (MessageType::Offer, MessageType::Offer)
        } else {
            let selected = DhcpOption::ServerIdentifier([192, 0, 2, 1].into());
            assert_eq!(
                asked.opts().get(OptionCode::ServerIdentifier),
                Some(&selected)
            );
            assert_eq!(asked.secs(), secs);
            (MessageType::Nak, MessageType::Ack)
        };
        let mut lease = reply(&asked, kind, 1, [192, 0, 2, 30], &options.concat());
        // The router is in the `file` field.
        lease[108..115].copy_from_slice(&[3, 4, 192, 0, 2, 1, 255]);
        for message in [reply(&asked, other, 2, [0; 4], &[255]), lease] {
            socket
                .send_to(&message, (Ipv4Addr::BROADCAST, 68))
                .await
                .unwrap();
        }
    }
}

#[tokio::test]
async fn an_odd_lease_applies_despite_other_servers() {
    if !in_a_namespace("servers::an_odd_lease_applies_despite_other_servers") {
        return;
    }
    links();
    let folder = tempfile::tempdir().unwrap();
    let mut server = ourselves(&server_namespace(), "servers::three_servers");
    let _server = Server(server.env(SERVE, "1").spawn().unwrap());
    let management = start(on_nic0(AddressMode::Dhcp), folder.path());
    let state = until(&management, is_up).await;
    assert_eq!(state.address, Ipv4Net::parse("192.0.2.30/32"));
    assert_eq!(state.hostname.as_deref(), Some("rack-7"));
    assert!(ip_shows("route get 198.51.100.1").contains("via 192.0.2.1"));
    assert!(ip_shows("link show nic0").contains("mtu 1400"));

    management.set(on_nic0(cables::with_gateway())).unwrap();
    until(&management, |it| it.hostname.is_none()).await;
    assert!(ip_shows("link show nic0").contains("mtu 1500"));
}

#[tokio::test]
async fn our_own_server_completes_its_checksums() {
    use crate::dhcp_server::{Scope, bind, serve};
    use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};

    if !in_a_namespace("servers::our_own_server_completes_its_checksums") {
        return;
    }
    // Like a virtio NIC, the loopback device accepts unfinished checksums.
    ip("link set lo up");
    ip("addr add 10.77.0.1/24 dev lo");
    let (mac, name, reserved) = ([2; 6], "web".to_owned(), None);
    let subnet = hostd_state::rules::networks::Subnet::parse("10.77.0.0/24").unwrap();
    let scope = Scope::new(
        subnet,
        &[crate::Guest {
            mac,
            name,
            reserved,
        }],
    );
    let (_scopes, scope) = tokio::sync::watch::channel(std::sync::Arc::new(scope));
    let server = serve(bind("lo").unwrap(), scope, crate::Leases::default());

    let (kind, flags) = (SocketType::RAW, SocketFlags::NONBLOCK);
    let raw = socket_with(AddressFamily::INET, kind, flags, Some(ipproto::UDP)).unwrap();
    let raw = tokio::net::UdpSocket::from_std(raw.into()).unwrap();
    let mut discover = Message::default();
    let options = discover.set_chaddr(&mac).opts_mut();
    options.insert(DhcpOption::MessageType(MessageType::Discover));
    let client = std::net::UdpSocket::bind("10.77.0.1:68").unwrap();
    client
        .send_to(&encode(&discover).unwrap(), "10.77.0.1:67")
        .unwrap();
    let offer = async {
        let mut packet = [0; 1500];
        loop {
            let length = raw.recv(&mut packet).await.unwrap();
            if packet[20..22] == [0, 67] {
                return packet[..length].to_vec();
            }
        }
    };
    let packet = tokio::select! {
        packet = offer => packet,
        () = server => unreachable!(),
        () = sleep(Duration::from_secs(20)) => panic!("no offer arrived"),
    };
    let (addresses, datagram) = (&packet[12..20], &packet[20..]);
    assert!(decode(&datagram[8..]).is_some());
    // RFC 768: the pseudo header and the datagram add up to all ones.
    let summed = [addresses, &[0, 17], &datagram[4..6], datagram, &[0]].concat();
    let words = summed
        .chunks_exact(2)
        .map(|it| u32::from(it[0]) << 8 | u32::from(it[1]));
    assert_eq!(words.sum::<u32>() % 0xffff, 0);
}
