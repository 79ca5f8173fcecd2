//! The files inside backups and recovery points.
//!
//! A request is recorded in the audit log with its path before anything is read, and again if it
//! fails. A download that fails after its first byte is aborted, so that it never looks complete.

use std::io;
use std::time::Duration;

use api::backup_files::{escape, parse_path, portable};
use api::ids::BackupId;
use api::{ApiError, ErrorCode};
use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::IntoResponse;
use futures_util::FutureExt;
use lqx_agent::reader::protocol::{Bytes, Cause, Kind, Location, Request};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use crate::http::call::{Call, Reply};
use crate::http::error::{bad_request, not_found};
use crate::protection::backup_files::{
    FileError, Format, Guest, Output, archive, listing, unsuitable,
};
use crate::protection::vm_backups::readers::Connection;

/// A host that forwards the request waits 45 seconds. The guest goes on mounting after this time.
const ANSWER_WITHIN: Duration = Duration::from_secs(40);
/// A download can exceed the backup's disks through compression, hard links and holes. It is
/// limited to this multiple of their size, plus [`SPARE_BYTES`].
const EXPANSION_MAX: u64 = 16;
const SPARE_BYTES: u64 = 64 << 30;
/// A longer path loses its middle in the audit log.
const AUDITED_CHARS_MAX: usize = 800;

/// Bounds the daemon's memory for archives. One backup's 8 connections cannot take all permits.
static ARCHIVES: Semaphore = Semaphore::const_new(16);

pub(super) async fn backup_file_get(call: Call) -> Result<Reply, ApiError> {
    let after = names(&call.filter.start_after)?.pop().unwrap_or_default();
    let mut reading = Reading::begin(call).await?;
    let at = location(&reading.names).zip(reading.names.last().map(Vec::as_slice));
    let mut guest = Guest::new(&mut reading.connection);
    let found = timeout_at(reading.deadline, listing(&mut guest, at, after)).await;
    match found.unwrap_or(Err(FileError::Opening)) {
        Ok(found) => Reply::json(&found, None),
        Err(error) => Err(reading.fail(error).await),
    }
}

pub(super) async fn backup_file_download(call: Call) -> Result<Reply, ApiError> {
    download(call, None).await
}

pub(super) async fn backup_file_zip(call: Call) -> Result<Reply, ApiError> {
    download(call, Some(Format::Zip)).await
}

pub(super) async fn backup_file_tar(call: Call) -> Result<Reply, ApiError> {
    download(call, Some(Format::Tar)).await
}

/// Sends a folder in the given format, or else a file.
async fn download(call: Call, format: Option<Format>) -> Result<Reply, ApiError> {
    let path = names(call.param("path"))?;
    let (Some(at), Some(name)) = (location(&path), path.last().cloned()) else {
        let message = "the top level cannot be downloaded";
        let hint = "choose a file system, or a path in one";
        return Err(ApiError::new(ErrorCode::Invalid, message, hint));
    };
    let permit = format.map(|_| ARCHIVES.try_acquire()).transpose();
    let permit = permit.map_err(|_| {
        let message = "this host is sending the maximum number of archives";
        ApiError::new(ErrorCode::Exhausted, message, "retry when one has ended")
    })?;
    let (offset, length) = (0, u64::MAX);
    let (request, kind, noun) = match format {
        Some(_) => (Request::Walk(at), Kind::Folder, "a folder"),
        None => (Request::Read { at, offset, length }, Kind::File, "a file"),
    };
    let mut reading = Reading::begin(call).await?;
    let (mut guest, budget) = (Guest::new(&mut reading.connection), reading.budget);
    let opened = timeout_at(reading.deadline, guest.open(&request)).await;
    let opened = opened.unwrap_or(Err(FileError::Opening)).and_then(|entry| {
        if entry.kind != kind || entry.unreadable.is_some() {
            return Err(unsuitable(&entry, noun));
        }
        if kind == Kind::File && entry.size > budget {
            let message = format!("the file exceeds this backup's limit of {budget} bytes");
            return Err(FileError::Refused(Cause::TooLarge, message));
        }
        Ok(entry)
    });
    let entry = match opened {
        Ok(entry) => entry,
        Err(error) => return Err(reading.fail(error).await),
    };
    let (disposition, size) = (disposition(&name, format), entry.size);
    let content = Output::stream(move |output| {
        let send = async move {
            let (_permit, shutdown) = (permit, reading.call.shutdown.clone());
            let mut guest = Guest::new(&mut reading.connection);
            let work = match format {
                Some(format) => archive(&mut guest, (&name, entry), format, budget, output).boxed(),
                None => guest.file(size, output).boxed(),
            };
            let ended = shutdown.run_until_cancelled(work).await;
            match ended {
                Some(Ok(())) => Ok(()),
                Some(Err(error @ FileError::Cancelled)) => Err(io::Error::other(error)),
                Some(Err(error)) => Err(io::Error::other(reading.fail(error).await.message)),
                None => Err(io::Error::other("the daemon is stopping")),
            }
        };
        send.boxed()
    });
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, disposition),
    ];
    let mut response = (headers, Body::from_stream(content)).into_response();
    if format.is_none() {
        (response.headers_mut()).insert(header::CONTENT_LENGTH, HeaderValue::from(size));
    }
    Ok(Reply::Raw(response))
}

/// An audited request with its connection to the VM that reads the backup.
struct Reading {
    call: Call,
    names: Vec<Vec<u8>>,
    /// The backup and the path, for the audit log.
    object: String,
    connection: Connection,
    deadline: Instant,
    /// The most bytes of content in a download.
    budget: u64,
}

impl Reading {
    async fn begin(call: Call) -> Result<Self, ApiError> {
        let deadline = Instant::now() + ANSWER_WITHIN;
        let (names, reference) = (names(call.param("path"))?, call.reference("backup")?);
        let (found, _) =
            call.look(|state| Some(state.backup_view(state.backup_ref(&reference)?)))?;
        let backup = found.ok_or_else(|| not_found("backup", &reference))?;
        let sizes = backup.disks.iter().filter_map(|disk| disk.size.bytes());
        let budget = sizes
            .fold(0, u64::saturating_add)
            .saturating_mul(EXPANSION_MAX);
        let object = format!("{}: {}", backup.name, audited_path(&names));
        call.note(&object, "ok").await?;
        match connect(&call, backup.id).await {
            Ok(connection) => Ok(Self {
                call,
                names,
                object,
                connection,
                deadline,
                budget: budget.saturating_add(SPARE_BYTES),
            }),
            Err(error) => Err(audit_failure(&call, &object, error).await),
        }
    }

    /// Reports the session's own failure if it has one, because the guest sees only its effects.
    async fn fail(self, error: FileError) -> ApiError {
        let failure = self.connection.failure();
        if error.ends_session() {
            self.connection.end_session();
        }
        let error = failure.map_or_else(|| ApiError::from(error), ApiError::from);
        audit_failure(&self.call, &self.object, error).await
    }
}

async fn connect(call: &Call, backup: BackupId) -> Result<Connection, ApiError> {
    let readers = &call.services()?.file_readers;
    let user = call.caller.user().map(|id| id.to_string());
    let user = user.unwrap_or_else(|| call.caller.who().to_owned());
    Ok(readers.connect(backup, &user).await?)
}

async fn audit_failure(call: &Call, object: &str, error: ApiError) -> ApiError {
    tracing::info!(
        object,
        error = error.message,
        "could not read from a backup"
    );
    let code = hostd_state::records::refused::code_name(error.code);
    if let Err(error) = call.note(object, &code).await {
        tracing::warn!(%error, "could not record a failed read of a backup in the audit log");
    }
    error
}

fn names(path: &str) -> Result<Vec<Vec<u8>>, ApiError> {
    parse_path(path).map_err(|error| bad_request(error.to_string()))
}

/// `None` for the top level.
fn location(names: &[Vec<u8>]) -> Option<Location> {
    let (file_system, path) = names.split_first()?;
    Some(Location {
        file_system: String::from_utf8_lossy(file_system).into_owned(),
        path: Bytes(path.join(&b'/')),
    })
}

fn audited_path(names: &[Vec<u8>]) -> String {
    let mut path: Vec<char> = format!("/{}", escape(&names.join(&b'/'))).chars().collect();
    if path.len() > AUDITED_CHARS_MAX {
        let half = AUDITED_CHARS_MAX / 2;
        path.drain(half..path.len() - half);
        path.insert(half, '…');
    }
    path.into_iter().collect()
}

/// Only letters and digits of the name appear unencoded (RFC 6266 §4.1, RFC 8187 §3.2).
fn disposition(name: &[u8], format: Option<Format>) -> String {
    let extension = match format {
        Some(Format::Zip) => ".zip",
        Some(Format::Tar) => ".tar",
        None => "",
    };
    let name = portable(name);
    let name = utf8_percent_encode(&name, NON_ALPHANUMERIC);
    format!("attachment; filename*=UTF-8''{name}{extension}")
}
