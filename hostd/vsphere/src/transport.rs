//! HTTP/1.1 over a small pool of connections, with time and size limits and backoff.
//!
//! Redirects are not followed.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper::header::{HOST, USER_AGENT};
use hyper::http::request::Builder;
use hyper::{Method, Request, Response, StatusCode};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use crate::tls::{self, Pin};
use crate::{Config, Endpoint, Error};

/// Concurrent requests. ESXi throttles clients that make many. Calls have their own share, so that
/// they never wait behind slow reads. So do the tickets for reads, and background calls.
const FILE_REQUESTS: usize = 6;
const CALLS: usize = 2;
/// A firewall may have silently dropped a connection that was idle for longer.
const IDLE_MAX: Duration = Duration::from_secs(30);
const BACKOFF_FIRST: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(8);

/// The method that precedes each read from an ESXi host.
pub(crate) const TICKET_METHOD: &str = "AcquireGenericServiceTicket";

tokio::task_local! {
    static BACKGROUND: ();
}

/// Runs routine work, whose calls wait only for each other and delay no other call.
pub async fn in_background<T>(work: impl Future<Output = T>) -> T {
    BACKGROUND.scope((), work).await
}

/// The body is `None` if it is larger than the request's limit.
pub(crate) type Reply = Response<Option<Bytes>>;

/// Whether a request may reach the server twice.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    Repeatable,
    /// Uses a new connection. Status 503 is final, because a proxy also sends it for a lost reply.
    AtMostOnce,
}

pub(crate) struct Transport {
    pub(crate) config: Config,
    pub(crate) pin: Pin,
    idle: Mutex<Vec<(Connection, Instant)>>,
    file_requests: Semaphore,
    calls: Semaphore,
    tickets: Semaphore,
    background_calls: Semaphore,
}

pub(crate) type Connection = api::client::connector::Connection<Full<Bytes>>;

enum Failure {
    Timeout,
    Http(hyper::Error),
}

impl Transport {
    pub(crate) fn new(config: Config) -> Self {
        Self {
            pin: Pin::Configured(config.fingerprint),
            config,
            idle: Mutex::default(),
            file_requests: Semaphore::new(FILE_REQUESTS),
            calls: Semaphore::new(CALLS),
            tickets: Semaphore::new(CALLS),
            background_calls: Semaphore::new(CALLS),
        }
    }

    /// A transport to another server, with the same address policy and time limits.
    pub(crate) fn peer(&self, endpoint: Endpoint, pin: Pin) -> Self {
        let mut peer = Self::new(self.config.clone());
        peer.config.endpoint = endpoint;
        peer.pin = pin;
        peer
    }

    /// Sends a request on a new connection. The body is readable until that is dropped.
    pub(crate) async fn stream(
        &self,
        what: &str,
        head: Builder,
    ) -> Result<(Response<Incoming>, Connection), Error> {
        let request = self.request(what, head, Bytes::new())?;
        let mut connection = self.connect().await?;
        let head = connection.send(request);
        let response = timeout(self.config.timeouts.request, head).await;
        match response {
            Ok(Ok(response)) => Ok((response, connection)),
            Ok(Err(error)) => Err(self.config.endpoint.unreachable(what, &error)),
            Err(_) => Err(self.config.endpoint.unreachable(what, &"timed out")),
        }
    }

    /// Sends a request, and repeats it while the server throttles. `what` names it in errors.
    pub(crate) async fn send(
        &self,
        what: &str,
        head: Builder,
        body: Bytes,
        limit: usize,
        delivery: Delivery,
    ) -> Result<Reply, Error> {
        let request = self.request(what, head, body)?;
        let share = if request.method() != Method::POST {
            &self.file_requests
        } else if BACKGROUND.try_with(|()| ()).is_ok() {
            &self.background_calls
        } else if what == TICKET_METHOD {
            &self.tickets
        } else {
            &self.calls
        };
        // Held during the backoff too, so that a throttling server sees fewer requests.
        let _permit = share.acquire().await.expect("it is never closed");
        let deadline = Instant::now() + self.config.timeouts.throttle;
        let mut backoff = BACKOFF_FIRST;
        loop {
            let reply = self.send_once(what, &request, limit, delivery).await?;
            let status = reply.status().as_u16();
            if !matches!(status, 429 | 503) {
                return Ok(reply);
            }
            if delivery == Delivery::AtMostOnce || Instant::now() + backoff > deadline {
                return Err(Error::Busy(format!("HTTP status {status} for {what}")));
            }
            tracing::debug!(what, ?backoff, "vSphere is throttling requests");
            sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    fn request(
        &self,
        what: &str,
        head: Builder,
        body: Bytes,
    ) -> Result<Request<Full<Bytes>>, Error> {
        head.header(HOST, self.config.endpoint.authority())
            .header(USER_AGENT, "limiquantix")
            .body(Full::new(body))
            .map_err(|error| Error::Transfer {
                what: format!("cannot request {what}"),
                cause: error.to_string(),
            })
    }

    async fn send_once(
        &self,
        what: &str,
        request: &Request<Full<Bytes>>,
        limit: usize,
        delivery: Delivery,
    ) -> Result<Reply, Error> {
        let mut pooled = self
            .take_idle()
            .filter(|_| delivery == Delivery::Repeatable);
        loop {
            let is_reused = pooled.is_some();
            let mut connection = match pooled.take() {
                Some(connection) => connection,
                None => self.connect().await?,
            };
            let exchange = self.exchange(&mut connection, request.clone(), limit);
            let result = timeout(self.config.timeouts.request, exchange).await;
            let cause = match result.unwrap_or(Err(Failure::Timeout)) {
                Ok(reply) => {
                    if reply.body().is_some() {
                        self.idle().push((connection, Instant::now()));
                    }
                    return Ok(reply);
                }
                // The server may close an idle connection at any time.
                Err(Failure::Http(_)) if is_reused => continue,
                Err(Failure::Http(error)) if error.is_parse() => {
                    let (what, cause) = (what.to_owned(), error.to_string());
                    return Err(Error::Transfer { what, cause });
                }
                Err(Failure::Http(error)) => match std::error::Error::source(&error) {
                    Some(source) => format!("{error}: {source}"),
                    None => error.to_string(),
                },
                Err(Failure::Timeout) => "timed out".to_owned(),
            };
            // The other connections have probably failed too.
            self.idle().clear();
            return Err(self.config.endpoint.unreachable(what, &cause));
        }
    }

    async fn exchange(
        &self,
        connection: &mut Connection,
        request: Request<Full<Bytes>>,
        limit: usize,
    ) -> Result<Reply, Failure> {
        let idle = self.config.timeouts.idle;
        let head = connection.send(request);
        let response = timeout(idle, head).await.map_err(|_| Failure::Timeout)?;
        let (head, mut body) = response.map_err(Failure::Http)?.into_parts();
        let announced = body.size_hint().lower();
        if announced > limit as u64 || head.status == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(Response::from_parts(head, None));
        }
        let mut data = Vec::with_capacity(announced as usize);
        loop {
            let frame = timeout(idle, body.frame()).await;
            let Some(frame) = frame.map_err(|_| Failure::Timeout)? else {
                return Ok(Response::from_parts(head, Some(data.into())));
            };
            if let Ok(piece) = frame.map_err(Failure::Http)?.into_data() {
                if piece.len() > limit - data.len() {
                    return Ok(Response::from_parts(head, None));
                }
                data.extend_from_slice(&piece);
            }
        }
    }

    async fn connect(&self) -> Result<Connection, Error> {
        let config = &self.config;
        let (pin, limit) = (Some(self.pin.clone()), config.timeouts.connect);
        let (stream, _) = tls::connect(&config.endpoint, &config.check_address, pin, limit).await?;
        // Header names are spelled as in VMware's own clients.
        let mut options = http1::Builder::new();
        let connection = Connection::with_options(stream, options.title_case_headers(true)).await;
        connection.map_err(|error| config.endpoint.unreachable("connecting", &error))
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle();
        idle.retain(|(it, since)| !it.sender.is_closed() && since.elapsed() < IDLE_MAX);
        idle.pop().map(|(connection, _)| connection)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(Connection, Instant)>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
