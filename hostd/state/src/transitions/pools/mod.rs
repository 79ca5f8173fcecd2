//! Creates and deletes pools, and records what hosts report about them.
//!
//! ```text
//! create ─► Creating ──ready──► Ready ◄─┐
//!               │                 │  failed / ready again (a server, a cable)
//!               └──failed──► Failed ◄───┘         any of them ──delete──► Deleting ──removed──► gone
//! ```
//!
//! Every host has every pool: see [`everywhere`]. A pool that is given up keeps its files: nothing is deleted that no
//! volume's record speaks of.

pub(crate) mod block;
pub mod datastore;
pub(crate) mod luns;
pub mod lvm;
pub mod nfs_locks;
pub mod replicated;
pub(crate) mod update;

use api::condition::Condition;
use api::events::Noun;
use api::ids::{HostId, PoolId, TaskId};
use api::limits::RateLimits;
use api::names::{Name, Ref};
use api::pools::{Medium, PoolCreate, PoolKind, PoolPhase};
use api::tasks::TaskKind;

use crate::records::pools::datastore::DatastoreRecord;
use crate::records::pools::phase;
use crate::records::presence::{Missing, Presence};
use crate::records::{Gather, Outcome, PoolRecord, Refused, Report, State, Table, VmRecord};
use crate::rules::trash_space::Container;
use crate::rules::vms::spec;
use crate::transitions::everywhere::{self, Everywhere};
use crate::transitions::images::superseded;
use crate::transitions::{Step, moves};

/// Longest name of a server: what DNS allows (RFC 1035 §2.3.4).
const SERVER_LEN_MAX: usize = 253;
/// Longest path of an export, bytes.
const EXPORT_LEN_MAX: usize = 1024;

impl PoolRecord {
    /// A pool that no host has connected to yet.
    fn new(step: &Step<'_>, id: PoolId, name: &Name, kind: PoolKind) -> Self {
        Self {
            id,
            name: name.clone(),
            datastore: DatastoreRecord::for_kind(&kind),
            kind,
            status: None,
            luns: Vec::new(),
            replication: None,
            disk_change: None,
            evacuation: None,
            nfs_locks: None,
            survey_epoch: None,
            has_lost_writes: false,
            vacated_at: None,
            removal: None,
            paths: Vec::new(),
            former_id: None,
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
    crate::rules::target_servers::check_outside(step.state, &kind)?;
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

/// Deletes an empty pool. [`crate::jobs::removals`] purges its trash first.
pub(crate) fn delete(step: &mut Step<'_>, id: PoolId, task: TaskId) -> Result<Outcome, Refused> {
    let mut pool: PoolRecord = everywhere::get(step, id.0)?;
    let waiting = pool.removal.take().map(|it| it.task);
    check_not_deleting(&pool)?;
    check_no_volumes(step.state, &pool)?;
    check_unneeded(step.state, &pool)?;
    if !step.state.hidden_in(Container::Pool(id)).is_empty() {
        return Err(Refused::in_use(
            format!("the trash has data in pool `{}`", pool.name),
            "empty the trash first",
        ));
    }
    if waiting != Some(task) {
        step.task_begin(task, TaskKind::PoolDelete, id.0)?;
        if let Some(earlier) = waiting {
            step.task_failed(earlier, superseded("pool"));
        }
    }
    lvm::abandon_change(step, &mut pool);
    everywhere::give_up(step, pool, task);
    replicated::begin_deletion(step, id);
    Ok(Outcome::task(id.0, task))
}

pub(crate) fn check_not_deleting(pool: &PoolRecord) -> Result<(), Refused> {
    if pool.phase != PoolPhase::Deleting && pool.removal.is_none() {
        return Ok(());
    }
    Err(Refused::wrong_phase(
        format!("pool `{}` is being deleted", pool.name),
        "wait for the task to finish",
    ))
}

/// Refuses while the pool has a volume outside the trash.
pub(crate) fn check_no_volumes(state: &State, pool: &PoolRecord) -> Result<(), Refused> {
    match state.live_volumes().find(|it| it.pool == Some(pool.id)) {
        None => Ok(()),
        Some(volume) => Err(Refused::in_use(
            format!("volume `{}` is in pool `{}`", volume.name, pool.name),
            "delete the pool's volumes first",
        )),
    }
}

/// Refuses while anything but its volumes and the trash needs the pool.
pub(crate) fn check_unneeded(state: &State, pool: &PoolRecord) -> Result<(), Refused> {
    let (id, name) = (pool.id, &pool.name);
    // The other kinds of pools leave their data on the storage.
    if matches!(pool.kind, PoolKind::LvmThin(_) | PoolKind::Replicated(_))
        && let Some((_, found)) = state.unknown_volumes_in(id).first()
    {
        return Err(Refused::in_use(
            format!("deleting pool `{name}` would erase the unknown volume `{found}`"),
            crate::rules::survey::UNKNOWN_DATA,
        ));
    }
    block::check_no_dependents(state, id)?;
    moves::check_pool_unused(state, id)
}

/// A host has given it up.
pub(crate) fn removed(step: &mut Step<'_>, id: PoolId, host: HostId) -> Result<Outcome, Refused> {
    everywhere::removed::<PoolRecord>(step, id.0, host)
}

/// The pool of this id or name, for something new.
pub(crate) fn open<'s>(state: &'s State, reference: &Ref) -> Result<&'s PoolRecord, Refused> {
    let pool = state.pool_ref(reference);
    let pool = pool.ok_or_else(|| Refused::not_found("pool", reference))?;
    if pool.phase == PoolPhase::Deleting || pool.removal.is_some() {
        return Err(Refused::not_ready(
            format!("pool `{}` is being deleted", pool.name),
            "choose another pool",
        ));
    }
    Ok(pool)
}

/// Records the other pool that a host has found in the export.
pub(crate) fn former_id_observed(
    step: &mut Step<'_>,
    id: PoolId,
    former_id: Option<PoolId>,
) -> Result<Outcome, Refused> {
    let pool: PoolRecord = everywhere::get(step, id.0)?;
    step.put_pool(PoolRecord { former_id, ..pool });
    Ok(Outcome::object(id.0))
}
