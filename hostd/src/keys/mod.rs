//! Creates, stores and distributes the cluster keys, and generates the data keys that they wrap.
//!
//! The replicated state has only key IDs and wrapped keys. A cluster key is either on the state
//! partition of every compute host, or on the key server and in the hosts' memory. This module
//! knows no volumes: they use the [`Keyring`] that it fills.

mod requests;

mod distribution;
mod labels;

mod key_file;
mod peers;
mod server;
mod store;

use std::io;
use std::path::Path;
use std::sync::Arc;

use api::encryption::KeyServer;
use api::ids::HostId;
use api::{ApiError, ErrorCode};
use hostd_state::State;
use hostd_state::records::encryption::ClusterKeyRecord;
use hostd_storage::keyring::{ClusterKey, Keyring};
use tokio::sync::{Mutex, Notify, watch};

use self::store::Store;
use crate::cluster::{Cluster, ProposeError};
use crate::loops::{Driver, table};
use crate::outbound::kmip::{KmipConfigError, KmipError};
use crate::peers::OtherHosts;

/// This host's key service.
pub struct Keys {
    cluster: Cluster,
    host: HostId,
    others: Arc<dyn OtherHosts>,
    keyring: Keyring,
    store: Store,
    is_sealed: bool,
    /// Held from a request's first write until its commit, and while files are removed.
    changing: Mutex<()>,
    /// Why distribution fails. Its receiver is also woken by each new key.
    problem: watch::Sender<Option<String>>,
    /// Starts a round of distribution.
    retry: Notify,
}

/// Why a key could not be obtained, stored or reported. The text includes the cause, and no secret.
#[derive(Debug, thiserror::Error)]
enum KeyError {
    #[error("no reachable host has cluster key {0}")]
    Missing(String),
    #[error("no reachable host has the client key for the key server")]
    NoCredential,
    #[error("the key server returned a different key for cluster key {0}")]
    Mismatch(String),
    #[error(transparent)]
    Server(#[from] KmipError),
    #[error(transparent)]
    Settings(#[from] KmipConfigError),
    #[error("could not access the keys on the state partition: {0}")]
    Store(io::Error),
    #[error("could not generate a key: {0}")]
    Random(io::Error),
    #[error(transparent)]
    Cluster(#[from] ProposeError),
    #[error("the cluster keys changed during the update")]
    Superseded,
}

/// The cluster keys, and where the replicated state keeps them.
#[derive(PartialEq, Eq)]
struct Catalog {
    keys: Vec<ClusterKeyRecord>,
    pending: Option<String>,
    server: Option<KeyServer>,
}

impl Keys {
    /// Loads the keys from the `state` folder, which needs no quorum. Blocks.
    pub(crate) fn open(
        cluster: Cluster,
        host: HostId,
        others: Arc<dyn OtherHosts>,
        state: &Path,
        is_sealed: bool,
    ) -> Arc<Self> {
        let (store, keyring) = (Store::new(state.join("keys")), Keyring::default());
        store.load_into(&keyring);
        Arc::new(Self {
            cluster,
            host,
            others,
            keyring,
            store,
            is_sealed,
            changing: Mutex::new(()),
            problem: watch::Sender::new(None),
            retry: Notify::new(),
        })
    }

    pub(crate) fn keyring(&self) -> Keyring {
        self.keyring.clone()
    }

    /// Runs on a compute host. The loops are separate, so a slow key server delays no new volume.
    pub(crate) fn start_loops(self: &Arc<Self>, driver: &mut Driver) {
        driver.start(&table::CLUSTER_KEYS, self.clone(), Self::distribute);
        driver.start(&table::DATA_KEYS, self.clone(), Self::maintain_labels);
    }

    fn holds(&self, id: &str) -> bool {
        self.keyring.get(id).is_some()
    }

    fn insert(&self, key: ClusterKey) {
        if !self.holds(&key.id()) {
            tracing::info!(id = key.id(), "cluster key loaded");
            self.keyring.insert(key);
            self.problem.send_modify(|_| {});
        }
    }

    /// Waits until the replicated state meets a condition.
    async fn until(&self, condition: impl Fn(&State) -> bool) {
        let mut changes = self.cluster.watch();
        while !self.cluster.read(&condition) {
            // `self.cluster` keeps the sender alive.
            let _ = changes.changed().await;
        }
    }
}

impl Catalog {
    fn of(state: &State) -> Self {
        let tables = state.encryption();
        Self {
            keys: tables.cluster_keys.clone(),
            pending: tables.pending.clone(),
            server: tables.server.clone(),
        }
    }

    fn get(&self, id: &str) -> Option<&ClusterKeyRecord> {
        self.keys.iter().find(|it| it.id == id)
    }

    /// The server that holds a key, and the key's ID there. `None` if the hosts store the key.
    fn location<'a>(&'a self, key: &'a ClusterKeyRecord) -> Option<(&'a KeyServer, &'a str)> {
        self.server.as_ref().zip(key.server_id.as_deref())
    }
}

/// Whether a host has reported that it can use a cluster key.
fn reports(state: &State, host: HostId, id: &str) -> bool {
    let report = state.encryption().hosts.get(&host);
    report.is_some_and(|report| report.keys.iter().any(|it| it == id))
}

/// The key with these bytes, if it has this ID.
fn verified(id: &str, bytes: &[u8]) -> Option<ClusterKey> {
    let key = ClusterKey::new(bytes.try_into().ok()?);
    (key.id() == id).then_some(key)
}

impl From<KeyError> for ApiError {
    fn from(error: KeyError) -> Self {
        let (code, hint) = match &error {
            KeyError::Cluster(error) => return error.clone().into(),
            KeyError::Missing(_) => (
                ErrorCode::NotReady,
                "start a host that has the key, or import the exported cluster keys",
            ),
            KeyError::NoCredential => (ErrorCode::NotReady, "set the key server again"),
            KeyError::Server(_) | KeyError::Mismatch(_) => (
                ErrorCode::NotReady,
                "check the key server and its certificates; if it is lost, import the exported \
                 cluster keys and delete the key server",
            ),
            KeyError::Settings(_) => (ErrorCode::Invalid, "correct the key server's settings"),
            KeyError::Store(_) | KeyError::Random(_) => {
                (ErrorCode::Internal, "check the host's disk and log")
            }
            KeyError::Superseded => (ErrorCode::Unavailable, "retry the request"),
        };
        Self::new(code, error.to_string(), hint)
    }
}
