//! Sends commands to Ceph's monitors and manager, through one long-lived `librados` client.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::config::CONFIG;
use super::{CephEngine, EngineError};

/// A request is a line with the receiver and two lengths, the command and its input. A reply is a
/// line with an errno and two lengths, the output and a message. The first reply says that the
/// client has started, and the second is the login's.
const CLIENT: &str = "
import sys
sys.path.append(sys.prefix + '/lib/python3/dist-packages')
import rados
source, sink = sys.stdin.buffer, sys.stdout.buffer
def reply(status, output, message):
    message = message.encode()
    sink.write(b'%d %d %d\\n' % (abs(status), len(output), len(message)) + output + message)
    sink.flush()
reply(0, b'', '')
try:
    timeouts = {'client_mount_timeout': '15', 'rados_mon_op_timeout': '15'}
    cluster = rados.Rados(conffile=sys.argv[1], name=sys.argv[2], conf=timeouts)
    cluster.connect()
except rados.Error as error:
    reply(5, b'', str(error))
    sys.exit(1)
reply(0, b'', '')
while header := source.readline().split():
    command, data = source.read(int(header[1])).decode(), source.read(int(header[2]))
    send = cluster.mgr_command if header[0] == b'mgr' else cluster.mon_command
    reply(*send(command, data))
";
/// Longer than a command's timeout, and than the client's start on a slow host. It also ends a
/// login, which `librados` would try ten times.
const REPLY_LIMIT: Duration = Duration::from_secs(60);
const REPLY_LEN_MAX: u64 = 64 << 20;
const ETIMEDOUT: i32 = 110;

/// A connection to Ceph. After [`EngineError::Unreachable`] it must be dropped.
#[derive(Debug)]
pub(super) struct Session {
    client: Child,
    socket: BufReader<UnixStream>,
}

impl CephEngine {
    /// Connects as an entity of the run directory's keyring.
    pub(super) fn connect(&self, entity: &str) -> Result<Session, EngineError> {
        let started = Instant::now();
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(REPLY_LIMIT))?;
        ours.set_write_timeout(Some(REPLY_LIMIT))?;
        let client = (self.platform.command("python3")?)
            .args(["-I", "-S", "-c", CLIENT, &self.run_file(CONFIG), entity])
            .stdin(OwnedFd::from(theirs.try_clone()?))
            .stdout(OwnedFd::from(theirs))
            .stderr(Stdio::null())
            .spawn()?;
        let mut session = Session {
            client,
            socket: BufReader::new(ours),
        };
        session
            .receive()
            .map_err(|error| lost("its start", &error))?;
        let step = format!("the login (its start took {:.1?})", started.elapsed());
        match session.receive().map_err(|error| lost(&step, &error))? {
            (0, ..) => Ok(session),
            (_, _, message) => Err(EngineError::Unreachable(format!(
                "{step} failed: {message}"
            ))),
        }
    }

    /// Connects with all rights.
    pub(super) fn admin(&self) -> Result<Session, EngineError> {
        self.connect("client.admin")
    }
}

/// Explains why the client did not reply during `step`.
fn lost(step: &str, error: &io::Error) -> EngineError {
    EngineError::Unreachable(match error.kind() {
        io::ErrorKind::WouldBlock => {
            format!("the Ceph client did not finish {step} within {REPLY_LIMIT:?}")
        }
        io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe => {
            format!("the Ceph client exited during {step}")
        }
        _ => format!("the Ceph client failed during {step}: {error}"),
    })
}

impl Session {
    fn receive(&mut self) -> io::Result<(i32, Vec<u8>, String)> {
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

    fn send(&mut self, to: &str, mut command: Value, input: &[u8]) -> Result<Vec<u8>, EngineError> {
        command["format"] = json!("json");
        let text = command.to_string();
        let header = format!("{to} {} {}\n{text}", text.len(), input.len());
        let request = [header.as_bytes(), input].concat();
        let name = command["prefix"].as_str().unwrap_or_default();
        let failed = |error: io::Error| lost(&format!("`{name}`"), &error);
        self.socket.get_mut().write_all(&request).map_err(failed)?;
        match self.receive().map_err(failed)? {
            (0, output, _) => Ok(output),
            (ETIMEDOUT, ..) if to == "mon" => {
                Err(EngineError::Unreachable(format!("`{name}` timed out")))
            }
            (status, _, message) => Err(EngineError::Refused {
                command: name.to_owned(),
                status,
                // Ceph quotes input that it cannot parse, and input may hold keys.
                message: if input.is_empty() {
                    message
                } else {
                    String::new()
                },
            }),
        }
    }

    /// Sends a command to the monitors.
    pub(super) fn tell(&mut self, command: Value, input: &[u8]) -> Result<Vec<u8>, EngineError> {
        self.send("mon", command, input)
    }

    /// Reads a report from the monitors.
    pub(super) fn ask<T: DeserializeOwned>(&mut self, command: Value) -> Result<T, EngineError> {
        Ok(serde_json::from_slice(&self.tell(command, &[])?)?)
    }

    /// Reads a report from the manager.
    pub(super) fn ask_manager<T: DeserializeOwned>(
        &mut self,
        command: Value,
    ) -> Result<T, EngineError> {
        Ok(serde_json::from_slice(&self.send("mgr", command, &[])?)?)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.client.kill();
        let _ = self.client.wait();
    }
}
