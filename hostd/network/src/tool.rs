//! Runs the command-line tools of nftables, Open vSwitch and OVN.

use std::io;
use std::process::{Command, Stdio};

use api::FaultCode;
use hostd_state::Fault;
use hostd_sys::fault;

/// Why the firewall or OVN could not be configured.
#[derive(Debug, thiserror::Error)]
pub enum SdnError {
    /// A file, socket or process operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A program reported an error.
    #[error("{program} failed: {message}")]
    Program {
        /// The program's path.
        program: String,
        /// The exit status and the start of the error output.
        message: String,
    },
    /// A database rejected a transaction or did not answer.
    #[error("transaction on {database} failed: {message}")]
    Database {
        /// The schema's name.
        database: &'static str,
        /// The cause.
        message: String,
    },
    /// The host's OVN certificate could not be generated.
    #[error("could not generate a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
}

impl From<SdnError> for Fault {
    fn from(error: SdnError) -> Self {
        fault(
            FaultCode::NetworkError,
            error.to_string(),
            "check the host's log; the host retries automatically",
        )
    }
}

/// Runs a command to completion.
pub(crate) fn run(command: &mut Command) -> Result<(), SdnError> {
    output(command).map(drop)
}

/// Runs a command to completion, and returns its standard output.
pub(crate) fn output(command: &mut Command) -> Result<String, SdnError> {
    let output = command.stdin(Stdio::null()).output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let errors: String = String::from_utf8_lossy(&output.stderr)
        .trim()
        .chars()
        .take(500)
        .collect();
    Err(SdnError::Program {
        program: command.get_program().display().to_string(),
        message: format!("{}: {errors}", output.status),
    })
}
