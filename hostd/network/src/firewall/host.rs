//! Protects the hosts' services from guests, and the tunnels from everyone but other hosts.

use super::FirewallPlan;
use super::script::{Table, set};
use crate::bridge::bridge_name;
use crate::ovn::GENEVE_PORT;

pub(super) fn render(plan: &FirewallPlan, table: &mut Table) {
    let routed = plan
        .networks
        .iter()
        .filter(|(_, gateway)| gateway.is_some());
    let bridges: Vec<_> = routed
        .map(|(network, _)| format!("\"{}\"", bridge_name(*network)))
        .collect();
    if bridges.is_empty() && !plan.overlays {
        return;
    }
    table.address_sets("hosts", &plan.host_addresses);
    let mut input = vec!["type filter hook input priority -10;".to_owned()];
    if !bridges.is_empty() {
        let from_guest = format!("iifname {}", set(bridges));
        table.chain(
            "guest_to_host",
            &[
                // A guest without anti-spoofing must not become the host's router.
                "icmpv6 type { nd-router-advert, nd-redirect } drop",
                "icmp type redirect drop",
                "meta l4proto { 1, 58 } accept",
                "udp dport { 53, 67 } accept",
                "tcp dport 53 accept",
                // Replies to the host's own connections, without the cost of connection tracking.
                "tcp flags & (ack | rst) != 0 accept",
                "drop",
            ],
        );
        input.push(format!("{from_guest} goto guest_to_host"));
        // NAT would give these packets this host's address, which the other hosts trust. The range
        // of Ceph's daemons includes the cluster's port.
        let services = format!(
            "meta l4proto {{ 6, 17 }} th dport {{ 443, 3300, 6800-7568, {}, {GENEVE_PORT}, {}-{} }}",
            crate::ovn::SOUTHBOUND_PORT,
            api::backup_exports::PORTS.start(),
            api::backup_exports::PORTS.end()
        );
        table.chain(
            "to_other_hosts",
            &[
                "type filter hook forward priority -10;",
                &format!("{from_guest} ip daddr @hosts_ip {services} drop"),
            ],
        );
    }
    if plan.overlays {
        // Geneve has no authentication.
        input.extend(
            ["ip", "ip6"]
                .map(|ip| format!("udp dport {GENEVE_PORT} {ip} saddr != @hosts_{ip} drop")),
        );
    }
    table.chain("to_host", &input);
}
