//! The one task that owns one VM: its child, its control socket, its phase.
//!
//! What the guest and the process do comes before what anybody asks. The task ends with the process; the entry stays
//! until the end was reported and somebody calls `forget`.

mod firmware;
mod freezing;
mod growing;
mod guestinfo;
mod handover;
mod incidents;
mod links;
mod listening;
mod migrating;
mod renewing;
mod resizing;
mod saving;
mod starting;
mod task;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::iter;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use api::ids::{ImageId, TaskId, VmId, VolumeId};
use api::limits::RateLimits;
use hostd_state::records::vms::ToolsRecord;
use hostd_state::{Fault, VmReport};
use hostd_storage::{FirmwareFiles, TpmState};
use hostd_sys::tasks::spawn_blocking;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tracing::{info, warn};
use vmm::config::DiskConfig;
use vmm::control::{Answer, Device, Operation, Refusal, RefusalCode};
use vmm::crypt::Key;
use vmm::disk::merging::{MergeState, MergeStep};
use vmm::disk::moving::{MoveStatus, MoveStep};
use vmm::disk::on_demand::Progress;

use self::incidents::IncidentLog;
pub use self::incidents::Incidents;
pub use self::renewing::RenewError;
use self::resizing::{Resize, used};
pub(super) use self::task::reap;
use super::cgroup::{Allowance, Cgroups};
use super::control::{ControlError, ask_with};
use super::crashes::Crashes;
use super::jail::let_pin;
use super::launch::{Identity, LaunchConfig, ProcessRecord, VmFolder, vhost};
use super::migration::MigrationStatus;
use super::output::Outputs;
use super::plan::disk_id;
use super::processes::LocalProcesses;
use super::refusals::{outdated, plug_fault};
use super::{
    Launcher, LocalVm, NewOverlay, OpenedVm, Phase, PlugOrder, Saving, VmPlan, VmRequest, fault,
};
use crate::{pci, vmm_log};
use hostd_network::Leases;
use hostd_sys::report::chain;
use hostd_sys::{Roots, lock};

/// How long a process that was asked to end may take before it is killed.
pub(super) const END_GRACE: Duration = Duration::from_secs(2);
/// How long a process may take to make a device, or to clear it away.
const PLUG_WITHIN: Duration = Duration::from_secs(20);
/// How long a guest may take to let go of a device. Linux waits five seconds in case somebody changes his mind.
const GUEST_WITHIN: Duration = Duration::from_secs(30);
/// How long a guest may take to have other memory: Linux moves what is in the way, page by page.
const MEMORY_WITHIN: Duration = Duration::from_secs(60);
/// How long the state of a VM may take to be written, until it is asked again: its file is locked meanwhile.
const SAVE_WITHIN: Duration = Duration::from_secs(24 * 3600);
/// How long a guest's agent may take to begin a shutdown; nothing else is done for its VM meanwhile.
const AGENT_WITHIN: Duration = Duration::from_secs(2);
/// How long a guest may take to see a vCPU and its agent to use it, and how often to look.
const USED_WITHIN: Duration = Duration::from_secs(5);
const LOOK_AGAIN: Duration = Duration::from_millis(200);
/// How long a process may take to hear that its lease is extended, until the next extension is tried.
const EXTEND_WITHIN: Duration = Duration::from_secs(2);
/// How long to wait before the control socket is tried again.
const RECONNECT: Duration = Duration::from_secs(1);
/// Requests that may wait for one VM. More are dropped: they are repeated by who wants them.
const REQUESTS_MAX: usize = 8;

/// All VM processes of this host.
#[derive(Debug, Clone)]
pub struct Supervisors {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    config: LaunchConfig,
    cgroups: Option<Cgroups>,
    vms: Mutex<BTreeMap<VmId, Entry>>,
    /// The screen of each VM at its last reset or crash, as a PNG image.
    last_screens: Mutex<BTreeMap<VmId, Vec<u8>>>,
    /// The processes that earlier daemons have started.
    adopted: Vec<Identity>,
    changed: watch::Sender<u64>,
    /// Held from choosing a user ID until the process is listed, so that no two VMs share an ID.
    starting: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct Entry {
    process: Option<ProcessRecord>,
    uid: u32,
    generation: u64,
    phase: Phase,
    since: Instant,
    button: Option<Instant>,
    panicked: bool,
    /// What of it works no more.
    failure: Option<VmReport>,
    disk_wait: Option<VmReport>,
    expects_extension: bool,
    /// Its lease is over, and it stands.
    lease_over: bool,
    /// Its process was killed.
    killed: bool,
    /// Its guest's file systems may stand still for a snapshot.
    held: bool,
    /// Until when a user has asked for its guest's file systems to be frozen.
    frozen_until: Option<Instant>,
    hangs: Option<bool>,
    interfaces: Vec<api::guests::GuestInterface>,
    file_systems: Vec<api::guests::GuestFileSystem>,
    /// Whether `file_systems` was read since the agent was last asked.
    wants_file_systems: bool,
    guest_name: Option<String>,
    /// Whether `guest_name` was read since the agent was last asked.
    wants_guest_name: bool,
    /// The program that has last served as the guest agent.
    provider: Option<api::guests::GuestAgentProvider>,
    guestinfo: watch::Sender<Option<ToolsRecord>>,
    rtc: crate::rtc::GuestOffset,
    incidents: IncidentLog,
    plugs: BTreeMap<TaskId, Option<Result<(), Fault>>>,
    saving: Saving,
    /// What its process knows of the limits of disks in pools; none while it is being told.
    limits: BTreeMap<VolumeId, Option<RateLimits>>,
    /// A live upgrade is in progress.
    renewing: bool,
    upgrades: mpsc::Sender<handover::Event>,
    migration: Option<MigrationStatus>,
    decision: Option<migrating::Decision>,
    /// An incoming process does not serve its control socket until its machine is built.
    awaits_source: bool,
    /// Until when it may go on, if it has a lease and that is known.
    lease_until_ms: Option<u64>,
    plugging: JoinSet<()>,
    requests: mpsc::Sender<VmRequest>,
    task: Option<JoinHandle<()>>,
}

impl Entry {
    /// Whether its guest runs, so that it can be expected to answer.
    fn is_at_work(&self) -> bool {
        let stands = self.panicked || self.disk_wait.is_some() || self.lease_over || self.held;
        let changes = self.renewing || self.is_migrating() || self.saving != Saving::No;
        self.phase == Phase::Running && !stands && !changes
    }
}

/// Why there can be no VMs on this host.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The folder of the VMs' folders.
    #[error("could not prepare the VM runtime directory")]
    Folder(#[source] io::Error),
    /// The cgroups.
    #[error("could not prepare the VMs' cgroups")]
    Cgroup(#[from] super::cgroup::CgroupError),
}

impl Supervisors {
    /// The way into these processes for handlers.
    pub fn processes(&self, leases: Leases) -> LocalProcesses {
        LocalProcesses::new(&self.shared.config.run, leases, self.clone())
    }

    pub(crate) fn last_screen(&self, vm: VmId) -> Option<Vec<u8>> {
        lock(&self.shared.last_screens).get(&vm).cloned()
    }

    /// What is kept of guests that have crashed.
    pub fn crashes(&self) -> Crashes {
        Crashes::of(&self.shared.config.dumps)
    }

    /// The process id of a living VM.
    pub fn pid(&self, vm: VmId) -> Option<u32> {
        let vms = self.shared.vms();
        let entry = vms.get(&vm)?;
        match entry.phase {
            Phase::Ended(_) => None,
            Phase::Starting | Phase::Running | Phase::Paused => {
                entry.process.as_ref().map(|process| process.pid)
            }
        }
    }

    /// Lets go of all VMs without touching them: the next daemon adopts them.
    pub async fn shutdown(&self) {
        let tasks: Vec<JoinHandle<()>> = {
            let mut vms = self.shared.vms();
            let stop = |entry: &mut Entry| {
                entry.plugging.abort_all();
                entry.task.take()
            };
            vms.values_mut().filter_map(stop).collect()
        };
        for task in tasks {
            task.abort();
            let _ = task.await;
        }
    }
}

impl Shared {
    fn vms(&self) -> MutexGuard<'_, BTreeMap<VmId, Entry>> {
        self.vms.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn tell(&self) {
        self.changed
            .send_modify(|count| *count = count.wrapping_add(1));
    }

    /// Keeps the dump that a VM's process has written as it ended, if it has.
    fn keep_dump(&self, vm: VmId, folder: &VmFolder) {
        let in_order = folder.status().is_some_and(|status| status.exit.is_some());
        match Crashes::of(&self.config.dumps).settle(vm, in_order) {
            Ok(true) => info!(%vm, "guest crash dump saved"),
            Ok(false) => {}
            Err(error) => {
                warn!(%vm, error = %chain(&error), "could not save the guest crash dump")
            }
        }
    }

    fn update(&self, vm: VmId, change: impl FnOnce(&mut Entry)) {
        if let Some(entry) = self.vms().get_mut(&vm) {
            change(entry);
        }
        self.tell();
    }
}

impl Launcher for Supervisors {
    fn list(&self) -> Vec<LocalVm> {
        let vms = self.shared.vms();
        vms.iter()
            .map(|(vm, entry)| LocalVm {
                vm: *vm,
                generation: entry.generation,
                phase: entry.phase.clone(),
                age: entry.since.elapsed(),
                button: entry.button.map(|pressed| pressed.elapsed()),
                panicked: entry.panicked,
                failure: entry.failure.clone(),
                disk_wait: entry.reported_disk_wait(),
                hangs: entry.hangs,
                plugs: entry.plugs.clone(),
                saving: entry.saving.clone(),
                killed: entry.killed,
            })
            .collect()
    }

    async fn launch(&self, plan: VmPlan, opened: OpenedVm) -> Result<(), Fault> {
        self.start_process(plan, opened, None).await
    }

    fn update_allowances(&self, state: &hostd_state::State) {
        self.shared.allow_adopted(state);
    }

    async fn grow_disk(&self, vm: VmId, volume: VolumeId, size_bytes: u64) -> Result<(), Fault> {
        self.resize_disk(vm, volume, size_bytes).await
    }

    async fn watermarks(&self, vm: VmId) -> Result<vmm::disk::watermarks::Watermarks, Fault> {
        self.read_watermarks(vm).await
    }

    async fn copy_progress(&self, vm: VmId) -> Result<Vec<Progress>, Fault> {
        crate::copies::progress(&VmFolder::of(&self.shared.config.run, vm).control()).await
    }

    async fn attach_copy_source(
        &self,
        vm: VmId,
        volume: VolumeId,
        socket: OwnedFd,
    ) -> Result<(), Fault> {
        let control = VmFolder::of(&self.shared.config.run, vm).control();
        crate::copies::attach(&control, volume, socket).await
    }

    fn expect_extension(&self, vm: VmId, is_expected: bool) -> bool {
        self.set_extension_expected(vm, is_expected)
    }

    async fn merge_disk(
        &self,
        vm: VmId,
        volume: VolumeId,
        step: MergeStep,
        target: Option<File>,
    ) -> Result<MergeState, Fault> {
        let control = VmFolder::of(&self.shared.config.run, vm).control();
        super::disk_move::merge_step(&control, volume, step, target).await
    }

    async fn point_in_time(&self, vm: VmId, order: crate::PointInTimeOrder) -> Result<bool, Fault> {
        self.take_point_in_time(vm, order).await
    }

    fn checkpoints(&self, vm: VmId) -> Option<vmm::disk::checkpoints::ClosedLogs> {
        self.read_checkpoints(vm)
    }

    fn incidents(&self, vm: VmId) -> Incidents {
        let current = |entry: &Entry| entry.incidents.current(Instant::now());
        let mut incidents = self.shared.vms().get(&vm).map(current).unwrap_or_default();
        incidents.may_be_frozen = VmFolder::of(&self.shared.config.run, vm).may_be_frozen();
        incidents
    }

    fn set_guestinfo(&self, vm: VmId, tools: &ToolsRecord) {
        if let Some(Entry { guestinfo, .. }) = self.shared.vms().get(&vm) {
            let known = guestinfo.borrow().as_ref().map(|it| it.version);
            if known != Some(tools.version) {
                guestinfo.send_replace(Some(tools.clone()));
            }
        }
    }

    fn rtc_offset(&self, vm: VmId) -> Option<i64> {
        self.shared.vms().get_mut(&vm)?.rtc.get(Instant::now())
    }

    fn ejected(&self, vm: VmId) -> Vec<(u8, ImageId)> {
        VmFolder::of(&self.shared.config.run, vm).ejected()
    }

    fn process_id(&self, vm: VmId) -> Option<u32> {
        self.pid(vm)
    }

    async fn move_disk(
        &self,
        vm: VmId,
        volume: VolumeId,
        step: MoveStep,
        key: Option<Key>,
        files: Vec<File>,
    ) -> Result<MoveStatus, Fault> {
        let control = VmFolder::of(&self.shared.config.run, vm).control();
        if let MoveStep::StartRekeyed { .. } = step {
            self.shared.allow(vm, vec![Allowance::encryption(volume)])?;
        }
        super::disk_move::step(&control, volume, step, key, &files).await
    }

    async fn close_firmware(&self, vm: VmId) -> Result<(), Fault> {
        firmware::close(vm, &VmFolder::of(&self.shared.config.run, vm)).await
    }

    fn may_have_closed_firmware(&self, vm: VmId) -> bool {
        let folder = VmFolder::of(&self.shared.config.run, vm);
        folder.firmware_closed().exists()
    }

    async fn open_firmware(
        &self,
        vm: VmId,
        variables: Option<FirmwareFiles>,
        tpm: Option<TpmState>,
    ) -> Result<(), Fault> {
        firmware::open(Arc::clone(&self.shared), vm, variables, tpm).await
    }

    fn limit_disk(&self, vm: VmId, volume: VolumeId, limits: RateLimits) {
        let mut vms = self.shared.vms();
        let Some(entry) = vms
            .get_mut(&vm)
            .filter(|entry| entry.is_at_work() && entry.plugs.is_empty())
        else {
            return;
        };
        if entry
            .limits
            .get(&volume)
            .is_some_and(|known| known.is_none_or(|known| known == limits))
        {
            return;
        }
        entry.limits.insert(volume, None);
        let shared = Arc::clone(&self.shared);
        while entry.plugging.try_join_next().is_some() {}
        entry.plugging.spawn(async move {
let path = VmFolder::of(&shared.config.run, vm).control();
let limit = Operation::LimitDisk { disk: disk_id(volume), limits: super::plan::limits(&limits) };
if let Err(error) = ask_with(&path, limit, &[], PLUG_WITHIN).await {
warn!(%vm, %volume, error = %chain(&error), "could not apply a disk's share of the pool I/O limit");
tokio::time::sleep(RECONNECT).await;
return shared.update(vm, |entry| { entry.limits.remove(&volume); });
}
shared.update(vm, |entry| { entry.limits.entry(volume).and_modify(|known| *known = Some(limits)); });
});
    }

    fn media(&self, vm: VmId) -> Option<Vec<Option<ImageId>>> {
        let vms = self.shared.vms();
        let entry = vms.get(&vm)?;
        // One that is not up yet is not listening yet.
        let up = matches!(entry.phase, Phase::Running | Phase::Paused);
        let process = entry.process.as_ref().filter(|_| up)?;
        Some(process.media.clone())
    }

    async fn change_medium(
        &self,
        vm: VmId,
        drive: u8,
        disc: Option<(ImageId, File)>,
    ) -> Result<(), Fault> {
        let folder = VmFolder::of(&self.shared.config.run, vm);
        let (image, file) = disc.unzip();
        let inserted = file.is_some();
        let operation = Operation::ChangeMedium { drive, inserted };
        let fds: Vec<_> = file.iter().map(AsFd::as_fd).collect();
        let patience = super::control::ASK_TIMEOUT;
        let control = folder.control();
        let asked = super::control::ask_with(&control, operation, &fds, patience);
        asked.await.map_err(|error| {
            let cause = hostd_sys::report::chain(&error);
            fault(
                "medium_not_changed",
                cause,
                "the host retries automatically",
            )
        })?;
        let mut vms = self.shared.vms();
        let process = vms.get_mut(&vm).and_then(|entry| entry.process.as_mut());
        if let Some(process) = process
            && let Some(medium) = process.media.get_mut(usize::from(drive))
        {
            *medium = image;
            if let Err(error) = folder.set_process(process) {
                // A daemon that comes later puts the disc in once more.
                warn!(%vm, error = %chain(&error), "could not record a VM's CD-ROM media");
            }
        }
        Ok(())
    }

    fn guest_name(&self, vm: VmId) -> Option<String> {
        let mut vms = self.shared.vms();
        let entry = vms.get_mut(&vm)?;
        entry.wants_guest_name = true;
        entry.guest_name.clone()
    }

    fn agent_answers(&self, vm: VmId, generation: u64) -> bool {
        let vms = self.shared.vms();
        let process = vms.get(&vm).and_then(|entry| entry.process.as_ref());
        process.is_some_and(|it| it.generation == generation && it.agent_answered)
    }

    async fn devices(&self, vm: VmId) -> Result<Vec<Device>, Fault> {
        let path = VmFolder::of(&self.shared.config.run, vm).control();
        match super::control::ask(&path, Operation::Devices).await {
            Ok(Answer::Devices { devices }) => Ok(devices),
            Ok(_) => Err(fault(
                "vm_silent",
                "unexpected response from the VMM process",
                "the host retries automatically",
            )),
            Err(error) => Err(fault(
                "vm_silent",
                chain(&error),
                "the host retries automatically",
            )),
        }
    }

    async fn plug(&self, vm: VmId, task: TaskId, order: PlugOrder) {
        let shared = Arc::clone(&self.shared);
        let path = VmFolder::of(&shared.config.run, vm).control();
        let mut vms = self.shared.vms();
        let Some(entry) = vms.get_mut(&vm) else {
            return;
        };
        if entry.plugs.contains_key(&task) || entry.renewing {
            return;
        }
        let pid = entry.process.as_ref().map_or(0, |process| process.pid);
        entry.plugs.insert(task, None);
        while entry.plugging.try_join_next().is_some() {}
        entry.plugging.spawn(async move {
            if let Err(fault) = shared.allow_order(vm, &order) {
                return shared.update(vm, |entry| drop(entry.plugs.insert(task, Some(Err(fault)))));
            }
            let resize = Resize::of(&order);
            let done = plug(&path, pid, order).await;
            if let (Ok(()), Some(resize)) = (&done, &resize) {
                shared.resized(vm, resize);
            }
            if let (Ok(()), Some(Resize::Vcpus(count))) = (&done, resize) {
                let folder = VmFolder::of(&shared.config.run, vm);
                // Without an agent it is the guest's own affair.
                let _ = tokio::time::timeout(USED_WITHIN, used(&folder, count)).await;
            }
            let outcome = match done {
                Ok(()) => Some(Ok(())),
                Err(ControlError::Refused(refusal)) => {
                    Some(Err(outdated(&refusal).unwrap_or_else(|| plug_fault(&refusal))))
                }
                Err(error) => {
                    // Whether it was done is not known: it is looked again.
                    warn!(%vm, %task, error = %chain(&error), "the VMM did not report the result of a device change");
                    tokio::time::sleep(RECONNECT).await;
                    None
                }
            };
            shared.update(vm, |entry| match outcome {
                Some(outcome) => drop(entry.plugs.insert(task, Some(outcome))),
                None => drop(entry.plugs.remove(&task)),
            });
        });
    }

    fn plugged(&self, vm: VmId, task: TaskId) {
        if let Some(entry) = self.shared.vms().get_mut(&vm) {
            entry.plugs.remove(&task);
            // A disk that came, or got other limits, has only its own.
            entry.limits.clear();
        }
    }

    async fn capture(
        &self,
        vm: VmId,
        overlays: Vec<NewOverlay>,
        how: crate::Capture,
        native: impl Future<Output = Result<(), Fault>> + Send,
    ) -> Result<bool, Fault> {
        let folder = VmFolder::of(&self.shared.config.run, vm);
        self.shared.await_extension(vm).await;
        self.shared.update(vm, |entry| entry.held = true);
        let user_froze = self
            .shared
            .vms()
            .get(&vm)
            .is_some_and(Entry::is_frozen_by_user);
        let taken = super::snapshot::take(vm, &folder, overlays, how, user_froze, native).await;
        self.shared.update(vm, |entry| entry.held = false);
        taken
    }

    async fn release(&self, vm: VmId) {
        super::snapshot::release(vm, &VmFolder::of(&self.shared.config.run, vm)).await;
    }

    async fn save(&self, vm: VmId, to: File) {
        self.begin_save(vm, to, Operation::Save);
    }

    async fn save_encrypted(&self, vm: VmId, to: File, key: Key) {
        self.begin_save(vm, to, Operation::SaveEncrypted { key });
    }

    fn discard_next_crash_dump(&self, vm: VmId) {
        if let Err(error) = self.crashes().settle(vm, false) {
            warn!(%vm, %error, "could not remove an encrypted VM's crash dump file");
        }
    }

    async fn extend(&self, vm: VmId, until_ms: u64) {
        let leased = |entry: &&mut Entry| entry.process.as_ref().is_some_and(|it| it.leased);
        match self.shared.vms().get_mut(&vm).filter(leased) {
            Some(entry) => {
                entry.lease_until_ms = Some(until_ms);
                // The order to run carries this extension.
                if entry.awaits_source {
                    return;
                }
            }
            None => return,
        }
        let path = VmFolder::of(&self.shared.config.run, vm).control();
        let extend = Operation::ExtendLease { until_ms };
        if let Err(error) = ask_with(&path, extend, &[], EXTEND_WITHIN).await {
            warn!(%vm, error = %chain(&error), "the VMM did not confirm the lease extension");
        }
    }

    fn retain_outputs(&self, is_here: impl Fn(VmId) -> bool) {
        let vms = Vec::from_iter(lock(&self.shared.last_screens).keys().copied());
        for vm in vms.into_iter().filter(|vm| !is_here(*vm)) {
            lock(&self.shared.last_screens).remove(&vm);
        }
        if let Err(error) = Outputs::of(&self.shared.config.run)
            .retain(&is_here)
            .and(self.crashes().retain(&is_here))
            .and(crate::tools::retain_writes(
                &self.shared.config.run,
                &is_here,
            ))
        {
            warn!(error = %chain(&error), "could not clean up old console logs and crash dumps");
        }
    }

    fn saved(&self, vm: VmId) {
        if let Some(entry) = self.shared.vms().get_mut(&vm) {
            entry.saving = Saving::No;
        }
    }

    async fn request(&self, vm: VmId, request: VmRequest) {
        let requests = self
            .shared
            .vms()
            .get(&vm)
            .map(|entry| entry.requests.clone());
        if let Some(requests) = requests {
            // A full queue means that the same was asked often enough.
            let _ = requests.try_send(request);
        }
    }

    async fn forget(&self, vm: VmId) -> Result<(), Fault> {
        let ended = |vms: &BTreeMap<VmId, Entry>| {
            vms.get(&vm)
                .is_none_or(|entry| matches!(entry.phase, Phase::Ended(_)))
        };
        if !ended(&self.shared.vms()) {
            return Err(fault(
                "still_running",
                "the process is still running",
                "the host retries automatically",
            ));
        }
        let shared = Arc::clone(&self.shared);
        let cleared = spawn_blocking(move || {
            if let Some(cgroups) = &shared.cgroups {
                cgroups.remove(vm).map_err(|error| chain(&error))?;
            }
            let folder = VmFolder::of(&shared.config.run, vm);
            let phase = shared.vms().get(&vm).map(|entry| entry.phase.clone());
            if let Some(Phase::Ended(exit)) = phase {
                vmm_log::note(&folder, &format!("VM ended: {exit:?}"));
                if let Err(error) = vmm_log::keep(&shared.config.run, vm) {
                    warn!(%vm, %error, "could not keep a VMM log");
                }
            }
            folder.clear().map_err(|error| chain(&error))
        })
        .await
        .unwrap_or_else(|error| Err(chain(&error)));
        cleared.map_err(|cause| fault("not_cleared", cause, "the host retries automatically"))?;
        self.shared.vms().remove(&vm);
        self.shared.tell();
        Ok(())
    }

    fn changed(&self) -> watch::Receiver<u64> {
        self.shared.changed.subscribe()
    }
}

/// Has a process plug a device in or out, or change it, and waits until it has.
async fn plug(path: &Path, pid: u32, order: PlugOrder) -> Result<(), ControlError> {
    let done = match order {
        PlugOrder::AddDisk(disk, opened) => {
            let mut add = disk.config(0, &vec![0; opened.below.len()]);
            add.key = opened.key.clone();
            let below = opened.below.iter().map(AsFd::as_fd);
            let fds: Vec<_> = iter::once(opened.volume.as_fd()).chain(below).collect();
            ask_with(path, Operation::AddDisk(add), &fds, PLUG_WITHIN).await
        }
        PlugOrder::AddIncompleteDisk(disk, opened, map) => {
            let (add, fds) = crate::copies::add_disk(&disk, &opened, &map);
            ask_with(path, add, &fds, PLUG_WITHIN).await
        }
        PlugOrder::AddNic(nic, tap) => {
            let vhost = vhost(&nic)?;
            let add = Operation::AddNic(nic.config(&vec![0; tap.len()], &vec![0; vhost.len()]));
            let fds: Vec<_> = tap.iter().chain(&vhost).map(AsFd::as_fd).collect();
            ask_with(path, add, &fds, PLUG_WITHIN).await
        }
        PlugOrder::AddPci {
            address,
            memory_mib,
        } => {
            let id = address.to_string();
            let claim = move || pci::claim(&Roots::default(), &[address]);
            let claimed = spawn_blocking(claim).await;
            let claimed = claimed.map_err(io::Error::other)?.map_err(|error| {
                ControlError::Refused(Refusal {
                    code: RefusalCode::Failed,
                    message: chain(&error),
                })
            })?;
            let_pin(pid, memory_mib)?;
            let device = claimed.devices.iter().map(AsFd::as_fd);
            let fds: Vec<_> = iter::once(claimed.container.as_fd())
                .chain(device)
                .collect();
            ask_with(path, Operation::AddPci { id }, &fds, PLUG_WITHIN).await
        }
        PlugOrder::Remove { kind, id, force } => {
            let remove = Operation::Remove {
                kind,
                id,
                force,
                within_ms: u32::try_from(GUEST_WITHIN.as_millis()).unwrap_or(u32::MAX),
            };
            ask_with(path, remove, &[], GUEST_WITHIN + PLUG_WITHIN).await
        }
        PlugOrder::LimitDisk(disk) => {
            let DiskConfig { id, limits, .. } = disk.config(0, &[]);
            let limit = Operation::LimitDisk { disk: id, limits };
            ask_with(path, limit, &[], PLUG_WITHIN).await
        }
        PlugOrder::LimitNic(nic) => links::update_nic(path, &nic).await,
        PlugOrder::Memory { to, .. } => {
            let within_ms = u32::try_from(MEMORY_WITHIN.as_millis()).unwrap_or(u32::MAX);
            let set = Operation::SetMemory { mib: to, within_ms };
            ask_with(path, set, &[], MEMORY_WITHIN + PLUG_WITHIN).await
        }
        PlugOrder::Vcpus(count) => {
            ask_with(
                path,
                Operation::SetVcpus { count },
                &[],
                GUEST_WITHIN + PLUG_WITHIN,
            )
            .await
        }
    };
    done.map(drop)
}
