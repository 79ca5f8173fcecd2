//! Keeps the settings that are stored by NIC position with their NICs.
//!
//! The API lists static cloud-init addresses, slot numbers and NICs in the boot order by position.
//! Whoever changes a VM's list of NICs renumbers those settings here. Hosts below level 4 did not,
//! so their records and backups can have more addresses than NICs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::cloud_init::CloudInitInterface;
use api::ids::NetworkId;
use api::vms::{Boot, BootDevice, BootSpec, Nic, NicSpec, VmCreate};
use ipnet::IpNet;

use crate::records::{Feature, State, VmRecord};

/// What identifies a NIC of a VM, a request or a backup.
struct Identity {
    mac: Option<String>,
    network: Option<NetworkId>,
    /// The addresses that the NIC declares for anti-spoofing.
    declared: Vec<String>,
}

impl Identity {
    fn of(nic: &Nic) -> Self {
        Self {
            mac: Some(nic.mac.clone()),
            network: Some(nic.network),
            declared: nic.security.addresses.clone(),
        }
    }

    fn of_spec(state: &State, nic: &NicSpec) -> Self {
        let declared = nic.security.as_ref().map(|it| it.addresses.clone());
        Self {
            mac: nic.mac.as_deref().map(str::to_ascii_lowercase),
            network: state.network_ref(&nic.network).map(|network| network.id),
            declared: declared.unwrap_or_default(),
        }
    }

    /// Whether the NIC declares the address, or is on a network whose subnet contains it.
    fn fits(&self, state: &State, interface: &CloudInitInterface) -> bool {
        let parse = |text: &String| text.parse::<IpNet>().ok();
        let Some(address) = interface.address.as_ref().and_then(parse) else {
            return false;
        };
        let subnet = (self.network).and_then(|id| state.network(id)?.subnet());
        let subnet = subnet.and_then(|it| IpNet::new(IpAddr::V4(it.base), it.prefix).ok());
        let mut ranges = self.declared.iter().filter_map(parse).chain(subnet);
        ranges.any(|range| range.contains(&address.addr()))
    }
}

/// For each new NIC, the position of the old NIC whose settings it gets.
struct Origins(Vec<Option<usize>>);

impl Origins {
    /// A NIC keeps its own settings. A new NIC takes over those of a NIC that it replaces on the
    /// same network.
    fn find(old: &[Identity], new: &[Identity]) -> Self {
        let mut origins = Self(vec![None; new.len()]);
        origins.pair(
            |from, to| old[from].mac.is_some() && old[from].mac == new[to].mac,
            old,
        );
        let same_network = |from: usize, to: usize| {
            old[from].network.is_some() && old[from].network == new[to].network
        };
        origins.pair(|from, to| from == to && same_network(from, to), old);
        origins.pair(same_network, old);
        origins
    }

    /// Gives each new NIC without an origin the first unused old NIC that matches.
    fn pair(&mut self, matches: impl Fn(usize, usize) -> bool, old: &[Identity]) {
        for to in 0..self.0.len() {
            let mut unused = (0..old.len()).filter(|from| !self.0.contains(&Some(*from)));
            self.0[to] = self.0[to].or(unused.find(|from| matches(*from, to)));
        }
    }

    fn renumber_interfaces(&self, interfaces: &mut Vec<CloudInitInterface>) {
        let of = |from: &Option<usize>| interfaces.get((*from)?).cloned();
        *interfaces = self.0.iter().map(|it| of(it).unwrap_or_default()).collect();
        trim(interfaces);
    }

    /// Renumbers the entries `nic0`, `nic1` and so on of `count` old NICs.
    fn renumber_names<T: Copy>(&self, map: &mut BTreeMap<String, T>, count: usize) {
        let old = (0..count).map(|from| map.remove(&format!("nic{from}")));
        let old: Vec<Option<T>> = old.collect();
        for (to, from) in self.0.iter().enumerate() {
            let value = from.and_then(|from| *old.get(from)?);
            map.extend(value.map(|value| (format!("nic{to}"), value)));
        }
    }

    /// A new NIC without an origin keeps the boot entry of a removed NIC at its position.
    fn renumber_boot_order(&self, order: &mut Vec<BootDevice>) {
        order.retain_mut(|device| {
            let BootDevice::Nic(index) = device else {
                return true;
            };
            let from = usize::from(*index);
            match (0..).zip(&self.0).find(|(_, it)| **it == Some(from)) {
                Some((to, _)) => *index = to,
                None => return self.0.get(from) == Some(&None),
            }
            true
        });
    }
}

/// Removes the trailing entries that only say DHCP.
pub(crate) fn trim(interfaces: &mut Vec<CloudInitInterface>) {
    while interfaces
        .pop_if(|last| *last == CloudInitInterface::default())
        .is_some()
    {}
}

/// Drops the entries of removed NICs. Nothing records which those are, so a NIC gets a later entry
/// if that one fits it, and otherwise the entry that it had in the guest's seed.
fn drop_surplus(state: &State, interfaces: &mut Vec<CloudInitInterface>, nics: &[Identity]) {
    for (index, nic) in nics.iter().enumerate() {
        let surplus = interfaces.len().saturating_sub(nics.len());
        let mut candidates = interfaces.iter().skip(index).take(surplus + 1);
        if let Some(skipped) = candidates.position(|it| nic.fits(state, it)) {
            interfaces.drain(index..index + skipped);
        }
    }
    interfaces.truncate(nics.len());
    trim(interfaces);
}

fn identities(nics: &[Nic]) -> Vec<Identity> {
    nics.iter().map(Identity::of).collect()
}

/// Keeps the guest's names for the NICs that remain of the list `old`.
pub(crate) fn keep_names(state: &State, vm: &mut VmRecord, old: &[Nic]) {
    if let Some(seed) = &mut vm.cloud_init
        && state.has(Feature::NicNames)
        && seed.windows.is_none()
    {
        let macs: Vec<_> = old.iter().map(|nic| nic.mac.as_str()).collect();
        seed.nic_names = seed.nic_names.of(&macs).kept_for(&vm.nics);
    }
}

/// Removes the NIC at `index` with its static address and slot number. The instance ID stays, so
/// the guest keeps the configuration of its other NICs.
pub(super) fn remove(state: &State, vm: &mut VmRecord, index: usize) {
    let (old, count) = (vm.nics.clone(), vm.nics.len());
    vm.nics.remove(index);
    keep_names(state, vm, &old);
    let kept = (0..count).filter(|from| *from != index).map(Some);
    Origins(kept.collect()).renumber_names(&mut vm.slot_numbers, count);
    if let Some(cloud_init) = &mut vm.cloud_init
        && state.has(Feature::NicSettings)
        && index < cloud_init.config.interfaces.len()
    {
        cloud_init.config.interfaces.remove(index);
        trim(&mut cloud_init.config.interfaces);
    }
}

/// Renumbers the settings after an update has replaced the list `old`. A boot order from the same
/// update already refers to the new list.
pub(super) fn replaced(state: &State, vm: &mut VmRecord, old: &[Nic], has_new_order: bool) {
    if !state.has(Feature::NicSettings) {
        return;
    }
    keep_names(state, vm, old);
    let origins = Origins::find(&identities(old), &identities(&vm.nics));
    origins.renumber_names(&mut vm.slot_numbers, old.len());
    if let Some(cloud_init) = &mut vm.cloud_init {
        origins.renumber_interfaces(&mut cloud_init.config.interfaces);
    }
    if let (Boot::Firmware { order, .. }, false) = (&mut vm.boot, has_new_order) {
        origins.renumber_boot_order(order);
    }
}

/// Drops the addresses of NICs that were removed below level 4.
pub(super) fn repair(state: &State, vm: &mut VmRecord) {
    if let Some(cloud_init) = &mut vm.cloud_init
        && state.has(Feature::NicSettings)
        && cloud_init.config.interfaces.len() > vm.nics.len()
    {
        let nics = identities(&vm.nics);
        drop_surplus(state, &mut cloud_init.config.interfaces, &nics);
    }
}

/// Renumbers the settings of a template that is to keep only the NICs at these positions.
pub(crate) fn keep_only(config: &mut VmCreate, kept: &[usize]) {
    let origins = Origins(kept.iter().copied().map(Some).collect());
    if let BootSpec::Firmware { order, .. } = &mut config.boot {
        origins.renumber_boot_order(order);
    }
    origins.renumber_names(&mut config.pci_slots, config.nics.len());
    origins.renumber_names(&mut config.slot_numbers, config.nics.len());
}

/// Repairs the settings in a backup, and renumbers them if the restore has its own list of NICs.
pub(crate) fn restored(state: &State, config: &mut VmCreate, replacement: Option<&[NicSpec]>) {
    if !state.has(Feature::NicSettings) {
        return;
    }
    let identities = |nics: &[NicSpec]| -> Vec<Identity> {
        nics.iter().map(|it| Identity::of_spec(state, it)).collect()
    };
    let old = identities(&config.nics);
    if let Some(cloud_init) = &mut config.cloud_init {
        drop_surplus(state, &mut cloud_init.interfaces, &old);
    }
    let Some(new) = replacement.map(identities) else {
        return;
    };
    let mut origins = Origins::find(&old, &new);
    // Another cluster has other names for the same networks.
    origins.pair(|from, to| from == to && old.len() == new.len(), &old);
    if let Some(cloud_init) = &mut config.cloud_init {
        origins.renumber_interfaces(&mut cloud_init.interfaces);
    }
    if let BootSpec::Firmware { order, .. } = &mut config.boot {
        origins.renumber_boot_order(order);
    }
    origins.renumber_names(&mut config.pci_slots, old.len());
    origins.renumber_names(&mut config.slot_numbers, old.len());
}
