//! A driver made by hand on one side, clients on the other.

use std::io::{ErrorKind, Read, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::stepping::Stepped;
use super::*;
use crate::devices::virtio::harness::{DriverRing, NEXT, WRITE, activation, counter, memory};
use crate::memory::GuestMemory;

const PORT: u32 = 1;

/// The driver's side of the queues of one port and of the messages about it.
struct Driver {
    mem: Arc<GuestMemory>,
    tell: DriverRing,
    hear: DriverRing,
    receive: DriverRing,
    transmit: DriverRing,
}

impl Driver {
    fn new() -> Self {
        let mem = memory();
        let ring = |number| DriverRing::numbered(mem.clone(), 16, number);
        Self {
            tell: ring(2),
            hear: ring(3),
            receive: ring(4),
            transmit: ring(5),
            mem: mem.clone(),
        }
    }

    fn queues(&self) -> Vec<ActiveQueue> {
        let rings = [&self.tell, &self.hear, &self.receive, &self.transmit];
        (2..)
            .zip(rings)
            .map(|(index, ring)| ring.active(index))
            .collect()
    }

    /// Says something of a port.
    fn say(&mut self, port: u32, event: u16, value: u16) {
        let message = u64::from(port) | u64::from(event) << 32 | u64::from(value) << 48;
        self.hear.write(0x4_0000, &message.to_le_bytes());
        self.hear.descriptor(0, 0x4_0000, 8, 0, 0);
        self.hear.offer(0);
    }

    /// Buffers for messages, `count` of them.
    fn listen(&mut self, count: u16) {
        for at in 0..count {
            let place = 0x5_0000 + 0x100 * u64::from(at);
            self.tell.descriptor(at, place, 0x100, WRITE, 0);
            self.tell.offer(at);
        }
    }

    /// What it was told: port, event, value, name.
    fn heard(&mut self) -> Vec<(u32, u16, u16, String)> {
        let used = self.tell.take_used();
        let message = |(head, length): (u32, u32)| {
            let bytes = self
                .tell
                .bytes(0x5_0000 + 0x100 * u64::from(head), length as usize);
            let header = u64::from_le_bytes(bytes[..8].try_into().unwrap());
            let name = String::from_utf8(bytes[8..].to_vec()).unwrap();
            let (event, value) = ((header >> 32) as u16, (header >> 48) as u16);
            (header as u32, event, value, name)
        };
        used.into_iter().map(message).collect()
    }

    /// A program writes to the port.
    fn write(&mut self, head: u16, bytes: &[u8]) {
        let place = 0x6_0000 + 0x1_0000 * u64::from(head);
        self.transmit.write(place, bytes);
        self.transmit
            .descriptor(head, place, bytes.len() as u32, 0, 0);
        self.transmit.offer(head);
    }

    /// A buffer to read into.
    fn offer(&mut self, head: u16, length: u32) {
        let place = 0x8_0000 + 0x1000 * u64::from(head);
        self.receive.descriptor(head, place, length, WRITE, 0);
        self.receive.offer(head);
    }

    /// What came.
    fn read(&mut self) -> Vec<u8> {
        let used = self.receive.take_used();
        let part = |(head, length): (u32, u32)| {
            self.receive
                .bytes(0x8_0000 + 0x1000 * u64::from(head), length as usize)
        };
        used.into_iter().flat_map(part).collect()
    }
}

fn opened() -> (Driver, Stepped) {
    let mut driver = Driver::new();
    let mut device = Stepped::new(driver.mem.clone(), driver.queues());
    driver.say(PORT, 6, 1);
    device.turn().unwrap();
    driver.hear.take_used();
    assert!(device.is_open());
    (driver, device)
}

fn read(client: &mut UnixStream) -> Vec<u8> {
    let mut bytes = vec![0; 1 << 16];
    match client.read(&mut bytes) {
        Ok(count) => bytes[..count].to_vec(),
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn a_driver_learns_the_ports_and_their_names_when_it_asks() {
    let mut driver = Driver::new();
    let mut device = Stepped::new(driver.mem.clone(), driver.queues());
    driver.say(0, 0, 1);
    device.turn().unwrap();
    assert!(driver.heard().is_empty(), "no buffer yet");
    driver.listen(8);
    device.turn().unwrap();
    assert_eq!(driver.heard(), [(PORT, 1, 0, String::new())]);
    // However often it asks before it listens.
    for _ in 0..5 {
        driver.say(PORT, 3, 1);
        driver.hear.take_used();
    }
    device.turn().unwrap();
    let expected = [
        (PORT, 7, 1, "agent".to_owned()),
        (PORT, 6, 1, String::new()),
    ];
    assert_eq!(driver.heard(), expected);
    assert_eq!(device.counter("ignored_messages_total"), 0);
}

#[test]
fn messages_that_make_no_sense_are_counted_and_ignored() {
    let mut driver = Driver::new();
    let mut device = Stepped::new(driver.mem.clone(), driver.queues());
    for (port, event, value) in [
        (2, 6, 1),
        (0, 6, 1),
        (u32::MAX, 3, 1),
        (PORT, 9, 1),
        (0, 0, 0),
    ] {
        driver.say(port, event, value);
        device.turn().unwrap();
    }
    driver.hear.descriptor(0, 0x4_0000, 7, 0, 0);
    driver.hear.offer(0);
    device.turn().unwrap();
    assert_eq!(device.counter("ignored_messages_total"), 6);
    assert!(!device.is_open());
    // A message that has no room is not told in part.
    driver.say(PORT, 3, 1);
    driver.tell.descriptor(0, 0x5_0000, 10, WRITE, 0);
    driver.tell.offer(0);
    device.turn().unwrap();
    assert_eq!(driver.tell.take_used(), [(0, 0)]);
    assert_eq!(device.counter("ignored_messages_total"), 7);
}

#[test]
fn bytes_go_both_ways_while_a_program_has_the_port_open() {
    let (mut driver, mut device) = opened();
    let mut client = device.connect().unwrap();
    client.write_all(b"to the guest").unwrap();
    device.turn().unwrap();
    assert!(driver.read().is_empty(), "no buffer yet");
    driver.offer(0, 7);
    driver.offer(1, 4096);
    device.turn().unwrap();
    assert_eq!(driver.read(), b"to the guest");
    driver.write(0, b"to the host, ");
    driver.write(1, b"in two parts");
    device.turn().unwrap();
    assert_eq!(driver.transmit.take_used(), [(0, 0), (1, 0)]);
    assert_eq!(read(&mut client), b"to the host, in two parts");
    assert_eq!(device.counter("to_guest_bytes_total"), 12);
    assert_eq!(device.counter("from_guest_bytes_total"), 25);
    // What it sent last arrives before it is gone.
    driver.write(0, b"bye");
    driver.say(PORT, 6, 0);
    device.turn().unwrap();
    assert_eq!(read(&mut client), b"bye");
    assert_eq!(client.read(&mut [0]).unwrap(), 0);
    assert!(device.connect().is_none());
    driver.write(1, b"to nobody");
    device.turn().unwrap();
    assert_eq!(device.counter("lost_bytes_total"), 9);
}

#[test]
fn a_client_that_does_not_read_holds_up_its_port_and_loses_nothing() {
    let (mut driver, mut device) = opened();
    let mut client = device.connect().unwrap();
    device.turn().unwrap();
    let mut sent = Vec::new();
    let mut heads = 0;
    for round in 0..200u32 {
        let bytes: Vec<u8> = (0..0x1_0000)
            .map(|at| (at as u32 / 7 + round) as u8)
            .collect();
        driver.write(0, &bytes);
        device.turn().unwrap();
        sent.extend(bytes);
        if driver.transmit.take_used().is_empty() {
            break;
        }
        heads += 1;
    }
    assert!((1..200).contains(&heads), "{heads}");
    let mut got = Vec::new();
    while got.len() < sent.len() {
        got.extend(read(&mut client));
        device.turn().unwrap();
    }
    assert!(got == sent);
    assert_eq!(driver.transmit.take_used(), [(0, 0)]);
}

#[test]
fn clients_take_turns_and_too_many_are_turned_away() {
    let (mut driver, mut device) = opened();
    let mut first = device.connect().unwrap();
    device.turn().unwrap();
    let mut waiting: Vec<_> = (0..WAITING_MAX)
        .map(|_| device.connect().unwrap())
        .collect();
    assert!(device.connect().is_none());
    first.write_all(b"1").unwrap();
    waiting[0].write_all(b"2").unwrap();
    driver.offer(0, 16);
    driver.offer(1, 16);
    device.turn().unwrap();
    assert_eq!(driver.read(), b"1");
    drop(first);
    // One turn sees it go, the next has the next one.
    device.turn().unwrap();
    device.turn().unwrap();
    assert_eq!(driver.read(), b"2");
    driver.write(0, b"for the second");
    device.turn().unwrap();
    assert_eq!(read(&mut waiting[0]), b"for the second");
    let silent = waiting[1].read(&mut [0]).unwrap_err();
    assert_eq!(silent.kind(), ErrorKind::WouldBlock);
    // Also one whose going nobody could read.
    waiting.remove(0);
    device.turn().unwrap();
    device.turn().unwrap();
    driver.write(1, b"for the third");
    device.turn().unwrap();
    assert_eq!(read(&mut waiting[0]), b"for the third");
}

#[test]
fn chains_that_make_no_sense_break_the_queue() {
    let (mut driver, mut device) = opened();
    driver.transmit.descriptor(0, 0xffff_0000, 64, 0, 0);
    driver.transmit.offer(0);
    assert!(device.turn().is_err());
    let (mut driver, mut device) = opened();
    driver.hear.descriptor(0, 0x4_0000, 8, NEXT, 0);
    driver.hear.offer(0);
    assert!(device.turn().is_err());
}

fn until(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !condition() {
        assert!(Instant::now() < deadline, "waited in vain");
        std::thread::yield_now();
    }
}

#[test]
fn the_thread_serves_clients_and_lets_them_go_with_the_driver() {
    let name = format!("lqx-port-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(name).unwrap();
    let listener = UnixListener::bind_addr(&address).unwrap();
    let (mut device, doors) = Console::new(vec![("agent".into(), listener.into())]).unwrap();
    let mut config = [0; 12];
    device.config_read(0, &mut config);
    assert_eq!(config, [0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(device.queue_sizes().len(), 6);

    // Nobody is there yet.
    let connect = || {
        let client = UnixStream::connect_addr(&address).unwrap();
        client
            .set_read_timeout(Some(Duration::from_secs(20)))
            .unwrap();
        doors[0].admit();
        client
    };
    assert_eq!(connect().read(&mut [0]).unwrap(), 0);
    assert_eq!(counter(&device, "turned_away_total"), 1);

    let mut driver = Driver::new();
    driver.say(PORT, 6, 1);
    driver.offer(0, 64);
    let queues = driver.queues();
    let kicks: Vec<_> = queues.iter().map(|active| active.kick.clone()).collect();
    let features = device.features();
    device
        .activate(activation(driver.mem.clone(), features, queues))
        .unwrap();
    until(|| !driver.hear.take_used().is_empty());
    until(|| doors[0].gate.lock().guest_has_it_open);
    let mut client = connect();
    client.write_all(b"ping").unwrap();
    let mut got = Vec::new();
    until(|| {
        got.extend(driver.read());
        got == b"ping"
    });
    driver.write(0, b"pong");
    kicks[3].write(1).unwrap();
    let mut answer = [0; 4];
    client.read_exact(&mut answer).unwrap();
    assert_eq!(&answer, b"pong");
    assert_eq!(counter(&device, "clients_total"), 1);
    assert_eq!(device.stop().len(), 4);
    assert_eq!(client.read(&mut [0]).unwrap(), 0);
    assert_eq!(connect().read(&mut [0]).unwrap(), 0);
}

/// vioserial sends one write as up to 128 direct descriptors.
#[test]
fn the_longest_write_of_vioserial_reaches_the_client() {
    let mut driver = Driver::new();
    driver.transmit = DriverRing::numbered(driver.mem.clone(), 128, 5);
    let mut device = Stepped::new(driver.mem.clone(), driver.queues());
    driver.say(PORT, 6, 1);
    device.turn().unwrap();
    let mut client = device.connect().unwrap();
    device.turn().unwrap();
    let sent: Vec<u8> = (0..128 * 4096).map(|at| (at % 251) as u8).collect();
    driver.transmit.write(0x10_0000, &sent);
    for page in 0..128 {
        let (address, flags) = (
            0x10_0000 + 4096 * u64::from(page),
            if page < 127 { NEXT } else { 0 },
        );
        driver
            .transmit
            .descriptor(page, address, 4096, flags, page + 1);
    }
    driver.transmit.offer(0);
    let mut received = Vec::new();
    while received.len() < sent.len() {
        device.turn().unwrap();
        received.extend(read(&mut client));
    }
    assert!(received == sent);
    assert_eq!(driver.transmit.take_used(), [(0, 0)]);
}

#[test]
fn the_queues_have_128_entries_from_the_fourth_machine_type_on() {
    for (machine, size) in [(MachineType::Q35Lqx3, 64), (MachineType::Q35Lqx4, 128)] {
        let (device, _) = crate::devices::virtio::console(Vec::new(), machine).unwrap();
        assert_eq!(device.queue_sizes(), [size; 4]);
    }
}
