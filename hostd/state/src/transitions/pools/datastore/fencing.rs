//! Takes a host's access to a datastore away.
//!
//! ```text
//!   admitted ─► revoked ──its lease has ended, or it knows──► can be fenced ──preempted──► fenced
//!                  └──it has dropped its writes, or rebooted──► admitted again, with a new key
//! ```
//! Until the key is fenced, no host touches the VMs and volumes that the revoked host had, and that
//! host keeps the metadata ownership.
//!
//! A fence also stops the host's VMs that run without a lease. A host that is merely unreachable is
//! therefore revoked only when something has to be taken from it.

use std::collections::BTreeSet;

use api::ids::{HostId, PoolId, VmId};
use api::units::Millis;
use api::volumes::VolumePhase;

use super::{Edited, is_up};
use crate::records::pools::datastore::{DatastoreRecord, Revocation, Stage};
use crate::records::{State, VmRecord, VolumeRecord};
use crate::transitions::Step;

impl DatastoreRecord {
    /// Withdraws a host's key, if it has one.
    fn withdraw(&mut self, host: HostId, since: Millis) {
        if let Some(key) = self.members.remove(&host) {
            self.revocations.push(Revocation {
                host,
                key,
                since,
                can_be_fenced: false,
                is_fenced: false,
                has_left: false,
                vms: BTreeSet::new(),
                volumes: BTreeSet::new(),
            });
        }
        self.waiting.retain(|it| *it != host);
    }

    /// Whether other hosts wait for the metadata ownership of this host.
    pub fn is_blocked_by(&self, state: &State, host: HostId) -> bool {
        let is_other = |it: &HostId| *it != host && is_up(state, *it);
        self.owner == Some(host) && self.waiting.iter().any(is_other)
    }
}

fn is_unfinished(volume: &VolumeRecord) -> bool {
    volume.phase != VolumePhase::Ready || volume.growing_to.is_some()
}

impl State {
    /// Whether an admitted host is to be revoked, should its lease end.
    fn is_in_the_way(&self, pool: PoolId, store: &DatastoreRecord, host: HostId) -> bool {
        let has_work = || {
            let mut volumes = self.volumes();
            volumes.any(|it| it.pool == Some(pool) && it.host == host && is_unfinished(it))
        };
        // The state volume of a VM that has just stopped may still be mounted there.
        let has_state = || {
            let mut vms = self.vms().filter(|vm| vm.host == host);
            vms.any(|vm| {
                let has_maps = self.has_complete_disks(vm).is_err();
                (vm.uses_uefi() || vm.tpm || vm.state_on_disk().is_some() || has_maps)
                    && self.home_pool(vm) == Some(pool)
            })
        };
        let has_vms = || {
            let mut vms = self.vms();
            vms.any(|vm| vm.host == host && vm.is_up() && self.uses(vm, pool))
        };
        let blocks = || {
            store.is_blocked_by(self, host)
                || (!is_up(self, host) && (has_work() || has_state()) && !has_vms())
        };
        store.members.contains_key(&host)
            && (store.stage == Stage::SettingUp || (store.reservations && blocks()))
    }

    /// The hosts for the end of whose lease a datastore waits.
    pub(crate) fn hosts_to_fence(&self) -> BTreeSet<HostId> {
        let mut hosts = BTreeSet::new();
        for (pool, store) in self.datastores() {
            let revoked = store.unfenced().filter(|it| !it.can_be_fenced);
            hosts.extend(revoked.map(|it| it.host));
            let members = store.members.keys().copied();
            hosts.extend(members.filter(|host| self.is_in_the_way(pool.id, store, *host)));
        }
        hosts
    }

    /// Whether a volume's host may still be filling, growing or deleting it in a datastore, so that
    /// no other host may take that work over.
    pub(crate) fn is_pinned(&self, volume: &VolumeRecord) -> bool {
        let store = volume.pool.and_then(|pool| self.datastore(pool));
        is_unfinished(volume) && store.is_some_and(|it| it.members.contains_key(&volume.host))
    }
}

/// Withdraws a host's key, and holds back what the host has and the VMs that were `taken` from it.
pub(super) fn revoke(step: &Step<'_>, edited: &mut Edited, host: HostId, taken: &[VmId]) {
    let (state, pool, store) = (&*step.state, edited.pool.id, &mut edited.store);
    store.withdraw(host, step.at);
    let mut revocations = store.revocations.iter_mut();
    let Some(revocation) = revocations.rfind(|it| it.host == host && !it.is_fenced) else {
        return;
    };
    let had =
        |vm: &&VmRecord| (vm.host == host || taken.contains(&vm.id)) && may_write(state, vm, pool);
    for vm in state.vms().filter(had) {
        revocation.vms.insert(vm.id);
        revocation.volumes.extend(vm.own_volumes());
    }
    let works_on = |it: &&VolumeRecord| {
        let moves = it.moving.as_ref().is_some_and(|it| it.host == host);
        moves || (it.pool == Some(pool) && it.host == host && is_unfinished(it))
    };
    (revocation.volumes).extend(state.volumes().filter(works_on).map(|it| it.id));
}

fn allow_fence(store: &mut DatastoreRecord, host: HostId) {
    for revocation in store.revocations.iter_mut().filter(|it| it.host == host) {
        revocation.can_be_fenced = true;
    }
}

fn any_uses(state: &State, vms: &[VmId], pool: PoolId) -> bool {
    let mut vms = vms.iter().filter_map(|vm| state.vm(*vm));
    vms.any(|vm| may_write(state, vm, pool))
}

/// A snapshot operation also writes to detached volumes.
fn may_write(state: &State, vm: &VmRecord, pool: PoolId) -> bool {
    state.uses(vm, pool) || (vm.snapshots.work.is_some() && state.has_data_in(vm, pool))
}

/// All leases of a host have ended, and the VMs `taken` no longer run there.
pub(crate) fn host_lost(step: &mut Step<'_>, host: HostId, taken: &[VmId]) {
    for mut edited in Edited::all(step.state) {
        let (state, pool) = (&*step.state, edited.pool.id);
        if any_uses(state, taken, pool) || state.is_in_the_way(pool, &edited.store, host) {
            revoke(step, &mut edited, host, taken);
        }
        allow_fence(&mut edited.store, host);
        edited.put(step);
    }
}

/// A host has been unable to reach the pool `lost` for long, and the VMs `taken` were reassigned.
pub(crate) fn pool_lost(step: &mut Step<'_>, lost: PoolId, host: HostId, taken: &[VmId]) {
    for mut edited in Edited::all(step.state) {
        let (state, pool) = (&*step.state, edited.pool.id);
        let blocks = pool == lost && edited.store.is_blocked_by(state, host);
        if blocks || any_uses(state, taken, pool) {
            revoke(step, &mut edited, host, taken);
            edited.put(step);
        }
    }
}

/// A host has let go of a VM that was taken from it, so it knows of the revocations for that VM.
pub(crate) fn let_go(step: &mut Step<'_>, host: HostId, vm: VmId) {
    for mut edited in Edited::all(step.state) {
        for revocation in &mut edited.store.revocations {
            revocation.can_be_fenced |= revocation.host == host && revocation.vms.contains(&vm);
        }
        edited.put(step);
    }
}

/// A host is about to be removed. It may only be partitioned, so the fence waits for its lease.
pub(crate) fn host_removed(step: &mut Step<'_>, host: HostId) {
    for mut edited in Edited::all(step.state) {
        revoke(step, &mut edited, host, &[]);
        edited.put(step);
    }
}

/// No write of a host's earlier boot is left, so nothing waits for the fence that removes its old
/// registrations. The new key tells other hosts that what the old one marked is abandoned.
pub(crate) fn host_booted(step: &mut Step<'_>, host: HostId) {
    for mut edited in Edited::all(step.state) {
        let store = &mut edited.store;
        store.withdraw(host, step.at);
        for revocation in store.revocations.iter_mut().filter(|it| it.host == host) {
            (revocation.has_left, revocation.can_be_fenced) = (true, true);
        }
        store.owner = store.owner.filter(|it| *it != host);
        edited.put(step);
    }
}

/// Ends what waited for completed fences. Returns whether VMs or volumes may have been waiting.
pub(super) fn settle(state: &State, store: &mut DatastoreRecord) -> bool {
    let mut had_holds = false;
    for revocation in &mut store.revocations {
        had_holds |= !revocation.vms.is_empty() || !revocation.volumes.is_empty();
        // Without reservations, only the host itself or the user who removed it can vouch for it.
        let is_removed = state.host(revocation.host).is_none() && revocation.can_be_fenced;
        revocation.is_fenced |= !store.reservations && (revocation.has_left || is_removed);
        if revocation.is_fenced {
            revocation.vms.clear();
            revocation.volumes.clear();
        }
    }
    store.owner = store.owner.filter(|owner| {
        store.members.contains_key(owner) || store.unfenced().any(|it| it.host == *owner)
    });
    let is_open =
        |it: &Revocation| !it.is_fenced || (!it.has_left && state.host(it.host).is_some());
    store.revocations.retain(is_open);
    had_holds
}

/// Brings every VM's `awaits_fence` up to date.
pub(super) fn hold_vms(step: &mut Step<'_>) {
    let state = &*step.state;
    let stale = state
        .vms()
        .filter(|vm| vm.awaits_fence != state.awaited_fence(vm).is_some());
    for mut vm in stale.cloned().collect::<Vec<_>>() {
        vm.awaits_fence = !vm.awaits_fence;
        step.put_vm(vm);
    }
}
