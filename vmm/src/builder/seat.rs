//! Creates the display, keyboard and pointer, and the VNC server that exposes them.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

use super::BuildError;
use super::platform::{Mapping, PlatformDevices};
use crate::devices::display::vga::Vga;
use crate::devices::display::vram::Vram;
use crate::devices::display::{Display, Screen};
use crate::devices::i8042;
use crate::devices::i8042::controller::{self, Controller};
use crate::devices::input::Desk;
use crate::devices::usb::{UsbTablet, Xhci};
use crate::devices::virtio::VirtioDevice;
use crate::devices::virtio::gpu::Gpu;
use crate::devices::virtio::input::{Feed, Input, InputKind};
use crate::devices::vnc::VncServer;
use crate::devices::vnc::picture::Picture;
use crate::exit::ExitSignal;
use crate::machine::MachinePlan;
use crate::metrics::Registry;
use crate::pci::PciFunction;
use crate::plug::DeviceFactory;

enum Kind {
    /// A framebuffer.
    Plain(Arc<Screen>),
    /// A virtio GPU, until it is moved into its slot.
    Gpu(Option<Gpu>),
}

/// Holds these devices while the machine is built.
pub(super) struct Seat {
    display: Kind,
    vga: Option<Arc<Vga>>,
    pub(super) picture: Arc<dyn Picture>,
    ps2: Arc<Mutex<Controller>>,
    keyboard: Feed,
    tablet: Feed,
    usb_tablet: Option<UsbTablet>,
    /// The virtio keyboard and tablet, until they are moved into their slots.
    devices: [Option<Input>; 2],
}

impl Seat {
    /// During a handover, the next file of `shared` is the display's memory.
    pub(super) fn new(
        factory: &DeviceFactory,
        plan: &MachinePlan,
        shared: &mut dyn Iterator<Item = File>,
        exit: &ExitSignal,
    ) -> Result<Self, BuildError> {
        let mut vga = None;
        let (display, picture): (_, Arc<dyn Picture>) = if plan.config.gpu {
            let made = Gpu::new(Arc::clone(&factory.memory));
            let (gpu, picture) = made.map_err(BuildError::Input)?;
            (Kind::Gpu(Some(gpu)), picture)
        } else {
            let vram = Vram::new(Arc::clone(&factory.vm), shared.next())?;
            let screen = Arc::new(Screen::new(vram));
            let picture: Arc<dyn Picture> = if plan.has_vga() {
                let adapter = Vga::new(Arc::clone(&screen), Arc::clone(&factory.memory));
                vga = Some(Arc::clone(&adapter));
                adapter
            } else {
                screen.clone()
            };
            (Kind::Plain(screen), picture)
        };
        let lines = [
            factory.interrupts.pin(controller::KEYBOARD_GSI)?,
            factory.interrupts.pin(controller::MOUSE_GSI)?,
        ];
        let ps2 = Controller::new(lines, exit.clone(), &factory.metrics);
        let ps2 = Arc::new(Mutex::new(ps2));
        let made = |kind| Input::new(kind).map_err(BuildError::Input);
        let (keyboard_device, keyboard) = made(InputKind::Keyboard)?;
        let (tablet_device, tablet) = made(InputKind::Tablet)?;
        Ok(Self {
            display,
            vga,
            picture,
            ps2,
            keyboard,
            tablet,
            usb_tablet: None,
            devices: [Some(keyboard_device), Some(tablet_device)],
        })
    }

    /// Creates the framebuffer's PCI function.
    pub(super) fn framebuffer(
        &self,
        registers: u64,
        metrics: &Registry,
    ) -> Result<Option<Box<dyn PciFunction>>, BuildError> {
        let Kind::Plain(screen) = &self.display else {
            return Ok(None);
        };
        let display = Display::new(Arc::clone(screen), registers, metrics)?;
        Ok(Some(Box::new(match self.vga {
            Some(_) => display.vga_compatible(),
            None => display,
        })))
    }

    /// Takes the virtio GPU.
    pub(super) fn take_gpu(&mut self) -> Option<Box<dyn VirtioDevice>> {
        match &mut self.display {
            Kind::Gpu(gpu) => Some(Box::new(gpu.take()?)),
            Kind::Plain(_) => None,
        }
    }

    /// Takes the virtio keyboard or tablet.
    pub(super) fn take(&mut self, kind: InputKind) -> Option<Box<dyn VirtioDevice>> {
        let [keyboard, tablet] = &mut self.devices;
        let device = match kind {
            InputKind::Keyboard => keyboard.take(),
            InputKind::Tablet => tablet.take(),
        };
        Some(Box::new(device?))
    }

    /// Creates the USB controller with its tablet. Its counters are called `usb.…`.
    pub(super) fn usb(
        &mut self,
        factory: &DeviceFactory,
        bar_address: u64,
    ) -> Result<Xhci, BuildError> {
        let (memory, interrupts) = (Arc::clone(&factory.memory), Arc::clone(&factory.interrupts));
        let xhci = Xhci::new(memory, interrupts, bar_address).map_err(BuildError::Usb)?;
        factory.metrics.health().add("usb", &xhci.health());
        for (name, counter) in xhci.counters() {
            factory.metrics.insert(format!("usb.{name}"), counter);
        }
        self.usb_tablet = Some(xhci.tablet());
        Ok(xhci)
    }

    /// Registers the PS/2 controller and the VGA adapter.
    pub(super) fn register(&self, devices: &mut PlatformDevices) -> Result<(), BuildError> {
        let ports = [controller::DATA_PORT, i8042::COMMAND_PORT].map(|port| {
            let controller = Arc::clone(&self.ps2);
            Mapping::Ports(port, 1, Arc::new(controller::Port { controller, port }))
        });
        devices.add("keyboard-controller", Arc::clone(&self.ps2), ports)?;
        if let Some(vga) = &self.vga {
            let ports = vga
                .ports()
                .map(|(port, count, it)| Mapping::Ports(port, count, it));
            devices.add("vga", vga.part(), ports)?;
        }
        Ok(())
    }

    /// The framebuffer, which has memory of its own. A virtio GPU has none.
    pub(super) fn screen(&self) -> Option<&Arc<Screen>> {
        match &self.display {
            Kind::Plain(screen) => Some(screen),
            Kind::Gpu(_) => None,
        }
    }

    /// Starts the VNC server.
    pub(super) fn serve(
        self,
        listener: OwnedFd,
        name: &str,
        metrics: &Registry,
    ) -> Result<VncServer, BuildError> {
        let mut desk =
            Desk::new(self.ps2, self.keyboard, self.tablet).with_usb_tablet(self.usb_tablet);
        let input = Box::new(move |act| desk.act(act));
        VncServer::start(listener, self.picture, input, name, metrics).map_err(BuildError::Vnc)
    }
}
