//! The settings in a DHCP lease other than the address, gateway and DNS servers.

use std::net::Ipv4Addr;

use dhcproto::v4::{DhcpOption, Message};

/// A destination and its gateway, which is unspecified for a route on the link.
pub(super) type Route = (ipnet::Ipv4Net, Ipv4Addr);

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct LeaseOptions {
    pub(super) search: Vec<String>,
    pub(super) ntp: Vec<Ipv4Addr>,
    pub(super) routes: Vec<Route>,
    pub(super) hostname: Option<String>,
    pub(super) mtu: Option<u16>,
}

impl LeaseOptions {
    /// Reads options 12, 15, 26, 42, 119 and 121.
    pub(super) fn of(ack: &Message) -> Self {
        let mut found = Self::default();
        let (mut search, mut domain) = (Vec::new(), Vec::new());
        for (_, option) in ack.opts().iter() {
            match option {
                DhcpOption::DomainName(text) => domain.extend(text.split(' ').map(str::to_owned)),
                DhcpOption::DomainSearch(names) => {
                    search.extend(names.iter().map(|it| it.to_ascii()))
                }
                DhcpOption::NtpServers(servers) => found.ntp.clone_from(servers),
                DhcpOption::ClasslessStaticRoute(routes) => found.routes.clone_from(routes),
                DhcpOption::Hostname(name) => found.hostname = first_label(name),
                DhcpOption::InterfaceMtu(mtu @ 1280..=9216) => found.mtu = Some(*mtu),
                _ => {}
            }
        }
        for name in search.iter().chain(&domain) {
            // Windows servers end the name with a NUL.
            let name = name.trim_end_matches(['\0', '.']).to_owned();
            let is_plain = name
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
            if is_plain && !name.is_empty() && !found.search.contains(&name) {
                found.search.push(name);
            }
        }
        // Routes on the link come first: they can make the other gateways reachable.
        found.routes.sort_by_key(|(_, via)| !via.is_unspecified());
        found
    }

    pub(super) fn default_route(&self) -> Option<Ipv4Addr> {
        self.routes
            .iter()
            .find_map(|(to, via)| (to.prefix_len() == 0).then_some(*via))
    }
}

fn first_label(name: &str) -> Option<String> {
    let label = name.split(['.', '\0']).next()?;
    let is_plain = label
        .bytes()
        .all(|b| b.is_ascii_alphanumeric() || b == b'-');
    (is_plain && (1..=63).contains(&label.len())).then(|| label.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_domain_name_cannot_add_lines_to_resolv_conf() {
        let mut ack = Message::default();
        ack.opts_mut().insert(DhcpOption::DomainName(
            "a\nnameserver\t192.0.2.9 lab.example\0".to_owned(),
        ));
        assert_eq!(LeaseOptions::of(&ack).search, ["lab.example"]);
    }
}
