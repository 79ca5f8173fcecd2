//! People, programs, their sessions and tokens.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::ids::{AuditId, TokenId, UserId};
use crate::names::Name;
use crate::schema::ToSchema;
use crate::units::Millis;

/// Shortest password, in characters.
pub const PASSWORD_LEN_MIN: usize = 10;
/// Longest password, in bytes: a bound on hashing work.
pub const PASSWORD_LEN_MAX: usize = 1024;

/// A password, token or other secret. Never logged.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(transparent)]
#[schema(value_type = String, format = Password)]
pub struct Secret(pub String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("***")
    }
}

/// Cluster-wide role: `none` has only what is granted separately, `viewer` has read-only access,
/// `operator` also manages VMs, volumes and images, and `admin` has full access.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// No access except through grants.
    None,
    /// Read-only access.
    Viewer,
    /// Can also manage VMs, volumes and images.
    Operator,
    /// Full access.
    Admin,
}

/// A privilege that no built-in role includes. An administrator grants it to a user, and
/// it applies to the user's sessions and tokens that have the `operator` role or higher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Permission {
    /// Run programs in guests.
    GuestExec,
    /// Copy files to and from guests.
    GuestFiles,
    /// Set passwords and SSH keys in guests.
    GuestCredentials,
}

impl std::fmt::Display for Permission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::GuestExec => "guest_exec",
            Self::GuestFiles => "guest_files",
            Self::GuestCredentials => "guest_credentials",
        })
    }
}

/// Request to create the first administrator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetupRequest {
    /// The one-time token shown on the machine's console. Not needed on the local console's socket.
    pub token: Secret,
    /// The administrator's name.
    pub name: Name,
    /// The administrator's password, at least 10 characters.
    pub password: Secret,
}

/// Status of initial setup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SetupStatus {
    /// Whether an administrator exists.
    pub done: bool,
    /// One-time setup token. Returned only on the local console socket, until setup is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// Sign-in credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SessionCreate {
    /// User name.
    pub name: Name,
    /// Password.
    pub password: Secret,
}

/// Request to create an API token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenCreate {
    /// Label describing the token's purpose.
    pub name: Name,
    /// Role of the token. Cannot exceed the caller's role. Default: `none`, so that the token has
    /// only what is granted to it.
    #[serde(default = "no_role")]
    pub role: Role,
    /// Lifetime in days, 1 to 3650. A token that is created with an API token expires no later than
    /// that token.
    pub days: u32,
}

/// Request to update an API token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenUpdate {
    /// Whether the token can extend its own life by rotating itself.
    pub renewable: bool,
    /// Expected revision. An update fails with `revision_conflict` if the token has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// A new bearer token. The secret is returned only once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenCreated {
    /// Unique ID.
    pub id: TokenId,
    /// Value for the `Authorization: Bearer …` header.
    pub secret: Secret,
    /// Expiry time.
    pub expires_at: Millis,
    /// Whether the lifetime was shortened by the token's parent or the owner's identity provider.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expiry_capped: bool,
}

/// Session or API token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TokenKind {
    /// Created by signing in.
    Session,
    /// Created for automation.
    Api,
}

/// A token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Token {
    /// Unique ID.
    pub id: TokenId,
    /// Token type.
    pub kind: TokenKind,
    /// Label describing the token's purpose.
    pub name: Name,
    /// Owner.
    pub user: UserId,
    /// Role of the token.
    pub role: Role,
    /// Creation time.
    pub created_at: Millis,
    /// Expiry time.
    pub expires_at: Millis,
    /// Name of the owner, who created the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_by: Option<String>,
    /// The API token with which this token was created. This token never holds more than its
    /// parent, expires no later, and is revoked with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<TokenId>,
    /// Whether the token can extend its own life by rotating itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub renewable: bool,
    /// Time of the last rotation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotated_at: Option<Millis>,
    /// Whether this is the token that made the request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub current: bool,
    /// Cluster revision of the last change to the settings; 0 if it predates version 0.3.0.
    #[serde(default)]
    pub revision: u64,
}

/// A user account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct User {
    /// Unique ID.
    pub id: UserId,
    /// Name.
    pub name: Name,
    /// Role.
    pub role: Role,
    /// Permissions granted in addition to the role.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub permissions: BTreeSet<Permission>,
    /// Creation time.
    pub created_at: Millis,
    /// The user's identity at their provider. Absent for a local user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external: Option<crate::identity::ExternalIdentity>,
    /// Whether signing in requires a one-time code.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub totp: bool,
    /// Cluster revision of the last change to the settings; 0 if it predates version 0.3.0.
    #[serde(default)]
    pub revision: u64,
}

/// Request to create a user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UserCreate {
    /// Name, unique among users.
    pub name: Name,
    /// Password, at least 10 characters.
    pub password: Secret,
    /// Role in the whole cluster. Default: `none`, so that the user has only what is granted.
    #[serde(default = "no_role")]
    pub role: Role,
}

fn no_role() -> Role {
    Role::None
}

/// Request to update a user. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UserUpdate {
    /// New role. A demotion also applies to existing tokens; a promotion requires a new sign-in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
    /// Permissions to grant.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub grant: BTreeSet<Permission>,
    /// Permissions to revoke. A permission in both lists is revoked.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub revoke: BTreeSet<Permission>,
    /// New name of a local user. Sessions, tokens and grants remain valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// Expected revision. An update fails with `revision_conflict` if the user has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// Request to change the caller's password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PasswordChange {
    /// Current password.
    pub current_password: Secret,
    /// New password, at least 10 characters.
    pub new_password: Secret,
}

/// An administrator's request to reset a user's password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PasswordReset {
    /// New password, at least 10 characters.
    pub password: Secret,
}

/// An audit log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AuditRecord {
    /// Unique ID.
    pub id: AuditId,
    /// Timestamp.
    pub at: Millis,
    /// Actor: a user name, `console`, `host`, or `nobody` if unauthenticated.
    pub who: String,
    /// Source address, or `console`.
    pub from: String,
    /// Operation ID of the endpoint.
    pub action: String,
    /// The object's name or id as given.
    pub object: String,
    /// `ok`, or the error code.
    pub outcome: String,
    /// The request id.
    pub request_id: String,
    /// The API token that made the request. Absent for a session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<TokenId>,
    /// Name of that token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_name: Option<String>,
    /// Number of earlier identical refusals that were merged into this record.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub repeats: u64,
    /// The object and its host at the time of the request, if the request was about one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<crate::history::HistorySubject>,
    /// Readable name of the action.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub title: Option<String>,
}
