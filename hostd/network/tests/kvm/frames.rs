//! Sends and captures raw Ethernet frames.
// UNSAFETY: rustix has no address type for packet sockets.
#![allow(unsafe_code)]

use std::os::fd::{AsRawFd as _, OwnedFd};
use std::time::Duration;

use hostd_network::Mac;
use rustix::net::{AddressFamily, SocketFlags, SocketType, netdevice, socket_with};

/// The EtherType for local experiments.
pub const EXPERIMENT: [u8; 2] = [0x88, 0xb5];
const SENDER: Mac = [2, 0, 0, 0, 0, 0x99];

/// A packet socket on a link.
pub struct Wire(OwnedFd);

impl Wire {
    /// Opens a link of the current network namespace.
    pub fn open(link: &str) -> Self {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None).unwrap();
        let index = netdevice::name_to_index(&socket, link).unwrap();
        let address = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
            sll_ifindex: index.cast_signed(),
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        let length = size_of_val(&address) as libc::socklen_t;
        // SAFETY: the kernel reads `length` bytes of the address, which lives through the call.
        let bound = unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), length) };
        assert_eq!(bound, 0);
        Self(socket)
    }

    pub fn send(&self, frame: &[u8]) {
        rustix::io::write(&self.0, frame).unwrap();
    }

    /// The frames since the last call, without their outer VLAN tags.
    pub fn received(&self) -> Vec<Vec<u8>> {
        let mut buffer = [0; 2048];
        let next = || {
            let length = rustix::io::read(&self.0, &mut buffer).ok()?;
            Some(buffer[..length].to_vec())
        };
        std::iter::from_fn(next).collect()
    }

    /// Whether a frame arrives. Virtual links deliver at once, so the wait is short.
    pub fn delivers(&self, frame: &[u8], to: &Self) -> bool {
        to.received();
        self.send(frame);
        std::thread::sleep(Duration::from_millis(30));
        // Bridges add and remove tags and padding.
        let same =
            |it: &Vec<u8>| it[..12] == frame[..12] && it.windows(20).any(|it| *it == frame[20..40]);
        to.received().iter().any(same)
    }
}

/// A frame with these VLAN tags. `body` starts with the EtherType or the length.
pub fn frame(to: Mac, tags: &[u16], body: &[u8]) -> Vec<u8> {
    let mut frame = [to, SENDER].concat();
    frame.extend(
        tags.iter()
            .flat_map(|id| [[0x81, 0], id.to_be_bytes()].concat()),
    );
    frame.extend(body);
    frame.resize(frame.len().max(68), 0);
    frame
}

/// The body of a frame with an IPv4 packet.
pub fn ipv4(from: [u8; 4], to: [u8; 4], protocol: u8, payload: &[u8]) -> Vec<u8> {
    let length = 20 + payload.len() as u8;
    let mut header = [
        &[0x45, 0, 0, length, 0, 0, 0, 0, 1, protocol, 0, 0][..],
        &from,
        &to,
    ]
    .concat();
    set_checksum(&mut header, 10, &[]);
    [&[8, 0], &header[..], payload].concat()
}

/// An empty UDP datagram to port 9000.
pub fn udp(from: [u8; 4], to: [u8; 4]) -> Vec<u8> {
    ipv4(from, to, 17, &[0x23, 0x28, 0x23, 0x28, 0, 8, 0, 0])
}

/// An IGMPv2 message with a response time of 0.1 s.
pub fn igmp(from: [u8; 4], to: [u8; 4], kind: u8, group: [u8; 4]) -> Vec<u8> {
    let mut message = [[kind, 1, 0, 0], group].concat();
    set_checksum(&mut message, 2, &[]);
    ipv4(from, to, 2, &message)
}

/// An ICMPv6 message from `fe80::99` to all nodes.
pub fn icmpv6(message: &[u8]) -> Vec<u8> {
    let addresses = [0xfe80 << 112 | 0x99_u128, 0xff02 << 112 | 1].map(u128::to_be_bytes);
    let (addresses, length) = (addresses.concat(), message.len() as u8);
    let mut message = message.to_vec();
    set_checksum(
        &mut message,
        2,
        &[&addresses[..], &[0, length, 0, 58]].concat(),
    );
    let header = [0x86, 0xdd, 0x60, 0, 0, 0, 0, length, 58, 255];
    [&header[..], &addresses, &message].concat()
}

fn set_checksum(data: &mut [u8], offset: usize, pseudo_header: &[u8]) {
    let words = data.chunks(2).chain(pseudo_header.chunks(2));
    let sum: u32 = words
        .map(|it| u32::from(it[0]) << 8 | u32::from(it[1]))
        .sum();
    let checksum = !(((sum - 1) % 0xffff + 1) as u16);
    data[offset..offset + 2].copy_from_slice(&checksum.to_be_bytes());
}
