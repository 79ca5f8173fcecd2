//! The administrator's static IPv4 routes.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteProtocol};
use rtnetlink::RouteMessageBuilder;

use super::{Netlink, NetlinkError, refused};

/// Identifies these routes, and ranks them before those from DHCP.
const METRIC: u32 = 50;

/// A subnet and its gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StaticRoute {
    /// The destination.
    pub to: Ipv4Net,
    pub(crate) via: Ipv4Addr,
}

impl StaticRoute {
    /// Parses `SUBNET=GATEWAY`. The default route belongs to the management interface.
    pub fn parse(text: &str) -> Option<Self> {
        let (to, via) = text.split_once('=')?;
        let (to, via): (Ipv4Net, _) = (to.parse().ok()?, via.parse().ok()?);
        (to == to.trunc() && to.prefix_len() > 0).then_some(Self { to, via })
    }

    /// The gateway is unspecified for a route on a link.
    pub(crate) fn of(message: &RouteMessage) -> Option<Self> {
        let (mut to, mut via) = (Ipv4Addr::UNSPECIFIED, Ipv4Addr::UNSPECIFIED);
        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Destination(RouteAddress::Inet(address)) => to = *address,
                RouteAttribute::Gateway(RouteAddress::Inet(address)) => via = *address,
                _ => {}
            }
        }
        let to = Ipv4Net::new(to, message.header.destination_prefix_length).ok()?;
        Some(Self { to, via })
    }

    fn message(self) -> RouteMessage {
        let route = RouteMessageBuilder::<Ipv4Addr>::new().priority(METRIC);
        let route = route.destination_prefix(self.to.addr(), self.to.prefix_len());
        route.gateway(self.via).build()
    }
}

impl Netlink {
    /// Replaces the static routes. Continues after an error, and returns the first.
    pub(crate) async fn set_routes(&self, wanted: &[StaticRoute]) -> Result<(), NetlinkError> {
        let (routes, all) = (self.handle.route(), RouteMessageBuilder::<Ipv4Addr>::new());
        let messages = self.dumps.run(|| routes.get(all.build()).execute()).await;
        let (mut present, mut connected, mut result) = (Vec::new(), Vec::new(), Ok(()));
        for message in messages.map_err(refused("list", "routes"))? {
            if message.header.protocol == RouteProtocol::Kernel {
                connected.extend(StaticRoute::of(&message));
            } else if (message.attributes).contains(&RouteAttribute::Priority(METRIC)) {
                present.extend(StaticRoute::of(&message));
            }
        }
        for route in present.iter().filter(|it| !wanted.contains(it)) {
            let removed = routes.del(route.message()).execute().await;
            result =
                result.and(removed.map_err(refused("remove the route to", &route.to.to_string())));
        }
        for route in wanted.iter().filter(|it| !present.contains(it)) {
            let (step, link) = ("add the route to", route.to.to_string());
            // The host must stay reachable from its own subnets.
            result = result.and(if connected.iter().any(|it| it.to.contains(&route.to)) {
                let reason = "the host is in that subnet".to_owned();
                Err(NetlinkError::Request { step, link, reason })
            } else {
                (routes.add(route.message()).execute().await).map_err(refused(step, &link))
            });
        }
        result
    }
}
