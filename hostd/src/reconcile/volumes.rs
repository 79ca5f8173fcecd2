//! Volumes: created, filled, grown, removed.
//!
//! A file that no record knows is left alone: bytes are never removed on a suspicion.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::FaultCode;
use api::ids::{HostId, ImageId, PoolId, VmId, VolumeId};
use api::images::{ImageFormat, ImagePhase};
use api::units::{Mib, Percent};
use api::vms::VmPhase;
use api::volumes::VolumePhase;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hostd_state::records::volumes::{Original, Variables, VolumeRecord};
use hostd_state::{Command, Fault, Report, State};
use tracing::{debug, info, warn};

use super::settled::Settled;
use super::{Agreed, HostBackends, IDLE, Reconciler, RoundError};
use crate::storage::{CopyPlan, Progress, Source, Stored, VolumePlan, passes};
use crate::vms::BackendTypes;
use crate::vms::{Launcher, VmRequest, fault};

/// How often the progress of filling a volume is told.
const TELL: Duration = Duration::from_secs(1);
/// A volume in use can not be removed; when to look again.
const RETRY: Duration = Duration::from_secs(1);
/// Most volumes that are copied at a time, of each pool: more are slower together, and take the threads by which a server is asked.
const COPIES_MAX: usize = 4;

/// Wanted volumes and what the pool holds.
#[derive(Debug)]
pub struct VolumeLoop<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
    /// The shared pool whose volumes these are; none for those on the host's own disk.
    pub(super) pool: Option<PoolId>,
    pub(super) settled: Settled<Vec<WantedVolume>>,
}

/// A volume of this host, as far as it matters here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WantedVolume {
    /// Its phase.
    pub phase: VolumePhase,
    /// What it shall be.
    pub plan: VolumePlan,
    /// The size it shall have, while it grows.
    pub growing_to: Option<Mib>,
    /// Its files may be others than the state knows.
    pub unseen: bool,
    /// Of one that is to be a copy of another one.
    pub copy: Option<CopyPlan>,
}

/// What there is to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Make it, then report.
    Create(VolumePlan),
    /// The same of a copy.
    Copy(CopyPlan),
    /// It is there, but nobody was told.
    ReportReady(VolumeId),
    /// Its bytes are gone.
    ReportLost(VolumeId),
    /// Tell which files it has, and how large it is.
    ReportFiles(VolumeId, Mib),
    /// Make it longer, tell its VMs, then report.
    Grow(VolumeId, Mib),
    /// Remove it and say so.
    Remove(VolumeId),
}

impl Step {
    fn volume(&self) -> VolumeId {
        match self {
            Self::Create(plan) => plan.volume,
            Self::Copy(plan) => plan.volume,
            Self::ReportReady(volume)
            | Self::ReportLost(volume)
            | Self::ReportFiles(volume, _)
            | Self::Grow(volume, _)
            | Self::Remove(volume) => *volume,
        }
    }
}

/// The volumes in a pool that this host looks after; without one, those on its own disk.
pub fn wanted(state: &State, host: HostId, pool: Option<PoolId>) -> Vec<WantedVolume> {
    // One that is made of an image of another host waits for that to be copied here.
    let waits = |volume: &VolumeRecord| {
        let image = volume.from_image.and_then(|image| state.image(image));
        volume.phase == VolumePhase::Creating
            && image.is_some_and(|image| image.phase_on(host) == Some(ImagePhase::Uploading))
    };
    // A copy waits until the files of what is copied were looked at.
    let waits = |volume: &VolumeRecord| {
        let original = volume.original.and_then(|it| state.volume(it.volume));
        waits(volume)
            || original.is_some_and(VolumeRecord::is_unseen)
            || state.awaits_snapshot(volume)
            || (volume.phase == VolumePhase::Ready
                && volume.is_unseen()
                && state.awaits_survey(volume))
    };
    let here = state.volumes().filter(|volume| volume.host == host);
    let here = here.filter(|volume| volume.pool == pool);
    let here = here.filter(|volume| !waits(volume) && !state.awaits_restore(volume));
    here.map(|volume| WantedVolume {
        phase: volume.phase,
        growing_to: volume.growing_to,
        unseen: volume.is_unseen(),
        copy: copy_plan(state, volume),
        plan: VolumePlan {
            kind: volume.kind,
            volume: volume.id,
            size_bytes: volume.size.bytes().unwrap_or(u64::MAX),
            from: volume.from_image.map(|image| Source {
                image,
                // While the volume is being made, its image stays.
                format: match volume.part {
                    Some(_) => ImageFormat::Vmdk,
                    None => state
                        .image(image)
                        .map_or(ImageFormat::Raw, |image| image.format),
                },
                part: volume.part,
                linked: volume
                    .linked_to()
                    .and_then(|image| state.image(image))
                    .map(|image| image.disk_bytes()),
            }),
        },
    })
    .collect()
}

/// How a volume is made that is to be a copy of another one.
fn copy_plan(state: &State, volume: &VolumeRecord) -> Option<CopyPlan> {
    let Original {
        volume: of, file, ..
    } = volume.original?;
    let original = state.volume(of)?;
    Some(CopyPlan {
        volume: volume.id,
        size_bytes: volume.size.bytes()?,
        of,
        files: original.files.chain(file),
        linked: original.linked_to(),
        is_head: original.files.head() == file,
    })
}

/// The VMs that have a volume, as which of their disks, and where they stand.
fn users(state: &State, host: HostId, volume: VolumeId) -> Vec<(VmId, VmPhase)> {
    let here = state.vms().filter(|vm| vm.host == host);
    let users = here.filter(|vm| vm.disks.iter().any(|disk| disk.volume == volume));
    users.map(|vm| (vm.id, vm.phase)).collect()
}

/// The image of which this volume, on its way out, is a linked clone, if none of the others stays.
fn last_link(state: &State, volume: VolumeId) -> Option<ImageId> {
    let volume = state.volume(volume)?;
    let image = volume.linked_to().filter(|_| volume.pool.is_none())?;
    (!state.hosts_with_base(image).contains(&volume.host)).then_some(image)
}

/// From what is wanted and what there is to what is to be done.
pub fn plan(want: &[WantedVolume], have: &[Stored<VolumeId>]) -> Vec<Step> {
    let have: BTreeMap<VolumeId, u64> = have
        .iter()
        .map(|stored| (stored.id, stored.size_bytes))
        .collect();
    let step = |want: &WantedVolume| {
        let id = want.plan.volume;
        match (want.phase, have.get(&id)) {
            (VolumePhase::Creating, None) => Some(match &want.copy {
                Some(copy) => Step::Copy(copy.clone()),
                None => Step::Create(want.plan.clone()),
            }),
            (VolumePhase::Creating, Some(_)) => Some(Step::ReportReady(id)),
            (VolumePhase::Ready, None) => Some(Step::ReportLost(id)),
            (VolumePhase::Ready, Some(size)) if want.unseen => {
                Some(Step::ReportFiles(id, Mib(size >> 20)))
            }
            (VolumePhase::Ready, Some(_)) => want.growing_to.map(|size| Step::Grow(id, size)),
            (VolumePhase::Failed, _) => None,
            (VolumePhase::Deleting, _) => Some(Step::Remove(id)),
        }
    };
    want.iter().filter_map(step).collect()
}

impl<A: Agreed, B: BackendTypes> VolumeLoop<A, B> {
    /// What there is to do now.
    async fn steps(&self) -> Result<Vec<Step>, Fault> {
        let want = self
            .agreed
            .read(|state| wanted(state, self.host, self.pool));
        let have = self.list().await?;
        let steps = plan(&want, &have);
        if steps.is_empty() {
            self.settled.record(want);
        }
        let allocates = |it: &Step| matches!(it, Step::Create(_) | Step::Copy(_) | Step::Grow(..));
        if steps.iter().any(allocates) {
            // The request may have been accepted under a limit that was raised just before.
            let storage = hostd_state::records::space::Storage::of(self.pool, self.host);
            let applied =
                super::space::apply_overcommit(&self.agreed, &self.backends.volumes, storage);
            if let Err(fault) = applied.await {
                debug!(cause = fault.cause, "could not store the overcommit limit");
            }
        }
        Ok(steps)
    }

    /// Whether the state has the key and stored ID that the pool has. If the former cluster has
    /// changed those of an unseen volume, reports that instead.
    async fn is_key_known(&self, volume: VolumeId) -> Result<bool, RoundError> {
        let is_unseen = |state: &State| state.volume(volume).is_some_and(VolumeRecord::is_unseen);
        if !self.agreed.read(is_unseen) {
            return Ok(true);
        }
        let report = match self.backends.volumes.find_key_change(volume).await {
            Ok(None) => return Ok(true),
            Ok(Some(change)) => Command::Encryption { change },
            Err(fault) if passes(&fault) => return Ok(false),
            Err(fault) if fault.code == FaultCode::VolumeChanged => Command::VolumeObserved {
                volume,
                report: Report::Failed(fault),
            },
            Err(fault) => return Err(fault.into()),
        };
        self.agreed.report(report).await?;
        Ok(false)
    }

    async fn list(&self) -> Result<Vec<Stored<VolumeId>>, Fault> {
        match self.pool {
            None => self.backends.volumes.list().await,
            Some(pool) => self.backends.volumes.list_pool(pool).await,
        }
    }

    /// Performs a step. Gives when to look again.
    async fn perform(&self, step: Step) -> Result<Duration, RoundError> {
        let is_finding = matches!(step, Step::ReportLost(_) | Step::ReportFiles(..));
        if is_finding && !self.is_key_known(step.volume()).await? {
            return Ok(RETRY);
        }
        let report = match step {
            Step::Create(plan) => {
                let volume = plan.volume;
                let progress = Progress::new(Percent(0));
                let made = async {
                    super::templates::seed_variables(&self.agreed, &self.backends.volumes, volume)
                        .await?;
                    self.backends.volumes.create(plan, progress.clone()).await
                };
                let Some(report) = self.see_made(volume, made, &progress).await? else {
                    return Ok(RETRY);
                };
                Command::VolumeObserved { volume, report }
            }
            Step::Copy(plan) => {
                let volume = plan.volume;
                let progress = Progress::new(Percent(0));
                let made = self.copy(plan, progress.clone());
                let Some(report) = self.see_made(volume, made, &progress).await? else {
                    return Ok(RETRY);
                };
                Command::VolumeObserved { volume, report }
            }
            Step::ReportReady(volume) => Command::VolumeObserved {
                volume,
                report: Report::Ready,
            },
            Step::ReportLost(volume) => {
                // Its stored ID may have been corrected since the pool was listed.
                let listed = self.list().await?;
                if listed.iter().any(|it| it.id == volume) {
                    return Ok(RETRY);
                }
                // The volume may have moved away between reading the state and listing the pool.
                let place = |state: &State| state.volume(volume).map(|it| (it.host, it.pool));
                if self.agreed.read(place) != Some((self.host, self.pool)) {
                    return Ok(IDLE);
                }
                let lost = fault(
                    FaultCode::VolumeLost,
                    "the image file is missing from the host",
                    "restore it from a backup; if the file has returned, run `lqx pool survey`",
                );
                Command::VolumeObserved {
                    volume,
                    report: Report::Failed(lost),
                }
            }
            Step::ReportFiles(volume, size) => {
                let Some(pool) = self.pool else {
                    return Ok(IDLE);
                };
                let overlays = match self.backends.volumes.list_pool_overlays(pool).await {
                    Err(fault) if passes(&fault) => return Ok(RETRY),
                    overlays => overlays?,
                };
                let hold = match self.backends.volumes.find_hold(volume).await {
                    Err(fault) if passes(&fault) => return Ok(RETRY),
                    hold => hold?,
                };
                let its = overlays.iter().filter(|overlay| overlay.volume == volume);
                Command::VolumeSeen {
                    volume,
                    overlays: its.map(|overlay| overlay.number).collect(),
                    size,
                    hold,
                }
            }
            Step::Grow(volume, size) => match self.grow(volume, size).await {
                Ok(false) => return Ok(RETRY),
                Err(fault) if passes(&fault) => {
                    self.defer(volume, fault).await;
                    return Ok(RETRY);
                }
                done => {
                    let fault = done.err();
                    if let Some(fault) = &fault {
                        warn!(%volume, cause = fault.cause, "could not resize a volume");
                    }
                    Command::VolumeGrown {
                        volume,
                        size,
                        fault,
                    }
                }
            },
            Step::Remove(volume) => match self.remove(volume).await {
                Ok(()) => {
                    info!(%volume, "volume removed");
                    Command::VolumeRemoved { volume }
                }
                Err(fault) => {
                    warn!(%volume, cause = fault.cause, "could not remove a volume; retrying");
                    self.defer(volume, fault).await;
                    return Ok(RETRY);
                }
            },
        };
        self.agreed.report(report).await?;
        Ok(IDLE)
    }

    /// Shows in the volume's task why its work is deferred.
    async fn defer(&self, volume: VolumeId, fault: Fault) {
        let task = self.agreed.read(|state| state.volume(volume)?.task);
        super::report_wait(&self.agreed, task, Some(fault)).await;
    }

    /// Its bytes first, then its VMs; true when all have it.
    async fn grow(&self, volume: VolumeId, size: Mib) -> Result<bool, Fault> {
        let bytes = size.bytes().unwrap_or(u64::MAX);
        // On NFS 4.1, only the process that holds a file's write lock may extend it.
        let is_locked = match self.backends.volumes.grow(volume, bytes).await {
            Ok(()) => false,
            Err(fault) if fault.code == FaultCode::VolumeLocked => true,
            Err(fault) => return Err(fault),
        };
        // Read behind that: a VM that is started from now on finds it as it is.
        let users = self.agreed.read(|state| users(state, self.host, volume));
        if users.iter().any(|(.., phase)| *phase == VmPhase::Starting) {
            // It may have looked before and can not be told yet.
            return Ok(false);
        }
        for (vm, _) in users {
            let grow = VmRequest::GrowDisk(volume, bytes);
            self.backends.launcher.request(vm, grow).await?;
        }
        if is_locked {
            // The VM may have stopped meanwhile, or another host may hold the lock.
            self.backends.volumes.grow(volume, bytes).await?;
        }
        info!(%volume, %size, "volume resized");
        Ok(true)
    }

    /// Removes it, and with the last linked clone of an image what they read. One that comes meanwhile is made behind this
    /// and makes that anew.
    async fn remove(&self, volume: VolumeId) -> Result<(), Fault> {
        self.backends.volumes.remove(volume).await?;
        match self.agreed.read(|state| last_link(state, volume)) {
            Some(image) => self.backends.volumes.remove_base(image).await,
            None => Ok(()),
        }
    }

    /// What comes with the volume first: who finds that there has everything.
    async fn copy(&self, plan: CopyPlan, progress: Progress) -> Result<(), Fault> {
        let variables = self.agreed.read(|state| {
            let variables = state.volume(plan.volume)?.original?.variables?;
            state.vm(variables.to).map(|_| variables)
        });
        if let Some(Variables { of, snapshot, to }) = variables {
            self.backends
                .volumes
                .copy_firmware(of, snapshot, to)
                .await?;
        }
        self.backends.volumes.copy(plan, progress).await
    }

    fn is_cancelled(&self, volume: VolumeId) -> bool {
        self.agreed
            .read(|state| state.is_creation_cancelled(volume))
    }

    /// Waits until a volume is made, and tells how far it is. Nothing is to be said yet if its storage is away, or what is copied still in use:
    /// then it is begun anew.
    async fn see_made(
        &self,
        volume: VolumeId,
        made: impl Future<Output = Result<(), Fault>>,
        progress: &Progress,
    ) -> Result<Option<Report>, RoundError> {
        let cancelled = || {
            let next = "delete the volume if it remains";
            Some(Report::Failed(fault(
                FaultCode::WrongPhase,
                "the task was cancelled",
                next,
            )))
        };
        let mut is_cancelled = self.is_cancelled(volume);
        if is_cancelled {
            return Ok(cancelled());
        }
        tokio::pin!(made);
        let mut last = Percent(0);
        loop {
            tokio::select! {
                made = &mut made => return Ok(match made {
                    Ok(()) => {
                        info!(%volume, "volume created");
                        Some(Report::Ready)
                    }
                    Err(_) if is_cancelled => cancelled(),
                    Err(fault) if passes(&fault) || fault.code == FaultCode::VolumeInUse => {
                        self.defer(volume, fault).await;
                        None
                    }
                    Err(fault) => {
                        warn!(%volume, cause = fault.cause, "could not create a volume");
                        Some(Report::Failed(fault))
                    }
                }),
                () = tokio::time::sleep(TELL) => {
                    is_cancelled |= self.is_cancelled(volume);
                    if is_cancelled {
                        // The copy is still awaited: until it returns, it writes and holds locks.
                        crate::storage::progress::cancel(progress);
                        continue;
                    }
                    let now = *progress.borrow();
                    if now != last {
                        last = now;
                        let report = Report::Progress(now);
                        let told = self.agreed.report(Command::VolumeObserved { volume, report });
                        // It goes on whether or not anybody hears of it: given up here, it would be begun again beside itself.
                        if let Err(error) = told.await {
                            debug!(%volume, %error, "could not commit volume progress");
                        }
                    }
                }
            }
        }
    }
}

impl<A: Agreed, B: BackendTypes> Reconciler for VolumeLoop<A, B> {
    const NAME: &'static str = "volumes";

    /// All steps side by side. As long as some take their time it is looked again, so that they hold up nothing that comes to be wanted.
    async fn round(&self) -> Result<Duration, RoundError> {
        let want = self.agreed.read(|it| wanted(it, self.host, self.pool));
        if let Some(pause) = self.settled.remaining(&want) {
            return Ok(pause);
        }
        let (mut again, mut trouble) = (IDLE, None);
        let mut steps = FuturesUnordered::new();
        // Each volume's, and whether it is being copied.
        let mut under_way: BTreeMap<VolumeId, bool> = BTreeMap::new();
        loop {
            let wanted = match self.steps().await {
                Err(_) if !steps.is_empty() => Vec::new(),
                // Who looks after the pool tells of it.
                Err(fault) if passes(&fault) => return Ok(RETRY),
                wanted => wanted?,
            };
            for step in wanted {
                let (volume, copies) = (step.volume(), matches!(step, Step::Copy(_)));
                let others = under_way.values().filter(|copies| **copies).count();
                let waits = copies && others >= COPIES_MAX && !self.is_cancelled(volume);
                if !waits && !under_way.contains_key(&volume) {
                    under_way.insert(volume, copies);
                    steps.push(async move { (volume, self.perform(step).await) });
                }
            }
            let mut ended = Vec::new();
            let all = async {
                while let Some(step) = steps.next().await {
                    ended.push(step);
                }
            };
            let all = tokio::time::timeout(RETRY, all).await;
            for (volume, done) in ended {
                under_way.remove(&volume);
                match done {
                    Ok(pause) => again = again.min(pause),
                    Err(error) => trouble = Some(error),
                }
            }
            if all.is_ok() {
                return trouble.map_or(Ok(again), Err);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_phase_and_file_has_one_answer() {
        let volume = VolumeId::mint();
        let wanted = VolumePlan::empty(volume, 7);
        let there = [Stored {
            id: volume,
            size_bytes: 7,
        }];
        for (phase, present, absent) in [
            (
                VolumePhase::Creating,
                Some(Step::ReportReady(volume)),
                Some(Step::Create(wanted.clone())),
            ),
            (VolumePhase::Ready, None, Some(Step::ReportLost(volume))),
            (VolumePhase::Failed, None, None),
            (
                VolumePhase::Deleting,
                Some(Step::Remove(volume)),
                Some(Step::Remove(volume)),
            ),
        ] {
            let want = [WantedVolume {
                phase,
                plan: wanted.clone(),
                growing_to: None,
                unseen: false,
                copy: None,
            }];
            assert_eq!(plan(&want, &there).first(), present.as_ref(), "{phase:?}");
            assert_eq!(plan(&want, &[]).first(), absent.as_ref(), "{phase:?}");
        }
        let want = WantedVolume {
            phase: VolumePhase::Ready,
            plan: wanted,
            growing_to: Some(Mib(9)),
            unseen: false,
            copy: None,
        };
        let mut want = [want];
        assert_eq!(plan(&want, &there), [Step::Grow(volume, Mib(9))]);
        want[0].unseen = true;
        assert_eq!(plan(&want, &there), [Step::ReportFiles(volume, Mib(0))]);
        assert_eq!(plan(&want, &[]), [Step::ReportLost(volume)]);
        assert_eq!(plan(&[], &there), [], "an unknown file is left alone");
    }
}
