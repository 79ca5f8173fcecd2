//! WireGuard keys, client configuration files and the kernel device of a network's VPN.

use std::fmt::Debug;
use std::io;

use api::ids::NetworkId;
use api::network_services::{Vpn, VpnClient};
use api::users::Secret;
use aws_lc_rs::agreement::{PrivateKey, X25519};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use hostd_state::records::networks::VpnRecord;
use hostd_state::rules::networks::Subnet;
use hostd_state::transitions::networks::services::VpnKeys;
use ipnet::IpNet;
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_generic::{GenlFamily, GenlHeader, GenlMessage};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr,
    WireguardAttribute as Attribute, WireguardCmd, WireguardMessage, WireguardPeer,
    WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags,
};
use rtnetlink::LinkWireguard;
use rtnetlink::packet_core::{
    Emitable, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
    ParseableParametrized,
};
use rtnetlink::sys::{Socket, protocols::NETLINK_GENERIC};

use crate::bridge::{BridgeError, bridge_name};
use crate::netlink::{Netlink, NetlinkError};

/// Generates a key pair, like `wg genkey` and `wg pubkey`.
pub fn generate_keys() -> io::Result<VpnKeys> {
    let mut key = [0; 32];
    aws_lc_rs::rand::fill(&mut key).map_err(io::Error::other)?;
    // Clamping, RFC 7748 §5.
    key[0] &= 248;
    key[31] = key[31] & 127 | 64;
    let private = PrivateKey::from_private_key(&X25519, &key).map_err(io::Error::other)?;
    let public = private.compute_public_key().map_err(io::Error::other)?;
    Ok(VpnKeys {
        private: Secret(BASE64_STANDARD.encode(key)),
        public: BASE64_STANDARD.encode(public),
    })
}

/// Decodes a key. The error never contains the key.
pub fn parse_key(text: &str) -> io::Result<[u8; 32]> {
    let key = BASE64_STANDARD
        .decode(text)
        .ok()
        .and_then(|it| it.try_into().ok());
    key.ok_or_else(|| io::Error::other("a WireGuard key is 32 bytes in Base64"))
}

/// Renders a `wg-quick` file that routes only `guests` through the tunnel.
pub fn client_configuration(
    vpn: &Vpn,
    client: &VpnClient,
    private_key: Option<&Secret>,
    endpoint: &str,
    guests: Subnet,
) -> Secret {
    let private_key = private_key.map_or("<your private key>", |key| &key.0);
    Secret(format!(
        "[Interface]\nPrivateKey = {private_key}\nAddress = {}/32\n\n\
         [Peer]\nPublicKey = {}\nEndpoint = {endpoint}\nAllowedIPs = {guests}\n\
         PersistentKeepalive = 25\n",
        client.address, vpn.public_key
    ))
}

pub(crate) fn device_name(network: NetworkId) -> String {
    format!("w{}", bridge_name(network))
}

pub(crate) async fn remove(netlink: &Netlink, network: NetworkId) -> Result<(), NetlinkError> {
    match netlink.link(&device_name(network)).await? {
        Some(link) => netlink.delete(&link).await,
        None => Ok(()),
    }
}

/// A VPN's kernel device.
#[derive(Default)]
pub(crate) struct Device {
    /// The link index and the configuration last applied to it.
    applied: Option<(u32, VpnRecord)>,
}

impl Device {
    pub(crate) async fn ensure(
        &mut self,
        netlink: &Netlink,
        network: NetworkId,
        record: &VpnRecord,
    ) -> Result<(), BridgeError> {
        let name = device_name(network);
        let link = match netlink.link(&name).await? {
            Some(link) => link,
            None => {
                netlink
                    .create(&name, LinkWireguard::new(&name).build())
                    .await?
            }
        };
        let wanted = Some((link.index, record.clone()));
        if self.applied != wanted {
            self.applied = None;
            let subnet = Subnet::parse(&record.vpn.subnet)
                .map_err(|error| BridgeError::Vpn(io::Error::other(error.to_string())))?;
            configure(link.index, record).map_err(BridgeError::Vpn)?;
            let address = IpNet::new_assert(subnet.gateway().into(), subnet.prefix);
            netlink.set_addresses(&link, &[address], |_| true).await?;
            self.applied = wanted;
        }
        Ok(netlink.ensure_up(&link).await?)
    }
}

/// Updates peers individually, because replacing the list would end every client's session.
fn configure(index: u32, record: &VpnRecord) -> io::Result<()> {
    let lookup = GenlCtrl {
        cmd: GenlCtrlCmd::GetFamily,
        nlas: vec![GenlCtrlAttrs::FamilyName("wireguard".to_owned())],
    };
    let replies = request(GenlMessage::from_payload(lookup), NLM_F_ACK)?;
    let family = replies
        .iter()
        .flat_map(|it| &it.nlas)
        .find_map(|it| match it {
            GenlCtrlAttrs::FamilyId(id) => Some(*id),
            _ => None,
        });
    let family = family.ok_or(io::ErrorKind::Unsupported)?;
    let send = |cmd, flags, mut attributes: Vec<Attribute>| {
        attributes.push(Attribute::IfIndex(index));
        let mut message = GenlMessage::from_payload(WireguardMessage { cmd, attributes });
        message.set_resolved_family_id(family);
        request(message, flags)
    };
    let set = |attributes| send(WireguardCmd::SetDevice, NLM_F_ACK, attributes).map(drop);
    let set_peer = |attributes| set(vec![Attribute::Peers(vec![WireguardPeer(attributes)])]);

    let clients = &record.vpn.clients;
    let keys = clients
        .iter()
        .map(|it| parse_key(&it.public_key))
        .collect::<io::Result<Vec<_>>>()?;
    let device = send(WireguardCmd::GetDevice, NLM_F_DUMP, Vec::new())?;
    let peers = device
        .into_iter()
        .flat_map(|it| it.attributes)
        .flat_map(|it| match it {
            Attribute::Peers(peers) => peers,
            _ => Vec::new(),
        });
    for attribute in peers.flat_map(|peer| peer.0) {
        if matches!(&attribute, PeerAttribute::PublicKey(key) if !keys.contains(key)) {
            set_peer(vec![
                attribute,
                PeerAttribute::Flags(WireguardPeerFlags::RemoveMe),
            ])?;
        }
    }
    set(vec![
        Attribute::PrivateKey(parse_key(&record.private_key.0)?),
        Attribute::ListenPort(record.vpn.port),
    ])?;
    for (client, key) in clients.iter().zip(keys) {
        let address = WireguardAllowedIp(vec![
            WireguardAllowedIpAttr::Family(WireguardAddressFamily::Ipv4),
            WireguardAllowedIpAttr::IpAddr(client.address.into()),
            WireguardAllowedIpAttr::Cidr(32),
        ]);
        set_peer(vec![
            PeerAttribute::PublicKey(key),
            PeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps),
            PeerAttribute::AllowedIps(vec![address]),
        ])?;
    }
    Ok(())
}

/// Sends a generic netlink request, which the kernel answers synchronously.
fn request<F>(message: GenlMessage<F>, flags: u16) -> io::Result<Vec<F>>
where
    F: GenlFamily + Emitable + ParseableParametrized<[u8], GenlHeader> + Debug,
{
    let mut message = NetlinkMessage::from(message);
    message.header.flags = NLM_F_REQUEST | flags;
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    let socket = Socket::new(NETLINK_GENERIC)?;
    socket.send(&bytes, 0)?;
    let mut replies = Vec::new();
    loop {
        let (bytes, _) = socket.recv_from_full()?;
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            // The decoder's error can quote the message, which holds the private key.
            let reply = NetlinkMessage::<GenlMessage<F>>::deserialize(rest)
                .map_err(|_| io::ErrorKind::InvalidData)?;
            rest = rest
                .get((reply.header.length as usize).next_multiple_of(4)..)
                .unwrap_or_default();
            match reply.payload {
                NetlinkPayload::InnerMessage(message) => replies.push(message.payload),
                NetlinkPayload::Error(error) if error.code.is_some() => return Err(error.to_io()),
                _ => return Ok(replies),
            }
        }
    }
}
