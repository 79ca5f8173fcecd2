//! Keeps a disposable VM for each user and backup that is being browsed.
//!
//! ```text
//!   connect ─► Opening ──admitted, VM started, backup opened──► Ready
//!                 └───────────► Ended ◄── idle, unwanted, failed ──┘
//! ```
//! The replicated state admits a reader and reserves its memory. Its loop runs one task for each
//! reader, and removes the records that have no task, such as those of an earlier daemon. This
//! module does not know what the guest says.

mod disks;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use api::ids::{BackupId, TaskId};
use api::{ApiError, ErrorCode};
use hostd_backup::Progress;
use hostd_state::Fault;
use hostd_state::jobs::backups::BackupChange;
use hostd_sys::tasks::spawn_blocking;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};
use tracing::info;

use super::source::Open;
use super::{Backups, propose, wait_fault};
use crate::cluster::ProposeError;
use crate::host::{ReaderVm, SystemApi};
use crate::loops::Pacer;
use crate::metrics::Metrics;
use crate::workers::Workers;

/// A reader ends when it has moved no byte for this long, even if it has connections.
const IDLE_SECONDS_MAX: u32 = 300;
/// A reader that has had no connection for this long yields to a prune, maintenance or other users.
const YIELD_SECONDS: u32 = 30;
/// Even a download yields after this long.
const UNWANTED_SECONDS_MAX: u32 = 86_400;
/// Less than the time for which another host waits for the answer to a forwarded request.
const CONNECT_WITHIN: Duration = Duration::from_secs(30);
const CONNECTIONS_MAX: usize = 8;
const BOOT_POLL: Duration = Duration::from_millis(50);

/// Why the files of a backup cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReaderError {
    /// The cluster has not admitted the VM.
    #[error(transparent)]
    Admission(#[from] ProposeError),
    /// The target with this name could not be read.
    #[error("could not read from backup target `{0}`: {cause}", cause = .1.cause)]
    Repository(String, Fault),
    /// The opening continues, and waits for this.
    #[error("the backup is still being opened: {0}")]
    Opening(String),
    /// The VM did not start, or has exited.
    #[error("the VM that reads the backup has failed: {0}")]
    Vm(String),
    /// All connections are in use.
    #[error("{CONNECTIONS_MAX} requests already read from this backup")]
    Busy,
    /// The reader was ended.
    #[error("the backup has been closed")]
    Closed,
}

impl From<ReaderError> for ApiError {
    fn from(error: ReaderError) -> Self {
        let message = error.to_string();
        match error {
            ReaderError::Admission(error) => error.into(),
            ReaderError::Repository(_, fault) => {
                let code = fault.code.error_code().unwrap_or(ErrorCode::Unavailable);
                Self::new(code, message, fault.next)
            }
            ReaderError::Vm(_) => {
                let hint = "repeat the request, or restore the whole disk";
                Self::new(ErrorCode::Internal, message, hint)
            }
            ReaderError::Busy => Self::new(ErrorCode::Exhausted, message, "wait for a download"),
            ReaderError::Opening(_) | ReaderError::Closed => {
                Self::new(ErrorCode::Unavailable, message, "repeat the request")
            }
        }
    }
}

/// The readers of this host.
pub struct FileReaders {
    backups: Arc<Backups>,
    system: Arc<dyn SystemApi>,
    metrics: Metrics,
    /// An ended reader stays here until it has released the repository's lock.
    readers: watch::Sender<Vec<Arc<Reader>>>,
}

struct Reader {
    id: TaskId,
    backup: BackupId,
    user: String,
    /// The name of the backup's target.
    target: String,
    phase: watch::Sender<Phase>,
    /// The latest read of a damaged chunk, which does not end the reader.
    damage: watch::Sender<Option<ReaderError>>,
    progress: Arc<Progress>,
    connections: Arc<Semaphore>,
    /// The seconds since a connection has last moved a byte.
    idle_seconds: AtomicU32,
    /// The seconds since the last connection or attempt has ended.
    unused_seconds: AtomicU32,
}

#[derive(Clone)]
enum Phase {
    Opening,
    Ready(Arc<dyn ReaderVm>),
    Ended(ReaderError),
}

/// A stream to the guest of a reader. The reader yields to nobody while the stream is in use.
pub struct Connection {
    stream: UnixStream,
    reader: Arc<Reader>,
    damage: watch::Receiver<Option<ReaderError>>,
    _permit: OwnedSemaphorePermit,
}

impl FileReaders {
    pub(crate) fn new(backups: Arc<Backups>, system: Arc<dyn SystemApi>, metrics: Metrics) -> Self {
        Self {
            backups,
            system,
            metrics,
            readers: watch::Sender::new(Vec::new()),
        }
    }

    /// Connects to the guest that reads `backup` for `user`, and starts it if there is none. The
    /// caller has checked the user's permission. Cancel safe.
    pub async fn connect(
        self: &Arc<Self>,
        backup: BackupId,
        user: &str,
    ) -> Result<Connection, ReaderError> {
        // The reader that was found can end before it is used.
        match self.reader_of(backup, user).connect().await {
            Err(ReaderError::Closed) => self.reader_of(backup, user).connect().await,
            other => other,
        }
    }

    /// Lets time pass for the idle limits, so that tests need not wait.
    #[doc(hidden)]
    pub fn age(&self, seconds: u32) {
        for reader in self.readers.borrow().iter() {
            reader.age(seconds);
        }
    }

    fn reader_of(&self, backup: BackupId, user: &str) -> Arc<Reader> {
        let target = self.backups.cluster.read(|state| {
            let target = state.backup_target(state.backup(backup)?.target)?;
            Some(target.name.to_string())
        });
        let mut reader = Arc::new(Reader {
            id: TaskId::mint(),
            backup,
            user: user.to_owned(),
            target: target.unwrap_or_default(),
            phase: watch::Sender::new(Phase::Opening),
            damage: watch::Sender::new(None),
            progress: Arc::default(),
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            idle_seconds: AtomicU32::new(0),
            unused_seconds: AtomicU32::new(0),
        });
        self.readers.send_if_modified(|all| {
            let is_own = |it: &&Arc<Reader>| it.backup == backup && it.user == user;
            let own = all.iter().filter(is_own).find(|it| !it.has_ended());
            let own = own.cloned();
            let is_new = own.is_none();
            match own {
                Some(own) => reader = own,
                None => all.push(reader.clone()),
            }
            is_new
        });
        reader
    }

    pub(crate) async fn run(self: Arc<Self>, mut pacer: Pacer) {
        let mut workers = Workers::<TaskId>::new();
        pacer.wake_on(self.readers.subscribe());
        loop {
            pacer.next().await;
            workers.reap();
            let readers = self.readers.borrow().clone();
            for reader in readers {
                // A `Running` that is dropped unused would end the reader.
                if !workers.contains(&reader.id) {
                    workers.spawn(reader.id, Running(self.clone(), reader).supervise());
                }
            }
            if let Err(error) = self.release().await {
                pacer.back_off(&error);
            }
        }
    }

    fn records(&self) -> Vec<TaskId> {
        (self.backups.cluster).read(|state| state.file_readers_on(self.backups.host))
    }

    /// Removes the records of this host that have no reader.
    async fn release(&self) -> Result<(), ProposeError> {
        let mut readers = self.records();
        readers.retain(|id| self.readers.borrow().iter().all(|it| it.id != *id));
        match readers.is_empty() {
            true => Ok(()),
            false => {
                propose(
                    &self.backups.cluster,
                    BackupChange::ReadersClose { readers },
                )
                .await
            }
        }
    }

    /// Has the cluster record a reader. At a limit, unused readers make room.
    async fn admit(&self, reader: &Reader) -> Result<(), ProposeError> {
        loop {
            let change = BackupChange::ReaderOpen {
                reader: reader.id,
                backup: reader.backup,
                host: self.backups.host,
            };
            let before = self.records();
            let refused = match propose(&self.backups.cluster, change).await {
                Err(ProposeError::Refused(it)) if it.code == ErrorCode::Exhausted => it,
                other => return other,
            };
            let other = self.dispensable(reader);
            if let Some(other) = &other {
                other.end(ReaderError::Closed);
                let mut readers = self.readers.subscribe();
                let is_gone = |all: &Vec<Arc<Reader>>| all.iter().all(|it| it.id != other.id);
                drop(readers.wait_for(is_gone).await);
            }
            self.release().await?;
            if other.is_none() && self.records() == before {
                return Err(refused.into());
            }
        }
    }

    /// A reader that has ended, or an unused one that has the same user or should yield.
    fn dispensable(&self, new: &Reader) -> Option<Arc<Reader>> {
        let all = self.readers.borrow().clone();
        let others = all.into_iter().filter(|it| {
            let yields = it.user == new.user || it.unused() >= YIELD_SECONDS;
            it.id != new.id && (it.has_ended() || (it.is_ready() && yields && !it.is_in_use()))
        });
        others.max_by_key(|it| (it.has_ended(), it.unused()))
    }

    /// Returns only when the reader fails. The backup is left in `open`.
    async fn serve(&self, reader: &Reader, open: &mut Option<Open>) -> Result<(), ReaderError> {
        self.admit(reader).await?;
        let sizes = self.backups.cluster.read(|state| {
            let disks = &state.backup(reader.backup)?.stored.as_ref()?.contents.disks;
            Some(Vec::from_iter(disks.iter().map(|it| it.size.0 << 20)))
        });
        let failed = |error: io::Error| ReaderError::Vm(error.to_string());
        let sizes = sizes.ok_or(ReaderError::Closed)?;
        let (sockets, theirs) = disks::sockets(&sizes).map_err(failed)?;
        let system = self.system.clone();
        // The guest boots while the repository's index is loaded.
        let starting = spawn_blocking(move || system.start_reader(theirs));
        let vm = starting.await.map_err(io::Error::other).map_err(failed)?;
        let vm: Arc<dyn ReaderVm> = vm.map_err(failed)?.into();
        let opening = (self.backups).open_disks(reader.backup, sizes.len(), &reader.progress);
        let open = open.insert(opening.await.map_err(|it| reader.repository_error(it))?);
        reader.advance(Phase::Ready(vm));
        info!(backup = %reader.backup, "opened a backup for browsing");
        disks::serve(reader, open, sockets, &self.metrics).await;
        // The VM has exited, which `expire` reports with the cause.
        std::future::pending().await
    }

    /// Returns when the reader should end.
    async fn expire(&self, reader: &Reader) -> ReaderError {
        let (mut was_recorded, mut unwanted_seconds) = (false, 0);
        loop {
            sleep(Duration::from_secs(1)).await;
            reader.age(1);
            if let Some(error) = reader.failure() {
                return error;
            }
            was_recorded |= reader.is_ready();
            let is_unwanted =
                (self.backups.cluster).read(|it| it.is_file_reader_unwanted(reader.id));
            was_recorded |= is_unwanted.is_some();
            unwanted_seconds += u32::from(is_unwanted == Some(true));
            let yields = (reader.unused() >= YIELD_SECONDS && !reader.is_in_use())
                || unwanted_seconds >= UNWANTED_SECONDS_MAX;
            if is_unwanted.map_or(was_recorded, |it| it && yields)
                || reader.idle_seconds.load(Relaxed) >= IDLE_SECONDS_MAX
            {
                return ReaderError::Closed;
            }
        }
    }
}

/// Ends a reader when its task ends, even by a panic or with the daemon's loops.
struct Running(Arc<FileReaders>, Arc<Reader>);

impl Running {
    async fn supervise(self) {
        let (readers, reader, mut open) = (&self.0, &self.1, None);
        let error = tokio::select! {
            result = readers.serve(reader, &mut open) => result.err().unwrap_or(ReaderError::Closed),
            error = readers.expire(reader) => error,
            error = reader.ended() => error,
        };
        info!(backup = %reader.backup, %error, "browsing a backup has ended");
        reader.end(error);
        if let Some(open) = open {
            open.close().await;
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.1.end(ReaderError::Closed);
        self.1.progress.cancel();
        (self.0.readers).send_modify(|all| all.retain(|it| it.id != self.1.id));
    }
}

impl Reader {
    async fn connect(self: Arc<Self>) -> Result<Connection, ReaderError> {
        let permit = self.connections.clone().try_acquire_owned();
        let permit = permit.map_err(|_| ReaderError::Busy)?;
        self.unused_seconds.store(0, Relaxed);
        let damage = self.damage.subscribe();
        let connecting = async {
            loop {
                let phase = self.phase.borrow().clone();
                if let Phase::Ready(vm) = phase
                    && let Ok(stream) = vm.connect().await
                {
                    return stream;
                }
                sleep(BOOT_POLL).await;
            }
        };
        let stream = tokio::select! {
            stream = timeout(CONNECT_WITHIN, connecting) => stream.map_err(|_| self.delay())?,
            error = self.ended() => return Err(error),
        };
        self.idle_seconds.store(0, Relaxed);
        Ok(Connection {
            stream,
            reader: self,
            damage,
            _permit: permit,
        })
    }

    fn delay(&self) -> ReaderError {
        let target = &self.target;
        ReaderError::Opening(match self.progress.wait() {
            Some(wait) => format!("backup target `{target}`: {}", wait_fault(wait).cause),
            None if self.is_ready() => "the VM that reads it does not answer yet".to_owned(),
            None => format!("backup target `{target}` is slow"),
        })
    }

    fn repository_error(&self, fault: Fault) -> ReaderError {
        ReaderError::Repository(self.target.clone(), fault)
    }

    /// The first end is final. Leaving [`Phase::Ready`] ends the VM.
    fn advance(&self, next: Phase) {
        self.phase.send_modify(|phase| {
            if !matches!(phase, Phase::Ended(_)) {
                *phase = next;
            }
        });
    }

    fn end(&self, error: ReaderError) {
        self.advance(Phase::Ended(error));
    }

    fn is_ready(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Ready(_))
    }

    fn has_ended(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Ended(_))
    }

    async fn ended(&self) -> ReaderError {
        let mut phase = self.phase.subscribe();
        drop(phase.wait_for(|it| matches!(it, Phase::Ended(_))).await);
        self.failure().unwrap_or(ReaderError::Closed)
    }

    fn failure(&self) -> Option<ReaderError> {
        match &*self.phase.borrow() {
            Phase::Opening => None,
            Phase::Ready(vm) => vm.exit().map(ReaderError::Vm),
            Phase::Ended(error) => Some(error.clone()),
        }
    }

    fn is_in_use(&self) -> bool {
        self.connections.available_permits() < CONNECTIONS_MAX
    }

    fn unused(&self) -> u32 {
        self.unused_seconds.load(Relaxed)
    }

    fn age(&self, seconds: u32) {
        self.idle_seconds.fetch_add(seconds, Relaxed);
        if !self.is_in_use() {
            self.unused_seconds.fetch_add(seconds, Relaxed);
        }
    }
}

impl Connection {
    /// Why the reader has ended, or the damage that it has met since this connection was made.
    pub fn failure(&self) -> Option<ReaderError> {
        let is_new = self.damage.has_changed().unwrap_or(false);
        let damage = self.damage.borrow().clone().filter(|_| is_new);
        self.reader.failure().or(damage)
    }

    /// Ends the reader's VM. The next connection starts another.
    pub fn end_session(&self) {
        self.reader.end(ReaderError::Closed);
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_read(context, buffer);
        if result.is_ready() {
            self.reader.idle_seconds.store(0, Relaxed);
        }
        result
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
