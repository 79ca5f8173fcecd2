//! One job's connection to a repository.
//!
//! Each job mounts an NFS target for itself, so no mount outlives its server or goes stale. Calls
//! to a lost server can block in the kernel for minutes. They run on detached threads, and the job
//! fails when the server has not answered a probe in time.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{fs, future, thread};

use api::FaultCode;
use api::backup_targets::{BackupLocation, S3Location};
use api::ids::TaskId;
use api::users::Secret;
use hostd_backup::{
    AddressCheck, Error, Progress, Repository, RepositoryKey, Retry, S3Config, Target,
};
use hostd_state::Fault;
use hostd_state::records::backups::{Access, Job, Work};
use hostd_sys::fault;
use hostd_sys::timers;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::{info, warn};

use super::{Backups, refusal, sites, superseded};
use crate::auth::byte_order_mark;
use crate::outbound::download::Policy;
use crate::outbound::tls;
use crate::report::chain;
use crate::storage::mounts::Mounts;

const MOUNTS_DIRECTORY: &str = "backup-mounts";
const CACHE_DIRECTORY: &str = "backup-cache";
/// How long a scan repeats a failed S3 request. Someone is waiting for its result.
const SCAN_RETRY: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);
const NEW_PASSPHRASE_CHARS_MIN: usize = 10;
const CHECK_TARGET: &str = "check the backup server and the network, then repeat the request";

/// Deriving a key takes 32 MiB, and a site's repository is opened for many disks at once.
pub(in crate::protection) type KeyCache = Arc<Mutex<Option<RepositoryKey>>>;

/// An open repository.
pub(in crate::protection) struct Session {
    repository: Repository,
    progress: Arc<Progress>,
    mount: Option<Arc<Mount>>,
}

/// A mount point, which is detached and removed when dropped.
pub(in crate::protection) struct Mount {
    path: PathBuf,
    mounts: Arc<dyn Mounts>,
}

impl Drop for Mount {
    fn drop(&mut self) {
        let (path, mounts) = (self.path.clone(), self.mounts.clone());
        let spawned = thread::Builder::new().spawn(move || match mounts.unmount(&path) {
            // Never recursive: the directory could still be the repository.
            Ok(()) => drop(fs::remove_dir(&path)),
            Err(error) => warn!(%error, "could not unmount a backup target"),
        });
        if let Err(error) = spawned {
            warn!(%error, "could not unmount a backup target");
        }
    }
}

impl Backups {
    /// Detaches what a killed daemon left mounted.
    pub(in crate::protection) fn unmount_leftovers(&self) {
        let entries = fs::read_dir(self.data.join(MOUNTS_DIRECTORY));
        for entry in entries.into_iter().flatten().flatten() {
            drop(Mount {
                path: entry.path(),
                mounts: self.mounts.clone(),
            });
        }
    }

    pub(in crate::protection) async fn open_session(
        &self,
        job: &Job,
        progress: Arc<Progress>,
    ) -> Result<Session, Fault> {
        let found = self.cluster.read(|state| {
            let target = state.backup_target(job.target)?;
            let access = match &job.work {
                Work::Scan {
                    access: Some(new), ..
                } => (**new).clone(),
                _ => target.access.clone(),
            };
            let host = state.host(self.host)?.name.hostname();
            let site = state.site_of_target(job.target).cloned();
            // Only one job creates a repository.
            let is_scan =
                (state.backup_job(job.task)).is_some_and(|it| matches!(it.work, Work::Scan { .. }));
            Some((access, is_scan && target.repository.is_none(), host, site))
        });
        let (access, is_new, host, site) = found.ok_or_else(superseded)?;
        let mut retry = Retry {
            progress: progress.clone(),
            ..Retry::default()
        };
        let mut undelete = None;
        if let Work::Scan { undelete_days, .. } = job.work {
            (retry.opening, retry.working) = (Duration::ZERO, SCAN_RETRY);
            undelete = undelete_days.map(|days| (days, progress.clone()));
        }
        let (target, mount) = match &site {
            Some(site) => self.locate_for_site(job, site, retry).await?,
            None => self.locate(job.task, access.location, retry).await?,
        };
        let key = site.as_ref().map(|site| self.site_key(site, job.target));
        let passphrase = access.passphrase;
        let connect = move || {
            target.validate()?;
            match key {
                Some(_) if is_new => sites::create_parent(&target)?,
                Some(key) => return open_cached(&target, &key, &passphrase, &host),
                None => {}
            }
            if let Some((days, progress)) = undelete {
                let files = target.undelete(days, &progress)?;
                info!(files, days, "undeleted the files of a backup repository");
                return open(&target, &passphrase, &host);
            }
            match open(&target, &passphrase, &host) {
                // Only a new target: a server without its disk exports an empty directory, too.
                Err(Error::NoRepository) if is_new => create(&target, &passphrase, &host),
                opened => opened,
            }
        };
        let repository = run_watched(mount.as_ref(), connect).await?;
        let checked = (self.cluster).read(|state| state.check_repository(job, &repository.id()));
        checked.map_err(refusal)?;
        let bandwidth = self.cluster.read(|state| self.limits.of(state, job.target));
        let mut repository = repository.with_bandwidth(bandwidth);
        if site.is_some_and(|site| site.inbound == job.target) {
            // A failover must not wait for the lock of an interrupted prune.
            repository = repository.with_priority();
        }
        if matches!(job.work, Work::Restore(_) | Work::RestoreDisk(_)) {
            repository = repository.interrupting_prunes();
        }
        Ok(Session {
            repository: repository.with_cache(self.data.join(CACHE_DIRECTORY)),
            progress,
            mount,
        })
    }

    /// Opens a repository that need not be a target of this cluster, for reading.
    pub(in crate::protection) async fn open_location(
        &self,
        access: Access,
        progress: Arc<Progress>,
    ) -> Result<Session, Fault> {
        let retry = Retry {
            progress: progress.clone(),
            opening: Duration::ZERO,
            working: SCAN_RETRY,
        };
        let (target, mount) = self.locate(TaskId::mint(), access.location, retry).await?;
        let (passphrase, host) = (access.passphrase, self.host.to_string());
        let opening = run_watched(mount.as_ref(), move || open(&target, &passphrase, &host));
        // A lost cluster may have left the lock of a prune.
        let repository = opening.await?.with_priority();
        Ok(Session {
            repository,
            progress,
            mount,
        })
    }

    pub(in crate::protection) async fn locate(
        &self,
        task: TaskId,
        location: BackupLocation,
        retry: Retry,
    ) -> Result<(Target, Option<Arc<Mount>>), Fault> {
        Ok(match location {
            BackupLocation::S3(s3) => (Target::S3(self.s3_config(s3, retry)?), None),
            BackupLocation::Nfs { server, export } => {
                let mount = self.mount(task, server, export).await?;
                (Target::Directory(mount.path.clone()), Some(mount))
            }
        })
    }

    async fn mount(
        &self,
        task: TaskId,
        server: String,
        export: String,
    ) -> Result<Arc<Mount>, Fault> {
        let host = self.host;
        let mount = Mount {
            path: self.data.join(MOUNTS_DIRECTORY).join(task.to_string()),
            mounts: self.mounts.clone(),
        };
        let mounting = on_thread(move || {
            fs::create_dir_all(&mount.path).map_err(|error| {
                let cause = format!("could not create a mount point: {error}");
                fault(FaultCode::Internal, cause, "check the host's disk")
            })?;
            match (mount.mounts).mount_backup_target(host, &server, &export, &mount.path) {
                Ok(()) => Ok(Arc::new(mount)),
                Err(error) => Err(fault(FaultCode::Unavailable, chain(&error), CHECK_TARGET)),
            }
        });
        (timeout(PROBE_TIMEOUT, mounting).await).map_err(|_| not_responding())?
    }

    fn s3_config(&self, s3: S3Location, retry: Retry) -> Result<S3Config, Fault> {
        let connector = tls::connector(s3.ca_certificate.as_deref()).map_err(|_| {
            let cause = "`ca_certificate` contains no valid PEM certificate";
            fault(FaultCode::Invalid, cause, "check the target's settings")
        })?;
        Ok(S3Config {
            region: (s3.region).unwrap_or_else(|| S3Config::default_region(&s3.endpoint)),
            endpoint: s3.endpoint,
            bucket: s3.bucket,
            prefix: s3.prefix,
            access_key: s3.access_key,
            secret_key: s3.secret_key.map(|key| key.0).unwrap_or_default(),
            path_style: !s3.virtual_hosted,
            lock_days: s3.object_lock_days,
            retry,
            tls: connector.config().clone(),
            check_address: self.address_check(),
        })
    }

    pub(in crate::protection) fn address_check(&self) -> AddressCheck {
        let policy = self.cluster.read(|state| Policy::of(state, self.loopback));
        Arc::new(move |address| policy.check_here(address).map_err(|it| it.to_string()))
    }
}

impl Session {
    pub(in crate::protection) fn repository_id(&self) -> String {
        self.repository.id()
    }

    pub(in crate::protection) fn is_versioned(&self) -> bool {
        self.repository.is_versioned()
    }

    /// Runs blocking work on the repository. The work outlives a dropped future until it notices
    /// the cancellation.
    pub(in crate::protection) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Repository, &Progress) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Fault> {
        let (repository, progress) = (self.repository.clone(), self.progress.clone());
        run_watched(self.mount.as_ref(), move || work(&repository, &progress)).await
    }
}

/// Also opens a repository whose passphrase was set with a byte order mark.
fn open(target: &Target, passphrase: &Secret, host: &str) -> Result<Repository, Error> {
    let mut opened = Repository::open(target, &passphrase.0, host);
    for spelling in byte_order_mark::spellings(passphrase).filter(|it| it != passphrase) {
        // An unusable key file hides that the passphrase fits none of the others.
        if let Err(Error::WrongPassphrase | Error::Damaged(_) | Error::Unsupported(_)) = opened {
            opened = Repository::open(target, &spelling.0, host);
        }
    }
    opened
}

fn open_cached(
    target: &Target,
    cache: &KeyCache,
    passphrase: &Secret,
    host: &str,
) -> Result<Repository, Error> {
    let mut cached = cache.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(key) = cached.clone() {
        drop(cached);
        match Repository::open_with_key(target, &key, host) {
            // A repository that replaces a lost one has another key.
            Err(Error::Damaged(_)) => cached = cache.lock().unwrap_or_else(PoisonError::into_inner),
            opened => return opened,
        }
    }
    let repository = Repository::open(target, &passphrase.0, host)?;
    *cached = Some(repository.key());
    Ok(repository)
}

fn create(target: &Target, passphrase: &Secret, host: &str) -> Result<Repository, Error> {
    let passphrase = &byte_order_mark::strip(passphrase).0;
    if passphrase.chars().count() < NEW_PASSPHRASE_CHARS_MIN {
        return Err(Error::Invalid(format!(
            "a new repository needs a passphrase of at least {NEW_PASSPHRASE_CHARS_MIN} characters"
        )));
    }
    Repository::create(target, passphrase, host)
}

async fn run_watched<T: Send + 'static>(
    mount: Option<&Arc<Mount>>,
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Fault> {
    let in_use = mount.cloned();
    let working = on_thread(move || {
        let _mounted = in_use;
        work().map_err(repository_fault)
    });
    let watching = async {
        match mount {
            Some(mount) => until_unresponsive(&mount.path).await,
            None => future::pending().await,
        }
    };
    tokio::select! {
        result = working => result,
        () = watching => Err(not_responding()),
    }
}

async fn until_unresponsive(path: &Path) {
    loop {
        timers::pause(PROBE_INTERVAL).await;
        let path = path.to_owned();
        // The work itself reports errors; only a probe that hangs matters here.
        let probe = on_thread(move || Ok(rustix::fs::statvfs(&path).is_ok()));
        if timeout(PROBE_TIMEOUT, probe).await.is_err() {
            return;
        }
    }
}

/// Unlike `spawn_blocking`, a thread that hangs does not hold up the daemon's shutdown.
pub(in crate::protection) async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Fault> + Send + 'static,
) -> Result<T, Fault> {
    let failed = |cause: String| fault(FaultCode::Internal, cause, "check the host's log");
    let (sender, receiver) = oneshot::channel();
    // With a box, all callers share one instance of the code that starts a thread.
    let work: Box<dyn FnOnce() + Send> = Box::new(move || drop(sender.send(work())));
    thread::Builder::new()
        .name("backup".to_owned())
        .spawn(work)
        .map_err(|error| failed(format!("could not start a thread: {error}")))?;
    (receiver.await).map_err(|_| failed("the backup thread panicked".to_owned()))?
}

fn not_responding() -> Fault {
    let seconds = PROBE_TIMEOUT.as_secs();
    let cause = format!("the backup target's NFS server has not responded for {seconds} s");
    fault(FaultCode::Unavailable, cause, CHECK_TARGET)
}

fn repository_fault(error: Error) -> Fault {
    let (code, next) = match &error {
        Error::Invalid(_) | Error::Exists | Error::Unsupported(_) => (
            FaultCode::Invalid,
            "check the request and the target's settings",
        ),
        Error::WrongPassphrase => (FaultCode::Invalid, "enter the repository's passphrase"),
        Error::NoRepository => (
            FaultCode::Unavailable,
            "check that the server still provides the repository at this location",
        ),
        Error::Full => (
            FaultCode::Exhausted,
            "add space, or delete backups and prune the target",
        ),
        Error::Unreachable(_) => (FaultCode::Unavailable, CHECK_TARGET),
        Error::Tls(_) => (
            FaultCode::Unavailable,
            "check the target's URL and its CA certificate (`--ca-file`)",
        ),
        Error::Denied(_) => (
            FaultCode::Unavailable,
            "check the target's credentials, and the permissions on the server",
        ),
        Error::NoSnapshot(_) => (
            FaultCode::ChecksumMismatch,
            "rescan the target; `restic tag` gives a snapshot another ID",
        ),
        Error::Damaged(_) | Error::NoFile(_) => (
            FaultCode::ChecksumMismatch,
            "back up the VM again, and verify the other backups on this target",
        ),
        Error::Locked(_) | Error::LockLost => (FaultCode::InUse, "repeat the request later"),
        Error::Cancelled => (FaultCode::WrongPhase, "no action is needed"),
        Error::Source { .. } => (FaultCode::WrongPhase, "repeat the backup"),
        Error::Destination(error) if error.kind() == std::io::ErrorKind::StorageFull => (
            FaultCode::Exhausted,
            "free space, or restore to another pool",
        ),
        Error::Destination(_) => (
            FaultCode::Internal,
            "check the pool, then repeat the restore",
        ),
    };
    fault(code, error.to_string(), next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_key_has_no_byte_order_mark_and_an_older_key_with_one_opens() {
        let [typed, marked] =
            ["correct horse", "\u{feff}correct horse"].map(|it| Secret(it.into()));
        let directory = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|it| Target::Directory(directory.path().join(it)));
        Repository::create(&old, &marked.0, "host").unwrap();
        open(&old, &typed, "host").unwrap();
        open(&old, &marked, "host").unwrap();
        create(&new, &marked, "host").unwrap();
        Repository::open(&new, &typed.0, "host").unwrap();
    }
}
