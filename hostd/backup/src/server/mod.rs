//! Serves a repository to another site, append-only. Knows nothing of HTTP or authentication.
//!
//! The client has the repository's key and may be compromised, so authentic files can still lie.
//! The server stores only packs and index entries that it has verified. Reads and prunes can
//! therefore trust the index as they do in any other repository.

mod deltas;
mod packs;
mod usage;

use std::fmt;
use std::sync::Mutex;

use bytes::Bytes;

pub use self::usage::Space;
use self::usage::Usage;
use crate::delta::LIST_BYTES_MAX;
use crate::id::Id;
use crate::lock::{LockFile, Role};
use crate::repository::{json_bytes_max, to_json};
use crate::snapshot::SnapshotFile;
use crate::store::{Kind, Part, Resource};
use crate::workers::locked;
use crate::{CHUNK_BYTES, Error, Repository, Result};

/// A tree is one blob, which holds a hash of 32 bytes for each MiB of a VM's data.
const PACK_BYTES_MAX: u64 = 160 << 20;
const LOCK_BYTES_MAX: u64 = 4 << 10;
/// The listing of 100,000 files.
const LISTING_BYTES: u64 = 8 << 20;
const LOCKS_MAX: usize = 1000;

/// The space that another site may use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ServerLimits {
    /// The largest size of the repository.
    pub quota_bytes: Option<u64>,
    /// The space that uploads leave free on the file system of a directory target.
    pub free_bytes_min: u64,
}

/// Answers the requests of a [`Target::Remote`](crate::Target::Remote). Keep it between requests,
/// because it caches the repository's usage.
pub struct RepositoryServer {
    repository: Repository,
    usage: Mutex<Usage>,
    /// Trees and index files can be large, so only one is decompressed at a time.
    decoding: Mutex<()>,
}

impl fmt::Debug for RepositoryServer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "RepositoryServer({:?})", self.repository)
    }
}

impl RepositoryServer {
    /// Serves a repository that holds the backups of only one other site.
    pub fn new(repository: Repository, limits: ServerLimits) -> Self {
        Self {
            usage: Mutex::new(Usage::new(repository.clone(), limits)),
            repository,
            decoding: Mutex::default(),
        }
    }

    /// The repository's size, as far as this server has seen it.
    pub fn space(&self) -> Result<Space> {
        locked(&self.usage).space()
    }

    /// Whether an upload to `name` completes a backup.
    pub fn is_snapshot(name: &str) -> bool {
        matches!(
            Resource::parse(name),
            Some(Resource::File(Kind::Snapshot, _))
        )
    }

    /// The largest request body that [`Self::handle`] accepts for `name`.
    pub fn body_bytes_max(name: &str) -> u64 {
        match Resource::parse(name) {
            Some(Resource::File(kind, _)) => file_bytes_max(kind),
            Some(Resource::Hashes) => LIST_BYTES_MAX,
            Some(Resource::Deltas) => deltas::BATCH_BYTES_MAX,
            _ => 0,
        }
    }

    /// The memory to reserve for an upload to `name`, besides its body.
    pub fn working_bytes(name: &str) -> u64 {
        match Resource::parse(name) {
            Some(Resource::Hashes) => 4 * CHUNK_BYTES,
            Some(Resource::Deltas) => deltas::BATCH_BYTES_MAX,
            _ => 0,
        }
    }

    /// The memory to reserve for the response to `name`. Only a listing can be larger.
    pub fn reply_bytes_estimate(name: &str) -> u64 {
        match Resource::parse(name) {
            Some(Resource::Listing(_)) => LISTING_BYTES,
            Some(Resource::File(kind, _)) => file_bytes_max(kind),
            Some(Resource::Range(_, _, _, length)) => length,
            Some(Resource::Hashes | Resource::Deltas) | None => 0,
        }
    }

    /// Like [`Self::handle`], for a host of the repository's own site. It may also take priority
    /// locks and mark damage.
    pub fn handle_local(&self, method: &str, name: &str, body: Bytes) -> (u16, Vec<u8>) {
        let store = &self.repository.store;
        let result = match (method, Resource::parse(name)) {
            ("PUT", Some(Resource::File(kind @ (Kind::Lock | Kind::Damage), id))) => {
                store.write(kind, &id, body)
            }
            ("DELETE", Some(Resource::File(Kind::Lock, id))) => store.remove(Kind::Lock, &id),
            _ => return self.handle(method, name, body),
        };
        Self::respond(result.map(|()| Some(Vec::new())))
    }

    /// Answers an authenticated request with an HTTP status and a body. `name` is the last
    /// segment of the request's path.
    pub fn handle(&self, method: &str, name: &str, body: Bytes) -> (u16, Vec<u8>) {
        let result = match (method, Resource::parse(name)) {
            ("GET", Some(resource)) => self.read(resource),
            ("PUT", Some(Resource::File(kind, id))) => {
                self.write(kind, &id, body).map(|()| Some(Vec::new()))
            }
            ("PUT", Some(Resource::Hashes)) => self.block_hashes(body.into()).map(Some),
            ("PUT", Some(Resource::Deltas)) => self.rebuild(body.into()).map(Some),
            ("DELETE", Some(Resource::File(kind, id))) => {
                self.remove(kind, &id).map(|()| Some(Vec::new()))
            }
            _ => Err(refused("the method or the file name is invalid")),
        };
        Self::respond(result)
    }

    fn respond(result: Result<Option<Vec<u8>>>) -> (u16, Vec<u8>) {
        match result {
            Ok(Some(data)) => (200, data),
            Ok(None) => (204, Vec::new()),
            Err(Error::Invalid(reason) | Error::Damaged(reason) | Error::Unsupported(reason)) => {
                (400, reason.into_bytes())
            }
            Err(Error::Full) => (507, b"the quota or the storage is exhausted".to_vec()),
            Err(error) => {
                // The cause can name this site's storage servers.
                tracing::warn!(%error, "could not serve a repository to another site");
                (503, b"the repository's storage is unavailable".to_vec())
            }
        }
    }

    fn read(&self, resource: Resource) -> Result<Option<Vec<u8>>> {
        let store = &self.repository.store;
        match resource {
            Resource::Hashes | Resource::Deltas => Ok(Some(Vec::new())),
            Resource::Listing(Kind::Config | Kind::Reserve) => {
                Err(refused("a file cannot be listed"))
            }
            Resource::Listing(kind) => Ok(Some(to_json(&store.list(kind)?))),
            Resource::File(kind, id) => {
                let bytes_max = file_bytes_max(kind);
                store.read(kind, &id, Part::Whole { bytes_max })
            }
            Resource::Range(kind, id, offset, length) => {
                if offset.saturating_add(length) > file_bytes_max(kind) {
                    return Err(refused("the range is too large"));
                }
                if kind == Kind::Reserve {
                    // Each backup looks for the reserve, but the client may not write it.
                    self.repository.reserve_space()?;
                }
                store.read(kind, &id, Part::Range { offset, length })
            }
        }
    }

    /// Names are verified hashes, so replacing a file cannot change its contents.
    fn write(&self, kind: Kind, id: &Id, data: Bytes) -> Result<()> {
        let repository = &self.repository;
        if data.len() as u64 > file_bytes_max(kind) {
            return Err(refused("the file is too large"));
        }
        match kind {
            Kind::Pack => {
                self.verify_pack(id, &data)?;
                locked(&self.usage).charge(data.len())?;
                repository.store.write(kind, id, data)
            }
            Kind::Index => {
                let file = self.verify_index(id, &data)?;
                // Encoding again drops fields such as `supersedes`, which restic may obey.
                let (id, sealed) = repository.encode(&file);
                locked(&self.usage).store(kind, &id, sealed.into(), usage::entries(&file))
            }
            Kind::Snapshot => {
                let file: SnapshotFile = repository.parse(kind, id, data.to_vec())?;
                locked(&self.usage).store(kind, id, data, usage::snapshot_bytes(&file))
            }
            Kind::Lock => {
                let file: LockFile = repository.parse(kind, id, data.to_vec())?;
                self.verify_lock(&file)?;
                repository.store.write(kind, id, data)
            }
            Kind::Config
            | Kind::Key
            | Kind::Damage
            | Kind::Protection
            | Kind::Reserve
            | Kind::LockedUntil => Err(refused("another site may add only backups")),
        }
    }

    fn verify_lock(&self, file: &LockFile) -> Result<()> {
        if file.exclusive || file.role != Role::Remote {
            return Err(refused("another site may take only shared locks"));
        }
        if self.repository.store.list(Kind::Lock)?.len() >= LOCKS_MAX {
            return Err(refused("the repository has too many locks"));
        }
        Ok(())
    }

    fn remove(&self, kind: Kind, id: &Id) -> Result<()> {
        if kind != Kind::Lock {
            return Err(refused("the repository is append-only"));
        }
        match self.repository.load::<LockFile>(kind, id)? {
            Some(file)
                if file.role == Role::Remote
                    || file.looks_stale()
                    || file.is_abandoned(*id, &self.repository) =>
            {
                self.repository.store.remove(kind, id)
            }
            Some(_) => Err(refused("the lock is still in use")),
            None => Ok(()),
        }
    }
}

fn file_bytes_max(kind: Kind) -> u64 {
    match kind {
        Kind::Pack => PACK_BYTES_MAX,
        Kind::Lock => LOCK_BYTES_MAX,
        _ => json_bytes_max(kind),
    }
}

fn refused(reason: &str) -> Error {
    Error::Invalid(reason.into())
}
