//! Separates a deleted VM from the objects that stay, and connects a restored VM or template again.
//!
//! Whatever has changed in between is resolved on the safe side, and described in a note.

use std::collections::BTreeMap;

use api::ids::{NetworkId, SecurityGroupId, VmId};
use api::names::{Name, Ref};
use api::networks::NetworkPhase;
use api::vms::{Nic, VmPhase};
use uuid::Uuid;

use crate::records::templates::TemplateRecord;
use crate::records::trash::Links;
use crate::records::vms::changes::PlugDevice;
use crate::records::{Gather, Refused, State, VmRecord};
use crate::rules::networks::{self, claims};
use crate::rules::projects::ownership::used_by;
use crate::rules::vms::{files_location, pci_slots};
use crate::rules::{passthrough, resource_pools};
use crate::transitions::Step;
use crate::transitions::networks::addresses;
use crate::transitions::sdn::assign_floating;
use crate::transitions::vms::plug::take_away;
use crate::transitions::vms::{life, nic_settings, order};

/// Moves the links of a VM that has just got its entry into that entry.
pub(super) fn cut(step: &mut Step<'_>, mut vm: VmRecord) {
    let (state, id) = (&*step.state, vm.id);
    let read_only = Vec::from_iter(
        vm.disks
            .iter()
            .filter(|it| it.read_only)
            .map(|it| it.volume),
    );
    // An attached disk of a backup is temporary, and does not return.
    for volume in (read_only.iter()).filter(|it| state.backups.attachments.contains_key(it)) {
        take_away(state, &mut vm, &PlugDevice::Disk(*volume));
    }
    let macs = Vec::from_iter(vm.nics.iter().map(|it| it.mac.clone()));
    let followers = state.vms().filter(|it| it.start_after.contains(&id));
    let floating = state.floating_ips().values().filter(|it| it.vm == Some(id));
    let unguarded = macs.iter().filter(|it| state.sdn.unguarded.contains(*it));
    let links = Links {
        former: VmRecord {
            snapshots: Default::default(),
            ..vm.clone()
        },
        followers: followers.map(|it| it.id).collect(),
        addresses: (macs.iter())
            .filter_map(|it| Some((it.clone(), state.assigned_address(it)?)))
            .gather(),
        floating_ips: (floating.filter_map(|it| Some((it.mac.clone()?, it.address)))).gather(),
        unguarded: unguarded.cloned().collect(),
    };
    let disks = read_only.into_iter().map(PlugDevice::Disk);
    for device in disks.chain(macs.into_iter().map(PlugDevice::Nic)) {
        take_away(state, &mut vm, &device);
    }
    (vm.folders, vm.passthrough, vm.start_after) = Default::default();
    (vm.affinity, vm.resource_pool, vm.autostart) = Default::default();
    (vm.pending_values, vm.pending) = Default::default();
    vm.phase = VmPhase::Stopped;
    if !vm.may_run_elsewhere() {
        vm.condition = None;
    }
    super::remember_names(step.state, id.0, used_by(&links.former).map(|it| it.id));
    if let Some(entry) = step.state.trash.entries.get_mut(&id.0) {
        entry.links = Some(Box::new(links));
    }
    step.put_vm(vm);
    order::vm_left(step, id);
}

/// One restore: the choices of its request, and what differs from the time of the deletion.
pub(crate) struct Resolver<'a> {
    pub(crate) network: Option<NetworkId>,
    pub(crate) drop_nics: bool,
    /// Fresh MAC addresses.
    pub(crate) macs: &'a [String],
    /// See [`crate::records::trash::Entry::names`].
    pub(crate) names: &'a BTreeMap<Uuid, Name>,
    /// They contain no fresh value, because the daemon computes them in a dry run.
    pub(crate) notes: Vec<String>,
}

impl Resolver<'_> {
    pub(crate) fn vm(&mut self, step: &mut Step<'_>, links: &Links) -> Result<(), Refused> {
        let (former, id) = (links.former.clone(), links.former.id);
        let (state, stored) = (&*step.state, life::get(step, id)?);
        let mut vm = VmRecord {
            boot: former.boot,
            disks: former.disks,
            nics: former.nics,
            folders: former.folders,
            passthrough: former.passthrough,
            pci_slots: former.pci_slots,
            slot_numbers: former.slot_numbers,
            cloud_init: former.cloud_init,
            affinity: former.affinity,
            autostart: former.autostart,
            pending_values: former.pending_values,
            pending: former.pending,
            ..stored.clone()
        };
        // A deleted user's changes are discarded.
        (vm.pending_values).retain(|it| it.author.user.is_none_or(|it| state.user(it).is_some()));
        self.volumes(state, &stored, &mut vm);
        let is_same_host = vm.host == former.host || vm.passthrough.is_empty();
        if !is_same_host || passthrough::check(state, id, vm.host, &vm.passthrough).is_err() {
            vm.passthrough.clear();
            self.note("the PCI devices are taken or gone, and were detached");
        }
        let macs = self.nics(state, &mut vm)?;
        if (state.live_vms()).any(|it| it.id != id && it.uuid() == vm.uuid()) {
            let uuid = vm.uuid();
            self.note(format!(
                "SMBIOS UUID {uuid} is taken, so the VM has a new one"
            ));
            vm.uuid = Some(step.derived_task(id).0);
        }
        let pool = former.resource_pool.map(|it| Ref::Id(it.0));
        if resource_pools::assign(state, &mut vm, pool.as_ref()).is_err() {
            resource_pools::assign(state, &mut vm, None)?;
            self.note("the VM's resource pool is no longer available");
        }
        pci_slots::maintain(state, &mut vm);
        files_location::keep(state, &mut vm, step.at);
        let home = state.home_pool(&vm);
        let location = std::mem::replace(&mut vm.files_location, former.files_location);
        if state.home_pool(&vm) != home {
            vm.files_location = location;
        }
        step.put_relocated_vm(vm);
        self.addresses(step.state, links, &macs);
        let before = former.start_after.iter().map(|it| (id, *it));
        for (follower, leader) in before.chain(links.followers.iter().map(|it| (*it, id))) {
            if !order_after(step, follower, leader) {
                self.note(match follower == id {
                    true => format!("the VM does not start after VM {}", self.name(leader.0)),
                    false => "another VM no longer starts after this one".to_owned(),
                });
            }
        }
        Ok(())
    }

    fn volumes(&mut self, state: &State, stored: &VmRecord, vm: &mut VmRecord) {
        let disks = vm.disks.iter().map(|it| (it.volume, !it.read_only));
        let all = disks.chain(vm.folders.iter().map(|it| (it.volume, false)));
        for (id, writes) in Vec::from_iter(all) {
            if let Err(why) = state.can_return(stored, id, writes) {
                take_away(state, vm, &PlugDevice::Disk(id));
                vm.folders.retain(|it| it.volume != id);
                self.note(format!(
                    "volume {} {why}, and was detached",
                    self.name(id.0)
                ));
            }
        }
    }

    /// Returns the former and the present MAC address of each NIC that stays.
    fn nics(&mut self, state: &State, vm: &mut VmRecord) -> Result<Vec<[String; 2]>, Refused> {
        let fresh = self.macs;
        let mut fresh = fresh
            .iter()
            .filter(|it| !state.usage.macs.contains_key(*it));
        let mut macs = Vec::new();
        for (index, old) in vm.nics.clone().into_iter().enumerate() {
            let Some(network) = self.network(state, index, old.network.0)? else {
                take_away(state, vm, &PlugDevice::Nic(old.mac));
                continue;
            };
            let mut nic = Nic {
                network,
                ..old.clone()
            };
            let groups = old.security.groups.iter().map(|it| it.0);
            let (groups, is_whole) = self.groups(state, index, groups);
            nic.security.groups = groups;
            if state.usage.macs.contains_key(&old.mac) {
                let taken = format!("MAC address {} is taken", old.mac);
                let none = || Refused::in_use(taken.clone(), "repeat the request");
                nic.mac.clone_from(fresh.next().ok_or_else(none)?);
                self.note(format!("{taken}, so NIC {index} has a new one"));
            }
            let taken = taken_address(state, vm, &old.mac, &nic);
            if let Some(why) = &taken {
                self.note(format!("{why}, so NIC {index} is disconnected"));
            }
            nic.disconnected |= !is_whole || taken.is_some();
            macs.push([old.mac.clone(), nic.mac.clone()]);
            replace_nic(state, vm, &old.mac, nic);
        }
        networks::check_capacity(state, vm.id, vm.nics.iter())?;
        Ok(macs)
    }

    fn addresses(&mut self, state: &mut State, links: &Links, macs: &[[String; 2]]) {
        let recorded = |[old, new]: &[String; 2]| Some((new.clone(), *links.addresses.get(old)?));
        let recorded: addresses::Assignments = macs.iter().filter_map(recorded).gather();
        addresses::restore_new(state, links.former.id, &recorded);
        for (mac, address) in recorded {
            if state.assigned_address(&mac) != Some(address) {
                self.note(format!("the VM no longer has the address {address}"));
            }
        }
        for (old, address) in &links.floating_ips {
            let is_free = (state.floating_ips().get(address)).is_some_and(|it| it.mac.is_none());
            let mac = macs.iter().find(|it| is_free && it[0] == *old);
            if mac.is_none_or(|it| assign_floating(state, *address, Some(&it[1])).is_err()) {
                self.note(format!("floating IP {address} is taken or gone"));
            }
        }
        let same = macs.iter().filter(|it| it[0] == it[1]).map(|it| &it[0]);
        let unguarded = same.filter(|it| links.unguarded.contains(it));
        state.sdn.unguarded.extend(unguarded.cloned());
    }

    pub(crate) fn template(
        &mut self,
        state: &State,
        template: &mut TemplateRecord,
    ) -> Result<(), Refused> {
        let id = |reference: &Ref| match reference {
            Ref::Id(id) => *id,
            Ref::Name(_) => Uuid::nil(),
        };
        let (mut kept, mut nics) = (Vec::new(), Vec::new());
        for (index, old) in template.config.nics.iter().enumerate() {
            let Some(network) = self.network(state, index, id(&old.network))? else {
                continue;
            };
            let mut nic = old.clone();
            nic.network = Ref::Id(network.0);
            if let Some(security) = &mut nic.security {
                let (groups, is_whole) = self.groups(state, index, security.groups.iter().map(id));
                security.groups = groups.iter().map(|it| Ref::Id(it.0)).collect();
                nic.disconnected = (!is_whole).then_some(true).or(nic.disconnected);
            }
            kept.push(index);
            nics.push(nic);
        }
        nic_settings::keep_only(&mut template.config, &kept);
        template.config.nics = nics;
        Ok(())
    }

    /// The network of a NIC, or `None` if the NIC is to be removed.
    fn network(
        &mut self,
        state: &State,
        nic: usize,
        id: Uuid,
    ) -> Result<Option<NetworkId>, Refused> {
        let usable = |reference: Ref| {
            (state.network_ref(&reference)).filter(|it| it.phase != NetworkPhase::Deleting)
        };
        if let Some(own) = usable(Ref::Id(id)) {
            return Ok(Some(own.id));
        }
        let gone = format!("network {} of NIC {nic} is gone", self.name(id));
        let namesake = (self.names.get(&id)).and_then(|it| usable(Ref::Name(it.clone())));
        let network = namesake.or_else(|| usable(Ref::Id(self.network?.0)));
        match network {
            Some(new) => self.note(format!("{gone}, so the NIC is on network `{}`", new.name)),
            None if self.drop_nics => self.note(format!("{gone}, so the NIC was removed")),
            None => {
                let hint = "choose another with `--network`, or remove the NIC with `--drop-nics`";
                return Err(Refused::not_ready(gone, hint));
            }
        }
        Ok(network.map(|it| it.id))
    }

    /// The groups or their successors, and whether each has one.
    fn groups(
        &mut self,
        state: &State,
        nic: usize,
        ids: impl Iterator<Item = Uuid>,
    ) -> (Vec<SecurityGroupId>, bool) {
        let (mut groups, mut is_whole) = (Vec::new(), true);
        for id in ids {
            let own = state.sdn.groups.find(&Ref::Id(id));
            let name = self.names.get(&id).map(|it| Ref::Name(it.clone()));
            let group = own.or_else(|| state.sdn.groups.find(&name?));
            if own.is_none() {
                let result = group.map_or("is disconnected", |_| "has the new group of that name");
                let name = self.name(id);
                self.note(format!(
                    "security group {name} is gone, so NIC {nic} {result}"
                ));
            }
            is_whole &= group.is_some();
            let new = group.map(|it| it.id).filter(|it| !groups.contains(it));
            groups.extend(new);
        }
        (groups, is_whole)
    }

    fn name(&self, id: Uuid) -> String {
        (self.names.get(&id)).map_or_else(|| id.to_string(), |it| format!("`{it}`"))
    }

    pub(crate) fn note(&mut self, text: impl Into<String>) {
        self.notes.push(text.into());
    }
}

/// A NIC with a new MAC address keeps its PCI slot and its name in the guest.
fn replace_nic(state: &State, vm: &mut VmRecord, mac: &str, nic: Nic) {
    let (slots, old, is_new) = (vm.named_pci_slots(), vm.nics.clone(), nic.mac != mac);
    if let Some(own) = vm.nics.iter_mut().find(|it| it.mac == mac) {
        *own = nic;
    }
    if is_new {
        nic_settings::keep_names(state, vm, &old);
        pci_slots::adopt(state, vm, &slots);
    }
}

/// Describes a static address of the NIC that had `mac`, if that address has another owner now.
fn taken_address(state: &State, vm: &VmRecord, mac: &str, nic: &Nic) -> Option<String> {
    let claims = claims::on(state, nic.network, None);
    claims::statics(vm, mac).into_iter().find_map(|address| {
        let owner = claims.iter().find(|it| it.excludes(nic, address));
        let is_floating =
            claims::ipv4(address).is_some_and(|it| state.floating_ips().contains_key(&it));
        let floating = is_floating.then(|| format!("{address} is a floating IP"));
        owner.map(|it| it.describe(state)).or(floating)
    })
}

/// Makes one VM start after another. A VM in the trash gets the link at its own restore.
fn order_after(step: &mut Step<'_>, follower: VmId, leader: VmId) -> bool {
    fn links(state: &mut State, vm: VmId) -> Option<&mut Links> {
        state.trash.entries.get_mut(&vm.0)?.links.as_deref_mut()
    }
    if let Some(links) = links(step.state, follower) {
        links.former.start_after.push(leader);
        return true;
    }
    if let Some(links) = links(step.state, leader) {
        links.followers.push(follower);
        return false;
    }
    let state = &*step.state;
    let vm = state.live_vm(follower);
    let Some(mut vm) = vm.filter(|it| !it.start_after.contains(&leader)).cloned() else {
        return true;
    };
    vm.start_after.push(leader);
    let is_possible = (state.live_vm(leader)).is_some_and(|it| it.phase != VmPhase::Deleting)
        && state.vms.project(leader.0) == state.vms.project(follower.0)
        && order::check(state, follower, &vm.start_after).is_ok();
    if is_possible {
        step.put_vm(vm);
    }
    is_possible
}
