//! Security groups as OVN port groups, address sets and ACLs.

use std::collections::BTreeSet;

use api::security_groups::RuleDirection::{self, Egress, Ingress};
use api::security_groups::RuleProtocol;
use serde_json::json;

use super::Topology;
use super::northbound::{Rows, reference};
use super::ovsdb::set;
use crate::policy::{Port, Remote, Rule};

/// A priority and an action.
type Verdict = (u16, &'static str);
const DEFAULT_DROP: Verdict = (1000, "drop");
const ALLOW: Verdict = (1001, "allow-related");
const ALLOW_STATELESS: Verdict = (1002, "allow-stateless");
const FORBID: Verdict = (2000, "drop");

pub(super) fn translate(rows: &mut Rows, topology: &Topology) {
    let (policy, ports) = (&topology.policy, topology.ports());
    let groups: BTreeSet<_> = ports
        .clone()
        .flat_map(|port| &port.groups)
        .copied()
        .collect();
    for (group, addresses) in policy.remote_groups(&groups) {
        for (version, is_ipv4) in [(4, true), (6, false)] {
            let addresses = addresses
                .iter()
                .filter(|address| address.is_ipv4() == is_ipv4);
            let row = json!({"addresses": set(addresses.map(ToString::to_string))});
            rows.add_named(
                "Address_Set",
                &format!("members{version}_{}", group.0.simple()),
                row,
            );
        }
    }
    let servers = [
        (Egress, FORBID, "udp.dst == {68, 546}".to_owned()),
        (Egress, FORBID, "icmp6.type == 137".to_owned()),
    ];
    add_port_group(
        rows,
        "guarded",
        ports.clone().filter(|port| port.anti_spoofing),
        servers,
    );
    let defaults = [
        (Ingress, DEFAULT_DROP, "ip"),
        (Egress, DEFAULT_DROP, "ip"),
        // OVN itself allows MLD.
        (Ingress, ALLOW, "igmp && ip4.mcast"),
        (Egress, ALLOW, "igmp && ip4.mcast"),
        (Egress, ALLOW, "udp.src == 68 && udp.dst == 67"),
        (Ingress, ALLOW, "udp.src == 67 && udp.dst == 68"),
        (Egress, ALLOW, "udp.src == 546 && udp.dst == 547"),
        (Ingress, ALLOW, "udp.src == 547 && udp.dst == 546"),
    ];
    let defaults =
        defaults.map(|(direction, verdict, condition)| (direction, verdict, condition.to_owned()));
    add_port_group(
        rows,
        "filtered",
        ports.clone().filter(|port| !port.groups.is_empty()),
        defaults,
    );
    for group in groups {
        let (id, rules) = (group.0.simple(), policy.rules(group).iter());
        let members = ports.clone().filter(|port| port.groups.contains(&group));
        let requests = rules
            .clone()
            .map(|rule| (rule.direction, ALLOW, condition(rule, rule.direction)));
        add_port_group(rows, &format!("group_{id}"), members.clone(), requests);
        // Matches segments with ACK and without SYN; see `Port::migrated`.
        let segments = rules.filter(|rule| rule.covers_tcp()).flat_map(|rule| {
            [Ingress, Egress].map(|direction| {
                (
                    direction,
                    ALLOW_STATELESS,
                    format!("{} && tcp.flags == 0x10/0x12", condition(rule, direction)),
                )
            })
        });
        add_port_group(
            rows,
            &format!("migrated_{id}"),
            members.filter(|port| port.migrated),
            segments,
        );
    }
}

fn add_port_group<'a>(
    rows: &mut Rows,
    name: &str,
    ports: impl Iterator<Item = &'a Port>,
    acls: impl IntoIterator<Item = (RuleDirection, Verdict, String)>,
) {
    let ports: Vec<_> = ports
        .map(|port| reference("Logical_Switch_Port", &port.name()))
        .collect();
    if ports.is_empty() {
        return;
    }
    let acls = BTreeSet::from_iter(acls).into_iter().map(|(direction, (priority, action), condition)| {
        let (direction, field) = match direction {
            Ingress => ("to-lport", "outport"),
            Egress => ("from-lport", "inport"),
        };
        let condition = format!("{field} == @{name} && {condition}");
        let row = json!({"direction": direction, "priority": priority, "action": action, "match": condition});
        rows.add("ACL", &row.to_string(), row)
    });
    let row = json!({"ports": set(ports), "acls": set(acls)});
    rows.add_named("Port_Group", name, row);
}

/// Matches the packets of a rule's connections that travel in `direction`.
fn condition(rule: &Rule, direction: RuleDirection) -> String {
    let side = if direction == Ingress { "src" } else { "dst" };
    let remote = match rule.remote {
        Remote::Any => "ip".to_owned(),
        Remote::Prefix(prefix) => {
            let ip = if prefix.addr().is_ipv4() {
                "ip4"
            } else {
                "ip6"
            };
            format!("{ip}.{side} == {prefix}")
        }
        Remote::Group(id) => format!(
            "(ip4.{side} == $members4_{0} || ip6.{side} == $members6_{0})",
            id.0.simple()
        ),
    };
    let protocol = match rule.protocol {
        RuleProtocol::Any => return remote,
        RuleProtocol::Tcp => "tcp",
        RuleProtocol::Udp => "udp",
        RuleProtocol::Icmp => "icmp",
    };
    let port = if direction == rule.direction {
        "dst"
    } else {
        "src"
    };
    match rule.ports {
        None => format!("{remote} && {protocol}"),
        Some((first, last)) if first == last => format!("{remote} && {protocol}.{port} == {first}"),
        Some((first, last)) => format!("{remote} && {first} <= {protocol}.{port} <= {last}"),
    }
}
