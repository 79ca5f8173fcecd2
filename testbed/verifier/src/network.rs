//! One TCP server on a virtio network device (virtio 1.3 §5.1).

use core::net::Ipv4Addr;
use core::sync::atomic::{Ordering, fence};

use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet, SocketStorage};
use smoltcp::phy::{self, DeviceCapabilities};
use smoltcp::socket::tcp::{Socket, SocketBuffer};
use smoltcp::time::Instant;
use smoltcp::wire::{EthernetAddress, IpCidr};
use virtio_drivers::transport::Transport;
use virtio_drivers::transport::pci::PciTransport;
use virtio_drivers::transport::pci::bus::DeviceFunction;

use crate::machine::{self, Interrupt};
use crate::virtio::{self, QUEUE_SIZE, Queue};

const PORT: u16 = 7000;
const FEATURE_MAC: u64 = 1 << 5;
/// The length of `virtio_net_hdr`.
const HEADER: usize = 12;
const FRAME: usize = 1514;

type Buffers = [Option<&'static mut [u8]>; QUEUE_SIZE];

pub struct Network {
    nic: Nic,
    interface: Interface,
    sockets: SocketSet<'static>,
    socket: SocketHandle,
    announcement: [u8; 60],
    announced_ms: u64,
}

impl Network {
    pub fn start(
        function: DeviceFunction,
        address: Ipv4Addr,
        storage: &'static mut [SocketStorage<'static>],
    ) -> Self {
        let mut nic = Nic::start(function);
        let mac = core::array::from_fn(|at| {
            let byte = nic.sender.transport.read_config_space::<u8>(at);
            byte.expect("the configuration has a MAC address")
        });
        let mut config = Config::new(EthernetAddress(mac).into());
        config.random_seed = machine::boot_id();
        let mut interface = Interface::new(config, &mut nic, Instant::ZERO);
        interface.update_ip_addrs(|all| all.extend([IpCidr::new(address.into(), 24)]));
        let buffer = || SocketBuffer::new(machine::reserve(4096));
        let mut socket = Socket::new(buffer(), buffer());
        socket.set_nagle_enabled(false);
        socket.set_ack_delay(None);
        socket.listen(PORT).expect("the socket is closed");
        let mut sockets = SocketSet::new(storage);
        Self {
            socket: sockets.add(socket),
            nic,
            interface,
            sockets,
            announcement: announcement(mac, address),
            announced_ms: 0,
        }
    }

    /// The only connection. It is never reopened, so a reset fails the test.
    pub fn socket(&mut self) -> &mut Socket<'static> {
        self.sockets.get_mut(self.socket)
    }

    /// Exchanges frames. A broadcast at each tick shows the switch where the guest runs.
    pub fn poll(&mut self) {
        let now_ms = machine::now_ms();
        if now_ms != self.announced_ms {
            self.announced_ms = now_ms;
            let frame = &self.announcement;
            phy::TxToken::consume(&mut self.nic.sender, frame.len(), |it| {
                it.copy_from_slice(frame);
            });
        }
        self.nic.has_frames |= Interrupt::Network.take();
        let now = Instant::from_millis(now_ms as i64);
        self.interface.poll(now, &mut self.nic, &mut self.sockets);
    }
}

/// A gratuitous ARP request (RFC 5227 §2.3).
fn announcement(mac: [u8; 6], address: Ipv4Addr) -> [u8; 60] {
    let (arp, address) = ([8, 6, 0, 1, 8, 0, 6, 4, 0, 1], address.octets());
    let parts: [&[u8]; 7] = [&[0xff; 6], &mac, &arp, &mac, &address, &[0; 6], &address];
    let mut bytes = parts.into_iter().flatten();
    core::array::from_fn(|_| bytes.next().copied().unwrap_or(0))
}

struct Nic {
    sender: Sender,
    queue: Queue,
    /// The posted receive buffers, by their tokens.
    posted: Buffers,
    /// Whether an interrupt has arrived since the queue was last empty.
    has_frames: bool,
    frame: [u8; FRAME],
}

struct Sender {
    transport: PciTransport,
    queue: Queue,
    /// One buffer for each descriptor. They are used in turn, and complete in that order.
    buffers: &'static mut [[u8; HEADER + FRAME]],
    sent: usize,
    completed: usize,
}

impl Nic {
    fn start(function: DeviceFunction) -> Self {
        let (transport, [receive, send]) = virtio::start(function, FEATURE_MAC, Interrupt::Network);
        let buffers = machine::reserve(QUEUE_SIZE * (HEADER + FRAME));
        let mut nic = Self {
            sender: Sender {
                transport,
                queue: send,
                buffers: buffers.as_chunks_mut().0,
                sent: 0,
                completed: 0,
            },
            queue: receive,
            posted: [const { None }; QUEUE_SIZE],
            has_frames: false,
            frame: [0; FRAME],
        };
        (0..QUEUE_SIZE).for_each(|_| nic.post(machine::reserve(HEADER + FRAME)));
        nic
    }

    fn post(&mut self, buffer: &'static mut [u8]) {
        // SAFETY: the buffer stays in `posted` until it is popped.
        let token = unsafe { self.queue.add(&[], &mut [&mut *buffer]) };
        self.posted[usize::from(token.expect("a descriptor is free"))] = Some(buffer);
        // The device must see the new buffer and `used_event` before we look at its ring again.
        fence(Ordering::SeqCst);
        if self.queue.should_notify() {
            self.sender.transport.notify(0);
        }
    }
}

impl phy::Device for Nic {
    type RxToken<'a> = Frame<'a>;
    type TxToken<'a> = &'a mut Sender;

    fn receive(&mut self, _: Instant) -> Option<(Frame<'_>, &mut Sender)> {
        self.has_frames &= self.queue.can_pop();
        let token = self.queue.peek_used().filter(|_| self.has_frames)?;
        let buffer = self.posted[usize::from(token)].take();
        let buffer = buffer.expect("the device returns a posted buffer");
        // SAFETY: this is the buffer of `token`.
        let length = unsafe { self.queue.pop_used(token, &[], &mut [&mut *buffer]) };
        let frame = &buffer[HEADER..length.expect("the token is the next one") as usize];
        let length = frame.len();
        self.frame[..length].copy_from_slice(frame);
        self.post(buffer);
        Some((Frame(&self.frame[..length]), &mut self.sender))
    }

    fn transmit(&mut self, _: Instant) -> Option<&mut Sender> {
        Some(&mut self.sender)
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.max_transmission_unit = FRAME;
        capabilities
    }
}

struct Frame<'a>(&'a [u8]);

impl phy::RxToken for Frame<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, parse: F) -> R {
        parse(self.0)
    }
}

impl phy::TxToken for &mut Sender {
    /// Drops the frame if the queue is full.
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, produce: F) -> R {
        while let Some(token) = self.queue.peek_used() {
            let buffer = &self.buffers[self.completed % QUEUE_SIZE];
            // SAFETY: the device has only read this buffer, and `Identity` ignores its length.
            let popped = unsafe { self.queue.pop_used(token, &[buffer], &mut []) };
            popped.expect("the token is the next one");
            self.completed += 1;
        }
        if self.sent - self.completed == QUEUE_SIZE {
            return produce(&mut [0; FRAME][..length]);
        }
        let buffer = &mut self.buffers[self.sent % QUEUE_SIZE][..HEADER + length];
        let result = produce(&mut buffer[HEADER..]);
        // SAFETY: the buffer is not used again until it is popped above.
        unsafe { self.queue.add(&[buffer], &mut []) }.expect("a descriptor is free");
        self.sent += 1;
        self.transport.notify(1);
        result
    }
}
