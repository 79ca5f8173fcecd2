//! Revokes a host's locks by announcing its reboot to the server, and tries that with scratch
//! clients. `docs/decisions/leases.md` says when a revocation is safe.

use std::net::SocketAddr;

use api::ids::{HostId, PoolId};
use api::pools::NfsServerKind;
use hostd_state::records::pools::nfs_locks::NfsClient;
use tokio::time::Instant;
use uuid::Uuid;

pub use super::session::RequestError;
use super::session::{Connection, Session, Xdr};

const GETFH: u32 = 10;
const LOCK: u32 = 12;
const LOOKUP: u32 = 15;
const OPEN: u32 = 18;
const PUTFH: u32 = 22;
const PUTROOTFH: u32 = 24;
const REMOVE: u32 = 28;
const WRITE: u32 = 38;
const RECLAIM_COMPLETE: u32 = 58;
const DENIED: u32 = 10010;
const STATE_ID_BYTES: usize = 16;

/// The identity under which this host has mounted a pool. Sends no request.
pub fn mounted_client(host: HostId, pool: PoolId) -> Option<NfsClient> {
    let mounts = std::fs::read_to_string("/proc/self/mounts").ok()?;
    let needle = format!("/pools/{pool} nfs4 ");
    let (_, options) = mounts.lines().find_map(|it| it.split_once(&needle))?;
    let option = |name| (options.split([',', ' '])).find_map(|it| it.strip_prefix(name));
    let minor_version = option("vers=4.")?.parse().ok()?;
    // See `nfs4_init_uniform_client_string` in Linux. A host never changes its node name.
    let system = rustix::system::uname();
    let node = system.nodename().to_string_lossy();
    Some(NfsClient {
        server: SocketAddr::new(option("addr=")?.parse().ok()?, super::PORT),
        owner: format!("Linux NFSv4.{minor_version} {host}/{node}"),
        minor_version,
    })
}

/// Recognizes the server by the layout of its root file handle, because most send no name.
pub async fn identify(host: &NfsClient, deadline: Instant) -> Result<NfsServerKind, RequestError> {
    /// The length of each type of file system ID (`key_len` in Linux's `fs/nfsd/nfsfh.h`).
    const FSID_BYTES: [usize; 8] = [8, 4, 12, 8, 8, 8, 16, 24];
    let mut session = boot(&scratch(host), deadline).await?;
    let root = (session.call(&[Xdr::of(&[PUTROOTFH]), Xdr::of(&[GETFH])])).await;
    let has_linux_id = session.id.starts_with(&session.client_id);
    session.destroy().await;
    Ok(match root?.opaque()?.as_slice() {
        [1, 0, kind, 0, fsid @ ..]
            if has_linux_id && FSID_BYTES.get(usize::from(*kind)) == Some(&fsid.len()) =>
        {
            NfsServerKind::Linux
        }
        [0x43, ..] => NfsServerKind::Ganesha,
        _ => NfsServerKind::Unknown,
    })
}

/// Releases all locks of a client. Returns false if the server does not know that client.
pub async fn revoke(client: &NfsClient, deadline: Instant) -> Result<bool, RequestError> {
    let is_known = is_known(client, deadline).await?;
    if is_known {
        // RECLAIM_COMPLETE would entitle the old host to reclaim its locks after a server restart.
        boot(client, deadline).await?.destroy().await;
    }
    Ok(is_known)
}

/// Revokes a scratch client's lock on a temporary file, and returns what the server did wrong.
pub async fn check(
    host: &NfsClient,
    export: &str,
    deadline: Instant,
) -> Result<Option<&'static str>, RequestError> {
    let (old, new) = (scratch(host), scratch(host));
    let name = format!(".lock-check-{}", Uuid::new_v4());
    let mut survivor = OpenFile::create(&new, export, &name, deadline).await?;
    let trial = async {
        let mut lost = OpenFile::create(&old, export, &name, deadline).await?;
        // This also shows that the lookup is harmless, before it is used on the host itself.
        if !lost.lock().await? || !is_known(&old, deadline).await? || survivor.lock().await? {
            return Ok(Some("the server does not keep track of a client's lock"));
        }
        lost.write().await?;
        if !revoke(&old, deadline).await? || !survivor.lock().await? {
            return Ok(Some("the server did not release a revoked lock"));
        }
        match lost.write().await {
            Ok(()) => return Ok(Some("the server accepted a write under a revoked lock")),
            Err(RequestError::Status(_)) => {}
            Err(error) => return Err(error),
        }
        let is_host_known = is_known(host, deadline).await?;
        Ok((!is_host_known).then_some("the server knows the host under another identity"))
    };
    let problem = trial.await;
    let remove = [survivor.folder, Xdr::of(&[REMOVE]).opaque(name.as_bytes())];
    let removed = survivor.session.call(&remove).await;
    for client in [&old, &new] {
        // A scratch client that remains expires with its lease.
        let _ = revoke(client, deadline).await;
    }
    match problem? {
        None => removed.map(|_| None),
        problem => Ok(problem),
    }
}

fn scratch(host: &NfsClient) -> NfsClient {
    NfsClient {
        owner: format!("limiquantix scratch {}", Uuid::new_v4()),
        ..host.clone()
    }
}

async fn is_known(client: &NfsClient, deadline: Instant) -> Result<bool, RequestError> {
    Connection::open(client, deadline).await?.is_known().await
}

async fn boot(client: &NfsClient, deadline: Instant) -> Result<Session, RequestError> {
    Connection::open(client, deadline).await?.boot().await
}

/// A scratch client's file. `folder` and `file` are the operations that select them.
struct OpenFile {
    session: Session,
    folder: Xdr,
    file: Xdr,
    /// The state ID of the open file, and later that of its lock.
    state: Vec<u8>,
}

impl OpenFile {
    async fn create(
        client: &NfsClient,
        export: &str,
        name: &str,
        deadline: Instant,
    ) -> Result<Self, RequestError> {
        const READ_WRITE_WITHOUT_DELEGATION: u32 = 0x403;
        let mut session = boot(client, deadline).await?;
        session.call(&[Xdr::of(&[RECLAIM_COMPLETE, 0])]).await?;
        let mut folder = Xdr::of(&[PUTROOTFH]);
        for part in export.split('/').filter(|it| !it.is_empty()) {
            folder = look_up(&mut session, folder, part).await?;
        }
        let open = Xdr::of(&[OPEN, 0, READ_WRITE_WITHOUT_DELEGATION, 0]);
        let open = open.fixed(&session.client_id).opaque(b"open");
        // Create it unless it exists, with the mode as its only attribute, by name (§18.16).
        let open = open.words(&[1, 0, 2, 0, 2, 4, 0o600, 0]);
        let open = [folder.clone(), open.opaque(name.as_bytes())];
        Ok(Self {
            state: session.call(&open).await?.fixed(STATE_ID_BYTES)?,
            file: look_up(&mut session, folder.clone(), name).await?,
            folder,
            session,
        })
    }

    /// Returns false if another client has the lock.
    async fn lock(&mut self) -> Result<bool, RequestError> {
        // A write lock on the whole file, for a new lock owner (§18.10).
        let lock = Xdr::of(&[LOCK, 2, 0, 0, 0, u32::MAX, u32::MAX, 1, 0]).fixed(&self.state);
        let lock = lock.words(&[0]).fixed(&self.session.client_id);
        let lock = [self.file.clone(), lock.opaque(b"lock")];
        match self.session.call(&lock).await {
            Err(RequestError::Status(DENIED)) => return Ok(false),
            reply => self.state = reply?.fixed(STATE_ID_BYTES)?,
        }
        Ok(true)
    }

    /// Writes the client's ID to the start of the file, synchronously (§18.32).
    async fn write(&mut self) -> Result<(), RequestError> {
        let write = Xdr::of(&[WRITE]).fixed(&self.state).words(&[0, 0, 2]);
        let write = [self.file.clone(), write.opaque(&self.session.client_id)];
        self.session.call(&write).await.map(drop)
    }
}

async fn look_up(session: &mut Session, folder: Xdr, name: &str) -> Result<Xdr, RequestError> {
    let lookup = Xdr::of(&[LOOKUP]).opaque(name.as_bytes());
    let mut reply = session.call(&[folder, lookup, Xdr::of(&[GETFH])]).await?;
    Ok(Xdr::of(&[PUTFH]).opaque(&reply.opaque()?))
}

#[cfg(test)]
mod tests;
