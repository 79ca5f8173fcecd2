//! Why a command was not carried out: a stable code, a sentence, a hint.

use std::fmt;

use api::condition::Condition;
use api::units::Millis;
use api::{ApiError, ErrorCode, FaultCode};
use serde::{Deserialize, Serialize};

use crate::records::{Fault, Problem, Reason, State};

/// The most objects that one message names.
const NAMED_MAX: usize = 20;

/// Joins the first names, and counts the rest.
pub fn listed(things: &[String]) -> String {
    let (named, more) = things.split_at(things.len().min(NAMED_MAX));
    match more.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

/// A refusal. Nothing but the audit ring changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Refused {
    /// The stable code.
    pub code: ErrorCode,
    /// A sentence.
    pub message: String,
    /// What to do about it.
    pub hint: String,
    /// The name of the [`Reason`], if code inspects it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Box<str>>,
    /// With [`Reason::TrashedSnapshots`], the VM that has those snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trashed_vm: Option<api::ids::VmId>,
}

impl Refused {
    /// A refusal of this code.
    pub fn new(code: ErrorCode, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            hint: hint.into(),
            reason: None,
            trashed_vm: None,
        }
    }

    /// No such object.
    pub fn not_found(noun: &str, which: impl fmt::Display) -> Self {
        Self::new(
            ErrorCode::NotFound,
            format!("there is no {noun} `{which}`"),
            "check the name or ID",
        )
    }

    /// The name is taken.
    pub fn exists(noun: &str, which: impl fmt::Display) -> Self {
        Self::new(
            ErrorCode::Exists,
            format!("{noun} `{which}` already exists"),
            "choose another name; names are compared ignoring case",
        )
    }

    /// A value out of its range.
    pub fn invalid(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(ErrorCode::Invalid, message, hint)
    }

    /// Refuses a change of what has changed since it was `seen`.
    pub(crate) fn if_changed(
        noun: &str,
        which: impl fmt::Display,
        seen: Option<u64>,
        revision: u64,
    ) -> Result<(), Self> {
        if seen.is_none_or(|seen| seen == revision) {
            return Ok(());
        }
        Err(Self::new(
            ErrorCode::RevisionConflict,
            format!("{noun} `{which}` has changed and is now at revision {revision}"),
            "fetch the current version and retry the change",
        ))
    }

    /// Somebody else needs it.
    pub fn in_use(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(ErrorCode::InUse, message, hint)
    }

    /// Not now.
    pub fn wrong_phase(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(ErrorCode::WrongPhase, message, hint)
    }

    /// Something it needs is not ready.
    pub fn not_ready(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(ErrorCode::NotReady, message, hint)
    }

    /// Makes a placement refusal transient without changing its code or hint.
    pub(crate) fn awaiting_host(mut self, state: &State) -> Self {
        if !self.is_transient() {
            self.message
                .push_str("; a host may become suitable shortly");
            self.reason = Reason::Preparing.stored(state);
        }
        self
    }

    /// The refusal as a condition with a code of its own.
    pub(crate) fn condition(self, code: FaultCode, since: Millis) -> Condition {
        Condition {
            code,
            ..Fault::from(self).condition(since)
        }
    }

    /// There is not enough of something.
    pub fn exhausted(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(ErrorCode::Exhausted, message, hint)
    }
}

impl From<ApiError> for Refused {
    fn from(error: ApiError) -> Self {
        Self {
            reason: error.reason.filter(|it| Reason::named(it).is_some()),
            ..Self::new(error.code, error.message, error.hint)
        }
    }
}

impl From<Refused> for ApiError {
    fn from(refused: Refused) -> Self {
        ApiError {
            reason: refused.reason,
            ..ApiError::new(refused.code, refused.message, refused.hint)
        }
    }
}

/// The code as it stands on the wire and in the audit ring.
pub fn code_name(code: ErrorCode) -> String {
    FaultCode::from(code).to_string()
}
