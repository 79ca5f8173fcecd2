//! Keeps the state that a revert or a restore in place replaces, as a snapshot that expires.
//!
//! ```text
//!   request ─► the VM is off ─► undo point taken ─► revert or restore ─► the point's lifetime begins
//! ```
//! The point is taken only after the guest has stopped, so it holds every write. Undoing is an
//! ordinary revert to it.

use api::FaultCode;
use api::names::Name;
use api::snapshots::UNDO_POINTS_MAX;
use api::vms::VmPhase;

use super::{can_include, conceal, drop_freed, each, next_number, taken};
use crate::records::files::DEPTH_MAX;
use crate::records::schedules::Lifetime;
use crate::records::table::Owned as _;
use crate::records::vms::snapshots::{SnapshotAct, SnapshotRecord, SnapshotWork, Undo, written};
use crate::records::{Feature, Reason, Refused, Report, State, VmRecord, VolumeRecord};
use crate::rules::vms::files_location::may_have_firmware_state;
use crate::transitions::Step;
use crate::transitions::vms::snapshot_labels;

/// The places in a chain that are freed in advance, for the next snapshot and its undo point.
const CHAIN_RESERVE: usize = 3;

/// The operation that replaces a VM's state.
#[derive(Clone, Copy)]
pub(crate) enum Before<'a> {
    Revert(&'a SnapshotRecord),
    Restore,
}

/// The caller stores `take` as work, and its number as the VM's last.
#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) take: Option<SnapshotWork>,
    pub(crate) undo: Option<Undo>,
}

/// Whether a command that does not say so is to stay reversible.
pub(crate) fn is_wanted(step: &Step<'_>, asked: Option<bool>) -> bool {
    step.state.has(Feature::UndoPoints) && asked.unwrap_or(step.restrictions.no_destroy)
}

/// Whether a restore in place overwrites a TPM, which may be the only key to the replaced disks.
pub(crate) fn overwrites_tpm(state: &State, vm: &VmRecord) -> bool {
    vm.tpm && may_have_firmware_state(state, vm) && !state.home_has_failed(vm)
}

/// Plans the undo point. Without one, losing present data requires `destroy`.
pub(crate) fn plan(
    step: &Step<'_>,
    vm: &VmRecord,
    before: Before<'_>,
    asked: Option<bool>,
) -> Result<Plan, Refused> {
    let state = &*step.state;
    if !state.has(Feature::UndoPoints) || state.trash_settings().undo_hours == 0 {
        return Ok(Plan::default());
    }
    let obstacle = match is_wanted(step, asked).then(|| point(step, vm, before)) {
        Some(Ok(plan)) => return Ok(plan),
        Some(Err(obstacle)) => Some(obstacle),
        None => None,
    };
    // A restore writes new volumes, so it loses no data but the firmware's.
    let loss = match before {
        Before::Revert(_) => Some("reverting"),
        Before::Restore => overwrites_tpm(state, vm).then_some("overwriting the TPM state of"),
    };
    if let Some(loss) = loss {
        let allowed = step.may_destroy(format!("{loss} VM `{}` without an undo point", vm.name));
        allowed.map_err(|refused| match &obstacle {
            Some(it) => Refused::new(
                refused.code,
                format!("{}; {}", refused.message, it.message),
                it.hint.as_str(),
            ),
            None => refused,
        })?;
    }
    let undo = obstacle.map(|it| Undo::Impossible(it.message));
    Ok(Plan { take: None, undo })
}

fn point(step: &Step<'_>, vm: &VmRecord, before: Before<'_>) -> Result<Plan, Refused> {
    let state = &*step.state;
    let (target, description) = match before {
        Before::Revert(it) => (Some(it), format!("Before the revert to {}", it.name)),
        Before::Restore => {
            // A restore is the way out of a lost pool, and must not wait for it.
            let pools = written(vm).filter_map(|id| state.volume(id)?.pool);
            let mut pools = (pools.chain(state.home_pool(vm))).filter_map(|id| state.pool(id));
            pools.try_for_each(|it| it.ready_on(state, vm.host))?;
            (None, "Before the restore of a backup".to_owned())
        }
    };
    let mut detached = vm.retained();
    detached.retain(|id| target.is_some_and(|it| it.includes(*id)));
    let volumes = || written(vm).chain(detached.iter().copied());
    volumes().try_for_each(|id| can_include(state, vm, id))?;
    let (number, evicts) = (next_number(state, vm, volumes()), room(step, vm, target)?);
    let name = free_name(vm, &format!("undo-{number}"));
    let name = name.ok_or_else(|| Refused::exists("snapshot", format!("undo-{number}")))?;
    let settings = state.trash_settings();
    // The replaced volumes can stay in the trash for that long, and may need the TPM to unlock.
    let hours = match target.is_none() && overwrites_tpm(state, vm) {
        true => settings.undo_hours.max(settings.retention_hours),
        false => settings.undo_hours,
    };
    let take = SnapshotWork {
        ran: vm.is_up() || vm.phase == VmPhase::Suspended,
        description,
        is_undo_point: true,
        lifetime: lifetime(step, hours),
        detached,
        ..SnapshotWork::new(step.derived_task(vm.id), SnapshotAct::Take, name, number)
    };
    Ok(Plan {
        take: Some(take),
        undo: Some(Undo::Kept {
            point: number,
            evicts,
            hours,
        }),
    })
}

/// The older point that has to make room. Only a caller with `destroy` displaces one.
fn room(
    step: &Step<'_>,
    vm: &VmRecord,
    target: Option<&SnapshotRecord>,
) -> Result<Option<u32>, Refused> {
    let points = vm.snapshots.undo_points();
    let is_full = points.clone().count() >= UNDO_POINTS_MAX;
    // A deleted snapshot stays in the chain while an undo point branches off from it.
    let is_deep = vm.snapshots.taken.iter().any(|it| it.hidden)
        && (written(vm).filter_map(|id| step.state.volume(id)))
            .any(|it| it.files.chain(it.files.head()).len() + CHAIN_RESERVE >= DEPTH_MAX);
    let others = (points.clone()).filter(|it| target.is_none_or(|to| to.number != it.number));
    let due = others.filter_map(|it| Some((it.lifetime.expiry?.steady, it)));
    let next = due.min_by_key(|it| it.0).map(|it| it.1);
    match next.filter(|_| !step.restrictions.no_destroy) {
        Some(point) => Ok((is_full || is_deep).then_some(point.number)),
        None if !is_full => Ok(None),
        None => Err(Refused::exhausted(
            format!(
                "VM `{}` has reached the limit of {UNDO_POINTS_MAX} undo points",
                vm.name
            ),
            (next.or(points.clone().next())).map_or_else(String::new, |it| vm.how_to_pass(it)),
        )),
    }
}

fn free_name(vm: &VmRecord, stem: &str) -> Option<Name> {
    let others = (1..=vm.snapshots.taken.len()).map(|it| format!("{stem}-{it}"));
    let names = std::iter::once(stem.to_owned()).chain(others);
    (names.filter_map(|it| it.parse::<Name>().ok())).find(|it| vm.snapshots.named(it).is_none())
}

fn lifetime(step: &Step<'_>, hours: u32) -> Lifetime {
    snapshot_labels::lifetime(step, hours.saturating_mul(3600), None)
}

/// Handles the report on the undo point of a revert. `work` has been taken from `vm`.
pub(super) fn observed(
    step: &mut Step<'_>,
    mut vm: VmRecord,
    mut work: SnapshotWork,
    report: &Report,
) {
    let Some(first) = work.first.take() else {
        return;
    };
    match report {
        Report::Progress(_) => return,
        Report::Ready => {
            taken(step, &mut vm, &first, false);
            step.task_waits(work.task, None);
            vm.snapshots.work = Some(work);
        }
        Report::Failed(fault) => {
            if fault.code != FaultCode::VolumeChanged {
                each(step, first.volumes_to_take(&vm), |it| it.files.skip());
            }
            let mut error = fault.error();
            error.message = format!(
                "nothing was reverted, because the undo point could not be taken: {}",
                error.message
            );
            error.hint += "; or give up the present state with `--no-undo`";
            step.task_failed(work.task, error);
            vm.tasks.retain(|it| *it != work.task);
        }
    }
    step.put_vm(vm);
}

/// Starts the point's lifetime anew, however long the operation took, and evicts the older point.
pub(crate) fn completed(step: &Step<'_>, vm: &mut VmRecord, undo: Option<&Undo>) {
    let Some(Undo::Kept {
        point,
        evicts,
        hours,
    }) = undo
    else {
        return;
    };
    let Some(kept) = vm.snapshots.taken.iter_mut().find(|it| it.number == *point) else {
        return;
    };
    if let Some((old, new)) = kept.lifetime.expiry.zip(lifetime(step, *hours).expiry)
        && old.steady < new.steady
    {
        kept.lifetime.expiry = Some(new);
    }
    if let Some(number) = evicts {
        discard(step.state, vm, *number);
    }
}

/// A restore gives each new volume the name of the one that it replaces. When that one returns,
/// the two exchange their names.
pub(super) fn return_names(step: &mut Step<'_>, before: &VmRecord, after: &VmRecord) {
    let only_in = |one: &VmRecord, other: &VmRecord| {
        let ids = written(one).filter(|id| written(other).all(|it| it != *id));
        let live = ids.filter(|id| !step.state.is_trashed(id.0));
        Vec::from_iter(live.filter_map(|id| step.state.volume(id).cloned()))
    };
    let (mut leaving, returning) = (only_in(before, after), only_in(after, before));
    let lineage = |it: &VolumeRecord| it.lineage.unwrap_or(it.id);
    for mut back in returning {
        let Some(at) = leaving.iter().position(|it| lineage(it) == lineage(&back)) else {
            continue;
        };
        let (id, mut gone) = (back.id.0, leaving.remove(at));
        std::mem::swap(&mut back.name, &mut gone.name);
        // A hidden record claims no name, so the two never have the same.
        step.state.volumes.set_trashed(id, true);
        step.put_volume(back);
        step.put_volume(gone);
        step.state.volumes.set_trashed(id, false);
    }
}

/// Deletes a point in the background.
pub(crate) fn discard(state: &State, vm: &mut VmRecord, number: u32) {
    let point = vm.snapshots.undo_points().find(|it| it.number == number);
    let new = free_name(vm, &format!("deleted-{number}"));
    if let Some((name, new)) = point.map(|it| it.name.clone()).zip(new) {
        conceal(vm, &name, new);
        drop_freed(state, vm);
    }
}

/// Refuses the loss of an undo point to a caller without `destroy`.
pub(crate) fn may_drop(step: &Step<'_>, snapshot: &SnapshotRecord) -> Result<(), Refused> {
    match snapshot.is_undo_point() {
        true => step.may_destroy(format!("deleting undo point `{}`", snapshot.name)),
        false => Ok(()),
    }
}

/// Like [`may_drop`], for the snapshots that a migration drops.
pub(crate) fn may_drop_all(
    step: &Step<'_>,
    vm: &VmRecord,
    after: Option<&VmRecord>,
) -> Result<(), Refused> {
    let remaining = after.iter().flat_map(|it| &it.snapshots.taken);
    let pairs = vm.snapshots.taken.iter().zip(remaining);
    (pairs.filter(|(old, new)| old != new)).try_for_each(|(it, _)| may_drop(step, it))
}

/// A point expires at a moment that no script expects, so requests wait for its deletion.
pub(crate) fn not_expiring(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    let work = vm.snapshots.work.as_ref();
    let work = work.filter(|it| it.act == SnapshotAct::Delete);
    match work.and_then(|it| vm.snapshots.named(&it.name)) {
        Some(point) if point.undo => {
            let message = format!("an undo point of VM `{}` is being deleted", vm.name);
            Err(Reason::Preparing.refusal(state, message))
        }
        _ => Ok(()),
    }
}

/// Why an operation in progress cannot be undone.
pub(crate) fn why_final(state: &State, undo: Option<&Undo>) -> Option<String> {
    Some(match undo {
        Some(Undo::Kept { .. }) => return None,
        Some(Undo::Impossible(why)) => why.clone(),
        None if !state.has(Feature::UndoPoints) => "not all hosts support undo points".to_owned(),
        None if state.trash_settings().undo_hours == 0 => "undo points are turned off".to_owned(),
        None => "the request keeps no undo point".to_owned(),
    })
}

/// A warning if an operation in progress displaces an older point.
pub(crate) fn eviction(vm: &VmRecord, undo: Option<&Undo>) -> Option<String> {
    let Undo::Kept { evicts, .. } = undo? else {
        return None;
    };
    let point = (vm.snapshots.undo_points()).find(|it| Some(it.number) == *evicts)?;
    Some(format!(
        "undo point `{}` of VM `{}` would be deleted to make room",
        point.name, vm.name
    ))
}
