//! Prepares the administrator's requests. A secret is durable before a command names it.

use std::time::Duration;

use api::encryption::{KeyFile, KeyServerSet};
use api::units::Millis;
use api::{ApiError, ErrorCode};
use hostd_state::State;
use hostd_state::records::encryption::ClusterKeyRecord;
use hostd_state::transitions::encryption::EncryptionChange;
use hostd_storage::keyring::ClusterKey;
use tokio::sync::MutexGuard;
use zeroize::Zeroizing;

use super::server::{Server, without_secrets};
use super::store::credential_name;
use super::{Catalog, KeyError, Keys, key_file, reports};
use crate::auth::token::random;

/// How long an import waits for the other hosts to fetch the pending key.
const DISTRIBUTION_TIMEOUT: Duration = Duration::from_secs(15);

/// A request in progress. The caller keeps it until the returned change has committed.
pub(crate) struct Request<'a> {
    keys: &'a Keys,
    catalog: Catalog,
    _changing: MutexGuard<'a, ()>,
}

impl Keys {
    /// Starts a request. Fails on a witness, and without quorum.
    pub(crate) async fn request(&self) -> Result<Request<'_>, ApiError> {
        self.cluster.read(|state| self.refuse_on_witness(state))?;
        let changing = self.changing.lock().await;
        self.cluster.linearizable().await?;
        Ok(Request {
            keys: self,
            catalog: self.cluster.read(Catalog::of),
            _changing: changing,
        })
    }

    fn refuse_on_witness(&self, state: &State) -> Result<(), ApiError> {
        if !state.is_witness(self.host) {
            return Ok(());
        }
        let hint = match state.compute_hosts().min_by_key(|it| !it.is_up()) {
            Some(host) => format!("send the request to host `{}`", host.name),
            None => "add a host that is not a witness".to_owned(),
        };
        let message = "this host is a witness, which never handles cluster keys";
        Err(ApiError::new(ErrorCode::WrongMode, message, hint))
    }
}

impl Request<'_> {
    pub(crate) async fn create(&self) -> Result<EncryptionChange, ApiError> {
        let bytes = Zeroizing::new(random::<32>().map_err(KeyError::Random)?);
        let record = self.add(ClusterKey::new(&bytes)).await?;
        Ok(EncryptionChange::KeyCreated(record))
    }

    pub(crate) async fn export(&self) -> Result<(KeyFile, EncryptionChange), ApiError> {
        if self.catalog.keys.is_empty() {
            let (message, hint) = ("the cluster has no keys", "create a cluster key first");
            return Err(ApiError::new(ErrorCode::NotFound, message, hint));
        }
        let mut keys = Vec::new();
        for record in &self.catalog.keys {
            keys.push(self.obtain(record).await?);
        }
        // An import can make the last key current, so keys imported from elsewhere come before it.
        let current = (self.keys.cluster).read(|state| state.encryption().current.clone());
        for last in [&current, &self.catalog.pending].into_iter().flatten() {
            if let Some(index) = keys.iter().position(|it| it.id() == *last) {
                let key = keys.remove(index);
                keys.push(key);
            }
        }
        let luns = self.keys.cluster.read(State::lun_labels);
        let listed = luns.iter().map(|(_, key, _)| *key).collect();
        let file = key_file::render(&keys, &luns);
        Ok((file, EncryptionChange::Exported(listed)))
    }

    pub(crate) async fn import(&self, file: KeyFile) -> Result<EncryptionChange, ApiError> {
        let keys = key_file::parse(&Zeroizing::new(file.content.0))?;
        let ids: Vec<String> = keys.iter().map(ClusterKey::id).collect();
        let activated = self.catalog.pending.as_ref().filter(|id| ids.contains(id));
        self.check_import(&ids, activated.is_some())?;

        // Known keys come first: they are needed most when the key server can register nothing.
        for key in &keys {
            if let Some(record) = self.catalog.get(&key.id()) {
                if self.catalog.location(record).is_none() {
                    self.keys.store.write_key(key).await?;
                }
                self.keys.insert(key.clone());
            }
        }
        let mut records = Vec::new();
        for key in keys {
            records.push(match self.catalog.get(&key.id()) {
                Some(record) => record.clone(),
                None => self.add(key).await.map_err(not_added)?,
            });
        }
        if let Some(id) = activated {
            let distributed = self.keys.until(|state| {
                let mut hosts = state.compute_hosts();
                hosts.all(|host| !host.is_up() || reports(state, host.id, id))
            });
            // After the timeout, the state machine refuses the command.
            let _ = tokio::time::timeout(DISTRIBUTION_TIMEOUT, distributed).await;
        }
        Ok(EncryptionChange::KeysImported(records))
    }

    /// Refuses a file that has no key that is awaited, or that would pass for a complete export.
    fn check_import(&self, ids: &[String], activates: bool) -> Result<(), ApiError> {
        let mut absent = Vec::new();
        for ClusterKeyRecord { id, .. } in &self.catalog.keys {
            let is_awaited = self.catalog.pending.as_ref() == Some(id) || !self.keys.holds(id);
            match ids.contains(id) {
                true if is_awaited && !activates => return Ok(()),
                false if is_awaited || activates => absent.push(id.as_str()),
                _ => {}
            }
        }
        if absent.is_empty() {
            return Ok(());
        }
        Err(ApiError::new(
            ErrorCode::Invalid,
            format!("the key file lacks cluster key {}", absent.join(", ")),
            "import the newest export of this cluster's keys; nothing was changed",
        ))
    }

    pub(crate) async fn set_server(&self, set: KeyServerSet) -> Result<EncryptionChange, ApiError> {
        let credential = Zeroizing::new(set.client_key.0.into_bytes());
        let settings = without_secrets(set.server);
        let server = Server::new(&settings, &credential)?;
        let mut keys = self.catalog.keys.clone();
        if keys.is_empty() {
            server.check_connection().await?;
        }
        for record in &mut keys {
            match server.find(record).await? {
                Some(key) => self.keys.insert(key),
                None => {
                    let key = self.obtain(record).await?;
                    record.server_id = Some(server.register(&key).await?);
                }
            }
        }
        let name = credential_name(&settings);
        self.keys.store.write(name, credential).await?;
        Ok(EncryptionChange::ServerSet {
            server: settings,
            keys,
        })
    }

    pub(crate) async fn remove_server(&self) -> Result<EncryptionChange, ApiError> {
        let mut keys = Vec::new();
        for record in &self.catalog.keys {
            match self.obtain(record).await {
                Ok(key) => keys.push(key),
                // A pending key wraps nothing, and may exist only on a server that is lost.
                Err(_) if self.catalog.pending.as_ref() == Some(&record.id) => {}
                Err(error) => return Err(error.into()),
            }
        }
        for key in &keys {
            self.keys.store.write_key(key).await?;
        }
        Ok(EncryptionChange::ServerRemoved)
    }

    /// Reports this host's keys after the commit, so that the caller can use them at once.
    pub(crate) async fn finish(self) {
        self.keys.retry.notify_one();
        if let Err(error) = self.keys.report().await {
            tracing::debug!(%error, "the report of this host's keys is delayed");
        }
    }

    /// Stores a new key where the cluster keeps its keys.
    async fn add(&self, key: ClusterKey) -> Result<ClusterKeyRecord, KeyError> {
        let mut record = ClusterKeyRecord {
            id: key.id(),
            created_at: Millis::now(),
            server_id: None,
        };
        match &self.catalog.server {
            Some(settings) => {
                let server = self.keys.server(settings).await?;
                record.server_id = Some(server.register(&key).await?);
            }
            None => self.keys.store.write_key(&key).await?,
        }
        self.keys.insert(key);
        Ok(record)
    }

    async fn obtain(&self, record: &ClusterKeyRecord) -> Result<ClusterKey, KeyError> {
        match self.keys.keyring.get(&record.id) {
            Some(key) => Ok(key),
            None => self.keys.refresh(&self.catalog, record).await,
        }
    }
}

fn not_added(error: KeyError) -> ApiError {
    let mut error = ApiError::from(error);
    let outcome = "only the keys that the cluster already lists were loaded";
    error.message = format!("{outcome}: {}", error.message);
    error
}
