//! Fetches the keys that the state lists, and keeps on disk only the secrets that belong there.

use std::sync::Arc;
use std::time::Duration;

use api::ApiError;
use api::encryption::KeyServer;
use hostd_state::records::encryption::ClusterKeyRecord;
use hostd_storage::keyring::ClusterKey;
use hostd_sys::background;
use hostd_sys::timers;

use super::server::Server;
use super::store::{credential_name, is_credential, key_name};
use super::{Catalog, KeyError, Keys, verified};
use crate::loops::Pacer;

const PROBE_INTERVAL: Duration = Duration::from_secs(180);
const RETRY_FIRST: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(10);
/// Failures are reported once the pause has grown to this. A host that has a new key may need a
/// moment to apply the command that lists it.
const RETRY_REPORTED: Duration = Duration::from_secs(1);
const PROBLEM_BYTES_MAX: usize = 500;

impl Keys {
    pub(super) async fn distribute(self: Arc<Self>, mut pacer: Pacer) {
        let mut backoff = RETRY_FIRST;
        loop {
            let catalog = self.cluster.read(Catalog::of);
            let pause = match self.distribute_once(&catalog).await {
                Ok(()) => {
                    self.problem.send_if_modified(|it| it.take().is_some());
                    backoff = RETRY_FIRST;
                    catalog.server.as_ref().map(|_| PROBE_INTERVAL)
                }
                Err(error) => {
                    background::failed(&error);
                    let pause = backoff;
                    if pause >= RETRY_REPORTED {
                        self.set_problem(&error);
                    }
                    backoff = RETRY_MAX.min(pause * 2);
                    Some(pause)
                }
            };
            background::end_pass(pause);
            let new_catalog = async {
                while self.cluster.read(Catalog::of) == catalog {
                    pacer.changed().await;
                }
            };
            tokio::select! {
                () = new_catalog => backoff = RETRY_FIRST,
                () = self.retry.notified() => {}
                () = timers::pause(pause.unwrap_or_default()), if pause.is_some() => {}
            }
        }
    }

    /// Fails if this host could not fetch its keys from the key server after a restart. Asks the
    /// server, because the last report can be minutes old.
    pub(crate) async fn check_server(&self) -> Result<(), ApiError> {
        let catalog = self.cluster.read(Catalog::of);
        if catalog.server.is_none() || self.cluster.read(|state| state.is_witness(self.host)) {
            return Ok(());
        }
        let needed = self.cluster.read(hostd_state::State::cluster_keys_in_use);
        for record in catalog.keys.iter().filter(|it| needed.contains(&it.id)) {
            let fetched = self.refresh(&catalog, record).await;
            fetched.inspect_err(|_| self.retry.notify_one())?;
        }
        Ok(())
    }

    fn set_problem(&self, error: &KeyError) {
        let mut text = error.to_string();
        while text.len() > PROBLEM_BYTES_MAX {
            text.pop();
        }
        if self.problem.send_replace(Some(text.clone())) != Some(text) {
            tracing::warn!(%error, "could not fetch or store the cluster keys");
        }
    }

    async fn distribute_once(&self, catalog: &Catalog) -> Result<(), KeyError> {
        let mut result = Ok(());
        if let Some(settings) = &catalog.server {
            result = self.server(settings).await.map(drop);
        }
        // The newest keys wrap most volumes. One lost key must not hold back the others.
        for record in catalog.keys.iter().rev() {
            match self.refresh(catalog, record).await {
                Err(KeyError::Server(error)) if error.is_unreachable() => return Err(error.into()),
                outcome => result = result.and(outcome.map(drop)),
            }
        }
        result?;
        self.remove_obsolete_files(catalog).await
    }

    /// Loads a key, and makes sure that this host could load it again after a reboot.
    pub(super) async fn refresh(
        &self,
        catalog: &Catalog,
        record: &ClusterKeyRecord,
    ) -> Result<ClusterKey, KeyError> {
        let id = &record.id;
        let key = match catalog.location(record) {
            Some((settings, server_id)) => self.server(settings).await?.get(id, server_id).await?,
            None => {
                let mut key = self.keyring.get(id);
                if key.is_none() {
                    let accept = |bytes: &[u8]| verified(id, bytes);
                    key = self.ask_peers(&key_name(id), accept).await;
                }
                let key = key.ok_or_else(|| KeyError::Missing(id.clone()))?;
                self.store.write_key(&key).await?;
                key
            }
        };
        self.insert(key.clone());
        Ok(key)
    }

    /// A client of the key server. A missing or damaged credential is fetched from another host.
    pub(super) async fn server(&self, settings: &KeyServer) -> Result<Server, KeyError> {
        let name = credential_name(settings);
        let stored = self.store.read(name.clone()).await;
        if let Ok(server) = stored.and_then(|it| Server::new(settings, &it)) {
            return Ok(server);
        }
        let accept = |bytes: &[u8]| {
            let server = Server::new(settings, bytes).ok()?;
            Some((server, zeroize::Zeroizing::new(bytes.to_vec())))
        };
        let found = self.ask_peers(&name, accept).await;
        let (server, credential) = found.ok_or(KeyError::NoCredential)?;
        self.store.write(name, credential).await?;
        Ok(server)
    }

    /// Removes former credentials, and the keys that this host has just fetched from the server.
    async fn remove_obsolete_files(&self, catalog: &Catalog) -> Result<(), KeyError> {
        let credential = catalog.server.as_ref().map(credential_name);
        let mut names = self.store.names().await?;
        names.retain(|name| match is_credential(name) {
            true => Some(name) != credential.as_ref(),
            // The prefix also matches the temporary file of an interrupted write.
            false => (catalog.keys.iter())
                .any(|key| name.starts_with(&key.id) && catalog.location(key).is_some()),
        });
        if names.is_empty() {
            return Ok(());
        }
        // A request may have written these files for a change that it has yet to commit.
        let _changing = self.changing.lock().await;
        self.cluster.linearizable().await?;
        if self.cluster.read(Catalog::of) == *catalog {
            self.store.remove(names).await?;
        }
        Ok(())
    }
}
