//! Gives each failure of a source a stable code and a remedy, and says whether waiting can help.

use api::{ApiError, ErrorCode, FaultCode};
use hostd_state::Fault;
use hostd_sys::fault;
use hostd_vsphere::Error;

use crate::cluster::ProposeError;
use crate::on_demand::SourceError;
use crate::storage::remote::RemoteError;

/// What ends a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Remedy {
    /// It may end by itself.
    Wait,
    /// An administrator corrects the credentials, privileges or server. A request or a cutover
    /// fails, but a copy keeps trying, because a guest may depend on it.
    Repair,
    /// The source VM or its files are not usable as they are.
    None,
}

/// A failure to use a source.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .fault.cause)]
pub(super) struct Problem {
    pub(super) fault: Fault,
    pub(super) remedy: Remedy,
}

impl Problem {
    pub(super) fn temporary(code: FaultCode, cause: impl Into<String>, next: &str) -> Self {
        Self {
            fault: fault(code, cause, next),
            remedy: Remedy::Wait,
        }
    }

    pub(super) fn permanent(code: FaultCode, cause: impl Into<String>, next: &str) -> Self {
        Self {
            fault: fault(code, cause, next),
            remedy: Remedy::None,
        }
    }

    pub(super) fn is(&self, code: FaultCode) -> bool {
        self.fault.code == code
    }

    /// Whether the state of the source ends a copy or its cutover. A failure to access it does not.
    pub(super) fn ends_copy(&self) -> bool {
        let codes = [
            FaultCode::SourceChanged,
            FaultCode::SourceRunning,
            FaultCode::SourceSpace,
            FaultCode::SourceWritten,
        ];
        self.remedy == Remedy::None && codes.contains(&self.fault.code)
    }

    pub(super) fn into_temporary(mut self) -> Self {
        self.remedy = Remedy::Wait;
        self
    }

    /// Makes a missing VM or file temporary, because the VM may be registered again.
    pub(super) fn unless_missing(self) -> Self {
        match self.is(FaultCode::SourceMissing) {
            true => self.into_temporary(),
            false => self,
        }
    }
}

/// The source VM is no longer what the copy began with.
pub(super) fn changed(how: &str) -> Problem {
    Problem::permanent(
        FaultCode::SourceChanged,
        format!("the source VM has changed since its copy began: {how}"),
        "retry the import with `discard_changes`, or roll it back",
    )
}

/// The source VM runs on the snapshot that protects its copy.
pub(super) fn powered_on() -> Problem {
    let cause = "the source VM was powered on; its changes are not imported";
    let next = "power the source VM off before its snapshots fill a datastore; do not delete them";
    Problem::temporary(FaultCode::SourceRunning, cause, next)
}

pub(super) fn snapshot_task() -> Problem {
    let cause = "a task is changing the source VM's snapshots";
    let next = "if this persists, check the VM's tasks in the vSphere Client";
    Problem::temporary(FaultCode::SnapshotTask, cause, next)
}

pub(super) fn plan_removed() -> Problem {
    let cause = "the import's plan or source no longer exists";
    Problem::permanent(FaultCode::NotFound, cause, "create a new plan")
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let (code, next) = match &error {
            Error::Url(_) | Error::AddressRefused { .. } => (
                FaultCode::SourceAddress,
                "use the server's URL, such as https://vcenter.example.org",
            ),
            Error::Unreachable { .. } => (
                FaultCode::SourceUnreachable,
                "check that the server runs, and that all hosts can reach it",
            ),
            Error::CertificateChanged { .. } => (
                FaultCode::SourceCertificate,
                "compare the fingerprint with the one on the server's console, then set it on the \
                 import source",
            ),
            Error::InvalidLogin { .. } => (
                FaultCode::SourceLogin,
                "check the import source's user name and password",
            ),
            Error::NoPermission { .. } => (
                FaultCode::SourcePrivilege,
                "grant the privilege to the user in vSphere",
            ),
            Error::FreeLicence => (
                FaultCode::SourcePower,
                "change the source VM's power state yourself, then retry; snapshots need a paid \
                 licence",
            ),
            Error::ExportInterrupted(_) => (
                FaultCode::SourceExport,
                "if this persists, check the connection to the VM's ESXi host",
            ),
            Error::ShutdownRefused(_) | Error::ToolsUnavailable | Error::InvalidPowerState(_) => (
                FaultCode::SourcePower,
                "change the source VM's power state yourself, then retry",
            ),
            Error::FileLocked(_) => (
                FaultCode::SourceLocked,
                "end the backup or other task that has the file open",
            ),
            Error::NotFound(_) | Error::OutOfRange { .. } => (
                FaultCode::SourceMissing,
                "check that the VM and its files exist and that the user may see them, then retry",
            ),
            Error::Busy(_) => (
                FaultCode::SourceBusy,
                "if this persists, lower the plan's concurrency",
            ),
            _ => (
                FaultCode::SourceError,
                "check that the URL names vCenter or ESXi 6.5 or later, and see the server's log",
            ),
        };
        let remedy = match &error {
            Error::NotFound(_) | Error::OutOfRange { .. } => Remedy::None,
            error if error.is_temporary() => Remedy::Wait,
            _ => Remedy::Repair,
        };
        let fault = fault(code, error.to_string(), next);
        Self { fault, remedy }
    }
}

impl From<RemoteError> for Problem {
    fn from(error: RemoteError) -> Self {
        let (cause, see_log) = (error.to_string(), "check the host's log");
        match error {
            RemoteError::Source(error) => match error.downcast::<Error>() {
                Ok(error) => Self::from(*error),
                Err(_) => Self::temporary(FaultCode::SourceError, cause, see_log),
            },
            RemoteError::Unusable { .. } | RemoteError::ParentChanged { .. } => {
                let next = "consolidate or clone the source VM in vSphere, then retry";
                Self::permanent(FaultCode::SourceDisk, cause, next)
            }
            RemoteError::Truncated => {
                let next = "if this persists, check the network and the server's log";
                Self::temporary(FaultCode::SourceUnreachable, cause, next)
            }
            RemoteError::OutOfRange => Self::permanent(FaultCode::Internal, cause, see_log),
            RemoteError::Host { .. } => Self::temporary(FaultCode::Unavailable, cause, see_log),
        }
    }
}

impl From<ProposeError> for Problem {
    fn from(error: ProposeError) -> Self {
        let next = "check that a majority of the hosts is up";
        Self::temporary(FaultCode::Unavailable, error.to_string(), next)
    }
}

impl From<Problem> for ApiError {
    fn from(problem: Problem) -> Self {
        let code = match problem.remedy {
            Remedy::Wait => ErrorCode::Unavailable,
            Remedy::Repair | Remedy::None => ErrorCode::Invalid,
        };
        Self::new(code, problem.fault.cause, problem.fault.next)
    }
}

impl From<Problem> for SourceError {
    fn from(problem: Problem) -> Self {
        match problem.remedy {
            Remedy::Wait | Remedy::Repair => Self::Temporary(problem.fault),
            Remedy::None => Self::Permanent(problem.fault),
        }
    }
}
