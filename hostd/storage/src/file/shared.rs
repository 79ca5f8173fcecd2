//! A shared pool on this host: [`FileVolumes`] in a folder of a server that may be away.
//!
//! ```text
//! DATA/pools/<pool>/                    where it is mounted
//! DATA/pools/<pool>/limiquantix-pool    the pool's id: written by the first host that has the pool
//! ```
//! What asks a server that is away waits in the kernel, for as long as that lasts. So every call runs on threads of the pool's own, and
//! whoever asked is told after a moment that the server does not answer. What was begun is finished when it does again.
//!
//! An export without the mark is not the pool, if that has been there before: a server that has not mounted its own disk exports
//! an empty folder, and all volumes would seem to be lost.

use std::fs::{self, File};
use std::future::Future;
use std::io::{self, Write};
use std::mem;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api::FaultCode;
use api::ids::{HostId, PoolId};
use api::pools::PoolKind;
use futures_util::future::{BoxFuture, FutureExt};
use hostd_state::Fault;
use hostd_sys::fault;
use hostd_sys::report::chain;
use hostd_sys::tasks::spawn_blocking;
use rustix::fs::Access;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::convert::Converter;
use crate::convert_process::ConvertProcess;
use crate::error::{StorageError, at};
use crate::file::counter::{self, CounterPlan};
use crate::file::nfs::{MountError, reads_zeroes};
use crate::file::unfinished::{publish, unfinished};
use crate::file::{FileVolumes, blocking, open_locked};
use crate::mounts::{KernelMounts, Mounts};

/// The file by which a pool is known.
pub(crate) const MARK: &str = "limiquantix-pool";
/// The second line of that file once the pool has had an encrypted volume. Releases before 0.5.0
/// compare the whole file, and refuse the pool with the first 64 characters in their error.
const GUARD: &str = "encrypted: needs 0.5.0";
/// A server that takes longer to say how it is, is away.
const LOOK_WITHIN: Duration = Duration::from_secs(10);
/// The first mount may take longer: a busy host needs a while to load its NFS client.
const FIRST_MOUNT_LIMIT: Duration = Duration::from_secs(90);
/// A short call that takes longer makes the host check whether the server still responds.
const ASK_PATIENCE: Duration = Duration::from_secs(1);
/// A server that does not answer that check within this time is unavailable.
const CHECK_LIMIT: Duration = Duration::from_secs(4);
/// How long a short call may take on a server that responds. Its caller's other work waits too.
const ASK_LIMIT: Duration = Duration::from_secs(20);
/// How many calls may wait for a server at a time; others wait for them. The steps of VMs must
/// leave threads for the probe.
const THREADS_MAX: usize = 64;

/// A pool that this host shall have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolPlan {
    /// Which.
    pub pool: PoolId,
    /// What it is made of.
    pub kind: PoolKind,
    /// Some host has had it: it carries its mark.
    pub founded: bool,
}

/// Where a host keeps its pools.
#[derive(Debug, Clone)]
pub struct Place {
    /// The host's data folder, with the images that volumes are made of.
    pub data: PathBuf,
    /// Who this host is for servers.
    pub host: HostId,
}

/// Why a pool can not be used.
#[derive(Debug, thiserror::Error)]
pub enum PoolError {
    /// It could not be mounted.
    #[error(transparent)]
    Mount(#[from] MountError),
    /// The server lets us look only.
    #[error("this host has no write access to the export")]
    ReadOnly(#[source] io::Error),
    /// Another pool is there, perhaps another cluster's.
    #[error("the export belongs to another pool, `{other}`")]
    Taken {
        /// What its mark says.
        other: String,
    },
    /// A volume is locked, although this cluster has not used the pool yet.
    #[error("another cluster is using a volume in the export")]
    InUse,
    /// It was the pool, and is not any more.
    #[error("the export does not contain the pool: the file `{MARK}` is missing")]
    Changed,
    /// The file system.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl From<PoolError> for Fault {
    fn from(error: PoolError) -> Self {
        let (code, next) = match &error {
            PoolError::Mount(MountError::Refused { .. }) => (
                FaultCode::PoolRefused,
                "check that the server exports this path to this host over NFS 4.1 or later",
            ),
            PoolError::Mount(MountError::NoClient(_)) => {
                (FaultCode::PoolUnsupported, "update or reinstall the host")
            }
            PoolError::Mount(_) => (
                FaultCode::PoolUnreachable,
                "check the server and the network; the host retries automatically",
            ),
            PoolError::ReadOnly(_) => (
                FaultCode::PoolReadOnly,
                "export the path read-write to all hosts",
            ),
            PoolError::Taken { .. } => (
                FaultCode::PoolTaken,
                "use a separate export for each pool; if the other pool no longer exists, delete this one and create it with `--former-id`",
            ),
            PoolError::InUse => (
                FaultCode::PoolTaken,
                "power off its hosts; this host then retries",
            ),
            PoolError::Changed => (
                FaultCode::PoolChanged,
                "check that the server has mounted the exported disk; the export is not modified until then",
            ),
            PoolError::Storage(_) => (
                FaultCode::PoolError,
                "check the server; the host retries automatically",
            ),
        };
        fault(code, chain(&error), next)
    }
}

/// A shared pool on this host.
#[derive(Debug, Clone)]
pub struct SharedPool {
    folder: PathBuf,
    place: Place,
    threads: Arc<Threads>,
    pub(crate) mounts: Arc<dyn Mounts>,
    pub(crate) converter: Arc<dyn Converter>,
    /// Its volumes, while it is mounted and known to be the pool.
    files: Arc<Mutex<Option<FileVolumes>>>,
    /// The server and export for which the mount was made.
    pub(crate) address: Option<Arc<PoolKind>>,
    /// Whether the next probe adds [`GUARD`].
    wants_guard: Arc<AtomicBool>,
    /// Somebody has waited for the server in vain since it was looked at last.
    silent: Arc<AtomicBool>,
    probes: Arc<tokio::sync::Mutex<Probes>>,
    /// The other pool whose marker the last probe found.
    pub(crate) former_id: Arc<Mutex<Option<PoolId>>>,
}

/// The progress of [`SharedPool::ensure`], which can outlast its caller's patience.
#[derive(Debug, Default)]
struct Probes {
    running: Option<JoinHandle<Result<(), PoolError>>>,
    /// Until when the running probe counts as connecting. Set only for the first mount.
    connecting_until: Option<Instant>,
    any_started: bool,
    /// The check of the counter, which yields the epoch in which it found lost writes.
    counting: Option<JoinHandle<io::Result<Option<u64>>>>,
}

/// Threads that may wait for ever. Nobody waits for them when they are not needed any more.
#[derive(Debug)]
struct Threads(Option<Runtime>);

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl SharedPool {
    /// A pool that is to be mounted by [`Self::ensure`].
    ///
    /// # Errors
    /// No threads can be had.
    pub fn new(pool: PoolId, place: Place) -> Result<Self, StorageError> {
        let folder = place.data.join("pools").join(pool.to_string());
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .max_blocking_threads(THREADS_MAX)
            .thread_name("pool")
            .enable_time()
            .build()
            .map_err(at("start threads for", &folder))?;
        Ok(Self {
            folder,
            place,
            threads: Arc::new(Threads(Some(runtime))),
            mounts: Arc::new(KernelMounts),
            converter: Arc::new(ConvertProcess::appliance()),
            files: Arc::default(),
            address: None,
            wants_guard: Arc::default(),
            silent: Arc::default(),
            probes: Arc::default(),
            former_id: Arc::default(),
        })
    }

    /// Mounts it if it is not, and sees that it answers and is what it was.
    ///
    /// # Errors
    /// It can not be used now.
    pub async fn ensure(&self, plan: PoolPlan) -> Result<(), Fault> {
        let mut probes = self.probes.try_lock().map_err(|_| silent())?;
        let Probes {
            running,
            connecting_until,
            any_started,
            ..
        } = &mut *probes;
        // A late result is stale, except that of the first mount, which someone may be waiting for.
        running.take_if(|probe| probe.is_finished() && connecting_until.is_none());
        let runtime = self.runtime().ok_or(StorageError::Worker)?;
        let mut patience = Duration::ZERO;
        let probe = running.get_or_insert_with(|| {
            let is_first_mount = !mem::replace(any_started, true) && !is_mounted(&self.folder);
            *connecting_until = is_first_mount.then(|| Instant::now() + FIRST_MOUNT_LIMIT);
            patience = LOOK_WITHIN;
            let pool = self.clone();
            runtime.spawn_blocking(move || pool.look(&plan))
        });
        let Ok(result) = timeout(patience, probe).await else {
            if connecting_until.is_some_and(|until| Instant::now() < until) {
                return Err(connecting());
            }
            self.silent.store(true, Ordering::Relaxed);
            return Err(silent());
        };
        (*running, *connecting_until) = (None, None);
        result.map_err(|_| StorageError::Worker)??;
        self.silent.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// See [`crate::pools::HostVolumes::lost_writes`]. The check is apart from the probe, because
    /// a slow flush or a full server must not make the pool unavailable.
    pub(crate) fn lost_writes(&self, pool: PoolId, plan: CounterPlan) -> Option<u64> {
        let (mut probes, runtime) = (self.probes.try_lock().ok()?, self.runtime()?);
        let finished = probes.counting.take_if(|it| it.is_finished());
        probes.counting.get_or_insert_with(|| {
            let (folder, place) = (self.folder.clone(), self.place.clone());
            runtime.spawn_blocking(move || {
                Ok(counter::check(&folder, pool, &place, plan)?.then_some(plan.epoch))
            })
        });
        let checked = finished?.now_or_never()?.ok()?;
        checked.unwrap_or_else(|error| {
            tracing::warn!(%pool, %error, "could not check a pool for lost writes; retrying");
            None
        })
    }

    /// Whether the pool was mounted from another server or export.
    pub(crate) fn is_mounted_elsewhere(&self, kind: &PoolKind) -> bool {
        self.address.as_deref().is_some_and(|it| it != kind)
    }

    /// See [`hostd_state::State::excludes_old_releases`]. Takes effect in [`Self::ensure`].
    pub(crate) fn exclude_old_releases(&self) {
        self.wants_guard.store(true, Ordering::Relaxed);
    }

    fn look(&self, plan: &PoolPlan) -> Result<(), PoolError> {
        let known = self.files().is_some();
        if !known && !is_mounted(&self.folder) {
            fs::create_dir_all(&self.folder).map_err(at("create", &self.folder))?;
            self.mounts.mount(self.place.host, plan, &self.folder)?;
        }
        if !known {
            // The mount tests the server with the marker file, which a new pool gets only now.
            // `look_inside` reports an error of this check.
            let _ = check_mark(&self.folder, plan.pool, plan.founded);
            if reads_zeroes(&self.folder.join(MARK)) {
                let unmounted = self.mounts.unmount(&self.folder);
                unmounted.map_err(at("unmount", &self.folder))?;
                self.mounts.mount(self.place.host, plan, &self.folder)?;
            }
        }
        let looked = self.look_inside(plan);
        *hostd_sys::lock(&self.former_id) = match &looked {
            Err(PoolError::Taken { other }) => other.lines().next().and_then(|it| it.parse().ok()),
            _ => None,
        };
        let gone = match &looked {
            Err(PoolError::Changed | PoolError::Taken { .. } | PoolError::ReadOnly(_)) => true,
            Err(PoolError::Storage(StorageError::Io { source, .. })) => {
                source.kind() == io::ErrorKind::StaleNetworkFileHandle
            }
            _ => false,
        };
        if gone {
            // What the server has there by then is seen only by mounting it anew.
            self.forget();
            self.mounts
                .unmount(&self.folder)
                .map_err(at("unmount", &self.folder))?;
        }
        looked
    }

    fn look_inside(&self, plan: &PoolPlan) -> Result<(), PoolError> {
        // Of all that may be asked, this is surely asked of the server.
        rustix::fs::statvfs(&self.folder).map_err(at("inspect", &self.folder))?;
        check_mark(&self.folder, plan.pool, plan.founded)?;
        // A full server must not make the pool unavailable.
        if self.wants_guard.load(Ordering::Relaxed)
            && let Err(error) = add_guard(&self.folder, plan.pool)
        {
            tracing::warn!(pool = %plan.pool, %error, "could not update a pool's marker; retrying");
        }
        if self.files().is_none() {
            rustix::fs::access(&self.folder, Access::WRITE_OK)
                .map_err(|errno| PoolError::ReadOnly(errno.into()))?;
            let stored = (!plan.founded).then(|| fs::read_dir(self.folder.join("volumes")));
            for entry in stored.into_iter().flatten().flatten().flatten() {
                let opened = open_locked(&entry.path(), true);
                if let Err(StorageError::Locked { .. } | StorageError::Busy { .. }) = opened {
                    return Err(PoolError::InUse);
                }
            }
            let files = FileVolumes::open_shared(&self.folder, &self.place.data)?;
            let files = files.with_converter(self.converter.clone());
            *self.files.lock().unwrap_or_else(PoisonError::into_inner) = Some(files);
        }
        Ok(())
    }

    fn runtime(&self) -> Option<tokio::runtime::Handle> {
        let own = || Some(self.threads.0.as_ref()?.handle().clone());
        self.mounts.runtime().or_else(own)
    }

    /// Its volumes.
    fn files(&self) -> Option<FileVolumes> {
        let files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        files.clone()
    }

    /// Serves `files`, which are mounted already, on this pool's threads.
    pub(crate) fn over(&self, files: FileVolumes) -> Self {
        Self {
            files: Arc::new(Mutex::new(Some(files))),
            silent: Arc::default(),
            ..self.clone()
        }
    }

    /// Whether a clone of this value exists.
    pub(crate) fn is_borrowed(&self) -> bool {
        Arc::strong_count(&self.files) > 1
    }

    pub(crate) fn mark_responsive(&self) {
        self.silent.store(false, Ordering::Relaxed);
    }

    fn forget(&self) {
        let mut files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        *files = None;
    }

    /// Does something with its volumes that is soon done.
    ///
    /// # Errors
    /// `pool_away` if it is not mounted or its server does not answer, or what came of the work.
    pub async fn ask<R, F>(
        &self,
        work: impl FnOnce(FileVolumes) -> F + Send + 'static,
    ) -> Result<R, Fault>
    where
        R: Send + 'static,
        F: Future<Output = Result<R, Fault>> + Send + 'static,
    {
        self.ask_within(ASK_LIMIT, work).await
    }

    pub(crate) async fn ask_within<R, F>(
        &self,
        limit: Duration,
        work: impl FnOnce(FileVolumes) -> F + Send + 'static,
    ) -> Result<R, Fault>
    where
        R: Send + 'static,
        F: Future<Output = Result<R, Fault>> + Send + 'static,
    {
        // One who waited in vain is enough.
        if self.silent.load(Ordering::Relaxed) {
            return Err(silent());
        }
        let files = self.files().ok_or_else(not_there)?;
        tokio::select! {
            biased;
            result = self.within(limit, work(files.clone())) => result?,
            fault = self.unresponsive(files) => Err(fault),
        }
    }

    /// Returns once the server stops responding. A call makes many requests, so its duration alone
    /// cannot tell a slow server from a lost server.
    async fn unresponsive(&self, files: FileVolumes) -> Fault {
        loop {
            tokio::time::sleep(ASK_PATIENCE).await;
            let files = files.clone();
            // An error is a response too.
            let request = move || Ok(rustix::fs::statvfs(&files.volumes).is_ok());
            let check = async { drop(blocking(request).await) };
            if let Err(fault) = self.within(CHECK_LIMIT, check).await {
                return fault;
            }
        }
    }

    /// Does something with its volumes that takes as long as it takes.
    ///
    /// # Errors
    /// The same.
    pub async fn work<R, F>(
        &self,
        work: impl FnOnce(FileVolumes) -> F + Send + 'static,
    ) -> Result<R, Fault>
    where
        R: Send + 'static,
        F: Future<Output = Result<R, Fault>> + Send + 'static,
    {
        let files = self.files().ok_or_else(not_there)?;
        self.within(Duration::MAX, work(files)).await?
    }

    async fn within<R: Send + 'static>(
        &self,
        patience: Duration,
        work: impl Future<Output = R> + Send + 'static,
    ) -> Result<R, Fault> {
        let runtime = self.runtime().ok_or(StorageError::Worker)?;
        let work: BoxFuture<'static, R> = Box::pin(work);
        match timeout(patience, runtime.spawn(work)).await {
            Ok(done) => Ok(done.map_err(|_| StorageError::Worker)?),
            Err(_) => {
                self.silent.store(true, Ordering::Relaxed);
                Err(silent())
            }
        }
    }

    /// Has nothing to do with it any more. Its files stay where they are.
    ///
    /// # Errors
    /// What the kernel said.
    pub async fn give_up(&self) -> Result<(), Fault> {
        self.forget();
        let (folder, mounts) = (self.folder.clone(), self.mounts.clone());
        let unmounted = self.within(LOOK_WITHIN, async move {
            let unmounted = spawn_blocking(move || {
                mounts.unmount(&folder).map_err(at("unmount", &folder))?;
                match fs::remove_dir(&folder) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => {
                        Err(at("remove", &folder)(error))
                    }
                    _ => Ok(()),
                }
            });
            unmounted.await.unwrap_or(Err(StorageError::Worker))
        });
        Ok(unmounted.await??)
    }
}

/// The server does not answer.
fn silent() -> Fault {
    fault(
        FaultCode::PoolAway,
        "the pool's server is not responding",
        "check the server and the network; pending operations resume when the server is back",
    )
}

/// The first connection to a pool is still in progress. This is not a failure yet.
pub(crate) fn connecting() -> Fault {
    fault(
        FaultCode::PoolConnecting,
        "this host is still connecting to the pool",
        "try again shortly",
    )
}

fn not_there() -> Fault {
    fault(
        FaultCode::PoolAway,
        "this host has not mounted the pool yet",
        "check the pool's condition; the host retries automatically",
    )
}

/// Something is mounted there.
fn is_mounted(folder: &Path) -> bool {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let mut places = mounts.lines().filter_map(|line| line.split(' ').nth(1));
    places.any(|place| Path::new(place) == folder)
}

/// Sees whether the folder is the pool. One that nobody has had yet is marked: of several hosts, and clusters, one does it.
fn check_mark(folder: &Path, pool: PoolId, founded: bool) -> Result<(), PoolError> {
    let path = folder.join(MARK);
    if !founded && !path.exists() {
        let new = unfinished(folder, MARK);
        let file = File::create_new(&new).and_then(|mut file| {
            file.write_all(format!("{pool}\n").as_bytes())?;
            file.sync_all().map(|()| file)
        });
        let file = file.map_err(|error| match error.kind() {
            io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied => {
                PoolError::ReadOnly(error)
            }
            _ => at("create", &new)(error).into(),
        })?;
        publish(file, &new, &path, folder)?;
    }
    match fs::read_to_string(&path) {
        Ok(mark) if is_mark_of(&mark, pool) => Ok(()),
        Ok(mark) => Err(PoolError::Taken {
            other: mark.trim().chars().take(64).collect(),
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(PoolError::Changed),
        Err(error) => Err(at("read", &path)(error).into()),
    }
}

/// Also accepts a [`GUARD`] whose write was interrupted.
fn is_mark_of(mark: &str, pool: PoolId) -> bool {
    let rest = mark.trim().strip_prefix(&pool.to_string());
    rest.is_some_and(|it| GUARD.starts_with(it.trim_end_matches('\0').trim()))
}

/// Writes in place, because a new file would be a stale handle to other hosts, which then unmount
/// the pool. All hosts write the same bytes.
fn add_guard(folder: &Path, pool: PoolId) -> io::Result<()> {
    let (path, wanted) = (folder.join(MARK), format!("{pool}\n{GUARD}\n"));
    let mark = fs::read_to_string(&path)?;
    if mark.contains(GUARD) || !is_mark_of(&mark, pool) {
        return Ok(());
    }
    let mut file = File::options().write(true).open(path)?;
    file.write_all(wanted.as_bytes())?;
    file.sync_all()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    fn place(data: &Path) -> Place {
        Place {
            data: data.to_owned(),
            host: HostId::mint(),
        }
    }

    #[test]
    fn a_pool_is_marked_once_and_nothing_else_is_taken_for_it() {
        let folder = tempfile::tempdir().unwrap();
        let (ours, theirs) = (PoolId::mint(), PoolId::mint());
        let changed = check_mark(folder.path(), ours, true).unwrap_err();
        assert!(matches!(changed, PoolError::Changed), "{changed}");
        check_mark(folder.path(), ours, false).unwrap();
        check_mark(folder.path(), ours, false).unwrap();
        check_mark(folder.path(), ours, true).unwrap();
        let taken = check_mark(folder.path(), theirs, false).unwrap_err();
        let says = matches!(&taken, PoolError::Taken { other } if *other == ours.to_string());
        assert!(says, "{taken}");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_guard_is_completed_after_an_interruption_and_only_in_its_own_pool() {
        let (folder, pool) = (tempfile::tempdir().unwrap(), PoolId::mint());
        let path = folder.path().join(MARK);
        for rest in ["", "\n", "\nencr", "\n\0\0\0"] {
            fs::write(&path, format!("{pool}{rest}")).unwrap();
            add_guard(folder.path(), PoolId::mint()).unwrap();
            check_mark(folder.path(), pool, true).unwrap();
            add_guard(folder.path(), pool).unwrap();
            check_mark(folder.path(), pool, true).unwrap();
            assert_eq!(
                fs::read_to_string(&path).unwrap(),
                format!("{pool}\nencrypted: needs 0.5.0\n")
            );
        }
        assert!(!is_mark_of(&format!("{pool}\na later guard\n"), pool));
    }

    /// As if the folder were mounted.
    pub(crate) fn mounted(data: &Path) -> SharedPool {
        let pool = SharedPool::new(PoolId::mint(), place(data)).unwrap();
        fs::create_dir_all(&pool.folder).unwrap();
        let files = FileVolumes::open_shared(&pool.folder, data).unwrap();
        *pool.files.lock().unwrap() = Some(files);
        pool
    }

    #[tokio::test]
    async fn who_waits_for_a_silent_server_is_told_and_the_next_one_at_once() {
        let data = tempfile::tempdir().unwrap();
        let pool = mounted(data.path());
        let list = |pool: &SharedPool| {
            let pool = pool.clone();
            async move {
                pool.ask(|files| async move { files.standalone().list().await })
                    .await
            }
        };
        assert_eq!(list(&pool).await.unwrap(), []);
        // The pool's own threads have another clock.
        tokio::time::pause();
        let hangs = pool.ask(|_| std::future::pending::<Result<(), Fault>>());
        assert_eq!(hangs.await.unwrap_err().code, FaultCode::PoolAway);
        let before = tokio::time::Instant::now();
        assert_eq!(list(&pool).await.unwrap_err().code, FaultCode::PoolAway);
        assert_eq!(before.elapsed(), Duration::ZERO);
    }

    #[tokio::test]
    async fn a_slow_call_completes_while_the_server_responds() {
        let data = tempfile::tempdir().unwrap();
        let slow = mounted(data.path());
        let call = slow.ask(|files| async move {
            tokio::time::sleep(ASK_PATIENCE * 2 + CHECK_LIMIT).await;
            files.standalone().list().await
        });
        assert_eq!(call.await, Ok(Vec::new()));
    }

    /// Mounts when the test allows it.
    #[derive(Debug)]
    struct SlowMounts(Mutex<std::sync::mpsc::Receiver<()>>);

    impl Mounts for SlowMounts {
        fn mount(&self, _: HostId, _: &PoolPlan, _: &Path) -> Result<(), PoolError> {
            let _ = self.0.lock().unwrap().recv();
            Ok(())
        }

        fn unmount(&self, _: &Path) -> io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_first_mount_is_no_failure_until_its_limit() {
        let data = tempfile::tempdir().unwrap();
        let plan = PoolPlan {
            pool: PoolId::mint(),
            kind: PoolKind::Nfs {
                server: "nas".into(),
                export: "/vms".into(),
            },
            founded: false,
        };
        let (allow, allowed) = std::sync::mpsc::channel();
        let mut pool = SharedPool::new(plan.pool, place(data.path())).unwrap();
        pool.mounts = Arc::new(SlowMounts(Mutex::new(allowed)));
        let code = async || pool.ensure(plan.clone()).await.unwrap_err().code;
        assert_eq!(
            [code().await, code().await],
            [const { FaultCode::PoolConnecting }; 2]
        );
        tokio::time::advance(FIRST_MOUNT_LIMIT).await;
        assert_eq!(code().await, FaultCode::PoolAway);
        drop(allow);
        tokio::time::resume();
        let mounted = async {
            while pool.ensure(plan.clone()).await.is_err() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(FIRST_MOUNT_LIMIT, mounted).await.unwrap();
        assert!(pool.folder.join(MARK).exists());
    }

    #[tokio::test]
    async fn a_pool_that_is_not_mounted_is_away() {
        let data = tempfile::tempdir().unwrap();
        let pool = SharedPool::new(PoolId::mint(), place(data.path())).unwrap();
        let asked = pool
            .ask(|files| async move { files.standalone().list().await })
            .await;
        assert_eq!(asked.unwrap_err().code, FaultCode::PoolAway);
    }
}
