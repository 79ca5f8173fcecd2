//! Sends commands to Ceph's monitors and manager, through one long-lived `librados` client.

use std::io;
use std::time::Instant;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::config::CONFIG;
use super::{CephEngine, EngineError};
use crate::driver::ceph::client::{Client, explain_loss};

/// A request is a line with the receiver and two lengths, the command and its input. The second reply
/// is the login's.
const CLIENT: &str = "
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
const ETIMEDOUT: i32 = 110;

/// A connection to Ceph. After [`EngineError::Unreachable`] it must be dropped.
#[derive(Debug)]
pub(super) struct Session {
    client: Client,
}

impl CephEngine {
    /// Connects as an entity of the run directory's keyring.
    pub(super) fn connect(&self, entity: &str) -> Result<Session, EngineError> {
        let started = Instant::now();
        let python = self.platform.command("python3")?;
        let mut client = Client::spawn(python, CLIENT, &[&self.run_file(CONFIG), entity])?;
        client
            .receive()
            .map_err(|error| lost("its start", &error))?;
        let step = format!("the login (its start took {:.1?})", started.elapsed());
        match client.receive().map_err(|error| lost(&step, &error))? {
            (0, ..) => Ok(Session { client }),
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

fn lost(step: &str, error: &io::Error) -> EngineError {
    EngineError::Unreachable(explain_loss(step, error))
}

impl Session {
    fn send(&mut self, to: &str, mut command: Value, input: &[u8]) -> Result<Vec<u8>, EngineError> {
        command["format"] = json!("json");
        let text = command.to_string();
        let header = format!("{to} {} {}\n{text}", text.len(), input.len());
        let request = [header.as_bytes(), input].concat();
        let name = command["prefix"].as_str().unwrap_or_default();
        let failed = |error: io::Error| lost(&format!("`{name}`"), &error);
        match self.client.request(&request).map_err(failed)? {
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
