//! Live migration: which host owns a VM while two hosts have a process for it.
//!
//! ```text
//!   migrate ─► the source owns the VM ── Received ─► the destination owns it ── Resumed ─► done
//!                 │ Failed, cancel, a lost host          (new generation)
//!                 └─► the source resumes the guest
//! ```
//! The source pauses the guest before the destination can report `Received`, and resumes it only
//! after seeing the migration end without a switch-over. The destination runs the guest only after
//! seeing the switch-over. The log orders these two outcomes, so at most one of them happens.

pub(crate) mod cold;
pub(crate) mod evacuation;
mod host_pools;

use api::ApiError;
use api::ids::{HostId, PoolId, TaskId, VmId};
use api::migration::{BANDWIDTH_MIN, Migration, MigrationPhase, MigrationProgress, VmMigrate};
use api::tasks::TaskKind;
use api::units::Percent;
use api::vms::VmPhase;
use serde::{Deserialize, Serialize};

use super::life;
use crate::records::vms::migration::ActiveMigration;
use crate::records::{Fault, Feature, Outcome, Reason, Refused, State, VmRecord};
use crate::rules::conflicts::Operation;
use crate::rules::vms::failover;
use crate::rules::vms::migration::verdict::{self, Reserve};
use crate::rules::{self, numa, placement};
use crate::transitions::{Step, backups, images};

/// What a host reports about a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum MigrationReport {
    /// The source's measurements.
    Progress(MigrationProgress),
    /// The destination has the complete state of the paused guest. This is the switch-over.
    Received,
    /// The guest runs on the destination.
    Resumed {
        /// The final measurements.
        progress: MigrationProgress,
        /// The time since the first byte.
        total_ms: u64,
        /// How long the guest was paused.
        downtime_ms: u64,
    },
    /// Either host gave up. Ignored after the switch-over.
    Failed(Fault),
    /// The host that does not own the VM has removed its process and files.
    CleanedUp,
    /// The destination has no copy of the VM's volumes, so a later one is this migration's.
    Vacant,
}

/// Starts a migration that a user or the load balancer requested.
pub(crate) fn request(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
    spec: &VmMigrate,
) -> Result<Outcome, Refused> {
    let vm = life::get(step, id)?;
    if let Some(limit) = spec.bytes_per_second.filter(|limit| *limit < BANDWIDTH_MIN) {
        return Err(Refused::invalid(
            format!("the bandwidth limit of {limit} bytes per second is below 1 MiB per second"),
            "raise or omit the limit",
        ));
    }
    let (host, pool) =
        host_pools::requested(step.state, &vm, spec.to.as_ref(), spec.pool.as_ref())?;
    let after = spec
        .drop_snapshots
        .then(|| rules::vms::migration::without_snapshots(step.state, &vm));
    super::snapshots::undo::may_drop_all(step, &vm, after.as_ref())?;
    let judged = after.as_ref().unwrap_or(&vm);
    let to = verdict::destination_with(step.state, judged, host.as_ref(), pool, Reserve::Keep)?;
    begin(step, vm, task, to, pool, spec.bytes_per_second)?;
    Ok(Outcome::task(id.0, task))
}

fn begin(
    step: &mut Step<'_>,
    mut vm: VmRecord,
    task: TaskId,
    to: HostId,
    named_pool: Option<PoolId>,
    bytes_per_second: Option<u64>,
) -> Result<(), Refused> {
    let pool = rules::vms::migration::choose(step.state, &vm, to, named_pool)?;
    step.task_begin(task, TaskKind::VmMigrate, vm.id.0)?;
    let active = ActiveMigration {
        task,
        from: vm.host,
        to,
        from_generation: vm.generation,
        to_generation: vm.next_generation(),
        leased: failover::takes_lease(step.state, &vm),
        bytes_per_second,
        switched: false,
        cold: !vm.is_up(),
        pool,
    };
    update_task(step, active, |_| {});
    if !active.cold {
        backups::requeue(step, vm.id);
    }
    let needed: Vec<_> = verdict::needed_images(step.state, &vm).collect();
    images::want_on(step, to, needed);
    vm.tasks.push(task);
    vm.migrations.active = Some(active);
    vm.migrations.last_generation = active.to_generation;
    vm.migrations.is_unchecked = step.state.has(Feature::Intents)
        && (pool.is_some() || verdict::local_volumes(step.state, &vm).next().is_some());
    numa::assign(step.state, &mut vm, to);
    step.put_vm(vm);
    Ok(())
}

/// Cancels a VM's migration, unless it has switched over.
pub(crate) fn cancel(step: &mut Step<'_>, id: VmId) -> Result<Outcome, Refused> {
    let vm = life::get(step, id)?;
    let Some(active) = vm.migrations.active.filter(|active| !active.switched) else {
        return Err(Refused::wrong_phase(
            format!(
                "VM `{}` is not migrating, or has already switched over",
                vm.name
            ),
            "check the VM's host, and migrate the VM back if necessary",
        ));
    };
    let (message, hint) = (
        "the migration was cancelled",
        "the VM stays on its source host",
    );
    let error = ApiError::from(Reason::Cancelled.refusal_with(step.state, message, &[hint]));
    evacuation::give_up(step, active.from, id, &error.message);
    finish(step, vm, active, Err(error));
    Ok(Outcome::task(id.0, active.task))
}

/// Applies a host's report. A late or repeated report changes nothing.
pub(crate) fn observed(
    step: &mut Step<'_>,
    id: VmId,
    task: TaskId,
    report: &MigrationReport,
) -> Result<Outcome, Refused> {
    let mut vm = life::get(step, id)?;
    let active = vm.migrations.active.filter(|active| active.task == task);
    match (report, active) {
        (MigrationReport::CleanedUp, None) => {
            let (hosts, copies) = (
                &mut vm.migrations.stale_hosts,
                &mut vm.migrations.stale_copies,
            );
            copies.retain(|host, _| hosts.get(host) != Some(&task));
            hosts.retain(|_, stale| *stale != task);
            step.put_vm(vm);
        }
        (MigrationReport::Vacant, Some(_)) => {
            vm.migrations.is_unchecked = false;
            step.put_vm(vm);
        }
        (MigrationReport::Progress(progress), Some(active)) if !active.switched => {
            let total = progress.bytes_sent.saturating_add(progress.bytes_left);
            let percent = progress.bytes_sent.saturating_mul(100) / total.max(1);
            step.task_progress(task, Percent(u8::try_from(percent).unwrap_or(100)));
            update_task(step, active, |status| {
                let left = progress.bytes_left.saturating_mul(1000);
                status.eta_ms = left.checked_div(progress.bytes_per_second);
                status.progress = *progress;
            });
        }
        (MigrationReport::Received, Some(active)) if !active.switched => {
            update_task(step, active, |status| {
                status.progress.phase = MigrationPhase::SwitchOver;
            });
            switch_over(step, vm, active);
            if active.cold {
                cold::complete(step, id)?;
            }
        }
        (MigrationReport::Failed(fault), Some(active)) if !active.switched => {
            finish(step, vm, active, Err(fault.error()));
        }
        (
            MigrationReport::Resumed {
                progress,
                total_ms,
                downtime_ms,
            },
            Some(active),
        ) if active.switched => {
            update_task(step, active, |status| {
                status.progress = *progress;
                status.total_ms = Some(*total_ms);
                status.downtime_ms = Some(*downtime_ms);
            });
            finish(step, vm, active, Ok(()));
        }
        _ => {}
    }
    Ok(Outcome::object(id.0))
}

/// Moves the VM, its lease and its local volumes to the destination in one log entry.
fn switch_over(step: &mut Step<'_>, mut vm: VmRecord, mut active: ActiveMigration) {
    let volumes: Vec<_> = verdict::local_volumes(step.state, &vm).cloned().collect();
    for mut volume in volumes {
        volume.host = active.to;
        step.put_volume(volume);
    }
    if let Some(pool) = active.pool {
        vm = rules::vms::migration::without_snapshots(step.state, &vm);
        let former = host_pools::reassign(step, &vm, active.to, pool);
        let stale = vm.migrations.stale_copies.entry(active.from);
        stale.or_default().extend(former);
    }
    active.switched = true;
    vm.migrations.active = Some(active);
    let agent = vm.agent.filter(|generation| *generation == vm.generation);
    vm.agent = agent.map(|_| active.to_generation);
    vm.migrations.state_epoch += u64::from(step.state.has_state_volume(&vm));
    vm.host = active.to;
    vm.generation = active.to_generation;
    step.put_vm(vm);
}

fn finish(
    step: &mut Step<'_>,
    mut vm: VmRecord,
    active: ActiveMigration,
    result: Result<(), ApiError>,
) {
    update_task(step, active, |status| status.eta_ms = None);
    match result {
        Ok(()) if vm.has_snapshots_to_delete() => step.task_settles(active.task, vec![vm.id.0]),
        Ok(()) => step.task_succeeded(active.task),
        Err(error) => {
            evacuation::count_failure(step, active.from, active.to, vm.id, &error.message);
            step.task_failed(active.task, error);
        }
    }
    let stale = if active.switched {
        active.from
    } else {
        active.to
    };
    let is_unchecked = std::mem::take(&mut vm.migrations.is_unchecked);
    // If either host was removed, the other may hold the only copy of the local volumes.
    if step.state.host(active.from).is_none() || step.state.host(active.to).is_none() {
        vm.migrations.stale_copies.remove(&stale);
    } else if active.switched || !is_unchecked {
        vm.migrations.stale_hosts.insert(stale, active.task);
        if let Some(pool) = active.pool.filter(|_| !active.switched) {
            let partial: Vec<_> = rules::vms::migration::volumes(step.state, &vm)
                .map(|it| (it.id, pool))
                .collect();
            let copies = vm.migrations.stale_copies.entry(stale);
            copies.or_default().extend(partial);
        }
    }
    vm.migrations.active = None;
    vm.tasks.retain(|task| *task != active.task);
    step.put_vm(vm);
}

fn update_task(step: &mut Step<'_>, active: ActiveMigration, change: impl FnOnce(&mut Migration)) {
    let Some(mut task) = step.state.task(active.task).cloned() else {
        return;
    };
    change(task.migration.get_or_insert(Migration {
        from: active.from,
        to: active.to,
        progress: MigrationProgress::default(),
        eta_ms: None,
        total_ms: None,
        downtime_ms: None,
    }));
    step.task_put(task);
}

/// Fails the migrations to a host that has rebooted. A delayed `Received` from before the reboot
/// would otherwise switch over to a process that no longer exists.
pub(crate) fn destination_booted(step: &mut Step<'_>, host: HostId) {
    let incoming = step
        .state
        .migrating_vms()
        .filter(|vm| vm.migrations.receiver() == Some(host));
    let incoming = incoming.filter_map(|vm| Some((vm.clone(), vm.migrations.active?)));
    for (vm, active) in incoming.collect::<Vec<_>>() {
        let refused = Refused::not_ready("the destination host rebooted", "migrate the VM again");
        finish(step, vm, active, Err(refused.into()));
    }
}

/// Fails the migrations that the last command has made impossible. Runs after every command.
pub(crate) fn proceed(step: &mut Step<'_>) {
    let running = step.state.migrating_vms();
    let doomed = running.filter_map(|vm| {
        let active = vm.migrations.active?;
        let refused = can_continue(step.state, vm, active).err()?;
        Some((vm.clone(), active, refused))
    });
    for (vm, active, refused) in doomed.collect::<Vec<_>>() {
        finish(step, vm, active, Err(refused.into()));
    }
}

fn can_continue(state: &State, vm: &VmRecord, active: ActiveMigration) -> Result<(), Refused> {
    if active.cold {
        return cold::can_continue(state, vm, active);
    }
    let interrupted = |what: &str| {
        Err(Refused::wrong_phase(
            format!("VM `{}` {what}", vm.name),
            "check the VM's status and last exit",
        ))
    };
    if active.switched {
        return match vm.is_up() && vm.generation == active.to_generation {
            true => Ok(()),
            false => interrupted("stopped or restarted on the destination after the switch-over"),
        };
    }
    let is_running = matches!(vm.phase, VmPhase::Running | VmPhase::Paused);
    if !is_running || vm.generation != active.from_generation {
        return interrupted("stopped or restarted during the migration");
    }
    verdict::source_is_up(state, vm)?;
    let to = state.host(active.to);
    placement::serves(to.ok_or_else(|| Refused::not_found("host", active.to))?)?;
    verdict::is_portable(state, vm)?;
    state.permits_disks(Operation::MigrateDisks, vm)?;
    verdict::images_arrive(state, vm, active.to)
}

/// Ends all migrations in a recovered cluster, and deletes nothing: the recovered state may be
/// older than the disks, so a copy that it calls stale may be the current one.
pub(crate) fn abandon_all(step: &mut Step<'_>) {
    for mut vm in step.state.migrating_vms().cloned().collect::<Vec<_>>() {
        vm.migrations.stale_hosts.clear();
        vm.migrations.stale_copies.clear();
        step.put_vm(vm);
    }
    proceed(step);
}
