//! How a machine comes into a cluster: by a join token, or by an administrator's approval.
//!
//! The machine asks any host of the cluster (`POST /join`), again and again until it is let in. What it is to ask, and
//! how far it is, is `/system/join` on the machine itself.

use serde::{Deserialize, Serialize};

use crate::condition::Condition;
use crate::hosts::Inventory;
use crate::ids::{HostId, JoinTokenId, TokenId, UserId};
use crate::names::Name;
use crate::schema::ToSchema;
use crate::units::Millis;
use crate::users::Secret;

/// Most machines that one token lets in.
pub const USES_MAX: u32 = 256;
/// Longest life of a token: 30 days.
pub const HOURS_MAX: u32 = 30 * 24;

/// Request to create a join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JoinTokenCreate {
    /// Number of hosts that can join with the token, 1 to 256.
    #[serde(default = "one")]
    pub uses: u32,
    /// Lifetime in hours, 1 to 720. A token that is created with an API token expires no later than
    /// that token.
    #[serde(default = "a_day")]
    pub hours: u32,
    /// Whether the token admits witnesses, which vote but have no VMs, storage or networks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

fn one() -> u32 {
    1
}

fn a_day() -> u32 {
    24
}

impl Default for JoinTokenCreate {
    fn default() -> Self {
        Self {
            uses: one(),
            hours: a_day(),
            witness: false,
        }
    }
}

/// A new join token. The secret is returned only once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JoinTokenCreated {
    /// Unique ID.
    pub id: JoinTokenId,
    /// Secret that the joining host presents.
    pub secret: Secret,
    /// Expiry time.
    pub expires_at: Millis,
    /// Address of this host, for the joining host to contact.
    pub address: String,
    /// Certificate fingerprint with which the joining host verifies the cluster.
    pub fingerprint: String,
    /// Command that joins a host to the cluster. Replace `MACHINE` with the host's address.
    pub command: Secret,
    /// Whether the lifetime was shortened to that of the API token that made the request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expiry_capped: bool,
}

/// A join token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JoinToken {
    /// Unique ID.
    pub id: JoinTokenId,
    /// Remaining uses.
    pub uses_left: u32,
    /// Creation time.
    pub created_at: Millis,
    /// Expiry time.
    pub expires_at: Millis,
    /// Name of the user who created the token, or `console`. Absent if an older version created the
    /// token and the audit log had no record of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_by: Option<String>,
    /// ID of that user. The token is revoked when the user is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<UserId>,
    /// The API token with which this token was created, and with which it is revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<TokenId>,
    /// Whether the token admits witnesses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

/// A host's request to join the cluster. The request is idempotent, and unknown fields are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JoinRequest {
    /// Host ID.
    pub host: HostId,
    /// Requested host name.
    pub name: Name,
    /// Software version running on the host.
    pub version: String,
    /// Highest cluster feature level that the host supports. A cluster at a higher level rejects
    /// the request.
    #[serde(default = "one")]
    pub level: u32,
    /// Hardware inventory.
    pub inventory: Inventory,
    /// SHA-256 of the host's current TLS certificate, in hexadecimal.
    pub fingerprint: String,
    /// Address and key for cluster traffic.
    pub peer: MemberAddress,
    /// Random secret that identifies the host across retries. After approval, it grants access to
    /// the cluster's credentials.
    pub claim: Secret,
    /// Join token. Without a token, an administrator must approve the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Secret>,
}

/// Address and identity of a host for cluster traffic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberAddress {
    /// Address and port, for instance `192.0.2.7:7443`.
    pub address: String,
    /// SHA-256 of the host's public key, in hexadecimal.
    pub key: String,
}

/// A cluster member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Member {
    /// Host ID.
    pub host: HostId,
    /// Address and key for cluster traffic.
    pub peer: MemberAddress,
}

/// The certificate authority (CA) that signs every host's API certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Authority {
    /// CA certificate in PEM format.
    pub certificate: String,
    /// CA private key in PEM format.
    pub key: Secret,
}

/// Result of rotating the cluster's certificate authority.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AuthorityRenewed {
    /// SHA-256 of the new CA certificate. Host consoles display this value and clients must pin it.
    pub fingerprint: String,
}

/// Response to a join request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "answer", rename_all = "snake_case")]
pub enum JoinAnswer {
    /// Administrator approval is required. Retry later.
    Pending {
        /// Verification code, shown on the host's console and in the host list.
        code: String,
    },
    /// The host has been admitted.
    Welcome {
        /// Current cluster members.
        members: Vec<Member>,
        /// CA that signs the host's API certificate from now on.
        authority: Authority,
    },
}

/// Result of removing a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostRemoved {
    /// Host ID.
    pub id: HostId,
    /// Objects that were lost with the host.
    pub lost: Vec<String>,
    /// Cluster revision produced by this request.
    pub revision: u64,
}

/// The cluster that a host should join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Invitation {
    /// Address of any cluster member, with a port unless it is 443. Default: discover a member by
    /// multicast DNS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Cluster certificate fingerprint, shown on every member's console.
    pub fingerprint: String,
    /// Join token. Without a token, an administrator must approve the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Secret>,
}

/// Request for this host to join a cluster. The host must be empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JoinStart {
    /// Cluster to join.
    pub to: Invitation,
    /// One-time token from the host's console. Required if the host has no administrator yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub setup_token: Option<Secret>,
}

/// Progress of joining a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum JoinPhase {
    /// No join has been requested.
    Idle,
    /// Contacting the cluster; see `condition` for errors.
    Asking,
    /// Waiting for an administrator's approval.
    Pending,
    /// Admitted. The daemon restarts to become a member.
    Joining,
    /// The host has joined a cluster.
    Member,
}

/// A cluster discovered on the local network. Announcements are unauthenticated: verify the
/// fingerprint separately before joining.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Neighbour {
    /// Name of the announcing host.
    pub name: Name,
    /// Address of the announcing host.
    pub address: String,
    /// The cluster's fingerprint.
    pub fingerprint: String,
}

/// Status of this host's attempt to join a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JoinStatus {
    /// Progress.
    pub phase: JoinPhase,
    /// Address of the cluster member being contacted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Verification code while approval is pending. The cluster's host list must show the same
    /// code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// Problem blocking the join, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
    /// Clusters discovered on the local network. Listed only in the `idle` phase.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub found: Vec<Neighbour>,
}
