//! The exports that this host serves. They live in memory and end with the daemon.
//!
//! ```text
//!   Preparing ──size known──► Ready ──download──► Downloading ──last byte──► Done
//!       └───────────────────────┴──────────────────────┴──► Failed
//! ```
//! A thread reads the disks, and a task watches the replicated state. A VM's start wins over an
//! export: the export fails and releases its file locks. The last chunk is withheld until a
//! linearizable read shows an unchanged source, so a download of full length is consistent.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api::exports::{Export, ExportFormat, ExportPhase};
use api::ids::{ExportId, HostId, ProjectId, UserId};
use api::units::Percent;
use api::{ApiError, ErrorCode, FaultCode};
use bytes::Bytes;
use hostd_state::jobs::exports::{Source, Subject};
use hostd_state::{Fault, Idempotency};
use hostd_sys::Upload;
use hostd_sys::tasks::spawn;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::cluster::Cluster;
use crate::errors::{internal, not_found};
use crate::report::chain;
use crate::storage::convert::Converter;
use crate::storage::export::{Disk, ExportError, Job, Machine};
use crate::storage::pools::HostVolumes;

/// Each export keeps a CPU busy.
const ACTIVE_MAX: usize = 4;
/// The members of one project leave half of a host's exports to others.
const ACTIVE_PER_PROJECT_MAX: usize = 2;
/// An export that is neither polled nor downloaded for this long fails. An ended export is
/// forgotten after the same time.
const IDLE_MAX: Duration = Duration::from_secs(300);
const CHUNK_LEN: usize = 256 << 10;
/// Chunks that wait in each of the two channels between the disks and the client.
const CHUNKS_MAX: usize = 4;

/// The exports of one host.
pub struct Exports {
    cluster: Cluster,
    host: HostId,
    volumes: HostVolumes,
    converter: Arc<dyn Converter>,
    shutdown: CancellationToken,
    entries: Mutex<BTreeMap<ExportId, Entry>>,
}

/// What to export.
pub(crate) struct Request {
    pub(crate) subject: Subject,
    pub(crate) source: Source,
    pub(crate) content: Content,
    pub(crate) file_name: String,
    pub(crate) warnings: Vec<String>,
}

/// Who requests an export.
pub(crate) struct Requester {
    pub(crate) user: Option<UserId>,
    pub(crate) key: Option<Idempotency>,
    /// The export's project, unless the caller may export from every project.
    pub(crate) member_of: Option<ProjectId>,
}

pub(crate) enum Content {
    Volume(ExportFormat),
    Ova(Machine),
}

struct Entry {
    requester: Requester,
    subject: Subject,
    export: Export,
    last_used: Instant,
    /// Starts the download, and receives its chunks.
    download: Option<(oneshot::Sender<()>, mpsc::Receiver<Bytes>)>,
    cancel: CancellationToken,
}

/// A message from the thread that reads the disks.
enum Output {
    Progress(Percent),
    Size(u64),
    Chunk(Bytes),
    End(Result<(), ExportError>),
}

impl Exports {
    pub(crate) fn new(
        cluster: Cluster,
        host: HostId,
        volumes: HostVolumes,
        converter: Arc<dyn Converter>,
        shutdown: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            host,
            volumes,
            converter,
            shutdown,
            entries: Mutex::default(),
        })
    }

    /// Opens the volumes and starts preparing the export.
    pub(crate) async fn create(
        self: &Arc<Self>,
        request: Request,
        requester: Requester,
    ) -> Result<Export, ApiError> {
        let job = self.open(&request.source, request.content).await?;
        let export = Export {
            id: ExportId::mint(),
            host: self.host,
            file_name: request.file_name,
            phase: ExportPhase::Preparing,
            progress: Percent(0),
            size_bytes: None,
            warnings: request.warnings,
            error: None,
        };
        let mut entries = self.entries();
        if let Some(export) = retried(&entries, &requester)? {
            return Ok(export);
        }
        check_room(&entries, &requester)?;
        let outputs = spawn_reader(job).map_err(|e| internal("could not start the export", &e))?;
        let ((start, started), (chunks, body)) = (oneshot::channel(), mpsc::channel(CHUNKS_MAX));
        let (id, cancel) = (export.id, self.shutdown.child_token());
        let entry = Entry {
            requester,
            subject: request.subject,
            export: export.clone(),
            last_used: Instant::now(),
            download: Some((start, body)),
            cancel: cancel.clone(),
        };
        entries.insert(id, entry);
        let (exports, subject, source) = (self.clone(), request.subject, request.source);
        spawn(async move {
            let check = || exports.check_unchanged(subject, &source);
            let result = tokio::select! {
                result = exports.relay(id, outputs, started, &chunks, &check) => result,
                error = exports.watch_source(&check) => Err(error),
                () = exports.idle(id) => Err(stopped("the export expired")),
                () = cancel.cancelled() => Err(stopped("the export was canceled")),
            };
            exports.end(id, result);
            // A client that sees the download break off finds the cause already recorded.
            drop(chunks);
            let exports = Arc::downgrade(&{ exports });
            sleep(IDLE_MAX).await;
            if let Some(exports) = exports.upgrade() {
                exports.entries().remove(&id);
            }
        });
        Ok(export)
    }

    /// The export that an earlier request with the same idempotency key started.
    pub(crate) fn retried(&self, requester: &Requester) -> Result<Option<Export>, ApiError> {
        retried(&self.entries(), requester)
    }

    /// All exports with their sources. Listing keeps none from expiring.
    pub(crate) fn list(&self) -> Vec<(Subject, Export)> {
        let entries = self.entries();
        let all = entries.values().map(|it| (it.subject, it.export.clone()));
        all.collect()
    }

    /// The VM or volume that an export reads.
    pub(crate) fn subject(&self, id: ExportId) -> Option<Subject> {
        self.entries().get(&id).map(|entry| entry.subject)
    }

    /// Returns an export, and keeps it from expiring.
    pub(crate) fn get(&self, id: ExportId) -> Result<Export, ApiError> {
        self.update(id, |entry| entry.export.clone())
    }

    pub(crate) fn cancel(&self, id: ExportId) -> Result<Export, ApiError> {
        self.update(id, |entry| {
            entry.cancel.cancel();
            entry.export.clone()
        })
    }

    /// Starts the download. The stream ends with an error unless it has yielded the whole file.
    pub(crate) fn download(&self, id: ExportId) -> Result<(Export, Upload), ApiError> {
        self.update(id, |entry| {
            let export = &mut entry.export;
            let is_ready = export.phase == ExportPhase::Ready;
            let Some((start, chunks)) = entry.download.take_if(|_| is_ready) else {
                return Err(export.error.clone().unwrap_or_else(|| not_ready(export)));
            };
            export.phase = ExportPhase::Downloading;
            // If the export has just failed, the stream reports that.
            let _ = start.send(());
            Ok((export.clone(), body(chunks, export.size_bytes.unwrap_or(0))))
        })?
    }

    async fn open(&self, source: &Source, content: Content) -> Result<Job, ApiError> {
        let mut disks = Vec::new();
        for it in &source.volumes {
            let volume = (it.id, it.size_bytes);
            let disk = Disk::open(&self.volumes, &self.converter, volume, &it.files, it.linked);
            disks.push(disk.await.map_err(not_opened)?);
        }
        let format = match content {
            Content::Ova(machine) => return Ok(Job::Ova(machine, disks)),
            Content::Volume(format) => format,
        };
        let disk = disks.pop().expect("the source of a volume is that volume");
        Ok(match format {
            ExportFormat::Qcow2 => Job::Qcow2(disk),
            ExportFormat::Raw => Job::Raw(disk),
        })
    }

    /// Passes the reader's output to the client, one chunk behind.
    async fn relay(
        &self,
        id: ExportId,
        mut outputs: mpsc::Receiver<Output>,
        mut started: oneshot::Receiver<()>,
        client: &mpsc::Sender<Bytes>,
        check: &(dyn Fn() -> Result<(), ApiError> + Sync),
    ) -> Result<(), ApiError> {
        let disconnected = || stopped("the client closed the download");
        let mut withheld = None;
        loop {
            let next = match outputs.recv().await {
                Some(Output::Progress(percent)) => {
                    if let Some(entry) = self.entries().get_mut(&id) {
                        entry.export.progress = percent;
                    }
                    continue;
                }
                Some(Output::Size(size_bytes)) => {
                    self.update(id, |Entry { export, .. }| {
                        (export.phase, export.progress) = (ExportPhase::Ready, Percent(100));
                        export.size_bytes = Some(size_bytes);
                    })?;
                    (&mut started).await.map_err(|_| disconnected())?;
                    continue;
                }
                Some(Output::Chunk(chunk)) => Some(chunk),
                Some(Output::End(result)) => {
                    result.map_err(not_written)?;
                    self.cluster.linearizable().await?;
                    check()?;
                    None
                }
                None => return Err(internal("the export failed", &"its thread panicked")),
            };
            if let Some(chunk) = std::mem::replace(&mut withheld, next) {
                client.send(chunk).await.map_err(|_| disconnected())?;
                self.update(id, |_| ())?;
            }
            if withheld.is_none() {
                return Ok(());
            }
        }
    }

    fn check_unchanged(&self, subject: Subject, source: &Source) -> Result<(), ApiError> {
        let cause = match self.cluster.read(|state| state.export_source(subject)) {
            Ok(now) if now == *source => return Ok(()),
            Ok(_) => "its volumes were modified or reassigned".to_owned(),
            Err(refused) => refused.message,
        };
        Err(ApiError::new(
            ErrorCode::WrongPhase,
            format!("the source changed during the export: {cause}"),
            "export again, and leave the VM stopped and unchanged until the download ends",
        ))
    }

    async fn watch_source(&self, check: &(dyn Fn() -> Result<(), ApiError> + Sync)) -> ApiError {
        let mut changes = self.cluster.watch();
        loop {
            changes.mark_unchanged();
            if let Err(error) = check() {
                return error;
            }
            if changes.changed().await.is_err() {
                return stopped("the host is shutting down");
            }
        }
    }

    async fn idle(&self, id: ExportId) {
        let deadline = || Some(self.entries().get(&id)?.last_used + IDLE_MAX);
        while let Some(deadline) = deadline().filter(|at| *at > Instant::now()) {
            sleep_until(deadline).await;
        }
    }

    fn end(&self, id: ExportId, result: Result<(), ApiError>) {
        match &result {
            Ok(()) => info!(export = %id, "export sent"),
            Err(error) => warn!(export = %id, %error, "export failed"),
        }
        if let Some(entry) = self.entries().get_mut(&id) {
            entry.export.phase = match result {
                Ok(()) => ExportPhase::Done,
                Err(_) => ExportPhase::Failed,
            };
            (entry.export.error, entry.download) = (result.err(), None);
        }
    }

    /// Accesses an entry on behalf of its client.
    fn update<T>(&self, id: ExportId, change: impl FnOnce(&mut Entry) -> T) -> Result<T, ApiError> {
        let mut entries = self.entries();
        let entry = entries.get_mut(&id).ok_or_else(|| unknown(id))?;
        entry.last_used = Instant::now();
        Ok(change(entry))
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<ExportId, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn retried(
    entries: &BTreeMap<ExportId, Entry>,
    requester: &Requester,
) -> Result<Option<Export>, ApiError> {
    let first = entries.values().find_map(|entry| {
        let (first, retry) = entry.requester.key.as_ref().zip(requester.key.as_ref())?;
        let is_same_key = entry.requester.user == requester.user && first.key == retry.key;
        is_same_key.then_some((entry, first.digest == retry.digest))
    });
    match first {
        None => Ok(None),
        Some((entry, true)) => Ok(Some(entry.export.clone())),
        Some((_, false)) => Err(ApiError::new(
            ErrorCode::IdempotencyMismatch,
            "this idempotency key was used for another export",
            "use a new key for each request; reuse a key only to retry an identical request",
        )),
    }
}

fn check_room(entries: &BTreeMap<ExportId, Entry>, requester: &Requester) -> Result<(), ApiError> {
    let active = || entries.values().filter(|entry| !has_ended(&entry.export));
    let project = requester.member_of;
    let of_project = active().filter(|it| project.is_some() && it.requester.member_of == project);
    let message = if active().count() >= ACTIVE_MAX {
        format!("the host is already serving {ACTIVE_MAX} exports")
    } else if of_project.count() >= ACTIVE_PER_PROJECT_MAX {
        format!("the host is already serving {ACTIVE_PER_PROJECT_MAX} exports of this project")
    } else {
        return Ok(());
    };
    let hint = "wait for an export to finish, or cancel one";
    Err(ApiError::new(ErrorCode::Exhausted, message, hint))
}

/// Runs the job on a thread of its own, which a hung pool may block indefinitely. The thread ends
/// and closes the disks when the receiver is dropped.
fn spawn_reader(job: Job) -> io::Result<mpsc::Receiver<Output>> {
    let (outputs, receiver) = mpsc::channel(CHUNKS_MAX);
    let thread = std::thread::Builder::new().name("export".to_owned());
    thread.spawn(move || {
        let mut writer = ChunkWriter {
            outputs,
            buffer: Vec::new(),
        };
        let result = writer.run(job);
        let _ = writer.send(Output::End(result));
    })?;
    Ok(receiver)
}

struct ChunkWriter {
    outputs: mpsc::Sender<Output>,
    buffer: Vec<u8>,
}

impl ChunkWriter {
    fn run(&mut self, job: Job) -> Result<(), ExportError> {
        let mut last = Percent(0);
        let prepared = job.prepare(&mut |percent| match std::mem::replace(&mut last, percent) {
            before if before == percent => self.flush(),
            _ => self.send(Output::Progress(percent)),
        })?;
        self.send(Output::Size(prepared.size_bytes()))?;
        prepared.write(self)?;
        Ok(self.flush()?)
    }

    fn send(&self, output: Output) -> io::Result<()> {
        let sent = self.outputs.blocking_send(output);
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= CHUNK_LEN {
            self.flush()?;
        }
        Ok(bytes.len())
    }

    /// Fails once the export has ended, even if there is nothing to send.
    fn flush(&mut self) -> io::Result<()> {
        match std::mem::take(&mut self.buffer) {
            _ if self.outputs.is_closed() => Err(io::ErrorKind::BrokenPipe.into()),
            chunk if chunk.is_empty() => Ok(()),
            chunk => self.send(Output::Chunk(chunk.into())),
        }
    }
}

fn body(chunks: mpsc::Receiver<Bytes>, size_bytes: u64) -> Upload {
    let next = |(mut chunks, left): (mpsc::Receiver<Bytes>, u64)| async move {
        match chunks.recv().await {
            Some(chunk) => {
                let left = left.saturating_sub(chunk.len() as u64);
                Ok(Some((chunk, (chunks, left))))
            }
            None if left == 0 => Ok(None),
            None => Err(io::Error::other("the export failed")),
        }
    };
    Box::pin(futures_util::stream::try_unfold((chunks, size_bytes), next))
}

fn has_ended(export: &Export) -> bool {
    matches!(export.phase, ExportPhase::Done | ExportPhase::Failed)
}

pub(crate) fn unknown(id: ExportId) -> ApiError {
    ApiError {
        hint: "exports expire, and end when their host restarts; export again".to_owned(),
        ..not_found("export", id)
    }
}

fn stopped(message: &str) -> ApiError {
    ApiError::new(ErrorCode::Gone, message, "export again")
}

fn not_ready(export: &Export) -> ApiError {
    match export.phase {
        ExportPhase::Preparing => ApiError::new(
            ErrorCode::NotReady,
            "the export is still being prepared",
            "poll the export until it is ready",
        ),
        _ => stopped("the export has already been downloaded"),
    }
}

fn not_opened(fault: Fault) -> ApiError {
    let code = match fault.code {
        FaultCode::VolumeInUse | FaultCode::VolumeLocked => ErrorCode::InUse,
        _ => ErrorCode::NotReady,
    };
    ApiError::new(code, fault.cause, fault.next)
}

fn not_written(error: ExportError) -> ApiError {
    let (code, hint) = match error {
        ExportError::TooLarge => (ErrorCode::TooLarge, "export the volumes separately"),
        _ => (
            ErrorCode::Internal,
            "check the volume's storage and the host's log",
        ),
    };
    ApiError::new(code, chain(&error), hint)
}
