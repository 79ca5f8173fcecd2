//! A DHCPv4 client (RFC 2131): asking for a lease and renewing it.
//!
//! A UDP socket that is tied to the interface is enough: limited broadcasts go out without an address, and the
//! broadcast flag makes servers answer the same way (§4.1).

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use dhcproto::v4::{DhcpOption, Message, MessageType, OptionCode};
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

use super::Ipv4Net;
use super::options::LeaseOptions;
use crate::dhcp_server::{decode, encode};

/// Waits for each attempt in turn; the RFC's 4, 8, 16 s are for networks with thousands of hosts that start at once.
const ATTEMPTS: [Duration; 5] = [
    Duration::from_millis(1000),
    Duration::from_millis(2000),
    Duration::from_millis(3000),
    Duration::from_millis(4000),
    Duration::from_millis(5000),
];
/// How a machine asks that boots by HTTP (UEFI 2.10 §24.7.3.1), and its kind: x86-64.
const HTTP_CLIENT: &[u8] = b"HTTPClient:Arch:00016:UNDI:003016";
const HTTP_CLIENT_KIND: u16 = 16;
/// Lease time when a server gives none; shortest one that is taken seriously.
const LEASE_DEFAULT: Duration = Duration::from_secs(3600);
const LEASE_MIN: Duration = Duration::from_secs(2);
/// A lease for ever is looked at once in a while all the same.
const LEASE_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// Between two attempts to renew.
const RENEW_AGAIN: Duration = Duration::from_secs(30);
/// Between two attempts to confirm a lease that is used without a server.
const CONFIRM_AGAIN: Duration = Duration::from_secs(10);

/// No lease.
#[derive(Debug, thiserror::Error)]
pub(super) enum AskError {
    /// Nobody answers.
    #[error("no response from a DHCP server")]
    Silence,
    /// The server says no.
    #[error("the DHCP server rejected the request")]
    Refused,
    /// The socket.
    #[error("could not {0}")]
    Socket(&'static str, #[source] std::io::Error),
    /// The NICs could not be looked at.
    #[error(transparent)]
    Kernel(#[from] super::kernel::KernelError),
    /// Our own message could not be encoded.
    #[error("could not encode a message")]
    Encode(#[from] dhcproto::error::EncodeError),
}

/// An address for a while.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Lease {
    pub(super) net: Ipv4Net,
    pub(super) gateway: Option<Ipv4Addr>,
    pub(super) dns: Vec<Ipv4Addr>,
    pub(super) options: LeaseOptions,
    pub(super) server: Ipv4Addr,
    since: Instant,
    ask_at: Instant,
    rebind_at: Instant,
    pub(super) expires: Instant,
    /// Whether a server has granted the lease, rather than the host reusing its last one.
    pub(super) confirmed: bool,
}

impl Lease {
    /// A lease from the past, which is due for confirmation.
    pub(super) fn unconfirmed(
        net: Ipv4Net,
        gateway: Option<Ipv4Addr>,
        dns: Vec<Ipv4Addr>,
        options: LeaseOptions,
        server: Ipv4Addr,
    ) -> Self {
        let now = Instant::now();
        Self {
            net,
            gateway,
            dns,
            options,
            server,
            since: now,
            ask_at: now,
            rebind_at: now,
            expires: now + LEASE_MAX,
            confirmed: false,
        }
    }

    /// When to ask the server again.
    pub(super) fn next_ask(&self) -> Instant {
        self.ask_at.min(self.expires)
    }

    /// How long it was given for.
    pub(super) fn seconds(&self) -> u64 {
        (self.expires - self.since).as_secs()
    }

    /// The server did not answer: half of what is left, but not too often (§4.4.5).
    pub(super) fn put_off(&mut self) {
        let now = Instant::now();
        if !self.confirmed {
            self.ask_at = now + CONFIRM_AGAIN;
            return;
        }
        let until = match now < self.rebind_at {
            true => self.rebind_at,
            false => self.expires,
        };
        let half = (until - now) / 2;
        let least = RENEW_AGAIN.min((self.expires - self.since) / 10);
        self.ask_at = now + half.max(least);
    }

    /// Makes the lease due for confirmation, because the network may have changed (§3.7).
    pub(super) fn unconfirm(&mut self) {
        self.confirmed = false;
        self.ask_at = Instant::now();
    }
}

/// DISCOVER, OFFER, REQUEST, ACK. `before` is asked for if the server can give it.
pub(super) async fn ask(
    interface: &str,
    mac: &[u8],
    hostname: Option<&str>,
    before: Option<Ipv4Addr>,
) -> Result<Lease, AskError> {
    discover(interface, mac, hostname, before, &ATTEMPTS).await
}

/// Like [`ask`], with one attempt. The attempt outlasts the ping with which servers test an address.
pub(super) async fn ask_once(
    interface: &str,
    mac: &[u8],
    hostname: Option<&str>,
    before: Ipv4Addr,
) -> Result<Lease, AskError> {
    discover(interface, mac, hostname, Some(before), &ATTEMPTS[3..4]).await
}

/// Requests a previously leased address from any server (INIT-REBOOT, RFC 2131 §3.2). Unlike a
/// DISCOVER, this does not make the server ping the address and find it in use by this host.
pub(super) async fn reboot(
    interface: &str,
    mac: &[u8],
    hostname: Option<&str>,
    address: Ipv4Addr,
) -> Result<Lease, AskError> {
    let exchange = Exchange::open(interface, mac, hostname).await?;
    let mut request = exchange.message(MessageType::Request);
    let options = request.opts_mut();
    options.insert(DhcpOption::RequestedIpAddress(address));
    exchange
        .request(&request, Ipv4Addr::BROADCAST, ATTEMPTS[1])
        .await
}

async fn discover(
    interface: &str,
    mac: &[u8],
    hostname: Option<&str>,
    before: Option<Ipv4Addr>,
    attempts: &[Duration],
) -> Result<Lease, AskError> {
    let exchange = Exchange::open(interface, mac, hostname).await?;
    for &wait in attempts {
        // The random part keeps the hosts of a rack from retransmitting together (§4.1).
        let until = Instant::now() + wait + Duration::from_millis((exchange.xid % 250).into());
        let mut discover = exchange.message(MessageType::Discover);
        if let Some(address) = before {
            let options = discover.opts_mut();
            options.insert(DhcpOption::RequestedIpAddress(address));
        }
        exchange.send(&discover, Ipv4Addr::BROADCAST).await?;
        // A PXE proxy offers no address, and often answers first.
        let is_usable = |it: &Message| is_offer(it) && lease_of(it, until).is_some();
        let Some(offer) = exchange.receive(until, is_usable).await? else {
            continue;
        };
        let Some(server) = server_of(&offer) else {
            continue;
        };
        let mut request = exchange.message(MessageType::Request);
        // Relays choose the servers by this field (§3.1).
        request.set_secs(discover.secs());
        let options = request.opts_mut();
        options.insert(DhcpOption::RequestedIpAddress(offer.yiaddr()));
        options.insert(DhcpOption::ServerIdentifier(server));
        match exchange.request(&request, Ipv4Addr::BROADCAST, wait).await {
            Err(AskError::Silence) => {}
            answer => return answer,
        }
    }
    Err(AskError::Silence)
}

/// Tells the server that another machine uses the leased address (RFC 2131 §3.1).
pub(super) async fn decline(interface: &str, mac: &[u8], lease: &Lease) -> Result<(), AskError> {
    let exchange = Exchange::open(interface, mac, None).await?;
    let mut message = exchange.message(MessageType::Decline);
    let options = message.set_flags(Default::default()).opts_mut();
    options.remove(OptionCode::ParameterRequestList);
    options.remove(OptionCode::MaxMessageSize);
    options.insert(DhcpOption::RequestedIpAddress(lease.net.address));
    options.insert(DhcpOption::ServerIdentifier(lease.server));
    exchange.send(&message, Ipv4Addr::BROADCAST).await
}

/// The URL of what a machine without anything of its own is to boot: DISCOVER, OFFER, and no address is taken. `None` if no server gives one.
pub(super) async fn published(interface: &str, mac: &[u8]) -> Result<Option<String>, AskError> {
    let exchange = Exchange::open(interface, mac, None).await?;
    for wait in &ATTEMPTS[..3] {
        let mut discover = exchange.message(MessageType::Discover);
        let options = discover.opts_mut();
        options.insert(DhcpOption::ClassIdentifier(HTTP_CLIENT.to_vec()));
        options.insert(DhcpOption::ClientSystemArchitecture(
            HTTP_CLIENT_KIND.into(),
        ));
        options.insert(DhcpOption::ParameterRequestList(vec![
            OptionCode::ClassIdentifier,
            OptionCode::BootfileName,
        ]));
        exchange.send(&discover, Ipv4Addr::BROADCAST).await?;
        let until = Instant::now() + *wait;
        // Other servers may answer, too, and know of none.
        while let Some(offer) = exchange.receive(until, is_offer).await? {
            if let Some(url) = boot_url(&offer) {
                return Ok(Some(url));
            }
        }
    }
    Ok(None)
}

/// It is in an option, or in the field that the first clients looked at.
fn boot_url(offer: &Message) -> Option<String> {
    let name = match offer.opts().get(OptionCode::BootfileName) {
        Some(DhcpOption::BootfileName(name)) => name,
        _ => offer.fname()?,
    };
    let name = std::str::from_utf8(name).ok()?.trim_end_matches('\0');
    name.starts_with("http://").then(|| name.to_owned())
}

/// REQUEST, ACK: to the server until T2, then to everyone.
pub(super) async fn renew(
    interface: &str,
    mac: &[u8],
    hostname: Option<&str>,
    lease: &Lease,
) -> Result<Lease, AskError> {
    let exchange = Exchange::open(interface, mac, hostname).await?;
    let to = match Instant::now() < lease.rebind_at {
        true => lease.server,
        false => Ipv4Addr::BROADCAST,
    };
    let mut request = exchange.message(MessageType::Request);
    request.set_ciaddr(lease.net.address);
    exchange.request(&request, to, ATTEMPTS[1]).await
}

/// One conversation.
struct Exchange {
    socket: UdpSocket,
    xid: u32,
    mac: Vec<u8>,
    hostname: Option<String>,
    begun: Instant,
}

impl Exchange {
    async fn open(interface: &str, mac: &[u8], hostname: Option<&str>) -> Result<Self, AskError> {
        let failed = |what| move |source| AskError::Socket(what, source);
        let any = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, dhcproto::v4::CLIENT_PORT);
        let socket = UdpSocket::bind(any).await.map_err(failed("bind port 68"))?;
        socket
            .bind_device(Some(interface.as_bytes()))
            .map_err(failed("bind to the interface"))?;
        socket
            .set_broadcast(true)
            .map_err(failed("allow broadcasts"))?;
        // Random enough: it only tells our answers from others'.
        let (xid, ..) = uuid::Uuid::new_v4().as_fields();
        Ok(Self {
            socket,
            xid,
            mac: mac.to_vec(),
            hostname: hostname.map(str::to_owned),
            begun: Instant::now(),
        })
    }

    fn message(&self, kind: MessageType) -> Message {
        let mut message = Message::default();
        let secs = u16::try_from(self.begun.elapsed().as_secs()).unwrap_or(u16::MAX);
        message
            .set_xid(self.xid)
            .set_secs(secs)
            .set_chaddr(&self.mac)
            .set_flags(dhcproto::v4::Flags::default().set_broadcast());
        let options = message.opts_mut();
        options.insert(DhcpOption::MessageType(kind));
        // Type 1 is Ethernet (RFC 2132 §9.14).
        let mut id = vec![1];
        id.extend(&self.mac);
        options.insert(DhcpOption::ClientIdentifier(id));
        options.insert(DhcpOption::MaxMessageSize(1472));
        options.insert(DhcpOption::ParameterRequestList(vec![
            OptionCode::SubnetMask,
            // RFC 3442 requires this option before the router option.
            OptionCode::ClasslessStaticRoute,
            OptionCode::Router,
            OptionCode::Hostname,
            OptionCode::InterfaceMtu,
            OptionCode::DomainName,
            OptionCode::DomainSearch,
            OptionCode::NtpServers,
            OptionCode::DomainNameServer,
            OptionCode::AddressLeaseTime,
            OptionCode::Renewal,
            OptionCode::Rebinding,
        ]));
        if let Some(hostname) = &self.hostname {
            options.insert(DhcpOption::Hostname(hostname.clone()));
        }
        message
    }

    async fn send(&self, message: &Message, to: Ipv4Addr) -> Result<(), AskError> {
        let bytes = encode(message)?;
        let to = SocketAddrV4::new(to, dhcproto::v4::SERVER_PORT);
        let sent = self.socket.send_to(&bytes, SocketAddr::V4(to)).await;
        sent.map(drop).map_err(|e| AskError::Socket("send", e))
    }

    /// Sends a REQUEST once and waits for the ACK or NAK.
    async fn request(
        &self,
        request: &Message,
        to: Ipv4Addr,
        wait: Duration,
    ) -> Result<Lease, AskError> {
        let asked = Instant::now();
        self.send(request, to).await?;
        // Only the selected server, if there is one, decides (§3.1).
        let is_answer = |it: &Message| {
            matches!(
                it.opts().msg_type(),
                Some(MessageType::Ack | MessageType::Nak)
            ) && server_of(request).is_none_or(|server| server_of(it) == Some(server))
        };
        match self.receive(asked + wait, is_answer).await? {
            Some(ack) if ack.opts().msg_type() == Some(MessageType::Ack) => {
                lease_of(&ack, asked).ok_or(AskError::Silence)
            }
            Some(_) => Err(AskError::Refused),
            None => Err(AskError::Silence),
        }
    }

    /// The next reply in this exchange that `is_wanted` accepts.
    async fn receive(
        &self,
        until: Instant,
        is_wanted: impl Fn(&Message) -> bool,
    ) -> Result<Option<Message>, AskError> {
        let mut bytes = [0u8; 1500];
        loop {
            let got = match timeout_at(until, self.socket.recv_from(&mut bytes)).await {
                Err(_) => return Ok(None),
                Ok(got) => got.map_err(|e| AskError::Socket("receive", e))?,
            };
            let Some(message) = decode(&bytes[..got.0]) else {
                continue;
            };
            let ours = message.opcode() == dhcproto::v4::Opcode::BootReply
                && message.xid() == self.xid
                && message.chaddr() == self.mac;
            if ours && is_wanted(&message) {
                return Ok(Some(message));
            }
        }
    }
}

fn is_offer(message: &Message) -> bool {
    message.opts().msg_type() == Some(MessageType::Offer)
}

fn server_of(message: &Message) -> Option<Ipv4Addr> {
    match message.opts().get(OptionCode::ServerIdentifier) {
        Some(DhcpOption::ServerIdentifier(server)) => Some(*server),
        _ => None,
    }
}

/// What an ACK gives; `None` when that is no usable address.
fn lease_of(ack: &Message, asked: Instant) -> Option<Lease> {
    let options = ack.opts();
    let seconds = |code| match options.get(code) {
        Some(
            DhcpOption::AddressLeaseTime(s) | DhcpOption::Renewal(s) | DhcpOption::Rebinding(s),
        ) => Some(Duration::from_secs(u64::from(*s))),
        _ => None,
    };
    let prefix = match options.get(OptionCode::SubnetMask) {
        Some(DhcpOption::SubnetMask(mask)) => {
            let bits = u32::from(*mask);
            // A mask is ones, then zeros.
            (bits.leading_ones() == bits.count_ones()).then(|| bits.count_ones())?
        }
        _ => 24,
    };
    let net = Ipv4Net::parse(&format!("{}/{prefix}", ack.yiaddr()))?;
    // A router outside the subnet, as with a /32, is taken to be on the link.
    let is_router = |it: &Ipv4Addr| *it != net.address && super::is_unicast(*it);
    let gateway = match options.get(OptionCode::Router) {
        Some(DhcpOption::Router(routers)) => routers
            .iter()
            .copied()
            .filter(is_router)
            .min_by_key(|it| !net.contains(*it)),
        _ => None,
    };
    let dns = match options.get(OptionCode::DomainNameServer) {
        Some(DhcpOption::DomainNameServer(servers)) => servers.clone(),
        _ => Vec::new(),
    };
    let length = seconds(OptionCode::AddressLeaseTime).unwrap_or(LEASE_DEFAULT);
    let length = length.clamp(LEASE_MIN, LEASE_MAX);
    let in_order = |t: &Duration| !t.is_zero() && *t < length;
    let t2 = seconds(OptionCode::Rebinding)
        .filter(in_order)
        .unwrap_or(length * 7 / 8);
    let t1 = seconds(OptionCode::Renewal).filter(|t| in_order(t) && *t < t2);
    let t1 = t1.unwrap_or((length / 2).min(t2));
    let options = LeaseOptions::of(ack);
    // A default route in option 121 replaces the router option.
    let gateway = options
        .default_route()
        .map_or(gateway, |via| is_router(&via).then_some(via));
    Some(Lease {
        net,
        gateway,
        options,
        dns,
        server: server_of(ack)?,
        since: asked,
        ask_at: asked + t1,
        rebind_at: asked + t2,
        expires: asked + length,
        confirmed: true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ack(options: Vec<DhcpOption>) -> Message {
        let mut message = Message::default();
        message.set_yiaddr(Ipv4Addr::new(192, 0, 2, 7));
        message
            .opts_mut()
            .insert(DhcpOption::ServerIdentifier(Ipv4Addr::new(192, 0, 2, 1)));
        for option in options {
            message.opts_mut().insert(option);
        }
        message
    }

    #[test]
    fn times_come_in_order_whatever_the_server_says() {
        let now = Instant::now();
        for (lease, t1, t2) in [
            (100, None, None),
            (100, Some(200), Some(300)),
            (100, Some(90), Some(50)),
            (0, None, None),
            (u32::MAX, None, None),
        ] {
            let mut options = vec![DhcpOption::AddressLeaseTime(lease)];
            options.extend(t1.map(DhcpOption::Renewal));
            options.extend(t2.map(DhcpOption::Rebinding));
            let lease = lease_of(&ack(options), now).unwrap();
            assert!(
                now < lease.ask_at
                    && lease.ask_at <= lease.rebind_at
                    && lease.rebind_at < lease.expires,
                "{lease:?}"
            );
        }
    }

    #[test]
    fn nonsense_is_no_lease() {
        let now = Instant::now();
        let mut message = ack(vec![]);
        message.set_yiaddr(Ipv4Addr::UNSPECIFIED);
        assert_eq!(lease_of(&message, now), None);
        let mask = DhcpOption::SubnetMask(Ipv4Addr::new(255, 0, 255, 0));
        assert_eq!(lease_of(&ack(vec![mask]), now), None);
        let router = DhcpOption::Router(vec![Ipv4Addr::UNSPECIFIED]);
        assert_eq!(lease_of(&ack(vec![router]), now).unwrap().gateway, None);
    }

    proptest::proptest! {
        #[test]
        fn no_datagram_makes_us_panic(options: Vec<(u8, Vec<u8>)>, tail: Vec<u8>) {
            let mut bytes = encode(ack(vec![]).set_chaddr(&[2; 6])).unwrap();
            bytes.truncate(246);
            for (code, value) in options {
                let length = value.len() % 10;
                bytes.extend([&[code, length as u8][..], &value[..length]].concat());
            }
            let message = decode(&[bytes, tail].concat()).unwrap();
            let _ = (boot_url(&message), lease_of(&message, Instant::now()));
        }
    }
}
