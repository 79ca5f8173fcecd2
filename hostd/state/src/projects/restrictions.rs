//! Keeps callers without cluster-wide rights away from host and physical network resources.
//!
//! VMs are checked by their resulting records, so the rules hold for every command that can create
//! or change a VM.

use std::net::IpAddr;

use api::ErrorCode;
use api::events::Noun;
use api::ids::VmId;
use api::names::Ref;
use api::networks::NetworkKind;
use api::projects::Quota;
use api::vms::{Nic, VmSetting, VmUpdate, is_default};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::backups::BackupChange;
use crate::change::Change;
use crate::command::Command;
use crate::edits::Edit;
use crate::networks::Subnet;
use crate::refused::Refused;
use crate::sdn::{SdnChange, check_unused};
use crate::state::{Feature, State};
use crate::templates::TemplateChange;
use crate::vms::VmRecord;

/// The range from which MAC addresses are generated.
const GENERATED_MAC_PREFIX: &str = "52:4c:51:";

/// What the caller of a command is not allowed to do. The default allows everything.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Restrictions {
    /// The caller lacks the `cluster_operate` action.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_host_resources: bool,
    /// The caller lacks the `cluster_admin` action.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_physical_networks: bool,
    /// The caller's grant covers only this VM, so the command can reference only shared objects
    /// and those that the VM already uses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<VmId>,
}

impl Restrictions {
    pub(super) fn check_command(
        &self,
        state: &State,
        quota: &Quota,
        command: &Command,
    ) -> Result<(), Refused> {
        if self.no_host_resources
            && matches!(command, Command::VmStart { from_reserve, .. } if *from_reserve)
        {
            return Err(forbidden("using the failover reserve", "cluster_operate"));
        }
        // Checked before the lookup, so that a refusal does not reveal which pools exist.
        if self.no_host_resources && names_resource_pool(state, command) {
            return Err(forbidden("choosing a resource pool", "cluster_operate"));
        }
        if !self.no_physical_networks {
            return Ok(());
        }
        let what = match command {
            // Hosts have addresses and routes in every other kind of network.
            Command::NetworkCreate { spec, .. } if !spec.options.overlay => {
                "creating a network other than an overlay"
            }
            Command::Edit { change } if reconfigures_host_network(state, change) => {
                "reconfiguring a network other than an overlay"
            }
            Command::Sdn { change } => match change {
                SdnChange::RouterCreate { id, spec } | SdnChange::RouterUpdate { id, spec }
                    if spec.gateway.is_some()
                        && (state.routers().get(id.0))
                            .is_none_or(|old| old.gateway != spec.gateway) =>
                {
                    "setting a router's external network"
                }
                SdnChange::FloatingIpCreate { .. } if quota.floating_ips.is_none() => {
                    "allocating a floating IP in a project without a floating IP quota"
                }
                _ => return Ok(()),
            },
            _ => return Ok(()),
        };
        Err(forbidden(what, "cluster_admin"))
    }

    pub(super) fn check_vms(
        &self,
        before: &State,
        after: &State,
        changes: &[Change],
    ) -> Result<(), Refused> {
        let changed = changes.iter().filter(|change| change.noun == Noun::Vm);
        let mut vms = changed.filter_map(|change| after.vm(VmId(change.id)));
        vms.try_for_each(|vm| self.check_vm(after, before.vm(vm.id), vm))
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

fn reconfigures_host_network(state: &State, edit: &Edit) -> bool {
    let Edit::Network { id, update } = edit else {
        return false;
    };
    state.network(*id).is_some_and(|old| {
        let changes = update.kind.as_ref().is_some_and(|it| *it != old.kind)
            || update.options.as_ref().is_some_and(|it| *it != old.options);
        changes && !old.options.overlay
    })
}

fn names_resource_pool(state: &State, command: &Command) -> bool {
    match command {
        Command::VmCreate { spec, .. } => spec.resource_pool.is_some(),
        Command::VmUpdate { vm, update, .. } => changes_resource_pool(state, *vm, update),
        Command::Edit { change } => matches!(
            &**change,
            Edit::VmApply(it) if changes_resource_pool(state, it.vm, &it.spec.settings)
        ),
        Command::Template {
            change: TemplateChange::Deploy { spec, .. },
            ..
        } => spec.settings.resource_pool.is_some(),
        Command::Backup { change } => matches!(
            &**change,
            BackupChange::Restore { spec, .. } if spec.settings.resource_pool.is_some()
        ),
        _ => false,
    }
}

fn changes_resource_pool(state: &State, vm: VmId, update: &VmUpdate) -> bool {
    let present = state.vm(vm).and_then(|vm| vm.resource_pool);
    let is_present =
        |pool: &Ref| state.has(Feature::Edits) && present.is_some_and(|it| *pool == Ref::Id(it.0));
    let default = state.project_resource_pool(state.vms.project(vm.0));
    (update.resource_pool.as_ref()).is_some_and(|pool| !is_present(pool))
        || (update.clear.contains(&VmSetting::ResourcePool) && present != default.map(|it| it.id))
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
    let claims = crate::networks::claims::on(state, nic.network, None);
    let mut others = (claims.iter()).filter(|it| it.vm.is_some_and(|other| other.id != vm.id));
    let mut hosts = state.hosts().filter_map(|host| host.peer.as_ref());
    if others.any(|it| it.address == address) || hosts.any(|peer| peer.address.ip() == address) {
        return false;
    }
    let (IpAddr::V4(address), Some(network)) = (address, state.network(nic.network)) else {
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
    !has_leases && network.subnet().is_none_or(fits) && check_unused(state, address, None).is_ok()
}

fn forbidden(what: &str, action: &str) -> Refused {
    Refused::new(
        ErrorCode::Forbidden,
        format!("{what} requires the cluster-wide `{action}` action"),
        "ask an administrator",
    )
}
