//! Learns each NIC's switch port from LLDP (IEEE 802.1AB). The host only listens.
// UNSAFETY: rustix cannot join a link-layer multicast group.
#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::address::announce::packet_socket;
use crate::names;
use crate::netlink::Link;

const ETHERTYPE: u16 = 0x88cc;
/// Bridges do not forward this destination. Any other could come from a guest on another host.
const NEAREST_BRIDGE: [u8; 6] = [0x01, 0x80, 0xc2, 0, 0, 0x0e];
/// Bounds the work during a flood.
const FRAMES_PER_POLL: usize = 64;
const TEXT_LEN_MAX: usize = 64;

/// The sockets of the physical NICs, and the last announcements with their expiry, by link index.
#[derive(Default)]
pub(crate) struct Listener {
    sockets: BTreeMap<u32, io::Result<OwnedFd>>,
    ports: BTreeMap<u32, (String, Instant)>,
}

impl Listener {
    /// Reads the queued frames, and returns the switch ports by link index.
    pub(crate) fn poll(&mut self, links: &[Link]) -> BTreeMap<u32, String> {
        let (mut old, now) = (std::mem::take(self), Instant::now());
        let device = |link: &Link| Path::new(names::CLASS).join(&link.name).join("device");
        for link in links.iter().filter(|link| device(link).exists()) {
            let socket = old.sockets.remove(&link.index).unwrap_or_else(|| {
                listen(link.index)
                    .inspect_err(|error| tracing::warn!(link.name, %error, "cannot receive LLDP"))
            });
            let (mut port, mut frame) = (old.ports.remove(&link.index), [0; 1514]);
            for socket in socket.iter().cycle().take(FRAMES_PER_POLL) {
                let Ok(len) = rustix::io::read(socket, &mut frame) else {
                    break;
                };
                if let Some((text, lifetime)) = parse(&frame[..len]) {
                    port = Some((text, now + lifetime));
                }
            }
            let port = port.filter(|(_, expiry)| link.carrier && *expiry > now);
            self.ports.extend(port.map(|port| (link.index, port)));
            self.sockets.insert(link.index, socket);
        }
        let ports = self.ports.iter();
        ports.map(|(link, port)| (*link, port.0.clone())).collect()
    }
}

/// Linux delivers link-local frames to this socket even if the NIC is in a bridge or a bond.
fn listen(link: u32) -> io::Result<OwnedFd> {
    let (socket, _) = packet_socket(link, libc::SOCK_RAW, ETHERTYPE)?;
    let mut group = libc::packet_mreq {
        mr_ifindex: link.cast_signed(),
        mr_type: libc::PACKET_MR_MULTICAST as u16,
        mr_alen: 6,
        mr_address: [0; 8],
    };
    group.mr_address[..6].copy_from_slice(&NEAREST_BRIDGE);
    let (level, option) = (libc::SOL_PACKET, libc::PACKET_ADD_MEMBERSHIP);
    let (value, len) = ((&raw const group).cast(), size_of_val(&group) as u32);
    // SAFETY: the kernel reads `len` bytes of `group`, which outlives the call.
    match unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, value, len) } {
        0 => Ok(socket),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Returns `PORT on SWITCH` in printable ASCII, and how long that is valid.
fn parse(frame: &[u8]) -> Option<(String, Duration)> {
    let mut rest = frame.strip_prefix(&NEAREST_BRIDGE)?.get(8..)?;
    let mut values = [None; 128];
    // A TLV has 7 bits of type and 9 bits of length. Type 0 ends the list.
    while let [high @ 2..=0xff, low, tail @ ..] = rest {
        let len = u16::from_be_bytes([high & 1, *low]);
        let (value, next) = tail.split_at_checked(len.into())?;
        values[usize::from(high >> 1)] = Some(value).filter(|it| !it.is_empty());
        rest = next;
    }
    let [_, chassis, port, lifetime, description, name, ..] = values;
    // The first byte of an ID is its subtype. Those matched here are binary addresses.
    let switch = match chassis?.split_first()? {
        (4 | 5, address) => name.map_or_else(|| hex::encode(address), printable),
        (_, id) => printable(name.unwrap_or(id)),
    };
    let port = match port?.split_first()? {
        (3 | 4, address) => description.map_or_else(|| hex::encode(address), printable),
        (_, id) => printable(id),
    };
    let seconds = u16::from_be_bytes(*lifetime?.first_chunk()?);
    let text = format!("{port:.TEXT_LEN_MAX$} on {switch:.TEXT_LEN_MAX$}");
    Some((text, Duration::from_secs(seconds.into())))
}

fn printable(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

#[cfg(test)]
mod tests;
