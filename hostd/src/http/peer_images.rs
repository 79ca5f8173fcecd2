//! Downloads images from the API of other hosts for the local image store.

use std::sync::Arc;

use api::endpoints::image_download;
use api::ids::{HostId, ImageId};
use futures_util::future::BoxFuture;
use hostd_storage::{ImageSource, IntoImageSource};

use super::forwarding::internal_request;
use hostd_cluster::peers::OtherHosts;
use hostd_sys::Upload;

/// An [`ImageSource`] over the peer API.
#[derive(Debug)]
pub struct PeerImages(Arc<dyn OtherHosts>);

impl ImageSource for PeerImages {
    fn fetch(&self, image: ImageId, from: HostId) -> BoxFuture<'_, Result<Upload, String>> {
        Box::pin(fetch(self.0.as_ref(), image, from))
    }
}

impl IntoImageSource<PeerImages> for Arc<dyn OtherHosts> {
    fn into_image_source(self) -> Arc<dyn ImageSource> {
        Arc::new(PeerImages(self))
    }
}

async fn fetch(others: &dyn OtherHosts, image: ImageId, from: HostId) -> Result<Upload, String> {
    let request = internal_request(&image_download.info, image)?;
    crate::peer_download::download(others, from, request).await
}
