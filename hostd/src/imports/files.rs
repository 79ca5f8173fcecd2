//! Supplies the files of a datastore to the VMDK reader.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::FaultCode;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use hostd_vsphere::{DatastoreFile, Disk, Error};

use super::faults::{Problem, Remedy};
use super::{Session, lock};
use crate::storage::remote::{Chain, Files, Link, Priority, RemoteDisk, RemoteError};

/// Opens the snapshot chain of a disk whose files are not locked.
pub(super) async fn open_chain(session: &Session, disk: &Disk) -> Result<Chain, Problem> {
    let disk = of(session, disk)?;
    Ok(disk.open().await?)
}

/// The files of `disk.chain`. Makes no request.
pub(super) fn of(session: &Session, disk: &Disk) -> Result<RemoteDisk, Problem> {
    let Some(top) = disk.chain.first() else {
        let cause = format!("{} has no files", disk.label.escape_debug());
        let next = "remove the disk from the source VM, then retry";
        return Err(Problem::permanent(FaultCode::SourceDisk, cause, next));
    };
    let descriptors = disk.chain.iter().map(ToString::to_string).collect();
    Ok(at(session, &top.datacenter, descriptors))
}

/// The chain with these descriptors, newest first. Makes no request.
pub(super) fn at(session: &Session, datacenter: &str, descriptors: Vec<String>) -> RemoteDisk {
    RemoteDisk {
        reader: session.reader.clone(),
        files: Arc::new(Datastores {
            session: session.clone(),
            datacenter: datacenter.to_owned(),
        }),
        descriptors,
    }
}

/// Opening the disk again shows whether its content still exists in other files.
pub(super) fn rewritten() -> Problem {
    let cause = "the source disk's files have changed or moved while they were being read";
    Problem::temporary(
        FaultCode::FilesChanged,
        cause,
        "the host retries automatically",
    )
}

/// Detects changes to the frozen files of an open chain. The removal of a snapshot merges them, and
/// a later snapshot can reuse their names.
pub(super) struct Watched {
    disk: RemoteDisk,
    cids: Vec<Option<u32>>,
    checked_at: Mutex<Instant>,
    /// Lets concurrent callers share a check.
    checking: tokio::sync::Mutex<()>,
}

impl Watched {
    pub(super) fn new(disk: RemoteDisk, links: &[Link]) -> Self {
        Self {
            disk,
            cids: cids(links),
            checked_at: Mutex::new(Instant::now()),
            checking: tokio::sync::Mutex::default(),
        }
    }

    pub(super) async fn check_if_older(&self, age: Duration) -> Result<(), Problem> {
        let called = Instant::now();
        let is_due = || *lock(&self.checked_at) + age <= called;
        if is_due() {
            let _checking = self.checking.lock().await;
            if is_due() {
                self.check().await?;
            }
        }
        Ok(())
    }

    /// Reads the descriptors, and compares their content IDs.
    pub(super) async fn check(&self) -> Result<(), Problem> {
        let began = Instant::now();
        match Box::pin(self.disk.inspect()).await.map_err(Problem::from) {
            Ok(links) if cids(&links) == self.cids => *lock(&self.checked_at) = began,
            Err(problem) if problem.remedy != Remedy::None => return Err(problem),
            _ => return Err(rewritten()),
        }
        Ok(())
    }
}

fn cids(links: &[Link]) -> Vec<Option<u32>> {
    links.iter().map(|it| it.cid).collect()
}

/// Files by their paths of the form `[datastore] folder/name`.
struct Datastores {
    session: Session,
    datacenter: String,
}

impl Datastores {
    fn file(&self, path: &str) -> Result<DatastoreFile, RemoteError> {
        let file = DatastoreFile::parse(&self.datacenter, path);
        file.ok_or_else(|| RemoteError::of_source(Error::NotFound(path.escape_debug().to_string())))
    }
}

impl Files for Datastores {
    fn size<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<u64, RemoteError>> {
        Box::pin(async move {
            let file = self.file(path)?;
            let size = self.session.client.file_size(&file).await;
            size.map_err(RemoteError::of_source)
        })
    }

    fn read<'a>(
        &'a self,
        path: &'a str,
        offset: u64,
        length: usize,
        priority: Priority,
    ) -> BoxFuture<'a, Result<Bytes, RemoteError>> {
        Box::pin(async move {
            let (session, file) = (&self.session, self.file(path)?);
            let _permit = match priority {
                Priority::Demand => None,
                Priority::Background => {
                    if let Some(limiter) = &session.limiter {
                        limiter.admit(length).await;
                    }
                    session.background_reads.acquire().await.ok()
                }
            };
            let bytes = session.client.read_range(&file, offset, length).await;
            bytes.map_err(RemoteError::of_source)
        })
    }
}
