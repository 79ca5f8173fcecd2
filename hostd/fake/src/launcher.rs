//! A [`Launcher`] whose VM processes are entries in a table.

mod controls;
mod devices;
mod dispatch;
mod firmware;
mod guest_disks;
mod merges;
mod migration;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::FaultCode;
use api::ids::{ImageId, TaskId, VmId, VolumeId};
use api::vms::VmExit;
use hostd_state::{Fault, VmReport};
use hostd_vms::plan::{PlannedPlatform, nic_id};
use hostd_vms::{Capture, Incidents, Launcher, LocalVm, OpenedVm, Pending, Phase, Saving, fault};
use hostd_vms::{VmDetails, VmNotice, VmPlan, VmRequest, VmResponse};
use tokio::sync::watch;
use vmm::control::Device;
use vmm::disk::moving::MoveStep;

pub use self::firmware::FirmwareHold;
use self::guest_disks::GuestDisks;
use self::migration::Migration;
pub use self::migration::MigrationHold;
use super::lock;

/// The plaintext of every encrypted saved state.
const SAVED_STATE: [u8; 12] = *b"guest memory";
const RETRIED: &str = "the host retries automatically";

/// Starts no processes. Its guests run at once and obey the power button, unless a test changes
/// their behaviour.
#[derive(Debug, Clone, Default)]
pub struct FakeLauncher {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    table: Mutex<Table>,
    changed: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Table {
    vms: BTreeMap<VmId, Process>,
    launches: u64,
    grown: Vec<(VmId, VolumeId, u64)>,
    move_steps: Vec<MoveStep>,
    failing: Option<Fault>,
    deaf: bool,
    slow: bool,
    migration_hold: Option<MigrationHold>,
    firmware: firmware::Moves,
    agents: BTreeSet<VmId>,
    captures: Vec<Capture>,
}

#[derive(Debug, Default)]
struct Process {
    name: String,
    generation: u64,
    pid: Option<u32>,
    phase: Phase,
    button: Option<Instant>,
    media: Vec<Option<ImageId>>,
    plugs: BTreeMap<TaskId, Option<Result<(), Fault>>>,
    devices: Vec<Device>,
    limits: Vec<(String, vmm::config::RateLimits)>,
    /// Whether each NIC is connected, by its ID.
    links: BTreeMap<String, bool>,
    memory_mib: u64,
    vcpus: u8,
    saving: Saving,
    failure: Option<VmReport>,
    hangs: bool,
    disk_wait: Option<VmReport>,
    platform: PlannedPlatform,
    /// The offset to which the guest has set its clock.
    rtc_offset: Option<i64>,
    /// The drives whose trays the guest has opened, with their discs.
    ejected: Vec<(u8, ImageId)>,
    incidents: Incidents,
    /// The SCSI controllers by key, each with its hot-plug port if it is in one.
    controllers: BTreeMap<String, Option<u8>>,
    lease_until_ms: Option<u64>,
    migration: Option<Migration>,
    guest_disks: GuestDisks,
    /// The files stay open and locked, as in a real process.
    opened: Option<OpenedVm>,
    /// The volumes of the disks in `opened`.
    volumes: Vec<VolumeId>,
    /// The destination files of a volume move.
    move_target: Vec<File>,
    /// Snapshot merges: the position of the overlay, and the target. No data is copied.
    merges: BTreeMap<VolumeId, (usize, File)>,
}

impl Process {
    fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Ended(_))
    }
}

impl Launcher for FakeLauncher {
    async fn launch(&self, plan: VmPlan, opened: OpenedVm) -> Result<(), Fault> {
        self.start_process(plan, opened, None)
    }

    fn list(&self) -> Vec<LocalVm> {
        let table = lock(&self.shared.table);
        let have = table.vms.iter().map(|(vm, process)| LocalVm {
            vm: *vm,
            generation: process.generation,
            phase: process.phase.clone(),
            age: Duration::ZERO,
            button: process.button.map(|pressed| pressed.elapsed()),
            panicked: false,
            failure: process.failure.clone(),
            disk_wait: process.disk_wait.clone(),
            hangs: Some(process.hangs),
            plugs: process.plugs.clone(),
            saving: process.saving.clone(),
            killed: false,
        });
        have.collect()
    }

    fn inspect(&self, vm: VmId) -> VmDetails {
        let may_have_closed_firmware = self.has_closed_files(vm);
        let has_agent = lock(&self.shared.table).agents.contains(&vm);
        let details = self.with(vm, |process| VmDetails {
            pid: process.pid,
            media: (!process.has_ended()).then(|| process.media.clone()),
            agent_answered_in: has_agent.then_some(process.generation),
            rtc_offset: process.rtc_offset,
            incidents: process.incidents.clone(),
            may_have_closed_firmware,
            ..VmDetails::default()
        });
        details.unwrap_or_default()
    }

    fn changed(&self) -> watch::Receiver<u64> {
        self.shared.changed.subscribe()
    }

    fn request<'a>(&'a self, vm: VmId, request: VmRequest<'a>) -> Pending<'a, VmResponse> {
        Box::pin(self.handle_request(vm, request))
    }

    fn notify(&self, vm: VmId, notice: VmNotice<'_>) {
        self.handle_notice(vm, notice);
    }

    fn kill(&self, vm: VmId) {
        self.update_living(vm, |it| it.phase = Phase::Ended(VmExit::Stopped));
    }

    async fn forget(&self, vm: VmId) -> Result<(), Fault> {
        let mut table = lock(&self.shared.table);
        if table.vms.get(&vm).is_some_and(|it| !it.has_ended()) {
            let cause = "the process is still running";
            return Err(fault(FaultCode::StillRunning, cause, RETRIED));
        }
        table.vms.remove(&vm);
        self.signal_change();
        Ok(())
    }
}

impl FakeLauncher {
    fn start_process(
        &self,
        plan: VmPlan,
        opened: OpenedVm,
        migration: Option<Migration>,
    ) -> Result<(), Fault> {
        self.injected_fault()?;
        let mut table = lock(&self.shared.table);
        if table.vms.contains_key(&plan.vm) {
            let cause = "the VM's previous process has not been cleaned up yet";
            return Err(fault(FaultCode::StillThere, cause, RETRIED));
        }
        table.launches += 1;
        let (devices, controllers) = devices::at_launch(&plan);
        let links = plan
            .nics
            .iter()
            .map(|it| (nic_id(it.mac), !it.disconnected));
        let process = Process {
            name: plan.name,
            generation: plan.generation,
            phase: match table.slow || migration.is_some() {
                true => Phase::Starting,
                false => Phase::Running,
            },
            media: plan.cdroms,
            devices,
            links: links.collect(),
            memory_mib: plan.memory_mib,
            vcpus: plan.vcpus,
            platform: plan.platform,
            controllers,
            lease_until_ms: plan.lease_until_ms,
            migration,
            guest_disks: GuestDisks::new(&plan.disks, opened.checkpoints.clone()),
            opened: Some(opened),
            volumes: plan.disks.iter().map(|disk| disk.volume).collect(),
            ..Process::default()
        };
        table.vms.insert(plan.vm, process);
        self.signal_change();
        Ok(())
    }

    /// Returns the fault that [`Self::fail`] has set.
    fn injected_fault(&self) -> Result<(), Fault> {
        lock(&self.shared.table).failing.clone().map_or(Ok(()), Err)
    }

    /// Accesses a process, without waking the reconcilers.
    fn with<T>(&self, vm: VmId, access: impl FnOnce(&mut Process) -> T) -> Option<T> {
        lock(&self.shared.table).vms.get_mut(&vm).map(access)
    }

    /// Changes a process, and wakes the reconcilers.
    fn update(&self, vm: VmId, change: impl FnOnce(&mut Process)) {
        self.with(vm, change);
        self.signal_change();
    }

    /// Like [`Self::update`], unless the process has exited.
    fn update_living(&self, vm: VmId, change: impl FnOnce(&mut Process)) {
        let changed = self.with(vm, |it| (!it.has_ended()).then(|| change(it)));
        if changed.flatten().is_some() {
            self.signal_change();
        }
    }

    fn signal_change(&self) {
        self.shared.changed.send_modify(|count| *count += 1);
    }
}
