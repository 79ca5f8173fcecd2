//! Who uses what, kept beside the tables so that nobody has to search them. Derived: a snapshot does not hold it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use api::ids::{HostId, ImageId, NetworkId, TaskId, VmId, VolumeId};
use api::names::Name;
use api::units::{Mib, Millis};
use api::vms::{Boot, VmPhase};

use crate::records::memory::{Charge, NodeUsage, memory_charge};
use crate::records::resource_pools::PoolUsage;
use crate::records::space::Provisioned;
use crate::records::{Gather, State, VmRecord, VolumeRecord};

/// The users of volumes, images, networks, MAC addresses and memory.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Usage {
    pub(crate) volumes: BTreeMap<VolumeId, BTreeSet<VmId>>,
    pub(crate) images: BTreeMap<ImageId, BTreeSet<VmId>>,
    pub(crate) networks: BTreeMap<NetworkId, BTreeMap<VmId, u32>>,
    pub(crate) macs: BTreeMap<String, VmId>,
    /// The copies that are being made of each volume.
    pub(crate) copies: BTreeMap<VolumeId, BTreeSet<VolumeId>>,
    /// The volumes that have a second copy, by the VM that used them when their move began.
    pub(crate) moving: BTreeMap<VmId, BTreeSet<VolumeId>>,
    /// The sizes of the volumes in each storage.
    pub(crate) provisioned: Provisioned,
    /// The VMs with snapshots that are deleted automatically.
    pub(crate) snapshot_cleanup: BTreeSet<VmId>,
    /// The VMs with snapshots that expire or belong to a schedule.
    pub(crate) expiring: BTreeSet<VmId>,
    /// The VMs that came up by themselves before all were well that they start after.
    pub(crate) turns: BTreeSet<VmId>,
    /// The VMs with a migration in progress or a pending clean-up.
    pub(crate) migrating: BTreeSet<VmId>,
    /// The VMs to which a configuration is being applied.
    pub(crate) applying: BTreeSet<VmId>,
    /// The VMs that are powered off and have pending changes to try.
    pub(crate) stopped_with_changes: BTreeSet<VmId>,
    /// The VMs that are up.
    pub(crate) promised: BTreeMap<HostId, Promised>,
    /// Of these, the ones that are started elsewhere when their host is lost.
    pub(crate) leased: BTreeMap<HostId, Promised>,
    /// All VMs.
    pub(crate) placed: BTreeMap<HostId, Promised>,
    /// The VMs that are to be apart, by the word that they share.
    pub(crate) apart: BTreeMap<Name, BTreeSet<VmId>>,
    /// The same of those that are to be together.
    pub(crate) together: BTreeMap<Name, BTreeSet<VmId>>,
    /// The running VMs of each NUMA node.
    pub(crate) nodes: NodeUsage,
    /// The running VMs of each resource pool.
    pub(crate) resource_pools: PoolUsage,
    /// The tasks that have ended, those first that did first.
    pub(crate) ended_tasks: BTreeSet<(Millis, TaskId)>,
    pub(crate) forecasts: Forecasts,
}

/// Caches, by host and revision, the VMs that a host's loss would strand. No decision reads it.
#[derive(Debug, Default)]
pub(crate) struct Forecasts(pub(crate) Mutex<BTreeMap<HostId, (u64, Stranded)>>);
pub(crate) type Stranded = BTreeMap<VmId, String>;

impl Clone for Forecasts {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PartialEq for Forecasts {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Forecasts {}

/// What VMs of a host have, or would have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Promised {
    pub(crate) memory: Mib,
    /// The MiB of RAM that the guests need at least.
    ram: u64,
    pub(crate) vms: u64,
}

impl Promised {
    /// MiB of memory, with what their processes need.
    pub(crate) fn with_overhead(self) -> u64 {
        memory_charge(self.memory, self.vms).0
    }

    /// The same, together with the part that must be RAM.
    pub(crate) fn charge(self) -> Charge {
        Charge {
            ram: memory_charge(Mib(self.ram), self.vms).0,
            total: self.with_overhead(),
        }
    }
}

fn count_in(hosts: &mut BTreeMap<HostId, Promised>, host: HostId, vm: &VmRecord) {
    let its = hosts.entry(host).or_default();
    its.memory.0 = its.memory.0.saturating_add(vm.memory_promised().0);
    its.ram = its.ram.saturating_add(vm.guest_charge().ram);
    its.vms += 1;
}

fn count_out(hosts: &mut BTreeMap<HostId, Promised>, host: HostId, vm: &VmRecord) {
    if let Some(its) = hosts.get_mut(&host) {
        its.memory.0 = its.memory.0.saturating_sub(vm.memory_promised().0);
        its.ram = its.ram.saturating_sub(vm.guest_charge().ram);
        its.vms = its.vms.saturating_sub(1);
        if its.vms == 0 {
            hosts.remove(&host);
        }
    }
}

impl State {
    /// What a host's VMs outside the trash would have if all of them ran.
    pub(crate) fn placed(&self, host: HostId) -> Promised {
        let all = self.usage.placed.get(&host).map(|it| (host, *it));
        let mut placed: BTreeMap<_, _> = all.into_iter().gather();
        let trashed = self.trash_entries().filter_map(|(id, _)| self.vm(VmId(id)));
        trashed.for_each(|vm| count_out(&mut placed, vm.host, vm));
        placed.remove(&host).unwrap_or_default()
    }
}

impl Usage {
    /// All of it, from the tables.
    pub(crate) fn of(state: &State) -> Self {
        let mut usage = Self::default();
        for vm in state.vms.iter() {
            usage.change(None, Some(vm));
        }
        usage.resource_pools = PoolUsage::of(state);
        for volume in state.volumes.iter() {
            usage.add_volume(volume);
        }
        let ended = state
            .tasks()
            .filter_map(|task| Some((task.ended_at?, task.id)));
        usage.ended_tasks = ended.gather();
        usage
    }

    /// Counts a volume's size, and the volume as a copy while it is being made from another one.
    pub(crate) fn add_volume(&mut self, volume: &VolumeRecord) {
        self.provisioned.add(volume);
        if let Some(vm) = volume.moving.as_ref().and_then(|it| it.vm) {
            self.moving.entry(vm).or_default().insert(volume.id);
        }
        if let Some(original) = volume.original {
            let copies = self.copies.entry(original.volume).or_default();
            copies.insert(volume.id);
        }
    }

    /// Counts it out.
    pub(crate) fn remove_volume(&mut self, volume: &VolumeRecord) {
        self.provisioned.remove(volume);
        if let Some(vm) = volume.moving.as_ref().and_then(|it| it.vm) {
            take(&mut self.moving, &vm, volume.id);
        }
        if let Some(original) = volume.original {
            take(&mut self.copies, &original.volume, volume.id);
        }
    }

    /// Counts a VM as it is now, and no more as it was.
    pub(crate) fn change(&mut self, old: Option<&VmRecord>, new: Option<&VmRecord>) {
        // Most changes are to how it runs. What it uses stays, and is in many more places.
        fn uses(vm: &VmRecord) -> impl PartialEq + '_ {
            let devices = (&vm.disks, &vm.boot, &vm.cdroms, &vm.nics, &vm.folders);
            (devices, &vm.affinity, vm.retained(), vm.snapshots.planned())
        }
        self.forecasts = Forecasts::default();
        self.resource_pools.change(old, new);
        self.nodes.change(old, new);
        let same = old.map(uses) == new.map(uses);
        if let Some(old) = old {
            if !same {
                old.and_planned().for_each(|it| self.forget_uses(it));
            }
            self.turns.remove(&old.id);
            self.applying.remove(&old.id);
            self.stopped_with_changes.remove(&old.id);
            self.migrating.remove(&old.id);
            self.snapshot_cleanup.remove(&old.id);
            self.expiring.remove(&old.id);
            if let Some(to) = old.migrations.destination() {
                count_out(&mut self.promised, to, old);
            }
            if old.is_up() {
                count_out(&mut self.promised, old.host, old);
                if old.leased {
                    count_out(&mut self.leased, old.host, old);
                }
            }
            count_out(&mut self.placed, old.host, old);
        }
        if let Some(new) = new {
            if !same {
                new.and_planned().for_each(|it| self.note_uses(it));
            }
            if new.migrations.active.is_some() || !new.migrations.stale_hosts.is_empty() {
                self.migrating.insert(new.id);
            }
            if let Some(to) = new.migrations.destination() {
                count_in(&mut self.promised, to, new);
            }
            if (new.snapshots.taken.iter()).any(|it| it.lifetime != Default::default()) {
                self.expiring.insert(new.id);
            }
            if new.has_snapshots_to_delete() {
                self.snapshot_cleanup.insert(new.id);
            }
            let is_off = matches!(new.phase, VmPhase::Stopped | VmPhase::Failed);
            if is_off && new.has_untried_changes() {
                self.stopped_with_changes.insert(new.id);
            }
            if new.applying.is_some() {
                self.applying.insert(new.id);
            }
            if new.turn.is_some() {
                self.turns.insert(new.id);
            }
            if new.is_up() {
                count_in(&mut self.promised, new.host, new);
                if new.leased {
                    count_in(&mut self.leased, new.host, new);
                }
            }
            count_in(&mut self.placed, new.host, new);
        }
    }

    fn note_uses(&mut self, vm: &VmRecord) {
        for volume in volumes(vm) {
            self.volumes.entry(volume).or_default().insert(vm.id);
        }
        for image in images(vm) {
            self.images.entry(image).or_default().insert(vm.id);
        }
        for nic in &vm.nics {
            let nics = self.networks.entry(nic.network).or_default();
            *nics.entry(vm.id).or_default() += 1;
            self.macs.insert(nic.mac.clone(), vm.id);
        }
        if let Some(word) = &vm.affinity.apart {
            self.apart.entry(word.clone()).or_default().insert(vm.id);
        }
        if let Some(word) = &vm.affinity.together {
            self.together.entry(word.clone()).or_default().insert(vm.id);
        }
    }

    fn forget_uses(&mut self, vm: &VmRecord) {
        for volume in volumes(vm) {
            take(&mut self.volumes, &volume, vm.id);
        }
        for image in images(vm) {
            take(&mut self.images, &image, vm.id);
        }
        for nic in &vm.nics {
            if let Some(nics) = self.networks.get_mut(&nic.network) {
                nics.remove(&vm.id);
                if nics.is_empty() {
                    self.networks.remove(&nic.network);
                }
            }
            self.macs.remove(&nic.mac);
        }
        if let Some(word) = &vm.affinity.apart {
            take(&mut self.apart, word, vm.id);
        }
        if let Some(word) = &vm.affinity.together {
            take(&mut self.together, word, vm.id);
        }
    }
}

/// The volumes that a VM has, as disks or as folders.
fn volumes(vm: &VmRecord) -> impl Iterator<Item = VolumeId> {
    (vm.volumes()).chain(vm.folders.iter().map(|folder| folder.volume))
}

/// The images a VM boots from, and those in its drives.
pub(crate) fn images(vm: &VmRecord) -> impl Iterator<Item = ImageId> {
    let (kernel, initrd) = match &vm.boot {
        Boot::Kernel { kernel, initrd, .. } => (Some(*kernel), *initrd),
        Boot::Firmware { .. } => (None, None),
    };
    let discs = vm.cdroms.iter().filter_map(|cdrom| cdrom.image);
    kernel.into_iter().chain(initrd).chain(discs)
}

fn take<K: Ord, User: Ord>(map: &mut BTreeMap<K, BTreeSet<User>>, key: &K, user: User) {
    if let Some(users) = map.get_mut(key) {
        users.remove(&user);
        if users.is_empty() {
            map.remove(key);
        }
    }
}
