//! Finds the repository behind a site's hidden backup target.

use std::fs::{self, File};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::FaultCode;
use api::ids::{BackupTargetId, HostId, SiteId, TaskId};
use axum::body::{Body, to_bytes};
use hostd_backup::{Error, Progress, RemoteConfig, Retry, Target};
use hostd_state::Fault;
use hostd_state::records::backups::{Job, Work};
use hostd_state::records::sites::{SiteRecord, SiteStorage};
use hostd_sys::fault;
use hyper::Request;
use tokio::time::timeout;

use super::client::pinned_tls;
use super::{ADDRESS_PATH, REPOSITORY_PATH};
use crate::protection::vm_backups::session::{KeyCache, Mount, Session};
use crate::protection::vm_backups::{Backups, superseded};

/// The state machine repeats a failed job, which should not occupy one of the host's slots.
const OPENING_RETRY: Duration = Duration::from_secs(5);
/// A failover may be waiting for the result.
const STORAGE_HOST_RETRY: Duration = Duration::from_secs(30);
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(10);
const ADDRESS_BYTES_MAX: usize = 1024;

impl Backups {
    pub(in crate::protection) async fn locate_for_site(
        &self,
        job: &Job,
        site: &SiteRecord,
        mut retry: Retry,
    ) -> Result<(Target, Option<Arc<Mount>>), Fault> {
        let internal = |error: io::Error| {
            fault(
                FaultCode::Internal,
                error.to_string(),
                "check the site's settings",
            )
        };
        retry.opening = retry.opening.min(OPENING_RETRY);
        let subdirectory = subdirectory(site.id);
        let target = match site.storage {
            _ if job.target == site.outbound => {
                let peer = site.peer.as_ref().ok_or_else(superseded)?;
                Target::Remote(RemoteConfig {
                    addresses: peer.addresses.clone(),
                    path: REPOSITORY_PATH.to_owned(),
                    secret: peer.token.0.clone(),
                    retry,
                    tls: pinned_tls(&peer.fingerprint).map_err(internal)?,
                    check_address: self.address_check(),
                })
            }
            SiteStorage::Host(host) if host == self.host => {
                let path = std::path::absolute(self.data.join(subdirectory));
                Target::Directory(path.map_err(internal)?)
            }
            SiteStorage::Host(host) => {
                let address = self.api_address_of(host).await.map_err(|error| {
                    let cause =
                        format!("the host with the recovery points is unreachable: {error}");
                    fault(
                        FaultCode::Unavailable,
                        cause,
                        "check the host that `lqx site show` names",
                    )
                })?;
                retry.working = STORAGE_HOST_RETRY;
                Target::Remote(RemoteConfig {
                    addresses: vec![address],
                    path: REPOSITORY_PATH.to_owned(),
                    secret: site.local_token.0.clone(),
                    retry,
                    tls: pinned_tls(&self.tls.fingerprint().to_string()).map_err(internal)?,
                    // The outbound policy is for addresses from outside the cluster. A member has
                    // named this one over mutual TLS.
                    check_address: Arc::new(|_| Ok(())),
                })
            }
            SiteStorage::Target(id) => {
                let location = (self.cluster)
                    .read(|state| Some(state.backup_target(id)?.access.location.clone()));
                let location = location.ok_or_else(superseded)?;
                let (mut target, mount) = self.locate(job.task, location, retry).await?;
                if let Target::S3(s3) = &mut target {
                    s3.prefix = format!("{}/{subdirectory}", s3.prefix.trim_matches('/'));
                } else if let Target::Directory(path) = &mut target {
                    path.push(subdirectory);
                }
                return Ok((target, mount));
            }
        };
        Ok((target, None))
    }

    pub(in crate::protection) fn site_key(
        &self,
        site: &SiteRecord,
        target: BackupTargetId,
    ) -> KeyCache {
        let known = self.sites.get(site.id);
        match target == site.inbound {
            true => known.inbound_key.clone(),
            false => known.outbound_key.clone(),
        }
    }

    /// Opens a target's repository outside any task, with the short retries of a scan.
    pub(in crate::protection) async fn open_inbound(
        &self,
        target: BackupTargetId,
        progress: Arc<Progress>,
    ) -> Result<Session, Fault> {
        let job = Job {
            task: TaskId::mint(),
            host: self.host,
            target,
            started: true,
            work: Work::Scan {
                access: None,
                undelete_days: None,
            },
        };
        self.open_session(&job, progress).await
    }

    /// Asks another host for the `HOST:PORT` of its API, which the state does not record.
    pub(crate) async fn api_address_of(&self, host: HostId) -> io::Result<String> {
        let request = (Request::get(ADDRESS_PATH).body(Body::empty())).map_err(io::Error::other)?;
        let response = timeout(ADDRESS_TIMEOUT, self.others.send(host, request)).await?;
        let (head, body) = response.map_err(io::Error::other)?.into_parts();
        if !head.status.is_success() {
            return Err(io::Error::other(head.status.to_string()));
        }
        let body = timeout(
            ADDRESS_TIMEOUT,
            to_bytes(Body::new(body), ADDRESS_BYTES_MAX),
        )
        .await?;
        String::from_utf8(body.map_err(io::Error::other)?.to_vec()).map_err(io::Error::other)
    }
}

/// Relative to the data partition or to a backup target's location.
pub(super) fn subdirectory(site: SiteId) -> String {
    format!("sites/{site}")
}

/// Durably creates the directory that holds the repositories of all sites.
pub(crate) fn create_parent(target: &Target) -> Result<(), Error> {
    if let Target::Directory(path) = target
        && let Some(sites) = path.parent()
        && let Some(root) = sites.parent()
    {
        let created = fs::create_dir_all(sites).and_then(|()| File::open(root)?.sync_all());
        created
            .map_err(|error| Error::Unreachable(format!("could not create `sites`: {error}")))?;
    }
    Ok(())
}
