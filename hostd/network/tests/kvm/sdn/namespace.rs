//! Network namespaces, and probes that send packets from one to another.
#![allow(unsafe_code)] // UNSAFETY: rustix marks `unshare` as unsafe.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::process::{Command, Output};
use std::time::Duration;

use hostd_testing::wait_for;
use rustix::thread::{UnshareFlags, move_into_link_name_space, unshare_unsafe};

/// How long a probe waits for a packet.
const WAIT: Duration = Duration::from_millis(300);

pub struct Namespace(File);

impl Namespace {
    pub fn new() -> Self {
        let create = || {
            // SAFETY: only the network namespace is unshared, not the descriptor table.
            unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.unwrap();
            std::fs::write("/proc/sys/net/ipv6/conf/default/accept_dad", "0").unwrap();
            Self(File::open("/proc/thread-self/ns/net").unwrap())
        };
        std::thread::spawn(create).join().unwrap()
    }

    pub fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let inside = || {
            move_into_link_name_space(self.0.as_fd(), None).unwrap();
            work()
        };
        std::thread::scope(|scope| scope.spawn(inside).join().unwrap())
    }

    pub fn shell(&self, script: &str) -> Output {
        self.enter(|| {
            Command::new("sh")
                .args(["-ec", script])
                .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
                .output()
                .unwrap()
        })
    }

    #[track_caller]
    pub fn run(&self, script: &str) -> String {
        let output = self.shell(script);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs `ip` commands, separated by semicolons, in one process.
    #[track_caller]
    pub fn ip(&self, commands: &str) {
        self.run(&format!(
            "ip -batch - <<END\n{}\nEND",
            commands.replace(';', "\n")
        ));
    }

    pub fn ping(&self, arguments: &str) -> bool {
        self.shell(&format!("busybox ping -c1 -W1 {arguments}"))
            .status
            .success()
    }

    /// Opens a TCP connection to a listener in `server`.
    #[track_caller]
    pub fn connect(&self, server: &Self, address: &str) -> Option<Connection> {
        let address: SocketAddr = address.parse().unwrap();
        let listener = wait_for(|| server.enter(|| TcpListener::bind(("::", address.port())).ok()));
        let client = self
            .enter(|| TcpStream::connect_timeout(&address, WAIT))
            .ok()?;
        listener.set_nonblocking(true).unwrap();
        let (server, _) = wait_for(|| listener.accept().ok());
        Some(Connection { client, server })
    }

    #[track_caller]
    pub fn tcp(&self, server: &Self, address: &str) -> bool {
        self.connect(server, address).is_some()
    }

    /// Whether a datagram arrives. No reply is needed, so the source may be forged.
    pub fn udp(&self, source: &str, server: &Self, address: &str) -> bool {
        let address: SocketAddr = address.parse().unwrap();
        let receiver = wait_for(|| server.enter(|| UdpSocket::bind(("::", address.port())).ok()));
        receiver.set_read_timeout(Some(WAIT)).unwrap();
        let sender = wait_for(|| self.enter(|| UdpSocket::bind(source).ok()));
        sender.send_to(b"probe", address).unwrap();
        let expected = sender.local_addr().unwrap().port();
        std::iter::from_fn(|| receiver.recv_from(&mut [0; 8]).ok())
            .any(|(_, from)| from.port() == expected)
    }
}

pub struct Connection {
    pub client: TcpStream,
    pub server: TcpStream,
}

impl Connection {
    /// Sends data both ways. The server sends first, which is the harder case for a firewall.
    #[track_caller]
    pub fn check(&self) {
        let limit = Duration::from_secs(30);
        assert!(
            transfer(&self.server, &self.client, limit),
            "server to client"
        );
        assert!(
            transfer(&self.client, &self.server, limit),
            "client to server"
        );
    }

    pub fn is_blocked(&self) -> bool {
        !transfer(&self.client, &self.server, WAIT)
    }

    /// The client's address as the server sees it.
    pub fn source(&self) -> String {
        IpAddr::to_canonical(&self.server.peer_addr().unwrap().ip()).to_string()
    }
}

fn transfer(mut from: &TcpStream, mut to: &TcpStream, limit: Duration) -> bool {
    let mut data = [7; 4000];
    to.set_read_timeout(Some(limit)).unwrap();
    from.write_all(&data)
        .and_then(|()| to.read_exact(&mut data))
        .is_ok()
}

/// Retries a probe, because a busy machine may need longer than one probe waits.
#[track_caller]
pub fn passes(mut probe: impl FnMut() -> bool) {
    wait_for(|| probe().then_some(()));
}
