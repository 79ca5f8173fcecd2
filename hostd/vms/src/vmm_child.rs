//! The `vmm` applet: one virtual machine, locked in. Inherited descriptors, the jail, `vmm::run`; no tokio, no threads
//! before, no path opened after.
//!
//! Its standard error is the VM's log file; what it says there last is what the supervisor tells when it ends badly.

use std::io::Read;
use std::os::fd::RawFd;
use std::process::ExitCode;

use hostd_sys::jail::{self, JailConfig, Landlocked};
use hostd_sys::report::chain;
use serde::{Deserialize, Serialize};
use vmm::config::VmmConfig;
use vmm::control::ExitReason;

/// Where the configuration document is.
pub const CONFIG_FD: RawFd = jail::FIRST_FD;
/// Where the go-ahead comes from: one byte once the daemon has written down that this child exists.
pub const GO_FD: RawFd = jail::FIRST_FD + 1;
/// The go-ahead for a VM that ends with the thread that has started it. The daemon keeps its end of
/// [`GO_FD`] open.
pub(crate) const GO_TIED: u8 = b't';
/// The first descriptor that the configuration names.
pub const DEVICE_FDS: RawFd = jail::FIRST_FD + 2;

/// What the daemon hands over on [`CONFIG_FD`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChildConfig {
    /// How to lock itself in.
    pub jail: JailConfig,
    /// What to run then.
    #[serde(deserialize_with = "read_machine")]
    pub vmm: VmmConfig,
}

/// Leaves the parsing to the VMM's crate, which has compiled it already.
fn read_machine<'de, D: serde::Deserializer<'de>>(from: D) -> Result<VmmConfig, D::Error> {
    let text = serde_json::Value::deserialize(from)?.to_string();
    VmmConfig::from_json(text.as_bytes()).map_err(|it| serde::de::Error::custom(chain(&it)))
}

/// Why the child did not get as far as running its machine.
#[derive(Debug, thiserror::Error)]
pub enum ChildError {
    /// The document could not be read.
    #[error("could not read the configuration")]
    Read(#[source] std::io::Error),
    /// The document is not one.
    #[error("the configuration is not valid")]
    Parse(#[from] serde_json::Error),
    /// The daemon died before it had written down that this child exists.
    #[error("the daemon exited before sending the start signal")]
    NoGo,
    /// The jail.
    #[error("could not enter the sandbox")]
    Jail(#[from] jail::EnterError),
}

/// Runs the machine until it ends. The exit status is 0 however the guest ended, 1 when the VMM failed, 2 when it was
/// never run.
pub fn main() -> ExitCode {
    match run() {
        Ok(ExitReason::Error { message }) => {
            eprintln!("{message}");
            ExitCode::from(1)
        }
        Ok(_) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{}", hostd_sys::report::chain(&error));
            ExitCode::from(2)
        }
    }
}

fn run() -> Result<ExitReason, ChildError> {
    let config = {
        let mut text = String::new();
        jail::inherited_file(CONFIG_FD)
            .read_to_string(&mut text)
            .map_err(ChildError::Read)?;
        serde_json::from_str::<ChildConfig>(&text)?
    };
    let mut go = [0; 1];
    let mut gate = jail::inherited_file(GO_FD);
    gate.read_exact(&mut go).map_err(|_| ChildError::NoGo)?;
    match jail::enter(&config.jail)? {
        Landlocked::Fully | Landlocked::Partly => {}
        Landlocked::No => eprintln!(
            "this kernel does not support Landlock; the other sandbox layers remain active"
        ),
    }
    if go == [GO_TIED] && !matches!(tie_to_daemon(&mut gate), Ok(true)) {
        return Err(ChildError::NoGo);
    }
    drop(gate);
    Ok(vmm::run(config.vmm))
}

/// Returns whether the daemon still lives. Must follow the change of user, which undoes the tie.
fn tie_to_daemon(gate: &mut std::fs::File) -> std::io::Result<bool> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    rustix::io::ioctl_fionbio(&*gate, true)?;
    let read = gate.read(&mut [0]);
    Ok(read.is_err_and(|it| it.kind() == std::io::ErrorKind::WouldBlock))
}
