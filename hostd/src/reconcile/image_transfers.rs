//! Downloads this host's images from their URLs, and cleans up abandoned uploads.

mod nfs;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use api::FaultCode;
use api::ids::{HostId, ImageId, TaskId};
use api::image_transfers::{Checksum, NfsPath};
use api::images::ImagePhase;
use api::units::Percent;
use futures_util::TryStreamExt;
use hostd_state::records::images::Download;
use hostd_state::records::images::ImageRecord;
use hostd_state::{Command, Fault, Report};
use hostd_sys::background;
use hostd_sys::sightings::Sightings;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use super::Agreed;
use crate::cluster::Cluster;
use crate::loops::Pacer;
use crate::outbound::download::{DownloadError, Loopback, Policy, Source};
use crate::report::{chain, fault};
use crate::storage::Promise;
use crate::storage::convert::Found;
use crate::storage::images::{Digests, FileImages, PartialImage, ReceiveError};
use crate::storage::mounts::Mounts;
use crate::workers::Workers;

/// A download fails after this many consecutive attempts that store nothing new.
const ATTEMPTS_MAX: u32 = 6;
/// The pause after the first such attempt, doubled for each further one.
const RETRY_FIRST: Duration = Duration::from_millis(500);
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(200);

/// The incomplete images of one host.
#[derive(Clone)]
pub(crate) struct ImageTransfers {
    pub(crate) cluster: Cluster,
    pub(crate) host: HostId,
    pub(crate) store: FileImages,
    pub(crate) loopback: Loopback,
    pub(crate) mounts: Arc<dyn Mounts>,
    /// The data partition, below which NFS exports are mounted.
    pub(crate) data: PathBuf,
    pub(crate) upload_idle_max: Duration,
}

/// Each upload with the length and modification time of its file.
type Uploads = Sightings<(ImageId, Option<(u64, SystemTime)>)>;

#[derive(Debug, thiserror::Error)]
enum PullError {
    #[error(transparent)]
    Download(#[from] DownloadError),
    #[error(transparent)]
    Store(#[from] ReceiveError),
    #[error("the server sent an empty file")]
    Empty,
    #[error(
        "checksum mismatch: expected {expected}, but the {size_bytes} bytes received have {got}"
    )]
    Checksum {
        expected: Checksum,
        got: Checksum,
        size_bytes: u64,
    },
    #[error(
        "checksum mismatch: the server sent the file with a `Content-Encoding`, and the encoded bytes have {0}"
    )]
    Encoded(Checksum),
}

impl From<PullError> for Fault {
    fn from(error: PullError) -> Self {
        let cause = chain(&error);
        let (code, next) = match error {
            PullError::Store(ReceiveError::Length { .. }) => {
                let cause = "the file is larger than the free space on the data partition";
                return fault(
                    FaultCode::NoSpace,
                    cause,
                    "delete volumes or images, then try again",
                );
            }
            PullError::Store(error) => return error.into(),
            PullError::Download(DownloadError::Refused { .. }) => (
                FaultCode::Forbidden,
                "serve the file from another machine, or upload it",
            ),
            PullError::Download(error) if error.is_transient() => (
                FaultCode::Unavailable,
                "check the server, and the host's DNS and gateway; then try again",
            ),
            PullError::Download(DownloadError::Tls { .. }) => (
                FaultCode::Invalid,
                "check the host's clock; for a private server, specify its CA certificate",
            ),
            PullError::Download(_) | PullError::Empty => {
                (FaultCode::Invalid, "check the URL and its credentials")
            }
            PullError::Encoded(_) => (
                FaultCode::ChecksumMismatch,
                "serve the file without `Content-Encoding`, or download and upload it",
            ),
            PullError::Checksum { .. } => (
                FaultCode::ChecksumMismatch,
                "check that the checksum belongs to this version of the file",
            ),
        };
        fault(code, cause, next)
    }
}

impl ImageTransfers {
    /// Runs until it is dropped, which also stops the downloads. They resume after a restart.
    pub(crate) async fn run(self, mut pacer: Pacer) {
        self.mark_interrupted().await;
        // Never reaped, so that this daemon downloads each image only once.
        let mut workers = Workers::<ImageId>::new();
        let uploads = Uploads::default();
        loop {
            pacer.next().await;
            // Listed before the state is read: a file's record is older than the file.
            let partials = self.store.partials().unwrap_or_default();
            let images = self.incomplete();
            workers.abort_unless(|id| images.contains_key(id));
            uploads
                .retain(|(id, file)| images.contains_key(id) && *file == self.store.partial(*id));
            for orphan in partials.into_iter().filter(|id| !images.contains_key(id)) {
                self.store.remove_partial(orphan);
            }
            for (id, image) in images {
                match image.download.clone() {
                    Some(download) => workers.spawn(id, self.clone().pull(image, download)),
                    None => self.expire(&image, &uploads).await,
                }
            }
            sleep(ROUND_INTERVAL_MIN).await;
        }
    }

    fn incomplete(&self) -> BTreeMap<ImageId, ImageRecord> {
        let is_incomplete =
            |image: &&ImageRecord| image.host == self.host && image.phase == ImagePhase::Uploading;
        self.cluster.read(|state| {
            let images = state.images().filter(is_incomplete);
            images.map(|image| (image.id, image.clone())).collect()
        })
    }

    /// The previous daemon could not report the uploads that ended with it.
    async fn mark_interrupted(&self) {
        for (image, record) in self.incomplete() {
            let is_unmarked = record.download.is_none() && record.condition.is_none();
            if is_unmarked && self.store.partial(image).is_some() {
                let fault = fault(
                    FaultCode::UploadInterrupted,
                    "the upload was interrupted by a restart of the host",
                    "upload the same file again to resume",
                );
                let command = Command::ImageUploadInterrupted { image, fault };
                // Without the condition the upload can still be resumed, and expires.
                let _ = self.cluster.report(command).await;
            }
        }
    }

    async fn expire(&self, image: &ImageRecord, uploads: &Uploads) {
        let partial = self.store.partial(image.id);
        let idle = uploads.age((image.id, partial));
        if idle < self.upload_idle_max || self.store.is_complete(image.id) {
            return;
        }
        // An image that a VM refers to keeps its record, and loses only its data.
        let is_used = self.cluster.read(|state| state.is_image_used(image.id));
        if !is_used {
            info!(image = %image.id, "deleting an abandoned upload");
            let (image, task) = (image.id, TaskId::mint());
            // The next round repeats a failed request.
            let _ = self
                .cluster
                .report(Command::ImageDelete { image, task })
                .await;
        }
        if partial.is_some() {
            self.store.remove_partial(image.id);
        }
    }

    async fn pull(self, record: ImageRecord, download: Download) {
        let image = record.id;
        if self.store.is_complete(image) {
            // The image reconciler reports it.
            return;
        }
        let progress = watch::Sender::new(Percent(0));
        let pulled = tokio::select! {
            pulled = self.receive(&record, &download, &progress) => pulled,
            () = self.report_progress(image, progress.subscribe()) => return,
        };
        let command = match pulled {
            Ok(found) => {
                info!(%image, "image downloaded");
                Found::ready(found, image)
            }
            Err(fault) => {
                background::failed(&fault.cause);
                warn!(%image, cause = fault.cause, "could not download an image");
                self.store.remove_partial(image);
                observed(image, Report::Failed(fault))
            }
        };
        self.report(command).await;
    }

    async fn receive(
        &self,
        image: &ImageRecord,
        download: &Download,
        progress: &watch::Sender<Percent>,
    ) -> Result<Option<Found>, Fault> {
        let checksum = download.checksum.parse::<Checksum>();
        let partial = match (NfsPath::of_url(&download.url.0), checksum) {
            (Some(path), expected) => {
                let expected = expected.ok();
                let digests = expected.as_ref().map_or(Digests::Sha256, digests_for);
                let partial = self.copy_from_nfs(image, (path, digests), progress).await?;
                let (got, size_bytes) = (checksum_of(&partial), partial.received());
                if let Some(expected) = expected.filter(|expected| *expected != got) {
                    return Err(Fault::from(PullError::Checksum {
                        expected,
                        got,
                        size_bytes,
                    }));
                }
                partial
            }
            (None, Ok(checksum)) => self.fetch(image.id, download, checksum, progress).await?,
            (None, Err(error)) => {
                return Err(fault(FaultCode::Invalid, chain(&error), "try again"));
            }
        };
        let promise = Promise {
            size_bytes: partial.received(),
            sha256: partial.sha256(),
            kind: image.kind,
            format: image.format,
        };
        // Reported first, so that the state describes the file as soon as the file has its name.
        self.report(Command::ImageDownloaded {
            image: image.id,
            size_bytes: promise.size_bytes,
            sha256: promise.sha256.clone(),
        })
        .await;
        Ok(partial.commit(promise).await?)
    }

    /// Downloads until the stored bytes match the checksum.
    async fn fetch(
        &self,
        image: ImageId,
        download: &Download,
        expected: Checksum,
        progress: &watch::Sender<Percent>,
    ) -> Result<PartialImage, PullError> {
        let source = Source::parse(&download.url.0, download.ca_certificate.as_deref())?;
        let digests = digests_for(&expected);
        let mut furthest = self.store.partial(image).map_or(0, |(len, _)| len);
        let mut partial = self.store.open_partial(image, furthest, digests).await?;
        let mut failures = 0;
        // A restart may have come after the last byte.
        while partial.received() == 0 || checksum_of(&partial) != expected {
            let ended;
            (partial, ended) = self
                .attempt(&source, (image, digests), partial, progress)
                .await?;
            let (size_bytes, got) = (partial.received(), checksum_of(&partial));
            if size_bytes > furthest {
                (furthest, failures) = (size_bytes, 0);
            }
            match ended {
                Ok(_) if size_bytes == 0 => return Err(PullError::Empty),
                Ok(_) if got == expected => {}
                Ok(true) => return Err(PullError::Encoded(got)),
                Ok(false) => {
                    return Err(PullError::Checksum {
                        expected,
                        got,
                        size_bytes,
                    });
                }
                Err(error) if error.is_transient() && failures + 1 < ATTEMPTS_MAX => {
                    warn!(%image, cause = chain(&error), "image download interrupted; retrying");
                    sleep(RETRY_FIRST * 2_u32.pow(failures)).await;
                    failures += 1;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(partial)
    }

    /// Makes one request for the rest of the file, and returns how the transfer ended: if well,
    /// whether it had a content encoding.
    async fn attempt(
        &self,
        source: &Source,
        (image, digests): (ImageId, Digests),
        mut partial: PartialImage,
        progress: &watch::Sender<Percent>,
    ) -> Result<(PartialImage, Result<bool, DownloadError>), ReceiveError> {
        let policy = self.cluster.read(|state| Policy::of(state, self.loopback));
        let content = match source.open(partial.received(), &policy).await {
            Ok(content) => content,
            Err(error) => return Ok((partial, Err(error))),
        };
        if content.offset != partial.received() {
            drop(partial);
            partial = self.store.open_partial(image, 0, digests).await?;
        }
        let (size_bytes, mut received) = (content.size_bytes, content.offset);
        if let Some(size_bytes) = size_bytes {
            partial.check_space(size_bytes)?;
        }
        let body = content.body.inspect_ok(|chunk| {
            received += chunk.len() as u64;
            let percent = size_bytes.and_then(|size| (received * 100).checked_div(size));
            let percent = Percent(percent.unwrap_or(0).min(99) as u8);
            progress.send_if_modified(|last| std::mem::replace(last, percent) != percent);
        });
        let size_max = partial.size_max()?;
        let (partial, mut ended) = partial.append(body, size_max).await?;
        if ended.is_ok() && size_bytes.is_some_and(|size| partial.received() < size) {
            ended = Err(io::ErrorKind::UnexpectedEof.into());
        }
        let origin = content.origin;
        let ended = ended.map_err(|source| DownloadError::Transfer { origin, source });
        Ok((partial, ended.map(|()| content.is_encoded)))
    }

    async fn report_progress(&self, image: ImageId, mut progress: watch::Receiver<Percent>) {
        while progress.changed().await.is_ok() {
            let percent = *progress.borrow_and_update();
            self.report(observed(image, Report::Progress(percent)))
                .await;
            sleep(REPORT_INTERVAL).await;
        }
    }

    /// Repeats a report until the cluster has accepted or rejected it.
    async fn report(&self, command: Command) {
        while let Err(error) = self.cluster.report(command.clone()).await {
            warn!(%error, "could not report an image download; retrying");
            sleep(REPORT_INTERVAL).await;
        }
    }
}

fn digests_for(expected: &Checksum) -> Digests {
    match expected {
        Checksum::Sha256(_) => Digests::Sha256,
        Checksum::Sha512(_) => Digests::WithSha512,
    }
}

fn checksum_of(partial: &PartialImage) -> Checksum {
    match partial.sha512() {
        Some(digits) => Checksum::Sha512(digits),
        None => Checksum::Sha256(partial.sha256()),
    }
}

fn observed(image: ImageId, report: Report) -> Command {
    Command::ImageObserved {
        image,
        report,
        virtual_bytes: None,
    }
}
