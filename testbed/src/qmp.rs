//! QEMU's machine protocol, as far as we need it: one command, one answer, events ignored.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use crate::process;

/// A connection to one QEMU.
#[derive(Debug)]
pub struct Qmp {
    lines: BufReader<UnixStream>,
}

impl Qmp {
    /// Starts a QEMU that connects to all `listeners`, the first of which is for QMP, and returns
    /// the other connections. QEMU's messages go to the file `log`, and into the error if it exits.
    pub(crate) fn launch(
        mut command: Command,
        listeners: &[UnixListener],
        log: &Path,
    ) -> Result<(Child, Self, Vec<UnixStream>)> {
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command.stderr(File::create(log)?);
        let mut child = process::spawn(command)?;
        let streams = listeners.iter().map(|it| process::accept(it, &mut child));
        // QEMU connects before it checks most of its arguments.
        let connected = (streams.collect::<Result<Vec<_>>>())
            .and_then(|mut streams| Ok((Self::new(streams.remove(0))?, streams)));
        let error = match connected {
            Ok((qmp, streams)) => return Ok((child, qmp, streams)),
            Err(error) => error,
        };
        let status = process::wait_or_kill(&mut child, Duration::from_secs(10))?;
        let cause = status.map_or_else(|| format!("{error:#}"), |status| status.to_string());
        let message = fs::read_to_string(log)?;
        bail!("QEMU did not start ({cause}): {}", message.trim())
    }

    /// Takes over a connected socket: reads the greeting and leaves negotiation mode.
    pub fn new(stream: UnixStream) -> Result<Self> {
        stream.set_read_timeout(Some(Duration::from_secs(120)))?;
        let mut qmp = Self {
            lines: BufReader::new(stream),
        };
        let mut greeting = String::new();
        qmp.lines
            .read_line(&mut greeting)
            .context("reading QEMU's greeting")?;
        qmp.call("qmp_capabilities", json!({}))?;
        Ok(qmp)
    }

    /// One command.
    pub fn call(&mut self, command: &str, arguments: Value) -> Result<Value> {
        let request = json!({ "execute": command, "arguments": arguments });
        writeln!(self.lines.get_mut(), "{request}").with_context(|| format!("QMP {command}"))?;
        loop {
            let mut line = String::new();
            if self
                .lines
                .read_line(&mut line)
                .with_context(|| format!("QMP {command}"))?
                == 0
            {
                bail!("QMP {command}: QEMU ended");
            }
            let mut answer: Value =
                serde_json::from_str(&line).with_context(|| format!("QMP {command}"))?;
            if let Some(value) = answer.get_mut("return") {
                return Ok(value.take());
            }
            if let Some(error) = answer.get("error") {
                bail!("QMP {command}: {error}");
            }
        }
    }

    /// Saves the devices' state of the stopped machine to `file`. RAM is a shared file already and is left where it is.
    pub fn save_devices(&mut self, file: &str) -> Result<()> {
        self.ignore_shared_memory()?;
        self.call("migrate", json!({ "uri": format!("exec:cat > {file}") }))?;
        self.migration_done()
    }

    /// Loads what [`Self::save_devices`] saved into a machine started with `-incoming defer`, and lets it run.
    pub fn load_devices(&mut self, file: &str) -> Result<()> {
        self.ignore_shared_memory()?;
        self.call(
            "migrate-incoming",
            json!({ "uri": format!("exec:cat {file}") }),
        )?;
        self.migration_done()?;
        self.call("cont", json!({}))?;
        Ok(())
    }

    fn ignore_shared_memory(&mut self) -> Result<()> {
        let wanted =
            json!({ "capabilities": [{ "capability": "x-ignore-shared", "state": true }] });
        self.call("migrate-set-capabilities", wanted)?;
        Ok(())
    }

    fn migration_done(&mut self) -> Result<()> {
        let until = Instant::now() + Duration::from_secs(120);
        loop {
            let answer = self.call("query-migrate", json!({}))?;
            match answer.get("status").and_then(Value::as_str) {
                Some("completed") => return Ok(()),
                Some("failed" | "cancelled") => {
                    bail!("QEMU could not save or load the machine: {answer}")
                }
                _ if Instant::now() > until => {
                    bail!("QEMU did not save or load the machine in time: {answer}")
                }
                // QEMU has no event we could wait for without one more capability; this is 100 rounds at most.
                _ => std::thread::sleep(Duration::from_millis(10)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_qemu_that_exits_at_start_shows_its_message() {
        for has_connected in [false, true] {
            let folder = tempfile::tempdir().unwrap();
            let socket = folder.path().join("qmp");
            let listener = UnixListener::bind(&socket).unwrap();
            if has_connected {
                UnixStream::connect(&socket).unwrap();
            }
            let mut qemu = Command::new("sh");
            qemu.args(["-c", "echo invalid accelerator >&2; exit 1"]);
            let error = Qmp::launch(qemu, &[listener], &folder.path().join("log")).unwrap_err();
            let expected = "QEMU did not start (exit status: 1): invalid accelerator";
            assert_eq!(format!("{error:#}"), expected);
        }
    }
}
