//! Volume encryption: cluster keys, the key server and policies.

use serde::{Deserialize, Serialize};

use crate::ids::HostId;
use crate::schema::ToSchema;
use crate::units::Millis;
use crate::users::Secret;

/// The state of the cluster's keys. It contains no secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Encryption {
    /// ID of the cluster key that wraps new volume keys. Without one, nothing can be encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current_key: Option<String>,
    /// ID of a new cluster key that stays unused until it has been exported and imported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_key: Option<String>,
    /// All cluster keys, oldest first.
    pub keys: Vec<ClusterKeyInfo>,
    /// The keys of each host. Witnesses have none.
    pub hosts: Vec<HostKeys>,
    /// The server that holds the cluster keys, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_server: Option<KeyServer>,
    /// When the client certificate for the key server expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_certificate_expires_at: Option<Millis>,
}

/// A cluster key, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterKeyInfo {
    /// The first 16 hexadecimal digits of the key's SHA-256.
    pub id: String,
    /// When the key was created or first imported.
    pub created_at: Millis,
    /// Number of volume and VM keys that it wraps.
    pub wrapped_keys: u64,
    /// The key's ID on the key server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_id: Option<String>,
}

/// What a host last reported about its cluster keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostKeys {
    /// The host.
    pub host: HostId,
    /// IDs of the cluster keys that the host can use.
    pub keys: Vec<String>,
    /// Whether the host stores keys and key server credentials on a TPM-sealed partition.
    pub sealed: bool,
    /// Why the host lacks a key, or cannot use the key server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// Exported cluster keys. Together with the storage, they reveal every encrypted volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KeyFile {
    /// The text of the file.
    pub content: Secret,
}

/// A KMIP key server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KeyServer {
    /// Replicas of one key store, each as `HOST` or `HOST:PORT`. The default port is 5696.
    pub addresses: Vec<String>,
    /// The authority of the server's certificate, in PEM.
    pub ca_certificate: String,
    /// The certificate chain that hosts present, in PEM.
    pub client_certificate: String,
}

/// Request to keep the cluster keys on a key server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KeyServerSet {
    /// The server.
    pub server: KeyServer,
    /// The private key of the client certificate, in PEM. Cluster backups do not contain it.
    pub client_key: Secret,
}

/// The encryption policy of a pool or project.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EncryptionPolicy {
    /// Whether every new or moved volume is encrypted. Existing volumes do not change.
    pub required: bool,
}
