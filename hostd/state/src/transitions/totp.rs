//! The TOTP keys and recovery codes of local users.
//!
//! A host verifies a code against its own clock. The state machine then accepts each time step and
//! each recovery code once, so a code cannot be replayed on another host (RFC 6238 §5.2).

use std::collections::BTreeSet;

use api::ErrorCode;
use api::events::{ChangeOp, Noun};
use api::ids::{TokenId, UserId};
use api::users::{Secret, TokenKind};
use serde::{Deserialize, Serialize};

use crate::records::users::TotpRecord;
use crate::records::{Outcome, Refused};
use crate::transitions::{Step, users};

/// A code that a host has verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum TotpProof {
    /// The TOTP code of this time step.
    Step(u64),
    /// The recovery code with this hash.
    Recovery(Secret),
}

/// A change to a user's second factor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum TotpChange {
    /// Stores a key that sign-ins do not require yet.
    Enroll {
        /// The key in base32.
        key: Secret,
    },
    /// Starts to require codes, and ends the user's other sessions.
    Confirm {
        /// The key against which the first code was verified.
        key: Secret,
        /// Time step of the first code.
        step: u64,
        /// SHA-256 hashes of the recovery codes.
        recovery_hashes: Vec<Secret>,
        /// The token that made the request.
        own_token: TokenId,
    },
    /// Consumes a code.
    Use(TotpProof),
    /// Removes the second factor.
    Remove,
}

impl TotpRecord {
    /// Whether the proof is still unused.
    pub fn accepts(&self, proof: &TotpProof) -> bool {
        match proof {
            TotpProof::Step(step) => self.last_step.is_some_and(|last| *step > last),
            TotpProof::Recovery(hash) => self.recovery_hashes.contains(hash),
        }
    }
}

/// The refusal of a wrong or used code.
pub fn wrong_code() -> Refused {
    Refused::new(
        ErrorCode::Unauthenticated,
        "the one-time code is incorrect or was already used",
        "wait for the next code of the authenticator app, or enter a recovery code",
    )
}

pub(crate) fn apply(
    step: &mut Step<'_>,
    id: UserId,
    change: &TotpChange,
) -> Result<Outcome, Refused> {
    let user = step.state.user(id).cloned();
    let mut user = user.ok_or_else(|| Refused::not_found("user", id))?;
    user.require_local()?;
    let mut revoked = BTreeSet::new();
    user.totp = match change {
        TotpChange::Enroll { .. } | TotpChange::Confirm { .. } if user.active_totp().is_some() => {
            return Err(Refused::new(
                ErrorCode::Exists,
                format!("`{}` already uses TOTP", user.name),
                "disable TOTP before enrolling another authenticator",
            ));
        }
        TotpChange::Enroll { key } => Some(TotpRecord {
            key: key.clone(),
            last_step: None,
            recovery_hashes: Vec::new(),
        }),
        TotpChange::Confirm {
            key,
            step: first_step,
            recovery_hashes,
            own_token,
        } => {
            let is_current = user.totp.as_ref().is_some_and(|totp| totp.key == *key);
            if !is_current || step.state.token(*own_token).is_none() {
                return Err(Refused::wrong_phase(
                    "the enrollment was replaced, or its session was revoked",
                    "start the enrollment again",
                ));
            }
            let others = step.state.tokens().filter(|token| {
                token.user == id && token.kind == TokenKind::Session && token.id != *own_token
            });
            revoked.extend(others.map(|token| token.id));
            Some(TotpRecord {
                key: key.clone(),
                last_step: Some(*first_step),
                recovery_hashes: recovery_hashes.clone(),
            })
        }
        TotpChange::Use(proof) => {
            let totp = user.active_totp().filter(|totp| totp.accepts(proof));
            let mut totp = totp.cloned().ok_or_else(wrong_code)?;
            match proof {
                TotpProof::Step(used) => totp.last_step = Some(*used),
                TotpProof::Recovery(used) => totp.recovery_hashes.retain(|hash| hash != used),
            }
            Some(totp)
        }
        TotpChange::Remove => None,
    };
    for token in revoked {
        users::token_remove(step, token);
    }
    step.state.users.put(user);
    step.changed(Noun::User, id.0, ChangeOp::Put);
    Ok(Outcome::object(id.0))
}
