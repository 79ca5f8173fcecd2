//! [`Launcher`] for real VM processes.
//!
//! Each VM has an `Entry` in one table, and a task that owns its process and control connection.
//! The task ends with the process. The entry stays until [`Launcher::forget`] removes it. Start
//! with `starting`, then read `task` and `dispatch`.

mod disks;
mod dispatch;
mod firmware;
mod guestinfo;
mod handover;
mod hotplug;
mod incidents;
mod links;
mod listening;
mod migrating;
mod renewing;
mod saving;
mod starting;
mod task;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use api::FaultCode;
use api::guests::{GuestAgentProvider, GuestFileSystem, GuestInterface};
use api::ids::{TaskId, VmId, VolumeId};
use api::limits::RateLimits;
use hostd_network::Leases;
use hostd_state::records::vms::ToolsRecord;
use hostd_state::{Fault, State, VmReport};
use hostd_sys::lock;
use hostd_sys::report::chain;
use hostd_sys::tasks::spawn_blocking;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tracing::{info, warn};

use self::dispatch::VmHandle;
use self::incidents::IncidentLog;
pub use self::incidents::Incidents;
pub use self::renewing::RenewError;
use self::task::StopRequest;
pub(super) use self::task::reap;
use crate::cgroup::{Allowance, CgroupError, Cgroups};
use crate::crashes::Crashes;
use crate::launch::{Identity, LaunchConfig, ProcessRecord, VmFolder};
use crate::migration::MigrationStatus;
use crate::output::Outputs;
use crate::processes::LocalProcesses;
use crate::refusals::RETRIED;
use crate::rtc::GuestOffset;
use crate::{Launcher, LocalVm, OpenedVm, Pending, Phase, Saving, VmDetails, VmNotice, VmPlan};
use crate::{VmRequest, VmResponse, fault, tools, vmm_log};

/// How long a process may take to exit before it is killed.
pub(super) const END_GRACE: Duration = Duration::from_secs(2);
/// How long a process may take to create, change or destroy a device.
const PLUG_WITHIN: Duration = Duration::from_secs(20);
/// How long a guest agent may take to answer.
const AGENT_WITHIN: Duration = Duration::from_secs(2);
/// The pause between two checks of a condition that causes no event.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The pause before the control socket is tried again.
const RECONNECT: Duration = Duration::from_secs(1);

/// All VM processes of this host.
#[derive(Debug, Clone)]
pub struct Supervisors {
    shared: Arc<Shared>,
}

/// Why this host cannot run VMs.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The runtime directory cannot be created or read.
    #[error("could not prepare the VM runtime directory")]
    Folder(#[source] io::Error),
    /// The cgroup hierarchy cannot be set up.
    #[error("could not prepare the VMs' cgroups")]
    Cgroup(#[from] CgroupError),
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
    process: ProcessRecord,
    phase: Phase,
    since: Instant,
    activity: Activity,
    health: Health,
    guest: Guest,
    plugs: BTreeMap<TaskId, Option<Result<(), Fault>>>,
    /// The limits that the process has for each disk, or `None` while they are being sent.
    limits: BTreeMap<VolumeId, Option<RateLimits>>,
    migration: Option<MigrationStatus>,
    decision: Option<migrating::Decision>,
    /// An incoming process does not serve its control socket until its machine is built.
    awaits_source: bool,
    /// The latest lease deadline that this daemon has set.
    lease_until_ms: Option<u64>,
    guestinfo: watch::Sender<Option<ToolsRecord>>,
    upgrades: mpsc::Sender<handover::Event>,
    stop_requests: mpsc::Sender<StopRequest>,
    /// The work that is cancelled when the entry is removed.
    background: JoinSet<()>,
    task: Option<JoinHandle<()>>,
}

/// The operations that exclude each other: each begins only in `Idle`, under the table's lock.
/// Migrations and snapshots can overlap with them in the daemon, and the process arbitrates.
#[derive(Debug, PartialEq, Eq)]
enum Activity {
    Idle,
    Saving,
    /// The failure has not been acknowledged yet.
    SaveFailed(Fault),
    Upgrading,
}

/// Conditions of the process. Any combination of them can occur.
#[derive(Debug, Default)]
struct Health {
    panicked: bool,
    /// The report of a failed TPM or shared folder.
    failure: Option<VmReport>,
    disk_wait: Option<VmReport>,
    expects_extension: bool,
    /// The guest is paused because its lease has expired.
    lease_over: bool,
    killed: bool,
    incidents: IncidentLog,
}

/// What the guest has reported, and what it was asked to do.
#[derive(Debug, Default)]
struct Guest {
    /// When it was last asked to shut down.
    button: Option<Instant>,
    /// Its file systems may be frozen for a snapshot.
    in_snapshot: bool,
    /// Until when a user has asked for its file systems to be frozen.
    frozen_until: Option<Instant>,
    hangs: Option<bool>,
    interfaces: Vec<GuestInterface>,
    file_systems: Vec<GuestFileSystem>,
    /// Whether `file_systems` was read since the agent was last asked.
    wants_file_systems: bool,
    name: Option<String>,
    /// Whether `name` is wanted from the next poll of the agent.
    wants_name: bool,
    /// The program that has last served as the guest agent.
    provider: Option<GuestAgentProvider>,
    rtc: GuestOffset,
}

impl Entry {
    /// Whether the guest executes, so that it can be expected to answer.
    fn is_at_work(&self) -> bool {
        let health = &self.health;
        let is_stalled = health.panicked || health.disk_wait.is_some() || health.lease_over;
        let is_busy =
            self.activity != Activity::Idle || self.is_migrating() || self.guest.in_snapshot;
        self.phase == Phase::Running && !is_stalled && !is_busy
    }

    fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Ended(_))
    }

    fn is_out_of_space(&self) -> bool {
        matches!(self.health.disk_wait, Some(VmReport::NoRoom))
    }

    fn awaits_extension(&self) -> bool {
        self.health.expects_extension && self.is_out_of_space()
    }

    fn end_upgrade(&mut self) {
        if self.activity == Activity::Upgrading {
            self.activity = Activity::Idle;
        }
    }

    fn spawn(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        while self.background.try_join_next().is_some() {}
        self.background.spawn(work);
    }
}

impl Supervisors {
    /// The access to these processes for API handlers.
    pub fn processes(&self, leases: Leases) -> LocalProcesses {
        LocalProcesses::new(&self.shared.config.run, leases, self.clone())
    }

    pub(crate) fn last_screen(&self, vm: VmId) -> Option<Vec<u8>> {
        lock(&self.shared.last_screens).get(&vm).cloned()
    }

    /// The memory dumps of guests that have crashed.
    pub fn crashes(&self) -> Crashes {
        Crashes::of(&self.shared.config.dumps)
    }

    /// The ID of a VM's process, until that has exited.
    pub fn pid(&self, vm: VmId) -> Option<u32> {
        self.shared
            .with(vm, |it| (!it.has_ended()).then_some(it.process.pid))?
    }

    /// Stops supervising. The VMs keep running, and the next daemon adopts them.
    pub async fn shutdown(&self) {
        let stop = |entry: &mut Entry| {
            entry.background.abort_all();
            entry.task.take()
        };
        let tasks = Vec::from_iter(self.shared.vms().values_mut().filter_map(stop));
        for task in tasks {
            task.abort();
            let _ = task.await;
        }
    }

    fn handle(&self, vm: VmId) -> VmHandle {
        let (shared, folder) = (Arc::clone(&self.shared), self.shared.folder(vm));
        VmHandle { shared, vm, folder }
    }
}

impl Launcher for Supervisors {
    async fn launch(&self, plan: VmPlan, opened: OpenedVm) -> Result<(), Fault> {
        self.start_process(plan, opened, None).await
    }

    fn list(&self) -> Vec<LocalVm> {
        let describe = |(vm, entry): (&VmId, &Entry)| LocalVm {
            vm: *vm,
            generation: entry.process.generation,
            phase: entry.phase.clone(),
            age: entry.since.elapsed(),
            button: entry.guest.button.map(|pressed| pressed.elapsed()),
            panicked: entry.health.panicked,
            failure: entry.health.failure.clone(),
            disk_wait: (entry.health.disk_wait.clone()).filter(|_| !entry.awaits_extension()),
            hangs: entry.guest.hangs,
            plugs: entry.plugs.clone(),
            saving: match &entry.activity {
                Activity::Idle | Activity::Upgrading => Saving::No,
                Activity::Saving => Saving::UnderWay,
                Activity::SaveFailed(fault) => Saving::Failed(fault.clone()),
            },
            killed: entry.health.killed,
        };
        self.shared.vms().iter().map(describe).collect()
    }

    fn inspect(&self, vm: VmId) -> VmDetails {
        let describe = |entry: &mut Entry| {
            let (process, now) = (&entry.process, Instant::now());
            let is_up = matches!(entry.phase, Phase::Running | Phase::Paused);
            VmDetails {
                pid: (!entry.has_ended()).then_some(process.pid),
                media: is_up.then(|| process.media.clone()),
                agent_answered_in: process.agent_answered.then_some(process.generation),
                guest_name: entry.guest.name.clone(),
                rtc_offset: entry.guest.rtc.get(now),
                incidents: entry.health.incidents.current(now),
                is_out_of_space: entry.is_out_of_space(),
                may_have_closed_firmware: false,
            }
        };
        let mut details = self.shared.with(vm, describe).unwrap_or_default();
        let folder = self.shared.folder(vm);
        details.incidents.may_be_frozen = folder.may_be_frozen();
        details.may_have_closed_firmware = folder.firmware_closed().exists();
        details
    }

    fn changed(&self) -> watch::Receiver<u64> {
        self.shared.changed.subscribe()
    }

    fn request<'a>(&'a self, vm: VmId, request: VmRequest<'a>) -> Pending<'a, VmResponse> {
        Box::pin(self.handle(vm).request(request))
    }

    fn notify(&self, vm: VmId, notice: VmNotice<'_>) {
        self.handle(vm).notify(notice);
    }

    fn kill(&self, vm: VmId) {
        self.handle(vm).request_stop(StopRequest::Kill);
    }

    async fn forget(&self, vm: VmId) -> Result<(), Fault> {
        if self.pid(vm).is_some() {
            let cause = "the process is still running";
            return Err(fault(FaultCode::StillRunning, cause, RETRIED));
        }
        let shared = Arc::clone(&self.shared);
        let cleared = spawn_blocking(move || shared.clean_up(vm)).await;
        let cleared = cleared.unwrap_or_else(|error| Err(chain(&error)));
        cleared.map_err(|cause| fault(FaultCode::NotCleared, cause, RETRIED))?;
        self.shared.vms().remove(&vm);
        self.shared.signal_change();
        Ok(())
    }

    fn retain_outputs(&self, is_here: impl Fn(VmId) -> bool) {
        let vms = Vec::from_iter(lock(&self.shared.last_screens).keys().copied());
        for vm in vms.into_iter().filter(|vm| !is_here(*vm)) {
            lock(&self.shared.last_screens).remove(&vm);
        }
        let run = &self.shared.config.run;
        let logs = Outputs::of(run).retain(&is_here);
        let dumps = self.crashes().retain(&is_here);
        if let Err(error) = logs.and(dumps).and(tools::retain_writes(run, &is_here)) {
            warn!(error = %chain(&error), "could not clean up old console logs and crash dumps");
        }
    }

    fn update_allowances(&self, state: &State) {
        let adopted = Vec::from_iter(self.shared.vms().keys().filter_map(|vm| state.vm(*vm)));
        for vm in adopted {
            let volumes = vm.disks.iter().filter_map(|disk| state.volume(disk.volume));
            let disks = volumes.map(|it| Allowance::disk(it.id, it.wanted_size().0 << 20));
            let hot_plug = vm.memory_max.map(|max| Allowance::hot_plug(max.0));
            if let Err(fault) = self.handle(vm.id).allow(disks.chain(hot_plug).collect()) {
                warn!(vm = %vm.id, cause = fault.cause, "an adopted VM keeps its memory limit");
            }
        }
    }
}

impl Shared {
    fn vms(&self) -> MutexGuard<'_, BTreeMap<VmId, Entry>> {
        lock(&self.vms)
    }

    fn folder(&self, vm: VmId) -> VmFolder {
        VmFolder::of(&self.config.run, vm)
    }

    /// Accesses a VM's entry under the table's lock, without waking the reconcilers. `access` must
    /// not close a file of a pool: that can block, and lease extensions need the lock.
    fn with<T>(&self, vm: VmId, access: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        self.vms().get_mut(&vm).map(access)
    }

    /// Changes a VM's entry, and wakes the reconcilers.
    fn update(&self, vm: VmId, change: impl FnOnce(&mut Entry)) {
        self.with(vm, change);
        self.signal_change();
    }

    fn signal_change(&self) {
        self.changed.send_modify(|it| *it = it.wrapping_add(1));
    }

    /// Keeps the crash dump that a VM's process has written before it exited, if there is one.
    fn keep_dump(&self, vm: VmId, folder: &VmFolder) {
        let is_complete = folder.status().is_some_and(|status| status.exit.is_some());
        match Crashes::of(&self.config.dumps).settle(vm, is_complete) {
            Ok(true) => info!(%vm, "guest crash dump saved"),
            Ok(false) => {}
            Err(error) => warn!(%vm, error = %chain(&error), "could not save the guest crash dump"),
        }
    }

    /// Removes the cgroup and the folder of a VM that has ended, and keeps its log. Blocks.
    fn clean_up(&self, vm: VmId) -> Result<(), String> {
        if let Some(cgroups) = &self.cgroups {
            cgroups.remove(vm).map_err(|error| chain(&error))?;
        }
        let folder = self.folder(vm);
        if let Some(Phase::Ended(exit)) = self.with(vm, |entry| entry.phase.clone()) {
            vmm_log::note(&folder, &format!("VM ended: {exit:?}"));
            if let Err(error) = vmm_log::keep(&self.config.run, vm) {
                warn!(%vm, %error, "could not keep a VMM log");
            }
        }
        folder.clear().map_err(|error| chain(&error))
    }
}
