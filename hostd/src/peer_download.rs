//! Streams a file from another host over the peer port.

use std::io;
use std::time::Duration;

use api::ids::HostId;
use axum::body::Body;
use axum::http::Request;
use futures_util::StreamExt as _;
use hostd_sys::Upload;
use http_body_util::BodyDataStream;
use tokio::time::timeout;

use crate::peers::OtherHosts;

/// A download that stalls for this long fails.
const CHUNK_WITHIN: Duration = Duration::from_secs(60);

pub(crate) async fn download(
    others: &dyn OtherHosts,
    from: HostId,
    request: Request<Body>,
) -> Result<Upload, String> {
    let reply = others.send(from, request).await?;
    if !reply.status().is_success() {
        return Err(reply.status().to_string());
    }
    let chunks = BodyDataStream::new(reply.into_body());
    let stream = futures_util::stream::unfold(chunks, |mut chunks| async move {
        match timeout(CHUNK_WITHIN, chunks.next()).await {
            Ok(None) => None,
            Ok(Some(chunk)) => Some((chunk.map_err(io::Error::other), chunks)),
            Err(_) => Some((Err(io::ErrorKind::TimedOut.into()), chunks)),
        }
    });
    Ok(Box::pin(stream))
}
