//! Tells a network that an address is here now (RFC 5227 §2.3): whoever knew it elsewhere sends to us from then on.
// UNSAFETY: a frame without IP goes out by a packet socket's address, for which there is no safe wrapper.
#![allow(unsafe_code)]

use std::io;
use std::mem::size_of;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::time::Duration;

/// An ARP request for one's own address, as Ethernet carries it.
const LEN: usize = 28;
const PROBE_WAIT: Duration = Duration::from_millis(150);

/// Sends it once, to all.
///
/// # Errors
/// What the kernel said; [`io::ErrorKind::InvalidInput`] if this is no Ethernet link.
pub(super) fn announce(link: u32, mac: &[u8], address: Ipv4Addr) -> io::Result<()> {
    broadcast(link, mac, address, address).map(drop)
}

/// Probes whether another machine has the address (RFC 5227 §2.1, with shorter waits).
pub(super) async fn is_taken(link: u32, mac: &[u8], address: Ipv4Addr) -> io::Result<bool> {
    // This host's other NICs would answer for an address that the host already has.
    if is_local(address) {
        return Ok(false);
    }
    probe(link, mac, address).await
}

/// Like [`is_taken`], but also for an address that the link already has.
pub(super) async fn probe(link: u32, mac: &[u8], address: Ipv4Addr) -> io::Result<bool> {
    for _ in 0..2 {
        let socket = broadcast(link, mac, Ipv4Addr::UNSPECIFIED, address)?;
        tokio::time::sleep(PROBE_WAIT).await;
        let mut reply = [0; LEN];
        // The bound ends the loop during an ARP flood.
        for _ in 0..1024 {
            match rustix::io::read(&socket, &mut reply) {
                Ok(LEN) if reply[14..18] == address.octets() && reply[8..14] != *mac => {
                    return Ok(true);
                }
                Ok(_) => {}
                Err(_) => break,
            }
        }
    }
    Ok(false)
}

/// Binding alone proves nothing: Linux allows any address until the host has its first one.
fn is_local(address: Ipv4Addr) -> bool {
    UdpSocket::bind((address, 0))
        .and_then(|socket| socket.connect(socket.local_addr()?))
        .is_ok()
}

/// A socket that sends whole Ethernet frames on a link, and receives nothing.
pub(crate) fn frame_socket(link: u32) -> io::Result<OwnedFd> {
    Ok(packet_socket(link, libc::SOCK_RAW, 0)?.0)
}

/// A socket that is bound to a link and a protocol, and the link's broadcast address.
pub(crate) fn packet_socket(
    link: u32,
    kind: libc::c_int,
    protocol: u16,
) -> io::Result<(OwnedFd, libc::sockaddr_ll)> {
    let protocol = protocol.to_be();
    let kind = kind | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
    // SAFETY: socket takes plain numbers. Protocol 0: nothing is received before `bind`.
    let socket = unsafe { libc::socket(libc::AF_PACKET, kind, 0) };
    if socket < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is open, and nobody else has it.
    let socket = unsafe { OwnedFd::from_raw_fd(socket) };
    let to = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: protocol,
        sll_ifindex: link.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0, 0],
    };
    let length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes of the address, which lives through the call.
    if unsafe { libc::bind(socket.as_raw_fd(), (&raw const to).cast(), length) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok((socket, to))
}

/// Broadcasts an ARP request, and returns a socket that receives the link's ARP traffic.
fn broadcast(link: u32, mac: &[u8], sender: Ipv4Addr, address: Ipv4Addr) -> io::Result<OwnedFd> {
    let mac: [u8; 6] = mac
        .try_into()
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "not an Ethernet address"))?;
    let (socket, to) = packet_socket(link, libc::SOCK_DGRAM, libc::ETH_P_ARP as u16)?;
    let length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
    let message = request(mac, sender, address);
    // SAFETY: the kernel reads the message and the address, each of the length given; both live through the call.
    let sent = unsafe {
        libc::sendto(
            socket.as_raw_fd(),
            message.as_ptr().cast(),
            LEN,
            0,
            (&raw const to).cast(),
            length,
        )
    };
    match sent {
        0.. => Ok(socket),
        _ => Err(io::Error::last_os_error()),
    }
}

/// An ARP request (RFC 826).
fn request(mac: [u8; 6], sender: Ipv4Addr, address: Ipv4Addr) -> [u8; LEN] {
    let mut message = [0; LEN];
    // Ethernet, IPv4, lengths of their addresses, a request.
    message[..8].copy_from_slice(&[0, 1, 8, 0, 6, 4, 0, 1]);
    message[8..14].copy_from_slice(&mac);
    message[14..18].copy_from_slice(&sender.octets());
    message[24..].copy_from_slice(&address.octets());
    message
}
