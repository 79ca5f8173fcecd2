//! Answers a copier's requests for blocks. The copier may be a VM process, and is not trusted.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use api::ids::VolumeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};
use vmm::disk::on_demand::wire::{IN_FLIGHT_MAX, Reply, Request};

use super::feed::Feed;
use super::source::Urgency;

/// Serves a new socket until it is closed or the task is dropped. Returns the copier's end.
pub(super) fn serve(
    volume: VolumeId,
    feed: Arc<Feed>,
) -> io::Result<(AbortOnDropHandle<()>, OwnedFd)> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    let ours = UnixStream::from_std(ours)?;
    let task = hostd_sys::tasks::spawn(async move {
        match answer_all(ours, feed).await {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                warn!(%volume, %error, "a copier sent an invalid request");
            }
            Err(error) => debug!(%volume, %error, "a copier has closed its socket"),
            Ok(never) => match never {},
        }
    });
    Ok((AbortOnDropHandle::new(task), theirs.into()))
}

async fn answer_all(socket: UnixStream, feed: Arc<Feed>) -> io::Result<std::convert::Infallible> {
    let invalid = |cause: String| io::Error::new(io::ErrorKind::InvalidData, cause);
    let (mut reader, writer) = socket.into_split();
    let writer = Arc::new(Mutex::new(writer));
    let mut answers: JoinSet<io::Result<()>> = JoinSet::new();
    loop {
        let mut bytes = [0; Request::BYTES];
        reader.read_exact(&mut bytes).await?;
        let request = Request::decode(&bytes).map_err(|error| invalid(error.to_string()))?;
        if !feed.contains(request.offset, request.len) {
            let cause = format!("the range at offset {} exceeds the volume", request.offset);
            return Err(invalid(cause));
        }
        while let Some(answered) = answers.try_join_next() {
            answered??;
        }
        // This bounds the memory that a copier can make the daemon hold.
        if answers.len() >= IN_FLIGHT_MAX
            && let Some(answered) = answers.join_next().await
        {
            answered??;
        }
        answers.spawn(answer(request, Arc::clone(&feed), Arc::clone(&writer)));
    }
}

async fn answer(
    request: Request,
    feed: Arc<Feed>,
    writer: Arc<Mutex<OwnedWriteHalf>>,
) -> io::Result<()> {
    let urgency = match request.is_urgent {
        true => Urgency::Demand,
        false => Urgency::Background,
    };
    let read = feed.read(request.offset, request.len, urgency).await;
    let read = read.map_err(|error| error.to_string());
    let reply = match &read {
        Ok(Some(bytes)) => Reply::Data(bytes),
        Ok(None) => Reply::Zeroes,
        Err(cause) => Reply::Failed(cause),
    };
    let mut writer = writer.lock().await;
    writer.write_all(&reply.header(&request)).await?;
    writer.write_all(reply.payload()).await
}
