//! The security settings of NICs and their addresses on overlay networks.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use api::ids::{NetworkId, VmId};
use api::security_groups::{NicSecurity, NicSecuritySpec};
use api::vms::Nic;

use super::{check_count, parse_prefix, routers};
use crate::apply::{Outcome, Step};
use crate::networks::{Subnet, addresses};
use crate::refused::Refused;
use crate::state::{Feature, State};
use crate::vms::{VmRecord, life};

const GROUPS_MAX: usize = 16;
const ADDRESSES_MAX: usize = 32;
/// OVN's port keys have 15 bits, and the router takes one key.
const OVERLAY_NICS_MAX: u32 = 32_766;

impl State {
    /// The address assigned to a NIC on an overlay network.
    pub fn overlay_address(&self, mac: &str) -> Option<Ipv4Addr> {
        let (network, address) = self.sdn.addresses.get(mac)?;
        self.network(*network)?.options.overlay.then_some(*address)
    }
}

/// Resolves a NIC's settings. Without a request an existing NIC keeps its settings, so a client
/// that does not know the field cannot remove the protection by accident.
pub(crate) fn security(
    state: &State,
    vm: VmId,
    mac: &str,
    spec: Option<&NicSecuritySpec>,
) -> Result<NicSecurity, Refused> {
    let Some(spec) = spec else {
        let existing = state
            .vm(vm)
            .and_then(|vm| vm.nics.iter().find(|nic| nic.mac == mac));
        return Ok(match existing {
            Some(nic) => nic.security.clone(),
            None => NicSecurity {
                anti_spoofing: state.has(Feature::AntiSpoofing),
                ..NicSecurity::default()
            },
        });
    };
    check_count("security groups", spec.groups.len(), GROUPS_MAX)?;
    check_count("addresses", spec.addresses.len(), ADDRESSES_MAX)?;
    let mut groups = BTreeSet::new();
    for reference in &spec.groups {
        let group = state.sdn.groups.find(reference);
        groups.insert(
            group
                .ok_or_else(|| Refused::not_found("security group", reference))?
                .id,
        );
    }
    let mut addresses = Vec::new();
    for text in &spec.addresses {
        let address = parse_prefix(text)?.to_string();
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    Ok(NicSecurity {
        anti_spoofing: spec.anti_spoofing,
        groups: groups.into_iter().collect(),
        addresses,
    })
}

pub(crate) fn set_security(
    step: &mut Step<'_>,
    id: VmId,
    mac: &str,
    spec: &NicSecuritySpec,
) -> Result<Outcome, Refused> {
    let mut vm = life::get(step, id)?;
    let Some(nic) = vm
        .nics
        .iter_mut()
        .find(|nic| nic.mac.eq_ignore_ascii_case(mac))
    else {
        return Err(Refused::not_found(
            &format!("NIC of VM `{}` with address", vm.name),
            mac,
        ));
    };
    nic.security = security(step.state, id, mac, Some(spec))?;
    step.put_vm(vm);
    Ok(Outcome::object(id.0))
}

pub(crate) fn overlay_subnet(state: &State, network: NetworkId) -> Option<Subnet> {
    state
        .network(network)
        .filter(|network| network.options.overlay)?
        .subnet()
}

/// Checks that the overlays have enough addresses if `nics` are all the NICs of `vm`.
pub(crate) fn check_capacity<'a>(
    state: &State,
    vm: VmId,
    nics: impl Iterator<Item = &'a Nic> + Clone,
) -> Result<(), Refused> {
    for network in nics.clone().filter_map(|nic| state.network(nic.network)) {
        let Some(subnet) = overlay_subnet(state, network.id) else {
            continue;
        };
        let users = state.usage.networks.get(&network.id).into_iter().flatten();
        let others: u32 = users
            .filter(|(user, _)| **user != vm)
            .map(|(_, count)| count)
            .sum();
        let own = nics.clone().filter(|nic| nic.network == network.id).count() as u32;
        let capacity = subnet.broadcast().to_bits() - subnet.gateway().to_bits() - 1;
        if others + own > capacity.min(OVERLAY_NICS_MAX) {
            return Err(Refused::exhausted(
                format!("overlay network `{}` has no free address", network.name),
                "detach a NIC, or use a network with a larger subnet",
            ));
        }
    }
    Ok(())
}

/// Releases and assigns addresses when a VM is stored or removed.
pub(crate) fn vm_changed(state: &mut State, before: Option<&VmRecord>, after: Option<&VmRecord>) {
    let [old, new] = [before, after].map(|vm| vm.map_or(&[][..], |vm| &vm.nics[..]));
    for nic in old {
        if !new
            .iter()
            .any(|kept| kept.mac == nic.mac && kept.network == nic.network)
        {
            state.sdn.addresses.remove(&nic.mac);
            state.sdn.booted.remove(&nic.mac);
        }
    }
    match after.filter(|_| state.has(Feature::Addresses)) {
        Some(vm) => addresses::vm_changed(state, before, vm),
        None if old != new => crate::legacy::assign_addresses(state, new),
        None => {}
    }
    if old != new {
        routers::unassign_unreachable(&mut state.sdn);
    }
}
