//! restic's lock files: any number of shared locks, or one exclusive lock.
//!
//! A process writes its lock and then lists the others, so two conflicting processes cannot both
//! miss each other. A stale lock is removed before it is ignored. A holder that still finds its
//! own file therefore knows, without trusting any clock, that no conflicting operation has begun.
//!
//! Each refresh replaces the file. A lock is therefore stale once this process has seen the same
//! file for long enough. The date in the file only shortens that time.

use std::collections::{HashMap, HashSet};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, LazyLock, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fs, process};

use jiff::Timestamp;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

use crate::error::tolerate_damage;
use crate::id::Id;
use crate::index::IndexFile;
use crate::snapshot::system_time;
use crate::store::{Kind, Part, incompatible};
use crate::workers::locked;
use crate::{Error, Progress, Repository, Result, SnapshotId, Wait};

/// The age at which restic, too, considers a lock stale.
const STALE_AFTER: Duration = Duration::from_secs(30 * 60);
const LISTINGS_MAX: usize = 20;
/// Outlasts the time between two prunes.
const SIGHTINGS_KEEP: Duration = Duration::from_secs(8 * 86_400);

/// When each conflicting lock was first seen. Each job opens its own [`Repository`].
static OBSTACLES: LazyLock<Mutex<HashMap<Id, Instant>>> = LazyLock::new(Mutex::default);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Timing {
    pub(crate) refresh_every: Duration,
    /// A lock that could not be refreshed for this long is given up.
    pub(crate) valid_for: Duration,
    /// How long a shared lock waits for an exclusive one.
    pub(crate) wait_for: Duration,
    /// How long a lock must stay unchanged to be stale, if its date is old and otherwise.
    pub(crate) watch_for: (Duration, Duration),
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            refresh_every: Duration::from_secs(4 * 60),
            valid_for: Duration::from_secs(20 * 60),
            // Outlasts the lock of a prune that was killed.
            wait_for: STALE_AFTER + Duration::from_secs(60),
            // restic refreshes every 5 minutes.
            watch_for: (Duration::from_secs(6 * 60), STALE_AFTER),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct LockFile {
    pub(crate) time: Timestamp,
    pub(crate) exclusive: bool,
    #[serde(default)]
    pub(crate) hostname: String,
    #[serde(default)]
    pub(crate) pid: i32,
    /// Identifies the boot and PID namespace in which `pid` is valid. Host names are not unique.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pid_scope: Option<String>,
    #[serde(default)]
    pub(crate) role: Role,
    /// A snapshot that the holder will open again, and the holder's owner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) needs: Option<(SnapshotId, String)>,
}

/// Who holds a lock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    #[default]
    Ordinary,
    /// A client of a [`RepositoryServer`](crate::RepositoryServer).
    Remote,
    /// A reader that does not wait for prunes.
    Priority,
}

/// Refreshed by a thread until dropped.
pub(crate) struct Lock {
    holder: Arc<Holder>,
    refresher: Option<(Sender<()>, JoinHandle<()>)>,
}

struct Holder {
    repository: Repository,
    exclusive: bool,
    /// The current file and when its write began.
    current: Mutex<(Id, Instant)>,
}

impl Repository {
    /// Announces in each lock that `owner` needs the snapshot, and not only its data.
    pub fn needing(mut self, snapshot: SnapshotId, owner: String) -> Self {
        self.needs = Some((snapshot, owner));
        self
    }

    /// Whether a current lock of anyone but `owner` was taken through [`Self::needing`].
    pub fn is_needed_by_other(&self, snapshot: SnapshotId, owner: &str) -> Result<bool> {
        let matches = |lock: &LockFile| {
            let needs = lock.needs.as_ref().filter(|_| !lock.looks_stale());
            needs.is_some_and(|it| it.0 == snapshot && it.1 != owner)
        };
        // One listing can miss a lock whose file a refresh replaces.
        Ok(!self.locks_where(&matches)?.is_empty() || !self.locks_where(&matches)?.is_empty())
    }

    /// Removes the other site's locks, so that a prune can start. That site's running backups
    /// fail with [`Error::LockLost`].
    pub fn remove_remote_locks(&self) -> Result<()> {
        let locks = self.locks_of(Role::Remote)?;
        locks
            .iter()
            .try_for_each(|id| self.store.remove(Kind::Lock, id))
    }

    /// Tries each kind of request that backups, restores and prunes send to an S3 server, on a lock
    /// file. A full or read-only target passes if it can still be restored from.
    pub fn check_requests(&self) -> Result<()> {
        if self.store.as_s3().is_none() {
            return Ok(());
        }
        let id = match write(self, false) {
            Err(Error::Full) => return Ok(()),
            Err(Error::Denied(reason)) if !self.store.list(Kind::Snapshot)?.is_empty() => {
                tracing::warn!(
                    reason,
                    "the S3 target is read-only, so backups to it will fail"
                );
                return Ok(());
            }
            written => written?.0,
        };
        let check = || {
            if !self.store.list(Kind::Lock)?.iter().any(|it| it.0 == id) {
                return Err(incompatible("a new object is missing from its listing"));
            }
            let read = |part| self.store.read(Kind::Lock, &id, part);
            let whole = read(Part::Whole { bytes_max: 1 << 16 })?.unwrap_or_default();
            let (offset, length) = (8, 8);
            match read(Part::Range { offset, length })? {
                Some(part) if whole.get(8..16) == Some(&part) => Ok(()),
                _ => Err(incompatible("it returns wrong data for a range")),
            }
        };
        let checked = check();
        checked.and(self.store.remove(Kind::Lock, &id))
    }

    /// Whether there are exclusive locks, and all of their holders heed a priority lock.
    pub(crate) fn has_only_own_prunes(&self) -> Result<bool> {
        let is_foreign = |it: &LockFile| it.exclusive && it.pid_scope.is_none();
        Ok(!self.locks_where(&|it| it.exclusive)?.is_empty()
            && self.locks_where(&is_foreign)?.is_empty())
    }

    fn locks_of(&self, role: Role) -> Result<Vec<Id>> {
        self.locks_where(&|file| file.role == role)
    }

    fn locks_where(&self, matches: &dyn Fn(&LockFile) -> bool) -> Result<Vec<Id>> {
        let mut found = Vec::new();
        for (id, _) in self.store.list(Kind::Lock)? {
            if let Ok(Some(file)) = tolerate_damage(self.load::<LockFile>(Kind::Lock, &id))?
                && matches(&file)
            {
                found.push(id);
            }
        }
        Ok(found)
    }
}

impl Lock {
    /// Fails at once if another lock is in use. Waits to see whether an old lock is refreshed, and
    /// for an interrupted prune of this process to end.
    pub(crate) fn exclusive(repository: &Repository, progress: &Progress) -> Result<Self> {
        let is_own_prune =
            |it: &LockFile| it.exclusive && it.is_local() && it.pid == process::id().cast_signed();
        let may_end = |it: &LockFile| (it.looks_stale() && !it.has_exited()) || is_own_prune(it);
        let old = repository.locks_where(&may_end)?;
        let patience = match old.is_empty() {
            true => Duration::ZERO,
            false => repository.timing.watch_for.0,
        };
        for id in old {
            seen_for(id);
        }
        Self::acquire_within(repository, true, patience, progress)
    }

    /// Waits while an exclusive lock exists.
    pub(crate) fn shared(repository: &Repository, progress: &Progress) -> Result<Self> {
        Self::acquire_within(repository, false, repository.timing.wait_for, progress)
    }

    fn acquire_within(
        repository: &Repository,
        exclusive: bool,
        patience: Duration,
        progress: &Progress,
    ) -> Result<Self> {
        let (started, mut waiting) = (Instant::now(), None);
        loop {
            progress.check()?;
            let may_retry = started.elapsed() < patience;
            match Self::acquire(repository, exclusive) {
                Err(Error::Locked(holder)) if may_retry => {
                    progress.waits(&mut waiting, Wait::Lock(holder));
                    let pause = started.elapsed() / 2;
                    thread::sleep(pause.clamp(Duration::from_millis(50), Duration::from_secs(3)));
                }
                other => return other,
            }
        }
    }

    /// A shared lock that ignores all others, and stops a running prune at its next check.
    ///
    /// Until then, the prune deletes only packs that no index file names, or index files that it
    /// has already replaced. That is safe for readers, but not for backups.
    pub(crate) fn priority(repository: &Repository) -> Result<Self> {
        let mut repository = repository.clone();
        repository.role = Role::Priority;
        Self::acquire(&repository, false)
    }

    pub(crate) fn is_exclusive(&self) -> bool {
        self.holder.exclusive
    }

    /// Confirms on the target that the lock has been held without interruption.
    pub(crate) fn check(&self) -> Result<()> {
        if self.holder.exclusive && !self.holder.repository.locks_of(Role::Priority)?.is_empty() {
            return Err(Error::Locked("a restore or failover".into()));
        }
        // The guard keeps a refresh from replacing the file during the check.
        let current = locked(&self.holder.current);
        self.holder.check(*current)
    }

    /// Writes an index file. Without the lock, a prune may have deleted the packs that it names.
    pub(crate) fn save_index(&self, file: &IndexFile) -> Result<()> {
        self.check()?;
        let repository = &self.holder.repository;
        let (id, sealed) = repository.encode(file);
        (repository.store).write_while(Kind::Index, &id, sealed.into(), &|| self.check_age())
    }

    /// Deletes a file, unless the lock expires first. Does not confirm the lock on the target.
    pub(crate) fn remove(&self, kind: Kind, id: &Id) -> Result<()> {
        (self.holder.repository.store).remove_while(kind, id, &|| self.check_age())
    }

    /// An attempt that starts now ends before others consider the lock stale. Retries may not.
    fn check_age(&self) -> Result<()> {
        let written = locked(&self.holder.current).1;
        match written.elapsed() > self.holder.repository.timing.valid_for {
            true => Err(Error::LockLost),
            false => Ok(()),
        }
    }

    fn acquire(repository: &Repository, exclusive: bool) -> Result<Self> {
        // Checking first keeps a hopeless attempt from disturbing others.
        check_others(repository, exclusive, None)?;
        let current = write(repository, exclusive)?;
        let holder = Arc::new(Holder {
            repository: repository.clone(),
            exclusive,
            current: Mutex::new(current),
        });
        let mut lock = Self {
            holder: holder.clone(),
            refresher: None,
        };
        check_others(repository, exclusive, Some(current.0))?;
        let (stop, stopped) = mpsc::channel();
        let refresh = move || {
            let period = holder.repository.timing.refresh_every;
            // A write that was repeated for minutes leaves a file that is due at once.
            let pause = || {
                let age = locked(&holder.current).1.elapsed();
                period.saturating_sub(age).max(period / 8)
            };
            while stopped.recv_timeout(pause()) == Err(RecvTimeoutError::Timeout) {
                if let Err(error) = holder.refresh() {
                    tracing::warn!(%error, "could not refresh a backup repository lock");
                }
            }
        };
        let thread = thread::Builder::new()
            .name("backup-lock".into())
            .spawn(refresh);
        lock.refresher = Some((stop, thread.map_err(|_| Error::LockLost)?));
        Ok(lock)
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.refresher.take() {
            drop(stop);
            thread.join().ok();
        }
        self.holder.release(&locked(&self.holder.current).0);
    }
}

impl Holder {
    fn check(&self, (id, written): (Id, Instant)) -> Result<()> {
        let part = Part::Whole { bytes_max: 1 << 20 };
        let exists = self.repository.store.read(Kind::Lock, &id, part)?.is_some();
        let age = written.elapsed();
        if !exists || age > self.repository.timing.valid_for {
            return Err(Error::LockLost);
        }
        Ok(())
    }

    fn refresh(&self) -> Result<()> {
        let mut current = locked(&self.current);
        let next = write(&self.repository, self.exclusive)?;
        // The new file continues the lock only if the old one outlived the write.
        let checked = self.check(*current);
        let obsolete = match checked {
            Ok(()) => std::mem::replace(&mut *current, next),
            Err(_) => next,
        };
        self.release(&obsolete.0);
        checked
    }

    fn release(&self, id: &Id) {
        if let Err(error) = self.repository.store.remove(Kind::Lock, id) {
            tracing::warn!(%error, "could not remove a backup repository lock; it will expire");
        }
    }
}

fn write(repository: &Repository, exclusive: bool) -> Result<(Id, Instant)> {
    let began = Instant::now();
    let file = LockFile {
        time: Timestamp::now(),
        exclusive,
        hostname: repository.host.clone(),
        pid: process::id().cast_signed(),
        pid_scope: pid_scope(),
        role: repository.role,
        needs: repository.needs.clone(),
    };
    Ok((repository.save(Kind::Lock, &file)?, began))
}

fn check_others(repository: &Repository, exclusive: bool, own: Option<Id>) -> Result<()> {
    if repository.role == Role::Priority {
        return Ok(());
    }
    let mut seen: HashSet<Id> = own.into_iter().collect();
    // A refresh replaces a lock's file. List again until no file has been missed that way.
    for listing in 0..LISTINGS_MAX {
        let mut is_settled = listing > 0 || own.is_none();
        for (id, _) in repository.store.list(Kind::Lock)? {
            if !seen.insert(id) {
                continue;
            }
            match tolerate_damage(repository.load::<LockFile>(Kind::Lock, &id))? {
                Ok(None) => is_settled = false,
                Ok(Some(other))
                    if other.has_exited()
                        || (exclusive || other.exclusive) && other.is_abandoned(id, repository) =>
                {
                    repository.store.remove(Kind::Lock, &id)?;
                    is_settled = false;
                }
                Ok(Some(other)) if exclusive || other.exclusive => {
                    let host: String = other.hostname.chars().take(64).collect();
                    let kind = if other.exclusive {
                        "a prune"
                    } else {
                        "another operation"
                    };
                    return Err(Error::Locked(format!("{kind} on host {host:?}")));
                }
                Err(_) if exclusive => {
                    let path = Kind::Lock.path(&id);
                    return Err(Error::Locked(format!("the unreadable file `{path}`")));
                }
                Ok(Some(_)) | Err(_) => {}
            }
        }
        if is_settled {
            return Ok(());
        }
    }
    Err(Error::Locked("many concurrent operations".into()))
}

impl LockFile {
    /// Whether the lock is stale, provided that its holder's clock agrees with this host's.
    pub(crate) fn looks_stale(&self) -> bool {
        system_time(self.time).elapsed().unwrap_or_default() > STALE_AFTER || self.has_exited()
    }

    pub(crate) fn is_abandoned(&self, id: Id, repository: &Repository) -> bool {
        let (if_old, otherwise) = repository.timing.watch_for;
        let age = seen_for(id);
        age >= otherwise || age >= if_old && self.looks_stale()
    }

    fn is_local(&self) -> bool {
        self.pid > 0 && self.pid_scope.is_some() && self.pid_scope == pid_scope()
    }

    fn has_exited(&self) -> bool {
        let has_exited = |pid| test_kill_process(pid) == Err(Errno::SRCH);
        self.is_local() && Pid::from_raw(self.pid).is_some_and(has_exited)
    }
}

fn seen_for(id: Id) -> Duration {
    let mut seen = locked(&*OBSTACLES);
    seen.retain(|_, since| since.elapsed() < SIGHTINGS_KEEP);
    seen.entry(id).or_insert_with(Instant::now).elapsed()
}

fn pid_scope() -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = fs::read_link("/proc/self/ns/pid").ok()?;
    Some(format!("{} {}", boot.trim(), namespace.display()))
}
