//! A multifd migration with TLS between two QEMU processes that have memory and nothing else.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

struct Qemu {
    child: Child,
    replies: BufReader<ChildStdout>,
}

impl Qemu {
    fn start(keys: &Path, endpoint: &str, backend: &str, mib: u64, channels: usize) -> Self {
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
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("QEMU is installed");
        let replies = BufReader::new(child.stdout.take().unwrap());
        let mut qemu = Self { child, replies };
        qemu.ask("qmp_capabilities", json!({}));
        let multifd = json!({"capabilities": [{"capability": "multifd", "state": true}]});
        qemu.ask("migrate-set-capabilities", multifd);
        let parameters =
            json!({"multifd-channels": channels, "tls-creds": "tls", "max-bandwidth": 1u64 << 40});
        qemu.ask("migrate-set-parameters", parameters);
        qemu
    }

    fn ask(&mut self, command: &str, arguments: Value) -> Value {
        let request = json!({"execute": command, "arguments": arguments});
        writeln!(self.child.stdin.as_ref().unwrap(), "{request}").unwrap();
        loop {
            let mut line = String::new();
            self.replies.read_line(&mut line).unwrap();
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
    for qemu in [&mut source, &mut destination] {
        loop {
            let status = qemu.ask("query-migrate", json!({}));
            assert_ne!(status["status"], "failed", "{status}");
            if status["status"] == "completed" {
                break;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }
    source.cpu_time() + destination.cpu_time() - before
}
