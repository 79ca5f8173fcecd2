//! A shared pool's life.
//!
//! ```text
//! create ─► Creating ──ready──► Ready ◄─┐
//!               │                 │  failed / ready again (a server, a cable)
//!               └──failed──► Failed ◄───┘         any of them ──delete──► Deleting ──removed──► gone
//! ```
//!
//! Every host has every pool: see [`everywhere`]. A pool that is given up keeps its files: nothing is deleted that no
//! volume's record speaks of.

use std::collections::BTreeMap;

use api::condition::Condition;
use api::events::Noun;
use api::ids::{HostId, PoolId, TaskId, VmId, VolumeId};
use api::limits::RateLimits;
use api::names::{Name, Ref};
use api::pools::{HostPaths, Medium, PoolCreate, PoolKind, PoolPhase, PoolStatus};
use api::tasks::TaskKind;
use api::units::Millis;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::apply::{Outcome, Step};
use crate::command::Report;
use crate::everywhere::{self, Everywhere, Missing, Presence};
use crate::ordering::Gather;
use crate::refused::Refused;
use crate::state::State;
use crate::table::{Record, Table};
use crate::vms::{VmRecord, spec};

pub(crate) mod block;
pub mod datastore;
pub mod evacuation;
pub mod luns;
pub mod lvm;
pub(crate) mod paths;
pub mod replicated;
pub(crate) mod update;

/// Longest name of a server: what DNS allows (RFC 1035 §2.3.4).
const SERVER_LEN_MAX: usize = 253;
/// Longest path of an export, bytes.
const EXPORT_LEN_MAX: usize = 1024;

/// A shared pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolRecord {
    /// Its id.
    pub id: PoolId,
    /// Its name.
    pub name: Name,
    /// What it is made of.
    pub kind: PoolKind,
    /// Its phase.
    pub phase: PoolPhase,
    /// Some host has had it. From then on it carries its id, and what does not is not the pool.
    pub founded: bool,
    /// Why it is not well.
    pub condition: Option<Condition>,
    /// The task that waits for it.
    pub task: Option<TaskId>,
    /// When it was created.
    pub created_at: Millis,
    /// The revision of its last change.
    pub revision: u64,
    /// The hosts that do not have it, and why if they said so.
    pub missing: Missing,
    /// How much all disks in it may do together.
    #[serde(default, skip_serializing_if = "RateLimits::is_empty")]
    pub limits: RateLimits,
    /// The last measurements of a block pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<PoolStatus>,
    /// May include obsolete entries; read it through [`State::lun_bindings`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub luns: Vec<luns::LunBinding>,
    /// The disks and monitors of a replicated pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<Box<replicated::Layout>>,
    /// The running change to the disks of an LVM pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_change: Option<Box<lvm::DiskChange>>,
    /// May include hosts that are down or removed; read it through [`State::pool_paths`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<HostPaths>,
    /// The admitted hosts and the metadata owner of a shared-LUN pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datastore: Option<Box<datastore::DatastoreRecord>>,
    /// The evacuation in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evacuation: Option<Box<evacuation::Evacuation>>,
}

impl Record for PoolRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

impl PoolRecord {
    /// A pool that no host has connected to yet.
    fn new(step: &Step<'_>, id: PoolId, name: &Name, kind: PoolKind) -> Self {
        Self {
            id,
            name: name.clone(),
            datastore: datastore::DatastoreRecord::for_kind(&kind),
            kind,
            status: None,
            luns: Vec::new(),
            replication: None,
            disk_change: None,
            evacuation: None,
            paths: Vec::new(),
            phase: PoolPhase::Creating,
            founded: false,
            condition: None,
            task: None,
            created_at: step.at,
            revision: 0,
            missing: step.state.hosts().map(|host| (host.id, None)).gather(),
            limits: RateLimits::default(),
        }
    }

    /// The running tasks that the pool owns.
    pub(crate) fn tasks(&self) -> std::collections::BTreeSet<TaskId> {
        let layout = self.replication.as_deref();
        let disks = layout.into_iter().flat_map(|it| &it.disks);
        let tasks = disks.filter_map(|disk| disk.task).chain(self.task);
        let tasks = tasks.chain(self.disk_change.as_ref().map(|it| it.task));
        let tasks = tasks.chain(self.evacuation.as_ref().map(|it| it.status.task));
        tasks.chain(layout.and_then(|it| it.recovery)).gather()
    }

    /// Where it is in its life on one host.
    pub fn phase_on(&self, host: HostId) -> PoolPhase {
        match self.phase {
            PoolPhase::Deleting => PoolPhase::Deleting,
            _ => phase(everywhere::on(&self.missing, host)),
        }
    }

    /// The host has it, and reaches it as far as is known.
    pub(crate) fn ready_on(&self, state: &State, host: HostId) -> Result<(), Refused> {
        let (what, hint) = match self.phase_on(host) {
            _ if self.kind.host().is_some_and(|owner| owner != host) => (
                "does not have the disks of",
                "choose the pool's host, or a shared pool",
            ),
            PoolPhase::Ready if self.excludes(host) => {
                ("is fenced from", "the host rejoins when it is online")
            }
            PoolPhase::Ready => return Ok(()),
            PoolPhase::Creating => ("has not mounted", crate::refused::TRANSIENT),
            PoolPhase::Failed => ("cannot reach", "check the pool's condition"),
            PoolPhase::Deleting => ("is unmounting", "choose another pool"),
        };
        let name = state.host(host).map(|host| host.name.as_str());
        Err(Refused::not_ready(
            format!("host `{}` {what} pool `{}`", name.unwrap_or("?"), self.name),
            hint,
        ))
    }
}

impl Everywhere for PoolRecord {
    const NOUN: Noun = Noun::Pool;
    const WORD: &'static str = "pool";

    fn table(state: &State) -> &Table<Self> {
        &state.pools
    }
    fn table_mut(state: &mut State) -> &mut Table<Self> {
        &mut state.pools
    }
    fn put(self, step: &mut Step<'_>) {
        step.put_pool(self);
    }
    fn missing(&self) -> &Missing {
        &self.missing
    }
    fn missing_mut(&mut self) -> &mut Missing {
        &mut self.missing
    }
    fn task_mut(&mut self) -> &mut Option<TaskId> {
        &mut self.task
    }
    fn is_deleting(&self) -> bool {
        self.phase == PoolPhase::Deleting
    }
    fn set_deleting(&mut self) {
        self.phase = PoolPhase::Deleting;
    }
    fn forget(&self, state: &mut State) {
        state.encryption.required_pools.remove(&self.id);
    }
    fn set_presence(&mut self, presence: Presence, why: Option<Condition>) {
        (self.phase, self.condition) = (phase(presence), why);
    }
}

/// Where a pool is in its life that is not wanted gone.
pub(crate) fn phase(presence: Presence) -> PoolPhase {
    match presence {
        Presence::Coming => PoolPhase::Creating,
        Presence::There => PoolPhase::Ready,
        Presence::Failed => PoolPhase::Failed,
    }
}

impl State {
    /// How much those disks of a host's VMs may do that are in pools: no more than their own limits, nor than an equal share of their pool's among all
    /// disks there of VMs that are up, on any host. So hosts need not tell each other what is used.
    pub fn shares(&self, host: HostId) -> Vec<(VmId, VolumeId, RateLimits)> {
        let (mut counts, mut here) = (BTreeMap::<PoolId, u64>::new(), Vec::new());
        let is_limited = self.pools().any(|pool| !pool.limits.is_empty());
        for vm in self
            .vms()
            .filter(|vm| vm.is_up() && (is_limited || vm.host == host))
        {
            for disk in &vm.disks {
                let Some(pool) = self
                    .volume(disk.volume)
                    .and_then(|volume| self.pool(volume.pool?))
                else {
                    continue;
                };
                *counts.entry(pool.id).or_default() += 1;
                here.extend((vm.host == host).then_some((vm.id, disk, pool)));
            }
        }
        let shares = here.into_iter().map(|(vm, disk, pool)| {
            (
                vm,
                disk.volume,
                disk.limits.within(&pool.limits, counts[&pool.id]),
            )
        });
        shares.collect()
    }

    /// The VM has a volume in the pool.
    pub(crate) fn uses(&self, vm: &VmRecord, pool: PoolId) -> bool {
        let mut volumes = vm.disks.iter().filter_map(|disk| self.volume(disk.volume));
        volumes.any(|volume| volume.pool == Some(pool)) || self.home_pool(vm) == Some(pool)
    }

    /// What a pool that a running VM uses suffers from: whatever the VM reads or writes there waits.
    pub(crate) fn storage_trouble(&self, vm: &VmRecord) -> Option<Condition> {
        let mut pools = self.pools().filter(|_| vm.is_up());
        pools.find_map(|pool| {
            let why = pool.missing.get(&vm.host)?.as_ref()?;
            let cause = format!("pool `{}`: {}", pool.name, why.cause);
            let trouble = Condition {
                cause,
                ..why.clone()
            };
            self.uses(vm, pool.id).then_some(trouble)
        })
    }
}

/// All disks in a pool may do so much together.
pub(crate) fn limit(
    step: &mut Step<'_>,
    id: PoolId,
    limits: &RateLimits,
) -> Result<Outcome, Refused> {
    let pool = step
        .state
        .pool(id)
        .ok_or_else(|| Refused::not_found("pool", id))?;
    spec::check_limits(&format!("pool `{}`", pool.name), limits)?;
    step.put_pool(PoolRecord {
        limits: *limits,
        ..pool.clone()
    });
    Ok(Outcome::object(id.0))
}

/// A shared pool is wanted.
pub(crate) fn create(
    step: &mut Step<'_>,
    id: PoolId,
    task: TaskId,
    spec: &PoolCreate,
) -> Result<Outcome, Refused> {
    Step::fresh(&step.state.pools, "pool", id.0, &spec.name)?;
    check(&spec.kind)?;
    let kind = block::resolve(step.state, &spec.kind)?;
    if let Some(other) = step
        .state
        .pools()
        .find(|other| kind.properties().medium == Medium::Files && other.kind == kind)
    {
        return Err(Refused::in_use(
            format!("pool `{}` already uses this export", other.name),
            "use that pool, or another export",
        ));
    }
    step.task_begin(task, TaskKind::PoolCreate, id.0)?;
    step.put_pool(PoolRecord {
        task: Some(task),
        ..PoolRecord::new(step, id, &spec.name, kind)
    });
    Ok(Outcome::task(id.0, task))
}

pub(crate) fn check(kind: &PoolKind) -> Result<(), Refused> {
    let PoolKind::Nfs { server, export } = kind else {
        return Ok(());
    };
    let fits = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b':' | b'_');
    if !(1..=SERVER_LEN_MAX).contains(&server.len()) || !server.bytes().all(fits) {
        return Err(Refused::invalid(
            format!("invalid server name `{}`", server.escape_debug()),
            "use a hostname or IP address, such as `nas.example.org`",
        ));
    }
    let plain = export.starts_with('/') && !export.chars().any(char::is_control);
    if !plain || export.len() > EXPORT_LEN_MAX || export.split('/').any(|part| part == "..") {
        return Err(Refused::invalid(
            format!("invalid export path `{}`", export.escape_debug()),
            "use the absolute path on the server, such as `/srv/vms`",
        ));
    }
    Ok(())
}

/// What became of it on a host.
pub(crate) fn observed(
    step: &mut Step<'_>,
    id: PoolId,
    host: HostId,
    report: &Report,
) -> Result<Outcome, Refused> {
    let trouble = |step: &Step<'_>| step.state.pool(id)?.missing.get(&host).cloned();
    let before = trouble(step);
    let outcome = judge(step, id, host, report)?;
    block::roll_back_creation(step, id)?;
    if trouble(step) != before {
        // VMs show what their storage suffers from.
        let waits = |vm: &&VmRecord| vm.host == host && step.state.uses(vm, id);
        let waiting: Vec<_> = step.state.vms().filter(waits).cloned().collect();
        for vm in waiting {
            step.put_vm(vm);
        }
    }
    Ok(outcome)
}

fn judge(
    step: &mut Step<'_>,
    id: PoolId,
    host: HostId,
    report: &Report,
) -> Result<Outcome, Refused> {
    if *report == Report::Ready {
        let mut pool: PoolRecord = everywhere::get(step, id.0)?;
        step.host_known(host)?;
        if pool.datastore.is_some() && !pool.founded {
            // Only the host that sets a datastore up can say that it exists.
            return Ok(Outcome::object(id.0));
        }
        let has_access = pool.kind.host().is_none_or(|owner| owner == host);
        if has_access && !pool.founded && pool.phase != PoolPhase::Deleting {
            pool.founded = true;
            step.put_pool(pool);
        }
    }
    everywhere::observed::<PoolRecord>(step, id.0, host, report)
}

/// Wanted gone; not while there are volumes in it.
pub(crate) fn delete(step: &mut Step<'_>, id: PoolId, task: TaskId) -> Result<Outcome, Refused> {
    let mut pool: PoolRecord = everywhere::get(step, id.0)?;
    let name = &pool.name;
    if pool.phase == PoolPhase::Deleting {
        return Err(Refused::wrong_phase(
            format!("pool `{name}` is being deleted"),
            "wait for the task to finish",
        ));
    }
    if let Some(volume) = step.state.volumes().find(|v| v.pool == Some(id)) {
        return Err(Refused::in_use(
            format!("volume `{}` is in pool `{name}`", volume.name),
            "delete the pool's volumes first",
        ));
    }
    block::check_no_dependents(step.state, id)?;
    crate::moves::check_pool_unused(step.state, id)?;
    step.task_begin(task, TaskKind::PoolDelete, id.0)?;
    lvm::abandon_change(step, &mut pool);
    everywhere::give_up(step, pool, task);
    replicated::begin_deletion(step, id);
    Ok(Outcome::task(id.0, task))
}

/// A host has given it up.
pub(crate) fn removed(step: &mut Step<'_>, id: PoolId, host: HostId) -> Result<Outcome, Refused> {
    everywhere::removed::<PoolRecord>(step, id.0, host)
}

/// The pool of this id or name, for something new.
pub(crate) fn open<'s>(state: &'s State, reference: &Ref) -> Result<&'s PoolRecord, Refused> {
    let pool = state.pool_ref(reference);
    let pool = pool.ok_or_else(|| Refused::not_found("pool", reference))?;
    if pool.phase == PoolPhase::Deleting {
        return Err(Refused::not_ready(
            format!("pool `{}` is being deleted", pool.name),
            "choose another pool",
        ));
    }
    Ok(pool)
}
