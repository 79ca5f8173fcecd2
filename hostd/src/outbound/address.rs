//! Decides which addresses a request may connect to. The check opens no connection.
//!
//! Private networks are allowed, because sites keep their mirrors there.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use hostd_state::State;

/// Instance metadata services outside the link-local ranges: Alibaba Cloud and AWS over IPv6.
const METADATA: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
];

/// Whether servers on the host itself may be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loopback {
    /// As on the appliance.
    Refused,
    /// As in the development cluster, where everything is on loopback.
    Allowed,
}

/// Why an address is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("a loopback address")]
    Loopback,
    #[error("a link-local or metadata address")]
    LinkLocal,
    #[error("not a unicast address")]
    NotUnicast,
    #[error("an address of this cluster")]
    Cluster,
}

#[derive(Debug, Clone)]
pub(crate) struct Policy {
    pub(crate) loopback: Loopback,
    /// Refused in any case: the addresses of the cluster and its hosts.
    pub(crate) cluster: Vec<IpAddr>,
}

impl Policy {
    pub(crate) fn of(state: &State, loopback: Loopback) -> Self {
        let hosts = state.hosts().filter_map(|host| host.peer.as_ref());
        let hosts = hosts.map(|peer| peer.address.ip());
        let all = hosts.chain(state.address().map(Into::into));
        Self {
            loopback,
            // `loopback` alone decides about those addresses.
            cluster: all.filter(|address| !address.is_loopback()).collect(),
        }
    }

    /// Checks an address against the policy and this host's current interfaces.
    pub(crate) fn check_here(&self, address: IpAddr) -> Result<(), Refusal> {
        // Binding succeeds only for an address of this host, and sends nothing.
        self.check(address, |address| UdpSocket::bind((address, 0)).is_ok())
    }

    /// `is_local` tells whether one of this host's interfaces has an address.
    pub(crate) fn check(
        &self,
        address: IpAddr,
        is_local: impl Fn(IpAddr) -> bool,
    ) -> Result<(), Refusal> {
        let address = embedded_ipv4(address).map_or(address, IpAddr::V4);
        let (is_link_local, is_reserved) = match address {
            IpAddr::V4(v4) => (v4.is_link_local(), matches!(v4.octets()[0], 0 | 240..)),
            IpAddr::V6(v6) => (v6.is_unicast_link_local(), v6.is_unspecified()),
        };
        if self.cluster.contains(&address) {
            Err(Refusal::Cluster)
        } else if address.is_loopback() {
            match self.loopback {
                Loopback::Refused => Err(Refusal::Loopback),
                Loopback::Allowed => Ok(()),
            }
        } else if is_link_local || METADATA.contains(&address) {
            Err(Refusal::LinkLocal)
        } else if is_reserved || address.is_multicast() {
            Err(Refusal::NotUnicast)
        } else if is_local(address) {
            Err(Refusal::Cluster)
        } else {
            Ok(())
        }
    }
}

/// The IPv4 address that a mapped, compatible, NAT64 or 6to4 address leads to.
fn embedded_ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    let IpAddr::V6(v6) = address else { return None };
    match v6.segments() {
        _ if v6.is_loopback() => None,
        [0, 0, 0, 0, 0, 0 | 0xffff, high, low]
        | [0x64, 0xff9b, 0, 0, 0, 0, high, low]
        | [0x2002, high, low, ..] => Some(((u32::from(high) << 16) | u32::from(low)).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(loopback: Loopback, address: &str) -> Result<(), Refusal> {
        let policy = Policy {
            loopback,
            cluster: vec!["192.0.2.10".parse().unwrap()],
        };
        let gateway: IpAddr = "10.77.0.1".parse().unwrap();
        policy.check(address.parse().unwrap(), |it| it == gateway)
    }

    #[test]
    fn internal_addresses_are_refused_in_every_spelling() {
        for (verdict, addresses) in [
            (
                Ok(()),
                "192.0.2.11 10.77.0.2 2001:db8::1 fd12::1 64:ff9b::198.51.100.1",
            ),
            (
                Err(Refusal::Loopback),
                "127.0.0.1 127.9.9.9 ::1 ::ffff:127.0.0.1 ::127.0.0.1",
            ),
            (
                Err(Refusal::LinkLocal),
                "169.254.169.254 fe80::1 febf::1 ::ffff:169.254.0.1",
            ),
            (
                Err(Refusal::LinkLocal),
                "64:ff9b::169.254.0.1 2002:a9fe:1::1",
            ),
            (Err(Refusal::LinkLocal), "fd00:ec2::254 100.100.100.200"),
            (
                Err(Refusal::NotUnicast),
                "0.0.0.0 0.1.2.3 :: 224.0.0.1 255.255.255.255 ff02::1",
            ),
            (
                Err(Refusal::Cluster),
                "192.0.2.10 ::ffff:192.0.2.10 10.77.0.1 ::ffff:10.77.0.1",
            ),
        ] {
            for address in addresses.split(' ') {
                assert_eq!(check(Loopback::Refused, address), verdict, "{address}");
                let relaxed = verdict.or_else(|refusal| match refusal {
                    Refusal::Loopback => Ok(()),
                    other => Err(other),
                });
                assert_eq!(check(Loopback::Allowed, address), relaxed, "{address}");
            }
        }
    }
}
