//! The task of one copy: decides who writes, connects it to the source, and reports.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::FaultCode;
use api::ids::{VmId, VolumeId};
use api::vms::VmPhase;
use api::volumes::VolumePhase;
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::jobs::imports::{CopyWork, PassOrder};
use hostd_state::records::vms::changes::{PlugDevice, PlugHow};
use hostd_state::records::volumes::on_demand::{CopyProgress, OnDemand, Origin};
use hostd_state::transitions::volumes::on_demand::CopyReport;
use hostd_state::transitions::volumes::refresh::{CopyKey, RefreshReport};
use hostd_state::{Command, Fault};
use hostd_sys::background;
use hostd_sys::report::chain;
use hostd_sys::timers;
use tokio::sync::oneshot::error::TryRecvError;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, info, warn};
use vmm::disk::on_demand::{PresenceMap, Progress};
use vmm::lease::Lease;

use super::feed::Feed;
use super::pass::{Pass, RunningPass};
use super::source::{Difference, SourceError};
use super::stopped::{StoppedCopy, copy_failed, extend, no_space};
use super::{Copies, is_copied_on, refresh, socket};
use crate::reconcile::Agreed;
use crate::storage::pools::GrowingDisk;
use crate::vms::copies::copy_id;
use crate::vms::plan::planned_disk;
use crate::vms::{Launcher, PlannedDisk, VmRequest, VmResponse, fault};

/// How often a VM process is asked for its progress, and a failed step is repeated.
const TICK: Duration = Duration::from_secs(1);
/// How often the daemon's own copy is checked, which may be about to outgrow its device.
const STOPPED_TICK: Duration = Duration::from_millis(250);
/// The least time between two reports of progress, each of which is a log entry.
const REPORT_EVERY: Duration = Duration::from_secs(5);
/// After writes have failed for this long, the files are opened again: their locks may be lost.
const REOPEN_AFTER: Duration = Duration::from_secs(15);

/// Who may write to the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Writer {
    /// The VM's process of this generation.
    Process(u64),
    /// The daemon, because the VM is stopped.
    Daemon,
    /// The VM is about to start, get the disk or be deleted, or this host must not write.
    Nobody,
}

/// What the task acts on. A change wakes it at once.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Situation {
    writer: Writer,
    work: CopyWork,
    /// The presence map is still to be created. A copy in passes has none.
    needs_map: bool,
    /// A refresh grows the volume and reads the previous map, so no other host may be using them.
    may_create_map: bool,
    /// No other host can be using the VM's files.
    owns_files: bool,
    /// Other hosts can reach the volume, so the daemon writes only under this host's lease.
    is_shared: bool,
    /// Why the copy is halted.
    halt: Option<Fault>,
    /// Set while a removed host may still run the VM. Only a user's start rules that out.
    runs_elsewhere: Option<Fault>,
    disk: PlannedDisk,
    growing: Option<GrowingDisk>,
}

/// The task's memory. Nothing in it has to outlive the daemon.
struct Task<A, L> {
    copies: Arc<Copies<A, L>>,
    vm: VmId,
    volume: VolumeId,
    key: CopyKey,
    /// The copy as it was when the task began.
    initial: OnDemand,
    /// Why a refresh could not use its base.
    full_copy_cause: Option<String>,
    size_bytes: u64,
    feed: Arc<Feed>,
    writer: Writer,
    work: CopyWork,
    pass: Option<RunningPass>,
    stopped: Option<StoppedCopy>,
    /// Serves the writer's socket.
    server: Option<AbortOnDropHandle<()>>,
    present_bytes: u64,
    /// Every block is durable.
    is_filled: bool,
    /// Whether the VM's files mark the copy as verified. `None` until they have been read.
    is_verified: Option<bool>,
    /// The replicated state has the feed's halt, so a state without it means a resumption.
    is_halt_stored: bool,
    writes_fail_since: Option<Instant>,
    reported: CopyProgress,
    reported_at: Instant,
    reported_problem: Option<FaultCode>,
}

/// Runs until the copy has ended or been replaced, or its VM has left this host.
pub(super) async fn run<A: Agreed, L: Launcher>(copies: Arc<Copies<A, L>>, key: CopyKey) {
    let volume = key.volume;
    let record = copies.agreed.read(|state| {
        let record = state
            .volume(volume)
            .filter(|it| it.copy_key() == Some(key))?;
        Some((record.on_demand.clone()?, record.size.bytes()?))
    });
    let Some((copy, size_bytes)) = record else {
        return;
    };
    let sources = Arc::clone(&copies.sources);
    let mut task = Task {
        vm: copy.vm,
        volume,
        key,
        initial: copy.clone(),
        full_copy_cause: None,
        size_bytes,
        writer: Writer::Nobody,
        work: CopyWork::OnDemand,
        pass: None,
        stopped: None,
        server: None,
        present_bytes: copy.progress.present_bytes,
        is_filled: false,
        is_verified: None,
        is_halt_stored: false,
        writes_fail_since: None,
        reported: copy.progress,
        reported_at: Instant::now(),
        reported_problem: copy.problem.as_ref().map(|it| it.code.clone()),
        feed: Arc::new(Feed::new(sources, volume, size_bytes, copy)),
        copies,
    };
    while let Some(situation) = task.situation() {
        let problem = task.step(&situation).await.err();
        // A step that has lost a race with a start or a deletion has no problem to report.
        if task.situation().as_ref() == Some(&situation) {
            task.report_status(&situation, problem).await;
            task.wait(&situation).await;
        }
    }
    task.end().await;
}

impl<A: Agreed, L: Launcher> Task<A, L> {
    fn situation(&self) -> Option<Situation> {
        let Copies { agreed, host, .. } = &*self.copies;
        // The lease is read first: the state then includes everything that preceded its grant.
        let has_lease = vmm::lease::now_ms() < *agreed.lease().borrow();
        let mut processes = self.copies.launcher.list().into_iter();
        let process = processes.find(|it| it.vm == self.vm && !it.has_stopped());
        agreed.read(|state| {
            let volume = state.volume(self.volume);
            let volume = volume.filter(|it| it.copy_key() == Some(self.key));
            let volume = volume.filter(|it| is_copied_on(state, it, *host))?;
            let (copy, vm) = (volume.on_demand.as_ref()?, state.vm(self.vm)?);
            let disk = vm.disks.iter().find(|it| it.volume == self.volume)?;
            let is_accessible =
                (has_lease || !state.is_shared(volume)) && !vm.awaits_fence && !volume.is_unseen();
            let is_starting = vm.phase == VmPhase::Starting && is_accessible;
            let is_idle = matches!(vm.phase, VmPhase::Stopped | VmPhase::Failed)
                && is_accessible
                && vm.left_on.is_none()
                && !vm.may_run_elsewhere()
                && !state.is_shutting_down();
            let may_write = is_idle && !copy.is_halted;
            let halt = copy.problem.as_ref().filter(|_| copy.is_halted);
            let runs_elsewhere = vm.condition.as_ref().filter(|_| vm.may_run_elsewhere());
            let device = PlugDevice::Disk(self.volume);
            let mut plugs = vm.plugs.iter();
            let is_arriving = plugs.any(|it| it.device == device && it.how == PlugHow::Add);
            let has_passes =
                matches!(copy.origin, Origin::Import { .. }) && state.is_copied_in_passes(self.vm);
            Some(Situation {
                writer: match &process {
                    Some(_) if is_arriving => Writer::Nobody,
                    Some(process) => Writer::Process(process.generation),
                    None if may_write => Writer::Daemon,
                    None => Writer::Nobody,
                },
                work: state.copy_work(self.volume),
                needs_map: !copy.has_map && !has_passes,
                may_create_map: copy.refresh.is_none() || is_idle || is_starting,
                owns_files: process.is_some() || is_idle,
                is_shared: state.is_shared(volume),
                halt: halt.map(|it| fault(it.code.clone(), it.cause.clone(), &it.next)),
                runs_elsewhere: runs_elsewhere
                    .map(|it| fault(it.code.clone(), it.cause.clone(), &it.next)),
                disk: planned_disk(disk, state),
                growing: volume.pool.map(|pool| GrowingDisk {
                    pool,
                    volume: self.volume,
                    size_bytes: self.size_bytes,
                }),
            })
        })
    }

    async fn step(&mut self, situation: &Situation) -> Result<(), Fault> {
        self.note_pass();
        if situation.work != self.work {
            self.release();
            self.feed.resume();
            self.work = situation.work.clone();
        }
        if situation.writer != self.writer {
            self.release();
            self.writer = situation.writer;
            info!(volume = %self.volume, writer = ?self.writer, "the writer of a copy has changed");
        }
        match &situation.halt {
            Some(fault) => {
                self.feed.halt(fault.clone());
                self.is_halt_stored = true;
            }
            None if std::mem::take(&mut self.is_halt_stored) => self.feed.resume(),
            None => {}
        }
        if situation.needs_map {
            return match situation.may_create_map {
                true => self.create_map().await,
                false => situation.runs_elsewhere.clone().map_or(Ok(()), Err),
            };
        }
        if situation.owns_files && self.is_verified.is_none() {
            let volumes = &self.copies.volumes;
            if let Some(id) = self.key.refresh {
                // Without its map, a replaced copy cannot resume on a host whose state lags.
                volumes
                    .remove_maps_before(self.vm, self.volume, id.revision)
                    .await?;
            }
            self.is_verified = Some(volumes.is_verified(self.vm, self.key).await?);
        }
        if self.is_verified == Some(true) {
            self.report(CopyReport::FoundComplete).await;
            return Ok(());
        }
        match &situation.work {
            CopyWork::OnDemand => self.fill(situation).await,
            CopyWork::Wait => Ok(()),
            _ if self.writer != Writer::Daemon => {
                situation.runs_elsewhere.clone().map_or(Ok(()), Err)
            }
            CopyWork::Pass(order) => self.follow_pass(situation, order),
            CopyWork::Seal => self.seal().await,
        }
    }

    fn follow_pass(&mut self, situation: &Situation, order: &PassOrder) -> Result<(), Fault> {
        if let Some(pass) = self.pass.as_ref().filter(|it| !it.task.is_finished()) {
            let error = pass.status.borrow().error.clone();
            match error {
                Some(SourceError::Temporary(fault) | SourceError::Damaged(fault)) => {
                    return Err(fault);
                }
                Some(SourceError::Permanent(fault)) => self.feed.halt(fault),
                None => {}
            }
            return Ok(());
        }
        let copies = &self.copies;
        let until_ms = *copies.agreed.lease().borrow();
        if self.situation().as_ref() != Some(situation) {
            return Ok(());
        }
        let lease = Lease::new(situation.is_shared.then_some(until_ms));
        let pass = Pass {
            agreed: copies.agreed.clone(),
            host: copies.host,
            volumes: copies.volumes.clone(),
            sources: Arc::clone(&copies.sources),
            vm: self.vm,
            disk: situation.disk.clone(),
            growing: situation.growing,
            order: order.clone(),
            lease: lease.map_err(|error| copy_failed(chain(&error)))?,
        };
        self.pass = Some(pass.start());
        Ok(())
    }

    /// Scales the progress of the first pass to the volume's size.
    fn note_pass(&mut self) {
        let (Some(pass), CopyWork::Pass(order)) = (&self.pass, &self.work) else {
            return;
        };
        let written = pass.status.borrow().written;
        let scaled = u128::from(written.copied_bytes) * u128::from(self.size_bytes);
        if order.base.is_some() {
            self.present_bytes = self.size_bytes;
        } else if let Some(bytes) = scaled.checked_div(u128::from(written.total_bytes)) {
            self.present_bytes = bytes as u64;
        }
    }

    /// Without the mark, a restored cluster state could repeat a pass over the guest's writes.
    async fn seal(&mut self) -> Result<(), Fault> {
        let volumes = &self.copies.volumes;
        volumes.mark_verified(self.vm, self.key).await?;
        self.is_verified = Some(true);
        self.report(CopyReport::FoundComplete).await;
        Ok(())
    }

    async fn fill(&mut self, situation: &Situation) -> Result<(), Fault> {
        let outcome = match self.writer {
            _ if self.is_filled => Ok(()),
            Writer::Process(_) => self.follow_process().await,
            Writer::Daemon => self.follow_stopped(situation).await,
            Writer::Nobody => situation.runs_elsewhere.clone().map_or(Ok(()), Err),
        };
        // A failure becomes the feed's error.
        if self.is_filled && situation.owns_files && self.feed.verify().await.is_ok() {
            let (vm, volume) = (self.vm, self.volume);
            // Only a restored cluster state needs the mark, so the copy ends without it too.
            match self.copies.volumes.mark_verified(vm, self.key).await {
                Ok(()) => self.is_verified = Some(true),
                Err(fault) => warn!(%volume, cause = fault.cause, "could not mark a copy"),
            }
            self.report(CopyReport::Completed).await;
        }
        outcome
    }

    fn release(&mut self) {
        (self.stopped, self.server, self.writes_fail_since) = (None, None, None);
        self.pass = None;
    }

    async fn create_map(&mut self) -> Result<(), Fault> {
        let (vm, volume, size_bytes) = (self.vm, self.volume, self.size_bytes);
        let is_deleted = self.copies.agreed.read(|state| {
            let record = state.vm(vm);
            record.is_none_or(|it| it.phase == VmPhase::Deleting)
        });
        if is_deleted {
            return Ok(());
        }
        let (volumes, sources) = (&self.copies.volumes, &*self.copies.sources);
        if self.initial.refresh.is_some_and(|it| it.must_grow) {
            volumes.grow(volume, size_bytes).await?;
        }
        let difference = refresh::difference(volumes, sources, volume, &self.initial).await?;
        // The comparison may have taken longer than a failover.
        if self.situation().is_none_or(|it| !it.may_create_map) {
            return Ok(());
        }
        let absent = match difference {
            Difference::Ranges(ranges) => ranges,
            Difference::Unknown(cause) => {
                warn!(%volume, cause, "a refresh has to copy the whole disk");
                self.full_copy_cause = Some(cause);
                refresh::everything()
            }
        };
        let format = move |file: &std::fs::File| {
            let created = PresenceMap::create_partial(file, copy_id(volume), size_bytes, absent);
            created.map_err(|error| std::io::Error::other(chain(&error)))
        };
        volumes.create_presence_map(vm, self.key, format).await?;
        self.report(CopyReport::MapCreated).await;
        Ok(())
    }

    /// A socket for a writer that has none of this daemon's. A recovered source also gets a new
    /// one, because that clears its old error from the writer's progress.
    fn connect(&mut self, has_source: bool) -> Result<Option<std::os::fd::OwnedFd>, Fault> {
        let has_recovered = self.feed.take_recovery();
        if self.is_filled || (has_source && self.server.is_some() && !has_recovered) {
            return Ok(None);
        }
        let served = socket::serve(self.volume, Arc::clone(&self.feed));
        let (server, socket) = served.map_err(|error| copy_failed(chain(&error)))?;
        self.server = Some(server);
        Ok(Some(socket))
    }

    fn note(&mut self, progress: &Progress) {
        self.present_bytes = progress.present_bytes.min(self.size_bytes);
        self.is_filled = progress.is_complete;
    }

    async fn follow_process(&mut self) -> Result<(), Fault> {
        let (copies, vm, volume) = (Arc::clone(&self.copies), self.vm, self.volume);
        let response = copies.launcher.request(vm, VmRequest::CopyProgress).await;
        let all = match response.and_then(VmResponse::copies) {
            Ok(all) => all,
            // The process may be ending, or busy with a memory dump.
            Err(fault) => {
                debug!(%vm, cause = fault.cause, "could not read the progress of a copy");
                return Ok(());
            }
        };
        // The process of a later refresh must not get this source.
        if self.situation().is_none() {
            return Ok(());
        }
        let progress = all.iter().find(|it| it.copy_id == copy_id(volume));
        let progress = progress.ok_or_else(|| {
            let cause = "the VM's process does not copy this volume";
            fault(FaultCode::CopyFailed, cause, "restart the VM")
        })?;
        self.note(progress);
        match self.connect(progress.has_source)? {
            Some(socket) => {
                let attach = VmRequest::AttachCopySource(volume, socket);
                copies.launcher.request(vm, attach).await.map(drop)
            }
            None => problem_of(progress, &self.feed).map_or(Ok(()), Err),
        }
    }

    async fn follow_stopped(&mut self, situation: &Situation) -> Result<(), Fault> {
        let mut copy = match self.stopped.take() {
            Some(copy) => copy,
            None => {
                let (volumes, is_shared) = (&self.copies.volumes, situation.is_shared);
                let mut copy =
                    StoppedCopy::start(volumes, self.vm, self.key, &situation.disk, is_shared)
                        .await?;
                let granted = self.copies.agreed.lease();
                let until_ms = *granted.borrow();
                // Opening the files may have taken longer than a failover.
                if self.situation().as_ref() != Some(situation) {
                    return Ok(());
                }
                if is_shared {
                    copy.follow_lease(until_ms, granted);
                }
                copy
            }
        };
        let progress = copy.handle.progress();
        let ended = match copy.ended.try_recv() {
            Ok(ended) => Some(ended.map_err(|error| copy_failed(chain(&error)))),
            Err(TryRecvError::Closed) => Some(Err(copy_failed("the copy's thread has crashed"))),
            Err(TryRecvError::Empty) => None,
        };
        if let Some(ended) = ended {
            self.release();
            return ended.map(|progress| self.note(&progress));
        }
        // The copy counts as filled only once the thread has released the files.
        self.present_bytes = progress.present_bytes;
        let mut problem = problem_of(&progress, &self.feed);
        if let Some(socket) = self.connect(progress.has_source)? {
            copy.handle.attach(socket);
            problem = None;
        }
        let is_own = (problem.as_ref()).is_some_and(|it| self.feed.damage(&it.cause).is_none());
        let writes_fail = is_own && !progress.is_full && self.feed.error().is_none();
        let since = self.writes_fail_since.unwrap_or_else(Instant::now);
        self.writes_fail_since = writes_fail.then_some(since);
        match writes_fail && since.elapsed() > REOPEN_AFTER {
            true => self.release(),
            false => self.stopped = Some(copy),
        }
        match extend(&self.copies.volumes, situation.growing).await? {
            true => Ok(()),
            false => problem.map_or(Ok(()), Err),
        }
    }

    async fn report_status(&mut self, situation: &Situation, problem: Option<Fault>) {
        if situation.halt.is_some() {
            self.reported_problem = None;
            return;
        }
        let error = match problem {
            Some(fault) if fault.code == FaultCode::CopyMapLost => {
                Some(SourceError::Permanent(fault))
            }
            // The writer only repeats what the source has said.
            problem => self.feed.error().or(problem.map(SourceError::Temporary)),
        };
        let problem = match error {
            Some(SourceError::Permanent(fault)) => {
                background::failed(&fault.cause);
                warn!(volume = %self.volume, code = fault.code.as_str(), cause = fault.cause, "copy halted");
                self.is_halt_stored = self.report(CopyReport::Halted(fault)).await;
                return;
            }
            Some(SourceError::Temporary(fault) | SourceError::Damaged(fault)) => Some(fault),
            None => None,
        };
        let elapsed = self.reported_at.elapsed();
        let added = (self.present_bytes).saturating_sub(self.reported.present_bytes);
        let progress = CopyProgress {
            present_bytes: self.present_bytes,
            bytes_per_second: (added as f64 / elapsed.max(TICK).as_secs_f64()) as u64,
        };
        let code = problem.as_ref().map(|it| it.code.clone());
        let is_new_problem = code != self.reported_problem;
        if !is_new_problem && elapsed < timers::period(REPORT_EVERY) {
            return;
        }
        if let Some(fault) = problem.as_ref().filter(|_| is_new_problem) {
            background::failed(&fault.cause);
            warn!(volume = %self.volume, code = fault.code.as_str(), cause = fault.cause, "copy stalled");
        }
        self.reported_at = Instant::now();
        if (is_new_problem || progress != self.reported)
            && self
                .report(CopyReport::Progress { progress, problem })
                .await
        {
            (self.reported, self.reported_problem) = (progress, code);
        }
    }

    /// Returns whether the report was committed. If not, a later step repeats it.
    async fn report(&self, report: CopyReport) -> bool {
        let (volume, host) = (self.volume, self.copies.host);
        let change = match self.key.refresh {
            Some(id) => StorageChange::Refresh(Box::new(RefreshReport {
                volume,
                id,
                host,
                report,
                full_copy_cause: self.full_copy_cause.clone(),
            })),
            None => StorageChange::Copy {
                volume,
                host,
                report,
            },
        };
        let reported = self.copies.agreed.report(Command::Storage { change }).await;
        if let Err(error) = &reported {
            debug!(%volume, %error, "could not report on a copy");
        }
        reported.is_ok()
    }

    /// Waits for the next tick, or until the situation changes.
    async fn wait(&self, situation: &Situation) {
        let tick = match self.stopped {
            Some(_) => STOPPED_TICK,
            None => TICK,
        };
        let (mut state, mut processes) =
            (self.copies.agreed.watch(), self.copies.launcher.changed());
        let changed = async {
            loop {
                state.mark_unchanged();
                processes.mark_unchanged();
                if self.situation().as_ref() != Some(situation) {
                    return;
                }
                tokio::select! {
                    Ok(()) = state.changed() => {}
                    Ok(()) = processes.changed() => {}
                    else => std::future::pending::<()>().await,
                }
            }
        };
        let _ = tokio::time::timeout(tick, changed).await;
    }

    /// Removes the map of a deleted volume. The map of a complete volume stays, because a restored
    /// cluster state may still count the volume as incomplete.
    async fn end(mut self) {
        self.release();
        let (vm, volume) = (self.vm, self.volume);
        let (is_complete, is_detached) = self.copies.agreed.read(|state| {
            let record = state.volume(volume);
            let is_here = state.vm(vm).is_some_and(|it| it.host == self.copies.host);
            (
                record.is_some_and(|it| it.phase == VolumePhase::Ready && it.on_demand.is_none()),
                is_here && record.is_none_or(|it| it.phase == VolumePhase::Deleting),
            )
        });
        if is_complete {
            info!(%volume, "copy complete");
            // After a user has accepted the volume, a restored state must not resume the copy.
            if self.is_verified == Some(false)
                && matches!(self.initial.origin, Origin::Import { .. })
                && let Err(fault) = self.copies.volumes.mark_verified(vm, self.key).await
            {
                warn!(%volume, cause = fault.cause, "could not mark a copy");
            }
        } else if is_detached
            && let Err(fault) = self.copies.volumes.remove_presence_map(vm, volume).await
        {
            warn!(%volume, cause = fault.cause, "could not remove the map of a deleted volume");
        }
    }
}

fn problem_of(progress: &Progress, feed: &Feed) -> Option<Fault> {
    if progress.is_full {
        return Some(no_space());
    }
    let cause = progress.error.as_deref()?;
    Some(feed.damage(cause).unwrap_or_else(|| copy_failed(cause)))
}
