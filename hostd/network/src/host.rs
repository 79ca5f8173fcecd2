//! Creates the host's uplinks, bonds and interfaces from its network settings.

mod checks;

use api::host_network::{BondMode, Uplink};
use api::system::NetworkSettings;
use aws_lc_rs::digest::{SHA256, digest};
use ipnet::IpNet;
use netlink_packet_route::link::{BondLacpRate, BondMode as KernelBondMode, BondXmitHashPolicy};
use rtnetlink::{LinkBond, LinkVeth, LinkVlan};

pub use self::checks::{check_nics, report};
pub(crate) use self::checks::{needs_named_nic, validate};
use crate::MTU;
use crate::bridge::BridgeError;
use crate::netlink::{Link, Netlink, NetlinkError};
use crate::switch::{self, BOND_PREFIX, Switches, UPLINK_CLAIM, UPLINK_PORT, named, uplink_claim};

/// The device of a management interface on a VLAN.
pub(crate) const MANAGEMENT_DEVICE: &str = "lqx-mgmt";
/// Starts the device names of additional interfaces.
pub(crate) const INTERFACE_PREFIX: &str = "lqi-";
const INTERFACE_CLAIM: &str = "lqx-host-";
const LINK_MONITOR_MS: u32 = 100;

/// A host interface on an uplink's bridge.
struct Interface<'a> {
    device: String,
    uplink: &'a str,
    vlan: Option<u16>,
    mtu: Option<u16>,
    /// `None` for the management interface, whose addresses are set elsewhere.
    addresses: Option<&'a [String]>,
}

fn interfaces(settings: &NetworkSettings) -> Vec<Interface<'_>> {
    let management = settings
        .vlan
        .and(settings.nic.as_deref())
        .map(|uplink| Interface {
            device: MANAGEMENT_DEVICE.to_owned(),
            uplink,
            vlan: settings.vlan,
            mtu: settings.mtu,
            addresses: None,
        });
    let others = settings.interfaces.iter().map(|it| Interface {
        device: format!("{INTERFACE_PREFIX}{}", it.name),
        uplink: &it.uplink,
        vlan: it.vlan,
        mtu: it.mtu,
        addresses: Some(&it.addresses),
    });
    management.into_iter().chain(others).collect()
}

/// Makes the kernel's devices match the settings. Continues after an error, so a broken storage
/// NIC does not take the management network down, and returns the first error.
pub(crate) async fn apply(
    netlink: &Netlink,
    settings: &NetworkSettings,
) -> Result<(), BridgeError> {
    let switches = Switches::lock(netlink).await;
    let interfaces = interfaces(settings);
    let mut result = remove_stale(netlink, &settings.uplinks, &interfaces).await;
    for uplink in &settings.uplinks {
        result = result.and(ensure_uplink(&switches, uplink).await);
    }
    for interface in &interfaces {
        result = result.and(ensure_interface(&switches, interface).await);
    }
    result.and(switches.prune(None).await)
}

fn bond_alias(mode: BondMode) -> String {
    format!("{UPLINK_PORT}:{mode:?}")
}

async fn remove_stale(
    netlink: &Netlink,
    uplinks: &[Uplink],
    interfaces: &[Interface<'_>],
) -> Result<(), BridgeError> {
    let uplink = |name: &str| uplinks.iter().find(|it| it.name == name);
    let is_wanted = |device: &str| interfaces.iter().any(|it| it.device == device);
    let links = netlink.host_links().await?;
    for bridge in &links {
        for claim in &bridge.altnames {
            if claim
                .strip_prefix(UPLINK_CLAIM)
                .is_some_and(|it| uplink(it).is_none())
            {
                if let Some(port) = switch::uplink_port(&links, bridge) {
                    netlink.ensure_mtu(port, MTU).await?;
                }
                netlink.ensure_mtu(bridge, MTU).await?;
                netlink.remove_altname(bridge, claim).await?;
            } else if claim
                .strip_prefix(INTERFACE_CLAIM)
                .is_some_and(|it| !is_wanted(it))
            {
                netlink.remove_altname(bridge, claim).await?;
            }
        }
    }
    for link in &links {
        let is_stale = match link.name.strip_prefix(BOND_PREFIX) {
            // A bond's mode cannot change while the bond has members.
            Some(name) => uplink(name)
                .and_then(Uplink::bond_mode)
                .is_none_or(|mode| link.alias != Some(bond_alias(mode))),
            None => {
                (link.name == MANAGEMENT_DEVICE || link.name.starts_with(INTERFACE_PREFIX))
                    && !is_wanted(&link.name)
            }
        };
        if is_stale {
            netlink.delete(link).await?;
        }
    }
    Ok(())
}

async fn ensure_uplink(switches: &Switches<'_>, uplink: &Uplink) -> Result<(), BridgeError> {
    let netlink = switches.netlink;
    let links = netlink.host_links().await?;
    let nics: Vec<&Link> = uplink
        .nics
        .iter()
        .filter_map(|it| named(&links, it))
        .collect();
    let first = *nics
        .first()
        .ok_or_else(|| BridgeError::NoNic(uplink.nics.join(", ")))?;
    let claim = uplink_claim(&uplink.name);
    // Adopting a NIC's bridge keeps its guests connected.
    let adoptable = nics
        .iter()
        .filter_map(|nic| switch::controller(&links, nic))
        .find(|it| {
            switch::is_switch(it)
                && !it
                    .altnames
                    .iter()
                    .any(|name| name.starts_with(UPLINK_CLAIM))
        });
    let bridge = match named(&links, &claim).or(adoptable) {
        Some(bridge) => bridge.clone(),
        None => switches.create(&links).await?,
    };
    switches.claim(&links, &bridge, &claim).await?;

    let name = match uplink.bond_mode() {
        Some(_) => format!("{BOND_PREFIX}{}", uplink.name),
        None => first.name.clone(),
    };
    // Two physical ports on a bridge would form a loop.
    if let Some(old) = switch::uplink_port(&links, &bridge).filter(|it| it.name != name) {
        netlink.set_controller(old, None).await?;
        netlink.ensure_mtu(old, MTU).await?;
    }
    if let Some(mode) = uplink.bond_mode() {
        ensure_bond(netlink, &links, &name, mode, &nics).await?;
    }
    let port = netlink.require(&name).await?;
    switches.connect(&bridge, &port).await?;
    for link in [&port, &bridge] {
        netlink.ensure_mtu(link, uplink.mtu.unwrap_or(MTU)).await?;
    }
    // A bond runs on its remaining members, but the operator must learn of the missing NIC.
    let missing = uplink.nics.iter().find(|it| named(&links, it).is_none());
    missing.map_or(Ok(()), |nic| Err(BridgeError::NoNic(nic.clone())))
}

async fn ensure_bond(
    netlink: &Netlink,
    links: &[Link],
    name: &str,
    mode: BondMode,
    nics: &[&Link],
) -> Result<(), NetlinkError> {
    let bond = match named(links, name) {
        Some(bond) => bond.clone(),
        None => {
            let bond = LinkBond::new(name).miimon(LINK_MONITOR_MS);
            let bond = match mode {
                BondMode::ActiveBackup => bond.mode(KernelBondMode::ActiveBackup),
                BondMode::Lacp => bond
                    .mode(KernelBondMode::Ieee8023Ad)
                    .ad_lacp_rate(BondLacpRate::Fast)
                    .xmit_hash_policy(BondXmitHashPolicy::Layer34),
            };
            let bond = netlink.create(name, bond.build()).await?;
            netlink.set_alias(&bond, &bond_alias(mode)).await?;
            bond
        }
    };
    netlink.ensure_mac(&bond, nics[0].own_mac()).await?;
    for link in links {
        if link.controller == Some(bond.index) && !nics.contains(&link) {
            netlink.set_controller(link, None).await?;
        }
    }
    for nic in nics {
        if nic.controller != Some(bond.index) {
            // Linux accepts only a NIC that is down, and brings it up again.
            netlink
                .set(nic, "bond", |it| it.down().controller(bond.index))
                .await?;
        }
    }
    Ok(())
}

/// A tagged interface is a VLAN device on the bridge. An untagged interface is a veth pair, because
/// the bridge device itself may hold the management address.
async fn ensure_interface(
    switches: &Switches<'_>,
    interface: &Interface<'_>,
) -> Result<(), BridgeError> {
    let (netlink, name) = (switches.netlink, &interface.device);
    let switch = switches
        .ensure(interface.uplink, &format!("{INTERFACE_CLAIM}{name}"))
        .await?;
    let bridge = &switch.bridge;
    let peer = format!("p{name}");
    let alias = format!(
        "lqx:interface:{}:{}",
        bridge.index,
        interface.vlan.unwrap_or(0)
    );
    let mut existing = netlink.link(name).await?;
    if let Some(old) = existing.take_if(|it| it.alias.as_ref() != Some(&alias)) {
        netlink.delete(&old).await?;
    }
    let link = match existing {
        Some(link) => link,
        None => {
            let message = match interface.vlan {
                Some(vlan) => LinkVlan::new(name, bridge.index, vlan).build(),
                None => LinkVeth::new(name, &peer).build(),
            };
            let link = netlink.create(name, message).await?;
            netlink.set_alias(&link, &alias).await?;
            link
        }
    };
    let mtu = interface
        .mtu
        .unwrap_or(u16::try_from(bridge.mtu).unwrap_or(MTU));
    if let Some(vlan) = interface.vlan {
        switches.carry(&switch, vlan..=vlan).await?;
        netlink.allow_vlans(bridge, vlan..=vlan).await?;
    } else {
        // A locally administered MAC address that is the same at every boot.
        let hash = digest(&SHA256, &[&switch.port.mac, name.as_bytes()].concat());
        netlink
            .ensure_mac(&link, &[&[0x06], &hash.as_ref()[..5]].concat())
            .await?;
        let peer = netlink.require(&peer).await?;
        netlink
            .set(&peer, "connect", |it| {
                it.mtu(mtu.into()).controller(bridge.index).up()
            })
            .await?;
    }
    netlink.ensure_mtu(&link, mtu).await?;
    netlink.ensure_up(&link).await?;
    if let Some(addresses) = interface.addresses {
        let addresses: Vec<IpNet> = addresses.iter().filter_map(|it| it.parse().ok()).collect();
        netlink.set_addresses(&link, &addresses, |_| true).await?;
    }
    Ok(())
}
