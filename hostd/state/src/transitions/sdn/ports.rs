//! The security settings of NICs and their addresses on overlay networks.

use std::net::Ipv4Addr;

use api::ids::VmId;
use api::security_groups::NicSecuritySpec;

use super::routers;
use crate::records::{Feature, Outcome, Refused, State, VmRecord};
use crate::rules::conflicts::Operation;
use crate::rules::legacy;
use crate::rules::networks::security;
use crate::transitions::Step;
use crate::transitions::networks::addresses;
use crate::transitions::vms::life;

impl State {
    /// The address assigned to a NIC on an overlay network.
    pub fn overlay_address(&self, mac: &str) -> Option<Ipv4Addr> {
        let (network, address) = self.sdn.addresses.get(mac)?;
        self.network(*network)?.options.overlay.then_some(*address)
    }
}

pub(crate) fn set_security(
    step: &mut Step<'_>,
    id: VmId,
    mac: &str,
    spec: &NicSecuritySpec,
) -> Result<Outcome, Refused> {
    let mut vm = life::get(step, id)?;
    step.state.permits(Operation::ChangeLive, &vm)?;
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
    let wanted = security(step.state, id, mac, Some(spec))?;
    // An exemption ends when anti-spoofing is confirmed, not with a change of groups or addresses.
    if wanted == nic.security || wanted.anti_spoofing != nic.security.anti_spoofing {
        step.state.sdn.unguarded.remove(&nic.mac);
    }
    nic.security = wanted;
    step.put_vm(vm);
    Ok(Outcome::object(id.0))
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
            state.sdn.unguarded.remove(&nic.mac);
        }
    }
    match after.filter(|_| state.has(Feature::Addresses)) {
        Some(vm) => addresses::vm_changed(state, before, vm),
        None if old != new => legacy::assign_addresses(state, new),
        None => {}
    }
    if old != new {
        routers::unassign_unreachable(&mut state.sdn);
    }
}
