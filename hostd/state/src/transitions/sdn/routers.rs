//! Routers between overlay networks, their external gateways, and floating IPs.

use std::net::Ipv4Addr;

use api::ids::{NetworkId, RouterId};
use api::names::Ref;
use api::networks::{NetworkKind, NetworkPhase};
use api::projects::ObjectKind;
use api::routers::{FloatingIp, FloatingIpCreate, Router, RouterGateway, RouterSpec};
use ipnet::Ipv4Net;

use crate::records::networks::{RouterRecord, Tables};
use crate::records::{NetworkRecord, Outcome, Refused, State};
use crate::rules::networks::{Subnet, check_address_unused, check_count, check_no_vm_has};
use crate::transitions::Step;

const NETWORKS_MAX: usize = 256;
const DNS_SERVERS_MAX: usize = 4;

impl State {
    /// A router as the API shows it.
    pub fn router_view(&self, router: &RouterRecord) -> Router {
        Router {
            id: router.id,
            name: router.name.clone(),
            project: self.sdn.routers.project(router.id.0),
            networks: router.networks.iter().copied().collect(),
            gateway: router.gateway.clone(),
            gateway_hosts: self.gateway_hosts(router),
            dns_servers: router.dns_servers.clone(),
            revision: router.revision,
        }
    }
}

fn get(state: &State, id: RouterId) -> Result<&RouterRecord, Refused> {
    state
        .sdn
        .routers
        .get(id.0)
        .ok_or_else(|| Refused::not_found("router", id))
}

pub(super) fn create(
    step: &mut Step<'_>,
    id: RouterId,
    spec: &RouterSpec,
) -> Result<Outcome, Refused> {
    Step::fresh(&step.state.sdn.routers, "router", id.0, &spec.name)?;
    put(step, id, spec)
}

pub(super) fn update(
    step: &mut Step<'_>,
    id: RouterId,
    spec: &RouterSpec,
) -> Result<Outcome, Refused> {
    let old = get(step.state, id)?;
    Refused::if_changed("router", &old.name, spec.revision, old.revision)?;
    if step
        .state
        .routers()
        .named(&spec.name)
        .is_some_and(|other| other.id != id)
    {
        return Err(Refused::exists("router", &spec.name));
    }
    put(step, id, spec)
}

fn put(step: &mut Step<'_>, id: RouterId, spec: &RouterSpec) -> Result<Outcome, Refused> {
    let state = &*step.state;
    check_count("networks", spec.networks.len(), NETWORKS_MAX)?;
    check_count("DNS servers", spec.dns_servers.len(), DNS_SERVERS_MAX)?;
    let networks = spec
        .networks
        .iter()
        .map(|network| resolve_overlay(state, id, network));
    let router = RouterRecord {
        id,
        name: spec.name.clone(),
        networks: networks.collect::<Result<_, _>>()?,
        gateway: spec
            .gateway
            .as_ref()
            .map(|gateway| resolve_gateway(state, id, gateway))
            .transpose()?,
        dns_servers: spec.dns_servers.clone(),
        revision: step.revision,
    };
    for floating in state
        .floating_ips()
        .values()
        .filter(|floating| floating.router == id)
    {
        check_floating(state, &router, floating).map_err(|_| needed_by(&router, floating))?;
    }
    step.state.sdn.routers.put(router);
    Ok(Outcome::object(id.0))
}

fn needed_by(router: &RouterRecord, floating: &FloatingIp) -> Refused {
    Refused::in_use(
        format!(
            "floating IP {} depends on router `{}` and its current networks",
            floating.address, router.name
        ),
        "delete the floating IP first",
    )
}

fn usable<'a>(
    found: Option<&'a NetworkRecord>,
    reference: &Ref,
) -> Result<&'a NetworkRecord, Refused> {
    let found = found.filter(|network| network.phase != NetworkPhase::Deleting);
    found.ok_or_else(|| Refused::not_found("network", reference))
}

fn resolve_overlay(state: &State, router: RouterId, reference: &Ref) -> Result<NetworkId, Refused> {
    let network = usable(state.network_ref(reference), reference)?;
    if state.networks.project(network.id.0) != state.routers().project(router.0) {
        return Err(Refused::invalid(
            format!("network `{}` belongs to another project", network.name),
            "a router connects the networks of its own project",
        ));
    }
    if !network.options.overlay {
        return Err(Refused::invalid(
            format!("network `{}` is not an overlay", network.name),
            "routers connect overlay networks only",
        ));
    }
    match state
        .routers()
        .iter()
        .find(|other| other.id != router && other.networks.contains(&network.id))
    {
        None => Ok(network.id),
        Some(other) => Err(Refused::in_use(
            format!(
                "network `{}` is connected to router `{}`",
                network.name, other.name
            ),
            "disconnect the network from that router first",
        )),
    }
}

fn resolve_gateway(
    state: &State,
    router: RouterId,
    spec: &RouterGateway,
) -> Result<RouterGateway, Refused> {
    // Only cluster administrators choose the external network, so it need not be shared.
    let network = usable(state.networks.find_anywhere(&spec.network), &spec.network)?;
    if !matches!(network.kind, NetworkKind::Uplink { .. }) {
        return Err(Refused::invalid(
            format!("network `{}` has no uplink", network.name),
            "choose an uplink or VLAN network as the external network",
        ));
    }
    let address: Ipv4Net = spec.address.parse().map_err(|_| {
        Refused::invalid(
            format!("invalid external address `{}`", spec.address.escape_debug()),
            "use an IPv4 address with a prefix length, such as `192.0.2.50/24`",
        )
    })?;
    check_usable(address, address.addr())?;
    check_usable(address, spec.next_hop)?;
    if spec.next_hop == address.addr() {
        return Err(Refused::invalid(
            "the next hop is the router's own address",
            "use the physical network's default gateway",
        ));
    }
    if let Some(other) = state.networks().find(|other| {
        other
            .subnet()
            .is_some_and(|subnet| overlaps(address, subnet))
    }) {
        return Err(Refused::in_use(
            format!("`{address}` overlaps network `{}`", other.name),
            "choose another external subnet",
        ));
    }
    check_address_unused(state, address.addr(), Some(router))?;
    // A conflict that exists already must not prevent another change of the router.
    let old = state
        .routers()
        .get(router.0)
        .and_then(|it| it.external_address());
    if old.is_none_or(|it| it.addr() != address.addr()) {
        check_no_vm_has(state, network.id, address.addr())?;
    }
    Ok(RouterGateway {
        network: Ref::Id(network.id.0),
        address: address.to_string(),
        next_hop: spec.next_hop,
    })
}

fn overlaps(external: Ipv4Net, subnet: Subnet) -> bool {
    external.contains(&subnet.base) || subnet.contains(external.network())
}

fn check_usable(subnet: Ipv4Net, address: Ipv4Addr) -> Result<(), Refused> {
    let unicast = (1..224).contains(&address.octets()[0]) && !address.is_loopback();
    if unicast && subnet.network() < address && address < subnet.broadcast() {
        return Ok(());
    }
    Err(Refused::invalid(
        format!("{address} is not a host address in {}", subnet.trunc()),
        "choose an address in the router's external subnet",
    ))
}

pub(super) fn delete(step: &mut Step<'_>, id: RouterId) -> Result<Outcome, Refused> {
    let router = get(step.state, id)?;
    if let Some(floating) = step
        .state
        .floating_ips()
        .values()
        .find(|floating| floating.router == id)
    {
        return Err(needed_by(router, floating));
    }
    step.state.sdn.routers.remove(id.0);
    Ok(Outcome::object(id.0))
}

/// Refuses the deletion of a network that a router is connected to.
pub(crate) fn check_network_unused(state: &State, network: &NetworkRecord) -> Result<(), Refused> {
    let external = |gateway: &RouterGateway| gateway.network == Ref::Id(network.id.0);
    let uses = |router: &&RouterRecord| {
        router.networks.contains(&network.id) || router.gateway.as_ref().is_some_and(external)
    };
    state.routers().iter().find(uses).map_or(Ok(()), |router| {
        Err(Refused::in_use(
            format!(
                "network `{}` is used by {}",
                network.name,
                state.mention(ObjectKind::Router, router.id.0)
            ),
            "disconnect the network or delete the router first",
        ))
    })
}

/// Refuses a new subnet that overlaps a router's external subnet.
pub(crate) fn check_subnet_free(state: &State, subnet: Subnet) -> Result<(), Refused> {
    let conflicts = |router: &&RouterRecord| {
        router
            .external_address()
            .is_some_and(|external| overlaps(external, subnet))
    };
    state
        .routers()
        .iter()
        .find(conflicts)
        .map_or(Ok(()), |router| {
            Err(Refused::in_use(
                format!(
                    "the subnet overlaps the external subnet of {}",
                    state.mention(ObjectKind::Router, router.id.0)
                ),
                "choose another subnet",
            ))
        })
}

pub(super) fn create_floating(
    state: &mut State,
    spec: &FloatingIpCreate,
) -> Result<Outcome, Refused> {
    let router = state
        .routers()
        .find(&spec.router)
        .ok_or_else(|| Refused::not_found("router", &spec.router))?;
    check_address_unused(state, spec.address, None)?;
    if let Some(Ref::Id(network)) = router.gateway.as_ref().map(|it| &it.network) {
        check_no_vm_has(state, api::ids::NetworkId(*network), spec.address)?;
    }
    put_floating(state, router.id, spec.address, spec.mac.as_deref())
}

pub(crate) fn assign_floating(
    state: &mut State,
    address: Ipv4Addr,
    mac: Option<&str>,
) -> Result<Outcome, Refused> {
    let router = state
        .floating_ips()
        .get(&address)
        .ok_or_else(|| Refused::not_found("floating IP", address))?
        .router;
    put_floating(state, router, address, mac)
}

pub(super) fn delete_floating(state: &mut State, address: Ipv4Addr) -> Result<Outcome, Refused> {
    let removed = state.sdn.floating_ips.remove(&address);
    removed
        .map(|_| Outcome::default())
        .ok_or_else(|| Refused::not_found("floating IP", address))
}

fn put_floating(
    state: &mut State,
    router: RouterId,
    address: Ipv4Addr,
    mac: Option<&str>,
) -> Result<Outcome, Refused> {
    let mac = mac.map(str::to_ascii_lowercase);
    let owner = |mac| {
        state
            .usage
            .macs
            .get(mac)
            .copied()
            .filter(|vm| state.vms.project(vm.0) == state.routers().project(router.0))
            .ok_or_else(|| Refused::not_found("NIC", mac))
    };
    let vm = mac.as_ref().map(owner).transpose()?;
    let floating = FloatingIp {
        revision: state.settings_revision(),
        address,
        router,
        vm,
        mac,
    };
    check_floating(state, get(state, router)?, &floating)?;
    state.sdn.floating_ips.insert(address, floating);
    Ok(Outcome::default())
}

fn check_floating(
    state: &State,
    router: &RouterRecord,
    floating: &FloatingIp,
) -> Result<(), Refused> {
    let external = router.external_address().ok_or_else(|| {
        Refused::invalid(
            format!("router `{}` has no external network", router.name),
            "connect the router to an uplink network first",
        )
    })?;
    check_usable(external, floating.address)?;
    let Some(mac) = &floating.mac else {
        return Ok(());
    };
    if !state
        .sdn
        .addresses
        .get(mac)
        .is_some_and(|(network, _)| router.networks.contains(network))
    {
        return Err(Refused::invalid(
            format!("NIC {mac} is not on a network of router `{}`", router.name),
            "connect the NIC's overlay network to the router",
        ));
    }
    let other = state
        .floating_ips()
        .values()
        .find(|other| other.mac == floating.mac && other.address != floating.address);
    other.map_or(Ok(()), |other| {
        Err(Refused::in_use(
            format!("NIC {mac} already has floating IP {}", other.address),
            "unassign that address first",
        ))
    })
}

/// Unassigns the floating IPs whose NIC was removed or has left the router's networks.
pub(super) fn unassign_unreachable(tables: &mut Tables) {
    for floating in tables.floating_ips.values_mut() {
        let port = floating
            .mac
            .as_ref()
            .and_then(|mac| tables.addresses.get(mac));
        let router = tables.routers.get(floating.router.0);
        if !port
            .zip(router)
            .is_some_and(|((network, _), router)| router.networks.contains(network))
        {
            (floating.vm, floating.mac) = (None, None);
        }
    }
}
