//! [`Step`]: the state during one command, and the writes that keep indexes and events in sync.

use std::mem::swap;

use api::events::Event;
use api::events::{ChangeOp, Noun};
use api::ids::{HostId, NetworkId, PoolId, ProjectId, TokenId, UserId, VmId, VolumeId};
use api::projects::ObjectKind;
use api::units::Millis;
use api::vms::VmPhase;
use api::volumes::VolumePhase;
use uuid::Uuid;

use crate::records::access::Restrictions;
use crate::records::encryption::KeyOwner;
use crate::records::table::{Record, Scope};
use crate::records::{
    Feature, HostRecord, ImageRecord, Meta, NetworkRecord, PoolRecord, Refused, State, Table,
    VmRecord, VolumeRecord, usage,
};
use crate::rules::{self, legacy};
use crate::transitions::{history, images, intents, sdn, vms, volumes};

pub(crate) use crate::records::to_value;

/// One command being carried out.
pub(crate) struct Step<'a> {
    pub(crate) state: &'a mut State,
    pub(crate) revision: u64,
    pub(crate) at: Millis,
    pub(crate) term: u64,
    pub(crate) by: Option<UserId>,
    pub(crate) token: Option<TokenId>,
    /// The project of the objects that the command creates.
    pub(crate) project: ProjectId,
    pub(crate) restrictions: Restrictions,
    pub(crate) changes: Vec<Event>,
    pub(crate) written: history::Written,
}

impl<'a> Step<'a> {
    pub(crate) fn begin(state: &'a mut State, revision: u64, meta: &Meta) -> Self {
        state.revision = revision;
        Self {
            state,
            revision,
            at: meta.at,
            term: meta.term,
            by: meta.by,
            token: meta.token,
            project: ProjectId::DEFAULT,
            restrictions: meta.restrictions,
            changes: Vec::new(),
            written: history::Written::default(),
        }
    }
}

impl Step<'_> {
    /// Runs `work`, which may fail after changing the state, and rolls back if it does.
    pub(crate) fn atomically(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<(), Refused>,
    ) -> Result<(), Refused> {
        let (state, changes) = (self.state.clone(), self.changes.clone());
        work(self).inspect_err(|_| (*self.state, self.changes) = (state, changes))
    }

    /// Notes a change; only the last one of an object counts.
    pub(crate) fn changed(&mut self, noun: Noun, id: Uuid, op: ChangeOp) {
        self.changes.retain(|c| (c.noun, c.id) != (noun, id));
        self.changes.push(Event {
            revision: self.revision,
            noun,
            id,
            op,
            project: ProjectId::DEFAULT,
        });
    }

    /// Writes a VM, new or changed, and everything that follows from it: who uses what, and the revisions of the
    /// volumes, networks and hosts whose views show it.
    pub(crate) fn put_vm(&mut self, mut vm: VmRecord) {
        rules::vms::files_location::keep(self.state, &mut vm, self.at);
        self.put_relocated_vm(vm);
    }

    /// Like [`Self::put_vm`], but also accepts a new `files_location`.
    pub(crate) fn put_relocated_vm(&mut self, mut vm: VmRecord) {
        super::trash::kept::take_volumes(self, &vm);
        vm.revision = self.revision;
        vm.inherited_guarantee = self.state.inherited_guarantee(&vm);
        let old = self.state.vms.share(vm.id.0);
        self.written.vms.entry(vm.id).or_insert(old.clone());
        let old = old.as_deref();
        if old.map(|old| old.generation) != Some(vm.generation) {
            // A process that was created without a lease cannot gain one at the switch-over.
            let incoming = vm
                .migrations
                .active
                .filter(|it| it.to_generation == vm.generation);
            vm.leased = rules::vms::failover::takes_lease(self.state, &vm)
                && incoming.is_none_or(|it| it.leased);
        }
        let is_changing = matches!(
            vm.phase,
            VmPhase::Starting | VmPhase::Stopping | VmPhase::Suspending | VmPhase::Deleting
        );
        let since = old
            .filter(|it| it.phase == vm.phase)
            .and_then(|it| it.changing_since);
        vm.changing_since =
            (is_changing && self.state.has(Feature::Waits)).then(|| since.unwrap_or(self.at));
        vm.leaving = vm.leaving.filter(|_| vm.is_between_runs());
        let is_up = vm.is_up();
        vm.turn = vm.turn.filter(|turn| match vm.phase {
            VmPhase::Starting => true,
            _ => is_up && turn.over,
        });
        vm.settle_tools(old.map(|it| it.phase));
        let dropped = vm.dropped_frames.take();
        vm.dropped_frames = dropped.filter(|it| is_up && vm.guarded_nic(&it.drops).is_some());
        self.state.usage.change(old, Some(&vm));
        intents::vm_changed(self.state, old, &vm);
        self.changed(Noun::Vm, vm.id.0, ChangeOp::Put);
        sdn::ports::vm_changed(self.state, old, Some(&vm));
        self.touch_used(old, Some(&vm));
        images::want_on(self, vm.host, usage::images(&vm));
        images::copy_ahead(self, &vm);
        volumes::follow(self, &vm);
        volumes::refresh::vm_changed(self, &vm);
        self.assign_vm_key(&vm);
        for record in old.into_iter().chain([&vm]) {
            self.state.count_vm(record);
        }
        self.state.vms.put(vm);
    }

    /// Takes a VM out, and whatever follows from it.
    pub(crate) fn remove_vm(&mut self, id: VmId) {
        let Some(old) = self.state.vms.remove(id.0) else {
            return;
        };
        self.written.vms.entry(id).or_insert(Some(old.clone()));
        self.state.usage.change(Some(&old), None);
        self.state.count_vm(&old);
        let home = self.state.definition_volume(&old).map(|it| it.1.id);
        if let Some(volume) = home.filter(|_| self.state.has(Feature::DeletedDefinitions)) {
            self.state.left_by.insert(volume, (id, old.generation));
        }
        self.changed(Noun::Vm, id.0, ChangeOp::Deleted);
        sdn::ports::vm_changed(self.state, Some(&old), None);
        self.touch_used(Some(&old), None);
        self.state.access.forget_scope(id.0);
        self.state.intents.forget(id.0);
        self.forget_key_of(KeyOwner::Vm(id));
        super::backups::remember_vm(self.state, &old);
        vms::order::vm_left(self, id);
        super::backups::vm_removed(self, id);
        volumes::on_demand::owner_removed(self, &old);
    }

    fn touch_used(&mut self, old: Option<&VmRecord>, new: Option<&VmRecord>) {
        let volumes = |vm: Option<&VmRecord>| {
            vm.map_or_else(Vec::new, |vm| vm.volumes().collect::<Vec<VolumeId>>())
        };
        let networks = |vm: Option<&VmRecord>| {
            vm.map_or_else(Vec::new, |vm| {
                vm.nics
                    .iter()
                    .map(|n| n.network)
                    .collect::<Vec<NetworkId>>()
            })
        };
        let promised = |vm: Option<&VmRecord>| {
            vm.filter(|vm| vm.is_up())
                .map(|vm| (vm.host, vm.guest_charge()))
        };
        let (was, is) = (volumes(old), volumes(new));
        for id in was.iter().chain(&is) {
            if was.contains(id) != is.contains(id)
                && let Some(volume) = self.state.volumes.get(id.0)
            {
                let volume = volume.clone();
                self.put_volume(volume);
            }
        }
        let (was, is) = (networks(old), networks(new));
        if was != is {
            for id in was.iter().chain(&is) {
                if let Some(mut network) = self.state.network(*id).cloned() {
                    network.revision = self.revision;
                    self.changed(Noun::Network, id.0, ChangeOp::Put);
                    self.state.networks.put_uncounted(network);
                }
            }
        }
        let (was, is) = (promised(old), promised(new));
        if was != is {
            let hosts = was.into_iter().chain(is);
            hosts.for_each(|(host, _)| self.touch_host(host));
        }
        let migration = |vm: Option<&VmRecord>| vm.and_then(|vm| vm.migrations.active);
        let (was, is) = (migration(old), migration(new));
        if was != is {
            let hosts = was.into_iter().chain(is).flat_map(|it| [it.from, it.to]);
            hosts.for_each(|host| self.touch_host(host));
        }
        let leaves = |vm: Option<&VmRecord>| vm.and_then(|vm| vm.leaving);
        let (was, is) = (leaves(old), leaves(new));
        if was != is {
            let hosts = was.into_iter().chain(is);
            hosts.for_each(|leaving| self.touch_host(leaving.from));
        }
    }

    /// A host shows what its VMs have, and which of them leave it.
    fn touch_host(&mut self, host: HostId) {
        if let Some(host) = self.state.host(host).cloned() {
            let host = self.announce_host(host);
            self.state.hosts.put_uncounted(host);
        }
    }

    /// Writes a volume, new or changed.
    pub(crate) fn put_volume(&mut self, mut volume: VolumeRecord) {
        volume.revision = self.revision;
        self.changed(Noun::Volume, volume.id.0, ChangeOp::Put);
        if volume.phase == VolumePhase::Creating {
            images::want_on(self, volume.host, volume.from_image);
            if self.state.volume(volume.id).is_none() {
                self.assign_volume_key(&volume, false);
            }
        }
        let state = &mut *self.state;
        let old = state.volumes.share(volume.id.0);
        let is_new = old.is_none();
        if let Some(old) = old {
            state.count_volume(&old);
            state.usage.remove_volume(&old);
        }
        state.count_volume(&volume);
        state.usage.add_volume(&volume);
        let (pool, failed) = (volume.pool, volume.phase == VolumePhase::Failed);
        let (id, name) = (volume.id, volume.name.clone());
        state.volumes.put(volume);
        if is_new {
            self.touch_pool(pool);
        }
        if failed {
            volumes::fail_copies(self, id, &name);
        }
    }

    /// Takes a volume out.
    pub(crate) fn remove_volume(&mut self, volume: &VolumeRecord) {
        if let Some(stored) = self.state.volumes.remove(volume.id.0) {
            self.state.count_volume(&stored);
            self.state.usage.remove_volume(&stored);
        }
        self.state.intents.forget(volume.id.0);
        self.state.left_by.remove(&volume.id);
        self.forget_key_of(KeyOwner::MoveTarget(volume.id));
        self.forget_key_of(KeyOwner::Volume(volume.id));
        self.touch_pool(volume.pool);
        self.changed(Noun::Volume, volume.id.0, ChangeOp::Deleted);
    }

    /// A pool shows how many volumes are in it.
    pub(crate) fn touch_pool(&mut self, pool: Option<PoolId>) {
        if let Some(mut pool) = pool.and_then(|pool| self.state.pool(pool)).cloned() {
            pool.revision = self.revision;
            self.changed(Noun::Pool, pool.id.0, ChangeOp::Put);
            self.state.pools.put_uncounted(pool);
        }
    }

    /// Writes a shared pool, new or changed.
    pub(crate) fn put_pool(&mut self, mut pool: PoolRecord) {
        pool.revision = self.revision;
        self.changed(Noun::Pool, pool.id.0, ChangeOp::Put);
        self.state.pools.put(pool);
    }

    /// Writes a network, new or changed.
    pub(crate) fn put_network(&mut self, mut network: NetworkRecord) {
        network.revision = self.revision;
        self.changed(Noun::Network, network.id.0, ChangeOp::Put);
        self.state.networks.put(network);
    }

    /// Writes an image, new or changed.
    pub(crate) fn put_image(&mut self, mut image: ImageRecord) {
        if image.phase != api::images::ImagePhase::Uploading {
            // The URL may hold credentials, which only the download needs.
            image.download = None;
        }
        image.revision = self.revision;
        self.changed(Noun::Image, image.id.0, ChangeOp::Put);
        self.state.images.put(image);
    }

    /// Writes a host, new or changed.
    pub(crate) fn put_host(&mut self, host: HostRecord) {
        let host = self.announce_host(host);
        self.state.hosts.put(host);
    }

    fn announce_host(&mut self, mut host: HostRecord) -> HostRecord {
        host.revision = self.revision;
        let old = self.state.hosts.share(host.id.0);
        self.written.hosts.entry(host.id).or_insert(old);
        if !self.state.has(Feature::Flapping) {
            legacy::forget_losses(&mut host);
        }
        self.changed(Noun::Host, host.id.0, ChangeOp::Put);
        host
    }

    /// Nobody has this id and this name yet.
    pub(crate) fn fresh<R: Record>(
        table: &Table<R>,
        noun: &str,
        id: Uuid,
        name: &api::names::Name,
    ) -> Result<(), Refused> {
        if table.get(id).is_some() {
            return Err(Refused::exists(noun, id));
        }
        if table.named(name).is_some() {
            return Err(Refused::exists(noun, name));
        }
        Ok(())
    }

    /// Refuses a caller who lacks the action `destroy`. `what` names the loss, as in
    /// "purging volume `data`".
    pub(crate) fn may_destroy(&self, what: impl std::fmt::Display) -> Result<(), Refused> {
        match self.restrictions.no_destroy {
            false => Ok(()),
            true => Err(Refused::new(
                api::ErrorCode::Forbidden,
                format!("{what} cannot be undone, and requires the `destroy` action"),
                "ask an administrator",
            )),
        }
    }

    /// The host is known.
    pub(crate) fn host_known(&self, host: HostId) -> Result<(), Refused> {
        match self.state.host(host) {
            Some(_) => Ok(()),
            None => Err(Refused::not_found("host", host)),
        }
    }

    /// Runs `work` on a copy of the state, and returns that copy.
    pub(crate) fn trial(
        &mut self,
        work: impl FnOnce(&mut Step<'_>) -> Result<(), Refused>,
    ) -> Result<State, Refused> {
        let mut state = copy_without_logs(self.state);
        work(&mut Step {
            state: &mut state,
            changes: Vec::new(),
            written: Default::default(),
            ..*self
        })?;
        Ok(state)
    }

    /// Runs `work`, which may fail after changing the state, only if its trial succeeds.
    pub(crate) fn all_or_nothing(
        &mut self,
        work: impl Fn(&mut Step<'_>) -> Result<(), Refused>,
    ) -> Result<(), Refused> {
        self.trial(&work)?;
        work(self)
    }

    /// Runs `work` in another project, for commands that act on the objects of several projects.
    pub(crate) fn within<T>(&mut self, project: ProjectId, work: impl FnOnce(&mut Self) -> T) -> T {
        let only = None;
        self.in_scope(&Scope { project, only }, work)
    }

    /// Runs `work` with all lookups limited to `inner`.
    pub(crate) fn in_scope<T>(&mut self, inner: &Scope, work: impl FnOnce(&mut Self) -> T) -> T {
        let (outer, scope) = (self.project, self.state.vms.scope());
        self.project = inner.project;
        set_scope(self.state, Some(inner));
        let result = work(self);
        self.project = outer;
        set_scope(self.state, scope.as_ref());
        result
    }
}

pub(crate) fn set_scope(state: &mut State, scope: Option<&Scope>) {
    for kind in ObjectKind::ALL {
        state.owned_mut(*kind).set_scope(scope.cloned());
    }
}

/// The audit log, history and answered requests are large, and change only after a request's work.
pub(crate) fn copy_without_logs(state: &mut State) -> State {
    let mut logs = State::default();
    swap_logs(state, &mut logs);
    let copy = state.clone();
    swap_logs(state, &mut logs);
    copy
}

pub(crate) fn swap_logs(one: &mut State, other: &mut State) {
    swap(&mut one.audit, &mut other.audit);
    swap(&mut one.audit_index, &mut other.audit_index);
    swap(&mut one.history, &mut other.history);
    swap(&mut one.requests, &mut other.requests);
    swap(&mut one.request_keys, &mut other.request_keys);
}
