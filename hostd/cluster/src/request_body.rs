//! Discards the rest of an HTTP/2 request body that its handler did not read.
//!
//! A request can be rejected before its body arrives, for example because of a wrong token.
//! Dropping the body then resets the stream. RFC 9113 §8.1 allows that, but curl 7.88 reports a
//! stream error and loses the response.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use hyper::{Request, Version};
use tokio::runtime::Handle;

/// A stream with more unread data than this is reset, so that a rejected upload stops early.
const DISCARD_BYTES: usize = 64 << 10;
/// A stream whose body takes longer than this is reset too.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// Converts a request for the router.
pub(crate) fn wrap(request: Request<Incoming>) -> Request<Body> {
    if request.version() == Version::HTTP_2 {
        request.map(|body| Body::new(DiscardOnDrop(Body::new(body))))
    } else {
        request.map(Body::new)
    }
}

struct DiscardOnDrop(Body);

impl HttpBody for DiscardOnDrop {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        Pin::new(&mut self.0).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

impl Drop for DiscardOnDrop {
    fn drop(&mut self) {
        if self.0.is_end_stream() || self.0.size_hint().lower() > DISCARD_BYTES as u64 {
            return;
        }
        // Without a runtime, the connection is closed already.
        if let Ok(runtime) = Handle::try_current() {
            let mut rest = Limited::new(std::mem::take(&mut self.0), DISCARD_BYTES);
            let discard = async move { while let Some(Ok(_)) = rest.frame().await {} };
            runtime.spawn(async { tokio::time::timeout(DISCARD_TIMEOUT, discard).await });
        }
    }
}
