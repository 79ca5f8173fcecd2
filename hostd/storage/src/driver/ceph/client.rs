//! A long-lived Python process that calls `librados`. It exits when its socket closes.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Precedes each script. A reply is a line with an errno and two lengths, the output and a message.
/// The first reply says that the client has started.
const PRELUDE: &str = "
import sys
sys.path.append(sys.prefix + '/lib/python3/dist-packages')
import rados
source, sink = sys.stdin.buffer, sys.stdout.buffer
def reply(status, output, message):
    message = message.encode()
    sink.write(b'%d %d %d\\n' % (abs(status), len(output), len(message)) + output + message)
    sink.flush()
reply(0, b'', '')
";
/// Longer than a command's timeout, and than the client's start on a slow host. It also ends a
/// login, which `librados` would try ten times.
const REPLY_LIMIT: Duration = Duration::from_secs(60);
const REPLY_LEN_MAX: u64 = 64 << 20;
/// Bounds a leak: with Ceph 16, the process grows by about 1.4 KiB for each login.
const REQUESTS_MAX: u64 = 10_000;

/// An errno, the output and a message.
type Reply = (i32, Vec<u8>, String);

/// After an I/O error it must be dropped, because a late reply would answer the next request.
#[derive(Debug)]
pub(crate) struct Client {
    process: Child,
    socket: BufReader<UnixStream>,
    requests: u64,
}

impl Client {
    pub(crate) fn spawn(mut python: Command, script: &str, arguments: &[&str]) -> io::Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(REPLY_LIMIT))?;
        ours.set_write_timeout(Some(REPLY_LIMIT))?;
        let process = python
            .args(["-I", "-S", "-c", &format!("{PRELUDE}{script}")])
            .args(arguments)
            .stdin(OwnedFd::from(theirs.try_clone()?))
            .stdout(OwnedFd::from(theirs))
            .stderr(Stdio::null())
            .spawn()?;
        let socket = BufReader::new(ours);
        Ok(Self {
            process,
            socket,
            requests: 0,
        })
    }

    pub(super) fn set_reply_limit(&self, limit: Duration) -> io::Result<()> {
        self.socket.get_ref().set_read_timeout(Some(limit))
    }

    pub(super) fn is_reusable(&mut self) -> bool {
        self.requests < REQUESTS_MAX && matches!(self.process.try_wait(), Ok(None))
    }

    pub(crate) fn request(&mut self, request: &[u8]) -> io::Result<Reply> {
        self.requests += 1;
        self.socket.get_mut().write_all(request)?;
        self.receive()
    }

    pub(crate) fn receive(&mut self) -> io::Result<Reply> {
        let mut header = String::new();
        (&mut self.socket).take(64).read_line(&mut header)?;
        let numbers = header.split_whitespace().map(str::parse::<u64>);
        let numbers: Vec<u64> = numbers.map_while(Result::ok).collect();
        let [status, output @ ..REPLY_LEN_MAX, message @ ..REPLY_LEN_MAX] = numbers[..] else {
            return Err(io::ErrorKind::UnexpectedEof.into());
        };
        let mut bytes = vec![0; (output + message) as usize];
        self.socket.read_exact(&mut bytes)?;
        let message = bytes.split_off(output as usize);
        let message = String::from_utf8_lossy(&message).trim().to_owned();
        Ok((status as i32, bytes, message))
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Explains why the client did not reply during `step`.
pub(crate) fn explain_loss(step: &str, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::WouldBlock => format!("the Ceph client timed out during {step}"),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe => {
            format!("the Ceph client exited during {step}")
        }
        _ => format!("the Ceph client failed during {step}: {error}"),
    }
}
