//! A driver made by hand on one side, clients on the other.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use zerocopy::{FromBytes, IntoBytes};

use super::connection::ROOM;
use super::packet::{GUEST, HEADER_BYTES, HOST, Header, NO_RECEIVE, NO_SEND, STREAM, op};
use super::stepping::{Stepped, listener};
use super::*;
use crate::devices::virtio::harness::{DriverRing, NEXT, WRITE, activation, counter, memory};

const PORT: u32 = 22;

/// A guest with one program, at [`PORT`].
struct Driver {
    device: Stepped,
    to_guest: DriverRing,
    from_guest: DriverRing,
    events: DriverRing,
    room: u32,
    taken: u32,
}

impl Driver {
    fn new() -> Self {
        Self::going_on(false)
    }

    fn going_on(goes_on: bool) -> Self {
        let mem = memory();
        let ring = |number| DriverRing::numbered(mem.clone(), 16, number);
        let rings = [ring(0), ring(1), ring(2)];
        let queues = (0..).zip(&rings).map(|(index, ring)| ring.active(index));
        let device = Stepped::new(Arc::clone(&mem), queues.collect(), goes_on);
        let [to_guest, from_guest, events] = rings;
        let mut driver = Self {
            device,
            to_guest,
            from_guest,
            events,
            room: 1 << 20,
            taken: 0,
        };
        (0..16).for_each(|head| driver.offer(head));
        driver
    }

    /// A buffer for a packet.
    fn offer(&mut self, head: u16) {
        let place = 0x4_0000 + 0x1000 * u64::from(head);
        self.to_guest.descriptor(head, place, 0x1000, WRITE, 0);
        self.to_guest.offer(head);
    }

    fn header(&self, host_port: u32, op: u16) -> Header {
        Header {
            src_cid: GUEST.into(),
            dst_cid: HOST.into(),
            src_port: PORT.into(),
            dst_port: host_port.into(),
            kind: STREAM.into(),
            op: op.into(),
            buf_alloc: self.room.into(),
            fwd_cnt: self.taken.into(),
            ..Header::default()
        }
    }

    /// Sends any packet.
    fn put(&mut self, header: Header, bytes: &[u8]) {
        let (place, behind) = (0x8_0000, 0x9_0000);
        self.from_guest.write(place, header.as_bytes());
        self.from_guest.write(behind, bytes);
        self.from_guest
            .descriptor(0, place, HEADER_BYTES as u32, NEXT, 1);
        self.from_guest
            .descriptor(1, behind, bytes.len() as u32, 0, 0);
        self.from_guest.offer(0);
        self.device.turn().unwrap();
        assert_eq!(self.from_guest.take_used(), [(0, 0)]);
    }

    fn say(&mut self, host_port: u32, op: u16) {
        self.put(self.header(host_port, op), &[]);
    }

    fn end(&mut self, host_port: u32, flags: u32) {
        let header = self.header(host_port, op::SHUTDOWN);
        let flags = flags.into();
        self.put(Header { flags, ..header }, &[]);
    }

    fn send(&mut self, host_port: u32, bytes: &[u8]) {
        let header = self.header(host_port, op::RW);
        let len = (bytes.len() as u32).into();
        self.put(Header { len, ..header }, bytes);
    }

    /// The packets that came since the last call.
    fn heard(&mut self) -> Vec<(Header, Vec<u8>)> {
        self.device.turn().unwrap();
        let used = self.to_guest.take_used();
        let packets = used.into_iter().map(|(head, length)| {
            let place = 0x4_0000 + 0x1000 * u64::from(head);
            let bytes = self.to_guest.bytes(place, length as usize);
            self.offer(head as u16);
            let (header, bytes) = Header::read_from_prefix(&bytes).unwrap();
            assert_eq!((header.src_cid.get(), header.dst_cid.get()), (HOST, GUEST));
            assert_eq!(header.len.get() as usize, bytes.len());
            (header, bytes.to_vec())
        });
        packets.collect()
    }

    /// The one packet that came.
    fn one(&mut self, op: u16) -> (Header, Vec<u8>) {
        let mut heard = self.heard();
        assert_eq!(heard.len(), 1, "{heard:?}");
        let packet = heard.remove(0);
        assert_eq!(packet.0.op.get(), op, "{packet:?}");
        packet
    }

    /// A client that is connected to [`PORT`], and the host's port.
    fn connected(&mut self) -> (UnixStream, u32) {
        let mut client = self.device.connect();
        client.write_all(b"CONNECT 22\nearly").unwrap();
        let port = self.one(op::REQUEST).0.src_port.get();
        self.say(port, op::RESPONSE);
        assert_eq!(read(&mut client), format!("OK {port}\n").as_bytes());
        assert_eq!(self.one(op::RW).1, b"early");
        (client, port)
    }
}

/// What a client finds now; nothing if that is all there will be.
fn read(client: &mut UnixStream) -> Vec<u8> {
    let mut bytes = vec![0; 1 << 18];
    match client.read(&mut bytes) {
        Ok(count) => bytes[..count].to_vec(),
        // Not all that it said was heard.
        Err(error) if error.kind() == ErrorKind::ConnectionReset => vec![],
        Err(error) => panic!("{error}"),
    }
}

fn is_quiet(client: &mut UnixStream) -> bool {
    matches!(client.read(&mut [0]), Err(error) if error.kind() == ErrorKind::WouldBlock)
}

#[test]
fn a_client_reaches_a_port_and_each_side_ends_when_it_wants() {
    let mut driver = Driver::new();
    let (mut client, port) = driver.connected();
    driver.send(port, b"hello");
    assert_eq!(read(&mut client), b"hello");
    client.write_all(b"and good-bye").unwrap();
    client.shutdown(std::net::Shutdown::Write).unwrap();
    let heard = driver.heard();
    let ops: Vec<_> = heard.iter().map(|(header, _)| header.op.get()).collect();
    assert_eq!(ops, [op::RW, op::SHUTDOWN]);
    assert_eq!(heard[1].0.flags.get(), NO_SEND);
    // The other direction is still there.
    driver.send(port, b"bye");
    driver.end(port, NO_SEND | NO_RECEIVE);
    driver.one(op::RST);
    assert_eq!(read(&mut client), b"bye");
    assert_eq!(read(&mut client), b"");
    assert_eq!(driver.device.counter("guest_errors_total"), 0);
}

#[test]
fn a_guest_reaches_a_client_that_waits_for_it_and_nobody_else() {
    let mut driver = Driver::new();
    driver.say(514, op::REQUEST);
    driver.one(op::RST);
    let mut gone = driver.device.connect();
    gone.write_all(b"ACCEPT 514\n").unwrap();
    driver.device.turn().unwrap();
    drop(gone);
    let mut client = driver.device.connect();
    client.write_all(b"ACCEPT 514\n").unwrap();
    driver.device.turn().unwrap();
    assert!(is_quiet(&mut client));
    driver.say(514, op::REQUEST);
    driver.one(op::RESPONSE);
    assert_eq!(read(&mut client), b"OK 22\n");
    driver.send(514, b"log");
    assert_eq!(read(&mut client), b"log");
    // It is over when the client is.
    drop(client);
    let (header, _) = driver.one(op::SHUTDOWN);
    assert_eq!(header.flags.get(), NO_SEND | NO_RECEIVE);
    driver.send(514, b"too late");
    driver.one(op::RST);
    assert_eq!(driver.device.counter("refused_connections_total"), 1);
}

#[test]
fn clients_that_ask_for_nothing_we_have_or_are_refused_see_their_connection_end() {
    let mut driver = Driver::new();
    for line in [
        "CONNECT\n",
        "CONNECT -1\n",
        "GET / HTTP/1.1\n",
        "CONNECT 99999999999999999999999999999",
    ] {
        let mut client = driver.device.connect();
        client.write_all(line.as_bytes()).unwrap();
        assert_eq!(driver.heard(), []);
        assert_eq!(read(&mut client), b"", "{line}");
    }
    assert_eq!(driver.device.counter("turned_away_total"), 4);
    let mut client = driver.device.connect();
    client.write_all(b"CONN").unwrap();
    assert_eq!(driver.heard(), []);
    client.write_all(b"ECT 23\n").unwrap();
    let port = driver.one(op::REQUEST).0.src_port.get();
    // Our guest says it of the port that was asked for.
    let header = driver.header(port, op::RST);
    let src_port = 23.into();
    driver.put(Header { src_port, ..header }, &[]);
    assert_eq!(read(&mut client), b"");
    // One that leaves before the guest has answered.
    let mut client = driver.device.connect();
    client.write_all(b"CONNECT 22\n").unwrap();
    driver.one(op::REQUEST);
    drop(client);
    driver.one(op::RST);
    let crowd: Vec<_> = (0..70).map(|_| driver.device.connect()).collect();
    driver.device.turn().unwrap();
    assert_eq!(driver.device.counter("turned_away_total"), 10);
    drop(crowd);
}

#[test]
fn nobody_is_sent_more_than_it_has_room_for() {
    let mut driver = Driver::new();
    let (mut client, port) = driver.connected();
    // The guest has room for 5 more bytes than came already.
    driver.taken = 5;
    driver.room = 5;
    driver.say(port, op::CREDIT_UPDATE);
    client.write_all(b"twelve bytes").unwrap();
    for (taken, bytes) in [(5, b"twelv"), (10, b"e byt")] {
        driver.taken = taken;
        driver.say(port, op::CREDIT_UPDATE);
        let heard = driver.heard();
        let ops: Vec<_> = heard.iter().map(|(header, _)| header.op.get()).collect();
        assert_eq!(ops, [op::RW, op::CREDIT_REQUEST]);
        assert_eq!(heard[0].1, bytes);
        assert_eq!(driver.heard(), [], "it was asked once");
    }
    // What cannot be is no room at all.
    driver.taken = 1000;
    driver.say(port, op::CREDIT_UPDATE);
    driver.one(op::CREDIT_REQUEST);

    // A client that does not read: the guest's bytes are kept as far as it was told, and no further.
    let (mut slow, port) = driver.connected_again();
    let piece = vec![7; 0x8000];
    let mut sent = 0;
    let mut known = 0;
    loop {
        for (header, _) in driver.heard() {
            assert_eq!(header.buf_alloc.get(), ROOM);
            known = header.fwd_cnt.get();
        }
        if sent + piece.len() as u32 - known > ROOM {
            break;
        }
        driver.send(port, &piece);
        sent += piece.len() as u32;
    }
    let mut got = 0;
    while got < sent {
        let bytes = read(&mut slow);
        assert!(bytes.iter().all(|byte| *byte == 7));
        got += bytes.len() as u32;
        driver.device.turn().unwrap();
    }
    assert_eq!(got, sent);
    let heard = driver.heard();
    assert!(sent - heard.last().unwrap().0.fwd_cnt.get() < ROOM / 4);
    assert_eq!(driver.device.counter("guest_errors_total"), 0);
    // More than that ends the connection.
    for _ in 0..100 {
        driver.send(port, &piece);
        if driver.device.counter("guest_errors_total") > 0 {
            break;
        }
    }
    let heard = driver.heard();
    assert_eq!(heard.last().unwrap().0.op.get(), op::RST);
}

impl Driver {
    fn connected_again(&mut self) -> (UnixStream, u32) {
        (self.room, self.taken) = (1 << 20, 0);
        self.connected()
    }
}

#[test]
fn packets_that_make_no_sense_are_counted_and_harm_no_other_connection() {
    let mut driver = Driver::new();
    let (mut client, port) = driver.connected();
    let fine = driver.header(port, op::RW);
    let to_another = Header {
        dst_cid: 7.into(),
        ..fine
    };
    let from_another = Header {
        src_cid: 9.into(),
        ..fine
    };
    let datagram = Header {
        kind: 2.into(),
        src_port: 1.into(),
        ..fine
    };
    let longer = Header {
        len: 4000.into(),
        ..fine
    };
    for (bad, answer) in [
        (to_another, 0),
        (from_another, 0),
        (datagram, 1),
        (longer, 0),
    ] {
        driver.put(bad, b"x");
        assert_eq!(driver.heard().len(), answer, "{bad:?}");
    }
    driver.from_guest.descriptor(0, 0x8_0000, 43, 0, 0);
    driver.from_guest.offer(0);
    driver.device.turn().unwrap();
    assert_eq!(driver.from_guest.take_used(), [(0, 0)]);
    assert_eq!(driver.device.counter("guest_errors_total"), 5);
    driver.send(port, b"still here");
    assert_eq!(read(&mut client), b"still here");
    // What does not fit its own connection ends that.
    driver.say(port, op::RESPONSE);
    driver.one(op::RST);
    assert_eq!(read(&mut client), b"");
}

#[test]
fn a_driver_that_goes_on_is_told_to_forget_its_connections_once() {
    let mut driver = Driver::going_on(true);
    driver.device.turn().unwrap();
    driver.events.descriptor(0, 0xa_0000, 4, WRITE, 0);
    driver.events.offer(0);
    driver.events.write(0xa_0000, &[9; 4]);
    driver.device.turn().unwrap();
    assert_eq!(driver.events.take_used(), [(0, 4)]);
    assert_eq!(driver.events.bytes(0xa_0000, 4), [0; 4]);
    driver.events.offer(0);
    driver.device.turn().unwrap();
    assert_eq!(driver.events.take_used(), []);
}

#[test]
fn the_device_serves_on_its_own_thread_and_lets_go_of_clients_when_it_stops() {
    let mem = memory();
    let mut ring = DriverRing::numbered(mem.clone(), 16, 0);
    ring.descriptor(0, 0x4_0000, 0x1000, WRITE, 0);
    ring.offer(0);
    let (address, listener) = listener();
    let mut device = Vsock::new(listener.into()).unwrap();
    let mut cid = [0; 8];
    device.config_read(0, &mut cid);
    assert_eq!(u64::from_le_bytes(cid), GUEST);
    device
        .activate(activation(mem, feature::COMMON, vec![ring.active(0)]))
        .unwrap();
    let mut client = UnixStream::connect_addr(&address).unwrap();
    client.write_all(b"CONNECT 22\n").unwrap();
    while ring.take_used() != [(0, HEADER_BYTES as u32)] {
        std::thread::yield_now();
    }
    assert_eq!(device.stop().len(), 1);
    assert_eq!(client.read(&mut [0]).unwrap(), 0);
    assert_eq!(counter(&device, "connections_total"), 1);
}

#[test]
fn the_windows_drivers_eight_event_buffers_fit_from_q35_lqx_4_on() {
    let device = |machine| crate::devices::virtio::vsock(listener().1.into(), machine).unwrap();
    assert_eq!(device(MachineType::Q35Lqx3).queue_sizes(), [128, 128, 4]);
    let mut device = device(MachineType::Q35Lqx4);
    assert_eq!(device.queue_sizes(), [128, 128, 8]);

    let mem = memory();
    let mut events = DriverRing::numbered(mem.clone(), device.queue_sizes()[2], 2);
    for head in 0..8 {
        events.descriptor(head, 0x4_0000 + 4 * u64::from(head), 4, WRITE, 0);
        events.offer(head);
    }
    // A save makes the device send its only event.
    device.part().unwrap().save().unwrap();
    let queues = vec![events.active(2)];
    device.activate(activation(mem, 0, queues)).unwrap();
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(20);
    while events.take_used() != [(0, 4)] {
        assert!(std::time::Instant::now() < deadline, "timed out");
        std::thread::yield_now();
    }
}
