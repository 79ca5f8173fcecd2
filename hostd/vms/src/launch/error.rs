//! The errors of a launch, and the faults that a VM's task shows for them.

use std::io;
use std::path::PathBuf;

use api::FaultCode;
use hostd_state::Fault;
use hostd_sys::fault;
use hostd_sys::report::chain;

use crate::backing::BackingError;
use crate::cgroup::CgroupError;
use crate::pci::ClaimError;

/// Why a VM's process could not be started.
#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    /// A system call failed.
    #[error("could not {step}")]
    Host {
        /// The action that failed.
        step: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// KVM is unavailable.
    #[error("could not open `{path}`")]
    Kvm {
        /// The device.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The TPM's process did not start.
    #[error("could not start the virtual TPM")]
    Tpm(#[source] io::Error),
    /// A shared folder's process did not start.
    #[error("could not serve shared folder `{tag}`")]
    Folder {
        /// The folder's tag.
        tag: String,
        /// The cause.
        source: io::Error,
    },
    /// A PCI device could not be claimed.
    #[error("could not assign the PCI passthrough devices")]
    Passthrough(#[from] ClaimError),
    /// The host lacks the requested CPUs or huge pages.
    #[error(transparent)]
    Backing(#[from] BackingError),
    /// The cgroup could not be configured.
    #[error("could not set the VM's resource limits")]
    Cgroup(#[from] CgroupError),
}

impl From<LaunchError> for Fault {
    fn from(error: LaunchError) -> Self {
        let (code, next) = match &error {
            LaunchError::Kvm { .. } => (
                FaultCode::NoKvm,
                "enable virtualization in the host's firmware settings, then start the VM again",
            ),
            LaunchError::Passthrough(_) => (
                FaultCode::NoPciDevice,
                "check which host devices are available for passthrough, then start the VM again",
            ),
            LaunchError::Backing(_) => (
                FaultCode::NoBacking,
                "change the VM's `backing` to match the host's CPUs, then start the VM again",
            ),
            LaunchError::Cgroup(_)
            | LaunchError::Tpm(_)
            | LaunchError::Folder { .. }
            | LaunchError::Host { .. } => (
                FaultCode::LaunchFailed,
                "check the host's log, then start the VM again",
            ),
        };
        fault(code, chain(&error), next)
    }
}

/// Wraps the error of a system call with the action that failed.
pub(super) fn host<E: Into<io::Error>>(step: &'static str) -> impl FnOnce(E) -> LaunchError {
    move |error| LaunchError::Host {
        step,
        source: error.into(),
    }
}
