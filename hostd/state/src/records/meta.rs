//! The metadata that accompanies every command in the log.

use api::ids::{ProjectId, TokenId, UserId};
use api::units::Millis;
use api::users::AuditRecord;
use serde::{Deserialize, Serialize};

use crate::records::access::Restrictions;

/// What comes with each command: when, by whom, under which idempotency key, and what the audit trail shall say.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Meta {
    /// The proposer's clock. The only time `apply` knows.
    pub at: Millis,
    /// The user who asked; `None` for hosts and the local console.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<UserId>,
    /// The session or API token of the request. Set from level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<TokenId>,
    /// A retry with the same key and digest gets the first outcome.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Idempotency>,
    /// Kept in the audit ring, also when the command is refused. `apply` writes its `outcome` (`ok`
    /// or the error code), except for [`crate::apply::Command::AuditNote`], which is kept as it
    /// came.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit: Option<AuditRecord>,
    /// The project in which the command creates objects and resolves references, unless it is
    /// about an existing object. `None` is the default project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<ProjectId>,
    /// What the caller is not allowed to do.
    #[serde(default, skip_serializing_if = "api::vms::is_default")]
    pub restrictions: Restrictions,
    /// Refuse the command if it has an effect that needs consent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub guarded: bool,
    /// The term of Raft in which it was written: known to who applies it, and not part of it.
    #[serde(skip)]
    pub term: u64,
}

impl Meta {
    /// A host's or the daemon's own command: nobody to answer to, nothing to audit.
    pub fn host(at: Millis) -> Self {
        Self {
            at,
            ..Self::default()
        }
    }
}

/// An idempotency key and what it stands for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Idempotency {
    /// The caller's key. Keys of different users do not meet.
    pub key: String,
    /// A digest of method, path and body: the same key with another digest is refused.
    pub digest: String,
}
