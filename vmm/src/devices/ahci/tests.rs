//! The controller driven by hand, register by register.

use std::sync::Arc;

use vm_memory::{Bytes, GuestAddress};

use super::device::Ahci;
use super::stepping::{controller, disc, step};
use crate::devices::common::test_memory::memory;
use crate::memory::GuestMemory;
use crate::pci::PciFunction;

const LIST: u64 = 0x1000;
const RECEIVED: u64 = 0x2000;
const TABLE: u64 = 0x3000;
const DATA: u64 = 0x10_0000;
const PORT: u64 = 0x100;

struct Driver {
    ahci: Ahci,
    memory: Arc<GuestMemory>,
}

impl Driver {
    fn new() -> Self {
        let memory = memory();
        let mut driver = Self {
            ahci: controller(200, Arc::clone(&memory)),
            memory,
        };
        driver.write(PORT, LIST as u32);
        driver.write(PORT + 8, RECEIVED as u32);
        driver.write(PORT + 0x14, u32::MAX);
        driver.write(4, 2);
        driver.write(PORT + 0x18, 0x11);
        driver
    }

    fn read(&mut self, register: u64) -> u32 {
        let mut data = [0; 4];
        self.ahci.bar_read(5, register, &mut data);
        u32::from_le_bytes(data)
    }

    fn write(&mut self, register: u64, value: u32) {
        self.ahci.bar_write(5, register, &value.to_le_bytes());
    }

    fn put(&self, at: u64, bytes: &[u8]) {
        self.memory.write_slice(bytes, GuestAddress(at)).unwrap();
    }

    fn get(&self, at: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.memory
            .read_slice(&mut bytes, GuestAddress(at))
            .unwrap();
        bytes
    }

    /// A command in slot `slot` whose data goes to these places.
    fn prepare(&self, slot: u64, fis: &[u8], packet: &[u8], places: &[(u64, u32)]) {
        let mut header = vec![5 | 1 << 5, 0];
        header.extend((places.len() as u16).to_le_bytes());
        header.extend([0; 4]);
        header.extend(TABLE.to_le_bytes());
        self.put(LIST + slot * 32, &header);
        let mut table = [0; 0x80];
        table[..fis.len()].copy_from_slice(fis);
        table[0x40..0x40 + packet.len()].copy_from_slice(packet);
        self.put(TABLE, &table);
        for (at, (address, len)) in (TABLE + 0x80..).step_by(16).zip(places) {
            let mut entry = address.to_le_bytes().to_vec();
            entry.extend([0; 4]);
            entry.extend((len - 1).to_le_bytes());
            self.put(at, &entry);
        }
    }

    /// Issues it and says status and error.
    fn packet(&mut self, packet: &[u8], places: &[(u64, u32)]) -> (u8, u8) {
        self.prepare(0, &[0x27, 0x80, 0xa0, 1], packet, places);
        self.write(PORT + 0x38, 1);
        step(&self.ahci, 4);
        let task_file = self.read(PORT + 0x20);
        (task_file as u8, (task_file >> 8) as u8)
    }

    fn restart(&mut self) {
        self.write(PORT + 0x18, 0x10);
        self.write(PORT + 0x10, u32::MAX);
        self.write(PORT + 0x18, 0x11);
    }

    /// Takes away the news of having been switched on.
    fn settle(&mut self) {
        assert_eq!(self.packet(&[0], &[]), (0x51, 0x64));
        self.restart();
    }
}

#[test]
fn the_registers_say_what_is_there() {
    let mut driver = Driver::new();
    assert_eq!(driver.read(0x0c), 0b11);
    assert_eq!(driver.read(0) & 0x1f, 1);
    assert_eq!(driver.read(0x10), 0x1_0301);
    assert_eq!(driver.read(PORT + 0x24), 0xeb14_0101);
    assert_eq!(driver.read(PORT + 0x28), 0x113);
    assert_eq!(driver.read(PORT + 0x18) & 0xc011, 0xc011);
    // A port that is not there.
    assert_eq!(driver.read(PORT + 0x80 * 2 + 0x28), 0);
    driver.write(PORT + 0x80 * 5 + 0x38, 1);
}

#[test]
fn a_drive_is_identified_and_read() {
    let mut driver = Driver::new();
    driver.prepare(3, &[0x27, 0x80, 0xa1], &[], &[(DATA, 512)]);
    driver.write(PORT + 0x38, 1 << 3);
    assert_eq!(step(&driver.ahci, 4), 1);
    assert_eq!(driver.get(DATA, 2), [0xc0, 0x85]);
    assert_eq!(driver.get(LIST + 3 * 32 + 4, 4), 512u32.to_le_bytes());
    assert_eq!(driver.get(RECEIVED + 0x20, 1), [0x5f]);
    assert_eq!(driver.get(RECEIVED + 0x40, 4), [0x34, 0x40, 0x50, 0]);
    assert_eq!(driver.read(PORT + 0x38), 0);
    assert_eq!(driver.read(PORT + 0x10), 0b11);
    assert_eq!(driver.read(8), 1);
    driver.write(PORT + 0x10, 0b11);
    driver.write(8, 1);
    assert_eq!(driver.read(8), 0);

    driver.settle();
    // 100 blocks from 50 on, to three places.
    let read = [0x28, 0, 0, 0, 0, 50, 0, 0, 100, 0];
    let places = [
        (DATA + 0x1_0000, 3000),
        (DATA, 1096),
        (DATA + 0x2_0000, 1 << 20),
    ];
    assert_eq!(driver.packet(&read, &places), (0x50, 0));
    assert_eq!(driver.get(LIST + 4, 4), 204_800u32.to_le_bytes());
    assert_eq!(driver.get(DATA + 0x1_0000, 2049)[2047..], [50, 51]);
    assert_eq!(driver.get(DATA, 1096), [51; 1096]);
    assert_eq!(driver.get(DATA + 0x2_0000, 2049)[2047..], [52, 53]);
    let end = DATA + 0x2_0000 + 98 * 2048;
    assert_eq!(driver.get(end - 1, 2), [149, 0]);
}

#[test]
fn an_error_stops_the_port_until_it_is_restarted() {
    let mut driver = Driver::new();
    driver.settle();
    let beyond = [0x28, 0, 0, 0, 0, 199, 0, 0, 2, 0];
    assert_eq!(driver.packet(&beyond, &[(DATA, 4096)]), (0x51, 0x54));
    assert_eq!(driver.read(PORT + 0x10), 1 << 30 | 1);
    assert_eq!(driver.read(PORT + 0x38), 1, "still issued");
    driver.write(PORT + 0x38, 2);
    assert_eq!(step(&driver.ahci, 4), 0);
    driver.restart();
    assert_eq!(driver.read(PORT + 0x38), 0);
    let sense = [0x03, 0, 0, 0, 18];
    assert_eq!(driver.packet(&sense, &[(DATA, 18)]), (0x50, 0));
    let sense = driver.get(DATA, 18);
    assert_eq!((sense[2], sense[12]), (5, 0x21));
}

#[test]
fn what_is_outside_of_memory_is_counted_and_stops_the_port() {
    let mut driver = Driver::new();
    driver.settle();
    let read = [0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0];
    for places in [&[(0x1f_fc00, 2048)][..], &[(u64::MAX - 1, 1 << 22)]] {
        driver.packet(&read, places);
        assert_eq!(driver.read(PORT + 0x10), 1 << 29);
        driver.restart();
    }
    driver.write(PORT + 0x18, 0);
    driver.write(PORT + 4, u32::MAX);
    driver.write(PORT + 0x18, 1);
    driver.write(PORT + 0x38, u32::MAX);
    assert_eq!(step(&driver.ahci, 40), 1);
    assert_eq!(driver.ahci.counters()[1].1.get(), 3);
}

#[test]
fn a_command_given_up_leaves_no_trace() {
    let mut driver = Driver::new();
    driver.settle();
    driver.prepare(
        0,
        &[0x27, 0x80, 0xa0, 1],
        &[0x12, 0, 0, 0, 36],
        &[(DATA, 36)],
    );
    driver.put(LIST + 4, &[0; 4]);
    driver.write(PORT + 0x38, 1);
    let job = driver.ahci.shared().hba().next_job().unwrap();
    assert_eq!(driver.read(PORT + 0x20) & 0x80, 0x80);
    driver.write(PORT + 0x18, 0x10);
    driver.ahci.shared().execute(&job);
    assert_eq!(driver.read(PORT + 0x18) & 1 << 15, 0);
    assert_eq!(driver.read(PORT + 0x10), 0);
    assert_eq!(driver.get(LIST + 4, 4), [0; 4]);
}

#[test]
fn resets_bring_the_signature_back() {
    let mut driver = Driver::new();
    driver.write(PORT + 0x2c, 1);
    assert_eq!(driver.read(PORT + 0x28), 0);
    driver.write(PORT + 0x2c, 0);
    assert_eq!(driver.read(PORT + 0x28), 0x113);
    // By software: two FISes of the control register.
    for control in [4, 0] {
        let mut fis = [0; 20];
        (fis[0], fis[15]) = (0x27, control);
        driver.prepare(0, &fis, &[], &[]);
        driver.write(PORT + 0x38, 1);
        assert_eq!(step(&driver.ahci, 1), 1);
    }
    assert_eq!(driver.get(RECEIVED + 0x40 + 5, 2), [0x14, 0xeb]);
    driver.write(4, 1);
    assert_eq!(driver.read(PORT), 0);
    assert_eq!(driver.read(PORT + 0x24), 0xeb14_0101);
}

#[test]
fn a_disc_is_changed_while_the_machine_runs() {
    let mut driver = Driver::new();
    driver.settle();
    driver.ahci.drives().change(0, Some(disc(3))).unwrap();
    assert_eq!(driver.packet(&[0], &[]), (0x51, 0x64));
    driver.restart();
    assert_eq!(driver.packet(&[0x25], &[(DATA, 8)]), (0x50, 0));
    assert_eq!(driver.get(DATA, 8), [0, 0, 0, 2, 0, 0, 8, 0]);
    driver.ahci.drives().change(0, None).unwrap();
    assert!(driver.ahci.drives().change(2, None).is_err());
}

#[test]
fn a_busy_drive_stops_at_once_and_discards_its_late_data() {
    let mut driver = Driver::new();
    let identify = [0x27, 0x80, 0xa1];
    driver.prepare(0, &identify, &[], &[(DATA, 512)]);
    driver.write(PORT + 0x38, 1);
    let job = driver.ahci.shared().hba().next_job().unwrap();
    driver.write(PORT + 0x18, 0);
    assert_eq!(driver.read(PORT + 0x18) & 1 << 15, 0);
    driver.put(DATA, &[7; 512]);
    driver.ahci.shared().execute(&job);
    assert_eq!(driver.get(DATA, 512), [7; 512]);
}
