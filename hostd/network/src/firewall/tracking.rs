//! Keeps guests from exhausting the connection tracking table; see [`crate::connections`].
//!
//! The host's most important traffic is not tracked at all, so it also works when the table is full.
//! The rest must be tracked, because NAT guests use the same addresses and ports.

use std::collections::BTreeMap;

use super::FirewallPlan;
use super::script::{Table, set};
use crate::bridge::bridge_name;
use crate::connections::marks;
use crate::ovn::GENEVE_PORT;

/// The API and the cluster. Port forwards cannot use these ports.
const HOST_PORTS: &str = "{ 443, 7443 }";
/// NFS, iSCSI, NVMe/TCP and the cluster. NAT guests cannot reach these ports.
const SERVER_PORTS: &str = "{ 2049, 3260, 4420, 7443 }";
/// Matches the replies in an untracked connection between the host and a guest.
pub(super) const HOST_REPLY: &str = "ct state untracked meta pkttype host tcp flags & ack == ack";
/// Matches the packet that creates an entry.
const FIRST_PACKET: &str = "ct state new ct status & confirmed == 0";

pub(super) fn render(plan: &FirewallPlan, bridge: &mut Table, inet: &mut Table) {
    // A `ct` expression turns tracking on, so a host that needs no tracking gets none of these rules.
    let has_groups = plan.local_ports().any(|port| !port.groups.is_empty());
    if has_groups {
        let rules = untrack(plan, "ibrname", "meta pkttype host", "dport", "sport");
        base_chain(bridge, "host_in", "prerouting", -310, &rules);
        limit_filtered(plan, bridge);
    }
    if has_groups || !plan.routed.is_empty() {
        let rules = untrack(plan, "iifname", "fib daddr type local", "dport", "sport");
        base_chain(inet, "host_in", "prerouting", -310, &rules);
        let rules = untrack(plan, "oifname", "", "sport", "dport");
        base_chain(inet, "host_out", "output", -310, &rules);
        limit_routed(plan, bridge, inet);
    }
}

fn base_chain(table: &mut Table, name: &str, hook: &str, priority: i32, rules: &[String]) {
    let head = format!("type filter hook {hook} priority {priority};");
    table.chain(name, &[&[head], rules].concat());
}

/// `own` and `peer` are the fields that hold the ports of the host and of the other side.
fn untrack(plan: &FirewallPlan, device: &str, to_host: &str, own: &str, peer: &str) -> Vec<String> {
    let gateways = plan.networks.iter().filter(|(_, it)| it.is_some());
    let gateways: Vec<_> = gateways
        .map(|(network, _)| format!("\"{}\"", bridge_name(*network)))
        .collect();
    let mut rules = Vec::new();
    if !gateways.is_empty() {
        rules.push(format!("meta {device} {} accept", set(gateways)));
    }
    let services = [
        format!("tcp {own} {HOST_PORTS}"),
        format!("tcp {peer} {SERVER_PORTS}"),
        format!("udp dport {GENEVE_PORT}"),
        format!("udp {own} 68 udp {peer} 67"),
    ];
    rules.extend(services.map(|service| format!("{service} {to_host} notrack")));
    rules
}

/// Counts and limits the connections of ports with security groups, after the groups' rules.
fn limit_filtered(plan: &FirewallPlan, bridge: &mut Table) {
    let mut ports = marks(plan);
    ports.retain(|(port, _)| !port.groups.is_empty());
    let by_name = ports
        .iter()
        .map(|(port, mark)| format!("\"{}\" : {mark}", port.name()));
    let by_name = set(by_name);
    let saturated = ports
        .iter()
        .filter(|(port, _)| plan.saturated.contains(&port.mac));
    let saturated: Vec<_> = saturated
        .map(|(port, _)| format!("\"{}\"", port.name()))
        .collect();
    for (name, hook, interface) in [
        ("egress_limit", "prerouting", "iifname"),
        ("ingress_limit", "postrouting", "oifname"),
    ] {
        // DHCP must keep working, and a flooded packet belongs to no single port.
        let mut rules = vec!["meta pkttype { broadcast, multicast } accept".to_owned()];
        if !saturated.is_empty() {
            let saturated = set(&saturated);
            rules.push(format!("{FIRST_PACKET} {interface} {saturated} drop"));
        }
        rules.push(format!(
            "{FIRST_PACKET} ct mark 0 ct mark set {interface} map {by_name}"
        ));
        base_chain(bridge, name, hook, 10, &rules);
    }
}

/// The same for the connections that the host routes. The IP layer does not see the tap, so a
/// packet mark names the port.
fn limit_routed(plan: &FirewallPlan, bridge: &mut Table, inet: &mut Table) {
    let mut ports = marks(plan);
    ports.retain(|(port, _)| plan.routed.contains(&port.network));
    if ports.is_empty() {
        return;
    }
    let by_name = ports
        .iter()
        .map(|(port, mark)| format!("\"{}\" : {mark}", port.name()));
    let rule = format!(
        "meta pkttype host meta mark set iifname map {}",
        set(by_name)
    );
    base_chain(bridge, "routed_marks", "prerouting", 20, &[rule]);

    // Connections from port forwards and VPN clients count for the guest that has the address.
    let by_address: BTreeMap<_, _> = ports
        .iter()
        .flat_map(|(port, mark)| port.addresses().map(move |address| (address, mark)))
        .filter(|(address, _)| address.is_ipv4())
        .collect();
    let mut rules = Vec::new();
    if !by_address.is_empty() {
        let map = set(by_address.iter().map(|(to, mark)| format!("{to} : {mark}")));
        rules.push(format!("meta mark 0 meta mark set ip daddr map {map}"));
    }
    let saturated = ports
        .iter()
        .filter(|(port, _)| plan.saturated.contains(&port.mac));
    rules.extend(saturated.map(|(_, mark)| format!("meta mark {mark} drop")));
    rules.push("meta mark != 0 ct mark set meta mark".to_owned());
    inet.chain("routed_connection", &rules);
    // The priority follows that of port forwarding.
    let rule = format!("{FIRST_PACKET} jump routed_connection");
    base_chain(inet, "routed_limit", "prerouting", -90, &[rule]);
}
