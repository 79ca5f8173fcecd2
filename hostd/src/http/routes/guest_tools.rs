//! Publishes the guest tools CD, which is part of the host's operating system, as an ISO image.

use std::io::{self, Read};
use std::sync::Arc;

use api::ids::{HostId, ImageId, TaskId};
use api::images::{Image, ImageCreate, ImageFormat, ImageKind, ImagePhase};
use api::names::{Name, Ref};
use api::{ApiError, ErrorCode};
use flate2::read::GzDecoder;
use futures_util::stream;
use hostd_state::Command;
use hostd_sys::tasks::spawn_blocking;
use sha2::{Digest, Sha256};

use crate::http::call::{Call, Reply};
use crate::http::error::{internal, not_found};
use crate::storage::convert::Found;
use hostd_storage::NotReceived;
use hostd_storage::Promise;

pub(super) async fn guest_tools_create(mut call: Call) -> Result<Reply, ApiError> {
    // The image's name makes this request idempotent, and one key cannot cover two commands.
    call.idempotency = None;
    let reference = call.reference("host")?;
    let (host, _) = call.look(|state| state.host_ref(&reference).cloned())?;
    let host = host.ok_or_else(|| not_found("host", &reference))?;
    host.check_not_witness()?;
    let host = host.id;
    let iso = read_iso(&call).await?;
    let (image, revision) = publish(&call, host, "guest-tools", ImageKind::Iso, iso).await?;
    Reply::json(&image, revision)
}

/// Returns an image with this content on this host, and the revision. A new image is named
/// `PREFIX-`, 8 hexadecimal digits, `-` and 4 more.
pub(super) async fn publish(
    call: &Call,
    host: HostId,
    prefix: &str,
    kind: ImageKind,
    content: Vec<u8>,
) -> Result<(Image, u64), ApiError> {
    let promise = Promise {
        size_bytes: content.len() as u64,
        sha256: hex::encode(Sha256::digest(&content)),
        kind,
        format: ImageFormat::Raw,
    };
    let (ready, revision) = call.look(|state| {
        let mut here = state
            .live_images()
            .filter(|it| state.project_of(it.id.0).is_some_and(|id| id.is_default()))
            .filter(|it| it.phase_on(host) == Some(ImagePhase::Ready));
        let found = here.find(|it| it.kind == promise.kind && it.sha256 == promise.sha256);
        found.map(|it| state.image_view(it))
    })?;
    if let Some(image) = ready {
        return Ok((image, revision));
    }
    // A running VM needs the image on its own host, so each host has its own.
    let suffix = host.0.as_u128() as u16;
    let name: Name = format!("{prefix}-{}-{suffix:04x}", &promise.sha256[..8])
        .parse()
        .map_err(|error| internal("could not name the built-in image", &error))?;
    let reference = Ref::Name(name.clone());
    let (existing, _) =
        call.look(|state| state.image_ref(&reference).map(|it| state.image_view(it)))?;
    let id = match existing {
        None => create(call, &name, &promise).await?,
        Some(image) => match (image.sha256 == promise.sha256, image.phase) {
            // An earlier request was interrupted.
            (true, ImagePhase::Uploading) if image.host == host => image.id,
            _ => {
                return Err(ApiError::new(
                    ErrorCode::Exists,
                    format!("image `{name}` exists but is not a usable built-in image"),
                    "delete the image, then try again",
                ));
            }
        },
    };
    let bytes = Box::pin(stream::iter([Ok(content.into())]));
    let found = match call.services()?.images.receive(id, promise, bytes).await {
        Ok(found) => found,
        Err(NotReceived::Refused(error)) => return Err(error),
        Err(NotReceived::Unusable(fault)) => {
            return Err(internal("the built-in image is unusable", &fault.cause));
        }
    };
    let (revision, _) = call.propose(name.as_str(), Found::ready(found, id)).await?;
    let image = call.now("image", |state| {
        state.image(id).map(|it| state.image_view(it))
    })?;
    Ok((image, revision))
}

async fn read_iso(call: &Call) -> Result<Vec<u8>, ApiError> {
    let system = Arc::clone(&call.context.system);
    let read = spawn_blocking(move || {
        let mut iso = Vec::new();
        GzDecoder::new(&system.guest_tools()?[..]).read_to_end(&mut iso)?;
        io::Result::Ok(iso)
    });
    let read = read.await.unwrap_or_else(|error| Err(error.into()));
    read.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => ApiError::new(
            ErrorCode::NotFound,
            "this host has no guest tools CD",
            "install `qemu-guest-agent` from the guest's distribution instead",
        ),
        _ => internal("could not read the guest tools CD", &error),
    })
}

async fn create(call: &Call, name: &Name, promise: &Promise) -> Result<ImageId, ApiError> {
    let image = ImageId::mint();
    let command = Command::ImageCreate {
        image,
        task: TaskId::mint(),
        host: call.context.host()?,
        spec: ImageCreate {
            name: name.clone(),
            kind: promise.kind,
            format: promise.format,
            size_bytes: promise.size_bytes,
            sha256: promise.sha256.clone(),
            host: None,
        },
    };
    call.propose(name.as_str(), command).await?;
    Ok(image)
}
