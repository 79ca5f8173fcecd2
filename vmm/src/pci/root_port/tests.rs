//! Ports with a card behind them, from both sides.

use super::*;
use crate::bus::SharedDevice;
use crate::interrupt::fake::FakeLinks;
use crate::metrics::Registry;
use crate::pci::root::PciRoot;
use crate::pci::slot_events::SlotEvents;
use proptest::prelude::*;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, channel};

const SLOT: u8 = 30;
const BUS: u8 = 1;
const WINDOW_AT: u64 = 0xc1e0_0000;
const BAR: usize = 0x10;

/// A device with one BAR of 4 KiB, that counts its resets.
#[derive(Default)]
struct Card {
    command: u8,
    bar: u32,
    cell: u8,
    resets: Arc<AtomicUsize>,
}

impl PciFunction for Card {
    fn config_read(&mut self, offset: u16, data: &mut [u8]) {
        assert!(offset < 4096);
        data.fill(if offset == 0 { 0x5a } else { 0 });
    }
    fn config_write(&mut self, offset: u16, data: &[u8]) -> ConfigEffect {
        match (usize::from(offset), data) {
            (COMMAND, [command, ..]) => self.command = *command,
            (BAR, &[a, b, c, d]) => self.bar = u32::from_le_bytes([a, b, c, d]) & !0xfff,
            _ => return ConfigEffect::None,
        }
        ConfigEffect::BarsMoved
    }
    fn bars(&self) -> Vec<BarRegion> {
        let (index, address, size) = (0, u64::from(self.bar), 4096);
        let region = BarRegion {
            index,
            address,
            size,
        };
        if self.command & 2 != 0 {
            vec![region]
        } else {
            vec![]
        }
    }
    fn bar_read(&mut self, _bar: u8, offset: u64, data: &mut [u8]) {
        assert!(offset + data.len() as u64 <= 4096);
        data.fill(self.cell);
    }
    fn bar_write(&mut self, _bar: u8, offset: u64, data: &[u8]) {
        assert!(offset + data.len() as u64 <= 4096);
        self.cell = data[0];
    }
    fn reset(&mut self) {
        (self.command, self.bar, self.cell) = (0, 0, 0);
        self.resets.fetch_add(1, Ordering::Relaxed);
    }
}

struct Bench {
    root: Arc<PciRoot>,
    links: Arc<FakeLinks>,
    left: Receiver<Box<dyn PciFunction>>,
}

fn bench(configured: bool) -> Bench {
    let links = Arc::new(FakeLinks::default());
    let interrupts = Arc::new(Interrupts::new(links.clone()));
    let (exit, left) = channel();
    let configured = configured.then_some(Configured {
        bus: BUS,
        window: WINDOW_AT,
    });
    let exit = Box::new(move |device| drop(exit.send(device)));
    let port = RootPort::new(1, configured, interrupts, exit).unwrap();
    let mut root = PciRoot::new(&Registry::default());
    root.plug_port(SLOT, port).unwrap();
    Bench {
        root: Arc::new(root),
        links,
        left,
    }
}

impl Bench {
    fn read(&self, bus: u8, slot: u8, offset: usize) -> u32 {
        let mut data = [0; 4];
        let address = u64::from(bus) << 20 | u64::from(slot) << 15 | offset as u64;
        self.root.config_read(address, &mut data);
        u32::from_le_bytes(data)
    }

    fn write(&self, bus: u8, slot: u8, offset: usize, data: &[u8]) {
        let address = u64::from(bus) << 20 | u64::from(slot) << 15 | offset as u64;
        self.root.config_write(address, data);
    }

    /// The port's register.
    fn port(&self, offset: usize) -> u16 {
        (self.read(0, SLOT, offset & !3) >> (8 * (offset & 3))) as u16
    }

    /// Where the port's capability of this kind is.
    fn capability(&self, id: u8) -> usize {
        let mut at = usize::from(self.port(0x34) & 0xff);
        while at != 0 {
            let header = self.port(at);
            if header as u8 == id {
                return at;
            }
            at = usize::from(header >> 8);
        }
        panic!("no capability {id:#x}");
    }

    fn insert(&self) -> Arc<AtomicUsize> {
        let card = Card::default();
        let resets = card.resets.clone();
        self.root.insert(SLOT, Box::new(card)).unwrap();
        resets
    }

    fn cell(&self, address: u64) -> u8 {
        let mut data = [0];
        self.root.memory_read(address, &mut data);
        data[0]
    }
}

#[test]
fn a_port_is_a_bridge_with_a_slot_that_firmware_and_guests_know() {
    let bench = bench(true);
    assert_eq!(bench.read(0, SLOT, 0), 0x000c_1b36);
    assert_eq!(bench.read(0, SLOT, 8) >> 16, 0x0604);
    assert_eq!(bench.port(0x0e) & 0xff, 1, "type 1");
    assert_eq!(bench.read(0, SLOT, 0x18), 0x0001_0100);
    assert_eq!(bench.read(0, SLOT, 0x20), 0xc1e0_c1e0);
    assert_eq!(bench.read(0, SLOT, 0x100), u32::MAX, "nothing extended");
    let express = bench.capability(EXPRESS);
    assert_eq!(bench.port(express + 2), 0x0142);
    assert_eq!(bench.read(0, SLOT, express + 0x14), 1 << 19 | 0x73);
    let hint = bench.capability(RESERVATION_ID);
    let bytes: Vec<u8> = (0..RESERVATION_BYTES)
        .map(|at| bench.port(hint + usize::from(at)) as u8)
        .collect();
    assert_eq!((bytes[2], bytes[3]), (RESERVATION_BYTES, RESERVATION_TYPE));
    assert_eq!(&bytes[4..16], [0; 12], "no buses, no ports");
    assert_eq!(&bytes[16..20], (1_u32 << 20).to_le_bytes());
    assert_eq!(&bytes[20..], [0; 12]);
    assert_eq!(bench.root.last_bus(), BUS);
}

#[test]
fn what_is_plugged_in_is_found_on_the_bus_that_the_guest_has_chosen() {
    let bench = bench(false);
    bench.insert();
    assert_eq!(bench.read(BUS, 0, 0), u32::MAX, "no bus has that number");
    assert_eq!(bench.read(0, SLOT + 1, 0), u32::MAX);
    bench.write(0, SLOT, 0x18, &[0, 7, 7]);
    bench.write(0, SLOT, 0x18, &[0, 7, 7, 0]);
    assert_eq!(bench.read(7, 0, 0), 0x5a5a_5a5a);
    assert_eq!(bench.read(7, 1, 0), u32::MAX, "one slot");
    assert_eq!(bench.read(7, 0, 0x100), 0, "no extended capabilities");
    assert_eq!(bench.root.last_bus(), 7);
    assert!(bench.root.insert(SLOT, Box::new(Card::default())).is_err());
    assert!(bench.root.insert(1, Box::new(Card::default())).is_err());
    bench.root.at_port(SLOT, |port| port.pull()).unwrap();
    assert_eq!(bench.read(7, 0, 0), u32::MAX);
    assert!(bench.left.try_recv().is_ok());
}

#[test]
fn a_guest_is_told_by_acpi_and_a_device_that_is_wanted_leaves_when_it_is_let_go() {
    let bench = bench(true);
    let told = Arc::new(AtomicUsize::new(0));
    let count = {
        let told = told.clone();
        move || {
            told.fetch_add(1, Ordering::Relaxed);
        }
    };
    let events = SlotEvents::new(bench.root.clone(), Box::new(count));
    let read = |offset| {
        let mut register = [0xff; 4];
        events.read(offset, &mut register);
        u32::from_le_bytes(register)
    };
    let bit = 1u32 << SLOT;
    let resets = bench.insert();
    events.changed(SLOT);
    assert_eq!(read(4), 0);
    assert_eq!((read(0), read(0), read(8), read(100)), (bit, 0, 0, 0));
    // One that is not wanted begins anew and can be reached; there are no other ports.
    events.write(8, &u32::MAX.to_le_bytes());
    assert_eq!(resets.load(Ordering::Relaxed), 1);
    assert_eq!(bench.read(BUS, 0, 0), 0x5a5a_5a5a);
    assert!(bench.left.try_recv().is_err());

    assert_eq!(
        bench.root.at_port(SLOT, |it| it.request_removal()),
        Some(true)
    );
    events.wanted(SLOT);
    events.given_up(SLOT);
    assert_eq!(read(4), 0);
    events.wanted(SLOT);
    assert_eq!((read(4), read(4), read(0)), (bit, 0, 0));
    // Only what is written into the register counts.
    events.write(4, &bit.to_le_bytes());
    events.write(12, &bit.to_le_bytes());
    assert!(bench.left.try_recv().is_err());
    events.write(11, &[1 << (SLOT - 24)]);
    assert!(bench.left.try_recv().is_ok());
    assert_eq!(bench.read(BUS, 0, 0), u32::MAX);
    assert_eq!(
        bench.root.at_port(SLOT, |it| it.request_removal()),
        Some(false)
    );
    assert_eq!(told.load(Ordering::Relaxed), 3);
}

#[test]
fn memory_reaches_the_device_only_through_an_open_window() {
    let bench = bench(true);
    bench.insert();
    let at = WINDOW_AT + 0x3000;
    bench.write(BUS, 0, BAR, &(at as u32).to_le_bytes());
    bench.write(BUS, 0, COMMAND, &[2]);
    bench.root.memory_write(at, &[7]);
    assert_eq!(bench.cell(at), 0xff, "the port passes nothing on");
    bench.write(0, SLOT, COMMAND, &[6]);
    bench.root.memory_write(at, &[7]);
    assert_eq!(bench.cell(at), 7);
    assert_eq!(bench.cell(at + 4096), 0, "behind the port, and nobody's");
    let window = WINDOW_AT..WINDOW_AT + WINDOW;
    assert_eq!(bench.root.decoded(0..1 << 32), Some(window));
    bench.write(0, SLOT, MEMORY, &[0xf0, 0xff, 0, 0]);
    assert_eq!(bench.cell(at), 0xff, "the window is closed");
    // Prefetchable, above 4 GiB: the low halves, then the high ones.
    bench.write(0, SLOT, PREFETCHABLE, &[0x00, 0x00, 0x10, 0x00]);
    bench.write(0, SLOT, PREFETCHABLE_HIGH, &8_u32.to_le_bytes());
    bench.write(0, SLOT, PREFETCHABLE_HIGH + 4, &8_u32.to_le_bytes());
    let window = 0x8_0000_0000..0x8_0020_0000;
    assert_eq!(bench.root.decoded(1 << 32..1 << 40), Some(window));
    assert_eq!(bench.port(PREFETCHABLE), 1, "of 64 bits");
}

#[test]
fn the_guest_hears_of_a_device_gives_it_power_and_lets_it_go() {
    let bench = bench(true);
    let (express, msi) = (bench.capability(EXPRESS), bench.capability(5));
    let control = |value: u16| bench.write(0, SLOT, express + SLOT_CONTROL, &value.to_le_bytes());
    let clear = || bench.write(0, SLOT, express + SLOT_STATUS, &0x1ff_u16.to_le_bytes());
    bench.write(0, SLOT, COMMAND, &[6]);
    bench.write(0, SLOT, msi + 4, &0xfee0_0000_u32.to_le_bytes());
    bench.write(0, SLOT, msi + 12, &0x41_u16.to_le_bytes());
    bench.write(0, SLOT, msi + 2, &1_u16.to_le_bytes());
    assert_eq!(bench.links.routes(), 40 + 1);
    // Presence, button, link, interrupt; the power off.
    let listening = 1 | 1 << 3 | 1 << 5 | 1 << 12;
    control(listening | 1 << 10);
    clear();
    let fired = || bench.links.signalled(24);
    assert_eq!(fired(), 0);
    let resets = bench.insert();
    assert_eq!(fired(), 1);
    assert_eq!(bench.read(BUS, 0, 0), u32::MAX, "without power");
    clear();
    control(listening);
    assert_eq!(bench.read(BUS, 0, 0), 0x5a5a_5a5a);
    assert_eq!(bench.port(express + LINK_STATUS), LINK | LINK_ACTIVE);
    assert_eq!(fired(), 1, "the link");
    clear();
    bench.root.at_port(SLOT, |port| port.request_removal());
    assert_eq!(fired(), 1);
    assert_eq!(bench.port(express + SLOT_STATUS), 1 | 1 << 6);
    clear();
    control(listening | 1 << 10);
    assert_eq!(fired(), 1);
    assert_eq!(resets.load(Ordering::Relaxed), 1);
    assert!(bench.left.try_recv().is_ok());
    assert_eq!(bench.port(express + SLOT_STATUS) & 1 << 6, 0);
    assert_eq!(bench.port(express + LINK_STATUS), LINK);
}

#[test]
fn a_reset_of_the_bus_and_a_loss_of_power_reset_the_device_and_a_machine_reset_everything() {
    let bench = bench(true);
    let express = bench.capability(EXPRESS);
    let resets = bench.insert();
    let count = || resets.load(Ordering::Relaxed);
    bench.write(0, SLOT, BRIDGE_CONTROL, &[0x40]);
    bench.write(0, SLOT, BRIDGE_CONTROL, &[0x40]);
    assert_eq!(count(), 1);
    bench.write(0, SLOT, BRIDGE_CONTROL, &[0]);
    // The upper byte alone.
    bench.write(0, SLOT, express + SLOT_CONTROL + 1, &[4]);
    assert_eq!(count(), 2);
    assert_eq!(bench.read(BUS, 0, 0), u32::MAX);
    bench.write(0, SLOT, 0x18, &[0, 9, 9, 0]);
    bench.root.reset();
    assert_eq!(bench.read(BUS, 0, 0), 0x5a5a_5a5a);
    assert_eq!(count(), 3);
    assert!(bench.left.try_recv().is_err());
}

#[test]
fn the_vector_is_given_back() {
    let bench = bench(true);
    assert_eq!(bench.links.irqs(), [24]);
    drop(bench.root);
    assert!(bench.links.irqs().is_empty());
}

proptest! {
    #[test]
    fn any_access_and_any_request_is_answered(
        acts in prop::collection::vec(
            (0u8..8, any::<u16>(), prop::collection::vec(any::<u8>(), 1..5)), 0..120),
    ) {
        let bench = bench(true);
        let (mut inside, mut gone) = (0, 0);
        for (act, at, mut data) in acts {
            let near = u64::from(at % 512) | u64::from(at >> 9 & 1) << 20;
            let port = u64::from(SLOT) << 15;
            let address = if near >> 20 == 0 { near | port } else { near };
            match act {
                0 | 1 => bench.root.config_write(address, &data),
                2 => bench.root.config_read(address, &mut data),
                3 => bench.root.memory_write(WINDOW_AT + u64::from(at), &data),
                4 => inside += usize::from(bench.root.insert(SLOT, Box::new(Card::default())).is_ok()),
                5 => drop(bench.root.at_port(SLOT, |port| port.request_removal())),
                6 => drop(bench.root.at_port(SLOT, |port| port.give_up_removal())),
                _ => drop(bench.root.at_port(SLOT, |port| port.pull())),
            }
            gone += bench.left.try_iter().count();
            let occupied = bench.root.at_port(SLOT, |port| port.is_occupied()).unwrap();
            prop_assert_eq!(inside - gone, usize::from(occupied));
        }
    }
}
