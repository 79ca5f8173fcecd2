//! Forwarding, NAT and port forwards with nftables.
//!
//! The table `lqx_router` drops all forwarded packets except those of bridges in the routed device
//! group. Each such bridge has its own table, replaced atomically, that restricts its traffic.

use std::io;
use std::process::Stdio;

use api::network_services::PortForward;
use hostd_state::rules::networks::Subnet;
use tokio::io::AsyncWriteExt as _;

use crate::bridge::{BridgeError, bridge_name};
use crate::host::INTERFACE_PREFIX;
use crate::netlink::{Link, Netlink};
use crate::{NetworkPlan, wireguard};

const ISOLATED_GROUP: u32 = 7701;
const ROUTED_GROUP: u32 = 7702;
/// NFS, iSCSI, NVMe/TCP and cluster traffic. Storage servers often trust the host's address.
const PROTECTED_PORTS: &str = "{ 2049, 3260, 4420, 7443 }";

/// The chains of a network's table, or `None` if the host does not route for the network.
pub(crate) fn rules(plan: &NetworkPlan, subnet: Subnet) -> Option<String> {
    if !plan.options.nat && plan.vpn.is_none() {
        return None;
    }
    let bridge = format!("\"{}\"", bridge_name(plan.network));
    let vpn = format!("\"{}\"", wireguard::device_name(plan.network));
    let mut forward = vec![
        format!("iifname {bridge} ip saddr != {subnet} drop"),
        format!("iifname {vpn} oifname {bridge} accept"),
        format!("iifname {bridge} oifname {vpn} accept"),
        format!("iifname {vpn} drop"),
        format!("oifname {vpn} drop"),
    ];
    let input = [format!("iifname {vpn} meta l4proto != icmp drop")];
    let mut chains = chain("filter", "input", "filter", &input);
    if plan.options.nat {
        forward.extend([
            "ct state established,related accept".to_owned(),
            "ct status dnat accept".to_owned(),
            format!("iifname {bridge} oifname \"{INTERFACE_PREFIX}*\" drop"),
            format!("iifname {bridge} meta l4proto {{ tcp, udp }} th dport {PROTECTED_PORTS} drop"),
            format!("iifname {bridge} ct state new accept"),
        ]);
        let redirect = |forward: &PortForward| {
            let PortForward {
                protocol,
                host_port,
                address,
                port,
                ..
            } = forward;
            format!("{protocol} dport {host_port} fib daddr type local dnat ip to {address}:{port}")
        };
        let redirects: Vec<_> = plan.forwards.iter().map(redirect).collect();
        chains += &chain("nat", "prerouting", "dstnat", &redirects);
        // This also covers a guest that reaches its neighbour through a port forward.
        let masquerade = [format!("iifname {bridge} oifname != {vpn} masquerade")];
        chains += &chain("nat", "postrouting", "srcnat", &masquerade);
    }
    forward.extend([
        format!("iifname {bridge} drop"),
        format!("oifname {bridge} drop"),
    ]);
    Some(chains + &chain("filter", "forward", "filter", &forward))
}

fn chain(kind: &str, hook: &str, priority: &str, rules: &[String]) -> String {
    let rules = rules.join("\n");
    format!("chain {hook} {{\ntype {kind} hook {hook} priority {priority};\n{rules}\n}}\n")
}

/// Adds the table first, because deleting a missing table is an error.
fn delete_table(name: &str) -> String {
    format!("add table inet lqx_{name}\ndelete table inet lqx_{name}\n")
}

fn replace_table(name: &str, chains: &str) -> String {
    format!(
        "{}table inet lqx_{name} {{\n{chains}}}\n",
        delete_table(name)
    )
}

/// Installs a network's [`rules`], then lets the host forward its packets.
pub(crate) async fn enable(
    netlink: &Netlink,
    bridge: &Link,
    chains: &str,
) -> Result<(), BridgeError> {
    let shared = [
        format!("iifgroup {ISOLATED_GROUP} drop"),
        format!("oifgroup {ISOLATED_GROUP} drop"),
        format!("iifgroup != {ROUTED_GROUP} oifgroup != {ROUTED_GROUP} drop"),
    ];
    let shared = replace_table("router", &chain("filter", "forward", "filter", &shared));
    nft(&(shared + &replace_table(&bridge.name, chains)))
        .await
        .map_err(BridgeError::Routing)?;
    netlink
        .set(bridge, "enable routing for", |it| {
            it.link_group(ROUTED_GROUP)
        })
        .await?;
    std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").map_err(BridgeError::Routing)
}

/// Stops all forwarding to and from a bridge.
pub(crate) async fn disable(netlink: &Netlink, bridge: &Link) -> Result<(), BridgeError> {
    if bridge.group != ISOLATED_GROUP {
        netlink
            .set(bridge, "isolate", |it| it.link_group(ISOLATED_GROUP))
            .await?;
    }
    if bridge.group == ROUTED_GROUP {
        nft(&delete_table(&bridge.name))
            .await
            .map_err(BridgeError::Routing)?;
    }
    Ok(())
}

async fn nft(script: &str) -> io::Result<()> {
    let mut command = hostd_sys::engines::command("nft")?;
    command
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = hostd_sys::process::spawn(command).await?;
    let mut input = child.stdin.take().expect("stdin is piped");
    let write = async move { input.write_all(script.as_bytes()).await };
    let (written, output) = tokio::join!(write, child.wait_with_output());
    let output = output?;
    if output.status.success() {
        return written;
    }
    Err(io::Error::other(format!(
        "nft: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    )))
}
