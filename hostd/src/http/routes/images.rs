//! Images: the record first, then the bytes.

use std::io;

use api::ids::{ImageId, TaskId};
use api::image_transfers::{ImagePull, NfsPath, UploadStatus};
use api::images::{Image, ImageCreate, ImagePhase};
use api::projects::ObjectKind;
use api::units::{Millis, Percent};
use api::{ApiError, ErrorCode, FaultCode};
use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use futures_util::StreamExt;
use hostd_state::records::encryption::KeyOwner;
use hostd_state::transitions::edits::Edit;
use hostd_state::{Command, Fault, Meta, Report};
use hostd_sys::tasks::spawn;
use tokio::sync::watch;
use tokio::time::{Duration, timeout};
use tokio_util::io::ReaderStream;

use crate::cluster::Cluster;
use crate::http::call::{Call, Reply};
use crate::http::error::{bad_request, internal, not_found};
use crate::outbound::download::Source;
use crate::storage::convert::Found;
use hostd_storage::NotReceived;
use hostd_storage::Promise;
use hostd_sys::Upload;

/// Bytes read at once to be sent.
const CHUNK_LEN: usize = 256 * 1024;
/// An upload that stands still for so long is given up.
const CHUNK_WITHIN: Duration = Duration::from_secs(60);
/// How often an upload's progress is agreed on, at most.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);

pub(super) async fn image_list(call: Call) -> Result<Reply, ApiError> {
    call.list_owned(ObjectKind::Image, |state, is_listed| {
        let listed = state.images().filter(|it| is_listed(it.id.0));
        listed.map(|it| state.image_view(it)).collect()
    })
}

pub(super) async fn image_get(call: Call) -> Result<Reply, ApiError> {
    call.show("image", |state, reference| {
        state.image_ref(reference).map(|i| state.image_view(i))
    })
}

pub(super) async fn image_create(call: Call) -> Result<Reply, ApiError> {
    let mut spec: ImageCreate = call.body()?;
    spec.format = super::imports::disk_format(&call, spec.kind, spec.format)?;
    let name = spec.name.to_string();
    let command = Command::ImageCreate {
        image: ImageId::mint(),
        task: TaskId::mint(),
        host: call.context.host()?,
        spec,
    };
    call.accept("image", &name, command, |state, id| {
        state.image(ImageId(id)).map(|i| state.image_view(i))
    })
    .await
}

pub(super) async fn image_update(call: Call) -> Result<Reply, ApiError> {
    let update = call.body()?;
    let (id, object) = call.target("image", |state, it| Some(state.image_ref(it)?.id.0))?;
    let id = ImageId(id);
    let revision = call.edit(&object, Edit::Image { id, update }).await?;
    let now = call.now("image", |state| Some(state.image_view(state.image(id)?)))?;
    Reply::json(&now, revision)
}

pub(super) async fn image_pull(call: Call) -> Result<Reply, ApiError> {
    let mut spec: ImagePull = call.body()?;
    spec.format = super::imports::disk_format(&call, spec.kind, spec.format)?;
    let invalid = |cause: String| {
        ApiError::new(
            ErrorCode::Invalid,
            cause,
            "check `url` and `ca_certificate`",
        )
    };
    let source_url = match NfsPath::of_url(&spec.url.0) {
        Some(path) if path.server.contains('@') => {
            return Err(invalid("an NFS URL takes no credentials".to_owned()));
        }
        Some(_) => spec.url.0.clone(),
        None => Source::parse(&spec.url.0, spec.ca_certificate.as_deref())
            .map_err(|error| invalid(error.to_string()))?
            .public_url(),
    };
    let name = spec.name.to_string();
    let command = Command::ImagePull {
        image: ImageId::mint(),
        task: TaskId::mint(),
        host: call.context.host()?,
        spec,
        source_url,
    };
    call.accept("image", &name, command, |state, id| {
        state.image(ImageId(id)).map(|i| state.image_view(i))
    })
    .await
}

pub(super) async fn image_delete(call: Call) -> Result<Reply, ApiError> {
    super::trash::delete(call, ObjectKind::Image, purge_image).await
}

pub(super) fn purge_image(id: uuid::Uuid, task: TaskId) -> Command {
    let image = ImageId(id);
    Command::ImageDelete { image, task }
}

pub(super) async fn image_download(call: Call) -> Result<Reply, ApiError> {
    let reference = call.reference("image")?;
    let (found, _) = call.look(|state| state.image_ref(&reference).map(|i| state.image_view(i)))?;
    let image = found.ok_or_else(|| not_found("image", &reference))?;
    if image.phase != ImagePhase::Ready {
        return Err(ApiError::new(
            ErrorCode::NotReady,
            format!("image `{}` is not ready", image.name),
            "wait for the image's task, or check its condition",
        ));
    }
    // Hosts copy the ciphertext through this route, without a user.
    let (key, _) = call.look(|state| state.data_key(KeyOwner::Image(image.id)))?;
    if key.is_some() && call.caller.user().is_some() {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            format!(
                "image `{}` is encrypted and cannot be downloaded",
                image.name
            ),
            "deploy a VM from its template, and export that VM",
        ));
    }
    let file = call.services()?.images.content(image.id).await;
    let file = file.map_err(|fault| internal("the image could not be read", &fault.cause))?;
    let bytes = ReaderStream::with_capacity(tokio::fs::File::from_std(file), CHUNK_LEN);
    let mut response = Response::new(Body::from_stream(bytes));
    let headers = response.headers_mut();
    let octets = HeaderValue::from_static("application/octet-stream");
    headers.insert(header::CONTENT_TYPE, octets);
    headers.insert(header::CONTENT_LENGTH, image.size_bytes.into());
    Ok(Reply::Raw(response))
}

pub(super) async fn image_upload_get(call: Call) -> Result<Reply, ApiError> {
    let image = awaiting_upload(&call)?;
    let received_bytes = call.services()?.images.received_bytes(image.id);
    Reply::json(&UploadStatus { received_bytes }, None)
}

fn awaiting_upload(call: &Call) -> Result<Image, ApiError> {
    let reference = call.reference("image")?;
    let (found, _) = call.look(|state| state.image_ref(&reference).map(|i| state.image_view(i)))?;
    let image = found.ok_or_else(|| not_found("image", &reference))?;
    if image.phase != ImagePhase::Uploading || image.source_url.is_some() {
        return Err(ApiError::new(
            ErrorCode::WrongPhase,
            format!("image `{}` is not awaiting an upload", image.name),
            "create a new image to upload a different file",
        ));
    }
    Ok(image)
}

pub(super) async fn image_upload(mut call: Call) -> Result<Reply, ApiError> {
    let image = awaiting_upload(&call)?;
    let offset = call.query("offset").unwrap_or(0);
    let rest = image.size_bytes.checked_sub(offset);
    let rest = rest.ok_or_else(|| bad_request("`offset` is past the end of the image"))?;
    if let Err(error) = right_length(&call, rest) {
        mark_interrupted(&call, image.id, &error).await;
        return Err(error);
    }
    let promise = Promise {
        size_bytes: image.size_bytes,
        sha256: image.sha256.clone(),
        kind: image.kind,
        format: image.format,
    };
    let (told, progress) = watch::channel(0_u64);
    let bytes = counted(&mut call, told, rest)?;
    let reporter = spawn(report_progress(
        call.context.cluster()?.clone(),
        image.id,
        offset..image.size_bytes,
        progress,
    ));
    let store = &call.services()?.images;
    let received = store.resume(image.id, promise, offset, bytes).await;
    reporter.abort();
    let found = match received {
        Ok(found) => found,
        Err(NotReceived::Refused(error)) => {
            // The record goes on waiting: the same bytes may be sent again.
            let code = hostd_state::records::refused::code_name(error.code);
            call.note(image.name.as_str(), &code).await?;
            if error.code != ErrorCode::InUse {
                mark_interrupted(&call, image.id, &error).await;
            }
            return Err(error);
        }
        Err(NotReceived::Unusable(fault)) => {
            let error = ApiError::new(
                ErrorCode::ImageUnusable,
                fault.cause.clone(),
                fault.next.clone(),
            );
            let failed = Command::ImageObserved {
                image: image.id,
                report: Report::Failed(fault),
                virtual_bytes: None,
            };
            call.propose(image.name.as_str(), failed).await?;
            return Err(error);
        }
    };
    let ready = Found::ready(found, image.id);
    let (revision, _) = call.propose(image.name.as_str(), ready).await?;
    let now = call.now("image", |state| {
        state.image(image.id).map(|i| state.image_view(i))
    })?;
    Reply::json(&now, revision)
}

/// Shows the cause on the image, and lets a new image take its name.
async fn mark_interrupted(call: &Call, image: ImageId, error: &ApiError) {
    let Ok(cluster) = call.context.cluster() else {
        return;
    };
    let code = match error.code {
        ErrorCode::Exhausted => FaultCode::NoSpace,
        _ => FaultCode::UploadInterrupted,
    };
    let fault = Fault::new(code, error.message.clone(), error.hint.clone());
    let command = Command::ImageUploadInterrupted { image, fault };
    // The upload can be resumed without this record.
    if let Err(error) = cluster.propose(Meta::host(Millis::now()), command).await {
        tracing::debug!(%image, %error, "could not record an interrupted upload");
    }
}

/// A wrong length is told before a gigabyte has been sent.
fn right_length(call: &Call, promised: u64) -> Result<(), ApiError> {
    let Some(value) = call.headers.get(header::CONTENT_LENGTH) else {
        return Ok(());
    };
    let length: Option<u64> = value.to_str().ok().and_then(|text| text.parse().ok());
    match length {
        Some(length) if length == promised => Ok(()),
        Some(length) => Err(ApiError::new(
            ErrorCode::ChecksumMismatch,
            format!("the image expects {promised} bytes, but the upload has {length}"),
            "send the file that the image was created for",
        )),
        None => Err(bad_request("Content-Length is not a number")),
    }
}

/// The upload's bytes, counted into `told`; longer than promised or standing still is an error.
pub(super) fn counted(
    call: &mut Call,
    told: watch::Sender<u64>,
    promised: u64,
) -> Result<Upload, ApiError> {
    let body = call
        .stream
        .get_mut()
        .ok()
        .and_then(Option::take)
        .ok_or_else(|| internal("the upload has no body", &"no stream"))?;
    let chunks = Box::pin(body.into_data_stream());
    let stream =
        futures_util::stream::unfold(Some((chunks, told, 0_u64)), move |live| async move {
            let (mut chunks, told, mut got) = live?;
            match timeout(CHUNK_WITHIN, chunks.next()).await {
                Err(_) => Some((Err(io::ErrorKind::TimedOut.into()), None)),
                Ok(None) => None,
                Ok(Some(Err(error))) => Some((Err(io::Error::other(error)), None)),
                Ok(Some(Ok(chunk))) => {
                    got += chunk.len() as u64;
                    // One chunk over is passed on, so that the store refuses it as a wrong length; no more.
                    told.send_replace(got);
                    let rest = (got <= promised).then_some((chunks, told, got));
                    Some((Ok(chunk), rest))
                }
            }
        });
    Ok(Box::pin(stream))
}

async fn report_progress(
    cluster: Cluster,
    image: ImageId,
    range: std::ops::Range<u64>,
    mut got: watch::Receiver<u64>,
) {
    // The first report also clears the condition of an earlier interruption.
    let mut last = None;
    while got.changed().await.is_ok() {
        let position = range.start + *got.borrow_and_update();
        let percent = (position.saturating_mul(100) / range.end.max(1)).min(99) as u8;
        if last < Some(percent) {
            last = Some(percent);
            let command = Command::ImageObserved {
                image,
                report: Report::Progress(Percent(percent)),
                virtual_bytes: None,
            };
            if let Err(error) = cluster.propose(Meta::host(Millis::now()), command).await {
                tracing::debug!(%image, %error, "could not commit upload progress");
            }
            tokio::time::sleep(PROGRESS_EVERY).await;
        }
    }
}
