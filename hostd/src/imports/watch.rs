//! Watches a source VM during its copy, and confirms at the end that the copy is current.

use std::time::Duration;

use api::FaultCode;
use api::import_plans::ImportMethod;
use api::import_sources::ImportSourceVm;
use hostd_state::jobs::imports::ImportReport;
use hostd_state::records::imports::SourceUsage;
use hostd_sys::timers;
use hostd_vsphere::{Disk, PowerState, Snapshot, Vm, VmState, in_background};
use tokio::time::Instant;

use super::faults::{Problem, plan_removed, powered_on, snapshot_task};
use super::space::{self, Space};
use super::task::{STALL, Task, stalled};
use super::{Session, describe, files, identity, lineage};

/// How often the state of a source that should be off is polled.
const POWER_INTERVAL: Duration = Duration::from_secs(2);
/// How often the whole VM is read.
const FULL_INTERVAL: Duration = Duration::from_secs(10);

/// What the monitor of a warm copy has last seen.
#[derive(Default)]
struct Monitored {
    usage: Option<SourceUsage>,
    /// The snapshots and disks, without their sizes, whose lineage was intact.
    layout: Option<(Vec<Snapshot>, Vec<Disk>)>,
}

impl Task {
    /// Watches a source that should be off, until there is a reason to end the work.
    pub(super) async fn watch_source(&mut self) -> Result<ImportReport, Problem> {
        let (mut checked, mut copied, mut progressed_at) = (None, None, Instant::now());
        loop {
            timers::pause(POWER_INTERVAL).await;
            self.refresh();
            let problem = match Box::pin(self.check_source(&mut checked)).await {
                Ok(Some(report)) => return Ok(report),
                result => result.err(),
            };
            self.watched(problem).await?;
            let now = self.entry.pass_counters();
            // An abort keeps a warm copy, but discards what an export has copied.
            let may_abort = now.is_some_and(|it| it.0 == 0 || self.method == ImportMethod::Warm);
            if now != copied {
                (copied, progressed_at) = (now, Instant::now());
            } else if may_abort && progressed_at.elapsed() >= STALL {
                return Ok(ImportReport::Aborted(stalled(&self.copy_problem())));
            }
        }
    }

    /// `checked` is the VM's state at the last complete check, and the time of that check.
    async fn check_source(
        &mut self,
        checked: &mut Option<(VmState, Instant)>,
    ) -> Result<Option<ImportReport>, Problem> {
        let session = self.session()?;
        if let Some((old, at)) = checked.take()
            && at.elapsed() < timers::period(FULL_INTERVAL)
            && let Ok(state) = session.client.vm_state(&self.entry.source.id).await
            && state == old
        {
            *checked = Some((old, at));
            return Ok(None);
        }
        let vm = self.locate(&session).await?;
        let is_protected = (self.imports.cluster).read(|state| self.entry.is_protected(state));
        if !is_protected {
            self.is_still_off(&vm.state)?;
            if self.method == ImportMethod::Export {
                self.check_export(&session, &vm).await?;
            }
        } else if !self.is_frozen(&vm) {
            return self.lost_snapshot(&session).await.map(Some);
        } else if vm.state.power != PowerState::Off {
            return Err(powered_on());
        }
        *checked = Some((vm.state, Instant::now()));
        Ok(None)
    }

    /// Whether the VM cannot write the recorded files. A renamed snapshot still protects them.
    fn is_frozen(&self, vm: &Vm) -> bool {
        let (Ok(config), Some(recorded)) = (&vm.config, &self.entry.identity) else {
            return false;
        };
        let mut users = (recorded.disks.iter()).map(|it| identity::user_of(&config.disks, it));
        (vm.snapshots.iter()).any(|it| self.entry.snapshots.contains(&it.name))
            || users.all(|it| it.is_ok_and(|(_, depth)| depth > 0))
    }

    async fn lost_snapshot(&mut self, session: &Session) -> Result<ImportReport, Problem> {
        timers::pause(lineage::RECHECK).await;
        lineage::settled(&session.client, &self.entry.source.id).await?;
        let vm = self.locate(session).await?;
        if self.is_frozen(&vm) {
            return Err(snapshot_task());
        }
        Ok(ImportReport::NoSnapshot(hostd_sys::fault(
            FaultCode::SnapshotDeleted,
            "the import's snapshot was deleted in vSphere",
            "keep the source VM off until the copy ends",
        )))
    }

    async fn check_export(&self, session: &Session, vm: &Vm) -> Result<(), Problem> {
        let recorded = self.entry.identity.as_ref().ok_or_else(plan_removed)?;
        if identity::compare_export(vm, &self.entry.source, recorded).is_ok() {
            return Ok(());
        }
        // A backup job may be adding or removing a snapshot.
        let found = self.lineage(&session.client).await?;
        identity::compare_export(&found.vm, &self.entry.source, recorded)
    }

    /// Why the VM's host is not copying.
    fn copy_problem(&self) -> String {
        let cause = self.imports.cluster.read(|state| {
            self.entry.volumes.iter().find_map(|id| {
                let problem = state.volume(*id)?.on_demand.as_ref()?.problem.as_ref()?;
                Some(problem.cause.clone())
            })
        });
        cause.unwrap_or_else(|| "the VM's host has copied no data".to_owned())
    }

    /// Watches the running source of a warm copy. Returns only the problem that ends the copy.
    pub(super) async fn monitor_source(&mut self) -> Result<ImportReport, Problem> {
        let mut seen = Monitored::default();
        loop {
            let names = self.entry.snapshots.clone();
            // Hundreds of VMs can be waiting for their cutover.
            let problem = in_background(Box::pin(self.monitor(&mut seen))).await.err();
            self.refresh();
            // Otherwise a pass has ended, and the result describes a snapshot that was released.
            if self.entry.snapshots == names {
                self.watched(problem).await?;
                timers::pause(FULL_INTERVAL).await;
                self.refresh();
            }
        }
    }

    async fn monitor(&mut self, seen: &mut Monitored) -> Result<(), Problem> {
        let session = self.session()?;
        let vm = self.locate(&session).await?;
        let measured = self.measure(&session, &vm, seen).await;
        let mut disks = identity::config(&vm)?.disks.clone();
        for disk in &mut disks {
            disk.links.clear();
        }
        let layout = Some((vm.snapshots, disks));
        if seen.layout != layout {
            match self.lineage(&session.client).await {
                Ok(_) => seen.layout = layout,
                Err(problem) if problem.is(FaultCode::SourceChanged) => return Err(problem),
                Err(problem) => return measured.and(Err(problem)),
            }
        }
        measured
    }

    async fn measure(
        &self,
        session: &Session,
        vm: &Vm,
        seen: &mut Monitored,
    ) -> Result<(), Problem> {
        let space = Space::measure(&session.client, vm, self).await?;
        space.sustains_copy()?;
        let Some(pending_bytes) = space.pending_bytes else {
            return Err(space::unknown("the size of the source VM's snapshots"));
        };
        let usage = SourceUsage {
            pending_bytes,
            is_space_low: space.admits_copy().is_err(),
            is_reconfigured: is_reconfigured(&self.entry.source, &describe::vm(vm)),
        };
        if seen.usage.is_none_or(|old| differs(old, usage)) {
            self.report(ImportReport::Measured(usage)).await?;
            seen.usage = Some(usage);
        }
        Ok(())
    }

    /// Records a watch's problem or its end. Returns the problem instead if it ends the work.
    async fn watched(&self, problem: Option<Problem>) -> Result<(), Problem> {
        let problem = match problem {
            Some(problem) if problem.ends_copy() => return Err(problem),
            Some(problem) if !problem.is(FaultCode::SnapshotTask) => Some(problem.fault),
            _ => None,
        };
        let shown = self.entry.source_problem.as_ref().map(|it| &it.code);
        if shown != problem.as_ref().map(|it| &it.code) {
            // Without quorum, the next round reports it.
            let _ = self.report(ImportReport::Watched { problem }).await;
        }
        Ok(())
    }

    pub(super) async fn confirm_source(&mut self) -> Result<ImportReport, Problem> {
        let session = self.session()?;
        let vm = self.locate(&session).await?;
        self.is_still_off(&vm.state)?;
        match self.method {
            ImportMethod::Warm => self.check_unwritten(&session).await?,
            _ => self.check_export(&session, &vm).await?,
        }
        let state = session.client.vm_state(&vm.id).await?;
        self.is_still_off(&state)?;
        Ok(ImportReport::Confirmed)
    }

    /// A delta keeps its parent's content ID until it is written.
    async fn check_unwritten(&self, session: &Session) -> Result<(), Problem> {
        let mut found = self.lineage(&session.client).await?;
        let newest = found.frozen.pop().ok_or_else(plan_removed)?;
        for (live, frozen) in found.live.into_iter().zip(newest.disks) {
            let links = files::of(session, &live)?.inspect().await?;
            let depth = live.chain.len() - frozen.chain.len();
            let cid = links.get(depth).and_then(|it| it.cid);
            if cid.is_none() || links.iter().take(depth).any(|it| it.cid != cid) {
                let cause = "the source VM's disks were written after the cutover's snapshot";
                let next = "request the cutover again, and keep the source VM off";
                return Err(Problem::permanent(FaultCode::SourceWritten, cause, next));
            }
        }
        Ok(())
    }
}

/// Whether a measurement is worth an entry in the replicated log.
fn differs(old: SourceUsage, new: SourceUsage) -> bool {
    old.is_space_low != new.is_space_low
        || old.is_reconfigured != new.is_reconfigured
        || old.pending_bytes.abs_diff(new.pending_bytes) > old.pending_bytes / 10
}

fn is_reconfigured(old: &ImportSourceVm, new: &ImportSourceVm) -> bool {
    let hardware = |vm: &ImportSourceVm| (vm.vcpus, vm.memory, vm.firmware, vm.secure_boot, vm.tpm);
    // A description from before level 7 has no NIC numbers.
    let nics = |vm: &ImportSourceVm| {
        let mut nics = vm.nics.clone();
        nics.iter_mut().for_each(|nic| nic.number = None);
        nics
    };
    hardware(old) != hardware(new) || nics(old) != nics(new)
}
