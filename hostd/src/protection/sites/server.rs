//! Serves a site's repository to that site, and to the other hosts of this cluster.
//!
//! Files are verified in memory, so each request first reserves its size. Every site has its own
//! budget, and so do this cluster's hosts: a site that stalls cannot delay a failover's reads.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::ids::{BackupTargetId, SiteId};
use api::units::{Mib, Millis};
use api::{ApiError, ErrorCode, FaultCode};
use axum::body::{Body, HttpBody as _};
use bytes::Bytes;
use hostd_backup::{RepositoryServer, ServerLimits};
use hostd_state::Fault;
use hostd_state::jobs::sites::SiteChange;
use hostd_state::records::backups::Access;
use hostd_state::records::sites::SiteStorage;
use hostd_sys::fault;
use http_body_util::BodyExt as _;
use hyper::{Method, Response, StatusCode};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tracing::warn;

use super::locked;
use crate::protection::vm_backups::session::Session;
use crate::protection::vm_backups::{Backups, CancelOnDrop, refusal, superseded};

/// Enough for the four concurrent uploads of a backup. A larger file is transferred alone.
const BUDGET_BYTES: usize = 72 << 20;
/// Locks are smaller, and must not wait behind packs. The limit on connections bounds such files.
const SMALL_BYTES: u64 = 4 << 10;
const THREADS_MAX: usize = 16;
/// Less than the time for which a client waits.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(45);
const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// An unused repository is closed after this time, which unmounts an NFS target. It exceeds the
/// default RPO, because a new server reads the whole index to count its entries.
const CLOSE_AFTER: Duration = Duration::from_secs(20 * 60);

/// Gives the API access to the repositories of paired sites.
pub struct SiteServer {
    pub(crate) backups: Arc<Backups>,
}

#[derive(Default)]
pub(super) struct Serving {
    /// With the time of its last use.
    open: Mutex<Option<(Arc<Open>, Instant)>>,
    /// The time of the last prune, and the first size in bytes that this daemon saw after it.
    pruned: Mutex<Option<(Option<Millis>, u64)>>,
    peer_budget: Budget,
    local_budget: Budget,
}

struct Budget {
    uploads: Arc<Semaphore>,
    downloads: Arc<Semaphore>,
    threads: Arc<Semaphore>,
}

struct Open {
    settings: Settings,
    server: RepositoryServer,
    session: Session,
    _cancel: CancelOnDrop,
}

/// The repository is opened again when these change.
#[derive(PartialEq)]
struct Settings {
    inbound: BackupTargetId,
    /// `None` for the data partition.
    storage: Option<Access>,
    quota: Option<Mib>,
    /// A prune frees a part of the quota.
    pruned_at: Option<Millis>,
}

/// A response body that keeps its reservation until it has been sent.
struct Reserved {
    data: Vec<u8>,
    _memory: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Reserved {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            uploads: Arc::new(Semaphore::new(BUDGET_BYTES)),
            downloads: Arc::new(Semaphore::new(BUDGET_BYTES)),
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
        }
    }
}

impl Serving {
    pub(super) fn close_if_idle(&self) {
        locked(&self.open).take_if(|(_, used_at)| used_at.elapsed() > CLOSE_AFTER);
    }

    fn current(&self, settings: &Settings) -> Option<Arc<Open>> {
        let mut slot = locked(&self.open);
        let (open, used_at) = slot.as_mut()?;
        *used_at = Instant::now();
        (open.settings == *settings).then(|| Arc::clone(open))
    }
}

impl SiteServer {
    /// Answers an authenticated request. `is_local` means that a host of this cluster sent it.
    pub(crate) async fn serve(
        &self,
        site: SiteId,
        is_local: bool,
        method: Method,
        name: String,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let known = self.backups.sites.get(site);
        let serving = &known.serving;
        let budget = match is_local {
            true => &serving.local_budget,
            false => &serving.peer_budget,
        };
        let (memory, data) = if method == Method::PUT {
            let bytes_max = RepositoryServer::body_bytes_max(&name);
            receive(
                body,
                bytes_max,
                RepositoryServer::working_bytes(&name),
                budget,
            )
            .await?
        } else {
            let bytes = RepositoryServer::reply_bytes_estimate(&name);
            (reserve(&budget.downloads, bytes).await?, Bytes::new())
        };
        let thread = acquire(&budget.threads, 1).await?;
        // The cause can name this site's storage servers, so only the log has it.
        let failed = |fault: Fault| {
            warn!(%site, cause = fault.cause, "could not serve a site's repository");
            *locked(&serving.open) = None;
            let message = "the repository's storage is unavailable";
            ApiError::new(ErrorCode::Unavailable, message, "check the host's log")
        };
        let open = self.open(site, serving).await.map_err(failed)?;
        let ends_point = method == Method::PUT && RepositoryServer::is_snapshot(&name);
        let shared = Arc::clone(&open);
        // The thread owns the reservations, because it outlives a client that disconnects.
        let handling = open.session.run(move |_, _| {
            let (status, data) = match is_local {
                true => shared.server.handle_local(method.as_str(), &name, data),
                false => shared.server.handle(method.as_str(), &name, data),
            };
            drop(thread);
            if status >= 400 {
                let cause = String::from_utf8_lossy(&data);
                warn!(%site, %method, file = name, status, ?cause, "a repository request failed");
            }
            let _memory = memory.and_then(|mut it| it.split(it.num_permits().min(data.len())));
            Ok((status, Reserved { data, _memory }))
        });
        let (status, reply) = handling.await.map_err(failed)?;
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        if status == StatusCode::SERVICE_UNAVAILABLE {
            // An NFS mount may have gone stale.
            *locked(&serving.open) = None;
        }
        let is_full = status == StatusCode::INSUFFICIENT_STORAGE;
        if (ends_point || is_full)
            && let Err(fault) = self.prune_if_grown(site, serving, &open, is_full).await
        {
            warn!(%site, cause = fault.cause, "could not check the growth of a site's repository");
        }
        let mut response = Response::new(Body::from(Bytes::from_owner(reply)));
        *response.status_mut() = status;
        Ok(response)
    }

    async fn prune_if_grown(
        &self,
        site: SiteId,
        serving: &Serving,
        open: &Arc<Open>,
        is_full: bool,
    ) -> Result<(), Fault> {
        let (shared, pruned_at) = (Arc::clone(open), open.settings.pruned_at);
        let space = open.session.run(move |_, _| shared.server.space()).await?;
        let (_, pruned_bytes) = {
            let mut known = locked(&serving.pruned);
            // A daemon that starts with a full repository has missed its growth.
            let first = if is_full && known.is_none() {
                0
            } else {
                space.used_bytes
            };
            known.take_if(|it| it.0 != pruned_at);
            *known.get_or_insert((pruned_at, first))
        };
        let may_request = self
            .backups
            .cluster
            .read(|state| state.site(site).is_some_and(|it| it.outgrown_at.is_none()));
        if may_request && space.needs_prune(pruned_bytes) {
            let change = SiteChange::Outgrown { site };
            self.backups.change_site(change).await.map_err(refusal)?;
        }
        Ok(())
    }

    async fn open(&self, site: SiteId, serving: &Serving) -> Result<Arc<Open>, Fault> {
        let settings = self.backups.cluster.read(|state| {
            let site = state.site(site)?;
            Some(Settings {
                inbound: site.inbound,
                storage: match site.storage {
                    SiteStorage::Host(_) => None,
                    SiteStorage::Target(id) => Some(state.backup_target(id)?.access.clone()),
                },
                quota: site.quota,
                pruned_at: state.backup_target(site.inbound)?.pruned_at,
            })
        });
        let settings = settings.ok_or_else(superseded)?;
        if let Some(open) = serving.current(&settings) {
            return Ok(open);
        }
        let cancel = CancelOnDrop(Arc::default());
        let session = (self
            .backups
            .open_inbound(settings.inbound, cancel.0.clone()))
        .await?;
        let limits = ServerLimits {
            quota_bytes: settings.quota.and_then(|it| it.bytes()),
            free_bytes_min: match settings.storage {
                Some(_) => 0,
                None => self.partition_bytes()? / 100 * self.backups.data_reserve_percent,
            },
        };
        let creating = session.run(move |it, _| Ok(RepositoryServer::new(it.clone(), limits)));
        let server = creating.await?;
        // Concurrent requests must count against one quota.
        let mut slot = locked(&serving.open);
        slot.take_if(|(open, _)| open.settings != settings);
        let open = Open {
            settings,
            server,
            session,
            _cancel: cancel,
        };
        let (open, _) = slot.get_or_insert((Arc::new(open), Instant::now()));
        Ok(Arc::clone(open))
    }

    fn partition_bytes(&self) -> Result<u64, Fault> {
        let stats = rustix::fs::statvfs(&self.backups.data).map_err(|error| {
            let cause = format!("could not read the size of the data partition: {error}");
            fault(FaultCode::Internal, cause, "check the host's disk")
        })?;
        Ok(stats.f_blocks.saturating_mul(stats.f_frsize))
    }
}

async fn receive(
    mut body: Body,
    bytes_max: u64,
    working_bytes: u64,
    budget: &Budget,
) -> Result<(Option<OwnedSemaphorePermit>, Bytes), ApiError> {
    // The HTTP server enforces the announced length.
    let Some(length) = body.size_hint().exact().filter(|it| *it <= bytes_max) else {
        let message = format!("the upload needs a Content-Length of at most {bytes_max} bytes");
        return Err(ApiError::new(
            ErrorCode::TooLarge,
            message,
            "send a smaller file",
        ));
    };
    let memory = reserve(&budget.uploads, length + working_bytes).await?;
    let mut data = Vec::with_capacity(length as usize);
    let cause = loop {
        match timeout(BODY_IDLE_TIMEOUT, body.frame()).await {
            Ok(None) => return Ok((memory, Bytes::from(data))),
            Ok(Some(Ok(frame))) => data.extend_from_slice(&frame.into_data().unwrap_or_default()),
            Ok(Some(Err(error))) => break error.to_string(),
            Err(_) => break "timed out".to_owned(),
        }
    };
    let message = format!(
        "the upload ended after {} of {length} bytes: {cause}",
        data.len()
    );
    Err(ApiError::new(
        ErrorCode::Unavailable,
        message,
        "repeat the request",
    ))
}

async fn reserve(
    memory: &Arc<Semaphore>,
    bytes: u64,
) -> Result<Option<OwnedSemaphorePermit>, ApiError> {
    if bytes <= SMALL_BYTES {
        return Ok(None);
    }
    let permits = bytes.min(BUDGET_BYTES as u64) as u32;
    acquire(memory, permits).await.map(Some)
}

async fn acquire(from: &Arc<Semaphore>, permits: u32) -> Result<OwnedSemaphorePermit, ApiError> {
    let acquired = timeout(QUEUE_TIMEOUT, Arc::clone(from).acquire_many_owned(permits)).await;
    acquired.ok().and_then(Result::ok).ok_or_else(|| {
        let message = "the repository is busy with other transfers";
        ApiError::new(ErrorCode::RateLimited, message, "repeat the request")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_large_upload_waits_for_memory_but_a_lock_does_not() {
        let budget = Budget::default();
        let upload = |bytes: usize| receive(Body::from(vec![0_u8; bytes]), 10_000, 0, &budget);
        let all = reserve(&budget.uploads, u64::MAX).await.unwrap();
        assert_eq!(upload(200).await.unwrap().1.len(), 200);
        assert_eq!(
            upload(10_000).await.unwrap_err().code,
            ErrorCode::RateLimited
        );
        drop(all);
        assert_eq!(upload(10_000).await.unwrap().1.len(), 10_000);
        assert_eq!(upload(10_001).await.unwrap_err().code, ErrorCode::TooLarge);
    }
}
