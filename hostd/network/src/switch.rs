//! The bridge of an uplink, shared by its guest networks and the host's interfaces.
//!
//! ```text
//!   NIC ─┐                  ┌─ tap (untagged, one VLAN or a trunk)
//!        ├─ bond ─ bridge ──┤
//!   NIC ─┘                  └─ host interface
//! ```
//! Each user claims the bridge by adding an alternative name to it. A bridge without claims is
//! removed. VLAN filtering starts with the first tagged user.

use std::ops::RangeInclusive;

use tokio::sync::{Mutex, MutexGuard};
use tracing::info;

use crate::bridge::BridgeError;
use crate::netlink::{Link, Netlink, NetlinkError};
use crate::{HostAddress, MTU, exposure};

const BRIDGE_PREFIX: &str = "lqxsw";
pub(crate) const BOND_PREFIX: &str = "bond-";
pub(crate) const UPLINK_CLAIM: &str = "lqx-uplink-";
/// Starts the alias of the NIC or bond that connects a bridge to the physical network.
pub(crate) const UPLINK_PORT: &str = "lqx:uplink";

pub(crate) fn uplink_claim(name: &str) -> String {
    format!("{UPLINK_CLAIM}{name}")
}

pub(crate) fn is_switch(link: &Link) -> bool {
    link.bridge && link.name.starts_with(BRIDGE_PREFIX)
}

pub(crate) fn named<'a>(links: &'a [Link], name: &str) -> Option<&'a Link> {
    links.iter().find(|link| link.is_named(name))
}

pub(crate) fn controller<'a>(links: &'a [Link], port: &Link) -> Option<&'a Link> {
    links
        .iter()
        .find(|link| Some(link.index) == port.controller)
}

/// The bond that a NIC is a member of, or else the NIC.
pub(crate) fn bond_or_nic<'a>(links: &'a [Link], nic: &'a Link) -> &'a Link {
    controller(links, nic)
        .filter(|it| it.name.starts_with(BOND_PREFIX))
        .unwrap_or(nic)
}

pub(crate) fn is_uplink_port(link: &Link) -> bool {
    link.alias
        .as_ref()
        .is_some_and(|it| it.starts_with(UPLINK_PORT))
}

pub(crate) fn uplink_port<'a>(links: &'a [Link], bridge: &Link) -> Option<&'a Link> {
    links
        .iter()
        .find(|it| it.controller == Some(bridge.index) && is_uplink_port(it))
}

/// A bridge and its NIC or bond.
pub(crate) struct Switch {
    pub(crate) bridge: Link,
    pub(crate) port: Link,
}

/// Exclusive access to the uplink bridges, which both host settings and guest networks change.
pub(crate) struct Switches<'a> {
    pub(crate) netlink: &'a Netlink,
    _guard: MutexGuard<'static, ()>,
}

impl<'a> Switches<'a> {
    pub(crate) async fn lock(netlink: &'a Netlink) -> Self {
        static LOCK: Mutex<()> = Mutex::const_new(());
        Self {
            netlink,
            _guard: LOCK.lock().await,
        }
    }

    /// Claims the switch of a named uplink or a NIC. A NIC gets a bridge on first use.
    pub(crate) async fn ensure(&self, uplink: &str, claim: &str) -> Result<Switch, BridgeError> {
        Ok(self.ensure_moved(uplink, claim).await?.0)
    }

    /// Like [`Self::ensure`], and tells whether the claim has left another bridge.
    pub(crate) async fn ensure_moved(
        &self,
        uplink: &str,
        claim: &str,
    ) -> Result<(Switch, bool), BridgeError> {
        let links = self.netlink.host_links().await?;
        let port = match named(&links, &uplink_claim(uplink)) {
            Some(bridge) => uplink_port(&links, bridge),
            None => named(&links, uplink)
                .filter(|it| !it.bridge)
                .map(|it| bond_or_nic(&links, it)),
        };
        let port = port.ok_or_else(|| BridgeError::NoNic(uplink.to_owned()))?;
        // A bridge that lost its bond keeps its guests.
        let previous = named(&links, claim).filter(|it| uplink_port(&links, it).is_none());
        let bridge = match controller(&links, port).or(previous) {
            Some(bridge) if is_switch(bridge) => bridge.clone(),
            Some(_) => return Err(BridgeError::NicTaken(uplink.to_owned())),
            None => self.create(&links).await?,
        };
        self.claim(&links, &bridge, claim).await?;
        self.connect(&bridge, port).await?;
        let has_moved = named(&links, claim).is_some_and(|it| it.index != bridge.index);
        let port = port.clone();
        Ok((Switch { bridge, port }, has_moved))
    }

    pub(crate) async fn create(&self, links: &[Link]) -> Result<Link, BridgeError> {
        let mut names = (0..=links.len()).map(|number| format!("{BRIDGE_PREFIX}{number}"));
        let name = names
            .find(|name| named(links, name).is_none())
            .expect("there are more names than links");
        // The bridge stays down until it has its MAC address, from which IPv6 addresses derive.
        let bridge = self
            .netlink
            .create(&name, rtnetlink::LinkBridge::new(&name).down().build())
            .await?;
        // The management address opens the bridge if it moves there.
        exposure::close(&name).map_err(BridgeError::Exposure)?;
        // Until its MTU is changed explicitly, a bridge follows the smallest MTU of its ports.
        self.netlink.set_mtu(&bridge, u32::from(MTU) - 1).await?;
        self.netlink.set_mtu(&bridge, MTU.into()).await?;
        Ok(bridge)
    }

    pub(crate) async fn claim(
        &self,
        links: &[Link],
        bridge: &Link,
        claim: &str,
    ) -> Result<(), NetlinkError> {
        match named(links, claim) {
            Some(holder) if holder.index == bridge.index => return Ok(()),
            Some(holder) => self.netlink.remove_altname(holder, claim).await?,
            None => {}
        }
        self.netlink.add_altname(bridge, claim).await
    }

    /// The bridge takes the port's MAC address, so the host keeps its DHCP lease.
    pub(crate) async fn connect(&self, bridge: &Link, port: &Link) -> Result<(), NetlinkError> {
        self.netlink.ensure_mac(bridge, &port.mac).await?;
        if !is_uplink_port(port) {
            self.netlink.set_alias(port, UPLINK_PORT).await?;
        }
        if port.controller != Some(bridge.index) {
            info!(
                nic = port.name,
                bridge = bridge.name,
                "adding the NIC to the bridge"
            );
            self.netlink.set_controller(port, Some(bridge)).await?;
        }
        self.netlink.ensure_up(port).await?;
        self.netlink.disable_snooping(bridge).await?;
        self.netlink.ensure_up(bridge).await
    }

    /// Carries VLANs to the physical network. Only VLANs in use are added, because some NICs have
    /// small filter tables.
    pub(crate) async fn carry(
        &self,
        switch: &Switch,
        vlans: RangeInclusive<u16>,
    ) -> Result<(), NetlinkError> {
        self.netlink.enable_vlan_filtering(&switch.bridge).await?;
        self.netlink.allow_vlans(&switch.port, vlans).await
    }

    /// Removes unclaimed bridges. With `host`, waits for the management address to leave them.
    pub(crate) async fn prune(&self, host: Option<&dyn HostAddress>) -> Result<(), BridgeError> {
        let is_unclaimed = |it: &Link| is_switch(it) && it.altnames.is_empty();
        if !self.netlink.host_links().await?.iter().any(is_unclaimed) {
            return Ok(());
        }
        let links = self.netlink.links().await?;
        for bridge in links.iter().filter(|it| is_unclaimed(it)) {
            for port in links
                .iter()
                .filter(|it| it.controller == Some(bridge.index))
            {
                if !is_uplink_port(port) {
                    // A tap without a bridge would deliver its guest's frames to the host.
                    self.netlink.set(port, "disconnect", |it| it.down()).await?;
                } else if let Some(host) = host {
                    self.netlink.set_controller(port, None).await?;
                    host.move_to(&bridge.name, &port.name)
                        .await
                        .map_err(BridgeError::Address)?;
                }
            }
            self.netlink.delete(bridge).await?;
            info!(bridge = bridge.name, "bridge removed");
        }
        Ok(())
    }
}
