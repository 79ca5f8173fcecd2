//! Endpoints for cluster keys and encryption policies.

use crate::encryption::{Encryption, EncryptionPolicy, KeyFile, KeyServerSet};

endpoints! {
    macro encryption_endpoint_names;

    /// Returns the IDs of the cluster keys, the hosts that have them, and the key server.
    encryption_get(): system Get "/encryption", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<Encryption>;
    /// Creates a pending cluster key, which replaces any other pending key. Export and then import
    /// the keys to make it current.
    cluster_key_create(): system Post "/encryption/keys", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<Encryption>;
    /// Exports all cluster keys.
    cluster_key_export(): system Post "/encryption/keys/export", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<KeyFile> [secret];
    /// Imports exported keys. If they include the pending key, that key becomes current.
    cluster_key_import(): system Post "/encryption/keys/import", [ClusterAdmin on Cluster], AnyHost, Run, Json<KeyFile> => 200 Json<Encryption> [secret];
    /// Moves the cluster keys from the hosts' disks to a KMIP server, or changes that server.
    key_server_set(): system Put "/encryption/key-server", [ClusterAdmin on Cluster], AnyHost, Run, Json<KeyServerSet> => 200 Json<Encryption> [secret];
    /// Stores the cluster keys on the hosts again. The server keeps its copies.
    key_server_delete(): system Delete "/encryption/key-server", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody;
    /// Sets whether a pool requires encryption.
    pool_encryption_set(pool): pools Put "/pools/{pool}/encryption", [ClusterAdmin on Cluster], AnyHost, Run, Json<EncryptionPolicy> => 204 NoBody;
    /// Sets whether a project requires encryption.
    project_encryption_set(project): projects Put "/projects/{project}/encryption", [ClusterAdmin on Cluster], AnyHost, Run, Json<EncryptionPolicy> => 204 NoBody;
}
