//! Why an object is not well, and what happens next.

use serde::{Deserialize, Serialize};

use crate::FaultCode;
use crate::schema::ToSchema;
use crate::units::Millis;

/// A problem that keeps an object from its desired state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Condition {
    /// Stable `snake_case` identifier, listed in the manual.
    #[schema(value_type = String)]
    pub code: FaultCode,
    /// Human-readable description of the problem.
    pub cause: String,
    /// Time at which the problem began.
    pub since: Millis,
    /// The system's next automatic step, or the recommended action.
    pub next: String,
    /// A more specific identifier, which some conditions have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub reason: Option<Box<str>>,
}
