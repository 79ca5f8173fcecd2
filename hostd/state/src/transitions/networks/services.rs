//! DHCP reservations, port forwards and the VPN of a network whose gateway is the host.

use std::net::{Ipv4Addr, SocketAddr};

use api::ids::{HostId, NetworkId};
use api::names::Name;
use api::network_services::{
    ForwardProtocol, PortForward, PortForwardUpdate, Reservation, ReservationUpdate, Vpn,
    VpnClient, VpnSet,
};
use api::networks::{NetworkKind, NetworkPhase};
use api::users::Secret;
use serde::{Deserialize, Serialize};

use super::addresses;
use crate::records::networks::{Services, VpnRecord};
use crate::records::{Feature, NetworkRecord, Outcome, Refused, State};
use crate::rules::networks::Subnet;
use crate::rules::networks::claims::{self, Basis};
use crate::rules::vms::spec;
use crate::transitions::{Step, everywhere};

const VPN_PORT: u16 = 51820;
/// DNS, the API, OVN's databases and cluster traffic.
const HOST_TCP_PORTS: &[u16] = &[53, 443, 6641, 6642, 7443];
/// DNS, DHCP, NTP, multicast DNS and Geneve.
const HOST_UDP_PORTS: &[u16] = &[53, 67, 68, 123, 5353, 6081];

/// A WireGuard key pair, in Base64.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct VpnKeys {
    /// Private key.
    pub private: Secret,
    /// Public key.
    pub public: String,
}

/// A change to a network's services.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum ServiceChange {
    /// Adds a DHCP reservation.
    AddReservation(Reservation),
    /// Changes the reservation of a MAC address.
    UpdateReservation {
        /// The MAC address.
        mac: String,
        /// The request.
        update: ReservationUpdate,
    },
    /// Changes a port forward.
    UpdateForward {
        /// The port forward's name.
        name: Name,
        /// The request.
        update: PortForwardUpdate,
    },
    /// Removes the reservation of a MAC address.
    RemoveReservation(String),
    /// Adds a port forward.
    AddForward(PortForward),
    /// Removes a port forward.
    RemoveForward(Name),
    /// Enables or reconfigures the VPN.
    SetVpn {
        /// The request.
        spec: VpnSet,
        /// The host of a new VPN if the request names none.
        default_host: HostId,
        /// The keys of a new VPN.
        keys: VpnKeys,
    },
    /// Disables the VPN.
    RemoveVpn,
    /// Adds a VPN client.
    AddVpnClient {
        /// The client's name.
        name: Name,
        /// The client's validated public key.
        public_key: String,
    },
    /// Revokes a VPN client.
    RemoveVpnClient(Name),
}

pub(crate) fn change(
    step: &mut Step<'_>,
    id: NetworkId,
    change: &ServiceChange,
) -> Result<Outcome, Refused> {
    let mut network: NetworkRecord = everywhere::get(step, id.0)?;
    if network.phase == NetworkPhase::Deleting {
        return Err(Refused::wrong_phase(
            format!("network `{}` is being deleted", network.name),
            "choose another network",
        ));
    }
    let Some(subnet) = network.subnet().filter(|_| network.is_host_local()) else {
        return Err(Refused::invalid(
            format!("the host is not the gateway of network `{}`", network.name),
            "use an isolated or NAT network",
        ));
    };
    match change {
        ServiceChange::AddReservation(new) => {
            add_reservation(step.state, &mut network, subnet, new)?
        }
        ServiceChange::UpdateReservation { mac, update } => {
            update_reservation(step.state, &mut network, subnet, &spec::mac(mac)?, update)?;
        }
        ServiceChange::UpdateForward { name, update } => {
            update_forward(step.state, &mut network, subnet, name, update)?;
        }
        ServiceChange::RemoveReservation(mac) => {
            let (mac, all) = (spec::mac(mac)?, &mut network.services.reservations);
            remove(all, "reservation", &mac, |it| &it.mac)?;
            (step.state.sdn.addresses).retain(|nic, (on, _)| *nic != mac || *on != id);
        }
        ServiceChange::AddForward(new) => add_forward(step.state, &mut network, subnet, new)?,
        ServiceChange::RemoveForward(name) => {
            remove(&mut network.services.forwards, "port forward", name, |it| {
                &it.name
            })?
        }
        ServiceChange::SetVpn {
            spec,
            default_host,
            keys,
        } => {
            let old = network.services.vpn.as_ref();
            network.services.vpn = Some(configure_vpn(step, old, spec, *default_host, keys)?);
        }
        ServiceChange::RemoveVpn => {
            vpn_of(&mut network)?;
            network.services.vpn = None;
        }
        ServiceChange::AddVpnClient { name, public_key } => {
            add_client(vpn_of(&mut network)?, name, public_key)?
        }
        ServiceChange::RemoveVpnClient(name) => remove(
            &mut vpn_of(&mut network)?.clients,
            "VPN client",
            name,
            |it| &it.name,
        )?,
    }
    step.put_network(network);
    addresses::network_changed(step, id);
    Ok(Outcome::default())
}

fn remove<T, K: PartialEq + std::fmt::Display>(
    items: &mut Vec<T>,
    noun: &str,
    key: &K,
    key_of: impl Fn(&T) -> &K,
) -> Result<(), Refused> {
    let index = items.iter().position(|item| key_of(item) == key);
    items.remove(index.ok_or_else(|| Refused::not_found(noun, key))?);
    Ok(())
}

fn check_guest_address(subnet: Subnet, address: Ipv4Addr) -> Result<(), Refused> {
    if subnet.gateway() < address && address < subnet.broadcast() {
        return Ok(());
    }
    Err(Refused::invalid(
        format!("{address} is not a guest address of {subnet}"),
        "choose an address between the gateway and the broadcast address",
    ))
}

fn add_reservation(
    state: &State,
    network: &mut NetworkRecord,
    subnet: Subnet,
    new: &Reservation,
) -> Result<(), Refused> {
    if !matches!(network.kind, NetworkKind::Isolated { dhcp: true, .. }) {
        return Err(Refused::invalid(
            format!("network `{}` has no DHCP server", network.name),
            "configure the address in the guest",
        ));
    }
    let (mac, address) = (spec::mac(&new.mac)?, new.address);
    check_guest_address(subnet, address)?;
    let reservations = &mut network.services.reservations;
    if let Some(old) = reservations
        .iter()
        .find(|it| it.mac == mac || it.address == address)
    {
        return Err(Refused::in_use(
            format!("{} is already reserved for {}", old.address, old.mac),
            "remove that reservation first",
        ));
    }
    // Only the lease of a stopped VM gives way. Declared addresses can be shared.
    let owner = claims::on(state, network.id, None).into_iter().find(|it| {
        let has_guest = it.vm.is_some_and(|vm| vm.is_up() || vm.on_disk.is_some());
        let is_kept = it.basis == Basis::Static || (it.basis == Basis::Assigned && has_guest);
        is_kept && it.address == address && it.mac != mac
    });
    if let Some(owner) = owner.filter(|_| state.has(Feature::Addresses)) {
        let hint = "choose another address, or give that VM another one first";
        return Err(Refused::in_use(owner.describe(state), hint));
    }
    reservations.push(Reservation { mac, address });
    Ok(())
}

fn add_forward(
    state: &State,
    network: &mut NetworkRecord,
    subnet: Subnet,
    new: &PortForward,
) -> Result<(), Refused> {
    if !network.options.nat {
        return Err(Refused::invalid(
            format!("network `{}` has no NAT", network.name),
            "create the network with `--nat`",
        ));
    }
    if network
        .services
        .forwards
        .iter()
        .any(|it| it.name == new.name)
    {
        return Err(Refused::exists("port forward", &new.name));
    }
    check_guest_address(subnet, new.address)?;
    check_port(new.port)?;
    check_host_port(state, new.protocol, new.host_port)?;
    network.services.forwards.push(new.clone());
    Ok(())
}

fn update_reservation(
    state: &State,
    network: &mut NetworkRecord,
    subnet: Subnet,
    mac: &str,
    update: &ReservationUpdate,
) -> Result<(), Refused> {
    Refused::if_changed("network", &network.name, update.revision, network.revision)?;
    let reservations = &mut network.services.reservations;
    let index = reservations.iter().position(|it| it.mac == mac);
    let index = index.ok_or_else(|| Refused::not_found("reservation", mac))?;
    let Some(address) = update
        .address
        .filter(|it| *it != reservations[index].address)
    else {
        return Ok(());
    };
    let old = reservations.remove(index);
    add_reservation(state, network, subnet, &Reservation { address, ..old })
}

fn update_forward(
    state: &State,
    network: &mut NetworkRecord,
    subnet: Subnet,
    name: &Name,
    update: &PortForwardUpdate,
) -> Result<(), Refused> {
    Refused::if_changed("network", &network.name, update.revision, network.revision)?;
    let mut forwards = network.services.forwards.iter_mut();
    let forward = forwards.find(|it| it.name == *name);
    let forward = forward.ok_or_else(|| Refused::not_found("port forward", name))?;
    let before = (forward.protocol, forward.host_port);
    forward.protocol = update.protocol.unwrap_or(forward.protocol);
    forward.host_port = update.host_port.unwrap_or(forward.host_port);
    forward.address = update.address.unwrap_or(forward.address);
    forward.port = update.port.unwrap_or(forward.port);
    check_guest_address(subnet, forward.address)?;
    check_port(forward.port)?;
    if before != (forward.protocol, forward.host_port) {
        check_host_port(state, forward.protocol, forward.host_port)?;
    }
    Ok(())
}

fn check_port(port: u16) -> Result<(), Refused> {
    match port {
        0 => Err(Refused::invalid("invalid port 0", "use 1 to 65535")),
        _ => Ok(()),
    }
}

fn check_host_port(state: &State, protocol: ForwardProtocol, port: u16) -> Result<(), Refused> {
    check_port(port)?;
    let udp = protocol == ForwardProtocol::Udp;
    let uses_port = |network: &&NetworkRecord| {
        let Services { forwards, vpn, .. } = &network.services;
        forwards
            .iter()
            .any(|it| it.protocol == protocol && it.host_port == port)
            || vpn.as_ref().is_some_and(|it| udp && it.vpn.port == port)
    };
    let reserved = if udp { HOST_UDP_PORTS } else { HOST_TCP_PORTS };
    let user = match state.networks().find(uses_port) {
        Some(network) => format!("network `{}`", network.name),
        None if reserved.contains(&port) => "the host".to_owned(),
        None => return Ok(()),
    };
    Err(Refused::in_use(
        format!("port {port}/{protocol} is used by {user}"),
        "choose another port",
    ))
}

fn vpn_of(network: &mut NetworkRecord) -> Result<&mut Vpn, Refused> {
    let vpn = network.services.vpn.as_mut().map(|it| &mut it.vpn);
    vpn.ok_or_else(|| Refused::not_found("VPN of network", &network.name))
}

fn configure_vpn(
    step: &Step<'_>,
    record: Option<&VpnRecord>,
    spec: &VpnSet,
    default_host: HostId,
    keys: &VpnKeys,
) -> Result<VpnRecord, Refused> {
    let old = record.map(|it| &it.vpn);
    let subnet = Subnet::parse(&spec.subnet)?.to_string();
    match old {
        None => super::subnet_free(step, &subnet, None)?,
        Some(old) if old.subnet == subnet => {}
        Some(old) => {
            return Err(Refused::invalid(
                format!("the VPN's subnet {} cannot change", old.subnet),
                "disable the VPN first, which revokes its clients",
            ));
        }
    }
    let old_port = old.map(|it| it.port);
    let port = spec.port.or(old_port).unwrap_or(VPN_PORT);
    if old_port != Some(port) {
        check_host_port(step.state, ForwardProtocol::Udp, port)?;
    }
    if let Some(endpoint) = spec.endpoint.as_ref().filter(|it| !is_endpoint(it)) {
        return Err(Refused::invalid(
            format!("invalid endpoint `{}`", endpoint.escape_debug()),
            "use HOST:PORT, such as `vpn.example.org:51820`",
        ));
    }
    let host = match &spec.host {
        Some(host) => {
            step.state
                .host_ref(host)
                .ok_or_else(|| Refused::not_found("host", host))?
                .id
        }
        None => old.map_or(step.state.delegate_of(default_host), |it| it.host),
    };
    if let Some(host) = step.state.host(host) {
        host.check_not_witness()?;
    }
    Ok(VpnRecord {
        private_key: record.map_or(&keys.private, |it| &it.private_key).clone(),
        vpn: Vpn {
            subnet,
            host,
            port,
            endpoint: spec.endpoint.clone(),
            public_key: old.map_or(&keys.public, |it| &it.public_key).clone(),
            clients: old.map(|it| it.clients.clone()).unwrap_or_default(),
        },
    })
}

/// The endpoint goes into client configurations, where an extra line could run a command.
fn is_endpoint(text: &str) -> bool {
    let Some((name, port)) = text.rsplit_once(':') else {
        return false;
    };
    let is_name = (1..=253).contains(&name.len())
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-.".contains(&b));
    matches!(port.parse::<u16>(), Ok(1..)) && (is_name || text.parse::<SocketAddr>().is_ok())
}

fn add_client(vpn: &mut Vpn, name: &Name, public_key: &str) -> Result<(), Refused> {
    if vpn.clients.iter().any(|it| it.name == *name) {
        return Err(Refused::exists("VPN client", name));
    }
    if vpn.public_key == public_key || vpn.clients.iter().any(|it| it.public_key == public_key) {
        return Err(Refused::in_use(
            "the public key is already in use",
            "generate a key for each client",
        ));
    }
    let subnet = Subnet::parse(&vpn.subnet)?;
    let mut addresses = (subnet.gateway()..subnet.broadcast()).skip(1);
    let address = addresses
        .find(|address| vpn.clients.iter().all(|it| it.address != *address))
        .ok_or_else(|| {
            Refused::exhausted(format!("{subnet} has no free address"), "remove a client")
        })?;
    vpn.clients.push(VpnClient {
        name: name.clone(),
        public_key: public_key.to_owned(),
        address,
    });
    Ok(())
}
