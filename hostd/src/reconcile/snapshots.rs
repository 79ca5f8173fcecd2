//! Snapshots of VMs: taken, gone back to, deleted.
//!
//! Until it is reported that something is done, the state says what it said before and all files that it names are as they were. So a
//! round that is cut off anywhere is mended by the next one, which does the same again.

mod online;

use std::sync::Arc;
use std::time::Duration;

use api::FaultCode;
use api::ids::{HostId, TaskId, VmId};
use api::units::Percent;
use api::vms::VmPhase;
use api::volumes::VolumePhase;
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::records::volumes::VolumeRecord;
use hostd_state::{Command, Fault, Report, State, VmRecord};
use tracing::{info, warn};

use super::{Agreed, HostBackends, Reconciler, RoundError, overlapping};
use crate::storage::{Overlay, passes};
use crate::vms::BackendTypes;
use crate::vms::plan::disk_id;
use crate::vms::{Launcher, NewOverlay, Phase, VmRequest, fault};

mod native;

/// Files in use can not be changed; when to look again.
const RETRY: Duration = Duration::from_secs(1);

/// Wanted snapshots and what the pool holds.
#[derive(Debug)]
pub struct SnapshotLoop<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
}

/// What is to be done for one VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Work {
    /// Which.
    pub vm: VmId,
    /// Identifies the reports on this work.
    pub task: TaskId,
    /// The task that waits. It differs from `task` while the undo point of a revert is taken.
    pub waiter: TaskId,
    /// The snapshot is an undo point, which is never taken while a process can write.
    pub is_undo_point: bool,
    /// What is asked for.
    pub act: SnapshotAct,
    /// What the snapshot is known by.
    pub number: u32,
    /// The VM ran when it was asked for.
    pub ran: bool,
    /// The generation of the state that is kept with it, or given back.
    pub state: Option<u64>,
    /// What that is for its disks.
    pub disks: Vec<Change>,
    /// Its memory was to be kept, and could not be written down.
    pub is_gone: bool,
}

/// What is to be done with a volume's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// An empty one on this one.
    Create {
        /// The new one.
        overlay: Overlay,
        /// What it lies on.
        on: u32,
        /// The volume's size.
        size_bytes: u64,
    },
    /// What is in this one goes to the one below it.
    Merge {
        /// The one above.
        overlay: Overlay,
        /// The one below.
        into: u32,
        /// The volume's size.
        size_bytes: u64,
    },
}

/// What this host has to do.
pub fn wanted(state: &State, host: HostId) -> Vec<Work> {
    let here = state.vms().filter(|vm| vm.host == host);
    here.filter_map(|vm| work(state, vm)).collect()
}

fn work(state: &State, vm: &VmRecord) -> Option<Work> {
    let asked = vm.snapshots.work.as_ref()?;
    if vm.phase == VmPhase::Suspending {
        // Its memory first.
        return None;
    }
    // The revert of a running VM starts it again, so its exit has to be on record first.
    let is_exiting = asked.act == SnapshotAct::Revert && asked.ran && vm.phase == VmPhase::Stopping;
    if is_exiting || state.awaits_volume(vm) {
        return None;
    }
    let (waiter, asked) = (asked.task, asked.stage());
    let is_undo_point = asked.is_undo_point;
    let is_gone = asked.act == SnapshotAct::Take && asked.state != vm.on_disk;
    if is_gone && asked.state.is_some() {
        return Some(Work {
            vm: vm.id,
            task: asked.task,
            waiter,
            is_undo_point,
            act: asked.act,
            number: asked.number,
            ran: asked.ran,
            state: None,
            disks: Vec::new(),
            is_gone,
        });
    }
    let create = |volume: &VolumeRecord, on| Change::Create {
        overlay: Overlay {
            volume: volume.id,
            number: volume.files.next(),
        },
        on,
        size_bytes: size(volume),
    };
    let snapshot = vm.snapshots.named(&asked.name);
    let had = snapshot.map_or(&[][..], |snapshot| &snapshot.disks);
    let had = had
        .iter()
        .filter_map(|disk| Some((state.volume(disk.volume)?, disk.file)))
        .filter(|(volume, _)| state.pool_properties(volume.pool).has_chains());
    let disks = match asked.act {
        SnapshotAct::Take => {
            let volumes = (asked.volumes_to_take(vm).into_iter())
                .filter_map(|id| state.volume(id))
                .filter(|volume| state.pool_properties(volume.pool).has_chains());
            let taken = volumes.map(|volume| create(volume, volume.files.head()));
            taken.collect()
        }
        SnapshotAct::Revert => had.map(|(volume, file)| create(volume, file)).collect(),
        SnapshotAct::Delete => {
            // What is lost can not be merged, and must not keep the rest.
            let had = had.filter(|(it, _)| it.phase != VolumePhase::Failed || it.is_held());
            let merges = had.filter_map(|(volume, file)| {
                let number = volume.files.over(file).first().copied()?;
                Some(Change::Merge {
                    overlay: Overlay {
                        volume: volume.id,
                        number,
                    },
                    into: file,
                    size_bytes: size(volume),
                })
            });
            merges.collect()
        }
    };
    Some(Work {
        vm: vm.id,
        task: asked.task,
        waiter,
        is_undo_point,
        act: asked.act,
        number: asked.number,
        ran: asked.ran && !is_undo_point,
        state: asked.state,
        disks,
        is_gone: false,
    })
}

fn size(volume: &VolumeRecord) -> u64 {
    volume.size.bytes().unwrap_or(u64::MAX)
}

/// How far it came.
enum Done {
    /// All of it; whether a running guest's file systems stood still.
    All(bool),
    /// Somebody still has a file, or does not answer: it is looked again.
    NotYet(String),
    /// A running VM is merging its files.
    Merging(Percent),
}

impl<A: Agreed, B: BackendTypes> SnapshotLoop<A, B> {
    /// Does it, and gives when to look again.
    async fn perform(&self, work: Work) -> Result<Duration, RoundError> {
        let Work { vm, task, act, .. } = work;
        let number = work.number;
        let mut process = self.backends.launcher.list().into_iter();
        let process = process.find(|have| have.vm == vm).map(|have| have.phase);
        let deleted = match act {
            SnapshotAct::Delete => self.native(&work, act).await,
            _ => Ok(()),
        };
        let done = match process {
            // The VM may already have merged its files, after which the deletion must not fail.
            _ if deleted.is_err() && work.ran && !work.disks.is_empty() => Ok(Done::NotYet(
                deleted.err().map(|it| it.cause).unwrap_or_default(),
            )),
            _ if deleted.is_err() => deleted.map(|()| Done::All(false)),
            _ if work.is_gone => Err(fault(
                FaultCode::NotSuspended,
                "memory was not saved: the VM could not be suspended, or stopped first",
                "check the host's log, or take a snapshot without memory",
            )),
            None | Some(Phase::Ended(_)) => self.change(&work).await,
            Some(Phase::Running | Phase::Paused)
                if act == SnapshotAct::Take && !work.is_undo_point =>
            {
                self.take_running(&work).await
            }
            Some(Phase::Running | Phase::Paused) if act == SnapshotAct::Delete && work.ran => {
                self.delete_running(&work).await
            }
            Some(Phase::Starting | Phase::Running | Phase::Paused) => {
                Ok(Done::NotYet("the VMM process is still running".to_owned()))
            }
        };
        let (report, held) = match done {
            Ok(Done::All(held)) => {
                if act == SnapshotAct::Take
                    && let files @ 1.. = self.backends.volumes.count_kept(vm, number).await?
                {
                    let change =
                        hostd_state::apply::command::storage::StorageChange::FirmwareKept {
                            task,
                            files,
                        };
                    self.agreed.report(Command::Storage { change }).await?;
                }
                info!(%vm, ?act, number, held, "snapshot operation completed");
                (Report::Ready, held)
            }
            Ok(Done::Merging(percent)) => {
                let known = self.agreed.read(|state| Some(state.task(task)?.progress));
                if known.is_none_or(|known| percent <= known) {
                    return Ok(online::POLL);
                }
                (Report::Progress(percent), false)
            }
            Ok(Done::NotYet(cause)) => {
                warn!(%vm, ?act, number, cause, "snapshot operation deferred");
                let why = fault(
                    FaultCode::Deferred,
                    cause,
                    "the host tries again automatically",
                );
                super::report_wait(&self.agreed, Some(work.waiter), Some(why)).await;
                return Ok(RETRY);
            }
            Err(fault) if waits(&fault) => {
                warn!(%vm, ?act, number, cause = fault.cause, "snapshot operation deferred");
                super::report_wait(&self.agreed, Some(work.waiter), Some(fault)).await;
                return Ok(RETRY);
            }
            Err(fault) => {
                warn!(%vm, ?act, number, code = fault.code.as_str(), cause = fault.cause, "snapshot operation failed");
                match (act, work.state) {
                    (SnapshotAct::Take, _) => {
                        self.native(&work, SnapshotAct::Delete).await?;
                        self.backends.volumes.drop_kept(vm, number).await?;
                    }
                    // The next one may give back another state as that of this generation.
                    (SnapshotAct::Revert, Some(generation)) => {
                        self.backends.volumes.remove_state(vm, generation).await?;
                    }
                    (SnapshotAct::Revert | SnapshotAct::Delete, _) => {}
                }
                (Report::Failed(fault), false)
            }
        };
        let done = Command::VmSnapshotObserved {
            vm,
            task,
            report,
            held,
        };
        self.agreed.report(done).await?;
        Ok(RETRY)
    }

    /// Of a VM that is down. The variables last: with them a revert could not be taken back.
    async fn change(&self, work: &Work) -> Result<Done, Fault> {
        let volumes = &self.backends.volumes;
        // A process may have switched layers already, after which the operation must not fail.
        if !work.ran || work.state.is_some() || work.act == SnapshotAct::Revert {
            for Change::Create { overlay, .. } | Change::Merge { overlay, .. } in &work.disks {
                volumes.check_layers(overlay.volume).await?;
            }
        }
        if work.act == SnapshotAct::Revert {
            match self.has_native_snapshots(work).await {
                Ok(true) => {}
                Ok(false) => {
                    let cause =
                        "the snapshot no longer exists in the pool of one of the VM's disks";
                    return Err(fault(FaultCode::NotFound, cause, "delete the snapshot"));
                }
                // An earlier attempt may have reverted a part of a disk.
                Err(fault) => return Ok(Done::NotYet(fault.cause)),
            }
            let recorded = self.agreed.read(|state| {
                let mut taken = state.vm(work.vm)?.snapshots.taken.iter();
                Some(taken.find(|it| it.number == work.number)?.firmware_files)
            });
            if Some(volumes.count_kept(work.vm, work.number).await?) < recorded {
                let cause = "the snapshot's UEFI variables or TPM state are missing";
                let next = "restore the files, or clone the snapshot to get its disks";
                return Err(fault(FaultCode::NotFound, cause, next));
            }
        }
        if work.act == SnapshotAct::Take {
            self.take_native_stopped(work).await?;
        }
        for change in &work.disks {
            match *change {
                Change::Create {
                    overlay,
                    on,
                    size_bytes,
                } => {
                    volumes
                        .create_overlay(overlay, on, size_bytes, false)
                        .await?
                }
                Change::Merge {
                    overlay,
                    into,
                    size_bytes,
                } => volumes.merge_overlay(overlay, into, size_bytes).await?,
            }
        }
        let (vm, number) = (work.vm, work.number);
        match work.act {
            SnapshotAct::Take => match self.keep(work).await {
                // Its last process may have gone on in the new files: they are its disks, and nothing may speak against it.
                Err(fault) if work.ran && work.state.is_none() => {
                    return Ok(Done::NotYet(fault.cause));
                }
                kept => kept?,
            },
            SnapshotAct::Revert => {
                if let Some(generation) = work.state {
                    volumes.restore_state(vm, number, generation).await?;
                }
                volumes.restore_firmware(vm, number).await?;
                // A native revert overwrites the volume, so it is repeated until it succeeds.
                if let Err(fault) = self.native(work, SnapshotAct::Revert).await {
                    return Ok(Done::NotYet(fault.cause));
                }
            }
            SnapshotAct::Delete => volumes.drop_kept(vm, number).await?,
        }
        Ok(Done::All(false))
    }

    async fn keep(&self, work: &Work) -> Result<(), Fault> {
        let (volumes, vm, number) = (&self.backends.volumes, work.vm, work.number);
        if let Some(generation) = work.state {
            volumes.keep_state(vm, generation, number).await?;
        }
        volumes.keep_firmware(vm, number).await
    }

    /// Of a VM that runs. Once its process may have gone on in the new files this must not fail: they are its disks then, whatever becomes
    /// of the process. So it is asked first how far it is; and as long as a request is on its way the files are locked, by itself.
    async fn take_running(&self, work: &Work) -> Result<Done, Fault> {
        let (volumes, launcher) = (&self.backends.volumes, &self.backends.launcher);
        let devices = launcher.request(work.vm, VmRequest::Devices).await?;
        let devices = devices.devices()?;
        let goes_on_in = |overlay: &Overlay| {
            let id = disk_id(overlay.volume);
            let mut devices = devices.iter();
            devices.any(|device| device.id == id && device.overlay == overlay.number)
        };
        let wanted = work.disks.iter().filter_map(|change| match change {
            Change::Create { overlay, .. } => Some(*overlay),
            Change::Merge { .. } => None,
        });
        let wanted: Vec<Overlay> = wanted.collect();
        if !wanted.is_empty() && wanted.iter().all(goes_on_in) {
            let _ = launcher.request(work.vm, VmRequest::Thaw).await;
            return Ok(Done::All(false));
        }
        for overlay in &wanted {
            match volumes.check_layers(overlay.volume).await {
                Err(fault) if fault.code != FaultCode::VolumeChanged => {
                    return Ok(Done::NotYet(fault.cause));
                }
                checked => checked?,
            }
        }
        for change in &work.disks {
            if let Change::Create {
                overlay,
                on,
                size_bytes,
            } = *change
            {
                volumes
                    .create_overlay(overlay, on, size_bytes, true)
                    .await?;
            }
        }
        let mut overlays = Vec::new();
        for overlay in wanted {
            let file = volumes.open_overlay(overlay, false).await?;
            overlays.push(NewOverlay { overlay, file });
        }
        volumes.keep_firmware(work.vm, work.number).await?;
        let held = self.capture(work, overlays).await?;
        Ok(Done::All(held))
    }
}

/// An ended process may hold its files a moment longer; a living one may be slow.
fn waits(fault: &Fault) -> bool {
    passes(fault) || matches!(fault.code, FaultCode::VolumeInUse | FaultCode::VmSilent)
}

impl<A: Agreed, B: BackendTypes> Reconciler for SnapshotLoop<A, B> {
    const NAME: &'static str = "snapshots";

    async fn round(&self) -> Result<Duration, RoundError> {
        overlapping(|workers| {
            for work in self.agreed.read(|state| wanted(state, self.host)) {
                workers.add_inline(work.vm, Box::pin(self.perform(work)));
            }
        })
        .await
    }
}
