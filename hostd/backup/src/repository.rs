//! Creating and opening a repository, and its encrypted JSON files.

use std::fmt;
use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::crypto::{Cipher, hash, random};
use crate::id::Id;
use crate::key_file::KeyFile;
use crate::lock::{Role, Timing};
use crate::store::{Kind, Part, S3, Store};
use crate::workers::Cpus;
use crate::{Bandwidth, Error, Result, Target};

/// restic requires an irreducible polynomial for its own chunker. Fixed-size chunks do not use it.
const CHUNKER_POLYNOMIAL: u64 = 0x3d_a335_8b4d_c173;
/// The first plaintext byte of a compressed file.
const COMPRESSED: u8 = 2;
const ZSTD_LEVEL: i32 = 3;
const SMALL_FILE: Part = Part::Whole {
    bytes_max: 64 << 10,
};
/// Enough for a lock and for the index files that a prune writes before it frees space.
const RESERVE_BYTES: usize = 4 << 20;

/// An open repository. Between calls it holds the master key, but no thread, lock or index.
#[derive(Clone)]
pub struct Repository {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) cipher: Arc<Cipher>,
    pub(crate) host: String,
    pub(crate) timing: Timing,
    pub(crate) role: Role,
    pub(crate) has_priority: bool,
    pub(crate) interrupts_prunes: bool,
    pub(crate) needs: Option<(crate::SnapshotId, String)>,
    /// How many small requests an operation keeps in flight.
    pub(crate) requests_max: usize,
    pub(crate) cpus: Arc<Cpus>,
    pub(crate) bandwidth: Arc<Bandwidth>,
    /// The directory of the index cache.
    pub(crate) cache: Option<PathBuf>,
    id: Id,
}

/// The master key of a repository.
#[derive(Clone)]
pub struct RepositoryKey {
    cipher: Arc<Cipher>,
    id: Id,
}

impl fmt::Debug for Repository {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Repository({})", self.id)
    }
}

impl Repository {
    /// Creates a repository. `host` is recorded in the locks that this value takes.
    pub fn create(target: &Target, passphrase: &str, host: &str) -> Result<Self> {
        if passphrase.is_empty() {
            return Err(Error::Invalid("the passphrase must not be empty".into()));
        }
        let store: Arc<dyn Store> = target.store()?.into();
        let read_config = || store.read(Kind::Config, &Id::default(), SMALL_FILE);
        if read_config()?.is_some() {
            return Err(Error::Exists);
        }
        store.prepare()?;
        if !store.list(Kind::Snapshot)?.is_empty() {
            let reason = "the target contains backups, but its `config` file is missing";
            return Err(Error::Damaged(reason.into()));
        }
        let (cipher, key_file) = Cipher::generate(passphrase)?;
        let (id, key_file) = (Id::random(), to_json(&key_file));
        let key_id = hash(&key_file);
        let config = cipher.seal(&to_json(&ConfigFile::new(id)));
        store.write(Kind::Key, &key_id, key_file.into())?;
        store.write(Kind::Config, &Id::default(), config.clone().into())?;
        if read_config()?.is_some_and(|stored| stored != config) {
            // Another host was faster.
            store.remove(Kind::Key, &key_id)?;
            return Err(Error::Exists);
        }
        let repository = Self::new(target, store, cipher, host, id);
        repository.reserve_space()?;
        Ok(repository)
    }

    /// Opens an existing repository. `host` is recorded in the locks that this value takes.
    pub fn open(target: &Target, passphrase: &str, host: &str) -> Result<Self> {
        let store: Arc<dyn Store> = target.store()?.into();
        let config = store.read(Kind::Config, &Id::default(), SMALL_FILE)?;
        let config = config.ok_or(Error::NoRepository)?;
        let mut failure = None;
        for (key_id, _) in store.list(Kind::Key)? {
            // An interrupted creation leaves a key that does not match the configuration.
            match try_key(&*store, &key_id, passphrase, &config) {
                Ok((cipher, id)) => return Ok(Self::new(target, store, cipher, host, id)),
                Err(Error::WrongPassphrase) => failure = failure.or(Some(Error::WrongPassphrase)),
                Err(error @ (Error::Damaged(_) | Error::Unsupported(_))) => failure = Some(error),
                Err(other) => return Err(other),
            }
        }
        Err(failure.unwrap_or_else(|| Error::Damaged("all key files are missing".into())))
    }

    /// Like [`Self::open`], without the time and memory that deriving the key takes.
    pub fn open_with_key(target: &Target, key: &RepositoryKey, host: &str) -> Result<Self> {
        let store: Arc<dyn Store> = target.store()?.into();
        let config = store.read(Kind::Config, &Id::default(), SMALL_FILE)?;
        if key
            .cipher
            .open(config.ok_or(Error::NoRepository)?)
            .is_none()
        {
            return Err(Error::Damaged("`config` fails its integrity check".into()));
        }
        Ok(Self::new(target, store, key.cipher.clone(), host, key.id))
    }

    /// The key for [`Self::open_with_key`].
    pub fn key(&self) -> RepositoryKey {
        RepositoryKey {
            cipher: self.cipher.clone(),
            id: self.id,
        }
    }

    /// Opens the repository, and creates it first if the target has none.
    pub fn open_or_create(target: &Target, passphrase: &str, host: &str) -> Result<Self> {
        match Self::create(target, passphrase, host) {
            Err(Error::Exists) => Self::open(target, passphrase, host),
            other => other,
        }
    }

    /// The repository's unique ID, as 64 hexadecimal digits.
    pub fn id(&self) -> String {
        self.id.to_hex()
    }

    /// Limits this value's transfers, together with all others that share `bandwidth`.
    pub fn with_bandwidth(self, bandwidth: Arc<Bandwidth>) -> Self {
        Self { bandwidth, ..self }
    }

    /// Lets backups use the cache that [`Self::update_cache`] keeps in a local directory.
    /// Large indexes are mapped from temporary files there.
    pub fn with_cache(self, directory: PathBuf) -> Self {
        let cache = Some(directory);
        Self { cache, ..self }
    }

    /// Makes reads wait for no lock, as a failover requires. A running prune fails instead.
    /// Such reads also use the index cache.
    pub fn with_priority(mut self) -> Self {
        self.has_priority = true;
        self
    }

    /// Makes reads wait for no prune of this program, whose host may have been lost. If that prune
    /// is still running, it fails. Reads still wait for restic, which would not stop.
    pub fn interrupting_prunes(mut self) -> Self {
        self.interrupts_prunes = true;
        self
    }

    /// Whether the target has been seen to keep versions, so that deleting frees no space.
    pub fn is_versioned(&self) -> bool {
        self.store.as_s3().is_some_and(S3::is_versioned)
    }

    fn new(
        target: &Target,
        store: Arc<dyn Store>,
        cipher: impl Into<Arc<Cipher>>,
        host: &str,
        id: Id,
    ) -> Self {
        Self {
            store,
            cipher: cipher.into(),
            host: host.into(),
            timing: Timing::default(),
            role: match target {
                Target::Remote(_) => Role::Remote,
                Target::Directory(_) | Target::S3(_) => Role::Ordinary,
            },
            requests_max: target.requests_max(),
            cpus: Arc::default(),
            bandwidth: Arc::default(),
            cache: None,
            has_priority: false,
            interrupts_prunes: false,
            needs: None,
            id,
        }
    }

    /// Writes the reserve file unless it exists. Random data defeats compressing file systems.
    pub(crate) fn reserve_space(&self) -> Result<()> {
        let (id, first_byte) = (
            Id::default(),
            Part::Range {
                offset: 0,
                length: 1,
            },
        );
        match self.store.read(Kind::Reserve, &id, first_byte)? {
            Some(_) => Ok(()),
            None => self
                .store
                .write(Kind::Reserve, &id, random(RESERVE_BYTES).into()),
        }
    }

    /// Stores a lock, index or snapshot file. Returns its ID.
    pub(crate) fn save(&self, kind: Kind, value: &impl Serialize) -> Result<Id> {
        let (id, sealed) = self.encode(value);
        self.store.write(kind, &id, sealed.into())?;
        Ok(id)
    }

    pub(crate) fn encode(&self, value: &impl Serialize) -> (Id, Vec<u8>) {
        let compressed = zstd::bulk::compress(&to_json(value), ZSTD_LEVEL);
        let mut plain = vec![COMPRESSED];
        plain.extend(compressed.expect("compression into memory succeeds"));
        let sealed = self.cipher.seal(&plain);
        (hash(&sealed), sealed)
    }

    /// Reads a lock, index or snapshot file. Returns `None` if the file does not exist.
    pub(crate) fn load<T: DeserializeOwned>(&self, kind: Kind, id: &Id) -> Result<Option<T>> {
        let bytes_max = json_bytes_max(kind);
        let sealed = self.store.read(kind, id, Part::Whole { bytes_max })?;
        sealed.map(|it| self.parse(kind, id, it)).transpose()
    }

    /// Verifies and decodes a lock, index or snapshot file.
    pub(crate) fn parse<T: DeserializeOwned>(
        &self,
        kind: Kind,
        id: &Id,
        sealed: Vec<u8>,
    ) -> Result<T> {
        let bytes_max = json_bytes_max(kind);
        let _cpu = self.cpus.take();
        let damaged = |problem| Error::Damaged(format!("`{}` {problem}", kind.path(id)));
        let plain = (hash(&sealed) == *id).then(|| self.cipher.open(sealed));
        let mut json = plain
            .flatten()
            .ok_or_else(|| damaged("fails its integrity check"))?;
        if let [COMPRESSED, compressed @ ..] = json.as_slice() {
            let mut expanded = Vec::new();
            zstd::Decoder::with_buffer(compressed)
                .and_then(|decoder| decoder.take(bytes_max + 1).read_to_end(&mut expanded))
                .map_err(|_| damaged("cannot be decompressed"))?;
            if expanded.len() as u64 > bytes_max {
                return Err(damaged("is too large"));
            }
            json = expanded;
        }
        serde_json::from_slice(&json).map_err(|_| damaged("has invalid contents"))
    }
}

pub(crate) fn json_bytes_max(kind: Kind) -> u64 {
    // restic's index files stay below 8 MiB.
    if kind == Kind::Index {
        32 << 20
    } else {
        1 << 20
    }
}

/// Returns the master key and the repository's ID.
fn try_key(store: &dyn Store, id: &Id, passphrase: &str, config: &[u8]) -> Result<(Cipher, Id)> {
    let file = store
        .read(Kind::Key, id, SMALL_FILE)?
        .filter(|it| hash(it) == *id);
    let file = file.and_then(|json| serde_json::from_slice::<KeyFile>(&json).ok());
    let file = file.ok_or_else(|| Error::Damaged(format!("key file {id} is invalid")))?;
    let cipher = Cipher::unlock(&file, passphrase)?.ok_or(Error::WrongPassphrase)?;
    let config = cipher.open(config.to_vec());
    let config = config.and_then(|json| serde_json::from_slice::<ConfigFile>(&json).ok());
    match config {
        Some(config) if config.version == 2 => Ok((cipher, config.id)),
        Some(ConfigFile { version, .. }) => Err(Error::Unsupported(format!(
            "it has format version {version}, but version 2 is required"
        ))),
        None => Err(Error::Damaged("`config` fails its integrity check".into())),
    }
}

/// The plaintext of the file `config`.
#[derive(Serialize, Deserialize)]
pub(crate) struct ConfigFile {
    version: u32,
    id: Id,
    chunker_polynomial: String,
}

impl ConfigFile {
    pub(crate) fn new(id: Id) -> Self {
        Self {
            version: 2,
            id,
            chunker_polynomial: format!("{CHUNKER_POLYNOMIAL:x}"),
        }
    }
}

pub(crate) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("repository files are serializable")
}
