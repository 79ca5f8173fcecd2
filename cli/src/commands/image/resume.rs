//! Uploads that continue where an earlier attempt or an earlier `lqx` stopped.

use std::time::{Duration, Instant};

use api::client::Client;
use api::images::{Image, ImageCreate, ImagePhase};
use api::names::Ref;
use api::{ErrorCode, FaultCode};
use indicatif::ProgressBar;

use super::source::Source;
use crate::failure::Failure;
use crate::output::note;
use crate::size;
use crate::waiting::bytes_bar;

/// How long an upload is retried without progress. A host takes a minute to notice that the
/// previous connection is dead.
const RETRY_FOR: Duration = Duration::from_secs(300);
const RETRY_EVERY: Duration = Duration::from_secs(1);

/// Creates the image, unless an upload of the same file can be resumed, and sends the file.
pub(super) async fn upload(
    client: &Client,
    request: &ImageCreate,
    file: &Source,
) -> Result<Image, Failure> {
    let image = match resumable(client, request).await? {
        Some(image) => image,
        None => client.image_create(request).await?.object,
    };
    let mut transfer = Transfer {
        bar: bytes_bar(image.size_bytes, &format!("uploading {}", image.name)),
        client,
        image,
        file,
        offset: 0,
        has_sent: false,
    };
    let sent = transfer.run().await;
    transfer.bar.finish_and_clear();
    sent
}

async fn resumable(client: &Client, request: &ImageCreate) -> Result<Option<Image>, Failure> {
    let found = super::find(client, &Ref::Name(request.name.clone())).await?;
    let Some(image) = found.filter(|image| {
        (image.phase, &image.source_url) == (ImagePhase::Uploading, &None)
            && (&image.sha256, image.size_bytes) == (&request.sha256, request.size_bytes)
            && (image.kind, image.format) == (request.kind, request.format)
    }) else {
        return Ok(None);
    };
    Ok(match &request.host {
        Some(host) if !crate::names::is_host(client, host, image.host).await? => None,
        _ => Some(image),
    })
}

struct Transfer<'a> {
    client: &'a Client,
    image: Image,
    file: &'a Source,
    bar: ProgressBar,
    /// Where the latest attempt began.
    offset: u64,
    has_sent: bool,
}

impl Transfer<'_> {
    async fn run(&mut self) -> Result<Image, Failure> {
        let mut failing: Option<(u64, Instant)> = None;
        let mut has_restarted = false;
        loop {
            let failure = match self.attempt().await {
                Ok(image) => return Ok(image),
                Err(failure) => failure,
            };
            let code = match &failure {
                Failure::Client(error) => error.code(),
                _ => None,
            };
            // A power cut can damage the stored part, which the host has now discarded.
            if code == Some(ErrorCode::ChecksumMismatch) && self.offset > 0 && !has_restarted {
                has_restarted = true;
                self.note("the resumed upload has the wrong checksum; starting again");
                continue;
            }
            if !failure.is_transient() && code != Some(ErrorCode::InUse) {
                return Err(failure);
            }
            match failing.filter(|(offset, _)| self.offset <= *offset) {
                Some((_, since)) if since.elapsed() > RETRY_FOR => return Err(failure),
                Some(_) => {}
                None => {
                    self.note(&format!("{failure}; retrying"));
                    failing = Some((self.offset, Instant::now()));
                }
            }
            tokio::time::sleep(RETRY_EVERY).await;
        }
    }

    async fn attempt(&mut self) -> Result<Image, Failure> {
        let (client, id) = (self.client, self.image.id);
        if self.has_sent {
            // The connection may have closed before the host's answer arrived.
            let image = client.image_get(id).await?;
            let is_final =
                |code: &FaultCode| image.phase == ImagePhase::Failed || *code == FaultCode::NoSpace;
            if let Some(why) = image.condition.as_ref().filter(|it| is_final(&it.code)) {
                return Err(Failure::Ended(format!("{}; {}", why.cause, why.next)));
            }
            if image.phase == ImagePhase::Ready {
                return Ok(image);
            }
        }
        let offset = client.image_upload_get(id).await?.received_bytes;
        if offset > self.offset {
            self.note(&format!("resuming the upload at {}", size::bytes(offset)));
        }
        self.offset = offset;
        let source = self.file.open(offset).await?;
        let bar = self.bar.clone();
        let progress = Box::new(move |sent: u64| bar.set_position(offset + sent));
        let rest = self.image.size_bytes.saturating_sub(offset);
        self.has_sent = true;
        Ok(match offset {
            0 => {
                client
                    .image_upload(id, source, rest, Some(progress))
                    .await?
            }
            _ => {
                let sent = client.image_upload_from(id, offset, source, rest, Some(progress));
                sent.await?
            }
        })
    }

    fn note(&self, text: &str) {
        self.bar.suspend(|| note(text));
    }
}
