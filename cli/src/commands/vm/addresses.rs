//! The syntax of `--ip` and `--gateway`, for cloud-init and Windows.

use std::net::IpAddr;

use api::cloud_init::CloudInitInterface;
use api::spelling;
use ipnet::IpNet;

use crate::failure::Failure;
use crate::output::Details;

/// One interface for each `--ip`. A NIC keeps its gateways from `old` where they can still apply.
pub(super) fn interfaces(
    options: &[String],
    old: &[CloudInitInterface],
) -> Result<Vec<CloudInitInterface>, Failure> {
    let interface = |(index, option): (usize, &String)| {
        let mut parts: Vec<&str> = option.split(',').map(spelling::trim).collect();
        parts.sort_by_key(|part| part.contains(':'));
        let (first, second) = match parts[..] {
            [first] => (first, None),
            [first, second] if !first.contains(':') && second.contains(':') => {
                (first, Some(second))
            }
            _ => {
                return Err(Failure::Usage(format!(
                    "`{option}`: a NIC can have one IPv4 and one IPv6 address; repeat --ip for further NICs"
                )));
            }
        };
        let kept_gateway = |address: &str| {
            let mut statics = old.get(index)?.statics();
            let (_, gateway) =
                statics.find(|(old, _)| old.contains(':') == address.contains(':'))?;
            gateway.map(str::to_owned)
        };
        let first = Some(first).filter(|it| !it.eq_ignore_ascii_case("dhcp"));
        let canonical = |text: &str| spelling::prefix(text).unwrap_or_else(|| text.to_owned());
        Ok(CloudInitInterface {
            address: first.map(canonical),
            gateway: first.and_then(kept_gateway),
            ipv6_address: second.map(canonical),
            ipv6_gateway: second.and_then(kept_gateway),
        })
    };
    options.iter().enumerate().map(interface).collect()
}

/// Gives each gateway to the address that fits it best. The options replace all gateways of their
/// address families, and an empty option removes all gateways.
pub(super) fn set_gateways(
    interfaces: &mut [CloudInitInterface],
    options: &[String],
) -> Result<(), Failure> {
    let mut slots = Vec::new();
    for it in interfaces {
        for (address, gateway) in [
            (&it.address, &mut it.gateway),
            (&it.ipv6_address, &mut it.ipv6_gateway),
        ] {
            slots.extend(address.as_deref().map(|address| (address, gateway)));
        }
    }
    let parse = |text: &str| {
        let problem = || Failure::Usage(format!("gateway `{text}` is not an IP address"));
        spelling::ip(text).ok_or_else(problem)
    };
    let gateways = options.iter().flat_map(|option| spelling::list(option));
    let gateways: Vec<IpAddr> = gateways.map(parse).collect::<Result<_, _>>()?;
    let is_family = |address: &str, gateway: &IpAddr| address.contains(':') == gateway.is_ipv6();
    for (address, old) in &mut slots {
        if options.iter().any(String::is_empty) || gateways.iter().any(|it| is_family(address, it))
        {
            **old = None;
        }
    }
    for gateway in gateways {
        // The host explains why a gateway does not fit the address that is left.
        let rank = |address: &str| match address.parse::<IpNet>() {
            Ok(net) if net.contains(&gateway) => 0,
            Ok(net) if net.prefix_len() == net.max_prefix_len() => 1,
            _ => 2,
        };
        let free = (slots.iter_mut())
            .filter(|(address, old)| old.is_none() && is_family(address, &gateway));
        let (_, slot) = free
            .min_by_key(|(address, _)| rank(address))
            .ok_or_else(|| {
                let family = if gateway.is_ipv6() { "IPv6" } else { "IPv4" };
                Failure::Usage(format!(
                    "--gateway requires --ip: no {family} address is left for {gateway}"
                ))
            })?;
        **slot = Some(gateway.to_string());
    }
    Ok(())
}

pub(super) fn describe(details: &mut Details, interfaces: &[CloudInitInterface]) {
    for (number, it) in interfaces.iter().enumerate() {
        let first = it.address.as_deref().unwrap_or("DHCP");
        details
            .joined(
                &format!("NIC {number}"),
                [first].into_iter().chain(it.ipv6_address.as_deref()),
            )
            .each("Gateway", it.gateway.iter().chain(&it.ipv6_gateway));
    }
}
