//! Carries out volume moves; [`hostd_state::transitions::moves`] describes the protocol.
//!
//! The daemon copies the files that do not change. The process of a running VM mirrors the head
//! file. An interrupted copy starts over as a new attempt.

mod firmware;

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use api::FaultCode;
use api::ids::{HostId, PoolId, VmId, VolumeId};
use api::pools::{PoolKind, PoolPhase};
use api::units::Percent;
use api::vms::VmPhase;
use futures_util::TryFutureExt as _;
use hostd_state::records::Reason;
use hostd_state::records::encryption::KeyOwner;
use hostd_state::records::space::Storage;
use hostd_state::records::volumes::moves::MoveMark;
use hostd_state::records::volumes::moves::{Move, MoveStage};
use hostd_state::transitions::moves::MoveReport;
use hostd_state::{Command, Fault, State};
use hostd_sys::background;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};
use vmm::disk::moving::MoveStep;

use super::{Agreed, HostBackends, Reconciler, RoundError, overlapping};
use crate::storage::driver::DriverError;
use crate::storage::moves::{Leftover, MovePlan, Rekey};
use crate::storage::passes;
use crate::storage::pools::HostVolumes;
use crate::storage::transfer::{VmFiles, VmFilesPart, VolumeFiles};
use crate::vms::BackendTypes;
use crate::vms::{Launcher, Phase, VmRequest, fault};

/// The interval of retries and of progress reports.
const RETRY: Duration = Duration::from_secs(1);
/// How often the mirror is polled. The guest's writes are slower until the commit.
const POLL: Duration = Duration::from_millis(100);
/// The most volumes that a host copies at a time.
const COPIES_MAX: usize = 4;
/// How often a mark is tried in a pool that may be full.
const MARK_ATTEMPTS: u32 = 3;

pub(super) struct MoveReconciler<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
}

/// `None` once the attempt has ended, because the stored ID and the keys may then have changed.
fn plan(state: &State, id: VolumeId, moving: &Move, rekey: Option<Rekey>) -> Option<MovePlan> {
    let volume = state
        .volume(id)
        .filter(|it| it.moving.as_ref() == Some(moving))?;
    let vm = moving.vm.and_then(|vm| state.vm(vm));
    let mut disks = vm.iter().flat_map(|vm| &vm.disks);
    let written = disks.any(|disk| disk.volume == id && !disk.read_only);
    let files = VolumeFiles {
        volume: state.stored_id(id),
        ..VolumeFiles::of(volume, moving.attempt.live && written)
    };
    let has_two_passes = moving.attempt.closes_firmware;
    let vm_files = moving
        .vm_files
        .filter(|_| moving.attempt.copies_vm_files || has_two_passes);
    let dropped = state.snapshots_to_drop(volume, moving.to);
    let kept = |mut all: VmFiles| {
        if has_two_passes {
            all.part = VmFilesPart::Immutable;
        }
        all.suspended = vm.and_then(|vm| vm.on_disk);
        all.dropped = dropped.iter().map(|it| it.number).collect();
        all.snapshots.retain(|it| !all.dropped.contains(it));
        all
    };
    Some(MovePlan {
        volume: (moving.from != moving.to || rekey.is_some()).then_some((files, moving.from)),
        vm_files: vm
            .zip(vm_files)
            .map(|(vm, from)| (kept(VmFiles::of(vm)), from.pool)),
        to: moving.to,
        rekey,
    })
}

/// The copies that a committed or aborted move has made obsolete.
fn leftovers(state: &State, id: VolumeId, moving: &Move) -> Vec<(Leftover, Option<PoolId>)> {
    let obsolete = |moved: bool, from| if moved { from } else { moving.to };
    let committed = moving.stage == MoveStage::Committed;
    let mut found = Vec::new();
    let volume = state
        .volume(id)
        .filter(|it| it.moving.as_ref() == Some(moving));
    // Files that are at the destination before the first attempt are not the move's.
    if moving.attempt.number == 0 {
        return found;
    }
    if let Some(stored) = volume.and_then(|it| state.second_copy_id(it)) {
        found.push((Leftover::Volume(stored), obsolete(committed, moving.from)));
    }
    if let Some((vm, from)) = moving.vm.zip(moving.vm_files) {
        let moved = committed && moving.attempt.copies_vm_files;
        found.push((
            Leftover::VmFiles(vm),
            state.state_pool(obsolete(moved, from.pool)),
        ));
    }
    // A deleted pool keeps its files.
    let exists = |pool| {
        state
            .pool(pool)
            .is_some_and(|it| it.phase != PoolPhase::Deleting)
    };
    found.retain(|(_, pool)| pool.is_none_or(exists));
    found
}

fn superseded() -> Fault {
    fault(
        FaultCode::MoveFailed,
        "the move was interrupted",
        "repeat the move",
    )
}

/// Tells a VM's process which parts of a block volume its next mirror can skip.
pub(super) async fn scan_source(
    launcher: &impl Launcher,
    pools: &HostVolumes,
    vm: VmId,
    volume: VolumeId,
) {
    let Some(scan) = pools.source_scan(volume) else {
        return;
    };
    let number = uuid::Uuid::new_v4().as_u64_pair().1;
    let ask = |step, files| launcher.request(vm, VmRequest::MoveDisk(volume, step, None, files));
    let failed = |error: std::io::Error| Fault::from(DriverError::from(error));
    let passed = async {
        ask(MoveStep::BeginScan(number), Vec::new()).await?;
        if let Some(ranges) = scan.finish().await.map_err(failed)? {
            let file = vmm::disk::usage::encode(&ranges).map_err(failed)?;
            ask(MoveStep::EndScan(number), vec![file]).await?;
        }
        Ok::<_, Fault>(())
    };
    if let Err(fault) = passed.await {
        warn!(%volume, cause = fault.cause, "no allocation map; reading the whole volume");
    }
}

pub(super) fn other_copy(code: FaultCode) -> Fault {
    let cause = "the destination has another copy of the volume, which may be newer";
    let next = "run `lqx pool survey`, then delete the copy that `lqx pool findings` lists";
    fault(code, cause, next)
}

impl<A: Agreed, B: BackendTypes> MoveReconciler<A, B> {
    fn current(&self, id: VolumeId) -> Option<Move> {
        self.agreed.read(|state| state.volume(id)?.moving.clone())
    }

    /// The generation of the VM's process, if there is one.
    fn process(&self, vm: VmId) -> Option<u64> {
        let mut processes = self.backends.launcher.list().into_iter();
        let process = processes.find(|it| it.vm == vm && !matches!(it.phase, Phase::Ended(_)));
        process.map(|it| it.generation)
    }

    /// Whether the attempt can still be committed.
    fn is_valid(&self, id: VolumeId, moving: &Move) -> bool {
        let generation = self
            .agreed
            .read(|state| Some(state.vm(moving.vm?)?.generation));
        let has_process = || moving.vm.and_then(|vm| self.process(vm)) == generation;
        self.current(id).as_ref() == Some(moving)
            && generation == moving.attempt.generation
            && (!moving.attempt.live || has_process())
    }

    async fn report(
        &self,
        volume: VolumeId,
        moving: &Move,
        report: MoveReport,
    ) -> Result<(), RoundError> {
        let task = moving.task;
        Ok(self
            .agreed
            .report(Command::VolumeMoveObserved {
                volume,
                task,
                report,
            })
            .await?)
    }

    async fn report_progress(&self, id: VolumeId, moving: &Move, percent: Percent) {
        let known = self
            .agreed
            .read(|state| Some(state.task(moving.task)?.progress));
        if known < Some(Percent(percent.0.min(99)))
            && let Err(error) = self.report(id, moving, MoveReport::Progress(percent)).await
        {
            debug!(volume = %id, %error, "could not report the progress of a move");
        }
    }

    /// Takes a move as far as it can go now.
    async fn advance(&self, id: VolumeId, moving: Move) -> Result<(), RoundError> {
        if moving.stage == MoveStage::Copying {
            self.attempt(id, &moving).await?;
        }
        match self.current(id) {
            Some(now) if now.task == moving.task && now.stage != MoveStage::Copying => {
                self.clean_up(id, &now).await
            }
            _ => Ok(()),
        }
    }

    async fn attempt(&self, id: VolumeId, before: &Move) -> Result<(), RoundError> {
        let vm = self.agreed.read(|state| {
            let vm = state.vm(before.vm?).filter(|vm| vm.host == self.host)?;
            Some((vm.id, vm.phase, vm.generation))
        });
        match vm {
            Some((_, VmPhase::Starting | VmPhase::Stopping, _)) => return Ok(()),
            Some((vm, VmPhase::Running | VmPhase::Paused, generation))
                if self.process(vm) != Some(generation) =>
            {
                return Ok(());
            }
            _ => {}
        }
        match self.check_destination(id, before).await {
            Err(fault) if !passes(&fault) => {
                return self.report(id, before, MoveReport::Failed(fault)).await;
            }
            checked => checked?,
        }
        let number = before.attempt.number + 1;
        self.report(id, before, MoveReport::Starting(number))
            .await?;
        let started = |it: &Move| {
            (it.task, it.attempt.number, it.stage) == (before.task, number, MoveStage::Copying)
        };
        let Some(moving) = self.current(id).filter(started) else {
            return Ok(());
        };
        // The reports of earlier attempts are void now.
        self.try_reopen_firmware(moving.vm).await;
        if number > 1 && !self.mark_during(id, &moving, None).await {
            return Ok(());
        }
        while self.is_valid(id, &moving) {
            let synchronized = async {
                self.prepare_firmware(id, &moving).await?;
                self.synchronize(id, &moving).await?;
                self.copy_firmware(id, &moving).await
            };
            match synchronized.await {
                Ok(report) => {
                    let mark = self.agreed.read(|state| {
                        state.second_copy_id(state.volume(id)?)?;
                        Some(MoveMark::new(state, moving.to, self.host))
                    });
                    if !self.mark_during(id, &moving, mark).await {
                        return Ok(());
                    }
                    return self.report(id, &moving, report).await;
                }
                Err(fault) => {
                    self.try_reopen_firmware(moving.vm).await;
                    // If the VM's process has just exited, the attempt is about to become invalid.
                    sleep(RETRY).await;
                    let transient = passes(&fault) || fault.code == FaultCode::VolumeInUse;
                    if !transient && self.is_valid(id, &moving) {
                        background::failed(&fault.cause);
                        warn!(volume = %id, cause = fault.cause, "a volume move failed");
                        return self.report(id, &moving, MoveReport::Failed(fault)).await;
                    }
                    let why = transient.then_some(fault);
                    super::report_wait(&self.agreed, Some(moving.task), why).await;
                }
            }
        }
        Ok(())
    }

    /// Fails a new move that would replace a copy of its volume or a state of its VM, even one that
    /// is not reported yet.
    async fn check_destination(&self, id: VolumeId, moving: &Move) -> Result<(), Fault> {
        let target = self.agreed.read(|state| {
            let is_due = moving.attempt.number == 0;
            state.second_copy_id(state.volume(id).filter(|_| is_due)?)
        });
        if let Some(stored) = target
            && self.backends.volumes.has_copy(moving.to, stored).await?
        {
            return Err(other_copy(FaultCode::MoveFailed));
        }
        let is_due = moving.vm_files.is_some() && moving.attempt.number == 0;
        let Some(vm) = moving.vm.filter(|_| is_due) else {
            return Ok(());
        };
        let pool = self.agreed.read(|state| state.state_pool(moving.to));
        let listed = self.backends.volumes.firmware_states(pool).await?;
        let storage = Storage::of(pool, self.host);
        if !listed.contains_key(&vm) || self.agreed.read(|it| it.may_replace_state(vm, storage)) {
            return Ok(());
        }
        let cause = "the destination has other UEFI variables or TPM state of the VM";
        let hint = Reason::FirmwareConflict.hint();
        Err(Fault {
            reason: self.agreed.read(|it| Reason::FirmwareConflict.stored(it)),
            ..fault(FaultCode::MoveFailed, cause, hint)
        })
    }

    /// Repeats [`Self::mark`]. Returns false if the attempt has ended instead.
    async fn mark_during(&self, id: VolumeId, moving: &Move, mark: Option<MoveMark>) -> bool {
        while !self.mark(id, moving, mark.clone()).await {
            sleep(RETRY).await;
            if !self.is_valid(id, moving) {
                return false;
            }
        }
        true
    }

    /// Sets or removes the mark on the source. Returns false if that has to be repeated. A lasting
    /// error is only logged, because a move is the way out of a full or failing pool.
    async fn mark(&self, id: VolumeId, moving: &Move, mark: Option<MoveMark>) -> bool {
        let source = self.agreed.read(|state| {
            let volume = state
                .volume(id)
                .filter(|it| it.moving.as_ref() == Some(moving))?;
            let has_marks = state.is_shared(volume);
            Some((moving.from.filter(|_| has_marks)?, state.stored_id(id)))
        });
        let Some((pool, stored)) = source else {
            return true;
        };
        // A full external Ceph pool passes its probes, and lets these requests time out.
        let may_be_full = |state: &State| {
            state.pool(pool).is_some_and(|it| {
                matches!(it.kind, PoolKind::CephRbd(_))
                    && it.phase_on(self.host) == PoolPhase::Ready
            })
        };
        for attempt in 1..=MARK_ATTEMPTS {
            match self
                .backends
                .volumes
                .set_move_mark(pool, stored, mark.clone())
                .await
            {
                Ok(()) => break,
                Err(fault) if passes(&fault) && !self.agreed.read(may_be_full) => return false,
                Err(fault) if passes(&fault) && attempt < MARK_ATTEMPTS => sleep(RETRY).await,
                Err(fault) => {
                    warn!(volume = %id, cause = fault.cause, "could not update the mark of a move");
                    break;
                }
            }
        }
        true
    }

    /// Records on storage that the mirror is complete.
    async fn unmark_destination(&self, id: VolumeId, moving: &Move) -> Result<(), Fault> {
        let copy = self.agreed.read(|state| {
            let pool = moving.to.filter(|it| state.marks_destination(*it))?;
            Some((pool, state.second_copy_id(state.volume(id)?)?))
        });
        match copy {
            Some((pool, stored)) => {
                self.backends
                    .volumes
                    .set_move_mark(pool, stored, None)
                    .await
            }
            None => Ok(()),
        }
    }

    /// The keys of a move that changes the key. Fails until this host can unwrap both.
    fn rekey(&self, id: VolumeId) -> Result<Option<Rekey>, Fault> {
        if !self.agreed.read(|state| state.move_changes_key(id)) {
            return Ok(None);
        }
        Ok(Some(Rekey {
            old: self.backends.volumes.key(KeyOwner::Volume(id))?,
            new: self.backends.volumes.key(KeyOwner::MoveTarget(id))?,
        }))
    }

    /// Returns `Ok` only if the new copy is complete and stays current.
    async fn synchronize(&self, id: VolumeId, moving: &Move) -> Result<(), Fault> {
        let rekey = self.rekey(id)?;
        let plan = self
            .agreed
            .read(|state| plan(state, id, moving, rekey.clone()))
            .ok_or_else(superseded)?;
        let is_open = self.agreed.read(|state| state.retainer(id).is_none());
        let Some(vm) = moving
            .vm
            .filter(|_| moving.attempt.live && is_open && plan.volume.is_some())
        else {
            return self.copy(id, moving, plan).await.map(drop);
        };
        let launcher = &self.backends.launcher;
        let ask =
            |step, key, files| launcher.request(vm, VmRequest::MoveDisk(id, step, key, files));
        let flattens = self.agreed.read(|state| {
            state
                .volume(id)
                .is_some_and(|it| state.move_flattens(it, moving.to))
        });
        // The process may still be mirroring for an earlier attempt.
        ask(MoveStep::Abort, None, Vec::new()).await?;
        let scan = scan_source(&self.backends.launcher, &self.backends.volumes, vm, id);
        tokio::pin!(scan);
        while timeout(RETRY, &mut scan).await.is_err() && self.is_valid(id, moving) {}
        if !self.is_valid(id, moving) {
            return Err(superseded());
        }
        let (chain, Percent(copied)) = self.copy(id, moving, plan).await?;
        let files = u8::try_from(chain.len()).unwrap_or(u8::MAX);
        let (start, key) = match rekey {
            Some(Rekey { new: key, .. }) => (MoveStep::StartRekeyed { files }, key),
            None if flattens => (MoveStep::StartFlattened { files }, None),
            None => (MoveStep::Start { files }, None),
        };
        ask(start, key, chain).await?;
        while self.is_valid(id, moving) {
            let status = match ask(MoveStep::Status, None, Vec::new()).await {
                Err(fault) if fault.code == FaultCode::VmSilent => Default::default(),
                response => response?.move_status()?,
            };
            if let Some(error) = status.error {
                return Err(fault(
                    super::extension::failure_code(&error, FaultCode::MoveFailed),
                    format!("could not mirror the volume: {error}"),
                    "check both pools, then repeat the move",
                ));
            }
            if status.synchronized {
                match self.unmark_destination(id, moving).await {
                    Err(fault) if passes(&fault) => {}
                    unmarked => return unmarked,
                }
            }
            let done = u128::from(status.bytes_total.saturating_sub(status.bytes_left));
            let share = done * u128::from(100_u8.saturating_sub(copied))
                / u128::from(status.bytes_total.max(1));
            self.report_progress(id, moving, Percent(copied + share as u8))
                .await;
            sleep(POLL).await;
        }
        Err(superseded())
    }

    /// Copies the immutable files. Never returns while the copy is still writing.
    async fn copy(
        &self,
        id: VolumeId,
        moving: &Move,
        plan: MovePlan,
    ) -> Result<(Vec<File>, Percent), Fault> {
        let (progress, seen) = watch::channel(Percent(0));
        let copying = self.backends.volumes.copy_to_pool(plan, progress);
        tokio::pin!(copying);
        while self.is_valid(id, moving) {
            let copied = timeout(RETRY, &mut copying).await;
            let percent = *seen.borrow();
            match copied {
                Ok(files) => return Ok((files?, percent)),
                Err(_) => self.report_progress(id, moving, percent).await,
            }
        }
        drop(seen);
        copying.await?;
        Err(superseded())
    }

    async fn clean_up(&self, id: VolumeId, moving: &Move) -> Result<(), RoundError> {
        let committed = moving.stage == MoveStage::Committed;
        // A move that never had its turn must not disturb the one that has.
        let vm = moving.vm.filter(|_| moving.attempt.number > 0);
        let reopened = self.reopen_firmware(vm).await;
        if let Some(vm) = vm.filter(|vm| self.process(*vm).is_some()) {
            let step = if committed {
                MoveStep::Commit
            } else {
                MoveStep::Abort
            };
            let request = VmRequest::MoveDisk(id, step, None, Vec::new());
            match self.backends.launcher.request(vm, request).await {
                // Such a process has never started a mirror.
                Err(fault) if fault.code == FaultCode::VmmOutdated => {}
                answer => drop(answer?),
            }
        }
        reopened?;
        if !committed && !self.mark(id, moving, None).await {
            return Ok(());
        }
        for (leftover, pool) in self.agreed.read(|state| leftovers(state, id, moving)) {
            match self.backends.volumes.remove_leftover(leftover, pool).await {
                Err(fault) if passes(&fault) || fault.code == FaultCode::VolumeInUse => {
                    return Ok(());
                }
                removed => removed?,
            }
        }
        info!(volume = %id, committed, "volume move ended");
        self.report(id, moving, MoveReport::CleanedUp).await
    }
}

impl<A: Agreed, B: BackendTypes> Reconciler for MoveReconciler<A, B> {
    const NAME: &'static str = "moves";

    /// Runs moves concurrently, and picks up new ones as long as any is running.
    async fn round(&self) -> Result<Duration, RoundError> {
        let reopened = self.reopen_abandoned_firmware().await;
        // Inline, because a move must not restart after a panic: its copy may still be writing.
        let moves = overlapping(|workers| {
            let wanted: Vec<_> = self.agreed.read(|state| {
                let moves = state
                    .volumes()
                    .filter_map(|it| Some((it.id, it.moving.clone()?)));
                moves
                    .filter(|(id, it)| it.host == self.host && !state.is_move_queued(*id))
                    .collect()
            });
            let mut copies = Vec::new();
            for (id, moving) in &wanted {
                copies.extend((moving.stage == MoveStage::Copying).then_some(*id));
            }
            for (id, moving) in wanted {
                if moving.stage != MoveStage::Copying || workers.has_room(COPIES_MAX, &copies) {
                    workers.add_inline(id, Box::pin(self.advance(id, moving).map_ok(|()| RETRY)));
                }
            }
        });
        reopened.and(moves.await)
    }
}
