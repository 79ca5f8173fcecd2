//! A saved machine that somebody has written: the file, and what it says of devices.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use rustix::fs::{MemfdFlags, memfd_create};
use serde_json::Value;
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::targets::Input;
use crate::devices::ahci::stepping::controller;
use crate::devices::display::vram::Vram;
use crate::devices::display::{Display, Screen};
use crate::devices::flash::fake::chip;
use crate::devices::i8042::controller::Controller;
use crate::devices::pvpanic::{PanicBell, Pvpanic};
use crate::devices::rtc::Rtc;
use crate::devices::serial::Com1;
use crate::devices::virtio::harness::memory;
use crate::devices::virtio::{self, VirtioDevice, VirtioPci};
use crate::devices::watchdog::{Watchdog, WatchdogTimer};
use crate::event_loop::Wake;
use crate::exit::ExitSignal;
use crate::interrupt::Interrupts;
use crate::interrupt::fake::FakeLinks;
use crate::memory::GuestMemory;
use crate::memory::holds::Holds;
use crate::metrics::Registry;
use crate::pci::root::PciRoot;
use crate::pci::root_port::RootPort;
use crate::save::loading::read_now;
use crate::save::memory::{Image, PAGE, PIECE, sum_of};
use crate::save::part::State;
use crate::save::{Platform, Saved, format, restore_bus, restore_platform};

const PLACE: u64 = 0xc010_0000;

/// Records of nonsense with checksums that are right, of which some bytes may be changed, or cut; and the memory that they speak of.
pub(super) fn file(data: &[u8]) {
    file_outcome(data);
}

/// Whether memory was read to the end.
pub(super) fn file_outcome(data: &[u8]) -> bool {
    let mut input = Input(data);
    let memory = memory();
    let mut writer = format::Writer::new(vec![]).unwrap();
    let damage = (input.u8(), usize::from(input.u16()), input.u8());
    let mut piece = 0u64;
    while !input.is_empty() {
        let kind = match input.u8() {
            9 => format::Kind::Document,
            _ => format::Kind::Memory,
        };
        let number = u32::from(input.u8() == 9).to_le_bytes();
        let place = u64::from(input.u8() == 9).to_le_bytes();
        let mut record = [&number, place.as_slice()].concat();
        for _ in 0..input.u8() % 4 {
            piece = piece.wrapping_add(match input.u8() {
                9 => u64::MAX << 40,
                8 => 0,
                _ => 1,
            });
            record.extend(piece.to_le_bytes());
            for _ in 0..PIECE / PAGE {
                let sum = match input.u8() {
                    0..32 => sum_of(&[0; PAGE]),
                    32 => u32::from(input.u8()),
                    _ => 0,
                };
                record.extend(sum.to_le_bytes());
            }
        }
        let cut = usize::from(input.u8() == 9);
        writer.record(kind, &[&record[cut..]]).unwrap();
    }
    let mut bytes = writer.end().unwrap();
    let (how, at, flip) = damage;
    let at = at % bytes.len();
    match how % 4 {
        0 => bytes[at] ^= flip,
        1 => bytes.truncate(at),
        _ => {}
    }
    drop(Saved::read(&bytes[..]));
    let file = File::from(memfd_create("saved", MemfdFlags::CLOEXEC).unwrap());
    file.set_len(1 << 20).unwrap();
    images(&bytes).is_some_and(|images| {
        let mut images = images.into_iter();
        images.all(|image| image.fits(&memory) && read_now(image, &file, &memory).is_ok())
    })
}

/// What the records say of memory, if they can be read to the end.
fn images(records: &[u8]) -> Option<Vec<Image>> {
    let (mut reader, mut images) = (format::Reader::new(records).ok()?, vec![]);
    loop {
        match reader.next_record().ok()? {
            (format::Kind::Memory, record) => Image::learn(&mut images, record).ok()?,
            (format::Kind::Document, _) => {}
            (format::Kind::End, _) => return Some(images),
        }
    }
}

fn function(device: Box<dyn VirtioDevice>, mem: &Arc<GuestMemory>) -> Box<VirtioPci> {
    let links = Arc::new(FakeLinks::default());
    let interrupts = Arc::new(Interrupts::new(links.clone()));
    Box::new(VirtioPci::new(device, mem.clone(), links, interrupts, PLACE).unwrap())
}

/// Devices as they are built, without KVM.
fn machine() -> (PciRoot, Platform) {
    let (metrics, mem) = (Registry::default(), memory());
    let exit = ExitSignal::new().unwrap();
    let mut root = PciRoot::new(&metrics);
    let bell = PanicBell::new(None).unwrap();
    let timer = WatchdogTimer::new(exit.clone(), &metrics).unwrap();
    let screen = Arc::new(Screen::new(Vram::detached().unwrap()));
    let display = Display::new(screen, PLACE, &metrics).unwrap();
    let interrupts = Arc::new(Interrupts::new(Arc::new(FakeLinks::default())));
    let port = RootPort::new(1, None, interrupts, Box::new(drop)).unwrap();
    root.plug(1, function(virtio::rng().unwrap(), &mem))
        .unwrap();
    let balloon = virtio::balloon(&Holds::default()).unwrap().0;
    root.plug(2, function(balloon, &mem)).unwrap();
    let console = virtio::console(vec![], Default::default()).unwrap().0;
    root.plug(3, function(console, &mem)).unwrap();
    let pvpanic = Pvpanic::new(bell, PLACE, &metrics).unwrap();
    root.plug(4, Box::new(pvpanic)).unwrap();
    let watchdog = Watchdog::new(timer, PLACE).unwrap();
    root.plug(5, Box::new(watchdog)).unwrap();
    root.plug(6, Box::new(display)).unwrap();
    root.plug(7, Box::new(controller(2, mem))).unwrap();
    root.plug_port(8, port).unwrap();

    let line = || EventFd::new(EFD_NONBLOCK).unwrap();
    let com1 = Com1::new(line(), Wake::new().unwrap(), &metrics);
    let keyboard = Controller::new([line(), line()], exit, &metrics);
    let platform: Platform = vec![
        ("com1", Box::new(Arc::new(Mutex::new(com1)))),
        (
            "rtc",
            Box::new(Arc::new(Mutex::new(Rtc::new(SystemTime::now)))),
        ),
        ("keyboard", Box::new(Arc::new(Mutex::new(keyboard)))),
        ("flash", Box::new(Arc::new(Mutex::new(chip().0)))),
    ];
    (root, platform)
}

/// Changes one value somewhere below.
fn change(value: &mut Value, input: &mut Input<'_>) {
    let pick = usize::from(input.u8());
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            let at = pick % fields.len();
            if let Some((_, below)) = fields.iter_mut().nth(at) {
                change(below, input);
            }
        }
        Value::Array(items) if !items.is_empty() && pick % 8 != 0 => {
            let at = usize::from(input.u16()) % items.len();
            change(&mut items[at], input);
        }
        Value::Array(items) => {
            let more = items.first().cloned().unwrap_or(Value::from(pick));
            items.resize(usize::from(input.u8()), more);
        }
        Value::Bool(flag) => *flag = !*flag,
        other => {
            *other = match pick % 6 {
                0 => Value::Null,
                1 => Value::from(input.u64()),
                2 => Value::from(input.u16()),
                _ => Value::from(input.u8()),
            }
        }
    }
}

fn changed(state: &State, input: &mut Input<'_>) -> Option<State> {
    let mut value = serde_json::to_value(state).unwrap();
    let changes = match input.u8() % 8 {
        0 => input.u8() % 4,
        _ => 0,
    };
    for _ in 0..changes {
        change(&mut value["state"], input);
    }
    serde_json::from_value(value).ok()
}

/// Devices become what is said of them, and go on.
pub(super) fn devices(data: &[u8]) {
    devices_outcome(data);
}

/// Whether all of them took what was said of them.
pub(super) fn devices_outcome(data: &[u8]) -> bool {
    let mut input = Input(data);
    let (root, mut platform) = machine();
    let mut slots = BTreeMap::new();
    root.each(|slot, function| {
        let state = function.part().unwrap().save().unwrap();
        slots.extend(changed(&state, &mut input).map(|state| (slot, state)));
    });
    let mut parts = BTreeMap::new();
    for (name, part) in &mut platform {
        let state = part.save().unwrap();
        let state = changed(&state, &mut input);
        parts.extend(state.map(|state| ((*name).to_owned(), state)));
    }
    let (root, mut platform) = machine();
    let taken = restore_bus(&root, &slots, &|slot| slot.to_string()).is_ok()
        & restore_platform(&mut platform, &parts).is_ok();
    // Whatever came of it: a real machine goes on only if both did.
    platform.iter_mut().for_each(|(_, part)| part.resume());
    root.each(|_, function| function.part().unwrap().resume());
    taken
}
