//! The only place that judges: one command in, an outcome and changes out, or a refusal.
//!
//! Each command has a function in its noun's file. Such a function first looks at everything that could speak against
//! the command, then changes the tables; once it has begun to change them it does not fail any more.

use api::ErrorCode;
use api::events::{ChangeOp, Noun};
use api::ids::{
    AuditId, HostId, NetworkId, PoolId, ProjectId, TaskId, TokenId, UserId, VmId, VolumeId,
};
use api::units::Millis;
use api::users::AuditRecord;
use api::vms::VmPhase;
use api::volumes::VolumePhase;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::change::Change;
use crate::command::{Command, Idempotency, Meta};
use crate::encryption::KeyOwner;
use crate::refused::{Refused, code_name};
use crate::state::{Feature, State};
use crate::table::{Record, Table};
use crate::vms::VmRecord;
use crate::{history, hosts, images, networks, pools, usage, vms, volumes};

/// Audit records of changes kept: about ten busy days of a small team. See [`crate::audit`].
pub const AUDIT_MAX: usize = 10_000;
/// Answered requests kept.
pub const REQUESTS_MAX: usize = 4096;
/// Longest time an answered request is kept: retries come within minutes.
pub const REQUESTS_KEEP: Millis = Millis(24 * 3600 * 1000);
/// Longest idempotency key and digest, bytes.
pub const KEY_LEN_MAX: usize = 255;

/// What the caller is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// The object that was made or worked on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<Uuid>,
    /// The task that will tell how it goes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<TaskId>,
    /// This is the answer to an earlier request with the same idempotency key; nothing was done now.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replayed: bool,
}

impl Outcome {
    /// Worked on this object, and that was all.
    pub(crate) fn object(id: Uuid) -> Self {
        Self {
            object: Some(id),
            ..Self::default()
        }
    }

    /// Works on this object; the task tells how it goes.
    pub(crate) fn task(id: Uuid, task: TaskId) -> Self {
        Self {
            object: Some(id),
            task: Some(task),
            replayed: false,
        }
    }
}

/// A command that was carried out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// What the caller is answered.
    pub outcome: Outcome,
    /// What became different; one entry per object.
    pub changes: Vec<Change>,
}

/// A request with an idempotency key that was answered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRecord {
    /// Whose key.
    pub by: Option<UserId>,
    /// The key.
    pub key: String,
    /// What it stood for.
    pub digest: String,
    /// When it was answered.
    pub at: Millis,
    /// What was answered.
    pub outcome: Outcome,
}

impl State {
    /// Carries out one command, or refuses it and changes nothing but the audit ring.
    ///
    /// `revision` is the command's place in the order of all commands, and larger than any before. A refused command's audit record
    /// is kept but not announced as a change.
    pub fn apply(
        &mut self,
        revision: u64,
        meta: &Meta,
        command: &Command,
    ) -> Result<Applied, Refused> {
        debug_assert!(revision > self.revision, "revisions only grow");
        let mut step = Step::begin(self, revision, meta);
        let judged = step.judge(meta, command);
        let result = judged.as_ref().map(|it| it.object).map_err(|it| it.code);
        if let Ok(object) = result {
            history::record(&mut step, meta, object);
        }
        step.audit(meta, command, result);
        let mut changes = step.changes;
        crate::projects::label_changes(self, &mut changes);
        judged.map(|outcome| Applied { outcome, changes })
    }

    /// The revision moves on without a command.
    pub fn skip(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
    }
}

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
    pub(crate) restrictions: crate::projects::Restrictions,
    pub(crate) changes: Vec<Change>,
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
    fn judge(&mut self, meta: &Meta, command: &Command) -> Result<Outcome, Refused> {
        let request = meta.request.as_ref();
        if let Some(request) = request
            && let Some(outcome) = self.answered(request)?
        {
            return Ok(outcome);
        }
        let outcome = crate::projects::scoped(self, meta, command, |step| step.carry_out(command))?;
        crate::follow_ups::run(self, command);
        if let Some(request) = request {
            self.remember(request, outcome);
        }
        Ok(outcome)
    }

    /// The outcome of an earlier request with this key.
    fn answered(&self, request: &Idempotency) -> Result<Option<Outcome>, Refused> {
        if request.key.is_empty() || request.key.len().max(request.digest.len()) > KEY_LEN_MAX {
            return Err(Refused::invalid(
                format!("an idempotency key must be 1 to {KEY_LEN_MAX} bytes long"),
                "send a UUID",
            ));
        }
        let first = (self.state).remembered_request(self.by, &request.key, self.at);
        match first.map(|(_, first)| first) {
            None => Ok(None),
            Some(first) if first.digest == request.digest => Ok(Some(Outcome {
                replayed: true,
                ..first.outcome
            })),
            Some(_) => Err(Refused::new(
                ErrorCode::IdempotencyMismatch,
                "this idempotency key was used for another request",
                "use a new key for each request; reuse a key only to retry an identical request",
            )),
        }
    }

    fn remember(&mut self, request: &Idempotency, outcome: Outcome) {
        let record = RequestRecord {
            by: self.by,
            key: request.key.clone(),
            digest: request.digest.clone(),
            at: self.at,
            outcome,
        };
        self.state.remember_request(record);
    }

    /// `result` is the object of the outcome, or the code of the refusal.
    pub(crate) fn audit(
        &mut self,
        meta: &Meta,
        command: &Command,
        result: Result<Option<Uuid>, ErrorCode>,
    ) {
        let given = meta.audit.clone();
        let Some(mut record) = given.or_else(|| self.own_record(command)) else {
            return;
        };
        if *command != Command::AuditNote {
            record.outcome = result.map_or_else(code_name, |_| "ok".to_owned());
        }
        if record.subject.is_none() && self.state.has(Feature::History) {
            record.subject = result.ok().flatten().and_then(|id| self.state.subject(id));
        }
        self.changed(Noun::Audit, record.id.0, ChangeOp::Put);
        self.state.audit_append(self.revision, record);
    }

    /// What the hosts did of their own accord and somebody may ask about later. What found nothing to do is tried again and again.
    fn own_record(&self, command: &Command) -> Option<AuditRecord> {
        let (action, host) = match command {
            Command::HostLost { host, .. } => ("host_lost", *host),
            Command::PoolLost { host, .. } => ("pool_lost", *host),
            _ => return None,
        };
        if self.changes.is_empty() || !self.state.has(Feature::PoolFailover) {
            return None;
        }
        let name = self.state.host(host).map(|host| host.name.to_string());
        Some(AuditRecord {
            id: AuditId(Uuid::from_u64_pair(self.at.0, self.revision)),
            at: self.at,
            who: "host".to_owned(),
            from: "cluster".to_owned(),
            action: action.to_owned(),
            object: name.unwrap_or_else(|| host.to_string()),
            outcome: String::new(),
            request_id: String::new(),
            token: None,
            token_name: None,
            repeats: 0,
            subject: None,
            title: None,
        })
    }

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
        self.changes.push(Change {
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
        vms::files_location::keep(self.state, &mut vm, self.at);
        self.put_relocated_vm(vm);
    }

    /// Like [`Self::put_vm`], but also accepts a new `files_location`.
    pub(crate) fn put_relocated_vm(&mut self, mut vm: VmRecord) {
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
            vm.leased =
                vms::lost::takes_lease(self.state, &vm) && incoming.is_none_or(|it| it.leased);
        }
        vm.leaving = vm.leaving.filter(|_| vm.is_between_runs());
        let is_up = vm.is_up();
        vm.turn = vm.turn.filter(|turn| match vm.phase {
            VmPhase::Starting => true,
            _ => is_up && turn.over,
        });
        self.state.usage.change(old, Some(&vm));
        crate::intents::vm_changed(self.state, old, &vm);
        self.changed(Noun::Vm, vm.id.0, ChangeOp::Put);
        crate::sdn::ports::vm_changed(self.state, old, Some(&vm));
        self.touch_used(old, Some(&vm));
        images::want_on(self, vm.host, usage::images(&vm));
        images::copy_ahead(self, &vm);
        volumes::follow(self, &vm);
        volumes::refresh::vm_changed(self, &vm);
        self.assign_vm_key(&vm);
        self.state.vms.put(vm);
    }

    /// Takes a VM out, and whatever follows from it.
    pub(crate) fn remove_vm(&mut self, id: VmId) {
        let Some(old) = self.state.vms.remove(id.0) else {
            return;
        };
        self.written.vms.entry(id).or_insert(Some(old.clone()));
        self.state.usage.change(Some(&old), None);
        self.changed(Noun::Vm, id.0, ChangeOp::Deleted);
        crate::sdn::ports::vm_changed(self.state, Some(&old), None);
        self.touch_used(Some(&old), None);
        self.state.access.forget_scope(id.0);
        self.state.intents.forget(id.0);
        self.forget_key_of(KeyOwner::Vm(id));
        vms::order::vm_left(self, id);
        volumes::on_demand::owner_removed(self, &old);
    }

    fn touch_used(&mut self, old: Option<&VmRecord>, new: Option<&VmRecord>) {
        let volumes = |vm: Option<&VmRecord>| {
            vm.map_or_else(Vec::new, |vm| {
                vm.disks.iter().map(|d| d.volume).collect::<Vec<VolumeId>>()
            })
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
                if let Some(network) = self.state.networks.get(id.0) {
                    let network = network.clone();
                    self.put_network(network);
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
            self.put_host(host);
        }
    }

    /// Writes a volume, new or changed.
    pub(crate) fn put_volume(&mut self, mut volume: volumes::VolumeRecord) {
        volume.revision = self.revision;
        self.changed(Noun::Volume, volume.id.0, ChangeOp::Put);
        if volume.phase == VolumePhase::Creating {
            images::want_on(self, volume.host, volume.from_image);
            if self.state.volume(volume.id).is_none() {
                self.assign_volume_key(&volume, false);
            }
        }
        let state = &mut *self.state;
        let old = state.volumes.get(volume.id.0);
        let is_new = old.is_none();
        if let Some(old) = old {
            state.usage.remove_volume(old);
        }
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
    pub(crate) fn remove_volume(&mut self, volume: &volumes::VolumeRecord) {
        if let Some(stored) = self.state.volumes.remove(volume.id.0) {
            self.state.usage.remove_volume(&stored);
        }
        self.state.intents.forget(volume.id.0);
        self.forget_key_of(KeyOwner::MoveTarget(volume.id));
        self.forget_key_of(KeyOwner::Volume(volume.id));
        self.touch_pool(volume.pool);
        self.changed(Noun::Volume, volume.id.0, ChangeOp::Deleted);
    }

    /// A pool shows how many volumes are in it.
    pub(crate) fn touch_pool(&mut self, pool: Option<PoolId>) {
        if let Some(pool) = pool.and_then(|pool| self.state.pool(pool)) {
            let pool = pool.clone();
            self.put_pool(pool);
        }
    }

    /// Writes a shared pool, new or changed.
    pub(crate) fn put_pool(&mut self, mut pool: pools::PoolRecord) {
        pool.revision = self.revision;
        self.changed(Noun::Pool, pool.id.0, ChangeOp::Put);
        self.state.pools.put(pool);
    }

    /// Writes a network, new or changed.
    pub(crate) fn put_network(&mut self, mut network: networks::NetworkRecord) {
        network.revision = self.revision;
        self.changed(Noun::Network, network.id.0, ChangeOp::Put);
        self.state.networks.put(network);
    }

    /// Writes an image, new or changed.
    pub(crate) fn put_image(&mut self, mut image: images::ImageRecord) {
        if image.phase != api::images::ImagePhase::Uploading {
            // The URL may hold credentials, which only the download needs.
            image.download = None;
        }
        image.revision = self.revision;
        self.changed(Noun::Image, image.id.0, ChangeOp::Put);
        self.state.images.put(image);
    }

    /// Writes a host, new or changed.
    pub(crate) fn put_host(&mut self, mut host: hosts::HostRecord) {
        host.revision = self.revision;
        let old = self.state.hosts.share(host.id.0);
        self.written.hosts.entry(host.id).or_insert(old);
        if !self.state.has(Feature::Flapping) {
            crate::legacy::forget_losses(&mut host);
        }
        self.changed(Noun::Host, host.id.0, ChangeOp::Put);
        self.state.hosts.put(host);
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

    /// The host is known.
    pub(crate) fn host_known(&self, host: HostId) -> Result<(), Refused> {
        match self.state.host(host) {
            Some(_) => Ok(()),
            None => Err(Refused::not_found("host", host)),
        }
    }
}
