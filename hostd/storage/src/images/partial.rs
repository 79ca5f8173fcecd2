//! Partly received images, which survive interruptions and restarts.
//!
//! `DATA/images/<id>.part` holds a prefix of the image and is locked while it is written. Resuming
//! hashes that prefix again, so the final checksum also detects damage from a power cut.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use std::time::SystemTime;

use api::ids::ImageId;
use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use hostd_sys::tasks::spawn_blocking;
use rustix::fs::FlockOperation;
use rustix::io::Errno;
use sha2::{Digest, Sha256, Sha512};
use tokio::sync::mpsc;

use super::{CHUNKS_MAX, FileImages, ReceiveError, image_path};
use crate::Promise;
use crate::convert::Found;
use crate::error::{StorageError, at};
use crate::file::list;
use crate::space::Space;

/// An image that is being received. Dropping it keeps the bytes.
#[derive(Debug)]
pub struct PartialImage {
    store: FileImages,
    image: ImageId,
    path: PathBuf,
    file: File,
    received: u64,
    sha256: Sha256,
    sha512: Option<Sha512>,
}

/// The digests to compute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Digests {
    /// Only SHA-256, which identifies every image.
    Sha256,
    /// SHA-512 as well.
    WithSha512,
}

async fn on_thread<R: Send + 'static>(
    work: impl FnOnce() -> Result<R, ReceiveError> + Send + 'static,
) -> Result<R, ReceiveError> {
    let done = spawn_blocking(work).await;
    done.unwrap_or(Err(StorageError::Worker.into()))
}

impl FileImages {
    pub(super) fn partial_path(&self, image: ImageId) -> PathBuf {
        self.images.join(format!("{image}.part"))
    }

    /// The length and modification time of a partly received image.
    pub fn partial(&self, image: ImageId) -> Option<(u64, SystemTime)> {
        let metadata = fs::metadata(self.partial_path(image)).ok()?;
        Some((metadata.len(), metadata.modified().ok()?))
    }

    /// Whether the whole image is stored.
    pub fn is_complete(&self, image: ImageId) -> bool {
        image_path(&self.images, image).exists()
    }

    /// All partly received images.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn partials(&self) -> Result<Vec<ImageId>, StorageError> {
        let stored = list::<ImageId>(&self.images, ".part")?;
        Ok(stored.into_iter().map(|file| file.id).collect())
    }

    /// Removes a partly received image. A failure is left to the next attempt.
    pub fn remove_partial(&self, image: ImageId) {
        let _ = fs::remove_file(self.partial_path(image));
    }

    /// Receives the bytes of an upload from `offset` on. An interruption keeps what has arrived;
    /// wrong or unusable content is removed.
    ///
    /// # Errors
    /// As [`Self::receive_stream`], or fewer than `offset` bytes are stored.
    pub async fn resume_stream(
        &self,
        image: ImageId,
        promise: &Promise,
        offset: u64,
        body: impl Stream<Item = io::Result<Bytes>> + Send + Unpin,
    ) -> Result<Option<Found>, ReceiveError> {
        let partial = self.open_partial(image, offset, Digests::Sha256).await?;
        partial.check_space(promise.size_bytes)?;
        let (partial, ended) = partial.append(body, promise.size_bytes).await?;
        ended.map_err(ReceiveError::Interrupted)?;
        if partial.received < promise.size_bytes {
            // A canceled HTTP/2 request looks like a short one, so the bytes are kept.
            return Err(ReceiveError::Length {
                promised: promise.size_bytes,
                got: partial.received,
            });
        }
        partial.commit(promise.clone()).await
    }

    /// Locks a partial image, and keeps its first `offset` bytes.
    ///
    /// # Errors
    /// Another transfer has the lock, or fewer bytes are stored.
    pub async fn open_partial(
        &self,
        image: ImageId,
        offset: u64,
        digests: Digests,
    ) -> Result<PartialImage, ReceiveError> {
        let (store, path) = (self.clone(), self.partial_path(image));
        on_thread(move || {
            let mut options = OpenOptions::new();
            options.read(true).append(true).create(true).mode(0o600);
            let file = options.open(&path).map_err(at("create", &path))?;
            match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
                Err(Errno::WOULDBLOCK) => return Err(ReceiveError::Busy),
                locked => locked.map_err(at("lock", &path))?,
            }
            let metadata = file.metadata().map_err(at("inspect", &path))?;
            // The previous holder of the lock may have published or removed this file.
            if !fs::metadata(&path).is_ok_and(|named| named.ino() == metadata.ino()) {
                return Err(ReceiveError::Busy);
            }
            if metadata.len() < offset {
                let stored = metadata.len();
                return Err(ReceiveError::Offset { offset, stored });
            }
            file.set_len(offset).map_err(at("truncate", &path))?;
            let mut partial = PartialImage {
                store,
                image,
                path,
                file,
                received: 0,
                sha256: Sha256::new(),
                sha512: (digests == Digests::WithSha512).then(Sha512::new),
            };
            let hashed = partial.hash_prefix(offset);
            hashed.map_err(at("read", &partial.path))?;
            Ok(partial)
        })
        .await
    }
}

impl PartialImage {
    /// The number of bytes stored.
    pub fn received(&self) -> u64 {
        self.received
    }

    /// The SHA-256 of those bytes, in hexadecimal.
    pub fn sha256(&self) -> String {
        hex::encode(self.sha256.clone().finalize())
    }

    /// Their SHA-512, if it was requested.
    pub fn sha512(&self) -> Option<String> {
        Some(hex::encode(self.sha512.clone()?.finalize()))
    }

    /// The size to which the image can grow without using reserved space.
    ///
    /// # Errors
    /// The file system cannot be inspected.
    pub fn size_max(&self) -> Result<u64, ReceiveError> {
        let volumes = &self.store.volumes;
        let space = Space::of(volumes).map_err(at("inspect", volumes))?;
        Ok(self.received + space.left())
    }

    /// Refuses a final size for which there is no space.
    ///
    /// # Errors
    /// The data partition is too full.
    pub fn check_space(&self, size_bytes: u64) -> Result<(), ReceiveError> {
        match self.size_max()? {
            most if size_bytes <= most => Ok(()),
            most => Err(ReceiveError::Storage(StorageError::Full {
                wanted: size_bytes - self.received,
                left: most - self.received,
            })),
        }
    }

    /// Appends a stream, and returns the image together with the stream's own error.
    ///
    /// # Errors
    /// The image would exceed `size_max`, or cannot be written. The image is then removed.
    pub async fn append(
        mut self,
        mut body: impl Stream<Item = io::Result<Bytes>> + Send + Unpin,
        size_max: u64,
    ) -> Result<(Self, io::Result<()>), ReceiveError> {
        let (chunks, mut receiver) = mpsc::channel::<Bytes>(CHUNKS_MAX);
        let writer = on_thread(move || {
            while let Some(bytes) = receiver.blocking_recv() {
                if let Err(error) = self.write(&bytes, size_max) {
                    self.store.remove_partial(self.image);
                    return Err(error);
                }
            }
            Ok(self)
        });
        let reader = async move {
            while let Some(bytes) = body.next().await {
                if chunks.send(bytes?).await.is_err() {
                    // The writer has failed, and reports why.
                    break;
                }
            }
            Ok::<_, io::Error>(())
        };
        let (written, ended) = tokio::join!(writer, reader);
        Ok((written?, ended))
    }

    /// Verifies the image and stores it durably under its own name.
    ///
    /// # Errors
    /// The content is wrong or unusable, or cannot be stored. The image is then removed.
    pub async fn commit(self, promise: Promise) -> Result<Option<Found>, ReceiveError> {
        on_thread(move || {
            let committed = self.verify(&promise).and_then(|()| {
                self.file.sync_all().map_err(at("sync", &self.path))?;
                self.store.publish(&self.path, self.image, &promise)
            });
            committed.inspect_err(|_| self.store.remove_partial(self.image))
        })
        .await
    }

    fn verify(&self, promise: &Promise) -> Result<(), ReceiveError> {
        match self.sha256() {
            got if got.eq_ignore_ascii_case(&promise.sha256) => Ok(()),
            got => Err(ReceiveError::Checksum {
                promised: promise.sha256.clone(),
                got,
            }),
        }
    }

    fn write(&mut self, bytes: &[u8], size_max: u64) -> Result<(), ReceiveError> {
        let got = self.received + bytes.len() as u64;
        if got > size_max {
            return Err(ReceiveError::Length {
                promised: size_max,
                got,
            });
        }
        // A thin disk stays thin. The file is in append mode, so the next write follows the hole.
        let written = match crate::convert::data_runs(bytes).next() {
            Some(_) => self.file.write_all(bytes),
            None => self.file.set_len(got),
        };
        written.map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull => StorageError::Full {
                wanted: size_max - self.received,
                left: 0,
            },
            _ => at("write", &self.path)(error),
        })?;
        self.hash(bytes);
        Ok(())
    }

    fn hash_prefix(&mut self, len: u64) -> io::Result<()> {
        let mut buffer = vec![0; len.min(1 << 20) as usize];
        while self.received < len {
            let piece = &mut buffer[..(len - self.received).min(1 << 20) as usize];
            self.file.read_exact(piece)?;
            self.hash(piece);
        }
        Ok(())
    }

    fn hash(&mut self, bytes: &[u8]) {
        self.received += bytes.len() as u64;
        self.sha256.update(bytes);
        if let Some(sha512) = &mut self.sha512 {
            sha512.update(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use api::images::{ImageFormat, ImageKind};
    use futures_util::stream;

    use super::*;
    use crate::Images;

    async fn send(
        store: &FileImages,
        image: ImageId,
        offset: u64,
        text: &'static str,
        end: Option<io::ErrorKind>,
    ) -> Result<Option<Found>, ReceiveError> {
        let promise = Promise {
            size_bytes: 11,
            sha256: hex::encode(Sha256::digest("hello world")),
            kind: ImageKind::Iso,
            format: ImageFormat::Raw,
        };
        let chunks = [Ok(Bytes::from(text))].into_iter();
        let chunks = stream::iter(chunks.chain(end.map(|kind| Err(kind.into()))));
        store.resume_stream(image, &promise, offset, chunks).await
    }

    #[tokio::test]
    async fn an_upload_resumes_after_a_restart_at_or_before_the_stored_length() {
        let (data, image) = (tempfile::tempdir().unwrap(), ImageId::mint());
        let store = FileImages::open_store(data.path()).unwrap();
        let reset = Some(io::ErrorKind::ConnectionReset);
        let interrupted = send(&store, image, 0, "hello w", reset).await;
        assert!(matches!(interrupted, Err(ReceiveError::Interrupted(_))));

        let store = FileImages::open_store(data.path()).unwrap();
        assert_eq!(store.partial(image).unwrap().0, 7);
        assert_eq!(store.list().await.unwrap(), []);
        let gap = send(&store, image, 8, "rld", None).await;
        assert!(matches!(gap, Err(ReceiveError::Offset { stored: 7, .. })));
        let writer = store.open_partial(image, 7, Digests::Sha256).await.unwrap();
        let second = send(&store, image, 0, "hello world", None).await;
        assert!(matches!(second, Err(ReceiveError::Busy)));
        drop(writer);

        send(&store, image, 6, "world", None).await.unwrap();
        let stored = io::read_to_string(store.open(image).await.unwrap());
        assert_eq!(stored.unwrap(), "hello world");
        assert_eq!(store.partials().unwrap(), []);
    }

    #[tokio::test]
    async fn a_damaged_prefix_or_excess_data_is_removed() {
        let (data, image) = (tempfile::tempdir().unwrap(), ImageId::mint());
        let store = FileImages::open_store(data.path()).unwrap();
        fs::write(store.partial_path(image), [0; 6]).unwrap();
        let damaged = send(&store, image, 6, "world", None).await;
        assert!(matches!(damaged, Err(ReceiveError::Checksum { .. })));
        assert_eq!(store.partial(image), None);
        let long = send(&store, image, 0, "hello world!", None).await;
        assert!(matches!(long, Err(ReceiveError::Length { got: 12, .. })));
        assert_eq!(fs::read_dir(&store.images).unwrap().count(), 0);
    }
}
