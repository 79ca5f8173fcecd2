//! How images enter the store: by upload, or as a copy from another host.

use std::sync::Arc;

use api::ApiError;
use api::ids::{HostId, ImageId};
use api::images::{ImageFormat, ImageKind};
use futures_util::future::BoxFuture;
use hostd_state::Fault;
use hostd_sys::Upload;

/// What the bytes of an image shall be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Promise {
    /// Their number.
    pub size_bytes: u64,
    /// Their SHA-256, hexadecimal.
    pub sha256: String,
    /// What they are.
    pub kind: ImageKind,
    /// How they are understood.
    pub format: ImageFormat,
}

/// Why there is no image.
#[derive(Debug)]
pub enum NotReceived {
    /// The bytes may be sent again.
    Refused(ApiError),
    /// The promised bytes came and are no image that can be used: it has failed.
    Unusable(Fault),
}

/// Downloads images from other hosts.
pub trait ImageSource: std::fmt::Debug + Send + Sync {
    /// Streams an image from a host that has a copy. The error is the cause, for users.
    fn fetch(&self, image: ImageId, from: HostId) -> BoxFuture<'_, Result<Upload, String>>;
}

/// Conversion to an [`ImageSource`]. `Adapter` is a type of the implementing crate, so that the
/// orphan rule lets that crate adapt a transport it does not own.
pub trait IntoImageSource<Adapter> {
    /// Wraps the transport.
    fn into_image_source(self) -> Arc<dyn ImageSource>;
}
