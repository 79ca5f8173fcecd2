//! The client methods that the endpoint table cannot generate: query parameters and uploads.

use std::fmt::Display;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::header;
use tokio::io::{AsyncRead, AsyncReadExt};

use serde::de::DeserializeOwned;

use super::connection::whole;
use super::{Client, ClientError, finish, uri};
use crate::contention::{Diagnosis, StorageHistory, VmContention};
use crate::endpoints::{self as table, Accepted, Info, List, WAIT_SECONDS_MAX};
use crate::error::ApiError;
use crate::hosts::HostUpdate;
use crate::hosts::MaintenanceSet;
use crate::ids::{TaskId, TokenId};
use crate::images::Image;
use crate::joining::HostRemoved;
use crate::monitoring::History;
use crate::pci::PciAddress;
use crate::recovery::{Founded, RestoreCheck, RestoreHead};
use crate::system::LogLine;
use crate::system::PowerRequest;
use crate::tasks::{Task, TaskPhase};
use crate::units::Millis;
use crate::users::AuditRecord;
use crate::vms::Vm;

/// Bytes read from an upload's source at once.
const CHUNK_LEN: usize = 256 * 1024;

/// Called after each chunk of an upload with the bytes sent so far.
pub type UploadProgress = Box<dyn FnMut(u64) + Send>;

impl Client {
    /// Returns the VM's resource use over the last `seconds`.
    pub async fn vm_history(
        &self,
        vm: impl Display + Sync,
        seconds: u64,
    ) -> Result<History, ClientError> {
        self.call(&table::vm_history, &[&vm], &[("seconds", seconds)], &())
            .await
    }

    /// Returns what the VM waited for over the last `seconds`.
    pub async fn vm_contention(
        &self,
        vm: impl Display + Sync,
        seconds: u64,
    ) -> Result<VmContention, ClientError> {
        let query = [("seconds", seconds)];
        self.call(&table::vm_contention, &[&vm], &query, &()).await
    }

    /// Diagnoses the VM over the `seconds` before `until`, or before now.
    pub async fn vm_diagnosis(
        &self,
        vm: impl Display + Sync,
        seconds: u64,
        until: Option<Millis>,
    ) -> Result<Diagnosis, ClientError> {
        let mut query = vec![("seconds", seconds)];
        query.extend(until.map(|until| ("until", until.0)));
        self.call(&table::vm_diagnosis, &[&vm], &query, &()).await
    }

    /// Returns the pool's I/O over the last `seconds`.
    pub async fn pool_history(
        &self,
        pool: impl Display + Sync,
        seconds: u64,
    ) -> Result<StorageHistory, ClientError> {
        let query = [("seconds", seconds)];
        self.call(&table::pool_history, &[&pool], &query, &()).await
    }

    /// Returns the I/O of the host's local storage over the last `seconds`.
    pub async fn host_storage_history(
        &self,
        host: impl Display + Sync,
        seconds: u64,
    ) -> Result<StorageHistory, ClientError> {
        let query = [("seconds", seconds)];
        self.call(&table::host_storage_history, &[&host], &query, &())
            .await
    }

    /// Returns the host's resource use over the last `seconds`.
    pub async fn host_history(
        &self,
        host: impl Display + Sync,
        seconds: u64,
    ) -> Result<History, ClientError> {
        self.call(&table::host_history, &[&host], &[("seconds", seconds)], &())
            .await
    }

    /// Takes a host out of the cluster; `force` gives up what is on a silent one.
    pub async fn host_remove(
        &self,
        host: impl Display + Sync,
        force: bool,
    ) -> Result<HostRemoved, ClientError> {
        let query = optional("force", force.then_some(1));
        self.call(&table::host_remove, &[&host], &query, &()).await
    }

    /// Deletes an unavailable replicated pool together with its volumes.
    pub async fn pool_delete_force(
        &self,
        pool: impl Display + Sync,
    ) -> Result<table::Removal, ClientError> {
        let query = optional("force", Some(1));
        self.call(&table::pool_delete, &[&pool], &query, &()).await
    }

    /// Enters maintenance mode even if a replicated pool depends on the host.
    pub async fn host_maintenance_force(
        &self,
        host: impl Display + Sync,
    ) -> Result<crate::hosts::Host, ClientError> {
        let (query, body) = (optional("force", Some(1)), MaintenanceSet { on: true });
        self.call(&table::host_maintenance_set, &[&host], &query, &body)
            .await
    }

    /// Reboots or powers off a host even if a replicated pool depends on it.
    pub async fn host_power_force(
        &self,
        host: impl Display + Sync,
        body: &PowerRequest,
    ) -> Result<(), ClientError> {
        let query = optional("force", Some(1));
        self.call(&table::host_power, &[&host], &query, body).await
    }

    /// Rolls a host back even if a replicated pool depends on it.
    pub async fn host_rollback_force(
        &self,
        host: impl Display + Sync,
    ) -> Result<HostUpdate, ClientError> {
        let query = optional("force", Some(1));
        self.call(&table::host_rollback, &[&host], &query, &())
            .await
    }

    /// Starts a VM also from the memory that is kept free for the loss of a host.
    pub async fn vm_start_from_reserve(
        &self,
        vm: impl Display + Sync,
    ) -> Result<Accepted<Vm>, ClientError> {
        let query = optional("from_reserve", Some(1));
        self.call(&table::vm_start, &[&vm], &query, &()).await
    }

    /// Shuts down a VM, and powers it off after `seconds`; with 0, never.
    pub async fn vm_stop_within(
        &self,
        vm: impl Display + Sync,
        seconds: u64,
    ) -> Result<Accepted<Vm>, ClientError> {
        let query = optional("timeout", Some(seconds));
        self.call(&table::vm_stop, &[&vm], &query, &()).await
    }

    /// Reboots a VM, with the timeout of [`Self::vm_stop_within`].
    pub async fn vm_reboot_within(
        &self,
        vm: impl Display + Sync,
        seconds: u64,
    ) -> Result<Accepted<Vm>, ClientError> {
        let query = optional("timeout", Some(seconds));
        self.call(&table::vm_reboot, &[&vm], &query, &()).await
    }

    /// Deletes a program's own temporary object through an endpoint that takes `purge`:
    /// permanently if the caller may do so, and otherwise to the trash.
    pub async fn discard<R: table::ReplyBody>(
        &self,
        endpoint: &table::Endpoint<table::NoBody, R>,
        object: impl Display + Sync,
    ) -> Result<R::Value, ClientError> {
        use crate::ErrorCode::{BadRequest, Forbidden};
        match self.call(endpoint, &[&object], &[("purge", 1)], &()).await {
            // A host of 0.6.0 does not know the parameter.
            Err(error) if matches!(error.code(), Some(Forbidden | BadRequest)) => {}
            result => return result,
        }
        self.call(endpoint, &[&object], &[], &()).await
    }

    /// Revokes a token.
    pub async fn token_delete(&self, token: TokenId) -> Result<(), ClientError> {
        self.call(&table::token_delete, &[&token], &[], &()).await
    }

    /// Takes a disk from a VM; `force` does not ask its guest.
    pub async fn vm_disk_remove(
        &self,
        vm: impl Display + Sync,
        volume: impl Display + Sync,
        force: bool,
    ) -> Result<Accepted<Vm>, ClientError> {
        let query = optional("force", force.then_some(1));
        self.call(&table::vm_disk_remove, &[&vm, &volume], &query, &())
            .await
    }

    /// Takes the NIC with this MAC address from a VM; `force` does not ask its guest.
    pub async fn vm_nic_remove(
        &self,
        vm: impl Display + Sync,
        mac: &str,
        force: bool,
    ) -> Result<Accepted<Vm>, ClientError> {
        let query = optional("force", force.then_some(1));
        self.call(&table::vm_nic_remove, &[&vm, &mac], &query, &())
            .await
    }

    /// Takes a PCI device of its host from a VM; `force` does not ask its guest.
    pub async fn vm_pci_remove(
        &self,
        vm: impl Display + Sync,
        address: &PciAddress,
        force: bool,
    ) -> Result<Accepted<Vm>, ClientError> {
        let query = optional("force", force.then_some(1));
        self.call(&table::vm_pci_remove, &[&vm, address], &query, &())
            .await
    }

    /// Tasks, newest first.
    pub async fn task_list(&self, limit: Option<u64>) -> Result<List<Task>, ClientError> {
        self.call(&table::task_list, &[], &optional("limit", limit), &())
            .await
    }

    /// A task; with `wait` as soon as it has ended, at the latest after that time (a minute at most).
    pub async fn task_get(
        &self,
        task: TaskId,
        wait: Option<Duration>,
    ) -> Result<Task, ClientError> {
        let seconds = wait.map(|wait| wait.as_secs().min(WAIT_SECONDS_MAX));
        self.call(&table::task_get, &[&task], &optional("wait", seconds), &())
            .await
    }

    /// Waits until a task has succeeded. A failed one is an error, and so is one that takes longer than `within`.
    pub async fn task_wait(&self, task: TaskId, within: Duration) -> Result<Task, ClientError> {
        let end = Instant::now() + within;
        loop {
            let left = end.saturating_duration_since(Instant::now());
            // Whole seconds on the wire: rounded up, so that the last wait is not a busy loop.
            let wait = Duration::from_secs(left.as_secs() + 1).min(Duration::from_secs(30));
            let seen = self.task_get(task, Some(wait)).await?;
            match seen.phase {
                TaskPhase::Succeeded => return Ok(seen),
                TaskPhase::Failed { error } => return Err(ClientError::TaskFailed(error)),
                TaskPhase::Running if left.is_zero() => return Err(ClientError::Timeout(within)),
                TaskPhase::Running => {}
            }
        }
    }

    /// Who did what, newest first.
    pub async fn audit_list(&self, limit: Option<u64>) -> Result<List<AuditRecord>, ClientError> {
        self.call(&table::audit_list, &[], &optional("limit", limit), &())
            .await
    }

    /// Lists audit log entries, newest first, after skipping `offset` of them.
    pub async fn audit_page(
        &self,
        limit: Option<u64>,
        offset: Option<u64>,
    ) -> Result<List<AuditRecord>, ClientError> {
        let query = [optional("limit", limit), optional("offset", offset)].concat();
        self.call(&table::audit_list, &[], &query, &()).await
    }

    /// The host's log after a line.
    pub async fn system_logs(&self, since: Option<u64>) -> Result<List<LogLine>, ClientError> {
        self.call(&table::system_logs, &[], &optional("since", since), &())
            .await
    }

    /// Has a machine begin a cluster with what a backup holds.
    pub async fn system_restore(
        &self,
        head: &RestoreHead,
        backup: &[u8],
    ) -> Result<Founded, ClientError> {
        self.send_backup(&table::system_restore.info, head, backup)
            .await
    }

    /// Checks a configuration backup without restoring it.
    pub async fn system_restore_check(
        &self,
        head: &RestoreHead,
        backup: &[u8],
    ) -> Result<RestoreCheck, ClientError> {
        self.send_backup(&table::system_restore_check.info, head, backup)
            .await
    }

    async fn send_backup<T: serde::de::DeserializeOwned>(
        &self,
        info: &'static crate::endpoints::Info,
        head: &RestoreHead,
        backup: &[u8],
    ) -> Result<T, ClientError> {
        let mut body = serde_json::to_vec(head).map_err(|e| ClientError::Invalid(e.to_string()))?;
        body.push(b'\n');
        body.extend(backup);
        let request = self
            .request(info, &uri(info, &[], &[]))?
            .header(header::CONTENT_TYPE, "application/octet-stream");
        let request = finish(request, whole(body.into()))?;
        let reply = self.connections.send(request, false).await?;
        let bytes = self.receive(reply).await?;
        self.decode(info, &bytes, crate::json::from_slice)
    }

    /// Sends an image's bytes. As long as it takes: the caller limits the time if it wants to.
    pub async fn image_upload(
        &self,
        image: impl Display + Sync,
        source: impl AsyncRead + Send + Unpin + 'static,
        size_bytes: u64,
        progress: Option<UploadProgress>,
    ) -> Result<Image, ClientError> {
        self.image_upload_from(image, 0, source, size_bytes, progress)
            .await
    }

    /// Resumes an upload. `source` holds the `rest_bytes` of the file that follow `offset`.
    pub async fn image_upload_from(
        &self,
        image: impl Display + Sync,
        offset: u64,
        source: impl AsyncRead + Send + Unpin + 'static,
        rest_bytes: u64,
        progress: Option<UploadProgress>,
    ) -> Result<Image, ClientError> {
        let info = &table::image_upload.info;
        let uri = uri(info, &[&image], &[("offset", offset)]);
        self.upload(info, &uri, source, rest_bytes, progress).await
    }

    /// Sends another version of the operating system to a host, which starts it next.
    pub async fn host_update(
        &self,
        host: impl Display + Sync,
        source: impl AsyncRead + Send + Unpin + 'static,
        size_bytes: u64,
        progress: Option<UploadProgress>,
    ) -> Result<HostUpdate, ClientError> {
        let info = &table::host_update.info;
        let uri = uri(info, &[&host], &[]);
        self.upload(info, &uri, source, size_bytes, progress).await
    }

    /// Stores a system image for a cluster update.
    pub async fn cluster_update_upload(
        &self,
        source: impl AsyncRead + Send + Unpin + 'static,
        size_bytes: u64,
        progress: Option<UploadProgress>,
    ) -> Result<crate::cluster_update::ClusterUpdate, ClientError> {
        let info = &table::cluster_update_upload.info;
        let uri = uri(info, &[], &[]);
        self.upload(info, &uri, source, size_bytes, progress).await
    }

    pub(super) async fn upload<T: DeserializeOwned>(
        &self,
        info: &Info,
        uri: &str,
        source: impl AsyncRead + Send + Unpin + 'static,
        size_bytes: u64,
        progress: Option<UploadProgress>,
    ) -> Result<T, ClientError> {
        let request = self
            .request(info, uri)?
            .header(header::CONTENT_TYPE, "application/octet-stream")
            .header(header::CONTENT_LENGTH, size_bytes);
        let chunks = stream::try_unfold(
            (source, 0_u64, progress),
            move |(mut source, sent, mut progress)| async move {
                let want = usize::try_from(size_bytes - sent)
                    .unwrap_or(usize::MAX)
                    .min(CHUNK_LEN);
                let mut chunk = vec![0; want];
                let got = source.read(&mut chunk).await?;
                if got == 0 {
                    return Ok(None);
                }
                chunk.truncate(got);
                let sent = sent + got as u64;
                if let Some(progress) = &mut progress {
                    progress(sent);
                }
                Ok(Some((
                    Frame::data(Bytes::from(chunk)),
                    (source, sent, progress),
                )))
            },
        );
        let request = finish(request, StreamBody::new(chunks).boxed_unsync())?;
        let reply = self.connections.send(request, false).await?;
        let bytes = self.receive(reply).await?;
        self.decode(info, &bytes, crate::json::from_slice)
    }
}

fn optional(name: &'static str, value: Option<u64>) -> Vec<(&'static str, u64)> {
    value.map(|value| (name, value)).into_iter().collect()
}

/// The refusal inside an error, for those that branch on it.
impl TryFrom<ClientError> for ApiError {
    type Error = ClientError;
    fn try_from(error: ClientError) -> Result<Self, ClientError> {
        match error {
            ClientError::Refused { error, .. } | ClientError::TaskFailed(error) => Ok(error),
            other => Err(other),
        }
    }
}
