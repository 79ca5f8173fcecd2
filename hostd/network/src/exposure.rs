//! Keeps the host out of the networks in which it has no interface.
//!
//! By default, Linux gives every link an IPv6 address, obeys its router advertisements, and accepts
//! ARP and IPv4 there for the addresses of all other links. These settings need no firewall, so they
//! also apply during boot and in the installer.

use std::collections::BTreeSet;
use std::{fs, io};

use crate::host::{INTERFACE_PREFIX, MANAGEMENT_DEVICE};
use crate::netlink::Link;
use crate::switch::is_switch;

/// The protocol, the setting, and its values on an open and on a closed link.
const SETTINGS: [(&str, &str, &str, &str); 3] = [
    ("ipv6", "disable_ipv6", "0", "1"),
    // 8 answers no ARP request.
    ("ipv4", "arp_ignore", "0", "8"),
    // On a link without an address, the reverse path filter rejects every source except 0.0.0.0.
    ("ipv4", "rp_filter", "0", "1"),
];

/// Lets the host use a link.
pub(crate) fn open(link: &str) -> io::Result<()> {
    SETTINGS
        .iter()
        .try_for_each(|(protocol, name, open, _)| set(protocol, link, name, open))
}

/// Stops the host from using a link. A bridge still forwards frames, also to its VLAN devices.
pub(crate) fn close(link: &str) -> io::Result<()> {
    SETTINGS
        .iter()
        .try_for_each(|(protocol, name, _, closed)| set(protocol, link, name, closed))
}

/// Opens the host's interfaces and closes the other links. `addressed` holds the indexes of the
/// links with an IPv4 address. They are left alone, because a restarted daemon does not know at
/// first which of them is the management interface.
pub(crate) fn apply(
    links: &[Link],
    addressed: &BTreeSet<u32>,
    management: Option<&str>,
) -> io::Result<()> {
    // ARP on a link answers for, and reveals, only that link's addresses.
    let mut result =
        set("ipv4", "all", "arp_ignore", "1").and(set("ipv4", "all", "arp_announce", "2"));
    for link in links {
        let name = link.name.as_str();
        let is_interface = management == Some(name)
            || name == MANAGEMENT_DEVICE
            || name.starts_with(INTERFACE_PREFIX);
        // The host is the gateway of isolated networks and VPNs; the firewall protects it there.
        let is_gateway = link.wireguard || (link.bridge && !is_switch(link));
        if is_interface {
            result = result.and(open(name));
        } else if !is_gateway && name != "lo" && !addressed.contains(&link.index) {
            result = result.and(close(name));
        }
    }
    result
}

fn set(protocol: &str, link: &str, name: &str, value: &str) -> io::Result<()> {
    let path = format!("/proc/sys/net/{protocol}/conf/{link}/{name}");
    if hostd_sys::text(&path) == value {
        return Ok(());
    }
    match fs::write(&path, value) {
        // The link has disappeared, or has no IPv6.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other.map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}"))),
    }
}
