//! Uploaded images as files: received under another name, verified, then given their own.
//!
//! ```text
//! DATA/images/<id>        complete: its length and SHA-256 were the promised ones, and its format was looked into
//! DATA/images/<id>.tmp    being copied from another host; removed at start
//! DATA/images/<id>.part   being uploaded or downloaded; see `partial`
//! ```

mod bundled;
pub mod capture;
pub(crate) mod fill;
pub(crate) mod image_store;
mod partial;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::ids::{HostId, ImageId};
use api::images::{ImageFormat, ImageKind};
use api::units::Percent;
use api::{ApiError, ErrorCode, FaultCode};
use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use hostd_state::Fault;
use hostd_sys::Upload;
use hostd_sys::fault;
use hostd_sys::report::chain;
use rustix::fs::FlockOperation;
use sha2::{Digest, Sha256};
use tokio::sync::mpsc;

pub use self::partial::{Digests, PartialImage};
use crate::convert::{ConvertError, Converter, Found, Job, examination};
use crate::convert_process::ConvertProcess;
use crate::error::{StorageError, at};
use crate::file::{blocking, list, remove_durably, remove_unfinished, sync_folder};
use crate::space::Space;
use crate::{ImageSource, IntoImageSource, NotReceived, Promise};
use crate::{Images, Stored};

/// Chunks that may wait between the network and the disk.
const CHUNKS_MAX: usize = 8;

/// Why an upload did not become an image.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// Fewer or more bytes than promised.
    #[error("expected {promised} bytes, received {got}")]
    Length {
        /// Promised.
        promised: u64,
        /// What came, at least.
        got: u64,
    },
    /// Other bytes than promised.
    #[error("SHA-256 mismatch: expected {promised}, got {got}")]
    Checksum {
        /// Promised.
        promised: String,
        /// What came.
        got: String,
    },
    /// The promised bytes, but nothing that can be used.
    #[error(transparent)]
    Unusable(ConvertError),
    /// The sender stopped.
    #[error("the upload was interrupted")]
    Interrupted(#[source] io::Error),
    /// A resumed upload would leave a gap.
    #[error("cannot resume at byte {offset}: only {stored} bytes are stored")]
    Offset {
        /// The requested offset.
        offset: u64,
        /// The number of bytes received earlier.
        stored: u64,
    },
    /// Another upload of the same image is under way.
    #[error("this image is already being uploaded")]
    Busy,
    /// The disk.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl From<ReceiveError> for Fault {
    fn from(error: ReceiveError) -> Self {
        let code = match error {
            ReceiveError::Storage(error) => return error.into(),
            ReceiveError::Unusable(error) => return error.into(),
            ReceiveError::Length { .. } | ReceiveError::Checksum { .. } => {
                FaultCode::ChecksumMismatch
            }
            ReceiveError::Interrupted(_) | ReceiveError::Offset { .. } => {
                FaultCode::UploadInterrupted
            }
            ReceiveError::Busy => FaultCode::UploadInProgress,
        };
        fault(code, chain(&error), "upload it again")
    }
}

/// A folder of images.
#[derive(Debug, Clone)]
pub struct FileImages {
    images: PathBuf,
    volumes: PathBuf,
    converter: Arc<dyn Converter>,
    others: Option<Arc<dyn ImageSource>>,
}

pub(super) fn image_path(images: &Path, image: ImageId) -> PathBuf {
    images.join(image.to_string())
}

impl FileImages {
    /// The images below `data`. Removes what was left unfinished.
    ///
    /// # Errors
    /// The folder can not be made or cleaned.
    pub fn open_store(data: &Path) -> Result<Self, StorageError> {
        let store = Self {
            images: data.join("images"),
            volumes: data.join("volumes"),
            converter: Arc::new(ConvertProcess::appliance()),
            others: None,
        };
        for folder in [&store.images, &store.volumes] {
            fs::create_dir_all(folder).map_err(at("create", folder))?;
        }
        remove_unfinished(&store.images)?;
        Ok(store)
    }

    /// The same, with images read by `converter`.
    #[must_use]
    pub fn with_converter(self, converter: Arc<dyn Converter>) -> Self {
        Self { converter, ..self }
    }

    /// The same, with copies of what other hosts have.
    #[must_use]
    pub fn with_others<Adapter>(self, others: impl IntoImageSource<Adapter>) -> Self {
        let others = Some(others.into_image_source());
        Self { others, ..self }
    }

    /// Receives an image. It is there, durably, when this returns; otherwise nothing is left of it. Gives what is
    /// inside, if that is another than its bytes.
    ///
    /// # Errors
    /// Not the promised bytes, no space, or the sender stopped.
    pub async fn receive_stream<S>(
        &self,
        image: ImageId,
        promise: &Promise,
        mut body: S,
    ) -> Result<Option<Found>, ReceiveError>
    where
        S: Stream<Item = io::Result<Bytes>> + Send + Unpin,
    {
        let (chunks, receiver) = mpsc::channel(CHUNKS_MAX);
        let (store, promise) = (self.clone(), promise.clone());
        let writer = tokio::task::spawn_blocking(move || store.write(image, &promise, receiver));
        let mut interrupted = None;
        while let Some(chunk) = body.next().await {
            let chunk = match chunk {
                Ok(chunk) => chunk,
                Err(error) => {
                    interrupted = Some(error);
                    break;
                }
            };
            if chunks.send(Chunk::Bytes(chunk)).await.is_err() {
                // The writer has given up and will say why.
                break;
            }
        }
        if interrupted.is_none() {
            let _ = chunks.send(Chunk::End).await;
        }
        drop(chunks);
        let written = writer
            .await
            .unwrap_or(Err(ReceiveError::Storage(StorageError::Worker)));
        match (written, interrupted) {
            (Err(ReceiveError::Interrupted(_)), Some(error)) => {
                Err(ReceiveError::Interrupted(error))
            }
            (written, _) => written,
        }
    }

    fn write(
        &self,
        image: ImageId,
        promise: &Promise,
        chunks: mpsc::Receiver<Chunk>,
    ) -> Result<Option<Found>, ReceiveError> {
        let left = Space::of(&self.volumes)
            .map_err(at("inspect", &self.volumes))?
            .left();
        if promise.size_bytes > left {
            return Err(StorageError::Full {
                wanted: promise.size_bytes,
                left,
            }
            .into());
        }
        let unfinished = self.images.join(format!("{image}.tmp"));
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false).mode(0o600);
        let file = options
            .open(&unfinished)
            .map_err(at("create", &unfinished))?;
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => return Err(ReceiveError::Busy),
            Err(errno) => return Err(at("lock", &unfinished)(errno).into()),
        }
        let received = fill(&file, &unfinished, promise, chunks)
            .and_then(|()| self.publish(&unfinished, image, promise));
        if received.is_err() {
            // What can not be removed now is removed at the next start.
            let _ = fs::remove_file(&unfinished);
        }
        received
    }

    /// Examines a verified and synced file, and renames it to the image.
    fn publish(
        &self,
        unfinished: &Path,
        image: ImageId,
        promise: &Promise,
    ) -> Result<Option<Found>, ReceiveError> {
        if promise.kind == ImageKind::Iso {
            refuse_packed_iso(unfinished)?;
        }
        let inside = match examination(promise.kind, promise.format) {
            None => None,
            Some(job) => Some(self.examine_now(unfinished, job)?),
        };
        fs::rename(unfinished, image_path(&self.images, image))
            .map_err(at("rename", unfinished))?;
        sync_folder(&self.images)?;
        Ok(inside)
    }

    fn examine_now(&self, path: &Path, job: Job) -> Result<Found, ReceiveError> {
        // For reading only: it is handed on.
        let image = File::open(path).map_err(at("open", path))?;
        let examined = self.converter.run(job, &image, None, None);
        examined.map_err(|error| match error.is_the_images() {
            true => ReceiveError::Unusable(error),
            false => StorageError::Convert(error).into(),
        })
    }
}

/// A guest reads an ISO image as it is stored, so a compressed file would be an unreadable disc.
fn refuse_packed_iso(path: &Path) -> Result<(), ReceiveError> {
    let mut head = Vec::new();
    File::open(path)
        .and_then(|file| file.take(16).read_to_end(&mut head))
        .map_err(at("read", path))?;
    if crate::unpack::is_packed(&head) {
        let cause = "the file is compressed or an archive; extract the ISO image first";
        return Err(ReceiveError::Unusable(ConvertError::unsupported(cause)));
    }
    Ok(())
}

/// What comes from the network. Without an `End` the sender stopped early.
enum Chunk {
    Bytes(Bytes),
    End,
}

fn fill(
    mut file: &File,
    unfinished: &Path,
    promise: &Promise,
    mut chunks: mpsc::Receiver<Chunk>,
) -> Result<(), ReceiveError> {
    file.set_len(0).map_err(at("truncate", unfinished))?;
    let mut digest = Sha256::new();
    let mut got = 0;
    loop {
        match chunks.blocking_recv() {
            Some(Chunk::Bytes(bytes)) => {
                got += bytes.len() as u64;
                if got > promise.size_bytes {
                    return Err(ReceiveError::Length {
                        promised: promise.size_bytes,
                        got,
                    });
                }
                digest.update(&bytes);
                file.write_all(&bytes).map_err(|error| match error.kind() {
                    io::ErrorKind::StorageFull => StorageError::Full {
                        wanted: promise.size_bytes,
                        left: 0,
                    },
                    _ => at("write", unfinished)(error),
                })?;
            }
            Some(Chunk::End) => break,
            None => {
                return Err(ReceiveError::Interrupted(
                    io::ErrorKind::UnexpectedEof.into(),
                ));
            }
        }
    }
    if got != promise.size_bytes {
        return Err(ReceiveError::Length {
            promised: promise.size_bytes,
            got,
        });
    }
    let got = hex::encode(digest.finalize());
    if !got.eq_ignore_ascii_case(&promise.sha256) {
        return Err(ReceiveError::Checksum {
            promised: promise.sha256.clone(),
            got,
        });
    }
    Ok(file.sync_all().map_err(at("sync", unfinished))?)
}

impl FileImages {
    /// Opens an image for reading.
    pub async fn content(&self, image: ImageId) -> Result<File, Fault> {
        self.open(image).await
    }

    /// Like [`Self::receive_stream`], with the error that the API reports.
    pub async fn receive(
        &self,
        image: ImageId,
        promise: Promise,
        bytes: Upload,
    ) -> Result<Option<Found>, NotReceived> {
        Ok(self.receive_stream(image, &promise, bytes).await?)
    }

    /// Like [`Self::receive`], but keeps what arrived before an interruption. `bytes` begin at
    /// `offset`, which is at most [`Self::received_bytes`].
    pub async fn resume(
        &self,
        image: ImageId,
        promise: Promise,
        offset: u64,
        bytes: Upload,
    ) -> Result<Option<Found>, NotReceived> {
        Ok(self.resume_stream(image, &promise, offset, bytes).await?)
    }

    /// The number of bytes kept from an interrupted upload.
    pub fn received_bytes(&self, image: ImageId) -> u64 {
        self.partial(image).map_or(0, |(len, _)| len)
    }
}

impl From<ReceiveError> for NotReceived {
    fn from(error: ReceiveError) -> Self {
        match error {
            ReceiveError::Unusable(error) => Self::Unusable(error.into()),
            other => Self::Refused(other.into()),
        }
    }
}

impl From<ReceiveError> for ApiError {
    fn from(error: ReceiveError) -> Self {
        let (code, hint) = match &error {
            ReceiveError::Length { .. } | ReceiveError::Checksum { .. } => (
                ErrorCode::ChecksumMismatch,
                "check the file and its SHA-256, then upload it again",
            ),
            ReceiveError::Unusable(_) => (
                ErrorCode::ImageUnusable,
                "convert the file to a plain, standalone image first",
            ),
            ReceiveError::Interrupted(_) => (
                ErrorCode::Unavailable,
                "upload the same file again to resume",
            ),
            ReceiveError::Offset { .. } => (
                ErrorCode::Invalid,
                "resume at the `received_bytes` of the upload",
            ),
            ReceiveError::Busy => (ErrorCode::InUse, "wait for the other upload to finish"),
            ReceiveError::Storage(StorageError::Full { .. }) => (
                ErrorCode::Exhausted,
                "delete volumes or images that are not needed, then upload it again",
            ),
            ReceiveError::Storage(_) => (ErrorCode::Internal, "check the host's disk and log"),
        };
        Self::new(code, chain(&error), hint)
    }
}

impl Images for FileImages {
    async fn list(&self) -> Result<Vec<Stored<ImageId>>, Fault> {
        let folder = self.images.clone();
        blocking(move || list(&folder, "")).await
    }

    async fn remove(&self, image: ImageId) -> Result<(), Fault> {
        let (folder, partial) = (self.images.clone(), self.partial_path(image));
        blocking(move || {
            remove_durably(&partial, &folder)?;
            remove_durably(&folder.join(format!("{image}.tmp")), &folder)?;
            remove_durably(&image_path(&folder, image), &folder)
        })
        .await
    }

    async fn capture(
        &self,
        image: ImageId,
        disk: crate::images::capture::OpenDisk,
        progress: crate::Progress,
    ) -> Result<String, Fault> {
        let store = self.clone();
        blocking(move || {
            let space = Space::of(&store.volumes).map_err(at("inspect", &store.volumes))?;
            let converter = store.converter.as_ref();
            crate::images::capture::capture(
                &store.images,
                image,
                &disk,
                space.left(),
                converter,
                &progress,
            )
        })
        .await
    }

    async fn open(&self, image: ImageId) -> Result<File, Fault> {
        let path = image_path(&self.images, image);
        blocking(move || File::open(&path).map_err(at("open", &path))).await
    }

    async fn copy(
        &self,
        image: ImageId,
        from: HostId,
        promise: Promise,
        progress: crate::Progress,
    ) -> Result<(), Fault> {
        let failed = |cause: String| {
            let next = "check that host and the network; the copy is retried automatically";
            fault(FaultCode::ImageNotCopied, cause, next)
        };
        let others = self.others.as_ref();
        let others = others.ok_or_else(|| failed("this host has no peers".to_owned()))?;
        let bytes = others.fetch(image, from).await;
        let bytes = bytes
            .map_err(|why| failed(format!("could not copy the image from host {from}: {why}")))?;
        let (size, mut done) = (promise.size_bytes.max(1), 0u64);
        let bytes = bytes.inspect(move |chunk| {
            done = done.saturating_add(chunk.as_ref().map_or(0, |it| it.len() as u64));
            progress.send_replace(Percent((done.min(size) * 100 / size) as u8));
        });
        // The original was examined when it was uploaded; a copy only has to match its checksum.
        let promise = Promise {
            kind: ImageKind::Disk,
            format: ImageFormat::Raw,
            ..promise
        };
        let received = self.receive_stream(image, &promise, bytes).await;
        received.map(drop).map_err(Fault::from)
    }

    async fn extract(
        &self,
        image: ImageId,
        ova: ImageId,
        part: hostd_state::records::volumes::ImagePart,
        promise: Promise,
    ) -> Result<(), Fault> {
        let store = self.clone();
        blocking(move || {
            let space = Space::of(&store.volumes).map_err(at("inspect", &store.volumes))?;
            let (wanted, left) = (promise.size_bytes, space.left());
            if wanted > left {
                return Err(StorageError::Full { wanted, left });
            }
            let converter = store.converter.as_ref();
            crate::images::bundled::extract(&store.images, converter, image, (ova, part), &promise)
        })
        .await
    }

    async fn examine(&self, image: ImageId, job: Job) -> Result<Found, Fault> {
        let store = self.clone();
        let path = image_path(&self.images, image);
        let examined = tokio::task::spawn_blocking(move || store.examine_now(&path, job)).await;
        examined
            .unwrap_or(Err(ReceiveError::Storage(StorageError::Worker)))
            .map_err(Fault::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::stream;

    /// SHA-256 of `hello world`.
    const HELLO: &str = "b94d27b9934d3e08a52e52d7da7dabfac484efe37a5380ee9088f7ace2efcde9";

    fn store() -> (tempfile::TempDir, FileImages) {
        let data = tempfile::tempdir().unwrap();
        let store = FileImages::open_store(data.path()).unwrap();
        (data, store)
    }

    async fn send(
        store: &FileImages,
        image: ImageId,
        promise: (u64, &str),
        parts: Vec<io::Result<Bytes>>,
    ) -> Result<Option<Found>, ReceiveError> {
        let promise = Promise {
            size_bytes: promise.0,
            sha256: promise.1.to_owned(),
            kind: ImageKind::Disk,
            format: ImageFormat::Raw,
        };
        store
            .receive_stream(image, &promise, stream::iter(parts))
            .await
    }

    fn hello() -> Vec<io::Result<Bytes>> {
        vec![
            Ok(Bytes::from_static(b"hello ")),
            Ok(Bytes::from_static(b"world")),
        ]
    }

    #[tokio::test]
    async fn the_promised_bytes_become_an_image_and_nothing_else_does() {
        let (_data, store) = store();
        let image = ImageId::mint();
        let short = send(&store, image, (12, HELLO), hello()).await.unwrap_err();
        assert!(matches!(
            short,
            ReceiveError::Length {
                promised: 12,
                got: 11
            }
        ));
        let long = send(&store, image, (10, HELLO), hello()).await.unwrap_err();
        assert!(matches!(
            long,
            ReceiveError::Length {
                promised: 10,
                got: 11
            }
        ));
        let other = send(&store, image, (11, &"0".repeat(64)), hello())
            .await
            .unwrap_err();
        assert!(matches!(other, ReceiveError::Checksum { .. }));
        let mut broken = hello();
        broken.push(Err(io::ErrorKind::ConnectionReset.into()));
        let interrupted = send(&store, image, (11, HELLO), broken).await.unwrap_err();
        assert!(matches!(interrupted, ReceiveError::Interrupted(_)));
        let huge = send(&store, image, (1 << 60, HELLO), hello())
            .await
            .unwrap_err();
        assert_eq!(Fault::from(huge).code, FaultCode::NoSpace);
        assert_eq!(fs::read_dir(&store.images).unwrap().count(), 0);

        send(&store, image, (11, &HELLO.to_uppercase()), hello())
            .await
            .unwrap();
        assert_eq!(
            store.list().await.unwrap(),
            [Stored {
                id: image,
                size_bytes: 11
            }]
        );
        let text = io::read_to_string(store.open(image).await.unwrap()).unwrap();
        assert_eq!(text, "hello world");
        store.remove(image).await.unwrap();
        store.remove(image).await.unwrap();
        assert_eq!(store.list().await.unwrap(), []);
    }

    #[tokio::test]
    async fn a_compressed_iso_is_refused() {
        let (_data, store) = store();
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&[0; 40_000]).unwrap();
        let bytes = Bytes::from(gzip.finish().unwrap());
        let promise = Promise {
            size_bytes: bytes.len() as u64,
            sha256: hex::encode(Sha256::digest(&bytes)),
            kind: ImageKind::Iso,
            format: ImageFormat::Raw,
        };
        let received = store.receive_stream(ImageId::mint(), &promise, stream::iter([Ok(bytes)]));
        let cause = received.await.unwrap_err().to_string();
        assert!(cause.contains("extract the ISO image"), "{cause}");
        assert_eq!(fs::read_dir(&store.images).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn a_dropped_upload_leaves_nothing() {
        let (_data, store) = store();
        let image = ImageId::mint();
        let promise = Promise {
            size_bytes: 11,
            sha256: HELLO.to_owned(),
            kind: ImageKind::Disk,
            format: ImageFormat::Raw,
        };
        let endless = stream::iter(hello()).chain(stream::pending());
        let upload = store.receive_stream(image, &promise, endless);
        let waited = tokio::time::timeout(std::time::Duration::from_millis(50), upload).await;
        assert!(waited.is_err());
        // The writer notices that nobody sends any more.
        let gone = async {
            while fs::read_dir(&store.images).unwrap().count() > 0 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(10), gone)
            .await
            .unwrap();
    }
}
