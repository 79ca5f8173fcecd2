//! Where a connection comes from: an address, the local console's socket with the kernel's word for who it is, or
//! another host that has proved its key.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use api::ids::HostId;

/// The other end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Origin {
    /// Over TLS.
    Address(IpAddr),
    /// Over the unix socket, by SO_PEERCRED.
    Local {
        /// Its user id.
        uid: u32,
    },
    /// Over the port for hosts, from this one.
    Peer(HostId),
}

impl Origin {
    /// uid 0 on this machine could do anything without us: the console is administrator.
    pub fn is_console(self) -> bool {
        self == Self::Local { uid: 0 }
    }

    /// What attempts are counted against.
    pub fn address(self) -> IpAddr {
        match self {
            Self::Address(address) => address.to_canonical(),
            Self::Local { .. } => IpAddr::V4(Ipv4Addr::LOCALHOST),
            // Addresses change. No connection has one like this: version and variant of an id are not those of a prefix.
            Self::Peer(host) => IpAddr::V6(Ipv6Addr::from(host.0.as_u128())),
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.to_canonical().fmt(f),
            Self::Local { uid: 0 } => f.write_str("console"),
            Self::Local { uid } => write!(f, "uid {uid}"),
            Self::Peer(host) => write!(f, "host {host}"),
        }
    }
}
