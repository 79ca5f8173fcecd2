//! Why a request to vSphere failed, and whether waiting can help.

use std::net::IpAddr;

use crate::Fingerprint;

/// A failed request. Text from the server is shortened, and has no control characters.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The URL does not name a server.
    #[error("the URL is not valid: {0}")]
    Url(&'static str),
    /// The caller's address policy refused the server.
    #[error("the server's address {address} is not allowed: {reason}")]
    AddressRefused {
        /// One of the server's addresses.
        address: IpAddr,
        /// What the policy returned.
        reason: String,
    },
    /// The connection failed, broke or timed out.
    #[error("cannot reach {server}: {step}: {cause}")]
    Unreachable {
        /// Host and port.
        server: String,
        /// The step, method or file.
        step: String,
        /// Its error.
        cause: String,
    },
    /// The server does not speak a usable version of TLS.
    #[error("the TLS handshake failed: {0}")]
    Tls(String),
    /// vCenter has no thumbprint for a host, or one that does not match its certificate.
    #[error("the TLS handshake failed: {0}")]
    Thumbprint(String),
    /// The server's certificate is not the pinned one. Nothing was sent.
    #[error(
        "the server's certificate has changed: its SHA-256 fingerprint is {found}, not {expected}"
    )]
    CertificateChanged {
        /// The pinned fingerprint.
        expected: Fingerprint,
        /// The server's.
        found: Fingerprint,
    },
    /// The server refused the credentials.
    #[error("wrong user name or password for {user}, or the account is locked")]
    InvalidLogin {
        /// The user name.
        user: String,
    },
    /// The server did not accept a session that it had just created.
    #[error("the server keeps ending the session right after the login")]
    NotAuthenticated,
    /// The user lacks a privilege.
    #[error("the vSphere user lacks the privilege {privilege} on {object}")]
    NoPermission {
        /// Such as `Datastore.FileManagement`.
        privilege: String,
        /// The object's ID, or a file.
        object: String,
    },
    /// The licence of a free ESXi host makes its API read-only.
    #[error(
        "the host's licence (free ESXi) does not allow power operations or snapshots through the \
         API; use the ESXi Host Client instead"
    )]
    FreeLicence,
    /// A running VM or another program has the file open.
    #[error("a file is locked, usually by a running VM or a backup: {0}")]
    FileLocked(String),
    /// The VM or file does not exist, or the user may not see it.
    #[error("{0} was not found on the server")]
    NotFound(String),
    /// A guest shutdown needs VMware Tools.
    #[error("the guest cannot be shut down, because VMware Tools are not running in it")]
    ToolsUnavailable,
    /// The server answered a shutdown request with a general fault. The guest may still shut down.
    #[error("the server refused to shut the guest down: {0}")]
    ShutdownRefused(String),
    /// The server would refuse or rewrite the name. Nothing was sent.
    #[error("`{0}` is not a valid snapshot name")]
    SnapshotName(String),
    /// An export has lost its lease or its stream. A new export starts at the first byte.
    #[error("the export was interrupted: {0}")]
    ExportInterrupted(String),
    /// The VM's power state does not allow the operation.
    #[error("the VM's power state does not allow this: {0}")]
    InvalidPowerState(String),
    /// The server is throttling or starting, or a host or VM is busy.
    #[error("the server is busy: {0}")]
    Busy(String),
    /// The server is too old.
    #[error("{0} is not supported; version 6.5 or later is required")]
    Unsupported(String),
    /// Any other fault of the API.
    #[error("the server reported {kind}: {message}")]
    Fault {
        /// The fault's type.
        kind: String,
        /// The server's message.
        message: String,
    },
    /// An unexpected HTTP status.
    #[error("the server answered the request for {what} with HTTP status {status}")]
    Status {
        /// The method or file.
        what: String,
        /// The status code.
        status: u16,
    },
    /// A read goes beyond the end of the file.
    #[error("{file} ends before byte {end}")]
    OutOfRange {
        /// The file.
        file: String,
        /// The end of the requested range.
        end: u64,
    },
    /// The reply is malformed, too large, or not what was requested.
    #[error("the server's reply is not valid: {0}")]
    Protocol(String),
    /// Like `Protocol`, for one method or file.
    #[error("the server's reply is not valid: {what}: {cause}")]
    Transfer {
        /// The method or file.
        what: String,
        /// The defect.
        cause: String,
    },
}

impl Error {
    /// Whether the same request may succeed later, although nobody changes a setting.
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::Unreachable { .. }
            | Self::NotAuthenticated
            | Self::FileLocked(_)
            | Self::ExportInterrupted(_)
            | Self::Busy(_) => true,
            Self::Status { status, .. } => *status >= 500 || *status == 408,
            _ => false,
        }
    }
}

/// Makes text from the server fit for one line of a message or log.
pub(crate) fn printable(text: &str) -> String {
    let characters = text.trim().chars().take(300);
    characters
        .map(|it| if it.is_control() { ' ' } else { it })
        .collect()
}
