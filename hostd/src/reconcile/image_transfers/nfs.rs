//! Copies a file from an NFS export into an image. A `.vmx` file or VMDK descriptor is stored with
//! the files that it references, as a tar archive.
//!
//! The export is mounted only while the files are opened. Nothing is written to it.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use api::FaultCode;
use api::appliances::vmware::{FolderError, References, check_folder};
use api::image_transfers::NfsPath;
use api::images::{ImageFormat, ImageKind};
use api::units::Percent;
use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use hostd_state::Fault;
use hostd_state::records::images::ImageRecord;
use hostd_sys::tasks::spawn_blocking;
use rustix::fs::OFlags;
use tokio::sync::{mpsc, watch};
use tracing::warn;

use super::{ImageTransfers, PullError};
use crate::report::{chain, fault};
use crate::storage::images::{Digests, PartialImage};

const MOUNTS_DIRECTORY: &str = "image-mounts";
const CHUNK_BYTES: usize = 1 << 20;
/// Most files of one VM: the most entries that an archive may have.
const FILES_MAX: usize = 4096;

/// Open files with their metadata at that time, by name.
type Files = BTreeMap<String, (File, fs::Metadata)>;

#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error("could not read {name:?} on the NFS export")]
    Read { name: String, source: io::Error },
    #[error("{0:?} is not a regular file in the same folder")]
    Outside(String),
    #[error("the VM has more than {FILES_MAX} files")]
    TooMany,
    #[error("{0:?} changed during the copy")]
    Changed(String),
    #[error(transparent)]
    Folder(#[from] FolderError),
}

impl From<CopyError> for Fault {
    fn from(error: CopyError) -> Self {
        let (code, next) = match &error {
            CopyError::Read { .. } | CopyError::Folder(FolderError::Read(_)) => (
                FaultCode::Unavailable,
                "check the path, the server, and that the export lets this host read the file",
            ),
            CopyError::Changed(_) | CopyError::Folder(FolderError::Locked(_)) => {
                (FaultCode::InUse, "shut the source VM down, then try again")
            }
            CopyError::Outside(_) | CopyError::TooMany | CopyError::Folder(_) => (
                FaultCode::Invalid,
                "specify the .vmx file of a VM whose disks are all in its folder",
            ),
        };
        fault(code, chain(&error), next)
    }
}

fn reading(name: &str) -> impl Fn(io::Error) -> CopyError {
    move |source| CopyError::Read {
        name: name.to_owned(),
        source,
    }
}

impl ImageTransfers {
    /// Copies from the start, because the files may have changed since an interrupted attempt.
    pub(super) async fn copy_from_nfs(
        &self,
        image: &ImageRecord,
        (path, digests): (NfsPath, Digests),
        progress: &watch::Sender<Percent>,
    ) -> Result<PartialImage, Fault> {
        let crashed = || {
            fault(
                FaultCode::Internal,
                "the copy ended unexpectedly",
                "try again",
            )
        };
        let follow = image.kind == ImageKind::Ova || image.format != ImageFormat::Raw;
        let (mounts, host) = (self.mounts.clone(), self.host);
        let target = self.data.join(MOUNTS_DIRECTORY).join(image.id.to_string());
        let opening = spawn_blocking(move || -> Result<Files, Fault> {
            // A killed daemon may have left the export mounted.
            let prepared = mounts.unmount(&target);
            prepared
                .and_then(|()| fs::create_dir_all(&target))
                .map_err(|error| {
                    let cause = format!("could not create a mount point: {error}");
                    fault(
                        FaultCode::Internal,
                        cause,
                        "check the host's data partition",
                    )
                })?;
            // These options make a read from a lost server fail instead of waiting for ever.
            let mounted = mounts.mount_backup_target(host, &path.server, &path.folder, &target);
            let files = match mounted {
                Ok(()) => open_all(&target, &path.file, follow).map_err(Fault::from),
                Err(error) => {
                    let next = "check the path, and that it is exported to this host over NFS 4";
                    Err(fault(FaultCode::Unavailable, chain(&error), next))
                }
            };
            match mounts.unmount(&target) {
                Ok(()) => drop(fs::remove_dir(&target)),
                Err(error) => warn!(%error, "could not unmount an NFS export"),
            }
            files
        });
        let files = opening.await.map_err(|_| crashed())??;
        let total: u64 = files.values().map(|(_, metadata)| metadata.len()).sum();
        let partial = self.store.open_partial(image.id, 0, digests).await?;
        partial.check_space(total)?;

        let (sender, mut receiver) = mpsc::channel(4);
        let reader = spawn_blocking(move || send(&files, Chunks(sender)));
        let mut received = 0;
        let body = stream::poll_fn(move |context| {
            let chunk = receiver.poll_recv(context);
            chunk.map(|chunk| chunk.map(Ok::<Bytes, io::Error>))
        });
        let body = body.inspect_ok(|chunk| {
            received += chunk.len() as u64;
            let percent = Percent((received * 100 / total.max(1)).min(99) as u8);
            progress.send_if_modified(|last| std::mem::replace(last, percent) != percent);
        });
        let size_max = partial.size_max()?;
        // The stream has no errors of its own: the reader returns them.
        let appended = partial.append(body, size_max).await;
        let (partial, _) = appended.map_err(PullError::Store)?;
        reader.await.map_err(|_| crashed())??;
        match partial.received() {
            0 => Err(PullError::Empty.into()),
            _ => Ok(partial),
        }
    }
}

/// Opens the file `first` and, with `follow`, everything that it references.
fn open_all(folder: &Path, first: &str, follow: bool) -> Result<Files, CopyError> {
    let (mut files, mut pending) = (Files::new(), vec![first.to_owned()]);
    while let Some(name) = pending.pop() {
        if files.contains_key(&name) {
            continue;
        }
        if files.len() == FILES_MAX {
            return Err(CopyError::TooMany);
        }
        // Neither a reference nor a symbolic link may lead to this host's own files.
        if name.contains('/') {
            return Err(CopyError::Outside(name));
        }
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
        let mut options = OpenOptions::new();
        let file = options
            .read(true)
            .custom_flags(flags)
            .open(folder.join(&name));
        let mut file = file.map_err(reading(&name))?;
        let metadata = file.metadata().map_err(reading(&name))?;
        if !metadata.is_file() {
            return Err(CopyError::Outside(name));
        }
        // A guest controls the content of a flat extent.
        if follow && !name.ends_with("-flat.vmdk") {
            pending.extend(
                References::read(&name, &file)
                    .map_err(reading(&name))?
                    .all(),
            );
            file.rewind().map_err(reading(&name))?;
        }
        files.insert(name, (file, metadata));
    }
    check_folder(&folder.join(first))?;
    Ok(files)
}

/// Writes one file as it is, or several as an archive.
fn send(files: &Files, out: Chunks) -> Result<(), CopyError> {
    let mut out = BufWriter::with_capacity(CHUNK_BYTES, out);
    // A VM without disks is an archive too.
    let is_archive = files.len() > 1 || files.keys().any(|name| name.ends_with(".vmx"));
    for (name, (file, metadata)) in files {
        let mut copy = || -> io::Result<()> {
            if is_archive {
                let mut header = tar::Header::new_gnu();
                header.set_mode(0o644);
                header.set_size(metadata.len());
                // With no data appended, the builder holds only the headers of this file.
                let mut builder = tar::Builder::new(Vec::new());
                builder.append_data(&mut header, name, io::empty())?;
                out.write_all(builder.get_ref())?;
            }
            let mut content = BufReader::with_capacity(CHUNK_BYTES, file.take(metadata.len()));
            if io::copy(&mut content, &mut out)? < metadata.len() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if is_archive {
                let padding = metadata.len().next_multiple_of(512) - metadata.len();
                // The end-of-archive marker follows the last file.
                let end = if files.keys().next_back() == Some(name) {
                    1024
                } else {
                    0
                };
                out.write_all(&vec![0; padding as usize + end])?;
            }
            out.flush()
        };
        copy().map_err(reading(name))?;
    }
    for (name, (file, before)) in files {
        let now = file.metadata().map_err(reading(name))?;
        if (now.len(), now.modified().ok()) != (before.len(), before.modified().ok()) {
            return Err(CopyError::Changed(name.clone()));
        }
    }
    Ok(())
}

/// Passes bytes from a blocking thread to a task.
struct Chunks(mpsc::Sender<Bytes>);

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Bytes::copy_from_slice(bytes));
        sent.map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
