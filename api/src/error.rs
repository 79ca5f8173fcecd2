//! Every refusal: a stable code, a sentence, a hint.

use serde::{Deserialize, Serialize};

use crate::schema::ToSchema;

/// Stable error codes. Clients should match on the code, because messages may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    /// The request could not be parsed: JSON, field names, types.
    BadRequest,
    /// A field's value is outside its range or contradicts another.
    Invalid,
    /// No or wrong credentials.
    Unauthenticated,
    /// The password is correct, but the account also requires a one-time code.
    TotpRequired,
    /// Known caller, not allowed.
    Forbidden,
    /// No such object or path.
    NotFound,
    /// The path exists, not with this method.
    MethodNotAllowed,
    /// An object with this name already exists.
    Exists,
    /// The object is in use by another.
    InUse,
    /// Not allowed in the object's current phase, such as deleting a running VM.
    WrongPhase,
    /// The object changed since the revision the caller gave.
    RevisionConflict,
    /// The same idempotency key was used for another request.
    IdempotencyMismatch,
    /// Not enough memory, CPUs or space.
    Exhausted,
    /// A volume or image is not ready yet.
    NotReady,
    /// Stopping the host now would end the quorum, or make a replicated pool unavailable.
    UnsafeToStop,
    /// The upload does not have the expected checksum or size.
    ChecksumMismatch,
    /// The upload is intact but is not a usable image of the declared type.
    ImageUnusable,
    /// The body, a header or the number of connections is over its limit.
    TooLarge,
    /// Too many attempts; wait.
    RateLimited,
    /// Initial setup is required: no administrator exists.
    SetupRequired,
    /// Setup is already complete.
    SetupDone,
    /// The host is running the installer; only installation endpoints are available.
    NotInstalled,
    /// The endpoint is not available in the host's current mode.
    WrongMode,
    /// The request would erase a disk or end a protection, and does not say that this is meant.
    ConsentRequired,
    /// Events before this revision are gone: list again.
    Gone,
    /// Not implemented.
    NotImplemented,
    /// No leader, shutting down, or overloaded; try again.
    Unavailable,
    /// The request timed out with an unknown outcome. Retry with the same idempotency key.
    Timeout,
    /// Internal error. Search the host log for the request ID.
    Internal,
}

/// An error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// Stable error code.
    pub code: ErrorCode,
    /// A more specific code, such as `no_space` for the failure of a task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub reason: Option<Box<str>>,
    /// Human-readable description.
    pub message: String,
    /// Suggested action.
    pub hint: String,
    /// Request ID, also recorded in the host log and audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// The hint as data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<Box<Remedy>>,
    /// For `rate_limited`, the value of the header `Retry-After`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after_seconds: Option<u32>,
}

/// Advice that a client can offer as a button. It concerns the object that reports the problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Remedy {
    /// ID of the operation that helps, such as `site_allow_start`. Let the user confirm it.
    pub operation: String,
    /// The advice without command lines, to show beside the button.
    pub text: String,
}

impl ApiError {
    /// A refusal without a request id; the HTTP layer fills that in.
    pub fn new(code: ErrorCode, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self {
            code,
            reason: None,
            message: message.into(),
            hint: hint.into(),
            request_id: None,
            remedy: None,
            retry_after_seconds: None,
        }
    }
}
