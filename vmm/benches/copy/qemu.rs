//! A multifd migration with TLS between two QEMU processes that have memory and nothing else.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

/// How long QEMU may take to answer a command.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// A migration that is slower than this has stalled.
const TIME_PER_MIB: Duration = Duration::from_millis(100);

struct Qemu {
    endpoint: &'static str,
    child: Child,
    monitor: BufReader<UnixStream>,
}

impl Qemu {
    fn start(
        keys: &Path,
        endpoint: &'static str,
        backend: &str,
        mib: u64,
        channels: usize,
    ) -> Self {
        let mut command = Command::new("qemu-system-x86_64");
        command.args(["-nodefaults", "-display", "none", "-qmp", "stdio"]);
        command.args(["-M", "none,memory-backend=ram", "-m", &format!("{mib}M")]);
        command.args(["-object", &format!("{backend},id=ram,size={mib}M,share=on")]);
        let keys = keys.display();
        // With a shared key, GnuTLS would choose its much slower ChaCha20, and has no AES-256.
        let cipher = "priority=NORMAL:-CIPHER-ALL:+AES-128-GCM";
        let credentials = format!("tls-creds-psk,id=tls,endpoint={endpoint},dir={keys},{cipher}");
        command.args(["-object", &credentials]);
        if endpoint == "server" {
            command.args(["-incoming", "defer"]);
        }
        let (monitor, far) = UnixStream::pair().unwrap();
        monitor.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
        let far = OwnedFd::from(far);
        command.stdin(far.try_clone().unwrap()).stdout(far);
        let mut qemu = Self {
            endpoint,
            child: command.spawn().expect("QEMU is installed"),
            monitor: BufReader::new(monitor),
        };
        // Closes the far end here, so that QEMU's exit ends the stream.
        drop(command);
        qemu.ask("qmp_capabilities", json!({}));
        // Without the return path, the source closes its channels while the destination reads them.
        let enabled = ["multifd", "return-path"].map(|it| json!({"capability": it, "state": true}));
        qemu.ask("migrate-set-capabilities", json!({"capabilities": enabled}));
        let parameters =
            json!({"multifd-channels": channels, "tls-creds": "tls", "max-bandwidth": 1u64 << 40});
        qemu.ask("migrate-set-parameters", parameters);
        qemu
    }

    fn ask(&mut self, command: &str, arguments: Value) -> Value {
        let request = json!({"execute": command, "arguments": arguments});
        let line = format!("{request}\n");
        self.monitor.get_mut().write_all(line.as_bytes()).unwrap();
        loop {
            let mut line = String::new();
            let (endpoint, read) = (self.endpoint, self.monitor.read_line(&mut line));
            assert!(
                matches!(read, Ok(1..)),
                "QEMU's {endpoint} did not answer {command}: {read:?}"
            );
            let reply: Value = serde_json::from_str(&line).unwrap();
            assert!(reply.get("error").is_none(), "{command}: {reply}");
            if let Some(result) = reply.get("return") {
                return result.clone();
            }
        }
    }

    /// User and system time, which `/proc` counts in hundredths of a second.
    fn cpu_time(&self) -> Duration {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.child.id())).unwrap();
        let fields = stat.rsplit_once(") ").unwrap().1.split(' ');
        let ticks = fields.skip(11).take(2).map(|it| it.parse::<u64>().unwrap());
        Duration::from_millis(ticks.sum::<u64>() * 10)
    }
}

impl Drop for Qemu {
    fn drop(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

/// The CPU time of both processes for a memory that is filled with a `block` of one MiB.
pub fn migrate(mib: u64, block: &[u8], channels: usize, is_allocated: bool) -> Duration {
    let keys = tempfile::tempdir().unwrap();
    let key = format!("qemu:{}\n", "5a".repeat(32));
    std::fs::write(keys.path().join("keys.psk"), key).unwrap();
    let mut ram = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
    (0..mib).for_each(|_| ram.write_all(block).unwrap());
    // Mapped beforehand, like the memory of a guest that has written to it.
    let path = ram.path().display();
    let filled = format!("memory-backend-file,mem-path={path},prealloc=on");
    let mut source = Qemu::start(keys.path(), "client", &filled, mib, channels);
    let empty = format!("memory-backend-memfd,prealloc={is_allocated}");
    let mut destination = Qemu::start(keys.path(), "server", &empty, mib, channels);
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr();
    let uri = json!({"uri": format!("tcp:{}", address.unwrap())});
    destination.ask("migrate-incoming", uri.clone());
    let before = source.cpu_time() + destination.cpu_time();
    source.ask("migrate", uri);
    let deadline = Instant::now() + REPLY_TIMEOUT + TIME_PER_MIB * mib as u32;
    for qemu in [&mut source, &mut destination] {
        loop {
            let status = qemu.ask("query-migrate", json!({}));
            assert_ne!(status["status"], "failed", "{status}");
            if status["status"] == "completed" {
                break;
            }
            let endpoint = qemu.endpoint;
            assert!(
                Instant::now() < deadline,
                "QEMU's {endpoint} stalled: {status}"
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    }
    source.cpu_time() + destination.cpu_time() - before
}
