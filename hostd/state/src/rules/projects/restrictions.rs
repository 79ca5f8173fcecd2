//! Keeps callers without cluster-wide rights away from host and physical network resources.
//!
//! VMs are checked by their resulting records, so the rules hold for every command that can create
//! or change a VM.

use std::net::IpAddr;

use api::ErrorCode;
use api::access::Action;
use api::events::Event;
use api::events::Noun;
use api::ids::VmId;
use api::networks::NetworkKind;
use api::vms::{Nic, Setting, VM_SETTINGS, is_default};
use ipnet::IpNet;

use crate::records::access::Restrictions;
use crate::records::{Refused, State, VmRecord};
use crate::rules::networks::{self, Subnet, check_address_unused};

/// The range from which MAC addresses are generated.
const GENERATED_MAC_PREFIX: &str = "52:4c:51:";

impl Restrictions {
    pub(crate) fn check_vms(
        &self,
        before: &State,
        after: &State,
        changes: &[Event],
    ) -> Result<(), Refused> {
        let changed = changes.iter().filter(|change| change.noun == Noun::Vm);
        let mut vms = changed.filter_map(|change| after.vm(VmId(change.id)));
        let old = |id| before.former_vm(id).or(before.vm(id));
        vms.try_for_each(|vm| self.check_vm(after, old(vm.id), vm))
    }

    /// Commands whose change to a VM takes effect later call this with the planned record.
    pub(crate) fn check_vm(
        &self,
        state: &State,
        old: Option<&VmRecord>,
        vm: &VmRecord,
    ) -> Result<(), Refused> {
        let privilege = self
            .no_host_resources
            .then(|| new_privilege(state, old, vm));
        match privilege.flatten() {
            Some(what) => Err(forbidden(what, "cluster_operate")),
            None => Ok(()),
        }
    }
}

/// Describes a privileged setting that `vm` has and `old` did not have.
fn new_privilege(state: &State, old: Option<&VmRecord>, vm: &VmRecord) -> Option<&'static str> {
    let had_device = |address| old.is_some_and(|old| old.passthrough.contains(address));
    if !vm.passthrough.iter().all(had_device) {
        return Some("PCI passthrough");
    }
    if !vm.backing.is_none() && old.is_none_or(|old| old.backing != vm.backing) {
        return Some("pinning CPUs or using huge pages");
    }
    macro_rules! check {
        ($name:ident) => {
            let setting = Setting::of(VM_SETTINGS, stringify!($name));
            let is_new = !is_default(&vm.$name) && old.is_none_or(|old| old.$name != vm.$name);
            if is_new && setting.requires == Action::ClusterOperate {
                return Some(setting.label);
            }
        };
    }
    api::vm_table!(added check);
    let project = state.vms.project(vm.id.0);
    let nics = vm.nics.iter().enumerate();
    let mut foreign = nics.filter(|(_, nic)| state.networks.project(nic.network.0) != project);
    foreign.find_map(|(index, nic)| {
        let mut old_nics = old.into_iter().flat_map(|old| &old.nics);
        let old = old_nics.find(|old| old.mac == nic.mac && old.network == nic.network);
        new_nic_privilege(state, old, (index, nic), vm)
    })
}

/// A NIC on another project's network must not be able to impersonate its neighbors.
fn new_nic_privilege(
    state: &State,
    old: Option<&Nic>,
    (index, nic): (usize, &Nic),
    vm: &VmRecord,
) -> Option<&'static str> {
    if old.is_none() && !nic.mac.starts_with(GENERATED_MAC_PREFIX) {
        return Some("choosing a MAC address on a shared network");
    }
    if !nic.security.anti_spoofing && old.is_none_or(|old| old.security.anti_spoofing) {
        return Some("disabling anti-spoofing on a shared network");
    }
    // The host accepts a declared address before it drops the addresses of others.
    let is_known = |address: &String| {
        let mut statics = vm.cloud_init.iter().flat_map(|it| it.addresses());
        old.is_some_and(|old| old.security.addresses.contains(address))
            || statics.any(|(at, ip)| {
                at == index
                    && IpNet::from(ip).to_string() == *address
                    && is_free(state, vm, nic, ip)
            })
    };
    let all_known = nic.security.addresses.iter().all(is_known);
    (!all_known).then_some("allowing additional addresses on a shared network")
}

/// Whether an address fits the NIC's network, and nothing else is known to use it there.
fn is_free(state: &State, vm: &VmRecord, nic: &Nic, address: IpAddr) -> bool {
    let claims = networks::claims::on(state, nic.network, None);
    let mut others = (claims.iter()).filter(|it| it.vm.is_some_and(|other| other.id != vm.id));
    let mut hosts = state.hosts().filter_map(|host| host.peer.as_ref());
    if others.any(|it| it.address == address) || hosts.any(|peer| peer.address.ip() == address) {
        return false;
    }
    let network = state.network(nic.network);
    if network.is_some_and(|it| state.is_management_network(it))
        && state.servers().addresses.contains(&address)
    {
        return false;
    }
    let (IpAddr::V4(address), Some(network)) = (address, network) else {
        return true;
    };
    let mut reservations = network.services.reservations.iter();
    if let Some(reservation) = reservations.find(|it| it.address == address) {
        return reservation.mac == nic.mac;
    }
    // A guest can hold a lease that the state does not record, or no longer records.
    let has_leases =
        network.is_host_local() && matches!(network.kind, NetworkKind::Isolated { dhcp: true, .. });
    let fits = |subnet: Subnet| subnet.contains(address) && address != subnet.gateway();
    !has_leases
        && network.subnet().is_none_or(fits)
        && check_address_unused(state, address, None).is_ok()
}

pub(crate) fn forbidden(what: &str, action: &str) -> Refused {
    Refused::new(
        ErrorCode::Forbidden,
        format!("{what} requires the cluster-wide `{action}` action"),
        "ask an administrator",
    )
}
