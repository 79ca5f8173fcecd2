//! Copies that the VM's host writes sequentially: warm copies and exports.
//!
//! ```text
//!   Idle ─────────────► Snapshot ─► Copy ─► Idle                 a pass while the source runs
//!   Idle ─► Stopping ─► Snapshot ─► Copy ─► Confirm ─► Seal      the cutover
//!                                   Copy ─► Confirm ─► Seal      an export
//! ```
//! After the first pass, the volumes equal the entry's oldest snapshot, except in blocks that were
//! written between it and the newest. Each snapshot descends from the one before, so a pass from
//! the oldest to the newest also repairs what an interrupted pass has left. An entry thus holds at
//! most three snapshots: the base, the target of an interrupted pass, and the cutover's.

use api::ids::{HostId, VolumeId};
use api::import_plans::{ImportPhase, ImportProgress};
use api::units::Millis;
use serde::{Deserialize, Serialize};

use super::{cutover, plans, snapshots};
use crate::records::imports::passes::{Activity, DiskPass, Pass, Passes};
use crate::records::imports::{Entry, PassCheckpoint, PlanRecord};
use crate::records::volumes::on_demand::Origin;
use crate::records::{Order, Outcome, State};
use crate::transitions::Step;

/// A copy of a snapshot that is at most this old leaves little for the cutover.
const CURRENT_MS: u64 = 60_000;
/// The most passes in a row, for a guest that writes almost as fast as the copy reads.
const ROUNDS_MAX: u32 = 8;
/// The duration of a smaller delta pass says little about the throughput.
const RATE_SAMPLE_MIN: u64 = 64 << 20;

/// What the host of an incomplete volume has to do with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CopyWork {
    /// Fill it through a presence map.
    OnDemand,
    /// Neither read the source nor write the volume.
    Wait,
    /// Write a pass, and send [`PassReport`]s.
    Pass(PassOrder),
    /// The content is final: durably mark the copy as verified, then report `FoundComplete`.
    Seal,
}

/// One disk's part of a pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PassOrder {
    /// Identifies the pass in reports.
    pub id: u64,
    /// The index of the disk among those of the source VM.
    pub disk: u32,
    /// Copy only what was written after this snapshot. `None`: the whole disk.
    pub base: Option<String>,
    /// The snapshot to copy. `None`: export the stopped VM.
    pub target: Option<String>,
    /// The source is off, and the guest's downtime runs.
    pub is_final: bool,
}

/// What the VM's host reports about one disk's pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum PassReport {
    /// The volume was flushed up to this point.
    Checkpoint(PassCheckpoint),
    /// The whole pass is durable, and its files were unchanged after the last read.
    Finished(PassCheckpoint),
    /// The delta cannot be read while the source runs.
    Locked,
}

impl Pass {
    fn sum(&self, amount: fn(&PassCheckpoint) -> u64) -> u64 {
        let amounts = self.disks.iter().map(|it| amount(&it.checkpoint));
        amounts.fold(0, u64::saturating_add)
    }

    fn rate(&self, bytes: u64) -> Option<u64> {
        let elapsed_ms = self.reported_at.0.saturating_sub(self.started_at.0);
        (bytes.saturating_mul(1000).checked_div(elapsed_ms)).filter(|rate| *rate > 0)
    }

    fn progress(&self) -> ImportProgress {
        let total_bytes = self.sum(|it| it.total_bytes);
        let copied_bytes = self.sum(|it| it.copied_bytes).min(total_bytes);
        let rate = self.rate(copied_bytes);
        ImportProgress {
            copied_bytes,
            total_bytes,
            bytes_per_second: rate,
            eta_seconds: rate.map(|rate| (total_bytes - copied_bytes).div_ceil(rate)),
        }
    }
}

impl Passes {
    pub(super) fn begin(&mut self, step: &Step<'_>, disks: usize) {
        self.activity = Activity::Copy(Pass {
            id: step.revision,
            started_at: step.at,
            reported_at: step.at,
            disks: vec![DiskPass::default(); disks],
        });
    }

    fn is_recent(&self, now: Millis) -> bool {
        (self.synced_at).is_some_and(|at| now.0.saturating_sub(at.0) <= CURRENT_MS)
    }

    fn finish(&mut self, pass: &Pass, snapshot_at: Option<Millis>) {
        let (bytes, now) = (pass.sum(|it| it.read_bytes), pass.reported_at);
        if self.completed == 0 || bytes >= RATE_SAMPLE_MIN {
            self.bytes_per_second = pass.rate(bytes);
        }
        let has_stopped_shrinking = self.rounds > 0 && bytes >= self.last_bytes / 4 * 3;
        self.completed += 1;
        self.rounds += 1;
        (self.last_bytes, self.synced_at) = (bytes, snapshot_at);
        self.is_locked &= self.is_final;
        let has_caught_up =
            self.is_recent(now) || has_stopped_shrinking || self.rounds >= ROUNDS_MAX;
        // Only a second pass shows whether deltas are readable.
        match self.is_final {
            true => self.activity = Activity::Confirm,
            false if has_caught_up && self.completed > 1 => self.pause(now),
            false => self.activity = Activity::Idle,
        }
    }
}

impl Entry {
    /// The progress of the running pass.
    pub fn pass_progress(&self) -> Option<ImportProgress> {
        self.pass().map(Pass::progress)
    }

    /// The bytes that the running pass has copied and read. It has stalled if neither changes.
    pub fn pass_counters(&self) -> Option<(u64, u64)> {
        let pass = self.pass()?;
        Some((pass.sum(|it| it.copied_bytes), pass.sum(|it| it.read_bytes)))
    }

    /// Where a disk's part of the running pass continues.
    pub fn checkpoint(&self, order: &PassOrder) -> Option<PassCheckpoint> {
        let pass = self.pass().filter(|it| it.id == order.id)?;
        Some(pass.disks.get(order.disk as usize)?.checkpoint)
    }

    fn pass(&self) -> Option<&Pass> {
        match &self.passes.as_ref()?.activity {
            Activity::Copy(pass) if self.phase == ImportPhase::Copying => Some(pass),
            _ => None,
        }
    }

    pub(super) fn next_pass_at(&self, plan: &PlanRecord) -> Option<Millis> {
        let passes = self
            .warm()
            .filter(|it| it.is_resting() && self.phase == ImportPhase::Copying)?;
        Some(cutover::after(
            passes.current_since?,
            plan.sync_interval_seconds(),
        ))
    }
}

impl State {
    /// What the host of an incomplete volume has to do with it.
    pub fn copy_work(&self, volume: VolumeId) -> CopyWork {
        let Some(copy) = self.volume(volume).and_then(|it| it.on_demand.as_ref()) else {
            return CopyWork::Wait;
        };
        let (&Origin::Import { disk, .. }, Some((_, _, entry))) =
            (&copy.origin, self.import_of(copy.vm))
        else {
            return CopyWork::OnDemand;
        };
        let Some(passes) = &entry.passes else {
            // A read can lock a file, and so make the snapshot fail.
            return match entry.awaits_snapshot(self) && !entry.has_run(self) {
                true => CopyWork::Wait,
                false => CopyWork::OnDemand,
            };
        };
        if copy.is_halted || entry.phase != ImportPhase::Copying {
            return CopyWork::Wait;
        }
        let is_open = |pass: &Pass| {
            pass.disks
                .get(disk as usize)
                .is_some_and(|it| !it.is_finished)
        };
        match &passes.activity {
            Activity::Seal => CopyWork::Seal,
            Activity::Copy(pass) if is_open(pass) => CopyWork::Pass(PassOrder {
                id: pass.id,
                disk,
                base: entry
                    .snapshots
                    .first()
                    .filter(|_| passes.completed > 0)
                    .cloned(),
                target: entry.snapshots.last().cloned(),
                is_final: passes.is_final,
            }),
            _ => CopyWork::Wait,
        }
    }
}

/// Decides what an idle copy does next.
pub(super) fn proceed(step: &mut Step<'_>, plan: &PlanRecord, entry: &mut Entry) {
    let is_idle = |it: &Passes| it.activity == Activity::Idle && !it.is_resting();
    if !entry.passes.as_ref().is_some_and(is_idle) {
        return;
    }
    let (can_write, is_due) = (entry.has_writer(step.state), entry.cutover.is_due(step.at));
    let is_consolidating = snapshots::in_removal(step.state, plan, entry).is_some();
    let Some(passes) = &mut entry.passes else {
        return;
    };
    let is_current = passes.current_since.is_some();
    if !can_write || (is_current && !is_due) {
        passes.has_turn = false;
        return;
    }
    if is_consolidating {
        return;
    }
    if is_current {
        cutover::begin_warm(step, entry);
        // A cutover that was refused gives its turn up.
        proceed(step, plan, entry);
    } else if !passes.is_warm || entry.snapshots.len() > 1 {
        // An interrupted pass is repeated without a new snapshot.
        passes.begin(step, entry.volumes.len());
    } else {
        passes.activity = Activity::Snapshot;
        snapshots::request(step, plan, entry);
    }
}

/// Lets ready copies cut over or catch up, and returns whether any may. The plan's concurrency
/// limits each of the two separately, so that neither waits for initial copies, which take hours.
pub(super) fn grant_turns(step: &mut Step<'_>, plan: &PlanRecord) -> bool {
    let (state, now) = (&*step.state, step.at);
    let mut changed = Vec::new();
    for cuts_over in [true, false] {
        let peers = plan
            .entries
            .iter()
            .enumerate()
            .filter_map(|(index, entry)| {
                let passes = entry.warm().filter(|_| entry.is_under_way())?;
                let is_peer = (passes.is_final || entry.cutover.is_due(now)) == cuts_over;
                (is_peer && entry.has_writer(state)).then_some((index, entry, passes))
            });
        let (busy, mut waiting): (Vec<_>, Vec<_>) = peers.partition(|it| it.2.has_turn);
        waiting.retain(|it| it.2.is_ready && (cuts_over || it.2.current_since.is_none()));
        if !cuts_over {
            waiting.order_by_key(|it| it.2.synced_at);
        }
        waiting.truncate((plan.concurrency() as usize).saturating_sub(busy.len()));
        for (index, entry, passes) in waiting {
            let (mut entry, mut passes) = (entry.clone(), passes.clone());
            passes.has_turn = true;
            if !passes.is_locked && !passes.is_recent(now) {
                passes.expire();
            }
            entry.passes = Some(passes);
            changed.push((index, entry));
        }
    }
    let is_granted = !changed.is_empty();
    plans::put_entries(step, plan, changed);
    is_granted
}

/// Ends a warm copy's pass or cutover early. Keeps the base and the newest confirmed snapshot.
pub(super) fn interrupt(step: &mut Step<'_>, entry: &mut Entry) {
    if entry.awaits_snapshot(step.state) {
        snapshots::release(step, entry.snapshots.pop());
    }
    if entry.snapshots.len() > 2 {
        snapshots::release(step, [entry.snapshots.remove(1)]);
    }
    if let Some(passes) = &mut entry.passes {
        passes.pause(step.at);
    }
}

/// Applies a report. It is void unless `host` has the VM and `id` is the volume's running pass.
pub(super) fn observed(
    step: &mut Step<'_>,
    (volume, id): (VolumeId, u64),
    host: HostId,
    report: PassReport,
) -> Option<Outcome> {
    let state = &*step.state;
    let CopyWork::Pass(order) = state.copy_work(volume) else {
        return None;
    };
    let vm = state.vm(state.volume(volume)?.on_demand.as_ref()?.vm)?;
    let (plan, index, entry) = state
        .import_of(vm.id)
        .filter(|_| vm.host == host && order.id == id)?;
    let (plan, mut entry) = (plans::get(state, plan.id).ok()?, entry.clone());
    let (mut pass, snapshot_at) = (entry.pass()?.clone(), entry.newest_snapshot_at(state));
    let passes = entry.passes.as_mut()?;
    match report {
        PassReport::Locked if order.is_final || order.base.is_none() => return None,
        PassReport::Locked => {
            passes.is_locked = true;
            passes.pause(step.at);
        }
        PassReport::Checkpoint(checkpoint) | PassReport::Finished(checkpoint) => {
            pass.reported_at = step.at;
            *pass.disks.get_mut(order.disk as usize)? = DiskPass {
                checkpoint,
                is_finished: matches!(report, PassReport::Finished(_)),
            };
            if pass.disks.iter().any(|it| !it.is_finished) {
                passes.activity = Activity::Copy(pass);
            } else {
                passes.finish(&pass, snapshot_at);
                // No consolidation runs during the downtime.
                if !order.is_final {
                    let older = entry.snapshots.len().saturating_sub(1);
                    snapshots::release(step, entry.snapshots.drain(..older));
                }
            }
        }
    }
    plans::put_entries(step, &plan, vec![(index, entry)]);
    Some(Outcome::object(volume.0))
}
