//! Validates a host's uplinks and interfaces, and summarizes them for the cluster.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

use api::host_network::HostNetwork;
use api::system::{AddressMode, NetworkSettings};
use api::{ApiError, ErrorCode};
use hostd_state::records::networks::{HostLan, HostNetworkReport, UplinkReport};
use hostd_state::rules::networks::vlans::VLANS;
use ipnet::IpNet;

use super::{INTERFACE_PREFIX, MANAGEMENT_DEVICE, interfaces};
use crate::MTU;
use crate::netlink::Link;
use crate::switch::{BOND_PREFIX, named};

/// Leaves room for a prefix in the kernel's 15 characters.
const NAME_MAX: usize = 10;

fn invalid<T>(message: impl Into<String>, hint: &str) -> Result<T, ApiError> {
    Err(ApiError::new(ErrorCode::Invalid, message.into(), hint))
}

/// Whether choosing the management NIC automatically could pick another network's NIC.
pub(crate) fn needs_named_nic(settings: &NetworkSettings) -> bool {
    settings.vlan.is_some() || !settings.uplinks.is_empty() || !settings.interfaces.is_empty()
}

/// The checks that need no knowledge of the host's NICs.
pub(crate) fn validate(settings: &NetworkSettings) -> Result<(), ApiError> {
    if settings.nic.is_none() && needs_named_nic(settings) {
        return invalid(
            "VLANs, uplinks and interfaces require a management NIC",
            "set `nic` to a NIC or an uplink",
        );
    }
    if settings.mtu.is_some() && settings.vlan.is_none() {
        return invalid(
            "an untagged management interface has the MTU of its uplink",
            "set the MTU on an uplink",
        );
    }
    check_names("uplink", settings.uplinks.iter().map(|it| &it.name))?;
    check_names("interface", settings.interfaces.iter().map(|it| &it.name))?;
    for uplink in &settings.uplinks {
        if uplink.nics.is_empty() {
            return invalid(
                format!("uplink `{}` has no NIC", uplink.name),
                "list at least one NIC",
            );
        }
        check_mtu(uplink.mtu)?;
    }
    let mut vlans = BTreeSet::new();
    for interface in interfaces(settings) {
        check_mtu(interface.mtu)?;
        match interface.vlan {
            Some(vlan) if !VLANS.contains(&vlan) => {
                return invalid(
                    format!("invalid VLAN {vlan}"),
                    "use 2 to 4094, or omit the VLAN",
                );
            }
            Some(vlan) if !vlans.insert((interface.uplink, vlan)) => {
                return invalid(
                    format!("two interfaces use VLAN {vlan} on `{}`", interface.uplink),
                    "give one interface several addresses",
                );
            }
            _ => {}
        }
    }
    if settings.interfaces.iter().filter(|it| it.migration).count() > 1 {
        return invalid(
            "several interfaces are marked for migration",
            "mark only one",
        );
    }
    if settings.interfaces.iter().filter(|it| it.storage).count() > 1 {
        return invalid("several interfaces are marked for storage", "mark only one");
    }
    check_addresses(settings)
}

fn check_names<'a>(noun: &str, names: impl Iterator<Item = &'a String>) -> Result<(), ApiError> {
    let mut seen = BTreeSet::new();
    for name in names {
        let is_plain = name
            .bytes()
            .all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-'));
        if !is_plain || !(1..=NAME_MAX).contains(&name.len()) {
            return invalid(
                format!("invalid {noun} name `{}`", name.escape_debug()),
                "use up to 10 characters of a-z, 0-9 and `-`",
            );
        }
        if !seen.insert(name) {
            return invalid(
                format!("{noun} `{name}` is defined twice"),
                "choose another name",
            );
        }
    }
    Ok(())
}

fn check_mtu(mtu: Option<u16>) -> Result<(), ApiError> {
    match mtu {
        None | Some(1280..=9216) => Ok(()),
        Some(mtu) => invalid(format!("invalid MTU {mtu}"), "use 1280 to 9216"),
    }
}

fn parse_address(text: &str) -> Result<IpNet, ApiError> {
    let is_usable = |net: &IpNet| {
        let address = net.addr();
        let is_special = match address {
            IpAddr::V4(_) => {
                net.prefix_len() < 31 && [net.network(), net.broadcast()].contains(&address)
            }
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        net.prefix_len() > 0
            && !(is_special
                || address.is_unspecified()
                || address.is_loopback()
                || address.is_multicast())
    };
    match text.parse().ok().filter(is_usable) {
        Some(net) => Ok(net),
        None => invalid(
            format!(
                "`{}` is not a host address with prefix length",
                text.escape_debug()
            ),
            "for example `192.0.2.7/24` or `2001:db8::7/64`",
        ),
    }
}

fn check_addresses(settings: &NetworkSettings) -> Result<(), ApiError> {
    let mut taken: Vec<IpNet> = Vec::new();
    if let AddressMode::Static { address, .. } = &settings.address {
        taken.extend(address.parse::<IpNet>());
    }
    if let Some(ipv6) = &settings.ipv6 {
        let IpNet::V6(net) = parse_address(&ipv6.address)? else {
            return invalid(
                format!("`{}` is not an IPv6 address", ipv6.address),
                "for example `2001:db8::7/64`",
            );
        };
        let is_neighbour =
            |it: Ipv6Addr| it != net.addr() && (it.is_unicast_link_local() || net.contains(&it));
        if let Some(gateway) = ipv6
            .gateway
            .as_ref()
            .filter(|it| !it.parse().is_ok_and(is_neighbour))
        {
            return invalid(
                format!("the gateway `{gateway}` is not reachable from {net}"),
                "use a link-local address, or another address in the subnet",
            );
        }
        taken.push(net.into());
    }
    for interface in &settings.interfaces {
        let name = &interface.name;
        let own = interface
            .addresses
            .iter()
            .map(|it| parse_address(it))
            .collect::<Result<Vec<_>, _>>()?;
        if own.is_empty() {
            return invalid(
                format!("interface `{name}` has no address"),
                "add an address",
            );
        }
        for net in &own {
            if let Some(other) = taken
                .iter()
                .find(|it| it.contains(net) || net.contains(*it))
            {
                return invalid(
                    format!("{net} of interface `{name}` overlaps {other}"),
                    "give each interface its own subnet",
                );
            }
        }
        taken.extend(own);
    }
    Ok(())
}

/// Checks that the settings' NICs exist, are used once and support the MTUs.
pub fn check_nics(settings: &NetworkSettings, links: &[Link]) -> Result<(), ApiError> {
    let is_nic = |link: &&Link| {
        let is_ours = [BOND_PREFIX, INTERFACE_PREFIX, MANAGEMENT_DEVICE]
            .iter()
            .any(|it| link.name.starts_with(it));
        !link.bridge && !is_ours && link.name != "lo"
    };
    let nic = |name: &str| match named(links, name).filter(is_nic) {
        Some(link) => Ok(link),
        None => {
            let nics = links.iter().filter(|it| it.permanent_mac.is_some());
            let nics: Vec<_> = nics.map(|it| it.name.as_str()).collect();
            invalid(
                format!("this host has no NIC `{}`", name.escape_debug()),
                &format!("its NICs are: {}", nics.join(", ")),
            )
        }
    };
    let mut used = BTreeSet::new();
    for uplink in &settings.uplinks {
        if named(links, &uplink.name).is_some() {
            return invalid(
                format!("uplink `{}` has the name of a device", uplink.name),
                "choose another name",
            );
        }
        for name in &uplink.nics {
            let link = nic(name)?;
            if !used.insert(&link.name) {
                return invalid(
                    format!("NIC `{name}` is used twice"),
                    "a NIC belongs to one uplink",
                );
            }
            if let Some((mtu, max)) = uplink.mtu.zip(link.max_mtu)
                && u32::from(mtu) > max
            {
                return invalid(
                    format!("NIC `{name}` supports an MTU of at most {max}"),
                    "lower the MTU",
                );
            }
        }
    }
    let mtu_of = |name: &str| match settings.uplinks.iter().find(|it| it.name == name) {
        Some(uplink) => Ok(uplink.mtu.unwrap_or(MTU)),
        None => nic(name).map(|link| nic_mtu(settings, |name| link.is_named(name))),
    };
    settings.nic.as_deref().map(mtu_of).transpose()?;
    for interface in interfaces(settings) {
        let max = mtu_of(interface.uplink)?;
        if let Some(mtu) = interface.mtu.filter(|mtu| *mtu > max) {
            return invalid(
                format!("MTU {mtu} exceeds MTU {max} of `{}`", interface.uplink),
                "define an uplink with a larger MTU",
            );
        }
    }
    Ok(())
}

/// The MTU that a NIC gets from its uplink.
fn nic_mtu(settings: &NetworkSettings, is_named: impl Fn(&str) -> bool) -> u16 {
    let uplink = settings
        .uplinks
        .iter()
        .find(|it| it.nics.iter().any(|name| is_named(name)));
    uplink.and_then(|it| it.mtu).unwrap_or(MTU)
}

/// What the cluster needs to know of a host that has `settings`.
pub fn report(host: &HostNetwork, settings: &NetworkSettings) -> HostNetworkReport {
    let mut uplinks: Vec<_> = settings
        .uplinks
        .iter()
        .map(|it| UplinkReport {
            name: it.name.clone(),
            mtu: it.mtu.unwrap_or(MTU),
        })
        .collect();
    for nic in &host.nics {
        let names = || nic.aliases.iter().chain([&nic.name]);
        let mtu = nic_mtu(settings, |name| names().any(|it| it == name));
        uplinks.extend(names().map(|name| UplinkReport {
            name: name.clone(),
            mtu,
        }));
    }
    let management = match &settings.address {
        AddressMode::Static { address, .. } => Some(address),
        AddressMode::Dhcp => host.address.as_ref(),
    };
    let others = settings.interfaces.iter().flat_map(|it| &it.addresses);
    let migration = settings.interfaces.iter().find(|it| it.migration);
    HostNetworkReport {
        uplinks,
        addresses: management.into_iter().chain(others).cloned().collect(),
        migration: migration.and_then(|it| Some(parse_address(it.addresses.first()?).ok()?.addr())),
        dhcp: settings.address == AddressMode::Dhcp,
        lan: Some(lan(host, settings)),
    }
}

/// The caller adds the addresses of the storage servers.
fn lan(host: &HostNetwork, settings: &NetworkSettings) -> HostLan {
    let mut lan = HostLan::default();
    let management = (settings.nic.as_ref().or(host.nic.as_ref())).map(|it| (it, settings.vlan));
    let others = settings.interfaces.iter().map(|it| (&it.uplink, it.vlan));
    for (uplink, vlan) in others.chain(management) {
        match vlan {
            Some(vlan) => lan.vlans.insert(vlan),
            None => lan.untagged.insert(uplink.clone()),
        };
    }
    // A network may name the same cable by an alias, by its uplink, or by another NIC of the bond.
    let nics = (host.nics.iter()).map(|it| Vec::from_iter(it.aliases.iter().chain([&it.name])));
    let uplinks =
        (settings.uplinks.iter()).map(|it| Vec::from_iter(it.nics.iter().chain([&it.name])));
    for names in nics.clone().chain(uplinks).chain(nics) {
        if names.iter().any(|it| lan.untagged.contains(*it)) {
            lan.untagged.extend(names.into_iter().cloned());
        }
    }
    let ipv6 = settings.ipv6.iter().flat_map(|it| &it.gateway);
    let gateways = host.gateway.iter().chain(ipv6);
    lan.gateways = gateways.filter_map(|it| it.parse().ok()).collect();
    lan
}

#[cfg(test)]
mod tests {
    use api::host_network::{HostInterface, NicStatus, Uplink};

    use super::*;

    #[test]
    fn the_report_has_every_name_of_the_segments_with_an_interface() {
        let nic = |name: &str, alias: &str| NicStatus {
            name: name.into(),
            aliases: vec![alias.into()],
            ..NicStatus::default()
        };
        let host = HostNetwork {
            nics: vec![nic("a", "eth0"), nic("b", "eth1"), nic("c", "eth2")],
            nic: Some("eth0".into()),
            gateway: Some("192.0.2.1".into()),
            ..HostNetwork::default()
        };
        let settings = NetworkSettings {
            uplinks: vec![Uplink {
                name: "lan".into(),
                nics: vec!["a".into(), "b".into()],
                ..Uplink::default()
            }],
            interfaces: vec![HostInterface {
                uplink: "c".into(),
                vlan: Some(30),
                ..HostInterface::default()
            }],
            ..NetworkSettings::default()
        };
        let lan = report(&host, &settings).lan.unwrap();
        assert_eq!(
            Vec::from_iter(lan.untagged),
            ["a", "b", "eth0", "eth1", "lan"]
        );
        assert_eq!(lan.vlans, [30].into());
        assert_eq!(lan.gateways, [IpAddr::from([192, 0, 2, 1])].into());
    }

    #[test]
    fn bad_settings_are_refused_with_the_cause() {
        let links = [Link {
            name: "enp1s0".into(),
            altnames: vec!["eth0".into()],
            max_mtu: Some(9000),
            ..Link::default()
        }];
        let good = NetworkSettings {
            nic: Some("lan".into()),
            address: AddressMode::Static {
                address: "192.0.2.7/24".into(),
                gateway: None,
            },
            uplinks: vec![Uplink {
                name: "lan".into(),
                nics: vec!["eth0".into()],
                ..Uplink::default()
            }],
            interfaces: vec![HostInterface {
                name: "san".into(),
                uplink: "lan".into(),
                vlan: Some(30),
                addresses: vec!["10.30.0.7/24".into()],
                ..HostInterface::default()
            }],
            ..NetworkSettings::default()
        };
        let check = |it: &NetworkSettings| validate(it).and_then(|()| check_nics(it, &links));
        check(&good).unwrap();
        let refused = |cause: &str, change: fn(&mut NetworkSettings)| {
            let mut settings = good.clone();
            change(&mut settings);
            let message = check(&settings).unwrap_err().message;
            assert!(message.contains(cause), "{message}");
        };
        refused("require a management NIC", |it| it.nic = None);
        refused("no NIC `eth7`", |it| it.nic = Some("eth7".into()));
        refused("invalid VLAN", |it| it.vlan = Some(4095));
        refused("two interfaces", |it| it.vlan = Some(30));
        refused("used twice", |it| it.uplinks[0].nics.push("enp1s0".into()));
        refused("has no NIC", |it| it.uplinks[0].nics.clear());
        refused("at most 9000", |it| it.uplinks[0].mtu = Some(9100));
        refused("exceeds MTU 1500", |it| it.interfaces[0].mtu = Some(9000));
        refused("interface name", |it| it.interfaces[0].name = "a b".into());
        refused("marked for storage", |it| {
            it.interfaces[0].storage = true;
            it.interfaces.push(HostInterface {
                name: "san2".into(),
                vlan: Some(31),
                addresses: vec!["10.31.0.7/24".into()],
                ..it.interfaces[0].clone()
            });
        });
        refused("overlaps", |it| {
            it.interfaces[0].addresses.push("192.0.9.9/16".into())
        });
        refused("not a host address", |it| {
            it.interfaces[0].addresses.push("10.1.0.0/24".into())
        });
    }
}
