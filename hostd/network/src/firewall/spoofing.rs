//! Drops frames with a forged source before the bridge learns from them, and frames to the hosts'
//! storage.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api::ids::NetworkId;
use hostd_state::records::vms::DropReason;
use ipnet::{IpNet, Ipv6Net};

use super::FirewallPlan;
use super::drops::{self, verdict};
use super::script::{Table, family, set};
use crate::policy::{Port, mac_text};

/// The target of a neighbor advertisement (RFC 4861 §4.4). nft 1.0.6 has no name for the field.
const NA_TARGET: &str = "icmpv6 type nd-neighbor-advert @th,64,128";

pub(super) fn render(plan: &FirewallPlan, table: &mut Table) {
    let ports: Vec<_> = plan
        .local_ports()
        .filter(|port| port.anti_spoofing)
        .collect();
    if ports.is_empty() {
        return;
    }
    drops::render(table);
    let wrong_address = verdict(DropReason::IpAddress);
    table.chain(
        "guard",
        &[
            // A second tag would hide the headers from all rules. The frame's own bytes are
            // matched, because newer kernels look through two tags for `meta protocol`.
            format!(
                "@ll,96,16 {{ 0x8100, 0x88a8 }} @ll,128,16 {{ 0x8100, 0x88a8 }} {}",
                verdict(DropReason::DoubleTag)
            ),
            format!("udp dport {{ 68, 546 }} {}", verdict(DropReason::DhcpReply)),
            format!(
                "icmpv6 type {{ nd-router-advert, nd-redirect }} {}",
                verdict(DropReason::RouterAdvertisement)
            ),
        ],
    );
    table.chain(
        "pinned",
        &[
            "ip saddr 0.0.0.0 udp dport 67 accept",
            "arp saddr ip 0.0.0.0 accept",
            &format!(
                "{NA_TARGET} {:#x}-{:#x} accept",
                0xfe80_u128 << 112,
                (0xfec0_u128 << 112) - 1
            ),
            &format!("icmpv6 type nd-neighbor-advert {wrong_address}"),
            "ip6 saddr fe80::/10 accept",
            "ip6 saddr :: ip6 daddr ff02::/16 meta l4proto 58 accept",
            // Any guest uses these sources while it has no lease, so they are not recorded.
            "ip saddr { 0.0.0.0, 169.254.0.0/16 } drop",
            "arp saddr ip 169.254.0.0/16 drop",
            &format!("meta protocol {{ ip, ip6, arp }} {wrong_address}"),
        ],
    );
    for network in ports
        .iter()
        .map(|port| port.network)
        .collect::<BTreeSet<_>>()
    {
        render_reserved(plan, network, table);
    }
    let is_kept = |port: &Port| plan.kept_from_servers.contains(&mac_text(port.mac));
    if ports.iter().any(|port| is_kept(port)) {
        render_servers(plan, table);
    }
    for port in &ports {
        render_port(port, is_kept(port), table);
    }
    let targets = ports
        .iter()
        .map(|port| format!("\"{0}\" : goto from_{0}", port.name()));
    table.chain(
        "anti_spoofing",
        &[
            "type filter hook prerouting priority -350;",
            &format!("iifname vmap {}", set(targets)),
        ],
    );
}

fn advertises(prefix: Ipv6Net) -> String {
    let (first, last) = (prefix.network().to_bits(), prefix.broadcast().to_bits());
    match first == last {
        true => format!("{NA_TARGET} {first:#x}"),
        false => format!("{NA_TARGET} {first:#x}-{last:#x}"),
    }
}

fn render_port(port: &Port, is_kept_from_servers: bool, table: &mut Table) {
    let (mac, wrong_mac) = (mac_text(port.mac), verdict(DropReason::MacAddress));
    let mut rules = vec![
        format!("ether saddr != {mac} {wrong_mac}"),
        format!("arp saddr ether != {mac} {wrong_mac}"),
        "jump guard".to_owned(),
    ];
    rules.extend(is_kept_from_servers.then(|| "jump storage".to_owned()));
    let mut sources = Vec::new();
    for prefix in port.prefixes() {
        match prefix {
            IpNet::V4(prefix) => rules.extend([
                format!("ip saddr {prefix} accept"),
                format!("arp saddr ip {prefix} accept"),
            ]),
            IpNet::V6(prefix) => {
                rules.push(format!("{} accept", advertises(prefix)));
                sources.push(format!("ip6 saddr {prefix} accept"));
            }
        }
    }
    if !sources.is_empty() {
        // A valid source address does not entitle the guest to advertise another target.
        rules.push("icmpv6 type nd-neighbor-advert goto pinned".to_owned());
        rules.extend(sources);
    }
    // A guest that is such a server has declared the address, and was accepted above.
    rules.extend(is_kept_from_servers.then(|| "jump servers".to_owned()));
    // A guest with neither groups nor declared addresses may configure any free address itself.
    let pinned = !port.declared.is_empty() || (port.assigned.is_some() && !port.groups.is_empty());
    rules.push(match pinned {
        true => "goto pinned".to_owned(),
        false => format!("goto reserved_{}", port.network.0.simple()),
    });
    table.chain(&format!("from_{}", port.name()), &rules);
}

fn render_servers(plan: &FirewallPlan, table: &mut Table) {
    let drop = verdict(DropReason::Storage);
    let rules = plan.servers.storage.iter().map(|(address, port)| {
        let ip = family(*address);
        format!("{ip} daddr {address} meta l4proto {{ 6, 17 }} th dport {port} {drop}")
    });
    table.chain("storage", &Vec::from_iter(rules));
    drop_sources("servers", plan.servers.addresses.clone(), table);
}

/// Drops the addresses that are known to belong to someone on the network.
fn render_reserved(plan: &FirewallPlan, network: NetworkId, table: &mut Table) {
    let neighbors = plan
        .policy
        .ports
        .iter()
        .filter(|port| port.network == network);
    let mut reserved: BTreeSet<_> = neighbors.flat_map(Port::addresses).collect();
    reserved.extend(&plan.host_addresses);
    reserved.extend(&plan.router_addresses);
    reserved.extend(
        plan.networks
            .get(&network)
            .copied()
            .flatten()
            .map(IpAddr::V4),
    );
    drop_sources(&format!("reserved_{}", network.0.simple()), reserved, table);
}

fn drop_sources(name: &str, mut reserved: BTreeSet<IpAddr>, table: &mut Table) {
    reserved.retain(|address| !address.is_unspecified());
    table.address_sets(name, &reserved);
    let taken = verdict(DropReason::IpAddress);
    let mut rules = vec![
        format!("ip saddr @{name}_ip {taken}"),
        format!("arp saddr ip @{name}_ip {taken}"),
        format!("ip6 saddr @{name}_ip6 {taken}"),
    ];
    let targets: Vec<_> = reserved
        .iter()
        .filter_map(|address| match address {
            IpAddr::V6(address) => Some(format!("{:#x}", address.to_bits())),
            IpAddr::V4(_) => None,
        })
        .collect();
    if !targets.is_empty() {
        rules.push(format!("{NA_TARGET} {} {taken}", set(targets)));
    }
    table.chain(name, &rules);
}
