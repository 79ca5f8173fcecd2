//! A NIC whose queues the host's kernel serves, driven by the registers: what Linux as a guest never does.
//!
//! Needs `/dev/vhost-net`, and makes a tap in a network namespace, which takes root.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use kvm_bindings::kvm_irq_routing_entry;
use vm_memory::{Bytes, GuestAddress};
use vmm::config::NicConfig;
use vmm::devices::virtio::{self, VirtioPci};
use vmm::interrupt::{EventLinks, Interrupts};
use vmm::machine::RamRange;
use vmm::memory::{self, GuestMemory};
use vmm::pci::PciFunction;
use vmm_sys_util::eventfd::EventFd;

use crate::guest::PATIENCE;
use crate::guest::tap::{tap, vhost};

/// Registers of the common configuration (virtio 1.3 §4.1.4.3), and the doorbells.
const FEATURE_SELECT: u64 = 8;
const FEATURE: u64 = 12;
const STATUS: u64 = 20;
const QUEUE_SELECT: u64 = 22;
const QUEUE_VECTOR: u64 = 26;
const QUEUE_ENABLE: u64 = 28;
const QUEUE_DESC: u64 = 32;
const DOORBELLS: u64 = 0x3000;
const NEEDS_RESET: u8 = 0x40;
/// The queue of what is sent, and where its rings are: descriptors, available, used.
const TX: u16 = 1;
const RINGS: [u64; 3] = [0x2_0000, 0x2_4000, 0x2_8800];
const WHOLE: RamRange = RamRange {
    start: 0,
    size: 4 << 20,
};
/// The first interrupt that is no pin's.
const FIRST_VECTOR: u32 = 24;

/// Every eventfd that ever was an interrupt's.
#[derive(Default)]
struct Links(Mutex<BTreeMap<u32, EventFd>>);

impl EventLinks for Links {
    fn set_routes(&self, _routes: &[kvm_irq_routing_entry]) -> io::Result<()> {
        Ok(())
    }

    fn link_irq(&self, fd: &EventFd, gsi: u32) -> io::Result<()> {
        self.0.lock().unwrap().insert(gsi, fd.try_clone()?);
        Ok(())
    }

    fn unlink_irq(&self, _fd: &EventFd, _gsi: u32) -> io::Result<()> {
        Ok(())
    }

    fn link_doorbell(&self, _fd: &EventFd, _address: u64) -> io::Result<()> {
        Ok(())
    }

    fn unlink_doorbell(&self, _fd: &EventFd, _address: u64) -> io::Result<()> {
        Ok(())
    }
}

struct Driver {
    nic: VirtioPci,
    memory: Arc<GuestMemory>,
    links: Arc<Links>,
    sent: u16,
}

fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !is_so() {
        assert!(Instant::now() < deadline, "{what}");
        thread::sleep(Duration::from_millis(5));
    }
}

impl Driver {
    fn put(&mut self, register: u64, value: &[u8]) {
        self.nic.bar_write(0, register, value);
    }

    /// The kernel has been left its queues so often.
    fn wait_for_kernel(&self, times: u64) {
        let counters = self.nic.counters();
        let counter = counters
            .iter()
            .find(|(name, _)| *name == "left_to_kernel_total");
        let counter = &counter.unwrap().1;
        until("the kernel serves its queues", || counter.get() == times);
    }

    /// Has a frame sent that is at this address.
    fn send(&mut self, address: u64) {
        let [descriptors, available, _] = RINGS;
        let slot = u64::from(self.sent);
        let at = GuestAddress;
        let descriptor = at(descriptors + 16 * slot);
        self.memory.write_obj(address, descriptor).unwrap();
        // Its length; no flags, and no next one.
        let length = at(descriptors + 16 * slot + 8);
        self.memory.write_obj([72_u32, 0], length).unwrap();
        let entry = at(available + 4 + 2 * slot);
        self.memory.write_obj(self.sent, entry).unwrap();
        self.sent += 1;
        self.memory.write_obj(self.sent, at(available + 2)).unwrap();
        self.put(DOORBELLS + 4 * u64::from(TX), &TX.to_le_bytes());
    }

    fn used(&self) -> u16 {
        let index = GuestAddress(RINGS[2] + 2);
        self.memory.read_obj(index).unwrap()
    }

    /// Whether this vector has interrupted since it was asked last.
    fn interrupted(&self, vector: u32) -> bool {
        let links = self.links.0.lock().unwrap();
        links[&(FIRST_VECTOR + vector)].read().is_ok()
    }
}

/// Of a NIC over these parts of memory, whose driver is ready.
fn driver(parts: &[RamRange]) -> Option<Driver> {
    let tap = tap("lqxv0", [10, 67, 0, 1])?;
    let vhost = vhost()?;
    let config = NicConfig {
        vhost_fds: vec![vhost],
        ..NicConfig::over("lan", vec![0], [2, 0, 0, 0, 0, 1])
    };
    let vhost = vmm::fds::take("vhost-net", vhost).unwrap();
    let taps = virtio::open_taps(&config, vec![tap, vhost]).unwrap();
    let (device, _) = virtio::net(&config, taps, Default::default()).unwrap();
    let memory = Arc::new(memory::create(parts).unwrap());
    let links = Arc::new(Links::default());
    let interrupts = Arc::new(Interrupts::new(links.clone()));
    let nic = VirtioPci::new(
        device,
        memory.clone(),
        links.clone(),
        interrupts,
        0xe000_0000,
    );
    let mut driver = Driver {
        nic: nic.unwrap(),
        memory,
        links,
        sent: 0,
    };
    // Acknowledged, driven; VERSION_1 and nothing else; agreed.
    driver.put(STATUS, &[3]);
    driver.put(FEATURE_SELECT, &1_u32.to_le_bytes());
    driver.put(FEATURE, &1_u32.to_le_bytes());
    driver.put(STATUS, &[11]);
    for (queue, rings) in [(0_u16, RINGS.map(|ring| ring + 0x1_0000)), (TX, RINGS)] {
        driver.put(QUEUE_SELECT, &queue.to_le_bytes());
        driver.put(QUEUE_VECTOR, &queue.to_le_bytes());
        for (register, ring) in (QUEUE_DESC..).step_by(8).zip(rings) {
            driver.put(register, &ring.to_le_bytes());
        }
        driver.put(QUEUE_ENABLE, &1_u16.to_le_bytes());
    }
    driver.put(STATUS, &[15]);
    Some(driver)
}

#[test]
fn the_kernel_interrupts_by_the_vector_that_a_queue_has_now() {
    let Some(mut driver) = driver(&[WHOLE]) else {
        return;
    };
    driver.wait_for_kernel(1);
    driver.send(0x10_0000);
    until("the first is sent", || driver.used() == 1);
    until("it interrupts", || driver.interrupted(1));
    driver.put(QUEUE_SELECT, &TX.to_le_bytes());
    driver.put(QUEUE_VECTOR, &2_u16.to_le_bytes());
    driver.wait_for_kernel(2);
    assert!(!driver.interrupted(2));
    driver.send(0x10_0000);
    until("the second is sent", || driver.used() == 2);
    until("it interrupts by the other", || driver.interrupted(2));
    assert!(!driver.interrupted(1));
}

#[test]
fn a_queue_that_the_kernel_can_make_no_sense_of_stops_its_device_until_that_is_reset() {
    let Some(mut driver) = driver(&[WHOLE]) else {
        return;
    };
    driver.wait_for_kernel(1);
    // Far outside of memory.
    driver.send(1 << 40);
    let mut status = [0];
    until("the driver is told", || {
        driver.nic.bar_read(0, STATUS, &mut status);
        status[0] & NEEDS_RESET != 0
    });
    driver.put(STATUS, &[0]);
    driver.nic.bar_read(0, STATUS, &mut status);
    assert_eq!(status, [0]);
}

#[test]
fn the_kernel_gets_no_ring_that_lies_in_two_parts_of_memory() {
    // Neighbours for the guest, and strangers in this process. The end of the used ring is in the second one.
    let first = RamRange {
        start: 0,
        size: 0x2_9000,
    };
    let second = RamRange {
        start: first.size,
        size: 4 << 20,
    };
    let Some(mut driver) = driver(&[first, second]) else {
        return;
    };
    driver.send(0x10_0000);
    until("it is sent", || driver.used() == 1);
    driver.wait_for_kernel(0);
}
