//! Security groups as nftables chains.
//!
//! Egress and ingress use different hooks, so a frame between two guests must pass both filters.
//! Only replies bypass the rules. Removing a rule therefore also stops its open connections.

use std::collections::{BTreeMap, BTreeSet};

use api::security_groups::{RuleDirection, RuleProtocol};

use super::FirewallPlan;
use super::script::{Table, family, set};
use super::tracking::HOST_REPLY;
use crate::policy::{Keys, Port, Remote, Rule, mac_text};

/// OVN allocates connection tracking zones upwards from 1. Bridges use the upper half.
const ZONE_BASE: u32 = 32_768;

pub(super) fn render(plan: &FirewallPlan, table: &mut Table) {
    let ports: Vec<_> = plan
        .local_ports()
        .filter(|port| !port.groups.is_empty())
        .collect();
    if ports.is_empty() {
        return;
    }
    let groups: BTreeSet<_> = ports
        .iter()
        .flat_map(|port| &port.groups)
        .copied()
        .collect();
    for (group, addresses) in plan.policy.remote_groups(&groups) {
        table.address_sets(&format!("members_{}", group.0.simple()), &addresses);
    }
    render_zones(plan, &ports, table);
    for (direction, side, hook, interface, dhcp) in [
        (
            RuleDirection::Egress,
            "egress",
            "prerouting",
            "iifname",
            "68 . 67, 546 . 547",
        ),
        (
            RuleDirection::Ingress,
            "ingress",
            "postrouting",
            "oifname",
            "67 . 68, 547 . 546",
        ),
    ] {
        // A guest may join multicast groups, but may not become the network's querier.
        let igmp = match direction {
            RuleDirection::Egress => "igmp type != membership-query",
            RuleDirection::Ingress => "meta l4proto 2",
        };
        table.chain(
            &format!("{side}_control"),
            &[
                // RARP announces a migrated guest. The ICMPv6 types are MLD and neighbor discovery.
                "meta protocol { arp, 0x8035 } accept",
                "icmpv6 type { 130-136, 143 } accept",
                &format!("meta protocol ip ip daddr 224.0.0.0/4 {igmp} accept"),
                &format!("udp sport . udp dport {{ {dhcp} }} accept"),
            ],
        );
        for group in &groups {
            let (rules, id) = (plan.policy.rules(*group).iter(), group.0.simple());
            let requests = rules.clone().filter(|rule| rule.direction == direction);
            table.chain(
                &format!("{side}_{id}"),
                &accept(requests, direction, "dport"),
            );
            let replies = rules.filter(|rule| rule.direction != direction && rule.covers_tcp());
            table.chain(
                &format!("{side}_replies_{id}"),
                &accept(replies, direction, "sport"),
            );
        }
        // Ports with the same groups share a chain.
        let mut chains = BTreeMap::new();
        let mut targets = Vec::new();
        for port in &ports {
            let next = format!("{side}_policy{}", chains.len());
            let chain = chains
                .entry((&port.groups, port.migrated))
                .or_insert_with(|| {
                    table.chain(&next, &port_rules(port, side));
                    next
                });
            targets.push(format!("\"{}\" : goto {chain}", port.name()));
        }
        table.chain(
            &format!("{side}_filter"),
            &[
                format!("type filter hook {hook} priority 0;"),
                format!("{interface} vmap {}", set(targets)),
            ],
        );
    }
}

/// Isolates the tap of a filtered NIC that has moved to an overlay until it has left its bridge.
pub(super) fn render_overlay_ports(plan: &FirewallPlan, table: &mut Table) {
    let ports = plan.policy.ports.iter().filter(|port| {
        port.hosts.contains(&plan.host)
            && !plan.networks.contains_key(&port.network)
            && (port.anti_spoofing || !port.groups.is_empty())
    });
    let names = Vec::from_iter(ports.map(|port| format!("\"{}\"", port.name())));
    if names.is_empty() {
        return;
    }
    for (hook, interface) in [("prerouting", "iifname"), ("postrouting", "oifname")] {
        table.chain(
            &format!("overlay_{hook}"),
            &[
                format!("type filter hook {hook} priority -360;"),
                format!("{interface} {} drop", set(&names)),
            ],
        );
    }
}

fn port_rules(port: &Port, side: &str) -> Vec<String> {
    let mut rules = vec!["ct direction reply accept".to_owned()];
    for id in port.groups.iter().map(|group| group.0.simple()) {
        rules.push(format!("jump {side}_{id}"));
        rules.push(format!("{HOST_REPLY} jump {side}_replies_{id}"));
        if port.migrated {
            rules.push(format!(
                "tcp flags & (syn | ack) == ack jump {side}_replies_{id}"
            ));
        }
    }
    rules.extend([
        "ct state related accept".to_owned(),
        format!("jump {side}_control"),
        "drop".to_owned(),
    ]);
    rules
}

/// Statements that accept the packets of `rules` that travel in `direction`.
fn accept<'a>(
    rules: impl Iterator<Item = &'a Rule>,
    direction: RuleDirection,
    port_field: &str,
) -> Vec<String> {
    let field = match direction {
        RuleDirection::Ingress => "saddr",
        RuleDirection::Egress => "daddr",
    };
    // Rules that differ only in their ports become one set lookup.
    let mut merged = BTreeMap::<_, BTreeSet<_>>::new();
    for rule in rules {
        merged
            .entry((rule.remote, rule.protocol))
            .or_default()
            .insert(rule.ports.unwrap_or((0, u16::MAX)));
    }
    let mut statements = Vec::new();
    for ((remote, protocol), ports) in merged {
        let service = match protocol {
            RuleProtocol::Any => String::new(),
            RuleProtocol::Icmp => "meta l4proto { 1, 58 }".to_owned(),
            RuleProtocol::Tcp => format!("tcp {port_field} {}", port_set(ports)),
            RuleProtocol::Udp => format!("udp {port_field} {}", port_set(ports)),
        };
        let remotes = match remote {
            Remote::Any => vec!["meta protocol { ip, ip6 }".to_owned()],
            Remote::Prefix(prefix) => vec![format!("{} {field} {prefix}", family(prefix.addr()))],
            Remote::Group(id) => ["ip", "ip6"]
                .map(|ip| format!("{ip} {field} @members_{}_{ip}", id.0.simple()))
                .into(),
        };
        statements.extend(
            remotes
                .iter()
                .map(|remote| format!("{remote} {service} accept")),
        );
    }
    statements
}

/// Joins overlapping ranges, which the kernel rejects in a set.
fn port_set(ranges: BTreeSet<(u16, u16)>) -> String {
    let mut disjoint: Vec<(u16, u16)> = Vec::new();
    for (first, last) in ranges {
        match disjoint.last_mut() {
            Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
            _ => disjoint.push((first, last)),
        }
    }
    set(disjoint.iter().map(|(first, last)| {
        if first == last {
            first.to_string()
        } else {
            format!("{first}-{last}")
        }
    }))
}

/// Tracks each network in its own zone, because VLANs may use the same addresses. Traffic to the
/// host stays in zone 0 for NAT. Traffic between unfiltered ports is not tracked.
fn render_zones(plan: &FirewallPlan, filtered: &[&Port], table: &mut Table) {
    let mut keys = Keys::new(ZONE_BASE - 1);
    for network in plan.networks.keys() {
        let (id, zone) = (network.0.simple(), ZONE_BASE + keys.take_for(network.0));
        table.chain(&format!("zone_{id}"), &[format!("ct zone set {zone}")]);
        let members = filtered.iter().filter(|port| port.network == *network);
        let macs: Vec<_> = members.map(|port| mac_text(port.mac)).collect();
        let mut rules = Vec::new();
        if !macs.is_empty() {
            rules.push(format!("ether daddr {} goto zone_{id}", set(macs)));
        }
        rules.push("notrack".to_owned());
        table.chain(&format!("unfiltered_{id}"), &rules);
    }
    let by_source = plan.local_ports().map(|port| {
        let chain = if port.groups.is_empty() {
            "unfiltered"
        } else {
            "zone"
        };
        format!(
            "\"{}\" : goto {chain}_{}",
            port.name(),
            port.network.0.simple()
        )
    });
    let by_destination = filtered.iter().map(|port| {
        format!(
            "{} : goto zone_{}",
            mac_text(port.mac),
            port.network.0.simple()
        )
    });
    table.chain(
        "zones",
        &[
            "type filter hook prerouting priority -300;",
            "meta pkttype != other accept",
            &format!("iifname vmap {}", set(by_source)),
            &format!("ether daddr vmap {}", set(by_destination)),
            "notrack",
        ],
    );
}
