//! The kernel's routing socket, and nothing but it.
//!
//! It belongs to the network namespace of the thread that opens it.

mod devices;
mod dumps;
mod routes;

use std::net::{IpAddr, Ipv4Addr};

use hostd_sys::tasks::spawn;
use netlink_packet_route::address::AddressAttribute;
use netlink_packet_route::link::{
    InfoBond, InfoBondPort, InfoBridge, InfoData, InfoKind, InfoPortData, LacpState, LinkAttribute,
    LinkFlags, LinkInfo, LinkMessage, Prop,
};
use rtnetlink::{Handle, LinkBridge, LinkMessageBuilder, LinkUnspec};

pub(crate) use self::devices::FdbEntry;
pub(crate) use self::dumps::Dumps;
pub use self::routes::StaticRoute;

/// A network link of this host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Link {
    /// Its index.
    pub index: u32,
    /// Its name.
    pub name: String,
    /// What it is for, in our own words, if it is ours.
    pub alias: Option<String>,
    /// It is a bridge.
    pub bridge: bool,
    /// The index of the bridge it is a port of.
    pub controller: Option<u32>,
    /// Its hardware address.
    pub mac: Vec<u8>,
    /// It is administratively up.
    pub up: bool,
    /// Whether the link is up and has a carrier.
    pub carrier: bool,
    /// Alternative names.
    pub altnames: Vec<String>,
    /// Current MTU.
    pub mtu: u32,
    /// Largest MTU that the driver supports, if the driver declares a limit.
    pub max_mtu: Option<u32>,
    /// Device group.
    pub group: u32,
    /// The factory MAC address. A bond overwrites `mac` of its members.
    pub permanent_mac: Option<Vec<u8>>,
    /// Whether the link is a WireGuard device.
    pub wireguard: bool,
    /// Whether the link is a bridge with multicast snooping.
    pub snooping: bool,
    /// The index of the NIC that an active-backup bond uses.
    pub active_member: Option<u32>,
    /// Whether the link has ever received a frame. A tap receives what its guest sends.
    pub has_received: bool,
    /// Whether the link is in an LACP bond, but not in a group with the switch.
    pub lacks_lacp: bool,
}

impl Link {
    /// Whether this is the link's name or an alternative name.
    pub fn is_named(&self, name: &str) -> bool {
        self.name == name || self.altnames.iter().any(|it| it == name)
    }

    pub(crate) fn own_mac(&self) -> &[u8] {
        self.permanent_mac.as_ref().unwrap_or(&self.mac)
    }

    pub(crate) fn own_mac_text(&self) -> String {
        let bytes: Vec<_> = self
            .own_mac()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        bytes.join(":")
    }
}

/// What the kernel refused.
#[derive(Debug, thiserror::Error)]
pub enum NetlinkError {
    /// The socket.
    #[error("could not open the routing socket")]
    Open(#[from] std::io::Error),
    /// A request.
    #[error("could not {step} `{link}`: {reason}")]
    Request {
        /// What was tried.
        step: &'static str,
        /// With which link.
        link: String,
        /// What the kernel said.
        reason: String,
    },
}

/// The socket. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Netlink {
    handle: Handle,
    dumps: Dumps,
}

fn refused(step: &'static str, link: &str) -> impl FnOnce(rtnetlink::Error) -> NetlinkError {
    move |error| {
        let reason = match &error {
            // The crate's own text is a dump of the message.
            rtnetlink::Error::NetlinkError(message) => message.to_io().to_string(),
            other => other.to_string(),
        };
        NetlinkError::Request {
            step,
            link: link.to_owned(),
            reason,
        }
    }
}

impl Netlink {
    /// Opens the socket in this thread's network namespace. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// What the kernel said.
    pub fn open() -> Result<Self, NetlinkError> {
        let (connection, handle, _) = rtnetlink::new_connection()?;
        // Ends by itself when the last handle is dropped.
        spawn(connection);
        Ok(Self {
            handle,
            dumps: Dumps::default(),
        })
    }

    /// All links.
    ///
    /// # Errors
    /// What the kernel said.
    pub async fn links(&self) -> Result<Vec<Link>, NetlinkError> {
        let request = self.handle.link().get();
        let messages = self.dumps.run(|| request.execute()).await;
        Ok(messages
            .map_err(refused("list", "all links"))?
            .into_iter()
            .map(link)
            .collect())
    }

    /// Like [`Self::links`], but may omit the taps of VMs, so that it stays cheap on a full host.
    pub(crate) async fn host_links(&self) -> Result<Vec<Link>, NetlinkError> {
        let messages = self.dumps.host_links(&self.handle).await;
        let messages = messages.map_err(refused("list", "all links"))?;
        Ok(messages.into_iter().map(link).collect())
    }

    /// The link of this name.
    ///
    /// # Errors
    /// What the kernel said.
    pub async fn link(&self, name: &str) -> Result<Option<Link>, NetlinkError> {
        let message = dumps::named(&self.handle, name).await;
        let found = message.map_err(refused("find", name))?.map(link);
        Ok(found.filter(|link| link.name == name))
    }

    /// Makes a bridge. With a hardware address it keeps that one, else the kernel chooses.
    ///
    /// # Errors
    /// There is something of that name, or what else the kernel said.
    pub async fn bridge_create(&self, name: &str, mac: Option<&[u8]>) -> Result<(), NetlinkError> {
        let mut bridge = LinkBridge::new(name);
        if let Some(mac) = mac {
            bridge = bridge.address(mac.to_vec());
        }
        self.handle
            .link()
            .add(bridge.build())
            .execute()
            .await
            .map_err(refused("create the bridge", name))
    }

    /// Names what a link is for.
    ///
    /// # Errors
    /// What the kernel said.
    pub async fn set_alias(&self, link: &Link, alias: &str) -> Result<(), NetlinkError> {
        self.set(link, "name", |message| message.alias(alias)).await
    }

    /// Makes a link a port of a bridge, or of none.
    ///
    /// # Errors
    /// What the kernel said.
    pub async fn set_controller(
        &self,
        link: &Link,
        bridge: Option<&Link>,
    ) -> Result<(), NetlinkError> {
        match bridge {
            Some(bridge) => {
                self.set(link, "enslave", |message| message.controller(bridge.index))
                    .await
            }
            None => {
                self.set(link, "release", |message| message.nocontroller())
                    .await
            }
        }
    }

    /// Sets the largest frame payload.
    ///
    /// # Errors
    /// What the kernel said.
    pub async fn set_mtu(&self, link: &Link, mtu: u32) -> Result<(), NetlinkError> {
        self.set(link, "set the MTU of", |message| message.mtu(mtu))
            .await
    }

    /// Brings a link up.
    ///
    /// # Errors
    /// What the kernel said.
    pub async fn set_up(&self, link: &Link) -> Result<(), NetlinkError> {
        self.set(link, "bring up", LinkMessageBuilder::up).await
    }

    pub(crate) async fn set(
        &self,
        link: &Link,
        step: &'static str,
        change: impl FnOnce(LinkMessageBuilder<LinkUnspec>) -> LinkMessageBuilder<LinkUnspec>,
    ) -> Result<(), NetlinkError> {
        let message = change(LinkUnspec::new_with_index(link.index)).build();
        self.handle
            .link()
            .set(message)
            .execute()
            .await
            .map_err(refused(step, &link.name))
    }

    /// Removes a link.
    ///
    /// # Errors
    /// What the kernel said.
    pub async fn delete(&self, link: &Link) -> Result<(), NetlinkError> {
        self.handle
            .link()
            .del(link.index)
            .execute()
            .await
            .map_err(refused("delete", &link.name))
    }

    /// The IPv4 addresses of a link, with their prefix lengths.
    ///
    /// # Errors
    /// What the kernel said.
    pub async fn addresses(&self, link: &Link) -> Result<Vec<(Ipv4Addr, u8)>, NetlinkError> {
        let request = self
            .handle
            .address()
            .get()
            .set_link_index_filter(link.index);
        let messages = self.dumps.run(|| request.execute()).await;
        let messages = messages.map_err(refused("list the addresses of", &link.name))?;
        let v4 = messages.iter().flat_map(|message| {
            let prefix = message.header.prefix_len;
            message
                .attributes
                .iter()
                .filter_map(move |attribute| match attribute {
                    AddressAttribute::Address(IpAddr::V4(address)) => Some((*address, prefix)),
                    _ => None,
                })
        });
        Ok(v4.collect())
    }
}

fn link(message: LinkMessage) -> Link {
    let mut link = Link {
        index: message.header.index,
        up: message.header.flags.contains(LinkFlags::Up),
        carrier: message.header.flags.contains(LinkFlags::LowerUp),
        ..Link::default()
    };
    for attribute in message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name = name,
            LinkAttribute::IfAlias(alias) => link.alias = Some(alias),
            LinkAttribute::Controller(index) => link.controller = Some(index),
            LinkAttribute::Address(mac) => link.mac = mac,
            LinkAttribute::PermAddress(mac) => link.permanent_mac = Some(mac),
            LinkAttribute::Mtu(mtu) => link.mtu = mtu,
            LinkAttribute::MaxMtu(mtu) => link.max_mtu = (mtu > 0).then_some(mtu),
            LinkAttribute::Group(group) => link.group = group,
            LinkAttribute::PropList(properties) => link.altnames = altnames(properties),
            LinkAttribute::Stats64(stats) => link.has_received = stats.rx_packets > 0,
            LinkAttribute::LinkInfo(infos) => {
                for info in infos {
                    read_info(&mut link, info);
                }
            }
            _ => {}
        }
    }
    link
}

fn read_info(link: &mut Link, info: LinkInfo) {
    match info {
        LinkInfo::Kind(InfoKind::Bridge) => link.bridge = true,
        LinkInfo::Kind(InfoKind::Wireguard) => link.wireguard = true,
        LinkInfo::Data(InfoData::Bridge(options)) => {
            link.snooping = options.contains(&InfoBridge::MulticastSnooping(true));
        }
        LinkInfo::PortData(InfoPortData::BondPort(options)) => {
            // Without a partner, Linux still distributes on one port.
            link.lacks_lacp = options.iter().any(|option| {
                matches!(option, InfoBondPort::AdActorOperPortState(state)
                    if !state.contains(LacpState::DISTRIBUTING)
                        || state.intersects(LacpState::DEFAULTED | LacpState::EXPIRED))
            });
        }
        LinkInfo::Data(InfoData::Bond(options)) => {
            link.active_member = options.iter().find_map(|option| match option {
                InfoBond::ActivePort(index) => Some(*index),
                _ => None,
            });
        }
        _ => {}
    }
}

pub(crate) fn altnames(properties: Vec<Prop>) -> Vec<String> {
    let name = |property| match property {
        Prop::AltIfName(name) => Some(name),
        _ => None,
    };
    properties.into_iter().filter_map(name).collect()
}
