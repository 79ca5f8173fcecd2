//! Answers who owns an IP address on a network, whatever gave it to them.

use std::net::{IpAddr, Ipv4Addr};

use api::ids::NetworkId;
use api::projects::ObjectKind;
use api::vms::Nic;
use ipnet::IpNet;

use crate::records::{State, VmRecord};

/// Why a NIC may use an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Basis {
    /// The network's DHCP service offers it.
    Assigned,
    /// A DHCP reservation, whose NIC need not exist.
    Reserved,
    /// The VM's seed has it, or had it when the guest booted.
    Static,
    /// The NIC's security settings list it. NICs share a virtual IP in this way.
    Declared,
}

pub(crate) struct Claim<'a> {
    pub(crate) address: IpAddr,
    pub(crate) basis: Basis,
    pub(crate) mac: &'a str,
    /// Absent for a reservation.
    pub(crate) vm: Option<&'a VmRecord>,
}

impl Claim<'_> {
    /// Whether this claim keeps `nic` from owning `address`.
    pub(crate) fn excludes(&self, nic: &Nic, address: IpAddr) -> bool {
        let is_shared = || declared(&nic.security.addresses).any(|it| it == address);
        self.address == address
            && self.mac != nic.mac
            && !(self.basis == Basis::Declared && is_shared())
    }

    pub(crate) fn describe(&self, state: &State) -> String {
        let owner = self.vm.map(|vm| state.mention(ObjectKind::Vm, vm.id.0));
        let owner = owner.as_deref().unwrap_or("a DHCP reservation");
        format!("{owner} already has the address {}", self.address)
    }
}

/// All claims on a network. `changed` takes the place of that VM's stored record.
pub(crate) fn on<'a>(
    state: &'a State,
    network: NetworkId,
    changed: Option<&'a VmRecord>,
) -> Vec<Claim<'a>> {
    let mut all = Vec::new();
    let mut add = |vm, mac: &'a str, basis, addresses: Vec<IpAddr>| {
        all.extend(addresses.into_iter().map(|address| Claim {
            address,
            basis,
            mac,
            vm,
        }));
    };
    let others = users(state, network).filter(|it| changed.is_none_or(|vm| vm.id != it.id));
    for vm in others.chain(changed) {
        for nic in vm.nics.iter().filter(|nic| nic.network == network) {
            let (owner, mac) = (Some(vm), nic.mac.as_str());
            let assigned = state.assigned_address(mac).map(IpAddr::V4);
            let declared = declared(&nic.security.addresses).collect();
            add(owner, mac, Basis::Static, statics(vm, mac));
            add(owner, mac, Basis::Assigned, Vec::from_iter(assigned));
            add(owner, mac, Basis::Declared, declared);
            if let Some(booted) = state.sdn.booted.get(mac) {
                add(owner, mac, Basis::Static, booted.statics.clone());
            }
        }
    }
    let record = state.network(network);
    for it in record.into_iter().flat_map(|it| &it.services.reservations) {
        add(None, &it.mac, Basis::Reserved, vec![it.address.into()]);
    }
    all
}

/// The VMs with a NIC on a network, in the order of their IDs.
pub(crate) fn users(state: &State, network: NetworkId) -> impl Iterator<Item = &VmRecord> {
    let users = state.usage.networks.get(&network).into_iter().flatten();
    users.filter_map(|(id, _)| state.vm(*id))
}

/// The addresses that the VM's seed gives a NIC.
pub(crate) fn statics(vm: &VmRecord, mac: &str) -> Vec<IpAddr> {
    let all = vm.cloud_init.iter().flat_map(|it| it.addresses());
    let own = all.filter(|(index, _)| vm.nics.get(*index).is_some_and(|nic| nic.mac == mac));
    own.map(|(_, address)| address).collect()
}

/// The single addresses among declared prefixes.
pub(crate) fn declared(prefixes: &[String]) -> impl Iterator<Item = IpAddr> {
    let prefixes = prefixes.iter().filter_map(|it| it.parse::<IpNet>().ok());
    prefixes.filter_map(|it| (it.prefix_len() == it.max_prefix_len()).then_some(it.addr()))
}

pub(crate) fn ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}
