//! Installing onto a disk.

use api::ApiError;
use api::install::InstallRequest;

use crate::http::call::{Call, Reply};

pub(super) async fn install_get(call: Call) -> Result<Reply, ApiError> {
    Reply::json(&call.context.installer()?.status().await?, None)
}

pub(super) async fn install_start(call: Call) -> Result<Reply, ApiError> {
    let request: InstallRequest = call.body()?;
    call.note(&request.disk, "ok").await?;
    Reply::json(&call.context.installer()?.start(request).await?, None)
}

pub(super) async fn install_seed_cancel(call: Call) -> Result<Reply, ApiError> {
    call.context.installer()?.cancel_seed_search();
    install_get(call).await
}
