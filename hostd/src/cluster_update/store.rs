//! This host's copy of the uploaded system image, in a file that is named by its SHA-256.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::cluster_update::ClusterUpdateImage;
use api::ids::HostId;
use api::{ApiError, ErrorCode};
use axum::body::Body;
use axum::http::{Request, StatusCode};
use axum::routing::get;
use axum::{Router, extract};
use futures_util::StreamExt as _;
use hostd_state::State;
use hostd_state::jobs::cluster_update::UpdateChange;
use hostd_sys::tasks::spawn_blocking;
use hostd_sys::{Upload, durable};
use sha2::{Digest as _, Sha256};
use tokio::fs::{self, File};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{Mutex, MutexGuard};
use tokio_util::io::ReaderStream;

use crate::boot::{BootApi, UpdateImage};
use crate::cluster::Cluster;
use crate::errors::internal;
use crate::host::SystemApi;
use crate::host::receiving::UPDATE_LEN_MAX;
use crate::peer_download::download;
use crate::peers::OtherHosts;

const PEER_PATH: &str = "/update/image";
const CHUNK_BYTES: usize = 256 << 10;
const REPLY_WITHIN: Duration = Duration::from_secs(60);

/// Stores the system image, and exchanges it with the other hosts.
pub struct UpdateStore {
    pub(crate) cluster: Cluster,
    pub(crate) host: HostId,
    pub(crate) system: Arc<dyn SystemApi>,
    pub(crate) others: Arc<dyn OtherHosts>,
    pub(crate) directory: PathBuf,
    pub(crate) writing: Mutex<()>,
}

/// Removes a file that is incomplete or was refused.
struct Partial(PathBuf);

impl Drop for Partial {
    fn drop(&mut self) {
        // The next sweep reports a file that cannot be removed.
        let _ = std::fs::remove_file(&self.0);
    }
}

impl UpdateStore {
    /// Serves the stored image on the peer port.
    pub(crate) fn service(self: &Arc<Self>) -> Router {
        async fn image(this: extract::State<Arc<UpdateStore>>) -> Result<Body, StatusCode> {
            let sha256 = this
                .cluster
                .read(State::update_image)
                .ok_or(StatusCode::NOT_FOUND)?;
            let file = this.open(&sha256).await;
            file.map(Body::from_stream)
                .map_err(|_| StatusCode::NOT_FOUND)
        }
        Router::new()
            .route(PEER_PATH, get(image))
            .with_state(self.clone())
    }

    /// Stores an upload. The guard keeps the file from being swept until the change has committed.
    pub(crate) async fn upload(
        &self,
        file: Upload,
    ) -> Result<(UpdateChange, MutexGuard<'_, ()>), ApiError> {
        self.cluster.read(State::check_update_idle)?;
        let guard = self.writing.lock().await;
        let (sha256, found) = self.receive(file, None).await?;
        let change = UpdateChange::Uploaded {
            host: self.host,
            image: ClusterUpdateImage {
                version: found.version,
                sha256,
            },
            reboot_reason: found.reboot_reason,
        };
        Ok((change, guard))
    }

    /// Verifies this host's copy, or fetches one. `unavailable` means that a retry may succeed.
    pub(super) async fn fetch(&self, sha256: &str) -> Result<UpdateImage, ApiError> {
        let _writing = self.writing.lock().await;
        if let Ok(image) = self.inspect(&self.directory.join(sha256)).await {
            return Ok(image);
        }
        let mut error = interrupted("no reachable host has the file");
        let mut sources = self.cluster.read(State::update_sources);
        sources.retain(|it| *it != self.host);
        for source in sources {
            let request = Request::get(PEER_PATH).body(Body::empty());
            let request = request.map_err(|it| internal("could not build the request", &it))?;
            let reply = download(self.others.as_ref(), source, request);
            let received = match tokio::time::timeout(REPLY_WITHIN, reply).await {
                Ok(Ok(file)) => self.receive(file, Some(sha256)).await,
                Ok(Err(cause)) => Err(interrupted(&cause)),
                Err(_) => Err(interrupted("the other host did not answer")),
            };
            match received {
                Err(it) if it.code == ErrorCode::Unavailable => error = it,
                result => return result.map(|(_, image)| image),
            }
        }
        Err(error)
    }

    pub(super) async fn open(&self, sha256: &str) -> Result<Upload, ApiError> {
        let file = File::open(self.directory.join(sha256))
            .await
            .map_err(disk_error)?;
        Ok(ReaderStream::with_capacity(file, CHUNK_BYTES).boxed())
    }

    /// Removes every file that the state does not name, unless one is being written.
    pub(super) async fn sweep(&self) -> Result<(), ApiError> {
        let Ok(_writing) = self.writing.try_lock() else {
            return Ok(());
        };
        let mut entries = match fs::read_dir(&self.directory).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            other => other.map_err(disk_error)?,
        };
        while let Some(entry) = entries.next_entry().await.map_err(disk_error)? {
            let name = entry.file_name().into_string().ok();
            if name == self.cluster.read(State::update_image) {
                continue;
            }
            // After a restart, this host's state may be older than the file.
            self.cluster.linearizable().await?;
            if name != self.cluster.read(State::update_image) {
                fs::remove_file(entry.path()).await.map_err(disk_error)?;
            }
        }
        Ok(())
    }

    /// Runs a blocking boot operation.
    pub(super) async fn boot<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&dyn BootApi) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let boot = self.system.boot().ok_or_else(|| {
            ApiError::new(
                ErrorCode::NotInstalled,
                "this host has no system disk",
                "install it first",
            )
        })?;
        let done = spawn_blocking(move || operation(&*boot)).await;
        done.map_err(|error| internal("the boot operation failed", &error))?
    }

    async fn inspect(&self, file: &Path) -> Result<UpdateImage, ApiError> {
        let file = file.to_owned();
        self.boot(move |boot| boot.inspect(&file)).await
    }

    /// A file gets its name only when it is complete, durable and verified.
    async fn receive(
        &self,
        mut source: Upload,
        expected: Option<&str>,
    ) -> Result<(String, UpdateImage), ApiError> {
        fs::create_dir_all(&self.directory)
            .await
            .map_err(disk_error)?;
        let partial = Partial(
            self.directory
                .join(format!("{}.part", uuid::Uuid::new_v4())),
        );
        let mut file = File::create(&partial.0).await.map_err(disk_error)?;
        let (mut digest, mut len) = (Sha256::new(), 0_u64);
        while let Some(chunk) = source.next().await {
            let chunk = chunk.map_err(|error| interrupted(&error.to_string()))?;
            len += chunk.len() as u64;
            if len > UPDATE_LEN_MAX {
                return Err(ApiError::new(
                    ErrorCode::TooLarge,
                    format!("an update file must not exceed {UPDATE_LEN_MAX} bytes"),
                    "choose a release's `limiquantix.efi`",
                ));
            }
            digest.update(&chunk);
            file.write_all(&chunk).await.map_err(disk_error)?;
        }
        // Only the flush reports a failure of the last write.
        file.flush().await.map_err(disk_error)?;
        file.sync_all().await.map_err(disk_error)?;
        let sha256 = format!("{:x}", digest.finalize());
        if expected.is_some_and(|it| it != sha256) {
            return Err(interrupted("the copy differs from the uploaded file"));
        }
        let image = self.inspect(&partial.0).await?;
        fs::rename(&partial.0, self.directory.join(&sha256))
            .await
            .map_err(disk_error)?;
        let directory = self.directory.clone();
        let sync = move || durable::sync_folder(&directory).and(durable::sync_parent(&directory));
        let synced = spawn_blocking(sync).await;
        synced
            .map_err(|error| internal("could not store the image", &error))?
            .map_err(disk_error)?;
        Ok((sha256, image))
    }
}

fn interrupted(cause: &str) -> ApiError {
    let message = format!("could not receive the system image: {cause}");
    ApiError::new(ErrorCode::Unavailable, message, "upload the image again")
}

fn disk_error(error: io::Error) -> ApiError {
    let (code, hint) = match error.kind() {
        io::ErrorKind::StorageFull => (ErrorCode::Exhausted, "free up space on the host's disk"),
        _ => (
            ErrorCode::Internal,
            "check the host's disk, and upload the image again",
        ),
    };
    ApiError::new(
        code,
        format!("could not store or read the system image: {error}"),
        hint,
    )
}
