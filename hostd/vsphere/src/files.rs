//! Reads datastore files over HTTPS, at `/folder`.

use std::time::Duration;

use bytes::Bytes;
use hyper::header::{
    CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, COOKIE, HeaderName, HeaderValue,
    RANGE,
};
use hyper::{Method, Request, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::{Instant, sleep};

use crate::error::printable;
use crate::session::Session;
use crate::transport::{Delivery, Reply, Transport};
use crate::{Client, DatastoreFile, Error};

/// The most bytes that one read returns.
pub const MAX_READ: usize = 64 << 20;
/// An error page of this size is read to its end, so that its connection can be reused.
const ERROR_PAGE: usize = 16 << 10;
/// The pauses before the repetitions of a failed request. A guest may be waiting for the data.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(250)];
/// A request that took longer to fail is not repeated, so that an outage is reported promptly.
const RETRY_WINDOW: Duration = Duration::from_secs(5);
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'.')
    .remove(b'_');

/// What to fetch of a file.
#[derive(Clone, Copy)]
pub(crate) enum Part {
    Head,
    Whole { limit: usize },
    Range { offset: u64, len: usize },
}

impl Client {
    /// The size of a file in bytes.
    pub async fn file_size(&self, file: &DatastoreFile) -> Result<u64, Error> {
        let reply = self.fetch(file, Part::Head).await?;
        let size = header(&reply, &CONTENT_LENGTH).and_then(decimal);
        size.ok_or_else(|| invalid(file, "the size is missing"))
    }

    /// A whole file of at most `limit` bytes, such as a disk descriptor.
    pub async fn read_file(&self, file: &DatastoreFile, limit: usize) -> Result<Bytes, Error> {
        let limit = limit.min(MAX_READ);
        let reply = self.fetch(file, Part::Whole { limit }).await?;
        let data = reply.into_body().filter(|data| data.len() <= limit);
        data.ok_or_else(|| invalid(file, &format!("it is larger than {limit} bytes")))
    }

    /// Exactly `len` bytes from `offset`. `len` is at most [`MAX_READ`].
    pub async fn read_range(
        &self,
        file: &DatastoreFile,
        offset: u64,
        len: usize,
    ) -> Result<Bytes, Error> {
        if len == 0 {
            return Ok(Bytes::new());
        }
        if len > MAX_READ || offset.checked_add(len as u64).is_none() {
            let range = format!("{len} bytes at offset {offset} cannot be read at once");
            return Err(invalid(file, &range));
        }
        let reply = self.fetch(file, Part::Range { offset, len }).await?;
        range_of(&reply, file, offset, len)
    }

    async fn fetch(&self, file: &DatastoreFile, part: Part) -> Result<Reply, Error> {
        let (started, mut pauses) = (Instant::now(), RETRY_PAUSES.into_iter());
        loop {
            let attempt = self.with_session(|session| async move {
                match &self.host {
                    Some(host) if session.about.is_vcenter => {
                        Box::pin(host.fetch(&session, file, part)).await
                    }
                    _ => fetch(&session, file, part).await,
                }
            });
            let error = match attempt.await {
                // Throttled requests and logins have been repeated already.
                Err(error @ (Error::Busy(_) | Error::NotAuthenticated)) => return Err(error),
                Err(error) if error.is_temporary() && started.elapsed() < RETRY_WINDOW => error,
                result => return result,
            };
            let Some(pause) = pauses.next() else {
                return Err(error);
            };
            tracing::debug!(%error, "repeating a request for a vSphere file");
            sleep(pause).await;
        }
    }
}

/// Uses the session's cookie. With a password, each request would open a session of its own, and
/// ESXi would soon refuse all logins.
pub(crate) async fn fetch(
    session: &Session,
    file: &DatastoreFile,
    part: Part,
) -> Result<Reply, Error> {
    let target = target(file)?;
    request(&session.transport, &target, &session.cookie, file, part).await
}

/// Requests a file from vCenter or from a host, and checks the reply.
pub(crate) async fn request(
    transport: &Transport,
    target: &str,
    cookie: &HeaderValue,
    file: &DatastoreFile,
    part: Part,
) -> Result<Reply, Error> {
    let head = Request::get(target).header(COOKIE, cookie);
    let (head, limit) = match part {
        Part::Head => (head.method(Method::HEAD), 0),
        Part::Whole { limit } => (head, limit),
        Part::Range { offset, len } => {
            let last = offset + len as u64 - 1;
            (head.header(RANGE, format!("bytes={offset}-{last}")), len)
        }
    };
    let (name, limit) = (printable(&file.to_string()), limit.max(ERROR_PAGE));
    let reply = transport
        .send(&name, head, Bytes::new(), limit, Delivery::Repeatable)
        .await?;
    match (reply.status().as_u16(), part) {
        (200, _) | (206, Part::Range { .. }) => {}
        // The caller finds out whether the session has ended instead.
        (401 | 403, _) => {
            return Err(Error::NoPermission {
                privilege: "Datastore.FileManagement or Datastore.Browse".to_owned(),
                object: name,
            });
        }
        (404, _) => return Err(Error::NotFound(name)),
        (416, Part::Range { offset, len }) => return Err(out_of_range(file, offset, len)),
        // ESXi gives no reason when it cannot open a file.
        (status @ (423 | 500), _) => {
            return Err(Error::FileLocked(format!(
                "{name} (inferred from HTTP status {status})"
            )));
        }
        (status, _) => return Err(Error::Status { what: name, status }),
    }
    if header(&reply, &CONTENT_TYPE).is_some_and(|it| it.starts_with("text/html")) {
        return Err(invalid(file, "it is a directory or a web page"));
    }
    if header(&reply, &CONTENT_ENCODING).is_some_and(|it| it != "identity") {
        return Err(invalid(file, "the data is compressed"));
    }
    if let Part::Range { offset, len } = part {
        range_of(&reply, file, offset, len)?;
    }
    Ok(reply)
}

/// The path and query of a file's URL.
pub(crate) fn target(file: &DatastoreFile) -> Result<String, Error> {
    let (datacenter, datastore) = (parameter(&file.datacenter), parameter(&file.datastore));
    Ok(format!(
        "{}?dcPath={datacenter}&dsName={datastore}",
        path(file)?
    ))
}

/// Like [`target`], for an ESXi host, which does not know the datacenters of its vCenter.
pub(crate) fn host_target(file: &DatastoreFile) -> Result<String, Error> {
    let datastore = parameter(&file.datastore);
    Ok(format!("{}?dsName={datastore}", path(file)?))
}

fn path(file: &DatastoreFile) -> Result<String, Error> {
    // Names come from descriptors, and must not lead out of `/folder`.
    let mut components = file.path.split('/');
    if components.any(|it| matches!(it, "" | "." | "..")) {
        return Err(invalid(file, "the path is not a plain relative path"));
    }
    let path = utf8_percent_encode(&file.path, ESCAPED);
    Ok(format!("/folder/{path}"))
}

/// The server decodes a name twice, as its own links show. `&` and `+` need both escapes.
fn parameter(name: &str) -> String {
    let name = name.replace('&', "%26").replace('+', "%2B");
    utf8_percent_encode(&name, ESCAPED).to_string()
}

/// The body, if it is exactly the requested range.
fn range_of(reply: &Reply, file: &DatastoreFile, offset: u64, len: usize) -> Result<Bytes, Error> {
    let end = offset + len as u64;
    if reply.status() == StatusCode::PARTIAL_CONTENT {
        let text = header(reply, &CONTENT_RANGE).unwrap_or_default();
        match content_range(text) {
            Some((first, last, _)) if first == offset && last + 1 == end => {}
            Some((first, last, size)) if first == offset && last + 1 == size && size < end => {
                return Err(out_of_range(file, offset, len));
            }
            _ => {
                let (last, text) = (end - 1, printable(text));
                let cause = format!("bytes {offset}-{last} were requested, not \"{text}\"");
                return Err(invalid(file, &cause));
            }
        }
    } else if offset != 0 || reply.body().as_ref().is_none_or(|it| it.len() != len) {
        // A server may answer a request for the whole file without a range.
        return Err(invalid(file, "the server ignored the requested range"));
    }
    let data = reply.body().clone().filter(|data| data.len() == len);
    data.ok_or_else(|| invalid(file, "the data is not as long as its range"))
}

/// Parses `bytes FIRST-LAST/SIZE`, where `FIRST <= LAST < SIZE`.
fn content_range(text: &str) -> Option<(u64, u64, u64)> {
    let (range, size) = text.strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = range.split_once('-')?;
    let (first, last, size) = (decimal(first)?, decimal(last)?, decimal(size)?);
    (first <= last && last < size).then_some((first, last, size))
}

fn decimal(text: &str) -> Option<u64> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

fn header<'a>(reply: &'a Reply, name: &HeaderName) -> Option<&'a str> {
    reply.headers().get(name)?.to_str().ok()
}

fn invalid(file: &DatastoreFile, cause: &str) -> Error {
    let (what, cause) = (printable(&file.to_string()), cause.to_owned());
    Error::Transfer { what, cause }
}

fn out_of_range(file: &DatastoreFile, offset: u64, len: usize) -> Error {
    Error::OutOfRange {
        file: printable(&file.to_string()),
        end: offset + len as u64,
    }
}
