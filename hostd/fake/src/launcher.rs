//! VM processes that are entries in a table.

mod firmware;
mod guest_disks;
mod merges;
mod migration;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::ids::{ImageId, TaskId, VmId, VolumeId};
use api::limits::RateLimits;
use api::vms::{ScsiController, VmExit};
use hostd_state::rules::vms::pci_slots::controller_key;
use hostd_state::{Fault, VmReport};
use hostd_vms::plan::{PlannedBoot, PlannedDisk, PlannedPlatform, disk_id, nic_id, parse_mac};
use hostd_vms::{
    Launcher, LocalVm, NewOverlay, OpenedVm, Phase, PlugOrder, PointInTimeOrder, Saving, VmPlan,
    VmRequest, fault,
};
use tokio::sync::watch;
use vmm::control::{Device, DeviceKind};
use vmm::crypt::{CryptFile, Key};
use vmm::disk::checkpoints::ClosedLogs;
use vmm::disk::merging::{MergeState, MergeStep};
use vmm::disk::moving::{MoveStatus, MoveStep};
use vmm::disk::on_demand::Progress;

pub use self::firmware::FirmwareHold;
use self::guest_disks::GuestDisks;
use self::migration::Migration;
pub use self::migration::MigrationHold;
use super::lock;

/// The plaintext of every encrypted saved state.
const SAVED_STATE: [u8; 12] = *b"guest memory";

/// Launches nothing. Its guests run at once, obey the power button and can be made to do anything by a test.
#[derive(Debug, Clone)]
pub struct FakeLauncher {
    shared: Arc<Shared>,
}

#[derive(Debug)]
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
    captures: Vec<hostd_vms::Capture>,
}

#[derive(Debug)]
struct Process {
    name: String,
    generation: u64,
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
    incidents: hostd_vms::Incidents,
    /// The SCSI controllers by key, each with its hot-plug port if it is in one.
    controllers: BTreeMap<String, Option<u8>>,
    lease_until_ms: Option<u64>,
    migration: Option<Migration>,
    guest_disks: GuestDisks,
    // Held like a process holds them.
    opened: Option<OpenedVm>,
    /// The volumes of the disks in `opened`.
    volumes: Vec<VolumeId>,
    /// The destination files of a volume move.
    move_target: Vec<File>,
    /// Snapshot merges: the position of the overlay, and the target. No data is copied.
    merges: BTreeMap<VolumeId, (usize, File)>,
}

impl Process {
    /// The port that the next hot-added device gets.
    fn free_port(&self) -> Option<u8> {
        let devices = self.devices.iter().map(|device| &device.port);
        let taken: Vec<_> = devices.chain(self.controllers.values()).collect();
        let extra = (1..=self.platform.extra_hotplug_ports).map(|function| 30 + 32 * function);
        (27..=30)
            .rev()
            .chain(extra)
            .find(|port| !taken.contains(&&Some(*port)))
    }
}

/// The key of the controller that a disk shares with others.
fn controller_of(disk: &PlannedDisk) -> Option<String> {
    let controller = ScsiController::new(disk.bus, disk.scsi_address?.controller);
    Some(controller_key(controller))
}

/// The slots of a VM's hot-plug ports.
fn ports(plan: &VmPlan) -> RangeInclusive<u8> {
    match plan.boot {
        PlannedBoot::Kernel { .. } => 29..=30,
        PlannedBoot::Firmware { .. } | PlannedBoot::Bios { .. } => 27..=30,
    }
}

impl Default for FakeLauncher {
    fn default() -> Self {
        Self {
            shared: Arc::new(Shared {
                table: Mutex::default(),
                changed: watch::Sender::new(0),
            }),
        }
    }
}

impl FakeLauncher {
    /// How many processes were ever started.
    pub fn launches(&self) -> u64 {
        lock(&self.shared.table).launches
    }

    /// The steps of volume moves that processes have received.
    pub fn move_steps(&self) -> Vec<MoveStep> {
        lock(&self.shared.table).move_steps.clone()
    }

    /// Which disks of which processes were told to grow.
    pub fn grown(&self) -> Vec<(VmId, VolumeId, u64)> {
        lock(&self.shared.table).grown.clone()
    }

    /// Which devices of a process were limited anew: a disk, or what a NIC sends.
    pub fn limited(&self, vm: VmId) -> Vec<(String, vmm::config::RateLimits)> {
        let table = lock(&self.shared.table);
        let process = table.vms.get(&vm);
        process.map_or_else(Vec::new, |process| process.limits.clone())
    }

    /// Whether the NIC with this MAC address is connected, or `None` if the process lacks it.
    pub fn is_connected(&self, vm: VmId, mac: &str) -> Option<bool> {
        let (table, id) = (lock(&self.shared.table), nic_id(parse_mac(mac)?));
        table.vms.get(&vm)?.links.get(&id).copied()
    }

    /// The name of a process's VM at its start.
    pub fn name(&self, vm: VmId) -> Option<String> {
        Some(lock(&self.shared.table).vms.get(&vm)?.name.clone())
    }

    /// Memory and vCPUs of a process.
    pub fn size(&self, vm: VmId) -> Option<(u64, u8)> {
        let table = lock(&self.shared.table);
        let process = table.vms.get(&vm);
        process.map(|process| (process.memory_mib, process.vcpus))
    }

    /// Until when a process may go on by itself, if it has a lease.
    pub fn lease(&self, vm: VmId) -> Option<u64> {
        let table = lock(&self.shared.table);
        table.vms.get(&vm)?.lease_until_ms
    }

    /// From now on launching and growing fail so, or works again.
    pub fn fail(&self, fault: Option<Fault>) {
        lock(&self.shared.table).failing = fault;
    }

    /// How each snapshot of a running VM was requested.
    pub fn captures(&self) -> Vec<hostd_vms::Capture> {
        lock(&self.shared.table).captures.clone()
    }

    /// From now on guests do not listen to their power button, or do again.
    pub fn deaf(&self, deaf: bool) {
        lock(&self.shared.table).deaf = deaf;
    }

    /// From now on processes do not get as far as to run their guests, or do again.
    pub fn slow(&self, slow: bool) {
        lock(&self.shared.table).slow = slow;
    }

    /// From now on a guest has an agent that answers.
    pub fn gets_agent(&self, vm: VmId) {
        lock(&self.shared.table).agents.insert(vm);
        self.tell();
    }

    /// Its agent is silent from now on.
    pub fn loses_agent(&self, vm: VmId) {
        lock(&self.shared.table).agents.remove(&vm);
    }

    /// Whether a process goes on from a state.
    pub fn goes_on(&self, vm: VmId) -> bool {
        let table = lock(&self.shared.table);
        let opened = table.vms.get(&vm).and_then(|it| it.opened.as_ref());
        opened.is_some_and(|opened| opened.state.is_some())
    }

    /// Whether a process resumed from an encrypted state, with the right key.
    pub fn has_decrypted_state(&self, vm: VmId) -> bool {
        let table = lock(&self.shared.table);
        let opened = table.vms.get(&vm).and_then(|it| it.opened.as_ref());
        let state =
            opened.and_then(|it| Some(CryptFile::new(it.state.as_ref()?, it.saved_key.clone())));
        let mut bytes = [0; SAVED_STATE.len()];
        state.is_some_and(|it| it.read_exact_at(&mut bytes, 0).is_ok()) && bytes == SAVED_STATE
    }

    /// Whether a process has a TPM.
    pub fn has_tpm(&self, vm: VmId) -> bool {
        let table = lock(&self.shared.table);
        let opened = table.vms.get(&vm).and_then(|it| it.opened.as_ref());
        opened.is_some_and(|opened| opened.tpm.is_some())
    }

    /// Sets the failures that a process has survived.
    pub fn set_incidents(&self, vm: VmId, incidents: hostd_vms::Incidents) {
        if let Some(process) = lock(&self.shared.table).vms.get_mut(&vm) {
            process.incidents = incidents;
        }
        self.tell();
    }

    /// The TPM of a process fails.
    pub fn lose_tpm(&self, vm: VmId, cause: &str) {
        if let Some(process) = lock(&self.shared.table).vms.get_mut(&vm) {
            let cause = cause.to_owned();
            process.failure = Some(VmReport::TpmFailed { cause });
        }
        self.tell();
    }

    /// Pauses a guest because its storage rejects a write.
    pub fn wait_for_disk(&self, vm: VmId, report: VmReport) {
        if let Some(process) = lock(&self.shared.table).vms.get_mut(&vm) {
            process.disk_wait = Some(report);
        }
        self.tell();
    }

    /// Its guest hangs from now on, or does not any more.
    pub fn hangs(&self, vm: VmId, hangs: bool) {
        if let Some(process) = lock(&self.shared.table).vms.get_mut(&vm) {
            process.hangs = hangs;
        }
        self.tell();
    }

    /// The machine type and related settings with which a process was launched.
    pub fn platform(&self, vm: VmId) -> Option<PlannedPlatform> {
        Some(lock(&self.shared.table).vms.get(&vm)?.platform.clone())
    }

    /// The guest opens the tray of a CD-ROM drive.
    pub fn eject(&self, vm: VmId, drive: u8) {
        if let Some(process) = lock(&self.shared.table).vms.get_mut(&vm) {
            let disc = process.media[usize::from(drive)];
            process.ejected.extend(disc.map(|disc| (drive, disc)));
        }
    }

    /// The guest sets its clock to this offset from UTC.
    pub fn set_rtc(&self, vm: VmId, seconds: i64) {
        if let Some(process) = lock(&self.shared.table).vms.get_mut(&vm) {
            process.rtc_offset = Some(seconds);
        }
        self.tell();
    }

    /// The guest or its process does something.
    pub fn becomes(&self, vm: VmId, phase: Phase) {
        if let Some(process) = lock(&self.shared.table).vms.get_mut(&vm) {
            process.phase = phase;
        }
        self.tell();
    }

    /// A process that an earlier daemon left.
    pub fn place(&self, vm: VmId, generation: u64, phase: Phase) {
        let process = Process {
            name: String::new(),
            generation,
            phase,
            button: None,
            media: vec![],
            plugs: BTreeMap::new(),
            devices: Vec::new(),
            limits: Vec::new(),
            links: BTreeMap::new(),
            memory_mib: 0,
            vcpus: 0,
            saving: Saving::No,
            failure: None,
            hangs: false,
            disk_wait: None,
            platform: PlannedPlatform::default(),
            rtc_offset: None,
            ejected: Vec::new(),
            incidents: Default::default(),
            controllers: BTreeMap::new(),
            lease_until_ms: None,
            migration: None,
            guest_disks: GuestDisks::default(),
            opened: None,
            volumes: Vec::new(),
            move_target: Vec::new(),
            merges: BTreeMap::new(),
        };
        lock(&self.shared.table).vms.insert(vm, process);
        self.tell();
    }

    fn start_process(
        &self,
        plan: VmPlan,
        opened: OpenedVm,
        migration: Option<Migration>,
    ) -> Result<(), Fault> {
        {
            let mut table = lock(&self.shared.table);
            if let Some(fault) = &table.failing {
                return Err(fault.clone());
            }
            if table.vms.contains_key(&plan.vm) {
                return Err(fault(
                    "still_there",
                    "the VM's previous process has not been cleaned up yet",
                    "the host retries automatically",
                ));
            }
            table.launches += 1;
            let disks = plan
                .disks
                .iter()
                .map(|disk| (DeviceKind::Disk, disk_id(disk.volume)));
            let nics = plan
                .nics
                .iter()
                .map(|nic| (DeviceKind::Nic, nic_id(nic.mac)));
            let devices = disks.chain(nics).map(|(kind, id)| {
                let slot = plan.pci_slots.get(&kind.key(&id)).copied();
                let port = slot.filter(|slot| ports(&plan).contains(&(slot % 32)));
                let in_slot = plan.pci_slots.values().filter(|it| Some(**it % 32) == slot);
                let is_ejectable = plan.platform.machine >= vmm::config::MachineType::Q35Lqx3
                    && in_slot.count() == 1;
                Device {
                    kind,
                    id,
                    removable: port.is_some() || is_ejectable,
                    port,
                    overlay: 0,
                }
            });
            let mut devices: Vec<Device> = devices.collect();
            let mut controllers = BTreeMap::new();
            for (device, disk) in devices.iter_mut().zip(&plan.disks) {
                if let Some(key) = controller_of(disk) {
                    let slot = plan.pci_slots.get(&key);
                    device.port = slot
                        .copied()
                        .filter(|slot| ports(&plan).contains(&(slot % 32)));
                    device.removable = true;
                    controllers.insert(key, device.port);
                }
            }
            let process = Process {
                name: plan.name,
                generation: plan.generation,
                phase: match table.slow || migration.is_some() {
                    true => Phase::Starting,
                    false => Phase::Running,
                },
                button: None,
                media: plan.cdroms,
                plugs: BTreeMap::new(),
                devices,
                limits: Vec::new(),
                links: (plan.nics.iter())
                    .map(|nic| (nic_id(nic.mac), !nic.disconnected))
                    .collect(),
                memory_mib: plan.memory_mib,
                vcpus: plan.vcpus,
                saving: Saving::No,
                failure: None,
                hangs: false,
                disk_wait: None,
                platform: plan.platform,
                rtc_offset: None,
                ejected: Vec::new(),
                incidents: Default::default(),
                controllers,
                lease_until_ms: plan.lease_until_ms,
                migration,
                guest_disks: GuestDisks::new(&plan.disks, opened.checkpoints.clone()),
                opened: Some(opened),
                volumes: plan.disks.iter().map(|disk| disk.volume).collect(),
                move_target: Vec::new(),
                merges: BTreeMap::new(),
            };
            table.vms.insert(plan.vm, process);
        }
        self.tell();
        Ok(())
    }

    fn tell(&self) {
        self.shared.changed.send_modify(|count| *count += 1);
    }
}

impl Launcher for FakeLauncher {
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

    async fn launch(&self, plan: VmPlan, opened: OpenedVm) -> Result<(), Fault> {
        self.start_process(plan, opened, None)
    }

    fn limit_disk(&self, vm: VmId, volume: VolumeId, limits: RateLimits) {
        if let Some(process) = lock(&self.shared.table).vms.get_mut(&vm) {
            let id = disk_id(volume);
            process.limits.retain(|(other, _)| *other != id);
            process.limits.push((id, hostd_vms::plan::limits(&limits)));
        }
    }

    async fn point_in_time(&self, vm: VmId, order: PointInTimeOrder) -> Result<bool, Fault> {
        self.take_point_in_time(vm, order)
    }

    async fn copy_progress(&self, vm: VmId) -> Result<Vec<Progress>, Fault> {
        self.read_copies(vm)
    }

    async fn attach_copy_source(
        &self,
        vm: VmId,
        volume: VolumeId,
        socket: OwnedFd,
    ) -> Result<(), Fault> {
        self.attach_source(vm, volume, socket)
    }

    fn ejected(&self, vm: VmId) -> Vec<(u8, ImageId)> {
        let table = lock(&self.shared.table);
        table
            .vms
            .get(&vm)
            .map_or(Vec::new(), |it| it.ejected.clone())
    }

    fn incidents(&self, vm: VmId) -> hostd_vms::Incidents {
        let table = lock(&self.shared.table);
        (table.vms.get(&vm)).map_or_else(Default::default, |it| it.incidents.clone())
    }

    fn set_guestinfo(&self, vm: VmId, tools: &hostd_state::records::vms::ToolsRecord) {
        if let Some(process) = lock(&self.shared.table).vms.get_mut(&vm) {
            (process.platform.tools.iter_mut()).for_each(|it| it.clone_from(tools));
        }
    }

    fn rtc_offset(&self, vm: VmId) -> Option<i64> {
        lock(&self.shared.table).vms.get(&vm)?.rtc_offset
    }

    fn checkpoints(&self, vm: VmId) -> Option<ClosedLogs> {
        lock(&self.shared.table).vms.get_mut(&vm)?.close_logs()
    }

    async fn merge_disk(
        &self,
        vm: VmId,
        volume: VolumeId,
        step: MergeStep,
        target: Option<File>,
    ) -> Result<MergeState, Fault> {
        let table = &mut *lock(&self.shared.table);
        let process = table.vms.get_mut(&vm);
        let process =
            process.ok_or_else(|| fault("vm_silent", "the process does not exist", "wait"))?;
        Ok(
            match (process.merge(volume, step, target), &table.failing) {
                (MergeState::Ready, Some(fault)) => MergeState::Failed(fault.cause.clone()),
                (state, _) => state,
            },
        )
    }

    async fn close_firmware(&self, vm: VmId) -> Result<(), Fault> {
        self.close_files(vm).await
    }

    fn may_have_closed_firmware(&self, vm: VmId) -> bool {
        self.has_closed_files(vm)
    }

    async fn open_firmware(
        &self,
        vm: VmId,
        variables: Option<hostd_storage::FirmwareFiles>,
        tpm: Option<hostd_storage::TpmState>,
    ) -> Result<(), Fault> {
        self.open_files(vm, variables, tpm).await;
        Ok(())
    }

    async fn move_disk(
        &self,
        vm: VmId,
        volume: VolumeId,
        step: MoveStep,
        key: Option<Key>,
        files: Vec<File>,
    ) -> Result<MoveStatus, Fault> {
        let mut table = lock(&self.shared.table);
        table.move_steps.push(step);
        if let Some(process) = table.vms.get_mut(&vm) {
            let mirror = process.move_disk(volume, step, key, files);
            let mirror = mirror.map_err(|it| fault("move_failed", it.to_string(), "try again"))?;
            if let Some(status) = mirror.filter(|_| table.failing.is_none()) {
                return Ok(status);
            }
        }
        let error = table.failing.as_ref().map(|fault| fault.cause.clone());
        Ok(MoveStatus {
            synchronized: error.is_none(),
            error,
            ..MoveStatus::default()
        })
    }

    async fn grow_disk(&self, vm: VmId, volume: VolumeId, size_bytes: u64) -> Result<(), Fault> {
        let mut table = lock(&self.shared.table);
        match table.vms.get(&vm).map(|process| &process.phase) {
            None | Some(Phase::Ended(_)) => return Ok(()),
            Some(Phase::Starting | Phase::Running | Phase::Paused) => {}
        }
        if let Some(fault) = &table.failing {
            return Err(fault.clone());
        }
        table.grown.push((vm, volume, size_bytes));
        let process = table.vms.get_mut(&vm);
        let grown = process.map_or(Ok(()), |it| it.guest_disks.grow(volume, size_bytes));
        grown.map_err(|error| fault("disk_not_grown", error.to_string(), "resize it again"))
    }

    fn media(&self, vm: VmId) -> Option<Vec<Option<ImageId>>> {
        let table = lock(&self.shared.table);
        let process = table.vms.get(&vm)?;
        let ended = matches!(process.phase, Phase::Ended(_));
        (!ended).then(|| process.media.clone())
    }

    async fn change_medium(
        &self,
        vm: VmId,
        drive: u8,
        disc: Option<(ImageId, File)>,
    ) -> Result<(), Fault> {
        let mut table = lock(&self.shared.table);
        if let Some(fault) = &table.failing {
            return Err(fault.clone());
        }
        let process = table.vms.get_mut(&vm);
        let medium = process.and_then(|process| process.media.get_mut(usize::from(drive)));
        if let Some(medium) = medium {
            *medium = disc.map(|(image, _)| image);
        }
        Ok(())
    }

    fn agent_answers(&self, vm: VmId, generation: u64) -> bool {
        let table = lock(&self.shared.table);
        let process = table.vms.get(&vm);
        let is_it = process.is_some_and(|process| process.generation == generation);
        is_it && table.agents.contains(&vm)
    }

    async fn devices(&self, vm: VmId) -> Result<Vec<Device>, Fault> {
        let table = lock(&self.shared.table);
        let process = table.vms.get(&vm);
        process
            .map(|process| process.devices.clone())
            .ok_or_else(|| {
                fault(
                    "vm_silent",
                    "the process does not exist",
                    "the host retries automatically",
                )
            })
    }

    async fn plug(&self, vm: VmId, task: TaskId, order: PlugOrder) {
        {
            let mut table = lock(&self.shared.table);
            let failing = table.failing.clone();
            let Some(process) = table.vms.get_mut(&vm) else {
                return;
            };
            let outcome = failing.map_or(Ok(()), Err);
            if outcome.is_ok() {
                let port = process.free_port();
                let came = |kind, id| Device {
                    kind,
                    id,
                    removable: true,
                    port,
                    overlay: 0,
                };
                if let PlugOrder::AddIncompleteDisk(disk, _, map) = &order {
                    process.add_presence_map(disk.volume, map);
                }
                if let PlugOrder::AddNic(nic, _) | PlugOrder::LimitNic(nic) = &order {
                    process.links.insert(nic_id(nic.mac), !nic.disconnected);
                }
                match order {
                    PlugOrder::AddDisk(disk, files)
                    | PlugOrder::AddIncompleteDisk(disk, files, _) => {
                        let id = disk_id(disk.volume);
                        let port = controller_of(&disk)
                            .map_or(port, |key| *process.controllers.entry(key).or_insert(port));
                        process.devices.push(Device {
                            port,
                            ..came(DeviceKind::Disk, id)
                        });
                        process.add_disk(disk, files);
                    }
                    PlugOrder::AddNic(nic, _) => {
                        process.devices.push(came(DeviceKind::Nic, nic_id(nic.mac)))
                    }
                    PlugOrder::AddPci { address, .. } => {
                        let id = address.to_string();
                        process.devices.push(came(DeviceKind::Pci, id));
                    }
                    PlugOrder::Remove { kind, id, .. } => {
                        let devices = &mut process.devices;
                        devices.retain(|device| (device.kind, &device.id) != (kind, &id));
                        process.remove_disk(&id);
                        process.links.remove(&id);
                    }
                    PlugOrder::LimitDisk(disk) => process
                        .limits
                        .push((disk_id(disk.volume), disk.config(0, &[]).limits)),
                    PlugOrder::LimitNic(nic) => {
                        let config = nic.config(&[], &[]);
                        process.limits.push((config.id, config.transmit_limits));
                    }
                    PlugOrder::Memory { to, .. } => process.memory_mib = to,
                    PlugOrder::Vcpus(count) => process.vcpus = count,
                }
            }
            process.plugs.insert(task, Some(outcome));
        }
        self.tell();
    }

    async fn capture(
        &self,
        vm: VmId,
        overlays: Vec<NewOverlay>,
        how: hostd_vms::Capture,
        native: impl Future<Output = Result<(), Fault>> + Send,
    ) -> Result<bool, Fault> {
        lock(&self.shared.table).captures.push(how);
        native.await?;
        let mut table = lock(&self.shared.table);
        if let Some(fault) = &table.failing {
            return Err(fault.clone());
        }
        let process = table.vms.get_mut(&vm);
        let process =
            process.ok_or_else(|| fault("vm_silent", "the process does not exist", "wait"))?;
        for NewOverlay { overlay, file } in overlays {
            process.add_overlay(overlay.volume, file);
            let id = disk_id(overlay.volume);
            let mut devices = process.devices.iter_mut();
            if let Some(device) = devices.find(|device| device.id == id) {
                device.overlay = overlay.number;
            }
        }
        Ok(false)
    }

    async fn release(&self, _vm: VmId) {}

    async fn save(&self, vm: VmId, _to: File) {
        {
            let mut table = lock(&self.shared.table);
            let failing = table.failing.clone();
            if let Some(process) = table.vms.get_mut(&vm) {
                match failing {
                    Some(fault) => process.saving = Saving::Failed(fault),
                    None => process.phase = Phase::Ended(VmExit::Suspended),
                }
            }
        }
        self.tell();
    }

    async fn save_encrypted(&self, vm: VmId, to: File, key: Key) {
        let written = CryptFile::new(&to, Some(key)).write_all_at(&SAVED_STATE, 0);
        written.expect("the state file is writable");
        self.save(vm, to).await;
    }

    async fn extend(&self, vm: VmId, until_ms: u64) {
        if let Some(process) = lock(&self.shared.table).vms.get_mut(&vm)
            && let Some(until) = &mut process.lease_until_ms
        {
            *until = until_ms.max(*until);
        }
    }

    fn retain_outputs(&self, _: impl Fn(VmId) -> bool) {}

    fn saved(&self, vm: VmId) {
        if let Some(process) = lock(&self.shared.table).vms.get_mut(&vm) {
            process.saving = Saving::No;
        }
    }

    fn plugged(&self, vm: VmId, task: TaskId) {
        if let Some(process) = lock(&self.shared.table).vms.get_mut(&vm) {
            process.plugs.remove(&task);
        }
    }

    async fn request(&self, vm: VmId, request: VmRequest) {
        {
            let mut table = lock(&self.shared.table);
            let deaf = table.deaf;
            let Some(process) = table.vms.get_mut(&vm) else {
                return;
            };
            if matches!(process.phase, Phase::Ended(_)) {
                return;
            }
            match request {
                VmRequest::PowerButton if deaf => process.button = Some(Instant::now()),
                VmRequest::PowerButton => process.phase = Phase::Ended(VmExit::GuestPowerOff),
                VmRequest::Kill => process.phase = Phase::Ended(VmExit::Stopped),
            }
        }
        self.tell();
    }

    async fn forget(&self, vm: VmId) -> Result<(), Fault> {
        {
            let mut table = lock(&self.shared.table);
            match table.vms.get(&vm).map(|process| &process.phase) {
                None | Some(Phase::Ended(_)) => drop(table.vms.remove(&vm)),
                Some(Phase::Starting | Phase::Running | Phase::Paused) => {
                    return Err(fault(
                        "still_running",
                        "the process is still running",
                        "the host retries automatically",
                    ));
                }
            }
        }
        self.tell();
        Ok(())
    }

    fn changed(&self) -> watch::Receiver<u64> {
        self.shared.changed.subscribe()
    }
}
