//! Discards the rest of a request body that its handler did not read.
//!
//! A request can be rejected before its body arrives, for example because of a wrong token. Dropping
//! the body would reset the HTTP/2 stream or close the HTTP/1.1 connection. The protocols allow that,
//! but a client that is still sending, such as curl 7.88 or Python's requests, loses the response.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, EXPECT, HeaderValue};
use hyper::{Request, Response, Version};
use tokio::runtime::Handle;

/// An HTTP/2 stream with more unread data is reset, so that a rejected upload stops early. An
/// HTTP/1.1 connection is closed.
const SMALL_BYTES: usize = 64 << 10;
/// An HTTP/2 stream whose body takes longer is reset too.
const HTTP2_TIMEOUT: Duration = Duration::from_secs(2);
/// How much an HTTP/1.1 client can still send before its connection is closed.
const HTTP1_BYTES: usize = 16 << 20;
const HTTP1_TIMEOUT: Duration = Duration::from_secs(10);

/// Records whether the connection ends with a request whose body was not read.
#[derive(Clone, Default)]
pub(crate) struct Closing(Arc<AtomicBool>);

impl Closing {
    /// Tells the client not to reuse such a connection.
    pub(crate) fn announce<B>(&self, mut response: Response<B>) -> Response<B> {
        if self.0.load(Ordering::Relaxed) {
            (response.headers_mut()).insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

/// Converts a request for the router.
pub(crate) fn wrap(request: Request<Incoming>) -> (Request<Body>, Closing) {
    let closing = Closing::default();
    let http1 = (request.version() != Version::HTTP_2).then(|| closing.clone());
    let awaits_continue = request.headers().contains_key(EXPECT);
    let request = request.map(|body| {
        Body::new(DiscardOnDrop {
            body: Body::new(body),
            http1,
            awaits_continue,
            has_ended: false,
        })
    });
    (request, closing)
}

struct DiscardOnDrop {
    body: Body,
    /// `None` for HTTP/2.
    http1: Option<Closing>,
    /// The client sends nothing until the body is polled.
    awaits_continue: bool,
    has_ended: bool,
}

impl HttpBody for DiscardOnDrop {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        self.awaits_continue = false;
        self.has_ended |= matches!(frame, Poll::Ready(None));
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for DiscardOnDrop {
    fn drop(&mut self) {
        if self.has_ended || self.body.is_end_stream() {
            return;
        }
        let (bytes, timeout) = match &self.http1 {
            None => (SMALL_BYTES, HTTP2_TIMEOUT),
            Some(closing) => {
                let length = self.body.size_hint().exact();
                let is_small = length.is_some_and(|bytes| bytes <= SMALL_BYTES as u64);
                (closing.0).store(!is_small || self.awaits_continue, Ordering::Relaxed);
                if self.awaits_continue {
                    return;
                }
                (HTTP1_BYTES, HTTP1_TIMEOUT)
            }
        };
        if self.body.size_hint().lower() > bytes as u64 {
            return;
        }
        // Without a runtime, the connection is closed already.
        if let Ok(runtime) = Handle::try_current() {
            let mut rest = Limited::new(std::mem::take(&mut self.body), bytes);
            let discard = async move { while let Some(Ok(_)) = rest.frame().await {} };
            runtime.spawn(async move { tokio::time::timeout(timeout, discard).await });
        }
    }
}
