//! Every refusal as code, sentence, hint and status.

use api::ErrorCode;
use axum::http::StatusCode;

pub use crate::errors::{bad_request, internal, not_found};

/// The status that goes with a code.
pub fn status(code: ErrorCode) -> StatusCode {
    match code {
        ErrorCode::BadRequest | ErrorCode::ChecksumMismatch => StatusCode::BAD_REQUEST,
        ErrorCode::Invalid | ErrorCode::ImageUnusable | ErrorCode::ConsentRequired => {
            StatusCode::UNPROCESSABLE_ENTITY
        }
        ErrorCode::Unauthenticated | ErrorCode::TotpRequired => StatusCode::UNAUTHORIZED,
        ErrorCode::Forbidden | ErrorCode::SetupRequired => StatusCode::FORBIDDEN,
        ErrorCode::NotFound => StatusCode::NOT_FOUND,
        ErrorCode::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
        ErrorCode::Exists
        | ErrorCode::InUse
        | ErrorCode::WrongPhase
        | ErrorCode::RevisionConflict
        | ErrorCode::IdempotencyMismatch
        | ErrorCode::NotReady
        | ErrorCode::UnsafeToStop
        | ErrorCode::SetupDone
        | ErrorCode::NotInstalled
        | ErrorCode::WrongMode => StatusCode::CONFLICT,
        ErrorCode::Exhausted => StatusCode::INSUFFICIENT_STORAGE,
        ErrorCode::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        ErrorCode::RateLimited => StatusCode::TOO_MANY_REQUESTS,
        ErrorCode::Gone => StatusCode::GONE,
        ErrorCode::NotImplemented => StatusCode::NOT_IMPLEMENTED,
        ErrorCode::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        ErrorCode::Timeout => StatusCode::GATEWAY_TIMEOUT,
        ErrorCode::Internal => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
