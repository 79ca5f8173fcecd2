//! Links, addresses and the default route, over rtnetlink.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Duration;

use hostd_sys::tasks::spawn;
use netlink_packet_route::address::{
    AddressAttribute, AddressHeaderFlags, AddressMessage, CacheInfo,
};
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use netlink_packet_route::route::{RouteAttribute, RouteProtocol, RouteScope};
use rtnetlink::{Handle, LinkUnspec, RouteMessageBuilder};

use super::Ipv4Net;
use super::options::Route;
use crate::netlink::{Dumps, StaticRoute};

/// The kernel refused.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    /// No netlink socket.
    #[error("could not open a netlink socket")]
    Open(#[source] std::io::Error),
    /// A request failed.
    #[error("could not {0}")]
    Request(&'static str, #[source] rtnetlink::Error),
    /// The network could not be told.
    #[error("could not send gratuitous ARP for {0}")]
    Announce(Ipv4Addr, #[source] std::io::Error),
}

/// A network interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Link {
    pub(super) index: u32,
    pub(super) name: String,
    pub(super) altnames: Vec<String>,
    pub(super) mac: Vec<u8>,
    pub(super) is_up: bool,
    pub(super) has_carrier: bool,
    /// How often the link has come up.
    pub(super) up_count: u32,
    pub(super) mtu: u32,
    /// The link below a VLAN device.
    pub(super) parent: Option<u32>,
    /// The bridge it is a port of.
    pub(super) controller: Option<u32>,
    /// There is a device behind it.
    pub(super) is_physical: bool,
}

/// The bridge that the NIC is a port of, else the NIC: an address on a port is unreachable.
pub(super) fn interface_of<'a>(nic: &'a Link, links: &'a [Link]) -> &'a Link {
    let bridge = nic.controller;
    let bridge = bridge.and_then(|index| links.iter().find(|link| link.index == index));
    bridge.map_or(nic, |bridge| interface_of(bridge, links))
}

/// A netlink socket of our own.
#[derive(Debug)]
pub(super) struct Kernel {
    handle: Handle,
    dumps: Dumps,
}

impl Kernel {
    pub(super) fn open() -> Result<Self, KernelError> {
        let (connection, handle, _) = rtnetlink::new_connection().map_err(KernelError::Open)?;
        spawn(connection);
        Ok(Self {
            handle,
            dumps: Dumps::default(),
        })
    }

    /// The links by name, possibly without the taps of VMs.
    pub(super) async fn links(&self) -> Result<Vec<Link>, KernelError> {
        let messages = self
            .dumps
            .host_links(&self.handle)
            .await
            .map_err(|e| KernelError::Request("list the links", e))?;
        let mut links: Vec<Link> = messages.into_iter().filter_map(link).collect();
        // A renamed NIC keeps the rank of its `ethN` name, so the default NIC stays the same.
        links.sort_by_cached_key(|link| link.altnames.first().unwrap_or(&link.name).clone());
        Ok(links)
    }

    pub(super) async fn set_up(&self, link: &Link) -> Result<(), KernelError> {
        let message = LinkUnspec::new_with_index(link.index).up().build();
        let done = self.handle.link().set(message).execute().await;
        done.map_err(|e| KernelError::Request("set a link up", e))
    }

    /// An MTU that the driver rejects is logged.
    pub(super) async fn set_mtu(&self, link: &Link, mtu: u16) {
        let message = LinkUnspec::new_with_index(link.index).mtu(mtu.into());
        if link.mtu != u32::from(mtu)
            && let Err(error) = self.handle.link().set(message.build()).execute().await
        {
            tracing::warn!(%error, link = link.name, mtu, "could not set the MTU");
        }
    }

    /// The IPv4 addresses of a link that it has until they are removed.
    pub(super) async fn addresses(&self, link: &Link) -> Result<Vec<Ipv4Net>, KernelError> {
        let found = self
            .handle
            .address()
            .get()
            .set_link_index_filter(link.index);
        let messages = self
            .dumps
            .run(|| found.execute())
            .await
            .map_err(|e| KernelError::Request("list the addresses", e))?;
        let stays = |message: &AddressMessage| {
            let flags = message.header.flags;
            flags.contains(AddressHeaderFlags::Permanent)
        };
        let nets = messages.into_iter().filter(stays).filter_map(|message| {
            let prefix = message.header.prefix_len;
            message
                .attributes
                .into_iter()
                .find_map(|attribute| match attribute {
                    AddressAttribute::Local(IpAddr::V4(address)) => {
                        Some(Ipv4Net { address, prefix })
                    }
                    _ => None,
                })
        });
        Ok(nets.collect())
    }

    /// The link has exactly this IPv4 address, and the default route goes over it.
    pub(super) async fn apply(
        &self,
        link: &Link,
        net: Ipv4Net,
        gateway: Option<Ipv4Addr>,
    ) -> Result<(), KernelError> {
        // Others go first: with the first address of a network the kernel takes away all later ones of the same network.
        for other in self.addresses(link).await? {
            if other != net {
                self.remove_address(link, other).await?;
            }
        }
        let address = IpAddr::V4(net.address);
        let add = self.handle.address().add(link.index, address, net.prefix);
        let added = add.replace().execute().await;
        added.map_err(|e| KernelError::Request("add the address", e))?;
        let stale = self.default_routes(link.index).await?;
        for via in stale.into_iter().filter(|via| Some(*via) != gateway) {
            self.remove_default(link.index, via).await?;
        }
        let Some(gateway) = gateway else {
            return Ok(());
        };
        let route = RouteMessageBuilder::<Ipv4Addr>::new()
            .gateway(gateway)
            .output_interface(link.index);
        let route = match net.contains(gateway) {
            true => route.build(),
            false => route.onlink().build(),
        };
        let set = self.handle.route().add(route).replace().execute().await;
        set.map_err(|e| KernelError::Request("set the default route", e))
    }

    /// Removes the addresses from the ports below `on` and from the previous management interface.
    /// A subnet route on those links would make the neighbors unreachable.
    pub(super) async fn clear_stale(&self, on: &Link, previous: &str) -> Result<(), KernelError> {
        let links = self.links().await?;
        for link in links.iter().filter(|it| it.index != on.index) {
            if link.name == previous || interface_of(link, &links).index == on.index {
                for net in self.addresses(link).await? {
                    self.remove_address(link, net).await?;
                }
            }
        }
        Ok(())
    }

    /// Replaces the static routes of a DHCP lease. A route that the kernel rejects is logged.
    pub(super) async fn replace_routes(
        &self,
        link: &Link,
        new: &[Route],
    ) -> Result<(), KernelError> {
        let message = |(to, via): &Route| {
            let route = RouteMessageBuilder::<Ipv4Addr>::new()
                .destination_prefix(to.network(), to.prefix_len())
                .output_interface(link.index)
                .protocol(RouteProtocol::Dhcp)
                // The metric keeps the route from replacing that of a connected subnet.
                .priority(100);
            match via.is_unspecified() {
                true => route.scope(RouteScope::Link).build(),
                false => route.gateway(*via).build(),
            }
        };
        let present = self.routes(link.index).await?;
        let leased = present
            .iter()
            .filter(|(protocol, _)| *protocol == RouteProtocol::Dhcp);
        for (_, route) in leased.filter(|(_, route)| !new.contains(route)) {
            if let Err(error) = self.handle.route().del(message(route)).execute().await
                && !is_absent(&error)
            {
                tracing::warn!(%error, ?route, "could not remove a DHCP route");
            }
        }
        for route in new {
            if let Err(error) = self
                .handle
                .route()
                .add(message(route))
                .replace()
                .execute()
                .await
            {
                tracing::warn!(%error, ?route, "could not add a DHCP route");
            }
        }
        Ok(())
    }

    /// The link has this address too, for so long from now on; whole seconds.
    pub(super) async fn lend(
        &self,
        link: &Link,
        net: Ipv4Net,
        time: Duration,
    ) -> Result<(), KernelError> {
        let seconds = u32::try_from(time.as_secs()).unwrap_or(u32::MAX);
        let mut lifetime = CacheInfo::default();
        lifetime.ifa_preferred = seconds;
        lifetime.ifa_valid = seconds;
        let address = IpAddr::V4(net.address);
        let add = self.handle.address().add(link.index, address, net.prefix);
        let mut add = add.replace();
        let attributes = &mut add.message_mut().attributes;
        attributes.push(AddressAttribute::CacheInfo(lifetime));
        let added = add.execute().await;
        added.map_err(|e| KernelError::Request("add the cluster's address", e))
    }

    /// Takes an address and its default route away; what is not there is fine.
    pub(super) async fn remove(
        &self,
        name: &str,
        net: Ipv4Net,
        gateway: Option<Ipv4Addr>,
    ) -> Result<(), KernelError> {
        let links = self.links().await?;
        let Some(link) = links.iter().find(|link| link.name == name) else {
            return Ok(());
        };
        if let Some(gateway) = gateway {
            self.remove_default(link.index, gateway).await?;
        }
        self.remove_address(link, net).await
    }

    pub(super) async fn remove_address(
        &self,
        link: &Link,
        net: Ipv4Net,
    ) -> Result<(), KernelError> {
        let message = rtnetlink::AddressMessageBuilder::<Ipv4Addr>::new()
            .index(link.index)
            .address(net.address, net.prefix)
            .build();
        match self.handle.address().del(message).execute().await {
            Err(error) if !is_absent(&error) => {
                Err(KernelError::Request("remove an address", error))
            }
            _ => Ok(()),
        }
    }

    /// The gateways of the default routes over a link.
    async fn default_routes(&self, index: u32) -> Result<Vec<Ipv4Addr>, KernelError> {
        let routes = self.routes(index).await?.into_iter();
        let defaults =
            routes.filter(|(_, (to, via))| to.prefix_len() == 0 && !via.is_unspecified());
        Ok(defaults.map(|(_, (_, via))| via).collect())
    }

    /// The IPv4 routes over a link, each with its origin.
    async fn routes(&self, index: u32) -> Result<Vec<(RouteProtocol, Route)>, KernelError> {
        let filter = RouteMessageBuilder::<Ipv4Addr>::new().build();
        let messages = self
            .dumps
            .run(|| self.handle.route().get(filter).execute())
            .await
            .map_err(|e| KernelError::Request("list the routes", e))?;
        let over_link = messages
            .into_iter()
            .filter(|it| it.attributes.contains(&RouteAttribute::Oif(index)));
        let routes = over_link.filter_map(|route| {
            let StaticRoute { to, via } = StaticRoute::of(&route)?;
            Some((route.header.protocol, (to, via)))
        });
        Ok(routes.collect())
    }

    async fn remove_default(&self, index: u32, gateway: Ipv4Addr) -> Result<(), KernelError> {
        let route = RouteMessageBuilder::<Ipv4Addr>::new()
            .gateway(gateway)
            .output_interface(index)
            .build();
        match self.handle.route().del(route).execute().await {
            Err(error) if !is_absent(&error) => {
                Err(KernelError::Request("remove a default route", error))
            }
            _ => Ok(()),
        }
    }
}

/// ENODEV, EADDRNOTAVAIL, ESRCH: it is not there.
fn is_absent(error: &rtnetlink::Error) -> bool {
    match error {
        rtnetlink::Error::NetlinkError(message) => {
            [-libc::ENODEV, -libc::EADDRNOTAVAIL, -libc::ESRCH].contains(&message.raw_code())
        }
        _ => false,
    }
}

fn link(message: LinkMessage) -> Option<Link> {
    let up = message.header.flags.contains(LinkFlags::Up);
    let mut link = Link {
        index: message.header.index,
        name: String::new(),
        altnames: Vec::new(),
        mac: Vec::new(),
        is_up: up,
        has_carrier: false,
        up_count: 0,
        mtu: 0,
        parent: None,
        controller: None,
        is_physical: false,
    };
    for attribute in message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name = name,
            LinkAttribute::Address(mac) => link.mac = mac,
            LinkAttribute::PropList(list) => link.altnames = crate::netlink::altnames(list),
            LinkAttribute::Carrier(carrier) => link.has_carrier = up && carrier == 1,
            LinkAttribute::CarrierUpCount(count) => link.up_count = count,
            LinkAttribute::Link(index) => link.parent = Some(index),
            LinkAttribute::Mtu(mtu) => link.mtu = mtu,
            LinkAttribute::Controller(index) => link.controller = Some(index),
            _ => {}
        }
    }
    link.is_physical = Path::new("/sys/class/net")
        .join(&link.name)
        .join("device")
        .exists();
    (!link.name.is_empty()).then_some(link)
}
