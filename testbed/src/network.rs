//! A network for several machines: each gets an address of its own by DHCP, they reach each other, and we reach them.
//!
//! ```text
//!   machine 0 ──┐
//!   machine 1 ──┤ a switch: threads of this program ── QEMU without a machine: DHCP, and our way in
//!   machine 2 ──┘
//! ```
//! It needs no root. A frame is a datagram between unix sockets, so that machines come and go as they like. QEMU's user network takes
//! every frame that it sees for its own, whoever it is for: that is why the switch is ours, and not a hub of QEMU's.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::net::{SendFlags, SocketAddrUnix};
use tempfile::TempDir;

use crate::machine::free_ports;
use crate::nfs;
use crate::process;
use crate::qemu;
use crate::san;

/// What QEMU's DHCP server gives to who asks first; the next one gets the next.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 15);
/// Port of the API.
const API: u16 = 443;
/// Where a web server of ours is found in a network.
pub const WEB: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 101);
/// An address for a cluster that no machine has by itself.
pub const SHARED: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 60);
/// An address for a VM on an uplink network, outside the DHCP range.
pub const GUEST: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 70);
/// The TCP port of [`GUEST`] that [`Network::guest`] forwards to.
pub const GUEST_PORT: u16 = 7000;
/// What machines that boot from a network are told to load from there.
pub const BOOT_SCRIPT: &str = "/start.ipxe";
/// A machine that takes no frame for so long loses it.
const SEND_WITHIN: Duration = Duration::from_millis(100);
/// Destination, source and type: no frame is shorter.
const FRAME_LEN_MIN: usize = 14;
/// More than any frame has, offloading included.
const FRAME_LEN_MAX: usize = 1 << 16;

type Mac = [u8; 6];

/// A network, up. Dropped, it is gone.
pub struct Network {
    switch: Arc<Switch>,
    cables: Vec<Cable>,
    san: Cable,
    /// By which port of ours [`SHARED`] is reached.
    shared: u16,
    /// The local port that is forwarded to [`GUEST`].
    guest: u16,
    outside: Child,
    _folder: TempDir,
}

/// A machine's place in a network. It is the same for each of its boots.
#[derive(Debug, Clone)]
pub struct Cable {
    /// The address that the machine's card is given by DHCP.
    pub address: Ipv4Addr,
    /// Ports of the machine, and by which ports of ours they are reached.
    pub forwards: Vec<(u16, u16)>,
    mac: Mac,
    socket: PathBuf,
    switch: PathBuf,
}

impl Cable {
    /// The hardware address that the machine's card has to have.
    pub fn mac(&self) -> String {
        self.mac.map(|byte| format!("{byte:02x}")).join(":")
    }

    /// For QEMU's `-netdev`.
    pub fn netdev(&self, id: &str) -> String {
        format!(
            "dgram,id={id},local.type=unix,local.path={},remote.type=unix,remote.path={}",
            self.socket.display(),
            self.switch.display()
        )
    }
}

impl Network {
    /// A network with a place for so many machines, and maybe for an NFS server and a web server that listen on ports of ours.
    pub fn start(machines: usize, nfs: Option<u16>, web: Option<u16>) -> Result<Self> {
        Self::start_with(machines, &nfs.map(nfs::forward).unwrap_or_default(), web)
    }

    /// Like [`Self::start`], with QEMU's `guestfwd` options for any storage servers.
    pub(crate) fn start_with(machines: usize, storage: &str, web: Option<u16>) -> Result<Self> {
        // Socket paths have a limit of 107 bytes, which a path below a repository may exceed.
        let folder = tempfile::Builder::new().prefix("lab-net-").tempdir()?;
        let mut forwards = free_ports(&vec![API; machines + 2], None)?;
        let (_, guest) = forwards.pop().context("no port")?;
        let (_, shared) = forwards.pop().context("no port")?;
        let cables = (0..).zip(forwards).map(|(number, forward)| {
            let [.., last] = FIRST_ADDRESS.octets();
            Cable {
                address: Ipv4Addr::new(10, 0, 2, last + number),
                forwards: vec![forward],
                mac: [0x52, 0x54, 0x00, 0x6c, 0x72, number],
                socket: folder.path().join(format!("machine-{number}")),
                switch: folder.path().join(format!("switch-{number}")),
            }
        });
        let cables: Vec<Cable> = cables.collect();
        let san = Cable {
            address: san::PORTALS[0],
            forwards: Vec::new(),
            mac: [0x52, 0x54, 0x00, 0x6c, 0x73, 0],
            socket: folder.path().join("san"),
            switch: folder.path().join("switch-san"),
        };
        // The last place is that of the way out, which looks like one more machine's.
        let outside = Cable {
            address: Ipv4Addr::UNSPECIFIED,
            forwards: Vec::new(),
            mac: Mac::default(),
            socket: folder.path().join("outside"),
            switch: folder.path().join("switch-outside"),
        };
        let (late, waiting) = mpsc::channel();
        let all = cables.iter().chain([&san, &outside]);
        let switch = Arc::new(Switch::new(all, machines, late)?);
        let its = Arc::downgrade(&switch);
        thread::spawn(move || carry_late(&its, &waiting));
        let mut child = start_outside(&outside, &cables, shared, guest, storage, web)?;
        if let Err(error) = reserve(&switch.ports[machines + 1], &mut child, &cables) {
            let _ = child.kill();
            let _ = child.wait();
            return Err(error.context("starting QEMU's user network"));
        }
        for port in 0..switch.ports.len() {
            let switch = switch.clone();
            thread::spawn(move || switch.carry(port));
        }
        Ok(Self {
            switch,
            cables,
            san,
            shared,
            guest,
            outside: child,
            _folder: folder,
        })
    }

    /// A place for each machine.
    pub fn cables(&self) -> &[Cable] {
        &self.cables
    }

    /// The SAN's place. Partitions and delays between the machines do not affect it.
    pub(crate) fn san_cable(&self) -> &Cable {
        &self.san
    }

    /// Where [`SHARED`]'s API is reached from here.
    pub fn shared(&self) -> String {
        format!("127.0.0.1:{}", self.shared)
    }

    /// The local address that is forwarded to [`GUEST`].
    pub fn guest(&self) -> String {
        format!("127.0.0.1:{}", self.guest)
    }

    /// How often a frame from `mac` has arrived on a different port than the previous one.
    pub fn port_changes(&self, mac: [u8; 6]) -> usize {
        lock(&self.switch.port_changes)
            .get(&mac)
            .copied()
            .unwrap_or(0)
    }

    /// Delays all frames between this machine and the others.
    pub fn delay_link(&self, machine: usize, delay: Duration) {
        *lock(&self.switch.slow_link) = Some((machine, delay));
    }

    /// From now on this machine and the others hear nothing of each other, and no card tells of it. We still reach all of them.
    pub fn cut_off(&self, machine: usize) {
        self.lose_what_comes_from(machine);
        self.lose_what_goes_to(machine);
    }

    /// Like [`Self::cut_off`], once this machine has sent so many more bytes to the others,
    /// which interrupts a transfer at any speed.
    pub fn cut_off_after(&self, machine: usize, bytes: usize) {
        lock(&self.switch.bytes_left).insert(machine, bytes);
    }

    /// Whether this machine's frames to the others are dropped.
    pub fn is_cut_off(&self, machine: usize) -> bool {
        lock(&self.switch.mute).contains(&machine)
    }

    /// The others do not hear this machine any more; it hears them.
    pub fn lose_what_comes_from(&self, machine: usize) {
        lock(&self.switch.mute).insert(machine);
    }

    /// This machine does not hear the others any more; they hear it.
    pub fn lose_what_goes_to(&self, machine: usize) {
        lock(&self.switch.deaf).insert(machine);
    }

    /// Drops this machine's frames to the NFS server and the SAN. It still reaches the others.
    pub fn cut_off_from_storage(&self, machine: usize) {
        lock(&self.switch.without_storage).insert(machine);
    }

    /// Drops all frames to one TCP port of the storage server, until [`Self::mend`].
    pub fn cut_storage_port(&self, port: u16) {
        lock(&self.switch.cut_ports).insert(port);
    }

    /// Drops all IPv4 and ARP frames from and to an address, until [`Self::restore_address`].
    pub fn cut_address(&self, address: Ipv4Addr) {
        lock(&self.switch.cut_addresses).insert(address);
    }

    /// Ends [`Self::cut_address`].
    pub fn restore_address(&self, address: Ipv4Addr) {
        lock(&self.switch.cut_addresses).remove(&address);
    }

    /// Drops a VLAN's packets that exceed `mtu`, like a misconfigured switch; 0 drops them all.
    pub fn limit_vlan(&self, vlan: u16, mtu: usize) {
        lock(&self.switch.vlan_mtus).insert(vlan, mtu);
    }

    /// Drops all DHCP requests from now on.
    pub fn stop_dhcp(&self) {
        *lock(&self.switch.without_dhcp) = true;
    }

    /// From now on machines hear each other so much later, and one of so many frames is lost on the way.
    pub fn slow_down(&self, delay: Duration, lost_of: u32) {
        *lock(&self.switch.trouble) = Some(Trouble {
            delay,
            lost_of,
            frames: 0,
        });
    }

    /// All machines hear each other again, at once, and reach the NFS server.
    pub fn mend(&self) {
        *lock(&self.switch.trouble) = None;
        *lock(&self.switch.slow_link) = None;
        lock(&self.switch.bytes_left).clear();
        lock(&self.switch.mute).clear();
        lock(&self.switch.deaf).clear();
        lock(&self.switch.without_storage).clear();
        lock(&self.switch.cut_ports).clear();
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let _ = self.outside.kill();
        let _ = self.outside.wait();
        for port in &self.switch.ports {
            // Its thread reads the end, and ends.
            let _ = port.socket.shutdown(std::net::Shutdown::Both);
        }
    }
}

/// QEMU with nothing in it but its user network and a wire from there to the switch.
fn start_outside(
    outside: &Cable,
    cables: &[Cable],
    shared: u16,
    guest: u16,
    storage: &str,
    web: Option<u16>,
) -> Result<Child> {
    let mut user =
        format!("user,id=user,restrict=on,hostfwd=tcp:127.0.0.1:{shared}-{SHARED}:{API}");
    user.push_str(&format!(
        ",hostfwd=tcp:127.0.0.1:{guest}-{GUEST}:{GUEST_PORT}"
    ));
    for cable in cables {
        for (theirs, ours) in &cable.forwards {
            let address = cable.address;
            user.push_str(&format!(",hostfwd=tcp:127.0.0.1:{ours}-{address}:{theirs}"));
        }
    }
    user.push_str(storage);
    if let Some(port) = web {
        user.push_str(&format!(",bootfile=http://{WEB}{BOOT_SCRIPT}"));
        user.push_str(&crate::relay::to_loopback(WEB, 80, port));
    }
    let mut command = process::mortal(qemu::program());
    command.args(["-nodefaults", "-no-user-config", "-display", "none"]);
    command.args(["-M", "none", "-netdev", &user]);
    command.args(["-netdev", &outside.netdev("wire")]);
    for end in ["user", "wire"] {
        command.args([
            "-netdev",
            &format!("hubport,id={end}-end,hubid=0,netdev={end}"),
        ]);
    }
    // It would warn that there is no card.
    command.stdin(Stdio::null()).stdout(Stdio::null());
    command.stderr(Stdio::null());
    process::spawn(command)
}

/// Asks for an address for each machine, in order, before any of them does: the server remembers who asked, so that the ports let in
/// lead where they should.
fn reserve(port: &Port, outside: &mut Child, cables: &[Cable]) -> Result<()> {
    let until = Instant::now() + Duration::from_secs(60);
    port.socket
        .set_read_timeout(Some(Duration::from_secs(10)))?;
    for cable in cables {
        let question = discover(cable.mac);
        while port.socket.send_to(&question, &port.end).is_err() {
            if let Some(status) = outside.try_wait()? {
                bail!("QEMU ended before it was up: {status}");
            }
            ensure!(Instant::now() < until, "QEMU did not open its socket");
            thread::sleep(Duration::from_millis(5));
        }
        let mut answer = vec![0; FRAME_LEN_MAX];
        let length = port.socket.recv(&mut answer).context("waiting for DHCP")?;
        let given = offered(&answer[..length]).context("no DHCP answer")?;
        ensure!(
            given == cable.address,
            "{given} instead of {}",
            cable.address
        );
    }
    port.socket.set_read_timeout(None)?;
    Ok(())
}

/// A DHCPDISCOVER of this card (RFC 2131 §2) in an Ethernet frame.
fn discover(mac: Mac) -> Vec<u8> {
    let mut frame = vec![0xff; 6];
    frame.extend(mac);
    // IPv4 without options, 272 bytes, UDP, from nobody to everybody; its checksum is always the same.
    frame.extend([0x08, 0x00, 0x45, 0, 1, 16, 0, 0, 0, 0, 64, 17, 0x79, 0xde]);
    frame.extend([0, 0, 0, 0, 255, 255, 255, 255]);
    // From port 68 to 67, 252 bytes, no checksum.
    frame.extend([0, 68, 0, 67, 0, 252, 0, 0]);
    // BOOTREQUEST, Ethernet, six bytes of address, and a number of ours.
    frame.extend([1, 1, 6, 0]);
    frame.extend(b"LQX1");
    frame.extend([0; 20]);
    frame.extend(mac);
    frame.extend([0; 10 + 64 + 128]);
    // The cookie, the option that says what this is, and the end.
    frame.extend([99, 130, 83, 99, 53, 1, 1, 255]);
    frame
}

/// The address that a DHCP answer in a frame offers: `yiaddr`, after the headers of Ethernet, IPv4 and UDP.
fn offered(frame: &[u8]) -> Option<Ipv4Addr> {
    let address: [u8; 4] = frame.get(58..62)?.try_into().ok()?;
    Some(address.into())
}

/// IPv4, and to the NFS server or the SAN.
fn is_for_storage(frame: &[u8]) -> bool {
    let to: Option<[u8; 4]> = frame.get(30..34).and_then(|to| to.try_into().ok());
    let to = to.map(Ipv4Addr::from);
    let is_for_san = to.is_some_and(|to| san::PORTALS.contains(&to));
    frame.get(12..14) == Some(&[8, 0]) && (is_for_san || to == nfs::ADDRESS.parse().ok())
}

/// Whether an IPv4 or ARP frame has this address as its source or destination.
fn has_address(frame: &[u8], address: Ipv4Addr) -> bool {
    let offsets = match frame.get(12..14) {
        Some([8, 0]) => [26, 30],
        Some([8, 6]) => [28, 38],
        _ => return false,
    };
    let is_at = |at: usize| frame.get(at..at + 4) == Some(&address.octets()[..]);
    offsets.into_iter().any(is_at)
}

/// The destination port of a frame that holds IPv4 without options, and TCP.
fn tcp_port(frame: &[u8]) -> Option<u16> {
    let port = u16::from_be_bytes(frame.get(36..38)?.try_into().ok()?);
    (frame.get(12..15) == Some(&[8, 0, 0x45]) && frame.get(23) == Some(&6)).then_some(port)
}

/// Whether a frame holds IPv4 without options, and UDP to port 67.
fn is_dhcp_request(frame: &[u8]) -> bool {
    frame.get(12..15) == Some(&[8, 0, 0x45])
        && frame.get(23) == Some(&17)
        && frame.get(36..38) == Some(&[0, 67])
}

/// Passes on frames between ports, as one buys it.
struct Switch {
    ports: Vec<Port>,
    /// The number of ports with a machine. The SAN and the way out follow them.
    machines: usize,
    /// Which card was heard at which port.
    known: Mutex<BTreeMap<Mac, usize>>,
    /// How often each MAC address has moved to another port.
    port_changes: Mutex<BTreeMap<Mac, usize>>,
    /// A machine, and the latency between it and the others.
    slow_link: Mutex<Option<(usize, Duration)>>,
    /// What each machine may send to the others before it is cut off.
    bytes_left: Mutex<BTreeMap<usize, usize>>,
    /// Machines that the others do not hear.
    mute: Mutex<BTreeSet<usize>>,
    /// Machines that do not hear the others.
    deaf: Mutex<BTreeSet<usize>>,
    /// Machines that do not reach the NFS server or the SAN.
    without_storage: Mutex<BTreeSet<usize>>,
    /// The TCP ports of the storage server that no machine reaches.
    cut_ports: Mutex<BTreeSet<u16>>,
    /// The addresses whose frames are dropped.
    cut_addresses: Mutex<BTreeSet<Ipv4Addr>>,
    /// The MTUs of the VLANs that have one.
    vlan_mtus: Mutex<BTreeMap<u16, usize>>,
    /// Whether DHCP requests are dropped.
    without_dhcp: Mutex<bool>,
    /// How the way between machines is.
    trouble: Mutex<Option<Trouble>>,
    late: Sender<Late>,
}

struct Trouble {
    delay: Duration,
    lost_of: u32,
    frames: u32,
}

/// A frame that is on its way to a port.
struct Late {
    at: Instant,
    to: usize,
    frame: Vec<u8>,
}

/// Carries frames that take their time, until the switch is gone. All take about as long, so they come in order.
fn carry_late(switch: &Weak<Switch>, waiting: &Receiver<Late>) {
    while let Ok(Late { at, to, frame }) = waiting.recv() {
        thread::sleep(at.saturating_duration_since(Instant::now()));
        if let Some(switch) = switch.upgrade() {
            switch.deliver(to, &frame);
        }
    }
}

struct Port {
    socket: UnixDatagram,
    /// Where the other end of the cable listens, when it is plugged in.
    end: PathBuf,
    /// Whether the last frame was dropped.
    is_stalled: AtomicBool,
}

impl Switch {
    fn new<'a>(
        cables: impl Iterator<Item = &'a Cable>,
        machines: usize,
        late: Sender<Late>,
    ) -> Result<Self> {
        let ports = cables.map(|cable| Port::open(&cable.switch, &cable.socket));
        Ok(Self {
            ports: ports.collect::<Result<_>>()?,
            machines,
            vlan_mtus: Mutex::default(),
            cut_addresses: Mutex::default(),
            known: Mutex::default(),
            port_changes: Mutex::default(),
            slow_link: Mutex::default(),
            bytes_left: Mutex::default(),
            mute: Mutex::default(),
            deaf: Mutex::default(),
            without_storage: Mutex::default(),
            cut_ports: Mutex::default(),
            without_dhcp: Mutex::default(),
            trouble: Mutex::default(),
            late,
        })
    }

    /// Carries what comes in at a port, until that is shut down.
    fn carry(&self, from: usize) {
        let mut frame = vec![0; FRAME_LEN_MAX];
        while let Ok(length @ 1..) = self.ports[from].socket.recv(&mut frame) {
            let frame = &frame[..length];
            if length < FRAME_LEN_MIN || (*lock(&self.without_dhcp) && is_dhcp_request(frame)) {
                continue;
            }
            for to in self.ways(from, frame) {
                match self.delay(from, to) {
                    None => self.deliver(to, frame),
                    Some(None) => {}
                    Some(Some(delay)) => {
                        let (at, frame) = (Instant::now() + delay, frame.to_vec());
                        // It fails only when the network is gone.
                        let _ = self.late.send(Late { at, to, frame });
                    }
                }
            }
        }
    }

    fn deliver(&self, to: usize, frame: &[u8]) {
        self.ports[to].send(frame);
    }

    /// If there is trouble between these two: how late the next frame comes, or that it does not.
    fn delay(&self, from: usize, to: usize) -> Option<Option<Duration>> {
        let between = from < self.machines && to < self.machines;
        if let Some((machine, delay)) = *lock(&self.slow_link)
            && [from, to].contains(&machine)
            && between
        {
            return Some(Some(delay));
        }
        let mut trouble = lock(&self.trouble);
        let trouble = trouble.as_mut().filter(|_| between)?;
        trouble.frames += 1;
        let arrives = !trouble.frames.is_multiple_of(trouble.lost_of);
        Some(arrives.then_some(trouble.delay))
    }

    /// The ports that a frame goes to.
    fn ways(&self, from: usize, frame: &[u8]) -> Vec<usize> {
        let card = |at: usize| -> Mac { std::array::from_fn(|byte| frame[at + byte]) };
        let (to, sender) = (card(0), card(6));
        let to_one = {
            let mut known = lock(&self.known);
            if known.insert(sender, from).is_some_and(|port| port != from) {
                *lock(&self.port_changes).entry(sender).or_default() += 1;
            }
            known.get(&to).copied()
        };
        if let Some([0x81, 0, high, low, _, _, packet @ ..]) = frame.get(12..) {
            let vlan = u16::from_be_bytes([*high, *low]) & 0xfff;
            let mtu = lock(&self.vlan_mtus).get(&vlan).copied();
            if mtu.is_some_and(|mtu| packet.len() > mtu) {
                return Vec::new();
            }
        }
        if to_one.is_some_and(|to| to < self.machines)
            && let Some(left) = lock(&self.bytes_left).get_mut(&from)
        {
            *left = left.saturating_sub(frame.len());
            if *left == 0 {
                lock(&self.mute).insert(from);
                lock(&self.deaf).insert(from);
            }
        }
        let cut = lock(&self.cut_addresses);
        if cut.iter().any(|address| has_address(frame, *address)) {
            return Vec::new();
        }
        let (mute, deaf) = (lock(&self.mute), lock(&self.deaf));
        let is_cut = tcp_port(frame).is_some_and(|port| lock(&self.cut_ports).contains(&port));
        let strays =
            (is_cut || lock(&self.without_storage).contains(&from)) && is_for_storage(frame);
        let lost = |to: usize| {
            let between = from < self.machines && to < self.machines;
            strays || between && (mute.contains(&from) || deaf.contains(&to))
        };
        let all = 0..self.ports.len();
        all.filter(|to| *to != from && to_one.is_none_or(|one| one == *to) && !lost(*to))
            .collect()
    }
}

impl Port {
    fn open(ours: &Path, theirs: &Path) -> Result<Self> {
        let socket = UnixDatagram::bind(ours).context("opening a port of the switch")?;
        socket.set_write_timeout(Some(SEND_WITHIN))?;
        Ok(Self {
            socket,
            end: theirs.to_owned(),
            is_stalled: AtomicBool::new(false),
        })
    }

    /// Drops the frame if the machine is off or does not read. A booting machine reads nothing for
    /// a long time, and waiting for it again would hold up all other traffic of the sender.
    fn send(&self, frame: &[u8]) {
        let mut flags = SendFlags::empty();
        flags.set(SendFlags::DONTWAIT, self.is_stalled.load(Relaxed));
        let sent = SocketAddrUnix::new(&self.end)
            .and_then(|end| rustix::net::sendto(&self.socket, frame, flags, &end));
        self.is_stalled.store(sent.is_err(), Relaxed);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_reads_nothing_delays_the_sender_only_once() {
        let folder = tempfile::tempdir().unwrap();
        let end = folder.path().join("theirs");
        let machine = UnixDatagram::bind(&end).unwrap();
        machine.set_nonblocking(true).unwrap();
        let port = Port::open(&folder.path().join("ours"), &end).unwrap();
        let began = Instant::now();
        for _ in 0..1000 {
            port.send(b"old");
            assert!(began.elapsed() < 100 * SEND_WITHIN);
        }
        let mut frame = [0; 3];
        while machine.recv(&mut frame).is_ok() {}
        port.send(b"new");
        machine.recv(&mut frame).unwrap();
        assert!(frame == *b"new" && !port.is_stalled.load(Relaxed));
    }

    #[test]
    fn a_frame_goes_to_its_card_once_that_was_heard_and_never_to_who_is_cut_off() {
        let folder = tempfile::tempdir().unwrap();
        let port = |number: usize| {
            let path = |kind: &str| folder.path().join(format!("{kind}-{number}"));
            Port::open(&path("ours"), &path("theirs")).unwrap()
        };
        let switch = Switch {
            ports: (0..4).map(port).collect(),
            machines: 3,
            vlan_mtus: Mutex::default(),
            cut_addresses: Mutex::default(),
            known: Mutex::default(),
            port_changes: Mutex::default(),
            slow_link: Mutex::default(),
            bytes_left: Mutex::default(),
            mute: Mutex::default(),
            deaf: Mutex::default(),
            without_storage: Mutex::default(),
            cut_ports: Mutex::default(),
            without_dhcp: Mutex::default(),
            trouble: Mutex::default(),
            late: mpsc::channel().0,
        };
        let frame = |to: u8, from: u8| [[to; 6], [from; 6]].concat();
        assert_eq!(switch.ways(0, &frame(0xff, 10)), [1, 2, 3]);
        assert_eq!(switch.ways(1, &frame(10, 11)), [0]);
        assert_eq!(switch.ways(0, &frame(11, 10)), [1]);
        assert_eq!(switch.ways(0, &frame(99, 10)), [1, 2, 3]);

        lock(&switch.mute).insert(1);
        assert_eq!(switch.ways(1, &frame(0xff, 11)), [3]);
        assert_eq!(switch.ways(0, &frame(11, 10)), [1]);
        lock(&switch.deaf).insert(1);
        assert_eq!(switch.ways(0, &frame(11, 10)), [0; 0]);
        assert_eq!(switch.ways(1, &frame(0xff, 11)), [3]);
        assert_eq!(switch.ways(3, &frame(0xff, 13)), [0, 1, 2]);

        lock(&switch.without_storage).insert(0);
        let ip = |from: u8, to: [u8; 4]| {
            let header = [&[8, 0][..], &[0; 16], &to].concat();
            [frame(13, from), header].concat()
        };
        assert_eq!(switch.ways(0, &ip(10, [10, 0, 2, 100])), [0; 0]);
        assert_eq!(switch.ways(0, &ip(10, [10, 0, 2, 2])), [3]);
        assert_eq!(switch.ways(2, &ip(12, [10, 0, 2, 100])), [3]);

        lock(&switch.cut_addresses).insert(san::PORTALS[0]);
        assert_eq!(switch.ways(2, &ip(12, san::PORTALS[0].octets())), [0; 0]);
        assert_eq!(switch.ways(2, &ip(12, san::PORTALS[1].octets())), [3]);

        lock(&switch.bytes_left).insert(2, 20);
        assert_eq!(switch.ways(2, &frame(13, 12)), [3]);
        assert_eq!(switch.ways(2, &frame(10, 12)), [0]);
        assert_eq!(switch.ways(2, &frame(10, 12)), [0; 0]);

        assert_eq!(switch.delay(0, 1), None);
        let delay = Duration::from_millis(50);
        *lock(&switch.trouble) = Some(Trouble {
            delay,
            lost_of: 3,
            frames: 0,
        });
        let delays = [(); 3].map(|()| switch.delay(0, 1));
        assert_eq!(delays, [Some(Some(delay)), Some(Some(delay)), Some(None)]);
        assert_eq!(switch.delay(0, 3), None, "we reach all of them as before");
    }
}
