//! Creates the PCI devices that a machine starts with, on the root bus and in root ports.
//!
//! The bus saves and restores every function on it, so a device needs no other registration.
//! Hot-plug creates its devices with the same [`DeviceFactory`].

use std::fs::File;
use std::sync::Arc;

use super::going_on::{self, take_taps, take_volume};
use super::seat::Seat;
use super::{BuildError, Context, Core, companions};
use crate::alarm::Alarm;
use crate::config::{DiskBus, DiskConfig, MachineType, NicConfig, OnPanic, ScsiController};
use crate::control::DeviceKind;
use crate::devices::ahci::{Ahci, Drives};
use crate::devices::common::Controls;
use crate::devices::pvpanic::{PanicBell, Pvpanic};
use crate::devices::vfio::Passing;
use crate::devices::virtio::balloon::BalloonHandle;
use crate::devices::virtio::console::Door;
use crate::devices::virtio::input::InputKind;
use crate::devices::virtio::mem::MemHandle;
use crate::devices::virtio::mem::blocks::Blocks;
use crate::devices::virtio::{self, VirtioDevice};
use crate::devices::vnc::VncServer;
use crate::devices::watchdog::{Watchdog, WatchdogTimer};
use crate::disk::scratch;
use crate::fds::{self, TakeFdError};
use crate::interrupt::Interrupts;
use crate::machine::{ISA_SLOT, MachinePlan, PluggedDevice, SlotDevice, SlotPlan};
use crate::metrics::Registry;
use crate::pci::PciFunction;
use crate::pci::express::BusKind;
use crate::pci::q35::IsaBridge;
use crate::pci::root::PciRoot;
use crate::pci::root_port::RootPort;
use crate::plug::UNASSIGNED_BAR;
use crate::plug::{AttachedDevice, AttachedDevices, DeviceFactory, HotplugBuilder, HotplugMemory};
use crate::save::loading::Arrival;

/// A PCI function, or `None` if the configuration lacks the planned device.
type Created = Result<Option<Box<dyn PciFunction>>, BuildError>;

/// The slot of a device's root port if it is in one, then its kind of bus and its BAR address.
type Location = (Option<u8>, (BusKind, u64));

/// The host side of the PCI devices.
pub(super) struct PciDevices<'a> {
    plan: &'a MachinePlan,
    attached: AttachedDevices,
    vfio: Option<Passing>,
    scratch: scratch::Budget,
    pub(super) cdroms: Option<Drives>,
    pub(super) console_ports: Vec<Door>,
    pub(super) balloon: Option<BalloonHandle>,
    pub(super) watchdog: Option<WatchdogTimer>,
    pub(super) memory: Option<HotplugMemory>,
    pub(super) panic: PanicBell,
    pub(super) seat: Option<Seat>,
}

/// Creates the device factory for boot and hot-plug.
pub(super) fn factory(
    context: &Context,
    core: &Core,
    interrupts: &Arc<Interrupts>,
) -> Result<DeviceFactory, BuildError> {
    Ok(DeviceFactory {
        vm: Arc::clone(&core.vm),
        memory: Arc::clone(&core.memory),
        slots: Arc::clone(&core.ram_slots),
        interrupts: Arc::clone(interrupts),
        metrics: context.metrics.clone(),
        standstill: context.standstill.clone(),
        arrival: Arrival::new(&context.exit, &context.metrics),
        folders: Alarm::new().map_err(BuildError::EventLoop)?,
        holds: Default::default(),
        vcpus_max: context.plan.vcpus_max(),
        machine: context.plan.config.machine,
        io_threads: context.plan.config.io_threads,
        pvscsi: Default::default(),
        nics: Default::default(),
    })
}

impl<'a> PciDevices<'a> {
    /// During a handover, the next file of `inherited` is the display's memory.
    pub(super) fn new(
        context: &Context<'a>,
        factory: &DeviceFactory,
        inherited: &mut dyn Iterator<Item = File>,
        hotplug: &HotplugBuilder,
    ) -> Result<Self, BuildError> {
        let (plan, config, exit) = (context.plan, &context.plan.config, &context.exit);
        let seat = (config.display_fd).map(|_| Seat::new(factory, plan, inherited, exit));
        let seat = seat.transpose()?;
        let exits = config.on_panic == Some(OnPanic::End);
        let panic = PanicBell::new(exits.then(|| exit.clone())).map_err(BuildError::EventLoop)?;
        let memory = (plan.hotplug).map(|range| MemHandle::new(range, hotplug.exits().memory()));
        let memory = memory.transpose().map_err(BuildError::EventLoop)?;
        let watchdog =
            (config.watchdog).then(|| WatchdogTimer::new(exit.clone(), &factory.metrics));
        Ok(Self {
            plan,
            attached: AttachedDevices::new(),
            vfio: None,
            scratch: Arc::new((u64::from(plan.config.scratch_mib) << 20).into()),
            cdroms: None,
            console_ports: Vec::new(),
            balloon: None,
            watchdog: watchdog.transpose().map_err(BuildError::EventLoop)?,
            memory: memory.map(|handle| HotplugMemory {
                handle,
                least_mib: config.memory_mib,
                most_mib: config.memory_max_mib,
            }),
            panic,
            seat,
        })
    }

    /// Creates each planned device with its worker threads, and puts it into its slot. Returns
    /// the devices that the control protocol can name.
    pub(super) fn populate(
        &mut self,
        root: &mut PciRoot,
        factory: &DeviceFactory,
        hotplug: &HotplugBuilder,
    ) -> Result<AttachedDevices, BuildError> {
        let (plan, disks) = (self.plan, &factory.standstill.disks);
        disks.set_incoming(plan.config.incoming.is_some());
        if let Some(passthrough) = &plan.config.passthrough {
            let container = fds::take("the VFIO container", passthrough.container_fd)?;
            self.vfio = Some(factory.pass(container)?);
        }
        for planned in &plan.slots {
            if let Some(function) = self.create_on_root_bus(factory, planned)? {
                root.plug(planned.slot, function)?;
            }
        }
        for port in &plan.ports {
            let (interrupts, exit) = (factory.interrupts.clone(), hotplug.exits().of(port.slot));
            let mut root_port = RootPort::new(port.number, port.configured, interrupts, exit)?;
            if plan.has_bios() {
                root_port.adapt_to_bios();
            }
            root.plug_port(port.slot, root_port)?;
            if let Some(function) = self.create_in_port(factory, port.slot)? {
                // A new port is empty, so this cannot fail.
                let _ = root.insert(port.slot, function);
                root.at_port(port.slot, RootPort::power_on);
            }
        }
        for disk in &plan.config.disks {
            if let Some(address) = disk.scsi_address {
                let (volume, backing) = take_volume(disk)?;
                let device = factory.pvscsi_disk(disk, address, volume, backing)?;
                self.register(DeviceKind::Disk, &disk.id, device);
            }
        }
        disks.set_incoming(false);
        going_on::recall_overlays(plan, &mut self.attached);
        if plan.has_firmware() {
            root.plug(ISA_SLOT, Box::new(IsaBridge::new()))?;
        }
        Ok(std::mem::take(&mut self.attached))
    }

    /// Starts the VNC server, if the machine has a display.
    pub(super) fn serve_display(
        &mut self,
        metrics: &Registry,
    ) -> Result<Option<VncServer>, BuildError> {
        let (Some(fd), Some(seat)) = (self.plan.config.display_fd, self.seat.take()) else {
            return Ok(None);
        };
        let listener = fds::take("the display's socket", fd)?;
        Ok(Some(seat.serve(
            listener,
            &self.plan.config.name,
            metrics,
        )?))
    }

    fn create_on_root_bus(&mut self, factory: &DeviceFactory, planned: &SlotPlan) -> Created {
        let (plan, config, bar) = (self.plan, &self.plan.config, planned.bar_address);
        let location = (None, (BusKind::Root, bar));
        // A virtio device's key is also the prefix of its metrics.
        let transport = |device: Box<dyn VirtioDevice>| {
            let id = planned.device.key(config);
            let function = factory.function(&id, device, BusKind::Root, bar);
            boxed(function.map_err(|source| BuildError::Transport { id, source })?)
        };
        let optional = |device: Option<_>| device.map_or(Ok(None), transport);
        let seat = self.seat.as_mut();
        match planned.device {
            SlotDevice::Disk(index) => self.disk(factory, &config.disks[index], location),
            SlotDevice::Nic(index) => self.nic(factory, &config.nics[index], location),
            SlotDevice::Pvscsi(number) => {
                let controller = ScsiController::new(DiskBus::Pvscsi, number);
                Ok(Some(factory.scsi_controller(controller, None, bar)?))
            }
            SlotDevice::Lsi(it) => Ok(Some(factory.scsi_controller(it, None, bar)?)),
            SlotDevice::Passthrough(index) => self.passthrough(factory, index, BusKind::Root),
            SlotDevice::Cdroms => self.cdrom_controller(factory, bar),
            SlotDevice::Display => {
                seat.map_or(Ok(None), |it| it.framebuffer(bar, &factory.metrics))
            }
            SlotDevice::Usb => seat.map_or(Ok(None), |it| boxed(it.usb(factory, bar)?)),
            SlotDevice::Pvpanic => boxed(Pvpanic::new(self.panic.clone(), bar, &factory.metrics)?),
            SlotDevice::Watchdog => match &self.watchdog {
                Some(timer) => boxed(Watchdog::new(timer.clone(), bar)?),
                None => Ok(None),
            },
            SlotDevice::Rng => transport(virtio::rng()?),
            SlotDevice::Gpu => optional(seat.and_then(Seat::take_gpu)),
            SlotDevice::Keyboard => optional(seat.and_then(|it| it.take(InputKind::Keyboard))),
            SlotDevice::Tablet => optional(seat.and_then(|it| it.take(InputKind::Tablet))),
            SlotDevice::Folder(index) => transport(companions::folder(plan, index, factory)?),
            SlotDevice::Vsock => match config.vsock_fd {
                Some(fd) => {
                    let listener = fds::take("the vsock socket", fd)?;
                    transport(virtio::vsock(listener, factory.machine)?)
                }
                None => Ok(None),
            },
            SlotDevice::Memory => {
                let (Some(memory), Some(range)) = (&self.memory, plan.hotplug) else {
                    return Ok(None);
                };
                let blocks = Blocks::new(
                    range,
                    Box::new(factory.slots.clone()),
                    factory.memory.clone(),
                );
                let has_nodes = !plan.nodes.is_empty();
                transport(virtio::memory(memory.handle.clone(), blocks, has_nodes)?)
            }
            SlotDevice::Balloon => {
                let (device, handle) = virtio::balloon(&factory.holds)?;
                self.balloon = Some(handle);
                transport(device)
            }
            SlotDevice::Console => {
                let ports = config.ports.iter().map(|port| {
                    let listener = fds::take("the socket of a named port", port.fd)?;
                    Ok((port.name.clone(), listener))
                });
                let ports = ports.collect::<Result<_, TakeFdError>>()?;
                let (device, ports) = virtio::console(ports, factory.machine)?;
                self.console_ports = ports;
                transport(device)
            }
        }
    }

    fn create_in_port(&mut self, factory: &DeviceFactory, slot: u8) -> Created {
        let planned = self.plan.plugged.iter().find(|it| it.slot == slot);
        let location = (Some(slot), (BusKind::Express, UNASSIGNED_BAR));
        match planned.map(|planned| &planned.device) {
            Some(PluggedDevice::Disk(disk)) => self.disk(factory, disk, location),
            Some(PluggedDevice::Nic(nic)) => self.nic(factory, nic, location),
            Some(PluggedDevice::Passthrough(index)) => {
                self.passthrough(factory, *index, BusKind::Express)
            }
            Some(PluggedDevice::Pvscsi(number)) => {
                let controller = ScsiController::new(DiskBus::Pvscsi, *number);
                Ok(Some(factory.scsi_controller(
                    controller,
                    Some(slot),
                    UNASSIGNED_BAR,
                )?))
            }
            Some(PluggedDevice::Lsi(it)) => Ok(Some(factory.scsi_controller(
                *it,
                Some(slot),
                UNASSIGNED_BAR,
            )?)),
            None => Ok(None),
        }
    }

    fn disk(
        &mut self,
        factory: &DeviceFactory,
        disk: &DiskConfig,
        (port, place): Location,
    ) -> Created {
        let (volume, backing) = take_volume(disk)?;
        let (function, controls) = match self.plan.config.scratch_mib > 0 && !disk.read_only {
            true => factory.scratch_disk(disk, volume, self.scratch.clone(), place)?,
            false => factory.disk(disk, volume, backing, place)?,
        };
        let device = AttachedDevice::new(port, controls);
        self.register(DeviceKind::Disk, &disk.id, device);
        Ok(Some(function))
    }

    fn nic(
        &mut self,
        factory: &DeviceFactory,
        nic: &NicConfig,
        (port, place): Location,
    ) -> Created {
        let (function, controls) = factory.nic(nic, take_taps(nic)?, place)?;
        let device = AttachedDevice::new(port, controls);
        self.register(DeviceKind::Nic, &nic.id, device);
        Ok(Some(function))
    }

    fn passthrough(&mut self, factory: &DeviceFactory, index: usize, bus: BusKind) -> Created {
        let config = self.plan.config.passthrough.as_ref();
        let config = config.and_then(|all| all.devices.get(index));
        let (Some(vfio), Some(config)) = (&self.vfio, config) else {
            return Ok(None);
        };
        let fd = fds::take("a PCI passthrough device", config.fd)?;
        let (function, refused) = match bus {
            BusKind::Root if factory.machine >= MachineType::Q35Lqx4 => {
                vfio.integrated_device(fd, index as u32)?
            }
            _ => vfio.device(fd, index as u32)?,
        };
        factory.count_refusals(&config.id, refused);
        // The device shares its VFIO container, so it is not removable even from a root port.
        let device = AttachedDevice::new(None, Controls::default());
        self.register(DeviceKind::Pci, &config.id, device);
        boxed(function)
    }

    fn cdrom_controller(&mut self, factory: &DeviceFactory, bar: u64) -> Created {
        let cdroms = self.plan.config.cdroms.iter();
        let media = cdroms.map(|cdrom| fds::take_optional("a CD-ROM image", cdrom.fd));
        let media = media.collect::<Result<_, _>>()?;
        let ahci = Ahci::new(
            media,
            factory.memory.clone(),
            factory.interrupts.clone(),
            bar,
        )?;
        for (name, counter) in ahci.counters() {
            factory.metrics.insert(format!("cdrom.{name}"), counter);
        }
        self.cdroms = Some(ahci.drives());
        boxed(ahci)
    }

    fn register(&mut self, kind: DeviceKind, id: &str, device: AttachedDevice) {
        self.attached.insert((kind, id.to_owned()), device);
    }
}

fn boxed(function: impl PciFunction + 'static) -> Created {
    Ok(Some(Box::new(function)))
}
