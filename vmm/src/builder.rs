//! Builds a machine from its plan and descriptors, in these stages:
//!
//! 1. `core`: the KVM VM, guest memory and the vCPUs.
//! 2. `chipset`: interrupt routing, COM1, power management and the PCI root bus.
//! 3. `devices`: the PCI devices and root ports, followed by the hot-plug thread.
//! 4. `board`: the devices at fixed addresses, and the firmware.
//! 5. The saved state is restored, if there is one, and the vCPU threads start paused.
//!
//! A failed build drops the stages in reverse order. The fields of each stage are likewise
//! declared in reverse order of creation.

mod board;
mod chipset;
mod clock;
mod companions;
mod core;
mod devices;
mod error;
mod flash;
mod going_on;
mod platform;
mod seat;
mod tools;

use std::collections::BTreeMap;
use std::mem;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use kvm_ioctls::VmFd;

use self::board::Board;
use self::chipset::Chipset;
use self::core::Core;
use self::devices::PciDevices;
pub use self::error::BuildError;
use self::error::refused;
use crate::alarm::Alarm;
use crate::devices::ahci::Drives;
use crate::devices::common::health::HealthBoard;
use crate::devices::cpu_events::CpuEvents;
use crate::devices::power::Power;
use crate::devices::pvpanic::PanicBell;
use crate::devices::rtc::Rtc;
use crate::devices::serial::Com1;
use crate::devices::tpm::Tpm;
use crate::devices::virtio::balloon::BalloonHandle;
use crate::devices::virtio::console::Door;
use crate::devices::vmware::AgentServer;
use crate::devices::vnc::VncServer;
use crate::devices::vnc::picture::Picture;
use crate::devices::watchdog::WatchdogTimer;
use crate::event_loop::Wake;
use crate::exit::ExitSignal;
use crate::inventory::Inventory;
use crate::loader::boot_order::Handover;
use crate::machine::MachinePlan;
use crate::memory::GuestMemory;
use crate::metrics::{Counter, Registry};
use crate::migration::Migratable;
use crate::pause::PauseConditions;
use crate::pci::root::PciRoot;
use crate::pci::slot_events::{self, SlotEvents};
use crate::plug::{HotplugBuilder, HotplugMemory, HotplugThread};
use crate::save::loading::{Arrival, Loading};
use crate::save::origin::{Claim, ClaimError, Origin};
use crate::save::size::Size;
use crate::save::{Parts, Shape};
use crate::vcpu::{Backdoor, Buses, Diagnostics, Vcpus};

/// A built machine. Fields are dropped in this order: vCPUs first, memory last.
pub struct Machine {
    /// The vCPUs, paused until [`Self::first_run`].
    pub vcpus: Vcpus,
    /// The serial port.
    pub com1: Arc<Mutex<Com1>>,
    /// Signals that COM1 has output.
    pub com1_wake: Wake,
    pub(crate) rtc: Arc<Mutex<Rtc>>,
    /// Signals that the guest has set the clock.
    pub(crate) rtc_wake: Wake,
    /// ACPI power management, including the power button.
    pub power: Arc<Mutex<Power<Arc<VmFd>>>>,
    /// The hot-plug thread.
    pub plug: HotplugThread,
    /// The CD-ROM drives.
    pub cdroms: Option<Drives>,
    /// The listeners of the virtio console ports, in configuration order.
    pub doors: Vec<Door>,
    /// The host's side of VMware Tools.
    pub(crate) tools: Option<AgentServer>,
    /// Signals a guest panic.
    pub panic: PanicBell,
    /// Controls the balloon device.
    pub balloon: Option<BalloonHandle>,
    /// The display's content.
    pub(crate) picture: Option<Arc<dyn Picture>>,
    /// The virtual TPM.
    pub tpm: Option<Tpm>,
    /// Signals that a shared folder has failed.
    pub folders: Alarm,
    /// The size of boot memory.
    pub memory_mib: u64,
    /// The hot-pluggable memory.
    pub growth: Option<HotplugMemory>,
    /// Notifies the guest of vCPU hot-plug.
    pub cpu_events: Option<Arc<CpuEvents>>,
    /// The watchdog's timer.
    pub watchdog: Option<WatchdogTimer>,
    /// Everything that has saved state.
    pub parts: Arc<Parts>,
    pub(crate) migratable: Migratable,
    /// The conditions that pause the guest automatically.
    pub standstill: PauseConditions,
    /// The pending claim to the restored state, which [`Self::first_run`] makes.
    claim: Option<Claim>,
    /// Signals that the machine must exit.
    pub exit: ExitSignal,
    handover: Option<Handover>,
    metrics: Registry,
    started: Instant,
    first_run: Counter,
    _vnc: Option<VncServer>,
    _buses: Arc<Buses>,
    _vm: Arc<VmFd>,
    /// Serves page faults, so it must outlive every user of guest memory.
    _loading: Option<Loading>,
    _memory: Arc<GuestMemory>,
}

impl Machine {
    /// Runs the vCPUs for the first time. A restored machine first claims its state, so that no
    /// other process can resume it, and only then resumes its devices.
    ///
    /// # Errors
    /// Another process may resume the same state. Nothing runs in that case.
    pub fn first_run(&mut self) -> Result<(), ClaimError> {
        let mut paused_since = None;
        if let Some(claim) = self.claim.take() {
            paused_since = claim.make()?;
            if let Some(watchdog) = &self.watchdog {
                watchdog.go_on(Instant::now());
            }
            self.parts.resume();
        }
        self.first_run
            .add(u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX));
        self.vcpus.resume();
        if let Some(since) = paused_since {
            let downtime = self.metrics.counter("hand_over_pause_us");
            downtime.add(u64::try_from(since.elapsed().as_micros()).unwrap_or(u64::MAX));
        }
        Ok(())
    }

    /// Stores the firmware's boot order and the guest's guestinfo for the next run.
    pub fn end(&self) {
        if let Some(Err(error)) = self.tools.as_ref().map(|it| it.tools().keep_writes()) {
            eprintln!("vmm: could not save the guest's guestinfo: {error}");
        }
        if let Some(Err(error)) = self.handover.as_ref().map(Handover::end) {
            eprintln!("vmm: could not save the boot order: {error}");
        }
    }

    /// Returns the current value of every counter.
    pub fn read_metrics(&self) -> BTreeMap<String, u64> {
        self.metrics.read()
    }

    pub(crate) fn health(&self) -> &HealthBoard {
        self.metrics.health()
    }
}

/// What every stage uses.
struct Context<'a> {
    plan: &'a MachinePlan,
    standstill: PauseConditions,
    exit: ExitSignal,
    metrics: Registry,
}

/// Builds everything but the event loop. The machine is in its reset state with `present` vCPUs, or
/// in the state of `origin`. `started` is the start time of the process, for the metrics.
///
/// During a handover, the guest runs in the old process until memory and vCPUs exist here. No disk
/// is opened before that.
pub fn build(
    plan: &MachinePlan,
    origin: Option<Origin>,
    inventory: Inventory,
    started: Instant,
    present: usize,
) -> Result<Machine, BuildError> {
    let context = Context::new(plan)?;
    let mut inherited = going_on::take_memories(plan)?;
    let mut core = Core::make(plan, inherited.next())?;
    let past = origin.map(Origin::stand).transpose()?;

    let chipset = Chipset::new(&context, &core.vm)?;
    let mut root = chipset.pci_root(&context, &core.vm);

    let factory = devices::factory(&context, &core, &chipset.interrupts)?;
    let nics = factory.nics.clone();
    let (arrival, folders) = (factory.arrival.clone(), factory.folders.clone());
    let hotplug = HotplugBuilder::new(inventory);
    let mut pci = PciDevices::new(&context, &factory, &mut inherited, &hotplug)?;
    let attached = pci.populate(&mut root, &factory, &hotplug)?;
    let root = Arc::new(root);
    let interrupt = chipset.acpi_event(slot_events::EVENT);
    let events = Arc::new(SlotEvents::new(Arc::clone(&root), Box::new(interrupt)));
    let slots = plan.ports.iter().map(|port| port.slot).collect();
    let growth = pci.memory.clone();
    let plug = hotplug.start(
        root.clone(),
        events.clone(),
        slots,
        factory,
        attached,
        growth,
    );
    let plug = plug.map_err(BuildError::Plug)?;

    let seat = pci.seat.as_ref();
    let (clock, mut board) = Board::build(&context, &core, &chipset, &root, events, seat)?;
    board.save_crash(plan, pci.panic.crash())?;
    let tools = tools::create(&context, &core, &mut board.devices)?;
    let kind = board.vcpu_filter(seat);
    let picture = seat.map(|seat| Arc::clone(&seat.picture));
    let vnc = pci.serve_display(&context.metrics)?;

    let parts = context.parts(&mut core, root, &pci, &mut board, arrival);
    let (present, claim, loading) = match past.map(|past| past.restore(&parts)).transpose()? {
        Some((present, claim, loading)) => (present, Some(claim), loading),
        None => (present, None, None),
    };
    // A migration or a live upgrade continues the same history, but a file may be a snapshot.
    if matches!(claim, Some(Claim::File(_))) {
        board.update_generation_id(plan);
    }
    parts.record_identities().map_err(BuildError::Identity)?;
    let (pio, mmio) = (board.devices.pio, board.devices.mmio);
    let buses = Arc::new(Buses { pio, mmio });
    let (exit, metrics, pause) = (&context.exit, &context.metrics, &context.standstill);
    let vcpus = Vcpus::start(&parts.vcpus, present, kind, &buses, exit, metrics, pause)?;
    let (crash, memory) = (pci.panic.crash().clone(), Arc::clone(&core.memory));
    vcpus.set_diagnostics(Diagnostics::new(
        crash,
        memory,
        plan.config.ignore_unknown_msrs,
        metrics,
    ));
    vcpus.set_backdoor(Backdoor {
        tools: tools.as_ref().map(|server| server.tools().clone()),
        is_reserved: plan.reserves_backdoor(),
    });
    vcpus.bind(|vcpu| plan.cpus_of(vcpu))?;
    Ok(Machine {
        vcpus,
        com1: chipset.com1,
        com1_wake: chipset.com1_wake,
        rtc: clock.rtc,
        rtc_wake: clock.changed,
        power: chipset.power,
        plug,
        cdroms: pci.cdroms,
        doors: pci.console_ports,
        tools,
        panic: pci.panic,
        balloon: pci.balloon,
        picture,
        tpm: board.tpm,
        folders,
        memory_mib: plan.config.memory_mib,
        growth: pci.memory,
        cpu_events: board.cpu_events,
        watchdog: pci.watchdog,
        migratable: Migratable {
            parts: Arc::clone(&parts),
            logs: board.dirty_logs,
            variables: board.variables,
            disks: context.standstill.disks.clone(),
            nics,
            interrupts: chipset.interrupts,
            metrics: metrics.clone(),
        },
        parts,
        first_run: metrics.counter("start_to_first_instruction_us"),
        standstill: context.standstill,
        claim,
        exit: context.exit,
        handover: board.boot_order,
        metrics: context.metrics,
        started,
        _vnc: vnc,
        _buses: buses,
        _vm: core.vm,
        _loading: loading,
        _memory: core.memory,
    })
}

impl<'a> Context<'a> {
    fn new(plan: &'a MachinePlan) -> Result<Self, BuildError> {
        let metrics = Registry::default();
        let exit = ExitSignal::new().map_err(BuildError::EventLoop)?;
        let standstill = PauseConditions::new(plan.config.lease_until_ms);
        let standstill = standstill.map_err(BuildError::EventLoop)?;
        let ignored = standstill.room.ignored().clone();
        metrics.insert("disk_errors_ignored_total", ignored);
        Ok(Self {
            plan,
            standstill,
            exit,
            metrics,
        })
    }

    /// Collects everything that has saved state, taking it out of `core` and `board`.
    fn parts(
        &self,
        core: &mut Core,
        root: Arc<PciRoot>,
        pci: &PciDevices,
        board: &mut Board,
        arrival: Arrival,
    ) -> Arc<Parts> {
        Arc::new(Parts {
            shape: Shape::of(self.plan),
            vm: Arc::clone(&core.vm),
            vcpus: mem::take(&mut core.vcpus),
            identities: Mutex::default(),
            msrs: mem::take(&mut core.msrs),
            host_cpu: core.host_cpu.clone(),
            memories: mem::take(&mut board.memories),
            log: core.ram_slots.clone(),
            root,
            disks: self.standstill.disks.clone(),
            platform: Mutex::new(mem::take(&mut board.devices.saved)),
            size: Size::of(&self.plan.config),
            more: pci.memory.as_ref().map(|memory| memory.handle.clone()),
            tpm: board.tpm.as_ref().map(Tpm::line),
            written: self.metrics.counter("saved_bytes"),
            given_up: AtomicBool::new(false),
            arrival,
        })
    }
}
