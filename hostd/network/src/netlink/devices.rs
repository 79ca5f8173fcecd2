//! Netlink requests for virtual devices, bridge VLANs and dual-stack addresses.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressScope};
use netlink_packet_route::link::{BridgeVlanInfoFlags as VlanFlags, LinkMessage};
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourMessage, NeighbourState};
use rtnetlink::{LinkBridge, LinkBridgeVlan, RouteMessageBuilder};

use super::{Link, Netlink, NetlinkError, refused};
use crate::Mac;

/// The VLAN that Linux gives to the untagged frames of a new bridge port.
const DEFAULT_VLAN: u16 = 1;
/// Below the 1024 of routes from router advertisements.
const STATIC_ROUTE_METRIC: u32 = 512;

/// An entry in a bridge's forwarding database.
pub(crate) struct FdbEntry {
    pub(crate) bridge: u32,
    pub(crate) port: u32,
    pub(crate) mac: Mac,
    /// The tag that the address's frames have on the uplink.
    pub(crate) vlan: Option<u16>,
    /// Whether this is the port's own address rather than a learned one.
    pub(crate) permanent: bool,
}

impl FdbEntry {
    fn of(message: NeighbourMessage) -> Option<Self> {
        let (mut bridge, mut mac, mut vlan) = (None, None, None);
        for attribute in message.attributes {
            match attribute {
                NeighbourAttribute::Controller(index) => bridge = Some(index),
                NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes.try_into().ok(),
                NeighbourAttribute::Vlan(id) if id > DEFAULT_VLAN => vlan = Some(id),
                _ => {}
            }
        }
        Some(Self {
            bridge: bridge?,
            port: message.header.ifindex,
            mac: mac?,
            vlan,
            permanent: message.header.state == NeighbourState::Permanent,
        })
    }
}

impl Netlink {
    /// The forwarding databases of all bridges.
    pub(crate) async fn forwarding_database(&self) -> Result<Vec<FdbEntry>, NetlinkError> {
        let request = self.handle.neighbours().get();
        let request = request.set_address_family(AddressFamily::Bridge);
        let messages = self.dumps.run(|| request.execute()).await;
        let messages = messages.map_err(refused("list the MAC addresses of", "all bridges"))?;
        Ok(messages.into_iter().filter_map(FdbEntry::of).collect())
    }

    /// The indexes of the links that have an IPv4 address.
    pub(crate) async fn addressed_links(&self) -> Result<BTreeSet<u32>, NetlinkError> {
        let request = self.handle.address().get();
        let messages = self.dumps.run(|| request.execute()).await;
        let mut messages = messages.map_err(refused("list the addresses of", "all links"))?;
        messages.retain(|it| it.header.family == AddressFamily::Inet);
        Ok(messages.iter().map(|it| it.header.index).collect())
    }

    /// Makes a bridge flood multicast. A snooping bridge stops flooding in all VLANs once it has seen
    /// a querier in one of them. The bridge comes up.
    pub(crate) async fn disable_snooping(&self, bridge: &Link) -> Result<(), NetlinkError> {
        if !bridge.snooping {
            return Ok(());
        }
        let message = LinkBridge::new(&bridge.name).mcast_snooping(false).build();
        let request = self.handle.link().change(message);
        let failed = refused("disable multicast snooping on", &bridge.name);
        request.execute().await.map_err(failed)
    }

    /// Looks up a link that must exist.
    pub(crate) async fn require(&self, name: &str) -> Result<Link, NetlinkError> {
        self.link(name).await?.ok_or_else(|| NetlinkError::Request {
            step: "find",
            link: name.to_owned(),
            reason: "no such device".to_owned(),
        })
    }

    pub(crate) async fn create(
        &self,
        name: &str,
        message: LinkMessage,
    ) -> Result<Link, NetlinkError> {
        let request = self.handle.link().add(message);
        request.execute().await.map_err(refused("create", name))?;
        self.require(name).await
    }

    pub(crate) async fn add_altname(&self, link: &Link, name: &str) -> Result<(), NetlinkError> {
        let request = self
            .handle
            .link()
            .property_add(link.index)
            .alt_ifname(&[name]);
        request
            .execute()
            .await
            .map_err(refused("add a name to", &link.name))
    }

    pub(crate) async fn remove_altname(&self, link: &Link, name: &str) -> Result<(), NetlinkError> {
        let request = self
            .handle
            .link()
            .property_del(link.index)
            .alt_ifname(&[name]);
        request
            .execute()
            .await
            .map_err(refused("remove a name from", &link.name))
    }

    pub(crate) async fn ensure_mtu(&self, link: &Link, mtu: u16) -> Result<(), NetlinkError> {
        if link.mtu == u32::from(mtu) {
            return Ok(());
        }
        self.set_mtu(link, mtu.into()).await
    }

    pub(crate) async fn ensure_mac(&self, link: &Link, mac: &[u8]) -> Result<(), NetlinkError> {
        if link.mac == mac {
            return Ok(());
        }
        self.set(link, "set the MAC address of", |it| {
            it.address(mac.to_vec())
        })
        .await
    }

    pub(crate) async fn ensure_up(&self, link: &Link) -> Result<(), NetlinkError> {
        if link.up {
            return Ok(());
        }
        self.set_up(link).await
    }

    pub(crate) async fn enable_vlan_filtering(&self, bridge: &Link) -> Result<(), NetlinkError> {
        let message = LinkBridge::new(&bridge.name).vlan_filtering(true).build();
        let request = self.handle.link().change(message);
        request
            .execute()
            .await
            .map_err(refused("enable VLAN filtering on", &bridge.name))
    }

    /// Allows tagged frames on a bridge port, or between a bridge and the host.
    pub(crate) async fn allow_vlans(
        &self,
        link: &Link,
        vlans: RangeInclusive<u16>,
    ) -> Result<(), NetlinkError> {
        let (mut message, tagged) = (LinkBridgeVlan::new(link.index), VlanFlags::empty());
        if link.bridge {
            message = message.bridge_self();
        }
        let message = match vlans.into_inner() {
            (first, last) if first == last => message.vlan(first, tagged),
            (first, last) => message
                .vlan_range_start(first, tagged)
                .vlan_range_end(last, tagged),
        };
        let request = self.handle.link().set(message.build());
        request
            .execute()
            .await
            .map_err(refused("add VLANs to", &link.name))
    }

    /// Moves a new bridge port's untagged frames into a VLAN, or drops them.
    pub(crate) async fn set_native_vlan(
        &self,
        port: &Link,
        vlan: Option<u16>,
    ) -> Result<(), NetlinkError> {
        let message = |id, flags| LinkBridgeVlan::new(port.index).vlan(id, flags).build();
        let request = self
            .handle
            .link()
            .del_with_message(message(DEFAULT_VLAN, VlanFlags::empty()));
        request
            .execute()
            .await
            .map_err(refused("remove the default VLAN of", &port.name))?;
        let Some(vlan) = vlan else { return Ok(()) };
        let request = self
            .handle
            .link()
            .set(message(vlan, VlanFlags::Pvid | VlanFlags::Untagged));
        request
            .execute()
            .await
            .map_err(refused("set the VLAN of", &port.name))
    }

    /// Makes `wanted` the link's only static global addresses among those that `managed` selects.
    pub(crate) async fn set_addresses(
        &self,
        link: &Link,
        wanted: &[IpNet],
        managed: fn(&IpNet) -> bool,
    ) -> Result<(), NetlinkError> {
        let failed = || refused("set the addresses of", &link.name);
        let request = self
            .handle
            .address()
            .get()
            .set_link_index_filter(link.index);
        let messages = self.dumps.run(|| request.execute()).await;
        let messages = messages.map_err(failed())?;
        let mut missing = wanted.to_vec();
        // Secondary addresses come last, and Linux deletes them along with their primary.
        for message in messages.into_iter().rev() {
            let header = &message.header;
            let is_static = header.flags.contains(AddressHeaderFlags::Permanent)
                && header.scope == AddressScope::Universe;
            let address = message.attributes.iter().find_map(|it| match it {
                AddressAttribute::Address(address) => IpNet::new(*address, header.prefix_len).ok(),
                _ => None,
            });
            match address.filter(|it| is_static && managed(it)) {
                Some(address) if wanted.contains(&address) => missing.retain(|it| *it != address),
                Some(_) => self
                    .handle
                    .address()
                    .del(message)
                    .execute()
                    .await
                    .map_err(failed())?,
                None => {}
            }
        }
        for address in missing {
            let request =
                self.handle
                    .address()
                    .add(link.index, address.addr(), address.prefix_len());
            request.replace().execute().await.map_err(failed())?;
        }
        Ok(())
    }

    /// Replaces or removes the static IPv6 default route.
    pub(crate) async fn set_ipv6_gateway(
        &self,
        link: &Link,
        gateway: Option<Ipv6Addr>,
    ) -> Result<(), NetlinkError> {
        let route = RouteMessageBuilder::<Ipv6Addr>::new()
            .output_interface(link.index)
            .priority(STATIC_ROUTE_METRIC);
        let routes = self.handle.route();
        let result = match gateway {
            Some(gateway) => {
                routes
                    .add(route.gateway(gateway).build())
                    .replace()
                    .execute()
                    .await
            }
            None => routes.del(route.build()).execute().await,
        };
        match result {
            Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -libc::ESRCH => {
                Ok(())
            }
            other => other.map_err(refused("set the IPv6 gateway of", &link.name)),
        }
    }
}
