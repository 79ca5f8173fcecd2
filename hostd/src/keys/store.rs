//! The secrets on the state partition. The folder exists only once there is one.
//!
//! | File | Content |
//! |---|---|
//! | `ID.key` | The 32 bytes of a cluster key |
//! | `HASH.pem` | The private key of the client certificate with this SHA-256 |

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use api::encryption::KeyServer;
use hostd_storage::keyring::{ClusterKey, Keyring};
use hostd_sys::durable;
use hostd_sys::tasks::spawn_blocking;
use sha2::{Digest as _, Sha256};
use tracing::warn;
use zeroize::Zeroizing;

use super::{KeyError, verified};

type Secret = Zeroizing<Vec<u8>>;

/// The folder. The lock gives each file one writer.
pub(super) struct Store(Arc<Mutex<PathBuf>>);

pub(super) fn key_name(id: &str) -> String {
    format!("{id}.key")
}

pub(super) fn credential_name(server: &KeyServer) -> String {
    let hash = Sha256::digest(server.client_certificate.as_bytes());
    format!("{}.pem", hex::encode(hash))
}

pub(super) fn is_credential(name: &str) -> bool {
    name.contains(".pem")
}

impl Store {
    pub(super) fn new(folder: PathBuf) -> Self {
        Self(Arc::new(Mutex::new(folder)))
    }

    /// Blocks. A key that cannot be read counts as missing, so it is fetched from another host.
    pub(super) fn load_into(&self, keyring: &Keyring) {
        let folder = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let names = match list(&folder) {
            Ok(names) => names,
            Err(error) => return warn!(%error, "could not list the stored cluster keys"),
        };
        for id in names.iter().filter_map(|it| it.strip_suffix(".key")) {
            match read(&folder.join(key_name(id))).map(|it| verified(id, &it)) {
                Ok(Some(key)) => keyring.insert(key),
                Ok(None) => warn!(id, "a stored cluster key is damaged"),
                Err(error) => warn!(id, %error, "could not read a stored cluster key"),
            }
        }
    }

    pub(super) async fn names(&self) -> Result<Vec<String>, KeyError> {
        self.access(list).await
    }

    pub(super) async fn read(&self, name: String) -> Result<Secret, KeyError> {
        self.access(move |folder| read(&folder.join(name))).await
    }

    pub(super) async fn write_key(&self, key: &ClusterKey) -> Result<(), KeyError> {
        let secret = Zeroizing::new(key.expose().to_vec());
        self.write(key_name(&key.id()), secret).await
    }

    pub(super) async fn write(&self, name: String, secret: Secret) -> Result<(), KeyError> {
        self.access(move |folder| {
            let path = folder.join(name);
            if read(&path).is_ok_and(|stored| *stored == *secret) {
                // An earlier write may have failed after its rename.
                return durable::sync_folder(folder);
            }
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(folder)?;
            durable::sync_parent(folder)?;
            durable::write_private(&path, &secret)
        })
        .await
    }

    pub(super) async fn remove(&self, names: Vec<String>) -> Result<(), KeyError> {
        self.access(move |folder| {
            let mut names = names.iter();
            names.try_for_each(|name| durable::remove_durably(&folder.join(name)))
        })
        .await
    }

    async fn access<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, KeyError> {
        let folder = self.0.clone();
        let done = spawn_blocking(move || {
            let folder = folder.lock().unwrap_or_else(PoisonError::into_inner);
            work(folder.as_path())
        });
        let result = done.await.unwrap_or_else(|panic| Err(panic.into()));
        result.map_err(KeyError::Store)
    }
}

fn read(path: &Path) -> io::Result<Secret> {
    fs::read(path).map(Zeroizing::new)
}

fn list(folder: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    if folder.try_exists()? {
        for entry in fs::read_dir(folder)? {
            names.extend(entry?.file_name().to_str().map(str::to_owned));
        }
    }
    Ok(names)
}
